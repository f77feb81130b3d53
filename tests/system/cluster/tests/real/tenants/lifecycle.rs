//! A policy through the life of a cluster: an upgrade, restarts, and a restore.

use std::sync::Arc;

use leasehold_client::PolicyRule;
use leasehold_clock::Clock;
use leasehold_cluster_tests::{
    Cluster, ClusterSettings, EngineGroup, Release, SOLD_UNITS, assert_no_loss_or_over_issue,
    leasehold_program, run_admin, sleep_checkout_ttl, wait_for_running_calls,
    wait_for_started_calls, wait_until,
};
use leasehold_local_cluster::use_log::UseLog;

use super::{ASR, TIMEOUT, check_out, denying_rule, start_call};
use crate::backups::{restore, save};
use crate::upgrade::{EngineProgram, restart, start_released};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute: make slow T=tenants"]
async fn a_policy_survives_a_restart_and_a_restore() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 3, &[(ASR, 10)]).await;
    let policy = r#"
        [tenants]
        dialer = { clients = ["engine"], cap = { "asr.*" = 3 } }
        menu = { clients = ["engine"], reserve = { "asr.tier1" = 2 } }
        foreign = { clients = ["canary-engine"] }
    "#;
    cluster.apply_policy(1, policy).await;
    let shown = show_policy(&mut cluster, 1).await;
    assert_policy_is_enforced(&mut cluster, 2).await;

    (1..=3).for_each(|node| cluster.kill_9(node));
    (1..=3).for_each(|node| cluster.start_node(node));
    assert_policy_is_enforced(&mut cluster, 3).await;
    assert_eq!(show_policy(&mut cluster, 3).await, shown);

    let backup = save(&mut cluster, 3).await;
    (1..=3).for_each(|node| cluster.kill_9(node));
    restore(&mut cluster, 4, &backup).await.assert_exit(0, "is restored");
    (4..=5).for_each(|node| cluster.start_node(node));
    cluster.join(5, 4).await;
    assert_policy_is_enforced(&mut cluster, 5).await;
    assert_eq!(show_policy(&mut cluster, 5).await, shown);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes two minutes: make slow T=tenants"]
async fn an_upgraded_cluster_caps_the_engines_of_releases_without_tenants() {
    // Each of the two engines wants 22 units.
    const CAP: u64 = 30;
    let policy = format!(
        r#"
        [tenants]
        legacy = {{ default_for = ["engine"], cap = {{ "asr.*" = {CAP} }} }}
        default = {{ features = [] }}
        "#
    );
    let releases = [Release::FirstEngine, Release::Second].map(Release::programs);
    let mut cluster = start_released(&releases[1], 3, &[SOLD_UNITS]).await;
    let use_log = Arc::new(UseLog::default());
    // The calls last long enough to renew.
    let engines = [(0, "13"), (1, "17")].map(|(index, seconds)| {
        EngineProgram::start_with(
            &releases[index],
            &["22", ASR, seconds],
            index,
            &mut cluster,
            &use_log,
        )
    });
    wait_for_running_calls(&use_log, 44, TIMEOUT).await;
    cluster.try_apply_policy(1, &policy).await.assert_exit(1, "as new as this program");
    for node in 1..=3 {
        restart(&mut cluster, node, &leasehold_program(), &use_log).await;
        cluster.try_apply_policy(node, &policy).await.assert_exit(1, "level");
    }
    run_admin(&mut cluster, 1, &["cluster", "level", "--raise"]).await;
    cluster.apply_policy(1, &policy).await;
    // The first calls under the cap begin when those above it have ended.
    wait_for_started_calls(&use_log, use_log.calls_started() + 20, TIMEOUT).await;
    let capped_from_ms = Clock::Steady.now();
    cluster.kill_9(1);
    sleep_checkout_ttl(&ClusterSettings::standard()).await;
    for index in [0, 1] {
        wait_until("each release's engine has calls", TIMEOUT, async || {
            (use_log.calls_running_where(Clock::Steady.now(), |engine| engine == index) > 0)
                .then_some(())
        })
        .await;
    }
    for engine in engines {
        engine.stop();
    }
    let mut summary = use_log.summary();
    summary.intervals.retain(|used| used.until_ms > capped_from_ms);
    println!("{} calls of earlier releases ran under the cap", summary.intervals.len());
    assert_eq!(summary.peak_in_use(ASR), CAP);
    assert_no_loss_or_over_issue(&use_log, &[SOLD_UNITS]);
}

/// Takes all ten units, each as soon as a failed node has released it.
async fn assert_policy_is_enforced(cluster: &mut Cluster, node: u64) {
    let client = EngineGroup::new().client(&cluster.engine_config(&[node], ""));
    let _calls = [start_call(&client, "dialer", 3).await, start_call(&client, "", 5).await];
    start_call(&client, "menu", 2).await.checkin().await.unwrap();
    for (tenant, rule) in [
        ("dialer", PolicyRule::CapReached),
        ("", PolicyRule::ReservedForOthers),
        ("foreign", PolicyRule::TenantNotAllowed),
    ] {
        // Each attempt must fail. One that times out before the leader has answered names no rule.
        wait_until(&format!("a denial names {rule:?}"), TIMEOUT, async || {
            let error = check_out(&client, tenant, 1).await.unwrap_err();
            (denying_rule(&error) == Some(rule)).then_some(())
        })
        .await;
    }
}

async fn show_policy(cluster: &mut Cluster, node: u64) -> serde_json::Value {
    let shown = run_admin(cluster, node, &["policy", "show", "--output", "json"]).await;
    serde_json::from_str::<serde_json::Value>(&shown).unwrap().get("tenants").unwrap().clone()
}
