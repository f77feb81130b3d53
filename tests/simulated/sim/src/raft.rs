//! An abstract replicated log that gives the guarantees of Raft, and no others. The simulator uses
//! it in place of real Raft: there is one global log, and no Raft messages are sent. Its entries
//! are commands for the ledger, the record of which node may grant how many units.
//!
//! The current leader appends entries, and they are committed in order while it has a quorum. When
//! another node becomes the leader, a random suffix of the uncommitted entries is lost. The
//! remaining ones stand for those that the new leader's voters had accepted, and they are committed
//! with its first entry. A leader that is partitioned, paused or deposed still believes that it
//! leads until it learns otherwise, but nothing that it proposes is committed.

use leasehold_ledger::command::{ActionOutcome, Command, CommandOutcome};
use leasehold_ledger::id::NodeId;
use leasehold_ledger::time::Moment;
use leasehold_ledger::{Checkpoint, Ledger, Replica, check_transition};
use leasehold_machines::LeaderTerm;
use leasehold_machines::clock::{MS, SECOND, TrueTime};

use crate::event::{MachineIndex, ProcessEvent, ProcessIndex, SimEvent};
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
    /// The number of committed entries.
    pub(crate) committed: usize,
    /// The reference ledger: the state after all committed entries.
    pub(crate) ledger: Ledger,
    /// The reference ledger before the last command whose transition was checked.
    last_compared: Ledger,
    /// When the leader steps down, unless it regains its quorum.
    step_down_at: Option<TrueTime>,
    /// No node is elected before this time.
    pub(crate) no_leader_until: TrueTime,
    pub(crate) elected_at: TrueTime,
    leaderless_since: TrueTime,
    /// Nothing is committed before this time.
    pub(crate) stalled_until: TrueTime,
    /// By process.
    pub(crate) nodes: Vec<RaftNode>,
    /// By machine: what its last process has saved.
    pub(crate) snapshots: Vec<RaftSnapshot>,
}

/// What one process knows of the log and of its leader.
#[derive(Debug, Default)]
pub(crate) struct RaftNode {
    pub(crate) replica: Replica,
    /// The number of log entries that the process has applied.
    pub(crate) applied: usize,
    pub(crate) is_apply_scheduled: bool,
    /// Set when the process has been elected: the term, and how many log entries it must apply
    /// before its allocator starts.
    pub(crate) elected: Option<(u64, usize)>,
    pub(crate) leader_state: Option<LeaderTerm>,
    /// The process that this one believes to be the leader.
    pub(crate) leader: Option<ProcessIndex>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct RaftSnapshot {
    /// The number of log entries that `ledger` includes.
    pub(crate) applied: usize,
    pub(crate) ledger: Ledger,
}

impl RaftNode {
    pub(crate) fn restore(snapshot: &RaftSnapshot, now: Moment) -> Self {
        let mut node = Self { applied: snapshot.applied, ..Self::default() };
        node.replica.install(snapshot.ledger.clone(), now);
        node
    }

    /// The term of its allocator.
    pub(crate) fn term(&self) -> Option<u64> {
        self.leader_state.as_ref().map(|leader| leader.term)
    }
}

#[derive(Debug)]
pub(crate) struct AbstractLogEntry {
    pub(crate) commands: Vec<Command>,
    /// `None` if no allocator waits for the outcome, as with an operator's commands.
    pub(crate) origin: Option<ProposalOrigin>,
    /// One for each command, once the entry is committed.
    pub(crate) outcomes: Vec<CommandOutcome>,
    /// The state of the ledger after this entry. Every process that applies the entry must reach
    /// the same state.
    pub(crate) checkpoint: Checkpoint,
}

/// The proposer of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProposalOrigin {
    pub(crate) process: ProcessIndex,
    pub(crate) term: u64,
    pub(crate) token: u64,
}

/// How often the leadership is checked, and members that lag behind are caught up.
pub(crate) const RAFT_TICK: TrueTime = 50 * MS;
/// How long a proposer waits for its commit, like the actor of a real node.
const COMMIT_TIMEOUT: TrueTime = 3_000 * MS;

impl SimWorld {
    /// Proposes commands for a process that believes it is the leader of `term`.
    pub(crate) fn propose(
        &mut self,
        process: ProcessIndex,
        term: u64,
        token: u64,
        commands: Vec<Command>,
    ) {
        // The timeout of the proposal: it reports that the outcome is unknown.
        self.schedule(
            self.now + COMMIT_TIMEOUT,
            process,
            ProcessEvent::Proposed { term, token, index: None },
        );
        if self.raft.leader != Some(process) || self.raft.term != term {
            self.event_counts.count("fault proposal of a deposed leader");
            return;
        }
        let frozen_node = commands.iter().find_map(|command| {
            if let Command::Freeze { node, .. } = command { Some(*node) } else { None }
        });
        if frozen_node.is_some() && self.plan.repeats_freezes {
            self.repeat_freezes(commands.clone());
        }
        self.append(commands, Some(ProposalOrigin { process, term, token }));
        if let Some(node) = frozen_node {
            self.partition_while_freezing(node);
        }
    }

    /// A leader listens before it freezes, so a heartbeat rarely overtakes a `Freeze` by chance.
    fn repeat_freezes(&mut self, mut commands: Vec<Command>) {
        commands.retain(|command| matches!(command, Command::Freeze { .. }));
        let at = self.now + self.rng.below(3 * self.plan.timings.lease_ms * MS);
        let late = SimFault::LateEntry { kind: "fault freeze repeated late", commands };
        self.queue.push(at, SimEvent::Fault(late));
    }

    /// Sometimes cuts a node off just when its lease is being ended. Then the last messages from
    /// and to the node are as close to the end of the lease as possible.
    fn partition_while_freezing(&mut self, node: NodeId) {
        let machine = self.machine_of(node);
        let should_partition =
            self.plan.profile == FaultProfile::LongPartitions && self.rng.chance_per_mille(500);
        if !should_partition {
            return;
        }
        let Some(machine) = machine else { return };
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
        let is_merge = |outcome: &ActionOutcome| matches!(outcome, ActionOutcome::Merged { .. });
        let may_fail = self.plan.profile != FaultProfile::SingleFault && !self.is_healed;
        if !may_fail || !outcomes.iter().any(is_merge) || !self.rng.chance_per_mille(500) {
            return;
        }
        let Some(machine) = self.machine_of(*node) else {
            return;
        };
        let downtime = self.rng.below(2 * self.plan.timings.lease_ms) * MS;
        let victim = FaultTarget::Machine(machine);
        let is_proven = self.rng.chance_per_mille(700);
        let at = self.now + self.rng.below(SECOND);
        self.queue.push(at, SimEvent::Fault(SimFault::Crash { victim, downtime, is_proven }));
    }

    /// Appends an entry to the log, and schedules its commit.
    pub(crate) fn append(&mut self, commands: Vec<Command>, origin: Option<ProposalOrigin>) {
        self.raft.log.push(AbstractLogEntry {
            commands,
            origin,
            outcomes: Vec::new(),
            checkpoint: Checkpoint::default(),
        });
        let delay = self.plan.network.commit_delay;
        let at = if let Some(sync_time) = self.plan.network.sync_time() {
            // The disks are always busy, so an entry waits for the sync in progress, and then for its own.
            (self.now / sync_time + 2) * sync_time
        } else {
            self.now + self.rng.between(delay.min, delay.max)
        };
        let term = self.raft.term;
        let index = self.raft.log.len();
        self.queue.push(at, SimEvent::Commit { term, index });
    }

    /// Commits the first `index` entries, and lets the members apply them. If commits are stalled,
    /// or the leader has no quorum, it retries later.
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
        self.schedule(at, leader, ProcessEvent::Apply { up_to, by_snapshot: false });
        for machine in self.members() {
            self.replicate_to(machine, leader);
        }
    }

    /// Commits one entry: applies its commands to the reference ledger, and checks the result.
    pub(crate) fn commit_next(&mut self) {
        let index = self.raft.committed;
        self.raft.committed += 1;
        let mut commands = std::mem::take(&mut self.raft.log[index].commands);
        self.mutate_entry(&mut commands);
        let mut outcomes = Vec::with_capacity(commands.len());
        for command in &mut commands {
            self.mutate_before_commit(command);
            // Most commands are heartbeats, which change little. So only for a sample of them is
            // the ledger cloned, to compare it before and after.
            let is_heartbeat = matches!(command, Command::Heartbeat { .. });
            let is_compared = !is_heartbeat || self.rng.chance_per_mille(60);
            let before = is_compared.then(|| self.raft.ledger.clone());
            let outcome = self.apply_with_mutation(command);
            self.check_activation();
            self.update_cap_promises();
            self.note_terms(command);
            self.trace(|| {
                format!("committed {index}: {} => {}", debug_line(command), debug_line(&outcome))
            });
            if let Err(broken) = self.raft.ledger.check_invariants() {
                self.record_violation(format!("after {command:?}: {broken}"));
            }
            if let Some(before) = before {
                // The first comparison covers the heartbeats that were skipped since the last one.
                let skipped_result = check_transition(&self.raft.last_compared, &before);
                let broken = skipped_result.and(check_transition(&before, &self.raft.ledger));
                if let Err(broken) = broken {
                    self.record_violation(format!(
                        "by {command:?}, or a heartbeat before it: {broken}"
                    ));
                }
                self.check_reserves(&before, command);
                self.check_divided_pools(&before);
                self.record_command(command, &outcome, &before);
                self.raft.last_compared = before;
            }
            self.count_command(command, &outcome);
            self.kill_after_merge(command, &outcome);
            self.kill_after_giving_away(command);
            self.check_unlimited_command(command);
            self.check_witness_command(command, &outcome);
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

    /// For the mutation `FreezeWithoutCompare`: makes a `Freeze` name the newest heartbeat, so that
    /// its compare-and-set succeeds.
    pub(crate) fn skip_freeze_compare(&self, command: &mut Command) {
        let Command::Freeze { node, epoch, seq, .. } = command else { return };
        let lease = self.raft.ledger.node(*node).and_then(|node| node.lease.as_ref());
        if let Some(lease) = lease.filter(|lease| lease.epoch == *epoch) {
            *seq = lease.seq;
        }
    }

    /// Machines whose processes are voters.
    pub(crate) fn members(&self) -> Vec<MachineIndex> {
        (0..self.health.len()).filter(|machine| self.health[*machine].is_member()).collect()
    }

    pub(crate) fn leader_machine(&self) -> Option<MachineIndex> {
        self.raft.leader.map(|leader| self.processes[leader].machine)
    }

    /// Whether messages pass between two machines in both directions.
    pub(crate) fn is_connected(&self, first: MachineIndex, second: MachineIndex) -> bool {
        let first = NetworkPeer::Machine(first);
        let second = NetworkPeer::Machine(second);
        !self.network.partitions.is_partitioned(first, second, self.now)
            && !self.network.partitions.is_partitioned(second, first, self.now)
    }

    /// The process on a machine, if it runs and is not paused.
    fn active_process(&self, machine: MachineIndex) -> Option<ProcessIndex> {
        self.machines[machine].process.filter(|process| !self.is_paused(*process))
    }

    /// Whether this process is an active member, and is connected to a majority of the members.
    pub(crate) fn has_quorum(&self, leader: ProcessIndex) -> bool {
        let leader_machine = self.processes[leader].machine;
        if self.active_process(leader_machine) != Some(leader)
            || !self.members().contains(&leader_machine)
        {
            return false;
        }
        let members = self.members();
        let reachable = members.iter().filter(|member| {
            self.active_process(**member).is_some() && self.is_connected(leader_machine, **member)
        });
        reachable.count() * 2 > members.len()
    }

    pub(crate) fn on_raft_tick(&mut self) {
        self.queue.push(self.now + RAFT_TICK, SimEvent::RaftTick);
        self.update_health();
        self.check_backup_activates();
        // Waiting requests are checked at every second tick.
        if (self.now / RAFT_TICK).is_multiple_of(2) {
            self.check_waiters();
        }
        match self.raft.leader {
            Some(leader) if self.has_quorum(leader) => {
                self.raft.step_down_at = None;
                // Now and then, even a leader with a quorum loses its leadership.
                let may_fail = self.plan.profile != FaultProfile::SingleFault && !self.is_healed;
                if may_fail && self.rng.chance_per_mille(2) {
                    self.become_leaderless();
                }
            }
            Some(_) => self.step_down_after_timeout(),
            None => self.campaign(),
        }
        let Some(leader) = self.raft.leader.filter(|leader| self.has_quorum(*leader)) else {
            return;
        };
        let leader_machine = self.processes[leader].machine;
        for machine in 0..self.machines.len() {
            if self.is_connected(leader_machine, machine) {
                self.notify_of_leader(machine, leader);
                self.replicate_to(machine, leader);
            }
        }
    }

    /// A leader without a quorum steps down after one to three election timeouts.
    fn step_down_after_timeout(&mut self) {
        let election_max = self.plan.timings.election_max_ms * MS;
        let timeout = self.rng.between(election_max, 3 * election_max);
        let step_down_at = *self.raft.step_down_at.get_or_insert(self.now + timeout);
        if step_down_at <= self.now {
            self.become_leaderless();
        }
    }

    pub(crate) fn become_leaderless(&mut self) {
        self.raft.leader = None;
        self.raft.step_down_at = None;
        self.raft.leaderless_since = self.now;
        if let Some(sync_time) = self.plan.network.sync_time() {
            // The votes and the first entry need a sync each. Timeouts come on top.
            self.raft.no_leader_until = self.raft.no_leader_until.max(self.now + 2 * sync_time);
        }
        self.trace(|| "no leader".to_owned());
    }

    /// Sometimes elects a random process that would have a quorum. So an election takes some ticks.
    fn campaign(&mut self) {
        // The timings of single faults leave no time for an election that lasts many of its timeouts.
        let is_overdue = self.plan.profile == FaultProfile::SingleFault
            && self.now >= self.raft.leaderless_since + self.plan.timings.lease_ms * MS / 3;
        if self.raft.no_leader_until > self.now || !(self.rng.chance_per_mille(150) || is_overdue) {
            return;
        }
        let candidates: Vec<ProcessIndex> = self
            .core()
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
        self.raft.elected_at = self.now;
        // A random prefix of the uncommitted entries survives the change of the leader.
        let uncommitted = self.raft.log.len() - self.raft.committed;
        let surviving = self.rng.index(uncommitted + 1);
        self.event_counts
            .add("fault proposal lost with its leader", (uncommitted - surviving) as u64);
        self.event_counts.add("fault proposal committed by a later leader", surviving as u64);
        self.raft.log.truncate(self.raft.committed + surviving);
        // As in Raft, the new leader commits them with an empty entry of its own.
        self.append(Vec::new(), None);
        self.event_counts.count("leader elected");
        let term = self.raft.term;
        let ready_at = self.raft.log.len();
        self.trace(|| format!("process {process} elected in term {term}"));
        let winner = &mut self.raft.nodes[process];
        winner.leader_state = None;
        winner.elected = Some((term, ready_at));
        winner.leader = Some(process);
    }

    /// Sometimes tells a process who leads. If it believed that it was the leader, its allocator
    /// ends.
    fn notify_of_leader(&mut self, machine: MachineIndex, leader: ProcessIndex) {
        let Some(process) = self.active_process(machine) else { return };
        if process == leader || !self.rng.chance_per_mille(600) {
            return;
        }
        let follower = &mut self.raft.nodes[process];
        follower.leader = Some(leader);
        follower.elected = None;
        if follower.leader_state.take().is_some() {
            self.event_counts.count("deposed leader stepped down");
        }
    }

    /// Schedules a member to apply the committed entries that it is missing.
    fn replicate_to(&mut self, machine: MachineIndex, leader: ProcessIndex) {
        if !self.health[machine].is_member() {
            return;
        }
        let Some(process) = self.active_process(machine) else { return };
        let missing_entries = self.raft.committed.saturating_sub(self.raft.nodes[process].applied);
        let leader_machine = self.processes[leader].machine;
        if missing_entries == 0
            || self.raft.nodes[process].is_apply_scheduled
            || !self.is_connected(leader_machine, machine)
        {
            return;
        }
        self.raft.nodes[process].is_apply_scheduled = true;
        let by_snapshot =
            process != leader && missing_entries > 5 && self.rng.chance_per_mille(200);
        let max_lag = if self.rng.chance_per_mille(50) { 400 * MS } else { 15 * MS };
        let apply_at = self.now + self.rng.below(max_lag);
        let up_to = self.raft.committed;
        self.schedule(apply_at, process, ProcessEvent::Apply { up_to, by_snapshot });
    }
}
