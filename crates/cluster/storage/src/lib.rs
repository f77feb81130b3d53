//! A node's durable storage: the Raft log, snapshots, usage data, and the metadata of the data
//! directory that holds them. Start at [`DataDirectory`], which opens all the stores.
//!
//! ```text
//! <data directory>/lock           held by the running process
//!                  stamp          directory metadata: format, node id and cluster
//!                  process        the last processes that used the directory
//!                  log/           RocksDB: log entries, vote, committed (one write-ahead log)
//!                  durable-tail   high-water mark: how far the log is known to be on disk
//!                  durable-mark   a newer copy of it: written with each sync, never synced itself
//!                  snapshots/     whole files, the newest two
//!                  usage/         license usage that is not yet in the cluster's totals
//!                  history/       RocksDB: how many units were in use, minute by minute
//!                  restored       exists from a restore until the node has opened a lease
//!                  recovery       the newest recovery from a lost quorum
//!                  said-*         exists if the last start had the flag `--moved` or `--restored`
//! ```
//!
//! A *lease* is a node's right to grant licenses, and a *unit* is one concurrent use of a license.
//!
//! This crate stores bytes. It doesn't know what they mean to Raft or to its state machine. It
//! guarantees:
//!
//! * after a crash, everything acknowledged as durable is there, or the node doesn't start;
//! * writes reach the disk in the order in which they were made, votes and entries alike;
//! * damage is never read as data: entries, meta values and snapshots carry a checksum;
//! * after the first failed write or sync nothing more is acknowledged. The kernel may have
//!   dropped the pages that it could not write, so a later sync that succeeds proves nothing.

mod autonomy;
mod compression;
mod directory;
mod error;
mod files;
mod flags;
mod history;
mod lock;
mod log;
mod metadata;
mod owner_only;
mod ownership;
mod predecessors;
mod removed;
mod restored;
mod snapshots;
mod usage;

pub use autonomy::AutonomyStore;
pub use directory::{DataDirectory, DirectoryOpenOptions};
pub use error::{OpenError, StorageError};
pub use flags::RecoveryFlag;
pub use history::{HistoryCursor, HistoryDirectory, HistoryStore};
pub use log::{LogStorage, LogStore, OnDurable, PurgeRecord, RawLogEntry};
pub use metadata::{InvalidMembershipTransition, MembershipState, MembershipStore};
pub use owner_only::create_files_for_owner_only;
pub use ownership::check_ownership;
pub use removed::set_aside_removed_node;
pub use snapshots::{Snapshot, SnapshotStore};
pub use usage::{ReportSpool, StoredJournal, UsageStore, read_usage};
