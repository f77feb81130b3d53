//! Records which processes used a data directory. A new process may learn that those before it have
//! ended, and then needn't wait for the end of their leases.
//!
//! The directory's lock shows that they have ended, because only one process at a time can hold it.
//! But the lock exists only in the kernel of one machine. In a copy of the directory, or on a
//! machine that was started from a copy of the disk, the lock is free while the recorded process
//! may still run elsewhere. So the file `process` also names the lock and the boot id of the
//! machine. If either has changed, the lock proves nothing.

use std::iter;
use std::path::Path;

use leasehold_core::id::ProcessId;
use leasehold_core::limits::PREDECESSORS_MAX;

use crate::error::OpenError;
use crate::files;
use crate::lock::DirectoryLock;

const FILE: &str = "process";
/// As many processes as a node may name as its predecessors when it opens a lease.
const MAX_RECORDED_PROCESSES: usize = PREDECESSORS_MAX;

/// Records `process` as the directory's user. Returns the processes before it, oldest first,
/// beginning with the last one that opened a lease. The result is empty if the record can't be
/// read, or if the lock doesn't prove that these processes have ended.
pub(crate) fn record_process(
    directory: &Path,
    lock: &DirectoryLock,
    process: ProcessId,
) -> Result<Vec<ProcessId>, OpenError> {
    let io_error = |source| OpenError::io(directory, "reading the last processes", source);
    let proof = lock_and_boot_id(directory, lock)?;
    let recorded = files::read_if_exists(&directory.join(FILE)).map_err(io_error)?;
    let recorded = recorded.and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or_default();
    let gone = parse_ended_processes(&recorded, proof.as_deref());
    let mut processes = gone.clone();
    if processes.len() >= MAX_RECORDED_PROCESSES {
        // `record_lease_opened` removes all processes before the one that opened a lease. So only the
        // first one may have opened a lease. It is kept, and the second one is removed.
        processes.remove(1);
    }
    processes.push(process);
    write_record(directory, proof.as_deref(), &processes)?;
    Ok(gone)
}

/// Whether the record was written with this lock, and since the machine last booted. If so, the
/// whole disk can't have been set back to an earlier state since the last process used the
/// directory.
pub(crate) fn is_from_current_boot(
    directory: &Path,
    lock: &DirectoryLock,
) -> Result<bool, OpenError> {
    let recorded = files::read_if_exists(&directory.join(FILE))
        .map_err(|source| OpenError::io(directory, "reading the last processes", source))?;
    let proof = lock_and_boot_id(directory, lock)?.map(|proof| (proof + "\n").into_bytes());
    Ok(recorded.zip(proof).is_some_and(|(recorded, proof)| recorded.starts_with(&proof)))
}

/// Records that `process` has opened a lease. Removes the processes before it, which are not needed
/// any more.
pub(crate) fn record_lease_opened(
    directory: &Path,
    lock: &DirectoryLock,
    process: ProcessId,
) -> Result<(), OpenError> {
    write_record(directory, lock_and_boot_id(directory, lock)?.as_deref(), &[process])
}

/// Identifies the lock and the boot of the machine. `None` without a boot id. A successor must find
/// the same text in the record.
fn lock_and_boot_id(directory: &Path, lock: &DirectoryLock) -> Result<Option<String>, OpenError> {
    let io_error = |source| OpenError::io(directory, "looking at the lock", source);
    let held = lock.identity().map_err(io_error)?;
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    Ok((!boot.is_empty()).then(|| format!("lock {held} boot {}", boot.trim())))
}

/// The recorded processes, if the record was made with the same lock and in the same boot.
fn parse_ended_processes(recorded: &str, proof: Option<&str>) -> Vec<ProcessId> {
    let mut lines = recorded.lines();
    if proof.is_none() || lines.next() != proof {
        return Vec::new();
    }
    lines.map(str::parse).collect::<Result<_, _>>().unwrap_or_default()
}

fn write_record(
    directory: &Path,
    proof: Option<&str>,
    processes: &[ProcessId],
) -> Result<(), OpenError> {
    let io_error = |source| OpenError::io(directory, "recording this process", source);
    let lines = processes.iter().map(ToString::to_string);
    let lines: Vec<String> =
        iter::once(proof.unwrap_or_default().to_owned()).chain(lines).map(|it| it + "\n").collect();
    files::replace(&directory.join(FILE), &[lines.concat().as_bytes()]).map_err(io_error)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const FIRST: ProcessId = ProcessId([1; 16]);
    const SECOND: ProcessId = ProcessId([2; 16]);

    fn start_process_in(directory: &Path, process: ProcessId) -> Vec<ProcessId> {
        let lock = DirectoryLock::acquire(directory).unwrap();
        record_process(directory, &lock, process).unwrap()
    }

    fn process_id(number: usize) -> ProcessId {
        ProcessId((number as u128).to_be_bytes())
    }

    #[test]
    fn a_process_learns_its_predecessor_unless_the_record_is_garbage() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(start_process_in(directory.path(), FIRST), []);
        assert_eq!(start_process_in(directory.path(), SECOND), [FIRST]);
        for garbage in ["\u{feff}garbage", "", "\n\n", &format!("{FIRST}\n"), &FIRST.to_string()] {
            fs::write(directory.path().join(FILE), garbage).unwrap();
            assert_eq!(start_process_in(directory.path(), FIRST), [], "{garbage:?}");
        }
        assert_eq!(start_process_in(directory.path(), SECOND), [FIRST]);
    }

    /// Regression: after two quick crashes, the second process had not opened a lease yet. The
    /// lease belonged to the process before it, which was not known to have ended.
    #[test]
    fn the_record_keeps_all_processes_since_the_last_one_with_a_lease() {
        let directory = tempfile::tempdir().unwrap();
        for (number, known) in [(1, vec![]), (2, vec![1]), (3, vec![1, 2])] {
            let known: Vec<ProcessId> = known.into_iter().map(process_id).collect();
            assert_eq!(start_process_in(directory.path(), process_id(number)), known);
        }
        let lock = DirectoryLock::acquire(directory.path()).unwrap();
        record_lease_opened(directory.path(), &lock, process_id(3)).unwrap();
        drop(lock);
        assert_eq!(start_process_in(directory.path(), process_id(4)), [process_id(3)]);
    }

    #[test]
    fn a_full_record_still_names_the_process_that_opened_a_lease() {
        let directory = tempfile::tempdir().unwrap();
        for number in 1..=2 * MAX_RECORDED_PROCESSES {
            let gone = start_process_in(directory.path(), process_id(number));
            assert!(gone.len() <= MAX_RECORDED_PROCESSES, "{}", gone.len());
        }
        let gone = start_process_in(directory.path(), FIRST);
        assert_eq!(gone.first(), Some(&process_id(1)));
        assert_eq!(gone.last(), Some(&process_id(2 * MAX_RECORDED_PROCESSES)));
    }

    /// The lock of a copied directory is free, although the recorded process may still run. Units
    /// that this process has granted must not count as free.
    #[test]
    fn the_lock_of_a_copied_directory_proves_nothing() {
        let (original, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let lock = DirectoryLock::acquire(original.path()).unwrap();
        record_process(original.path(), &lock, FIRST).unwrap();
        for name in ["lock", FILE] {
            fs::copy(original.path().join(name), copy.path().join(name)).unwrap();
        }
        assert_eq!(start_process_in(copy.path(), SECOND), []);
    }

    #[test]
    fn a_lock_of_another_boot_proves_nothing() {
        let directory = tempfile::tempdir().unwrap();
        start_process_in(directory.path(), FIRST);
        let path = directory.path().join(FILE);
        let text = fs::read_to_string(&path).unwrap();
        let (held, _) = text.split_once("boot").unwrap();
        let other = "boot 0b9a2f7e-0000-4000-8000-000000000000";
        fs::write(&path, format!("{held}{other}\n{FIRST}\n")).unwrap();
        assert_eq!(start_process_in(directory.path(), SECOND), []);
    }
}
