//! What nodes ask of the allocator, and what the allocator asks for.

use serde::{Deserialize, Serialize};

use crate::grantor::message::{GrantorReport, PeerResponse, Recall, ResponseTicket};
use crate::id::{Epoch, NodeId, ProcessId};
use crate::ledger::Checkpoint;
use crate::ledger::command::Command;

/// A node asks for a lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenLeaseRequest {
    pub node: NodeId,
    pub process: ProcessId,
    /// The node's newest epoch that the sender knows.
    pub after: Epoch,
    /// Processes of this node that have ended, as the lock of the data directory proves.
    #[serde(rename = "gone")]
    pub ended_processes: Vec<ProcessId>,
}

/// A node renews its lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatRequest {
    pub node: NodeId,
    pub epoch: Epoch,
    pub seq: u64,
    /// The newest heartbeat of this epoch for which the sender received an answer.
    #[serde(rename = "heard")]
    pub last_answered_seq: u64,
    /// The version of the ledger up to which the sender knows what it holds.
    pub since: u64,
    /// The state that the sender's replica has reached.
    pub applied: Option<Checkpoint>,
    pub report: GrantorReport,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AllocatorEffect {
    Respond {
        ticket: ResponseTicket,
        response: PeerResponse,
    },
    /// Put these commands into one log entry, and pass the result to
    /// [`super::Allocator::on_proposed`].
    Propose {
        token: u64,
        commands: Vec<Command>,
    },
    /// Ask a node for idle units, and pass the answer to [`super::Allocator::on_recall_response`].
    Recall {
        node: NodeId,
        recalls: Vec<Recall>,
    },
}
