//! Hedged checkouts (Dean and Barroso, "The Tail at Scale", 2013): no caller waits for a node that
//! has gone dark.
//!
//! When `silence.rs` declares a node silent, each checkout in flight there gets one second request
//! at another node, with the same request id. New checkouts avoid the silent node until it answers
//! a ping. The two requests race:
//!
//! | the first to end brings | the session | the other request |
//! |---|---|---|
//! | a grant | keeps that license | is aborted if it waits in a queue; its grant is checked in |
//! | a denial or a failure | waits for the other request | decides alone |
//!
//! A denial must not decide, because its cause may be that the other request holds the last unit.

use super::session::{Hedge, SessionStage};
use super::silence::DetectorStep;
use super::{CheckoutKey, ClientMachine, RpcId, RpcItems};
use crate::router::NodeIndex;

impl ClientMachine {
    /// Performs the steps that the failure detectors have due.
    pub(super) fn detect_silence(&mut self, now_ms: u64) {
        for node in 0..self.links.len() {
            let detector = &mut self.links[node].detector;
            match detector.take_due_step(now_ms) {
                // With a single node, there is nothing to do about its silence.
                Some(_) if self.links.len() == 1 => {}
                Some(DetectorStep::Ping) => self.ping(now_ms, node),
                Some(DetectorStep::DeclareSilent) => self.on_silence(now_ms, node),
                None => {}
            }
        }
    }

    /// Pings the nodes that are silent, so that they get requests again when they are back. This
    /// runs only before other requests, so an idle client sends no pings.
    pub(super) fn ping_silent_nodes(&mut self, now_ms: u64) {
        for node in 0..self.links.len() {
            if self.router.is_silent(node)
                && self.links[node].detector.is_time_to_ping_again(now_ms)
            {
                self.ping(now_ms, node);
            }
        }
    }

    fn ping(&mut self, now_ms: u64, node: NodeIndex) {
        if !self.links[node].detector.has_ping_in_flight() {
            let rpc = self.queue_rpc(now_ms, node, self.timeouts.call_ms, RpcItems::Health);
            self.links[node].detector.on_ping_sent(now_ms, rpc);
        }
    }

    fn on_silence(&mut self, now_ms: u64, node: NodeIndex) {
        self.router.set_silent(node);
        // If the whole site is dark, the next checkout goes to a neighbor that this client may never
        // have used. It must not wait for that node as if it were far away.
        let round_trip_ms = self.links[node].detector.round_trip_ms();
        for neighbor in self.router.neighbors_of(node) {
            self.links[neighbor].detector.assume_round_trip(round_trip_ms);
        }
        let rpcs = self.links[node].detector.checkouts().filter_map(|rpc| self.in_flight.get(&rpc));
        let keys: Vec<CheckoutKey> = rpcs.flat_map(|rpc| rpc.keys.iter().copied()).collect();
        let mut lacks_target = false;
        for key in keys {
            lacks_target |= !self.hedge(now_ms, key, node);
        }
        if lacks_target {
            self.links[node].detector.declare_silent_later(now_ms);
        }
    }

    /// Sends the second request of a session whose first one is at the `silent` node, unless it has
    /// had one. Returns `false` if no other node is available for it now.
    fn hedge(&mut self, now_ms: u64, key: CheckoutKey, silent: NodeIndex) -> bool {
        let Some(session) = self.sessions.get(&key) else { return true };
        let SessionStage::Asking(asking) = &session.stage else { return true };
        if asking.hedge != Hedge::NotSent || asking.deadline_ms <= now_ms {
            return true;
        }
        let Some(node) = self.router.route_hedge(now_ms, silent, &session.denied_until) else {
            return false;
        };
        if let Some(rpc) = self.queue_checkout_attempt(now_ms, key, node)
            && let Some(asking) = self.asking_stage(key)
        {
            asking.hedge = Hedge::InFlight(rpc);
        }
        true
    }

    /// Ends the race of a session's two requests, because `rpc` has ended. From now on, the session
    /// waits for `rpc` if that `has_won`, and otherwise for the other request. Returns `false` if
    /// there was no race.
    pub(super) fn end_race(&mut self, key: CheckoutKey, rpc: RpcId, has_won: bool) -> bool {
        let Some(session) = self.sessions.get_mut(&key) else { return false };
        let SessionStage::Asking(asking) = &mut session.stage else { return false };
        let (Some(first), Hedge::InFlight(second)) = (session.in_flight_rpc, asking.hedge) else {
            return false;
        };
        let other = if rpc == first { second } else { first };
        asking.hedge = Hedge::Ended;
        session.in_flight_rpc = Some(if has_won { rpc } else { other });
        if has_won {
            self.abort_if_waiting(other);
        }
        true
    }

    /// Whether a grant that nobody waits for may be the very license that the session holds. That
    /// happens if two addresses lead to one node, which then answers both requests with the same
    /// checkout. To check it in would free the units of a running call.
    pub(super) fn may_be_held_license(&self, key: CheckoutKey, receipt: &[u8]) -> bool {
        let held = self.sessions.get(&key).and_then(|session| session.stage.held());
        // A renewal can change the receipt, so only receipts from before it can be compared.
        held.is_some_and(|held| held.has_sent_renewal || held.receipt == receipt)
    }
}
