//! Computes the metrics that describe the node's state, when Prometheus asks for them.
//!
//! Each scrape has a fresh registry, so the series of a removed license set or member disappear. Between scrapes, the
//! monitor records only what would otherwise be lost, such as peaks.

use std::time::Instant;

use futures::FutureExt;
use futures::future::BoxFuture;
use leasehold_grantor::GrantorStatus;
use leasehold_ledger::id::NodeId;
use leasehold_ledger::time::Moment;
use leasehold_ledger::{Ledger, Replica};
use leasehold_node::actors::history::cluster_time_s;
use leasehold_node::actors::node_context::NodeContext;
use leasehold_node::actors::now;
use leasehold_node::peers::NodeReports;
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::sync::Mutex;

use super::callers::{CallerSnapshot, CallerTotals};
use super::cluster::ClusterTotals;
use super::oldest_checkouts::OldestCheckouts;
use super::pools::{PoolPage, PoolPeaks};
use super::shortfalls::ShortfallCache;
use super::{describe, publish, tenants};
use crate::http::MetricsSource;
use crate::problems::clocks::wrong_clocks;
use crate::service::tenants::snapshot::TenantsSnapshot;

/// How often the monitor asks the leader for the nodes' reports. A scrape never does, so it waits for no other node.
const REPORTS_POLL_INTERVAL_MS: u64 = 10_000;
/// Reports are used for this long if polling fails. Otherwise metrics would disappear during
/// an election, and their alerts would resolve and then fire again.
const MAX_REPORTS_AGE_MS: u64 = 60_000;

pub(super) struct StateMetrics {
    context: NodeContext,
    /// The monitor also updates the readiness, so a scrape holds this lock only for a copy.
    observed: Mutex<TickState>,
    scraped: Mutex<ScrapeState>,
}

/// What the monitor's ticks have seen.
#[derive(Clone, Default)]
struct TickState {
    leader: Option<NodeId>,
    peaks: PoolPeaks,
    /// `None` unless this node leads. The totals start again each time it becomes the leader.
    cluster_totals: Option<ClusterTotals>,
    /// With the time at which this node received them.
    reports: Option<(Moment, NodeReports)>,
    polled_at: Option<Moment>,
}

/// What one scrape leaves to the next.
#[derive(Default)]
struct ScrapeState {
    caller_totals: CallerTotals,
    oldest_checkouts: OldestCheckouts,
    shortfalls: ShortfallCache,
    ledger_check: LedgerCheck,
}

impl StateMetrics {
    pub(super) fn new(context: NodeContext) -> Self {
        Self { context, observed: Mutex::default(), scraped: Mutex::default() }
    }

    /// Call this each second.
    pub(super) async fn observe(&self, leader: Option<NodeId>, grantor: &GrantorStatus) {
        let context = &self.context;
        let now = Moment(context.clock.now());
        let mut observed = self.observed.lock().await;
        observed.leader = leader;
        observed.peaks.record_report(now, &grantor.report);
        let is_leader = leader == Some(context.node);
        if is_leader != observed.cluster_totals.is_some() {
            observed.cluster_totals =
                is_leader.then(|| ClusterTotals::new(cluster_time_s(context)));
            observed.polled_at = None;
        }
        if let Some(totals) = &mut observed.cluster_totals {
            let (health, recorded) =
                (context.history.caller_health(), context.history.pool_peaks());
            let unix_s = cluster_time_s(context);
            context.consensus.read(|Replica { ledger, .. }| {
                totals.record_peaks(
                    now,
                    ledger,
                    &CallerSnapshot::new(ledger, health, unix_s),
                    &recorded,
                );
            });
        }
        if observed.polled_at.is_none_or(|at| now.since(at) >= REPORTS_POLL_INTERVAL_MS) {
            observed.polled_at = Some(now);
            drop(observed);
            self.store_reports(context.node_reports().await).await;
        }
    }

    async fn store_reports(&self, reports: Option<NodeReports>) {
        let Some(reports) = reports else { return };
        let mut observed = self.observed.lock().await;
        if let Some(totals) = &mut observed.cluster_totals {
            totals.count_denials(&reports);
        }
        observed.reports = Some((Moment(self.context.clock.now()), reports));
    }

    async fn render_page(&self) -> String {
        let context = &self.context;
        self.store_reports(context.node_reports_if_leading().await).await;
        let observed = self.observed.lock().await.clone();
        let mut scraped = self.scraped.lock().await;
        scraped.oldest_checkouts.refresh(context).await;
        let tenants = match observed.cluster_totals {
            Some(_) => TenantsSnapshot::gather(context).await,
            None => TenantsSnapshot::default(),
        };
        let recorder = PrometheusBuilder::new().build_recorder();
        let pools = metrics::with_local_recorder(&recorder, || {
            describe::all();
            tenants::publish(&tenants, cluster_time_s(context));
            context.consensus.read_copy(|replica| self.publish(replica, &observed, &mut scraped))
        });
        recorder.handle().render() + &pools
    }

    /// Returns the series of pools as text.
    fn publish(
        &self,
        replica: &Replica,
        observed: &TickState,
        scraped: &mut ScrapeState,
    ) -> String {
        let (context, ledger) = (&self.context, &replica.ledger);
        let time = now(&context.clock);
        let now = time.steady;
        let raft = context.consensus.status();
        let grantor = context.grantor.subscribe_status().borrow().clone();
        publish::raft(&raft, context.node, observed.leader);
        publish::grantor(&grantor, now);
        publish::waiting_units(ledger, &grantor.report);
        publish::client_certificates(context.observations.access().certificates);
        CallerSnapshot::new(ledger, context.history.caller_health(), cluster_time_s(context))
            .publish(&mut scraped.caller_totals);
        scraped.oldest_checkouts.publish(now);
        publish::node_info(context.node, context.purpose, ledger);
        publish::nodes(replica, now);
        scraped.ledger_check.run_when_due(ledger);
        publish::ledger(ledger, scraped.ledger_check.has_failed, time.wall_ms);
        publish::isolation(ledger, context.node, &grantor, now);
        scraped.shortfalls.publish(ledger, grantor.local_decisions.today.map(|today| today.date));
        publish::divergences(&replica.divergence_detector);
        let mut pools = PoolPage::new(ledger);
        pools.add_node(&grantor.report, &observed.peaks);
        if let Some(totals) = &observed.cluster_totals {
            totals.publish_peaks(&mut pools);
        }
        if let Some((received_at, reports)) = &observed.reports
            && now.since(*received_at) < MAX_REPORTS_AGE_MS
        {
            publish::sites(ledger, &raft, reports);
            publish::certificates(ledger, reports);
            publish::clocks(&wrong_clocks(replica, *received_at, reports));
            if let Some(totals) = &observed.cluster_totals {
                totals.publish(ledger, reports, &mut pools);
            }
        }
        pools.text
    }
}

impl MetricsSource for StateMetrics {
    fn render(&self) -> BoxFuture<'_, String> {
        self.render_page().boxed()
    }
}

/// Checks the invariants of the whole ledger.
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
    fn run_when_due(&mut self, ledger: &Ledger) {
        let began = Instant::now();
        if self.due <= began {
            self.has_failed = ledger.check_invariants().is_err();
            self.due = Instant::now() + 100 * began.elapsed();
        }
    }
}
