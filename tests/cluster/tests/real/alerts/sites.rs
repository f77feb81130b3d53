//! Alerts on sites, and on the nodes of a cluster that reach each other or not.

use std::time::Duration;

use leasehold_cluster_tests::{
    CallPattern, Cluster, ClusterSettings, EngineGroup, NetworkMode, http_get, run_admin,
    sleep_checkout_ttl, wait_for_running_calls, wait_until,
};
use leasehold_core::entitlement::LicenseSet;
use leasehold_local_cluster::vendor::{backup_set, production_set};

use super::licenses::checkout;
use super::{MonitoredCluster, cluster_settings};

const FEATURE: &str = "asr.tier1";
const CALL: &[(&str, u64)] = &[(FEATURE, 1)];
const LONG_CALLS: CallPattern = CallPattern {
    features: CALL,
    concurrent_calls: 5,
    duration_range_ms: (600_000, 600_000),
    wait_ms: 0,
};
const TIMEOUT: Duration = Duration::from_secs(30);
/// What operators get if the only node of a site dies, and a backup set covers the site.
const SITE_DOWN_ALERTS: [&str; 4] = [
    "LeaseholdBackupSetActive",
    "LeaseholdNodeDown",
    "LeaseholdPeerUnreachable",
    "LeaseholdSiteDown",
];

/// A drain silences what it announces, until its end.
#[tokio::test(flavor = "multi_thread")]
async fn a_site_that_is_off_sends_alerts_unless_operators_have_drained_it() {
    let mut cluster = Cluster::start(cluster_settings(), 3, &[(FEATURE, 30)]).await;
    let off = cluster.leader(1).await % 3 + 1;
    let (other, site) = (off % 3 + 1, format!("site-{off}"));
    let sets = vec![
        production_set("production", None, [(FEATURE, 30)]).unwrap(),
        backup_set("spare", &[&site], [(FEATURE, 10)]).unwrap(),
    ];
    cluster.install_sets(sets).await;
    let mut watched = MonitoredCluster::new(cluster, 3);
    watched.expect_alerts("all is well", &[]).await;

    let drain = ["site", "drain", &site, "--for", "2h", "--reason", "new disks"];
    run_admin(&mut watched.cluster, other, &drain).await;
    let http = watched.cluster.layout(off).ports.http;
    wait_until("the node says who has drained its site, and until when", TIMEOUT, async || {
        let (status, page) = http_get(http, "/readyz").await?;
        let told = page.contains(&format!("has drained site {site} until 20"));
        (status == 503 && told && page.contains(" UTC: new disks")).then_some(())
    })
    .await;
    watched.cluster.stop(off).await;
    watched.expect_alerts("its node is off, as was announced", &[]).await;
    let (directory, rules) = (watched.cluster.path(""), super::recording::rules_path());
    watched.recording.check_ever_fired(&directory, &rules, &[]).unwrap();

    run_admin(&mut watched.cluster, other, &["site", "resume", &site]).await;
    watched
        .expect_alerts("the maintenance has ended, and its node is still off", &SITE_DOWN_ALERTS)
        .await;
    watched.cluster.start_node(off);
    watched.expect_alerts("its node is back", &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute: make slow T=alerts"]
async fn alerts_on_a_lost_majority_fire_and_resolve() {
    let cluster = Cluster::start(cluster_settings(), 3, &[(FEATURE, 30)]).await;
    let mut watched = MonitoredCluster::new(cluster, 3);
    watched.expect_alerts("all is well", &[]).await;
    let leader = watched.cluster.leader(1).await;
    let followers = [leader % 3 + 1, (leader + 1) % 3 + 1];
    let mut engines = EngineGroup::new();
    let config = watched.cluster.engine_config(&[leader], "");
    engines.add(2, &config, CallPattern { duration_range_ms: (100, 400), ..LONG_CALLS });
    wait_for_running_calls(engines.use_log(), 2, TIMEOUT).await;
    followers.into_iter().for_each(|id| watched.cluster.kill_9(id));
    let isolated = [
        "LeaseholdDenied",
        "LeaseholdLeaseLow",
        "LeaseholdNoLeader",
        "LeaseholdNodeDown",
        "LeaseholdNodeNotReady",
        "LeaseholdProposalsFail",
        "LeaseholdUsageWaits",
    ];
    watched.expect_alerts("the former leader is alone", &isolated).await;
    followers.into_iter().for_each(|id| watched.cluster.start_node(id));
    engines.stop().await;
    watched.expect_alerts("there is a majority again", &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute: make slow T=alerts"]
async fn alerts_on_units_that_a_site_would_take_along_fire_and_resolve() {
    let mut cluster = Cluster::start(cluster_settings(), 3, &[(FEATURE, 10)]).await;
    let off = cluster.leader(1).await % 3 + 1;
    let site = format!("site-{off}");
    let homed = production_set("homed", Some(&site), [(FEATURE, 10)]).unwrap();
    let sets = |autonomy_s| {
        let homed = LicenseSet { autonomy_s, ..homed.clone() };
        vec![homed, backup_set("spare", &[&site], [(FEATURE, 2)]).unwrap()]
    };
    cluster.install_sets(sets(None)).await;
    let mut watched = MonitoredCluster::new(cluster, 3);
    let mut engines = EngineGroup::new();
    engines.add(2, &watched.cluster.engine_config(&[off], &site), LONG_CALLS);
    wait_for_running_calls(engines.use_log(), 10, TIMEOUT).await;
    let uncovered = ["LeaseholdSiteLossUncovered"];
    watched.expect_alerts("ten calls run there, and two backup units cover them", &uncovered).await;
    engines.stop().await;
    watched.expect_alerts("the calls have ended", &[]).await;

    watched.cluster.install_sets(sets(Some(600))).await;
    wait_until("its units lie at home", TIMEOUT, async || {
        (watched.cluster.units_allocated(off, off).await >= 10).then_some(())
    })
    .await;
    watched.cluster.kill_9(off);
    let withheld = [&SITE_DOWN_ALERTS[..], &["LeaseholdUnitsWithheld"]].concat();
    watched.expect_alerts("it may still grant them, as far as the others know", &withheld).await;
    watched.cluster.start_node(off);
    watched.expect_alerts("it is back", &[]).await;
}

/// Units are frozen until no engine can use them any longer. Here, the page is held at that time,
/// as if the node restarted again and again.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute: make slow T=alerts"]
async fn an_alert_on_frozen_units_fires_and_resolves() {
    let shape = ClusterSettings { certificate_years: 1, ..ClusterSettings::standard() };
    let cluster = Cluster::start(shape, 1, &[(FEATURE, 10)]).await;
    let mut watched = MonitoredCluster::new(cluster, 1);
    checkout(&mut watched.cluster, 5).await;
    watched.cluster.kill_9(1);
    watched.cluster.start_node(1);
    watched
        .expect_alerts("a restarted node holds units of its former life", &["LeaseholdUnitsFrozen"])
        .await;
    watched.expect_alerts("they are released", &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute: make slow T=alerts"]
async fn alerts_on_slow_peers_and_changing_leaders_fire_and_resolve() {
    let shape = ClusterSettings {
        network_mode: NetworkMode::Mesh,
        certificate_years: 1,
        ..ClusterSettings::standard()
    };
    let cluster = Cluster::start(shape, 3, &[(FEATURE, 10)]).await;
    let mut watched = MonitoredCluster::new(cluster, 3);
    watched.expect_alerts("all is well", &[]).await;
    let leader = watched.cluster.leader(1).await;
    let far = leader % 3 + 1;
    // Within the deadline of a heartbeat, and beyond it.
    for round_trip_ms in [170, 300] {
        let round_trip = Duration::from_millis(round_trip_ms);
        watched.cluster.mesh().set_round_trip(leader, far, round_trip);
        watched.expect_alerts("a node answers late", &["LeaseholdPeerSlow"]).await;
        watched.cluster.mesh().set_round_trip(leader, far, Duration::ZERO);
        watched.expect_alerts("it answers in time", &[]).await;
    }
    for _ in 0..5 {
        let leader = watched.cluster.leader(1).await;
        watched.cluster.process(leader).pause();
        let other = leader % 3 + 1;
        wait_until("another node leads", TIMEOUT, async || {
            (watched.cluster.status(other).await.leader.filter(|it| *it != leader)).map(drop)
        })
        .await;
        watched.cluster.process(leader).resume();
        watched.cluster.wait_until_ready(leader).await;
    }
    watched.expect_alerts("leaders have changed", &["LeaseholdManyLeaderChanges"]).await;
    watched.expect_alerts("one leads for long", &[]).await;
}

/// The engines of a site know only a node of another site, as if a firewall kept them from their
/// own.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute: make slow T=alerts"]
async fn an_alert_on_engines_that_can_not_reach_their_own_site_fires_and_resolves() {
    let shape = cluster_settings();
    let cluster = Cluster::start(shape, 2, &[(FEATURE, 10)]).await;
    let mut watched = MonitoredCluster::new(cluster, 2);
    let mut engines = EngineGroup::new();
    engines.add(1, &watched.cluster.engine_config(&[2], "site-1"), LONG_CALLS);
    watched.expect_alerts("the engines may still return", &[]).await;
    // A site counts as left after four lifetimes of a checkout.
    for _ in 0..4 {
        sleep_checkout_ttl(&shape).await;
    }
    watched.expect_alerts("only another site serves them", &["LeaseholdEnginesElsewhere"]).await;
    let status = run_admin(&mut watched.cluster, 2, &["status"]).await;
    assert!(status.contains("engines of site site-1 are served by other sites"), "{status}");
    let mut returned = engines.successor_group();
    returned.add(1, &watched.cluster.engine_config(&[1], "site-1"), LONG_CALLS);
    watched.expect_alerts("their own site serves them", &[]).await;
    returned.stop().await;
    engines.stop().await;
}
