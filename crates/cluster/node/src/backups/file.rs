//! Reads and replaces backup files, for the node and for `leasehold backup`. No save destroys a file
//! that is no backup, a backup of another cluster, or one with a state that the saved one may lack.

use std::ffi::OsString;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use leasehold_authority::KEY_MODE;
use leasehold_consensus::{Backup, InvalidBackup};
use leasehold_host::{follow_links, is_stream, open_input, write_output};

/// The limit of snapshots between nodes. A backup is smaller than a snapshot.
pub const MAX_BACKUP_BYTES: usize = 1 << 30;

#[derive(Debug, thiserror::Error)]
pub enum BackupFileError {
    #[error("{} can't be read: {cause}", file.display())]
    Unreadable { file: PathBuf, cause: io::Error },
    #[error("{} can't be written: {cause}", file.display())]
    Unwritable { file: PathBuf, cause: io::Error },
    #[error("{} {cause}", file.display())]
    Invalid { file: PathBuf, cause: InvalidBackup },
    #[error("{0}. It was not replaced: name another file, or delete this one")]
    Occupied(Box<Self>),
    #[error(
        "{} has a later state than this node, and was not replaced: ask a node that has a leader, or \
         name another file",
        file.display()
    )]
    LaterState { file: PathBuf },
}

/// # Errors
/// The file can't be read, or can't be restored.
pub fn read_backup(file: &Path) -> Result<Backup, BackupFileError> {
    let mut bytes = Vec::new();
    // The start shows whether this is a backup at all, so a wrong file is not read whole.
    let read = open_input(file).and_then(|mut opened| {
        (&mut opened).take(Backup::MAGIC.len() as u64).read_to_end(&mut bytes)?;
        let limit = if bytes == Backup::MAGIC { MAX_BACKUP_BYTES as u64 } else { 0 };
        opened.take(limit).read_to_end(&mut bytes)
    });
    read.map_err(|cause| BackupFileError::Unreadable { file: file.to_owned(), cause })?;
    Backup::from_bytes(&bytes)
        .map_err(|cause| BackupFileError::Invalid { file: file.to_owned(), cause })
}

/// Writes `bytes`, which encode `backup`. Returns the new name of a backup that was there, and had to be kept.
///
/// # Errors
/// The file can't be written, or must not be replaced.
pub fn write_backup(
    file: &Path,
    backup: &Backup,
    bytes: &[u8],
) -> Result<Option<PathBuf>, BackupFileError> {
    let unwritable = |cause| BackupFileError::Unwritable { file: file.to_owned(), cause };
    let kept = if is_stream(file) {
        None
    } else {
        make_room(&follow_links(file).map_err(unwritable)?, backup)?
    };
    write_output(file, bytes, KEY_MODE).map_err(unwritable)?;
    Ok(kept)
}

/// The backup beside `file` that has the latest state of its cluster, if that is later than `backup`.
#[must_use]
pub fn find_later_backup(file: &Path, backup: &Backup) -> Option<(PathBuf, Backup)> {
    let file = std::path::absolute(file).ok().filter(|_| !is_stream(file))?;
    let siblings = std::fs::read_dir(file.parent()?).ok()?.flatten().map(|entry| entry.path());
    let readable = siblings.filter(|path| path.is_file()).filter_map(|path| {
        let other = read_backup(&path).ok()?;
        Some((path, other))
    });
    readable
        .filter(|(_, other)| {
            other.header.cluster == backup.header.cluster && is_later(other, backup)
        })
        .max_by_key(|(_, other)| position(other))
}

/// Renames the backup of another cluster, which may have been founded by mistake, or one from before a restore, which may
/// have what the restore has forgotten.
fn make_room(file: &Path, backup: &Backup) -> Result<Option<PathBuf>, BackupFileError> {
    // An empty file is what `mktemp` leaves.
    if !file.metadata().is_ok_and(|existing| existing.len() > 0) {
        return Ok(None);
    }
    let existing = read_backup(file).map_err(|cause| BackupFileError::Occupied(cause.into()))?;
    let [(old_recovery, old_version), (recovery, version)] = [&existing, backup].map(position);
    let mut name = OsString::from(if existing.header.cluster != backup.header.cluster {
        format!("{}-", existing.header.cluster)
    } else if is_later(&existing, backup) {
        return Err(BackupFileError::LaterState { file: file.to_owned() });
    } else if old_recovery != recovery
        || (old_version > version && existing.ledger.wall_ms() < backup.ledger.wall_ms())
    {
        let state = Timestamp::from_millisecond(existing.ledger.wall_ms()).unwrap_or_default();
        state.strftime("%Y%m%dT%H%M%SZ-").to_string()
    } else {
        return Ok(None);
    });
    name.push(file.file_name().unwrap_or_default());
    let kept = file.with_file_name(name);
    match make_room(&kept, &existing) {
        Ok(_) => std::fs::rename(file, &kept)
            .map_err(|cause| BackupFileError::Unwritable { file: kept.clone(), cause })?,
        Err(BackupFileError::LaterState { .. }) => {}
        Err(error) => return Err(error),
    }
    Ok(Some(kept))
}

fn position(Backup { ledger, .. }: &Backup) -> (i64, u64) {
    (ledger.recovered_unix_ms(), ledger.version())
}

/// Both must agree, because a restored data directory sets the version back, and a wrong clock the time.
fn is_later(one: &Backup, other: &Backup) -> bool {
    position(one) > position(other) && one.ledger.wall_ms() > other.ledger.wall_ms()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use leasehold_consensus::BackupHeader;
    use leasehold_ledger::command::Command;
    use leasehold_ledger::id::{ClusterId, NodeId};
    use leasehold_ledger::testing::fixture::two_node_ledger;

    use super::*;

    fn backup(cluster: u8, heartbeats: usize, wall_ms: i64) -> Backup {
        let mut ledger = two_node_ledger();
        for _ in 0..heartbeats {
            ledger.apply(&Command::Heartbeat { heartbeats: Vec::new(), wall_ms, elapsed_ms: 0 });
        }
        let header = BackupHeader {
            cluster: ClusterId([cluster; 16]),
            node: NodeId(1),
            term: 1,
            index: 1,
            saved_unix_ms: 0,
            level: ledger.level(),
        };
        Backup { header, ledger, authorities: None }
    }

    #[test]
    fn a_later_state_and_another_cluster_are_kept() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("hour-01.backup");
        let write = |backup: Backup| write_backup(&file, &backup, &backup.to_bytes().unwrap());
        write(backup(1, 5, 5_000)).unwrap();
        assert_matches!(write(backup(1, 4, 4_000)), Err(BackupFileError::LaterState { .. }));
        let older = folder.path().join("hour-23.backup");
        assert_eq!(find_later_backup(&older, &backup(1, 4, 4_000)).unwrap().0, file);
        assert!(find_later_backup(&older, &backup(2, 4, 4_000)).is_none());
        let forgotten = write(backup(1, 2, 9_000)).expect("a restored cluster has a lower version");
        assert_eq!(read_backup(&forgotten.unwrap()).unwrap().ledger.wall_ms(), 5_000);
        let kept = write(backup(2, 1, 1_000)).unwrap().unwrap();
        assert_eq!(read_backup(&kept).unwrap().ledger.wall_ms(), 9_000);
        std::fs::write(&file, "notes").unwrap();
        assert_matches!(write(backup(2, 2, 2_000)), Err(BackupFileError::Occupied(_)));
    }
}
