//! The error of a request to another node, and what its callers conclude from it.

use leasehold_consensus::is_node_removed_status;
use leasehold_ledger::id::NodeId;
use tonic::{Code, Status};

use crate::retry::{not_executed, was_not_executed};

/// Why another node gave no answer.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    #[error("node {node} is not a member that this node knows")]
    UnknownNode { node: NodeId },
    #[error("this node belongs to no cluster yet")]
    NoCluster,
    #[error(
        "the peer address {address} can't be used: run `leasehold node set-address {node} HOST:PORT`"
    )]
    InvalidAddress { node: NodeId, address: String, source: tonic::transport::Error },
    #[error("node {node}: {}", .status.message())]
    Call { node: NodeId, status: Status },
}

impl PeerError {
    /// Whether a member of this cluster says that this node was removed from it.
    #[must_use]
    pub fn is_removal(&self) -> bool {
        matches!(self, Self::Call { status, .. } if is_node_removed_status(status))
    }

    /// tonic's own timer for the same deadline reports `CANCELLED`.
    pub(crate) fn is_timeout(&self) -> bool {
        matches!(self, Self::Call { status, .. } if matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled))
    }
}

impl From<PeerError> for Status {
    /// The error for a client whose request this node passed on to another node.
    fn from(error: PeerError) -> Self {
        match error {
            PeerError::Call { status, .. } if was_not_executed(&status) => {
                not_executed(status.message())
            }
            PeerError::Call { status, .. } => Self::new(status.code(), status.message()),
            PeerError::UnknownNode { .. }
            | PeerError::NoCluster
            | PeerError::InvalidAddress { .. } => not_executed(error.to_string()),
        }
    }
}
