//! The simulator's ground truth about the health of each machine: whether anything except its own
//! software could keep it from granting, such as a pause, a partition or a missing leader. The
//! checks use it to tell a failure that a fault explains from a bug. It is updated with every Raft
//! tick, after every fault, and before a lost call is judged.
//!
//! A machine is *healthy* while no fault affects it. It is *ready* once it has also had the time to
//! recover from the last one.

use leasehold_ledger::LeaseRecord;

use crate::clock::{MS, SECOND, TrueTime};
use crate::event::{MachineIndex, ProcessIndex};
use crate::network::NetworkPeer;
use crate::world::SimWorld;

/// Since when a machine has been healthy, and why it was not healthy before.
#[derive(Clone, Debug, Default)]
pub(crate) struct MachineHealth {
    /// Since when the machine has been healthy. A change of the leader always interrupts this,
    /// because the health is updated while there is no leader.
    pub(crate) healthy_since: Option<TrueTime>,
    /// When the machine was last ready.
    pub(crate) last_ready_at: Option<TrueTime>,
    /// Since when its process has run without a pause.
    pub(crate) awake_since: Option<TrueTime>,
    /// Since when no message of it can have reached a leader.
    pub(crate) silent_since: Option<TrueTime>,
    pub(crate) started_at: TrueTime,
    pub(crate) drained_at: Option<TrueTime>,
    /// When its lease last ended so that no later process continues it: by a fence, a lost disk, a
    /// copy, or a crash without proof.
    pub(crate) replaced_at: Option<TrueTime>,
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

/// How long a lost message between nodes can delay them. Both sides retry after half a second, and
/// may have to do so a second time.
const MESSAGE_FAULT_DELAY: TrueTime = 2 * SECOND;
const MESSAGE_LOST: &str = "a message between nodes was lost";

impl SimWorld {
    pub(crate) fn update_health(&mut self) {
        for machine in 0..self.machines.len() {
            let diagnosis = self.diagnose(machine);
            self.record_health(machine, diagnosis);
            self.record_contact(machine);
            self.check_one_way_partition(machine);
        }
    }

    fn record_contact(&mut self, machine: MachineIndex) {
        let now = self.now;
        let is_ready = self.ready_since(machine).is_ok();
        let is_awake =
            self.machines[machine].process.is_some_and(|process| !self.is_paused(process));
        let is_cut_off = self.raft.leader.map(|leader| {
            let leader = NetworkPeer::Machine(self.processes[leader].machine);
            self.partitions.is_partitioned(NetworkPeer::Machine(machine), leader, now)
        });
        let health = &mut self.machines[machine].health;
        let is_silent = !is_awake || is_cut_off.unwrap_or(health.silent_since.is_some());
        health.awake_since = health.awake_since.or(Some(now)).filter(|_| is_awake);
        health.silent_since = health.silent_since.or(Some(now)).filter(|_| is_silent);
        health.last_ready_at = is_ready.then_some(now).or(health.last_ready_at);
    }

    /// Checks that a node which receives no messages loses its lease. Otherwise it would hold units
    /// that it can't grant.
    fn check_one_way_partition(&mut self, machine: MachineIndex) {
        let Some(leader) = self.leader_across_one_way_partition(machine) else {
            self.machines[machine].health.one_way_partition = None;
            return;
        };
        let since = match self.machines[machine].health.one_way_partition {
            Some((recorded_leader, since)) if recorded_leader == leader => since,
            Some(_) | None => self.now,
        };
        self.machines[machine].health.one_way_partition = Some((leader, since));
        // The leader ignores the node's heartbeats once the node has received no response for one
        // lease duration. The lease ends another one after the last heartbeat that counted.
        let timings = self.plan.timings;
        let max_duration = 2 * timings.extend_for_drift(timings.end_lease_after_ms()) * MS;
        let node = self.machines[machine].node;
        let lease = self.raft.ledger.node(node).and_then(|node| node.lease.as_ref());
        if self.now > since + max_duration + 2 * SECOND
            && lease.is_some_and(LeaseRecord::is_live_and_connected)
        {
            self.record_violation(format!("node {node} receives no messages, but keeps its lease"));
        }
    }

    /// The leader, if it makes progress and receives the messages of this machine, while the
    /// machine receives none from it.
    fn leader_across_one_way_partition(&self, machine: MachineIndex) -> Option<ProcessIndex> {
        let leader = self.raft.leader?;
        let is_stalled = self.raft.stalled_until.max(self.applies_at(leader)) > self.now;
        if !self.has_quorum(leader) || is_stalled {
            return None;
        }
        // If two processes run with this node id, messages of the second one would be mixed up with
        // those of the first.
        let node = self.machines[machine].node;
        let with_same_id =
            self.machines.iter().filter(|other| other.node == node && other.process.is_some());
        // The leader measures the time without responses in heartbeats, and a paused node sends none.
        if self.is_paused(self.machines[machine].process?) || with_same_id.count() > 1 {
            return None;
        }
        let node_peer = NetworkPeer::Machine(machine);
        let leader_peer = NetworkPeer::Machine(self.processes[leader].machine);
        let is_one_way = self.partitions.is_partitioned(leader_peer, node_peer, self.now)
            && !self.partitions.is_partitioned(node_peer, leader_peer, self.now);
        is_one_way.then_some(leader)
    }

    /// Records a momentary fault, after which the machine needs some time to recover.
    pub(crate) fn mark_unhealthy(&mut self, machine: MachineIndex, reason: &'static str) {
        self.record_health(machine, Err(reason));
    }

    fn record_health(&mut self, machine: MachineIndex, diagnosis: Result<(), &'static str>) {
        let now = self.now;
        let recovery = self.recovery_time(0);
        let health = &mut self.machines[machine].health;
        match (diagnosis, health.healthy_since) {
            (Ok(()), Some(_)) => {}
            (Ok(()), None) => {
                health.healthy_since = Some(now);
                health.unhealthy_for = now - health.unhealthy_since;
            }
            (Err(reason), Some(since)) => {
                // If the machine had no time to recover, this continues its last unhealthy period.
                if now - since > recovery {
                    health.unhealthy_since = now;
                }
                health.healthy_since = None;
                health.reason = reason;
                self.note_fault();
            }
            (Err(reason), None) => health.reason = reason,
        }
    }

    /// What keeps the machine from granting now, if anything does.
    fn diagnose(&self, machine: MachineIndex) -> Result<(), &'static str> {
        let host = &self.machines[machine];
        let process = host.process.ok_or("the node was down")?;
        if host.is_retired || host.is_removed {
            return Err("the node was removed or replaced");
        }
        if self.processes[process].paused_until > self.now {
            return Err("the node was paused");
        }
        let same_id = self.machines.iter().filter(|other| other.node == host.node);
        if same_id.filter(|other| other.process.is_some()).count() > 1 {
            return Err("two processes ran under one node id");
        }
        if self.raft.ledger.node(host.node).is_none_or(|node| node.fence.is_some() || node.removed)
        {
            return Err("the node was fenced, or not admitted yet");
        }
        let id = self.processes[process].id;
        let ended_processes = &self.processes[process].ended_predecessors;
        let lease = self.raft.ledger.node(host.node).and_then(|node| node.lease.as_ref());
        let may_still_run = |holder| holder != id && !ended_processes.contains(&holder);
        if lease.is_some_and(|lease| lease.live && may_still_run(lease.process)) {
            return Err("its predecessor, not known to have ended, still had the lease");
        }
        let leader = self.raft.leader.filter(|leader| self.has_quorum(*leader));
        let leader = leader.ok_or("no leader had a quorum")?;
        let leader_state = self.processes[leader].leader_state.as_ref();
        if leader_state.is_none_or(|state| state.term != self.raft.term) {
            return Err("no leader had a quorum");
        }
        if !self.is_connected(machine, self.processes[leader].machine) {
            return Err("the node was cut off from the leader");
        }
        if self.processes[process].leader != Some(leader) {
            return Err("the node did not know the leader");
        }
        if self.raft.stalled_until > self.now {
            return Err("commits were stalled");
        }
        if self.applies_at(leader).max(self.applies_at(process)) > self.now {
            return Err("a node applied the log late");
        }
        Ok(())
    }

    /// From when the process applies log entries again.
    fn applies_at(&self, process: ProcessIndex) -> TrueTime {
        self.machines[self.processes[process].machine].apply_stalled_until
    }

    /// How long a machine needs to get a lease again after it was unhealthy for `unhealthy_for`. If
    /// it received nothing for as long as a lease lasts, its lease must end before it can open
    /// another one.
    pub(crate) fn recovery_time(&self, unhealthy_for: TrueTime) -> TrueTime {
        let network = &self.plan.network;
        let timings = &self.plan.timings;
        let round_trips = 1_500 * MS + 6 * network.peer_delay.max + 3 * network.commit_delay.max;
        if unhealthy_for + 2 * timings.heartbeat_ms * MS + SECOND < self.plan.min_lease_ms() * MS {
            return round_trips;
        }
        round_trips + timings.extend_for_drift(timings.end_lease_after_ms()) * MS
    }

    /// Since when the machine has been ready, and why it was not before. If it is not ready now,
    /// the error is the reason.
    pub(crate) fn ready_since(
        &self,
        machine: MachineIndex,
    ) -> Result<(TrueTime, &'static str), &'static str> {
        let health = &self.machines[machine].health;
        let since = health.healthy_since.ok_or(health.reason)?;
        let recovered_at = since + self.recovery_time(health.unhealthy_for);
        let retried_at = health.last_message_fault_at.map_or(0, |at| at + MESSAGE_FAULT_DELAY);
        let ready_at = recovered_at.max(retried_at);
        let reason = if retried_at > recovered_at { MESSAGE_LOST } else { health.reason };
        if ready_at > self.now { Err(reason) } else { Ok((ready_at, reason)) }
    }

    /// A reason that may have kept the machine from granting at some time since `from`, if there is
    /// one.
    pub(crate) fn unready_reason_since(
        &self,
        machine: MachineIndex,
        from: TrueTime,
    ) -> Option<&'static str> {
        match self.ready_since(machine) {
            Err(reason) => Some(reason),
            Ok((since, reason)) => (since > from).then_some(reason),
        }
    }
}
