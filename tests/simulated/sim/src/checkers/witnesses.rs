//! A witness begins no call, and keeps no units from callers. The checker knows it from the plan, and not
//! from its announcement.

use leasehold_ledger::command::{Command, CommandOutcome};

use crate::event::MachineIndex;
use crate::world::SimWorld;

impl SimWorld {
    /// Call this for each receipt that a node issues.
    pub(super) fn check_issuer(&mut self, machine: MachineIndex, is_first: bool) {
        if self.machines[machine].is_witness() && is_first {
            self.record_violation("a witness has granted a new checkout".to_owned());
        } else if self.machines[machine].is_witness() {
            self.event_counts.count("renewal moved a call to a witness");
        }
    }

    /// Call this after each committed command.
    pub(crate) fn check_witness_command(&mut self, command: &Command, outcome: &CommandOutcome) {
        let (Command::Allocate { node, .. } | Command::Freeze { node, .. }) = command else {
            return;
        };
        if !self.machines.iter().any(|machine| machine.node == *node && machine.is_witness()) {
            return;
        }
        if matches!(command, Command::Allocate { .. }) {
            self.record_violation(format!("a witness was given a share of a set: {command:?}"));
        } else if *outcome == CommandOutcome::Done
            && self.raft.ledger.is_isolated(*node)
            && !self.plan.begins_at_floor
        {
            self.record_violation(format!("a witness keeps units beyond its lease: node {node}"));
        }
    }
}
