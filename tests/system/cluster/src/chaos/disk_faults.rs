//! The storage faults of a chaos run: full, stalled and failing disks, corrupted files, and lost
//! data directories. [`ChaosRun::inject`] calls these methods.
//!
//! A node must exit with an error if its disk fails. After a restart it must either serve, or
//! detect that its files are damaged and exit with an error that tells the operator what to do. The
//! test then follows that advice: it removes the node, and lets a new one join under a new id.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use super::ChaosRun;
use crate::operator::is_live;
use crate::process::exit;
use crate::slow_syncs::HANGING_SYNC;
use crate::wait::wait_until;

/// How long a node may take to exit by itself if it can't write. It tolerates shorter stalls.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
/// How many times a slow disk stalls.
const SLOW_DISK_STALLS: usize = 20;
/// How long a started node may take until it serves, or refuses its data.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a node may take to write a new file. It writes a snapshot after a few hundred log
/// entries, and there are a few entries each second.
const NEW_FILE_TIMEOUT: Duration = Duration::from_secs(90);
/// The error of a node whose disk has failed must contain one of these pieces of advice.
const DISK_FAILURE_TEXTS: [&str; 2] = ["check the disk", "free some space"];
/// The error of a node that refuses its data must contain one of these diagnoses.
const DAMAGED_DATA_TEXTS: [&str; 2] =
    ["is damaged", "has lost writes that this node had acknowledged"];
/// The advice that the error about damaged data must contain.
const REJOIN_ADVICE: &str = "let it join again with a new id";

impl ChaosRun {
    /// Stalls the disk of a running node for a while.
    pub(super) async fn stall_disk(&mut self) {
        let id = self.pick_member();
        let log_offset = self.cluster.log_length(id);
        self.disks[&id].stall().expect("a stalled disk");
        // A node tolerates a short stall, but exits after a long one.
        self.sleep_random(500, 14_000).await;
        self.disks[&id].resume().expect("a disk that goes on");
        self.restart_if_exited(id, log_offset).await;
    }

    /// Stalls the disk of a running node many times, each time only for a moment.
    pub(super) async fn slow_disk_down(&mut self) {
        let id = self.pick_member();
        for _ in 0..SLOW_DISK_STALLS {
            self.disks[&id].stall().expect("a stalled disk");
            self.sleep_random(50, 400).await;
            self.disks[&id].resume().expect("a disk that goes on");
            // Gives the disk time for the writes that have queued up.
            self.sleep_random(5, 50).await;
        }
        // A node tolerates stalls as short as these.
        assert!(self.cluster.is_running(id), "node {id} has ended, though its disk was only slow");
    }

    /// Delays each sync of all nodes, as busy shared storage does. With default timings, these
    /// shares of a lease would be 1 to 2 s.
    pub(super) async fn slow_all_disks_down(&mut self) {
        let lease_ms = self.cluster.settings.timings.lease_ms;
        let delay = Duration::from_millis(lease_ms / 10 + self.rng.below(lease_ms / 10));
        for id in &self.members {
            self.cluster.delay_syncs(*id, delay);
        }
        self.sleep_random(lease_ms * 2, lease_ms * 4).await;
        for id in &self.members {
            self.cluster.delay_syncs(*id, Duration::ZERO);
        }
    }

    /// Lets the leader's syncs hang for longer than a checkout lives, so the other nodes must take
    /// over. Then restarts it, as a reboot of its machine would.
    pub(super) async fn hang_disk_of_leader(&mut self) {
        let id = self.leader().await;
        let ttl_ms = self.cluster.settings.timings.checkout_ttl_ms;
        self.cluster.delay_syncs(id, HANGING_SYNC);
        self.sleep_random(ttl_ms, ttl_ms * 3).await;
        self.cluster.discard(id);
        self.cluster.delay_syncs(id, Duration::ZERO);
        self.cluster.start_node(id);
    }

    /// Fills the disk of a running node, so that the node exits. Then frees the space again.
    pub(super) async fn fill_disk(&mut self) {
        let id = self.pick_member();
        let log_offset = self.cluster.log_length(id);
        self.disks[&id].fill();
        self.cluster.process(id).wait_for_exit(EXIT_TIMEOUT).await;
        self.disks[&id].free_space();
        self.restart_if_exited(id, log_offset).await;
    }

    /// Makes writes of a running node fail. Then repairs the disk, as an operator would.
    pub(super) async fn break_disk(&mut self) {
        let id = self.pick_member();
        let log_offset = self.cluster.log_length(id);
        self.disks[&id].fail_writes();
        match self.cluster.process(id).wait_for_exit(EXIT_TIMEOUT).await {
            Some(status) => self.assert_disk_failed(id, status, log_offset),
            // The node has not noticed, because none of its writes needed a new block.
            None => self.cluster.kill_9(id),
        }
        self.disks[&id].repair().expect("a repaired disk");
        self.start_or_replace(id).await;
    }

    /// Kills a follower, truncates its Raft log file at a random position, and starts it again.
    pub(super) async fn truncate_log(&mut self) {
        let (id, path) = self.kill_follower_with_file("log", "log").await;
        truncate(&path, self.rng.below(file_length(&path)));
        self.start_or_replace(id).await;
    }

    /// Kills a follower, flips a random bit in its newest file with this extension, and starts it
    /// again. `directory` is relative to the data directory.
    pub(super) async fn flip_bit(&mut self, directory: &str, extension: &str) {
        let (id, path) = self.kill_follower_with_file(directory, extension).await;
        let offset = self.rng.below(file_length(&path));
        let bit = self.rng.below(8);
        flip_file_bit(&path, offset, bit);
        self.start_or_replace(id).await;
    }

    /// Wipes a follower's data. The node must not rejoin under its old id, because it has forgotten
    /// its Raft votes and could vote twice. It may join under a new id.
    pub(super) async fn empty_disk(&mut self) {
        let followers = self.followers().await;
        let id = self.pick(&followers);
        let via = self.leader().await;
        self.cluster.kill_9(id);
        self.wipe_data(id);
        self.cluster.start_node(id);
        let rejection = self.cluster.try_join(id, via).await.expect_err("the id is taken");
        assert!(rejection.message().contains("is a member already"), "{rejection}");
        self.cluster.kill_9(id);
        self.replace_node(id).await;
    }

    /// Kills a follower. Returns its id, and its newest non-empty file with this extension in
    /// `directory`.
    async fn kill_follower_with_file(
        &mut self,
        directory: &str,
        extension: &str,
    ) -> (u64, PathBuf) {
        let followers = self.followers().await;
        let id = self.pick(&followers);
        let directory = self.cluster.layout(id).data_dir().join(directory);
        loop {
            wait_until(
                &format!("node {id} has a {extension} with content"),
                NEW_FILE_TIMEOUT,
                async || newest_file(&directory, extension),
            )
            .await;
            self.cluster.kill_9(id);
            if let Some(path) = newest_file(&directory, extension) {
                return (id, path);
            }
            // Between the poll and the kill, the node switched to a new file, which is still empty.
            self.cluster.start_node(id);
        }
    }

    /// Restarts a node if it has exited because of its disk. The disk works again and has lost
    /// nothing, so the node has to serve.
    async fn restart_if_exited(&mut self, id: u64, log_offset: u64) {
        let Some(status) = self.wait_until_live_or_exited(id).await else { return };
        self.assert_disk_failed(id, status, log_offset);
        let log_offset = self.cluster.log_length(id);
        self.cluster.start_node(id);
        if let Some(status) = self.wait_until_live_or_exited(id).await {
            let error = self.exit_error_since(id, status, log_offset);
            panic!("node {id} does not start again, though its disk works: {error}");
        }
    }

    /// Starts a node whose data may be damaged. The node must either serve, or refuse its data and
    /// say what to do. In the second case, a new node replaces it.
    async fn start_or_replace(&mut self, id: u64) {
        let log_offset = self.cluster.log_length(id);
        self.cluster.start_node(id);
        let started_at = Instant::now();
        let Some(status) = self.wait_until_live_or_exited(id).await else { return };
        let error = self.exit_error_since(id, status, log_offset);
        self.print_progress(&format!(
            "      node {id} refuses its data after {:?}: {error}",
            started_at.elapsed()
        ));
        assert!(
            DAMAGED_DATA_TEXTS.iter().any(|text| error.contains(text))
                && error.contains(REJOIN_ADVICE),
            "the error of node {id} does not say what is damaged and what to do: {error}"
        );
        self.cluster.discard(id);
        self.replace_node(id).await;
    }

    /// Checks that node `id` has exited because of its disk, and that its error says what to do.
    ///
    /// # Panics
    /// If the exit code or the error is not the expected one.
    fn assert_disk_failed(&mut self, id: u64, status: ExitStatus, log_offset: u64) {
        let error = self.exit_error_since(id, status, log_offset);
        self.print_progress(&format!("      node {id} has ended: {error}"));
        assert!(
            DISK_FAILURE_TEXTS.iter().any(|text| error.contains(text)),
            "the error of node {id} does not say what to do about its disk: {error}"
        );
    }

    /// The error with which node `id` has exited, from its text log after byte `log_offset`.
    ///
    /// # Panics
    /// If the exit code is not the one for a failure, or the log has no error.
    fn exit_error_since(&mut self, id: u64, status: ExitStatus, log_offset: u64) -> String {
        assert_eq!(status.code(), Some(exit::FAILED), "node {id} has ended with {status}");
        let log = self.cluster.log_since(id, log_offset);
        let error = log.lines().rfind(|line| line.starts_with("leasehold: "));
        error.unwrap_or_else(|| panic!("node {id} failed without an error: {log}")).to_owned()
    }

    /// Removes the member `lost_id`, and lets a new node with an empty directory join.
    async fn replace_node(&mut self, lost_id: u64) {
        let others: Vec<u64> = self.members.iter().copied().filter(|id| *id != lost_id).collect();
        let via = self.pick(&others);
        self.cluster.remove(lost_id, via).await;
        self.drop_member(lost_id).await;
        self.disks.remove(&lost_id);
        self.add_node().await;
    }

    /// Removes all data of node `id`.
    fn wipe_data(&mut self, id: u64) {
        match self.disks.get(&id) {
            Some(disk) => disk.replace().expect("a new disk"),
            None => {
                std::fs::remove_dir_all(self.cluster.layout(id).data_dir()).expect("a directory");
            }
        }
    }

    /// Waits until node `id` has a live lease, or has exited. Returns the exit status if it has
    /// exited.
    async fn wait_until_live_or_exited(&mut self, id: u64) -> Option<ExitStatus> {
        let mut admin = self.cluster.lazy_admin_client(id);
        wait_until(&format!("node {id} serves or ends"), START_TIMEOUT, async || {
            // The outer `Some` ends the polling. The inner option is this function's result.
            if let Some(status) = self.cluster.process(id).exit_status() {
                return Some(Some(status));
            }
            is_live(&mut admin, id).await.then_some(None)
        })
        .await
    }
}

/// The newest non-empty file with this extension. File names are sequence numbers, so the newest
/// file has the greatest name.
fn newest_file(directory: &Path, extension: &str) -> Option<PathBuf> {
    let files = std::fs::read_dir(directory).ok()?;
    let paths = files.filter_map(|file| Some(file.ok()?.path()));
    let matching = paths.filter(|path| path.extension().is_some_and(|actual| actual == extension));
    matching.filter(|path| std::fs::metadata(path).is_ok_and(|file| file.len() > 0)).max()
}

fn file_length(path: &Path) -> u64 {
    std::fs::metadata(path).expect("a file of a node that is down").len()
}

fn truncate(path: &Path, bytes: u64) {
    let file = File::options().write(true).open(path).expect("a file of our own");
    file.set_len(bytes).expect("a shorter file");
}

fn flip_file_bit(path: &Path, offset: u64, bit: u64) {
    let file = File::options().read(true).write(true).open(path).expect("a file of our own");
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).expect("a byte");
    byte[0] ^= 1 << bit;
    file.write_all_at(&byte, offset).expect("another byte");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_file_is_the_last_by_its_number_that_has_content() {
        let temp_dir = tempfile::tempdir().unwrap();
        assert_eq!(newest_file(&temp_dir.path().join("missing"), "log"), None);
        for (name, content) in
            [("000008.log", "long and old"), ("000011.log", "x"), ("000012.log", ""), ("LOG", "x")]
        {
            std::fs::write(temp_dir.path().join(name), content).unwrap();
        }
        assert_eq!(newest_file(temp_dir.path(), "log"), Some(temp_dir.path().join("000011.log")));
        assert_eq!(newest_file(temp_dir.path(), "snapshot"), None);
    }

    #[test]
    fn flip_changes_one_bit_and_truncate_keeps_the_beginning() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("file");
        std::fs::write(&path, [1, 2, 3]).unwrap();
        flip_file_bit(&path, 1, 7);
        assert_eq!(std::fs::read(&path).unwrap(), [1, 130, 3]);
        truncate(&path, 1);
        assert_eq!(std::fs::read(&path).unwrap(), [1]);
    }
}
