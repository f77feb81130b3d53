//! Contention: many engines compete for a few units. No unit may be granted twice, and none may
//! stay idle for long while engines need it. With several nodes, idle units must move to the node
//! that needs them, but not so often that they thrash.
//!
//! The engines record when they use each unit, and the tests check that log.

use std::sync::Arc;
use std::time::Duration;

use leasehold_client::{CheckoutOptions, Client, Reason};
use leasehold_clock::Clock;
use leasehold_cluster_tests::{
    CallPattern, Cluster, ClusterSettings, EngineGroup, assert_no_loss_or_over_issue, sleep_for,
    wait_for_running_calls, wait_until,
};
use leasehold_local_cluster::use_log::UseLog;
use leasehold_local_cluster::use_summary::UseInterval;
use tokio::sync::watch;
use tokio::task::JoinSet;

const UNITS: u64 = 10;
const ENTITLED: [(&str, u64); 1] = [("asr.tier4", UNITS)];
const CALL: &[(&str, u64)] = &[("asr.tier4", 1)];
/// The time between two uses of a unit: long enough for the unit to move to another node.
const IDLE_TIME: Duration = Duration::from_millis(10);
/// How long the engines compete: long enough for hundreds of calls.
const CONTENTION_MS: u64 = 8_000;
/// How long engines may wait for a unit that another node holds. That node serves its own engines
/// first, so the others may wait for 15 s. A busy machine needs more time.
const GRANT_TIMEOUT: Duration = Duration::from_mins(1);

#[tokio::test(flavor = "multi_thread")]
async fn ten_units_for_fifty_engines_are_never_over_issued_and_never_idle_for_a_second() {
    let mut cluster = Cluster::start(ClusterSettings::standard(), 1, &ENTITLED).await;
    contend(&mut cluster, &[1], 1_000).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_units_for_fifty_engines_at_three_nodes_are_never_idle_for_two_seconds() {
    let mut cluster = Cluster::start(ClusterSettings::standard(), 3, &ENTITLED).await;
    contend(&mut cluster, &[1, 2, 3], 2_000).await;
}

/// Units move by themselves to the site where calls begin. No operator has to place them there.
#[tokio::test(flavor = "multi_thread")]
async fn units_follow_the_calls_to_another_site_within_two_seconds() {
    let mut cluster = Cluster::start(ClusterSettings::standard(), 3, &ENTITLED).await;
    let units = usize::try_from(UNITS).expect("a few");
    let call_pattern = CallPattern {
        features: CALL,
        concurrent_calls: 1,
        duration_range_ms: (3_600_000, 3_600_000),
        wait_ms: 0,
    };
    for node in [1, 2, 3, 1] {
        let mut engines = EngineGroup::new();
        let started_ms = Clock::Steady.now();
        engines.add(units, &cluster.engine_config(&[node], &format!("site-{node}")), call_pattern);
        wait_for_running_calls(engines.use_log(), units, GRANT_TIMEOUT).await;
        let elapsed_ms = Clock::Steady.now() - started_ms;
        println!("node {node} had all {units} units in use after {elapsed_ms} ms");
        assert!(elapsed_ms <= 2_000, "node {node}: {elapsed_ms} ms");
        engines.stop().await;
        assert_no_loss_or_over_issue(engines.use_log(), &ENTITLED);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_node_passes_the_last_unit_on_more_than_four_times_a_second() {
    let mut cluster = Cluster::start(ClusterSettings::standard(), 3, &[("asr.tier4", 1)]).await;
    let started_ms = Clock::Steady.now();
    let stop = watch::Sender::new(false);
    // Each engine knows only one node, so its calls show where the unit is.
    let mut use_logs = Vec::new();
    let mut engine_tasks = JoinSet::new();
    for node in [1, 2, 3] {
        let engines = EngineGroup::new();
        let client = engines.client(&cluster.engine_config(&[node], ""));
        engine_tasks.spawn(make_short_calls(client, stop.subscribe()));
        use_logs.push(engines.use_log().clone());
    }
    sleep_for(Duration::from_millis(CONTENTION_MS)).await;
    wait_until("the unit has moved to another node", GRANT_TIMEOUT, async || {
        (transfers_by_node(&uses_by_start(&use_logs)).iter().sum::<u64>() > 0).then_some(())
    })
    .await;
    stop.send_replace(true);
    while let Some(result) = engine_tasks.join_next().await {
        result.expect("an engine does not panic");
    }

    let seconds = (Clock::Steady.now() - started_ms) / 1_000;
    let uses = uses_by_start(&use_logs);
    assert!(uses.len() > 50, "only {} calls", uses.len());
    for pair in uses.windows(2) {
        let [(_, earlier), (_, later)] = pair else { continue };
        assert!(earlier.until_ms <= later.from_ms, "in use twice: {earlier:?}, {later:?}");
    }
    let transfers = transfers_by_node(&uses);
    println!("{} calls; passed on by each node {transfers:?} times in {seconds} s", uses.len());
    for (node, transfers) in transfers.into_iter().enumerate() {
        assert!(transfers <= 4 * seconds + 1, "node {}: {transfers} times", node + 1);
    }
}

/// Makes short calls. Between them the unit is idle, so that it can move to another node.
async fn make_short_calls(client: Client, stop: watch::Receiver<bool>) {
    while !*stop.borrow() {
        let options = CheckoutOptions { wait_ms: 300, build_date: None };
        if let Ok(guard) = client.checkout_with(CALL, options).await {
            // This waits for the acknowledgement, so that the unit is free.
            let _ = guard.checkin().await;
        }
        tokio::time::sleep(IDLE_TIME).await;
    }
}

/// All uses, sorted by start time. Each has the index of its node in `use_logs`.
fn uses_by_start(use_logs: &[Arc<UseLog>]) -> Vec<(usize, UseInterval)> {
    let uses_at_node = |(node, use_log): (usize, &Arc<UseLog>)| {
        use_log.intervals().into_iter().map(move |interval| (node, interval))
    };
    let mut uses: Vec<_> = use_logs.iter().enumerate().flat_map(uses_at_node).collect();
    uses.sort_by_key(|(_, interval)| interval.from_ms);
    uses
}

/// How often each node has passed the unit to another one.
fn transfers_by_node(uses: &[(usize, UseInterval)]) -> [u64; 3] {
    let mut transfers = [0; 3];
    for pair in uses.windows(2) {
        let [(from, _), (to, _)] = pair else { continue };
        transfers[*from] += u64::from(from != to);
    }
    transfers
}

/// Lets fifty engines compete for the units. Half of them wait for a unit, and the others need an
/// answer at once. No unit may be idle for longer than `max_idle_ms`.
async fn contend(cluster: &mut Cluster, nodes: &[u64], max_idle_ms: u64) {
    let mut engines = EngineGroup::new();
    for number in 0..50 {
        let node = nodes[number % nodes.len()];
        let config = cluster.engine_config(nodes, &format!("site-{node}"));
        let wait_ms = if number % 2 == 0 { 0 } else { 2_000 };
        engines.add(
            1,
            &config,
            CallPattern {
                features: CALL,
                concurrent_calls: 1,
                duration_range_ms: (200, 600),
                wait_ms,
            },
        );
    }
    let use_log = engines.use_log().clone();
    let started_ms = wait_until("all units are in use", Duration::from_secs(10), async || {
        let now = Clock::Steady.now();
        (use_log.summary().peak_in_use("asr.tier4") == UNITS).then_some(now)
    })
    .await;
    let end_ms = started_ms + CONTENTION_MS;
    sleep_for(Duration::from_millis(end_ms.saturating_sub(Clock::Steady.now()))).await;
    engines.stop().await;

    let summary = use_log.summary();
    assert_no_loss_or_over_issue(&use_log, &ENTITLED);
    let calls = summary.count_started_between(started_ms, end_ms);
    assert!(calls > 50, "only {calls} calls in {CONTENTION_MS} ms");
    let idle_ms = summary.longest_time_below("asr.tier4", UNITS, started_ms, end_ms);
    assert!(idle_ms <= max_idle_ms, "a unit was idle for {idle_ms} ms");
    let denials = engines.denials();
    assert!(denials.len() > 50, "only {} denials", denials.len());
    for denial in denials {
        assert_eq!(denial.reason, Reason::Exhausted, "{denial}");
        assert_eq!(denial.units_entitled, UNITS, "{denial}");
        assert!((1..=UNITS).contains(&denial.units_in_use), "{denial}");
    }
}
