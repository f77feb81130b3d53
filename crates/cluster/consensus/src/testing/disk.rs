//! A fake disk for simulations: an in-memory Raft log and snapshot store that loses unsynced writes
//! in a simulated crash.
//!
//! ```text
//!  write ──▶ current ──(unsynced, in order)──▶ durable
//!             read        sync, some time later   what a crash leaves, with a random
//!                                                 prefix of what was not synced
//! ```
//!
//! As in RocksDB's write-ahead log, all writes of the log have one order, and a crash keeps a
//! prefix of them. Snapshots are separate files, which survive a crash once they are acknowledged.
//! A sync takes a random time on the runtime's clock, and makes all earlier writes durable.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use leasehold_storage::{OnDurable, PurgeRecord, RawLogEntry, Snapshot, StorageError};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::disk::{LogStorage, RaftStores, SnapshotStorage};

/// Whether the disk acknowledges a write only after it is synced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SyncBehavior {
    /// Acknowledged writes survive a crash.
    #[default]
    AckAfterSync,
    /// Acknowledges a write at once, and syncs it later. This is a bug that a simulation has to
    /// find.
    AckBeforeSync,
}

/// Log and snapshots of one node. Clones share them. `crash` returns what a power cut would leave.
#[derive(Clone)]
pub struct MemoryDisk {
    shared: Arc<MemoryDiskShared>,
}

struct MemoryDiskShared {
    state: Mutex<MemoryDiskState>,
    /// Wakes the task that syncs.
    sync_requested: Notify,
    failed: watch::Sender<Option<StorageError>>,
}

struct MemoryDiskState {
    /// What reads see: all writes, synced or not.
    current: MemoryLogContent,
    /// What is certain to survive a crash.
    durable: MemoryLogContent,
    /// The writes that `current` has and `durable` lacks, in order.
    unsynced: VecDeque<MemoryLogWrite>,
    snapshots: BTreeMap<u64, Vec<u8>>,
    /// Callbacks that wait, each with the number of writes that must be durable first.
    pending_callbacks: VecDeque<(u64, OnDurable)>,
    /// The number of all writes.
    write_count: u64,
    /// The number of writes that are durable.
    synced_count: u64,
    sync_started_at: Option<Instant>,
    max_sync_latency: Duration,
    /// Added to the random time of each sync.
    sync_delay: Duration,
    sync_behavior: SyncBehavior,
    rng: SmallRng,
}

#[derive(Clone, Default)]
struct MemoryLogContent {
    entries: BTreeMap<u64, Vec<u8>>,
    vote: Option<Vec<u8>>,
    committed: Option<Vec<u8>>,
    purged: Option<PurgeRecord>,
}

#[derive(Clone)]
enum MemoryLogWrite {
    Entries(Vec<RawLogEntry>),
    Vote(Vec<u8>),
    Committed(Vec<u8>),
    TruncateFrom(u64),
    Purge(PurgeRecord),
}

/// How many snapshots are retained, as on a real disk.
const RETAINED_SNAPSHOTS: usize = 2;

impl MemoryDisk {
    /// An empty disk. Each sync takes a random time up to `max_sync_latency`, drawn from `seed`.
    #[must_use]
    pub fn new(seed: u64, max_sync_latency: Duration, sync_behavior: SyncBehavior) -> Self {
        Self::with_content(
            MemoryLogContent::default(),
            BTreeMap::new(),
            seed,
            max_sync_latency,
            sync_behavior,
        )
    }

    fn with_content(
        content: MemoryLogContent,
        snapshots: BTreeMap<u64, Vec<u8>>,
        seed: u64,
        max_sync_latency: Duration,
        sync_behavior: SyncBehavior,
    ) -> Self {
        let state = MemoryDiskState {
            current: content.clone(),
            durable: content,
            unsynced: VecDeque::new(),
            snapshots,
            pending_callbacks: VecDeque::new(),
            write_count: 0,
            synced_count: 0,
            sync_started_at: None,
            sync_delay: Duration::ZERO,
            max_sync_latency,
            sync_behavior,
            rng: SmallRng::seed_from_u64(seed),
        };
        let sync_requested = Notify::new();
        let failed = watch::Sender::new(None);
        Self {
            shared: Arc::new(MemoryDiskShared { state: Mutex::new(state), sync_requested, failed }),
        }
    }

    /// From now on a sync takes up to `max_sync_latency`.
    pub fn set_max_sync_latency(&self, max_sync_latency: Duration) {
        self.shared.lock().max_sync_latency = max_sync_latency;
    }

    /// Until the next crash, each sync takes `sync_delay` longer.
    pub fn set_sync_delay(&self, sync_delay: Duration) {
        self.shared.lock().sync_delay = sync_delay;
    }

    /// Reports a failure that no writer notices, such as that of a background write.
    pub fn report_failure(&self) {
        self.shared.failed.send_replace(Some(StorageError::Closed));
    }

    /// Opens the stores. Call this once for each start of a simulated node, inside the runtime,
    /// which does the syncs.
    #[must_use]
    pub fn open(&self) -> RaftStores {
        tokio::spawn(run_sync_loop(Arc::downgrade(&self.shared)));
        RaftStores { log: Arc::new(self.clone()), snapshots: Arc::new(self.clone()) }
    }

    /// The disk after a power cut at this moment: all synced writes, and a random prefix of the
    /// others. The old process may keep using its disk, but its writes don't change this copy.
    #[must_use]
    pub fn crash(&self) -> Self {
        let mut state = self.shared.lock();
        let unsynced = state.unsynced.len() as u64;
        let surviving_writes = state.random_below(unsynced + 1);
        let mut content = state.durable.clone();
        for write in state.unsynced.iter().take(usize::try_from(surviving_writes).unwrap_or(0)) {
            content.apply(write);
        }
        let seed = state.random_below(u64::MAX);
        Self::with_content(
            content,
            state.snapshots.clone(),
            seed,
            state.max_sync_latency,
            state.sync_behavior,
        )
    }

    /// The entries from index `start` on, synced or not.
    #[must_use]
    pub fn entries_from(&self, start: u64) -> Vec<RawLogEntry> {
        let state = self.shared.lock();
        state.current.entries.range(start..).map(|(index, entry)| (*index, entry.clone())).collect()
    }
}

/// Syncs while callbacks wait. Ends when all handles to the disk are dropped.
async fn run_sync_loop(shared: Weak<MemoryDiskShared>) {
    while let Some(disk) = shared.upgrade() {
        let Some((target_count, latency)) = disk.begin_sync() else {
            // The timeout lets this task notice that all other handles are gone.
            drop(
                tokio::time::timeout(Duration::from_secs(1), disk.sync_requested.notified()).await,
            );
            continue;
        };
        tokio::time::sleep(latency).await;
        for on_durable in disk.end_sync(target_count) {
            on_durable(Ok(()));
        }
    }
}

impl MemoryDiskShared {
    fn lock(&self) -> MutexGuard<'_, MemoryDiskState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins a sync if any callback waits. Returns the number of writes that will be durable after
    /// the sync, and how long it takes.
    fn begin_sync(&self) -> Option<(u64, Duration)> {
        let mut state = self.lock();
        if state.pending_callbacks.is_empty() {
            return None;
        }
        state.sync_started_at = Some(Instant::now());
        let micros = u64::try_from(state.max_sync_latency.as_micros()).unwrap_or(u64::MAX);
        let latency = state.random_below(micros.max(1));
        Some((state.write_count, state.sync_delay + Duration::from_micros(latency)))
    }

    /// Makes the first `target_count` writes durable. Returns the callbacks that waited for them.
    fn end_sync(&self, target_count: u64) -> Vec<OnDurable> {
        let mut state = self.lock();
        state.sync_started_at = None;
        while state.synced_count < target_count {
            let Some(write) = state.unsynced.pop_front() else { break };
            state.durable.apply(&write);
            state.synced_count += 1;
        }
        let ready_count = state
            .pending_callbacks
            .iter()
            .take_while(|(required_count, _)| *required_count <= target_count)
            .count();
        state.pending_callbacks.drain(..ready_count).map(|(_, on_durable)| on_durable).collect()
    }

    fn write(&self, write: MemoryLogWrite, on_durable: Option<OnDurable>) {
        let mut state = self.lock();
        state.current.apply(&write);
        state.unsynced.push_back(write);
        state.write_count += 1;
        let Some(on_durable) = on_durable else { return };
        match state.sync_behavior {
            SyncBehavior::AckAfterSync => {
                let required_count = state.write_count;
                state.pending_callbacks.push_back((required_count, on_durable));
            }
            SyncBehavior::AckBeforeSync => {
                let required_count = state.write_count;
                // An empty callback waits in place of the real one, so that the write is still
                // synced.
                state.pending_callbacks.push_back((required_count, Box::new(|_| {})));
                drop(state);
                on_durable(Ok(()));
            }
        }
        self.sync_requested.notify_one();
    }
}

impl MemoryDiskState {
    /// A random number below `end`, or 0 if `end` is 0.
    fn random_below(&mut self, end: u64) -> u64 {
        self.rng.random_range(0..end.max(1))
    }
}

impl MemoryLogContent {
    fn apply(&mut self, write: &MemoryLogWrite) {
        match write {
            MemoryLogWrite::Entries(entries) => self.entries.extend(entries.iter().cloned()),
            MemoryLogWrite::Vote(vote) => self.vote = Some(vote.clone()),
            MemoryLogWrite::Committed(committed) => self.committed = Some(committed.clone()),
            MemoryLogWrite::TruncateFrom(index) => drop(self.entries.split_off(index)),
            MemoryLogWrite::Purge(purged) => {
                self.entries = self.entries.split_off(&(purged.index + 1));
                self.purged = Some(purged.clone());
            }
        }
    }

    /// The index that the next entry must have. `None`: the very first entry may have any.
    fn next_index(&self) -> Option<u64> {
        let last = self.entries.last_key_value().map(|(index, _)| *index);
        last.or(self.purged.as_ref().map(|purged| purged.index)).map(|last| last + 1)
    }
}

impl LogStorage for MemoryDisk {
    fn append(&self, entries: &[RawLogEntry], on_durable: OnDurable) -> Result<(), StorageError> {
        let mut next = self.shared.lock().current.next_index();
        for (index, _) in entries {
            if let Some(next) = next.filter(|next| next != index) {
                return Err(StorageError::Gap { index: *index, last: next.saturating_sub(1) });
            }
            next = Some(index + 1);
        }
        self.shared.write(MemoryLogWrite::Entries(entries.to_vec()), Some(on_durable));
        Ok(())
    }

    fn save_vote(&self, vote: &[u8], on_durable: OnDurable) -> Result<(), StorageError> {
        self.shared.write(MemoryLogWrite::Vote(vote.to_vec()), Some(on_durable));
        Ok(())
    }

    fn vote(&self) -> Result<Option<Vec<u8>>, StorageError> {
        Ok(self.shared.lock().current.vote.clone())
    }

    fn save_committed(&self, committed: &[u8]) -> Result<(), StorageError> {
        self.shared.write(MemoryLogWrite::Committed(committed.to_vec()), None);
        Ok(())
    }

    fn committed(&self) -> Result<Option<Vec<u8>>, StorageError> {
        Ok(self.shared.lock().current.committed.clone())
    }

    fn truncate_from(&self, index: u64) -> Result<(), StorageError> {
        self.shared.write(MemoryLogWrite::TruncateFrom(index), None);
        Ok(())
    }

    fn purge(&self, purged: &PurgeRecord) -> Result<(), StorageError> {
        self.shared.write(MemoryLogWrite::Purge(purged.clone()), None);
        Ok(())
    }

    fn purged(&self) -> Result<Option<PurgeRecord>, StorageError> {
        Ok(self.shared.lock().current.purged.clone())
    }

    fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<RawLogEntry>, StorageError> {
        let state = self.shared.lock();
        let mut bytes = 0;
        let mut entries = Vec::new();
        if range.is_empty() {
            return Ok(entries);
        }
        for (index, content) in state.current.entries.range(range) {
            bytes += content.len();
            if !entries.is_empty() && bytes > max_bytes {
                break;
            }
            entries.push((*index, content.clone()));
        }
        Ok(entries)
    }

    fn last(&self) -> Result<Option<RawLogEntry>, StorageError> {
        let state = self.shared.lock();
        let last = state.current.entries.last_key_value();
        Ok(last.map(|(index, content)| (*index, content.clone())))
    }

    fn watch_failure(&self) -> watch::Receiver<Option<StorageError>> {
        self.shared.failed.subscribe()
    }

    fn current_sync_duration(&self) -> Duration {
        self.shared.lock().sync_started_at.map_or(Duration::ZERO, |started_at| started_at.elapsed())
    }
}

impl SnapshotStorage for MemoryDisk {
    fn save(&self, index: u64, content: Vec<u8>, on_durable: OnDurable) {
        let mut state = self.shared.lock();
        state.snapshots.insert(index, content);
        while state.snapshots.len() > RETAINED_SNAPSHOTS {
            state.snapshots.pop_first();
        }
        drop(state);
        on_durable(Ok(()));
    }

    fn newest(&self, _purged: Option<u64>) -> Result<Option<Snapshot>, StorageError> {
        let state = self.shared.lock();
        let newest = state.snapshots.last_key_value();
        Ok(newest.map(|(index, content)| Snapshot { index: *index, content: content.clone() }))
    }
}

impl fmt::Debug for MemoryDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryDisk").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SYNC_MAX: Duration = Duration::from_millis(5);

    fn entry(index: u64) -> RawLogEntry {
        (index, vec![7])
    }

    #[tokio::test(start_paused = true)]
    async fn a_crash_keeps_acknowledged_writes_and_a_prefix_of_the_others() {
        let mut surviving_lengths = std::collections::BTreeSet::new();
        for seed in 0..50 {
            let disk = MemoryDisk::new(seed, SYNC_MAX, SyncBehavior::AckAfterSync);
            let log = disk.open().log;
            let (sender, durable) = tokio::sync::oneshot::channel();
            let on_durable = Box::new(move |result| drop(sender.send(result)));
            log.append(&[entry(0), entry(1)], on_durable).unwrap();
            durable.await.unwrap().unwrap();
            for index in 2..5 {
                log.append(&[entry(index)], Box::new(|_| {})).unwrap();
            }
            let surviving: Vec<u64> =
                disk.crash().entries_from(0).iter().map(|(index, _)| *index).collect();
            assert!(
                surviving.len() >= 2
                    && surviving == (0..surviving.len() as u64).collect::<Vec<_>>()
            );
            surviving_lengths.insert(surviving.len());
        }
        assert_eq!(surviving_lengths, (2..=5).collect(), "every prefix may be left");
    }

    #[tokio::test(start_paused = true)]
    async fn callbacks_run_in_order_and_only_after_a_sync() {
        let disk = MemoryDisk::new(1, SYNC_MAX, SyncBehavior::AckAfterSync);
        let log = disk.open().log;
        let (sender, mut done) = tokio::sync::mpsc::unbounded_channel();
        for index in 0..9 {
            let sender = sender.clone();
            log.append(
                &[entry(index)],
                Box::new(move |_| {
                    let _ = sender.send(index);
                }),
            )
            .unwrap();
        }
        assert!(done.try_recv().is_err(), "nothing is synced yet");
        for index in 0..9 {
            assert_eq!(done.recv().await, Some(index));
        }
    }
}
