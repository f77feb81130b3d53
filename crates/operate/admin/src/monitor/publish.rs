//! Sets the Prometheus gauges and counters that describe the node's current state.
//!
//! Each scrape calls these functions with a fresh registry, so counters are set to
//! absolute values. The inputs are Raft's status, the status of the grantor (the actor that grants
//! license units on this node), the ledger, and the nodes' reports to the leader. A *pool* is one
//! feature of one license set. The help texts are in `describe`.

use std::collections::BTreeSet;

use leasehold_analysis::{loss, served_elsewhere};
use leasehold_consensus::ConsensusStatus;
use leasehold_grantor::{FeatureCounters, GrantorCounters, GrantorStatus};
use leasehold_leader::clocks::WrongClock;
use leasehold_ledger::cloud::{ContactAge, ContactState};
use leasehold_ledger::id::{FeatureId, NodeId, SiteName};
use leasehold_ledger::time::Moment;
use leasehold_ledger::{DivergenceDetector, ExpiryKind, LeaseRecord, Ledger, Replica, SetState};
use leasehold_messages::{DenialKind, GrantorReport};
use leasehold_node::peers::NodeReports;
use leasehold_node::purpose::Purpose;
use leasehold_transport::unix_now_s;
use leasehold_types::client_certificate::SeenCertificate;
use leasehold_types::entitlement::SetKind;
use metrics::{counter, gauge};

use crate::service::isolation::{IsolatedNode, stranded_units};
use crate::service::status::LiveReports;

/// Publishes which node this is. Prometheus has only its address.
pub(super) fn node_info(node: NodeId, purpose: Purpose, ledger: &Ledger) {
    gauge!("leasehold_node_is_development").set(bool_to_gauge(purpose == Purpose::Development));
    gauge!("leasehold_server_version", "version" => env!("CARGO_PKG_VERSION")).set(1.0);
    if let Some(config) = ledger.bootstrap_config() {
        gauge!("leasehold_cluster_info", "cluster_id" => config.cluster.to_string()).set(1.0);
    }
    if let Some(site) = ledger.site_of(node) {
        gauge!("leasehold_node_info", &member_labels(node, site)).set(1.0);
    }
    for (id, member) in ledger.nodes().filter(|(_, member)| !member.removed) {
        gauge!("leasehold_member_info", "member" => id.to_string(), "member_name" => member.name.to_string()).set(1.0);
    }
}

pub(super) fn raft(status: &ConsensusStatus, node: NodeId, leader: Option<NodeId>) {
    gauge!("leasehold_server_has_leader").set(bool_to_gauge(leader.is_some()));
    gauge!("leasehold_server_is_leader").set(bool_to_gauge(leader == Some(node)));
    gauge!("leasehold_server_is_learner").set(bool_to_gauge(status.learners.contains_key(&node)));
    gauge!("leasehold_server_term").set(to_gauge(status.term));
    // Log indexes begin with 0, so this is the number of entries.
    let entries = |last: Option<u64>| last.map_or(0, |index| index + 1);
    counter!("leasehold_server_proposals_committed_total").absolute(entries(status.committed));
    counter!("leasehold_server_proposals_applied_total").absolute(entries(status.applied));
}

/// Publishes the node's lease and its checkout counters.
pub(super) fn grantor(grantor: &GrantorStatus, now: Moment) {
    let left_ms = grantor.grant_until.map_or(0, |until| until.since(now));
    gauge!("leasehold_lease_left_seconds").set(ms_to_seconds(left_ms));
    let isolated_s = match grantor.grant_isolated_until {
        Some(Moment::NEVER) => f64::INFINITY,
        Some(until) => ms_to_seconds(until.since(now)),
        None => 0.0,
    };
    // Autonomy is how long a node may keep granting its own site's sets while it is isolated.
    gauge!("leasehold_autonomy_left_seconds").set(isolated_s);
    gauge!("leasehold_lease_epoch").set(to_gauge(grantor.epoch.map_or(0, |epoch| epoch.0)));
    gauge!("leasehold_checkouts_running").set(to_gauge(grantor.running as u64));
    gauge!("leasehold_clients").set(to_gauge(grantor.clients as u64));
    gauge!("leasehold_checkouts_waiting").set(to_gauge(grantor.waiting as u64));
    let counters = &grantor.counters;
    counter!("leasehold_checkouts_granted_total").absolute(counters.granted);
    counter!("leasehold_checkouts_renewed_total").absolute(counters.renewed);
    counter!("leasehold_checkouts_returned_total").absolute(counters.checked_in);
    counter!("leasehold_checkouts_expired_total").absolute(counters.expired);
    counter!("leasehold_checkouts_reclaimed_total").absolute(counters.reclaimed);
    counter!("leasehold_checkouts_covered_total").absolute(counters.substituted);
    counter!("leasehold_checkouts_handed_over_total").absolute(counters.handed_over);
    // "desk" is the grantor's name in metrics.
    invariant_violations("desk", grantor.invariant_violation.is_some());
    engines(counters);
}

/// Denial reasons that have an alert. Their counters begin at 0, because Prometheus can't see a
/// rise from "no counter" to 1.
const REASONS_WITH_ALERT: [DenialKind; 5] = [
    DenialKind::Exhausted,
    DenialKind::NoEntitlement,
    DenialKind::ContractEnded,
    DenialKind::MaintenanceEnded,
    DenialKind::CutOff,
];

/// Publishes the requests and denials of engines (the programs that check out licenses), and their
/// *overrun*: the time for which they kept working after a checkout had expired.
fn engines(counters: &GrantorCounters) {
    let never_denied =
        REASONS_WITH_ALERT.iter().filter(|reason| !counters.denied.contains_key(*reason));
    for (reason, denied) in counters.denied.iter().chain(never_denied.map(|reason| (reason, &0))) {
        counter!("leasehold_denials_total", "reason" => reason.as_str()).absolute(*denied);
    }
    for (feature, feature_counters) in &counters.features {
        let label = || feature.as_str().to_owned();
        let FeatureCounters { requested, denied } = *feature_counters;
        counter!("leasehold_feature_checkouts_total", "feature" => label()).absolute(requested);
        counter!("leasehold_feature_denials_total", "feature" => label()).absolute(denied);
    }
    if counters.overrun_ms > 0 {
        counter!("leasehold_overrun_milliseconds_total").absolute(counters.overrun_ms);
    }
}

/// Publishes how many units of each feature this node's queue waits for.
pub(super) fn waiting_units(ledger: &Ledger, report: &GrantorReport) {
    for feature in features(ledger) {
        let waiting = report.waiting.get(feature).copied().unwrap_or(0);
        gauge!("leasehold_feature_waiting_units", "feature" => feature.to_string())
            .set(to_gauge(waiting));
    }
}

pub(super) fn features(ledger: &Ledger) -> BTreeSet<&FeatureId> {
    ledger.pools().values().map(|pool| &pool.spec.feature).collect()
}

/// Publishes the leases of all members, as this node has applied them. The label is `member`,
/// because Prometheus has labels of its own for the node that it scrapes.
pub(super) fn nodes(replica: &Replica, now: Moment) {
    let stranded = stranded_units(&replica.ledger);
    for (id, node) in replica.ledger.nodes() {
        let labels = member_labels(id, &node.site);
        if let Some(units) = stranded.get(&id) {
            gauge!("leasehold_member_units_stranded", &labels).set(to_gauge(*units));
        }
        let lease = node.lease.as_ref();
        let is_live = lease.is_some_and(LeaseRecord::is_live_and_connected) && !node.removed;
        // Alerts count the zeros as nodes that are off, and a site with only zeros as down.
        if !node.removed || is_down_without_members(&replica.ledger, &node.site) {
            gauge!("leasehold_member_lease_live", &labels).set(bool_to_gauge(is_live));
        }
        // Units that an unreachable node may still be granting, so that no other node can get them.
        let withheld = to_gauge(replica.ledger.units_withheld(id));
        gauge!("leasehold_member_units_withheld", &labels).set(withheld);
        let heartbeat =
            lease.and_then(|lease| replica.applied_times.last_heartbeat(id, lease.epoch));
        if let Some((_, at)) = heartbeat {
            // A node that restarts applies old heartbeats again, so only their time of day shows
            // for how long a member without a lease has been silent.
            let sent_ms = replica.applied_times.last_heartbeat_wall_ms(id).filter(|_| !is_live);
            let silent_ms = sent_ms.and_then(|sent_ms| {
                u64::try_from(replica.ledger.wall_ms().saturating_sub(sent_ms)).ok()
            });
            gauge!("leasehold_member_heartbeat_age_seconds", &labels)
                .set(ms_to_seconds(now.since(at).max(silent_ms.unwrap_or(0))));
        }
    }
}

/// The ledger forgets a site with its last member, unless a recovery has taken that, or its units are stranded.
fn is_down_without_members(ledger: &Ledger, site: &SiteName) -> bool {
    ledger.sites().any(|(name, _)| name == site)
        && ledger.nodes().all(|(_, node)| node.removed || node.site != *site)
}

fn member_labels(node: NodeId, site: &SiteName) -> [(&'static str, String); 2] {
    [("member", node.to_string()), ("member_site", site.to_string())]
}

/// Publishes the cluster-wide state: timings, the entitlement, vendor contact, sites and backup
/// sets.
pub(super) fn ledger(ledger: &Ledger, has_failed_check: bool, now_ms: i64) {
    backup_age(ledger);
    oldest_override(ledger, now_ms);
    let lease_ms = ledger.timings().map_or(0, |timings| timings.lease_ms);
    gauge!("leasehold_lease_seconds").set(ms_to_seconds(lease_ms));
    let serial = ledger.entitlement_serial().unwrap_or(0);
    gauge!("leasehold_entitlement_serial").set(to_gauge(serial));
    let installed = ledger.installed_entitlement();
    for set in installed.iter().flat_map(|installed| &installed.entitlement.sets) {
        for (expiry_kind, end) in ExpiryKind::end_dates(set) {
            let labels = [("set", set.name.to_string()), ("term", expiry_kind.as_str().to_owned())];
            gauge!("leasehold_set_ends_seconds", &labels).set(ms_to_seconds(end.end_ms()));
        }
    }
    let ContactAge { state, age_ms, limit_ms } = ledger.contact_age(ledger.clock_ms());
    let age_ms = if state == ContactState::NotCounted { 0 } else { age_ms };
    contact(age_ms, limit_ms, state == ContactState::Lapsed);
    gauge!("leasehold_reports_by_file")
        .set(bool_to_gauge(crate::problems::licenses::reports_by_file(ledger)));
    sites_and_backups(ledger);
    invariant_violations("ledger", has_failed_check);
}

/// Publishes what an isolated node has decided by itself. This overwrites values of [`ledger`].
pub(super) fn isolation(ledger: &Ledger, node: NodeId, grantor: &GrantorStatus, now: Moment) {
    let Some(isolated) = IsolatedNode::new(ledger, node, grantor, now) else { return };
    for set in isolated.open_sets() {
        gauge!("leasehold_isolated_set_open", "set" => set.to_string()).set(1.0);
    }
    let activations = grantor.report.autonomy.activations.iter();
    for (set, _) in activations.filter(|(_, activation)| !activation.peaks.is_empty()) {
        gauge!("leasehold_backup_set_active", "set" => set.to_string()).set(1.0);
    }
    if let Some(count) = grantor.report.autonomy.contact {
        contact(count.age_ms, count.limit_ms, grantor.local_decisions.has_contact_lapsed);
    }
}

/// Publishes how long ago the vendor last answered. Contact has *lapsed* once that exceeds the
/// limit, and nodes then grant no new licenses.
fn contact(age_ms: u64, limit_ms: u64, has_lapsed: bool) {
    let left_ms = limit_ms.saturating_sub(age_ms);
    gauge!("leasehold_contact_age_seconds").set(ms_to_seconds(age_ms));
    gauge!("leasehold_contact_left_seconds").set(ms_to_seconds(left_ms));
    gauge!("leasehold_contact_lapsed").set(bool_to_gauge(has_lapsed));
}

fn sites_and_backups(ledger: &Ledger) {
    for (name, site) in ledger.sites() {
        let label = || [("member_site", name.to_string())];
        gauge!("leasehold_site_up", &label()).set(bool_to_gauge(site.has_live_node));
        // "well" means healthy.
        gauge!("leasehold_site_well", &label()).set(bool_to_gauge(site.is_healthy));
        gauge!("leasehold_site_drained", &label()).set(bool_to_gauge(site.drain.is_some()));
    }
    let backups = ledger.sets().iter().filter(|(_, set)| set.kind == SetKind::Backup);
    for (name, set) in backups {
        let label = [("set", name.to_string())];
        gauge!("leasehold_backup_set_active", &label).set(bool_to_gauge(
            set.state == SetState::Active && !ledger.is_activation_unused(name),
        ));
        // An episode is one period in which a backup set was in use.
        let episodes = ledger.episodes().filter(|episode| episode.set == *name).count();
        gauge!("leasehold_backup_set_episodes", &label).set(to_gauge(episodes as u64));
    }
}

/// Publishes the two metrics of a site that need the reports of all nodes:
///
/// * For a site that has a backup set or the quorum: the units in use that could not be replaced if it failed.
/// * Whether only nodes of other sites serve the site's engines.
pub(super) fn sites(ledger: &Ledger, raft: &ConsensusStatus, reports: &NodeReports) {
    let reports = LiveReports::new(ledger, reports).reports;
    let voters = crate::problems::layout::known_voters(ledger, raft);
    for (site, feature, units) in loss::unreplaced_units_by_site(ledger, &voters, &reports) {
        let labels = [("member_site", site.to_string()), ("feature", feature.to_string())];
        gauge!("leasehold_site_loss_uncovered_units", &labels).set(to_gauge(units));
    }
    let sites_served_elsewhere = served_elsewhere::sites_served_elsewhere(ledger, &reports);
    for (site, _) in ledger.sites() {
        let label = [("member_site", site.to_string())];
        gauge!("leasehold_site_served_elsewhere", &label)
            .set(bool_to_gauge(sites_served_elsewhere.contains(site)));
    }
}

/// Publishes the earliest expiry among each node's certificates. Old reports are used, too, because
/// a node can't report any more once its certificate has expired.
pub(super) fn certificates(ledger: &Ledger, reports: &NodeReports) {
    for (node, aged) in reports {
        let member = ledger.node(*node).filter(|member| !member.removed);
        if let Some((member, most_urgent)) = member.zip(aged.report.urgent_certificate) {
            let labels = member_labels(*node, &member.site);
            gauge!("leasehold_member_certificate_not_after_seconds", &labels)
                .set(to_gauge(aged.report.certificate_ends_s));
            gauge!("leasehold_member_certificate_warn_from_seconds", &labels)
                .set(to_gauge(most_urgent.warn_from_s));
        }
    }
}

/// Publishes the client certificates that end soon, or whose end has locked running clients out.
pub(super) fn client_certificates(mut certificates: Vec<SeenCertificate>) {
    let now_s = unix_now_s();
    certificates
        .retain(|seen| seen.locks_out(now_s) || (seen.needs_renewal() && !seen.has_expired(now_s)));
    // Of several with one name, the first to end is set last.
    certificates.sort_by_key(|seen| std::cmp::Reverse(seen.usable_until_s()));
    for seen in certificates {
        let labels = [("client", seen.name.to_string()), ("role", seen.roles.to_string())];
        gauge!("leasehold_client_certificate_not_after_seconds", &labels)
            .set(to_gauge(seen.usable_until_s()));
    }
}

/// Publishes the clocks that are certainly wrong. If fewer than three nodes report their clocks,
/// there is no majority to compare with, and `wrong` lists the clocks that have jumped. They are
/// left out here, because a clock also jumps when it is corrected.
pub(super) fn clocks(wrong: &[WrongClock]) {
    for WrongClock { node, ahead_ms, .. } in wrong.iter().filter(|clock| clock.is_certain) {
        let sign = if *ahead_ms < 0 { -1.0 } else { 1.0 };
        let ahead_s = ms_to_seconds(ahead_ms.unsigned_abs()) * sign;
        gauge!("leasehold_clock_wrong_seconds", "of" => node.to_string()).set(ahead_s);
    }
}

fn backup_age(ledger: &Ledger) {
    gauge!("leasehold_backup_file_age_seconds").set(ms_to_seconds(ledger.time_without_backup_ms()));
}

/// Publishes the age of the oldest operator override, such as a drain or a fence, because operators
/// may have forgotten it.
fn oldest_override(ledger: &Ledger, now_ms: i64) {
    let ordered_at_ms = ledger.overrides().into_iter().map(|(_, order)| order.wall_ms);
    // The time is 0 if the override is from before the cluster's first heartbeat.
    let oldest_ms = ordered_at_ms.filter(|wall_ms| *wall_ms > 0).min();
    let age_ms = oldest_ms.map_or(0, |oldest_ms| now_ms.saturating_sub(oldest_ms).max(0));
    gauge!("leasehold_override_age_seconds").set(ms_to_seconds(age_ms.unsigned_abs()));
}

/// Publishes whether an invariant of `component` is violated. The label `books` names the
/// component.
fn invariant_violations(component: &'static str, is_violated: bool) {
    counter!("leasehold_invariant_violations_total", "books" => component)
        .absolute(u64::from(is_violated));
}

/// Counts the heartbeats of nodes whose ledger differs from this node's.
pub(super) fn divergences(detector: &DivergenceDetector) {
    for (node, heartbeats) in detector.mismatch_counts() {
        let label = ("member", node.to_string());
        counter!("leasehold_replica_divergences_total", &[label]).absolute(*heartbeats);
    }
}

/// A label value for text that people have typed, such as a client's name. The exporter takes a
/// backslash for the start of an escape, so `a\"b` and `a"b` would become the same series.
pub(super) fn text_label(text: &str) -> String {
    text.replace('\\', "\\\\")
}

pub(super) fn bool_to_gauge(is_set: bool) -> f64 {
    f64::from(u8::from(is_set))
}

pub(super) fn ms_to_seconds(ms: u64) -> f64 {
    to_gauge(ms) / 1_000.0
}

#[expect(clippy::cast_precision_loss, reason = "a gauge is a float; shown values are below 2^53")]
pub(super) fn to_gauge(value: u64) -> f64 {
    value as f64
}
