# Scrapes `paxoskv cluster --http` or the Compose cluster.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: paxoskv
    static_configs:
      - targets: ["127.0.0.1:7601", "127.0.0.1:7602", "127.0.0.1:7603"]
