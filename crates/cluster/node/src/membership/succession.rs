//! Raft leadership transfer: picks the best successor among the voters, and hands over to it.
//!
//! The leader does this before it stops or is removed, at an operator's request, and when its state
//! has diverged, its disk is slow, or it can't reach the vendor's server or some nodes.

use std::cmp::Reverse;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leasehold_ledger::NodeRecord;
use leasehold_ledger::id::NodeId;
use tokio::time::Instant;

use super::Membership;
use super::reach::ReachSurvey;

/// How many successors are tried. The first one may die at the moment when it is chosen.
const MAX_TRANSFER_ATTEMPTS: u8 = 2;
/// A line that has just been cut may fail again.
const SKIP_TIME: Duration = Duration::from_mins(1);

/// Which members a successor has to reach (see `reach.rs`).
#[derive(Clone, Copy, Debug)]
pub(super) enum ReachNeed<'a> {
    /// The leader has to go, so it takes any successor.
    Nothing,
    /// All that the leader reaches. Any other successor would hand the leadership back.
    All,
    AllAndOneOf(&'a [NodeId]),
}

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
            let Some(successor) = self.choose_successor(ReachNeed::Nothing, |_| true).await else {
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

    pub(super) fn other_voters(&self) -> Vec<NodeId> {
        let voters = self.consensus.status().voters.into_keys();
        voters.filter(|voter| *voter != self.node && !self.is_removed(*voter)).collect()
    }

    /// Surveys the voters that are not skipped, and skips those that reach too little twice in a row.
    async fn survey_unskipped(&self, mut voters: Vec<NodeId>) -> Option<ReachSurvey> {
        let mut skipped = self.skipped_successors.lock().await;
        skipped.retain(|_, until| *until > Instant::now());
        voters.retain(|voter| !skipped.contains_key(voter));
        if voters.is_empty() {
            return None;
        }
        let first = self.survey_reach(&voters).await;
        voters.retain(|voter| first.reaches_all(*voter) == Some(false));
        if voters.is_empty() || first.voters().any(|voter| first.reaches_all(voter) == Some(true)) {
            return Some(first);
        }
        let second = self.survey_reach(&voters).await;
        voters.retain(|voter| second.reaches_all(*voter) == Some(false));
        skipped.extend(voters.into_iter().map(|voter| (voter, Instant::now() + SKIP_TIME)));
        Some(second)
    }

    /// Chooses a successor among the voters that pass `may_lead`, reach enough, and are neither stopping
    /// nor being removed. It prefers, in this order, a voter:
    ///
    /// 1. whose ledger (the Raft state machine) has not diverged from most others,
    /// 2. that is not known to reach fewer members than this node,
    /// 3. that is no witness,
    /// 4. that has a live lease to grant licenses,
    /// 5. that has not failed to reach the vendor,
    /// 6. that has the longest log,
    /// 7. that comes next by id, wrapping around: node 2 prefers node 3 to node 1.
    pub(super) async fn choose_successor(
        &self,
        need: ReachNeed<'_>,
        may_lead: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let status = self.consensus.status();
        let mut voters = self.other_voters();
        voters.retain(|voter| may_lead(*voter));
        let survey = match need {
            ReachNeed::All => Box::pin(self.survey_unskipped(voters)).await?,
            ReachNeed::Nothing | ReachNeed::AllAndOneOf(_) => {
                Box::pin(self.survey_reach(&voters)).await
            }
        };
        let reaches_all = |voter| survey.reaches_all(voter) == Some(true);
        let candidates = survey.voters().filter(|voter| match need {
            ReachNeed::Nothing => true,
            ReachNeed::All => reaches_all(*voter),
            ReachNeed::AllAndOneOf(nodes) => {
                reaches_all(*voter) && nodes.iter().any(|node| survey.gains(*voter, *node))
            }
        });
        let (diverged, live, failed_to_report) = self.consensus.read(|replica| {
            let live = replica.ledger.leases().filter(|(_, lease)| lease.live);
            let live: Vec<NodeId> = live.map(|(node, _)| node).collect();
            let has_failed = |node: &NodeId| replica.ledger.last_report_failure_ms(*node).is_some();
            let failed_to_report: Vec<NodeId> =
                status.voters.keys().copied().filter(has_failed).collect();
            (replica.divergence_detector.diverged_nodes(self.node), live, failed_to_report)
        });
        let matched = self.consensus.status().matched;
        candidates.max_by_key(|voter| {
            let matched = matched.get(voter).copied().flatten();
            let has_failed = failed_to_report.contains(voter);
            let next_by_id = Reverse(voter.0.wrapping_sub(self.node.0));
            (
                !diverged.contains(voter),
                survey.reaches_all(*voter) != Some(false),
                !self.is_witness(*voter),
                live.contains(voter),
                !has_failed,
                matched,
                next_by_id,
            )
        })
    }
}
