# Scrapes the nodes of docker-compose.yml.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: ultrakv
    authorization: {credentials_file: /run/secrets/metrics-token}
    static_configs:
      - targets: [integration-system:7801, content-redundancy:7801, bul:7801, gamma-app:7801, business-agents:7801, export-ia:7801]
    dns_sd_configs:
      - {names: [node], type: A, port: 7801, refresh_interval: 15s}
