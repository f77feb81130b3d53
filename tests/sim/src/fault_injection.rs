//! Carries out the faults of a run.

use leasehold_core::ledger::command::Command;
use leasehold_core::time::Timings;

use crate::clock::{MS, SECOND, TrueTime};
use crate::engine::EngineStage;
use crate::event::{MachineIndex, ProcessIndex, SimEvent};
use crate::fault::{FaultTarget, SimFault, stutter_ms};
use crate::network::NetworkPeer;
use crate::plan::FaultProfile;
use crate::world::SimWorld;

/// How long a node drains before it stops.
const DRAIN_TIME: TrueTime = SECOND;
/// One in this many effects is delayed by a pause.
const MID_STEP_PAUSE_ODDS: u64 = 4_000;

impl SimWorld {
    pub(crate) fn on_fault(&mut self, fault: &SimFault) {
        if self.is_healed {
            return;
        }
        self.trace(|| format!("fault {fault:?}"));
        match *fault {
            SimFault::Crash { victim, downtime: down, is_proven } => {
                self.crash_victim(victim, down, is_proven)
            }
            SimFault::Drain { victim, downtime: down } => self.drain(victim, down),
            SimFault::Pause { victim, lasts } => self.pause(victim, lasts, false),
            SimFault::Suspend { victim, lasts } => self.pause(victim, lasts, true),
            SimFault::WallStep { victim, by_ms } => self.step_wall(victim, by_ms),
            SimFault::Isolate { victim, lasts, with_engines, is_one_way } => {
                self.isolate(victim, lasts, with_engines, is_one_way);
            }
            SimFault::PartitionSite { victim, lasts } => self.partition_site(victim, lasts),
            SimFault::PartitionEngines { victim, lasts } => {
                if let Some(machine) = self.resolve_victim(victim) {
                    self.usage_counts.count("fault partition, node from engines");
                    self.partition_engines(machine, self.now + lasts);
                }
            }
            SimFault::PartitionEngine { engine, machine, lasts, is_one_way } => {
                let way = if is_one_way { ", one way" } else { "" };
                self.usage_counts.count(&format!("fault partition, engine from node{way}"));
                let (engine, machine) =
                    (NetworkPeer::Engine(engine), NetworkPeer::Machine(machine));
                self.partitions.partition(machine, engine, self.now + lasts);
                if !is_one_way {
                    self.partitions.partition(engine, machine, self.now + lasts);
                }
            }
            SimFault::LeaderChange => {
                self.usage_counts.count("fault leadership moved");
                self.become_leaderless();
            }
            SimFault::NoLeader { lasts } => {
                self.usage_counts.count("fault nobody elected");
                self.raft.no_leader_until = self.now + lasts;
                self.become_leaderless();
            }
            SimFault::DuplicateProcess { machine, lasts, is_cut_off } => {
                self.start_duplicate_process(machine, lasts, is_cut_off)
            }
            SimFault::Members(change) => self.change_members(change),
            SimFault::Split { group_mask: ones, lasts } => self.split(ones, lasts),
            SimFault::Stutter { victim, times } => self.stutter(victim, times),
            SimFault::EngineCrash { engine } => self.crash_engine(engine),
            SimFault::SlowCommits { lasts } => {
                self.usage_counts.count("fault commits late by seconds");
                self.raft.stalled_until = self.now + lasts;
            }
            SimFault::SlowApply { victim, lasts } => {
                if let Some(machine) = self.resolve_victim(victim) {
                    self.usage_counts.count("fault node applies the log late");
                    self.machines[machine].apply_stalled_until = self.now + lasts;
                }
            }
            SimFault::NewEntitlement => self.replace_entitlement(),
            SimFault::ChangeTimings(timings) => self.change_timings(timings),
            SimFault::Order(ordered) => self.apply_operator_order(ordered),
        }
    }

    pub(crate) fn resolve_victim(&self, victim: FaultTarget) -> Option<MachineIndex> {
        match victim {
            FaultTarget::Machine(machine) => {
                // The node may run on another machine by now.
                let node = self.machines[machine].node;
                self.machines.iter().rposition(|it| it.node == node)
            }
            FaultTarget::Leader => self.raft.leader.map(|leader| self.processes[leader].machine),
        }
    }

    fn crash_victim(&mut self, victim: FaultTarget, down: TrueTime, is_proven: bool) {
        let Some(machine) = self.resolve_victim(victim) else { return };
        if self.machines[machine].process.is_none() {
            return;
        }
        let leads = self.raft.leader.is_some_and(|it| self.processes[it].machine == machine);
        self.usage_counts.count(if leads { "fault leader killed" } else { "fault node killed" });
        if !is_proven {
            self.usage_counts.count("fault node back without proof that its predecessor is gone");
            self.machines[machine].predecessors.clear();
        }
        self.crash(machine);
        self.queue.push(self.now + down, SimEvent::Restart { machine });
    }

    pub(crate) fn crash(&mut self, machine: MachineIndex) {
        let Some(process) = self.machines[machine].process.take() else { return };
        self.trace(|| format!("process {process} on machine {machine} dies"));
        self.collect_grantor_counters(process);
        let dead = &mut self.processes[process];
        dead.is_running = false;
        dead.leader_state = None;
        dead.elected = None;
        // Sometimes the disk keeps an older snapshot, and the new process applies the log after it
        // again.
        let ledger = std::mem::take(&mut dead.replica.ledger);
        let applied = dead.applied;
        if self.machines[machine].disk.0 == 0 || !self.rng.chance(200) {
            self.machines[machine].disk = (applied, ledger);
        }
    }

    pub(crate) fn on_restart(&mut self, machine: MachineIndex) {
        let at = &self.machines[machine];
        if at.process.is_some() || at.is_retired || (at.is_removed && self.is_healed) {
            return;
        }
        let gone = at.predecessors.clone();
        self.usage_counts.count("process started again");
        self.start_process(machine, gone);
    }

    fn drain(&mut self, victim: FaultTarget, down: TrueTime) {
        let Some(machine) = self.resolve_victim(victim) else { return };
        let Some(process) = self.machines[machine].process else { return };
        if self.processes[process].paused_until > self.now {
            return;
        }
        self.usage_counts.count("fault node drained and restarted");
        let now = self.clock_of(process);
        self.processes[process].grantor.drain(now);
        self.processes[process].is_draining = true;
        self.run_until_idle(process);
        self.queue.push(self.now + DRAIN_TIME, SimEvent::Stop { process, downtime: down });
    }

    /// Stops a drained process: it gives up its lease and ends.
    pub(crate) fn stop(&mut self, process: ProcessIndex, down: TrueTime) {
        let machine = self.processes[process].machine;
        let now = self.clock_of(process);
        let close = self.processes[process].grantor.retire(now).map(|it| self.mutated_close(it));
        self.run_until_idle(process);
        let leader = self.raft.leader.map(|leader| self.processes[leader].machine);
        if let (Some(close), Some(leader)) = (close, leader)
            && self.is_connected(machine, leader)
        {
            self.append(vec![close], None);
        }
        self.crash(machine);
        self.queue.push(self.now + down, SimEvent::Restart { machine });
    }

    /// Sets the wall clock forward or back. It is not set back while the steady clock stands still:
    /// only the wall clock shows such a pause, so this case is outside of the design's assumptions.
    fn step_wall(&mut self, victim: FaultTarget, by_ms: i64) {
        let Some(machine) = self.resolve_victim(victim) else { return };
        let is_back = by_ms < 0;
        let unseen = &mut self.machines[machine].clock_faults;
        if is_back && unseen.stood_still {
            return;
        }
        unseen.was_set_back |= is_back;
        self.machines[machine].has_jumped |= !is_back;
        let way = if is_back { "back" } else { "forward" };
        self.usage_counts.count(&format!("fault wall clock stepped {way}"));
        self.machines[machine].clock.step_wall(by_ms);
        self.mark_unhealthy(machine, "its wall clock was set");
    }

    fn pause(&mut self, victim: FaultTarget, lasts: TrueTime, is_suspended: bool) {
        let Some(machine) = self.resolve_victim(victim) else { return };
        let Some(process) = self.machines[machine].process else { return };
        let is_masked = is_suspended && self.machines[machine].clock_faults.was_set_back;
        if self.processes[process].paused_until > self.now || is_masked {
            return;
        }
        self.processes[process].paused_until = self.now + lasts;
        self.queue.push(self.now + lasts, SimEvent::Resume { process });
        if is_suspended {
            self.usage_counts.count("fault machine frozen with its steady clock");
            self.machines[machine].clock.freeze(self.now, lasts);
            self.machines[machine].clock_faults.stood_still = true;
            self.machines[machine].has_jumped = true;
        } else {
            self.usage_counts.count("fault node paused");
        }
    }

    /// Sometimes pauses a process between a decision and its effect.
    pub(crate) fn maybe_pause_mid_step(&mut self, process: ProcessIndex) {
        let is_calm = self.plan.profile == FaultProfile::SingleFault || self.is_healed;
        if is_calm || self.is_paused(process) || self.rng.below(MID_STEP_PAUSE_ODDS) > 0 {
            return;
        }
        let lasts = self.rng.between(MS, 2 * self.plan.timings.lease_ms * MS);
        self.usage_counts.count("fault node paused in the middle of a step");
        self.trace(|| format!("process {process} is paused in the middle of a step"));
        self.processes[process].paused_until = self.now + lasts;
        self.queue.push(self.now + lasts, SimEvent::Resume { process });
        self.update_health();
    }

    pub(crate) fn resume(&mut self, process: ProcessIndex) {
        let resumed = &mut self.processes[process];
        if resumed.paused_until > self.now {
            return;
        }
        if resumed.is_running {
            for effect in std::mem::take(&mut resumed.deferred_effects) {
                self.perform_grantor_effect(process, effect);
            }
            self.run_until_idle(process);
        }
        let resumed = &mut self.processes[process];
        // Messages that arrived in the pause are handled in any order.
        let mut backlog = std::mem::take(&mut resumed.backlog);
        while !backlog.is_empty() {
            let next = self.rng.index(backlog.len().min(4));
            let event = backlog.remove(next);
            self.queue.push(self.now, event);
        }
    }

    fn isolate(
        &mut self,
        victim: FaultTarget,
        lasts: TrueTime,
        with_engines: bool,
        is_one_way: bool,
    ) {
        let Some(machine) = self.resolve_victim(victim) else { return };
        let until = self.now + lasts;
        let is_outward = self.rng.chance(500);
        self.usage_counts.count(match (is_one_way, is_outward) {
            (false, _) => "fault partition, both ways",
            (true, true) => "fault partition, one way, node not heard",
            (true, false) => "fault partition, one way, node deaf",
        });
        for other in (0..self.machines.len()).filter(|other| *other != machine) {
            let (one, other) = (NetworkPeer::Machine(machine), NetworkPeer::Machine(other));
            if !is_one_way || is_outward {
                self.partitions.partition(one, other, until);
            }
            if !is_one_way || !is_outward {
                self.partitions.partition(other, one, until);
            }
        }
        if with_engines {
            self.partition_engines(machine, until);
        }
    }

    fn partition_site(&mut self, victim: FaultTarget, lasts: TrueTime) {
        let Some(machine) = self.resolve_victim(victim) else { return };
        self.usage_counts.count("fault partition, site with its engines");
        self.partition_with_engines(machine, self.now + lasts);
    }

    /// Cuts the machine off together with the engines that use it, and some others. They can reach
    /// each other and nothing else.
    fn partition_with_engines(&mut self, machine: MachineIndex, until: TrueTime) {
        let here = NetworkPeer::Machine(machine);
        let others = (0..self.machines.len()).filter(|other| *other != machine);
        let others: Vec<NetworkPeer> = others.map(NetworkPeer::Machine).collect();
        for other in &others {
            self.partition_both_ways(here, *other, until);
        }
        for engine in 0..self.engines.len() {
            let is_inside = match &self.engines[engine].stage {
                EngineStage::Licensed(held) => self.machine_for(engine, held.node) == machine,
                EngineStage::Idle { .. } | EngineStage::Requesting(_) => engine % 2 == 0,
            };
            let engine = NetworkPeer::Engine(engine);
            if is_inside {
                others.iter().for_each(|other| self.partition_both_ways(engine, *other, until));
            } else {
                self.partition_both_ways(engine, here, until);
            }
        }
    }

    fn partition_both_ways(&mut self, one: NetworkPeer, other: NetworkPeer, until: TrueTime) {
        self.partitions.partition(one, other, until);
        self.partitions.partition(other, one, until);
    }

    fn split(&mut self, ones: u64, lasts: TrueTime) {
        let is_one = |machine: &usize| ones >> machine & 1 == 1;
        let (ones, others): (Vec<usize>, Vec<usize>) =
            (0..self.machines.len()).partition(|machine| is_one(machine));
        if ones.is_empty() || others.is_empty() {
            return;
        }
        self.usage_counts.count("fault partition, cluster in two");
        for one in &ones {
            for other in &others {
                let until = self.now + lasts;
                self.partition_both_ways(
                    NetworkPeer::Machine(*one),
                    NetworkPeer::Machine(*other),
                    until,
                );
            }
        }
    }

    fn stutter(&mut self, victim: FaultTarget, times: u64) {
        let Some(machine) = self.resolve_victim(victim) else { return };
        self.usage_counts.count("fault machine frozen again and again below the margin");
        let victim = FaultTarget::Machine(machine);
        let halted = stutter_ms(&self.plan.initial_timings) * MS;
        for time in 0..times {
            let fault = SimFault::Suspend { victim, lasts: halted };
            self.queue.push(self.now + time * 2 * halted, SimEvent::Fault(fault));
        }
    }

    fn partition_engines(&mut self, machine: MachineIndex, until: TrueTime) {
        for engine in 0..self.engines.len() {
            self.partition_both_ways(
                NetworkPeer::Engine(engine),
                NetworkPeer::Machine(machine),
                until,
            );
        }
    }

    fn start_duplicate_process(
        &mut self,
        machine: MachineIndex,
        lasts: TrueTime,
        is_cut_off: bool,
    ) {
        let Some(old) = self.resolve_victim(FaultTarget::Machine(machine)) else { return };
        let has_twin = self.machines.iter().filter(|it| it.node == self.machines[old].node).count();
        if self.machines[old].process.is_none() || self.machines[old].is_removed || has_twin > 1 {
            return;
        }
        self.usage_counts.count("fault two processes under one node id");
        let (node, site) = (self.machines[old].node, self.machines[old].site.clone());
        let new = self.add_machine(node, site);
        self.machines[new].disk = self.machines[old].disk.clone();
        self.machines[old].is_retired = true;
        if is_cut_off {
            self.partition_with_engines(old, self.now + lasts);
        }
        if self.raft.leader == self.machines[old].process {
            self.become_leaderless();
        }
        self.start_process(new, Vec::new());
        self.queue.push(self.now + lasts, SimEvent::Retire { machine: old });
    }

    fn change_timings(&mut self, timings: Timings) {
        if self.raft.leader.is_none() {
            self.queue.push(self.now + 200 * MS, SimEvent::Fault(SimFault::ChangeTimings(timings)));
            return;
        }
        let after = self.raft.ledger.timings_change_number();
        self.append(vec![Command::SetTimings { after, timings }], None);
    }

    fn replace_entitlement(&mut self) {
        if self.raft.leader.is_none() {
            let at = self.now + 200 * MS;
            self.queue.push(at, SimEvent::Fault(SimFault::NewEntitlement));
            return;
        }
        self.usage_counts.count("fault entitlement replaced");
        let command = self.entitlements.next_entitlement(&mut self.rng);
        self.append(vec![command], None);
    }
}
