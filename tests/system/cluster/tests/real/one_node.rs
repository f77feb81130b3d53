//! Crash recovery of a cluster with one node. The node is killed while engines use it, and restarts
//! before their checkouts expire. Every running call must keep its license, and new calls must
//! begin soon after the restart.

use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_cluster_tests::{
    CallPattern, Cluster, ClusterSettings, EngineGroup, assert_no_loss_or_over_issue, sleep_for,
    wait_for_running_calls, wait_until,
};

const CALLS: usize = 100;
/// Far more units than the killed process held for its calls and for new ones. New calls begin with
/// the rest, before the units of the killed process are released.
const ENTITLED: [(&str, u64); 2] = [("asr.tier1", 500), ("tts.chris", 500)];
const CALL: &[(&str, u64)] = &[("asr.tier1", 1), ("tts.chris", 1)];
/// How long an operator or a service manager takes to start the node again.
const DOWNTIME: Duration = Duration::from_secs(3);

#[tokio::test(flavor = "multi_thread")]
async fn engines_keep_every_running_call_through_kill_9_and_a_restart_of_their_node() {
    let mut settings = ClusterSettings::quick();
    // A checkout has at least two thirds of this left. That must cover the downtime and the start,
    // which takes 3 s on a busy machine.
    settings.timings.checkout_ttl_ms = 12_000;
    let mut cluster = Cluster::start(settings, 1, &ENTITLED).await;
    let config = cluster.engine_config(&[1], "");
    let mut engines = EngineGroup::new();
    let long_calls = CallPattern {
        features: CALL,
        concurrent_calls: 4,
        duration_range_ms: (600_000, 600_000),
        wait_ms: 0,
    };
    engines.add(CALLS / long_calls.concurrent_calls, &config, long_calls);
    let short_calls =
        CallPattern { concurrent_calls: 2, duration_range_ms: (100, 1_500), ..long_calls };
    engines.add(5, &config, short_calls);
    let use_log = engines.use_log().clone();
    wait_for_running_calls(&use_log, CALLS, Duration::from_secs(10)).await;

    cluster.kill_9(1);
    sleep_for(DOWNTIME).await;
    cluster.start_node(1);
    let restarted_ms = Clock::Steady.now();

    wait_until("new calls begin after the restart", Duration::from_secs(10), async || {
        (use_log.summary().count_started_between(restarted_ms, u64::MAX) > 0).then_some(())
    })
    .await;
    // After this wait, all checkouts that the killed process granted have expired. So the calls
    // that still run were renewed by the new process.
    let timings = settings.timings;
    sleep_for(Duration::from_millis(timings.end_lease_after_ms() + timings.unfreeze_after_ms()))
        .await;
    assert!(use_log.calls_running(Clock::Steady.now()) >= CALLS);
    engines.stop().await;
    assert_no_loss_or_over_issue(&use_log, &ENTITLED);
}
