//! Moves running calls to a better node: back to a node of the engine's own site after an outage or
//! a drain, or to a node that joined the site.
//!
//! A call moves when its receipt is renewed at the better node, which gets the checkout from the
//! present one. Until that is done, the present node still has the checkout. These rules keep the
//! call safe, and the load low:
//!
//! * Health checks find out whether a node serves. No renewal is sent to a node just to see that.
//! * The node must have served for a while ([`crate::health`]).
//! * Each call moves at a random time, long before its license would expire.
//! * If the better node denies the renewal, the call renews at its present node at once.

use std::collections::BTreeSet;

use leasehold_proto::v1::Reason;

use super::session::{HeldStage, SessionStage};
use super::{ClientMachine, RpcItems};
use crate::router::{NodeIndex, Router};

/// A planned move of a call to a better node.
#[derive(Debug)]
pub(super) struct PlannedMove {
    pub(super) at_ms: u64,
    /// Until when the better node may answer that the checkout has not arrived yet.
    deadline_ms: u64,
}

/// How often the client checks the health of better nodes, while calls run elsewhere. Ten thousand
/// engines that wait for a node then send it 2,000 checks per second.
const HEALTH_CHECK_INTERVAL_MS: u64 = 5_000;
/// The calls of an engine move within this time, in steps of `MOVE_STEP_MS`. Each move costs both nodes
/// an entry in the ledger, so all calls of a site must not move at once.
const MOVE_SPREAD_MS: u64 = 30_000;
/// Calls that move in the same step share a message.
const MOVE_STEP_MS: u64 = 1_000;
/// How long a checkout may take to arrive at the better node. A node answers after a second at the
/// latest, and the checkout may arrive just after that. Two thirds of the license's lifetime are
/// left when the move begins.
const MOVE_TIMEOUT_MS: u64 = 3_000;
/// A call that could not move stays at its node for this long, and for up to twice as long.
const MOVE_BACKOFF_MS: u64 = 60_000;

impl ClientMachine {
    /// Checks the health of nodes that are better than those where calls run, and plans the moves
    /// to such a node.
    pub(super) fn check_better_nodes(&mut self, now_ms: u64) {
        if now_ms < self.next_health_check_ms {
            return;
        }
        self.next_health_check_ms = now_ms + HEALTH_CHECK_INTERVAL_MS;
        let held = self.sessions.values().filter_map(|session| session.stage.held());
        let current: BTreeSet<NodeIndex> = held.map(|held| held.node).collect();
        let better = current.iter().flat_map(|node| self.router.better_than(*node));
        let checked: BTreeSet<NodeIndex> = better.chain(self.router.untried().to_vec()).collect();
        let deadline_ms = self.timeouts.call_ms.min(HEALTH_CHECK_INTERVAL_MS);
        for node in checked {
            self.send(now_ms, node, deadline_ms, Vec::new(), RpcItems::Health);
        }
        for node in current {
            if self.router.move_target(now_ms, node).is_some() {
                self.plan_moves(now_ms, node);
            }
        }
    }

    /// Gives each call at `node` a time to move, unless it has one.
    fn plan_moves(&mut self, now_ms: u64, node: NodeIndex) {
        let mut planned = Vec::new();
        for (key, session) in &mut self.sessions {
            if let SessionStage::Held(held) = &mut session.stage
                && held.node == node
                && held.planned_move.is_none()
            {
                let steps = self.router.random_up_to(MOVE_SPREAD_MS / MOVE_STEP_MS);
                held.planned_move = Some(PlannedMove::at(now_ms + steps * MOVE_STEP_MS));
                planned.push(*key);
            }
        }
        planned.into_iter().for_each(|key| self.reschedule(key));
    }
}

impl PlannedMove {
    fn at(at_ms: u64) -> Self {
        Self { at_ms, deadline_ms: at_ms + MOVE_TIMEOUT_MS }
    }
}

impl HeldStage {
    /// The node to which this call has to move now, if any.
    pub(super) fn due_move_target(&mut self, now_ms: u64, router: &Router) -> Option<NodeIndex> {
        self.planned_move.as_ref().filter(|planned| planned.at_ms <= now_ms)?;
        let home = router.move_target(now_ms, self.node);
        if home.is_none() {
            self.planned_move = None;
        }
        home
    }

    /// Whether the renewal that was sent at `sent_ms` was to move this call.
    pub(super) fn is_moving(&self, sent_ms: u64) -> bool {
        self.planned_move.as_ref().is_some_and(|planned| planned.at_ms <= sent_ms)
    }

    /// Handles the denial of a better node. If the checkout may still be on its way there, the call
    /// asks that node again. Otherwise it renews at its present node at once.
    pub(super) fn on_move_denied(
        &mut self,
        now_ms: u64,
        reason: Reason,
        retry_ms: u64,
        router: &mut Router,
    ) {
        let Some(planned) = &mut self.planned_move else { return };
        if reason == Reason::NotReady && now_ms + retry_ms <= planned.deadline_ms {
            planned.at_ms = now_ms + retry_ms;
            self.next_try_ms = planned.at_ms;
        } else {
            *planned =
                PlannedMove::at(now_ms + MOVE_BACKOFF_MS + router.random_up_to(MOVE_BACKOFF_MS));
            self.next_try_ms = now_ms;
        }
    }

    /// Drops a move whose renewal failed, so that the call renews at its present node.
    pub(super) fn cancel_due_move(&mut self, now_ms: u64) {
        self.planned_move.take_if(|planned| planned.at_ms <= now_ms);
    }
}
