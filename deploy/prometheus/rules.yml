# Alerts about a Leasehold cluster. The files *.test.yml show that each alert fires in its failure, and is silent
# in a healthy cluster.
#
# critical: callers are being harmed, or certainly will be soon. Page somebody.
# warning: a fault or a risk. If it harms callers, a critical alert fires, too. Act today.
# info: for planning.
#
# A missed page is worse than a second one, so an alert mutes another only if it proves the cause.
#
# A node makes a counter when it first counts, so `increase` alone misses the first event after a
# start. Where one event is enough, `x unless x offset 15m` adds the counters that are new; after a
# gap in the scrapes it may tell of an old event once more.
#
# Operators announce maintenance with `leasehold site drain`. Until the drain ends, the alerts that the
# maintenance causes stay silent for that site and its nodes.
groups:
  - name: leasehold-announced
    interval: 10s
    rules:
      # The sites that operators have drained, by the leader.
      - record: member_site:leasehold_site_drained:leader
        expr: >-
          max by (job, member_site) (
            leasehold_site_drained and on (job, instance) leasehold_server_is_leader == 1
          ) == 1
      # The nodes of these sites. While a node is off, its last reported site counts.
      - record: instance:leasehold_site_drained:leader
        expr: >-
          max by (job, instance) (
            last_over_time(leasehold_node_info[7d])
            and on (job, member_site) member_site:leasehold_site_drained:leader
          )
      # The sites that are down without a drain. The leader ends the leases of silent nodes.
      - record: member_site:leasehold_member_lease_live:none
        expr: >-
          sum by (job, member_site) (
            leasehold_member_lease_live and on (job, instance) leasehold_server_is_leader == 1
          ) == 0
          unless on (job, member_site) member_site:leasehold_site_drained:leader
      # The isolated nodes that grant licenses without a time limit.
      - record: instance:leasehold_isolated_set_open:unlimited
        expr: >-
          max by (job, instance) (leasehold_isolated_set_open)
          and on (job, instance) leasehold_autonomy_left_seconds == Inf

  # These alerts say what happened to callers, whatever the cause. The other groups name causes.
  # All nodes have the leader's counts for the whole cluster, so the rules take a maximum, never a sum.
  - name: leasehold-callers
    interval: 10s
    rules:
      - alert: LeaseholdNoService
        # No node runs, none is ready, none can grant, or one without a leader still denies callers after
        # they could have failed over. Kubernetes drops the targets of dead pods, so a job is remembered for a day.
        # The terms with `cluster_id` are for several clusters in one job.
        expr: >-
          group by (job) (
            (up{job=~"leasehold.*"} or last_over_time(leasehold_node_info[1d])) unless on (job) up == 1
            or max by (job) (leasehold_ready) == 0
            or last_over_time(leasehold_cluster_info[1d]) and on (job, instance) up == 0
            unless on (job, cluster_id) (last_over_time(leasehold_cluster_info[1d]) and on (job, instance) up == 1)
            or max by (job, cluster_id) (leasehold_cluster_info * on (job, instance) group_left () leasehold_ready) == 0
            or leasehold_without_service_seconds > 0
            or (
              leasehold_denials_total{reason=~"cut_off|exhausted|not_entitled|contract_ended|maintenance_ended|contact_lapsed"}
              > leasehold_denials_total offset 30s
              or increase(leasehold_denials_total{reason=~"cut_off|exhausted|not_entitled|contract_ended|maintenance_ended|contact_lapsed"}[5m]) > 0
              and on (job) ALERTS{alertname="LeaseholdNoService",alertstate="firing"}
            )
            and on (job, instance) max_over_time(leasehold_server_has_leader[1m]) == 0
            unless on (job, instance) instance:leasehold_site_drained:leader
          )
        for: 30s
        labels: { severity: critical }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdnoservice'
          summary: >-
            Callers of {{ $labels.job }} get no licenses:
            {{ if not (printf "up{job=%q} == 1" $labels.job | query) }}no node answers
            {{- else if printf "leasehold_server_has_leader{job=%q} == 0" $labels.job | query }}nodes have no leader
            {{- else }}no node may grant any{{ end }}
          description: Start the nodes that are down, or repair the network. `leasehold status` names other causes.
      - alert: LeaseholdEnginesLockedOut
        expr: min by (job, client) (leasehold_client_certificate_not_after_seconds{role=~"engine.*"}) < time()
        for: 15s
        labels: { severity: critical }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdengineslockedout'
          summary: "The engines of {{ $labels.client }} get no licenses, because their certificate has expired or was revoked"
          description: Give them a new certificate with the same name. They need no restart.
      - alert: LeaseholdEnginesSilent
        # Without a leader, nobody counts callers. Then the nodes' own numbers show that the last calls have expired.
        expr: >-
          group by (job) (
            leasehold_engines_silent_seconds > 0
            or max by (job) (leasehold_checkouts_running) == 0
            and on (job) max by (job) (leasehold_server_has_leader) == 0
            and on (job) instance:leasehold_isolated_set_open:unlimited
            and on (job) (
              sum by (job) (increase(leasehold_checkouts_expired_total[1m])) > 2
              or ALERTS{alertname="LeaseholdEnginesSilent"} unless on (job) increase(leasehold_checkouts_granted_total[1m]) > 0
            )
          )
        labels: { severity: critical }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdenginessilent'
          summary: "Engines of {{ $labels.job }} have fallen silent with running calls, and none has held a license since"
          description: Check whether the engines run, and whether they can reach the nodes' port for engines.
      - alert: LeaseholdCallersUnknown
        # Without a leader, LeaseholdNoLeader or LeaseholdServingWithoutLeader says so.
        expr: >-
          group by (job) (leasehold_callers_exact and on (job, instance) leasehold_server_has_leader == 1)
          unless on (job) leasehold_callers_age_seconds <= 20
        for: 1m
        labels: { severity: critical }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdcallersunknown'
          summary: "{{ $labels.job }} can't tell whether callers get licenses"
          description: The leader does not count them, so harm to callers would page nobody. Look at its log, or restart it.
      # Engines report their failures when an outage is over. That is no new incident, if the outage explains them all.
      - record: job:leasehold_ready:paged
        expr: >-
          group by (job) (last_over_time(ALERTS{alertname="LeaseholdNoService",alertstate="firing"}[150s]))
          unless on (job) leasehold_callers_harmed{reason!~"unreachable|cut_off|not_ready|expired|receipt_expired"}
      - record: job:leasehold_callers_went_without_total:max
        expr: max by (job) (sum by (job, instance) (leasehold_callers_went_without_total))
      - record: job:leasehold_calls_lost_license_total:max
        expr: max by (job) (sum by (job, instance) (leasehold_calls_lost_license_total))
      # These two fire for new harm, and resolve 5 minutes after the last. To tolerate some, add `> 10` to
      # the first line.
      - alert: LeaseholdCallersWentWithout
        expr: >-
          max by (job) (sum by (job, instance) (leasehold_callers_harmed{outcome="went_without"}))
          and on (job) (
            (job:leasehold_callers_went_without_total:max > job:leasehold_callers_went_without_total:max offset 1m
              or job:leasehold_callers_went_without_total:max > min_over_time(job:leasehold_callers_went_without_total:max[1m]))
            unless on (job) job:leasehold_ready:paged
            or job:leasehold_callers_went_without_total:max > min_over_time(job:leasehold_callers_went_without_total:max[5m])
            and on (job) ALERTS{alertname="LeaseholdCallersWentWithout"}
          )
        labels: { severity: critical }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdcallerswentwithout'
          summary: 'Callers got no license: {{ $value | printf "%.0f" }} in the last 10 minutes'
          description: >-
            {{ range printf "sort_desc(topk(3, max by (reason, feature, client)
            (leasehold_callers_harmed{job=%q,outcome='went_without'})))" $labels.job | query -}}
            {{ .Labels.reason }}: {{ printf "%.0f" .Value }}
            {{- with .Labels.feature }} of {{ . }}{{ end }}{{ with .Labels.client }} at client {{ . }}{{ end }}.
            {{ end }}`leasehold denials` lists them.
      - alert: LeaseholdCallsLostLicenses
        expr: >-
          max by (job) (sum by (job, instance) (leasehold_callers_harmed{outcome="lost_license"}))
          and on (job) (
            (job:leasehold_calls_lost_license_total:max > job:leasehold_calls_lost_license_total:max offset 1m
              or job:leasehold_calls_lost_license_total:max > min_over_time(job:leasehold_calls_lost_license_total:max[1m]))
            unless on (job) job:leasehold_ready:paged
            or job:leasehold_calls_lost_license_total:max > min_over_time(job:leasehold_calls_lost_license_total:max[5m])
            and on (job) ALERTS{alertname="LeaseholdCallsLostLicenses"}
          )
        labels: { severity: critical }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdcallslostlicenses'
          summary: 'Running calls lost their license: {{ $value | printf "%.0f" }} in the last 10 minutes'
          description: >-
            {{ range printf "sort_desc(topk(3, max by (reason, feature, client)
            (leasehold_callers_harmed{job=%q,outcome='lost_license'})))" $labels.job | query -}}
            {{ .Labels.reason }}: {{ printf "%.0f" .Value }}
            {{- with .Labels.feature }} of {{ . }}{{ end }}{{ with .Labels.client }} at client {{ . }}{{ end }}.
            {{ end }}`leasehold denials` lists them.
      - alert: LeaseholdOutageUnacknowledged
        # A node without a leader does not learn of the acknowledgment.
        expr: >-
          max by (job) (
            leasehold_outages_unacknowledged_seconds and on (job, instance) leasehold_server_has_leader == 1
          ) > 0
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdoutageunacknowledged'
          summary: "No node could grant a license for {{ $value | humanizeDuration }}"
          description: >-
            `leasehold outage list` shows when. This alert lasts until an operator has acknowledged each outage.
      - alert: LeaseholdCheckoutTooOld
        # Four hours are longer than almost any phone call or conference, and a leak still shows within a working
        # day. If a client holds licenses for longer on purpose, exclude it with a matcher on `client`.
        expr: leasehold_checkout_oldest_age_seconds > 4 * 3600
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdcheckouttooold'
          summary: >-
            Client {{ or $labels.client "unknown" }} at {{ or $labels.address "an unknown address" }} has held
            {{ $labels.feature }} for {{ $value | humanizeDuration }}
          description: >-
            The engine may hang, or may have missed a check-in. The call runs at
            {{ $labels.instance }}. `leasehold who {{ $labels.feature }} --by engine --oldest` lists the engines.

  - name: leasehold-nodes
    interval: 10s
    rules:
      - alert: LeaseholdNoTargets
        # A job without targets has no `up`, so no other alert could fire.
        expr: absent(up{job=~"leasehold.*"}) unless on () {__name__=~"leasehold_.+"}
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdnotargets'
          summary: Prometheus scrapes no node of Leasehold
          description: No other alert can fire. Prometheus's log says whether it can read its certificates and targets.
      - alert: LeaseholdClustersShareJob
        expr: count by (job) (group by (job, cluster_id) (leasehold_cluster_info)) > 1
        for: 15m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdclusterssharejob'
          summary: "The job {{ $labels.job }} scrapes {{ $value }} clusters"
          description: Alerts can't say which of them they mean. Give each cluster a job of its own.
      - alert: LeaseholdNodeDown
        expr: up{job=~"leasehold.*"} == 0 unless on (job, instance) instance:leasehold_site_drained:leader
        for: 1m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdnodedown'
          summary: "{{ $labels.instance }} is down"
          description: >-
            It does not answer on /metrics. Its running calls move to other nodes. While a majority of
            the nodes is down, no units can move.
      - alert: LeaseholdNodeNotReady
        expr: leasehold_ready == 0 unless on (job, instance) instance:leasehold_site_drained:leader
        for: 1m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdnodenotready'
          summary: "{{ $labels.instance }} is up but not ready for engines"
          description: Its page /readyz says what is missing.
      - alert: LeaseholdLeaseLow
        # A healthy lease is renewed each second, so that most of its time is left.
        expr: >-
          leasehold_lease_left_seconds < on (job, instance) leasehold_lease_seconds / 2
          unless on (job, instance) instance:leasehold_isolated_set_open:unlimited
          unless on (job, instance) instance:leasehold_site_drained:leader
        for: 30s
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdleaselow'
          summary: '{{ $labels.instance }} may grant licenses for only {{ $value | printf "%.1f" }} s more'
          description: >-
            Its heartbeats are not acknowledged in time: it can't reach the leader, or commits take
            too long. At 0 it grants nothing. Look at the leader, at its disk and the network.
      - alert: LeaseholdSiteDown
        expr: member_site:leasehold_member_lease_live:none
        for: 30s
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdsitedown'
          summary: "Site {{ $labels.member_site }} is down"
          description: >-
            All of its nodes are down, cut off or stopped. Engines are served by other sites, as far
            as the license sets allow it.
      - alert: LeaseholdOverrideForgotten
        # Long enough for a night of work.
        expr: >-
          max by (job) (
            leasehold_override_age_seconds and on (job, instance) leasehold_server_is_leader == 1
          ) > 86400
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdoverrideforgotten'
          summary: "An override of {{ $value | humanizeDuration }} ago is still in force"
          description: >-
            An operator drained a site, fenced a node, or changed a backup set. `leasehold status`
            names the order, the operator and the reason.
      - alert: LeaseholdBackupFileOld
        # A daily backup may fail once. After an upgrade, the nodes get the time to save their first.
        expr: >-
          max by (job) (
            leasehold_backup_file_age_seconds and on (job, instance) leasehold_server_is_leader == 1
          ) > 172800
        for: 2h
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdbackupfileold'
          summary: "No backup was saved for {{ $value | humanizeDuration }}"
          description: >-
            A restore would forget all changes since then. Backups in a data directory don't count.
      - alert: LeaseholdUnitsWithheld
        expr: >-
          max by (job, member, member_site) (
            leasehold_member_units_withheld and on (job, instance) leasehold_server_is_leader == 1
            unless leasehold_member_units_stranded
          ) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdunitswithheld'
          summary: >-
            Node {{ with printf `leasehold_member_info{job="%s",member="%s"}` $labels.job $labels.member | query }}{{ . | first | label `member_name` }}{{ else }}{{ $labels.member }}{{ end }} is down or isolated, and keeps {{ $value }} units
          description: >-
            It is cut off and keeps granting them, or its machine is dead. If the machine is off, `leasehold node
            fence {{ $labels.member }} --powered-off` lets others have them.
      - alert: LeaseholdUnitsStranded
        expr: >-
          max by (job, member, member_site) (
            leasehold_member_units_stranded and on (job, instance) leasehold_server_is_leader == 1
          )
          unless on (job, member_site) member_site:leasehold_site_drained:leader
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdunitsstranded'
          summary: >-
            Node {{ with printf `leasehold_member_info{job="%s",member="%s"}` $labels.job $labels.member | query }}{{ . | first | label `member_name` }}{{ else }}{{ $labels.member }}{{ end }} is down or isolated, and keeps {{ $value }} units without a time limit
          description: >-
            Start the node, or repair the network. If its data directory will never run again, `leasehold node
            fence {{ $labels.member }} --gone` frees the units.
      - alert: LeaseholdEnginesElsewhere
        expr: max by (job, member_site) (leasehold_site_served_elsewhere) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdengineselsewhere'
          summary: "Engines of site {{ $labels.member_site }} are served by other sites only"
          description: >-
            The nodes of {{ $labels.member_site }} are up, but serve none of the site's engines. Check that the
            engines can reach these nodes: addresses, firewalls and certificates.
      - alert: LeaseholdSiteLossUncovered
        # All nodes have this number from the leader. So it outlasts an election.
        expr: max by (job, member_site, feature) (leasehold_site_loss_uncovered_units) > 0
        for: 30m
        labels: { severity: info }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdsitelossuncovered'
          summary: >-
            If site {{ $labels.member_site }} fails, {{ $value }} units of {{ $labels.feature }} will be missing
          description: >-
            More is in use there than its backup sets and the other sites have. `leasehold failover what-if
            {{ $labels.member_site }}` says it in full.
      - alert: LeaseholdActorRestarted
        expr: >-
          (leasehold_actor_restarts_total unless leasehold_actor_restarts_total offset 15m)
          or increase(leasehold_actor_restarts_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdactorrestarted'
          summary: "{{ $labels.actor }} failed at {{ $labels.instance }} and was started again"
          description: Nodes keep granting licenses. The node's log says why it failed.
      - alert: LeaseholdDependencyFailing
        # LeaseholdDiskFull covers the free space.
        expr: leasehold_dependency_failing{dependency!="disk_space"} == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholddependencyfailing'
          summary: "{{ $labels.dependency }} fails at {{ $labels.instance }}"
          description: The node keeps granting licenses. `leasehold status` gives the cause.

  - name: leasehold-consensus
    interval: 10s
    rules:
      - alert: LeaseholdNoLeader
        # A node that serves by itself counts only if it still denies requests after the failover.
        expr: >-
          leasehold_server_has_leader == 0
          unless on (job, instance) (
            instance:leasehold_isolated_set_open:unlimited
            unless on (job, instance) (
              increase(leasehold_denials_total{reason="cut_off"}[1m]) > 0
              and on (job, instance) instance:leasehold_isolated_set_open:unlimited offset 1m
            )
          )
          unless on (job, instance) instance:leasehold_site_drained:leader
        for: 1m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdnoleader'
          summary: "{{ $labels.instance }} knows no leader"
          description: >-
            It can't reach a majority of the nodes. After about 10 s, it grants only its own units with an
            autonomy. Start the missing nodes, or repair the network between them.
      - alert: LeaseholdServingWithoutLeader
        expr: leasehold_isolated_set_open and on (job, instance) instance:leasehold_isolated_set_open:unlimited
        for: 1m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdservingwithoutleader'
          summary: "{{ $labels.instance }} has no leader, and serves callers from set {{ $labels.set }}"
          description: >-
            Until there is a leader, you can change nothing, no units move between nodes, and the vendor gets no
            report. Start the missing nodes, or repair the network between them.
      - alert: LeaseholdManyLeaderChanges
        # The rule counts for each node, because a maximum over all nodes would seem to start again when
        # one of them restarts. A node without the counter counts as 0: `up` shows that the node exists.
        expr: >-
          max by (job) (increase(
            (leasehold_server_leader_changes_seen_total + 0 or 0 * up{job=~"leasehold.*"})[15m:30s]
          )) >= 4
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdmanyleaderchanges'
          summary: 'The leader changed {{ $value | printf "%.0f" }} times within 15 minutes'
          description: A slow disk or a lossy network between the sites is the usual cause.
      - alert: LeaseholdPeerUnreachable
        # Only the leader has this metric for all nodes. `up` also shows a node that is down.
        expr: >-
          leasehold_network_active_peers == 0
          and on (job, instance) leasehold_server_is_leader == 1
          unless on (job, to) label_replace(
            leasehold_member_lease_live
            and on (job, member_site) member_site:leasehold_site_drained:leader,
            "to", "$1", "member", "(.+)"
          )
        for: 1m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdpeerunreachable'
          summary: >-
            The leader {{ $labels.instance }} gets no answer from node {{ with printf `leasehold_member_info{job="%s",member="%s"}` $labels.job $labels.to | query }}{{ . | first | label `member_name` }}{{ else }}{{ $labels.to }}{{ end }}
          description: It is down, or the network between the two is. Its log names the address.
      - alert: LeaseholdPeerSlow
        # A heartbeat of the leader must be answered within 200 ms. If the round trip takes longer, none
        # is answered and measured, although the node answers other messages.
        expr: >-
          histogram_quantile(0.99, sum by (le, job, instance, to) (
            rate(leasehold_network_peer_round_trip_time_seconds_bucket[5m])
          )) > 0.15
          or sum by (job, instance, to) (
            rate(leasehold_server_heartbeat_send_failures_total[5m]) > 1
            and on (job, instance, to) leasehold_network_active_peers == 1
          )
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdpeerslow'
          summary: >-
            Node {{ with printf `leasehold_member_info{job="%s",member="%s"}` $labels.job $labels.to | query }}{{ . | first | label `member_name` }}{{ else }}{{ $labels.to }}{{ end }} takes more than 150 ms to answer {{ $labels.instance }}, or longer than a
            heartbeat may take
          description: >-
            Look at the network between the sites and at the CPU of both nodes. Units that move
            between nodes wait for it. Most checkouts do not.
      - alert: LeaseholdProposalsFail
        # A leader that is replaced fails what was under way, once.
        expr: >-
          sum by (job, instance) (rate(leasehold_server_proposals_failed_total[5m])) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdproposalsfail'
          summary: "{{ $labels.instance }} can't get its changes confirmed by the other nodes"
          description: >-
            About {{ $value | printf "%.1f" }} a second. It leads without a majority, or its disk or
            its peers are too slow.
      - alert: LeaseholdDiskFull
        expr: >-
          predict_linear(leasehold_disk_available_bytes[1h], 4 * 3600) < 0
          or leasehold_disk_available_bytes < 200e6
        for: 15m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholddiskfull'
          summary: "The disk of {{ $labels.instance }} is full, or will be within 4 hours"
          description: >-
            A node that can't write ends itself. Its own log and snapshots stay below a few hundred
            megabytes: find out what else fills the disk.
      - alert: LeaseholdDiskSlow
        expr: >-
          histogram_quantile(0.99, rate(leasehold_disk_wal_fsync_duration_seconds_bucket[5m]))
          > 0.01
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholddiskslow'
          summary: '{{ $labels.instance }} syncs its log in {{ $value | humanizeDuration }} (p99)'
          description: >-
            A good disk takes below 10 ms. Units that move between nodes wait for it. Give the data directory
            a disk of its own.
      - alert: LeaseholdDiskTooSlow
        # An election begins when no heartbeat of the leader arrives for about 2 s.
        expr: >-
          histogram_quantile(0.99, rate(leasehold_disk_wal_fsync_duration_seconds_bucket[5m]))
          > 0.5
        for: 1m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholddisktooslow'
          summary: '{{ $labels.instance }} syncs its log in {{ $value | humanizeDuration }} (p99)'
          description: Nodes will soon count as down. Move the node to another disk.
      - alert: LeaseholdDataFilesDamaged
        expr: >-
          leasehold_disk_files_lost > 0
          or increase(leasehold_disk_files_repaired_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholddatafilesdamaged'
          summary: "Files in the data directory of {{ $labels.instance }} were emptied, deleted or damaged"
          description: >-
            Find the clean-up job that does this, and exclude the data directory from it. If the node's log says that files were damaged and that the node will not start again,
            remove the node, and let it join with an empty data directory while the other nodes are healthy.
      - alert: LeaseholdClockWrong
        expr: max by (job, of) (abs(leasehold_clock_wrong_seconds)) >= 60
        for: 1m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdclockwrong'
          summary: "The clock of node {{ $labels.of }} is off by {{ $value | humanizeDuration }}"
          description: >-
            Set the clock right, and check the machine's time service. While most clocks in the cluster are right, this
            clock does not affect when contracts start or end.

  - name: leasehold-licenses
    interval: 10s
    rules:
      - alert: LeaseholdEntitlementMissing
        expr: max by (job) (leasehold_entitlement_serial) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdentitlementmissing'
          summary: "{{ $labels.job }} has no entitlement, so it grants nothing"
          description: Run `leasehold entitlement install FILE`.
      - alert: LeaseholdPoolExhausted
        # All units of a license set were in use at the same time. Units that are kept for another site
        # are free, and so are those of a backup set on standby.
        expr: >-
          (sum by (job, feature) (increase(leasehold_cluster_feature_denials_total[5m])) > 0)
          and on (job, feature) (
            leasehold_cluster_pool_peak_units
            >= on (job, instance, set, feature) (leasehold_cluster_pool_units{state="entitled"} > 0)
          )
          and on (job)
          (sum by (job) (increase(leasehold_denials_total{reason="exhausted"}[5m])) > 0)
        for: 1m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdpoolexhausted'
          summary: "All units of {{ $labels.feature }} are in use, and engines are denied"
          description: >-
            About {{ $value | printf "%.0f" }} requests in 5 minutes, including retries. `leasehold status` shows
            where the units are, and how many callers went without. The vendor sells more.
      - alert: LeaseholdDenied
        expr: >-
          sum by (job, reason) (increase(leasehold_denials_total{
            reason=~"cut_off|no_entitlement|contract_ended|maintenance_ended"
          }[5m])) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholddenied'
          summary: "Nodes deny requests: {{ $labels.reason }}"
          description: >-
            The runbook says what to do about each reason. A retry or another node may still serve the callers.
            If not, LeaseholdCallersWentWithout fires, too.
      - alert: LeaseholdUnitsFrozen
        # Units of a dead node are released within a checkout's lifetime, 30 s. Stranded ones have their own alert.
        expr: >-
          max by (job, set, feature) (
            leasehold_pool_units{state="frozen"}
            and on (job, instance) leasehold_server_is_leader == 1
            unless on (job, instance) leasehold_member_units_stranded
          ) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdunitsfrozen'
          summary: "{{ $value }} units of {{ $labels.feature }} in {{ $labels.set }} stay frozen"
          description: >-
            A node restarts again and again, or the leader does not release the units in time. Until
            then, no new call can use them.
      - alert: LeaseholdBackupSetActive
        # While a site is drained, the alert fires only if another site fails.
        expr: >-
          max by (job, set) (
            leasehold_backup_set_active and on (job, instance) leasehold_server_is_leader == 1
            or leasehold_backup_set_active and leasehold_isolated_set_open
          ) == 1
          unless on (job) (
            member_site:leasehold_site_drained:leader
            unless on (job) member_site:leasehold_member_lease_live:none
          )
        for: 1m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdbackupsetactive'
          summary: "Backup set {{ $labels.set }} is active"
          description: >-
            A site that it covers is down, or an operator activated it. `leasehold failover status` says
            which, and when that is over.
      - alert: LeaseholdOverrun
        expr: >-
          (leasehold_overrun_milliseconds_total
            unless leasehold_overrun_milliseconds_total offset 15m) > 0
          or increase(leasehold_overrun_milliseconds_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdoverrun'
          summary: "Engines at {{ $labels.instance }} went on after their checkouts had ended"
          description: >-
            {{ $value | printf "%.0f" }} ms in 15 minutes. Was a node away for more than two thirds
            of a checkout's lifetime, or the majority?
      - alert: LeaseholdUsageUnsaved
        expr: leasehold_usage_unsaved > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdusageunsaved'
          summary: "{{ $labels.instance }} can't save its usage"
          description: >-
            It is kept in memory, and lost if the process ends. Free some space at `usage/` in its data
            directory. The node keeps granting licenses.
      - alert: LeaseholdUsageWaits
        # An hour is much to lose with a disk, and longer than most outages.
        expr: leasehold_usage_unfolded_seconds > 3600
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdusagewaits'
          summary: >-
            What was used at {{ $labels.instance }} has waited for {{ $value | humanizeDuration }} to be added to
            the totals
          description: >-
            The node reaches no leader, or can't write its journal (LeaseholdUsageUnsaved). In the first case it
            is safe on that node's disk.
      - alert: LeaseholdInvariantViolated
        expr: leasehold_invariant_violations_total > 0
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdinvariantviolated'
          summary: "The {{ $labels.books }} of {{ $labels.instance }} contradicts itself"
          description: >-
            This is a bug: units may be granted twice, or be lost. Keep the data directory and the logs,
            and report it.
      - alert: LeaseholdReplicasDiffer
        expr: increase(leasehold_replica_divergences_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdreplicasdiffer'
          summary: >-
            The data of node {{ with printf `leasehold_member_info{job="%s",member="%s"}` $labels.job $labels.member | query }}{{ . | first | label `member_name` }}{{ else }}{{ $labels.member }}{{ end }} differs from that of {{ $labels.instance }}
          description: >-
            The cause is a disk that has lost confirmed writes, or a bug. The node in the minority grants nothing. Keep its data
            directory and its logs, remove the node, and let it join under a new id.

  - name: leasehold-contracts
    interval: 10s
    rules:
      - alert: LeaseholdSetEnds
        # A node has this number only while units are missing, or will be within 30 days. It counts the
        # units of all sets. So there is no alert if another set replaces the one that ends.
        expr: max by (job, kind, feature, term, from) (leasehold_shortfall_units{state="missing"})
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdsetends'
          summary: "From {{ $labels.from }} on, {{ $value }} {{ $labels.kind }} units of {{ $labels.feature }} are missing"
          description: >-
            The {{ $labels.term }} of a license set ends, and no other set replaces these units. After the end of
            maintenance, only engines that were built later miss them. `leasehold status` names the set. Ask the vendor
            for a new entitlement, and install it.
      - alert: LeaseholdSetEnded
        # If only some of the units are missing, the vendor may have sold a smaller contract.
        expr: >-
          max by (job, feature, from) (
            leasehold_shortfall_units{kind="production",term="contract",state="missing"}
            == ignoring (state)
            leasehold_shortfall_units{kind="production",term="contract",state="before"}
            and ignoring (state) leasehold_shortfall_begins_seconds <= time()
          )
        for: 1m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdsetended'
          summary: "The contract for all {{ $value }} units of {{ $labels.feature }} has ended"
          description: >-
            Since {{ $labels.from }}, engines get no new licenses for this feature. Running calls continue. Ask the vendor
            for a new entitlement, and install it.
  - name: leasehold-vendor
    interval: 10s
    rules:
      - alert: LeaseholdVendorNotHeard
        # The cluster reports once a day. After a failure, it tries again within minutes to hours. Files take weeks.
        expr: min by (job) (leasehold_contact_age_seconds) > 3 * 86400 unless on (job) leasehold_reports_by_file == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdvendornotheard'
          summary: "The vendor has not answered {{ $labels.job }} for {{ $value | humanizeDuration }}"
          description: >-
            `leasehold cloud history` says at which step it fails, and on which node. The cluster keeps granting licenses for at least 60 days.
      - alert: LeaseholdContactEnds
        expr: (min by (job) (leasehold_contact_left_seconds) < 10 * 86400) and on (job) (max by (job) (leasehold_contact_age_seconds) > 0)
        for: 5m
        labels: { severity: critical }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdcontactends'
          summary: "{{ $labels.job }} grants no new licenses after {{ $value | humanizeDuration }} more without the vendor"
          description: >-
            Repair the connection, carry a report by hand (`leasehold cloud export`), or ask the vendor for an entitlement with
            more `contact_days`. Running calls go on in any case.
  - name: leasehold-clients
    interval: 10s
    rules:
      - alert: LeaseholdClientAtLimit
        expr: sum by (job, instance, listener, limit) (rate(leasehold_limit_reached_total[5m])) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdclientatlimit'
          summary: "A client of {{ $labels.instance }} has reached its limit: {{ $labels.limit }} of {{ $labels.listener }}"
          description: >-
            Other clients are not affected. The client is a fleet with one address or name, a faulty engine, or an attacker:
            see "Client limits" in docs/reference/limits.md.
  - name: leasehold-certificates
    interval: 10s
    rules:
      - alert: LeaseholdCertificatesRejected
        # Three a minute: an engine that keeps trying, or a stranger.
        expr: >-
          sum by (job, instance, listener, reason) (rate(leasehold_tls_rejected_total{
            reason=~"no_certificate|expired_certificate|wrong_authority|wrong_role|bad_certificate|refused_by_client"
          }[5m])) > 0.05
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdcertificatesrejected'
          summary: "{{ $labels.instance }} refuses connections to {{ $labels.listener }}: {{ $labels.reason }}"
          description: The node's log names the addresses, each once a minute.
      - alert: LeaseholdCertificateExpires
        # Each node reports its certificates to the others. So this also tells of a node that Prometheus
        # can't read, and once for each node. A short-lived certificate counts when a quarter of its lifetime
        # is left.
        expr: >-
          min by (job, member, member_site) (leasehold_member_certificate_not_after_seconds) - time()
          < 30 * 86400
          unless min by (job, member, member_site) (leasehold_member_certificate_warn_from_seconds) > time()
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdcertificateexpires'
          summary: >-
            A certificate of node {{ with printf `leasehold_member_info{job="%s",member="%s"}` $labels.job $labels.member | query }}{{ . | first | label `member_name` }}{{ else }}{{ $labels.member }}{{ end }} in {{ $labels.member_site }} expires in
            {{ $value | humanizeDuration }}
          description: >-
            After that, no engine and no other node can connect to it. `leasehold status` at that node names the
            file. Replace it: the node uses the new certificate within seconds.
      - alert: LeaseholdClientCertificateExpires
        # Nodes have this metric only for certificates that are in use and need a renewal.
        expr: min by (job, client, role) (leasehold_client_certificate_not_after_seconds)
        for: 15m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdclientcertificateexpires'
          summary: "The certificate of {{ $labels.client }} ({{ $labels.role }}) ends at {{ $value | humanizeTimestamp }}"
          description: Renew it. `leasehold certs list` shows which certificates are in use.

  # Only the leader has these metrics. A caller who is denied at a cap raises no alert, because you set that cap.
  - name: leasehold-tenants
    interval: 10s
    rules:
      - alert: LeaseholdReservationShort
        # The wait lets you apply a policy just before you install the entitlement for it.
        expr: >-
          max by (job, tenant, feature) (
            leasehold_tenant_reservation_units{state="wanted"}
            - ignoring (state) leasehold_tenant_reservation_units{state="reserved"}
          ) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdreservationshort'
          summary: "The reservation of tenant {{ $labels.tenant }} lacks {{ $value }} units of {{ $labels.feature }}"
          description: >-
            The license sets have fewer units than the policy reserves. Correct the policy, or buy more units.
      - alert: LeaseholdPolicyUnconfirmed
        # A dead node counts until its units are released, which takes 41 s without an autonomy.
        expr: max by (job) (leasehold_policy_unconfirmed_nodes) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          runbook_url: '{{ or $externalLabels.leaseholdManual "file:///usr/share/doc/leasehold" }}/troubleshooting.md#leaseholdpolicyunconfirmed'
          summary: "Nodes that have not confirmed the policy: {{ $value }}"
          description: >-
            They may follow the earlier policy, so tenants may exceed new caps. `leasehold status` names the nodes.
