# Reads the metrics of a cluster. `leasehold setup` writes this file with all those that it names.
rule_files:
  - rules.yml

# The Alertmanager that has alertmanager.yml.
alerting:
  alertmanagers:
    - static_configs:
        - targets: ["localhost:9093"]

scrape_configs:
  # Each job is one cluster. The rules need a job name that begins with `leasehold`. A second cluster
  # needs a second job.
  - job_name: leasehold
    # The alerts need this, because a node's lease lasts 10 s, and a dead node's units move within a minute.
    scrape_interval: 10s
    scheme: https
    tls_config:
      ca_file: certs/ca.pem
      cert_file: certs/prometheus.pem
      key_file: certs/prometheus-key.pem
    # Each entry is such as `- { targets: ["a.example:7403"], labels: { site: east } }`.
    file_sd_configs:
      - files: [targets.yml]
