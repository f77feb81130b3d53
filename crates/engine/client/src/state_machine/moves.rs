//! Failback and rebalancing: moves running checkouts to a better node. An engine (a program that
//! needs licenses) ranks the nodes, with those of its own site (data center) first. A *better* node
//! is a node of that site that ranks above the checkout's current node. Typically it is back after
//! an outage or a drain, or has just joined the site.
//!
//! To move a checkout, the client sends its renewal to the better node, which takes the checkout
//! over from the current node. Until then, the current node still has it. These rules keep the
//! license safe, and the load low:
//!
//! * The client tests a node with pings, never with a renewal.
//! * The node must have been healthy for a while ([`crate::flaps`]).
//! * Each checkout moves at a random time, long before its license would expire.
//! * If the better node denies the renewal, the client renews at the current node at once.
//!
//! For example, the engine's own node is back at 0 s, and is stable at 10 s. At the next planning,
//! say at 15 s, each checkout that is held elsewhere gets a time from 15 to 45 s. When
//! that time comes, `batch_renewal` in `sending.rs` sends its renewal to the better node.

use std::collections::BTreeSet;

use leasehold_wire::v1::Reason;

use super::ClientMachine;
use super::session::{HeldStage, SessionStage};
use crate::router::{NodeIndex, Router};

/// A planned move of a checkout to a better node.
#[derive(Debug)]
pub(super) struct PlannedMove {
    pub(super) at_ms: u64,
    /// Until this time, the client retries if the better node answers `NotReady`, because that node
    /// may still be taking the checkout over.
    deadline_ms: u64,
}

/// How often the client looks for checkouts that could move.
const PLANNING_INTERVAL_MS: u64 = 5_000;
/// An engine spreads its moves over this time, in steps of `MOVE_STEP_MS`. Each move costs both
/// nodes an entry in the cluster's Raft log, so a site's checkouts must not all move at once.
const MOVE_SPREAD_MS: u64 = 30_000;
/// Checkouts that move in the same step share a message.
const MOVE_STEP_MS: u64 = 1_000;
/// How long the better node may need to take a checkout over. A node answers a renewal within a
/// second, even if the takeover completes just after that, so the client allows time for retries.
/// This is safe, because two thirds of the license's lifetime are left when the move begins.
const MOVE_TIMEOUT_MS: u64 = 3_000;
/// After a denied move, the next attempt waits for a random time from this value to twice as long.
const MOVE_BACKOFF_MS: u64 = 60_000;

impl ClientMachine {
    /// Plans the moves of all checkouts for which a better node is stable.
    pub(super) fn plan_due_moves(&mut self, now_ms: u64) {
        if now_ms < self.next_move_planning_ms {
            return;
        }
        self.next_move_planning_ms = now_ms + PLANNING_INTERVAL_MS;
        let held_stages = self.sessions.values().filter_map(|session| session.stage.held());
        let current_nodes: BTreeSet<NodeIndex> = held_stages.map(|held| held.node).collect();
        for node in current_nodes {
            if self.router.move_target(now_ms, node).is_some() {
                self.plan_moves(now_ms, node);
            }
        }
    }

    /// Gives each checkout at `node` a random time to move, unless it has one.
    fn plan_moves(&mut self, now_ms: u64, node: NodeIndex) {
        let mut planned_keys = Vec::new();
        for (key, session) in &mut self.sessions {
            if let SessionStage::Held(held) = &mut session.stage
                && held.node == node
                && held.planned_move.is_none()
            {
                let steps = self.router.random_up_to(MOVE_SPREAD_MS / MOVE_STEP_MS);
                held.planned_move = Some(PlannedMove::at(now_ms + steps * MOVE_STEP_MS));
                planned_keys.push(*key);
            }
        }
        for key in planned_keys {
            self.reschedule(key);
        }
    }
}

impl PlannedMove {
    fn at(at_ms: u64) -> Self {
        Self { at_ms, deadline_ms: at_ms + MOVE_TIMEOUT_MS }
    }
}

impl HeldStage {
    /// Returns the node to move to, if a planned move is due. Cancels a due move if there is no
    /// stable better node any more.
    pub(super) fn due_move_target(&mut self, now_ms: u64, router: &Router) -> Option<NodeIndex> {
        if !self.is_moving(now_ms) {
            return None;
        }
        let target = router.move_target(now_ms, self.node);
        if target.is_none() {
            self.planned_move = None;
        }
        target
    }

    /// Whether a renewal that is sent at `sent_ms` is an attempt to move this checkout.
    pub(super) fn is_moving(&self, sent_ms: u64) -> bool {
        self.planned_move.as_ref().is_some_and(|planned| planned.at_ms <= sent_ms)
    }

    /// Handles a denial from the better node. If its takeover may still be in progress, the
    /// client retries at that node. Otherwise it postpones the move, and renews at the current node
    /// at once.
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
            let backoff_ms = MOVE_BACKOFF_MS + router.random_up_to(MOVE_BACKOFF_MS);
            *planned = PlannedMove::at(now_ms + backoff_ms);
            self.next_try_ms = now_ms;
        }
    }

    /// Cancels a move whose renewal failed, so that the checkout renews at its current node.
    pub(super) fn cancel_due_move(&mut self, now_ms: u64) {
        self.planned_move.take_if(|planned| planned.at_ms <= now_ms);
    }
}
