//! The Raft log on RocksDB: entries, the vote and the commit index, all stored as opaque bytes. The
//! `consensus` crate uses it through [`LogStorage`].
//!
//! A write goes to RocksDB without an fsync, and can be read as soon as the method returns. A
//! background thread, the flusher, then fsyncs many writes at once (group commit), and calls their
//! `on_durable` callbacks. Each write has a sequence number, with which the next start detects lost
//! writes (`tail.rs`).
//!
//! Votes and entries share one write-ahead log, so they reach the disk in order. Suppose a node
//! saves its vote for term 5 and then an entry of term 5, but only the entry survives a crash. The
//! node would accept the leader of an older term again, which could overwrite the committed entry.
//!
//! Entries have no gaps. Entries up to `purged` are deleted, and a snapshot contains them.

mod database;
mod file_checker;
mod flusher;
mod frame;
mod tail;

use std::fmt::{self, Debug};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rocksdb::{DB, WriteBatch};
use tokio::sync::watch;

use self::database::{COMMITTED_KEY, LAST_SYNCED_KEY, LAST_WRITE_KEY, PURGED_KEY, VOTE_KEY};
use self::file_checker::FileChecker;
use self::flusher::{DiskHealth, Flusher, PendingSync};
use self::tail::{DurableMark, DurableTail, WriteNumbers};
use crate::error::StorageError;
use crate::lock::DirectoryLock;

/// Called once, on the flusher's thread, when a write is on disk or has failed. Must not block.
pub type OnDurable = Box<dyn FnOnce(Result<(), StorageError>) + Send>;

/// One entry: its index, and bytes that only the writer understands.
pub type RawLogEntry = (u64, Vec<u8>);

/// The index of the last purged entry, and bytes that only the writer understands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PurgeRecord {
    pub index: u64,
    pub content: Vec<u8>,
}

/// A log of numbered entries and a few named values.
///
/// A write can be read as soon as the method returns. The write is durable when its callback,
/// `on_durable`, is called. Writes become durable in the order in which they were made, and their
/// callbacks are called in this order. The log closes when its last handle is dropped.
pub trait LogStorage: Debug + Send + Sync + 'static {
    /// Adds entries, which must follow the last one.
    ///
    /// # Errors
    /// There would be a gap, or the log can't be written; `on_durable` is then not called.
    fn append(&self, entries: &[RawLogEntry], on_durable: OnDurable) -> Result<(), StorageError>;

    /// Replaces the vote.
    ///
    /// # Errors
    /// The log can't be written; `on_durable` is then not called.
    fn save_vote(&self, vote: &[u8], on_durable: OnDurable) -> Result<(), StorageError>;

    /// # Errors
    /// The vote is damaged or can't be read.
    fn vote(&self) -> Result<Option<Vec<u8>>, StorageError>;

    /// Replaces the record of what is committed. The record is on disk no later than the next
    /// append.
    ///
    /// # Errors
    /// The log can't be written.
    fn save_committed(&self, committed: &[u8]) -> Result<(), StorageError>;

    /// # Errors
    /// The record is damaged or can't be read.
    fn committed(&self) -> Result<Option<Vec<u8>>, StorageError>;

    /// Removes all entries from `index` on.
    ///
    /// # Errors
    /// The log can't be written.
    fn truncate_from(&self, index: u64) -> Result<(), StorageError>;

    /// Removes all entries up to `purged.index`. A snapshot that contains them must be on disk.
    ///
    /// # Errors
    /// The log can't be written.
    fn purge(&self, purged: &PurgeRecord) -> Result<(), StorageError>;

    /// # Errors
    /// The record of what was purged is damaged or can't be read.
    fn purged(&self) -> Result<Option<PurgeRecord>, StorageError>;

    /// The entries of `range` that the log holds, in order. The result stops before it would have
    /// more than `max_bytes` bytes, but it always contains the first entry.
    ///
    /// # Errors
    /// An entry is damaged or can't be read.
    fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<RawLogEntry>, StorageError>;

    /// The last entry, `None` if there is none.
    ///
    /// # Errors
    /// The entry is damaged or can't be read.
    fn last(&self) -> Result<Option<RawLogEntry>, StorageError>;

    /// Becomes `Some` when a write or sync has failed. The process must then exit.
    fn watch_failure(&self) -> watch::Receiver<Option<StorageError>>;

    /// How long the current sync or write has been waiting for the disk. Zero if none is running.
    fn current_sync_duration(&self) -> Duration;

    /// The 90th percentile of the recent fsync latencies, or `None` if it is not measured.
    fn sync_latency_p90(&self) -> Option<Duration> {
        None
    }
}

/// How many writes may wait for the disk before a writer is blocked. Raft keeps far fewer in
/// flight. The limit only keeps a stalled disk from filling the memory.
const MAX_PENDING_SYNCS: usize = 4_096;

/// The log of one data directory. Clones share the log, which closes when the last clone is
/// dropped.
#[derive(Clone)]
pub struct LogStore {
    inner: Arc<LogStoreInner>,
}

struct LogStoreInner {
    db: Arc<DB>,
    path: PathBuf,
    writer: Mutex<LogWriterState>,
    health: Arc<DiskHealth>,
    flusher: Option<JoinHandle<()>>,
    _lock: Arc<DirectoryLock>,
}

/// What the log holds. A thread must lock this before it writes to the log.
struct LogWriterState {
    /// The log holds the entries `first_index..next_index`. The range may be empty.
    first_index: u64,
    next_index: u64,
    /// Whether the next append must begin at `next_index`. The very first entry may have any index.
    is_anchored: bool,
    /// The sequence number of the last write.
    last_write: u64,
    /// `None` once the log is closing.
    flusher: Option<SyncSender<PendingSync>>,
}

impl LogStore {
    /// Opens the directory `log` in the data directory `directory`, checks every entry, and starts
    /// the flusher.
    pub(crate) fn open(directory: &Path, lock: Arc<DirectoryLock>) -> Result<Self, StorageError> {
        let path = directory.join("log");
        let wal_numbers = WriteNumbers::read(&path)?;
        // When RocksDB opens, it drops the first damaged record of its write-ahead log, and all
        // later ones. These later records may be the only evidence that the damaged one was synced.
        // So save that evidence first. Then this start and every later one notices the lost write.
        tail::advance_to(directory, wal_numbers.synced)?;
        let db = Arc::new(database::open(&path)?);
        let recovered = database::verify_log(&db, &path)?;
        let last_entry = recovered.entries.end.saturating_sub(1);
        let recovered_tail = DurableTail { write: recovered.last_write, entry: last_entry };
        tail::check_no_lost_writes(directory, recovered_tail, wal_numbers.written)?;

        let (sender, requests) = sync_channel(MAX_PENDING_SYNCS);
        let health = Arc::new(DiskHealth::new());
        let flusher = Flusher {
            db: Arc::clone(&db),
            directory: directory.to_owned(),
            mark: DurableMark::open(directory)?,
            file_checker: FileChecker::new(Arc::clone(&db), path.clone()),
            requests,
            health: Arc::clone(&health),
        };
        let flusher = thread::Builder::new()
            .name("log-flusher".to_owned())
            .spawn(move || flusher.run())
            .map_err(|source| StorageError::io(&path, "starting the flusher", source))?;
        let writer = Mutex::new(LogWriterState {
            is_anchored: recovered.is_anchored,
            first_index: recovered.entries.start,
            next_index: recovered.entries.end,
            last_write: recovered.last_write,
            flusher: Some(sender),
        });
        let flusher = Some(flusher);
        Ok(Self {
            inner: Arc::new(LogStoreInner { db, path, writer, health, flusher, _lock: lock }),
        })
    }

    /// The indexes of the entries that the log holds.
    #[must_use]
    pub fn indexes(&self) -> Range<u64> {
        let writer = self.writer();
        writer.first_index..writer.next_index
    }

    /// Closes the log if this is its last handle. In that case, every waiting write is on disk when
    /// this returns.
    pub fn close(self) {
        drop(self);
    }

    fn writer(&self) -> MutexGuard<'_, LogWriterState> {
        self.inner.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes `batch` without an fsync. Adds its sequence number, and that of the last synced
    /// write.
    fn write(
        &self,
        writer: &mut LogWriterState,
        mut batch: WriteBatch,
    ) -> Result<(), StorageError> {
        self.inner.health.check()?;
        let number = writer.last_write + 1;
        let synced = self.inner.health.last_synced_write();
        for (key, number) in [(LAST_WRITE_KEY, number), (LAST_SYNCED_KEY, synced)] {
            batch.put_cf(self.inner.meta_family(), key, frame::encode(key, &number.to_be_bytes()));
        }
        let bytes = batch.size_in_bytes() as u64;
        let started_at = Instant::now();
        let written = self.inner.health.time_write(|| self.inner.db.write(batch));
        metrics::histogram!("leasehold_disk_backend_commit_duration_seconds")
            .record(started_at.elapsed());
        written.map_err(|error| {
            let error = StorageError::rocksdb(&self.inner.path, "writing the log", error);
            self.inner.health.record_failure(error)
        })?;
        metrics::counter!("leasehold_disk_wal_write_bytes_total").increment(bytes);
        writer.last_write = number;
        Ok(())
    }

    /// Queues `on_durable` for the flusher, which calls it once the last write is synced.
    fn call_when_durable(
        &self,
        writer: &LogWriterState,
        on_durable: OnDurable,
    ) -> Result<(), StorageError> {
        let entry = writer.next_index.saturating_sub(1);
        let pending =
            PendingSync { tail: DurableTail { write: writer.last_write, entry }, on_durable };
        // The writer is still locked here, so the queue has the order of the writes.
        let flusher = writer.flusher.as_ref().ok_or(StorageError::Closed)?;
        flusher.send(pending).map_err(|_| StorageError::Closed)
    }
}

impl LogStorage for LogStore {
    fn append(&self, entries: &[RawLogEntry], on_durable: OnDurable) -> Result<(), StorageError> {
        let mut writer = self.writer();
        let mut batch = WriteBatch::default();
        let mut next_index = writer.next_index;
        let mut first_index = writer.first_index;
        for (position, (index, content)) in entries.iter().enumerate() {
            if position == 0 && !writer.is_anchored {
                // The very first entry of a log may have any index.
                first_index = *index;
                next_index = *index;
            }
            if *index != next_index {
                return Err(StorageError::Gap {
                    index: *index,
                    last: next_index.saturating_sub(1),
                });
            }
            let key = index.to_be_bytes();
            batch.put_cf(self.inner.logs_family(), key, frame::encode(&key, content));
            next_index += 1;
        }
        self.write(&mut writer, batch)?;
        writer.is_anchored |= !entries.is_empty();
        writer.first_index = first_index;
        writer.next_index = next_index;
        self.call_when_durable(&writer, on_durable)
    }

    fn save_vote(&self, vote: &[u8], on_durable: OnDurable) -> Result<(), StorageError> {
        let mut writer = self.writer();
        let mut batch = WriteBatch::default();
        batch.put_cf(self.inner.meta_family(), VOTE_KEY, frame::encode(VOTE_KEY, vote));
        self.write(&mut writer, batch)?;
        self.call_when_durable(&writer, on_durable)
    }

    fn vote(&self) -> Result<Option<Vec<u8>>, StorageError> {
        self.inner.read_meta(VOTE_KEY)
    }

    fn save_committed(&self, committed: &[u8]) -> Result<(), StorageError> {
        let mut batch = WriteBatch::default();
        batch.put_cf(
            self.inner.meta_family(),
            COMMITTED_KEY,
            frame::encode(COMMITTED_KEY, committed),
        );
        self.write(&mut self.writer(), batch)
    }

    fn committed(&self) -> Result<Option<Vec<u8>>, StorageError> {
        self.inner.read_meta(COMMITTED_KEY)
    }

    fn truncate_from(&self, index: u64) -> Result<(), StorageError> {
        let mut writer = self.writer();
        let from = index.max(writer.first_index);
        let mut batch = WriteBatch::default();
        for truncated_index in from..writer.next_index {
            batch.delete_cf(self.inner.logs_family(), truncated_index.to_be_bytes());
        }
        self.write(&mut writer, batch)?;
        writer.next_index = from.min(writer.next_index);
        Ok(())
    }

    fn purge(&self, purged: &PurgeRecord) -> Result<(), StorageError> {
        let mut writer = self.writer();
        let keep_from = purged.index + 1;
        // The record and the deletions are one batch, so that a crash can't leave entries that are
        // recorded as purged. The entries are deleted one by one, because a range delete would slow
        // down every later scan.
        let mut batch = WriteBatch::default();
        let record = [&purged.index.to_be_bytes()[..], &purged.content].concat();
        batch.put_cf(self.inner.meta_family(), PURGED_KEY, frame::encode(PURGED_KEY, &record));
        for purged_index in writer.first_index..keep_from.min(writer.next_index) {
            batch.delete_cf(self.inner.logs_family(), purged_index.to_be_bytes());
        }
        self.write(&mut writer, batch)?;
        writer.is_anchored = true;
        writer.first_index = writer.first_index.max(keep_from);
        writer.next_index = writer.next_index.max(keep_from);
        Ok(())
    }

    fn purged(&self) -> Result<Option<PurgeRecord>, StorageError> {
        database::read_purged(&self.inner.db, &self.inner.path)
    }

    fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<RawLogEntry>, StorageError> {
        let stored = self.indexes();
        let range = range.start.max(stored.start)..range.end.min(stored.end);
        let mut entries = Vec::new();
        let mut bytes = 0;
        for index in range {
            let key = index.to_be_bytes();
            let value = self.inner.get(self.inner.logs_family(), &key)?;
            // Another thread has purged or truncated the entry meanwhile. Return the entries that
            // were read so far.
            let Some(value) = value else { break };
            let content = frame::decode(&key, &value)
                .map_err(|reason| StorageError::damaged(&self.inner.path, reason))?;
            bytes += content.len();
            if !entries.is_empty() && bytes > max_bytes {
                break;
            }
            entries.push((index, content.to_vec()));
        }
        Ok(entries)
    }

    fn last(&self) -> Result<Option<RawLogEntry>, StorageError> {
        let next = self.indexes().end;
        Ok(self.read(next.saturating_sub(1)..next, usize::MAX)?.pop())
    }

    fn watch_failure(&self) -> watch::Receiver<Option<StorageError>> {
        self.inner.health.watch_failure()
    }

    fn current_sync_duration(&self) -> Duration {
        self.inner.health.current_sync_duration()
    }

    fn sync_latency_p90(&self) -> Option<Duration> {
        self.inner.health.sync_latency_p90()
    }
}

impl Debug for LogStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogStore").field("path", &self.inner.path).finish_non_exhaustive()
    }
}

impl LogStoreInner {
    fn logs_family(&self) -> &rocksdb::ColumnFamily {
        database::column_family(&self.db, database::LOGS_FAMILY)
    }

    fn meta_family(&self) -> &rocksdb::ColumnFamily {
        database::column_family(&self.db, database::META_FAMILY)
    }

    fn get(
        &self,
        family: &rocksdb::ColumnFamily,
        key: &[u8],
    ) -> Result<Option<Vec<u8>>, StorageError> {
        self.db
            .get_cf(family, key)
            .map_err(|error| StorageError::rocksdb(&self.path, "reading the log", error))
    }

    fn read_meta(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        database::read_meta(&self.db, &self.path, key)
    }
}

impl Drop for LogStoreInner {
    fn drop(&mut self) {
        let writer = self.writer.get_mut().unwrap_or_else(PoisonError::into_inner);
        // This closes the queue, so the flusher ends after the last waiting write.
        writer.flusher = None;
        let Some(flusher) = self.flusher.take() else { return };
        // A callback may drop the last handle on the flusher's thread, and a thread can't join
        // itself.
        if flusher.thread().id() != thread::current().id() && flusher.join().is_err() {
            tracing::error!(path = %self.path.display(), "the thread that writes the log has panicked: report this bug");
        }
    }
}

#[cfg(test)]
mod file_loss_tests;
#[cfg(test)]
mod power_cuts;
#[cfg(test)]
mod tests;
