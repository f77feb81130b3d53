//! Tracks whether a peer answers this node's messages. The operator gets metrics, a log line when
//! the peer stops answering, and another one when it answers again.
//!
//! A leader sends to every peer several times a second. Other nodes only send vote requests, so
//! what they know about a peer may be old.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use leasehold_core::id::NodeId;
use metrics::{Counter, Gauge, Histogram};

use crate::types::Peer;

/// Records whether one peer answers, for all tasks that send to this peer. Clones share the record.
#[derive(Clone)]
pub(crate) struct PeerHealthTracker {
    inner: Arc<PeerHealthInner>,
}

struct PeerHealthInner {
    node: NodeId,
    peer: Peer,
    election_max: Duration,
    state: Mutex<PeerReachability>,
    reversions: LogReversionDetector,
    metrics: PeerMetrics,
}

/// Whether the peer answers, and if not, since when.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PeerReachability {
    /// The peer has answered the last message, or no message was sent yet.
    Reachable,
    /// The peer has answered no message that was sent at `since` or later. The newest of these
    /// messages was sent at `last`. Perhaps only one message was lost, so nothing is reported yet.
    Suspect { since: Instant, last_sent: Instant },
    /// The peer has not answered since `since`, and the operator has a log line about that.
    Unreachable { since: Instant },
}

struct PeerMetrics {
    active: Gauge,
    round_trip: Histogram,
    sent_bytes: Counter,
    failures: Counter,
    heartbeat_failures: Counter,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RaftRpcKind {
    /// An append without entries. It shows the round trip time of the network, because the peer's
    /// Raft core adds little.
    Heartbeat,
    Other,
}

/// A message that waits for an answer. If it is dropped before the answer, it counts as unanswered.
pub(crate) struct InFlightRpcGuard {
    health: PeerHealthTracker,
    kind: RaftRpcKind,
    started_at: Instant,
    has_response: bool,
}

/// A silent peer is reported after this many times `election_max`, which is as long as an election
/// takes. A lost message or a second of high load is not worth a report.
const REPORT_AFTER_ELECTION_TIMEOUTS: u32 = 2;
/// If nothing was sent to the peer for this many times `election_max`, its earlier silence doesn't
/// count any more. The time is longer than the pauses of a leader without a majority
/// (`majority.rs`), so these pauses don't end a silence.
const RESET_AFTER_ELECTION_TIMEOUTS: u32 = 6;

impl PeerHealthTracker {
    pub(crate) fn new(node: NodeId, peer: Peer, election_max: Duration) -> Self {
        let metrics = PeerMetrics::for_node(node);
        let state = Mutex::new(PeerReachability::Reachable);
        let reversions = LogReversionDetector::default();
        let inner = PeerHealthInner { node, peer, election_max, state, reversions, metrics };
        Self { inner: Arc::new(inner) }
    }

    pub(super) fn reversions(&self) -> &LogReversionDetector {
        &self.inner.reversions
    }

    pub(crate) fn peer(&self) -> &Peer {
        &self.inner.peer
    }

    pub(crate) fn start_rpc(&self, kind: RaftRpcKind, payload_bytes: usize) -> InFlightRpcGuard {
        self.inner.metrics.sent_bytes.increment(payload_bytes as u64);
        InFlightRpcGuard {
            health: self.clone(),
            kind,
            started_at: Instant::now(),
            has_response: false,
        }
    }

    /// Clears a peer that was removed from the cluster, so that it isn't reported as silent.
    pub(crate) fn reset(&self) {
        let mut state = self.state();
        *state = PeerReachability::Reachable;
        self.inner.metrics.active.set(1.0);
    }

    fn state(&self) -> MutexGuard<'_, PeerReachability> {
        self.inner.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn on_response(&self, kind: RaftRpcKind, began: Instant) {
        let PeerHealthInner { node, peer: Peer { name, site, .. }, metrics, .. } = &*self.inner;
        if kind == RaftRpcKind::Heartbeat {
            metrics.round_trip.record(began.elapsed());
        }
        // The gauge is set while the state is locked, so that the two always match.
        let mut state = self.state();
        let before = std::mem::replace(&mut *state, PeerReachability::Reachable);
        if let PeerReachability::Unreachable { since } = before {
            metrics.active.set(1.0);
            drop(state);
            let away_ms = since.elapsed().as_millis();
            tracing::info!(%node, %name, %site, away_ms, "a node answers again");
        }
    }

    fn on_no_response(&self, kind: RaftRpcKind, began: Instant) {
        let PeerHealthInner { node, peer, election_max, metrics, .. } = &*self.inner;
        metrics.failures.increment(1);
        if kind == RaftRpcKind::Heartbeat {
            metrics.heartbeat_failures.increment(1);
        }
        let mut state = self.state();
        match *state {
            // Nothing was sent for a long time, so the earlier silence doesn't count any more.
            PeerReachability::Suspect { last_sent: last, .. }
                if began.duration_since(last) > RESET_AFTER_ELECTION_TIMEOUTS * *election_max =>
            {
                *state = PeerReachability::Suspect { since: began, last_sent: began };
            }
            PeerReachability::Suspect { since, .. }
                if since.elapsed() >= REPORT_AFTER_ELECTION_TIMEOUTS * *election_max =>
            {
                *state = PeerReachability::Unreachable { since };
                metrics.active.set(0.0);
                drop(state);
                tracing::warn!(
                    %node, name = %peer.name, site = %peer.site, address = peer.address,
                    "a node does not answer: check that it runs, and that this node can reach it"
                );
            }
            PeerReachability::Reachable => {
                *state = PeerReachability::Suspect { since: began, last_sent: began }
            }
            PeerReachability::Suspect { since, .. } => {
                *state = PeerReachability::Suspect { since, last_sent: began }
            }
            PeerReachability::Unreachable { .. } => {}
        }
    }
}

impl InFlightRpcGuard {
    /// Records that the peer has answered. A refusal counts as an answer.
    pub(crate) fn record_response(mut self) {
        self.has_response = true;
        self.health.on_response(self.kind, self.started_at);
    }
}

impl Drop for InFlightRpcGuard {
    fn drop(&mut self) {
        if !self.has_response {
            self.health.on_no_response(self.kind, self.started_at);
        }
    }
}

impl PeerMetrics {
    fn for_node(node: NodeId) -> Self {
        let to = || node.to_string();
        let metrics = Self {
            active: metrics::gauge!("leasehold_network_active_peers", "to" => to()),
            round_trip: metrics::histogram!(
                "leasehold_network_peer_round_trip_time_seconds", "to" => to()
            ),
            sent_bytes: metrics::counter!(
                "leasehold_network_peer_sent_bytes_total", "to" => to()
            ),
            failures: metrics::counter!(
                "leasehold_network_peer_sent_failures_total", "to" => to()
            ),
            heartbeat_failures: metrics::counter!(
                "leasehold_server_heartbeat_send_failures_total", "to" => to()
            ),
        };
        metrics.active.set(1.0);
        metrics
    }
}

/// Detects that a peer's log became shorter, because its disk was set back to an earlier state.
/// Such a peer refuses heartbeats, because its log lacks the entry that they name.
///
/// When openraft 0.10.0-alpha.37 gets such a refusal, it resets its record of the peer's log. But
/// an answer that the peer sent before its log became shorter may still arrive. openraft would take
/// this answer for the peer's current state, and could count a majority that doesn't exist. So
/// there are two steps:
///
/// * openraft doesn't get the first refusal. From then on, answers to entries that were sent before
///   it are discarded.
/// * openraft gets the second refusal, and resets its record.
#[derive(Debug, Default)]
pub(super) struct LogReversionDetector {
    /// The number of refused heartbeats.
    rejected_heartbeats: AtomicU64,
    /// Whether the peer refused the newest heartbeat.
    is_last_rejected: AtomicBool,
}

impl LogReversionDetector {
    /// The number of refused heartbeats. If it has changed since an append was created, the answer
    /// to this append is discarded.
    pub(super) fn rejection_count(&self) -> u64 {
        self.rejected_heartbeats.load(Ordering::SeqCst)
    }

    /// Records the answer to a heartbeat. Returns `true` for the first refusal after a success,
    /// which the caller must hide from openraft.
    pub(super) fn record_heartbeat(&self, is_refused: bool) -> bool {
        if is_refused {
            self.rejected_heartbeats.fetch_add(1, Ordering::SeqCst);
        }
        !self.is_last_rejected.swap(is_refused, Ordering::SeqCst) && is_refused
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELECTION_MAX: Duration = Duration::from_secs(1);
    const REPORT_DELAY: Duration = Duration::from_secs(2);

    fn contact() -> PeerHealthTracker {
        let peer = Peer { name: "west-1".parse().unwrap(), ..Peer::default() };
        PeerHealthTracker::new(NodeId(2), peer, ELECTION_MAX)
    }

    fn state(contact: &PeerHealthTracker) -> PeerReachability {
        *contact.state()
    }

    #[test]
    fn a_peer_is_reported_after_a_long_silence_and_cleared_by_an_answer() {
        let contact = contact();
        let since = Instant::now().checked_sub(REPORT_DELAY).unwrap();
        contact.on_no_response(RaftRpcKind::Heartbeat, since);
        assert_eq!(
            state(&contact),
            PeerReachability::Suspect { since, last_sent: since },
            "not reported yet"
        );
        contact.on_no_response(RaftRpcKind::Heartbeat, since + REPORT_DELAY);
        assert_eq!(state(&contact), PeerReachability::Unreachable { since });
        contact.on_no_response(RaftRpcKind::Heartbeat, Instant::now());
        assert_eq!(state(&contact), PeerReachability::Unreachable { since }, "reported only once");
        contact.start_rpc(RaftRpcKind::Other, 1).record_response();
        assert_eq!(state(&contact), PeerReachability::Reachable);
    }

    #[test]
    fn an_old_unanswered_message_does_not_count_as_silence() {
        let contact = contact();
        let long_ago = Instant::now()
            .checked_sub(RESET_AFTER_ELECTION_TIMEOUTS * ELECTION_MAX + REPORT_DELAY)
            .unwrap();
        contact.on_no_response(RaftRpcKind::Heartbeat, long_ago);
        let now = Instant::now();
        contact.on_no_response(RaftRpcKind::Heartbeat, now);
        assert_eq!(state(&contact), PeerReachability::Suspect { since: now, last_sent: now });
    }

    /// A leader without a majority pauses between its messages. Regression: after each pause, the
    /// earlier silence was forgotten, so the log never named the nodes that the leader could not
    /// reach.
    #[test]
    fn a_leader_without_a_majority_reports_silent_peers() {
        let contact = contact();
        // Longer than the pauses of such a leader, and shorter than `RESET_AFTER_ELECTION_TIMEOUTS`.
        let since = Instant::now().checked_sub(Duration::from_millis(4_100)).unwrap();
        contact.on_no_response(RaftRpcKind::Heartbeat, since);
        contact.on_no_response(RaftRpcKind::Heartbeat, Instant::now());
        assert_eq!(state(&contact), PeerReachability::Unreachable { since });
    }

    #[test]
    fn a_silent_peer_is_cleared_when_it_is_removed() {
        let contact = contact();
        let since = Instant::now().checked_sub(REPORT_DELAY).unwrap();
        contact.on_no_response(RaftRpcKind::Heartbeat, since);
        contact.on_no_response(RaftRpcKind::Heartbeat, since + REPORT_DELAY);
        assert!(matches!(state(&contact), PeerReachability::Unreachable { .. }));
        contact.reset();
        assert_eq!(state(&contact), PeerReachability::Reachable);
    }

    #[test]
    fn a_message_that_is_dropped_before_its_answer_counts_as_unanswered() {
        let contact = contact();
        drop(contact.start_rpc(RaftRpcKind::Heartbeat, 1));
        assert!(matches!(state(&contact), PeerReachability::Suspect { .. }));
    }

    #[test]
    fn the_first_refused_heartbeat_is_hidden_and_makes_earlier_answers_invalid() {
        let reversions = LogReversionDetector::default();
        for _ in 0..2 {
            let sent = reversions.rejection_count();
            assert!(!reversions.record_heartbeat(false));
            assert_eq!(sent, reversions.rejection_count());
            assert!(reversions.record_heartbeat(true));
            assert_ne!(sent, reversions.rejection_count());
            assert!(!reversions.record_heartbeat(true));
        }
    }
}
