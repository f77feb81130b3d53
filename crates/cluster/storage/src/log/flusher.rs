//! Group commit for the Raft log: one thread, the flusher, fsyncs RocksDB's write-ahead log for all
//! writes that are waiting, and then runs their callbacks in write order.
//!
//! While an fsync runs, the next writes queue up. So a slow disk raises latency, but doesn't limit
//! throughput.
//!
//! The flusher also records how far the log is durable, so that the next start notices lost writes
//! (`tail.rs`). It overwrites the *mark* after each fsync, and saves the *tail* once a second.
//! These are two small files that hold the same kind of value, a [`DurableTail`]. The mark is
//! always current, but is never synced. The tail is synced, so it survives a power cut.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rocksdb::DB;
use tokio::sync::watch;

use super::OnDurable;
use super::file_checker::{self, FileChecker};
use super::tail::{self, DurableMark, DurableTail};
use crate::error::StorageError;

/// A write that waits for the disk.
pub(super) struct PendingSync {
    /// How far the log is durable once this write is synced.
    pub(super) tail: DurableTail,
    pub(super) on_durable: OnDurable,
}

pub(super) struct Flusher {
    pub(super) db: Arc<DB>,
    /// The data directory.
    pub(super) directory: PathBuf,
    /// The file that is overwritten after each fsync.
    pub(super) mark: DurableMark,
    pub(super) file_checker: FileChecker,
    pub(super) requests: Receiver<PendingSync>,
    pub(super) health: Arc<DiskHealth>,
}

impl Flusher {
    /// Runs until every sender is dropped. By then, every write that waits is on disk.
    pub(super) fn run(mut self) {
        // `durable` is how far the log is synced. The tail file lags behind it.
        let mut in_tail_file = DurableTail::default();
        let mut durable = DurableTail::default();
        let mut next_save = Instant::now() + tail::SAVE_INTERVAL;
        let mut next_check = Instant::now();
        loop {
            let wait = next_save.saturating_duration_since(Instant::now());
            match self.requests.recv_timeout(wait) {
                Ok(first) => durable = self.flush(first, durable),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            // No write becomes durable during the next steps. So time them like an fsync: if they
            // hang, the disk counts as stalled.
            self.health.start_stall_timer();
            if Instant::now() >= next_save {
                let started_at = Instant::now();
                in_tail_file = self.save_tail(in_tail_file, durable);
                next_save = Instant::now() + tail::pause_after_save(started_at.elapsed());
            }
            if Instant::now() >= next_check {
                self.check_files();
                next_check = Instant::now() + file_checker::CHECK_INTERVAL;
            }
            self.health.stop_stall_timer();
        }
        self.save_tail(in_tail_file, durable);
    }

    /// Checks whether someone has deleted or truncated RocksDB's files, and repairs what it can.
    fn check_files(&mut self) {
        if let Err(error) = self.file_checker.check() {
            tracing::warn!(%error, "this node can't check the files of its log: check the disk");
        }
    }

    /// Syncs `first` and all writes that wait behind it, and calls their callbacks. Returns how far
    /// the log is then on disk. `durable` is how far it was before.
    fn flush(&self, first: PendingSync, durable: DurableTail) -> DurableTail {
        let batch: Vec<PendingSync> =
            std::iter::once(first).chain(self.requests.try_iter()).collect();
        // Writes are numbered in the order of the queue, so the last one has the highest number.
        let batch_end = batch.last().map_or(durable, |pending| pending.tail);
        let result = self.sync(batch_end);
        for pending in batch {
            (pending.on_durable)(result.clone());
        }
        if result.is_ok() { batch_end } else { durable }
    }

    /// Fsyncs the log. After the first failure, this function always returns an error: the kernel
    /// may have dropped the pages that it could not write, so a later success would prove nothing.
    fn sync(&self, batch_end: DurableTail) -> Result<(), StorageError> {
        self.health.check()?;
        self.health.start_stall_timer();
        let started_at = Instant::now();
        let synced = self.db.flush_wal(true);
        metrics::histogram!("leasehold_disk_wal_fsync_duration_seconds")
            .record(started_at.elapsed());
        let log_path = self.directory.join("log");
        let synced =
            synced.map_err(|error| StorageError::rocksdb(&log_path, "syncing the log", error));
        // The mark is written before the callbacks are called. So if an acknowledged write is lost,
        // the next start notices it.
        let marked = synced.and_then(|()| self.mark.set(batch_end));
        if marked.is_ok() {
            self.health.record_synced(batch_end.write);
        }
        self.health.end_sync();
        marked.map_err(|error| self.health.record_failure(error))
    }

    /// Writes `durable` to the file `durable-tail`, unless it is there already: `in_tail_file` is
    /// what the file holds. Returns what the file holds after this call.
    fn save_tail(&self, in_tail_file: DurableTail, durable: DurableTail) -> DurableTail {
        if in_tail_file == durable || self.health.check().is_err() {
            return in_tail_file;
        }
        match durable.save(&self.directory) {
            Ok(()) => durable,
            // No new file can be made, but the log may still have room. The older tail is still a valid
            // lower bound, and the mark, whose file is open, has the newest value.
            Err(StorageError::DiskFull { .. }) => in_tail_file,
            Err(error) if error.is_out_of_files() => in_tail_file,
            Err(error) => {
                self.health.record_failure(error);
                in_tail_file
            }
        }
    }
}

/// How many fsync latencies the percentile is computed from. Even an idle cluster causes a few
/// fsyncs each second for its heartbeats, so these cover half a minute or less.
const SYNC_LATENCY_SAMPLES: usize = 50;

/// The health of the disk: the first failure, how long a sync has been running, and the last write
/// that was synced.
#[derive(Debug)]
pub(super) struct DiskHealth {
    failure: watch::Sender<Option<StorageError>>,
    stall_timer_started_at: Mutex<Option<Instant>>,
    write_started_at: Mutex<Option<Instant>>,
    /// How long the last syncs took, the newest last.
    recent_sync_latencies: Mutex<VecDeque<Duration>>,
    /// The number of the last write that is on disk.
    last_synced_write: AtomicU64,
}

impl DiskHealth {
    pub(super) fn new() -> Self {
        Self {
            failure: watch::Sender::new(None),
            stall_timer_started_at: Mutex::new(None),
            write_started_at: Mutex::new(None),
            recent_sync_latencies: Mutex::default(),
            last_synced_write: AtomicU64::new(0),
        }
    }

    /// Records a failure. Returns the first failure, which may be an earlier one.
    pub(super) fn record_failure(&self, error: StorageError) -> StorageError {
        let is_first_failure = self.failure.send_if_modified(|failure| {
            let is_first = failure.is_none();
            failure.get_or_insert_with(|| error.clone());
            is_first
        });
        if is_first_failure {
            tracing::error!(%error, "this node can't write its log, so its process ends: check the disk");
        }
        self.failure.borrow().clone().unwrap_or(error)
    }

    /// Returns the first failure, if there was one.
    pub(super) fn check(&self) -> Result<(), StorageError> {
        self.failure.borrow().clone().map_or(Ok(()), Err)
    }

    pub(super) fn watch_failure(&self) -> watch::Receiver<Option<StorageError>> {
        self.failure.subscribe()
    }

    /// Starts the stall timer that [`DiskHealth::current_sync_duration`] reads.
    pub(super) fn start_stall_timer(&self) {
        *self.stall_timer_started_at.lock().unwrap_or_else(PoisonError::into_inner) =
            Some(Instant::now());
    }

    /// Stops the stall timer, and returns when it was started. It records no latency sample.
    pub(super) fn stop_stall_timer(&self) -> Option<Instant> {
        self.stall_timer_started_at.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Stops the stall timer after an fsync, and records the fsync's latency.
    pub(super) fn end_sync(&self) {
        let started_at = self.stop_stall_timer();
        let mut latencies =
            self.recent_sync_latencies.lock().unwrap_or_else(PoisonError::into_inner);
        if latencies.len() >= SYNC_LATENCY_SAMPLES {
            latencies.pop_front();
        }
        latencies.extend(started_at.map(|started_at| started_at.elapsed()));
    }

    pub(super) fn sync_latency_p90(&self) -> Option<Duration> {
        let recent =
            self.recent_sync_latencies.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut sorted = Vec::from(recent);
        sorted.sort_unstable();
        let last_index = sorted.len().checked_sub(1)?;
        sorted.get(last_index * 9 / 10).copied()
    }

    pub(super) fn record_synced(&self, write: u64) {
        self.last_synced_write.fetch_max(write, Ordering::Relaxed);
    }

    pub(super) fn last_synced_write(&self) -> u64 {
        self.last_synced_write.load(Ordering::Relaxed)
    }

    /// Runs `write`, and counts its time like that of a sync. A frozen file system blocks the write
    /// itself, so no sync ever starts. Only one write may run at a time.
    pub(super) fn time_write<T>(&self, write: impl FnOnce() -> T) -> T {
        let started_at = || self.write_started_at.lock().unwrap_or_else(PoisonError::into_inner);
        *started_at() = Some(Instant::now());
        let result = write();
        *started_at() = None;
        result
    }

    /// How long the stall timer or a write has been running, or zero if neither runs.
    pub(super) fn current_sync_duration(&self) -> Duration {
        let elapsed = |timer: &Mutex<Option<Instant>>| {
            let started_at = *timer.lock().unwrap_or_else(PoisonError::into_inner);
            started_at.map_or(Duration::ZERO, |started_at| started_at.elapsed())
        };
        elapsed(&self.stall_timer_started_at).max(elapsed(&self.write_started_at))
    }
}
