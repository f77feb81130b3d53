//! Runs openraft's own tests for log stores and state machines on ours.

use std::sync::Arc;
use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_core::id::{Incarnation, NodeId};
use leasehold_core::ledger::SupportedLevels;
use leasehold_storage::{DataDirectory, DirectoryOpenOptions};
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;
use tokio_util::task::TaskTracker;

use crate::disk::LogStorage;
use crate::log::LogAdapter;
use crate::state_machine::{LedgerStateMachine, StateMachineAdapter};
use crate::testing::{MemoryDisk, SyncBehavior};
use crate::types::TypeConfig;

/// The stores that a node uses, on a real disk.
struct DiskStoreBuilder;

impl StoreBuilder<TypeConfig, LogAdapter, StateMachineAdapter, TempDir> for DiskStoreBuilder {
    async fn build(
        &self,
    ) -> Result<(TempDir, LogAdapter, StateMachineAdapter), StorageError<TypeConfig>> {
        let home = tempfile::tempdir().unwrap();
        let by = DirectoryOpenOptions {
            node: NodeId(1),
            incarnation: Incarnation([1; 16]),
            was_moved: false,
            was_restored: false,
            is_rehearsal: false,
        };
        let directory = DataDirectory::open(home.path(), by).unwrap();
        let log: Arc<dyn LogStorage> = Arc::new(directory.open_log().unwrap());
        let snapshots = Arc::new(directory.open_snapshots().unwrap());
        let open = TaskTracker::new();
        let machine =
            Arc::new(LedgerStateMachine::new(Clock::Steady, None, SupportedLevels::THIS_BUILD));
        let adapter = StateMachineAdapter::new(machine, snapshots, Arc::clone(&log), open.token());
        Ok((home, LogAdapter::new(log, open.token()), adapter))
    }
}

/// The in-memory disk that simulations use. It must pass the same tests.
struct MemoryStoreBuilder;

impl StoreBuilder<TypeConfig, LogAdapter, StateMachineAdapter, ()> for MemoryStoreBuilder {
    async fn build(
        &self,
    ) -> Result<((), LogAdapter, StateMachineAdapter), StorageError<TypeConfig>> {
        let disk = MemoryDisk::new(1, Duration::from_millis(2), SyncBehavior::AckAfterSync).open();
        let open = TaskTracker::new();
        let machine =
            Arc::new(LedgerStateMachine::new(Clock::Steady, None, SupportedLevels::THIS_BUILD));
        let log = Arc::clone(&disk.log);
        let adapter = StateMachineAdapter::new(machine, disk.snapshots, log, open.token());
        Ok(((), LogAdapter::new(disk.log, open.token()), adapter))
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
fn the_stores_pass_openrafts_own_tests() {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
        .block_on(Suite::test_all(DiskStoreBuilder))
        .unwrap();
}
