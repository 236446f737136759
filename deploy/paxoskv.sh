#!/bin/sh
# The `paxoskv` command of the image, and of a machine that runs nodes under systemd. See docs/guides/deploy.md.
# Those nodes do not listen on the default endpoints, or their certificates do not name them. So the default here is the
# nodes in the installed configuration.
config=/etc/paxoskv/cluster.toml
case "${1-} ${2-}" in
    # These default to the nodes in their own --config file, which may describe another cluster.
    "member apply" | "config "*) config= ;;
esac
if [ -z "${PAXOSKV_ENDPOINTS-}" ] && [ -r "$config" ]; then
    listed=$(sed -n -E "s/^[[:space:]]*client[[:space:]]*=[[:space:]]*[\"']([^\"']+).*/\1/p" "$config" | paste -s -d , -)
    if [ -n "$listed" ]; then
        export PAXOSKV_ENDPOINTS="$listed"
    fi
fi
# A command in a node's container inherits the node's variables, and trusts the node's CA.
case "${1-}" in
    serve | gateway) ;;
    *) [ -z "${PAXOSKV_TLS_DIR-}" ] || export PAXOSKV_TLS_CA="${PAXOSKV_TLS_CA-$PAXOSKV_TLS_DIR/ca.crt}" ;;
esac
exec /opt/paxoskv/bin/paxoskv "$@"
