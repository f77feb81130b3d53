# Makes one incident one page. Enter your receivers, or merge the routes and the inhibition rules
# into your own configuration.
route:
  receiver: tickets
  group_by: [job, alertname]
  routes:
    # All critical alerts of a cluster share one notification.
    - matchers: ['alertname=~"Leasehold.*"', 'severity="critical"']
      receiver: pager
      group_by: [job]
      group_wait: 15s
      group_interval: 1m

receivers:
  - name: pager
    webhook_configs:
      - url: https://pager.example/leasehold
  - name: tickets
    webhook_configs:
      - url: https://tickets.example/leasehold

# While a source alert fires, it mutes its target alerts in the same cluster.
inhibit_rules:
  - source_matchers: ['alertname="LeaseholdNoService"']
    target_matchers:
      - alertname=~"Leasehold(CallersWentWithout|CallsLostLicenses|Denied|NodeDown|NodeNotReady|NoLeader|LeaseLow|ProposalsFail)"
    equal: [job]
  - source_matchers: ['alertname="LeaseholdEnginesLockedOut"']
    target_matchers:
      - alertname=~"Leasehold(CallersWentWithout|CallsLostLicenses|CertificatesRejected)"
    equal: [job]
  - source_matchers: ['alertname="LeaseholdCallersWentWithout"']
    target_matchers: ['alertname=~"Leasehold(CallsLostLicenses|Denied|PoolExhausted)"']
    equal: [job]
  - source_matchers: ['alertname="LeaseholdNoLeader"']
    target_matchers: ['alertname=~"Leasehold(NodeNotReady|LeaseLow|ProposalsFail|UsageWaits)"']
    equal: [job, instance]
  - source_matchers: ['alertname="LeaseholdNodeDown"']
    target_matchers: ['alertname="LeaseholdPeerUnreachable"']
    equal: [job]
  - source_matchers: ['alertname="LeaseholdDiskTooSlow"']
    target_matchers: ['alertname="LeaseholdDiskSlow"']
    equal: [job, instance]
