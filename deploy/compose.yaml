# Three nodes on one machine: docker compose -f deploy/compose.yaml up --build --wait
name: paxoskv

x-node: &node
  build:
    context: ..
    dockerfile: deploy/Dockerfile
  # Runs the nodes that cluster.toml lists for this service: at first one, and more to use more cores.
  command: [host]
  configs:
    - source: cluster
      target: /etc/paxoskv/cluster.toml
  # A node that was removed from the cluster exits with 0, and must stay down.
  restart: on-failure
  stop_grace_period: 30s
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]

x-environment: &environment
  PAXOSKV_CONFIG: /etc/paxoskv/cluster.toml
  PAXOSKV_REJOIN: "1"
  # The ports are published only on loopback. Before you publish them elsewhere, enable TLS and add users.
  PAXOSKV_INSECURE: "1"

services:
  paxoskv-0:
    <<: *node
    environment:
      <<: *environment
      PAXOSKV_NODE: paxoskv-0
    ports: ["127.0.0.1:7401:7401", "127.0.0.1:7601:7601"]
    volumes: ["data-0:/var/lib/paxoskv"]
  paxoskv-1:
    <<: *node
    environment:
      <<: *environment
      PAXOSKV_NODE: paxoskv-1
    ports: ["127.0.0.1:7402:7401", "127.0.0.1:7602:7601"]
    volumes: ["data-1:/var/lib/paxoskv"]
  paxoskv-2:
    <<: *node
    environment:
      <<: *environment
      PAXOSKV_NODE: paxoskv-2
    ports: ["127.0.0.1:7403:7401", "127.0.0.1:7603:7601"]
    volumes: ["data-2:/var/lib/paxoskv"]

configs:
  cluster:
    file: cluster.toml

volumes:
  data-0:
  data-1:
  data-2:
