//! Builds the response to `leasehold status`: the cluster's nodes, sites, pools and warnings.
//!
//! It joins two sources. The ledger says how many units of each *pool* (one feature of one license
//! set) are allocated to each node. The nodes' *reports* to the leader say how many of these are in
//! use. Reports may be old or missing, so the response says whether they are complete.
//!
//! A node may grant units while it has a lease, and each new lease has a higher *epoch*. When a
//! lease ends, the node's units are *frozen* until no checkout can still use them. An *isolated*
//! node can't renew its lease, but may keep granting its own site's sets that have an autonomy.
//!
//! The API calls allocated units `lent`, an isolated node `alone`, and the membership state
//! `standing`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use leasehold_clock::Clock;
use leasehold_consensus::ConsensusStatus;
use leasehold_grantor::GrantorStatus;
use leasehold_health::{Kind, Problem};
use leasehold_history::CallerHealth;
use leasehold_history::calendar::Calendar;
use leasehold_ledger::command::Announcement;
use leasehold_ledger::id::{Address, NodeId};
use leasehold_ledger::time::Moment;
use leasehold_ledger::{Ledger, NodeRecord, Replica, UNLIMITED_AUTONOMY_MS};
use leasehold_messages::{GrantorReport, RejectedEngines};
use leasehold_node::actors::history::cluster_time_s;
use leasehold_node::actors::node_context::NodeContext;
use leasehold_node::actors::time_of_day_ms;
use leasehold_node::certificates::Certificates;
use leasehold_node::dependencies::DependencyFailures;
use leasehold_node::formation::Formation;
use leasehold_node::peers::NodeReports;
use leasehold_node::peers::node_reports::ReplicationLag;
use leasehold_node::peers::pool_use::PoolUseSums;
use leasehold_node::purpose::Purpose;
use leasehold_storage::MembershipState;
use leasehold_types::client_certificate::AccessReport;
use leasehold_wire::v1;

use super::access_status::AccessReports;
use crate::problems;
use crate::service::callers::caller_status;
use crate::service::isolation::IsolatedNode;
use crate::service::pool_status::{add_usable_sites, pool_statuses};
use crate::service::recovery;
use crate::service::timings::wire_timings;

/// How long it may take until a heartbeat is applied, on a busy machine.
const MAX_COMMIT_MS: u64 = 500;
/// Each status waits this long for a machine that is off. A round trip between continents takes about half of it.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The data from which the status is made, in addition to the ledger.
pub(crate) struct StatusSources {
    pub(crate) node: NodeId,
    pub(crate) purpose: Purpose,
    pub(crate) calendar: Calendar,
    pub(crate) now: Moment,
    /// This node's time of day, as Unix time.
    wall_ms: i64,
    pub(crate) leader: Option<NodeId>,
    /// Whether this node is sealed for a recovery.
    pub(crate) is_sealed: bool,
    /// The other nodes that answer, although they are fenced or their heartbeats are late.
    answering: BTreeSet<NodeId>,
    pub(crate) raft: ConsensusStatus,
    pub(crate) reports: NodeReports,
    /// According to the leader.
    entries_behind: ReplicationLag,
    /// `None` unless this node is isolated.
    isolated_grantor: Option<GrantorStatus>,
    /// This node's failing dependencies. They are separate from `reports`, because a node without a
    /// lease has no report.
    pub(crate) failing_dependencies: DependencyFailures,
    /// This node's own, for the same reason.
    access: AccessReport,
    caller_health: Option<CallerHealth>,
    /// The cluster's time of day.
    unix_s: u64,
}

impl StatusSources {
    /// Collects what can be learned within a second. This node's own report is always included.
    /// If a lease has just begun or ended, it asks the leader a second time.
    pub(crate) async fn gather(context: &NodeContext, clock: &Clock) -> Self {
        let (reports, grantor, leader) = tokio::join!(
            context.reports_and_lag(),
            context.grantor.status(),
            context.leader_with_quorum()
        );
        let (mut reports, entries_behind) = reports.unwrap_or_default();
        let (now, wall_ms) = (Moment(clock.now()), clock.wall_ms());
        let answering = probe_quiet_nodes(context, now, leader.is_some()).await;
        let isolated_grantor = grantor.is_isolated(now).then(|| grantor.clone());
        reports.extend(context.own_report(grantor));
        let raft = context.consensus.status();
        let NodeContext { node, purpose, .. } = *context;
        let failing_dependencies = context.observations.dependencies.report();
        Self {
            node,
            purpose,
            calendar: context.calendar.clone(),
            now,
            wall_ms,
            leader,
            is_sealed: context.consensus.is_sealed(),
            answering,
            raft,
            reports,
            entries_behind,
            isolated_grantor,
            failing_dependencies,
            access: context.observations.access(),
            caller_health: context.history.caller_health(),
            unix_s: cluster_time_s(context),
        }
    }

    pub(crate) fn live_reports(&self, ledger: &Ledger) -> LiveReports<'_> {
        LiveReports::new(ledger, &self.reports)
    }

    pub(crate) fn access_reports(&self, ledger: &Ledger) -> AccessReports<'_> {
        let live = self.live_reports(ledger).reports.into_iter();
        AccessReports(
            live.map(|(node, report)| (node, &*report.access))
                .chain([(self.node, &self.access)])
                .collect(),
        )
    }

    /// The pools without `usable_at`.
    pub(crate) fn pool_statuses(&self, ledger: &Ledger) -> Vec<v1::PoolStatus> {
        let live = self.live_reports(ledger);
        pool_statuses(ledger, &self.reports, &live, &live.pool_use(ledger))
    }

    /// The sources of node 1 while node 2 is the leader.
    #[cfg(test)]
    pub(crate) fn for_follower(reports: NodeReports) -> Self {
        let node = NodeId(1);
        let leader = Some(NodeId(2));
        let now = Moment(0);
        let raft = ConsensusStatus::default();
        let entries_behind = BTreeMap::new();
        Self {
            node,
            purpose: Purpose::Production,
            calendar: Calendar::default(),
            now,
            wall_ms: 0,
            leader,
            is_sealed: false,
            answering: BTreeSet::new(),
            raft,
            reports,
            entries_behind,
            isolated_grantor: None,
            failing_dependencies: DependencyFailures::new(),
            access: AccessReport::default(),
            caller_health: None,
            unix_s: 0,
        }
    }
}

/// A fenced node sends no heartbeats, but still votes. After an election, those of healthy nodes are late.
async fn probe_quiet_nodes(
    context: &NodeContext,
    now: Moment,
    has_leader: bool,
) -> BTreeSet<NodeId> {
    let quiet: Vec<NodeId> = context.consensus.read(|replica| {
        let is_late = |id| {
            let age_ms = last_heartbeat(replica, id).map(|at| now.since(at));
            has_leader
                && replica.ledger.is_live_and_connected(id)
                && age_ms.is_some_and(|ms| ms > silent_after_ms(&replica.ledger))
        };
        let others =
            replica.ledger.nodes().filter(|(id, node)| *id != context.node && !node.removed);
        others.filter(|(id, node)| node.fence.is_some() || is_late(*id)).map(|(id, _)| id).collect()
    });
    let probes = quiet.into_iter().map(async |node| {
        let response = tokio::time::timeout(PROBE_TIMEOUT, context.peers.probe(node)).await;
        matches!(response, Ok(Ok(_))).then_some(node)
    });
    join_all(probes).await.into_iter().flatten().collect()
}

/// When this node applied the last heartbeat of a node's newest lease.
fn last_heartbeat(replica: &Replica, node: NodeId) -> Option<Moment> {
    let epoch = replica.ledger.lease(node)?.epoch;
    replica.applied_times.last_heartbeat(node, epoch).map(|(_, at)| at)
}

/// A node is *silent* when two heartbeats are missing.
fn silent_after_ms(ledger: &Ledger) -> u64 {
    2 * ledger.timings().map_or(0, |timings| timings.heartbeat_ms) + MAX_COMMIT_MS
}

pub(crate) fn build_status(
    NodeContext { consensus, formation, .. }: &NodeContext,
    sources: &StatusSources,
    certificates: &Certificates,
    request: v1::StatusRequest,
) -> v1::StatusResponse {
    let membership_state = consensus.membership_state();
    let mut status = consensus.read_copy(|replica| {
        let mut status =
            status_from_replica(replica, membership_state, sources, certificates, request);
        add_isolation(&replica.ledger, sources, &mut status);
        sources.access_reports(&replica.ledger).add_to_status(&mut status);
        status
    });
    if let Some(lost) = consensus.lost_membership() {
        // This node has lost its data, and this cluster still contacts it as a member.
        status.counted_by_cluster_id = lost.cluster.0.to_vec().into();
        add_problem(
            &mut status,
            Problem::new(Kind::DataLost, lost.to_string(), "").critical_if(true),
        );
    }
    status.waiting_for = formation.as_ref().and_then(Formation::waiting_for).unwrap_or_default();
    status
}

fn add_problem(status: &mut v1::StatusResponse, problem: Problem) {
    status.warnings.push(problem.message());
    status.typed_warnings.push(problem.into());
}

fn add_isolation(ledger: &Ledger, sources: &StatusSources, status: &mut v1::StatusResponse) {
    if sources.leader.is_none()
        && let Some(grantor) = &sources.isolated_grantor
        && let Some(isolated) = IsolatedNode::new(ledger, sources.node, grantor, sources.now)
    {
        isolated.correct(status);
        status.sites = site_statuses(ledger, &status.nodes, false);
    }
}

pub(crate) fn status_from_replica(
    replica: &Replica,
    membership_state: MembershipState,
    sources: &StatusSources,
    certificates: &Certificates,
    request: v1::StatusRequest,
) -> v1::StatusResponse {
    let ledger = &replica.ledger;
    let live = sources.live_reports(ledger);
    let pool_use = live.pool_use(ledger);
    let mut pools = pool_statuses(ledger, &sources.reports, &live, &pool_use);
    add_usable_sites(ledger, &mut pools, request.is_brief);
    let removed_units_free_at = replica.releases_of_removed_nodes().into_values().max();
    let unlimited = BTreeMap::from_iter(ledger.holders().iter().map(|it| (it.node, it.units)));
    let nodes: Vec<v1::NodeStatus> = ledger
        .nodes()
        .map(|(id, node)| {
            let (allocated, frozen) = ledger.live_and_frozen_units(id);
            v1::NodeStatus {
                units_lent: allocated,
                units_frozen: frozen,
                units_unlimited: unlimited.get(&id).copied().unwrap_or(0),
                units_in_use: pool_use.in_use_at(id),
                ..node_status(replica, id, node, sources, &live)
            }
        })
        .collect();
    let mut status = v1::StatusResponse {
        cluster_id: ledger
            .bootstrap_config()
            .map(|config| config.cluster.0.to_vec().into())
            .unwrap_or_default(),
        answering_node: sources.node.0,
        format_level: ledger.level().0,
        leader: sources.leader.map(|leader| leader.0),
        term: sources.raft.term,
        applied_index: sources.raft.applied.unwrap_or(0),
        entitlement_serial: ledger.entitlement_serial().unwrap_or(0),
        software_version: env!("CARGO_PKG_VERSION").to_owned(),
        timings: ledger.timings().map(wire_timings),
        // Whether the sums include every live node, and the age of the oldest report in them.
        cluster_wide: live.is_complete,
        figures_age_ms: live.age_ms,
        sites: site_statuses(ledger, &nodes, sources.leader.is_some()),
        nodes,
        pools,
        closed_for_ms: replica.reopens_at().map(|at| at.since(sources.now)),
        removed_units_free_in_ms: removed_units_free_at.map(|at| at.since(sources.now)),
        warnings: Vec::new(),
        typed_warnings: Vec::new(),
        certificate: super::certification::certificate_status(ledger),
        has_policy: !ledger.policy().is_empty(),
        last_backup_unix_ms: recovery::wire_last_backup(ledger),
        is_development: sources.purpose == Purpose::Development,
        counted_by_cluster_id: bytes::Bytes::new(),
        waiting_for: String::new(),
        isolated_service: None,
        time_zone: sources.calendar.time_zone_name().to_owned(),
        callers: Some(caller_status(ledger, sources.caller_health.as_ref(), sources.unix_s)),
        standing: wire_membership_state(membership_state).into(),
        standing_cluster_id: membership_state
            .cluster()
            .map(|cluster| cluster.0.to_vec().into())
            .unwrap_or_default(),
    };
    for problem in problems::collect(replica, sources, certificates, &status) {
        add_problem(&mut status, problem);
    }
    status
}

fn wire_membership_state(membership_state: MembershipState) -> v1::Standing {
    match membership_state {
        MembershipState::Fresh => v1::Standing::Fresh,
        MembershipState::Bootstrapping { .. } => v1::Standing::Founding,
        MembershipState::Joining { .. } => v1::Standing::Joining,
        MembershipState::Member { .. } => v1::Standing::Member,
    }
}

/// The reports of the nodes that have a live lease and are not isolated. Other nodes are left out,
/// because the units that they had in use are frozen or otherwise unavailable.
pub(crate) struct LiveReports<'a> {
    pub(crate) reports: BTreeMap<NodeId, &'a GrantorReport>,
    /// Whether there is a report of every such node.
    pub(crate) is_complete: bool,
    /// The age of the oldest of these reports.
    age_ms: Option<u64>,
}

impl<'a> LiveReports<'a> {
    pub(crate) fn new(ledger: &Ledger, reports: &'a NodeReports) -> Self {
        let mut live = Self { reports: BTreeMap::new(), is_complete: true, age_ms: None };
        for (node, lease) in ledger.connected_leases() {
            // A report from another epoch belongs to a different lease of that node.
            match reports.get(&node).filter(|aged| aged.epoch == lease.epoch) {
                Some(aged) => {
                    live.reports.insert(node, &aged.report);
                    live.age_ms = live.age_ms.max(Some(aged.age_ms));
                }
                None => live.is_complete = false,
            }
        }
        live
    }

    pub(crate) fn pool_use(&self, ledger: &Ledger) -> PoolUseSums {
        PoolUseSums::new(ledger, self.reports.iter().map(|(node, report)| (*node, *report)))
    }
}

fn node_status(
    replica: &Replica,
    id: NodeId,
    node: &NodeRecord,
    sources: &StatusSources,
    live: &LiveReports<'_>,
) -> v1::NodeStatus {
    let heartbeat = last_heartbeat(replica, id);
    let applied_ms_ago = heartbeat.map(|at| sources.now.since(at));
    // After this node has started, it knows no heartbeats until the leader's next log entry
    // arrives. Until then, nodes are shown as silent only if there is no leader.
    let is_silent =
        applied_ms_ago.map_or(sources.leader.is_none(), |ms| ms > silent_after_ms(&replica.ledger));
    // The ledger shows which other nodes are isolated. If this node is isolated, it receives no log
    // entries, so only its own grantor knows that.
    let isolated_until = match &node.lease {
        Some(lease) if lease.is_isolated && replica.ledger.holds_unlimited(id) => {
            Some(Moment::NEVER)
        }
        Some(lease) if lease.is_isolated => {
            heartbeat.map(|at| at + replica.ledger.max_grant_window_ms(id))
        }
        _ if sources.node == id => {
            sources.isolated_grantor.as_ref().and_then(|grantor| grantor.grant_isolated_until)
        }
        _ => None,
    };
    let lease = lease_state(node, isolated_until.is_some(), is_silent);
    let report = live.reports.get(&id);
    let announced = node.announced.as_ref();
    let address = |field: fn(&Announcement) -> &Option<Address>| {
        let address = announced.and_then(|announcement| field(announcement).as_ref());
        address.map(ToString::to_string).unwrap_or_default()
    };
    v1::NodeStatus {
        is_witness: node.is_witness(),
        is_up: lease == v1::LeaseState::Live
            || [Some(sources.node), sources.leader].contains(&Some(id))
            || sources.answering.contains(&id),
        paused_ms: report.and_then(|report| report.setup.as_ref()).map_or(0, |it| it.paused_ms),
        software_version: announced.map_or_default(|it| it.build.to_string()),
        highest_level: announced.map_or(0, |announcement| announcement.level.0),
        engine_address: address(|announcement| &announcement.engine_address),
        admin_address: address(|announcement| &announcement.admin_address),
        node_id: id.0,
        name: node.name.to_string(),
        site: node.site.to_string(),
        peer_address: peer_address_of(&sources.raft, id),
        role: node_role(id, sources).into(),
        lease: lease.into(),
        epoch: node.lease.as_ref().map_or(0, |lease| lease.epoch.0),
        last_beat_ms_ago: applied_ms_ago
            .and_then(|ms| heartbeat_age_ms(replica, id, lease, ms, sources)),
        checkouts: report.map(|report| report.running),
        guest_checkouts: report.copied().map(wire_guest_checkouts).unwrap_or_default(),
        disk_sync_us: report.and_then(|report| report.disk_sync_us),
        rejected_engines: report
            .iter()
            .flat_map(|report| &report.rejected_engines)
            .map(wire_rejected)
            .collect(),
        unlisted_members: report.copied().map_or_default(unlisted_members),
        // A second process runs under this node's id.
        is_contested: node.lease.as_ref().is_some_and(|lease| lease.is_contested()),
        entries_behind: sources.entries_behind.get(&id).copied(),
        alone_for_ms: isolated_until.map(|until| time_left_ms(until, sources.now)),
        ..v1::NodeStatus::default()
    }
}

fn unlisted_members(report: &GrantorReport) -> Vec<u64> {
    report.setup.iter().flat_map(|setup| &setup.unlisted_members).map(|node| node.0).collect()
}

fn time_left_ms(until: Moment, now: Moment) -> u64 {
    if until == Moment::NEVER { UNLIMITED_AUTONOMY_MS } else { until.since(now) }
}

/// How long ago a node sent its last heartbeat, if that is known.
///
/// A node that restarts or catches up applies old heartbeats as if they were new. So
/// `applied_ms_ago` is right only for a node whose heartbeats keep arriving. For other nodes, the
/// time of day of the heartbeat gives its age.
fn heartbeat_age_ms(
    replica: &Replica,
    node: NodeId,
    lease: v1::LeaseState,
    applied_ms_ago: u64,
    sources: &StatusSources,
) -> Option<u64> {
    let now_ms = match sources.leader {
        Some(_) if lease == v1::LeaseState::Live => return Some(applied_ms_ago),
        Some(_) => time_of_day_ms(replica, sources.now)?,
        // Without a leader, the ledger's time of day may be as old as the heartbeat.
        None => sources.wall_ms,
    };
    let sent_ms = replica.applied_times.last_heartbeat_wall_ms(node)?;
    Some(u64::try_from(now_ms.saturating_sub(sent_ms)).unwrap_or(0).max(applied_ms_ago))
}

/// The one lease state that operators see. If several apply, the first one here wins.
fn lease_state(node: &NodeRecord, is_isolated: bool, is_silent: bool) -> v1::LeaseState {
    match &node.lease {
        _ if node.removed => v1::LeaseState::Removed,
        _ if node.fence.is_some() => v1::LeaseState::Fenced,
        None => v1::LeaseState::None,
        Some(lease) if lease.live && is_isolated => v1::LeaseState::Alone,
        Some(lease) if lease.live && is_silent => v1::LeaseState::Silent,
        Some(lease) if lease.live => v1::LeaseState::Live,
        Some(_) => v1::LeaseState::Ended,
    }
}

fn node_role(id: NodeId, sources: &StatusSources) -> v1::NodeRole {
    match sources.leader {
        Some(leader) if leader == id => v1::NodeRole::Leader,
        _ if sources.raft.voters.contains_key(&id) => v1::NodeRole::Voter,
        _ if sources.raft.learners.contains_key(&id) => v1::NodeRole::Learner,
        _ => v1::NodeRole::Unspecified,
    }
}

fn wire_guest_checkouts(report: &GrantorReport) -> Vec<v1::GuestCheckouts> {
    let guests = report.guest_checkouts.iter();
    guests
        .map(|(site, &checkouts)| v1::GuestCheckouts { site: site.to_string(), checkouts })
        .collect()
}

fn wire_rejected(rejected: &RejectedEngines) -> v1::RejectedEngines {
    let RejectedEngines { address, reason, why, times } = rejected.clone();
    v1::RejectedEngines { address: address.into(), reason: reason.into(), why: why.into(), times }
}

fn peer_address_of(raft: &ConsensusStatus, id: NodeId) -> String {
    raft.member(id).map(|peer| peer.address.clone()).unwrap_or_default()
}

/// Aggregates the node statuses by site.
fn site_statuses(
    ledger: &Ledger,
    nodes: &[v1::NodeStatus],
    has_leader: bool,
) -> Vec<v1::SiteStatus> {
    let mut sites: BTreeMap<&str, v1::SiteStatus> = BTreeMap::new();
    for node in nodes.iter().filter(|node| node.lease() != v1::LeaseState::Removed) {
        let site = sites.entry(&node.site).or_default();
        site.name.clone_from(&node.site);
        site.nodes += 1;
        let is_late = has_leader && node.is_up && node.lease() == v1::LeaseState::Silent;
        site.live_nodes += u32::from(is_late || node.lease() == v1::LeaseState::Live);
        let is_silent = matches!(node.lease(), v1::LeaseState::Silent | v1::LeaseState::Alone);
        site.silent_nodes += u32::from(is_silent && !is_late);
        site.units_lent += node.units_lent;
        site.checkouts = site.checkouts.saturating_add(node.checkouts.unwrap_or(0));
    }
    for (name, _) in ledger.sites().filter(|(_, site)| site.is_drained()) {
        if let Some(site) = sites.get_mut(name.as_str()) {
            site.drained = true;
        }
    }
    sites.into_values().collect()
}

#[cfg(test)]
mod tests {
    use leasehold_ledger::command::{Command, Heartbeat};
    use leasehold_node::testing::ledgers::{
        apply, cluster_ledger, freeze, install_command, ledger_with_reports, production_set,
    };

    use super::*;

    #[test]
    fn a_frozen_node_adds_nothing_to_the_use() {
        let (ledger, reports) = ledger_with_reports(&[9, 9, 9]);
        let mut replica = Replica { ledger, ..Replica::default() };
        let sources = StatusSources::for_follower(reports);
        let use_in_status = |replica: &Replica| {
            let (fresh, request) = (MembershipState::Fresh, v1::StatusRequest::default());
            let status =
                status_from_replica(replica, fresh, &sources, &Certificates::default(), request);
            (status.pools[0].in_use, status.nodes[2].units_in_use, status.cluster_wide)
        };
        assert_eq!(use_in_status(&replica), (27, Some(9), true));
        freeze(&mut replica.ledger, NodeId(3));
        assert_eq!(use_in_status(&replica), (18, None, true));
    }

    #[test]
    fn an_isolated_node_and_the_report_of_another_lease_add_nothing_to_the_use() {
        let (mut ledger, mut reports) = ledger_with_reports(&[1, 2, 4]);
        let mut set = production_set("main", "2026-01-01", "2026-12-31", 30);
        (set.home, set.autonomy_s) = ("east".parse().ok(), Some(900));
        apply(&mut ledger, &install_command(2, vec![set]));
        freeze(&mut ledger, NodeId(3));
        assert!(ledger.leases().all(|(_, lease)| lease.live));
        reports.get_mut(&NodeId(2)).unwrap().epoch.0 = 99;
        assert_eq!(StatusSources::for_follower(reports).pool_statuses(&ledger)[0].in_use, 1);
    }

    #[test]
    fn a_site_whose_node_answers_is_not_down_for_late_heartbeats() {
        let lease = v1::LeaseState::Silent.into();
        let live_nodes = |is_up| {
            let node = v1::NodeStatus { lease, is_up, ..Default::default() };
            site_statuses(&Ledger::default(), &[node], true)[0].live_nodes
        };
        assert_eq!([true, false].map(live_nodes), [1, 0]);
    }

    /// Node 3 died an hour ago, and node 1 has just restarted.
    #[test]
    fn a_restart_does_not_make_old_heartbeats_look_new() {
        const HOUR_MS: i64 = 3_600_000;
        let mut replica = Replica::default();
        replica.install(cluster_ledger(&["east", "west", "north"]), Moment(0));
        let node = NodeId(3);
        let age_ms = |replica: &Replica, leader| {
            let follower = StatusSources::for_follower(NodeReports::default());
            let sources = StatusSources { leader, wall_ms: 3 * HOUR_MS, ..follower };
            heartbeat_age_ms(replica, node, v1::LeaseState::Ended, 0, &sources)
        };
        assert_eq!(age_ms(&replica, None), None, "a snapshot has no times");
        let epoch = replica.ledger.node(node).unwrap().lease.as_ref().unwrap().epoch;
        let last = Heartbeat { node, epoch, seq: 1, view_version: 0, applied: None };
        for (heartbeats, wall_ms) in [(vec![last], HOUR_MS), (Vec::new(), 2 * HOUR_MS)] {
            replica.apply(Moment(0), &[Command::Heartbeat { heartbeats, wall_ms, elapsed_ms: 1 }]);
        }
        assert_eq!(age_ms(&replica, Some(NodeId(2))), Some(3_600_000));
        assert_eq!(age_ms(&replica, None), Some(7_200_000));
    }
}
