//! The storage traits that Raft runs on: a log that reports when a write is durable, and a snapshot
//! store. `log.rs` and `state_machine.rs` adapt them to openraft.
//!
//! Production uses RocksDB and files (`leasehold-storage`). Tests use a disk in memory that loses
//! unsynced writes in a crash (`testing`). The same adapters and the same openraft run on both.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

pub use leasehold_storage::LogStorage;
use leasehold_storage::{DataDirectory, OnDurable, Snapshot, SnapshotStore, StorageError};

/// Stores snapshots of the whole state. Only the newest ones are needed.
pub trait SnapshotStorage: Debug + Send + Sync + 'static {
    /// Writes a snapshot without blocking the caller. `on_durable` is called when the snapshot is
    /// on disk or has failed. By then the write no longer keeps the data directory open.
    fn save(&self, index: u64, content: Vec<u8>, on_durable: OnDurable);

    /// The newest snapshot. If it is damaged, this returns the previous snapshot, provided that the
    /// log still holds all entries after the previous snapshot. `purged` is the last entry that was
    /// purged from the log.
    ///
    /// # Errors
    /// The newest snapshot is damaged and needed, or can't be read.
    fn newest(&self, purged: Option<u64>) -> Result<Option<Snapshot>, StorageError>;

    /// `false` if someone emptied or deleted the newest snapshot after it was written or read.
    fn is_intact(&self) -> bool {
        true
    }
}

/// The stores of one node. Clones share them.
#[derive(Clone, Debug)]
pub struct RaftStores {
    pub log: Arc<dyn LogStorage>,
    pub snapshots: Arc<dyn SnapshotStorage>,
}

impl RaftStores {
    /// Opens the stores of a data directory. Call this at most once per process.
    ///
    /// # Errors
    /// The log is damaged, or the directory can't be used.
    pub fn open(directory: &DataDirectory) -> Result<Self, StorageError> {
        Ok(Self {
            log: Arc::new(directory.open_log()?),
            snapshots: Arc::new(directory.open_snapshots()?),
        })
    }
}

/// The delay before a snapshot write is retried, while the process is out of file descriptors.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Writes run on a separate thread, because they wait for the disk.
impl SnapshotStorage for SnapshotStore {
    fn save(&self, index: u64, content: Vec<u8>, on_durable: OnDurable) {
        let store = self.clone();
        tokio::task::spawn_blocking(move || {
            let mut result = SnapshotStore::save(&store, index, &content);
            // Retry if the process is out of file descriptors, because openraft would stop the node
            // on any error. The log keeps its entries meanwhile.
            while result.as_ref().is_err_and(StorageError::is_out_of_files) {
                std::thread::sleep(RETRY_INTERVAL);
                result = SnapshotStore::save(&store, index, &content);
            }
            // The store keeps the data directory locked, so it is dropped before the callback.
            drop(store);
            on_durable(result);
        });
    }

    fn newest(&self, purged: Option<u64>) -> Result<Option<Snapshot>, StorageError> {
        self.newest(purged)
    }

    fn is_intact(&self) -> bool {
        self.is_intact()
    }
}
