//! The event queue of the discrete-event simulation, and the messages that events carry.
//! `SimWorld::run` pops the events in the order of their true time. Events with the same time keep
//! the order in which they were pushed, so a run is deterministic.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

use leasehold_grantor::AutonomyRecord;
use leasehold_grantor::message::CheckoutItem;
use leasehold_leader::allocator::message::{HeartbeatRequest, OpenLeaseRequest};
use leasehold_ledger::id::{NodeId, PoolId};
use leasehold_messages::{Denial, LedgerOperation, PeerResponse, Recall};

use crate::clock::{MS, TrueTime};
use crate::fault::SimFault;
use crate::last_renewal::EndedCall;
use crate::sdk::SdkEvent;

/// The index of a process in the list of all processes that ever ran.
pub(crate) type ProcessIndex = usize;
/// The index of a machine. It stays the same when another process starts on the machine.
pub(crate) type MachineIndex = usize;
pub(crate) type EngineIndex = usize;
/// Matches a response to its request. It is unique within a run.
pub(crate) type RpcId = u64;

/// Something that happens at one point in true time.
#[derive(Clone, Debug)]
pub(crate) enum SimEvent {
    /// An engine's request arrives at whichever process runs on the machine at this moment.
    AtMachine {
        machine: MachineIndex,
        from: EngineIndex,
        message: EngineEnvelope,
    },
    /// A message of another node's process arrives.
    AtProcess {
        process: ProcessIndex,
        message: SimPeerMessage,
    },
    /// A node's response arrives at an engine.
    AtEngine {
        engine: EngineIndex,
        rpc_id: RpcId,
        response: SimEngineResponse,
    },
    /// A process stops waiting for the response to an RPC.
    PeerTimeout {
        process: ProcessIndex,
        rpc_id: RpcId,
    },
    /// An engine stops waiting for the response to an RPC.
    EngineTimeout {
        engine: EngineIndex,
        rpc_id: RpcId,
    },
    /// The timer of a process fires.
    ProcessWake {
        process: ProcessIndex,
    },
    /// The timer of an engine fires.
    EngineWake {
        engine: EngineIndex,
    },
    /// An engine retries the last renewal of a call.
    LastRenewalDue {
        engine: EngineIndex,
        call: EndedCall,
    },
    /// A paused process continues, and handles the messages that have arrived in the pause.
    Resume {
        process: ProcessIndex,
    },
    /// The periodic check of leadership and replication.
    RaftTick,
    /// The leader of `term` tries to commit the first `index` log entries.
    Commit {
        term: u64,
        index: usize,
    },
    /// A process applies the first `up_to` log entries, or installs a snapshot instead.
    Apply {
        process: ProcessIndex,
        up_to: usize,
        by_snapshot: bool,
    },
    /// The grantor reads the ledger of its own node.
    RefreshView {
        process: ProcessIndex,
    },
    /// The proposer learns the outcome of its proposal. `index` is the log entry that was applied,
    /// or `None` if that is unknown.
    Proposed {
        process: ProcessIndex,
        term: u64,
        token: u64,
        index: Option<usize>,
    },
    Fault(SimFault),
    Sdk(SdkEvent),
    /// A new process starts on the machine, unless one runs there.
    Restart {
        machine: MachineIndex,
    },
    /// A drained process gives up its lease and ends.
    Stop {
        process: ProcessIndex,
        downtime: TrueTime,
    },
    /// The older of two machines with one node id stops for good.
    Retire {
        machine: MachineIndex,
    },
    FinalCheck(FinalCheckStep),
    RecordSaved {
        process: ProcessIndex,
        record: Box<AutonomyRecord>,
    },
}

/// The steps of the final check, after the last fault.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FinalCheckStep {
    /// All faults end, and engines make no new checkouts.
    Heal,
    /// Operators undo their orders, such as fences.
    UndoOverrides,
    /// Checks that all units are accounted for: none is frozen, and grantors count only the units
    /// that engines use.
    CheckAccounting,
    /// An engine asks for all free units at once.
    RequestAllFree {
        pass: usize,
    },
    /// Checks that this engine got the units.
    CheckAllGranted {
        pass: usize,
    },
    /// Instead of these two if faults stay: an engine asks a healed node for all that it must have.
    RequestAtCore {
        attempt: usize,
    },
    CheckServedAtCore {
        attempt: usize,
    },
}

/// An engine's request on the network.
#[derive(Clone, Debug)]
pub(crate) struct EngineEnvelope {
    pub(crate) rpc_id: RpcId,
    pub(crate) request: SimEngineRequest,
}

#[derive(Clone, Debug)]
pub(crate) enum SimEngineRequest {
    Checkout(CheckoutItem),
    /// A checkout for a call whose license, with this receipt, has lapsed.
    Replace {
        item: CheckoutItem,
        receipt: Vec<u8>,
    },
    Renew {
        receipt: Vec<u8>,
        age_ms: u64,
    },
    LastRenewal {
        receipt: Vec<u8>,
        age_ms: u64,
    },
    Checkin {
        receipt: Vec<u8>,
        is_unbroken: bool,
    },
}

#[derive(Clone, Debug)]
pub(crate) enum SimEngineResponse {
    Granted {
        receipt: Vec<u8>,
        valid_for_ms: u64,
    },
    Renewed {
        receipt: Option<Vec<u8>>,
        valid_for_ms: u64,
    },
    Accepted,
    Denied(Denial),
    /// No process is listening, so the connection is refused.
    Refused,
}

#[derive(Clone, Debug)]
pub(crate) enum SimPeerMessage {
    Request { from: ProcessIndex, rpc_id: RpcId, request: SimPeerRequest },
    Response { rpc_id: RpcId, response: SimPeerResponse },
}

#[derive(Clone, Debug)]
pub(crate) enum SimPeerRequest {
    Open(OpenLeaseRequest),
    Heartbeat(Box<HeartbeatRequest>),
    Operate { node: NodeId, operation: LedgerOperation },
    HandOver { receipt: Vec<u8>, to: NodeId },
    Recall { recalls: Vec<Recall> },
    Checkin { receipt: Vec<u8> },
}

impl SimPeerRequest {
    /// How long the sender waits for a response, as a real node does.
    pub(crate) fn timeout(&self) -> TrueTime {
        match self {
            SimPeerRequest::Open(_)
            | SimPeerRequest::Heartbeat(_)
            | SimPeerRequest::Operate { .. } => 3_000 * MS,
            SimPeerRequest::HandOver { .. } | SimPeerRequest::Checkin { .. } => 700 * MS,
            SimPeerRequest::Recall { .. } => 300 * MS,
        }
    }
}

#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "recalls are rare")]
pub(crate) enum SimPeerResponse {
    ToGrantor(PeerResponse),
    /// The response to a recall: how many units of each pool the node is returning.
    Recalled(Vec<(PoolId, u64)>),
}

#[derive(Debug, Default)]
pub(crate) struct SimEventQueue {
    heap: BinaryHeap<ScheduledEvent>,
    last_number: u64,
}

#[derive(Debug)]
struct ScheduledEvent {
    at: TrueTime,
    /// Orders events with the same time.
    number: u64,
    event: SimEvent,
}

impl SimEventQueue {
    pub(crate) fn push(&mut self, at: TrueTime, event: SimEvent) {
        self.last_number += 1;
        self.heap.push(ScheduledEvent { at, number: self.last_number, event });
    }

    pub(crate) fn pop(&mut self) -> Option<(TrueTime, SimEvent)> {
        self.heap.pop().map(|scheduled| (scheduled.at, scheduled.event))
    }
}

impl PartialEq for ScheduledEvent {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for ScheduledEvent {}

impl PartialOrd for ScheduledEvent {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ScheduledEvent {
    /// The order is reversed, because the heap returns the greatest element first.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.number).cmp(&(self.at, self.number))
    }
}
