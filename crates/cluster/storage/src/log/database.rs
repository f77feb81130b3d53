//! The RocksDB layout of the Raft log, its options, and the integrity check at startup.
//!
//! The column family `logs` holds the entries, keyed by their big-endian index. The family `meta`
//! holds the vote and a few other named values. Every value has a checksum (`frame.rs`).
//! `LogStore::open` calls [`open`] and then [`verify_log`].

use std::ops::Range;
use std::path::Path;

use rocksdb::{
    ColumnFamily, ColumnFamilyDescriptor, DB, DBRecoveryMode, IteratorMode, LogLevel, Options,
};

use super::{PurgeRecord, frame};
use crate::compression::COMPRESSION;
use crate::error::StorageError;

pub(super) const LOGS_FAMILY: &str = "logs";
pub(super) const META_FAMILY: &str = "meta";
pub(super) const VOTE_KEY: &[u8] = b"vote";
pub(super) const COMMITTED_KEY: &[u8] = b"committed";
pub(super) const PURGED_KEY: &[u8] = b"purged";
/// The sequence number of the last write. `tail.rs` uses it to detect lost writes.
pub(super) const LAST_WRITE_KEY: &[u8] = b"writes";
/// Stored with each write: the sequence number of the last write that was synced by then.
pub(super) const LAST_SYNCED_KEY: &[u8] = b"synced";

/// At this size, RocksDB flushes a memtable to disk. The whole log is a few memtables large.
const MEMTABLE_BYTES: usize = 8 << 20;
/// The maximum size of the write-ahead log. Startup has to read all of it.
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
    // Flush both column families together. Otherwise `META_FAMILY`, which seldom changes, would
    // keep old write-ahead log files in use.
    options.set_atomic_flush(true);
    options.set_max_total_wal_size(WAL_BYTES_MAX);
    options.set_keep_log_file_num(TEXT_LOG_FILES);
    options.set_max_log_file_size(TEXT_LOG_BYTES);
    options.set_log_level(LogLevel::Warn);
    let families = [LOGS_FAMILY, META_FAMILY].map(|name| {
        let mut options = Options::default();
        options.set_write_buffer_size(MEMTABLE_BYTES);
        options.set_compression_type(COMPRESSION);
        ColumnFamilyDescriptor::new(name, options)
    });
    DB::open_cf_descriptors(&options, path, families)
        .map_err(|error| StorageError::rocksdb(path, "opening the log", error))
}

/// The family named `name`, which [`open`] has created.
pub(super) fn column_family<'a>(db: &'a DB, name: &str) -> &'a ColumnFamily {
    db.cf_handle(name).expect("both column families are created when the log is opened")
}

/// Reads a named value, and verifies its checksum.
pub(super) fn read_meta(db: &DB, path: &Path, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
    let value = db
        .get_cf(column_family(db, META_FAMILY), key)
        .map_err(|error| StorageError::rocksdb(path, "reading the log", error))?;
    let Some(value) = value else { return Ok(None) };
    let content =
        frame::decode(key, &value).map_err(|reason| StorageError::damaged(path, reason))?;
    Ok(Some(content.to_vec()))
}

/// Reads the purge record: the last purged index in 8 bytes, then the opaque bytes that were passed
/// to `LogStorage::purge` (the encoded id of that entry).
pub(super) fn read_purged(db: &DB, path: &Path) -> Result<Option<PurgeRecord>, StorageError> {
    let Some(record) = read_meta(db, path, PURGED_KEY)? else { return Ok(None) };
    let Some((index, content)) = record.split_first_chunk::<8>() else {
        return Err(StorageError::damaged(path, "the note of what was purged is cut short"));
    };
    Ok(Some(PurgeRecord { index: u64::from_be_bytes(*index), content: content.to_vec() }))
}

/// What a log holds when it is opened.
pub(super) struct RecoveredLog {
    /// The indexes of the entries.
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
    let last_write = match read_meta(db, path, LAST_WRITE_KEY)? {
        None => 0,
        // The checksum has matched, so the value has the 8 bytes that were written. The same holds
        // for the keys below.
        Some(bytes) => u64::from_be_bytes(bytes.try_into().unwrap_or_default()),
    };
    let purged = read_purged(db, path)?.map(|purged| purged.index);
    // The log begins after the last purged entry or, if none was purged, at its first entry.
    let mut first_index = purged.map(|index| index + 1);
    let mut expected_index = first_index.unwrap_or(0);
    for item in db.iterator_cf(column_family(db, LOGS_FAMILY), IteratorMode::Start) {
        let (key, value) =
            item.map_err(|error| StorageError::rocksdb(path, "reading the log", error))?;
        frame::decode(&key, &value).map_err(|reason| StorageError::damaged(path, reason))?;
        let index = u64::from_be_bytes(key[..].try_into().unwrap_or_default());
        // If nothing was purged, the first entry may have any index, and sets the expectation. For
        // all other entries, these two lines change nothing.
        let log_start = *first_index.get_or_insert(index);
        expected_index = expected_index.max(log_start);
        if index != expected_index {
            let reason = format!("entry {index} is there, entry {expected_index} is missing");
            return Err(StorageError::damaged(path, reason));
        }
        expected_index += 1;
    }
    let is_anchored = first_index.is_some();
    Ok(RecoveredLog { entries: first_index.unwrap_or(0)..expected_index, is_anchored, last_write })
}
