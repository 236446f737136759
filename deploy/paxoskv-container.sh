#!/bin/sh
# The `paxoskv` command of the image. A command in a node's container inherits the node's variables. If the node has
# TLS, the command trusts the node's CA, and calls it by a name in its certificate instead of the loopback address.
if [ -n "${PAXOSKV_TLS_DIR-}" ] && [ "${1-}" != serve ] && [ "${1-}" != host ] && [ "${1-}" != gateway ]; then
    export PAXOSKV_TLS_CA="${PAXOSKV_TLS_CA-$PAXOSKV_TLS_DIR/ca.crt}"
    names=${PAXOSKV_ADVERTISE_CLIENT-}
    if [ -z "$names" ] && [ -r "${PAXOSKV_CONFIG-}" ]; then
        names=$(sed -n -E "s/^\s*client\s*=\s*[\"']([^\"']+).*/\1/p" "$PAXOSKV_CONFIG" | paste -s -d , -)
    fi
    # Endpoints other than the image's default are the user's choice.
    if [ -n "$names" ] && [ "${PAXOSKV_ENDPOINTS-}" = 127.0.0.1:7401 ]; then
        export PAXOSKV_ENDPOINTS="$names"
    fi
fi
exec /opt/paxoskv/bin/paxoskv "$@"
