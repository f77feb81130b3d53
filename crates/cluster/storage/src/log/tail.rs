//! A high-water mark for the Raft log, with which startup detects that fsynced writes were lost.
//!
//! RocksDB takes the first bad record of its write-ahead log for a torn write, and drops this
//! record and everything after it. That is right for unsynced writes, and a disaster for synced
//! ones: a node that has lost an acknowledged vote or entry may help to elect a second leader. So
//! each write has a sequence number, and three places record how far writes were synced:
//!
//! 1. The *tail*, in the file `durable-tail`. It is synced, but may be [`SAVE_INTERVAL`] behind the
//!    log, or more while the disk is slow or no file can be made. It is never ahead.
//! 2. The write-ahead log itself: each write carries the number of the last synced one (see
//!    [`WriteNumbers`]). This covers all but the very last fsync, which has no later record.
//! 3. The *mark*, in the file `durable-mark`. It is overwritten after each fsync, but never synced
//!    itself. So it is exact while the machine runs. After a power cut it may be old, torn or
//!    missing, which does no harm.
//!
//! If RocksDB recovers fewer writes than any of them shows, the node doesn't start. Say the tail is
//! at write 90, the mark is at 100, and the process was killed after write 103. Recovering up to
//! 101 is fine, because 102 and 103 were never acknowledged. Recovering only up to 95 is an error.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use memchr::memmem;

use super::database::{LAST_SYNCED_KEY, LAST_WRITE_KEY};
use super::frame;
use crate::error::StorageError;
use crate::files;

/// How often the tail is saved. If a faulty disk loses synced writes in a power cut, the node may
/// not notice the loss of writes from the last interval. One more sync per interval is cheap.
pub(super) const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// Commits wait while the tail is saved. So on a slow disk, the pause after a save is this many
/// times as long as the save, up to [`MAX_SAVE_INTERVAL`].
const PAUSE_PER_SAVE_TIME: u32 = 10;
/// The pause after a sync of 2 s, the slowest that a cluster is meant to work with.
const MAX_SAVE_INTERVAL: Duration = Duration::from_secs(20);
const TAIL_FILE: &str = "durable-tail";
const MARK_FILE: &str = "durable-mark";

/// A high-water mark: the log is on disk up to this point.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DurableTail {
    /// The sequence number of the last write. Appends, votes and purges share one sequence.
    pub(super) write: u64,
    /// The last entry at that point. Only messages to the operator use it.
    pub(super) entry: u64,
}

impl DurableTail {
    pub(super) fn save(self, directory: &Path) -> Result<(), StorageError> {
        let path = directory.join(TAIL_FILE);
        // The rename isn't synced. If a crash undoes it, the file holds an older tail, which is
        // still a valid lower bound.
        files::replace_without_directory_sync(&path, &[&self.encode(TAIL_FILE)])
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
            .map_err(|reason| StorageError::damaged(&path, reason))?;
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

/// The time until the next save of the tail, if the last one took `save_time`.
pub(super) fn pause_after_save(save_time: Duration) -> Duration {
    (PAUSE_PER_SAVE_TIME * save_time).clamp(SAVE_INTERVAL, MAX_SAVE_INTERVAL)
}

/// Records that all writes up to `write` were on disk, unless the file `durable-tail` already says
/// so.
pub(super) fn advance_to(directory: &Path, write: u64) -> Result<(), StorageError> {
    match DurableTail::load(directory, TAIL_FILE)? {
        Some(tail) if tail.write < write => {
            DurableTail { write, ..tail }.save(directory)?;
            files::sync_directory(directory)
                .map_err(|source| StorageError::io(directory, "writing the durable tail", source))
        }
        Some(_) | None => Ok(()),
    }
}

/// Checks that RocksDB has recovered every write that was known to be on disk. `last_written` is
/// the highest write number that appears in the write-ahead log files, even in a record that
/// RocksDB has dropped.
pub(super) fn check_no_lost_writes(
    directory: &Path,
    recovered: DurableTail,
    last_written: u64,
) -> Result<(), StorageError> {
    let tail = DurableTail::load(directory, TAIL_FILE)?;
    // A mark that can't be read is ignored.
    let mark = DurableTail::load(directory, MARK_FILE).ok().flatten();
    // If the tail is missing, the mark is ignored, too, and the missing file is an error.
    let high_water_mark = if tail.is_some() { tail.max(mark) } else { None };
    match high_water_mark {
        // The files hold later writes than RocksDB could recover, so a record is corrupt.
        Some(durable) if recovered.write < durable.write && last_written > recovered.write => {
            let reason = format!("write {} was on disk, and can't be read", recovered.write + 1);
            Err(StorageError::damaged(&directory.join("log"), reason))
        }
        // The files simply end too early, as after a rollback of the disk.
        Some(durable) if recovered.write < durable.write => Err(StorageError::Reverted {
            path: directory.join("log"),
            durable: durable.write,
            durable_entry: durable.entry,
            found: recovered.write,
        }),
        Some(_) => Ok(()),
        // The log is new. Create the tail file now, before the log's first write.
        None if recovered.write == 0 => DurableTail::default().save(directory),
        None => Err(StorageError::damaged(&directory.join(TAIL_FILE), "the file is missing")),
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
    /// The highest write number that appears in the files, synced or not.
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

/// The highest number that is stored under `key` in the raw bytes of a write-ahead log file. This
/// searches for the key instead of parsing records, so it also works behind a damaged record. The
/// value's checksum rules out false matches.
///
/// A value that is split over two blocks of the file is not found. That does no harm, because the
/// next write has a newer value.
fn highest_write_number(bytes: &[u8], key: &[u8]) -> u64 {
    let value_bytes = frame::encode(key, &0_u64.to_be_bytes()).len();
    let numbers = memmem::find_iter(bytes, key).filter_map(|key_offset| {
        // In a batch, the byte before the value holds its length.
        let value = bytes.get(key_offset + key.len() + 1..)?.get(..value_bytes)?;
        let content = frame::decode(key, value).ok()?;
        Some(u64::from_be_bytes(content.try_into().ok()?))
    });
    numbers.max().unwrap_or(0)
}
