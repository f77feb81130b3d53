//! Any client in the internet may connect to a License Node. Clusters must reach it all the same.

use std::time::{Duration, Instant};

use leasehold_cluster_tests::{
    Cluster, ClusterSettings, http_get, parse_metric, run_admin, start_enrolled,
};
use leasehold_local_cluster::ports::free_address;

use crate::fixture::{AttackProcess, SERIAL_LOCK, memory_mib};

const ATTACK_DURATION: Duration = Duration::from_secs(10);
/// The License Node's limit of connections. Each of three addresses tries to have so many.
const MAX_CONNECTIONS: u64 = 1_024;
/// How long `cloud sync` may take. On an idle machine, it takes about a tenth of a second.
const MAX_SYNC_TIME: Duration = Duration::from_secs(2);
const MAX_MEMORY_GROWTH_MIB: u64 = 150;

#[tokio::test(flavor = "multi_thread")]
async fn clusters_reach_a_license_node_that_other_clients_keep_busy() {
    let _isolated = SERIAL_LOCK.lock().await;
    let metrics = free_address().unwrap();
    let arguments = ["--metrics", &metrics.to_string()];
    let (mut cluster, license_node) = start_enrolled(ClusterSettings::quick(), 1, &arguments).await;
    // Of all requests, a valid report costs the License Node the most work.
    let stolen = cluster.path("stolen");
    run_admin(&mut cluster, 1, &["cloud", "export", &stolen.display().to_string()]).await;
    let control = time_sync(&mut cluster).await;

    let process = license_node.process().unwrap().id();
    let before = memory_mib(process);
    let (node, report) = (license_node.address().to_string(), stolen.display().to_string());
    let connections = format!("--connections={}", 3 * MAX_CONNECTIONS);
    let mut stalls = AttackProcess::spawn(&["stall", "--node", &node, &connections]);
    // From another address, because the License Node stops answering an address that asks too much.
    let from = ["--from", "127.0.0.5"];
    let mut repeats = AttackProcess::spawn(
        &[&["send-again", "--node", &node, "--report", &report], &from[..]].concat(),
    );
    let began = Instant::now();
    let (mut slowest, mut memory) = (Duration::ZERO, before);
    while began.elapsed() < ATTACK_DURATION {
        slowest = slowest.max(time_sync(&mut cluster).await);
        memory = memory.max(memory_mib(process));
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    let outcome = |page: &str, outcome| {
        let series = format!(r#"license_node_exchanges_total{{outcome="{outcome}"}}"#);
        parse_metric::<u64>(page, &series).unwrap_or(0)
    };
    let (_, page) = http_get(metrics, "/metrics").await.unwrap();
    let open = parse_metric::<u64>(&page, r#"leasehold_connections_open{listener="exchange"}"#);
    println!(
        "attack: a License Node: {} s, {open:?} connections, {} reports sent again, {} limited, {} overloaded, an exchange takes \
         {slowest:?} at most (before {control:?}), {} MiB",
        ATTACK_DURATION.as_secs(),
        outcome(&page, "repeated"),
        outcome(&page, "limited"),
        outcome(&page, "overloaded"),
        memory - before
    );
    assert!(stalls.is_running() && repeats.is_running(), "leasehold-attack has ended by itself");
    assert!(outcome(&page, "repeated") > 0 && outcome(&page, "limited") > 0, "{page}");
    assert!(open.unwrap() > MAX_CONNECTIONS / 2, "only {open:?} connections were open");
    assert!(
        slowest < MAX_SYNC_TIME,
        "an exchange took {slowest:?}, and {control:?} before the load"
    );
    assert!(memory - before < MAX_MEMORY_GROWTH_MIB, "the memory grew by {} MiB", memory - before);
}

/// How long a cluster takes to send a report and to apply the reply.
async fn time_sync(cluster: &mut Cluster) -> Duration {
    let began = Instant::now();
    run_admin(cluster, 1, &["cloud", "sync"]).await;
    began.elapsed()
}
