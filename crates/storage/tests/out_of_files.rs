//! A process that can open no more files. This is a test program of its own, because the limit holds
//! for all threads.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use leasehold_core::id::{Incarnation, NodeId};
use leasehold_storage::{DataDirectory, DirectoryOpenOptions, LogStorage};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

#[test]
fn the_log_takes_writes_and_the_newest_snapshot_is_read_without_a_new_file() {
    let home = tempfile::tempdir().unwrap();
    let by = DirectoryOpenOptions {
        node: NodeId(1),
        incarnation: Incarnation([1; 16]),
        was_moved: false,
        was_restored: false,
        is_rehearsal: false,
    };
    let directory = DataDirectory::open(home.path(), by).unwrap();
    let (log, snapshots) = (directory.open_log().unwrap(), directory.open_snapshots().unwrap());
    snapshots.save(7, b"state").unwrap();

    let usual = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: Some(0), ..usual }).unwrap();
    // The log tries to replace its file `durable-tail` once a second.
    let end = Instant::now() + Duration::from_millis(1_200);
    while Instant::now() < end {
        let (done, durable) = mpsc::channel();
        log.save_vote(b"vote", Box::new(move |result| drop(done.send(result)))).unwrap();
        durable.recv().unwrap().unwrap();
    }
    assert!(snapshots.save(8, b"newer").unwrap_err().is_out_of_files());
    assert_eq!(snapshots.newest(None).unwrap().unwrap().content, b"state");
    setrlimit(Resource::Nofile, usual).unwrap();
}
