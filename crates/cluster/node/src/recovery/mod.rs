//! Disaster recovery at a node. `leasehold_leader::recovery` explains the protocol.
//!
//! | file | holds |
//! |---|---|
//! | `coordinator` | the operator's side: the loop that takes all survivors through the steps |
//! | `survivor` | a running node's side: it records each step on its disk, and restarts |
//! | `start` | what a node does with that record before its Raft starts |
//! | `restore` | a rebuild from a backup, into an empty data directory |
//!
//! A step takes effect only at a start. So a crash is no special case, and no message of the old
//! cluster can be in flight at a node that reports itself as sealed.

mod coordinator;
mod restore;
mod start;
mod survivor;

pub use coordinator::{CoordinatorError, SurvivorLink, inspect_and_plan, recover};
use leasehold_leader::recovery::Seal;
use leasehold_ledger::id::NodeId;
use leasehold_storage::{MembershipStore, OpenError};
pub use restore::{RestoreOptions, frees_unlimited, require_cluster_gone, restore};
pub use start::prepare_start;
pub use survivor::Survivor;

/// Why a node can't start from a recovery or a backup.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    #[error(transparent)]
    Directory(#[from] OpenError),
    #[error("the log or the snapshots can't be used for the recovery: {0}")]
    Stores(#[from] std::io::Error),
    #[error(
        "the file `recovery` in the data directory is damaged, or of a later version: remove this \
         node from its cluster, and let it join again with a new id and an empty data directory"
    )]
    DamagedSeal,
    #[error("the operating system gave no random bytes")]
    Random(#[from] getrandom::Error),
    #[error(
        "the data directory has a cluster's data already: move the directory away, and restore again"
    )]
    NotEmpty,
    #[error("node {node} was removed before this backup: give this node another id")]
    RemovedNode { node: NodeId },
    #[error(
        "the cluster is not lost: its node at {address} runs, and has a leader. A restore would grant all \
         units a second time. To replace this machine's node, let it join with an empty data directory"
    )]
    ClusterLives { address: String },
    #[error(
        "the cluster is not lost: its node at {address} runs, and has newer data than a backup. Start its \
         other nodes, or run `leasehold recover` there. To go back to the backup, stop all nodes first"
    )]
    NodeSurvives { address: String },
}

fn read_seal(directory: &dyn MembershipStore) -> Result<Option<Seal>, RecoveryError> {
    let Some(bytes) = directory.read_seal()? else { return Ok(None) };
    Seal::from_bytes(&bytes).map(Some).ok_or(RecoveryError::DamagedSeal)
}
