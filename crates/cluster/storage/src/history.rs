//! An ordered key-value store on RocksDB for the usage history: how many license units were in use,
//! minute by minute. The node's history actor defines the keys and values.
//!
//! It is a database of its own, so that a damaged or full history does not disturb the Raft log.
//! Writes are not synced: after a power failure, the last minutes may be missing.

use std::fs::{self, DirBuilder};
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use rocksdb::{
    DB, DBRawIterator, Direction, Env, ErrorKind, IteratorMode, LogLevel, Options, WriteBatch,
};

use crate::compression::COMPRESSION;
use crate::error::StorageError;
use crate::lock::DirectoryLock;

/// At this size, RocksDB flushes a memtable to disk. Most values overwrite older ones, so only a
/// part of it reaches the disk.
const MEMTABLE_BYTES: usize = 2 << 20;
/// Limits for RocksDB's own text log.
const TEXT_LOG_FILES: usize = 2;
const TEXT_LOG_BYTES: usize = 1 << 20;
/// Threads in each of RocksDB's two pools, for flushes and for compactions. The history and the
/// Raft log share these pools, and each database uses one thread per pool. So if the history's disk
/// hangs and blocks one thread, the Raft log still has the other.
const BACKGROUND_THREADS: i32 = 2;

/// The location of the history in a data directory. It can open the store, and quarantine a damaged
/// one.
#[derive(Clone, Debug)]
pub struct HistoryDirectory {
    path: PathBuf,
    lock: Arc<DirectoryLock>,
}

/// An open history database.
pub struct HistoryStore {
    db: DB,
    path: PathBuf,
    /// The first error of any operation.
    failure: OnceLock<StorageError>,
    _lock: Arc<DirectoryLock>,
}

/// Reads many ranges of keys from one snapshot of the store. Ranges in ascending order are cheapest:
/// it seeks only if there are other keys between them.
pub struct HistoryCursor<'a> {
    store: &'a HistoryStore,
    iterator: DBRawIterator<'a>,
    /// The iterator is at the first key that is not below this one. Empty: it must seek.
    last_end: Vec<u8>,
}

impl HistoryDirectory {
    pub(crate) fn new(data_dir: &Path, lock: Arc<DirectoryLock>) -> Self {
        Self { path: data_dir.join("history"), lock }
    }

    /// Opens the database, or creates it.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if files are damaged or missing. After other errors, such as a
    /// full disk, a later attempt may succeed.
    pub fn open(&self) -> Result<HistoryStore, StorageError> {
        let db = open(&self.path).map_err(|error| {
            // RocksDB reports a missing file as an I/O error, or as a wrong argument.
            let is_incomplete = error.as_ref().contains("No such file or directory")
                || matches!(error.kind(), ErrorKind::InvalidArgument | ErrorKind::NotSupported);
            if is_incomplete {
                StorageError::damaged(&self.path, error.into_string())
            } else {
                StorageError::rocksdb(&self.path, "opening the history", error)
            }
        })?;
        Ok(HistoryStore {
            db,
            path: self.path.clone(),
            failure: OnceLock::new(),
            _lock: Arc::clone(&self.lock),
        })
    }

    /// Moves the files of a closed history into the subdirectory `damaged`, so that a new history
    /// can begin. They replace any files that were quarantined earlier. Returns the subdirectory.
    ///
    /// # Errors
    /// The files can't be moved.
    pub fn quarantine(&self) -> Result<PathBuf, StorageError> {
        // The target is inside the history's directory, because that may be a mount point.
        let quarantine_dir = self.path.join("damaged");
        let move_files = || {
            if quarantine_dir.exists() {
                fs::remove_dir_all(&quarantine_dir)?;
            }
            DirBuilder::new().mode(0o700).create(&quarantine_dir)?;
            for entry in fs::read_dir(&self.path)? {
                let entry = entry?;
                if !entry.file_type()?.is_dir() {
                    fs::rename(entry.path(), quarantine_dir.join(entry.file_name()))?;
                }
            }
            Ok(())
        };
        move_files()
            .map_err(|source| StorageError::io(&self.path, "setting the history aside", source))?;
        Ok(quarantine_dir)
    }
}

impl HistoryStore {
    /// The first error of any operation. RocksDB rejects all writes after some errors, so the store
    /// should then be closed, and opened again.
    #[must_use]
    pub fn failure(&self) -> Option<&StorageError> {
        self.failure.get()
    }

    /// # Errors
    /// The disk can't be read.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        self.db.get(key).map_err(|error| self.record_failure("reading the history", error))
    }

    /// The cursor keeps the present files from being deleted, so drop it soon.
    #[must_use]
    pub fn cursor(&self) -> HistoryCursor<'_> {
        HistoryCursor { store: self, iterator: self.db.raw_iterator(), last_end: Vec::new() }
    }

    /// The first key that is not below `from`.
    ///
    /// # Errors
    /// The disk can't be read.
    pub fn next_key(&self, from: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        let next = self.db.iterator(IteratorMode::From(from, Direction::Forward)).next();
        let next =
            next.transpose().map_err(|error| self.record_failure("reading the history", error))?;
        Ok(next.map(|(key, _)| key.into()))
    }

    /// Writes all values atomically.
    ///
    /// # Errors
    /// The disk is full or can't be written.
    pub fn put_batch(&self, values: &[(Vec<u8>, Vec<u8>)]) -> Result<(), StorageError> {
        let mut batch = WriteBatch::default();
        values.iter().for_each(|(key, value)| batch.put(key, value));
        self.db.write(batch).map_err(|error| self.record_failure("writing the history", error))
    }

    /// Deletes all keys in the half-open range `from..until`.
    ///
    /// # Errors
    /// The disk is full or can't be written.
    pub fn delete_range(&self, from: &[u8], until: &[u8]) -> Result<(), StorageError> {
        let mut batch = WriteBatch::default();
        batch.delete_range(from, until);
        self.db.write(batch).map_err(|error| self.record_failure("writing the history", error))
    }

    fn record_failure(&self, operation: &'static str, error: rocksdb::Error) -> StorageError {
        let error = StorageError::rocksdb(&self.path, operation, error);
        self.failure.get_or_init(|| error.clone());
        error
    }
}

impl HistoryCursor<'_> {
    /// Visits each key in a range, with its value.
    ///
    /// # Errors
    /// The disk can't be read.
    pub fn scan(
        &mut self,
        keys: Range<&[u8]>,
        mut visit: impl FnMut(&[u8], &[u8]),
    ) -> Result<(), StorageError> {
        if keys.is_empty() {
            return Ok(());
        }
        let is_ascending = !self.last_end.is_empty() && *self.last_end <= *keys.start;
        self.last_end.clear();
        if !is_ascending || self.iterator.key().is_some_and(|key| *key < *keys.start) {
            self.iterator.seek(keys.start);
        }
        while let Some((key, value)) = self.iterator.item().filter(|(key, _)| **key < *keys.end) {
            visit(key, value);
            self.iterator.next();
        }
        // After an error, the iterator looks as if it had passed the last key.
        let status = self.iterator.status();
        status.map_err(|error| self.store.record_failure("reading the history", error))?;
        self.last_end.extend(keys.end);
        Ok(())
    }
}

fn open(path: &Path) -> Result<DB, rocksdb::Error> {
    let mut shared_env = Env::new()?;
    shared_env.set_background_threads(BACKGROUND_THREADS);
    shared_env.set_high_priority_background_threads(BACKGROUND_THREADS);
    let mut options = Options::default();
    options.create_if_missing(true);
    // RocksDB would start 16 threads to open the files, and abort the process if it got none.
    options.set_max_file_opening_threads(1);
    options.set_write_buffer_size(MEMTABLE_BYTES);
    options.set_compression_type(COMPRESSION);
    options.set_keep_log_file_num(TEXT_LOG_FILES);
    options.set_max_log_file_size(TEXT_LOG_BYTES);
    options.set_log_level(LogLevel::Warn);
    DB::open(&options, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_finds_the_keys_of_a_range_after_any_other_range() {
        let home = tempfile::tempdir().unwrap();
        let lock = Arc::new(DirectoryLock::acquire(home.path()).unwrap());
        let store = HistoryDirectory::new(home.path(), lock).open().unwrap();
        let stored = [1, 2, 5];
        store.put_batch(&stored.map(|key| (vec![key], vec![10 * key]))).unwrap();
        let ranges = (0..8).flat_map(|start| (0..8).map(move |end| start..end));
        let pairs =
            ranges.clone().flat_map(|first| ranges.clone().map(move |next| [first.clone(), next]));
        for pair in pairs {
            let mut cursor = store.cursor();
            for range in &pair {
                let mut found = Vec::new();
                let keys = &[range.start][..]..&[range.end][..];
                cursor.scan(keys, |key, value| found.push((key[0], value[0]))).unwrap();
                let expected = stored.into_iter().filter(|key| range.contains(key));
                assert_eq!(found, Vec::from_iter(expected.map(|key| (key, 10 * key))), "{pair:?}");
            }
        }
    }
}
