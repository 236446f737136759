# Enables TLS with the certificate in deploy/certs/shared. See docs/guides/compose.md.
# docker compose -f deploy/compose.yaml -f deploy/compose-tls.yaml up --wait
x-tls: &tls
  environment:
    PAXOSKV_TLS_DIR: /etc/paxoskv-tls
  volumes: ["./certs/shared:/etc/paxoskv-tls:ro"]

services:
  paxoskv-0: *tls
  paxoskv-1: *tls
  paxoskv-2: *tls
