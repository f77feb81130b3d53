//! Measures how quickly new calls are served during a failover.

use std::fmt;
use std::time::{Duration, Instant};

use leasehold_client::Client;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The feature of the new calls. The cluster must have 1,000 units of it.
const FEATURE: &str = "cpa";
/// More than a node has to spare. So the node must draw them from the new leader.
const MANY_UNITS: u64 = 100;
/// The pause after each attempt.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(50);
/// An engine gives up on a call after this time. That is far beyond every bound.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Two failovers differ by a second if one has a split vote, and by more on a busy machine. A
/// resolver that asks its second server needs 5 s.
const MAX_LATENCY_MARGIN: Duration = Duration::from_secs(3);
/// A usual call takes up to 50 ms on a busy machine. A write or a lookup that gives up takes a second
/// or more.
const MEDIAN_LATENCY_MARGIN: Duration = Duration::from_millis(250);

/// How long new calls waited for their license after the leader was killed, with all retries.
#[derive(Clone, Copy, Debug, Default)]
pub struct FailoverLatency {
    pub median: Duration,
    pub max: Duration,
}

impl FailoverLatency {
    /// # Panics
    /// If new calls were clearly slower than in the `control`, a failover without a breakdown.
    pub fn assert_close_to(self, control: Self) {
        assert!(
            self.max <= control.max + MAX_LATENCY_MARGIN
                && self.median <= control.median + MEDIAN_LATENCY_MARGIN,
            "new calls waited {self}, and without the breakdown {control}"
        );
    }
}

impl fmt::Display for FailoverLatency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (median, longest) = (self.median.as_millis(), self.max.as_millis());
        write!(f, "{median} ms in the median and {longest} ms at most")
    }
}

/// One engine at each site, connected to its own node.
#[derive(Debug)]
pub(super) struct LatencyProbes(Vec<Client>);

impl LatencyProbes {
    pub(super) async fn connect(clients: Vec<Client>) -> Self {
        for client in &clients {
            assert!(
                time_checkout(client, 1).await < CALL_TIMEOUT,
                "no call is served before the breakdown"
            );
        }
        Self(clients)
    }

    /// Each engine makes one large call, and small ones for `time`.
    pub(super) async fn measure(self, time: Duration) -> FailoverLatency {
        let (began, mut engines) = (Instant::now(), JoinSet::new());
        for client in self.0 {
            let same = client.clone();
            engines.spawn(async move { vec![time_checkout(&same, MANY_UNITS).await] });
            engines.spawn(async move {
                let mut waits = Vec::new();
                while began.elapsed() < time {
                    waits.push(time_checkout(&client, 1).await);
                    sleep(ATTEMPT_PAUSE).await;
                }
                client.flush().await;
                waits
            });
        }
        let mut waits = engines.join_all().await.concat();
        waits.sort_unstable();
        FailoverLatency { median: waits[waits.len() / 2], max: waits[waits.len() - 1] }
    }
}

/// Makes a call that ends at once. Returns how long it waited for its license.
async fn time_checkout(client: &Client, units: u64) -> Duration {
    let began = Instant::now();
    while client.checkout(&[(FEATURE, units)]).await.is_err() && began.elapsed() < CALL_TIMEOUT {
        sleep(ATTEMPT_PAUSE).await;
    }
    began.elapsed()
}
