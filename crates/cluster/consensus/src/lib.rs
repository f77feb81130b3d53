//! Raft consensus for a Leasehold cluster: openraft, with our own storage, state machine and gRPC
//! transport. Start at [`Consensus`], the handle that a node holds.
//!
//! ```text
//!  propose ─► Raft core ─► LogAdapter ─► storage::LogStore (group commit)
//!                │  ▲
//!                │  └────── peers: gRPC to and from the other nodes
//!                ▼
//!       StateMachineAdapter ─► ledger::Replica (in memory) + storage::SnapshotStore
//! ```
//!
//! The state machine is the *ledger*, the record of which node may grant how many license units. It
//! lives in memory, and is rebuilt at startup from the newest snapshot and the log. This crate
//! decides nothing about licenses. It guarantees:
//!
//! * A command's outcome is returned only after a quorum has the command on disk and this node has
//!   applied it.
//! * If a node's log or Raft core fails, the node sends no more Raft messages, and reports the
//!   failure through [`Consensus::wait_for_failure`]. The process must then exit. If a leader that
//!   can't write kept sending heartbeats, the other nodes would not elect a leader that can.

// `tonic::Status` is large, and it is the error type of every function that responds to a peer.
#![allow(clippy::result_large_err)]

mod backup;
mod codec;
mod config;
mod consensus;
mod disk;
mod error;
mod joint;
mod log;
mod membership;
mod pacer;
mod peers;
mod proposal;
mod recovery;
mod runtime;
mod skip;
mod slow_disk;
mod state_machine;
mod status;
pub mod testing;
mod types;
mod watchdog;

#[cfg(test)]
mod conformance;

pub use backup::{Backup, BackupHeader, InvalidBackup};
pub use config::{ConsensusConfig, InvalidConsensusConfig};
pub use consensus::{Consensus, DirectoryIdentity};
pub use disk::{LogStorage, RaftStores, SnapshotStorage};
pub use error::{
    ConsensusStartError, FatalError, InitializeError, ProposeError, UnknownOutcomeCause,
};
pub use membership::{AdmissionProgress, JoinConflict};
pub use peers::{
    AdmissionCallback, ExpectedPeer, LostMembership, MESSAGE_FORMAT, PeerCertificate,
    PeerCertificateExtractor, PeerChannelError, PeerChannelFactory, PeerGrpcChannel, RaftService,
    WrongCertificate, box_channel, connect_plaintext, is_node_removed_status, node_removed_status,
};
pub use proposal::encoded_len;
pub use recovery::{LogEnd, Participation};
pub use skip::{EntrySkip, InvalidEntrySkip};
pub use status::ConsensusStatus;
pub use types::Peer;
pub use watchdog::Leadership;
