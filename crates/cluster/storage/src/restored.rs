//! The marker file `restored`, which makes a node wait after a restore from a backup, even across
//! restarts.
//!
//! A restored node has forgotten the checkouts (licenses in use) that it granted after the backup.
//! So it waits until they have all expired, and only then opens a lease, its right to grant
//! licenses. The file exists from the restore until then.
//!
//! The second line says how long such a checkout may last, so that a restart does not shorten the
//! wait. The line is optional: earlier releases don't write it, and check only that the file
//! exists.

use std::io;
use std::path::Path;

use crate::files;

pub(crate) const RESTORED_FILE: &str = "restored";
/// The first line of the file. It is only for people, and is never parsed.
const TITLE: &str = "waits until what it has forgotten is over\n";
const MAX_CHECKOUT_PREFIX: &str = "longest-checkout-ms ";

/// Writes the file. `given_ms` is the maximum lifetime of a forgotten checkout. If the file already
/// holds a longer lifetime, it keeps that value. Returns the lifetime in the file.
pub(crate) fn record(directory: &Path, given_ms: Option<u64>) -> io::Result<Option<u64>> {
    let path = directory.join(RESTORED_FILE);
    let existing = files::read_if_exists(&path)?;
    let recorded_ms = existing.as_deref().and_then(parse_max_checkout_ms);
    let longest_ms = recorded_ms.max(given_ms);
    if existing.is_none() || longest_ms != recorded_ms {
        let line = longest_ms.map(|ms| format!("{MAX_CHECKOUT_PREFIX}{ms}\n")).unwrap_or_default();
        files::replace(&path, &[TITLE.as_bytes(), line.as_bytes()])?;
    }
    Ok(longest_ms)
}

fn parse_max_checkout_ms(content: &[u8]) -> Option<u64> {
    let mut lines = std::str::from_utf8(content).ok()?.lines();
    lines.find_map(|line| line.strip_prefix(MAX_CHECKOUT_PREFIX))?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use leasehold_types::names::{Incarnation, NodeId, ProcessId};

    use super::*;
    use crate::{DataDirectory, DirectoryOpenOptions, MembershipStore};

    #[test]
    fn a_restart_can_lengthen_the_wait_after_a_restore_but_not_shorten_it() {
        let data_dir = tempfile::tempdir().unwrap();
        let start = |was_restored, given_ms| {
            let mut directory = open(data_dir.path(), was_restored);
            directory.confirm_restored(given_ms).unwrap()
        };
        assert_eq!(start(false, None), None);
        assert_eq!(start(true, Some(120_000)), Some(120_000));
        assert_eq!(start(true, Some(60_000)), Some(120_000));
        assert_eq!(start(true, Some(300_000)), Some(300_000));
        assert_eq!(start(false, None), Some(300_000));
        let text = fs::read_to_string(data_dir.path().join(RESTORED_FILE)).unwrap();
        assert_eq!(text, "waits until what it has forgotten is over\nlongest-checkout-ms 300000\n");
    }

    #[test]
    fn options_that_stay_in_the_start_command_cause_no_second_wait() {
        let data_dir = tempfile::tempdir().unwrap();
        drop(open(data_dir.path(), false));
        let mut restored = open(data_dir.path(), true);
        restored.record_process(ProcessId([1; 16])).unwrap();
        restored.confirm_restored(Some(120_000)).unwrap();
        restored.record_lease_opened(ProcessId([1; 16])).unwrap();
        drop(restored);
        let mut restarted = open(data_dir.path(), true);
        assert_eq!(restarted.confirm_restored(Some(120_000)).unwrap(), None);
        assert!(!restarted.is_restored());
    }

    #[test]
    fn the_file_of_an_earlier_release_names_no_lifetime() {
        let data_dir = tempfile::tempdir().unwrap();
        drop(open(data_dir.path(), false));
        fs::write(data_dir.path().join(RESTORED_FILE), TITLE).unwrap();
        let mut directory = open(data_dir.path(), false);
        assert_eq!(directory.confirm_restored(None).unwrap(), None);
        assert!(directory.is_restored());
    }

    fn open(path: &Path, was_restored: bool) -> DataDirectory {
        let node = NodeId(1);
        let incarnation = Incarnation([9; 16]);
        let options = DirectoryOpenOptions {
            node,
            incarnation,
            was_moved: false,
            was_restored,
            is_rehearsal: false,
        };
        DataDirectory::open(path, options).unwrap()
    }
}
