//! A variant of Raft's CheckQuorum: a leader that has lost its quorum goes quiet at intervals, so
//! that its followers can elect another leader. The Raft client asks [`QuorumMonitor::must_pause`]
//! before each AppendEntries.
//!
//! This matters in a one-way partition, where the leader can send but not receive. openraft 0.10
//! already pauses the heartbeats of such a leader, but it keeps resending entries that no node
//! acknowledges. Each resent entry resets the followers' election timers, so no election starts
//! until the connections time out. So the leader must pause its entries, too.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, alias};

use crate::types::{Peer, TypeConfig};
use crate::watchdog::{Metrics, MetricsReceiver};

type Instant = alias::InstantOf<TypeConfig>;

/// Reads two things from openraft's metrics: when a quorum last acknowledged this leader, and the
/// addresses of the peers. Clones share the state.
#[derive(Clone)]
pub(crate) struct QuorumMonitor {
    inner: Arc<QuorumMonitorInner>,
}

struct QuorumMonitorInner {
    /// Empty until `attach_metrics` is called. The metrics come from the Raft instance, which can
    /// only be built once the network exists, and the network needs this monitor.
    metrics: OnceLock<MetricsReceiver>,
    election_max: Duration,
    /// The last term that this node led, and when this node first noticed that it led.
    leader_since: Mutex<Option<(u64, Instant)>>,
}

impl QuorumMonitor {
    pub(crate) fn new(election_max: Duration) -> Self {
        let inner = QuorumMonitorInner {
            metrics: OnceLock::new(),
            election_max,
            leader_since: Mutex::new(None),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Supplies openraft's metrics.
    pub(crate) fn attach_metrics(&self, metrics: MetricsReceiver) {
        // `set` fails only on a second call, and this is called once, at the start.
        let _ = self.inner.metrics.set(metrics);
    }

    /// The upper bound of the randomized election timeout.
    pub(crate) fn election_max(&self) -> Duration {
        self.inner.election_max
    }

    /// The address and other details of `node`, from the newest membership in this node's log.
    pub(crate) fn peer(&self, node: u64) -> Option<Peer> {
        let metrics = self.inner.metrics.get()?.borrow_watched();
        metrics.membership_config.membership().get_node(&node).cloned()
    }

    /// Whether this leader must pause now, so that its followers can elect another one.
    pub(crate) fn must_pause(&self) -> bool {
        is_in_pause_window(self.time_since_quorum_ack(), self.inner.election_max)
    }

    /// The time since a quorum last acknowledged this leader. Zero on other nodes, and in a cluster
    /// with one voter.
    pub(crate) fn time_since_quorum_ack(&self) -> Duration {
        let Some(metrics) = self.inner.metrics.get() else { return Duration::ZERO };
        let metrics = metrics.borrow_watched();
        let is_single_voter = metrics.membership_config.membership().voter_ids().count() == 1;
        if !metrics.state.is_leader() || is_single_voter {
            return Duration::ZERO;
        }
        self.last_quorum_ack(&metrics).elapsed()
    }

    /// The time since `node` last acknowledged this leader. Zero on other nodes.
    pub(crate) fn time_since_ack_of(&self, node: u64) -> Duration {
        let Some(metrics) = self.inner.metrics.get() else { return Duration::ZERO };
        let metrics = metrics.borrow_watched();
        let Some(acks) = &metrics.heartbeat else { return Duration::ZERO };
        let acked = acks.get(&node).copied().flatten().map(|acked| acked.into_inner());
        acked.unwrap_or_else(|| self.leader_since(&metrics)).elapsed()
    }

    /// Returns the send time of the newest message that a quorum has acknowledged. Before the first
    /// acknowledgment, returns the time when this node began to lead.
    fn last_quorum_ack(&self, metrics: &Metrics) -> Instant {
        let acked = metrics.last_quorum_acked.map(|acked| acked.into_inner());
        acked.unwrap_or_else(|| self.leader_since(metrics))
    }

    fn leader_since(&self, metrics: &Metrics) -> Instant {
        let mut leader_since =
            self.inner.leader_since.lock().unwrap_or_else(PoisonError::into_inner);
        match *leader_since {
            Some((term, since)) if term == metrics.current_term => since,
            _ => leader_since.insert((metrics.current_term, Instant::now())).1,
        }
    }
}

/// Whether a leader must pause if its last acknowledgment from a quorum is `since_quorum_ack` old.
///
/// The leader first keeps sending for `election_max`. Then it pauses for twice as long: its
/// followers reject other candidates for one `election_max` after its last message, and need
/// another one for an election. From then on it alternates. With an `election_max` of 1 s, it sends
/// until 1 s, pauses until 3 s, sends until 5 s, pauses until 7 s, and so on.
fn is_in_pause_window(since_quorum_ack: Duration, election_max: Duration) -> bool {
    let Some(since_first_pause) = since_quorum_ack.checked_sub(election_max) else { return false };
    let window = 2 * election_max;
    let window_index = since_first_pause.as_nanos() / window.as_nanos();
    window_index.is_multiple_of(2)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A leader without a quorum must let its followers elect another leader. Regression: in a
    /// one-way partition, such a leader kept its followers for 12 s. Meanwhile all leases ended,
    /// and with them running calls.
    #[test]
    fn a_leader_without_a_quorum_pauses_for_an_election_and_then_sends_again() {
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
