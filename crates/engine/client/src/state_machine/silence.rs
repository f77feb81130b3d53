//! A failure detector for one node. It notices within a few round trips that the node has gone
//! dark, long before a request times out. `hedging.rs` acts on its verdict.
//!
//! The detector runs only while checkouts are in flight at the node, because only these make a
//! caller wait. Any answer of the node proves that it lives.
//!
//! ```text
//!  checkout sent      no answer yet: ping        no answer to either: silent
//!       ├──────────────────────┼──────────────────────────────┤
//!        3 round trips, ≥ 50 ms     3 round trips, ≥ 150 ms
//! ```
//!
//! A node that is slow with a checkout still answers the ping, so it is not silent. If the link
//! is long, or the node is slow with pings too, the estimate of the round trip rises at once. So a
//! wrong verdict does not repeat itself.

use std::collections::BTreeMap;

use super::RpcId;

/// How many round trips each of the two steps lasts. Together they cover a new connection: TCP, TLS
/// and the request.
const ROUND_TRIPS_PER_STEP: u64 = 3;
/// The shortest steps. They allow for the scheduling delays of a busy machine.
const PING_DELAY_MS_MIN: u64 = 50;
pub(super) const PING_TIMEOUT_MS_MIN: u64 = 150;
/// While checkouts wait in a node's queue, the time between pings doubles up to this.
const PING_DELAY_MS_MAX: u64 = 1_000;

#[derive(Debug, Default)]
pub(super) struct SilenceDetector {
    /// The estimate of the round trip. 0 until the node has answered a ping.
    round_trip_ms: u64,
    /// When each checkout RPC in flight was sent.
    checkouts: BTreeMap<RpcId, u64>,
    timer: Option<(u64, DetectorStep)>,
    /// The checkouts up to this one were in flight at the verdict, and no answer has come since.
    overdue_until: RpcId,
}

/// What is due when the detector's timer fires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DetectorStep {
    Ping,
    DeclareSilent,
}

impl SilenceDetector {
    pub(super) fn on_checkout_sent(&mut self, now_ms: u64, rpc: RpcId) {
        self.checkouts.insert(rpc, now_ms);
        let ping_at_ms = now_ms + self.ping_delay_ms();
        match self.timer {
            Some((_, DetectorStep::DeclareSilent)) => {}
            Some((due_ms, DetectorStep::Ping)) if due_ms <= ping_at_ms => {}
            Some(_) | None => self.timer = Some((ping_at_ms, DetectorStep::Ping)),
        }
    }

    /// Records an answer to any RPC.
    pub(super) fn on_answer(&mut self, now_ms: u64, rpc: RpcId, sent_ms: u64, is_ping: bool) {
        let sample_ms = now_ms.saturating_sub(sent_ms);
        if sample_ms < self.round_trip_ms {
            self.round_trip_ms = self.round_trip_ms.midpoint(sample_ms);
        } else if is_ping {
            // Other requests may have waited for the leader or a disk, so they raise nothing.
            self.round_trip_ms = sample_ms;
        }
        self.checkouts.remove(&rpc);
        self.overdue_until = 0;
        self.restart(now_ms);
    }

    /// Records that an RPC has failed or was aborted.
    pub(super) fn on_failure(&mut self, rpc: RpcId) {
        self.checkouts.remove(&rpc);
        if self.checkouts.is_empty() {
            self.timer = None;
        }
    }

    /// Returns the step that is due. The caller pings, unless a ping is in flight already.
    pub(super) fn take_due_step(&mut self, now_ms: u64) -> Option<DetectorStep> {
        let (_, step) = self.timer.take_if(|(due_ms, _)| *due_ms <= now_ms)?;
        if step == DetectorStep::DeclareSilent {
            self.overdue_until = self.checkouts.last_key_value().map_or(0, |(rpc, _)| *rpc);
        }
        // The timeout counts from now. If this process was paused, the node still gets its time. The
        // verdict is repeated, because a checkout may find no other node at first.
        let timeout_ms = self.step_ms().max(PING_TIMEOUT_MS_MIN);
        self.timer = Some((now_ms + timeout_ms, DetectorStep::DeclareSilent));
        Some(step)
    }

    pub(super) fn next_wake(&self) -> Option<u64> {
        self.timer.map(|(due_ms, _)| due_ms)
    }

    /// The checkout RPCs in flight at the node.
    pub(super) fn checkouts(&self) -> impl ExactSizeIterator<Item = RpcId> {
        self.checkouts.keys().copied()
    }

    pub(super) fn overdue_checkouts(&self) -> impl Iterator<Item = RpcId> {
        self.checkouts.range(..=self.overdue_until).map(|(rpc, _)| *rpc)
    }

    /// Begins a new wait for the remaining checkouts. It lasts as long as the newest of them has
    /// waited already, so a checkout in the node's queue causes few pings.
    fn restart(&mut self, now_ms: u64) {
        self.timer = self.checkouts.last_key_value().map(|(_, sent_ms)| {
            let waited_ms = now_ms.saturating_sub(*sent_ms).min(PING_DELAY_MS_MAX);
            (now_ms + waited_ms.max(self.ping_delay_ms()), DetectorStep::Ping)
        });
    }

    fn ping_delay_ms(&self) -> u64 {
        self.step_ms().max(PING_DELAY_MS_MIN)
    }

    fn step_ms(&self) -> u64 {
        ROUND_TRIPS_PER_STEP * self.round_trip_ms
    }
}
