//! Tests that the Raft log and the newest snapshot stay usable when the process is out of file
//! descriptors. The test sets `RLIMIT_NOFILE` to 0. It is a binary of its own, because that limit
//! applies to all threads.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use leasehold_storage::{DataDirectory, DirectoryOpenOptions, LogStorage};
use leasehold_types::names::{Incarnation, NodeId};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

#[test]
fn the_log_takes_writes_and_the_newest_snapshot_is_read_without_a_new_file() {
    let data_dir = tempfile::tempdir().unwrap();
    let options = DirectoryOpenOptions {
        node: NodeId(1),
        incarnation: Incarnation([1; 16]),
        was_moved: false,
        was_restored: false,
        is_rehearsal: false,
    };
    let directory = DataDirectory::open(data_dir.path(), options).unwrap();
    let log = directory.open_log().unwrap();
    let snapshots = directory.open_snapshots().unwrap();
    snapshots.save(7, b"state").unwrap();

    let original_limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: Some(0), ..original_limit }).unwrap();
    // Write for more than a second, because the log tries to replace its file `durable-tail` once a
    // second, and must survive that failure.
    let end = Instant::now() + Duration::from_millis(1_200);
    while Instant::now() < end {
        let (sender, receiver) = mpsc::channel();
        log.save_vote(b"vote", Box::new(move |result| drop(sender.send(result)))).unwrap();
        receiver.recv().unwrap().unwrap();
    }
    assert!(snapshots.save(8, b"newer").unwrap_err().is_out_of_files());
    assert_eq!(snapshots.newest(None).unwrap().unwrap().content, b"state");
    setrlimit(Resource::Nofile, original_limit).unwrap();
}
