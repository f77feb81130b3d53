//! Exactly-once counting of usage, even if nodes are killed, their disks fill up, or their files
//! are restored.
//!
//! Engines report recognitions to a node, which writes them to a journal on its disk. From there
//! they are aggregated into the cluster's replicated totals. "Counted" usage includes the journals,
//! and "aggregated" usage is only that in the totals.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use leasehold_client::{Client, Usage};
use leasehold_cluster_tests::{
    CliOutput, Cluster, ClusterSettings, EngineGroup, fetch_metric, run_cli, run_command,
    sleep_for, wait_until,
};
use leasehold_local_cluster::files::copy_directory;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::node_ids::next_node;

const FEATURE: &str = "asr.tier1";
const CALL: &[(&str, u64)] = &[(FEATURE, 1)];
/// The metric of the recognitions that a node has counted since its start.
const RECOGNITIONS_METRIC: &str =
    "leasehold_recognitions_total{feature=\"asr.tier1\",set_kind=\"production\"}";
const TIMEOUT: Duration = Duration::from_secs(30);
/// The time between two recognitions of a call.
const RECOGNITION_INTERVAL: Duration = Duration::from_millis(5);
/// The lengths of calls. Most usage is that of short calls.
const CALL_DURATIONS: [Duration; 2] = [Duration::from_millis(150), Duration::from_secs(4)];

// Columns of `usage totals --csv`.
const COUNTER_NAME_COLUMN: usize = 2;
const COUNTED_COLUMN: usize = 3;
const AGGREGATED_COLUMN: usize = 4;

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_killed_repeatedly_loses_no_reported_work_and_counts_none_twice() {
    count_through_kills(5).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes two minutes: make slow T=endurance"]
async fn a_node_that_is_killed_every_second_loses_no_reported_work_and_counts_none_twice() {
    count_through_kills(60).await;
}

/// Kills a node again and again while engines make calls, and compares the counts.
async fn count_through_kills(kills: u64) {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 3, &[(FEATURE, 60)]).await;
    let killed = next_node(cluster.leader(1).await);
    let workers = UsageWorkers::start(&cluster.engine_config(&[1, 2, 3], ""), 20);
    let http = cluster.layout(killed).ports.http;
    for _ in 0..kills {
        wait_until("usage is counted", TIMEOUT, async || {
            fetch_metric(http, RECOGNITIONS_METRIC).await.filter(|count| *count > 0)
        })
        .await;
        sleep_for(Duration::from_secs(1)).await;
        cluster.kill_9(killed);
        cluster.start_node(killed);
    }
    let performed = workers.finish().await;
    wait_until("all work is counted", TIMEOUT, async || {
        let counted = counted_recognitions(&mut cluster, 1).await;
        assert!(
            counted <= performed,
            "{counted} recognitions are counted, but there were {performed}"
        );
        (counted == performed).then_some(())
    })
    .await;
}

/// The journal is replaced by an older copy, whose usage the totals have already.
#[tokio::test(flavor = "multi_thread")]
async fn usage_in_a_restored_journal_that_the_totals_have_does_not_count_again() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 3, &[(FEATURE, 60)]).await;
    let node = next_node(cluster.leader(1).await);
    let other = next_node(node);
    let journal = cluster.layout(node).data_dir().join("usage");
    let copy = cluster.path("copied-usage");
    leave_seven_in_journal(&mut cluster, node).await;
    cluster.kill_9(node);
    copy_directory(&journal, &copy);
    cluster.start_node(node);
    report_recognitions(&mut cluster, node, 5).await;
    // A node that stops first sends all its usage to the totals.
    cluster.stop(node).await;
    assert_eq!(aggregated_recognitions(&mut cluster, other).await, 14 + 5);

    std::fs::remove_dir_all(&journal).unwrap();
    copy_directory(&copy, &journal);
    cluster.start_node(node);
    let events = wait_until("an event reports the repeated usage", TIMEOUT, async || {
        let events = run_cli(&mut cluster, other, "admin", &["events"]).await.stdout;
        events.contains("usage.dropped").then_some(events)
    })
    .await;
    assert!(events.contains("was set back or copied"), "{events}");
    report_recognitions(&mut cluster, node, 3).await;
    wait_until("new usage counts", TIMEOUT, async || {
        (counted_recognitions(&mut cluster, other).await == 22).then_some(())
    })
    .await;
}

/// `usage salvage` reads the journal from the data directory of a dead node into the totals.
#[tokio::test(flavor = "multi_thread")]
async fn salvaged_usage_of_a_dead_node_counts_once_however_often_it_is_salvaged() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 3, &[(FEATURE, 60)]).await;
    let dead = next_node(cluster.leader(1).await);
    let other = next_node(dead);
    let path = cluster.layout(dead).data_dir().display().to_string();
    leave_seven_in_journal(&mut cluster, dead).await;
    let in_use = run_cli(&mut cluster, other, "admin", &["usage", "salvage", &path]).await;
    assert!(in_use.stderr.contains("is in use by process"), "{in_use:?}");
    cluster.kill_9(dead);
    let too_early = run_cli(&mut cluster, other, "admin", &["usage", "salvage", &path]).await;
    assert!(too_early.stderr.contains("has a live lease"), "{too_early:?}");
    wait_until("the usage is salvaged after the end of the lease", TIMEOUT, async || {
        let output = run_cli(&mut cluster, other, "admin", &["usage", "salvage", &path]).await;
        (output.code == Some(0)).then_some(())
    })
    .await;
    for is_read_only in [false, true] {
        let _mounted =
            is_read_only.then(|| MountGuard::read_only(&cluster.layout(dead).data_dir()));
        let salvaged = run_cli(&mut cluster, other, "admin", &["usage", "salvage", &path]).await;
        assert!(salvaged.stdout.contains("is in the totals"), "{salvaged:?}");
        assert_eq!(aggregated_recognitions(&mut cluster, other).await, 14);
    }
    let mut other_cluster = Cluster::start(ClusterSettings::quick(), 1, &[(FEATURE, 60)]).await;
    leave_seven_in_journal(&mut other_cluster, 1).await;
    other_cluster.kill_9(1);
    let path = other_cluster.layout(1).data_dir().display().to_string();
    let refused = run_cli(&mut cluster, other, "admin", &["usage", "salvage", &path]).await;
    assert!(refused.stderr.contains("of another cluster"), "{refused:?}");
    let no_journal = run_cli(&mut cluster, other, "admin", &["usage", "salvage", "/proc"]).await;
    assert!(no_journal.code == Some(1) && no_journal.stderr.contains("/proc"), "{no_journal:?}");
    cluster.start_node(dead);
    report_recognitions(&mut cluster, dead, 1).await;
    wait_until("new usage of the node counts", TIMEOUT, async || {
        (counted_recognitions(&mut cluster, other).await == 15).then_some(())
    })
    .await;
}

/// Only the disk with the journal is full. The log is on another disk.
#[tokio::test(flavor = "multi_thread")]
async fn with_a_full_disk_a_node_keeps_usage_in_memory_and_still_grants_units() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 1, &[(FEATURE, 60)]).await;
    let journal = cluster.layout(1).data_dir().join("usage");
    cluster.stop(1).await;
    std::fs::create_dir_all(&journal).unwrap();
    let _mounted = MountGuard::small_tmpfs(&journal);
    run_command(&format!("dd if=/dev/zero of={}/filler bs=64k", journal.display())).unwrap_err();
    cluster.start_node(1);
    report_recognitions(&mut cluster, 1, 7).await;
    let http = cluster.layout(1).ports.http;
    let unsaved_gauge_is = async |expected: u64| {
        let unsaved = fetch_metric(http, "leasehold_usage_unsaved").await;
        (unsaved == Some(expected)).then_some(())
    };
    wait_until("a metric reports unsaved usage", TIMEOUT, async || unsaved_gauge_is(1).await).await;
    assert_eq!(counted_recognitions(&mut cluster, 1).await, 7);
    assert_eq!(
        aggregated_recognitions(&mut cluster, 1).await,
        0,
        "unsaved usage must not be in the totals"
    );

    std::fs::remove_file(journal.join("filler")).unwrap();
    wait_until("all usage is in the totals", TIMEOUT, async || {
        (aggregated_recognitions(&mut cluster, 1).await == 7).then_some(())
    })
    .await;
    wait_until("no usage is unsaved", TIMEOUT, async || unsaved_gauge_is(0).await).await;
    cluster.stop(1).await;
}

/// RocksDB reserves room for its log in advance.
#[tokio::test(flavor = "multi_thread")]
async fn with_a_full_disk_a_node_serves_while_its_log_has_room() {
    let mut cluster = Cluster::prepare(ClusterSettings::quick());
    let data = cluster.layout(1).data_dir();
    std::fs::create_dir_all(&data).unwrap();
    let mount = format!("mount -t tmpfs -o size=200m,mode=700 leasehold-data {}", data.display());
    run_command(&mount).unwrap();
    let _mounted = MountGuard(data.clone());
    cluster.form(1, &[(FEATURE, 60)]).await;
    run_command(&format!("dd if=/dev/zero of={}/filler bs=64k", data.display())).unwrap_err();
    // The tail is saved each second, and heartbeats make three entries in that time.
    let applied = cluster.status(1).await.applied_index;
    wait_until("the node goes on, and names its disk", TIMEOUT, async || {
        let status = cluster.status(1).await;
        let is_named = status.warnings.concat().contains("data disk is full");
        (is_named && status.applied_index > applied + 10).then_some(())
    })
    .await;
    cluster.draw_units(1, FEATURE, 5).await;
}

/// A mounted file system. Dropping this unmounts it.
struct MountGuard(PathBuf);

impl MountGuard {
    /// Makes an existing directory read-only.
    fn read_only(path: &Path) -> Self {
        let path = path.display();
        run_command(&format!("mount --bind {path} {path}")).unwrap();
        let mounted = Self(PathBuf::from(path.to_string()));
        run_command(&format!("mount -o remount,bind,ro {path}")).unwrap();
        mounted
    }

    /// Mounts an empty disk of 1 MiB.
    fn small_tmpfs(path: &Path) -> Self {
        run_command(&format!("mount -t tmpfs -o size=1m leasehold-usage {}", path.display()))
            .unwrap();
        Self(path.to_owned())
    }
}

impl Drop for MountGuard {
    fn drop(&mut self) {
        let _ = run_command(&format!("umount --lazy {}", self.0.display()));
    }
}

/// Makes one call at a node, and reports `recognitions` for it.
pub(crate) async fn report_recognitions(cluster: &mut Cluster, node: u64, recognitions: u64) {
    let client = EngineGroup::new().client(&cluster.engine_config(&[node], ""));
    let guard =
        wait_until("a call is licensed", TIMEOUT, async || client.checkout(CALL).await.ok()).await;
    guard.usage(FEATURE, Usage { recognitions, ..Usage::default() });
    guard.checkin().await.expect("an acknowledgement");
    // A node whose disk is full does not acknowledge the report.
    let _ = tokio::time::timeout(Duration::from_secs(3), client.flush()).await;
}

/// Makes fourteen recognitions, of which seven stay in the node's journal. The first seven get into
/// the totals at once, and the next ones after ten seconds.
pub(crate) async fn leave_seven_in_journal(cluster: &mut Cluster, node: u64) {
    for expected_total in [7, 14] {
        report_recognitions(cluster, node, 7).await;
        wait_until("the node has counted the recognitions", TIMEOUT, async || {
            (counted_recognitions(cluster, node).await == expected_total).then_some(())
        })
        .await;
    }
}

/// All counted recognitions, in the totals and in the nodes' journals. Waits until the node can
/// reach all journals.
async fn counted_recognitions(cluster: &mut Cluster, node: u64) -> u64 {
    sum_column(cluster, node, COUNTED_COLUMN, |output| output.stderr.is_empty()).await
}

/// The recognitions in the totals.
pub(crate) async fn aggregated_recognitions(cluster: &mut Cluster, node: u64) -> u64 {
    sum_column(cluster, node, AGGREGATED_COLUMN, |_| true).await
}

/// Waits until the totals have exactly `performed` recognitions. They must never have more.
pub(crate) async fn wait_until_billed_once(cluster: &mut Cluster, performed: u64) {
    wait_until("the totals have exactly the work of the engines", 2 * TIMEOUT, async || {
        let aggregated = aggregated_recognitions(cluster, 1).await;
        assert!(
            aggregated <= performed,
            "{aggregated} recognitions are counted, but there were {performed}"
        );
        (aggregated == performed).then_some(())
    })
    .await;
}

/// The sum of a column in the rows for recognitions of `usage totals --csv`.
async fn sum_column(
    cluster: &mut Cluster,
    node: u64,
    column: usize,
    is_complete: impl Fn(&CliOutput) -> bool,
) -> u64 {
    let output = wait_until("`usage totals` prints complete totals", TIMEOUT, async || {
        let output = run_cli(cluster, node, "admin", &["usage", "totals", "--csv"]).await;
        (output.code == Some(0) && is_complete(&output)).then_some(output.stdout)
    })
    .await;
    let rows = output.lines().map(|line| line.split(',').collect::<Vec<_>>());
    let recognitions = rows.filter(|row| row[COUNTER_NAME_COLUMN] == "recognitions");
    recognitions.map(|row| row[column].parse::<u64>().expect("a number")).sum()
}

/// Engines that make calls, and count their recognitions.
struct UsageWorkers {
    recognitions: Arc<AtomicU64>,
    stop: watch::Sender<bool>,
    tasks: JoinSet<()>,
}

impl UsageWorkers {
    fn start(config: &leasehold_client::ClientConfig, count: usize) -> Self {
        let recognitions = Arc::new(AtomicU64::new(0));
        let stop = watch::Sender::new(false);
        let mut tasks = JoinSet::new();
        for worker in 0..count {
            let client = Client::connect(config).expect("a good configuration");
            let call_duration = CALL_DURATIONS[worker % CALL_DURATIONS.len()];
            tasks.spawn(run_worker(
                client,
                call_duration,
                Arc::clone(&recognitions),
                stop.subscribe(),
            ));
        }
        Self { recognitions, stop, tasks }
    }

    /// Stops the engines, and returns the number of recognitions.
    async fn finish(mut self) -> u64 {
        self.stop.send_replace(true);
        while let Some(result) = self.tasks.join_next().await {
            result.expect("an engine does not panic");
        }
        self.recognitions.load(Ordering::SeqCst)
    }
}

async fn run_worker(
    client: Client,
    call_duration: Duration,
    total_recognitions: Arc<AtomicU64>,
    stop: watch::Receiver<bool>,
) {
    while !*stop.borrow() {
        let Ok(guard) = client.checkout(CALL).await else { continue };
        let started_at = Instant::now();
        while started_at.elapsed() < call_duration && !*stop.borrow() {
            tokio::time::sleep(RECOGNITION_INTERVAL).await;
            guard.usage(FEATURE, Usage { recognitions: 1, ..Usage::default() });
            total_recognitions.fetch_add(1, Ordering::SeqCst);
        }
        // The result does not matter here, because the test looks at the totals.
        let _ = guard.checkin().await;
    }
    client.flush().await;
}
