//! Tests what happens if files of a data directory are emptied or deleted, while the node runs and
//! while it is stopped.
//!
//! For each of `FILE_PATTERNS`, the test fills a new directory, damages the matching files, and
//! restarts. The outcome is one of four phrases, such as `NOTHING_LOST`. Together they form a
//! Markdown table, which must appear word for word in `docs/troubleshooting.md`.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use leasehold_types::names::{Incarnation, NodeId, ProcessId};

use super::file_checker::FileChecker;
use super::tests::{append, copy_directory, entry, wait_until_durable};
use super::*;
use crate::usage::{StoredJournal, UsageStore};
use crate::{DataDirectory, DirectoryOpenOptions, MembershipStore, SnapshotStore};

const FILE_PATTERNS: [&str; 11] = [
    "stamp",
    "lock",
    "process",
    "durable-tail",
    "durable-mark",
    "log/*.log",
    "log/*.sst",
    "log/MANIFEST-*",
    "log/CURRENT",
    "snapshots/*",
    "usage/*",
];
const NOTHING_LOST: &str = "nothing is lost";
const DOES_NOT_START: &str = "it does not start";
const WAITS_FOR_LEASE: &str = "it starts, and grants again after its last lease has ended";
const USAGE_LOST: &str = "it starts; the newest usage is not counted";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileDamage {
    Emptied,
    Deleted,
}

#[test]
#[ignore = "computes for long: make system-test"]
fn the_docs_list_the_effect_of_each_emptied_or_deleted_file() {
    let rows = FILE_PATTERNS.map(|pattern| {
        let running = describe_both_damages(|damage| outcome_while_running(pattern, damage));
        let stopped = describe_both_damages(|damage| outcome_while_stopped(pattern, damage));
        format!("| `{pattern}` | {running} | {stopped} |\n")
    });
    let table = rows.concat();
    let docs = fs::read_to_string("../../../docs/troubleshooting.md").unwrap();
    assert!(docs.contains(&table), "docs/troubleshooting.md has another table than\n{table}");
}

fn describe_both_damages(outcome: impl Fn(FileDamage) -> &'static str) -> String {
    let emptied = outcome(FileDamage::Emptied);
    let deleted = outcome(FileDamage::Deleted);
    if emptied == deleted {
        emptied.to_owned()
    } else {
        format!("emptied: {emptied}; deleted: {deleted}")
    }
}

/// The outcome if the process continues for some time after the damage, and is then killed.
fn outcome_while_running(pattern: &str, damage: FileDamage) -> &'static str {
    let data_dir = tempfile::tempdir().unwrap();
    let after_kill = tempfile::tempdir().unwrap();
    let mut stores = PopulatedDirectory::create(data_dir.path());
    let mut checker =
        FileChecker::new(Arc::clone(&stores.log.inner.db), data_dir.path().join("log"));
    checker.check().unwrap();
    let _open_files = damage_files(data_dir.path(), pattern, damage);
    append(&stores.log, 25..26);
    // `check` repairs a deleted table only when the table is missing for the second time.
    for _ in 0..2 {
        checker.check().unwrap();
    }
    // Do the other repairs that a running node does in the background.
    stores.directory.repair().unwrap();
    if !stores.snapshots.is_intact() {
        stores.snapshots.save(25, b"state").unwrap();
    }
    stores.usage.save(b"used").unwrap();
    append(&stores.log, 26..27);
    let tail = data_dir.path().join("durable-tail");
    let started_at = Instant::now();
    while fs::metadata(&tail).map_or(0, |tail| tail.len()) == 0 {
        assert!(
            started_at.elapsed() < Duration::from_secs(20),
            "the node writes `durable-tail` again"
        );
        thread::yield_now();
    }
    copy_directory(data_dir.path(), after_kill.path());
    outcome_of_restart(after_kill.path(), 27, names_current_lock(data_dir.path()))
}

fn outcome_while_stopped(pattern: &str, damage: FileDamage) -> &'static str {
    let data_dir = tempfile::tempdir().unwrap();
    drop(PopulatedDirectory::create(data_dir.path()));
    let _open_files = damage_files(data_dir.path(), pattern, damage);
    outcome_of_restart(data_dir.path(), 25, names_current_lock(data_dir.path()))
}

/// Whether the file `process` names the current lock. If so, the next process knows that the last
/// process has ended, and need not wait for the end of that process's lease.
fn names_current_lock(data_dir: &Path) -> bool {
    let process = fs::read_to_string(data_dir.join("process")).unwrap_or_default();
    let lock = fs::metadata(data_dir.join("lock"));
    lock.is_ok_and(|lock| process.contains(&format!("{}:{}", lock.dev(), lock.ino())))
}

/// Damages the files, and returns handles to them. While these are held, no inode is reused, so no
/// new file can be taken for an old one.
fn damage_files(data_dir: &Path, pattern: &str, damage: FileDamage) -> Vec<File> {
    let (directory, name) = pattern.rsplit_once('/').unwrap_or((".", pattern));
    let (prefix, suffix) = name.split_once('*').unwrap_or((name, ""));
    let mut damaged = Vec::new();
    for file in fs::read_dir(data_dir.join(directory)).unwrap() {
        let path = file.unwrap().path();
        let file_name = path.file_name().unwrap().to_str().unwrap();
        if !file_name.starts_with(prefix) || !file_name.ends_with(suffix) || !path.is_file() {
            continue;
        }
        damaged.push(File::open(&path).unwrap());
        match damage {
            FileDamage::Emptied => drop(File::create(path).unwrap()),
            FileDamage::Deleted => fs::remove_file(path).unwrap(),
        }
    }
    assert!(!damaged.is_empty(), "there is no {pattern}");
    damaged
}

/// A data directory that has a file of each kind.
struct PopulatedDirectory {
    log: LogStore,
    snapshots: SnapshotStore,
    usage: UsageStore,
    directory: DataDirectory,
}

impl PopulatedDirectory {
    fn create(data_dir: &Path) -> Self {
        let directory = DataDirectory::open(data_dir, open_options(false)).unwrap();
        directory.record_process(ProcessId([1; 16])).unwrap();
        let log = directory.open_log().unwrap();
        append(&log, 0..20);
        wait_until_durable(|on_durable| log.save_vote(b"vote", on_durable)).unwrap();
        let snapshots = directory.open_snapshots().unwrap();
        for index in [9, 15] {
            snapshots.save(index, b"state").unwrap();
        }
        log.purge(&PurgeRecord { index: 9, content: Vec::new() }).unwrap();
        log.inner.db.flush_cf(log.inner.logs_family()).unwrap();
        append(&log, 20..25);
        let mut usage = directory.usage_store();
        usage.load();
        for _ in 0..2 {
            usage.save(b"used").unwrap();
        }
        Self { log, snapshots, usage, directory }
    }
}

fn open_options(was_moved: bool) -> DirectoryOpenOptions {
    let incarnation = Incarnation([1; 16]);
    DirectoryOpenOptions {
        node: NodeId(1),
        incarnation,
        was_moved,
        was_restored: false,
        is_rehearsal: false,
    }
}

/// The outcome of the next start. The log must hold all entries below `next_index`.
/// `lock_proves_exit` says whether the lock proves that the last process has ended.
fn outcome_of_restart(data_dir: &Path, next_index: u64, lock_proves_exit: bool) -> &'static str {
    // Only `outcome_while_running` writes more than 25 entries. It also copies the directory.
    let is_copy = next_index > 25;
    let Ok(directory) = DataDirectory::open(data_dir, open_options(is_copy)) else {
        return DOES_NOT_START;
    };
    let Ok(log) = directory.open_log() else { return DOES_NOT_START };
    let expected: Vec<RawLogEntry> = (10..next_index).map(entry).collect();
    assert_eq!(log.read(0..99, usize::MAX).unwrap(), expected);
    assert_eq!(log.vote().unwrap().as_deref(), Some(&b"vote"[..]));
    // Consensus doesn't start if the log was purged beyond the newest snapshot.
    let Ok(Some(_)) = directory.open_snapshots().unwrap().newest(Some(9)) else {
        return DOES_NOT_START;
    };
    if directory.usage_store().load() != StoredJournal::Value(b"used".to_vec()) {
        return USAGE_LOST;
    }
    if lock_proves_exit { NOTHING_LOST } else { WAITS_FOR_LEASE }
}
