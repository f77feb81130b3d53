//! The driver for scripts and measurements, which has no randomness. This file has its faults and timers,
//! and `network` its messages and its log.

mod network;

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};

use leasehold_grantor::Grantor;
use leasehold_grantor::message::GrantorResponse;
use leasehold_leader::allocator::Allocator;
use leasehold_ledger::command::{Command, CommandOutcome};
use leasehold_ledger::id::{NodeId, NodeName, ProcessId};
use leasehold_ledger::time::{Now, Timings};
use leasehold_ledger::{Catalog, HolderStep, Ledger, NodeView, Replica, SupportedLevels};
use leasehold_messages::{PeerResponse, ResponseTicket};
use leasehold_types::entitlement::LicenseSet;
use network::ClusterEvent;
pub use network::{ClusterDelays, MachineLink};

use crate::clock::{LocalClock, MS, TrueTime};
use crate::commands::{
    admission_commands, bootstrap_command, install_command, node_name, parse, removal_commands,
};
use crate::{
    ClusterDriver, ClusterMachine, EventQueue, LeaderTerm, MachineIndex, MemoryCluster,
    NodeRequest, NodeRole,
};

/// Messages and commits take a fixed time, and all nodes share one replica. The leader runs on none of
/// the machines, so their faults don't affect it.
#[derive(Default)]
pub struct FixedDelayDriver<Hooks> {
    cluster: MemoryCluster,
    pub hooks: Hooks,
    pub delays: ClusterDelays,
    /// Grantors wake only at multiples of this time. Without a leader, they would retry twice a second.
    pub timer_step_ms: u64,
    /// The clock of the replica and the allocator. It has no drift.
    pub leader_clock: LocalClock,
    pub replica: Replica,
    /// One for each machine.
    pub hosts: Vec<MachineHost>,
    /// The grantors' answers to engines, oldest first.
    pub answers: VecDeque<(MachineIndex, ResponseTicket, GrantorResponse)>,
    leader: Option<LeaderTerm>,
    last_term: u64,
    queue: EventQueue<ClusterEvent>,
    ticked_at: TrueTime,
}

#[derive(Default)]
pub struct ClusterSetup {
    pub start_ms: u64,
    pub delays: ClusterDelays,
    pub timings: Timings,
    /// The leader's clock. Each new machine gets a copy of it.
    pub clock: LocalClock,
}

/// What this driver adds to a machine.
#[derive(Default)]
pub struct MachineHost {
    pub link: MachineLink,
    /// Without a process, a machine refuses connections. If it is off, they time out instead.
    pub is_powered_off: bool,
    /// With an unlimited autonomy: the ledger at the last entry that reached the machine.
    last_applied: Option<(Catalog, NodeView)>,
}

/// Lets a test watch or change what the state machines receive.
pub trait ClusterHooks: Default {
    /// Whether grantors read the ledger after each commit. Otherwise they learn of their allocations
    /// only from responses, as at a node whose replica is behind. With an unlimited autonomy, they always read it.
    const READS_EACH_COMMIT: bool = true;

    /// Wraps each call of a grantor.
    fn run_grantor<R>(
        &mut self,
        _node: NodeId,
        grantor: &mut Grantor,
        now: Now,
        work: impl FnOnce(&mut Grantor, Now) -> R,
    ) -> R {
        work(grantor, now)
    }

    /// Wraps each call of the allocator, with the commits that it waits for.
    fn run_leader(&mut self, work: impl FnOnce()) {
        work();
    }

    /// A grantor has had its tick, and wants another one at the same moment.
    fn on_unfinished_tick(&mut self, _node: NodeId) {}
    fn on_request(&mut self, _at_ms: u64, _: &Ledger, _: &mut NodeRequest, _is_received: bool) {}
    fn on_entry(&mut self, _: &Ledger, _: &mut [Command]) {}
    fn on_catalog(&mut self, _: &mut Catalog) {}
    fn on_view(&self, view: NodeView) -> NodeView {
        view
    }
    fn on_response(&mut self, response: PeerResponse) -> PeerResponse {
        response
    }
}

impl<Hooks> Deref for FixedDelayDriver<Hooks> {
    type Target = MemoryCluster;

    fn deref(&self) -> &MemoryCluster {
        &self.cluster
    }
}

impl<Hooks> DerefMut for FixedDelayDriver<Hooks> {
    fn deref_mut(&mut self) -> &mut MemoryCluster {
        &mut self.cluster
    }
}

impl<Hooks: ClusterHooks> FixedDelayDriver<Hooks> {
    /// A cluster with a leader, but without nodes and licenses.
    pub fn bootstrap(setup: ClusterSetup) -> Self {
        let ClusterSetup { start_ms, delays, timings, clock: leader_clock } = setup;
        let ticked_at = start_ms * MS;
        let mut driver =
            Self { delays, timer_step_ms: 1, leader_clock, ticked_at, ..Self::default() };
        driver.skip(start_ms);
        driver.apply(&[bootstrap_command(timings, SupportedLevels::THIS_BUILD.highest)]);
        driver.begin_term();
        driver
    }

    pub fn ledger(&self) -> &Ledger {
        &self.replica.ledger
    }

    /// Applies the next entitlement at once.
    pub fn install(&mut self, sets: Vec<LicenseSet>) {
        let serial = self.replica.ledger.entitlement_serial().unwrap_or(0) + 1;
        let commands = [install_command(serial, sets)];
        assert_eq!(self.apply(&commands), [CommandOutcome::Installed { serial }]);
    }

    /// Admits and starts a node. Machine 0 gets the node id 1, and so on.
    pub fn add_node(&mut self, name: Option<NodeName>, site: &str, role: NodeRole) {
        let (node, site) = (self.next_node_id(), parse(site));
        let name = name.unwrap_or_else(|| node_name(node));
        let outcomes = self.apply(&admission_commands(node, name, &site, role));
        assert!(outcomes.iter().all(|outcome| *outcome == CommandOutcome::Done), "{outcomes:?}");
        self.cluster.machines.push(ClusterMachine::new(
            node,
            site,
            role,
            self.leader_clock.clone(),
        ));
        self.hosts.push(MachineHost::default());
        self.start_process(self.hosts.len() - 1);
    }

    /// Adds a second machine with the node id and the disk of `original`. It runs no process yet.
    pub fn add_duplicate(&mut self, original: MachineIndex) {
        let ClusterMachine { node, site, role, record, .. } = &self.machines[original];
        let machine = ClusterMachine::new(*node, site.clone(), *role, self.leader_clock.clone());
        self.cluster.machines.push(ClusterMachine { record: record.clone(), ..machine });
        let last_applied = self.hosts[original].last_applied.clone();
        self.hosts.push(MachineHost { last_applied, ..MachineHost::default() });
    }

    /// Gives a machine that does not run an empty disk and a new node id. Returns the commands that
    /// remove its old node for good, and admit the new one.
    pub fn wipe(&mut self, index: MachineIndex) -> Vec<Command> {
        let old_node = self.replace_node(index);
        self.hosts[index].last_applied = None;
        let mut commands = removal_commands(old_node).to_vec();
        if self.replica.ledger.has_unlimited_autonomy() {
            commands.push(Command::Holder { node: old_node, step: HolderStep::DeclareGone });
        }
        commands.extend(self.machines[index].admission_commands());
        commands
    }

    /// The first step of a planned stop, if the node holds unlimited units.
    pub fn announce_stop(&mut self, index: MachineIndex) {
        let node = self.machines[index].node;
        if self.ledger().holds_unlimited(node) {
            let step = HolderStep::AnnounceStop { epoch: self.ledger().view(node).newest_epoch };
            self.propose_from(index, vec![Command::Holder { node, step }]);
        }
    }

    pub fn start_process(&mut self, index: MachineIndex) {
        self.end_process(index);
        let id = ProcessId((self.processes.len() as u128 + 1).to_be_bytes());
        let process = self.spawn(index, id);
        self.processes[process].wake_at = Some(self.now);
        self.hosts[index].is_powered_off = false;
        if let Some(record) = self.machines[index].record.clone()
            && let Some((catalog, view)) = self.hosts[index].last_applied.clone()
        {
            self.at_grantor(process, |grantor, now| {
                grantor.load_record(record, id);
                grantor.on_catalog(now, catalog);
                grantor.on_view(now, &view);
            });
        }
        self.schedule(self.delays.message_ms, ClusterEvent::Update(process, None));
    }

    pub fn cut_power(&mut self, index: MachineIndex) {
        self.hosts[index].is_powered_off = true;
        self.end_process(index);
    }

    pub fn begin_term(&mut self) {
        self.last_term += 1;
        self.leader = Some(LeaderTerm::new(self.last_term, self.leader_now()));
    }

    /// Leaves the cluster without a leader. Entries that are not committed yet are lost.
    pub fn end_term(&mut self) {
        self.leader = None;
    }

    /// `None`: there is no leader.
    pub fn term(&self) -> Option<u64> {
        self.leader.as_ref().map(|leader| leader.term)
    }

    pub fn now_ms(&self) -> u64 {
        self.now / MS
    }

    pub fn leader_now(&self) -> Now {
        self.leader_clock.now(self.now)
    }

    /// Lets time pass, but handles no timer or event.
    pub fn skip(&mut self, ms: u64) {
        self.now += ms * MS;
    }

    /// Whether the machine runs a process, and reaches the leader.
    pub fn is_connected(&self, index: MachineIndex) -> bool {
        self.machines[index].process.is_some()
            && matches!(self.hosts[index].link, MachineLink::Connected | MachineLink::OnlyToLeader)
    }

    pub fn connected_machine(&self, node: NodeId) -> Option<MachineIndex> {
        self.machines_with(node).find(|index| self.is_connected(*index))
    }

    /// Calls `work` if the machine has a process. Its effects wait for [`Self::perform_effects`].
    pub fn at_machine<R>(
        &mut self,
        index: MachineIndex,
        work: impl FnOnce(&mut Grantor, Now) -> R,
    ) -> Option<R> {
        Some(self.at_grantor(self.machines[index].process?, work))
    }

    /// Calls `work` if there is a leader. Its effects wait for [`Self::perform_effects`].
    pub fn at_leader(&mut self, work: impl FnOnce(&mut Allocator, Now, &mut Replica)) {
        let now = self.leader_now();
        if let Some(leader) = &mut self.leader {
            self.hooks.run_leader(|| work(&mut leader.allocator, now, &mut self.replica));
        }
    }

    /// Jumps to the next timers or event, and handles that. If there is none up to `end_ms`, jumps
    /// there and returns false. Within a millisecond, timers come first.
    pub fn step(&mut self, end_ms: u64) -> bool {
        if self.ticked_at < self.now || !self.handle_due_event() {
            let Some(at) = self.next_due().filter(|at| *at <= end_ms * MS) else {
                self.now = end_ms * MS;
                return false;
            };
            self.now = self.now.max(at);
            self.tick_due_machines();
        }
        self.perform_effects();
        true
    }

    pub fn tick_due_machines(&mut self) {
        self.ticked_at = self.now;
        if self.leader_wake_at().is_some_and(|at| at <= self.now) {
            self.at_leader(|allocator, now, replica| {
                allocator.on_tick(now, replica);
                assert!(allocator.next_wake() > now.steady, "the allocator is in a busy loop");
            });
        }
        for index in 0..self.machines.len() {
            let Some(process) = self.machines[index].process else { continue };
            let is_due = |driver: &Self| {
                driver.processes[process].wake_at.is_some_and(|at| at <= driver.now)
            };
            if is_due(self) {
                self.at_grantor(process, Grantor::on_tick);
                if is_due(self) {
                    // A tick does a bounded amount of work. Time passes before the rest.
                    self.processes[process].wake_at = Some(self.now + MS);
                    self.hooks.on_unfinished_tick(self.machines[index].node);
                }
            }
        }
    }

    fn next_due(&self) -> Option<TrueTime> {
        let wakes = self.running_processes().filter_map(|process| self.processes[process].wake_at);
        wakes.chain(self.leader_wake_at()).chain(self.queue.next_time()).min()
    }

    /// The leader's steady clock has no drift.
    fn leader_wake_at(&self) -> Option<TrueTime> {
        Some(self.leader.as_ref()?.allocator.next_wake().0 * MS)
    }
}

/// Work that is due now must not wait for the next tick.
pub fn tick_if_due(grantor: &mut Grantor, now: Now) {
    if grantor.next_wake() <= now.steady {
        grantor.on_tick(now);
    }
}
