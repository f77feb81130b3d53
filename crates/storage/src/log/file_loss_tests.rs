//! Tests what happens if files of a data directory are emptied or deleted, while the node runs and
//! while it is stopped. The results must match a table in `docs/troubleshooting.md`.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use leasehold_core::id::{Incarnation, NodeId, ProcessId};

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
const START_REFUSED: &str = "it does not start";
const WAITS_FOR_LEASE: &str = "it starts, and grants again after its last lease has ended";
const USAGE_LOST: &str = "it starts; the newest usage is not counted";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileDamage {
    Emptied,
    Deleted,
}

#[test]
fn the_docs_list_the_effect_of_each_emptied_or_deleted_file() {
    let rows = FILE_PATTERNS.map(|kind| {
        let running = describe_both_damages(|damage| outcome_while_running(kind, damage));
        let stopped = describe_both_damages(|damage| outcome_while_stopped(kind, damage));
        format!("| `{kind}` | {running} | {stopped} |\n")
    });
    let (table, docs) =
        (rows.concat(), fs::read_to_string("../../docs/troubleshooting.md").unwrap());
    assert!(docs.contains(&table), "docs/troubleshooting.md has another table than\n{table}");
}

fn describe_both_damages(outcome: impl Fn(FileDamage) -> &'static str) -> String {
    let (emptied, deleted) = (outcome(FileDamage::Emptied), outcome(FileDamage::Deleted));
    if emptied == deleted {
        emptied.to_owned()
    } else {
        format!("emptied: {emptied}; deleted: {deleted}")
    }
}

/// The outcome if the process continues for some time after the damage, and is then killed.
fn outcome_while_running(kind: &str, damage: FileDamage) -> &'static str {
    let (home, left) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut data = PopulatedDirectory::create(home.path());
    let mut checker = FileChecker::new(Arc::clone(&data.log.inner.db), home.path().join("log"));
    checker.check().unwrap();
    let _held = damage_files(home.path(), kind, damage);
    append(&data.log, 25..26);
    // `check` repairs a deleted table only when the table is missing for the second time.
    for _ in 0..2 {
        checker.check().unwrap();
    }
    data.directory.repair().unwrap();
    if !data.snapshots.is_intact() {
        data.snapshots.save(25, b"state").unwrap();
    }
    data.usage.save(b"used").unwrap();
    append(&data.log, 26..27);
    let tail = home.path().join("durable-tail");
    let began = Instant::now();
    while fs::metadata(&tail).map_or(0, |tail| tail.len()) == 0 {
        assert!(began.elapsed() < Duration::from_secs(20), "the node writes `durable-tail` again");
        thread::yield_now();
    }
    copy_directory(home.path(), left.path());
    outcome_of_restart(left.path(), 27, names_current_lock(home.path()))
}

fn outcome_while_stopped(kind: &str, damage: FileDamage) -> &'static str {
    let home = tempfile::tempdir().unwrap();
    drop(PopulatedDirectory::create(home.path()));
    let _held = damage_files(home.path(), kind, damage);
    outcome_of_restart(home.path(), 25, names_current_lock(home.path()))
}

/// Whether the file `process` names the current lock. If so, the next process knows that the last
/// process has ended, and need not wait for the end of that process's lease.
fn names_current_lock(home: &Path) -> bool {
    let process = fs::read_to_string(home.join("process")).unwrap_or_default();
    let lock = fs::metadata(home.join("lock"));
    lock.is_ok_and(|lock| process.contains(&format!("{}:{}", lock.dev(), lock.ino())))
}

/// Damages the files, and returns handles to them. While these are held, no inode is reused, so no
/// new file can be taken for an old one.
fn damage_files(home: &Path, kind: &str, damage: FileDamage) -> Vec<File> {
    let (directory, name) = kind.rsplit_once('/').unwrap_or((".", kind));
    let (before, after) = name.split_once('*').unwrap_or((name, ""));
    let mut damaged = Vec::new();
    for file in fs::read_dir(home.join(directory)).unwrap() {
        let path = file.unwrap().path();
        let found = path.file_name().unwrap().to_str().unwrap();
        if !found.starts_with(before) || !found.ends_with(after) || !path.is_file() {
            continue;
        }
        damaged.push(File::open(&path).unwrap());
        match damage {
            FileDamage::Emptied => drop(File::create(path).unwrap()),
            FileDamage::Deleted => fs::remove_file(path).unwrap(),
        }
    }
    assert!(!damaged.is_empty(), "there is no {kind}");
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
    fn create(home: &Path) -> Self {
        let directory = DataDirectory::open(home, open_options(false)).unwrap();
        directory.record_process(ProcessId([1; 16])).unwrap();
        let log = directory.open_log().unwrap();
        append(&log, 0..20);
        wait_until_durable(|done| log.save_vote(b"vote", done)).unwrap();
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

/// The outcome of the next start. The log must hold all entries below `next`. `is_proven` says
/// whether the lock proves that the last process has ended.
fn outcome_of_restart(home: &Path, next: u64, is_proven: bool) -> &'static str {
    // Only `outcome_while_running` writes more than 25 entries. It also copies the directory.
    let is_copy = next > 25;
    let Ok(directory) = DataDirectory::open(home, open_options(is_copy)) else {
        return START_REFUSED;
    };
    let Ok(log) = directory.open_log() else { return START_REFUSED };
    let expected: Vec<RawLogEntry> = (10..next).map(entry).collect();
    assert_eq!(log.read(0..99, usize::MAX).unwrap(), expected);
    assert_eq!(log.vote().unwrap().as_deref(), Some(&b"vote"[..]));
    // Consensus doesn't start if the log was purged beyond the newest snapshot.
    let Ok(Some(_)) = directory.open_snapshots().unwrap().newest(Some(9)) else {
        return START_REFUSED;
    };
    if directory.usage_store().load() != StoredJournal::Value(b"used".to_vec()) {
        return USAGE_LOST;
    }
    if is_proven { NOTHING_LOST } else { WAITS_FOR_LEASE }
}
