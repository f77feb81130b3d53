//! The errors of this crate: at startup, on a proposal, at cluster bootstrap, and the fatal errors
//! after which the process must exit. Messages that reach operators say how to recover.

use std::time::Duration;

use leasehold_ledger::UnsupportedLevel;
use leasehold_ledger::id::NodeId;
use leasehold_storage::StorageError;
use openraft::errors::{ClientWriteError, RaftError};

use crate::config::InvalidConsensusConfig;
use crate::types::{Peer, TypeConfig};

/// Why consensus could not be started.
#[derive(Debug, thiserror::Error)]
pub enum ConsensusStartError {
    #[error(transparent)]
    Config(#[from] InvalidConsensusConfig),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("node {configured} can't start with the data directory of node {stored}")]
    OtherNode { configured: NodeId, stored: NodeId },
    #[error(
        "the log was purged up to entry {purged}, but {}: a part of the ledger is lost. Restore \
         the directory `snapshots`, or remove this node from the cluster and let it join again \
         with a new id and an empty data directory", describe_newest_snapshot(*.newest)
    )]
    SnapshotMissing { purged: u64, newest: Option<u64> },
    #[error(
        "the log holds entries and no vote, so this node has forgotten its vote: remove \
         the node from the cluster, and let it join again with a new id and an empty data directory"
    )]
    VoteMissing,
    /// The replicated state, the *ledger*, has a format version that this build can't apply.
    #[error(transparent)]
    UnsupportedLevel(UnsupportedLevel),
    #[error("the state on disk can't be loaded: {reason}")]
    Recovery { reason: String },
}

fn describe_newest_snapshot(newest: Option<u64>) -> String {
    newest.map_or_else(
        || "there is no snapshot".to_owned(),
        |index| format!("the newest snapshot ends at entry {index}"),
    )
}

/// Why a proposal returned no result. Each variant says whether its commands may still be applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Nothing was proposed. `leader` is the node that leads, if this node knows it.
    #[error("this node does not lead{}", describe_leader(.leader.as_ref()))]
    NotLeader { leader: Option<(NodeId, Peer)> },
    /// The commands may or may not be applied, now or later.
    #[error("it is unknown whether the commands are committed: {reason}")]
    Unavailable { reason: UnknownOutcomeCause },
    /// Nothing was proposed.
    #[error("{bytes} bytes of commands are too many for one entry: expected at most {max}")]
    TooLarge { bytes: usize, max: usize },
    /// Nothing was proposed, because this change of members is not possible now.
    #[error("the change of members was refused: {reason}")]
    Refused { reason: String },
    /// Nothing was proposed, because the ledger's format level must rise first.
    #[error("{advice}")]
    BelowFloor { advice: String },
    /// The node is stopping. The commands may or may not be applied.
    #[error("consensus has stopped on this node")]
    Stopped,
}

/// Why it is unknown whether an entry is or will be committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnknownOutcomeCause {
    #[error("no majority has confirmed the log entry within {0:?}")]
    Deadline(Duration),
    #[error("the leader changed before the log entry was confirmed")]
    LeaderChanged,
}

fn describe_leader(leader: Option<&(NodeId, Peer)>) -> String {
    let Some((node, Peer { name, address, .. })) = leader else {
        return ", and no node is known to lead".to_owned();
    };
    let name = if *name == (*node).into() { node.to_string() } else { name.to_string() };
    format!("; node {name} at {address} does")
}

/// Why a cluster could not be bootstrapped on this node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InitializeError {
    #[error("this node already belongs to a cluster")]
    AlreadyInitialized,
    #[error("the founding members do not include this node, {node}")]
    NotAMember { node: NodeId },
    #[error("consensus has stopped on this node")]
    Stopped,
}

/// Why consensus has failed on this node. The process must exit with a failure.
#[derive(Clone, Debug, thiserror::Error)]
pub enum FatalError {
    #[error("the log has failed")]
    Storage(#[source] StorageError),
    #[error(transparent)]
    UnsupportedLevel(UnsupportedLevel),
    #[error("the Raft core has failed: {reason}")]
    Core { reason: String },
    #[error(
        "the disk has not finished a sync for {for_ms} ms (the limit is {limit_ms}): check the \
         disk that holds the data directory"
    )]
    Stalled { for_ms: u128, limit_ms: u128 },
}

impl From<RaftError<TypeConfig, ClientWriteError<TypeConfig>>> for ProposeError {
    fn from(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> Self {
        match error {
            RaftError::Fatal(_) => Self::Stopped,
            RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
                Self::NotLeader { leader: forward.leader_id.map(NodeId).zip(forward.leader_node) }
            }
            RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => {
                Self::Unavailable { reason: UnknownOutcomeCause::LeaderChanged }
            }
            RaftError::APIError(
                rejection @ (ClientWriteError::ChangeMembershipError(_)
                | ClientWriteError::PreconditionFailed(_)),
            ) => Self::Refused { reason: rejection.to_string() },
        }
    }
}
