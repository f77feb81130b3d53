//! Measures checkout latency during a leader failover: how long a new call waits for its license.
//!
//! `failover.rs` connects the probes, kills the leader, and measures. Tests then compare a failover
//! during a dependency fault, such as broken DNS, with a baseline failover without one.

use std::fmt;
use std::time::{Duration, Instant};

use leasehold_client::Client;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The feature of the new calls. The cluster must have 1,000 units of it.
const FEATURE: &str = "cpa";
/// More units than a node has to spare, so the node must draw them from the new leader.
const MANY_UNITS: u64 = 100;
/// The pause after each attempt.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(50);
/// An engine gives up on a call after this time. That is far beyond every bound.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// How much the maximum may exceed that of the baseline. Two failovers differ by a second if one
/// has a split vote, and by more on a busy machine. A resolver that falls back to its second server
/// needs 5 s, so that is still detected.
const MAX_LATENCY_MARGIN: Duration = Duration::from_secs(3);
/// How much the median may exceed that of the baseline. A normal checkout takes up to 50 ms on a
/// busy machine. A write or a lookup that times out takes a second or more.
const MEDIAN_LATENCY_MARGIN: Duration = Duration::from_millis(250);

/// How long new calls waited for their license after the leader was killed, with all retries.
#[derive(Clone, Copy, Debug, Default)]
pub struct FailoverLatency {
    pub median: Duration,
    pub max: Duration,
}

impl FailoverLatency {
    /// # Panics
    /// If new calls were clearly slower than in the `baseline`, a failover without a fault.
    pub fn assert_close_to(self, baseline: Self) {
        assert!(
            self.max <= baseline.max + MAX_LATENCY_MARGIN
                && self.median <= baseline.median + MEDIAN_LATENCY_MARGIN,
            "new calls waited {self}, and without the breakdown {baseline}"
        );
    }
}

impl fmt::Display for FailoverLatency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let median_ms = self.median.as_millis();
        let max_ms = self.max.as_millis();
        write!(f, "{median_ms} ms in the median and {max_ms} ms at most")
    }
}

/// One engine (SDK client) at each site, connected to the node of that site.
#[derive(Debug)]
pub(super) struct LatencyProbes(Vec<Client>);

impl LatencyProbes {
    /// Makes a first checkout with each client, so that all are connected before the fault.
    pub(super) async fn connect(clients: Vec<Client>) -> Self {
        for client in &clients {
            assert!(
                time_checkout(client, 1).await < CALL_TIMEOUT,
                "no call is served before the breakdown"
            );
        }
        Self(clients)
    }

    /// Each engine makes one large checkout, and in parallel small ones for `duration`.
    pub(super) async fn measure(self, duration: Duration) -> FailoverLatency {
        let started_at = Instant::now();
        let mut tasks = JoinSet::new();
        for client in self.0 {
            let large_call_client = client.clone();
            tasks.spawn(async move { vec![time_checkout(&large_call_client, MANY_UNITS).await] });
            tasks.spawn(async move {
                let mut waits = Vec::new();
                while started_at.elapsed() < duration {
                    waits.push(time_checkout(&client, 1).await);
                    sleep(ATTEMPT_PAUSE).await;
                }
                client.flush().await;
                waits
            });
        }
        let mut waits = tasks.join_all().await.concat();
        waits.sort_unstable();
        FailoverLatency { median: waits[waits.len() / 2], max: waits[waits.len() - 1] }
    }
}

/// Retries a checkout until it is granted or times out, and releases it at once. Returns how long
/// that took.
async fn time_checkout(client: &Client, units: u64) -> Duration {
    let started_at = Instant::now();
    while client.checkout(&[(FEATURE, units)]).await.is_err() && started_at.elapsed() < CALL_TIMEOUT
    {
        sleep(ATTEMPT_PAUSE).await;
    }
    started_at.elapsed()
}
