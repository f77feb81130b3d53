//! The log: numbered entries and a few named values, in RocksDB, in one write-ahead log.
//!
//! A write can be read as soon as the method returns. The write is durable when its completion is
//! called. Votes and entries share one write-ahead log, so they reach the disk in order. If a vote
//! reached the disk before an earlier entry, committed entries could be overwritten.
//!
//! Entries have no gaps. Entries up to `purged` are deleted, and a snapshot covers them.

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

use self::database::{COMMITTED, PURGED, SYNCED, VOTE, WRITES};
use self::file_checker::FileChecker;
use self::flusher::{DiskHealth, Flusher, Waiting};
use self::tail::{DurableTail, Mark, WriteNumbers};
use crate::error::StorageError;
use crate::lock::DirectoryLock;

/// Called once, on the flusher's thread, when a write is on disk or has failed. Must not block.
pub type OnDurable = Box<dyn FnOnce(Result<(), StorageError>) + Send>;

/// One entry: its index, and bytes that only the writer understands.
pub type Entry = (u64, Vec<u8>);

/// The index of the last purged entry, and bytes that only the writer understands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Purged {
    pub index: u64,
    pub content: Vec<u8>,
}

/// A log of numbered entries and a few named values.
///
/// A write can be read as soon as the method returns. The write is durable when its completion,
/// `on_durable`, is called. Writes become durable in the order in which they were made, and their
/// completions are called in this order. The log closes when its last handle is dropped.
pub trait Log: Debug + Send + Sync + 'static {
    /// Adds entries, which must follow the last one.
    ///
    /// # Errors
    /// There would be a gap, or the log can't be written; `on_durable` is then not called.
    fn append(&self, entries: &[Entry], on_durable: OnDurable) -> Result<(), StorageError>;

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
    fn purge(&self, purged: &Purged) -> Result<(), StorageError>;

    /// # Errors
    /// The record of what was purged is damaged or can't be read.
    fn purged(&self) -> Result<Option<Purged>, StorageError>;

    /// The entries of `range` that the log holds, in order. The result stops before it would have
    /// more than `bytes_max` bytes, but it always contains the first entry.
    ///
    /// # Errors
    /// An entry is damaged or can't be read.
    fn read(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<Entry>, StorageError>;

    /// The last entry, `None` if there is none.
    ///
    /// # Errors
    /// The entry is damaged or can't be read.
    fn last(&self) -> Result<Option<Entry>, StorageError>;

    /// Becomes `Some` when a write or sync has failed. The process must then end.
    fn watch_failure(&self) -> watch::Receiver<Option<StorageError>>;

    /// How long the current sync has been running. Zero if no sync is running.
    fn sync_running_for(&self) -> Duration;

    /// The time within which 9 of 10 of the last syncs were complete. `None`: that is not measured.
    fn usual_sync(&self) -> Option<Duration> {
        None
    }
}

/// How many writes may wait for the disk before a writer is blocked. Raft keeps far fewer in
/// flight. The limit only keeps a stalled disk from filling the memory.
const WAITING_MAX: usize = 4_096;

/// The log of one data directory. Clones share the log, which closes when the last clone is
/// dropped.
#[derive(Clone)]
pub struct LogStore {
    shared: Arc<Shared>,
}

struct Shared {
    db: Arc<DB>,
    path: PathBuf,
    writer: Mutex<Writer>,
    health: Arc<DiskHealth>,
    flusher: Option<JoinHandle<()>>,
    _lock: Arc<DirectoryLock>,
}

/// What the log holds. A thread must lock this before it writes to the log.
struct Writer {
    /// The log holds the entries `first..next`. If it holds none, `first == next`.
    first: u64,
    next: u64,
    /// Whether the next append must begin at `next`. The very first entry may have any index.
    is_anchored: bool,
    /// The number of the last write.
    write: u64,
    /// `None` once the log is closing.
    flusher: Option<SyncSender<Waiting>>,
}

impl LogStore {
    /// Opens the directory `log` in the data directory `directory`, checks every entry, and starts
    /// the flusher.
    pub(crate) fn open(directory: &Path, lock: Arc<DirectoryLock>) -> Result<Self, StorageError> {
        let path = directory.join("log");
        let numbers = WriteNumbers::read(&path)?;
        // When RocksDB opens, it drops records that it can't read. Before that, `raise` records how
        // far the log was synced. So this start and every later one notices if synced writes are
        // lost.
        tail::raise(directory, numbers.synced)?;
        let db = Arc::new(database::open(&path)?);
        let found = database::inspect(&db, &path)?;
        let last = found.entries.end.saturating_sub(1);
        let recovered = DurableTail { write: found.writes, entry: last };
        tail::check(directory, recovered, numbers.written)?;

        let (sender, requests) = sync_channel(WAITING_MAX);
        let health = Arc::new(DiskHealth::new());
        let flusher = Flusher {
            db: Arc::clone(&db),
            directory: directory.to_owned(),
            mark: Mark::open(directory)?,
            file_checker: FileChecker::new(Arc::clone(&db), path.clone()),
            requests,
            health: Arc::clone(&health),
        };
        let flusher = thread::Builder::new()
            .name("log-flusher".to_owned())
            .spawn(move || flusher.run())
            .map_err(|source| StorageError::io(&path, "starting the flusher", source))?;
        let writer = Mutex::new(Writer {
            is_anchored: found.is_anchored,
            first: found.entries.start,
            next: found.entries.end,
            write: found.writes,
            flusher: Some(sender),
        });
        let flusher = Some(flusher);
        Ok(Self { shared: Arc::new(Shared { db, path, writer, health, flusher, _lock: lock }) })
    }

    /// The indexes of the entries that the log holds.
    #[must_use]
    pub fn indexes(&self) -> Range<u64> {
        let writer = self.writer();
        writer.first..writer.next
    }

    /// Closes the log if this is its last handle. In that case, every waiting write is on disk when
    /// this returns.
    pub fn close(self) {
        drop(self);
    }

    fn writer(&self) -> MutexGuard<'_, Writer> {
        self.shared.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self, writer: &mut Writer, mut batch: WriteBatch) -> Result<(), StorageError> {
        self.shared.health.check()?;
        let number = writer.write + 1;
        let synced = self.shared.health.synced();
        for (key, number) in [(WRITES, number), (SYNCED, synced)] {
            batch.put_cf(self.shared.meta(), key, frame::seal(key, &number.to_be_bytes()));
        }
        let bytes = batch.size_in_bytes() as u64;
        let began = Instant::now();
        let written = self.shared.db.write(batch);
        metrics::histogram!("leasehold_disk_backend_commit_duration_seconds")
            .record(began.elapsed());
        written.map_err(|error| {
            let error = StorageError::rocksdb(&self.shared.path, "writing the log", error);
            self.shared.health.fail(error)
        })?;
        metrics::counter!("leasehold_disk_wal_write_bytes_total").increment(bytes);
        writer.write = number;
        Ok(())
    }

    fn call_when_durable(
        &self,
        writer: &Writer,
        on_durable: OnDurable,
    ) -> Result<(), StorageError> {
        let entry = writer.next.saturating_sub(1);
        let waiting = Waiting { reached: DurableTail { write: writer.write, entry }, on_durable };
        // The writer is still locked here, so the queue has the order of the writes.
        let flusher = writer.flusher.as_ref().ok_or(StorageError::Closed)?;
        flusher.send(waiting).map_err(|_| StorageError::Closed)
    }
}

impl Log for LogStore {
    fn append(&self, entries: &[Entry], on_durable: OnDurable) -> Result<(), StorageError> {
        let mut writer = self.writer();
        let mut batch = WriteBatch::default();
        let mut next = writer.next;
        let mut first = writer.first;
        for (position, (index, content)) in entries.iter().enumerate() {
            if position == 0 && !writer.is_anchored {
                (first, next) = (*index, *index);
            }
            if *index != next {
                return Err(StorageError::Gap { index: *index, last: next.saturating_sub(1) });
            }
            let key = index.to_be_bytes();
            batch.put_cf(self.shared.logs(), key, frame::seal(&key, content));
            next += 1;
        }
        self.write(&mut writer, batch)?;
        writer.is_anchored |= !entries.is_empty();
        (writer.first, writer.next) = (first, next);
        self.call_when_durable(&writer, on_durable)
    }

    fn save_vote(&self, vote: &[u8], on_durable: OnDurable) -> Result<(), StorageError> {
        let mut writer = self.writer();
        let mut batch = WriteBatch::default();
        batch.put_cf(self.shared.meta(), VOTE, frame::seal(VOTE, vote));
        self.write(&mut writer, batch)?;
        self.call_when_durable(&writer, on_durable)
    }

    fn vote(&self) -> Result<Option<Vec<u8>>, StorageError> {
        self.shared.read_meta(VOTE)
    }

    fn save_committed(&self, committed: &[u8]) -> Result<(), StorageError> {
        let mut batch = WriteBatch::default();
        batch.put_cf(self.shared.meta(), COMMITTED, frame::seal(COMMITTED, committed));
        self.write(&mut self.writer(), batch)
    }

    fn committed(&self) -> Result<Option<Vec<u8>>, StorageError> {
        self.shared.read_meta(COMMITTED)
    }

    fn truncate_from(&self, index: u64) -> Result<(), StorageError> {
        let mut writer = self.writer();
        let from = index.max(writer.first);
        let mut batch = WriteBatch::default();
        for gone in from..writer.next {
            batch.delete_cf(self.shared.logs(), gone.to_be_bytes());
        }
        self.write(&mut writer, batch)?;
        writer.next = from.min(writer.next);
        Ok(())
    }

    fn purge(&self, purged: &Purged) -> Result<(), StorageError> {
        let mut writer = self.writer();
        let keep_from = purged.index + 1;
        // The record and the deletions are one batch, so that a crash can't leave entries that are
        // recorded as purged. The entries are deleted one by one, because a range delete would slow
        // down every later scan.
        let mut batch = WriteBatch::default();
        let note = [&purged.index.to_be_bytes()[..], &purged.content].concat();
        batch.put_cf(self.shared.meta(), PURGED, frame::seal(PURGED, &note));
        for gone in writer.first..keep_from.min(writer.next) {
            batch.delete_cf(self.shared.logs(), gone.to_be_bytes());
        }
        self.write(&mut writer, batch)?;
        writer.is_anchored = true;
        writer.first = writer.first.max(keep_from);
        writer.next = writer.next.max(keep_from);
        Ok(())
    }

    fn purged(&self) -> Result<Option<Purged>, StorageError> {
        database::read_purged(&self.shared.db, &self.shared.path)
    }

    fn read(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<Entry>, StorageError> {
        let there = self.indexes();
        let range = range.start.max(there.start)..range.end.min(there.end);
        let mut entries = Vec::new();
        let mut bytes = 0;
        for index in range {
            let key = index.to_be_bytes();
            let value = self.shared.get(self.shared.logs(), &key)?;
            // Another thread has purged or truncated the entry, so the reader needs no more of
            // them.
            let Some(value) = value else { break };
            let content = frame::open(&key, &value)
                .map_err(|what| StorageError::damaged(&self.shared.path, what))?;
            bytes += content.len();
            if !entries.is_empty() && bytes > bytes_max {
                break;
            }
            entries.push((index, content.to_vec()));
        }
        Ok(entries)
    }

    fn last(&self) -> Result<Option<Entry>, StorageError> {
        let next = self.indexes().end;
        Ok(self.read(next.saturating_sub(1)..next, usize::MAX)?.pop())
    }

    fn watch_failure(&self) -> watch::Receiver<Option<StorageError>> {
        self.shared.health.watch_failure()
    }

    fn sync_running_for(&self) -> Duration {
        self.shared.health.sync_running_for()
    }

    fn usual_sync(&self) -> Option<Duration> {
        self.shared.health.usual_sync()
    }
}

impl Debug for LogStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogStore").field("path", &self.shared.path).finish_non_exhaustive()
    }
}

impl Shared {
    fn logs(&self) -> &rocksdb::ColumnFamily {
        database::column_family(&self.db, database::LOGS)
    }

    fn meta(&self) -> &rocksdb::ColumnFamily {
        database::column_family(&self.db, database::META)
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

impl Drop for Shared {
    fn drop(&mut self) {
        let writer = self.writer.get_mut().unwrap_or_else(PoisonError::into_inner);
        // This closes the queue, so the flusher ends after the last waiting write.
        writer.flusher = None;
        let Some(flusher) = self.flusher.take() else { return };
        // A completion may drop the last handle on the flusher's thread, and a thread can't join
        // itself.
        if flusher.thread().id() != thread::current().id() && flusher.join().is_err() {
            tracing::error!(path = %self.path.display(), "the thread that writes the log has panicked: report this bug");
        }
    }
}

#[cfg(test)]
mod clean_ups;
#[cfg(test)]
mod power_cuts;
#[cfg(test)]
mod tests;
