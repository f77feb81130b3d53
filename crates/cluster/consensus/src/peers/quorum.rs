//! A leader's view of its quorum: how long ago a quorum, or one peer, last acknowledged it.
//! `Consensus` uses these times to report a lost quorum and silent members.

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

    /// Notes that this node sends as the leader. The silence of a peer that never responds counts
    /// from the first such message of the term.
    pub(crate) fn note_append(&self) {
        let Some(metrics) = self.inner.metrics.get() else { return };
        let metrics = metrics.borrow_watched();
        if metrics.state.is_leader() {
            self.leader_since(&metrics);
        }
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
