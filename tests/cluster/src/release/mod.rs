//! Checks that today's programs keep what a release has promised: they read its data, accept its
//! commands, and give its answers.
//!
//! ```text
//!  record:  fill ──▶ directories ──▶ data.tar.gz ──restore──▶ said.json, commands.txt, metrics.txt
//!  test:                             data.tar.gz ──restore──▶ the same ──compare──▶ differences
//! ```
//!
//! `make record` makes the recording with the released programs, once for each release. Every later
//! version must pass the test.

mod commands;
mod fill;
mod metrics;
mod transcript;

use std::collections::BTreeSet;
use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

pub use commands::REQUIRED_PREFIX;
use leasehold_local_cluster::license_node::LicenseNode;
use leasehold_proto::v1;
use serde_json::Value;
pub use transcript::differences;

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
    /// An element for each command: see [`differences`].
    pub outputs: Value,
    /// A line for each command, option, argument and variable.
    pub commands: BTreeSet<String>,
    /// A line for each metric and the labels that it has.
    pub metrics: BTreeSet<String>,
}

const NODE_COUNT: u64 = 3;
/// How long to wait for all metrics. The slowest are about the loss of a site: nodes compute them
/// every 10 s.
const METRICS_TIMEOUT: Duration = Duration::from_secs(25);
/// Nodes report with each heartbeat, but those of a cluster that has just started first elect a
/// leader.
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
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("releases");
        let folders = std::fs::read_dir(&root).expect("releases").map(|it| it.expect("it").path());
        folders.filter(|folder| folder.is_dir()).map(Self::new).collect()
    }

    #[must_use]
    pub fn file(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    /// Makes the recording, with the programs that `LEASEHOLD_PROGRAM` names.
    ///
    /// # Panics
    /// If anything is refused.
    pub async fn record(&self) {
        std::fs::create_dir_all(&self.folder).expect("a folder");
        let home = tempfile::tempdir().expect("a temporary directory");
        let vendor = home.path().join(LICENSE_NODE_FOLDER);
        let lock = lock_fixed_addresses();
        let (cluster, events) = fill::fill_with_data(&vendor).await;
        drop(lock);
        let mut tar = Command::new("tar");
        // Leaves out RocksDB's own logs, because they contain the machine's name.
        tar.args(["--exclude=LOG", "--exclude=LOG.old*", "--exclude=log.txt", "--owner=0"]);
        tar.args(["--group=0", "--numeric-owner", "-czf"]).arg(self.file("data.tar.gz"));
        tar.arg("-C").arg(cluster.path(""));
        tar.args((1..=NODE_COUNT).map(|id| format!("node-{id}/data")));
        run_checked(tar.arg("-C").arg(home.path()).arg(LICENSE_NODE_FOLDER));
        drop(cluster);

        let ObservedBehavior { outputs: mut said, commands, metrics } =
            self.current_behavior().await;
        let mut answers = said.as_array_mut().into_iter().flatten();
        let log = answers.find(|answer| answer["command"] == "leasehold events").expect("events");
        // Keeps only the events from before the restart. Later ones depend on which node is
        // elected.
        log["said"].as_array_mut().expect("events").truncate(events);
        let said = serde_json::to_string_pretty(&said).expect("JSON") + "\n";
        std::fs::write(self.file("said.json"), said).expect("a file");
        std::fs::write(self.file("commands.txt"), join_lines(&commands)).expect("a file");
        std::fs::write(self.file("metrics.txt"), join_lines(&metrics)).expect("a file");
    }

    /// The answers in the recording.
    ///
    /// # Panics
    /// If its files can't be read.
    #[must_use]
    pub fn recorded_behavior(&self) -> ObservedBehavior {
        let read = |name| std::fs::read_to_string(self.file(name)).expect("a file of the release");
        let lines = |name| read(name).lines().map(str::to_owned).collect();
        let said = serde_json::from_str(&read("said.json")).expect("JSON");
        ObservedBehavior {
            outputs: said,
            commands: lines("commands.txt"),
            metrics: lines("metrics.txt"),
        }
    }

    /// Starts today's programs with the data of the release, and returns their answers.
    ///
    /// # Panics
    /// If they don't start with it.
    pub async fn current_behavior(&self) -> ObservedBehavior {
        let _lock = lock_fixed_addresses();
        let (mut cluster, mut license_node) = self.unpack();
        // The vendor's data is read before the cluster sends another report.
        let mut said = transcript::run_vendor_commands(license_node.directory()).await;
        let page =
            SocketAddr::new(fill::LICENSE_NODE_ADDRESS.ip(), fill::LICENSE_NODE_ADDRESS.port() + 1);
        license_node.start(&["--metrics", &page.to_string()]).await.expect("it answers");
        for id in 1..=NODE_COUNT {
            cluster.start_node_with(id, &["--moved"]);
        }
        for id in 1..=NODE_COUNT {
            cluster.wait_until_live(id).await;
        }
        let mut admin = cluster.admin_client(1).await;
        wait_until("every node has reported its checkouts", REPORT_TIMEOUT, async || {
            let status = admin.status(v1::StatusRequest {}).await.ok()?.into_inner();
            let reported = status.nodes.iter().filter(|node| node.checkouts.is_some());
            (reported.count() as u64 == NODE_COUNT).then_some(())
        })
        .await;
        said.extend(transcript::run_cluster_commands(&mut cluster).await);
        let leasehold = leasehold_program();
        let mut commands = commands::list_commands(&leasehold);
        commands.extend(commands::list_commands(&leasehold.with_file_name("license-node")));
        let pages =
            (1..=NODE_COUNT).map(|id| cluster.layout(id).ports.http).chain([page]).collect();
        let metrics = self.collect_metrics(pages).await;
        ObservedBehavior { outputs: Value::Array(said), commands, metrics }
    }

    /// The metrics on these pages. Some appear only after seconds, so this waits until all metrics
    /// of the recording are there. Without a recording, it waits as long as it may.
    async fn collect_metrics(&self, pages: Vec<SocketAddr>) -> BTreeSet<String> {
        let recorded = std::fs::read_to_string(self.file("metrics.txt"));
        let mut metrics = BTreeSet::new();
        let end = Instant::now() + METRICS_TIMEOUT;
        loop {
            for page in &pages {
                metrics.extend(metrics::list_labeled_metrics(*page).await);
            }
            let are_all_there = recorded
                .as_ref()
                .is_ok_and(|recorded| recorded.lines().all(|line| metrics.contains(line)));
            if are_all_there || Instant::now() > end {
                return metrics;
            }
            tokio::time::sleep(METRICS_POLL_INTERVAL).await;
        }
    }

    /// Unpacks the release's cluster and License Node, and starts nothing.
    fn unpack(&self) -> (Cluster, LicenseNode) {
        let cluster = Cluster::prepare(fill::cluster_settings());
        let home = cluster.path("");
        run_checked(
            Command::new("tar").arg("-xzf").arg(self.file("data.tar.gz")).arg("-C").arg(home),
        );
        let folder = cluster.path(LICENSE_NODE_FOLDER);
        let license_node =
            LicenseNode::new(fill::LICENSE_NODE_ADDRESS, &leasehold_program(), folder);
        (cluster, license_node.expect("its program"))
    }
}

/// Waits until no other run uses the addresses of these tests, and reserves them. They are the same
/// in every clone of the project.
fn lock_fixed_addresses() -> File {
    let path = std::env::temp_dir().join("leasehold-releases.lock");
    let file = File::create(&path).expect("a file in the temporary directory");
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
