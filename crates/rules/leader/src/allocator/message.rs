//! Messages of the allocator, the lease manager at the Raft leader: the requests by which nodes
//! open and renew their leases, and the effects that the allocator asks its caller to perform.
//!
//! An *epoch* identifies one lease of a node, and rises with each new lease. The *ledger* is the
//! replicated state machine that records leases, and which node holds which license units.

use leasehold_ledger::Checkpoint;
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{Epoch, NodeId, ProcessId};
use leasehold_messages::{GrantorReport, PeerResponse, Recall, ResponseTicket};
use serde::{Deserialize, Serialize};

/// A node requests a lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenLeaseRequest {
    pub node: NodeId,
    pub process: ProcessId,
    /// The epoch that the new lease replaces: the newest epoch of this node that the sender knows.
    /// If the ledger has a newer one, the request is refused, so a late duplicate opens nothing.
    pub after: Epoch,
    /// Earlier processes of this node that have ended, as the lock on its data directory proves.
    #[serde(rename = "gone")]
    pub ended_processes: Vec<ProcessId>,
    /// The node's disk records no units with an unlimited autonomy, and the sender grants none.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_surrendered: bool,
}

/// A node renews its lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatRequest {
    pub node: NodeId,
    pub epoch: Epoch,
    pub seq: u64,
    /// The newest heartbeat of this epoch for which the sender received a response. The leader uses
    /// it to detect a one-way partition.
    #[serde(rename = "heard")]
    pub last_answered_seq: u64,
    /// The ledger version that the sender has synced its units to. The response lists only later
    /// changes.
    pub since: u64,
    /// The state that the sender's replica has reached.
    pub applied: Option<Checkpoint>,
    /// The units that the node uses and needs, and its health.
    pub report: GrantorReport,
}

/// What the allocator, which does no I/O itself, asks its caller to do.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "most effects are responses")]
pub enum AllocatorEffect {
    /// Send the response to the request that was passed in with this ticket.
    Respond { ticket: ResponseTicket, response: PeerResponse },
    /// Propose these commands as one Raft log entry, and pass the result with the same token to
    /// [`super::Allocator::on_proposed`].
    Propose { token: u64, commands: Vec<Command> },
    /// Ask a node to return idle units, and pass its response to
    /// [`super::Allocator::on_recall_response`].
    Recall { node: NodeId, recalls: Vec<Recall> },
}
