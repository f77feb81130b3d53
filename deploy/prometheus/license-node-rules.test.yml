# promtool test rules license-node-rules.test.yml
#
# Each test lists all alerts that fire, so an alert without a cause fails it too.
rule_files:
  - license-node-rules.yml

evaluation_interval: 1m

tests:
  - name: nothing fires for a restart, a failover, strangers, or a new vendor without an event command
    interval: 1m
    input_series:
      - { series: 'up{job="license-node",instance="a"}', values: '1x10 0x2 1x110' }
      - { series: 'license_node_ready{job="license-node",instance="a",check="database"}', values: '1x30 0 1x90' }
      - { series: 'license_node_ready{job="license-node",instance="a",check="keys"}', values: '1x30 0 1x90' }
      - { series: 'license_node_exchanges_total{job="license-node",instance="a",outcome="accepted"}', values: '0x120' }
      - { series: 'license_node_exchanges_total{job="license-node",instance="a",outcome="failed"}', values: '0x30 1x90' }
      - { series: 'license_node_exchanges_total{job="license-node",instance="a",outcome="refused"}', values: '0+5x120' }
      - { series: 'license_node_exchanges_total{job="license-node",instance="a",outcome="limited"}', values: '0x50 900x70' }
      - { series: 'license_node_office_requests_total{job="license-node",instance="a",status="503"}', values: '0x30 20x90' }
      - { series: 'license_node_office_requests_total{job="license-node",instance="a",status="401"}', values: '0+5x120' }
      - { series: 'license_node_events_undelivered{job="license-node",instance="a"}', values: '0+1x120' }
      - { series: 'leasehold_tls_certificate_warn_from_seconds{job="license-node",instance="a"}', values: '86400x120' }
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[2h])
        eval_time: 2h
        exp_samples: []

  - name: one of two servers stops, and then the other loses the database
    interval: 1m
    input_series:
      - { series: 'up{job="license-node",instance="a"}', values: '1x120' }
      - { series: 'up{job="license-node",instance="b"}', values: '0x120' }
      - { series: 'license_node_ready{job="license-node",instance="a",check="database"}', values: '1x20 0x20 1x20' }
      - { series: 'license_node_ready{job="license-node",instance="a",check="keys"}', values: '1x20 0x20 1x20' }
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="LicenseNodeDown"}', value: 1 }
      - expr: *firing
        eval_time: 35m
        exp_samples:
          - { labels: '{alertname="LicenseNodeDown"}', value: 1 }
          - { labels: '{alertname="LicenseNodeDatabaseUnavailable"}', value: 1 }
          - { labels: '{alertname="LicenseNodeUnavailable"}', value: 1 }
      - expr: *firing
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="LicenseNodeDown"}', value: 1 }

  - name: Prometheus has no target
    interval: 1m
    input_series: []
    promql_expr_test:
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - { labels: '{alertname="LicenseNodeUnavailable"}', value: 1 }

  - name: one of two servers lacks new keys
    interval: 1m
    input_series:
      - { series: 'up{job="license-node",instance="a"}', values: '1x120' }
      - { series: 'up{job="license-node",instance="b"}', values: '1x120' }
      - { series: 'license_node_ready{job="license-node",instance="a",check="database"}', values: '1x20' }
      - { series: 'license_node_ready{job="license-node",instance="a",check="keys"}', values: '0x20' }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="LicenseNodeKeysMissing"}', value: 1 }

  - name: the disk is full for 20 minutes
    interval: 1m
    input_series:
      - { series: 'up{job="license-node",instance="a"}', values: '1x120' }
      - { series: 'license_node_exchanges_total{job="license-node",instance="a",outcome="failed"}', values: '0+1x20 20x100' }
      - { series: 'license_node_office_requests_total{job="license-node",instance="a",status="500"}', values: '0+1x20 20x100' }
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="LicenseNodeReportsFail"}', value: 1 }
          - { labels: '{alertname="LicenseNodeOfficeErrors"}', value: 1 }
      - expr: *firing
        eval_time: 85m
        exp_samples: []

  - name: all senders share a proxy's rate limit
    interval: 1m
    input_series:
      - { series: 'up{job="license-node",instance="a"}', values: '1x120' }
      - { series: 'license_node_exchanges_total{job="license-node",instance="a",outcome="limited"}', values: '0+3x60' }
    promql_expr_test:
      - expr: *firing
        eval_time: 35m
        exp_samples:
          - { labels: '{alertname="LicenseNodeReportsThrottled"}', value: 1 }

  - name: reports stop arriving
    interval: 4m
    input_series:
      - { series: 'up{job="license-node",instance="a"}', values: '1x600' }
      - { series: 'license_node_exchanges_total{job="license-node",instance="a",outcome="accepted"}', values: '0 1x600' }
    promql_expr_test:
      - expr: *firing
        eval_time: 30h
        exp_samples: []
      - expr: *firing
        eval_time: 38h
        exp_samples:
          - { labels: '{alertname="LicenseNodeNoReports"}', value: 1 }

  - name: the webhook fails for 40 minutes
    interval: 1m
    input_series:
      - { series: 'up{job="license-node",instance="a"}', values: '1x120' }
      - { series: 'license_node_events_undelivered{job="license-node",instance="a"}', values: '3x40 0x20' }
      - { series: 'license_node_event_deliveries_total{job="license-node",instance="a",outcome="failed"}', values: '1+1x40 41x20' }
    promql_expr_test:
      - expr: *firing
        eval_time: 35m
        exp_samples:
          - { labels: '{alertname="LicenseNodeEventsUndelivered"}', value: 1 }
      - expr: *firing
        eval_time: 42m
        exp_samples: []

  - name: a certificate is renewed late
    interval: 1m
    input_series:
      - { series: 'up{job="license-node",instance="a"}', values: '1x120' }
      - { series: 'leasehold_tls_certificate_warn_from_seconds{job="license-node",instance="a"}', values: '600x20 86400x20' }
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="LicenseNodeCertificateExpires"}', value: 1 }
      - expr: *firing
        eval_time: 22m
        exp_samples: []

  - name: a daily backup fails, and is repeated by hand
    interval: 1m
    input_series:
      - { series: 'up{job="license-node",instance="a"}', values: '1x120' }
      - { series: 'license_node_backup_age_seconds{job="license-node",instance="a"}', values: '126000+60x100 0+60x20' }
    promql_expr_test:
      - expr: *firing
        eval_time: 59m
        exp_samples: []
      - expr: *firing
        eval_time: 95m
        exp_samples:
          - { labels: '{alertname="LicenseNodeBackupOverdue"}', value: 1 }
      - expr: *firing
        eval_time: 105m
        exp_samples: []

  - name: two servers report the same support cases
    interval: 1m
    input_series:
      - { series: 'up{job="license-node",instance="a"}', values: '1x120' }
      - { series: 'license_node_clusters_silent{job="license-node",instance="a"}', values: '2x70' }
      - { series: 'license_node_clusters_silent{job="license-node",instance="b"}', values: '2x70' }
      - { series: 'license_node_clusters_flagged{job="license-node",instance="a"}', values: '2x70' }
      - { series: 'license_node_clusters_flagged{job="license-node",instance="b"}', values: '2x70' }
    promql_expr_test:
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - { labels: '{alertname="LicenseNodeClustersSilent"}', value: 1 }
          - { labels: '{alertname="LicenseNodeClustersFlagged"}', value: 1 }
