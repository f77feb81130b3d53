//! Opens the node's usage history database for the history actor, and reopens it after a failure.
//!
//! A damaged database is quarantined (moved aside), whenever the damage is noticed. The new one is
//! empty, so the node backfills the whole history from the other nodes, as it does after downtime.

use std::time::Duration;

use leasehold_host::DependencyHealth;
use leasehold_storage::{HistoryDirectory, StorageError};
use tokio::time::Instant;

use crate::archive::HistoryArchive;

/// The pause before the next attempt to open the history. A full disk seldom has room sooner.
const REOPEN_DELAY: Duration = Duration::from_secs(5);

pub struct RecoveringArchive {
    directory: HistoryDirectory,
    /// `None` before the first [`RecoveringArchive::recover`], and after a failure.
    archive: Option<HistoryArchive>,
    next_open_at: Instant,
    /// What is damaged in the copy that has to be quarantined.
    damage: Option<String>,
    pub health: DependencyHealth,
}

impl RecoveringArchive {
    pub fn new(directory: HistoryDirectory, health: DependencyHealth) -> Self {
        Self { directory, archive: None, next_open_at: Instant::now(), damage: None, health }
    }

    /// `None`: the history is closed, or has failed and is about to be closed.
    pub fn get(&self) -> Option<&HistoryArchive> {
        self.archive.as_ref().filter(|archive| archive.failure().is_none())
    }

    /// Does `work` if the history is open. The store remembers a failure, and the next
    /// [`RecoveringArchive::recover`] handles it.
    pub fn with_archive<T>(
        &mut self,
        work: impl FnOnce(&mut HistoryArchive) -> Result<T, StorageError>,
    ) -> Option<T> {
        let _operation = self.health.start_operation();
        work(self.archive.as_mut()?).ok()
    }

    /// Closes the history after a failure, and opens it when that is due. Call this only while no
    /// clone of the archive is in use. Returns whether the history was opened.
    pub fn recover(&mut self) -> bool {
        let _operation = self.health.start_operation();
        if let Some(error) = self.archive.as_ref().and_then(HistoryArchive::failure) {
            self.archive = None;
            self.on_failure(&error);
        }
        if self.archive.is_some() || Instant::now() < self.next_open_at {
            return false;
        }
        match self.open() {
            Ok(archive) => {
                self.archive = Some(archive);
                self.health.set_failure(None);
            }
            Err(error) => self.on_failure(&error),
        }
        self.archive.is_some()
    }

    fn open(&mut self) -> Result<HistoryArchive, StorageError> {
        if let Some(damage) = &self.damage {
            let aside = self.directory.quarantine()?;
            metrics::counter!("leasehold_disk_files_repaired_total").increment(1);
            tracing::error!(
                damage, aside = %aside.display(),
                "the history of use was damaged: a new one begins, and other nodes fill it"
            );
            self.damage = None;
        }
        let mut archive = HistoryArchive::open(self.directory.open()?)?;
        // Rewrite one small value unchanged, because only a write shows whether the disk is still
        // full.
        archive.set_gap(archive.gap())?;
        Ok(archive)
    }

    /// Reports the failure and schedules a reopen. The text of a `StorageError` advises on a
    /// failure of the Raft log, which would mislead here. So the report gives the underlying cause.
    fn on_failure(&mut self, error: &StorageError) {
        self.next_open_at = Instant::now() + REOPEN_DELAY;
        let cause = if let StorageError::Damaged { what, .. } = error {
            self.damage = Some(what.clone());
            format!("it is damaged, so a new one begins, and other nodes fill it: {what}")
        } else {
            std::error::Error::source(error).map_or_else(|| error.to_string(), ToString::to_string)
        };
        self.health.set_failure(Some(cause));
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::{Path, PathBuf};

    use super::*;
    use crate::archive::Resolution;
    use crate::archive::tests::{FIRST_MINUTE, directory, minute};

    fn find_file(folder: &Path, part_of_name: &str) -> PathBuf {
        let files = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
        files.filter(|path| path.to_string_lossy().contains(part_of_name)).max().unwrap()
    }

    fn corrupt_table(folder: &Path) {
        let table = find_file(folder, ".sst");
        let mut bytes = fs::read(&table).unwrap();
        bytes[10] ^= 0xff;
        fs::write(table, bytes).unwrap();
    }

    fn remove_manifest(folder: &Path) {
        fs::remove_file(find_file(folder, "MANIFEST")).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_damaged_history_is_quarantined_and_the_new_one_needs_a_full_backfill() {
        // Each case: how the files are damaged, and whether the database is open at that time.
        for (damage, is_open) in
            [(corrupt_table as fn(&Path), false), (corrupt_table, true), (remove_manifest, false)]
        {
            let home = tempfile::tempdir().unwrap();
            let folder = home.path().join("history");
            let directory = directory(&home);
            HistoryArchive::open(directory.open().unwrap())
                .unwrap()
                .store_minute(&minute(FIRST_MINUTE, 60, 3))
                .unwrap();
            // This start moves the records from the write-ahead log into a table.
            drop(directory.open().unwrap());
            let mut history =
                RecoveringArchive::new(directory.clone(), DependencyHealth::default());
            if is_open {
                // Without a read, no block of the table is in the cache.
                history.archive = Some(HistoryArchive::without_loading(directory.open().unwrap()));
            }
            damage(&folder);
            history.with_archive(|archive| {
                archive.read_packed_parts(Resolution::Minute, FIRST_MINUTE / 60)
            });
            assert!(!history.recover());
            assert!(history.health.failure().unwrap().starts_with("it is damaged"));

            tokio::time::advance(REOPEN_DELAY).await;
            assert!(history.recover() && history.health.failure().is_none());
            assert!(find_file(&folder.join("damaged"), ".sst").exists());
            history
                .with_archive(|archive| archive.store_minute(&minute(FIRST_MINUTE + 1, 60, 3)))
                .unwrap();
            assert_eq!(history.get().unwrap().gap(), Some(0));
        }
    }
}
