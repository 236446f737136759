#!/bin/sh
# The `paxoskv` command of a machine that runs nodes under systemd. See docs/guides/deploy.md.
# Those nodes do not listen on the default endpoints, so the default here is the nodes in the installed configuration.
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
exec /opt/paxoskv/bin/paxoskv "$@"
