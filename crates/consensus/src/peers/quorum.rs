//! Makes a leader that has lost its majority pause, so that its followers can elect another leader.
//!
//! openraft 0.10 already pauses the heartbeats of such a leader again and again. But it keeps
//! sending entries that no node acknowledges. In a one-way partition, the leader can send but not
//! receive. Each of its entries then keeps its followers from electing another leader, until the
//! connections time out. So the leader must pause its entries, too.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, alias};

use crate::types::{Peer, TypeConfig};
use crate::watchdog::{Metrics, MetricsReceiver};

type Instant = alias::InstantOf<TypeConfig>;

/// Whether a majority answers this leader, and the addresses of the peers, both from openraft's
/// metrics. All clones see the same.
#[derive(Clone)]
pub(crate) struct QuorumMonitor {
    inner: Arc<QuorumMonitorInner>,
}

struct QuorumMonitorInner {
    /// Empty until `observe` is called. openraft supplies the metrics, but it can only be built
    /// once the network exists, and the network needs this value.
    metrics: OnceLock<MetricsReceiver>,
    election_max: Duration,
    /// The last term that this node led, and when this node first noticed that it led.
    leader_since: Mutex<Option<(u64, Instant)>>,
}

impl QuorumMonitor {
    pub(crate) fn new(election_max: Duration) -> Self {
        let (metrics, led) = (OnceLock::new(), Mutex::new(None));
        Self { inner: Arc::new(QuorumMonitorInner { metrics, election_max, leader_since: led }) }
    }

    /// Supplies openraft's metrics.
    pub(crate) fn attach_metrics(&self, metrics: MetricsReceiver) {
        // `set` fails only on a second call, and this is called once, at the start.
        let _ = self.inner.metrics.set(metrics);
    }

    /// The longest randomized wait before a node asks for votes.
    pub(crate) fn election_max(&self) -> Duration {
        self.inner.election_max
    }

    /// The description of member `node`, by the newest membership in this node's log.
    pub(crate) fn peer(&self, node: u64) -> Option<Peer> {
        let metrics = self.inner.metrics.get()?.borrow_watched();
        metrics.membership_config.membership().get_node(&node).cloned()
    }

    /// Whether this leader must pause now, so that its followers can elect another one.
    pub(crate) fn must_pause(&self) -> bool {
        is_in_pause_window(self.time_since_quorum_ack(), self.inner.election_max)
    }

    /// How long no majority has answered this leader. Zero on other nodes, and with one voter.
    pub(crate) fn time_since_quorum_ack(&self) -> Duration {
        let Some(metrics) = self.inner.metrics.get() else { return Duration::ZERO };
        let metrics = metrics.borrow_watched();
        let is_isolated = metrics.membership_config.membership().voter_ids().count() == 1;
        let is_leader = metrics.state.is_leader() && !is_isolated;
        if is_leader { self.last_quorum_ack(&metrics).elapsed() } else { Duration::ZERO }
    }

    /// When this leader sent the newest message that a majority answered. If there is none yet,
    /// when it began to lead.
    fn last_quorum_ack(&self, metrics: &Metrics) -> Instant {
        if let Some(acked) = metrics.last_quorum_acked {
            return acked.into_inner();
        }
        let mut led = self.inner.leader_since.lock().unwrap_or_else(PoisonError::into_inner);
        match *led {
            Some((term, at)) if term == metrics.current_term => at,
            _ => led.insert((metrics.current_term, Instant::now())).1,
        }
    }
}

/// Whether a leader must pause if no majority has answered it for `unanswered`.
///
/// The leader first keeps sending for `election_max`. Then it pauses for twice as long: its
/// followers trust it for one `election_max` after its last message, and need another one for an
/// election. Then it sends for twice `election_max`, pauses again for as long, and so on.
fn is_in_pause_window(unanswered: Duration, election_max: Duration) -> bool {
    let Some(beyond) = unanswered.checked_sub(election_max) else { return false };
    let period = 2 * election_max;
    (beyond.as_nanos() / period.as_nanos()).is_multiple_of(2)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A leader without a majority must let its followers elect another leader. Regression: in a
    /// one-way partition, such a leader kept its followers for 12 s. Meanwhile all leases ended,
    /// and with them running calls.
    #[test]
    fn a_leader_without_a_majority_pauses_for_an_election_and_then_sends_again() {
        let election_max = Duration::from_millis(600);
        let pauses = |ms| is_in_pause_window(Duration::from_millis(ms), election_max);
        assert!(!pauses(0) && !pauses(599), "the leader may still get answers");
        assert!(pauses(600) && pauses(1_799), "the followers need twice `election_max`");
        assert!(!pauses(1_800) && !pauses(2_999), "the leader tries again for as long");
        assert!(pauses(3_000));
    }

    #[test]
    fn a_node_without_metrics_does_not_pause() {
        assert!(!QuorumMonitor::new(Duration::from_millis(600)).must_pause());
    }
}
