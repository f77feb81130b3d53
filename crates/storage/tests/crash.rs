//! Kills a writing process at random moments. After each restart, the log must hold everything that
//! the process has acknowledged.
//!
//! SIGKILL leaves the kernel's page cache alone. So this tests the recovery, and that a write is
//! acknowledged only after it was made. It doesn't test whether the disk keeps synced writes.

#![allow(clippy::unwrap_used)] // Helpers of tests; clippy exempts only the tests themselves.

use std::io::{BufRead, BufReader, Write};
use std::ops::Range;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use leasehold_core::id::{Incarnation, NodeId};
use leasehold_storage::{
    DataDirectory, DirectoryOpenOptions, LogStorage, LogStore, PurgeRecord, RawLogEntry,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const KILLS: usize = 100;
/// The environment variable that names the data directory for the killed process.
const DIRECTORY_VARIABLE: &str = "LEASEHOLD_CRASH_TEST_DIRECTORY";
/// Mostly longer than a start takes, so that most kills hit a process that writes.
const LIFE_MS: Range<u64> = 20..220;

#[test]
fn every_acknowledged_entry_survives_a_hundred_kills() {
    let seed = match std::env::var("LEASEHOLD_SEED") {
        Ok(seed) => seed.parse().expect("LEASEHOLD_SEED is a number"),
        Err(_) => u64::from(std::process::id()),
    };
    println!("to wait as long before each kill again: LEASEHOLD_SEED={seed}");
    let mut random = SmallRng::seed_from_u64(seed);
    let home = tempfile::tempdir().unwrap();
    let mut acknowledged = None;
    for kill in 0..KILLS {
        let child = start_child(home.path());
        std::thread::sleep(Duration::from_millis(random.random_range(LIFE_MS)));
        let newest = kill_and_collect(child);
        acknowledged = acknowledged.max(newest);
        verify(home.path(), acknowledged, kill);
    }
    assert!(acknowledged > Some(1_000), "hardly anything was written: {acknowledged:?}");
}

/// Not a test: the process that is killed. Does nothing unless the test above starts it.
#[test]
#[ignore = "run by every_acknowledged_entry_survives_a_hundred_kills"]
fn writes_until_it_is_killed() {
    let Ok(path) = std::env::var(DIRECTORY_VARIABLE) else { return };
    let log = open(Path::new(&path));
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let mut output = std::io::stdout();
        for index in receiver {
            writeln!(output, "acknowledged {index}").unwrap();
        }
    });
    for index in log.indexes().end.. {
        let sender = sender.clone();
        let done = move |result: Result<(), _>| {
            result.expect("a durable write");
            sender.send(index).expect("the printer");
        };
        log.append(&[entry(index)], Box::new(done)).unwrap();
        if index % 100 == 99 {
            log.save_committed(&index.to_be_bytes()).unwrap();
        }
        if index % 1_000 == 999 {
            let purged =
                PurgeRecord { index: index - 500, content: index.to_string().into_bytes() };
            log.purge(&purged).unwrap();
        }
    }
}

fn start_child(home: &Path) -> Child {
    Command::new(std::env::current_exe().unwrap())
        .args(["writes_until_it_is_killed", "--exact", "--ignored", "--nocapture"])
        .env(DIRECTORY_VARIABLE, home)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap()
}

/// Kills the child. Returns the newest index that it has acknowledged on a complete line.
fn kill_and_collect(mut child: Child) -> Option<u64> {
    let output = BufReader::new(child.stdout.take().unwrap());
    let reader = std::thread::spawn(move || {
        let lines = output.lines().map_while(Result::ok);
        lines.filter_map(|line| line.strip_prefix("acknowledged ")?.parse().ok()).max()
    });
    child.kill().unwrap();
    let status = child.wait().unwrap();
    assert_eq!(status.code(), None, "the child ended by itself: {status}");
    reader.join().unwrap()
}

fn verify(home: &Path, acknowledged: Option<u64>, kill: usize) {
    let log = open(home);
    let there = log.indexes();
    if let Some(newest) = acknowledged {
        assert!(there.end > newest, "kill {kill}: {newest} was acknowledged, found {there:?}");
    }
    let first_kept = log.purged().unwrap().map_or(0, |purged| purged.index + 1);
    assert_eq!(there.start, first_kept, "kill {kill}");
    let found = log.read(there.clone(), usize::MAX).unwrap();
    assert!(found.into_iter().eq(there.map(entry)), "kill {kill}: the entries differ");
}

fn open(path: &Path) -> LogStore {
    let by = DirectoryOpenOptions {
        node: NodeId(1),
        incarnation: Incarnation([1; 16]),
        was_moved: false,
        was_restored: false,
        is_rehearsal: false,
    };
    DataDirectory::open(path, by).unwrap().open_log().unwrap()
}

/// An entry of 8 to 519 bytes, made from its index.
fn entry(index: u64) -> RawLogEntry {
    let mut random = SmallRng::seed_from_u64(index);
    let length = random.random_range(0..512);
    let filler = (0..length).map(|_| random.random::<u8>());
    (index, index.to_be_bytes().into_iter().chain(filler).collect())
}
