//! The monitor: a polling loop that turns the state of the other actors into readiness checks and
//! log lines once a second, and into Prometheus metrics at each scrape. It decides nothing, and is
//! restarted if it fails.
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
mod pauses;
mod pools;
mod publish;
mod scrape;
mod shortfalls;
mod tenants;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use leader::LeaderTracker;
use leasehold_actor::{BoxError, CancellationToken};
use leasehold_clock::Clock;
use leasehold_consensus::Consensus;
use leasehold_grantor::GrantorStatus;
use leasehold_ledger::Divergence;
use leasehold_ledger::id::NodeId;
use leasehold_ledger::id::ShortText;
use leasehold_ledger::time::Moment;
use leasehold_node::actors::node_context::NodeContext;
use leasehold_node::actors::now;
use leasehold_node::certificates::Certificates;
use leasehold_transport::RecentRejections;
use scrape::StateMetrics;
use tokio::sync::watch;

use crate::http::{Readiness, Telemetry};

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
    pub async fn run(self, stop: CancellationToken) -> Result<(), BoxError> {
        tokio::select! {
            never = pauses::watch(self.clock.clone(), self.context.observations.clone()) => never,
            result = Box::pin(self.follow_node(stop)) => result,
        }
    }

    async fn follow_node(mut self, stop: CancellationToken) -> Result<(), BoxError> {
        describe::all();
        let mut disk = disk::DiskMonitor::new(self.data_dir.clone(), self.disk_space.clone());
        let mut ticks = tokio::time::interval(TICK_INTERVAL);
        let mut catalogs = CatalogWatcher::new(&self.context.consensus);
        let mut leader_tracker = LeaderTracker::default();
        let mut logged_divergences = BTreeMap::new();
        let mut was_isolated = false;
        let mut activated_sets = BTreeSet::new();
        let metrics = Arc::new(StateMetrics::new(self.context.clone()));
        self.telemetry.read_state_from(&metrics);
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                _ = ticks.tick() => {}
                () = catalogs.changed() => {}
            }
            let leader = self.find_leader().await;
            let is_disk_stalled = self.context.consensus.is_disk_stalled();
            let time = now(&self.clock).steady;
            leader_tracker.record(
                time,
                leader,
                self.context.consensus.status().term,
                is_disk_stalled,
            );
            let mut has_paused = false;
            self.context.observations.update_setup(|setup| has_paused = setup.paused_ms > 0);
            self.dependencies.network.set_failure(leader_tracker.network_failure(has_paused));
            let grantor = self.context.grantor.subscribe_status().borrow().clone();
            self.update_observations();
            if grantor.grant_until.is_some_and(|until| until > now(&self.clock).steady) {
                self.certificates.pin_authorities();
            }
            self.update_readiness(&grantor, leader.is_some());
            self.log_isolation_change(&grantor, &mut was_isolated);
            for set in grantor.local_decisions.activated.difference(&activated_sets) {
                tracing::warn!(%set, "this node has no leader, and has activated its backup set");
            }
            activated_sets.clone_from(&grantor.local_decisions.activated);
            self.log_divergences(&mut logged_divergences);
            self.dependencies.probe(&self.context.consensus).await;
            self.dependencies.publish();
            metrics.observe(leader, &grantor).await;
            disk.publish_when_due();
        }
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
        let has_untrusted_key = self.context.formation.as_ref().is_some_and(|formation| {
            self.context.consensus.read(|replica| formation.has_key_unknown_to(&replica.ledger))
        });
        observations.update_setup(|setup| {
            setup.has_untrusted_key = has_untrusted_key;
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

#[cfg(test)]
mod tests {
    use leasehold_history::CallerHealth;
    use leasehold_ledger::Ledger;
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::callers::CallerSnapshot;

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
