# promtool test rules rules-day.test.yml
#
# Tests that last a day. They have a file of their own, because promtool evaluates all rules at one interval for
# each file, and a day in steps of 10 s takes longer than all of rules.test.yml.
rule_files:
  - rules.yml

evaluation_interval: 5m

tests:
  - name: LeaseholdOverrideForgotten, after a night's work
    interval: 5m
    input_series:
      - { series: 'leasehold_server_is_leader{job="leasehold",instance="west"}', values: '1x400' }
      - { series: 'leasehold_override_age_seconds{job="leasehold",instance="west"}', values: '0+300x400' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 8h
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 25h
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdOverrideForgotten",alertstate="firing",severity="warning",job="leasehold"}', value: 1 }
