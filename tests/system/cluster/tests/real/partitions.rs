//! Network partitions between nodes, and between engines and their node. No running call may be
//! lost, and no unit granted twice.
//!
//! A node grants only the units that are allocated to it, and only while it has a lease, which it
//! renews through the leader. A draw is a request to the leader for more units, so the time of
//! `draw_units` shows how soon a quorum works again. All links go through proxies that a test can
//! cut.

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
/// The id of the engines in the proxy mesh, so that their links can be cut like a node's.
const ENGINE_PARTY: u64 = 1_000;
/// How long calls may take to begin.
const TIMEOUT: Duration = Duration::from_secs(10);
/// If a node answers slowly, a call begins at another one. The SDK moves it home after up to 15 s of
/// health checks, at a random time within 30 s more.
const FAILBACK_TIMEOUT: Duration = Duration::from_mins(1);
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
    let settings = quick_mesh();
    let mut cluster = Cluster::start(settings, 3, &ENTITLED).await;
    let (leader, isolated, other) = leader_and_followers(&mut cluster).await;
    let mut engines = EngineGroup::new();
    let config = cluster.engine_config(&[isolated, leader, other], &format!("site-{isolated}"));
    engines.add(CALLS, &config, LONG_CALLS);
    wait_for_running_calls(engines.use_log(), CALLS, TIMEOUT).await;
    // This client knows only the node that will be isolated.
    let pinned_client = engines.client(&cluster.engine_config(&[isolated], ""));
    checkout_and_checkin(&pinned_client, "tts.chris").await;

    cluster.cut_both_ways(isolated, leader);
    cluster.cut_both_ways(isolated, other);
    // The isolated node keeps granting units until its lease ends.
    checkout_and_checkin(&pinned_client, "tts.chris").await;
    wait_until_cut_off(&pinned_client, "tts.chris", &settings).await;
    // Later, the other nodes grant all units. The running calls have moved there with their units,
    // although their engines still reach the isolated node.
    let majority_config = cluster.engine_config(&[leader, other], "");
    engines.add(
        20,
        &majority_config,
        CallPattern { concurrent_calls: 2, wait_ms: 1_000, ..LONG_CALLS },
    );
    let all_units = usize::try_from(UNITS).unwrap();
    wait_until("all units are in use", max_freeze_time(&settings), async || {
        (engines.use_log().calls_running(Clock::Steady.now()) == all_units).then_some(())
    })
    .await;

    cluster.heal();
    cluster.wait_until_ready(isolated).await;
    checkout_and_checkin(&pinned_client, "tts.chris").await;
    engines.stop().await;
    assert_no_loss_or_over_issue(engines.use_log(), &ENTITLED);
}

#[tokio::test(flavor = "multi_thread")]
async fn engines_that_are_cut_off_from_their_node_take_their_units_to_another() {
    let settings = quick_mesh();
    // As many units as calls, so that a moving call can't get a free unit instead of its own.
    let entitled = [("asr.tier1", CALLS as u64)];
    let mut cluster = Cluster::start(settings, 3, &entitled).await;
    let (leader, home_node, other) = leader_and_followers(&mut cluster).await;
    let mut engines = EngineGroup::new();
    let endpoints = [home_node, other, leader];
    let config = cluster
        .engine_config_for_party(ENGINE_PARTY, &endpoints, &format!("site-{home_node}"))
        .await;
    engines.add(CALLS, &config, LONG_CALLS);
    wait_for_running_calls(engines.use_log(), CALLS, TIMEOUT).await;
    // First cut both directions, and then only the answers of the node.
    for one_way in [false, true] {
        wait_until("the calls' units are at their node", FAILBACK_TIMEOUT, async || {
            (cluster.units_allocated(leader, home_node).await == CALLS as u64).then_some(())
        })
        .await;
        cluster.cut_one_way(home_node, ENGINE_PARTY);
        if !one_way {
            cluster.cut_one_way(ENGINE_PARTY, home_node);
        }
        sleep_checkout_ttl(&settings).await;
        assert_eq!(engines.use_log().calls_running(Clock::Steady.now()), CALLS);
        assert_eq!(
            cluster.units_allocated(leader, home_node).await,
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
    let settings = quick_mesh();
    let mut cluster = Cluster::start(settings, 5, &ENTITLED).await;
    let (leader, minority_follower, other) = leader_and_followers(&mut cluster).await;
    let majority: Vec<u64> =
        (1..=5).filter(|id| *id != leader && *id != minority_follower).collect();
    let mut engines = EngineGroup::new();
    for id in 1..=5 {
        let config = cluster.engine_config(&[1, 2, 3, 4, 5], &format!("site-{id}"));
        engines.add(2, &config, LONG_CALLS);
    }
    wait_for_running_calls(engines.use_log(), CALLS, TIMEOUT).await;
    // After this, both nodes of the minority have free units. They may grant them until their
    // leases end.
    let minority_clients =
        [leader, minority_follower].map(|id| engines.client(&cluster.engine_config(&[id], "")));
    for client in &minority_clients {
        checkout_and_checkin(client, "tts.chris").await;
    }

    for cut_off in [leader, minority_follower] {
        for id in &majority {
            cluster.cut_both_ways(cut_off, *id);
        }
    }
    for client in &minority_clients {
        checkout_and_checkin(client, "tts.chris").await;
    }
    let draw_time = cluster.draw_units(other, "cpa", 100).await;
    assert!(
        draw_time <= max_election_time(&settings) + MAX_DRAW_TIME,
        "the first draw took {draw_time:?}"
    );
    for client in &minority_clients {
        wait_until_cut_off(client, "tts.chris", &settings).await;
    }
    sleep_checkout_ttl(&settings).await;
    for client in &minority_clients {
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
async fn after_a_one_way_partition_a_node_leads_that_reaches_the_others() {
    let settings = quick_mesh();
    let mut cluster = Cluster::start(settings, 3, &ENTITLED).await;
    let mut engines = EngineGroup::new();
    for id in 1..=3 {
        let config = cluster.engine_config(&[1, 2, 3], &format!("site-{id}"));
        engines.add(3, &config, LONG_CALLS);
    }
    wait_for_running_calls(engines.use_log(), 9, TIMEOUT).await;
    // Between the leader and one follower: the third node takes over, in one step.
    for leader_sends in [false, true] {
        let (leader, follower, other) = leader_and_followers(&mut cluster).await;
        let term = cluster.status(leader).await.term;
        let (from, to) = if leader_sends { (follower, leader) } else { (leader, follower) };
        cluster.cut_one_way(from, to);
        let is_leading = async || cluster.status(other).await.leader.filter(|id| *id == other);
        wait_until("the third node leads", TIMEOUT, is_leading).await;
        sleep_checkout_ttl(&settings).await;
        let status = cluster.status(other).await;
        assert_eq!((status.term, status.leader), (term + 1, Some(other)), "{from} to {to}");
        cluster.heal();
        cluster.wait_until_ready(follower).await;
    }
    // A leader with a one-way partition is replaced. First it can only receive, then only send.
    for leader_receives in [true, false] {
        let (leader, first_follower, other) = leader_and_followers(&mut cluster).await;
        for id in [first_follower, other] {
            let (from, to) = if leader_receives { (leader, id) } else { (id, leader) };
            cluster.cut_one_way(from, to);
        }
        // The second draw is larger, so that idle units of the first one are not enough.
        let units = if leader_receives { 100 } else { 300 };
        let draw_time = cluster.draw_units(first_follower, "cpa", units).await;
        let election_timeout =
            if leader_receives { max_election_time } else { max_election_time_with_pauses };
        assert!(
            draw_time <= election_timeout(&settings) + MAX_DRAW_TIME,
            "leader receives: {leader_receives}; the draw took {draw_time:?}"
        );
        sleep_checkout_ttl(&settings).await;
        cluster.heal();
        for id in 1..=3 {
            cluster.wait_until_ready(id).await;
        }
    }
    engines.stop().await;
    assert_no_loss_or_over_issue(engines.use_log(), &ENTITLED);
}

/// The ids of the leader and of two followers.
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
async fn wait_until_cut_off(client: &Client, feature: &str, settings: &ClusterSettings) {
    let lease = Duration::from_millis(settings.timings.lease_ms);
    wait_until("the isolated node grants nothing", lease + BUSY_MACHINE_MARGIN, async || {
        is_cut_off(client, feature).await.then_some(())
    })
    .await;
}

/// How long an election may take: the nodes notice that the leader is gone, and vote at most twice.
fn max_election_time(settings: &ClusterSettings) -> Duration {
    Duration::from_millis(4 * settings.timings.election_max_ms)
}

/// How long it may take to replace a leader that gets no answers, but reaches the others. Such a
/// leader sends for one election timeout. Then it pauses for two, sends for two, and pauses for two
/// again. At the latest in that pause, the others elect another leader.
fn max_election_time_with_pauses(settings: &ClusterSettings) -> Duration {
    Duration::from_millis((1 + 2 + 2 + 2) * settings.timings.election_max_ms)
}

/// Ends all calls of these engines, and begins as many new ones.
async fn restart_calls(
    mut old_engines: EngineGroup,
    config: &leasehold_client::ClientConfig,
) -> EngineGroup {
    old_engines.stop().await;
    let mut engines = old_engines.successor_group();
    engines.add(CALLS, config, LONG_CALLS);
    wait_for_running_calls(engines.use_log(), CALLS, TIMEOUT).await;
    engines
}

/// How long it may take until other nodes can grant the units of a lost node.
fn max_freeze_time(settings: &ClusterSettings) -> Duration {
    Duration::from_millis(settings.timings.lease_ms + settings.timings.checkout_ttl_ms + 2_000)
}
