//! The Prometheus exporter of the process, which `/metrics` renders.
//!
//! The global recorder collects what any code records through the `metrics` crate. The metrics that
//! describe the node's current state come from a [`MetricsSource`], at each scrape.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use futures::future::BoxFuture;
use leasehold_host::LogQueue;
use metrics_exporter_prometheus::{
    BuildError, Matcher, PrometheusBuilder, PrometheusHandle, PrometheusRecorder,
};
use metrics_process::Collector;

/// A handle to all recorded metrics and to the process's own (CPU, memory); cheap to clone.
#[derive(Clone, Debug)]
pub struct Telemetry {
    handle: PrometheusHandle,
    state: Arc<Mutex<Option<Weak<dyn MetricsSource>>>>,
    process: Collector,
    log: Option<LogQueue>,
}

pub trait MetricsSource: Send + Sync {
    /// In Prometheus's text format.
    fn render(&self) -> BoxFuture<'_, String>;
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
        let telemetry =
            Self { handle, state: Arc::default(), process: Collector::default(), log: None };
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

    /// Asks `source` at each scrape, for as long as it exists.
    pub fn read_state_from(&self, source: &Arc<impl MetricsSource + 'static>) {
        *self.state() = Some(Arc::downgrade(source) as Weak<dyn MetricsSource>);
    }

    /// All metrics, in Prometheus's text format.
    pub async fn render(&self) -> String {
        self.process.collect();
        self.log.iter().for_each(LogQueue::publish_metrics);
        let source = self.state().as_ref().and_then(Weak::upgrade);
        match source {
            Some(source) => source.render().await + &self.handle.render(),
            None => self.handle.render(),
        }
    }

    fn state(&self) -> MutexGuard<'_, Option<Weak<dyn MetricsSource>>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds new samples to their histograms; must be called every few seconds.
    pub(super) fn upkeep(&self) {
        self.handle.run_upkeep();
    }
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
