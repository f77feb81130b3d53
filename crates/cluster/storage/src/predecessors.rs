//! Records which processes have used a data directory, so that a restarted node can resume quickly.
//!
//! A node grants licenses only while it holds a lease from the cluster. A new process must wait
//! until the lease of its predecessor has expired, unless it can prove that the predecessor has
//! exited.
//!
//! The directory's lock is that proof, because only one process at a time can hold it. But the lock
//! exists only in the kernel of one machine. In a copy of the directory, or on a machine that was
//! started from a copy of the disk, the lock is free while the recorded process may still run
//! elsewhere. So the first line of the file `process` names the lock file and the machine's boot
//! id. If either has changed, the lock proves nothing. Each further line is a process id.

use std::iter;
use std::path::Path;

use leasehold_types::limits::PREDECESSORS_MAX;
use leasehold_types::names::ProcessId;

use crate::error::OpenError;
use crate::files;
use crate::lock::DirectoryLock;

const FILE: &str = "process";
/// When a node asks for a lease, it lists its predecessors. The request has room for this many.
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
    let predecessors = parse_ended_processes(&recorded, proof.as_deref());
    let mut processes = predecessors.clone();
    if processes.len() >= MAX_RECORDED_PROCESSES {
        // The list is full. `record_lease_opened` restarts the list with the process that has
        // opened a lease. So the first process may still have a lease, and the others have opened
        // none. Keep the first, and drop the second.
        processes.remove(1);
    }
    processes.push(process);
    write_record(directory, proof.as_deref(), &processes)?;
    Ok(predecessors)
}

/// Whether the record was written with this lock, and since the machine last booted.
///
/// `DataDirectory::open` uses this to rule out that the whole machine was restored from a backup,
/// because such a restore needs a reboot.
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
    let lock_identity = lock.identity().map_err(io_error)?;
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    Ok((!boot_id.is_empty()).then(|| format!("lock {lock_identity} boot {}", boot_id.trim())))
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
    let proof_line = proof.unwrap_or_default().to_owned();
    let process_lines = processes.iter().map(ToString::to_string);
    let text: String =
        iter::once(proof_line).chain(process_lines).map(|line| line + "\n").collect();
    files::replace(&directory.join(FILE), &[text.as_bytes()]).map_err(io_error)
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
        for (number, expected) in [(1, vec![]), (2, vec![1]), (3, vec![1, 2])] {
            let expected: Vec<ProcessId> = expected.into_iter().map(process_id).collect();
            assert_eq!(start_process_in(directory.path(), process_id(number)), expected);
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
            let predecessors = start_process_in(directory.path(), process_id(number));
            assert!(predecessors.len() <= MAX_RECORDED_PROCESSES, "{}", predecessors.len());
        }
        let predecessors = start_process_in(directory.path(), FIRST);
        assert_eq!(predecessors.first(), Some(&process_id(1)));
        assert_eq!(predecessors.last(), Some(&process_id(2 * MAX_RECORDED_PROCESSES)));
    }

    /// The lock of a copied directory is free, although the recorded process may still run. Units
    /// that this process has granted must not count as free.
    #[test]
    fn the_lock_of_a_copied_directory_proves_nothing() {
        let original = tempfile::tempdir().unwrap();
        let copy = tempfile::tempdir().unwrap();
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
        let (lock_identity, _) = text.split_once("boot").unwrap();
        let other = "boot 0b9a2f7e-0000-4000-8000-000000000000";
        fs::write(&path, format!("{lock_identity}{other}\n{FIRST}\n")).unwrap();
        assert_eq!(start_process_in(directory.path(), SECOND), []);
    }
}
