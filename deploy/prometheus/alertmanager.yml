# Pages for the critical alerts of clusters and License Nodes. Enter your receivers, or merge the routes and the
# inhibition rules into your own configuration.
route:
  receiver: tickets
  group_by: [job, alertname]
  routes:
    # The critical alerts of a cluster share one notification. It is sent again when another one joins.
    - matchers: ['severity="critical"']
      receiver: pager
      group_by: [job]
      group_wait: 15s
      group_interval: 30s

receivers:
  - name: pager
    webhook_configs:
      - url: https://pager.example/leasehold
  - name: tickets
    webhook_configs:
      - url: https://tickets.example/leasehold

# While a source alert fires, it mutes the warnings of the same node that it causes. No page is ever muted.
inhibit_rules:
  - source_matchers: ['alertname="LeaseholdNoLeader"']
    target_matchers: ['alertname=~"Leasehold(NodeNotReady|LeaseLow|ProposalsFail|UsageWaits)"']
    equal: [job, instance]
  - source_matchers: ['alertname="LeaseholdDiskTooSlow"']
    target_matchers: ['alertname="LeaseholdDiskSlow"']
    equal: [job, instance]
