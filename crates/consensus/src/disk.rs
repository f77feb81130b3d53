//! What this crate needs from a disk: a log that reports when a write is durable, and snapshots.
//!
//! Production uses RocksDB and files (`leasehold-storage`). Tests use a disk in memory that loses
//! unsynced writes in a crash (`testing`). The same adapters and the same openraft run on both.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

pub use leasehold_storage::LogStorage;
use leasehold_storage::{OnDurable, Snapshot, SnapshotStore, StorageError};

/// Stores snapshots of the whole state. Only the newest ones are needed.
pub trait SnapshotStorage: Debug + Send + Sync + 'static {
    /// Writes a snapshot without blocking the caller. `on_durable` is called when the snapshot is
    /// on disk or has failed. By then the write no longer keeps the data directory open.
    fn save(&self, index: u64, content: Vec<u8>, on_durable: OnDurable);

    /// The newest snapshot. If it is damaged, this returns the one before it, but only if the log
    /// still holds all entries after that one. The log was purged up to entry `purged`.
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

/// The pause before the next attempt to write a snapshot, while no file can be opened.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Writes run on a separate thread, because they wait for the disk.
impl SnapshotStorage for SnapshotStore {
    fn save(&self, index: u64, content: Vec<u8>, on_durable: OnDurable) {
        let store = self.clone();
        tokio::task::spawn_blocking(move || {
            let mut saved = SnapshotStore::save(&store, index, &content);
            // openraft would end the node for an error. The log keeps its entries meanwhile.
            while saved.as_ref().is_err_and(StorageError::is_out_of_files) {
                std::thread::sleep(RETRY_INTERVAL);
                saved = SnapshotStore::save(&store, index, &content);
            }
            // The store keeps the data directory locked, so it is dropped before the completion.
            drop(store);
            on_durable(saved);
        });
    }

    fn newest(&self, purged: Option<u64>) -> Result<Option<Snapshot>, StorageError> {
        self.newest(purged)
    }

    fn is_intact(&self) -> bool {
        self.is_intact()
    }
}
