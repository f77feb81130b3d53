//! The health of each machine in true time: whether anything except its own software could keep it
//! from granting. It is updated with every tick of the log, after every fault, and before each use.

use leasehold_core::ledger::LeaseRecord;

use crate::clock::{MS, SECOND, TrueTime};
use crate::event::{MachineIndex, ProcessIndex};
use crate::network::NetworkPeer;
use crate::world::SimWorld;

/// Since when a machine has been healthy, and why it was not healthy before.
#[derive(Clone, Debug, Default)]
pub(crate) struct MachineHealth {
    /// Since when the machine has been healthy. A change of the leader always interrupts this,
    /// because the health is updated while there is no leader.
    healthy_since: Option<TrueTime>,
    /// When the machine became unhealthy. Short recoveries in between do not count.
    unhealthy_since: TrueTime,
    /// How long the machine was unhealthy the last time.
    unhealthy_for: TrueTime,
    /// Why the machine is unhealthy, or was the last time.
    reason: &'static str,
    /// A leader that receives the node's messages while the node receives none from it, and since
    /// when.
    pub(crate) one_way_partition: Option<(ProcessIndex, TrueTime)>,
    /// When a message between this machine and another one was last lost or late.
    pub(crate) last_message_fault_at: Option<TrueTime>,
}

/// How long a lost message between nodes can delay them. Both sides send again after half a second,
/// and may have to do so a second time.
const MESSAGE_FAULT_DELAY: TrueTime = 2 * SECOND;
pub(crate) const MESSAGE_LOST: &str = "a message between nodes was lost";

impl SimWorld {
    pub(crate) fn update_health(&mut self) {
        for machine in 0..self.machines.len() {
            let ailment = self.diagnose(machine);
            self.record_health(machine, ailment);
            self.check_one_way_partition(machine);
        }
    }

    /// Checks that a node which receives no messages loses its lease. Otherwise it would hold units
    /// that it can't grant.
    fn check_one_way_partition(&mut self, machine: MachineIndex) {
        let is_at_work = |leader: &ProcessIndex| {
            self.has_quorum(*leader)
                && self.raft.stalled_until.max(self.applies_at(*leader)) <= self.now
        };
        let leader = self.raft.leader.filter(is_at_work);
        let deaf_to = leader.filter(|leader| {
            let (here, there) = (
                NetworkPeer::Machine(machine),
                NetworkPeer::Machine(self.processes[*leader].machine),
            );
            self.partitions.is_partitioned(there, here, self.now)
                && !self.partitions.is_partitioned(here, there, self.now)
        });
        // If two processes run with this node id, messages of the second one would be mixed up with
        // those of the first.
        let node = self.machines[machine].node;
        let same_id = self.machines.iter().filter(|it| it.node == node && it.process.is_some());
        let is_isolated = self.machines[machine].process.is_some() && same_id.count() < 2;
        let deaf_to = deaf_to.filter(|_| is_isolated);
        let known = self.machines[machine].health.one_way_partition;
        let Some(leader) = deaf_to else {
            self.machines[machine].health.one_way_partition = None;
            return;
        };
        let (_, since) = known.filter(|(to, _)| *to == leader).unwrap_or((leader, self.now));
        self.machines[machine].health.one_way_partition = Some((leader, since));
        // The leader ignores the node's heartbeats once the node has received no answer for T. The
        // lease ends T after the last heartbeat that counted.
        let longest =
            2 * self.plan.timings.extend_for_drift(self.plan.timings.end_lease_after_ms()) * MS;
        let lease = self.raft.ledger.node(node).and_then(|node| node.lease.as_ref());
        if self.now > since + longest + 2 * SECOND
            && lease.is_some_and(LeaseRecord::is_live_and_connected)
        {
            self.record_violation(format!("node {node} is deaf, but keeps its lease"));
        }
    }

    /// Notes an event after which the machine needs some time to recover.
    pub(crate) fn mark_unhealthy(&mut self, machine: MachineIndex, why: &'static str) {
        self.record_health(machine, Err(why));
    }

    fn record_health(&mut self, machine: MachineIndex, finding: Result<(), &'static str>) {
        let now = self.now;
        let recovery = self.recovery_time(0);
        let health = &mut self.machines[machine].health;
        match (finding, health.healthy_since) {
            (Ok(()), Some(_)) => {}
            (Ok(()), None) => {
                health.healthy_since = Some(now);
                health.unhealthy_for = now - health.unhealthy_since;
            }
            (Err(why), Some(since)) => {
                if now - since > recovery {
                    health.unhealthy_since = now;
                }
                health.healthy_since = None;
                health.reason = why;
            }
            (Err(why), None) => health.reason = why,
        }
    }

    /// What keeps the machine from granting now, if anything does.
    fn diagnose(&self, machine: MachineIndex) -> Result<(), &'static str> {
        let it = &self.machines[machine];
        let process = it.process.ok_or("the node was down")?;
        if it.is_retired || it.is_removed {
            return Err("the node was removed or replaced");
        }
        if self.processes[process].paused_until > self.now {
            return Err("the node was paused");
        }
        let same_id = self.machines.iter().filter(|other| other.node == it.node);
        if same_id.filter(|other| other.process.is_some()).count() > 1 {
            return Err("two processes ran under one node id");
        }
        if self.raft.ledger.node(it.node).is_none_or(|node| node.fence.is_some() || node.removed) {
            return Err("the node was fenced, or not admitted yet");
        }
        let (id, gone) = (self.processes[process].id, &self.processes[process].ended_predecessors);
        let lease = self.raft.ledger.node(it.node).and_then(|node| node.lease.as_ref());
        let is_held = |process| process != id && !gone.contains(&process);
        if lease.is_some_and(|lease| lease.live && is_held(lease.process)) {
            return Err("the process before it, not known to be gone, had the lease still");
        }
        let leader = self.raft.leader.filter(|leader| self.has_quorum(*leader));
        let leader = leader.ok_or("no leader had a majority")?;
        let leads = self.processes[leader].leader_state.as_ref();
        if leads.is_none_or(|lead| lead.term != self.raft.term) {
            return Err("no leader had a majority");
        }
        if !self.is_connected(machine, self.processes[leader].machine) {
            return Err("the node was cut off from the leader");
        }
        if self.processes[process].leader != Some(leader) {
            return Err("the node had not heard of the leader");
        }
        if self.raft.stalled_until > self.now {
            return Err("the log stood still");
        }
        if self.applies_at(leader).max(self.applies_at(process)) > self.now {
            return Err("a node applied the log late");
        }
        Ok(())
    }

    fn applies_at(&self, process: ProcessIndex) -> TrueTime {
        self.machines[self.processes[process].machine].apply_stalled_until
    }

    /// How long a machine needs to get a lease again after it was unhealthy for `unhealthy_for`. If it
    /// received nothing for as long as a lease lasts, its lease must end before it can open another
    /// one.
    pub(crate) fn recovery_time(&self, ill_for: TrueTime) -> TrueTime {
        let network = &self.plan.network;
        let timings = &self.plan.timings;
        let trips = 1_500 * MS + 6 * network.peer_delay.1 + 3 * network.commit_delay.1;
        if ill_for + 2 * timings.heartbeat_ms * MS + SECOND < self.plan.min_lease_ms() * MS {
            return trips;
        }
        trips + timings.extend_for_drift(timings.end_lease_after_ms()) * MS
    }

    /// Since when only the machine's own software could keep it from granting, and the last reason
    /// before that. An error: something else may do so now.
    pub(crate) fn ready_since(
        &self,
        machine: MachineIndex,
    ) -> Result<(TrueTime, &'static str), &'static str> {
        let health = &self.machines[machine].health;
        let since = health.healthy_since.ok_or(health.reason)?;
        let fit = since + self.recovery_time(health.unhealthy_for);
        let mishap_over = health.last_message_fault_at.map_or(0, |at| at + MESSAGE_FAULT_DELAY);
        let (fit, why) =
            if mishap_over > fit { (mishap_over, MESSAGE_LOST) } else { (fit, health.reason) };
        if fit > self.now { Err(why) } else { Ok((fit, why)) }
    }

    /// A reason that may have kept the machine from granting at some time since `from`, if there is
    /// one.
    pub(crate) fn unready_reason_since(
        &self,
        machine: MachineIndex,
        from: TrueTime,
    ) -> Option<&'static str> {
        match self.ready_since(machine) {
            Err(why) => Some(why),
            Ok((since, why)) => (since > from).then_some(why),
        }
    }
}
