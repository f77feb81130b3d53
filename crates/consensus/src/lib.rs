//! The replicated log of a cluster: openraft, with our own storage, ledger and gRPC transport.
//!
//! ```text
//!  propose ─► Raft core ─► LogAdapter ─► storage::LogStore (one sync for many entries)
//!                │  ▲
//!                │  └────── peers: gRPC to and from the other nodes
//!                ▼
//!          MachineAdapter ─► core::ledger::Replica (in memory) + storage::SnapshotStore
//! ```
//!
//! The ledger is kept in memory. After a start, it is rebuilt from the newest snapshot and the log.
//! This crate decides nothing about licenses. It guarantees:
//!
//! * A command's outcome is returned only after a majority has the command on disk and this node
//!   has applied it.
//! * If a node's log or Raft core fails, the node reports that through [`Consensus::wait_for_failure`]. The
//!   process must then end. If a leader that can't write kept sending heartbeats, the other nodes
//!   would not elect a leader that can.

// `tonic::ConsensusStatus` is large, and the error of every function that answers a peer.
#![allow(clippy::result_large_err)]

mod codec;
mod config;
mod consensus;
mod disk;
mod error;
mod log;
mod membership;
mod peers;
mod proposal;
mod runtime;
mod skip;
mod state_machine;
mod status;
pub mod testing;
mod types;
mod watchdog;

#[cfg(test)]
mod conformance;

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
pub use skip::{EntrySkip, InvalidEntrySkip};
pub use status::ConsensusStatus;
pub use types::Peer;
pub use watchdog::Leadership;
