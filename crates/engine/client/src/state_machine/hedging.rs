//! Hedged checkouts (Dean and Barroso, "The Tail at Scale", 2013): no caller waits for a node that
//! has gone dark.
//!
//! When `silence.rs` declares a node silent, its whole site may be dark, so the client pings the other
//! nodes. Each checkout in flight gets one second request, with the same request id, at the first node
//! that answers. The two requests race:
//!
//! | the first to end brings | the session | the other request |
//! |---|---|---|
//! | a grant | keeps that license | is aborted after `call_ms`, or at the first renewal; its grant is checked in |
//! | a denial or a failure | waits for the other request | decides alone |
//!
//! A denial must not decide, because its cause may be that the other request holds the last unit.

use super::session::{Hedge, SessionStage};
use super::silence::{DetectorStep, PING_TIMEOUT_MS_MIN};
use super::{CheckoutKey, ClientMachine, RpcId};
use crate::router::RouteDecision;

impl ClientMachine {
    /// Performs the steps that the failure detectors have due.
    pub(super) fn detect_silence(&mut self, now_ms: u64) {
        for node in 0..self.links.len() {
            let Some(step) = self.links[node].detector.take_due_step(now_ms) else { continue };
            match step {
                // With a single node, there is nothing to do about its silence.
                _ if self.links.len() == 1 => {}
                _ if !self.router.state(node).is_answering() => self.hedge_checkouts(now_ms),
                DetectorStep::Ping => self.ping(now_ms, node),
                DetectorStep::DeclareSilent => {
                    self.router.doubt_nodes(now_ms, now_ms - PING_TIMEOUT_MS_MIN);
                    self.hedge_checkouts(now_ms);
                }
            }
        }
    }

    /// Hedges the checkouts that are overdue at nodes that don't answer.
    pub(super) fn hedge_checkouts(&mut self, now_ms: u64) {
        let silent = (0..self.links.len()).filter(|node| !self.router.state(*node).is_answering());
        let rpcs = silent.flat_map(|node| self.links[node].detector.overdue_checkouts());
        let rpcs = rpcs.filter_map(|rpc| self.in_flight.get(&rpc));
        let keys: Vec<CheckoutKey> = rpcs.flat_map(|rpc| rpc.keys.iter().copied()).collect();
        for key in keys {
            self.hedge(now_ms, key);
        }
    }

    /// Sends the second request of a session, unless it has had one.
    fn hedge(&mut self, now_ms: u64, key: CheckoutKey) {
        let Some(session) = self.sessions.get(&key) else { return };
        let SessionStage::Asking(asking) = &session.stage else { return };
        if asking.hedge == Hedge::NotSent
            && now_ms < asking.deadline_ms
            && let RouteDecision::Node(node) =
                self.router.route(now_ms, None, &session.denied_until)
            && let Some(rpc) = self.queue_checkout_attempt(now_ms, key, node)
            && let Some(asking) = self.asking_stage(key)
        {
            asking.hedge = Hedge::InFlight(rpc);
        }
    }

    /// Ends the race of a session's two requests, because `rpc` has ended. From now on, the session
    /// waits for `rpc` if that `has_won`, and otherwise for the other request. Returns the other
    /// request, or `None` if there was no race.
    pub(super) fn end_race(
        &mut self,
        key: CheckoutKey,
        rpc: RpcId,
        has_won: bool,
    ) -> Option<RpcId> {
        let session = self.sessions.get_mut(&key)?;
        let SessionStage::Asking(asking) = &mut session.stage else { return None };
        let (Some(first), Hedge::InFlight(second)) = (session.in_flight_rpc, asking.hedge) else {
            return None;
        };
        let other = if rpc == first { second } else { first };
        asking.hedge = Hedge::Ended;
        session.in_flight_rpc = Some(if has_won { rpc } else { other });
        Some(other)
    }

    /// Plans to abort the request that has lost. Its node may only be slow, so an abort now could
    /// cross its grant, and strand the units. A grant after the winner's renewal would strand them,
    /// too: see [`Self::may_be_held_license`].
    pub(super) fn abort_loser(&mut self, now_ms: u64, loser: RpcId, renewal_ms: u64) {
        self.abort_if_waiting(loser, renewal_ms.min(now_ms + self.timeouts.call_ms));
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
