//! The state of a [`MemoryCluster`]: its machines with their disks, their processes, and the requests
//! between these.

use std::collections::BTreeMap;

use leasehold_grantor::{AutonomyRecord, Grantor, GrantorConfig};
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{NodeId, PoolId, ProcessId, SiteName};
use leasehold_ledger::time::Now;
use leasehold_messages::{PeerRequestKey, ResponseTicket};

use crate::PeerRpc;
use crate::clock::{LocalClock, TrueTime};
use crate::commands::{admission_commands, node_name};

/// Tests use lower numbers for tickets of their own.
const FIRST_TICKET: ResponseTicket = 1 << 60;

/// An index into [`MemoryCluster::machines`].
pub type MachineIndex = usize;
/// An index into [`MemoryCluster::processes`].
pub type ProcessIndex = usize;

/// Nodes with the real state machines. A [`ClusterDriver`](crate::ClusterDriver) runs them.
#[derive(Debug, Default)]
pub struct MemoryCluster {
    pub now: TrueTime,
    pub machines: Vec<ClusterMachine>,
    /// All processes that ever ran, including those that have ended.
    pub processes: Vec<ClusterProcess>,
    /// The requests of processes that have neither a response nor timed out.
    pub awaited: BTreeMap<PeerRpc, AwaitedResponse>,
    /// The requests of processes that a state machine has received, and not answered.
    pub received: BTreeMap<ResponseTicket, PeerRpc>,
    last_rpc_id: u64,
    issued_tickets: u64,
}

/// A computer: its clock and its disk outlive its processes. Two machines can have the same node id.
#[derive(Debug)]
pub struct ClusterMachine {
    pub node: NodeId,
    pub site: SiteName,
    pub role: NodeRole,
    pub clock: LocalClock,
    pub process: Option<ProcessIndex>,
    /// On its disk: what a process needs to resume an unlimited autonomy.
    pub record: Option<AutonomyRecord>,
    /// On its disk: the processes that the next one will report as ended.
    pub predecessors: Vec<ProcessId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeRole {
    Granting,
    /// It votes, and sends each new checkout to another node.
    Witness,
}

/// One run of a node on a machine.
#[derive(Debug)]
pub struct ClusterProcess {
    pub machine: MachineIndex,
    pub node: NodeId,
    pub id: ProcessId,
    /// Earlier processes of this node that this one knows to have ended.
    pub ended_predecessors: Vec<ProcessId>,
    pub is_running: bool,
    pub grantor: Grantor,
    /// When its timer fires.
    pub wake_at: Option<TrueTime>,
}

/// Which state machine waits for a response.
#[derive(Debug)]
pub enum AwaitedResponse {
    ByGrantor(PeerRequestKey),
    /// The allocator of `term` has asked `node` to return idle units of `pools`.
    ByAllocator {
        term: u64,
        node: NodeId,
        pools: Vec<PoolId>,
    },
}

impl ClusterMachine {
    /// It has an empty disk, and runs no process yet.
    pub fn new(node: NodeId, site: SiteName, role: NodeRole, clock: LocalClock) -> Self {
        Self { node, site, role, clock, process: None, record: None, predecessors: Vec::new() }
    }

    pub fn is_witness(&self) -> bool {
        self.role == NodeRole::Witness
    }

    pub fn admission_commands(&self) -> Vec<Command> {
        admission_commands(self.node, node_name(self.node), &self.site, self.role)
    }
}

impl MemoryCluster {
    /// Starts a process with a new grantor, on a machine that runs none.
    pub fn spawn(&mut self, machine: MachineIndex, id: ProcessId) -> ProcessIndex {
        let (process, host) = (self.processes.len(), &mut self.machines[machine]);
        let (node, site) = (host.node, host.site.clone());
        let mut grantor = Grantor::new(GrantorConfig { node, site, max_units_per_client: None });
        if host.is_witness() {
            grantor.refuse_new_checkouts();
        }
        self.processes.push(ClusterProcess {
            machine,
            node,
            id,
            ended_predecessors: host.predecessors.clone(),
            is_running: true,
            grantor,
            wake_at: None,
        });
        host.predecessors.push(id);
        host.process = Some(process);
        process
    }

    /// Ends the process of a machine, and returns it if one was running.
    pub fn end_process(&mut self, machine: MachineIndex) -> Option<ProcessIndex> {
        let process = self.machines[machine].process.take()?;
        self.processes[process].is_running = false;
        Some(process)
    }

    /// Gives a machine that runs no process an empty disk and a new node id. Returns the old id.
    pub fn replace_node(&mut self, machine: MachineIndex) -> NodeId {
        let node = self.next_node_id();
        let host = &mut self.machines[machine];
        host.record = None;
        host.predecessors.clear();
        std::mem::replace(&mut host.node, node)
    }

    pub fn next_node_id(&self) -> NodeId {
        NodeId(self.machines.iter().map(|machine| machine.node.0).max().unwrap_or(0) + 1)
    }

    /// The machines with this node id, oldest first.
    pub fn machines_with(&self, node: NodeId) -> impl DoubleEndedIterator<Item = MachineIndex> {
        (0..self.machines.len()).filter(move |machine| self.machines[*machine].node == node)
    }

    /// The newest machine with this node id.
    pub fn machine_of(&self, node: NodeId) -> Option<MachineIndex> {
        self.machines_with(node).next_back()
    }

    /// How many processes run with this node id.
    pub fn count_processes(&self, node: NodeId) -> usize {
        self.machines_with(node).filter_map(|machine| self.machines[machine].process).count()
    }

    pub fn process_of(&self, node: NodeId) -> Option<ProcessIndex> {
        self.machines[self.machine_of(node)?].process
    }

    /// `None` while the machine runs no process.
    pub fn grantor_at(&self, machine: MachineIndex) -> Option<&Grantor> {
        Some(&self.processes[self.machines[machine].process?].grantor)
    }

    pub fn running_processes(&self) -> impl Iterator<Item = ProcessIndex> {
        self.machines.iter().filter_map(|machine| machine.process)
    }

    pub fn now_at(&self, machine: MachineIndex) -> Now {
        self.machines[machine].clock.now(self.now)
    }

    pub fn clock_of(&self, process: ProcessIndex) -> Now {
        self.now_at(self.processes[process].machine)
    }

    pub fn next_rpc_id(&mut self) -> u64 {
        self.last_rpc_id += 1;
        self.last_rpc_id
    }

    /// A state machine names the ticket of a request in its answer, at once or later.
    pub fn next_ticket(&mut self) -> ResponseTicket {
        self.issued_tickets += 1;
        FIRST_TICKET + self.issued_tickets
    }
}
