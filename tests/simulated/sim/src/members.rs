//! Membership faults in the simulator: an operator removes a node, replaces one that has lost its
//! disk, or fences one. To fence a node is to end its lease, and to keep it from opening another.
//! Each change is a command in the replicated log, so it needs a leader.

use leasehold_ledger::command::Command;
use leasehold_ledger::id::Epoch;
use leasehold_machines::clock::TrueTime;
use leasehold_machines::commands::removal_commands;

use crate::event::{MachineIndex, SimEvent};
use crate::fault::{FaultTarget, MembershipFault, SimFault};
use crate::world::SimWorld;

impl SimWorld {
    pub(crate) fn change_members(&mut self, change: MembershipFault) {
        match change {
            MembershipFault::Remove { machine } => self.remove_member(machine),
            MembershipFault::Wipe { victim, downtime } => self.wipe_disk(victim, downtime),
            MembershipFault::Fence { machine, lasts } => {
                self.fence(machine);
                let unfence = SimFault::Members(MembershipFault::Unfence { machine });
                self.queue.push(self.now + lasts, SimEvent::Fault(unfence));
            }
            MembershipFault::Unfence { machine } => self.unfence(machine),
        }
    }

    /// Removes a node, if at least three members remain.
    fn remove_member(&mut self, machine: MachineIndex) {
        let members = self.members();
        if members.len() < 4 || !members.contains(&machine) {
            return;
        }
        self.event_counts.count("fault node removed");
        self.health[machine].is_removed = true;
        let node = self.machines[machine].node;
        self.append(removal_commands(node).to_vec(), None);
        if self.raft.leader == self.machines[machine].process {
            self.become_leaderless();
        }
    }

    /// A node loses its disk. The operator removes this node, and admits the machine under a new id
    /// and the old address.
    fn wipe_disk(&mut self, victim: FaultTarget, downtime: TrueTime) {
        let Some(machine) = self.resolve_victim(victim) else { return };
        let host = &self.machines[machine];
        let has_duplicate = self.machines_with(host.node).count() > 1;
        if host.process.is_none() || !self.health[machine].is_member() || has_duplicate {
            return;
        }
        self.crash(machine);
        self.queue.push(self.now + downtime, SimEvent::Restart { machine });
        self.event_counts.count("fault disk lost, back as a new node");
        let old_node = self.replace_node(machine);
        self.raft.snapshots[machine] = Default::default();
        self.health[machine].replaced_at = Some(self.now);
        let new_node = self.machines[machine].node;
        let admission = self.machines[machine].admission_commands();
        self.append([&removal_commands(old_node)[..], &admission].concat(), None);
        // Engines reach the new node at the address of the old one.
        for engine in &mut self.engines {
            for listed in engine.nodes.iter_mut().filter(|listed| **listed == old_node) {
                *listed = new_node;
            }
        }
    }

    fn fence(&mut self, machine: MachineIndex) {
        let Some(machine) = self.resolve_victim(FaultTarget::Machine(machine)) else { return };
        if self.health[machine].is_removed {
            return;
        }
        self.health[machine].replaced_at = Some(self.now);
        let node = self.machines[machine].node;
        // The operator says that the node is powered off only if no process runs with its id.
        let powered_off = self.count_processes(node) == 0;
        self.event_counts.count(if powered_off {
            "fault node fenced that is off"
        } else {
            "fault node fenced"
        });
        let lease = self.raft.ledger.node(node).and_then(|record| record.lease.as_ref());
        let epoch = lease.map_or(Epoch::default(), |lease| lease.epoch);
        self.append(vec![Command::Fence { node, epoch, powered_off }], None);
    }

    fn unfence(&mut self, machine: MachineIndex) {
        if let Some(machine) = self.resolve_victim(FaultTarget::Machine(machine)) {
            let node = self.machines[machine].node;
            self.append(vec![Command::Unfence { node }], None);
        }
    }
}
