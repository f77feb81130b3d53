//! Site failover. A backup set is a license set that grants units only while a site that it covers
//! is down. These tests kill, disconnect and drain sites, and check when the backup set is active,
//! draining (its units are coming back) and on standby.
//!
//! Node N is the only node of site `site-N`. An outage of a site lasts until the site has been
//! healthy for a checkout's lifetime.

use std::time::{Duration, Instant};

use leasehold_clock::Clock;
use leasehold_cluster_tests::{
    CallPattern, CliOutput, Cluster, ClusterSettings, EngineGroup, NetworkMode,
    assert_no_loss_or_over_issue, assert_none_lost, run_cli, sleep_for, wait_for_running_calls,
    wait_until,
};
use leasehold_ledger::time::Timings;
use leasehold_local_cluster::vendor::{backup_set, production_set};
use leasehold_types::entitlement::LicenseSet;

use crate::node_ids::{next_node, other_nodes};

const FEATURE: &str = "asr.tier1";
const CALL: &[(&str, u64)] = &[(FEATURE, 1)];
const LONG_CALLS: CallPattern = CallPattern {
    features: CALL,
    concurrent_calls: 5,
    duration_range_ms: (600_000, 600_000),
    wait_ms: 1_000,
};
const TIMEOUT: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_set_is_active_from_the_death_of_a_site_until_the_site_is_healthy() {
    kill_site(ClusterSettings::quick(), 20, KilledRole::Follower).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_set_becomes_active_for_the_site_of_the_leader() {
    kill_site(ClusterSettings::quick(), 20, KilledRole::Leader).await;
}

/// Uses the default timings.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes five minutes: make slow T=endurance"]
async fn a_backup_set_serves_200_new_calls_after_each_of_six_site_failures() {
    for role in [KilledRole::Follower, KilledRole::Leader].repeat(3) {
        kill_site(ClusterSettings::standard(), 200, role).await;
    }
}

/// The role of the node at the site that dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum KilledRole {
    Follower,
    Leader,
}

/// Kills a site while all production units are in use, so that new calls need the backup set.
/// Later, the site comes back. `calls` is the number of calls at each site.
async fn kill_site(settings: ClusterSettings, calls: usize, role: KilledRole) {
    let units = calls as u64;
    let mut cluster = Cluster::start(settings, 3, &[(FEATURE, 3 * units)]).await;
    let leader = cluster.leader(1).await;
    let dying = if role == KilledRole::Leader { leader } else { next_node(leader) };
    let survivors: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != dying).collect();
    let site = format!("site-{dying}");
    let sets = vec![
        production_set("production", None, [(FEATURE, 3 * units)]).unwrap(),
        backup_set("spare", &[&site], [(FEATURE, units)]).unwrap(),
    ];
    cluster.install_sets(sets).await;
    let mut engines = EngineGroup::new();
    let use_log = engines.use_log().clone();
    for id in [dying, survivors[0], survivors[1]] {
        let mut endpoints = vec![id];
        endpoints.extend((1..=3).filter(|other| *other != id));
        let config = cluster.engine_config(&endpoints, &format!("site-{id}"));
        engines.add(calls / LONG_CALLS.concurrent_calls, &config, LONG_CALLS);
    }
    wait_for_running_calls(&use_log, 3 * calls, TIMEOUT * 2).await;

    cluster.kill_9(dying);
    let killed_at = Instant::now();
    let survivor_config = cluster.engine_config(&survivors, "");
    engines.add(calls / LONG_CALLS.concurrent_calls, &survivor_config, LONG_CALLS);
    wait_for_running_calls(&use_log, 4 * calls, activation_timeout(&settings.timings, role)).await;
    println!("{role:?}: {calls} new calls run {:?} after site {site} died", killed_at.elapsed());
    let status = wait_until("the site is down", TIMEOUT * 2, async || {
        let status = failover_status(&mut cluster, survivors[0]).await;
        status.contains(&format!("{site}  down")).then_some(status)
    })
    .await;
    assert!(status.contains(&format!("active for {site}")), "{status}");

    cluster.start_node(dying);
    cluster.wait_until_ready(dying).await;
    // The outage ends when the site has been healthy for a checkout's lifetime.
    let max_outage = Duration::from_millis(2 * settings.timings.unfreeze_after_ms()) + TIMEOUT;
    wait_until("the backup set is draining", max_outage, async || {
        failover_status(&mut cluster, survivors[0]).await.contains("spare  draining").then_some(())
    })
    .await;
    assert_eq!(
        use_log.calls_running(Clock::Steady.now()),
        4 * calls,
        "calls on the backup set were lost"
    );
    engines.stop().await;
    wait_until("the backup set is on standby", max_outage, async || {
        failover_status(&mut cluster, survivors[0]).await.contains("spare  standby").then_some(())
    })
    .await;
    assert_no_loss_or_over_issue(&use_log, &[(FEATURE, 4 * units)]);
}

/// A site with an autonomy may keep granting the units of its set while it is cut off. The other
/// nodes can't tell that from a crash, so they can't use these units for the autonomy's 15 minutes.
#[tokio::test(flavor = "multi_thread")]
async fn running_calls_of_a_dead_site_with_autonomy_continue_on_backup_units() {
    // The quick timings leave as little as 1 s between the backup set's start and a call's end.
    let settings = ClusterSettings::standard();
    let mut cluster = Cluster::start(settings, 3, &[(FEATURE, 20)]).await;
    let leader = cluster.leader(1).await;
    let [dying, other] = other_nodes(leader);
    let site = format!("site-{dying}");
    let home_set = production_set("homed", Some(&site), [(FEATURE, 20)]).unwrap();
    let sets = vec![
        LicenseSet { autonomy_s: Some(900), ..home_set },
        backup_set("spare", &[&site], [(FEATURE, 20)]).unwrap(),
    ];
    cluster.install_sets(sets).await;
    let mut engines = EngineGroup::new();
    let use_log = engines.use_log().clone();
    engines.add(4, &cluster.engine_config(&[dying, leader, other], &site), LONG_CALLS);
    wait_for_running_calls(&use_log, 20, TIMEOUT * 2).await;

    cluster.kill_9(dying);
    sleep_for(Duration::from_millis(settings.timings.checkout_ttl_ms)).await;
    assert_eq!(use_log.calls_running(Clock::Steady.now()), 20);
    let status = failover_status(&mut cluster, other).await;
    assert!(status.contains(&format!("active for {site}")), "{status}");
    engines.stop().await;
    assert_none_lost(&use_log);
    assert_no_loss_or_over_issue(&use_log, &[(FEATURE, 40)]);
}

/// Each time, the site is healthy for less than a checkout's lifetime, so its outage does not end.
#[tokio::test(flavor = "multi_thread")]
async fn a_site_that_comes_and_goes_has_one_outage() {
    let settings = ClusterSettings { network_mode: NetworkMode::Mesh, ..ClusterSettings::quick() };
    flap_link(settings, Duration::from_secs(4), Duration::from_secs(6), 4).await;
}

/// Uses the default timings.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 12 minutes: make slow T=endurance"]
async fn a_site_that_comes_and_goes_for_ten_minutes_has_one_outage() {
    let settings =
        ClusterSettings { network_mode: NetworkMode::Mesh, ..ClusterSettings::standard() };
    let down_time = activation_timeout(&settings.timings, KilledRole::Follower);
    flap_link(settings, Duration::from_secs(20), down_time, 17).await;
}

/// Cuts a site off from the others for `down_time`, and connects it for `up_time`, in each round.
/// Its engines always reach every node. Halfway through, an operator stands the backup set down.
async fn flap_link(
    settings: ClusterSettings,
    up_time: Duration,
    down_time: Duration,
    rounds: usize,
) {
    let mut cluster = Cluster::start(settings, 3, &[(FEATURE, 20)]).await;
    let leader = cluster.leader(1).await;
    let [flapping, other] = other_nodes(leader);
    let site = format!("site-{flapping}");
    let sets = vec![
        production_set("production", None, [(FEATURE, 20)]).unwrap(),
        backup_set("spare", &[&site], [(FEATURE, 20)]).unwrap(),
    ];
    cluster.install_sets(sets).await;
    let mut engines = EngineGroup::new();
    let use_log = engines.use_log().clone();
    let hour_long_calls = CallPattern { duration_range_ms: (3_600_000, 3_600_000), ..LONG_CALLS };
    engines.add(4, &cluster.engine_config(&[flapping, leader, other], &site), hour_long_calls);
    wait_for_running_calls(&use_log, 20, TIMEOUT * 2).await;

    for round in 0..rounds {
        for peer in [leader, other] {
            cluster.cut_both_ways(flapping, peer);
        }
        sleep_for(down_time).await;
        if round == 0 {
            // Production is in full use, so this call uses the backup set, and the episode counts.
            cluster.draw_units(other, FEATURE, 1).await;
            let status = failover_status(&mut cluster, other).await;
            assert!(status.contains(&format!("active for {site}")), "{status}");
        }
        if round == rounds / 2 {
            let command = ["failover", "stand-down", "spare", "--reason", "the link flaps"];
            assert_eq!(try_admin(&mut cluster, other, &command).await.code, Some(0));
        }
        cluster.heal();
        sleep_for(up_time).await;
        assert_eq!(use_log.calls_running(Clock::Steady.now()), 20, "in round {round}");
    }

    let max_outage = Duration::from_millis(2 * settings.timings.unfreeze_after_ms()) + TIMEOUT;
    wait_until("the site is healthy and the backup set on standby", max_outage, async || {
        let status = failover_status(&mut cluster, other).await;
        let is_over = status.contains("spare  standby") && !status.contains("recovering");
        (is_over && !status.contains("  down")).then_some(())
    })
    .await;
    let events = try_admin(&mut cluster, other, &["events"]).await.stdout;
    let count_events = |kind: &str| events.matches(kind).count();
    assert_eq!(count_events("site.well"), 1, "one outage: {events}");
    let episodes = failover_status(&mut cluster, other).await;
    let (_, episodes) = episodes.split_once("EPISODE").expect("one at least");
    assert_eq!(episodes.lines().count(), 2, "one episode and its heading: {episodes}");
    engines.stop().await;
    assert_none_lost(&use_log);
    assert_no_loss_or_over_issue(&use_log, &[(FEATURE, 40)]);
}

/// How long the backup set may take until it grants units: the end of the dead node's lease, an
/// election if the leader died, and a second of margin.
fn activation_timeout(timings: &Timings, role: KilledRole) -> Duration {
    let election_ms = if role == KilledRole::Leader { 2 * timings.election_max_ms } else { 0 };
    let lease_ms = timings.end_lease_after_ms() + timings.heartbeat_ms;
    Duration::from_millis(lease_ms + election_ms + 1_000)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_site_is_drained_stopped_and_resumed_without_a_denial() {
    let settings = ClusterSettings::quick();
    let mut cluster = Cluster::start(settings, 3, &[(FEATURE, 60)]).await;
    let mut engines = EngineGroup::new();
    let use_log = engines.use_log().clone();
    let short_calls =
        CallPattern { duration_range_ms: (200, 2_000), concurrent_calls: 2, ..LONG_CALLS };
    for id in 1..=3 {
        engines.add(5, &cluster.engine_config(&[1, 2, 3], &format!("site-{id}")), short_calls);
    }
    wait_for_running_calls(&use_log, 20, TIMEOUT).await;
    let what_if = try_admin(&mut cluster, 1, &["failover", "what-if", "site-3"]).await;
    assert!(what_if.stdout.contains("units are in use at site-3"), "{what_if:?}");

    let dry_run = ["site", "drain", "site-3", "--dry-run", "--reason", "new disks"];
    let output = try_admin(&mut cluster, 1, &dry_run).await;
    assert!(output.stdout.contains("site site-3 could no longer use units of set"), "{output:?}");
    assert!(
        !failover_status(&mut cluster, 1).await.contains("drained"),
        "a dry run has drained the site"
    );

    let drain = ["site", "drain", "site-3", "--wait", "--reason", "new disks"];
    let drained = try_admin(&mut cluster, 1, &drain).await;
    assert_eq!(drained.stdout, "site site-3 grants nothing new\n", "{drained:?}");
    let status = failover_status(&mut cluster, 1).await;
    assert!(status.contains("site-3  drained") && status.contains("new disks"), "{status}");
    cluster.stop(3).await;
    cluster.start_node(3);
    cluster.wait_until_live(3).await;
    let resumed = try_admin(&mut cluster, 1, &["site", "resume", "site-3"]).await;
    assert_eq!(resumed.stdout, "site site-3 grants units again\n", "{resumed:?}");
    wait_until("site-3 grants units again", TIMEOUT, async || {
        (cluster.units_allocated(1, 3).await > 0).then_some(())
    })
    .await;
    engines.stop().await;
    assert_none_lost(&use_log);
    assert_no_loss_or_over_issue(&use_log, &[(FEATURE, 60)]);
    let denied = engines.denials();
    assert!(denied.is_empty(), "denied although half of the units were free: {denied:?}");
}

/// Before that, the operator makes the usual mistakes. Each error says what is wrong.
#[tokio::test(flavor = "multi_thread")]
async fn an_operator_activates_a_backup_set_and_stands_it_down() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 1, &[(FEATURE, 10)]).await;
    let sets = vec![
        production_set("production", None, [(FEATURE, 10)]).unwrap(),
        backup_set("spare", &["site-1"], [(FEATURE, 5)]).unwrap(),
        backup_set("spare-renewed", &["site-1"], [(FEATURE, 5)]).unwrap(),
    ];
    cluster.install_sets(sets).await;
    let reason = ["--reason", "an exercise"];
    let mistakes = [
        (vec!["failover", "activate", "production"], "only backup sets can be activated"),
        (vec!["failover", "activate", "sparse"], "no license set is called sparse"),
        (vec!["site", "drain", "site-1"], "the only site that grants units"),
        (vec!["site", "drain", "site-9"], "no site is called site-9"),
        (vec!["set", "place", "spare", "--home", "site-1"], "can't be placed so"),
    ];
    for (mut command, expected) in mistakes {
        command.extend(reason);
        let refused = try_admin(&mut cluster, 1, &command).await;
        assert_eq!(refused.code, Some(1), "{command:?}: {refused:?}");
        assert!(refused.stderr.contains(expected), "{command:?}: {refused:?}");
    }
    let needless_stand_down = ["failover", "stand-down", "spare", "--reason", "an exercise"];
    let unchanged = try_admin(&mut cluster, 1, &needless_stand_down).await;
    assert_eq!(unchanged.code, Some(0), "{unchanged:?}");
    assert!(unchanged.stdout.contains("it is on standby already"), "{unchanged:?}");
    let activate = ["failover", "activate", "spare", "--for", "1h", "--reason", "an exercise"];
    let active = try_admin(&mut cluster, 1, &activate).await;
    assert_eq!(active.stdout, "set spare is active\n", "{active:?}");
    let status = failover_status(&mut cluster, 1).await;
    assert!(status.contains("active by an operator's order, for "), "{status}");
    assert!(status.contains("an exercise"), "{status}");
    let stood_down =
        try_admin(&mut cluster, 1, &["failover", "stand-down", "spare", "--reason", "done"]).await;
    assert_eq!(stood_down.stdout, "set spare grants nothing new\n", "{stood_down:?}");
    let place = ["set", "place", "spare", "--activate", "manual", "--reason", "we decide"];
    let placed = try_admin(&mut cluster, 1, &place).await;
    assert_eq!(placed.code, Some(0), "{placed:?}");
    assert!(placed.stdout.contains("we decide"), "{placed:?}");
    let place = ["set", "place", "spare-renewed", "--like", "spare", "--reason", "renewal"];
    let placed = try_admin(&mut cluster, 1, &place).await;
    assert_eq!(placed.code, Some(0), "{placed:?}");
    let status = failover_status(&mut cluster, 1).await;
    for set in ["spare ", "spare-renewed "] {
        let row = status.lines().find(|row| row.starts_with(set)).unwrap_or_default();
        let is_manual = row.contains("standby") && row.contains("only operators activate it");
        assert!(is_manual, "{set}: {status}");
    }
}

/// What `failover status` prints at node `id`.
async fn failover_status(cluster: &mut Cluster, id: u64) -> String {
    let output = try_admin(cluster, id, &["failover", "status"]).await;
    assert_eq!(output.code, Some(0), "{output:?}");
    output.stdout
}

/// Runs an admin command at node `id`, without asserting that it succeeds.
async fn try_admin(cluster: &mut Cluster, id: u64, command: &[&str]) -> CliOutput {
    run_cli(cluster, id, "admin", command).await
}
