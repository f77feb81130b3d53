//! Chooses the node that leads after this one.

use std::cmp::Reverse;
use std::sync::atomic::Ordering;

use futures::future::join_all;
use leasehold_core::id::NodeId;

use super::Membership;

/// How many successors are tried. The first one may die at the moment when it is chosen.
const MAX_TRANSFER_ATTEMPTS: u8 = 2;

impl Membership {
    /// Marks this node as being stopped, so that no leader hands over leadership to it.
    pub fn mark_stopping(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// If this node leads, makes another voter the leader, so that no node has to
    /// wait for an election.
    pub async fn transfer_leadership(&self) {
        for _ in 0..MAX_TRANSFER_ATTEMPTS {
            if !self.consensus.leadership().borrow().is_leader {
                return;
            }
            let voters = self.consensus.status().voters;
            if voters.len() < 2 {
                return;
            }
            let Some(successor) = self.choose_successor(|_| true).await else {
                tracing::warn!(
                    "no other voter can take over leadership: the cluster has to elect a leader"
                );
                return;
            };
            tracing::info!(%successor, "this node hands over leadership");
            // `false`: no other node has taken over the leadership. Then the next attempt follows.
            if !matches!(self.consensus.transfer_leader(successor).await, Ok(false)) {
                return;
            }
        }
    }

    /// Chooses one of the voters that `may_lead`, answer and are not being stopped. A voter whose ledger
    /// differs from most others is chosen only if there is no other. Next, a voter with a live
    /// lease is preferred, then one that has not failed to reach the vendor, and then the one that
    /// has most of the log. Equal voters take turns, in the order of their ids.
    pub(super) async fn choose_successor(
        &self,
        may_lead: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let status = self.consensus.status();
        let others = status.voters.keys().copied();
        let others = others.filter(|voter| *voter != self.node && may_lead(*voter));
        let asked =
            others.map(async |voter| (voter, self.context.peers.is_not_stopping(voter).await));
        let candidates = join_all(asked).await.into_iter();
        let candidates =
            candidates.filter(|(_, is_not_stopping)| matches!(is_not_stopping, Ok(true)));
        // A node with an older version does not report that it is being stopped. But it has given
        // up its lease, so a live lease shows that a node is not stopping.
        let (odd, live, failed) = self.consensus.read(|replica| {
            let live = replica.ledger.leases().filter(|(_, lease)| lease.live);
            let live: Vec<NodeId> = live.map(|(node, _)| node).collect();
            let has_failed = |node: &NodeId| replica.ledger.last_report_failure_ms(*node).is_some();
            let failed: Vec<NodeId> = status.voters.keys().copied().filter(has_failed).collect();
            (replica.divergence_detector.diverged_nodes(self.node), live, failed)
        });
        let matched = self.consensus.status().matched;
        candidates.map(|(voter, _)| voter).max_by_key(|voter| {
            let matched = matched.get(voter).copied().flatten();
            let has_failed = failed.contains(voter);
            let turn = Reverse(voter.0.wrapping_sub(self.node.0));
            (!odd.contains(voter), live.contains(voter), !has_failed, matched, turn)
        })
    }
}
