//! The history of use, in a database of its own. A damaged or full history does not disturb the log.
//!
//! Writes are not synced: after a power failure the last minutes may be missing.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rocksdb::{BlockBasedOptions, DB, Direction, IteratorMode, LogLevel, Options, WriteBatch};

use crate::error::StorageError;
use crate::lock::DirectoryLock;

/// At this size, RocksDB writes a table from memory to disk. Most values replace older ones, so only
/// a part of it reaches the disk.
const MEMTABLE_BYTES: usize = 2 << 20;
/// With these, one lookup in a hundred searches a file in vain.
const FILTER_BITS_PER_KEY: f64 = 10.0;
/// RocksDB's own text log.
const TEXT_LOG_FILES: usize = 2;
const TEXT_LOG_BYTES: usize = 1 << 20;

/// Values by their keys, in the order of the keys.
pub struct HistoryStore {
    db: DB,
    path: PathBuf,
    _lock: Arc<DirectoryLock>,
}

impl HistoryStore {
    /// Opens the history in a data directory. If it can't be read, it is set aside, and a new one
    /// begins.
    pub(crate) fn open(data: &Path, lock: Arc<DirectoryLock>) -> Result<Self, StorageError> {
        let path = data.join("history");
        let db = open(&path).or_else(|error| {
            let StorageError::Damaged { what, .. } = error else { return Err(error) };
            tracing::error!(
                error = what,
                "the history of use is damaged: a new one begins, and other nodes fill it"
            );
            let aside = data.join("history-damaged");
            // An older damaged history may be there. If that fails, the next call says so.
            let _ = fs::remove_dir_all(&aside);
            let _ = fs::rename(&path, &aside);
            open(&path)
        })?;
        Ok(Self { db, path, _lock: lock })
    }

    /// # Errors
    /// The disk can't be read.
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        self.db.get(key).map_err(|error| self.failed("reading the history", error))
    }

    /// All keys that begin with `prefix`, and their values.
    ///
    /// # Errors
    /// The disk can't be read.
    #[allow(clippy::type_complexity, reason = "a list of keys and values")]
    pub fn under(&self, prefix: &[u8]) -> Result<Vec<(Vec<u8>, Vec<u8>)>, StorageError> {
        let mut found = Vec::new();
        for item in self.db.iterator(IteratorMode::From(prefix, Direction::Forward)) {
            let (key, value) = item.map_err(|error| self.failed("reading the history", error))?;
            if !key.starts_with(prefix) {
                break;
            }
            found.push((key.into(), value.into()));
        }
        Ok(found)
    }

    /// The first key that is not below `from`.
    ///
    /// # Errors
    /// The disk can't be read.
    pub fn next_key(&self, from: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        let next = self.db.iterator(IteratorMode::From(from, Direction::Forward)).next();
        let next = next.transpose().map_err(|error| self.failed("reading the history", error))?;
        Ok(next.map(|(key, _)| key.into()))
    }

    /// Stores all values, or none.
    ///
    /// # Errors
    /// The disk is full or can't be written.
    pub fn put(&self, values: &[(Vec<u8>, Vec<u8>)]) -> Result<(), StorageError> {
        let mut batch = WriteBatch::default();
        values.iter().for_each(|(key, value)| batch.put(key, value));
        self.db.write(batch).map_err(|error| self.failed("writing the history", error))
    }

    /// Deletes all keys from `from` up to `until`, without `until` itself.
    ///
    /// # Errors
    /// The disk is full or can't be written.
    pub fn delete(&self, from: &[u8], until: &[u8]) -> Result<(), StorageError> {
        let mut batch = WriteBatch::default();
        batch.delete_range(from, until);
        self.db.write(batch).map_err(|error| self.failed("writing the history", error))
    }

    fn failed(&self, action: &'static str, error: rocksdb::Error) -> StorageError {
        StorageError::rocksdb(&self.path, action, error)
    }
}

fn open(path: &Path) -> Result<DB, StorageError> {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_write_buffer_size(MEMTABLE_BYTES);
    // Without a filter, each lookup searches all files that are not compacted yet.
    let mut tables = BlockBasedOptions::default();
    tables.set_bloom_filter(FILTER_BITS_PER_KEY, false);
    options.set_block_based_table_factory(&tables);
    options.set_keep_log_file_num(TEXT_LOG_FILES);
    options.set_max_log_file_size(TEXT_LOG_BYTES);
    options.set_log_level(LogLevel::Warn);
    DB::open(&options, path)
        .map_err(|error| StorageError::rocksdb(path, "opening the history", error))
}
