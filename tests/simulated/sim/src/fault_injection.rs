//! Fault injection for the cluster simulation: crashes, pauses, clock faults, network partitions
//! and operators' changes. `fault` draws the schedule, and the event loop calls `on_fault` when a
//! fault is due. A fault is skipped if it does not apply at that moment, such as the crash of a
//! machine that is down. Each injected fault is counted for `coverage`.

use leasehold_grantor::message::GrantorEffect;
use leasehold_ledger::Placement;
use leasehold_ledger::command::Command;
use leasehold_ledger::time::Timings;
use leasehold_machines::clock::{MS, SECOND, TrueTime};
use leasehold_machines::commands::place_command;

use crate::engine::EngineStage;
use crate::event::{MachineIndex, ProcessEvent, ProcessIndex, SimEvent};
use crate::fault::{FaultTarget, SimFault, stutter_ms};
use crate::network::NetworkPeer;
use crate::plan::FaultProfile;
use crate::raft::{RaftNode, RaftSnapshot};
use crate::world::SimWorld;

/// How long a node drains before it stops.
const DRAIN_TIME: TrueTime = SECOND;
/// One in this many effects is delayed by a pause.
const MID_STEP_PAUSE_ODDS: u64 = 4_000;

/// The pause or the planned stop of a process.
#[derive(Debug, Default)]
pub(crate) struct Interruption {
    pub(crate) paused_until: TrueTime,
    /// The events that arrived during the pause.
    pub(crate) backlog: Vec<SimEvent>,
    /// Effects that were not performed yet when the process was paused.
    pub(crate) deferred_effects: Vec<GrantorEffect>,
    pub(crate) is_draining: bool,
    /// The last commands of a process that has retired, and its downtime.
    stopping: Option<(Vec<Command>, TrueTime)>,
}

impl SimWorld {
    pub(crate) fn on_fault(&mut self, fault: &SimFault) {
        if self.is_healed {
            return;
        }
        self.trace(|| format!("fault {fault:?}"));
        if fault.waits_for_leader() && self.raft.leader.is_none() {
            return self.queue.push(self.now + 200 * MS, SimEvent::Fault(fault.clone()));
        }
        match *fault {
            SimFault::Crash { victim, downtime, is_proven } => {
                self.crash_victim(victim, downtime, is_proven)
            }
            SimFault::Drain { victim, downtime } => self.drain(victim, downtime),
            SimFault::LateEntry { kind, ref commands } => self.append_late(kind, commands),
            SimFault::Pause { victim, lasts } => self.pause(victim, lasts, false),
            SimFault::Suspend { victim, lasts } => self.pause(victim, lasts, true),
            SimFault::WallStep { victim, by_ms } => self.step_wall(victim, by_ms),
            SimFault::Isolate { victim, lasts, with_engines, is_one_way } => {
                self.isolate(victim, lasts, with_engines, is_one_way);
            }
            SimFault::PartitionSite { victim, lasts } => self.partition_site(victim, lasts),
            SimFault::PartitionEngines { victim, lasts } => {
                if let Some(machine) = self.resolve_victim(victim) {
                    self.event_counts.count("fault partition, node from engines");
                    self.partition_engines(machine, self.now + lasts);
                }
            }
            SimFault::PartitionEngine { engine, machine, lasts, is_one_way } => {
                let direction = if is_one_way { ", one way" } else { "" };
                self.event_counts.count(&format!("fault partition, engine from node{direction}"));
                let engine = NetworkPeer::Engine(engine);
                let machine = NetworkPeer::Machine(machine);
                self.network.partitions.partition(machine, engine, self.now + lasts);
                if !is_one_way {
                    self.network.partitions.partition(engine, machine, self.now + lasts);
                }
            }
            SimFault::LeaderChange => {
                self.event_counts.count("fault leadership moved");
                self.become_leaderless();
            }
            SimFault::NoLeader { lasts } => {
                self.event_counts.count("fault no leader elected");
                self.raft.no_leader_until = self.now + lasts;
                self.become_leaderless();
            }
            SimFault::DuplicateProcess { machine, lasts, is_cut_off } => {
                self.start_duplicate_process(machine, lasts, is_cut_off)
            }
            SimFault::Members(change) => self.change_members(change),
            SimFault::Split { group_mask, lasts } => self.split(group_mask, lasts),
            SimFault::Stutter { victim, times } => self.stutter(victim, times),
            SimFault::EngineCrash { engine } => self.crash_engine(engine),
            SimFault::SlowCommits { lasts } => {
                self.event_counts.count("fault commits late by seconds");
                self.raft.stalled_until = self.now + lasts;
            }
            SimFault::SlowApply { victim, lasts } => {
                if let Some(machine) = self.resolve_victim(victim) {
                    self.event_counts.count("fault node applies the log late");
                    self.health[machine].apply_stalled_until = self.now + lasts;
                }
            }
            SimFault::Place { set, ref placement } => self.place(set, placement),
            SimFault::NewEntitlement => self.replace_entitlement(),
            SimFault::ChangeTimings(timings) => self.change_timings(timings),
            SimFault::Tenants(fault) => self.apply_tenant_fault(fault),
            SimFault::Order(order) => self.apply_operator_order(order),
        }
    }

    /// The machine that a fault hits now. `None` if the target is the leader, and there is none.
    pub(crate) fn resolve_victim(&self, victim: FaultTarget) -> Option<MachineIndex> {
        match victim {
            // The node may run on another machine by now.
            FaultTarget::Machine(machine) => self.machine_of(self.machines[machine].node),
            FaultTarget::Leader => self.leader_machine(),
        }
    }

    fn crash_victim(&mut self, victim: FaultTarget, downtime: TrueTime, is_proven: bool) {
        let Some(machine) = self.resolve_victim(victim) else { return };
        if self.machines[machine].process.is_none() {
            return;
        }
        let is_leader = self.leader_machine() == Some(machine);
        self.event_counts.count(if is_leader {
            "fault leader killed"
        } else {
            "fault node killed"
        });
        if !is_proven {
            self.event_counts.count("fault node back without proof that its predecessor is gone");
            self.machines[machine].predecessors.clear();
            self.health[machine].replaced_at = Some(self.now);
        }
        self.crash(machine);
        self.queue.push(self.now + downtime, SimEvent::Restart { machine });
    }

    /// Kills the process of a machine, if one runs. The caller schedules any restart.
    pub(crate) fn crash(&mut self, machine: MachineIndex) {
        let Some(process) = self.end_process(machine) else { return };
        self.trace(|| format!("process {process} on machine {machine} dies"));
        self.collect_grantor_counters(process);
        self.health[machine].awake_since = None;
        let RaftNode { applied, replica, .. } = std::mem::take(&mut self.raft.nodes[process]);
        // Sometimes the disk keeps an older snapshot, and the new process applies the log after it
        // again.
        // With a record, it would grant from that old state, but a real node replays its own log first.
        if self.raft.snapshots[machine].applied == 0
            || self.machines[machine].record.is_some()
            || !self.rng.chance_per_mille(200)
        {
            self.raft.snapshots[machine] = RaftSnapshot { applied, ledger: replica.ledger };
        }
    }

    pub(crate) fn on_restart(&mut self, machine: MachineIndex) {
        let health = &self.health[machine];
        let stays_down = self.outsiders.contains(&machine) || (health.is_removed && self.is_healed);
        if self.machines[machine].process.is_some() || health.is_retired || stays_down {
            return;
        }
        self.event_counts.count("process started again");
        self.start_process(machine);
    }

    /// Begins an orderly shutdown: the grantor grants nothing new, and the process stops later.
    fn drain(&mut self, victim: FaultTarget, downtime: TrueTime) {
        let Some(machine) = self.resolve_victim(victim) else { return };
        let Some(process) = self.machines[machine].process else { return };
        if self.is_paused(process) {
            return;
        }
        self.event_counts.count("fault node drained and restarted");
        let now = self.clock_of(process);
        self.processes[process].grantor.drain(now);
        self.interruptions[process].is_draining = true;
        self.health[machine].drained_at = Some(self.now);
        self.run_until_idle(process);
        self.schedule(self.now + DRAIN_TIME, process, ProcessEvent::Stop { downtime });
    }

    /// Stops a drained process: it gives up its lease and ends.
    pub(crate) fn stop(&mut self, process: ProcessIndex, downtime: TrueTime) {
        let now = self.clock_of(process);
        let close = self.processes[process].grantor.retire(now);
        let close: Vec<_> = close.into_iter().map(|command| self.mutated_close(command)).collect();
        self.interruptions[process].stopping.get_or_insert((close, downtime));
        self.run_until_idle(process);
        self.finish_stop(process);
    }

    /// Ends a process that has retired, as soon as its record is on the disk.
    pub(crate) fn finish_stop(&mut self, process: ProcessIndex) {
        let state = &self.cluster.processes[process];
        let (machine, stopping) = (state.machine, &mut self.interruptions[process].stopping);
        let Some((close, downtime)) = stopping.take_if(|_| state.grantor.is_record_saved()) else {
            return;
        };
        // The lease is closed only if the node can reach a leader.
        if let Some(leader) = self.leader_machine()
            && !close.is_empty()
            && self.is_connected(machine, leader)
        {
            self.close_lease(close);
        }
        // In a rolling restart, the calls that have just moved are listed again.
        if self.plan.profile == FaultProfile::Overlapping && self.rng.chance_per_mille(600) {
            let victim = FaultTarget::Machine((machine + 1) % self.plan.machines);
            let downtime = self.rng.below(self.plan.timings.lease_ms * MS);
            self.queue.push(
                self.now + 2 * downtime,
                SimEvent::Fault(SimFault::Drain { victim, downtime }),
            );
        }
        self.crash(machine);
        self.queue.push(self.now + downtime, SimEvent::Restart { machine });
    }

    /// Appends `CloseLease`. The list of running calls shares its entry, comes later, or is lost.
    fn close_lease(&mut self, mut commands: Vec<Command>) {
        if commands.len() > 1 && self.rng.chance_per_mille(500) {
            let lists = commands.split_off(1);
            if self.rng.chance_per_mille(300) {
                self.event_counts.count("fault list of calls lost");
            } else {
                let at = self.now + self.rng.below(self.plan.timings.lease_ms * MS);
                let late =
                    SimFault::LateEntry { kind: "fault list of calls late", commands: lists };
                self.queue.push(at, SimEvent::Fault(late));
            }
        }
        self.append(commands, None);
    }

    fn append_late(&mut self, kind: &str, commands: &[Command]) {
        if self.raft.leader.is_some() {
            self.event_counts.count(kind);
            self.append(commands.to_vec(), None);
        }
    }

    /// Sets the wall clock forward or back. It is not set back while the steady clock stands still:
    /// only the wall clock shows such a pause, so this case is outside of the design's assumptions.
    fn step_wall(&mut self, victim: FaultTarget, by_ms: i64) {
        let Some(machine) = self.resolve_victim(victim) else { return };
        let is_back = by_ms < 0;
        let clock_faults = &mut self.health[machine].clock_faults;
        if is_back && clock_faults.stood_still {
            return;
        }
        clock_faults.was_set_back |= is_back;
        self.health[machine].has_jumped |= !is_back;
        let direction = if is_back { "back" } else { "forward" };
        self.event_counts.count(&format!("fault wall clock stepped {direction}"));
        self.machines[machine].clock.step_wall(by_ms);
        self.note_wall_step(by_ms);
        self.mark_unhealthy(machine);
    }

    /// Pauses a process. If `is_suspended`, its steady clock stops, too.
    fn pause(&mut self, victim: FaultTarget, lasts: TrueTime, is_suspended: bool) {
        let Some(machine) = self.resolve_victim(victim) else { return };
        let Some(process) = self.machines[machine].process else { return };
        // A wall clock that was just set back would hide the suspension: see `step_wall`.
        let is_masked = is_suspended && self.health[machine].clock_faults.was_set_back;
        if self.is_paused(process) || is_masked {
            return;
        }
        self.interruptions[process].paused_until = self.now + lasts;
        self.queue.push(self.now + lasts, SimEvent::Resume { process });
        if is_suspended {
            self.event_counts.count("fault machine frozen with its steady clock");
            self.cluster.machines[machine].clock.freeze(self.cluster.now, lasts);
            self.health[machine].clock_faults.stood_still = true;
            self.health[machine].has_jumped = true;
        } else {
            self.event_counts.count("fault node paused");
        }
    }

    /// Sometimes pauses a process between a decision and its effect.
    pub(crate) fn maybe_pause_mid_step(&mut self, process: ProcessIndex) {
        let is_calm = self.plan.profile == FaultProfile::SingleFault || self.is_healed;
        if is_calm || self.is_paused(process) || self.rng.below(MID_STEP_PAUSE_ODDS) > 0 {
            return;
        }
        let lasts = self.rng.between(MS, 2 * self.plan.timings.lease_ms * MS);
        self.event_counts.count("fault node paused in the middle of a step");
        self.trace(|| format!("process {process} is paused in the middle of a step"));
        self.interruptions[process].paused_until = self.now + lasts;
        self.queue.push(self.now + lasts, SimEvent::Resume { process });
        self.update_health();
    }

    /// Continues a process whose pause is over: first its deferred effects, then its backlog.
    pub(crate) fn resume(&mut self, process: ProcessIndex) {
        if self.is_paused(process) {
            return;
        }
        if self.processes[process].is_running {
            for effect in std::mem::take(&mut self.interruptions[process].deferred_effects) {
                self.release_effect(process, effect);
            }
            self.run_until_idle(process);
        }
        // Events that arrived during the pause are reordered: each next one is drawn from the
        // oldest four.
        let mut backlog = std::mem::take(&mut self.interruptions[process].backlog);
        while !backlog.is_empty() {
            let next = self.rng.index(backlog.len().min(4));
            let event = backlog.remove(next);
            self.queue.push(self.now, event);
        }
    }

    /// Partitions a machine from all others. If `is_one_way`, the direction is random.
    fn isolate(
        &mut self,
        victim: FaultTarget,
        lasts: TrueTime,
        with_engines: bool,
        is_one_way: bool,
    ) {
        let Some(machine) = self.resolve_victim(victim) else { return };
        let until = self.now + lasts;
        let is_outward = self.rng.chance_per_mille(500);
        self.event_counts.count(match (is_one_way, is_outward) {
            (false, _) => "fault partition, both ways",
            (true, true) => "fault partition, one way, node can't send",
            (true, false) => "fault partition, one way, node can't receive",
        });
        for other in (0..self.machines.len()).filter(|other| *other != machine) {
            let isolated = NetworkPeer::Machine(machine);
            let other = NetworkPeer::Machine(other);
            if !is_one_way || is_outward {
                self.network.partitions.partition(isolated, other, until);
            }
            if !is_one_way || !is_outward {
                self.network.partitions.partition(other, isolated, until);
            }
        }
        if with_engines {
            self.partition_engines(machine, until);
        }
    }

    fn partition_site(&mut self, victim: FaultTarget, lasts: TrueTime) {
        let Some(machine) = self.resolve_victim(victim) else { return };
        self.event_counts.count("fault partition, site with its engines");
        self.partition_with_engines(machine, self.now + lasts);
    }

    /// Partitions the machine together with the engines that use it, and some others. They can
    /// reach each other and nothing else.
    fn partition_with_engines(&mut self, machine: MachineIndex, until: TrueTime) {
        let here = NetworkPeer::Machine(machine);
        let others = (0..self.machines.len()).filter(|other| *other != machine);
        let others: Vec<NetworkPeer> = others.map(NetworkPeer::Machine).collect();
        for other in &others {
            self.partition_both_ways(here, *other, until);
        }
        for engine in 0..self.engines.len() {
            let is_inside = match &self.engines[engine].stage {
                EngineStage::Licensed(licensed) => {
                    self.machine_for(engine, licensed.node) == machine
                }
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

    fn partition_both_ways(&mut self, first: NetworkPeer, second: NetworkPeer, until: TrueTime) {
        self.network.partitions.partition(first, second, until);
        self.network.partitions.partition(second, first, until);
    }

    /// Partitions the machines that have a bit in `group_mask` from the others.
    fn split(&mut self, group_mask: u64, lasts: TrueTime) {
        let is_in_group = |machine: &MachineIndex| (group_mask >> machine) & 1 == 1;
        let (group, others): (Vec<_>, Vec<_>) = (0..self.machines.len()).partition(is_in_group);
        if group.is_empty() || others.is_empty() {
            return;
        }
        self.event_counts.count("fault partition, cluster in two");
        let until = self.now + lasts;
        for member in &group {
            for other in &others {
                self.partition_both_ways(
                    NetworkPeer::Machine(*member),
                    NetworkPeer::Machine(*other),
                    until,
                );
            }
        }
    }

    /// Schedules `times` short suspensions, with gaps of the same length.
    fn stutter(&mut self, victim: FaultTarget, times: u64) {
        let Some(machine) = self.resolve_victim(victim) else { return };
        self.event_counts.count("fault machine frozen again and again below the margin");
        let victim = FaultTarget::Machine(machine);
        let suspension = stutter_ms(&self.plan.initial_timings) * MS;
        for round in 0..times {
            let fault = SimFault::Suspend { victim, lasts: suspension };
            self.queue.push(self.now + round * 2 * suspension, SimEvent::Fault(fault));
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

    /// Starts a copy of a running node on a new machine, with the same id and disk. The original
    /// stops after `lasts`.
    fn start_duplicate_process(
        &mut self,
        machine: MachineIndex,
        lasts: TrueTime,
        is_cut_off: bool,
    ) {
        let Some(original) = self.resolve_victim(FaultTarget::Machine(machine)) else { return };
        let node = self.machines[original].node;
        if self.machines[original].process.is_none()
            || self.health[original].is_removed
            || self.machines_with(node).count() > 1
        {
            return;
        }
        self.event_counts.count("fault two processes under one node id");
        let site = self.machines[original].site.clone();
        let duplicate = self.add_machine(node, site, self.machines[original].role);
        self.raft.snapshots[duplicate] = self.raft.snapshots[original].clone();
        self.health[original].is_retired = true;
        self.health[original].replaced_at = Some(self.now);
        if is_cut_off {
            self.partition_with_engines(original, self.now + lasts);
        }
        if self.raft.leader == self.machines[original].process {
            self.become_leaderless();
        }
        self.start_process(duplicate);
        self.queue.push(self.now + lasts, SimEvent::Retire { machine: original });
    }

    fn change_timings(&mut self, timings: Timings) {
        let after = self.raft.ledger.timings_change_number();
        self.append(vec![Command::SetTimings { after, timings }], None);
    }

    fn place(&mut self, set: &str, placement: &Placement) {
        if self.raft.leader.is_some() {
            self.event_counts.count("fault autonomy given or taken");
            self.append(vec![place_command(&self.raft.ledger, set, placement.clone())], None);
        }
    }

    fn replace_entitlement(&mut self) {
        self.event_counts.count("fault entitlement replaced");
        let command = self.entitlements.next_entitlement(&mut self.rng);
        self.append(vec![command], None);
    }
}
