//! The events of the discrete-event simulation, and the messages that they carry. `SimWorld::run` pops
//! them in the order of their true time.

use leasehold_grantor::AutonomyRecord;
use leasehold_machines::clock::TrueTime;
use leasehold_machines::{EngineRequest, NodeRequest, NodeResponse, PeerRpc};
pub(crate) use leasehold_machines::{MachineIndex, ProcessIndex};
use leasehold_messages::Denial;

use crate::fault::SimFault;
use crate::last_renewal::EndedCall;
use crate::sdk::SdkEvent;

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
        rpc_id: RpcId,
        request: EngineRequest,
    },
    AtProcess(ProcessIndex, ProcessEvent),
    /// A node's response arrives at an engine.
    AtEngine {
        engine: EngineIndex,
        rpc_id: RpcId,
        response: SimEngineResponse,
    },
    /// An engine stops waiting for the response to an RPC.
    EngineTimeout {
        engine: EngineIndex,
        rpc_id: RpcId,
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
    Fault(SimFault),
    Sdk(SdkEvent),
    /// A new process starts on the machine, unless one runs there.
    Restart {
        machine: MachineIndex,
    },
    /// The older of two machines with one node id stops for good.
    Retire {
        machine: MachineIndex,
    },
    FinalCheck(FinalCheckStep),
}

/// What a process handles. That waits while the process is paused, and is dropped if it has ended.
#[derive(Clone, Debug)]
pub(crate) enum ProcessEvent {
    Request(PeerRpc, NodeRequest),
    Response(PeerRpc, NodeResponse),
    /// Its timer fires.
    Wake,
    /// It applies the first `up_to` log entries, or installs a snapshot instead.
    Apply {
        up_to: usize,
        by_snapshot: bool,
    },
    /// The grantor reads the ledger of its own node.
    RefreshView,
    /// The allocator learns the outcome of its proposal. `index` is the log entry that was applied,
    /// or `None` if that is unknown.
    Proposed {
        term: u64,
        token: u64,
        index: Option<usize>,
    },
    /// After a drain, it gives up its lease and ends.
    Stop {
        downtime: TrueTime,
    },
    RecordSaved(Box<AutonomyRecord>),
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
