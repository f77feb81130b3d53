//! The simulator's ground truth about the health of each machine: whether anything except its own
//! software could keep it from granting, such as a pause, a partition or a missing leader. The
//! checks use it to tell a failure that a fault explains from a bug. It is updated with every Raft
//! tick, after every fault, and before a lost call is checked.
//!
//! A machine is *healthy* while no fault affects it. It is *ready* once it has also had the time to
//! recover from the last one.

use leasehold_ledger::LeaseRecord;
use leasehold_machines::ClusterProcess;
use leasehold_machines::clock::{MS, SECOND, TrueTime};

use crate::event::{MachineIndex, ProcessIndex};
use crate::network::NetworkPeer;
use crate::world::SimWorld;

/// Since when a machine has been healthy, and which faults have hit it.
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
    /// A leader that receives the node's messages while the node receives none from it, and since
    /// when.
    pub(crate) one_way_partition: Option<(ProcessIndex, TrueTime)>,
    /// When a message between this machine and another one was last lost or late.
    pub(crate) last_message_fault_at: Option<TrueTime>,
    /// Another machine has taken over its node id.
    pub(crate) is_retired: bool,
    pub(crate) is_removed: bool,
    /// What happened to the clocks since the grantor last read them.
    pub(crate) clock_faults: UnobservedClockFaults,
    /// Whether the wall clock ran ahead of the steady one since the process started, as after a
    /// suspend.
    pub(crate) has_jumped: bool,
    /// The machine applies no log entries before this time.
    pub(crate) apply_stalled_until: TrueTime,
}

/// Clock faults since the grantor last read the clocks. A wall clock that is set back can hide that
/// the steady clock stood still, so the simulator never injects both between two readings.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct UnobservedClockFaults {
    pub(crate) stood_still: bool,
    pub(crate) was_set_back: bool,
}

impl MachineHealth {
    /// Whether the machine is a voter.
    pub(crate) fn is_member(&self) -> bool {
        !self.is_retired && !self.is_removed
    }

    pub(crate) fn on_start(&mut self, now: TrueTime) {
        self.clock_faults = UnobservedClockFaults::default();
        self.has_jumped = false;
        self.started_at = now;
    }
}

/// How long a lost message between nodes can delay them. Both sides retry after half a second, and
/// may have to do so a second time.
const MESSAGE_FAULT_DELAY: TrueTime = 2 * SECOND;

impl SimWorld {
    pub(crate) fn update_health(&mut self) {
        for machine in 0..self.machines.len() {
            self.record_health(machine, self.is_healthy(machine));
            self.record_contact(machine);
            self.check_one_way_partition(machine);
        }
    }

    fn record_contact(&mut self, machine: MachineIndex) {
        let now = self.now;
        let is_ready = self.ready_since(machine).is_some();
        let is_awake =
            self.machines[machine].process.is_some_and(|process| !self.is_paused(process));
        let is_cut_off = self.leader_machine().map(NetworkPeer::Machine).map(|leader| {
            self.network.partitions.is_partitioned(NetworkPeer::Machine(machine), leader, now)
        });
        let health = &mut self.health[machine];
        let is_silent = !is_awake || is_cut_off.unwrap_or(health.silent_since.is_some());
        health.awake_since = health.awake_since.or(Some(now)).filter(|_| is_awake);
        health.silent_since = health.silent_since.or(Some(now)).filter(|_| is_silent);
        health.last_ready_at = is_ready.then_some(now).or(health.last_ready_at);
    }

    /// Checks that a node which receives no messages loses its lease. Otherwise it would hold units
    /// that it can't grant.
    fn check_one_way_partition(&mut self, machine: MachineIndex) {
        let Some(leader) = self.leader_across_one_way_partition(machine) else {
            self.health[machine].one_way_partition = None;
            return;
        };
        let since = match self.health[machine].one_way_partition {
            Some((recorded_leader, since)) if recorded_leader == leader => since,
            Some(_) | None => self.now,
        };
        self.health[machine].one_way_partition = Some((leader, since));
        // The leader ignores the node's heartbeats once the node has received no response for one
        // lease duration. The lease ends another one after the last heartbeat that counted.
        let timings = self.plan.timings;
        let max_duration = 2 * timings.extend_for_drift(timings.end_lease_after_ms()) * MS;
        let node = self.machines[machine].node;
        let lease = self.raft.ledger.node(node).and_then(|node| node.lease.as_ref());
        // A late heartbeat of an earlier process renews that one's lease once more.
        let process = self.machines[machine].process.map(|process| self.processes[process].id);
        let lease = lease.filter(|lease| Some(lease.process) == process);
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
        // The leader measures the time without responses in heartbeats, and a paused node sends none.
        if self.is_paused(self.machines[machine].process?) || self.count_processes(node) > 1 {
            return None;
        }
        let node_peer = NetworkPeer::Machine(machine);
        let leader_peer = NetworkPeer::Machine(self.processes[leader].machine);
        let is_one_way = self.network.partitions.is_partitioned(leader_peer, node_peer, self.now)
            && !self.network.partitions.is_partitioned(node_peer, leader_peer, self.now);
        is_one_way.then_some(leader)
    }

    /// Records a momentary fault, after which the machine needs some time to recover.
    pub(crate) fn mark_unhealthy(&mut self, machine: MachineIndex) {
        self.record_health(machine, false);
    }

    fn record_health(&mut self, machine: MachineIndex, is_healthy: bool) {
        let now = self.now;
        let recovery = self.recovery_time(0);
        let health = &mut self.health[machine];
        match (is_healthy, health.healthy_since) {
            (true, Some(_)) | (false, None) => {}
            (true, None) => {
                health.healthy_since = Some(now);
                health.unhealthy_for = now - health.unhealthy_since;
            }
            (false, Some(since)) => {
                // If the machine had no time to recover, this continues its last unhealthy period.
                if now - since > recovery {
                    health.unhealthy_since = now;
                }
                health.healthy_since = None;
                self.note_fault();
            }
        }
    }

    fn is_healthy(&self, machine: MachineIndex) -> bool {
        self.machines[machine].process.is_some_and(|process| {
            !self.is_paused(process) && self.may_hold_lease(process) && self.can_commit(process)
        })
    }

    /// Whether the process is the only one of an admitted node, and no predecessor may have its lease.
    fn may_hold_lease(&self, process: ProcessIndex) -> bool {
        let ClusterProcess { machine, node, id, ended_predecessors, .. } = &self.processes[process];
        let is_of_predecessor = |lease: &LeaseRecord| {
            lease.live && lease.process != *id && !ended_predecessors.contains(&lease.process)
        };
        self.health[*machine].is_member()
            && self.count_processes(*node) == 1
            && self.raft.ledger.node(*node).is_some_and(|record| {
                record.fence.is_none()
                    && !record.removed
                    && !record.lease.as_ref().is_some_and(is_of_predecessor)
            })
    }

    /// Whether the process knows and reaches a working leader, and applies the log.
    fn can_commit(&self, process: ProcessIndex) -> bool {
        self.working_leader().is_some_and(|leader| {
            self.is_connected(self.processes[process].machine, self.processes[leader].machine)
                && self.raft.nodes[process].leader == Some(leader)
                && self.applies_at(process) <= self.now
        })
    }

    /// The leader, if it has a quorum, runs its allocator, and commits and applies entries.
    pub(crate) fn working_leader(&self) -> Option<ProcessIndex> {
        self.raft.leader.filter(|leader| {
            self.has_quorum(*leader)
                && self.raft.nodes[*leader].term() == Some(self.raft.term)
                && self.raft.stalled_until.max(self.applies_at(*leader)) <= self.now
        })
    }

    /// From when the process applies log entries again.
    pub(crate) fn applies_at(&self, process: ProcessIndex) -> TrueTime {
        self.health[self.processes[process].machine].apply_stalled_until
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

    /// Since when the machine has been ready, if it is now.
    pub(crate) fn ready_since(&self, machine: MachineIndex) -> Option<TrueTime> {
        let health = &self.health[machine];
        let recovered_at = health.healthy_since? + self.recovery_time(health.unhealthy_for);
        let retried_at = health.last_message_fault_at.map_or(0, |at| at + MESSAGE_FAULT_DELAY);
        Some(recovered_at.max(retried_at)).filter(|at| *at <= self.now)
    }

    /// Whether no fault can have kept the machine from granting since `from`.
    pub(crate) fn was_ready_since(&self, machine: MachineIndex, from: TrueTime) -> bool {
        self.ready_since(machine).is_some_and(|since| since <= from)
    }
}
