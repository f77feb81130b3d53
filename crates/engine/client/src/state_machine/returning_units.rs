//! A new checkout may overtake the units that this client has just given back. If all other units are
//! in use, the next caller of the same phone line would be denied for those milliseconds. So the client
//! repeats such a checkout.
//!
//! * A check-in at the client's first node frees its units where the next checkout goes. But they are
//!   two requests, which may arrive in either order. Another caller may take the units, whose own are on a detour.
//! * At any other node, and after a move or a failure, the units take a detour through the leader.
//! * When a node stops, its units are frozen for a moment.
//!
//! A checkout of other features can't need those units, so it is sent ahead of the check-in.

use super::session::{AskingStage, EndingStage};
use super::{CheckoutKey, CheckoutTerms, ClientMachine, OutgoingRpc, RpcItems};
use crate::error::Denial;

/// How long units may still be on their way after a check-in's attempt. That covers two commits
/// between distant sites, and the pause between two recalls.
const DETOUR_MS: u64 = 750;

/// The pause between attempts during a detour. After a recall in vain, the leader waits as long.
const DETOUR_PAUSE_MS: u64 = 250;

/// The pause in which an overtaken check-in reaches a busy node.
const OVERTAKING_PAUSE_MS: u64 = 50;

#[derive(Debug, Default)]
pub(super) struct ReturningUnits {
    /// The newest call that has ended. Its session lasts until it is checked in.
    pub(super) last_ended: Option<CheckoutKey>,
    /// Until when units may be on a detour.
    detour_until_ms: u64,
}

impl ClientMachine {
    /// Whether the newest call that has ended is not checked in yet, and has one of these features.
    pub(super) fn may_overtake_checkin(&self, terms: &CheckoutTerms) -> bool {
        let ended = self.returning_units.last_ended.and_then(|key| self.sessions.get(&key));
        ended.is_some_and(|ended| ended.terms.shares_feature_with(terms))
    }

    /// If a lone checkout would wait behind a lone check-in whose units it can't need, takes its request.
    /// In larger batches, the order makes little difference.
    pub fn take_call_to_send_ahead(&mut self) -> Option<OutgoingRpc> {
        let [checkin, checkout] = &self.outgoing_rpcs[..] else { return None };
        let (RpcItems::Checkin(_), RpcItems::Checkout(_)) = (&checkin.items, &checkout.items)
        else {
            return None;
        };
        let only_key = |rpc: &OutgoingRpc| match self.in_flight.get(&rpc.id)?.keys[..] {
            [key] => Some(key),
            _ => None,
        };
        let (ended, new) = (only_key(checkin)?, only_key(checkout)?);
        if self.sessions.get(&ended)?.terms.shares_feature_with(&self.sessions.get(&new)?.terms) {
            return None;
        }
        // A node's limit for the units of one client covers all features.
        self.asking_stage(new)?.may_overtake_checkin = true;
        self.outgoing_rpcs.pop()
    }
}

impl CheckoutTerms {
    fn shares_feature_with(&self, other: &Self) -> bool {
        self.lines.iter().any(|line| other.lines.iter().any(|other| other.feature == line.feature))
    }
}

impl ReturningUnits {
    /// Call this when an attempt of a check-in is due, and when it is accepted.
    pub(super) fn observe(&mut self, now_ms: u64, ending: &EndingStage) {
        if ending.takes_detour {
            self.expect_detour(now_ms);
        }
    }

    /// Call this when a call ends in the middle of a move, because its check-in has to wait.
    pub(super) fn expect_detour(&mut self, now_ms: u64) {
        self.detour_until_ms = now_ms + DETOUR_MS;
    }

    /// When to repeat a checkout that has found no free unit. That delays a denial by a second at most.
    pub(super) fn next_attempt_ms(
        &self,
        now_ms: u64,
        asking: &mut AskingStage,
        denial: &Denial,
    ) -> Option<u64> {
        let first_denied_ms = *asking.first_shortage_ms.get_or_insert(now_ms);
        let may_have_overtaken = std::mem::take(&mut asking.may_overtake_checkin);
        asking.expects_detour |=
            denial.is_shortage() && (may_have_overtaken || denial.units_frozen > 0);
        let is_detour = now_ms < self.detour_until_ms;
        if may_have_overtaken && !is_detour {
            return Some(now_ms + OVERTAKING_PAUSE_MS);
        }
        let is_waiting =
            (is_detour || asking.expects_detour) && now_ms < first_denied_ms + DETOUR_MS;
        is_waiting.then_some(now_ms + DETOUR_PAUSE_MS)
    }
}
