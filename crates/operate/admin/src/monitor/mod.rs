//! The monitor: a polling loop that turns the state of the other actors into readiness checks,
//! Prometheus metrics and log lines, once a second. It decides nothing, and is restarted if it
//! fails.
//!
//! It reads Raft's status, the ledger, the status of the grantor (the actor that grants units on
//! this node), and the reports that all nodes send to the leader.

mod callers;
mod checks;
mod cluster;
mod dependencies;
mod describe;
mod disk;
mod leader;
mod oldest_checkouts;
mod publish;
mod shortfalls;
mod tenants;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use callers::{CallerSnapshot, CallerTotals};
use cluster::ClusterTotals;
use leader::LeaderTracker;
use leasehold_actor::{BoxError, CancellationToken};
use leasehold_clock::Clock;
use leasehold_consensus::{Consensus, ConsensusStatus};
use leasehold_grantor::GrantorStatus;
use leasehold_ledger::Divergence;
use leasehold_ledger::id::NodeId;
use leasehold_ledger::id::ShortText;
use leasehold_ledger::time::Moment;
use leasehold_node::actors::history::cluster_time_s;
use leasehold_node::actors::node_context::NodeContext;
use leasehold_node::actors::now;
use leasehold_node::certificates::Certificates;
use leasehold_node::peers::NodeReports;
use leasehold_transport::RecentRejections;
use oldest_checkouts::OldestCheckouts;
use publish::{PoolPeaks, PoolsSnapshot};
use shortfalls::ShortfallCache;
use tokio::sync::watch;

use crate::http::{Readiness, Telemetry};
use crate::service::clocks::wrong_clocks;
use crate::service::tenants::snapshot::TenantsSnapshot;

pub use checks::{LICENSING_SERVICE, READINESS_CHECKS, follow_readiness, publish_not_serving};
pub use dependencies::DependencyMonitor;

/// With the default timings, the leader commits heartbeats each second.
const RECENT_COMMIT_MS: u64 = 3_000;
const TICK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub struct Monitor {
    pub clock: Clock,
    pub context: NodeContext,
    pub readiness: Readiness,
    pub telemetry: Telemetry,
    pub dependencies: DependencyMonitor,
    pub certificates: Certificates,
    pub rejected_engines: RecentRejections,
    pub data_dir: PathBuf,
    pub disk_space: leasehold_host::DependencyHealth,
}

/// What the metrics carry from one tick to the next.
#[derive(Default)]
struct MetricsState {
    reports: NodeReportsCache,
    peaks: PoolPeaks,
    /// `None` unless this node leads. The totals start again each time it becomes the leader.
    cluster_totals: Option<ClusterTotals>,
    caller_totals: CallerTotals,
    oldest_checkouts: OldestCheckouts,
    shortfalls: ShortfallCache,
    ledger_check: LedgerCheck,
}

/// Checks the invariants of the whole ledger. No log entry can be applied during a check, so checks
/// are rare.
struct LedgerCheck {
    due: Instant,
    has_failed: bool,
}

impl Default for LedgerCheck {
    fn default() -> Self {
        Self { due: Instant::now(), has_failed: false }
    }
}

impl LedgerCheck {
    /// Runs a check if it is due. The next check is due after a hundred times as long as this one
    /// took. So checks take about 1 % of the time, whatever the ledger's size.
    fn run_when_due(&mut self, consensus: &Consensus) {
        if Instant::now() < self.due {
            return;
        }
        let took = consensus.read(|replica| {
            let began = Instant::now();
            self.has_failed = replica.ledger.check_invariants().is_err();
            began.elapsed()
        });
        self.due = Instant::now() + 100 * took;
    }
}

/// Wakes the monitor when the ledger's *catalog* changes: its license sets, their features, and its
/// settings. The catalog changes when an operator installs new licenses or drains a site, for
/// example. Readiness must reflect that at once, without waiting for the next tick.
struct CatalogWatcher {
    consensus: Consensus,
    applied: watch::Receiver<u64>,
    last_seen_version: u64,
}

impl CatalogWatcher {
    fn new(consensus: &Consensus) -> Self {
        Self {
            consensus: consensus.clone(),
            applied: consensus.subscribe_applied(),
            last_seen_version: 0,
        }
    }

    /// Completes when there is a new catalog. Cancel safe: dropping the future loses no change.
    async fn changed(&mut self) {
        loop {
            let version = self.consensus.read(|replica| replica.ledger.catalog_version());
            if std::mem::replace(&mut self.last_seen_version, version) != version {
                return;
            }
            if self.applied.changed().await.is_err() {
                // The consensus has stopped, so this node stops, too.
                return std::future::pending().await;
            }
        }
    }
}

impl Monitor {
    /// Runs the polling loop until `stop`.
    ///
    /// # Errors
    /// None.
    pub async fn run(mut self, stop: CancellationToken) -> Result<(), BoxError> {
        describe::all();
        let mut disk = disk::DiskMonitor::new(self.data_dir.clone(), self.disk_space.clone());
        let mut ticks = tokio::time::interval(TICK_INTERVAL);
        let mut catalogs = CatalogWatcher::new(&self.context.consensus);
        let mut leader_tracker = LeaderTracker::default();
        let mut logged_divergences = BTreeMap::new();
        let mut was_isolated = false;
        let mut activated_sets = BTreeSet::new();
        let mut metrics = MetricsState::default();
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                _ = ticks.tick() => {}
                () = catalogs.changed() => {}
            }
            let leader = self.find_leader().await;
            let raft_status = self.context.consensus.status();
            let is_disk_stalled = self.context.consensus.is_disk_stalled();
            let time = now(&self.clock).steady;
            leader_tracker.record(time, leader, raft_status.term, is_disk_stalled);
            self.dependencies.network.set_failure(leader_tracker.network_failure());
            let grantor = self.context.grantor.subscribe_status().borrow().clone();
            self.update_observations();
            self.update_readiness(&grantor, leader.is_some());
            self.log_isolation_change(&grantor, &mut was_isolated);
            for set in grantor.local_decisions.activated.difference(&activated_sets) {
                tracing::warn!(%set, "this node has no leader, and has activated its backup set");
            }
            activated_sets.clone_from(&grantor.local_decisions.activated);
            self.log_divergences(&mut logged_divergences);
            self.dependencies.probe(&self.context.consensus).await;
            self.dependencies.publish();
            self.publish_metrics(&mut metrics, &raft_status, leader, &grantor).await;
            disk.publish_when_due();
        }
    }

    async fn publish_metrics(
        &self,
        state: &mut MetricsState,
        raft_status: &ConsensusStatus,
        leader: Option<NodeId>,
        grantor: &GrantorStatus,
    ) {
        let context = &self.context;
        state.ledger_check.run_when_due(&context.consensus);
        state.oldest_checkouts.refresh(context).await;
        let is_leader = leader == Some(context.node);
        let time = now(&self.clock);
        state.reports.refresh(context, is_leader, time.steady).await;
        let unix_s = cluster_time_s(context);
        let totals = state.cluster_totals.take();
        state.cluster_totals =
            is_leader.then(|| totals.unwrap_or_else(|| ClusterTotals::new(unix_s)));
        let health = context.history.caller_health();
        let (pools, callers) = context.consensus.read(|replica| {
            let ledger = &replica.ledger;
            (PoolsSnapshot::from_ledger(ledger), CallerSnapshot::new(ledger, health, unix_s))
        });
        let tenants = if is_leader { Some(TenantsSnapshot::gather(context).await) } else { None };
        self.telemetry.publish_at_scrapes(move || {
            if let Some(snapshot) = &tenants {
                describe::all();
                tenants::publish(snapshot, unix_s);
            }
        });
        self.telemetry.publish_state(|| {
            // Each tick has a fresh registry, which needs the help texts again.
            describe::all();
            let now = time.steady;
            publish::raft(raft_status, context.node, leader);
            publish::grantor(grantor, now);
            publish::client_certificates(context.observations.access().certificates);
            pools.publish(&grantor.report, &mut state.peaks, now);
            callers.publish(&mut state.caller_totals);
            state.oldest_checkouts.publish(now);
            if let Some(totals) = &mut state.cluster_totals {
                totals.publish_peaks(now, &pools, &callers, &context.history.pool_peaks());
            }
            context.consensus.read(|replica| {
                let ledger = &replica.ledger;
                publish::node_info(context.node, context.purpose, ledger);
                publish::nodes(replica, now);
                publish::ledger(ledger, state.ledger_check.has_failed, time.wall_ms);
                publish::isolation(ledger, context.node, grantor, now);
                state.shortfalls.publish(ledger, grantor.local_decisions.today);
                publish::divergences(&replica.divergence_detector);
                let Some((received_at, reports)) = state.reports.get(now) else { return };
                publish::sites(ledger, raft_status, reports);
                publish::certificates(ledger, reports);
                publish::clocks(&wrong_clocks(replica, received_at, reports));
                if let Some(totals) = &mut state.cluster_totals {
                    totals.publish(ledger, &pools, reports);
                }
            });
        });
    }

    /// The leader, if it has a quorum. A recent commit proves that, and spares a request to it.
    async fn find_leader(&self) -> Option<NodeId> {
        let committed_at =
            self.context.consensus.read(|replica| replica.applied_times.clock_advanced_at());
        if now(&self.clock).steady.since(committed_at) < RECENT_COMMIT_MS {
            self.context.leader_id().await
        } else {
            self.context.leader_with_quorum().await
        }
    }

    /// Records the local facts that this node's next heartbeats report to the leader.
    fn update_observations(&self) {
        let observations = &self.context.observations;
        observations.set_certificates(self.certificates.earliest_expiries());
        observations.set_access(self.certificates.access_report(&self.context.clients));
        observations.set_disk_sync(self.context.consensus.sync_latency_p90());
        let unlisted_members = self.context.unlisted_members();
        observations.update_setup(|setup| {
            setup.time_zone = ShortText::from_text_lossy(self.context.calendar.time_zone_name());
            setup.unlisted_members = unlisted_members;
        });
        observations.set_rejected_engines(self.rejected_engines.list());
    }

    /// Logs when this node becomes isolated, and when that ends. An isolated node can't renew its
    /// lease, but may keep granting some license sets for as long as their *autonomy* lasts.
    fn log_isolation_change(&self, grantor: &GrantorStatus, was_isolated: &mut bool) {
        let now = Moment(self.clock.now());
        let is_isolated = grantor.is_isolated(now);
        if std::mem::replace(was_isolated, is_isolated) == is_isolated {
            return;
        }
        if is_isolated {
            let limit = grantor.grant_isolated_until.filter(|until| *until != Moment::NEVER);
            let for_s = limit.map(|until| until.since(now) / 1_000);
            tracing::warn!(
                free_units = grantor.free_with_autonomy,
                for_s,
                "this node is isolated: it grants only units of its site's sets with an autonomy"
            );
        } else if grantor.grant_until.is_some_and(|until| now < until) {
            tracing::info!("this node is no longer isolated, and grants units as before");
        } else {
            tracing::warn!(
                "this isolated node grants nothing more: its autonomy is over, or it is stopping or fenced"
            );
        }
    }

    /// Logs once when a node's ledger diverges from this node's. `logged` has the nodes that were
    /// already logged.
    fn log_divergences(&self, logged: &mut BTreeMap<NodeId, u64>) {
        let (divergences, diverged_nodes) = self.context.consensus.read(|replica| {
            let divergences: Vec<Divergence> = replica.divergence_detector.divergences().collect();
            (divergences, replica.divergence_detector.diverged_nodes(self.context.node))
        });
        logged.retain(|node, _| divergences.iter().any(|divergence| divergence.node == *node));
        for Divergence { node, version } in divergences {
            if logged.insert(node, version).is_some() {
                continue;
            }
            tracing::error!(
                %node,
                version,
                // The nodes in the minority.
                odd = ?diverged_nodes,
                "the ledger of a node differs from this node's: nodes in the minority grant \
                 nothing. Remove them, and let them join under new ids with empty data directories"
            );
        }
    }
}

/// How often a follower polls the leader for the nodes' reports. These can be large, because they
/// list every feature of every license set.
const REPORTS_POLL_INTERVAL_MS: u64 = 10_000;
/// Cached reports are used for this long if polling fails. Otherwise metrics would disappear during
/// an election, and their alerts would resolve and then fire again.
const MAX_REPORTS_AGE_MS: u64 = 60_000;

/// The newest reports of all nodes, and when this node received them.
#[derive(Default)]
struct NodeReportsCache {
    polled_at: Option<Moment>,
    newest: Option<(Moment, NodeReports)>,
}

impl NodeReportsCache {
    /// Gets the newest reports: at the leader each time, at other nodes every few seconds.
    async fn refresh(&mut self, context: &NodeContext, is_leader: bool, now: Moment) {
        if !is_leader && self.polled_at.is_some_and(|at| now.since(at) < REPORTS_POLL_INTERVAL_MS) {
            return;
        }
        self.polled_at = Some(now);
        if let Some(reports) = context.node_reports().await {
            self.newest = Some((now, reports));
        }
    }

    /// When the reports were received, and the reports. `None` if they are too old.
    fn get(&self, now: Moment) -> Option<(Moment, &NodeReports)> {
        let (at, reports) = self.newest.as_ref()?;
        (now.since(*at) < MAX_REPORTS_AGE_MS).then_some((*at, reports))
    }
}

#[cfg(test)]
mod tests {
    use leasehold_history::CallerHealth;
    use leasehold_ledger::Ledger;
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::CallerSnapshot;

    /// The sorted lines with a value that `publish` adds to the page of metrics.
    pub(super) fn render_series(publish: impl FnOnce()) -> Vec<String> {
        let recorder = PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, publish);
        let page = recorder.handle().render();
        let series = page.lines().filter(|line| line.starts_with("leasehold_"));
        let mut series: Vec<String> = series.map(str::to_owned).collect();
        series.sort_unstable();
        series
    }

    /// Fresh counts that are recorded up to this time.
    pub(super) fn callers_at(unix_s: u64) -> CallerSnapshot {
        let mut health = CallerHealth::default();
        health.as_of_s = unix_s;
        CallerSnapshot::new(&Ledger::default(), Some(health), unix_s)
    }
}
