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
//! * If a node's log or Raft core fails, the node reports that through [`Consensus::fatal`]. The
//!   process must then end. If a leader that can't write kept sending heartbeats, the other nodes
//!   would not elect a leader that can.

// `tonic::Status` is large, and the error of every function that answers a peer.
#![allow(clippy::result_large_err)]

mod codec;
mod config;
mod consensus;
mod disk;
mod error;
mod log;
mod machine;
mod membership;
mod peers;
mod proposal;
mod runtime;
mod skip;
mod status;
pub mod testing;
mod types;
mod watchdog;

#[cfg(test)]
mod conformance;

pub use config::{Config, InvalidConfig};
pub use consensus::{Consensus, Identity};
pub use disk::{Disk, Log, Snapshots};
pub use error::{FatalError, InitializeError, ProposeError, StartError, Uncertain};
pub use membership::{Admission, NotAdmitted};
pub use peers::{
    Admitted, Certified, ExpectedPeer, FORMAT, LostMembership, PeerCertificate, RaftService,
    Transport, Wire, WireError, WrongCertificate, connect_plaintext, removed, says_removed, wire,
};
pub use proposal::encoded_bytes;
pub use skip::{InvalidSkip, Skip};
pub use status::Status;
pub use types::Peer;
pub use watchdog::Leadership;
