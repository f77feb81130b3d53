//! Engines that verify their vendor lose no call while keys change and the leader fails.
//!
//! A node proves itself only on a new connection. So the test resets all connections of the engines
//! after each step, and also tries each node with a new engine.

use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_cluster_tests::{
    CallPattern, Cluster, ClusterSettings, EngineGroup, NetworkMode, SOLD_UNITS,
    assert_no_loss_or_over_issue, assert_none_lost, enroll, run_admin, sleep_checkout_ttl,
    start_enrolled, vendor_keys, wait_for_running_calls, wait_for_started_calls,
};

use crate::vendor_proof::{assert_passes, install_certificate};

/// The party of the engines in the mesh.
const ENGINES: u64 = 100;
const NODES: [u64; 3] = [1, 2, 3];
const LONG_CALLS: CallPattern = CallPattern {
    features: &[(SOLD_UNITS.0, 1)],
    concurrent_calls: 5,
    duration_range_ms: (3_600_000, 3_600_000),
    wait_ms: 1_000,
};
const SHORT_CALLS: CallPattern =
    CallPattern { concurrent_calls: 3, duration_range_ms: (100, 500), ..LONG_CALLS };
const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn engines_that_reconnect_lose_no_call_through_new_keys_and_a_dead_leader() {
    let settings = ClusterSettings { network_mode: NetworkMode::Mesh, ..ClusterSettings::quick() };
    let (mut cluster, vendor) = start_enrolled(settings, 3, &[]).await;
    let mut engines = EngineGroup::trusting(vendor_keys());
    for node in NODES {
        let config =
            cluster.engine_config_for_party(ENGINES, &NODES, &format!("site-{node}")).await;
        engines.add(1, &config, LONG_CALLS);
        engines.add(1, &config, SHORT_CALLS);
    }
    wait_for_running_calls(engines.use_log(), 20, TIMEOUT).await;

    // The first report announces the new key, and the second one is signed with it.
    for command in ["rekey", "sync", "sync"] {
        run_admin(&mut cluster, 1, &["cloud", command]).await;
    }
    reconnect(&mut cluster, &engines).await;

    enroll(&mut cluster, &vendor).await;
    reconnect(&mut cluster, &engines).await;

    // The certificate's signer is not in the new key set.
    let root = vendor.directory().join("root.pem").display().to_string();
    vendor.run(&["rotate-keys", "--signing", "--root", &root]).unwrap();
    let serial = cluster.status(1).await.entitlement_serial;
    vendor.order_units("second", "all:asr.tier1=+1").unwrap();
    run_admin(&mut cluster, 1, &["cloud", "sync"]).await;
    assert!(cluster.status(1).await.entitlement_serial > serial, "the new signer is not in use");
    reconnect(&mut cluster, &engines).await;

    install_certificate(&mut cluster, &vendor).await;
    reconnect(&mut cluster, &engines).await;
    assert_eq!(engines.errors(), []);

    let leader = cluster.leader(1).await;
    cluster.kill_9(leader);
    reconnect(&mut cluster, &engines).await;
    sleep_checkout_ttl(&settings).await;
    let use_log = engines.use_log().clone();
    assert!(
        use_log.calls_running(Clock::Steady.now()) >= NODES.len() * LONG_CALLS.concurrent_calls
    );
    engines.stop().await;
    println!("{} calls, {} lost", use_log.calls_started(), use_log.calls_lost());
    assert_no_loss_or_over_issue(&use_log, &[SOLD_UNITS]);
}

async fn reconnect(cluster: &mut Cluster, engines: &EngineGroup) {
    NODES.iter().for_each(|node| cluster.mesh().route(ENGINES, *node).reset());
    let use_log = engines.use_log();
    wait_for_started_calls(use_log, use_log.calls_started() + 20, TIMEOUT).await;
    for node in cluster.started_nodes() {
        let config = cluster.engine_config(&[node], "");
        assert_passes(cluster, &config).await;
    }
    assert_none_lost(use_log);
}
