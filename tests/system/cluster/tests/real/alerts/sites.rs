//! Prometheus alerts on sites and on the links between nodes: outages, a lost quorum, slow peers
//! and changes of the leader. Node N is the only node of site `site-N`.
//!
//! After each step of a test, `expect_alerts(condition, alerts)` evaluates the alert rules on the
//! nodes' real metrics, and waits until exactly these alerts fire.

use std::time::Duration;

use leasehold_cluster_tests::{
    CallPattern, Cluster, ClusterSettings, EngineGroup, NetworkMode, http_get, run_admin,
    sleep_checkout_ttl, wait_for_running_calls, wait_until,
};
use leasehold_local_cluster::vendor::{backup_set, production_set};
use leasehold_types::entitlement::LicenseSet;

use super::licenses::checkout;
use super::{MonitoredCluster, cluster_settings};
use crate::node_ids::{next_node, other_nodes};

const FEATURE: &str = "asr.tier1";
const CALL: &[(&str, u64)] = &[(FEATURE, 1)];
const LONG_CALLS: CallPattern = CallPattern {
    features: CALL,
    concurrent_calls: 5,
    duration_range_ms: (600_000, 600_000),
    wait_ms: 0,
};
const TIMEOUT: Duration = Duration::from_secs(30);
/// The alerts that fire if the only node of a site dies, and no call uses its backup set.
const SITE_DOWN_ALERTS: [&str; 3] =
    ["LeaseholdNodeDown", "LeaseholdPeerUnreachable", "LeaseholdSiteDown"];

/// A drain announces maintenance, so it silences the site's alerts until operators resume the site.
#[tokio::test(flavor = "multi_thread")]
async fn a_site_that_is_off_sends_alerts_unless_operators_have_drained_it() {
    let mut cluster = Cluster::start(cluster_settings(), 3, &[(FEATURE, 30)]).await;
    let failing_node = next_node(cluster.leader(1).await);
    let other = next_node(failing_node);
    let site = format!("site-{failing_node}");
    let license_sets = vec![
        production_set("production", None, [(FEATURE, 30)]).unwrap(),
        backup_set("spare", &[&site], [(FEATURE, 10)]).unwrap(),
    ];
    cluster.install_sets(license_sets).await;
    let mut monitored = MonitoredCluster::new(cluster, 3);
    monitored.expect_alerts("all is well", &[]).await;

    let drain = ["site", "drain", &site, "--for", "2h", "--reason", "new disks"];
    run_admin(&mut monitored.cluster, other, &drain).await;
    let http = monitored.cluster.layout(failing_node).ports.http;
    wait_until("the node says who has drained its site, and until when", TIMEOUT, async || {
        let (status, page) = http_get(http, "/readyz").await?;
        let names_drain = page.contains(&format!("has drained site {site} until 20"));
        (status == 503 && names_drain && page.contains(" UTC: new disks")).then_some(())
    })
    .await;
    monitored.cluster.stop(failing_node).await;
    monitored.expect_alerts("its node is off, as was announced", &[]).await;
    let directory = monitored.cluster.path("");
    let rules = super::recording::rules_path();
    monitored.recording.check_ever_fired(&directory, &rules, &[]).unwrap();

    run_admin(&mut monitored.cluster, other, &["site", "resume", &site]).await;
    monitored
        .expect_alerts("the maintenance has ended, and its node is still off", &SITE_DOWN_ALERTS)
        .await;
    let client = EngineGroup::new().client(&monitored.cluster.engine_config(&[other], ""));
    drop(client.checkout(&[(FEATURE, 31)]).await.unwrap());
    let with_backup = [&SITE_DOWN_ALERTS[..], &["LeaseholdBackupSetActive"]].concat();
    monitored.expect_alerts("a call has used the backup set", &with_backup).await;
    monitored.cluster.start_node(failing_node);
    monitored.expect_alerts("its node is back", &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute: make slow T=alerts"]
async fn alerts_on_a_lost_majority_fire_and_resolve() {
    let cluster = Cluster::start(cluster_settings(), 3, &[(FEATURE, 30)]).await;
    let mut monitored = MonitoredCluster::new(cluster, 3);
    monitored.expect_alerts("all is well", &[]).await;
    let leader = monitored.cluster.leader(1).await;
    let followers = other_nodes(leader);
    let mut engines = EngineGroup::new();
    let config = monitored.cluster.engine_config(&[leader], "");
    engines.add(2, &config, CallPattern { duration_range_ms: (100, 400), ..LONG_CALLS });
    wait_for_running_calls(engines.use_log(), 2, TIMEOUT).await;
    followers.into_iter().for_each(|id| monitored.cluster.kill_9(id));
    let isolated_alerts = [
        "LeaseholdDenied",
        "LeaseholdLeaseLow",
        "LeaseholdNoLeader",
        "LeaseholdNoService",
        "LeaseholdNodeDown",
        "LeaseholdNodeNotReady",
        "LeaseholdProposalsFail",
        "LeaseholdUsageWaits",
    ];
    monitored.expect_alerts("the former leader is isolated", &isolated_alerts).await;
    followers.into_iter().for_each(|id| monitored.cluster.start_node(id));
    engines.stop().await;
    monitored.expect_alerts("there is a majority again", &[]).await;
}

/// The first alert says that the backup set is too small for the calls at a site. The second says
/// that no node can grant the units of a dead site, because their set has an autonomy: the site may
/// keep granting them while it is isolated.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute: make slow T=alerts"]
async fn alerts_on_units_that_would_be_lost_with_a_site_fire_and_resolve() {
    let mut cluster = Cluster::start(cluster_settings(), 3, &[(FEATURE, 10)]).await;
    let failing_node = next_node(cluster.leader(1).await);
    let site = format!("site-{failing_node}");
    let home_set = production_set("homed", Some(&site), [(FEATURE, 10)]).unwrap();
    let license_sets = |autonomy_s| {
        let home_set = LicenseSet { autonomy_s, ..home_set.clone() };
        vec![home_set, backup_set("spare", &[&site], [(FEATURE, 2)]).unwrap()]
    };
    cluster.install_sets(license_sets(None)).await;
    let mut monitored = MonitoredCluster::new(cluster, 3);
    let mut engines = EngineGroup::new();
    engines.add(2, &monitored.cluster.engine_config(&[failing_node], &site), LONG_CALLS);
    wait_for_running_calls(engines.use_log(), 10, TIMEOUT).await;
    let uncovered_alerts = ["LeaseholdSiteLossUncovered"];
    monitored
        .expect_alerts("ten calls run there, and two backup units cover them", &uncovered_alerts)
        .await;
    engines.stop().await;
    monitored.expect_alerts("the calls have ended", &[]).await;

    monitored.cluster.install_sets(license_sets(Some(600))).await;
    wait_until("the units are allocated to the home site", TIMEOUT, async || {
        (monitored.cluster.units_allocated(failing_node, failing_node).await >= 10).then_some(())
    })
    .await;
    monitored.cluster.kill_9(failing_node);
    let unavailable_alerts = [&SITE_DOWN_ALERTS[..], &["LeaseholdUnitsWithheld"]].concat();
    monitored
        .expect_alerts("it may still grant them, as far as the others know", &unavailable_alerts)
        .await;
    monitored.cluster.start_node(failing_node);
    monitored.expect_alerts("it is back", &[]).await;
}

/// The units of a killed process stay frozen until no engine can still use them. The metrics of
/// that time are extrapolated, as if the node restarted again and again.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute: make slow T=alerts"]
async fn an_alert_on_frozen_units_fires_and_resolves() {
    let settings = ClusterSettings { certificate_years: 1, ..ClusterSettings::standard() };
    let cluster = Cluster::start(settings, 1, &[(FEATURE, 10)]).await;
    let mut monitored = MonitoredCluster::new(cluster, 1);
    checkout(&mut monitored.cluster, 5).await;
    monitored.cluster.kill_9(1);
    monitored.cluster.start_node(1);
    monitored
        .expect_alerts(
            "a restarted node holds units of its previous epoch",
            &["LeaseholdUnitsFrozen"],
        )
        .await;
    monitored.expect_alerts("they are released", &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute: make slow T=alerts"]
async fn alerts_on_slow_peers_and_changing_leaders_fire_and_resolve() {
    let settings = ClusterSettings {
        network_mode: NetworkMode::Mesh,
        certificate_years: 1,
        ..ClusterSettings::standard()
    };
    let cluster = Cluster::start(settings, 3, &[(FEATURE, 10)]).await;
    let mut monitored = MonitoredCluster::new(cluster, 3);
    monitored.expect_alerts("all is well", &[]).await;
    let leader = monitored.cluster.leader(1).await;
    let slow_peer = next_node(leader);
    // One round trip is within the deadline of a heartbeat, and one is beyond it.
    for round_trip_ms in [170, 300] {
        let round_trip = Duration::from_millis(round_trip_ms);
        monitored.cluster.mesh().set_round_trip(leader, slow_peer, round_trip);
        monitored.expect_alerts("a node answers late", &["LeaseholdPeerSlow"]).await;
        monitored.cluster.mesh().set_round_trip(leader, slow_peer, Duration::ZERO);
        monitored.expect_alerts("it answers in time", &[]).await;
    }
    // Force five elections, each by pausing the leader.
    for _ in 0..5 {
        let leader = monitored.cluster.leader(1).await;
        monitored.cluster.process(leader).pause();
        let other = next_node(leader);
        wait_until("another node leads", TIMEOUT, async || {
            let new_leader = monitored.cluster.status(other).await.leader?;
            (new_leader != leader).then_some(())
        })
        .await;
        monitored.cluster.process(leader).resume();
        monitored.cluster.wait_until_ready(leader).await;
    }
    monitored.expect_alerts("leaders have changed", &["LeaseholdManyLeaderChanges"]).await;
    monitored.expect_alerts("one leads for long", &[]).await;
}

/// The engines of a site know only a node of another site, as if a firewall kept them from their
/// own.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute: make slow T=alerts"]
async fn an_alert_on_engines_that_can_not_reach_their_own_site_fires_and_resolves() {
    let settings = cluster_settings();
    let cluster = Cluster::start(settings, 3, &[(FEATURE, 10)]).await;
    let mut monitored = MonitoredCluster::new(cluster, 3);
    let mut engines = EngineGroup::new();
    engines.add(1, &monitored.cluster.engine_config(&[2], "site-1"), LONG_CALLS);
    monitored.expect_alerts("the engines may still return", &[]).await;
    // The cluster reports this only after four lifetimes of a checkout.
    for _ in 0..4 {
        sleep_checkout_ttl(&settings).await;
    }
    monitored.expect_alerts("only another site serves them", &["LeaseholdEnginesElsewhere"]).await;
    let status = run_admin(&mut monitored.cluster, 2, &["status", "--details"]).await;
    assert!(status.contains("engines of site site-1 are served by other sites"), "{status}");
    let mut local_engines = engines.successor_group();
    local_engines.add(1, &monitored.cluster.engine_config(&[1], "site-1"), LONG_CALLS);
    monitored.expect_alerts("their own site serves them", &[]).await;
    local_engines.stop().await;
    engines.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute: make slow T=alerts"]
async fn a_backup_site_that_serves_without_a_quorum_sends_only_warnings_about_itself() {
    let mut cluster = Cluster::start(cluster_settings(), 3, &[(FEATURE, 10)]).await;
    let license_sets = vec![
        production_set("production", None, [(FEATURE, 10)]).unwrap(),
        backup_set("spare", &["site-1"], [(FEATURE, 10)]).unwrap(),
    ];
    cluster.install_sets(license_sets).await;
    for (set, node) in [("production", 1), ("spare", 2)] {
        let home = format!("site-{node}");
        let place =
            ["set", "place", set, "--home", &home, "--autonomy", "unlimited", "--reason", "test"];
        run_admin(&mut cluster, 1, &place).await;
        wait_until("the units are at their home", TIMEOUT, async || {
            (cluster.units_allocated(node, node).await >= 10).then_some(())
        })
        .await;
    }
    let mut monitored = MonitoredCluster::new(cluster, 3);
    monitored.expect_alerts("the backup units wait at their home", &[]).await;

    monitored.cluster.kill_9(1);
    monitored.cluster.kill_9(3);
    let serving = ["LeaseholdNodeDown", "LeaseholdServingWithoutLeader"];
    monitored.expect_alerts("only the backup site runs", &serving).await;
    monitored.cluster.start_node(1);
    monitored.cluster.start_node(3);
    monitored.expect_alerts("the others are back", &[]).await;

    monitored.cluster.kill_9(1);
    let stranded = [&SITE_DOWN_ALERTS[..], &["LeaseholdUnitsStranded"]].concat();
    monitored.expect_alerts("a dead node keeps its units", &stranded).await;
}
