//! Backward compatibility tests with golden files. Today's programs must read the data of each
//! earlier release, accept its commands, and print compatible output.
//!
//! ```text
//!  record:  fill ──▶ directories ──▶ data.tar.gz ──restore──▶ said.json, commands.txt, metrics.txt
//!  test:                             data.tar.gz ──restore──▶ the same ──compare──▶ differences
//! ```
//!
//! `make record` makes the recording with the released programs, once for each release. It covers a
//! cluster and a License Node (the vendor's server). `said.json` holds the exit code and JSON
//! output of each command. Every later version must pass the test. `tests/formats` does the same
//! for the formats of self-formed clusters, backups and PostgreSQL.

mod commands;
mod fill;
mod metrics;
mod programs;
mod transcript;

use std::collections::BTreeSet;
use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

pub use commands::REQUIRED_PREFIX;
use leasehold_local_cluster::license_node::LicenseNode;
use leasehold_wire::v1;
pub use programs::Release;
use serde_json::Value;
pub use transcript::differences;

use crate::cli::run_engine_cli;
use crate::cluster::Cluster;
use crate::process::leasehold_program;
use crate::wait::wait_until;

/// The recording of a release, in a folder of its own.
#[derive(Clone, Debug)]
pub struct RecordedRelease {
    folder: PathBuf,
}

/// What the programs of some version accept and answer, with the data of a release.
#[derive(Debug)]
pub struct ObservedBehavior {
    /// The exit code and output of each command, as a JSON array. [`differences`] compares two of
    /// them.
    pub outputs: Value,
    /// A line for each command, option, argument and variable.
    pub commands: BTreeSet<String>,
    /// A line for each metric and the labels that it has.
    pub metrics: BTreeSet<String>,
}

const NODE_COUNT: u64 = 3;
/// How long to wait for all metrics. The slowest are those about the loss of a site, which nodes
/// compute every 10 s.
const METRICS_TIMEOUT: Duration = Duration::from_secs(25);
/// How long to wait until every node has reported its checkouts. Nodes report with each heartbeat,
/// but a cluster that has just started must elect a leader first.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
const METRICS_POLL_INTERVAL: Duration = Duration::from_millis(200);
const LICENSE_NODE_FOLDER: &str = "license-node";

impl RecordedRelease {
    #[must_use]
    pub fn new(folder: PathBuf) -> Self {
        Self { folder }
    }

    /// All recorded releases.
    ///
    /// # Panics
    /// If there are none.
    #[must_use]
    pub fn all() -> Vec<Self> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../releases");
        let folders = std::fs::read_dir(&root)
            .expect("releases")
            .map(|entry| entry.expect("an entry").path());
        folders.filter(|folder| folder.is_dir()).map(Self::new).collect()
    }

    /// The path of a file of the recording.
    #[must_use]
    pub fn file(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    /// Makes the recording, with the programs that `LEASEHOLD_PROGRAM` names.
    ///
    /// # Panics
    /// If any command fails.
    pub async fn record(&self) {
        std::fs::create_dir_all(&self.folder).expect("a folder");
        let temp_dir = tempfile::tempdir().expect("a temporary directory");
        let license_node_dir = temp_dir.path().join(LICENSE_NODE_FOLDER);
        let lock = lock_fixed_addresses();
        let (cluster, event_count) = fill::fill_with_data(&license_node_dir).await;
        drop(lock);
        let mut tar = Command::new("tar");
        // Leaves out RocksDB's own logs, because they contain the machine's name.
        tar.args(["--exclude=LOG", "--exclude=LOG.old*", "--exclude=log.txt", "--owner=0"]);
        tar.args(["--group=0", "--numeric-owner", "-czf"]).arg(self.file("data.tar.gz"));
        tar.arg("-C").arg(cluster.path(""));
        tar.args((1..=NODE_COUNT).map(|id| format!("node-{id}/data")));
        run_checked(tar.arg("-C").arg(temp_dir.path()).arg(LICENSE_NODE_FOLDER));
        drop(cluster);

        let ObservedBehavior { mut outputs, commands, metrics } = self.current_behavior().await;
        let mut entries = outputs.as_array_mut().into_iter().flatten();
        let events_entry =
            entries.find(|entry| entry["command"] == "leasehold events").expect("events");
        // Keeps only the events from before the restart. Later ones depend on which node is
        // elected.
        events_entry["said"].as_array_mut().expect("events").truncate(event_count);
        let outputs = serde_json::to_string_pretty(&outputs).expect("JSON") + "\n";
        std::fs::write(self.file("said.json"), outputs).expect("a file");
        std::fs::write(self.file("commands.txt"), join_lines(&commands)).expect("a file");
        std::fs::write(self.file("metrics.txt"), join_lines(&metrics)).expect("a file");
    }

    /// The behavior of the release, as it was recorded.
    ///
    /// # Panics
    /// If its files can't be read.
    #[must_use]
    pub fn recorded_behavior(&self) -> ObservedBehavior {
        let read = |name| std::fs::read_to_string(self.file(name)).expect("a file of the release");
        let lines = |name| read(name).lines().map(str::to_owned).collect();
        let outputs = serde_json::from_str(&read("said.json")).expect("JSON");
        ObservedBehavior { outputs, commands: lines("commands.txt"), metrics: lines("metrics.txt") }
    }

    /// Starts today's programs with the data of the release, and observes their behavior.
    ///
    /// # Panics
    /// If they don't start with it.
    pub async fn current_behavior(&self) -> ObservedBehavior {
        let _lock = lock_fixed_addresses();
        let (mut cluster, mut license_node) = self.unpack();
        // The vendor's data is read before the cluster sends another report.
        let mut outputs = transcript::run_vendor_commands(license_node.directory()).await;
        let vendor_metrics_address =
            SocketAddr::new(fill::LICENSE_NODE_ADDRESS.ip(), fill::LICENSE_NODE_ADDRESS.port() + 1);
        license_node
            .start(&["--metrics", &vendor_metrics_address.to_string()])
            .await
            .expect("it answers");
        start_with_node_1_as_follower(&mut cluster).await;
        for id in 1..=NODE_COUNT {
            cluster.wait_until_live(id).await;
        }
        let mut admin = cluster.admin_client(1).await;
        wait_until("the status has all checkouts and the outage", REPORT_TIMEOUT, async || {
            let status = admin.status(v1::StatusRequest::default()).await.ok()?.into_inner();
            let reported = status.nodes.iter().filter(|node| node.checkouts.is_some());
            // From level 3 on, the time since the recording counts as an outage.
            let has_outage = status.callers.is_some_and(|callers| {
                callers.open_outage_count > 0 && callers.without_service_for_s.is_none()
            });
            let is_settled = has_outage || status.format_level < 3;
            (is_settled && reported.count() as u64 == NODE_COUNT).then_some(())
        })
        .await;
        outputs.extend(transcript::run_cluster_commands(&mut cluster).await);
        // With the one in the transcript, these are too many for a typo, and so appear in a metric.
        for _ in 0..3 {
            run_engine_cli(&mut cluster, 1, &["checkout", "no.such.feature"]).await;
        }
        let commands = commands::COMMANDS.clone();
        let metrics_addresses = (1..=NODE_COUNT)
            .map(|id| cluster.layout(id).ports.http)
            .chain([vendor_metrics_address])
            .collect();
        let metrics = self.collect_metrics(metrics_addresses).await;
        ObservedBehavior { outputs: Value::Array(outputs), commands, metrics }
    }

    /// Scrapes the metrics at these addresses. Some appear only after seconds, so this polls until
    /// it has seen all metrics of the recording. Without a recording, it polls until the timeout.
    async fn collect_metrics(&self, addresses: Vec<SocketAddr>) -> BTreeSet<String> {
        let recorded = std::fs::read_to_string(self.file("metrics.txt"));
        let mut metrics = BTreeSet::new();
        let deadline = Instant::now() + METRICS_TIMEOUT;
        loop {
            for address in &addresses {
                metrics.extend(metrics::list_labeled_metrics(*address).await);
            }
            let is_complete = recorded
                .as_ref()
                .is_ok_and(|recorded| recorded.lines().all(|line| metrics.contains(line)));
            if is_complete || Instant::now() > deadline {
                return metrics;
            }
            tokio::time::sleep(METRICS_POLL_INTERVAL).await;
        }
    }

    /// Unpacks the release's cluster and License Node, and starts nothing.
    fn unpack(&self) -> (Cluster, LicenseNode) {
        let cluster = Cluster::prepare(fill::cluster_settings());
        let cluster_dir = cluster.path("");
        run_checked(
            Command::new("tar")
                .arg("-xzf")
                .arg(self.file("data.tar.gz"))
                .arg("-C")
                .arg(cluster_dir),
        );
        let folder = cluster.path(LICENSE_NODE_FOLDER);
        let license_node =
            LicenseNode::new(fill::LICENSE_NODE_ADDRESS, &leasehold_program(), folder);
        (cluster, license_node.expect("its program"))
    }
}

/// Node 1 answers all commands, and a leader fills fields that a follower leaves empty.
async fn start_with_node_1_as_follower(cluster: &mut Cluster) {
    // The data directories are unpacked copies, so the nodes must be told that they have moved.
    for id in 2..=NODE_COUNT {
        cluster.start_node_with(id, &["--moved"]);
    }
    cluster.wait_until_live(2).await;
    cluster.start_node_with(1, &["--moved"]);
}

/// Takes a file lock on the fixed addresses of these tests, and waits while another run holds it.
/// The addresses are the same in every clone of the project.
fn lock_fixed_addresses() -> File {
    let path = std::env::temp_dir().join("leasehold-releases.lock");
    // Another user may own the file.
    let file = File::open(&path).or_else(|_| File::create(&path));
    let file = file.expect("a file in the temporary directory");
    file.lock().expect("a lock");
    file
}

fn join_lines(lines: &BTreeSet<String>) -> String {
    lines.iter().map(|line| format!("{line}\n")).collect()
}

fn run_checked(command: &mut Command) {
    let status = command.status().expect("a program of the system");
    assert!(status.success(), "{command:?}: {status}");
}
