//! An abstract replicated log that gives the guarantees of Raft, and no others.
//!
//! The real leader appends entries, and they are committed in order. When another node becomes the
//! leader, a random part of the uncommitted entries is lost. The remaining ones are those that the
//! new leader's voters had accepted, and they are committed with its first entry. A leader that is
//! cut off, paused or replaced still believes that it leads until it learns otherwise, but nothing
//! that it proposes is committed.

use leasehold_core::id::NodeId;
use leasehold_core::ledger::command::{ActionOutcome, Command, CommandOutcome};
use leasehold_core::ledger::{Checkpoint, Ledger, check_transition};

use crate::clock::{MS, SECOND, TrueTime};
use crate::event::{MachineIndex, ProcessIndex, SimEvent};
use crate::fault::{FaultTarget, SimFault};
use crate::network::NetworkPeer;
use crate::plan::FaultProfile;
use crate::trace::debug_line;
use crate::world::SimWorld;

#[derive(Debug, Default)]
pub(crate) struct AbstractRaft {
    pub(crate) term: u64,
    pub(crate) leader: Option<ProcessIndex>,
    pub(crate) log: Vec<AbstractLogEntry>,
    pub(crate) committed: usize,
    /// The ledger after all committed entries.
    pub(crate) ledger: Ledger,
    /// The same ledger before the last command that was compared.
    last_compared: Ledger,
    /// When the leader steps down, if it has no majority until then.
    step_down_at: Option<TrueTime>,
    pub(crate) no_leader_until: TrueTime,
    /// Nothing is committed before this time.
    pub(crate) stalled_until: TrueTime,
}

#[derive(Debug)]
pub(crate) struct AbstractLogEntry {
    pub(crate) commands: Vec<Command>,
    pub(crate) origin: Option<ProposalOrigin>,
    pub(crate) outcomes: Vec<CommandOutcome>,
    /// The state of the ledger after this entry. Every process that applies the entry must reach
    /// the same state.
    pub(crate) checkpoint: Checkpoint,
}

/// Who proposed an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProposalOrigin {
    pub(crate) process: ProcessIndex,
    pub(crate) term: u64,
    pub(crate) token: u64,
}

/// How often the leadership is checked, and whether members lack entries.
pub(crate) const RAFT_TICK: TrueTime = 50 * MS;
/// How long a proposer waits for its commit, like the actor of a real node.
const COMMIT_TIMEOUT: TrueTime = 3_000 * MS;

impl SimWorld {
    pub(crate) fn propose(
        &mut self,
        process: ProcessIndex,
        term: u64,
        token: u64,
        commands: Vec<Command>,
    ) {
        let event = SimEvent::Proposed { process, term, token, index: None };
        self.queue.push(self.now + COMMIT_TIMEOUT, event);
        if self.raft.leader != Some(process) || self.raft.term != term {
            self.usage_counts.count("fault proposal of a deposed leader");
            return;
        }
        let frozen = commands.iter().find_map(|command| {
            if let Command::Freeze { node, .. } = command { Some(*node) } else { None }
        });
        self.append(commands, Some(ProposalOrigin { process, term, token }));
        if let Some(node) = frozen {
            self.partition_while_freezing(node);
        }
    }

    /// Sometimes cuts a node off just when its lease is being ended. Then the last messages from
    /// and to the node are as close to the end of the lease as possible.
    fn partition_while_freezing(&mut self, node: NodeId) {
        let machine = self.machines.iter().rposition(|machine| machine.node == node);
        let is_hostile = self.plan.profile == FaultProfile::LongPartitions && self.rng.chance(500);
        let Some(machine) = machine.filter(|_| is_hostile) else { return };
        let timings = self.plan.timings;
        let lasts = (timings.lease_ms + timings.unfreeze_after_ms()) * MS * 5 / 4;
        let victim = FaultTarget::Machine(machine);
        let at = self.now + self.rng.below(150 * MS);
        self.queue.push(at, SimEvent::Fault(SimFault::PartitionSite { victim, lasts }));
    }

    /// Sometimes kills a node just after it has merged the units of a moved checkout. The engine
    /// learns of the merge only with its next renewal, so it still holds the oldest receipt that is
    /// possible.
    pub(crate) fn kill_after_merge(&mut self, command: &Command, outcome: &CommandOutcome) {
        let (Command::Operate { node, .. }, CommandOutcome::Operated(outcomes)) =
            (command, outcome)
        else {
            return;
        };
        let is_merge = |it: &ActionOutcome| matches!(it, ActionOutcome::Merged { .. });
        let may_fail = self.plan.profile != FaultProfile::SingleFault && !self.is_healed;
        if !may_fail || !outcomes.iter().any(is_merge) || !self.rng.chance(500) {
            return;
        }
        let Some(machine) = self.machines.iter().rposition(|it| it.node == *node) else { return };
        let down = self.rng.below(2 * self.plan.timings.lease_ms) * MS;
        let (victim, is_proven) = (FaultTarget::Machine(machine), self.rng.chance(700));
        let at = self.now + self.rng.below(SECOND);
        self.queue.push(at, SimEvent::Fault(SimFault::Crash { victim, downtime: down, is_proven }));
    }

    pub(crate) fn append(&mut self, commands: Vec<Command>, origin: Option<ProposalOrigin>) {
        self.raft.log.push(AbstractLogEntry {
            commands,
            origin,
            outcomes: Vec::new(),
            checkpoint: Checkpoint::default(),
        });
        let (least, most) = self.plan.network.commit_delay;
        let at = self.now + self.rng.between(least, most);
        let (term, index) = (self.raft.term, self.raft.log.len());
        self.queue.push(at, SimEvent::Commit { term, index });
    }

    pub(crate) fn on_commit(&mut self, term: u64, index: usize) {
        if self.raft.term != term || index <= self.raft.committed {
            return;
        }
        let Some(leader) = self.raft.leader else { return };
        if self.raft.stalled_until > self.now {
            let at = self.raft.stalled_until.min(self.plan.heal_at.max(self.now));
            self.queue.push(at, SimEvent::Commit { term, index });
            return;
        }
        if !self.has_quorum(leader) {
            self.queue.push(self.now + RAFT_TICK, SimEvent::Commit { term, index });
            return;
        }
        while self.raft.committed < index {
            self.commit_next();
            self.check_units();
        }
        let at = self.now + self.rng.between(100, 3 * MS);
        let up_to = self.raft.committed;
        self.queue.push(at, SimEvent::Apply { process: leader, up_to, by_snapshot: false });
        for machine in self.members() {
            self.replicate_to(machine, leader);
        }
    }

    pub(crate) fn commit_next(&mut self) {
        let index = self.raft.committed;
        self.raft.committed += 1;
        let mut commands = std::mem::take(&mut self.raft.log[index].commands);
        let mut outcomes = Vec::with_capacity(commands.len());
        for command in &mut commands {
            self.mutate_before_commit(command);
            // Most log entries are heartbeats, which change little. So only some of them are
            // compared.
            let is_heartbeat = matches!(command, Command::Heartbeat { .. });
            let is_compared = !is_heartbeat || self.rng.chance(60);
            let before = is_compared.then(|| self.raft.ledger.clone());
            let served = self.count_drawable_pools();
            let outcome = self.raft.ledger.apply(command);
            self.check_activation();
            if self.count_drawable_pools() > served {
                self.freed_at = self.now;
            }
            self.trace(|| {
                format!("committed {index}: {} => {}", debug_line(command), debug_line(&outcome))
            });
            if let Err(broken) = self.raft.ledger.check_invariants() {
                self.record_violation(format!("after {command:?}: {broken}"));
            }
            if let Some(before) = before {
                let earlier = check_transition(&self.raft.last_compared, &before);
                let broken = earlier.and(check_transition(&before, &self.raft.ledger));
                if let Err(broken) = broken {
                    self.record_violation(format!(
                        "by {command:?}, or a heartbeat before it: {broken}"
                    ));
                }
                self.check_reserves(&before, command);
                self.record_command(command, &outcome, &before);
                self.raft.last_compared = before;
            }
            self.count_command(command, &outcome);
            self.kill_after_merge(command, &outcome);
            outcomes.push(outcome);
        }
        self.raft.log[index].commands = commands;
        self.raft.log[index].outcomes = outcomes;
        self.raft.log[index].checkpoint = self.raft.ledger.checkpoint();
    }

    /// The number of pools from which machines may draw, added up over all machines. It rises when
    /// a site dies, because other sites may draw from more pools then.
    pub(crate) fn count_drawable_pools(&self) -> usize {
        let ledger = &self.raft.ledger;
        let may_draw = |site| {
            let pools = ledger.pools().values();
            pools.filter(|pool| ledger.sets().check_draw(&pool.spec, site).is_ok()).count()
        };
        self.machines.iter().map(|machine| may_draw(&machine.site)).sum()
    }

    pub(crate) fn skip_freeze_compare(&self, command: &mut Command) {
        let Command::Freeze { node, epoch, seq, .. } = command else { return };
        let lease = self.raft.ledger.node(*node).and_then(|node| node.lease.as_ref());
        if let Some(lease) = lease.filter(|lease| lease.epoch == *epoch) {
            *seq = lease.seq;
        }
    }

    /// Machines whose processes are voters.
    pub(crate) fn members(&self) -> Vec<MachineIndex> {
        let machines = self.machines.iter().enumerate();
        machines
            .filter(|(_, machine)| !machine.is_retired && !machine.is_removed)
            .map(|(index, _)| index)
            .collect()
    }

    pub(crate) fn is_connected(&self, one: MachineIndex, other: MachineIndex) -> bool {
        let (one, other) = (NetworkPeer::Machine(one), NetworkPeer::Machine(other));
        !self.partitions.is_partitioned(one, other, self.now)
            && !self.partitions.is_partitioned(other, one, self.now)
    }

    /// The process on a machine, if it runs and is not paused.
    fn active_process(&self, machine: MachineIndex) -> Option<ProcessIndex> {
        let process = self.machines[machine].process?;
        (self.processes[process].paused_until <= self.now).then_some(process)
    }

    pub(crate) fn has_quorum(&self, leader: ProcessIndex) -> bool {
        let at = self.processes[leader].machine;
        if self.active_process(at) != Some(leader) || !self.members().contains(&at) {
            return false;
        }
        let members = self.members();
        let reached = members.iter().filter(|member| {
            self.active_process(**member).is_some() && self.is_connected(at, **member)
        });
        reached.count() * 2 > members.len()
    }

    pub(crate) fn on_raft_tick(&mut self) {
        self.queue.push(self.now + RAFT_TICK, SimEvent::RaftTick);
        self.update_health();
        self.check_backup_activates();
        if (self.now / RAFT_TICK).is_multiple_of(2) {
            self.check_waiters();
        }
        match self.raft.leader {
            Some(leader) if self.has_quorum(leader) => {
                self.raft.step_down_at = None;
                if self.plan.profile != FaultProfile::SingleFault
                    && !self.is_healed
                    && self.rng.chance(2)
                {
                    self.become_leaderless();
                }
            }
            Some(_) => self.step_down_after_timeout(),
            None => self.campaign(),
        }
        let Some(leader) = self.raft.leader.filter(|leader| self.has_quorum(*leader)) else {
            return;
        };
        let at = self.processes[leader].machine;
        for machine in 0..self.machines.len() {
            if self.is_connected(at, machine) {
                self.notify_of_leader(machine, leader);
                self.replicate_to(machine, leader);
            }
        }
    }

    fn step_down_after_timeout(&mut self) {
        let election_max = self.plan.timings.election_max_ms * MS;
        let lasts = self.rng.between(election_max, 3 * election_max);
        let give_up_at = *self.raft.step_down_at.get_or_insert(self.now + lasts);
        if give_up_at <= self.now {
            self.become_leaderless();
        }
    }

    pub(crate) fn become_leaderless(&mut self) {
        self.raft.leader = None;
        self.raft.step_down_at = None;
        self.trace(|| "no leader".to_owned());
    }

    fn campaign(&mut self) {
        if self.raft.no_leader_until > self.now || !self.rng.chance(150) {
            return;
        }
        let candidates: Vec<ProcessIndex> = self
            .members()
            .into_iter()
            .filter_map(|machine| self.active_process(machine))
            .filter(|process| self.has_quorum(*process))
            .collect();
        if !candidates.is_empty() {
            let elected = candidates[self.rng.index(candidates.len())];
            self.elect(elected);
        }
    }

    fn elect(&mut self, process: ProcessIndex) {
        self.raft.term += 1;
        self.raft.leader = Some(process);
        let pending = self.raft.log.len() - self.raft.committed;
        let kept = self.rng.index(pending + 1);
        self.usage_counts.add("fault proposal lost with its leader", (pending - kept) as u64);
        self.usage_counts.add("fault proposal committed by a later leader", kept as u64);
        self.raft.log.truncate(self.raft.committed + kept);
        self.append(Vec::new(), None);
        self.usage_counts.count("leader elected");
        let (term, ready_at) = (self.raft.term, self.raft.log.len());
        self.trace(|| format!("process {process} elected in term {term}"));
        let elected = &mut self.processes[process];
        elected.leader_state = None;
        elected.elected = Some((term, ready_at));
        elected.leader = Some(process);
    }

    /// A process learns who leads. If it believed to be the leader itself, its allocator ends.
    fn notify_of_leader(&mut self, machine: MachineIndex, leader: ProcessIndex) {
        let Some(process) = self.active_process(machine) else { return };
        if process == leader || !self.rng.chance(600) {
            return;
        }
        let told = &mut self.processes[process];
        told.leader = Some(leader);
        told.elected = None;
        if told.leader_state.take().is_some() {
            self.usage_counts.count("leader told that it leads no more");
        }
    }

    /// Lets a member apply the entries that it does not have yet.
    fn replicate_to(&mut self, machine: MachineIndex, leader: ProcessIndex) {
        if self.machines[machine].is_retired || self.machines[machine].is_removed {
            return;
        }
        let Some(process) = self.active_process(machine) else { return };
        let behind = self.raft.committed.saturating_sub(self.processes[process].applied);
        let at = self.processes[leader].machine;
        if behind == 0
            || self.processes[process].is_apply_scheduled
            || !self.is_connected(at, machine)
        {
            return;
        }
        self.processes[process].is_apply_scheduled = true;
        let by_snapshot = process != leader && behind > 5 && self.rng.chance(200);
        let lag = if self.rng.chance(50) { 400 * MS } else { 15 * MS };
        let when = self.now + self.rng.below(lag);
        let up_to = self.raft.committed;
        self.queue.push(when, SimEvent::Apply { process, up_to, by_snapshot });
    }
}
