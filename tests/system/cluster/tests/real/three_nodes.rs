//! Basic fault tolerance of three nodes at three sites, under load. Any node may be killed, and all
//! may restart. No call may be lost, and no unit granted twice.
//!
//! A draw is a node's request to the leader for more units. It needs a commit, so the time of the
//! first draw after a leader's death measures how long the failover takes.

use std::time::{Duration, Instant};

use leasehold_cluster_tests::{
    CallPattern, Cluster, ClusterSettings, EngineGroup, assert_no_loss_or_over_issue,
    sleep_checkout_ttl, wait_for_started_calls, wait_until,
};

const NODES: [u64; 3] = [1, 2, 3];
const ENTITLED: [(&str, u64); 3] = [("asr.tier1", 300), ("tts.chris", 300), ("cpa", 1_000_000)];
const CALL: &[(&str, u64)] = &[("asr.tier1", 1), ("tts.chris", 1)];
/// More units than a node ever holds for running and new calls, so that it must draw them from the
/// leader.
const DRAWN_UNITS: u64 = 500;
/// How long the first draw after the death of a leader may take, as promised.
const MAX_DRAW_TIME: Duration = Duration::from_secs(6);
/// How long that draw may take in nine of ten cases, as promised.
const MAX_P90_DRAW_TIME: Duration = Duration::from_secs(3);
const LEADER_KILLS: usize = 20;
/// How long a node may take to return idle units. It keeps them for some seconds, for new calls.
const RETURN_TIMEOUT: Duration = Duration::from_secs(20);

#[tokio::test(flavor = "multi_thread")]
async fn no_call_is_lost_when_a_follower_and_then_each_leader_is_killed() {
    let settings = ClusterSettings::standard();
    let mut cluster = Cluster::start(settings, 3, &ENTITLED).await;
    let mut engines = start_load(&mut cluster);
    wait_until_busy(&engines).await;

    let leader = cluster.leader(1).await;
    let follower = node_other_than(leader);
    cluster.kill_9(follower);
    cluster.draw_units(leader, "cpa", DRAWN_UNITS).await;
    cluster.start_node(follower);
    cluster.wait_until_ready(follower).await;

    for _ in NODES {
        let draw_time = kill_the_leader(&mut cluster).await;
        assert!(draw_time <= MAX_DRAW_TIME, "the first draw took {draw_time:?}");
    }
    sleep_checkout_ttl(&settings).await;
    engines.stop().await;
    assert_no_loss_or_over_issue(engines.use_log(), &ENTITLED);
}

/// Uses the default timings.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes three minutes: make slow T=endurance"]
async fn draws_resume_soon_after_each_of_twenty_deaths_of_a_leader() {
    let settings = ClusterSettings::standard();
    let mut cluster = Cluster::start(settings, 3, &ENTITLED).await;
    let mut engines = start_load(&mut cluster);
    wait_until_busy(&engines).await;
    let mut draw_times = Vec::new();
    for _ in 0..LEADER_KILLS {
        draw_times.push(kill_the_leader(&mut cluster).await);
    }
    draw_times.sort_unstable();
    println!("first draws after the leader's death: {draw_times:.2?}");
    assert!(draw_times[LEADER_KILLS * 9 / 10 - 1] <= MAX_P90_DRAW_TIME, "{draw_times:?}");
    assert!(draw_times[LEADER_KILLS - 1] <= MAX_DRAW_TIME, "{draw_times:?}");
    sleep_checkout_ttl(&settings).await;
    engines.stop().await;
    assert_no_loss_or_over_issue(engines.use_log(), &ENTITLED);
}

/// Kills the leader, and returns how long another node needed to draw units. Then starts the killed
/// node again.
async fn kill_the_leader(cluster: &mut Cluster) -> Duration {
    let leader = cluster.leader(1).await;
    let survivor = node_other_than(leader);
    wait_until(
        "the survivor has returned the units of its last draw",
        RETURN_TIMEOUT,
        async || (cluster.units_allocated(leader, survivor).await < DRAWN_UNITS).then_some(()),
    )
    .await;
    cluster.kill_9(leader);
    let killed_at = Instant::now();
    cluster.draw_units(survivor, "cpa", DRAWN_UNITS).await;
    let draw_time = killed_at.elapsed();
    println!("the first draw after the leader's death took {draw_time:?}");
    cluster.start_node(leader);
    cluster.wait_until_ready(leader).await;
    draw_time
}

#[tokio::test(flavor = "multi_thread")]
async fn no_call_is_lost_in_a_rolling_restart_of_all_nodes() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 3, &ENTITLED).await;
    let mut engines = start_load(&mut cluster);
    wait_until_busy(&engines).await;
    for id in NODES {
        cluster.stop(id).await;
        cluster.start_node(id);
        cluster.wait_until_ready(id).await;
    }
    sleep_checkout_ttl(&ClusterSettings::quick()).await;
    engines.stop().await;
    assert_no_loss_or_over_issue(engines.use_log(), &ENTITLED);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_call_is_lost_when_all_nodes_are_killed_at_once_and_come_back() {
    // Within a checkout's lifetime, three nodes must start and 45 engines connect to them again. A
    // busy machine needs longer for that than the usual 8 s.
    let mut settings = ClusterSettings::quick();
    settings.timings.checkout_ttl_ms = 16_000;
    let mut cluster = Cluster::start(settings, 3, &ENTITLED).await;
    let mut engines = start_load(&mut cluster);
    wait_until_busy(&engines).await;
    for id in NODES {
        cluster.kill_9(id);
    }
    for id in NODES {
        cluster.start_node(id);
    }
    for id in NODES {
        cluster.wait_until_ready(id).await;
        cluster.draw_units(id, "cpa", DRAWN_UNITS).await;
    }
    sleep_checkout_ttl(&settings).await;
    engines.stop().await;
    assert_no_loss_or_over_issue(engines.use_log(), &ENTITLED);
}

/// 60 calls that run for the whole test and 30 engines with short ones, a third at each site.
fn start_load(cluster: &mut Cluster) -> EngineGroup {
    let mut engines = EngineGroup::new();
    for id in NODES {
        let config = cluster.engine_config(&NODES, &format!("site-{id}"));
        let long_calls = CallPattern {
            features: CALL,
            concurrent_calls: 4,
            duration_range_ms: (600_000, 600_000),
            wait_ms: 0,
        };
        engines.add(5, &config, long_calls);
        let short_calls =
            CallPattern { concurrent_calls: 1, duration_range_ms: (200, 2_000), ..long_calls };
        engines.add(10, &config, short_calls);
    }
    engines
}

async fn wait_until_busy(engines: &EngineGroup) {
    wait_for_started_calls(engines.use_log(), 100, Duration::from_secs(10)).await;
}

fn node_other_than(node: u64) -> u64 {
    NODES.into_iter().find(|id| *id != node).expect("three nodes")
}
