# promtool test rules rules.test.yml
#
# Each failure has only the series that show it. `ALERTS` is the whole list of what fires: an alert
# that fires without a cause fails the test as well as one that keeps silent.
rule_files:
  - rules.yml

evaluation_interval: 10s

tests:
  - name: Prometheus can't read its certificates, so the job has no target
    interval: 10s
    input_series:
      - { series: 'up{job="prometheus",instance="localhost"}', values: '1x40' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdNoTargets",alertstate="firing",severity="warning"}', value: 1 }

  # ---- Nothing fires -----------------------------------------------------------------------------
  - name: 40 minutes of health, in which west is restarted and the leader moves three times
    interval: 10s
    input_series:
      - { series: 'up{job="leasehold",instance="east"}', values: '1x240' }
      - { series: 'up{job="leasehold",instance="west"}', values: '1x120 0x2 1x116' }
      - { series: 'up{job="leasehold",instance="central"}', values: '1x240' }
      - { series: 'leasehold_ready{job="leasehold",instance="east"}', values: '1x240' }
      - { series: 'leasehold_ready{job="leasehold",instance="west"}', values: '1x120 _x2 0x1 1x114' }
      - { series: 'leasehold_server_has_leader{job="leasehold",instance="east"}', values: '1x120 0x0 1x119' }
      - { series: 'leasehold_server_has_leader{job="leasehold",instance="west"}', values: '1x120 _x2 0x1 1x114' }
      - { series: 'leasehold_server_is_leader{job="leasehold",instance="east"}', values: '0x121 1x118' }
      - { series: 'leasehold_server_is_leader{job="leasehold",instance="west"}', values: '1x120 _x2 0x116' }
      - { series: 'leasehold_server_leader_changes_seen_total{job="leasehold",instance="east"}', values: '_x121 1x20 2x20 3x80' }
      - { series: 'leasehold_server_leader_changes_seen_total{job="leasehold",instance="central"}', values: '100x121 101x20 102x20 103x80' }
      - { series: 'leasehold_lease_left_seconds{job="leasehold",instance="east"}', values: '9x120 4.5x0 9x119' }
      - { series: 'leasehold_lease_seconds{job="leasehold",instance="east"}', values: '10x240' }
      - { series: 'leasehold_lease_left_seconds{job="leasehold",instance="west"}', values: '9x120 _x2 0x0 9x115' }
      - { series: 'leasehold_lease_seconds{job="leasehold",instance="west"}', values: '10x240' }
      - { series: 'leasehold_disk_wal_fsync_duration_seconds_bucket{job="leasehold",instance="east",le="0.0025"}', values: '0+20x240' }
      - { series: 'leasehold_disk_wal_fsync_duration_seconds_bucket{job="leasehold",instance="east",le="0.01"}', values: '0+20x240' }
      - { series: 'leasehold_disk_wal_fsync_duration_seconds_bucket{job="leasehold",instance="east",le="+Inf"}', values: '0+20x240' }
      - { series: 'leasehold_entitlement_serial{job="leasehold",instance="east"}', values: '7x240' }
      - { series: 'leasehold_entitlement_serial{job="leasehold",instance="west"}', values: '7x120 _x2 7x116' }
      - { series: 'leasehold_pool_units{job="leasehold",instance="east",set="main",feature="asr.tier1",state="reserve"}', values: '60x240' }
      - { series: 'leasehold_pool_units{job="leasehold",instance="east",set="main",feature="asr.tier1",state="frozen"}', values: '0x121 20x2 0x116' }
      # A node that lags sees the units frozen for long.
      - { series: 'leasehold_pool_units{job="leasehold",instance="west",set="main",feature="asr.tier1",state="frozen"}', values: '0x120 _x2 20x60 0x56' }
      - { series: 'leasehold_feature_denials_total{job="leasehold",instance="east",feature="asr.tier1"}', values: '0x240' }
      - { series: 'leasehold_denials_total{job="leasehold",instance="east",reason="not_ready"}', values: '_x121 1+1x3 4x115' }
      - { series: 'leasehold_invariant_violations_total{job="leasehold",instance="east"}', values: '0x240' }
      - { series: 'leasehold_tls_rejected_total{job="leasehold",instance="east",listener="engines",reason="disconnected"}', values: '0+5x240' }
      - { series: 'leasehold_tls_rejected_total{job="leasehold",instance="east",listener="admin",reason="wrong_role"}', values: '_x60 1x15 2x15 3x15 4x15 5x15 6x100' }
      - { series: 'leasehold_tls_certificate_not_after_seconds{job="leasehold",instance="east",use="engines"}', values: '7776000x240' }
      # An old fault, long before.
      - { series: 'leasehold_overrun_milliseconds_total{job="leasehold",instance="central"}', values: '900x240' }
      - { series: 'leasehold_actor_restarts_total{job="leasehold",instance="central",actor="http"}', values: '2x240' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 19m, exp_samples: [] }
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 20m30s, exp_samples: [] }
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 22m, exp_samples: [] }
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[24m])', eval_time: 40m, exp_samples: [] }

  - name: a node with many old leader changes restarts, which is no change of the leader
    interval: 10s
    input_series:
      - { series: 'up{job="leasehold",instance="east"}', values: '1x60 0x2 1x60' }
      - { series: 'up{job="leasehold",instance="west"}', values: '1x123' }
      - { series: 'leasehold_server_leader_changes_seen_total{job="leasehold",instance="east"}', values: '100x60' }
      - { series: 'leasehold_server_leader_changes_seen_total{job="leasehold",instance="west"}', values: '90x123' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 15m, exp_samples: [] }

  - name: denials while another pool of the leader's has units, or for reasons of the engine's own
    interval: 10s
    input_series:
      - { series: 'leasehold_server_is_leader{job="leasehold",instance="east"}', values: '1x60' }
      - { series: 'leasehold_server_is_leader{job="leasehold",instance="west"}', values: '0x60' }
      - { series: 'leasehold_pool_units{job="leasehold",instance="east",set="main",feature="cpa",state="reserve"}', values: '3x60' }
      - { series: 'leasehold_pool_units{job="leasehold",instance="west",set="main",feature="cpa",state="reserve"}', values: '0x60' }
      - { series: 'leasehold_feature_denials_total{job="leasehold",instance="east",feature="cpa"}', values: '0+1x60' }
      - { series: 'leasehold_denials_total{job="leasehold",instance="east",reason="exhausted"}', values: '0+1x60' }
      - { series: 'leasehold_denials_total{job="leasehold",instance="east",reason="bad_request"}', values: '0+1x60' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: [] }

  # ---- Nodes -------------------------------------------------------------------------------------
  - name: LeaseholdNodeDown after a minute, for the node that is down
    interval: 10s
    input_series:
      - { series: 'up{job="leasehold",instance="east"}', values: '1x30 0x30' }
      - { series: 'up{job="leasehold",instance="west"}', values: '1x60' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 6m, exp_samples: [] }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 6m30s
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdNodeDown",alertstate="firing",severity="warning",job="leasehold",instance="east"}', value: 1 }

  - name: LeaseholdNoService for a cluster that is dead or not ready beside another, and LeaseholdClustersShareJob
    interval: 10s
    input_series:
      - { series: 'up{job="leasehold",instance="lab"}', values: '1x150' }
      - { series: 'up{job="leasehold",instance="east"}', values: '1x100 0x9 1x40' }
      - { series: 'leasehold_cluster_info{job="leasehold",instance="lab",cluster_id="a"}', values: '1x150' }
      - { series: 'leasehold_cluster_info{job="leasehold",instance="east",cluster_id="b"}', values: '1x100 stale _x9 1x40' }
      - { series: 'leasehold_ready{job="leasehold",instance="lab"}', values: '1x150' }
      - { series: 'leasehold_ready{job="leasehold",instance="east"}', values: '1x100 stale _x9 1x20 0x19' }
    promql_expr_test:
      - expr: group by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples: [{ labels: '{alertname="LeaseholdClustersShareJob"}', value: 1 }]
      - { expr: &pages 'count(ALERTS{alertname="LeaseholdNoService",alertstate="firing"})', eval_time: 18m, exp_samples: [{ value: 1 }] }
      - { expr: *pages, eval_time: 21m, exp_samples: [] }
      - { expr: *pages, eval_time: 24m, exp_samples: [{ value: 1 }] }

  - name: LeaseholdNodeNotReady
    interval: 10s
    input_series:
      - { series: 'leasehold_ready{job="leasehold",instance="east"}', values: '1x10 0x30' }
      - { series: 'leasehold_ready{job="leasehold",instance="west"}', values: '1x40' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 4m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdNodeNotReady",alertstate="firing",severity="warning",job="leasehold",instance="east"}', value: 1 }

  - name: LeaseholdLeaseLow before the lease has run out
    interval: 10s
    input_series:
      - { series: 'leasehold_lease_left_seconds{job="leasehold",instance="east"}', values: '9x10 4.26x30' }
      - { series: 'leasehold_lease_seconds{job="leasehold",instance="east"}', values: '10x240' }
      - { series: 'leasehold_lease_left_seconds{job="leasehold",instance="west"}', values: '8.6x40' }
      - { series: 'leasehold_lease_seconds{job="leasehold",instance="west"}', values: '10x240' }
    alert_rule_test:
      - eval_time: 3m
        alertname: LeaseholdLeaseLow
        exp_alerts:
          - exp_labels: { severity: warning, job: leasehold, instance: east }
            exp_annotations:
              runbook_url: file:///usr/share/doc/leasehold/troubleshooting.md#leaseholdleaselow
              summary: east may grant licenses for only 4.3 s more
              description: >-
                Its heartbeats are not acknowledged in time: it can't reach the leader, or commits take
                too long. At 0 it grants nothing. Look at the leader, at its disk and the network.

  - name: LeaseholdSiteDown, as the leader says, although a follower lags
    interval: 10s
    input_series:
      - { series: 'leasehold_server_is_leader{job="leasehold",instance="east"}', values: '1x60' }
      - { series: 'leasehold_server_is_leader{job="leasehold",instance="west"}', values: '0x60' }
      - { series: 'leasehold_member_lease_live{job="leasehold",instance="east",member="1",member_site="east"}', values: '1x60' }
      - { series: 'leasehold_member_lease_live{job="leasehold",instance="east",member="3",member_site="central"}', values: '1x10 0x50' }
      - { series: 'leasehold_member_lease_live{job="leasehold",instance="east",member="4",member_site="central"}', values: '1x30 0x30' }
      - { series: 'leasehold_member_lease_live{job="leasehold",instance="west",member="1",member_site="east"}', values: '0x60' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 5m20s, exp_samples: [] }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdSiteDown",alertstate="firing",severity="warning",job="leasehold",member_site="central"}', value: 1 }

  - name: LeaseholdActorRestarted at the first restart, and silent 20 minutes after the last
    interval: 10s
    input_series:
      - { series: 'leasehold_actor_restarts_total{job="leasehold",instance="east",actor="monitor"}', values: '_x60 1x180' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 11m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdActorRestarted",alertstate="firing",severity="warning",job="leasehold",instance="east",actor="monitor"}', value: 1 }
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 30m, exp_samples: [] }

  - name: LeaseholdDependencyFailing after two minutes, and not for a short failure
    interval: 10s
    input_series:
      - { series: 'leasehold_dependency_failing{job="leasehold",instance="east",dependency="resolver"}', values: '1x30 0x30' }
      - { series: 'leasehold_dependency_failing{job="leasehold",instance="east",dependency="log"}', values: '0x10 1x5 0x45' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 1m50s, exp_samples: [] }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 4m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdDependencyFailing",alertstate="firing",severity="warning",job="leasehold",instance="east",dependency="resolver"}', value: 1 }
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 6m, exp_samples: [] }

  # ---- Consensus ---------------------------------------------------------------------------------
  - name: LeaseholdServingWithoutLeader, which is critical only when the node denies requests
    interval: 10s
    input_series:
      - { series: 'leasehold_server_has_leader{job="leasehold",instance="west"}', values: '0x60' }
      - { series: 'leasehold_lease_left_seconds{job="leasehold",instance="west"}', values: '0x60' }
      - { series: 'leasehold_lease_seconds{job="leasehold",instance="west"}', values: '10x60' }
      - { series: 'leasehold_autonomy_left_seconds{job="leasehold",instance="west"}', values: 'Inf _x19 Inf _x19 Inf' }
      - { series: 'leasehold_isolated_set_open{job="leasehold",instance="west",set="spare"}', values: '_ _ 1x58' }
      - { series: 'leasehold_backup_set_active{job="leasehold",instance="west",set="spare"}', values: '0 0 1x58' }
      - { series: 'leasehold_denials_total{job="leasehold",instance="west",reason="cut_off"}', values: '0x30 1+1x29' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 4m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdServingWithoutLeader",alertstate="firing",severity="warning",job="leasehold",instance="west",set="spare"}', value: 1 }
          - { labels: 'ALERTS{alertname="LeaseholdBackupSetActive",alertstate="firing",severity="warning",job="leasehold",set="spare"}', value: 1 }
      - expr: ALERTS{alertstate="firing",severity="critical"}
        eval_time: 8m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdNoService",alertstate="firing",severity="critical",job="leasehold"}', value: 1 }

  - name: LeaseholdUnitsStranded instead of the alerts on units that time frees
    interval: 10s
    input_series:
      - { series: 'leasehold_server_is_leader{job="leasehold",instance="west"}', values: '1x60' }
      - { series: 'leasehold_member_units_stranded{job="leasehold",instance="west",member="1",member_site="east"}', values: '40x60' }
      - { series: 'leasehold_member_units_withheld{job="leasehold",instance="west",member="1",member_site="east"}', values: '40x60' }
      - { series: 'leasehold_pool_units{job="leasehold",instance="west",set="spare",feature="cpa",state="frozen"}', values: '40x60' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdUnitsStranded",alertstate="firing",severity="warning",job="leasehold",member="1",member_site="east"}', value: 1 }

  - name: LeaseholdNoLeader after a minute, and not before
    interval: 10s
    input_series:
      - { series: 'leasehold_server_has_leader{job="leasehold",instance="east"}', values: '1x10 0x30' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 2m40s, exp_samples: [] }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 3m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdNoLeader",alertstate="firing",severity="warning",job="leasehold",instance="east"}', value: 1 }

  - name: LeaseholdManyLeaderChanges at the fourth, the first of which made the counter
    interval: 10s
    input_series:
      - { series: 'up{job="leasehold",instance="east"}', values: '1x120' }
      - { series: 'leasehold_server_leader_changes_seen_total{job="leasehold",instance="east"}', values: '_x30 1x10 2x10 3x10 4x60' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: [] }
    alert_rule_test:
      - eval_time: 15m
        alertname: LeaseholdManyLeaderChanges
        exp_alerts:
          - exp_labels: { severity: warning, job: leasehold }
            exp_annotations:
              runbook_url: file:///usr/share/doc/leasehold/troubleshooting.md#leaseholdmanyleaderchanges
              summary: The leader changed 4 times within 15 minutes
              description: A slow disk or a lossy network between the sites is the usual cause.

  - name: LeaseholdPeerUnreachable of the leader alone, for a former leader knows nothing new
    interval: 10s
    input_series:
      - { series: 'leasehold_server_is_leader{job="leasehold",instance="east"}', values: '1x60' }
      - { series: 'leasehold_server_is_leader{job="leasehold",instance="west"}', values: '0x60' }
      - { series: 'leasehold_network_active_peers{job="leasehold",instance="east",to="3"}', values: '1x20 0x40' }
      - { series: 'leasehold_network_active_peers{job="leasehold",instance="west",to="1"}', values: '0x60' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 4m20s, exp_samples: [] }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 5m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdPeerUnreachable",alertstate="firing",severity="warning",job="leasehold",instance="east",to="3"}', value: 1 }

  - name: LeaseholdPeerSlow
    interval: 10s
    input_series:
      - { series: 'leasehold_network_peer_round_trip_time_seconds_bucket{job="leasehold",instance="east",to="2",le="0.1"}', values: '0+9x120' }
      - { series: 'leasehold_network_peer_round_trip_time_seconds_bucket{job="leasehold",instance="east",to="2",le="0.25"}', values: '0+10x120' }
      - { series: 'leasehold_network_peer_round_trip_time_seconds_bucket{job="leasehold",instance="east",to="2",le="+Inf"}', values: '0+10x120' }
      - { series: 'leasehold_network_peer_round_trip_time_seconds_bucket{job="leasehold",instance="east",to="3",le="0.1"}', values: '0+10x120' }
      - { series: 'leasehold_network_peer_round_trip_time_seconds_bucket{job="leasehold",instance="east",to="3",le="+Inf"}', values: '0+10x120' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdPeerSlow",alertstate="firing",severity="warning",job="leasehold",instance="east",to="2"}', value: 1 }

  - name: LeaseholdProposalsFail, and not for those of one change of the leader
    interval: 10s
    input_series:
      - { series: 'leasehold_server_proposals_failed_total{job="leasehold",instance="east"}', values: '0x20 0+3x100' }
      - { series: 'leasehold_server_proposals_failed_total{job="leasehold",instance="west"}', values: '0x60 6x60' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdProposalsFail",alertstate="firing",severity="warning",job="leasehold",instance="east"}', value: 1 }

  - name: LeaseholdDiskFull when it fills, and not when it is merely used
    interval: 1m
    input_series:
      - { series: 'leasehold_disk_available_bytes{job="leasehold",instance="east"}', values: '10e9-50e6x120' }
      - { series: 'leasehold_disk_available_bytes{job="leasehold",instance="west"}', values: '10e9-1e6x120' }
      - { series: 'leasehold_disk_available_bytes{job="leasehold",instance="central"}', values: '100e6x120' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 90m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdDiskFull",alertstate="firing",severity="warning",job="leasehold",instance="east"}', value: 1 }
          - { labels: 'ALERTS{alertname="LeaseholdDiskFull",alertstate="firing",severity="warning",job="leasehold",instance="central"}', value: 1 }

  - name: LeaseholdDataFilesDamaged when a node has repaired files, and when it has lost some
    interval: 1m
    input_series:
      - { series: 'leasehold_disk_files_repaired_total{job="leasehold",instance="east"}', values: '0x30 1x30' }
      - { series: 'leasehold_disk_files_repaired_total{job="leasehold",instance="west"}', values: '0x60' }
      - { series: 'leasehold_disk_files_lost{job="leasehold",instance="west"}', values: '0x60' }
      - { series: 'leasehold_disk_files_lost{job="leasehold",instance="central"}', values: '0x30 1x30' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 45m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdDataFilesDamaged",alertstate="firing",severity="warning",job="leasehold",instance="east"}', value: 1 }
          - { labels: 'ALERTS{alertname="LeaseholdDataFilesDamaged",alertstate="firing",severity="warning",job="leasehold",instance="central"}', value: 1 }

  - name: LeaseholdClockWrong once for the node whose clock it is, ahead or behind
    interval: 10s
    input_series:
      - { series: 'leasehold_clock_wrong_seconds{job="leasehold",instance="east",of="2"}', values: '-31536000x30' }
      - { series: 'leasehold_clock_wrong_seconds{job="leasehold",instance="west",of="2"}', values: '-31536000x30' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 4m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdClockWrong",alertstate="firing",severity="warning",job="leasehold",of="2"}', value: 1 }

  - name: LeaseholdDiskSlow when one sync of fifty takes longer than 10 ms
    interval: 10s
    input_series:
      - { series: 'leasehold_disk_wal_fsync_duration_seconds_bucket{job="leasehold",instance="east",le="0.01"}', values: '0+49x120' }
      - { series: 'leasehold_disk_wal_fsync_duration_seconds_bucket{job="leasehold",instance="east",le="0.025"}', values: '0+50x120' }
      - { series: 'leasehold_disk_wal_fsync_duration_seconds_bucket{job="leasehold",instance="east",le="+Inf"}', values: '0+50x120' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdDiskSlow",alertstate="firing",severity="warning",job="leasehold",instance="east"}', value: 1 }
    alert_rule_test:
      - eval_time: 15m
        alertname: LeaseholdDiskSlow
        exp_alerts:
          - exp_labels: { severity: warning, job: leasehold, instance: east }
            exp_annotations:
              runbook_url: file:///usr/share/doc/leasehold/troubleshooting.md#leaseholddiskslow
              summary: east syncs its log in 17.5ms (p99)
              description: >-
                A good disk takes below 10 ms. Units that move between nodes wait for it. Give the data directory
                a disk of its own.

  - name: LeaseholdDiskTooSlow, with the warning
    interval: 10s
    input_series:
      - { series: 'leasehold_disk_wal_fsync_duration_seconds_bucket{job="leasehold",instance="east",le="0.5"}', values: '0+4x120' }
      - { series: 'leasehold_disk_wal_fsync_duration_seconds_bucket{job="leasehold",instance="east",le="1"}', values: '0+5x120' }
      - { series: 'leasehold_disk_wal_fsync_duration_seconds_bucket{job="leasehold",instance="east",le="+Inf"}', values: '0+5x120' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdDiskSlow",alertstate="firing",severity="warning",job="leasehold",instance="east"}', value: 1 }
          - { labels: 'ALERTS{alertname="LeaseholdDiskTooSlow",alertstate="firing",severity="warning",job="leasehold",instance="east"}', value: 1 }

  # ---- Licenses ----------------------------------------------------------------------------------
  - name: LeaseholdEntitlementMissing, once for the cluster
    interval: 10s
    input_series:
      - { series: 'leasehold_entitlement_serial{job="leasehold",instance="east"}', values: '0x60' }
      - { series: 'leasehold_entitlement_serial{job="leasehold",instance="west"}', values: '0x60' }
      - { series: 'leasehold_entitlement_serial{job="leasehold-test",instance="other"}', values: '1x60' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdEntitlementMissing",alertstate="firing",severity="warning",job="leasehold"}', value: 1 }

  - name: LeaseholdPoolExhausted, although a backup set is on standby, and not for units that are kept for a site
    interval: 10s
    input_series:
      - { series: 'leasehold_server_is_leader{job="leasehold",instance="east"}', values: '1x60' }
      - { series: 'leasehold_server_is_leader{job="leasehold",instance="west"}', values: '0x60' }
      - { series: 'leasehold_cluster_pool_units{job="leasehold",instance="east",set="main",feature="cpa",state="entitled"}', values: '20x60' }
      - { series: 'leasehold_cluster_pool_peak_units{job="leasehold",instance="east",set="main",feature="cpa"}', values: '20x60' }
      - { series: 'leasehold_cluster_pool_units{job="leasehold",instance="east",set="spare",feature="cpa",state="entitled"}', values: '50x60' }
      - { series: 'leasehold_cluster_pool_peak_units{job="leasehold",instance="east",set="spare",feature="cpa"}', values: '0x60' }
      - { series: 'leasehold_cluster_feature_denials_total{job="leasehold",instance="east",feature="cpa"}', values: '0+1x60' }
      # All units of this feature are in use, too, but no request is denied.
      - { series: 'leasehold_cluster_pool_units{job="leasehold",instance="east",set="main",feature="asr.tier1",state="entitled"}', values: '20x60' }
      - { series: 'leasehold_cluster_pool_peak_units{job="leasehold",instance="east",set="main",feature="asr.tier1"}', values: '20x60' }
      - { series: 'leasehold_cluster_feature_denials_total{job="leasehold",instance="east",feature="asr.tier1"}', values: '0x60' }
      # One of 20 is in use, because the others are kept for another site.
      - { series: 'leasehold_cluster_pool_units{job="leasehold",instance="east",set="homed",feature="tts.emma",state="entitled"}', values: '20x60' }
      - { series: 'leasehold_cluster_pool_peak_units{job="leasehold",instance="east",set="homed",feature="tts.emma"}', values: '1x60' }
      - { series: 'leasehold_cluster_feature_denials_total{job="leasehold",instance="east",feature="tts.emma"}', values: '0+1x60' }
      - { series: 'leasehold_denials_total{job="leasehold",instance="west",reason="exhausted"}', values: '0+1x60' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdPoolExhausted",alertstate="firing",severity="warning",job="leasehold",feature="cpa"}', value: 1 }
    alert_rule_test:
      - eval_time: 10m
        alertname: LeaseholdPoolExhausted
        exp_alerts:
          - exp_labels: { severity: warning, job: leasehold, feature: cpa }
            exp_annotations:
              runbook_url: file:///usr/share/doc/leasehold/troubleshooting.md#leaseholdpoolexhausted
              summary: All units of cpa are in use, and engines are denied
              description: >-
                About 30 requests in 5 minutes, including retries. `leasehold status` shows
                where the units are, and how many callers went without. The vendor sells more.

  - name: LeaseholdDenied, cut off
    interval: 10s
    input_series:
      - { series: 'leasehold_denials_total{job="leasehold",instance="west",reason="cut_off"}', values: '_x10 1+1x50' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 5m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdDenied",alertstate="firing",severity="warning",job="leasehold",reason="cut_off"}', value: 1 }

  - name: LeaseholdUnitsFrozen for more than a minute, also when the leader changes meanwhile
    interval: 10s
    input_series:
      - { series: 'leasehold_server_is_leader{job="leasehold",instance="east"}', values: '1x12 0x28' }
      - { series: 'leasehold_server_is_leader{job="leasehold",instance="west"}', values: '0x12 1x28' }
      - { series: 'leasehold_pool_units{job="leasehold",instance="east",set="main",feature="cpa",state="frozen"}', values: '0x9 20x12 0x18' }
      - { series: 'leasehold_pool_units{job="leasehold",instance="west",set="main",feature="cpa",state="frozen"}', values: '0x9 20x30' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 2m30s, exp_samples: [] }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 3m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdUnitsFrozen",alertstate="firing",severity="warning",job="leasehold",set="main",feature="cpa"}', value: 1 }

  - name: LeaseholdOverrun at the first millisecond, which makes the counter
    interval: 10s
    input_series:
      - { series: 'leasehold_overrun_milliseconds_total{job="leasehold",instance="east"}', values: '_x60 1x180' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 11m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdOverrun",alertstate="firing",severity="warning",job="leasehold",instance="east"}', value: 1 }
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 30m, exp_samples: [] }

  - name: LeaseholdInvariantViolated at once
    interval: 10s
    input_series:
      - { series: 'leasehold_invariant_violations_total{job="leasehold",instance="east",books="ledger"}', values: '0x5 1x5' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 1m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdInvariantViolated",alertstate="firing",severity="warning",job="leasehold",instance="east",books="ledger"}', value: 1 }

  - name: LeaseholdReplicasDiffer
    interval: 10s
    input_series:
      - { series: 'leasehold_replica_divergences_total{job="leasehold",instance="east",member="2"}', values: '0x5 1+1x5' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 100s
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdReplicasDiffer",alertstate="firing",severity="warning",job="leasehold",instance="east",member="2"}', value: 1 }

  # ---- Failover ----------------------------------------------------------------------------------
  - name: LeaseholdBackupSetActive by the leader's word
    interval: 10s
    input_series:
      - { series: 'leasehold_server_is_leader{job="leasehold",instance="east"}', values: '0x60' }
      - { series: 'leasehold_server_is_leader{job="leasehold",instance="west"}', values: '1x60' }
      - { series: 'leasehold_backup_set_active{job="leasehold",instance="east",set="old"}', values: '1x60' }
      - { series: 'leasehold_backup_set_active{job="leasehold",instance="west",set="old"}', values: '0x60' }
      - { series: 'leasehold_backup_set_active{job="leasehold",instance="west",set="spare"}', values: '0x6 1x53' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 1m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 5m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdBackupSetActive",alertstate="firing",severity="warning",job="leasehold",set="spare"}', value: 1 }

  - name: LeaseholdUsageUnsaved for longer than a moment
    interval: 10s
    input_series:
      - { series: 'leasehold_usage_unsaved{job="leasehold",instance="west"}', values: '0x5 1x2 0x5 1x60' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 2m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 5m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdUsageUnsaved",alertstate="firing",severity="warning",job="leasehold",instance="west"}', value: 1 }

  - name: LeaseholdUsageWaits at a node that was cut off for more than an hour
    interval: 1m
    input_series:
      - { series: 'leasehold_usage_unfolded_seconds{job="leasehold",instance="west"}', values: '0+60x80' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 59m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 62m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdUsageWaits",alertstate="firing",severity="warning",job="leasehold",instance="west"}', value: 1 }

  - name: LeaseholdUnitsWithheld by a node that nobody hears, and not by one that was restarted
    interval: 10s
    input_series:
      - { series: 'leasehold_server_is_leader{job="leasehold",instance="west"}', values: '1x60' }
      - { series: 'leasehold_member_units_withheld{job="leasehold",instance="west",member="1",member_site="east"}', values: '40x60' }
      - { series: 'leasehold_member_units_withheld{job="leasehold",instance="west",member="2",member_site="east"}', values: '0x5 40x5 0x50' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 4m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 6m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdUnitsWithheld",alertstate="firing",severity="warning",job="leasehold",member="1",member_site="east"}', value: 1 }

  - name: LeaseholdSiteLossUncovered, learned of before it happens
    interval: 1m
    input_series:
      - { series: 'leasehold_server_is_leader{job="leasehold",instance="west"}', values: '1x60' }
      - { series: 'leasehold_site_loss_uncovered_units{job="leasehold",instance="west",member_site="east",feature="cpa"}', values: '8x60' }
      - { series: 'leasehold_site_loss_uncovered_units{job="leasehold",instance="west",member_site="west",feature="cpa"}', values: '0x60' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 20m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 40m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdSiteLossUncovered",alertstate="firing",severity="info",job="leasehold",member_site="east",feature="cpa"}', value: 1 }

  # ---- Contracts ---------------------------------------------------------------------------------
  - name: LeaseholdSetEnds once for all nodes, and LeaseholdSetEnded from the day on that nothing is left
    interval: 10s
    input_series:
      - { series: 'leasehold_shortfall_units{job="leasehold",instance="east",kind="production",feature="cpa",term="contract",from="2027-01-01",state="missing"}', values: '200x120' }
      - { series: 'leasehold_shortfall_units{job="leasehold",instance="east",kind="production",feature="cpa",term="contract",from="2027-01-01",state="before"}', values: '200x120' }
      - { series: 'leasehold_shortfall_begins_seconds{job="leasehold",instance="east",kind="production",feature="cpa",term="contract",from="2027-01-01"}', values: '600x120' }
      - { series: 'leasehold_shortfall_units{job="leasehold",instance="west",kind="production",feature="cpa",term="contract",from="2027-01-01",state="missing"}', values: '200x120' }
      - { series: 'leasehold_shortfall_units{job="leasehold",instance="west",kind="production",feature="cpa",term="contract",from="2027-01-01",state="before"}', values: '200x120' }
      - { series: 'leasehold_shortfall_begins_seconds{job="leasehold",instance="west",kind="production",feature="cpa",term="contract",from="2027-01-01"}', values: '600x120' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 9m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdSetEnds",alertstate="firing",severity="warning",job="leasehold",kind="production",feature="cpa",term="contract",from="2027-01-01"}', value: 1 }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdSetEnds",alertstate="firing",severity="warning",job="leasehold",kind="production",feature="cpa",term="contract",from="2027-01-01"}', value: 1 }
          - { labels: 'ALERTS{alertname="LeaseholdSetEnded",alertstate="firing",severity="warning",job="leasehold",feature="cpa",from="2027-01-01"}', value: 1 }

  - name: LeaseholdSetEnds alone after a smaller renewal, and after the end of maintenance or of a backup set
    interval: 10s
    input_series:
      - { series: 'leasehold_shortfall_units{job="leasehold",instance="east",kind="production",feature="cpa",term="contract",from="2027-01-01",state="missing"}', values: '50x120' }
      - { series: 'leasehold_shortfall_units{job="leasehold",instance="east",kind="production",feature="cpa",term="contract",from="2027-01-01",state="before"}', values: '200x120' }
      - { series: 'leasehold_shortfall_begins_seconds{job="leasehold",instance="east",kind="production",feature="cpa",term="contract",from="2027-01-01"}', values: '60x120' }
      - { series: 'leasehold_shortfall_units{job="leasehold",instance="east",kind="production",feature="tts",term="maintenance",from="2027-01-01",state="missing"}', values: '100x120' }
      - { series: 'leasehold_shortfall_units{job="leasehold",instance="east",kind="production",feature="tts",term="maintenance",from="2027-01-01",state="before"}', values: '100x120' }
      - { series: 'leasehold_shortfall_begins_seconds{job="leasehold",instance="east",kind="production",feature="tts",term="maintenance",from="2027-01-01"}', values: '60x120' }
      - { series: 'leasehold_shortfall_units{job="leasehold",instance="east",kind="backup",feature="asr",term="contract",from="2027-01-01",state="missing"}', values: '100x120' }
      - { series: 'leasehold_shortfall_units{job="leasehold",instance="east",kind="backup",feature="asr",term="contract",from="2027-01-01",state="before"}', values: '100x120' }
      - { series: 'leasehold_shortfall_begins_seconds{job="leasehold",instance="east",kind="backup",feature="asr",term="contract",from="2027-01-01"}', values: '60x120' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdSetEnds",alertstate="firing",severity="warning",job="leasehold",kind="production",feature="cpa",term="contract",from="2027-01-01"}', value: 1 }
          - { labels: 'ALERTS{alertname="LeaseholdSetEnds",alertstate="firing",severity="warning",job="leasehold",kind="production",feature="tts",term="maintenance",from="2027-01-01"}', value: 1 }
          - { labels: 'ALERTS{alertname="LeaseholdSetEnds",alertstate="firing",severity="warning",job="leasehold",kind="backup",feature="asr",term="contract",from="2027-01-01"}', value: 1 }

  - name: a license set ends, and another one replaces all of its units
    interval: 10s
    input_series:
      - { series: 'leasehold_set_ends_seconds{job="leasehold",instance="east",set="main",term="contract"}', values: '864600x60' }
      - { series: 'leasehold_set_ends_seconds{job="leasehold",instance="east",set="old",term="contract"}', values: '60x60' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: [] }

  # ---- The vendor --------------------------------------------------------------------------------
  - name: LeaseholdVendorNotHeard after three days, by the node that knows best
    interval: 10s
    input_series:
      - { series: 'leasehold_contact_age_seconds{job="leasehold",instance="east"}', values: '260000x60' }
      - { series: 'leasehold_contact_age_seconds{job="leasehold",instance="west"}', values: '270000x60' }
      - { series: 'leasehold_contact_left_seconds{job="leasehold",instance="east"}', values: '4924000x60' }
      - { series: 'leasehold_contact_age_seconds{job="air-gap",instance="east"}', values: '2600000x60' }
      - { series: 'leasehold_reports_by_file{job="air-gap",instance="east"}', values: '1x60' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdVendorNotHeard",alertstate="firing",severity="warning",job="leasehold"}', value: 1 }

  - name: LeaseholdContactEnds ten days before nothing new is granted
    interval: 10s
    input_series:
      - { series: 'leasehold_contact_age_seconds{job="leasehold",instance="east"}', values: '4384000x60' }
      - { series: 'leasehold_contact_left_seconds{job="leasehold",instance="east"}', values: '800000x60' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdVendorNotHeard",alertstate="firing",severity="warning",job="leasehold"}', value: 1 }
          - { labels: 'ALERTS{alertname="LeaseholdContactEnds",alertstate="firing",severity="critical",job="leasehold"}', value: 1 }

  # ---- Clients -----------------------------------------------------------------------------------
  - name: LeaseholdClientAtLimit when one is refused again and again, not once
    interval: 10s
    input_series:
      - { series: 'leasehold_limit_reached_total{job="leasehold",instance="east",listener="engines",limit="bytes"}', values: '0+5x90' }
      - { series: 'leasehold_limit_reached_total{job="leasehold",instance="east",listener="admin",limit="time"}', values: '0x30 1x60' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 12m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdClientAtLimit",alertstate="firing",severity="warning",job="leasehold",instance="east",listener="engines",limit="bytes"}', value: 1 }

  # ---- Certificates ------------------------------------------------------------------------------
  - name: LeaseholdCertificatesRejected
    interval: 10s
    input_series:
      - { series: 'leasehold_tls_rejected_total{job="leasehold",instance="east",listener="peers",reason="wrong_authority"}', values: '0+1x90' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 12m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdCertificatesRejected",alertstate="firing",severity="warning",job="leasehold",instance="east",listener="peers",reason="wrong_authority"}', value: 1 }

  - name: LeaseholdClientCertificateExpires for each role, and LeaseholdEnginesLockedOut only for engines and after the end
    interval: 1m
    input_series:
      - { series: 'leasehold_client_certificate_not_after_seconds{job="leasehold",instance="east",client="ivr",role="engine"}', values: '1800x40' }
      - { series: 'leasehold_client_certificate_not_after_seconds{job="leasehold",instance="east",client="bob",role="viewer"}', values: '1800x40' }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="LeaseholdClientCertificateExpires"}', value: 2 }]
      - expr: count by (alertname, client) (ALERTS{alertstate="firing",severity="critical"})
        eval_time: 32m
        exp_samples: [{ labels: '{alertname="LeaseholdEnginesLockedOut",client="ivr"}', value: 1 }]

  - name: LeaseholdCertificateExpires within 30 days, once for each node, and not with two months left
    interval: 10s
    input_series:
      - { series: 'leasehold_member_certificate_not_after_seconds{job="leasehold",instance="east",member="1",member_site="east"}', values: '259800x60' }
      - { series: 'leasehold_member_certificate_not_after_seconds{job="leasehold",instance="west",member="1",member_site="east"}', values: '259800x60' }
      - { series: 'leasehold_member_certificate_not_after_seconds{job="leasehold",instance="east",member="2",member_site="west"}', values: '5184000x60' }
    alert_rule_test:
      - eval_time: 10m
        alertname: LeaseholdCertificateExpires
        exp_alerts:
          - exp_labels: { severity: warning, job: leasehold, member: "1", member_site: east }
            exp_annotations:
              runbook_url: file:///usr/share/doc/leasehold/troubleshooting.md#leaseholdcertificateexpires
              summary: A certificate of node 1 in east expires in 3d 0h 0m 0s
              description: >-
                After that, no engine and no other node can connect to it. `leasehold status` at that node names the
                file. Replace it: the node uses the new certificate within seconds.

  - name: LeaseholdCertificateExpires for a certificate of a day in its last six hours, and for its authority as always
    interval: 1m
    input_series:
      # Seven hours are left.
      - { series: 'leasehold_member_certificate_not_after_seconds{job="leasehold",instance="east",member="1",member_site="east"}', values: '25200x120' }
      - { series: 'leasehold_member_certificate_warn_from_seconds{job="leasehold",instance="east",member="1",member_site="east"}', values: '3600x120' }
      # The certificate is new, and its authority has less than 30 days left.
      - { series: 'leasehold_member_certificate_not_after_seconds{job="leasehold",instance="east",member="2",member_site="east"}', values: '86400x120' }
      - { series: 'leasehold_member_certificate_warn_from_seconds{job="leasehold",instance="east",member="2",member_site="east"}', values: '0x120' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 59m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdCertificateExpires",alertstate="firing",severity="warning",job="leasehold",member="2",member_site="east"}', value: 1 }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 70m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdCertificateExpires",alertstate="firing",severity="warning",job="leasehold",member="1",member_site="east"}', value: 1 }
          - { labels: 'ALERTS{alertname="LeaseholdCertificateExpires",alertstate="firing",severity="warning",job="leasehold",member="2",member_site="east"}', value: 1 }

  # ---- Engines -----------------------------------------------------------------------------------
  - name: LeaseholdEnginesElsewhere once that lasts
    interval: 10s
    input_series:
      - { series: 'leasehold_site_served_elsewhere{job="leasehold",instance="west",member_site="east"}', values: '0x5 1x60' }
      - { series: 'leasehold_site_served_elsewhere{job="leasehold",instance="west",member_site="west"}', values: '0x60' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdEnginesElsewhere",alertstate="firing",severity="warning",job="leasehold",member_site="east"}', value: 1 }

  # ---- Callers -----------------------------------------------------------------------------------
  - name: LeaseholdNoService while all pods are gone, and no second page for the reports that follow
    interval: 1m
    input_series:
      - { series: 'up{job="leasehold",instance="east"}', values: '1x4 stale _x9 1x15' }
      - { series: 'leasehold_node_info{job="leasehold",instance="east"}', values: '1x4 stale _x9 1x15' }
      - { series: 'leasehold_callers_went_without_total{job="leasehold",instance="east",reason="unreachable"}', values: '0x4 stale _x9 0 80x14' }
      - { series: 'leasehold_callers_harmed{job="leasehold",instance="east",outcome="went_without",reason="unreachable"}', values: '_x16 80x10 stale' }
    promql_expr_test:
      - expr: last_over_time(ALERTS{alertstate="firing"}[14m])
        eval_time: 30m
        exp_samples: []
    alert_rule_test:
      - eval_time: 14m
        alertname: LeaseholdNoService
        exp_alerts:
          - exp_labels: { severity: critical, job: leasehold }
            exp_annotations:
              runbook_url: file:///usr/share/doc/leasehold/troubleshooting.md#leaseholdnoservice
              summary: "Callers of leasehold get no licenses: no node answers"
              description: Start the nodes that are down, or repair the network. `leasehold status` names other causes.

  - name: LeaseholdCallersWentWithout beside a lab engine that is locked out, and just after an outage with another cause
    interval: 1m
    input_series:
      - { series: 'leasehold_client_certificate_not_after_seconds{job="leasehold",instance="east",client="lab",role="engine"}', values: '0x10' }
      - { series: 'leasehold_without_service_seconds{job="leasehold",instance="east"}', values: '9x4 0x5' }
      - { series: 'leasehold_callers_went_without_total{job="leasehold",instance="east",reason="quota"}', values: '0x5 7x4' }
      - { series: 'leasehold_callers_harmed{job="leasehold",instance="east",outcome="went_without",reason="quota"}', values: '_x6 7x4' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="LeaseholdCallersWentWithout",alertstate="firing"})
        eval_time: 6m
        exp_samples: [{ labels: '{}', value: 1 }]

  - name: LeaseholdCallersUnknown while the counts of a leader stand still, or no node has any
    interval: 10s
    input_series:
      - { series: 'leasehold_server_has_leader{job="leasehold",instance="east"}', values: '1x60' }
      - { series: 'leasehold_callers_exact{job="leasehold",instance="east",outcome="went_without"}', values: '0x60' }
      - { series: 'leasehold_callers_age_seconds{job="leasehold",instance="east"}', values: '_x12 2x11 2+10x17 2x18' }
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="LeaseholdCallersUnknown",alertstate="firing"}[10m])
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="LeaseholdCallersUnknown",alertstate="firing",severity="critical",job="leasehold"}', value: 16 }

  - name: LeaseholdEnginesSilent by the leader's count, and without a leader until the next grant
    interval: 10s
    input_series:
      - { series: 'leasehold_engines_silent_seconds{job="leasehold-1",instance="east"}', values: '0x5 5+10x50 0x9' }
      - { series: 'leasehold_server_has_leader{job="leasehold-2",instance="west"}', values: '0x66' }
      - { series: 'leasehold_isolated_set_open{job="leasehold-2",instance="west",set="spare"}', values: '1x66' }
      - { series: 'leasehold_autonomy_left_seconds{job="leasehold-2",instance="west"}', values: 'Inf _x19 Inf _x19 Inf _x19 Inf' }
      - { series: 'leasehold_checkouts_running{job="leasehold-2",instance="west"}', values: '9x5 0x60' }
      - { series: 'leasehold_checkouts_expired_total{job="leasehold-2",instance="west"}', values: '0x5 9x60' }
      - { series: 'leasehold_checkouts_granted_total{job="leasehold-2",instance="west"}', values: '9x55 10x10' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="LeaseholdEnginesSilent",alertstate="firing"})
        eval_time: 9m
        exp_samples: [{ labels: '{}', value: 2 }]
      - { expr: 'ALERTS{severity="critical"}', eval_time: 10m, exp_samples: [] }

  - name: LeaseholdCallersWentWithout, once for the cluster, with its causes
    interval: 1m
    input_series:
      - { series: 'leasehold_callers_went_without_total{job="leasehold",instance="east",reason="not_entitled"}', values: '0x9 7x20' }
      - { series: 'leasehold_callers_went_without_total{job="leasehold",instance="east",reason="unreachable"}', values: '0x9 2x20' }
      - { series: 'leasehold_callers_harmed{job="leasehold",instance="east",outcome="went_without",reason="not_entitled",feature="cpa",client="ivr \"7\" {{ $value }}"}', values: '_x10 7x10 stale' }
      - { series: 'leasehold_callers_harmed{job="leasehold",instance="east",outcome="went_without",reason="unreachable"}', values: '_x10 2x10 stale' }
      - { series: 'leasehold_callers_went_without_total{job="leasehold",instance="west",reason="not_entitled"}', values: '0x9 7x20' }
      - { series: 'leasehold_callers_went_without_total{job="leasehold",instance="west",reason="unreachable"}', values: '0x9 2x20' }
      - { series: 'leasehold_callers_harmed{job="leasehold",instance="west",outcome="went_without",reason="not_entitled",feature="cpa",client="ivr \"7\" {{ $value }}"}', values: '_x10 7x10 stale' }
      - { series: 'leasehold_callers_harmed{job="leasehold",instance="west",outcome="went_without",reason="unreachable"}', values: '_x10 2x10 stale' }
      # Another cluster's callers are in no text of this one.
      - { series: 'leasehold_callers_harmed{job="leasehold-test",instance="other",outcome="went_without",reason="quota"}', values: '50x30' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 9m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdCallersWentWithout",alertstate="firing",severity="critical",job="leasehold"}', value: 1 }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 16m
        exp_samples: []
    alert_rule_test:
      - eval_time: 11m
        alertname: LeaseholdCallersWentWithout
        exp_alerts:
          - exp_labels: { severity: critical, job: leasehold }
            exp_annotations:
              runbook_url: file:///usr/share/doc/leasehold/troubleshooting.md#leaseholdcallerswentwithout
              summary: "Callers got no license: 9 in the last 10 minutes"
              description: >-
                not_entitled: 7 of cpa at client ivr "7" {{ $value }}. unreachable: 2. `leasehold denials` lists them.

  - name: LeaseholdCallsLostLicenses for a reason that had no counter, but not for old totals after a restart
    interval: 1m
    input_series:
      - { series: 'leasehold_calls_lost_license_total{job="leasehold",instance="east",reason="expired"}', values: '_x2 40x28' }
      - { series: 'leasehold_calls_lost_license_total{job="leasehold",instance="east",reason="quarantined"}', values: '_x10 1558x20' }
      - { series: 'leasehold_callers_harmed{job="leasehold",instance="east",outcome="lost_license",reason="quarantined",feature="cpa",client="ivr-4"}', values: '_x10 1558x10 stale' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 3m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdCallsLostLicenses",alertstate="firing",severity="critical",job="leasehold"}', value: 1 }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 16m
        exp_samples: []
    alert_rule_test:
      - eval_time: 11m
        alertname: LeaseholdCallsLostLicenses
        exp_alerts:
          - exp_labels: { severity: critical, job: leasehold }
            exp_annotations:
              runbook_url: file:///usr/share/doc/leasehold/troubleshooting.md#leaseholdcallslostlicenses
              summary: "Running calls lost their license: 1558 in the last 10 minutes"
              description: >-
                quarantined: 1558 of cpa at client ivr-4. `leasehold denials` lists them.

  - name: LeaseholdOutageUnacknowledged until the acknowledgment, which an isolated node misses
    interval: 1m
    input_series:
      - { series: 'leasehold_outages_unacknowledged_seconds{job="leasehold",instance="east"}', values: '0x1 62x7 0x5' }
      - { series: 'leasehold_outages_unacknowledged_seconds{job="leasehold",instance="west"}', values: '0x1 62x13' }
      - { series: 'leasehold_server_has_leader{job="leasehold",instance="east"}', values: '1x15' }
      - { series: 'leasehold_server_has_leader{job="leasehold",instance="west"}', values: '1x9 0x5' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 1m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 9m
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdOutageUnacknowledged",alertstate="firing",severity="warning",job="leasehold"}', value: 1 }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m30s
        exp_samples: []

  - name: LeaseholdReservationShort for the one short reservation, also under a new leader
    interval: 1m
    input_series:
      - { series: 'leasehold_tenant_reservation_units{job="leasehold",instance="east",tenant="menu",feature="cpa",state="wanted"}', values: '10x3 stale' }
      - { series: 'leasehold_tenant_reservation_units{job="leasehold",instance="east",tenant="menu",feature="cpa",state="reserved"}', values: '10 6x2 stale' }
      - { series: 'leasehold_tenant_reservation_units{job="leasehold",instance="west",tenant="menu",feature="cpa",state="wanted"}', values: '_x4 10x8' }
      - { series: 'leasehold_tenant_reservation_units{job="leasehold",instance="west",tenant="menu",feature="cpa",state="reserved"}', values: '_x4 6x4 10x3' }
      - { series: 'leasehold_tenant_reservation_units{job="leasehold",instance="west",tenant="menu",feature="tts",state="wanted"}', values: '3x12' }
      - { series: 'leasehold_tenant_reservation_units{job="leasehold",instance="west",tenant="menu",feature="tts",state="reserved"}', values: '3x12' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 5m
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples: []
    alert_rule_test:
      - eval_time: 7m
        alertname: LeaseholdReservationShort
        exp_alerts:
          - exp_labels: { severity: warning, job: leasehold, tenant: menu, feature: cpa }
            exp_annotations:
              runbook_url: file:///usr/share/doc/leasehold/troubleshooting.md#leaseholdreservationshort
              summary: "The reservation of tenant menu lacks 4 units of cpa"
              description: >-
                The license sets have fewer units than the policy reserves. Correct the policy, or buy more units.

  - name: LeaseholdPolicyUnconfirmed for an isolated node, but not for one that died during a rollout
    interval: 10s
    input_series:
      - { series: 'leasehold_policy_unconfirmed_nodes{job="leasehold",instance="east"}', values: '3 1x4 0x5 1x17 0x6' }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 50s
        exp_samples: []
      - expr: ALERTS{alertstate="firing"}
        eval_time: 4m30s
        exp_samples:
          - { labels: 'ALERTS{alertname="LeaseholdPolicyUnconfirmed",alertstate="firing",severity="warning",job="leasehold"}', value: 1 }
      - expr: ALERTS{alertstate="firing"}
        eval_time: 5m30s
        exp_samples: []
