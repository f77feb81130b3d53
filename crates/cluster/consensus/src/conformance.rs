//! Runs openraft's storage conformance suite against our log and state machine adapters.
//!
//! The suite runs twice: on the RocksDB stores of a real node, and on the in-memory disk of the
//! simulations. It calls a `StoreBuilder` to get empty stores for each of its cases.

use std::sync::Arc;
use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_ledger::SupportedLevels;
use leasehold_ledger::id::{Incarnation, LogPosition, NodeId};
use leasehold_storage::{DataDirectory, DirectoryOpenOptions};
use openraft::StorageError;
use openraft::storage::RaftLogStorage;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;
use tokio_util::task::TaskTracker;

use crate::disk::LogStorage;
use crate::log::LogAdapter;
use crate::state_machine::{LedgerStateMachine, StateMachineAdapter};
use crate::testing::{ForgedEntry, MemoryDisk, SyncBehavior, append_entries};
use crate::types::TypeConfig;

/// The stores that a node uses, on a real disk.
struct DiskStoreBuilder;

impl StoreBuilder<TypeConfig, LogAdapter, StateMachineAdapter, TempDir> for DiskStoreBuilder {
    async fn build(
        &self,
    ) -> Result<(TempDir, LogAdapter, StateMachineAdapter), StorageError<TypeConfig>> {
        let data_dir = tempfile::tempdir().unwrap();
        let options = DirectoryOpenOptions {
            node: NodeId(1),
            incarnation: Incarnation([1; 16]),
            was_moved: false,
            was_restored: false,
            is_rehearsal: false,
        };
        let directory = DataDirectory::open(data_dir.path(), options).unwrap();
        let log: Arc<dyn LogStorage> = Arc::new(directory.open_log().unwrap());
        let snapshots = Arc::new(directory.open_snapshots().unwrap());
        let store_users = TaskTracker::new();
        let machine =
            Arc::new(LedgerStateMachine::new(Clock::Steady, None, SupportedLevels::THIS_BUILD));
        let adapter =
            StateMachineAdapter::new(machine, snapshots, Arc::clone(&log), store_users.token());
        Ok((data_dir, LogAdapter::new(log, store_users.token()), adapter))
    }
}

/// The in-memory disk that simulations use. It must pass the same tests.
struct MemoryStoreBuilder;

impl StoreBuilder<TypeConfig, LogAdapter, StateMachineAdapter, ()> for MemoryStoreBuilder {
    async fn build(
        &self,
    ) -> Result<((), LogAdapter, StateMachineAdapter), StorageError<TypeConfig>> {
        let disk = MemoryDisk::new(1, Duration::from_millis(2), SyncBehavior::AckAfterSync).open();
        let store_users = TaskTracker::new();
        let machine =
            Arc::new(LedgerStateMachine::new(Clock::Steady, None, SupportedLevels::THIS_BUILD));
        let log = Arc::clone(&disk.log);
        let adapter = StateMachineAdapter::new(machine, disk.snapshots, log, store_users.token());
        Ok(((), LogAdapter::new(disk.log, store_users.token()), adapter))
    }
}

#[test]
fn the_in_memory_disk_passes_openrafts_own_tests() {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .unwrap()
        .block_on(Suite::test_all(MemoryStoreBuilder))
        .unwrap();
}

#[test]
#[ignore = "computes for long: make system-test"]
fn the_stores_pass_openrafts_own_tests() {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
        .block_on(Suite::test_all(DiskStoreBuilder))
        .unwrap();
}

/// The suite does not check this. A snapshot that follows the truncation is synced on its own.
#[tokio::test(start_paused = true)]
async fn truncated_entries_do_not_return_after_a_power_cut() {
    let disk = MemoryDisk::new(1, Duration::from_millis(8), SyncBehavior::AckAfterSync);
    let stores = disk.open();
    let first = LogPosition { term: 1, leader: 1, index: 0 };
    append_entries(&stores, first, &[ForgedEntry::Commands(Vec::new())]).await.unwrap();
    LogAdapter::new(stores.log, TaskTracker::new().token()).truncate_after(None).await.unwrap();
    // Each power cut keeps another part of the writes that were not synced.
    for _ in 0..20 {
        assert_eq!(disk.crash().entries_from(0), []);
    }
}
