//! Raft leadership transfer: picks the best successor among the voters, and hands over to it.
//!
//! The leader does this before it stops or is removed, at an operator's request, and when its state
//! has diverged, its disk is slow, or it can't reach the vendor's server.

use std::cmp::Reverse;
use std::sync::atomic::Ordering;

use futures::future::join_all;
use leasehold_ledger::NodeRecord;
use leasehold_ledger::id::NodeId;

use super::Membership;

/// How many successors are tried. The first one may die at the moment when it is chosen.
const MAX_TRANSFER_ATTEMPTS: u8 = 2;

impl Membership {
    /// Marks this node as being stopped, so that no leader hands over leadership to it.
    pub fn mark_stopping(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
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

    pub(super) fn is_witness(&self, node: NodeId) -> bool {
        self.consensus.read(|replica| replica.ledger.node(node).is_some_and(NodeRecord::is_witness))
    }

    /// Chooses a successor among the voters that pass `may_lead`, respond, and are neither stopping
    /// nor being removed. It prefers, in this order, a voter:
    ///
    /// 1. whose ledger (the Raft state machine) has not diverged from most others,
    /// 2. that is no witness,
    /// 3. that has a live lease to grant licenses,
    /// 4. that has not failed to reach the vendor,
    /// 5. that has the longest log,
    /// 6. that comes next by id, wrapping around: node 2 prefers node 3 to node 1.
    pub(super) async fn choose_successor(
        &self,
        may_lead: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let status = self.consensus.status();
        let others = status.voters.keys().copied().filter(|voter| !self.is_removed(*voter));
        let others = others.filter(|voter| *voter != self.node && may_lead(*voter));
        let probes = others.map(async |voter| (voter, self.context.peers.probe(voter).await));
        let candidates = join_all(probes).await.into_iter();
        let candidates = candidates.filter(|(_, keeps_running)| matches!(keeps_running, Ok(true)));
        let (diverged, live, failed_to_report) = self.consensus.read(|replica| {
            let live = replica.ledger.leases().filter(|(_, lease)| lease.live);
            let live: Vec<NodeId> = live.map(|(node, _)| node).collect();
            let has_failed = |node: &NodeId| replica.ledger.last_report_failure_ms(*node).is_some();
            let failed_to_report: Vec<NodeId> =
                status.voters.keys().copied().filter(has_failed).collect();
            (replica.divergence_detector.diverged_nodes(self.node), live, failed_to_report)
        });
        let matched = self.consensus.status().matched;
        candidates.map(|(voter, _)| voter).max_by_key(|voter| {
            let matched = matched.get(voter).copied().flatten();
            let has_failed = failed_to_report.contains(voter);
            let next_by_id = Reverse(voter.0.wrapping_sub(self.node.0));
            (
                !diverged.contains(voter),
                !self.is_witness(*voter),
                live.contains(voter),
                !has_failed,
                matched,
                next_by_id,
            )
        })
    }
}
