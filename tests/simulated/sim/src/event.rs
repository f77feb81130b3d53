//! The events of the discrete-event simulation, and the messages that they carry. `SimWorld::run` pops
//! them in the order of their true time.

use leasehold_grantor::AutonomyRecord;
use leasehold_ledger::id::PoolId;
use leasehold_machines::clock::{MS, TrueTime};
use leasehold_machines::{EngineRequest, GrantorRequest, LeaderRequest};
use leasehold_messages::{Denial, PeerResponse, Recall};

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
    pub(crate) request: EngineRequest,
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
    ToLeader(LeaderRequest),
    ToGrantor(GrantorRequest),
    Recall { recalls: Vec<Recall> },
}

impl SimPeerRequest {
    /// How long the sender waits for a response, as a real node does.
    pub(crate) fn timeout(&self) -> TrueTime {
        match self {
            SimPeerRequest::ToLeader(_) => 3_000 * MS,
            SimPeerRequest::ToGrantor(_) => 700 * MS,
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
