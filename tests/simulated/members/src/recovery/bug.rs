//! Mutations of the recovery's rules. The simulator fakes each in the coordinator's link, on a disk
//! or by a command, so the product has no switches for them.

use leasehold_consensus::{LogEnd, RaftStores};
use leasehold_leader::recovery::SurvivorState;
use leasehold_ledger::Ledger;
use leasehold_ledger::command::Command;
use serde_json::Value;

use crate::bug::InjectedBug;
use crate::world::{MembersWorld, STEP_TIMEOUT};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryBug {
    /// A resumed survivor still accepts the messages of the lost nodes.
    KeepsGeneration,
    /// A survivor reports the end of its log, and acknowledges more entries afterwards.
    AnswersBeforeRaftStops,
    /// Logs are ordered by term and index, without the leader.
    OrdersLogsByTerm,
    /// The chosen survivor applies only what it knows to be committed.
    DropsUncommitted,
    /// The snapshot is written without a vote in its term.
    ForgetsVote,
    /// A third of the voters takes over.
    TakeoverBelowHalf,
    /// Only the old voters of a joint membership count.
    TakeoverIgnoresJoint,
    /// The lost nodes' units are released without the wait for their autonomy.
    TakeoverIgnoresAutonomy,
    /// The old receipt keys go while lost nodes still grant units.
    RetiresKeysEarly,
    /// Nodes get leases right after a rebuild.
    OpensWhileClosed,
    /// A restore waits by the timings in the backup.
    WaitsByOldTimings,
    /// A rebuild continues with the numbers in the backup.
    NumbersNotRaised,
    /// A rebuild continues the usage totals in the backup.
    RebuildKeepsSeries,
    /// A recovery does not ask the nodes that the operator calls lost.
    AsksOnlySurvivors,
    /// A restore does not ask whether the cluster still runs.
    RestoreAsksNoNode,
}

impl RecoveryBug {
    /// Falsifies what a survivor reports.
    pub(super) fn falsify(self, state: &mut SurvivorState) {
        if self == Self::OrdersLogsByTerm {
            state.last_entry.leader = 0;
        } else if self == Self::TakeoverIgnoresJoint && state.voter_sets.len() > 1 {
            state.voter_sets.pop();
        } else if self == Self::TakeoverBelowHalf {
            state.voter_sets.iter_mut().for_each(|voters| voters.retain(|voter| voter.0 < 3));
        }
    }

    /// Undoes a part of a restore from `backup`, whose result is `restored`.
    pub(super) async fn undo_part_of_restore(
        self,
        stores: &RaftStores,
        restored: LogEnd,
        backup: &Ledger,
    ) -> anyhow::Result<()> {
        if self == Self::ForgetsVote {
            return Ok(leasehold_consensus::testing::save_vote(stores, 0, 0).await?);
        }
        let fields = [(Self::NumbersNotRaised, "last_number"), (Self::RebuildKeepsSeries, "usage")];
        let Some((_, field)) = fields.into_iter().find(|(bug, _)| *bug == self) else {
            return Ok(());
        };
        let mut ledger: Value = serde_json::to_value(&restored.ledger)?;
        ledger[field] = serde_json::to_value(backup)?[field].take();
        let ledger: Ledger = serde_json::from_value(ledger)?;
        Ok(stores.force_state(restored.last_entry, restored.members, &ledger).await?)
    }
}

impl MembersWorld {
    pub(crate) fn recovery_bug(&self) -> Option<RecoveryBug> {
        let Some(InjectedBug::Recovery(bug)) = self.bug else { return None };
        Some(bug)
    }

    /// Proposes what the recovered cluster's leader must wait for, under the bugs that do so.
    pub(super) async fn skip_waits(&self) {
        let Some(leader) = self.leader() else { return };
        let consensus = leader.member.consensus;
        let commands: Vec<Command> = consensus.read(|replica| {
            let ledger = &replica.ledger;
            let removed = ledger.nodes().filter(|(_, record)| record.removed);
            match self.recovery_bug() {
                Some(RecoveryBug::OpensWhileClosed) => ledger
                    .closure()
                    .map(|closure| Command::Reopen { closure: closure.number })
                    .into_iter()
                    .collect(),
                Some(RecoveryBug::RetiresKeysEarly) => {
                    vec![Command::RetireKeys { before: u64::MAX }]
                }
                Some(RecoveryBug::TakeoverIgnoresAutonomy) => removed
                    .map(|(node, _)| Command::Fence {
                        node,
                        epoch: ledger.view(node).newest_epoch,
                        powered_off: true,
                    })
                    .collect(),
                Some(_) | None => Vec::new(),
            }
        });
        if !commands.is_empty() {
            drop(consensus.propose(commands, STEP_TIMEOUT).await);
        }
    }
}
