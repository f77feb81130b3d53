//! The events of a run, in one queue. They are ordered by true time, and then by the order in which
//! they were added.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

use leasehold_core::allocator::message::{HeartbeatRequest, OpenLeaseRequest};
use leasehold_core::grantor::message::{
    CheckoutItem, Denial, LedgerOperation, PeerResponse, Recall,
};
use leasehold_core::id::{NodeId, PoolId};

use crate::clock::{MS, TrueTime};
use crate::fault::SimFault;

/// The index of a process in the list of all processes that ever ran.
pub(crate) type ProcessIndex = usize;
/// The index of a machine. It stays the same when another process starts on the machine.
pub(crate) type MachineIndex = usize;
pub(crate) type EngineIndex = usize;
pub(crate) type CallId = u64;

#[derive(Clone, Debug)]
pub(crate) enum SimEvent {
    /// A message arrives at the process that runs on the machine at this moment.
    AtMachine {
        machine: MachineIndex,
        from: EngineIndex,
        message: EngineEnvelope,
    },
    AtProcess {
        process: ProcessIndex,
        message: SimPeerMessage,
    },
    AtEngine {
        engine: EngineIndex,
        call: CallId,
        reply: SimEngineResponse,
    },
    /// A process stops waiting for the answer to a call.
    PeerTimeout {
        process: ProcessIndex,
        call: CallId,
    },
    EngineTimeout {
        engine: EngineIndex,
        call: CallId,
    },
    ProcessWake {
        process: ProcessIndex,
    },
    EngineWake {
        engine: EngineIndex,
    },
    /// A paused process continues, and handles the messages that have arrived in the pause.
    Resume {
        process: ProcessIndex,
    },
    RaftTick,
    Commit {
        term: u64,
        index: usize,
    },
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
}

/// The steps of the final check, after the last fault.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FinalCheckStep {
    /// All faults are healed, and engines make no new checkouts.
    Heal,
    /// Operators undo their orders, such as fences.
    UndoOverrides,
    /// Checks that all units are accounted for: none is frozen, and grantors count only the units that
    /// engines use.
    CheckAccounting,
    /// An engine asks for all free units at once.
    RequestAllFree {
        pass: usize,
    },
    CheckAllGranted {
        pass: usize,
    },
}

#[derive(Clone, Debug)]
pub(crate) struct EngineEnvelope {
    pub(crate) call: CallId,
    pub(crate) request: SimEngineRequest,
}

#[derive(Clone, Debug)]
pub(crate) enum SimEngineRequest {
    Checkout(CheckoutItem),
    Renew { receipt: Vec<u8>, age_ms: u64 },
    Checkin { receipt: Vec<u8> },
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
    Request { from: ProcessIndex, call: CallId, request: SimPeerRequest },
    Response { call: CallId, response: SimPeerResponse },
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
    /// How long the real node's peers wait for an answer.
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
pub(crate) enum SimPeerResponse {
    ToGrantor(PeerResponse),
    Recalled(Vec<(PoolId, u64)>),
}

#[derive(Debug, Default)]
pub(crate) struct SimEventQueue {
    heap: BinaryHeap<ScheduledEvent>,
    count: u64,
}

#[derive(Debug)]
struct ScheduledEvent {
    at: TrueTime,
    number: u64,
    event: SimEvent,
}

impl SimEventQueue {
    pub(crate) fn push(&mut self, at: TrueTime, event: SimEvent) {
        self.count += 1;
        self.heap.push(ScheduledEvent { at, number: self.count, event });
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
