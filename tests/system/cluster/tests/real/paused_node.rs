//! A node's process is paused for longer than its lease, as in a long VM pause. Meanwhile the other
//! nodes take over its units and grant them. When the node resumes, it must not grant the same
//! units again.

use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_cluster_tests::{
    CallPattern, Cluster, ClusterSettings, EngineGroup, assert_not_over_issued, sleep_for,
    wait_until,
};

const UNITS: u64 = 10;
const ENTITLED: [(&str, u64); 1] = [("asr.tier1", UNITS)];
const CALL: &[(&str, u64)] = &[("asr.tier1", 1)];

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_wakes_from_a_long_pause_grants_nothing_that_others_grant_now() {
    let settings = ClusterSettings::quick();
    let mut cluster = Cluster::start(settings, 3, &ENTITLED).await;
    let leader = cluster.leader(1).await;
    let paused = if leader == 3 { 2 } else { 3 };
    let awake: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != paused).collect();
    let mut engines = EngineGroup::new();
    let use_log = engines.use_log().clone();

    // These engines know only the paused node, and request units as soon as it continues.
    let pinned_config = cluster.engine_config(&[paused], "");
    let short_calls = CallPattern {
        features: CALL,
        concurrent_calls: 2,
        duration_range_ms: (300, 3_000),
        wait_ms: 0,
    };
    engines.add(10, &pinned_config, short_calls);
    wait_until("the node has granted five units", Duration::from_secs(10), async || {
        (use_log.summary().peak_in_use("asr.tier1") >= 5).then_some(())
    })
    .await;
    cluster.process(paused).pause();
    let awake_config = cluster.engine_config(&awake, "");
    engines.add(
        10,
        &awake_config,
        CallPattern { concurrent_calls: 2, wait_ms: 1_000, ..short_calls },
    );
    // By then, the lease of the paused node has ended, and its units are released.
    wait_until("the other nodes have granted all units", Duration::from_secs(25), async || {
        let running = use_log.calls_running(Clock::Steady.now());
        (u64::try_from(running).unwrap() == UNITS).then_some(())
    })
    .await;

    cluster.process(paused).resume();
    // The node runs for a whole lease, and must not grant units that others have granted.
    sleep_for(Duration::from_millis(settings.timings.end_lease_after_ms())).await;
    assert!(cluster.process(paused).is_running());
    engines.stop().await;
    cluster.wait_until_ready(paused).await;
    let client = engines.client(&pinned_config);
    let guard = client.checkout(CALL).await.expect("the node grants units again");
    guard.checkin().await.expect("an acknowledgement");
    // Calls at the paused node may be lost, because their engines know no other node.
    assert_not_over_issued(&use_log, &ENTITLED);
}
