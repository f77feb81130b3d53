//! Detects and repairs RocksDB files of the Raft log that someone deletes or truncates while the
//! node runs. The flusher thread calls [`FileChecker::check`] every 30 s.
//!
//! RocksDB names its write-ahead log (WAL) `NUMBER.log`, so clean-up jobs may take it for an old
//! text log. RocksDB keeps writing, and notices the loss only at the next start. Until then, the
//! content is still in the memtables, so a flush saves it. A deleted SST file or `CURRENT` can be
//! rewritten, too. A truncated SST file or a lost manifest can only be reported.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rocksdb::{DB, FlushOptions};

use super::database::{LOGS_FAMILY, META_FAMILY, column_family};
use crate::error::StorageError;
use crate::files;

/// How often the files are checked. A check reads only the names and sizes of a few files.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// A key that is written only to give RocksDB something to flush. Nothing reads it.
const FORCE_FLUSH_KEY: &[u8] = b"renewed";
/// The length of a record's header in the write-ahead log. The header is never all zeros.
const RECORD_HEADER_BYTES: u64 = 7;

pub(super) struct FileChecker {
    db: Arc<DB>,
    /// The database's directory.
    path: PathBuf,
    /// The write-ahead log files at the last check, by number, with their lengths.
    wal_sizes: BTreeMap<u64, u64>,
    /// SST files that were missing at the last check.
    missing_tables: BTreeSet<String>,
    /// Files that can't be repaired, as last reported to the operator.
    lost_files: Vec<String>,
}

impl FileChecker {
    pub(super) fn new(db: Arc<DB>, path: PathBuf) -> Self {
        // The metrics must exist from the start, or monitoring misses their first change.
        record_repaired(0);
        metrics::gauge!("leasehold_disk_files_lost").set(0.0);
        Self {
            db,
            path,
            wal_sizes: BTreeMap::new(),
            missing_tables: BTreeSet::new(),
            lost_files: Vec::new(),
        }
    }

    /// Checks all files. Repairs a file if its content is still available, and reports the others.
    pub(super) fn check(&mut self) -> Result<(), StorageError> {
        let io_error =
            |path: &Path, source| StorageError::io(path, "checking the files of the log", source);
        self.restore_current().map_err(|source| io_error(&self.path, source))?;
        let wal_files =
            list_wal_files(&self.path).map_err(|source| io_error(&self.path, source))?;
        if is_wal_damaged(&self.wal_sizes, &wal_files) {
            self.flush_and_rotate_wal()?;
            record_repaired(1);
            tracing::error!(
                path = %self.path.display(),
                "a write-ahead log file was emptied or deleted while this node runs. Its content \
                 was written again, and nothing is lost. Keep clean-up jobs out of the data \
                 directory: its `*.log` files are no text logs"
            );
        }
        let wal_files =
            list_wal_files(&self.path).map_err(|source| io_error(&self.path, source))?;
        self.wal_sizes = wal_files.into_iter().map(|(number, file)| (number, file.bytes)).collect();
        self.check_tables()
    }

    /// Flushes the memtables to SST files. RocksDB then begins a new write-ahead log.
    fn flush_and_rotate_wal(&self) -> Result<(), StorageError> {
        let to_storage_error =
            |error| StorageError::rocksdb(&self.path, "writing the log again", error);
        // Without a new write, RocksDB has nothing to flush, and keeps the old file in use.
        self.db
            .put_cf(column_family(&self.db, META_FAMILY), FORCE_FLUSH_KEY, [])
            .map_err(to_storage_error)?;
        let families = [LOGS_FAMILY, META_FAMILY].map(|name| column_family(&self.db, name));
        self.db
            .flush_cfs_opt(&[&families[0], &families[1]], &FlushOptions::default())
            .map_err(to_storage_error)
    }

    /// Checks the SST files (*tables*). RocksDB keeps them open, so it can still read a deleted one
    /// and rewrite it. A truncated one can't be repaired.
    fn check_tables(&mut self) -> Result<(), StorageError> {
        let tables = self.db.live_files();
        let tables =
            tables.map_err(|error| StorageError::rocksdb(&self.path, "listing the log", error))?;
        let size = |name: &str| {
            fs::metadata(self.path.join(name.trim_start_matches('/')))
                .map(|metadata| metadata.len())
        };
        let mut unrepairable = Vec::new();
        let mut missing = BTreeSet::new();
        for table in tables {
            match size(&table.name) {
                Ok(bytes) if bytes == table.size as u64 => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    missing.insert(table.name);
                }
                Ok(_) | Err(_) => unrepairable.push(table.name),
            }
        }
        // RocksDB also deletes tables that it no longer needs. If it does so just after
        // `live_files` has listed a table, that table is missing in this check, but the next check
        // won't list it. So a table that is missing in two checks in a row was deleted by someone
        // else.
        let was_deleted = missing.intersection(&self.missing_tables).next().is_some();
        self.missing_tables = missing;
        if !self.has_manifest() {
            unrepairable.push("MANIFEST".to_owned());
        }
        if was_deleted && unrepairable.is_empty() {
            // A full compaction writes all tables again.
            for name in [LOGS_FAMILY, META_FAMILY] {
                let mut options = rocksdb::CompactOptions::default();
                options.set_bottommost_level_compaction(rocksdb::BottommostLevelCompaction::Force);
                let family = column_family(&self.db, name);
                self.db.compact_range_cf_opt(family, None::<&[u8]>, None::<&[u8]>, &options);
            }
            record_repaired(1);
            tracing::error!(
                path = %self.path.display(),
                "a file of the log was deleted while this node runs, and was written again. Keep \
                 clean-up jobs out of the data directory"
            );
        }
        // Log only when the list changes, and not at every check.
        if unrepairable != self.lost_files && !unrepairable.is_empty() {
            tracing::error!(
                path = %self.path.display(), files = ?unrepairable,
                "files of the log were damaged while this node runs, and the node will not start \
                 again. While the other nodes are healthy, remove this node from the cluster, and \
                 let it join again with a new id and an empty data directory"
            );
        }
        metrics::gauge!("leasehold_disk_files_lost").set(if unrepairable.is_empty() {
            0.0
        } else {
            1.0
        });
        self.lost_files = unrepairable;
        Ok(())
    }

    /// Whether there is a manifest. It lists the tables, and RocksDB only appends to it.
    fn has_manifest(&self) -> bool {
        let current = fs::read_to_string(self.path.join("CURRENT")).unwrap_or_default();
        let manifest = self.path.join(current.trim());
        !current.is_empty() && inspect_record_file(&manifest).is_ok_and(|file| !file.is_blank)
    }

    /// Writes the file `CURRENT` again if it was emptied or deleted. This file names the manifest
    /// in use, which is the newest one.
    fn restore_current(&self) -> io::Result<()> {
        let current = self.path.join("CURRENT");
        if fs::metadata(&current).is_ok_and(|metadata| metadata.len() > 0) {
            return Ok(());
        }
        let names = fs::read_dir(&self.path)?.map(|file| Ok(file?.file_name()));
        let names: io::Result<Vec<_>> = names.collect();
        let names = names?.into_iter().filter_map(|name| name.into_string().ok());
        let Some(newest) = names.filter(|name| name.starts_with("MANIFEST-")).max() else {
            return Ok(());
        };
        record_repaired(1);
        tracing::error!(
            path = %current.display(),
            "this file was emptied or deleted while this node runs, and was written again. Keep \
             clean-up jobs out of the data directory"
        );
        files::replace(&current, &[newest.as_bytes(), b"\n"])
    }
}

fn record_repaired(files: u64) {
    metrics::counter!("leasehold_disk_files_repaired_total").increment(files);
}

/// A write-ahead log file or a manifest, which both consist of records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RecordFileInfo {
    bytes: u64,
    /// Whether the file is empty or begins with zeros. Zeros mean that the file was emptied, and
    /// that RocksDB continued to write at its old position.
    is_blank: bool,
}

/// The write-ahead log files in the directory `path`, by their numbers.
fn list_wal_files(path: &Path) -> io::Result<BTreeMap<u64, RecordFileInfo>> {
    let mut wal_files = BTreeMap::new();
    for file in fs::read_dir(path)? {
        let path = file?.path();
        let number = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok());
        let Some(number) = number else { continue };
        if path.extension().is_none_or(|extension| extension != "log") {
            continue;
        }
        match inspect_record_file(&path) {
            Ok(file) => drop(wal_files.insert(number, file)),
            // RocksDB has deleted the file, because it no longer needs it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(wal_files)
}

fn inspect_record_file(path: &Path) -> io::Result<RecordFileInfo> {
    let file = File::open(path)?;
    let bytes = file.metadata()?.len();
    let mut header = Vec::new();
    file.take(RECORD_HEADER_BYTES).read_to_end(&mut header)?;
    Ok(RecordFileInfo { bytes, is_blank: header.iter().all(|byte| *byte == 0) })
}

/// Whether a write-ahead log file was damaged since the last check. RocksDB itself only appends to
/// these files, and never deletes the newest one.
fn is_wal_damaged(
    previous_sizes: &BTreeMap<u64, u64>,
    current: &BTreeMap<u64, RecordFileInfo>,
) -> bool {
    let has_shrunk = |(number, file): (&u64, &RecordFileInfo)| {
        previous_sizes.get(number).is_some_and(|bytes| file.bytes < *bytes)
    };
    let is_newest_missing = current.keys().next_back() < previous_sizes.keys().next_back();
    is_newest_missing
        || current.iter().any(has_shrunk)
        || current.values().any(|file| file.is_blank && file.bytes > 0)
}
