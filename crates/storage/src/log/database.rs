//! Opens RocksDB, and checks the log before it is used.

use std::ops::Range;
use std::path::Path;

use rocksdb::{
    ColumnFamily, ColumnFamilyDescriptor, DB, DBRecoveryMode, IteratorMode, LogLevel, Options,
};

use super::{PurgeRecord, frame};
use crate::error::StorageError;

pub(super) const LOGS_FAMILY: &str = "logs";
pub(super) const META_FAMILY: &str = "meta";
pub(super) const VOTE_KEY: &[u8] = b"vote";
pub(super) const COMMITTED_KEY: &[u8] = b"committed";
pub(super) const PURGED_KEY: &[u8] = b"purged";
/// The number of the last write: see `tail.rs`.
pub(super) const LAST_WRITE_KEY: &[u8] = b"writes";
/// Stored with each write: the number of the last write that was on disk by then. See
/// `tail.rs`.
pub(super) const LAST_SYNCED_KEY: &[u8] = b"synced";

/// At this size, RocksDB writes a table from memory to disk. The whole log is a few of these
/// tables.
const MEMTABLE_BYTES: usize = 8 << 20;
/// The most bytes in the write-ahead log. A start has to read all of them.
const WAL_BYTES_MAX: u64 = 64 << 20;
/// RocksDB's own text log: enough for a support case, too little to fill a disk.
const TEXT_LOG_FILES: usize = 4;
const TEXT_LOG_BYTES: usize = 1 << 20;

pub(super) fn open(path: &Path) -> Result<DB, StorageError> {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    // RocksDB recovers everything before the first bad record. `tail.rs` checks that nothing synced
    // is missing.
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    // Detects a missing write-ahead log file.
    options.set_track_and_verify_wals_in_manifest(true);
    // The tables of both column families are written to disk together. Otherwise `META_FAMILY`, which
    // seldom changes, would keep old write-ahead log files in use.
    options.set_atomic_flush(true);
    options.set_max_total_wal_size(WAL_BYTES_MAX);
    options.set_keep_log_file_num(TEXT_LOG_FILES);
    options.set_max_log_file_size(TEXT_LOG_BYTES);
    options.set_log_level(LogLevel::Warn);
    let families = [LOGS_FAMILY, META_FAMILY].map(|name| {
        let mut options = Options::default();
        options.set_write_buffer_size(MEMTABLE_BYTES);
        ColumnFamilyDescriptor::new(name, options)
    });
    DB::open_cf_descriptors(&options, path, families)
        .map_err(|error| StorageError::rocksdb(path, "opening the log", error))
}

/// The family named `name`, which [`decode`] has created.
pub(super) fn column_family<'a>(db: &'a DB, name: &str) -> &'a ColumnFamily {
    db.cf_handle(name).expect("both column families are created when the log is opened")
}

pub(super) fn read_meta(db: &DB, path: &Path, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
    let value = db
        .get_cf(column_family(db, META_FAMILY), key)
        .map_err(|error| StorageError::rocksdb(path, "reading the log", error))?;
    let Some(value) = value else { return Ok(None) };
    let content = frame::decode(key, &value).map_err(|what| StorageError::damaged(path, what))?;
    Ok(Some(content.to_vec()))
}

pub(super) fn read_purged(db: &DB, path: &Path) -> Result<Option<PurgeRecord>, StorageError> {
    let Some(note) = read_meta(db, path, PURGED_KEY)? else { return Ok(None) };
    let Some((index, content)) = note.split_first_chunk::<8>() else {
        return Err(StorageError::damaged(path, "the note of what was purged is cut short"));
    };
    Ok(Some(PurgeRecord { index: u64::from_be_bytes(*index), content: content.to_vec() }))
}

/// What a log holds when it is opened.
pub(super) struct RecoveredLog {
    pub(super) entries: Range<u64>,
    /// Whether the next entry must have the index `entries.end`. The first entry of a new log may
    /// have any index.
    pub(super) is_anchored: bool,
    /// The number of the last write.
    pub(super) last_write: u64,
}

/// Reads the whole log: every checksum must match and no entry may be missing.
pub(super) fn verify_log(db: &DB, path: &Path) -> Result<RecoveredLog, StorageError> {
    for key in [VOTE_KEY, COMMITTED_KEY] {
        read_meta(db, path, key)?;
    }
    let writes = match read_meta(db, path, LAST_WRITE_KEY)? {
        None => 0,
        Some(bytes) => u64::from_be_bytes(bytes.try_into().unwrap_or_default()),
    };
    let purged = read_purged(db, path)?.map(|purged| purged.index);
    let mut first = purged.map(|index| index + 1);
    let mut next = first.unwrap_or(0);
    for item in db.iterator_cf(column_family(db, LOGS_FAMILY), IteratorMode::Start) {
        let (key, value) =
            item.map_err(|error| StorageError::rocksdb(path, "reading the log", error))?;
        frame::decode(&key, &value).map_err(|what| StorageError::damaged(path, what))?;
        let index = u64::from_be_bytes(key[..].try_into().unwrap_or_default());
        let first = *first.get_or_insert(index);
        next = next.max(first);
        if index != next {
            let what = format!("entry {index} is there, entry {next} is missing");
            return Err(StorageError::damaged(path, what));
        }
        next += 1;
    }
    let is_anchored = first.is_some();
    Ok(RecoveredLog { entries: first.unwrap_or(0)..next, is_anchored, last_write: writes })
}
