//! Changes of the members: nodes that are removed, that lose their disk, or that an operator
//! fences.

use leasehold_core::id::{Epoch, NodeId};
use leasehold_core::ledger::command::Command;

use crate::clock::{MS, TrueTime};
use crate::entitlements::{node_name, removal_commands};
use crate::event::{MachineIndex, SimEvent};
use crate::fault::{FaultTarget, MembershipFault, SimFault};
use crate::world::SimWorld;

impl SimWorld {
    pub(crate) fn change_members(&mut self, change: MembershipFault) {
        if self.raft.leader.is_none() {
            self.queue.push(self.now + 200 * MS, SimEvent::Fault(SimFault::Members(change)));
            return;
        }
        match change {
            MembershipFault::Remove { machine } => self.remove_member(machine),
            MembershipFault::Wipe { victim, downtime: down } => self.wipe_disk(victim, down),
            MembershipFault::Fence { machine, lasts } => {
                self.fence(machine);
                let let_in = SimFault::Members(MembershipFault::Unfence { machine });
                self.queue.push(self.now + lasts, SimEvent::Fault(let_in));
            }
            MembershipFault::Unfence { machine } => self.unfence(machine),
        }
    }

    fn remove_member(&mut self, machine: MachineIndex) {
        let members = self.members();
        if members.len() < 4 || !members.contains(&machine) {
            return;
        }
        self.usage_counts.count("fault node removed");
        self.machines[machine].is_removed = true;
        let node = self.machines[machine].node;
        self.append(removal_commands(node).to_vec(), None);
        if self.raft.leader == self.machines[machine].process {
            self.become_leaderless();
        }
    }

    /// A node loses its disk. The operator removes this node, and admits the machine under a new id
    /// and the old address.
    fn wipe_disk(&mut self, victim: FaultTarget, down: TrueTime) {
        let Some(machine) = self.resolve_victim(victim) else { return };
        let at = &self.machines[machine];
        let has_twin = self.machines.iter().filter(|it| it.node == at.node).count() > 1;
        if at.process.is_none() || at.is_removed || at.is_retired || has_twin {
            return;
        }
        self.crash(machine);
        self.queue.push(self.now + down, SimEvent::Restart { machine });
        self.usage_counts.count("fault disk lost, back as a new node");
        let lost = self.machines[machine].node;
        let node = NodeId(self.machines.iter().map(|it| it.node.0).max().unwrap_or(0) + 1);
        let at = &mut self.machines[machine];
        at.node = node;
        at.disk = Default::default();
        at.predecessors.clear();
        let admit = Command::Admit { node, site: at.site.clone(), name: node_name(node) };
        self.append([&removal_commands(lost)[..], &[admit]].concat(), None);
        for engine in &mut self.engines {
            for known in engine.nodes.iter_mut().filter(|known| **known == lost) {
                *known = node;
            }
        }
    }

    fn fence(&mut self, machine: MachineIndex) {
        let Some(machine) = self.resolve_victim(FaultTarget::Machine(machine)) else { return };
        if self.machines[machine].is_removed {
            return;
        }
        let node = self.machines[machine].node;
        let mut same_id = self.machines.iter().filter(|it| it.node == node);
        let powered_off = same_id.all(|it| it.process.is_none());
        self.usage_counts.count(if powered_off {
            "fault node fenced that is off"
        } else {
            "fault node fenced"
        });
        let lease = self.raft.ledger.node(node).and_then(|it| it.lease.as_ref());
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
