//! The errors of this crate. [`OpenError`] says why a data directory can't be used at startup, and
//! [`StorageError`] why a read or write of a store has failed. The messages are for operators, and
//! say how to recover. They call the directory's metadata file by its name, `stamp`.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use leasehold_types::names::NodeId;
use rustix::io::Errno;

use crate::metadata::InvalidMembershipTransition;

/// Why a data directory can't be used.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(
        "data directory {path} is in use by {}: stop that process first, or give this node a \
         data directory of its own", describe_lock_holder(*.holder)
    )]
    Locked { path: PathBuf, holder: Option<u32> },
    #[error(
        "data directory {path} belongs to node {stored}, but this is node {configured}: set the \
         node's id to {stored}, or give node {configured} an empty data directory"
    )]
    OtherNode { path: PathBuf, stored: NodeId, configured: NodeId },
    #[error(
        "data directory {path} is a copy, or was restored: its file `stamp` was copied there, and \
         not written there by this node. The copy doesn't know what the original promised and \
         granted later, so it must not run beside the original, nor after it. Let the node join as \
         a new one, with a new id and an empty directory. Only if the node that this directory was \
         moved from has stopped for good, and nothing was set back to an earlier state, start this \
         node once with `serve --moved`. If this is a backup of a cluster of one node, and the \
         original is gone for good, start this node once with `serve --restored`"
    )]
    Copied { path: PathBuf },
    #[error(
        "the node in data directory {path} runs as user {owner}, and could not open the files that root \
         would leave there: start its service, or run this as its user, such as with `sudo -u leasehold`"
    )]
    OtherUser { path: PathBuf, owner: u32 },
    #[error(
        "data directory {path} has files of another user, such as {}. If the node once ran as root, run \
         `sudo chown -R {user} {path}`", .names.join(", ")
    )]
    ForeignFiles { path: PathBuf, names: Vec<String>, user: u32 },
    #[error(
        "data directory {path} is a copy. `--moved` is still in the start command from an earlier \
         move: remove it. Only if the directory was moved again for good, and nothing was set \
         back to an earlier state, delete the file `said-moved` in it, and start the node once \
         with `serve --moved`. Otherwise let the node join as a new one, with a new id and an \
         empty directory"
    )]
    StaleMovedFlag { path: PathBuf },
    #[error(
        "data directory {path} can't be used for a rehearsal: it is empty, the original, or a copy that was \
         started without `--rehearsal` before. Restore the backup to another directory, and start that \
         with `serve --restored --rehearsal`"
    )]
    RehearsalNotAllowed { path: PathBuf },
    #[error(
        "data directory {path} belongs to a development node, which never becomes a production \
         node: start it with `serve --dev --data-dir`, or give this node an empty directory"
    )]
    Development { path: PathBuf },
    #[error(
        "{path} is neither empty nor the data directory of a development node: name a new or empty \
         directory"
    )]
    NotDevelopment { path: PathBuf },
    #[error("node {node} {transition}")]
    WrongState { node: NodeId, transition: InvalidMembershipTransition },
    #[error(
        "data directory {path} has format {found}, and this version reads formats up to {supported}: \
         install the version of leasehold that wrote it, or a later one"
    )]
    NewerFormat { path: PathBuf, found: u32, supported: u32 },
    #[error(
        "data directory {path} has format {found}, which only development versions have written. \
         This version reads format {supported}: begin with an empty directory"
    )]
    OlderFormat { path: PathBuf, found: u32, supported: u32 },
    #[error(
        "the stamp of data directory {path} is damaged ({reason}): check the disk; if it is sound, \
         remove this node from the cluster and let it join again with a new id and an empty \
         directory"
    )]
    DamagedMetadata { path: PathBuf, reason: String },
    #[error(
        "data directory {path} holds a log but no stamp, so nothing shows whose it is: restore \
         the file `stamp`, or remove this node from the cluster and let it join again with a new \
         id and an empty directory"
    )]
    MissingMetadata { path: PathBuf },
    #[error("data directory {path} is not a directory: name a directory")]
    NotADirectory { path: PathBuf },
    #[error(
        "data directory {path} can't be written or read: make it readable and writable for this \
         process's user, on a file system that is not read-only"
    )]
    NotWritable { path: PathBuf, source: io::Error },
    #[error("the disk that holds data directory {path} is full: free some space, then start again")]
    DiskFull { path: PathBuf, source: io::Error },
    #[error("data directory {path} can't be used: {operation} failed")]
    Io { path: PathBuf, operation: &'static str, source: io::Error },
    #[error(transparent)]
    Storage(#[from] StorageError),
}

fn describe_lock_holder(holder: Option<u32>) -> String {
    holder.map_or_else(|| "another running process".to_owned(), |pid| format!("process {pid}"))
}

impl OpenError {
    pub(crate) fn io(path: &Path, operation: &'static str, source: io::Error) -> Self {
        let path = path.to_owned();
        let kind = source.kind();
        if is_disk_full(kind) {
            Self::DiskFull { path, source }
        } else if kind == io::ErrorKind::NotADirectory {
            Self::NotADirectory { path }
        } else if matches!(
            kind,
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem
        ) {
            Self::NotWritable { path, source }
        } else {
            Self::Io { path, operation, source }
        }
    }
}

fn is_disk_full_message(text: &str) -> bool {
    ["No space left on device", "Disk quota exceeded"].iter().any(|message| text.contains(message))
}

fn is_disk_full(kind: io::ErrorKind) -> bool {
    matches!(kind, io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Why the Raft log, a snapshot or the stored usage data can't be read or written. The process must
/// exit if the log can't be written. The kernel may have dropped the pages that it could not write,
/// so a later successful sync would prove nothing.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StorageError {
    #[error("the disk that holds {path} is full: free some space, then start the node again")]
    DiskFull { path: PathBuf, source: Arc<io::Error> },
    #[error("{operation} in {path} failed: check the disk, then start the node again")]
    Io { path: PathBuf, operation: &'static str, source: Arc<io::Error> },
    #[error(
        "{path} is damaged: {what}. Check the disk; then remove this node from the cluster and let \
         it join again with a new id and an empty data directory. (A cluster of one node is \
         restored from a backup.)"
    )]
    Damaged { path: PathBuf, what: String },
    #[error(
        "{path} has lost writes that this node had acknowledged: write {durable} was on disk \
         (last entry {durable_entry}), but the log now ends with write {found}. The disk was \
         reverted, copied from an old state, or does not keep what it promised. This node must \
         not vote again: remove it from the cluster and let it join again with a new id and an \
         empty data directory"
    )]
    Reverted { path: PathBuf, durable: u64, durable_entry: u64, found: u64 },
    #[error("entry {index} does not follow the log's last entry {last}")]
    Gap { index: u64, last: u64 },
    #[error("the log was closed")]
    Closed,
}

impl StorageError {
    pub(crate) fn io(path: &Path, operation: &'static str, source: io::Error) -> Self {
        let path = path.to_owned();
        let is_full = is_disk_full(source.kind());
        let source = Arc::new(source);
        if is_full { Self::DiskFull { path, source } } else { Self::Io { path, operation, source } }
    }

    pub(crate) fn rocksdb(path: &Path, operation: &'static str, error: rocksdb::Error) -> Self {
        if error.kind() == rocksdb::ErrorKind::Corruption {
            return Self::Damaged { path: path.to_owned(), what: error.into_string() };
        }
        // RocksDB passes the system's error on only as text.
        let is_full = is_disk_full_message(error.as_ref());
        let kind = if is_full { io::ErrorKind::StorageFull } else { io::ErrorKind::Other };
        Self::io(path, operation, io::Error::new(kind, error))
    }

    /// Whether the process or the machine is out of file descriptors. Then nothing is wrong with
    /// the disk, and the operation can be retried.
    #[must_use]
    pub fn is_out_of_files(&self) -> bool {
        let Self::Io { source, .. } = self else { return false };
        matches!(Errno::from_io_error(source), Some(Errno::MFILE | Errno::NFILE))
    }

    pub(crate) fn damaged(path: &Path, what: impl Into<String>) -> Self {
        Self::Damaged { path: path.to_owned(), what: what.into() }
    }
}

/// For callers whose traits need `io::Error`. The kind distinguishes a full disk from other errors.
impl From<StorageError> for io::Error {
    fn from(error: StorageError) -> Self {
        let kind = match &error {
            StorageError::DiskFull { .. } => io::ErrorKind::StorageFull,
            StorageError::Io { source, .. } => source.kind(),
            StorageError::Damaged { .. } | StorageError::Reverted { .. } => {
                io::ErrorKind::InvalidData
            }
            StorageError::Gap { .. } => io::ErrorKind::InvalidInput,
            StorageError::Closed => io::ErrorKind::BrokenPipe,
        };
        io::Error::new(kind, error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_quota_is_a_full_disk() {
        assert!(is_disk_full_message("IO error: Disk quota exceeded: While appending"));
        assert!(
            is_disk_full(io::ErrorKind::QuotaExceeded)
                && !is_disk_full_message("IO error: I/O error")
        );
    }
}
