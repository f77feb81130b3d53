//! Partitions between nodes, and between engines and their node.

use std::time::Duration;

use leasehold_client::{CheckoutError, Client, Reason};
use leasehold_clock::Clock;
use leasehold_cluster_tests::{
    CallPattern, Cluster, ClusterSettings, EngineGroup, NetworkMode, assert_no_loss_or_over_issue,
    sleep_checkout_ttl, wait_for_running_calls, wait_until,
};

const UNITS: u64 = 30;
const ENTITLED: [(&str, u64); 3] = [("asr.tier1", UNITS), ("tts.chris", 5), ("cpa", 1_000)];
const CALL: &[(&str, u64)] = &[("asr.tier1", 1)];
const LONG_CALLS: CallPattern = CallPattern {
    features: CALL,
    concurrent_calls: 1,
    duration_range_ms: (600_000, 600_000),
    wait_ms: 0,
};
const CALLS: usize = 10;
/// The party of the engines that a test cuts off.
const ENGINE_PARTY: u64 = 1_000;
/// How long calls may take to begin.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How much longer a busy machine may take.
const BUSY_MACHINE_MARGIN: Duration = Duration::from_secs(1);
/// How long a draw may take after an election. With the longest election at default timings, this
/// makes the promised 6 s.
const MAX_DRAW_TIME: Duration = Duration::from_secs(2);

fn quick_mesh() -> ClusterSettings {
    ClusterSettings { network_mode: NetworkMode::Mesh, ..ClusterSettings::quick() }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_isolated_node_grants_no_longer_than_its_lease_and_its_calls_continue_elsewhere() {
    let shape = quick_mesh();
    let mut cluster = Cluster::start(shape, 3, &ENTITLED).await;
    let (leader, isolated, other) = leader_and_followers(&mut cluster).await;
    let mut engines = EngineGroup::new();
    let config = cluster.engine_config(&[isolated, leader, other], &format!("site-{isolated}"));
    engines.add(CALLS, &config, LONG_CALLS);
    wait_for_running_calls(engines.use_log(), CALLS, TIMEOUT).await;
    // This client knows only the node that will be isolated.
    let loyal = engines.client(&cluster.engine_config(&[isolated], ""));
    checkout_and_checkin(&loyal, "tts.chris").await;

    cluster.cut_both_ways(isolated, leader);
    cluster.cut_both_ways(isolated, other);
    // The isolated node keeps granting units until its lease ends.
    checkout_and_checkin(&loyal, "tts.chris").await;
    wait_until_cut_off(&loyal, "tts.chris", &shape).await;
    // Later, the other nodes grant all units. The running calls have moved there with their units,
    // although their engines still reach the isolated node.
    let elsewhere = cluster.engine_config(&[leader, other], "");
    engines.add(20, &elsewhere, CallPattern { concurrent_calls: 2, wait_ms: 1_000, ..LONG_CALLS });
    let all = usize::try_from(UNITS).unwrap();
    wait_until("all units are in use", max_freeze_time(&shape), async || {
        (engines.use_log().calls_running(Clock::Steady.now()) == all).then_some(())
    })
    .await;

    cluster.heal();
    cluster.wait_until_ready(isolated).await;
    checkout_and_checkin(&loyal, "tts.chris").await;
    engines.stop().await;
    assert_no_loss_or_over_issue(engines.use_log(), &ENTITLED);
}

#[tokio::test(flavor = "multi_thread")]
async fn engines_that_are_cut_off_from_their_node_take_their_units_to_another() {
    let shape = quick_mesh();
    // As many units as calls, so that a moving call can't get a free unit instead of its own.
    let entitled = [("asr.tier1", CALLS as u64)];
    let mut cluster = Cluster::start(shape, 3, &entitled).await;
    let (leader, left, other) = leader_and_followers(&mut cluster).await;
    let mut engines = EngineGroup::new();
    let known = [left, other, leader];
    let config =
        cluster.engine_config_for_party(ENGINE_PARTY, &known, &format!("site-{left}")).await;
    engines.add(CALLS, &config, LONG_CALLS);
    wait_for_running_calls(engines.use_log(), CALLS, TIMEOUT).await;
    for one_way in [false, true] {
        wait_until("the calls' units are at their node", Duration::from_secs(20), async || {
            (cluster.units_allocated(leader, left).await == CALLS as u64).then_some(())
        })
        .await;
        cluster.cut_one_way(left, ENGINE_PARTY);
        if !one_way {
            cluster.cut_one_way(ENGINE_PARTY, left);
        }
        sleep_checkout_ttl(&shape).await;
        assert_eq!(engines.use_log().calls_running(Clock::Steady.now()), CALLS);
        assert_eq!(
            cluster.units_allocated(leader, left).await,
            0,
            "units of calls that have moved"
        );
        cluster.heal();
        if !one_way {
            // New calls of the same engines begin at home.
            engines = restart_calls(engines, &config).await;
        }
    }
    engines.stop().await;
    assert_no_loss_or_over_issue(engines.use_log(), &entitled);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_is_cut_off_with_a_minority_gives_way_to_the_majority() {
    let shape = quick_mesh();
    let mut cluster = Cluster::start(shape, 5, &ENTITLED).await;
    let (leader, with_it, other) = leader_and_followers(&mut cluster).await;
    let majority: Vec<u64> = (1..=5).filter(|id| *id != leader && *id != with_it).collect();
    let mut engines = EngineGroup::new();
    for id in 1..=5 {
        let config = cluster.engine_config(&[1, 2, 3, 4, 5], &format!("site-{id}"));
        engines.add(2, &config, LONG_CALLS);
    }
    wait_for_running_calls(engines.use_log(), CALLS, TIMEOUT).await;
    // After this, both nodes of the minority have free units. They may grant them until their
    // leases end.
    let minority = [leader, with_it].map(|id| engines.client(&cluster.engine_config(&[id], "")));
    for client in &minority {
        checkout_and_checkin(client, "tts.chris").await;
    }

    for cut_off in [leader, with_it] {
        for id in &majority {
            cluster.cut_both_ways(cut_off, *id);
        }
    }
    for client in &minority {
        checkout_and_checkin(client, "tts.chris").await;
    }
    let drawn = cluster.draw_units(other, "cpa", 100).await;
    assert!(drawn <= max_election_time(&shape) + MAX_DRAW_TIME, "the first draw took {drawn:?}");
    for client in &minority {
        wait_until_cut_off(client, "tts.chris", &shape).await;
    }
    sleep_checkout_ttl(&shape).await;
    for client in &minority {
        let answer = client.checkout(&[("tts.chris", 1)]).await;
        let denied = answer.expect_err("an isolated node grants units");
        assert_eq!(denial_reason(&denied), Some(Reason::CutOff), "{denied}");
    }
    assert_eq!(engines.use_log().calls_running(Clock::Steady.now()), CALLS);
    cluster.heal();
    for id in 1..=5 {
        cluster.wait_until_ready(id).await;
        cluster.draw_units(id, "cpa", 100).await;
    }
    engines.stop().await;
    assert_no_loss_or_over_issue(engines.use_log(), &ENTITLED);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_with_a_one_way_partition_is_replaced_and_such_a_follower_causes_no_election() {
    let shape = quick_mesh();
    let mut cluster = Cluster::start(shape, 3, &ENTITLED).await;
    let mut engines = EngineGroup::new();
    for id in 1..=3 {
        let config = cluster.engine_config(&[1, 2, 3], &format!("site-{id}"));
        engines.add(3, &config, LONG_CALLS);
    }
    wait_for_running_calls(engines.use_log(), 9, TIMEOUT).await;
    // A follower with a one-way partition causes no election.
    let (leader, follower, other) = leader_and_followers(&mut cluster).await;
    let term = cluster.status(leader).await.term;
    for (from, to) in [(leader, follower), (follower, leader)] {
        cluster.cut_one_way(from, to);
        sleep_checkout_ttl(&shape).await;
        let status = cluster.status(other).await;
        assert_eq!((status.term, status.leader), (term, Some(leader)), "{from} to {to}");
        cluster.heal();
        cluster.wait_until_ready(follower).await;
    }
    // A leader with a one-way partition is replaced.
    for hears in [true, false] {
        let (leader, one, other) = leader_and_followers(&mut cluster).await;
        for id in [one, other] {
            let (from, to) = if hears { (leader, id) } else { (id, leader) };
            cluster.cut_one_way(from, to);
        }
        // The second draw is larger, so that idle units of the first one are not enough.
        let units = if hears { 100 } else { 300 };
        let drawn = cluster.draw_units(one, "cpa", units).await;
        let election = if hears { max_election_time } else { max_election_time_with_pauses };
        assert!(
            drawn <= election(&shape) + MAX_DRAW_TIME,
            "hears: {hears}; the draw took {drawn:?}"
        );
        sleep_checkout_ttl(&shape).await;
        cluster.heal();
        for id in 1..=3 {
            cluster.wait_until_ready(id).await;
        }
    }
    engines.stop().await;
    assert_no_loss_or_over_issue(engines.use_log(), &ENTITLED);
}

/// The leader and two others.
async fn leader_and_followers(cluster: &mut Cluster) -> (u64, u64, u64) {
    let leader = cluster.leader(1).await;
    let others: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != leader).collect();
    (leader, others[0], others[1])
}

/// Checks one unit out, and in again.
async fn checkout_and_checkin(client: &Client, feature: &str) {
    let guard = client.checkout(&[(feature, 1)]).await.expect("a unit");
    guard.checkin().await.expect("an acknowledgement");
}

/// Whether the node denies a checkout because it has no lease.
async fn is_cut_off(client: &Client, feature: &str) -> bool {
    let denied = client.checkout(&[(feature, 1)]).await.err();
    denied.and_then(|denied| denial_reason(&denied)) == Some(Reason::CutOff)
}

/// Why a node denied a checkout. `None`: no node has answered.
fn denial_reason(denied: &CheckoutError) -> Option<Reason> {
    match denied {
        CheckoutError::Denied(denial) => Some(denial.reason),
        CheckoutError::Unavailable { .. }
        | CheckoutError::Overloaded { .. }
        | CheckoutError::Stopped => None,
    }
}

/// Waits until an isolated node grants nothing, at the latest after its lease.
async fn wait_until_cut_off(client: &Client, feature: &str, shape: &ClusterSettings) {
    let lease = Duration::from_millis(shape.timings.lease_ms);
    wait_until("the isolated node grants nothing", lease + BUSY_MACHINE_MARGIN, async || {
        is_cut_off(client, feature).await.then_some(())
    })
    .await;
}

/// How long an election may take: the nodes notice that the leader is gone, and vote at most twice.
fn max_election_time(shape: &ClusterSettings) -> Duration {
    Duration::from_millis(4 * shape.timings.election_max_ms)
}

/// How long it may take to replace a leader that gets no answers, but reaches the others. Such a
/// leader sends for one election timeout. Then it pauses for two, sends for two, and pauses for two
/// again. At the latest in that pause, the others elect another leader.
fn max_election_time_with_pauses(shape: &ClusterSettings) -> Duration {
    Duration::from_millis((1 + 2 + 2 + 2) * shape.timings.election_max_ms)
}

/// Ends all calls of these engines, and begins as many new ones.
async fn restart_calls(
    mut before: EngineGroup,
    config: &leasehold_client::ClientConfig,
) -> EngineGroup {
    before.stop().await;
    let mut engines = before.successor_group();
    engines.add(CALLS, config, LONG_CALLS);
    wait_for_running_calls(engines.use_log(), CALLS, TIMEOUT).await;
    engines
}

/// How long it may take until other nodes can grant the units of a lost node.
fn max_freeze_time(shape: &ClusterSettings) -> Duration {
    Duration::from_millis(shape.timings.lease_ms + shape.timings.checkout_ttl_ms + 2_000)
}
