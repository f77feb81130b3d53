//! The machines of a [`MemoryCluster`], their processes and timers, and the leader.

use std::collections::VecDeque;

use leasehold_grantor::message::GrantorResponse;
use leasehold_grantor::{AutonomyRecord, Grantor, GrantorConfig};
use leasehold_leader::allocator::Allocator;
use leasehold_ledger::command::{Command, CommandOutcome};
use leasehold_ledger::id::{NodeId, NodeName, ProcessId, SiteName};
use leasehold_ledger::time::{Moment, Now, Timings};
use leasehold_ledger::{Catalog, HolderStep, Ledger, NodeView, Replica, SupportedLevels};
use leasehold_messages::{PeerRequest, PeerResponse, ResponseTicket};
use leasehold_types::entitlement::LicenseSet;

use crate::clock::{LocalClock, MS};
use crate::commands::{
    admission_commands, bootstrap_command, install_command, node_name, parse, removal_commands,
};
use crate::network::{ClusterDelays, MachineLink, PeerNetwork};

/// A retired grantor never wants to be woken. This moment is after every run, and overflows no clock.
const NEVER: Moment = Moment(1 << 40);

/// An index into [`MemoryCluster::machines`].
pub type MachineIndex = usize;

/// The real ledger, the leader's allocator, and a grantor on each machine. Messages and commits take a
/// fixed time, and all nodes share one replica.
pub struct MemoryCluster<Hooks> {
    pub hooks: Hooks,
    pub now_ms: u64,
    pub delays: ClusterDelays,
    /// Grantors wake only at multiples of this time. Without a leader, they would retry twice a second.
    pub timer_step_ms: u64,
    /// The clock of the replica and the allocator. It has no drift.
    pub leader_clock: LocalClock,
    pub replica: Replica,
    pub machines: Vec<ClusterMachine>,
    /// The grantors' answers to the driver's requests, oldest first.
    pub answers: VecDeque<(MachineIndex, ResponseTicket, GrantorResponse)>,
    /// `None`: there is no leader.
    pub(crate) allocator: Option<Allocator>,
    pub(crate) term: u64,
    pub(crate) network: PeerNetwork,
    last_process: u128,
    ticked_at_ms: u64,
}

#[derive(Default)]
pub struct ClusterSetup {
    pub start_ms: u64,
    pub delays: ClusterDelays,
    pub timings: Timings,
    /// The leader's clock. Each new machine gets a copy of it.
    pub clock: LocalClock,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeRole {
    Granting,
    /// It votes, and sends each new checkout to another node.
    Witness,
}

/// Two machines can have the same node id.
pub struct ClusterMachine {
    pub id: NodeId,
    pub site: SiteName,
    pub role: NodeRole,
    pub clock: LocalClock,
    /// `None` while no process runs.
    pub grantor: Option<Grantor>,
    pub process: ProcessId,
    /// The earlier processes whose end the present one can prove.
    pub ended_processes: Vec<ProcessId>,
    pub link: MachineLink,
    /// Without a process, a machine refuses connections. If it is off, they time out instead.
    pub is_powered_off: bool,
    pub(crate) disk: MachineDisk,
    /// When the grantor's next tick is due.
    wake_ms: u64,
}

/// What a process needs to resume an unlimited autonomy. A write takes as long as a commit.
#[derive(Clone, Default)]
pub(crate) struct MachineDisk {
    pub(crate) record: Option<AutonomyRecord>,
    /// The ledger at the last entry that reached the machine.
    pub(crate) replica: Option<(Catalog, NodeView)>,
}

/// Lets a driver watch or change what the state machines receive.
pub trait ClusterHooks {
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
    fn on_request(&mut self, _at_ms: u64, _: &Ledger, _: &mut PeerRequest, _is_received: bool) {}
    fn on_entry(&mut self, _: &Ledger, _: &mut [Command]) {}
    fn on_recall(&mut self) {}
    fn on_catalog(&mut self, _: &mut Catalog) {}
    fn on_view(&self, view: NodeView) -> NodeView {
        view
    }
    fn on_response(&mut self, response: PeerResponse) -> PeerResponse {
        response
    }
}

impl NodeRole {
    /// The grantor with which a process of such a node begins.
    pub fn new_grantor(self, node: NodeId, site: &SiteName) -> Grantor {
        let config = GrantorConfig { node, site: site.clone(), max_units_per_client: None };
        let mut grantor = Grantor::new(config);
        if self == Self::Witness {
            grantor.refuse_new_checkouts();
        }
        grantor
    }
}

impl ClusterMachine {
    /// Whether a process runs, and reaches the leader.
    pub fn is_connected(&self) -> bool {
        self.grantor.is_some()
            && matches!(self.link, MachineLink::Connected | MachineLink::OnlyToLeader)
    }
}

impl<Hooks: ClusterHooks> MemoryCluster<Hooks> {
    /// A cluster with a leader, but without nodes and licenses.
    pub fn bootstrap(hooks: Hooks, setup: ClusterSetup) -> Self {
        let mut cluster = Self {
            hooks,
            now_ms: setup.start_ms,
            delays: setup.delays,
            timer_step_ms: 1,
            leader_clock: setup.clock,
            replica: Replica::default(),
            machines: Vec::new(),
            answers: VecDeque::new(),
            allocator: None,
            term: 0,
            network: PeerNetwork::default(),
            last_process: 0,
            ticked_at_ms: setup.start_ms,
        };
        cluster.apply(&[bootstrap_command(setup.timings, SupportedLevels::THIS_BUILD.highest)]);
        cluster.begin_term();
        cluster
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
        self.add_machine(node, site, role, MachineDisk::default());
    }

    /// Starts a second machine with the node id and the disk of `original`.
    pub fn add_duplicate(&mut self, original: MachineIndex) {
        let ClusterMachine { id, site, role, disk, .. } = &self.machines[original];
        self.add_machine(*id, site.clone(), *role, disk.clone());
    }

    /// Gives a machine that does not run an empty disk and a new node id. Returns the commands that
    /// remove its old node for good, and admit the new one.
    pub fn wipe(&mut self, index: MachineIndex) -> Vec<Command> {
        let node = self.next_node_id();
        let machine = &mut self.machines[index];
        let old_node = std::mem::replace(&mut machine.id, node);
        machine.disk = MachineDisk::default();
        let mut commands = removal_commands(old_node).to_vec();
        if self.replica.ledger.has_unlimited_autonomy() {
            commands.push(Command::Holder { node: old_node, step: HolderStep::DeclareGone });
        }
        commands.extend(admission_commands(node, node_name(node), &machine.site, machine.role));
        commands
    }

    /// The first step of a planned stop, if the node holds unlimited units.
    pub fn announce_stop(&mut self, index: MachineIndex) {
        let node = self.machines[index].id;
        if self.ledger().holds_unlimited(node) {
            let step = HolderStep::AnnounceStop { epoch: self.ledger().view(node).newest_epoch };
            self.propose_from(index, vec![Command::Holder { node, step }]);
        }
    }

    fn next_node_id(&self) -> NodeId {
        NodeId(self.machines.iter().map(|machine| machine.id.0).max().unwrap_or(0) + 1)
    }

    fn add_machine(&mut self, id: NodeId, site: SiteName, role: NodeRole, disk: MachineDisk) {
        self.machines.push(ClusterMachine {
            id,
            site,
            role,
            clock: self.leader_clock.clone(),
            grantor: None,
            process: ProcessId::default(),
            ended_processes: Vec::new(),
            link: MachineLink::Connected,
            is_powered_off: false,
            disk,
            wake_ms: 0,
        });
        self.start_process(self.machines.len() - 1);
    }

    pub fn start_process(&mut self, index: MachineIndex) {
        self.end_process(index);
        self.last_process += 1;
        let process = ProcessId(self.last_process.to_be_bytes());
        let machine = &mut self.machines[index];
        machine.grantor = Some(machine.role.new_grantor(machine.id, &machine.site));
        machine.process = process;
        machine.wake_ms = self.now_ms;
        machine.is_powered_off = false;
        if let MachineDisk { record: Some(record), replica: Some((catalog, view)) } =
            machine.disk.clone()
        {
            self.at_machine(index, |grantor, now| {
                grantor.load_record(record, process);
                grantor.on_catalog(now, catalog);
                grantor.on_view(now, &view);
            });
        }
        self.send_update(index, None);
    }

    pub fn end_process(&mut self, index: MachineIndex) -> Option<Grantor> {
        let machine = &mut self.machines[index];
        let grantor = machine.grantor.take()?;
        machine.ended_processes.push(machine.process);
        Some(grantor)
    }

    pub fn cut_power(&mut self, index: MachineIndex) -> Option<Grantor> {
        self.machines[index].is_powered_off = true;
        self.end_process(index)
    }

    pub fn begin_term(&mut self) {
        self.term += 1;
        self.allocator = Some(Allocator::new(self.now()));
    }

    /// Leaves the cluster without a leader. Entries that are not committed yet are lost.
    pub fn end_term(&mut self) {
        self.allocator = None;
    }

    /// `None`: there is no leader.
    pub fn term(&self) -> Option<u64> {
        self.allocator.as_ref().map(|_| self.term)
    }

    /// The present on the leader's clock.
    pub fn now(&self) -> Now {
        self.leader_clock.now(self.now_ms * MS)
    }

    pub fn now_at(&self, index: MachineIndex) -> Now {
        self.machines[index].clock.now(self.now_ms * MS)
    }

    pub fn connected_machine(&self, id: NodeId) -> Option<MachineIndex> {
        self.machines.iter().position(|machine| machine.id == id && machine.is_connected())
    }

    /// Calls `work` if the machine has a process. Its effects wait for [`Self::perform_effects`].
    pub fn at_machine<R>(
        &mut self,
        index: MachineIndex,
        work: impl FnOnce(&mut Grantor, Now) -> R,
    ) -> Option<R> {
        let now = self.now_at(index);
        let machine = &mut self.machines[index];
        let grantor = machine.grantor.as_mut()?;
        let result = self.hooks.run_grantor(machine.id, grantor, now, work);
        let wake_ms = machine.clock.true_time_of(grantor.next_wake().min(NEVER), 0).div_ceil(MS);
        machine.wake_ms = wake_ms.next_multiple_of(self.timer_step_ms);
        Some(result)
    }

    /// Jumps to the next timers or event, and handles that. If there is none up to `end_ms`, jumps
    /// there and returns false. Within a millisecond, timers come first.
    pub fn step(&mut self, end_ms: u64) -> bool {
        if self.ticked_at_ms < self.now_ms || !self.handle_due_event() {
            let Some(at_ms) = self.next_due_ms().filter(|at_ms| *at_ms <= end_ms) else {
                self.now_ms = end_ms;
                return false;
            };
            self.now_ms = self.now_ms.max(at_ms);
            self.tick_due_machines();
        }
        self.perform_effects();
        true
    }

    pub fn tick_due_machines(&mut self) {
        self.ticked_at_ms = self.now_ms;
        if self.leader_wake_ms().is_some_and(|at_ms| at_ms <= self.now_ms) {
            self.at_leader(|allocator, now, replica| {
                allocator.on_tick(now, replica);
                assert!(allocator.next_wake() > now.steady, "the allocator is in a busy loop");
            });
        }
        for index in 0..self.machines.len() {
            if self.is_tick_due(index) {
                self.at_machine(index, Grantor::on_tick);
                if self.is_tick_due(index) {
                    // A tick does a bounded amount of work. Time passes before the rest.
                    self.machines[index].wake_ms = self.now_ms + 1;
                    self.hooks.on_unfinished_tick(self.machines[index].id);
                }
            }
        }
    }

    fn next_due_ms(&self) -> Option<u64> {
        let wakes = (0..self.machines.len()).filter_map(|index| self.wake_ms(index));
        wakes.chain(self.leader_wake_ms()).chain(self.network.queue.next_time()).min()
    }

    fn is_tick_due(&self, index: MachineIndex) -> bool {
        self.wake_ms(index).is_some_and(|at_ms| at_ms <= self.now_ms)
    }

    fn wake_ms(&self, index: MachineIndex) -> Option<u64> {
        let machine = &self.machines[index];
        machine.grantor.as_ref().map(|_| machine.wake_ms)
    }

    /// The leader's steady clock has no drift.
    fn leader_wake_ms(&self) -> Option<u64> {
        Some(self.allocator.as_ref()?.next_wake().0)
    }

    /// Calls `work` if there is a leader. Its effects wait for [`Self::perform_effects`].
    pub fn at_leader(&mut self, work: impl FnOnce(&mut Allocator, Now, &mut Replica)) {
        let now = self.now();
        if let Some(allocator) = &mut self.allocator {
            self.hooks.run_leader(|| work(allocator, now, &mut self.replica));
        }
    }
}

/// Work that is due now must not wait for the next tick.
pub fn tick_if_due(grantor: &mut Grantor, now: Now) {
    if grantor.next_wake() <= now.steady {
        grantor.on_tick(now);
    }
}
