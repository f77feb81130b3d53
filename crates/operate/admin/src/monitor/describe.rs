//! The `# HELP` text of each Prometheus metric, grouped by topic. The monitor registers them
//! through [`all`]. The values are set elsewhere, many of them in `publish`.
//!
//! In these texts, an *engine* is a program that checks out license units, and a *pool* is one
//! feature of one license set. The *ledger* is the replicated state, and the *entitlement* is the
//! vendor's signed list of the cluster's license sets.

use metrics::{describe_counter, describe_gauge, describe_histogram};

/// Registers all help texts with the current recorder.
pub(super) fn all() {
    raft();
    peers();
    disk();
    leases_and_pools();
    autonomy();
    contact_and_sites();
    engines();
    callers();
    cluster();
    dependencies();
    tenants();
}

fn tenants() {
    describe_gauge!("leasehold_policy_revision", "Revision of the policy. Only at the leader.");
    describe_gauge!(
        "leasehold_policy_unconfirmed_nodes",
        "Nodes that may still follow an earlier policy. Only at the leader."
    );
    describe_gauge!(
        "leasehold_tenant_in_use_units",
        "Units in a tenant's calls at all nodes, absent if there are none. Only at the leader."
    );
    describe_gauge!(
        "leasehold_tenant_cap_units",
        "A tenant's cap, and the units under it that are in use or frozen. Only at the leader."
    );
    describe_gauge!(
        "leasehold_tenant_reservation_units",
        "Units of a tenant's reservation: wanted, reserved, idle and frozen. Only at the leader."
    );
    describe_counter!(
        "leasehold_tenant_denials_total",
        "Callers that a rule of the policy denied, and evicted calls. Only at the leader."
    );
}

fn dependencies() {
    describe_gauge!(
        "leasehold_dependency_failing",
        "1 while something fails that granting does not need, such as the resolver or the log."
    );
    // An output was blocked for too long, so entries for it were dropped.
    describe_counter!(
        "leasehold_audit_entries_dropped_total",
        "Entries of the audit trail that an output lost, because it took none for too long."
    );
}

fn callers() {
    describe_counter!(
        "leasehold_callers_went_without_total",
        "Callers who got no license from any node, by reason. Each node has the cluster's count."
    );
    describe_counter!(
        "leasehold_calls_lost_license_total",
        "Running calls that lost their license, by reason. Each node has the cluster's count."
    );
    describe_gauge!(
        "leasehold_callers_harmed",
        "Callers who went without a license, and calls that lost one, in the cluster's last 10 \
         minutes, by cause. Absent while the counts are stale."
    );
    describe_gauge!(
        "leasehold_callers_exact",
        "1 if the outcome's count of the last 10 minutes is exact. 0: the truth may differ."
    );
    describe_gauge!(
        "leasehold_engines_silent_seconds",
        "For how long no engine has held a license, after several have fallen silent with running calls."
    );
    describe_gauge!(
        "leasehold_callers_age_seconds",
        "How old this node's copy of the leader's counts of callers is."
    );
    describe_gauge!(
        "leasehold_without_service_seconds",
        "How long no node has been able to grant a license, from 5 s on. Absent if not known."
    );
    describe_gauge!(
        "leasehold_outages_unacknowledged",
        "Outages that have ended, and that no operator has acknowledged."
    );
    describe_gauge!(
        "leasehold_outages_unacknowledged_seconds",
        "The total time without service in the outages that no operator has acknowledged."
    );
}

fn cluster() {
    describe_gauge!(
        "leasehold_cluster_checkouts_running",
        "Checkouts that run in the whole cluster. Only the leader has this metric."
    );
    describe_gauge!(
        "leasehold_cluster_feature_waiting_units",
        "Units that the queues of all nodes wait for. Only the leader has this metric."
    );
    describe_counter!(
        "leasehold_cluster_feature_denials_total",
        "Denials at all nodes since this node began to lead. Only the leader has this metric."
    );
}

fn raft() {
    describe_gauge!("leasehold_server_version", "1; the label is this node's version.");
    describe_gauge!("leasehold_cluster_info", "1; the label is the id of this node's cluster.");
    describe_gauge!("leasehold_member_info", "1; the labels are a member's id and name.");
    describe_gauge!("leasehold_node_info", "1; the labels are this node's id and site.");
    describe_gauge!("leasehold_node_is_development", "1 if this node runs with `serve --dev`.");
    describe_gauge!("leasehold_server_has_leader", "1 if this node leads or reaches the leader.");
    describe_gauge!("leasehold_server_is_leader", "1 if this node leads.");
    describe_gauge!("leasehold_server_is_learner", "1 if this node has no vote.");
    describe_gauge!("leasehold_server_term", "The Raft term.");
    describe_gauge!(
        "leasehold_clock_wrong_seconds",
        "How far a node's wall clock is ahead of most others; negative: behind. Absent if right."
    );
    describe_counter!("leasehold_server_leader_changes_seen_total", "Changes of the leader.");
    describe_counter!(
        "leasehold_server_proposals_committed_total",
        "Log entries that a majority has, as far as this node knows."
    );
    describe_counter!("leasehold_server_proposals_applied_total", "Log entries applied.");
    describe_gauge!("leasehold_server_proposals_pending", "Proposals of this node in progress.");
    describe_counter!(
        "leasehold_server_proposals_failed_total",
        "Proposals of this node that failed, or whose result is not known."
    );
    describe_histogram!(
        "leasehold_server_proposal_duration_seconds",
        "Time from a proposal until it was committed and applied."
    );
    describe_histogram!("leasehold_server_apply_duration_seconds", "Time to apply one entry.");
    describe_counter!("leasehold_server_slow_apply_total", "Entries that took over 100 ms.");
    describe_gauge!(
        "leasehold_server_snapshot_apply_in_progress_total",
        "1 while this node installs a snapshot from another node."
    );
    describe_counter!(
        "leasehold_server_learner_promote_successes_total",
        "Learners that this node, as the leader, has given a vote."
    );
    describe_counter!("leasehold_server_health_success_total", "Answers of /readyz: ready.");
    describe_counter!("leasehold_server_health_failures_total", "Answers of /readyz: not ready.");
}

fn peers() {
    describe_gauge!(
        "leasehold_network_active_peers",
        "0 if a node has not answered this node's messages for 2 s, otherwise 1."
    );
    describe_histogram!(
        "leasehold_network_peer_round_trip_time_seconds",
        "Time until another node answered a Raft heartbeat of the leader."
    );
    describe_counter!("leasehold_network_peer_sent_bytes_total", "Raft payload sent to a node.");
    describe_counter!(
        "leasehold_network_peer_received_bytes_total",
        "Raft payload received from a node."
    );
    describe_counter!(
        "leasehold_network_peer_refused_total",
        "Rejected messages between nodes, such as those for another cluster or node, by reason."
    );
    describe_counter!(
        "leasehold_network_peer_sent_failures_total",
        "Raft messages that a node did not answer."
    );
    describe_counter!(
        "leasehold_server_heartbeat_send_failures_total",
        "Raft heartbeats that a node did not answer."
    );
}

fn disk() {
    describe_counter!(
        "leasehold_disk_files_repaired_total",
        "Files of the data directory that were emptied or deleted, and that the node wrote again."
    );
    describe_gauge!(
        "leasehold_disk_files_lost",
        "1 if damaged files can't be written again: the node would not survive a restart."
    );
    describe_counter!("leasehold_disk_wal_write_bytes_total", "Bytes written to the Raft log.");
    describe_histogram!(
        "leasehold_disk_wal_fsync_duration_seconds",
        "Time until the disk confirmed a group of log entries."
    );
    describe_histogram!(
        "leasehold_disk_backend_commit_duration_seconds",
        "Time to write a batch to the log's database, without the sync."
    );
    describe_histogram!(
        "leasehold_snap_db_save_total_duration_seconds",
        "Time to write and sync a snapshot."
    );
    describe_gauge!("leasehold_db_total_size_in_bytes", "Size of the data directory's files.");
    describe_gauge!("leasehold_disk_available_bytes", "Free space on the data directory's disk.");
}

fn leases_and_pools() {
    describe_gauge!("leasehold_lease_left_seconds", "How long this node may still grant units.");
    describe_gauge!("leasehold_lease_seconds", "How long a node lease lasts after a heartbeat.");
    describe_gauge!("leasehold_lease_epoch", "The epoch of this node's newest lease.");
    describe_gauge!("leasehold_member_lease_live", "1 if the member's lease is live.");
    describe_gauge!(
        "leasehold_member_heartbeat_age_seconds",
        "Time since this node applied the member's last heartbeat."
    );
    describe_gauge!(
        "leasehold_client_certificate_not_after_seconds",
        "The expiry of each client certificate in use that needs a renewal, as Unix time."
    );
    describe_gauge!(
        "leasehold_member_certificate_not_after_seconds",
        "The earliest expiry among a node's certificates, as Unix time."
    );
    describe_gauge!(
        "leasehold_member_certificate_warn_from_seconds",
        "Unix time from which one of a node's certificates is close to its expiry."
    );
    describe_gauge!("leasehold_feature_waiting_units", "Units that this node's queue waits for.");
    describe_gauge!("leasehold_entitlement_serial", "The serial of the entitlement in force.");
    describe_gauge!(
        "leasehold_set_ends_seconds",
        "Unix time at which a license set's contract, or its maintenance, ends."
    );
    // Two values: `state="missing"` is the units that are lost when a contract or maintenance
    // ends. `state="before"` is the total on the last day before that loss.
    describe_gauge!(
        "leasehold_shortfall_units",
        "Units that are missing after the end of a contract or of maintenance, and units before."
    );
    describe_gauge!(
        "leasehold_shortfall_begins_seconds",
        "Unix time from which units are missing, because a contract or maintenance ends."
    );
    // A backup set is standby licenses for the outage of the sites that it "covers". This is
    // how many units would still be missing in such an outage.
    describe_gauge!(
        "leasehold_site_loss_uncovered_units",
        "Units of running calls that the other sites could not provide if the site failed. \
         Only for a site that has a backup set, or whose loss ends the quorum."
    );
    describe_gauge!(
        "leasehold_backup_file_age_seconds",
        "How long ago a backup was last saved, or how long the cluster has run without one."
    );
    describe_gauge!(
        "leasehold_override_age_seconds",
        "How long the oldest override of an operator, such as a drain or a fence, has lasted."
    );
}

fn autonomy() {
    // Autonomy lets a node keep granting its site's licenses while it can't reach the leader.
    describe_gauge!(
        "leasehold_autonomy_left_seconds",
        "How long this node may grant units of its own site's sets if it is isolated."
    );
    describe_gauge!(
        "leasehold_isolated_set_open",
        "1 while this isolated node grants from the set."
    );
    describe_gauge!(
        "leasehold_member_units_stranded",
        "Units with an unlimited autonomy that a silent, stopped, fenced or removed node holds."
    );
    // The node may still be granting these units, so other nodes can't have them yet.
    describe_gauge!(
        "leasehold_member_units_withheld",
        "Units that only this node may grant, although it is isolated, fenced or replaced."
    );
}

fn contact_and_sites() {
    describe_gauge!(
        "leasehold_contact_age_seconds",
        "Time without an answer of the vendor. Times without a leader count only under an unlimited autonomy."
    );
    describe_gauge!(
        "leasehold_contact_left_seconds",
        "Time until nodes grant no new licenses, if the vendor does not answer before."
    );
    describe_gauge!(
        "leasehold_contact_lapsed",
        "1 if nodes grant no new licenses until the vendor answers."
    );
    describe_gauge!("leasehold_reports_by_file", "1 if people carry the reports to the vendor.");
    // A License Node is the vendor's server.
    describe_counter!(
        "leasehold_cloud_attempts_total",
        "Reports that this node has sent to a License Node, by result."
    );
    describe_gauge!(
        "leasehold_site_up",
        "1 if a node of the site has a lease and is not isolated."
    );
    // "Well" means fully healthy.
    describe_gauge!(
        "leasehold_site_well",
        "1 if the site is up, is not drained, and all of its units are available."
    );
    describe_gauge!("leasehold_site_drained", "1 if operators have drained the site.");
    describe_gauge!(
        "leasehold_site_served_elsewhere",
        "1 if only nodes of other sites serve the site's engines, although its own nodes are up."
    );
    describe_gauge!(
        "leasehold_backup_set_active",
        "1 while the backup set is active, once a call has used it or an operator has activated it."
    );
    describe_gauge!(
        "leasehold_backup_set_episodes",
        "How often the backup set was active, among the newest 1000 activations of all backup sets."
    );
    // "desk" is the name in metrics for the grantor, the actor that serves checkouts.
    describe_counter!(
        "leasehold_invariant_violations_total",
        "1 if an invariant of the node's ledger or desk is broken."
    );
    describe_counter!(
        "leasehold_replica_divergences_total",
        "Heartbeats of a node whose ledger differs from this node's."
    );
}

fn engines() {
    describe_gauge!("leasehold_checkouts_running", "Checkouts that run at this node.");
    describe_gauge!(
        "leasehold_clients",
        "Clients with running checkouts here, by name in the certificate, or else by address."
    );
    describe_gauge!(
        "leasehold_checkout_oldest_age_seconds",
        "Age of the oldest checkout of each feature at this node, including its time at other \
         nodes. The labels name its engine."
    );
    describe_gauge!("leasehold_checkouts_waiting", "Requests in this node's queue.");
    describe_counter!("leasehold_checkouts_granted_total", "Checkouts granted.");
    describe_counter!("leasehold_checkouts_renewed_total", "Renewals.");
    describe_counter!("leasehold_checkouts_returned_total", "Checkouts given back by engines.");
    describe_counter!("leasehold_checkouts_expired_total", "Checkouts that ended unrenewed.");
    describe_counter!("leasehold_checkouts_reclaimed_total", "Checkouts moved to this node.");
    // Here, "covered" means given substitute units. It is unrelated to backup sets.
    describe_counter!(
        "leasehold_checkouts_covered_total",
        "Running checkouts that got free units of this node, because the node that granted them \
         could not be reached."
    );
    describe_counter!("leasehold_checkouts_handed_over_total", "Checkouts given to other nodes.");
    describe_counter!(
        "leasehold_denials_total",
        "Requests that this node denied, by reason. Another node may have granted them."
    );
    describe_counter!("leasehold_feature_checkouts_total", "Checkout requests, by feature.");
    describe_counter!("leasehold_feature_denials_total", "Denials, by feature.");
    // Work is the usage that engines report, such as recognitions and syntheses.
    describe_counter!(
        "leasehold_uncounted_work_total",
        "Reports of work under features that the checkout lacks, or in a renewal or check-in."
    );
    describe_counter!("leasehold_recognitions_total", "Speech recognitions reported.");
    describe_counter!("leasehold_syntheses_total", "Speech syntheses reported.");
    describe_counter!("leasehold_cpa_results_total", "Results of call progress analysis reported.");
    // "Unfolded" usage has not been added to the cluster's totals yet.
    describe_gauge!(
        "leasehold_usage_unfolded_seconds",
        "How long this node has had usage that the cluster's totals lack."
    );
    describe_gauge!(
        "leasehold_usage_unsaved",
        "1 while the counted usage can't be written to this node's disk."
    );
    describe_counter!(
        "leasehold_overrun_milliseconds_total",
        "Time for which engines continued after their checkout had ended."
    );
    describe_histogram!("leasehold_call_duration_seconds", "Time to answer an engine's request.");
}
