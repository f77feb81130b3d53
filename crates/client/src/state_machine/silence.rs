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
const PING_TIMEOUT_MS_MIN: u64 = 150;
/// While checkouts wait in a node's queue, the time between pings doubles up to this.
const PING_DELAY_MS_MAX: u64 = 1_000;
/// The round trip to a node that has not answered yet. Both steps then outlast the default timeout
/// for connecting, so a slow first handshake sends no call to another site.
const UNKNOWN_ROUND_TRIP_MS: u64 = 200;
/// The least time between two pings to a silent node.
const SILENT_PING_INTERVAL_MS: u64 = 500;

#[derive(Debug, Default)]
pub(super) struct SilenceDetector {
    /// The estimate of the round trip. `None` until the node has answered.
    round_trip_ms: Option<u64>,
    /// When each checkout RPC in flight was sent.
    checkouts: BTreeMap<RpcId, u64>,
    timer: Option<(u64, DetectorStep)>,
    ping_in_flight: Option<RpcId>,
    last_ping_ms: u64,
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

    pub(super) fn on_ping_sent(&mut self, now_ms: u64, rpc: RpcId) {
        self.ping_in_flight = Some(rpc);
        self.last_ping_ms = now_ms;
    }

    /// Records an answer to any RPC. Returns whether that was the ping.
    pub(super) fn on_answer(&mut self, now_ms: u64, rpc: RpcId, sent_ms: u64) -> bool {
        let sample_ms = now_ms.saturating_sub(sent_ms);
        let is_ping = self.ping_in_flight.take_if(|ping| *ping == rpc).is_some();
        self.round_trip_ms = Some(match self.round_trip_ms {
            Some(estimate_ms) if sample_ms < estimate_ms => estimate_ms.midpoint(sample_ms),
            _ if is_ping => sample_ms,
            // Other requests may have waited for the leader or a disk, so they raise nothing.
            estimate_ms => estimate_ms.unwrap_or(sample_ms.min(UNKNOWN_ROUND_TRIP_MS)),
        });
        self.checkouts.remove(&rpc);
        self.restart(now_ms);
        is_ping
    }

    /// Records that an RPC has failed or was aborted.
    pub(super) fn on_failure(&mut self, now_ms: u64, rpc: RpcId) {
        let is_ping = self.ping_in_flight.take_if(|ping| *ping == rpc).is_some();
        self.checkouts.remove(&rpc);
        // An overloaded node may reject a ping. That is no silence.
        if is_ping || self.checkouts.is_empty() {
            self.restart(now_ms);
        }
    }

    /// Returns the step that is due. The caller pings, unless a ping is in flight already.
    pub(super) fn take_due_step(&mut self, now_ms: u64) -> Option<DetectorStep> {
        let (_, step) = self.timer.take_if(|(due_ms, _)| *due_ms <= now_ms)?;
        if step == DetectorStep::Ping {
            // The timeout counts from now. If this process was paused, the node still gets its time.
            self.declare_silent_later(now_ms);
        }
        Some(step)
    }

    /// Makes [`DetectorStep::DeclareSilent`] due after a ping's timeout, unless the node answers.
    pub(super) fn declare_silent_later(&mut self, now_ms: u64) {
        let timeout_ms = self.step_ms().max(PING_TIMEOUT_MS_MIN);
        self.timer = Some((now_ms + timeout_ms, DetectorStep::DeclareSilent));
    }

    pub(super) fn next_wake(&self) -> Option<u64> {
        self.timer.map(|(due_ms, _)| due_ms)
    }

    pub(super) fn is_ping(&self, rpc: RpcId) -> bool {
        self.ping_in_flight == Some(rpc)
    }

    pub(super) fn has_ping_in_flight(&self) -> bool {
        self.ping_in_flight.is_some()
    }

    /// Whether to find out now if a silent node is back.
    pub(super) fn is_time_to_ping_again(&self, now_ms: u64) -> bool {
        self.ping_in_flight.is_none() && self.last_ping_ms + SILENT_PING_INTERVAL_MS <= now_ms
    }

    /// The checkout RPCs in flight at the node.
    pub(super) fn checkouts(&self) -> impl ExactSizeIterator<Item = RpcId> {
        self.checkouts.keys().copied()
    }

    pub(super) fn round_trip_ms(&self) -> Option<u64> {
        self.round_trip_ms
    }

    /// Takes the round trip of a neighbor, if this node's own is not known.
    pub(super) fn assume_round_trip(&mut self, round_trip_ms: Option<u64>) {
        self.round_trip_ms = self.round_trip_ms.or(round_trip_ms);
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
        ROUND_TRIPS_PER_STEP * self.round_trip_ms.unwrap_or(UNKNOWN_ROUND_TRIP_MS)
    }
}
