# Reads the metrics of three nodes. Adapt the targets, and the path of the authority's file.
global:
  # Read the metrics every 10 s, because a node lease lasts 10 s and a dead node's units move within a minute.
  scrape_interval: 10s
  evaluation_interval: 10s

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
    # A node serves /metrics to other machines only over TLS, so its configuration needs a section [http.tls].
    scheme: https
    tls_config:
      ca_file: certs/ca.pem
    static_configs:
      - targets: ["east-1.example:7403"]
        labels: { site: east }
      - targets: ["west-1.example:7403"]
        labels: { site: west }
      - targets: ["central-1.example:7403"]
        labels: { site: central }
