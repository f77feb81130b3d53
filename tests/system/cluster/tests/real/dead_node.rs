//! Failover after a node dies for good. The other nodes immediately grant all units that were not
//! allocated to the dead node, and its running calls move to them. Its idle units stay frozen until
//! its lease and its checkouts must have expired. Then all units are in use again.

use std::time::{Duration, Instant};

use leasehold_clock::Clock;
use leasehold_cluster_tests::{
    CallPattern, Cluster, ClusterSettings, EngineGroup, assert_no_loss_or_over_issue,
    wait_for_running_calls, wait_until,
};

const UNITS: u64 = 100;
const ENTITLED: [(&str, u64); 1] = [("asr.tier1", UNITS)];
const CALL: &[(&str, u64)] = &[("asr.tier1", 1)];
/// The calls at the node that dies.
const CALLS_AT_DEAD_NODE: usize = 20;
/// The units that other nodes must grant at once. The dead node may hold the other 30: 20 for its
/// calls, and some for new ones.
const UNITS_GRANTED_AT_ONCE: usize = 70;

/// How long a new call adds to a node's headroom, the idle units that it keeps for more calls.
const HEADROOM_MS: u64 = 6_000;

#[tokio::test(flavor = "multi_thread")]
async fn the_units_of_a_dead_node_are_granted_again_and_its_calls_continue() {
    let settings = ClusterSettings::quick();
    let mut cluster = Cluster::start(settings, 3, &ENTITLED).await;
    let leader = cluster.leader(1).await;
    let dying = if leader == 3 { 2 } else { 3 };
    let survivors: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != dying).collect();
    let mut engines = EngineGroup::new();
    let use_log = engines.use_log().clone();

    let endpoints = [dying, survivors[0], survivors[1]];
    let dying_site_config = cluster.engine_config(&endpoints, &format!("site-{dying}"));
    let long_calls = CallPattern {
        features: CALL,
        concurrent_calls: 1,
        duration_range_ms: (600_000, 600_000),
        wait_ms: 0,
    };
    engines.add(CALLS_AT_DEAD_NODE, &dying_site_config, long_calls);
    wait_for_running_calls(&use_log, CALLS_AT_DEAD_NODE, Duration::from_secs(10)).await;
    // A node keeps units for as many new calls as have begun recently. No more calls begin here, so
    // the node soon returns these units.
    let settled_ms = Clock::Steady.now() + HEADROOM_MS;
    wait_until("the node has returned most idle units", Duration::from_secs(20), async || {
        let has_returned_units = cluster.units_allocated(survivors[0], dying).await
            <= UNITS - UNITS_GRANTED_AT_ONCE as u64;
        (Clock::Steady.now() > settled_ms && has_returned_units).then_some(())
    })
    .await;

    cluster.kill_9(dying);
    let killed_at = Instant::now();
    let survivor_config = cluster.engine_config(&survivors, "");
    // These calls need 80 units. The two other nodes must at once grant all units that they hold or
    // that are allocated to no node.
    let new_calls = CallPattern { concurrent_calls: 4, wait_ms: 1_000, ..long_calls };
    engines.add(20, &survivor_config, new_calls);
    wait_for_running_calls(
        &use_log,
        CALLS_AT_DEAD_NODE + UNITS_GRANTED_AT_ONCE,
        Duration::from_secs(3),
    )
    .await;
    let first_grants_after = killed_at.elapsed();

    let timings = settings.timings;
    let deadline = Duration::from_millis(timings.lease_ms + timings.checkout_ttl_ms + 2_000);
    let time_left = deadline.saturating_sub(killed_at.elapsed());
    wait_for_running_calls(&use_log, usize::try_from(UNITS).unwrap(), time_left).await;
    println!("70 units after {first_grants_after:?}, all after {:?}", killed_at.elapsed());
    engines.stop().await;
    assert_no_loss_or_over_issue(&use_log, &ENTITLED);
}
