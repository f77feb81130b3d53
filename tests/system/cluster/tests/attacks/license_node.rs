//! An overload test of the License Node, the vendor's server that takes the reports of clusters.
//! Any client on the internet may connect to it, and clusters must be served all the same.
//!
//! The test starts a local License Node, and two `leasehold-attack` processes: one stalls
//! connections, and one replays a report. Meanwhile it times `leasehold cloud sync`, and samples
//! the server's memory.

use std::time::{Duration, Instant};

use leasehold_cluster_tests::{
    Cluster, ClusterSettings, http_get, memory_mib, parse_metric, run_admin, start_enrolled,
};
use leasehold_local_cluster::ports::free_address;

use crate::fixture::{AttackProcess, SERIAL_LOCK};

const ATTACK_DURATION: Duration = Duration::from_secs(10);
/// The License Node's limit of connections. Each of three addresses tries to have so many.
const MAX_CONNECTIONS: u64 = 1_024;
/// How long `cloud sync` may take. On an idle machine, it takes about a tenth of a second.
const MAX_SYNC_TIME: Duration = Duration::from_secs(2);
const MAX_MEMORY_GROWTH_MIB: u64 = 150;

#[tokio::test(flavor = "multi_thread")]
async fn clusters_can_sync_with_an_overloaded_license_node() {
    let _serial_guard = SERIAL_LOCK.lock().await;
    let metrics = free_address().unwrap();
    let arguments = ["--metrics", &metrics.to_string()];
    let (mut cluster, license_node) = start_enrolled(ClusterSettings::quick(), 1, &arguments).await;
    // Of all requests, a valid report costs the License Node the most work.
    let report_path = cluster.path("stolen");
    run_admin(&mut cluster, 1, &["cloud", "export", &report_path.display().to_string()]).await;
    let baseline = time_sync(&mut cluster).await;

    let pid = license_node.process().unwrap().id();
    let memory_before = memory_mib(pid);
    let node = license_node.address().to_string();
    let report = report_path.display().to_string();
    let connections = format!("--connections={}", 3 * MAX_CONNECTIONS);
    let mut stalling_client = AttackProcess::spawn(&["stall", "--node", &node, &connections]);
    // The replays come from another address, because the License Node rate-limits each address.
    let from = ["--from", "127.0.0.5"];
    let mut replaying_client = AttackProcess::spawn(
        &[&["send-again", "--node", &node, "--report", &report], &from[..]].concat(),
    );
    let started_at = Instant::now();
    let mut slowest_sync = Duration::ZERO;
    let mut peak_memory = memory_before;
    while started_at.elapsed() < ATTACK_DURATION {
        slowest_sync = slowest_sync.max(time_sync(&mut cluster).await);
        peak_memory = peak_memory.max(memory_mib(pid));
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    let exchanges = |page: &str, outcome| {
        let series = format!(r#"license_node_exchanges_total{{outcome="{outcome}"}}"#);
        parse_metric::<u64>(page, &series).unwrap_or(0)
    };
    let (_, page) = http_get(metrics, "/metrics").await.unwrap();
    let open_connections =
        parse_metric::<u64>(&page, r#"leasehold_connections_open{listener="exchange"}"#);
    println!(
        "attack: a License Node: {} s, {open_connections:?} connections, {} reports sent again, {} limited, {} overloaded, an exchange takes \
         {slowest_sync:?} at most (before {baseline:?}), {} MiB",
        ATTACK_DURATION.as_secs(),
        exchanges(&page, "repeated"),
        exchanges(&page, "limited"),
        exchanges(&page, "overloaded"),
        peak_memory - memory_before
    );
    // The first three assertions check that the load was really there.
    assert!(
        stalling_client.is_running() && replaying_client.is_running(),
        "leasehold-attack has ended by itself"
    );
    assert!(exchanges(&page, "repeated") > 0 && exchanges(&page, "limited") > 0, "{page}");
    assert!(
        open_connections.unwrap() > MAX_CONNECTIONS / 2,
        "only {open_connections:?} connections were open"
    );
    assert!(
        slowest_sync < MAX_SYNC_TIME,
        "an exchange took {slowest_sync:?}, and {baseline:?} before the load"
    );
    assert!(
        peak_memory - memory_before < MAX_MEMORY_GROWTH_MIB,
        "the memory grew by {} MiB",
        peak_memory - memory_before
    );
}

/// How long a cluster takes to send a report and to apply the reply.
async fn time_sync(cluster: &mut Cluster) -> Duration {
    let started_at = Instant::now();
    run_admin(cluster, 1, &["cloud", "sync"]).await;
    started_at.elapsed()
}
