//! A node dies for good. Other nodes immediately grant all units that the dead node did not hold.
//! Its calls continue there. Later, all units are in use again.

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

/// How long a new call adds to a grantor's headroom.
const HEADROOM_MS: u64 = 6_000;

#[tokio::test(flavor = "multi_thread")]
async fn the_units_of_a_dead_node_are_lent_again_and_its_calls_live_on() {
    let shape = ClusterSettings::quick();
    let mut cluster = Cluster::start(shape, 3, &ENTITLED).await;
    let leader = cluster.leader(1).await;
    let dying = if leader == 3 { 2 } else { 3 };
    let alive: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != dying).collect();
    let mut engines = EngineGroup::new();
    let record = engines.use_log().clone();

    let all = [dying, alive[0], alive[1]];
    let at_dying = cluster.engine_config(&all, &format!("site-{dying}"));
    let forever = CallPattern {
        features: CALL,
        concurrent_calls: 1,
        duration_range_ms: (600_000, 600_000),
        wait_ms: 0,
    };
    engines.add(CALLS_AT_DEAD_NODE, &at_dying, forever);
    wait_for_running_calls(&record, CALLS_AT_DEAD_NODE, Duration::from_secs(10)).await;
    // A grantor keeps units for as many new calls as have begun lately. No more calls begin here.
    let settled_ms = Clock::Steady.now() + HEADROOM_MS;
    wait_until("the node has returned most idle units", Duration::from_secs(20), async || {
        let is_little =
            cluster.units_allocated(alive[0], dying).await <= UNITS - UNITS_GRANTED_AT_ONCE as u64;
        (Clock::Steady.now() > settled_ms && is_little).then_some(())
    })
    .await;

    cluster.kill_9(dying);
    let killed = Instant::now();
    let elsewhere = cluster.engine_config(&alive, "");
    // These calls want 80 units. The two other nodes must at once grant all units that they or the
    // reserve have.
    let wanted = CallPattern { concurrent_calls: 4, wait_ms: 1_000, ..forever };
    engines.add(20, &elsewhere, wanted);
    wait_for_running_calls(
        &record,
        CALLS_AT_DEAD_NODE + UNITS_GRANTED_AT_ONCE,
        Duration::from_secs(3),
    )
    .await;
    let at_once = killed.elapsed();

    let timings = shape.timings;
    let deadline = Duration::from_millis(timings.lease_ms + timings.checkout_ttl_ms + 2_000);
    let left = deadline.saturating_sub(killed.elapsed());
    wait_for_running_calls(&record, usize::try_from(UNITS).unwrap(), left).await;
    println!("70 units after {at_once:?}, all after {:?}", killed.elapsed());
    engines.stop().await;
    assert_no_loss_or_over_issue(&record, &ENTITLED);
}
