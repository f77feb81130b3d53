//! Checks of unlimited units. They count for each node, because idle units elsewhere can hide a bug in a sum.

use std::collections::BTreeMap;

use leasehold_grantor::AutonomyRecord;
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{AllocationId, CheckoutId, PoolId};
use leasehold_ledger::{Allocation, HolderStep};
use leasehold_machines::clock::MS;

use crate::event::{MachineIndex, ProcessIndex};
use crate::tenants::free_at_node;
use crate::world::SimWorld;

pub(super) fn has_activation(record: &AutonomyRecord) -> bool {
    record.isolation.as_ref().is_some_and(|isolation| !isolation.activations.is_empty())
}

impl SimWorld {
    /// Call this after each command.
    pub(crate) fn check_unlimited_command(&mut self, command: &Command) {
        if !self.plan.has_unlimited_sets {
            return;
        }
        self.check_records();
        self.kill_after_activation();
        if let Command::Holder { node, step: HolderStep::Report { epoch, report, .. } } = command
            && self
                .raft
                .ledger
                .lease(*node)
                .is_some_and(|lease| lease.live && lease.epoch == *epoch)
            && !report.activations.is_empty()
            && let Some(episode) = report
                .activations
                .keys()
                .find_map(|set| self.raft.ledger.backup_state(set)?.episode.as_ref())
            && episode.adopted_ms == Some(self.raft.ledger.clock_ms())
        {
            let (activations, episodes) = self.two_sites.activations.entry(*node).or_default();
            if episodes.insert(episode.number) {
                self.event_counts.count("activation adopted");
                self.two_sites.last_activator = Some(*node);
            }
            if episodes.len() > *activations {
                self.record_violation(format!("an activation by node {node} counts twice"));
            }
        }
    }

    /// No disk that may run again records units that the ledger could give to another node.
    fn check_records(&mut self) {
        let machines = self
            .machines
            .iter()
            .zip(&self.health)
            .filter(|(_, health)| !(health.is_removed && self.is_healed));
        let mut recorded = machines
            .flat_map(|(machine, _)| &machine.record)
            .flat_map(|record| &record.allocations);
        let excess = recorded.find(|recorded| {
            self.raft
                .ledger
                .allocation(recorded.allocation)
                .is_none_or(|held| !held.is_unlimited() || held.units < recorded.units)
        });
        if let Some(excess) = excess {
            self.record_violation(format!(
                "a disk records units that its node has lost: {excess:?}"
            ));
        }
    }

    /// A grantor takes no unit for free that an engine may use, whichever process has granted it.
    pub(crate) fn check_free_unlimited_units(&mut self, process: ProcessIndex) {
        let state = &self.processes[process];
        if !self.plan.has_unlimited_sets {
            return;
        }
        let report = state.grantor.status().report;
        let mut in_use: BTreeMap<AllocationId, u64> = BTreeMap::new();
        for receipt in
            self.valid_receipts().into_iter().filter(|receipt| receipt.node == state.node)
        {
            for line in receipt
                .lines
                .iter()
                .filter(|line| !self.has_left(line.allocation, receipt.checkout))
            {
                *in_use.entry(line.allocation).or_default() += line.units.get();
            }
        }
        let is_own = |held: &&Allocation| held.is_unlimited() && held.bound.is_none();
        let is_divided = |pool: PoolId| {
            self.raft
                .ledger
                .allocations()
                .any(|(_, held)| held.pool.is_part() && held.pool.whole() == pool)
        };
        let violation = in_use.into_iter().find_map(|(id, used)| {
            let Allocation { pool, units, .. } = *self.raft.ledger.allocation(id).filter(is_own)?;
            // A report adds the free units of former parts to the shared ones.
            let free = if is_divided(pool) { 0 } else { free_at_node(&report, pool) };
            (used + free > units.get()).then(|| {
                format!("engines may use {used} of the {units} units of {id}, and {free} are free")
            })
        });
        if let Some(violation) = violation {
            self.record_violation(violation);
        }
    }

    /// Call this when a restarted node has given unclaimed units to the call of this receipt.
    pub(crate) fn check_claim(&mut self, process: ProcessIndex, receipt: &[u8]) {
        let Ok(receipt) = self.receipt_keys.open(receipt) else { return };
        // Otherwise the renewal has only met the end of the grace period.
        if self.processes[process].grantor.status().grace_ends_at.is_none() {
            return;
        }
        self.event_counts.count("inherited units claimed");
        // Later, the call may be back with a new receipt for the same allocation.
        let has_just_moved = self
            .leases
            .moved_at
            .get(&receipt.checkout)
            .is_some_and(|at| self.now < at + self.plan.min_lease_ms() * MS);
        let was_handed_over = receipt.lines.iter().any(|line| {
            self.raft.ledger.allocation(line.allocation).is_some_and(Allocation::is_unlimited)
                && self.has_left(line.allocation, receipt.checkout)
        });
        let is_running = self.valid_receipts().iter().any(|held| held.checkout == receipt.checkout);
        if has_just_moved && was_handed_over && is_running {
            self.record_violation(format!(
                "a call that was handed over has claimed units: {receipt:?}"
            ));
        }
    }

    pub(crate) fn note_activation(&mut self, process: ProcessIndex, is_active: bool) {
        if !is_active {
            self.two_sites.activating.remove(&process);
        } else if self.two_sites.activating.insert(process) {
            self.event_counts.count("backup set activated without a leader");
            self.two_sites.activations.entry(self.processes[process].node).or_default().0 += 1;
        }
    }

    /// Call this when a node forgets its activation.
    pub(super) fn check_activation_adopted(&mut self, machine: MachineIndex) {
        let node = self.machines[machine].node;
        if self.two_sites.activations.get(&node).is_none_or(|(_, episodes)| episodes.is_empty()) {
            self.record_violation(format!("an activation by node {node} never counts"));
        }
    }

    fn has_left(&self, allocation: AllocationId, checkout: CheckoutId) -> bool {
        self.raft.ledger.forwarding_records().any(|(key, _)| *key == (allocation, checkout))
    }
}
