//! RPCs between nodes: the client ([`Peers`]), and the payload types that it shares with the
//! server.
//!
//! Each node has two long-lived channels to every other node. One of them is only for opening and
//! renewing node leases, so that no other request delays those.
//!
//! ```text
//!  actors ── NodeContext ──▶ Peers ══ mutual TLS ══▶ PeerService ──▶ allocator, grantor
//!                  (header: cluster, from, to)   (checks it, and the certificate's node)
//! ```
//!
//! The allocator is the leader's actor that divides license units among the nodes. Each node's
//! grantor grants those units to clients, in time-limited *checkouts*. Raft's own messages use
//! channels of the same kind, which the consensus crate holds.

mod client;
mod connect;
mod copies;
mod cut_lines;
mod deadline;
mod describe;
mod error;
pub mod node_reports;
pub mod pool_use;
mod standby;
pub mod tenant_use;

use std::collections::BTreeMap;

use leasehold_ledger::id::{Address, Epoch, NodeId};
use leasehold_messages::GrantorReport;
use leasehold_wire::internal::v1 as wire;
use leasehold_wire::internal::v1::change_request::Change as WireChange;
use leasehold_wire::parse_field;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tonic::Status;

pub use client::Peers;
pub use connect::{DialError, Dialer};
pub use error::PeerError;

/// The size limit of an allocator's response. Most responses are small, because they list only the
/// changes to a node's units. The largest one lists everything that a node holds, after the node
/// has taken over as many checkouts from other nodes as one machine can serve.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// Encodes a payload as MessagePack with named fields. [`leasehold_consensus::MESSAGE_FORMAT`] is
/// the version of this encoding.
pub fn encode<T: Serialize>(value: &T) -> Result<bytes::Bytes, Status> {
    let mut payload = Vec::new();
    leasehold_codec::encode_into(&mut payload, value)
        .map_err(|error| Status::internal(format!("a payload can't be encoded: {error}")))?;
    Ok(payload.into())
}

pub fn decode<T: DeserializeOwned>(payload: &[u8]) -> Result<T, Status> {
    leasehold_codec::decode(payload)
        .map_err(|error| Status::invalid_argument(format!("payload: {error}")))
}

/// The newest known report of each node.
pub type NodeReports = BTreeMap<NodeId, AgedReport>;

/// What a node's grantor last reported to the leader, and how long ago.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AgedReport {
    /// The number of the node's lease at the time of the report.
    pub epoch: Epoch,
    /// The age of the report, as measured by the leader.
    pub age_ms: u64,
    pub report: GrantorReport,
}

/// A change of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    /// Gives a learner its vote.
    Promote,
    Remove,
    /// Ends the member's lease, and keeps it from opening another one.
    Fence {
        /// The operator confirms that the node's machine is off. Other nodes may then take over its
        /// checkouts at once.
        powered_off: bool,
    },
    Unfence,
    /// Fences a node whose data directory will never run again, and frees its unlimited units.
    DeclareGone,
    /// Makes the member hand its leadership over, if it leads.
    StepDown,
    /// Sets the address at which the other nodes reach the member.
    SetAddress {
        peer_address: Address,
    },
}

impl MembershipChange {
    fn into_wire(self) -> WireChange {
        match self {
            Self::Promote => WireChange::Promote(wire::Promote {}),
            Self::Remove => WireChange::Remove(wire::Remove {}),
            Self::Fence { powered_off } => {
                WireChange::Fence(wire::Fence { powered_off, gone: false })
            }
            Self::DeclareGone => WireChange::Fence(wire::Fence { powered_off: true, gone: true }),
            Self::Unfence => WireChange::Unfence(wire::Unfence {}),
            Self::StepDown => WireChange::StepDown(wire::StepDown {}),
            Self::SetAddress { peer_address } => {
                let peer_address = peer_address.to_string();
                WireChange::SetAddress(wire::SetAddress { peer_address })
            }
        }
    }

    /// # Errors
    /// `INVALID_ARGUMENT`: only a later version knows this change, or the address is malformed.
    pub(crate) fn from_wire(change: Option<WireChange>) -> Result<Self, Status> {
        Ok(match change {
            Some(WireChange::Promote(_)) => Self::Promote,
            Some(WireChange::Remove(_)) => Self::Remove,
            Some(WireChange::Fence(fence)) if fence.gone => Self::DeclareGone,
            Some(WireChange::Fence(fence)) => Self::Fence { powered_off: fence.powered_off },
            Some(WireChange::Unfence(_)) => Self::Unfence,
            Some(WireChange::StepDown(_)) => Self::StepDown,
            Some(WireChange::SetAddress(set)) => {
                Self::SetAddress { peer_address: parse_field("peer_address", &set.peer_address)? }
            }
            None => return Err(Status::invalid_argument("change: unknown to this node's version")),
        })
    }
}
