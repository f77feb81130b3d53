//! The mutations of unlimited autonomy. They change log entries and the record on a node's disk.

use leasehold_grantor::{AutonomyRecord, PlannedStop};
use leasehold_ledger::HolderStep;
use leasehold_ledger::command::{AllocationAction, Command};
use leasehold_ledger::id::NodeId;
use leasehold_ledger::units::Units;

use super::checks::has_activation;
use crate::event::ProcessIndex;
use crate::mutation::Mutation;
use crate::world::SimWorld;

impl SimWorld {
    /// Changes an entry that is about to be committed.
    pub(crate) fn mutate_entry(&self, commands: &mut Vec<Command>) {
        let Some(mutation) = self.mutation.filter(|_| self.plan.has_unlimited_sets) else { return };
        let west = self.entitlements.site(1);
        let mut freed = Vec::new();
        for command in commands.iter_mut() {
            match (mutation, command) {
                (Mutation::StandbyUnitsFreed, Command::Freeze { node, .. })
                    if self.raft.ledger.site_of(*node) == Some(&west) =>
                {
                    freed.push(*node)
                }
                (Mutation::PoweredOffFrees, Command::Fence { node, powered_off: true, .. })
                | (Mutation::RemovalFrees, Command::Remove { node })
                | (Mutation::OpenLeaseFrees, Command::OpenLease { node, .. }) => freed.push(*node),
                (Mutation::UnclaimedUnitsReturned, Command::Operate { node, actions, .. }) => {
                    actions.extend(self.return_of_unclaimed_unit(*node))
                }
                (
                    Mutation::ActivationNotReported,
                    Command::Holder { step: HolderStep::Report { report, .. }, .. },
                ) => report.activations.clear(),
                _ => {}
            }
        }
        let mut ledger = self.raft.ledger.clone();
        commands.iter().for_each(|command| drop(ledger.apply(command)));
        for node in freed.into_iter().filter(|node| ledger.holds_unlimited(*node)) {
            let step =
                HolderStep::Surrender { epoch: ledger.view(node).newest_epoch, used: Vec::new() };
            commands.push(Command::Holder { node, step });
        }
    }

    fn return_of_unclaimed_unit(&self, node: NodeId) -> Option<AllocationAction> {
        let has_unclaimed =
            self.processes[self.process_of(node)?].grantor.status().unclaimed_units > 0;
        let (id, _) = self
            .raft
            .ledger
            .allocations()
            .find(|(_, held)| held.node == node && held.is_unlimited())?;
        has_unclaimed.then_some(AllocationAction::Return { allocation: *id, units: Units::ONE })
    }

    pub(super) fn mutated_loaded_record(&self, mut record: AutonomyRecord) -> AutonomyRecord {
        match self.mutation {
            Some(Mutation::CrashedNodeGrantsAtOnce) => {
                let free = record
                    .allocations
                    .iter()
                    .map(|held| (held.allocation, held.units.get()))
                    .collect();
                record.stop.get_or_insert(PlannedStop { free, ..PlannedStop::default() });
            }
            Some(Mutation::HandedOverCallRenewed) => record.handed_over.clear(),
            _ => {}
        }
        record
    }

    pub(super) fn mutated_stored_record(
        &self,
        process: ProcessIndex,
        old: AutonomyRecord,
        new: AutonomyRecord,
    ) -> AutonomyRecord {
        let units = |record: &AutonomyRecord| -> u64 {
            record.allocations.iter().map(|held| held.units.get()).sum()
        };
        match self.mutation {
            // The disk catches up with the next write.
            Some(Mutation::RecordShrinksLate)
                if units(&new) < units(&old) && !self.interruptions[process].is_draining =>
            {
                old
            }
            Some(Mutation::StopListUsedTwice) => {
                AutonomyRecord { stop: new.stop.or(old.stop), ..new }
            }
            Some(Mutation::ActivationReportedTwice) if has_activation(&old) => {
                AutonomyRecord { isolation: old.isolation, ..new }
            }
            _ => new,
        }
    }
}
