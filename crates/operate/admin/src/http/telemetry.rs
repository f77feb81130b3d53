//! The Prometheus exporter of the process, which `/metrics` renders.
//!
//! It has two registries. The global recorder collects what any code records through the `metrics`
//! crate. A second registry holds the metrics that describe the node's current state, and the
//! monitor replaces it as a whole, so that stale series disappear.
//! Metrics with very many series are only built when Prometheus asks for them.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use leasehold_host::LogQueue;
use metrics_exporter_prometheus::{
    BuildError, Matcher, PrometheusBuilder, PrometheusHandle, PrometheusRecorder,
};
use metrics_process::Collector;

/// A handle to all recorded metrics and to the process's own (CPU, memory); cheap to clone.
#[derive(Clone, Debug)]
pub struct Telemetry {
    handle: PrometheusHandle,
    /// The metrics that [`Telemetry::publish_state`] has set last.
    state: Arc<Mutex<Option<PrometheusHandle>>>,
    deferred: Arc<Mutex<Option<DeferredMetrics>>>,
    process: Collector,
    log: Option<LogQueue>,
}

/// A function that sets metrics.
#[derive(Clone)]
struct DeferredMetrics(Arc<dyn Fn() + Send + Sync>);

impl fmt::Debug for DeferredMetrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DeferredMetrics")
    }
}

#[derive(Debug, thiserror::Error)]
pub enum TelemetryInstallError {
    #[error("the buckets of a histogram are not valid")]
    Buckets(#[from] BuildError),
    #[error("another recorder of metrics is installed in this process already")]
    AlreadyInstalled,
}

impl Telemetry {
    /// Installs this as the recorder of the process. Must be called before any metric is created,
    /// because earlier metrics are lost.
    ///
    /// # Errors
    /// The process has a recorder already.
    pub fn install() -> Result<Self, TelemetryInstallError> {
        let recorder = build_recorder()?;
        let handle = recorder.handle();
        metrics::set_global_recorder(recorder)
            .map_err(|_| TelemetryInstallError::AlreadyInstalled)?;
        let telemetry = Self {
            handle,
            state: Arc::default(),
            deferred: Arc::default(),
            process: Collector::default(),
            log: None,
        };
        telemetry.process.describe();
        leasehold_actor::describe_metrics();
        leasehold_transport::describe_metrics();
        metrics::describe_gauge!(
            "leasehold_ready",
            "1 if this node can serve engines, even while its site is drained."
        );
        Ok(telemetry)
    }

    /// Attaches the process's log queue, so that the node reports whether its log is being written.
    #[must_use]
    pub fn with_log(self, log: LogQueue) -> Self {
        Self { log: Some(log), ..self }
    }

    pub fn log(&self) -> Option<&LogQueue> {
        self.log.as_ref()
    }

    /// Runs `publish` with a new, empty registry, which then replaces the registry of the node's
    /// state. So the metrics of a removed license set or member disappear.
    pub fn publish_state(&self, publish: impl FnOnce()) {
        *self.state() = Some(fill_registry(publish));
    }

    /// Runs `publish` with an empty registry at each scrape, until the next call replaces it.
    pub fn publish_at_scrapes(&self, publish: impl Fn() + Send + Sync + 'static) {
        *self.deferred() = Some(DeferredMetrics(Arc::new(publish)));
    }

    /// All metrics, in Prometheus's text format.
    #[must_use]
    pub fn render(&self) -> String {
        self.process.collect();
        self.log.iter().for_each(LogQueue::publish_metrics);
        let state = self.state().clone();
        let global_metrics = self.handle.render();
        let state_metrics = state.map(|state| state.render()).unwrap_or_default();
        let deferred = self.deferred().clone();
        let deferred_metrics = deferred.map(|publish| fill_registry(&*publish.0).render());
        global_metrics + &state_metrics + &deferred_metrics.unwrap_or_default()
    }

    fn deferred(&self) -> MutexGuard<'_, Option<DeferredMetrics>> {
        self.deferred.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn state(&self) -> MutexGuard<'_, Option<PrometheusHandle>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds new samples to their histograms; must be called every few seconds.
    pub(super) fn upkeep(&self) {
        self.handle.run_upkeep();
    }
}

fn fill_registry(publish: impl FnOnce()) -> PrometheusHandle {
    let recorder = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&recorder, publish);
    recorder.handle()
}

/// Buckets for durations: from the microseconds of an in-memory grant to the longest wait in a
/// queue.
const DURATION_BUCKETS: [f64; 16] = [
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5,
    1.0, 5.0, 30.0,
];
/// Buckets for round trips of Raft heartbeats, which may take 200 ms. There is a bucket at 150 ms,
/// because that is the threshold of the alert on slow peers.
const ROUND_TRIP_BUCKETS: [f64; 12] =
    [0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.15, 0.2, 0.25];
/// Buckets for sizes: from a small request to a large snapshot.
const SIZE_BUCKETS: [f64; 8] =
    [256.0, 1_024.0, 4_096.0, 16_384.0, 65_536.0, 1_048_576.0, 16_777_216.0, 268_435_456.0];
/// Buckets for counts, such as the entries of a batch. Without buckets, the exporter would publish
/// a histogram as a Prometheus summary, and summaries can't be aggregated across nodes.
const COUNT_BUCKETS: [f64; 8] = [1.0, 2.0, 4.0, 8.0, 16.0, 64.0, 256.0, 1_024.0];

fn build_recorder() -> Result<PrometheusRecorder, BuildError> {
    let suffix = |unit: &str| Matcher::Suffix(unit.to_owned());
    Ok(PrometheusBuilder::new()
        .set_buckets_for_metric(suffix("_seconds"), &DURATION_BUCKETS)?
        .set_buckets_for_metric(
            Matcher::Full("leasehold_network_peer_round_trip_time_seconds".to_owned()),
            &ROUND_TRIP_BUCKETS,
        )?
        .set_buckets_for_metric(suffix("_bytes"), &SIZE_BUCKETS)?
        .set_buckets(&COUNT_BUCKETS)?
        .build_recorder())
}
