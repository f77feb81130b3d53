//! The durable tail: a small file that says how far the log is known to be on disk.
//!
//! RocksDB takes the first bad record of its write-ahead log for an unfinished write, and drops
//! this record and everything after it. That is right for unsynced writes, and a disaster for
//! synced ones: a node that has lost an acknowledged vote or entry may help to elect a second
//! leader. So the log numbers its writes, and this file holds the number of a write that was
//! synced. If RocksDB recovers fewer writes, the node doesn't start.
//!
//! The file may be [`SAVE_INTERVAL`] behind the log, or more while no file can be opened, but never
//! ahead. Later records in the log show which writes
//! were synced since then: see [`WriteNumbers`]. Only the very last sync has no later record.
//!
//! For this last sync, there is a second file, the mark. It is written with each sync of the log,
//! but never synced itself. While the machine runs, the mark has the number of the very last
//! acknowledged write. After a power cut the mark may be old, torn or gone, which does no harm.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use memchr::memmem;

use super::database::{LAST_SYNCED_KEY, LAST_WRITE_KEY};
use super::frame;
use crate::error::StorageError;
use crate::files;

/// How often the tail is saved. If a disk loses synced writes in a power cut, those of the last
/// interval may be missing unnoticed. One more sync per interval is cheap.
pub(super) const SAVE_INTERVAL: Duration = Duration::from_secs(1);
const FILE: &str = "durable-tail";
const MARK_FILE: &str = "durable-mark";

/// A point of the log that is on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DurableTail {
    /// The number of the last write, of entries, votes and purges alike.
    pub(super) write: u64,
    /// The last entry at that point. Only messages to the operator use it.
    pub(super) entry: u64,
}

impl DurableTail {
    pub(super) fn save(self, directory: &Path) -> Result<(), StorageError> {
        let path = directory.join(FILE);
        // The rename isn't synced. If a crash undoes it, the file holds an older tail, which is
        // still true.
        files::replace_without_directory_sync(&path, &[&self.encode(FILE)])
            .map_err(|source| StorageError::io(&path, "writing the durable tail", source))
    }

    fn encode(self, name: &str) -> Vec<u8> {
        let content = [self.write.to_le_bytes(), self.entry.to_le_bytes()].concat();
        frame::encode(name.as_bytes(), &content)
    }

    /// Reads the tail in the file `name`. `None` if there is no such file.
    fn load(directory: &Path, name: &str) -> Result<Option<Self>, StorageError> {
        let path = directory.join(name);
        let bytes = files::read_if_exists(&path)
            .map_err(|source| StorageError::io(&path, "reading the durable tail", source))?;
        let Some(bytes) = bytes else { return Ok(None) };
        let content = frame::decode(name.as_bytes(), &bytes)
            .map_err(|what| StorageError::damaged(&path, what))?;
        let Some((write, entry)) = content.split_first_chunk::<8>() else {
            return Err(StorageError::damaged(&path, "the file is cut short"));
        };
        let write = u64::from_le_bytes(*write);
        let entry = u64::from_le_bytes(entry.try_into().unwrap_or_default());
        Ok(Some(Self { write, entry }))
    }
}

/// The file `durable-mark`, which is written with each sync.
pub(super) struct DurableMark {
    path: PathBuf,
    file: File,
}

impl DurableMark {
    pub(super) fn open(directory: &Path) -> Result<Self, StorageError> {
        let path = directory.join(MARK_FILE);
        let file = File::options().write(true).create(true).truncate(false).open(&path);
        let file = file.map_err(|source| StorageError::io(&path, "opening the mark", source))?;
        Ok(Self { path, file })
    }

    /// Overwrites the mark in place. All its bytes are in one block that exists already, so this
    /// works on a full disk, too.
    pub(super) fn set(&self, durable: DurableTail) -> Result<(), StorageError> {
        self.file
            .write_all_at(&durable.encode(MARK_FILE), 0)
            .map_err(|source| StorageError::io(&self.path, "writing the mark", source))
    }
}

/// Records that all writes up to `write` were on disk, unless the file `durable-tail` already says
/// so.
pub(super) fn advance_to(directory: &Path, write: u64) -> Result<(), StorageError> {
    match DurableTail::load(directory, FILE)? {
        Some(tail) if tail.write < write => {
            DurableTail { write, ..tail }.save(directory)?;
            files::sync_directory(directory)
                .map_err(|source| StorageError::io(directory, "writing the durable tail", source))
        }
        Some(_) | None => Ok(()),
    }
}

/// Checks that RocksDB has recovered every write that was known to be on disk. `written` is the
/// last write of which the log files hold a part.
pub(super) fn check_no_lost_writes(
    directory: &Path,
    recovered: DurableTail,
    written: u64,
) -> Result<(), StorageError> {
    let tail = DurableTail::load(directory, FILE)?;
    // A mark that can't be read is ignored.
    let mark = DurableTail::load(directory, MARK_FILE).ok().flatten();
    // If the tail is missing, the mark is ignored, too, and the missing file is an error.
    match tail.max(mark.filter(|_| tail.is_some())) {
        Some(durable) if recovered.write < durable.write && written > recovered.write => {
            let what = format!("write {} was on disk, and can't be read", recovered.write + 1);
            Err(StorageError::damaged(&directory.join("log"), what))
        }
        Some(durable) if recovered.write < durable.write => Err(StorageError::Reverted {
            path: directory.join("log"),
            durable: durable.write,
            durable_entry: durable.entry,
            found: recovered.write,
        }),
        Some(_) => Ok(()),
        // The log is new: this file is created before the log's first write.
        None if recovered.write == 0 => DurableTail::default().save(directory),
        None => Err(StorageError::damaged(&directory.join(FILE), "the file is missing")),
    }
}

/// The highest write numbers in all readable records of the write-ahead log, even in those that
/// RocksDB will drop. They are read before RocksDB recovers the log.
///
/// A power cut may leave any part of the unsynced writes, such as a damaged record with good ones
/// after it. RocksDB stops at the first record that it can't read, and drops the rest. To tell
/// unsynced writes from synced ones, each write records the number of the last write that was
/// synced before it. If a record after the damage shows that the damaged record was synced, the
/// disk has lost an acknowledged write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct WriteNumbers {
    /// All writes up to this one were on disk.
    pub(super) synced: u64,
    /// The last write of which the files hold a part.
    pub(super) written: u64,
}

impl WriteNumbers {
    /// Reads all write-ahead log files of the database at `path`.
    pub(super) fn read(path: &Path) -> Result<Self, StorageError> {
        let io_error = |source| StorageError::io(path, "reading the write-ahead log", source);
        let mut numbers = Self::default();
        if !path.exists() {
            return Ok(numbers);
        }
        for file in fs::read_dir(path).map_err(io_error)? {
            let file = file.map_err(io_error)?.path();
            if file.extension().is_some_and(|extension| extension == "log") {
                let bytes = fs::read(&file).map_err(io_error)?;
                numbers.synced = numbers.synced.max(highest_write_number(&bytes, LAST_SYNCED_KEY));
                numbers.written = numbers.written.max(highest_write_number(&bytes, LAST_WRITE_KEY));
            }
        }
        Ok(numbers)
    }
}

/// The highest number that is stored under `key` anywhere in `bytes`. A value that is split over
/// two blocks of the file is not found. That does no harm, because the next write has a newer
/// value.
fn highest_write_number(bytes: &[u8], key: &[u8]) -> u64 {
    let value_bytes = frame::encode(key, &0_u64.to_be_bytes()).len();
    let found = memmem::find_iter(bytes, key).filter_map(|at| {
        // In a batch, the byte before the value holds its length.
        let value = bytes.get(at + key.len() + 1..)?.get(..value_bytes)?;
        let content = frame::decode(key, value).ok()?;
        Some(u64::from_be_bytes(content.try_into().ok()?))
    });
    found.max().unwrap_or(0)
}
