# Scrapes the nodes, and evaluates callring's alert rules. The files are beside this one.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - callring-alerts.yaml

scrape_configs:
  - job_name: callring
    scheme: https
    authorization: { credentials_file: callring.token }
    tls_config: { ca_file: callring-ca.pem }
    static_configs:
      # The private address of each host.
      - targets: ["10.0.0.1:8060", "10.0.0.2:8060", "10.0.0.3:8060"]
