//! Scripted scenarios for the [checker of history](leasehold_cluster_tests::history_check), which compares the numbers
//! that operators see with what happened to callers. A scenario that notes no fault must be exact
//! throughout. The history has whole minutes, so a scenario takes three to five, and mostly waits.

mod plain_engine;
mod rules;
mod scenario;

use std::sync::Arc;
use std::time::Duration;

use leasehold_client::CheckoutOptions;
use leasehold_clock::Clock;
use leasehold_cluster_tests::{sleep_for, wait_until};
use leasehold_local_cluster::vendor::backup_set;
use leasehold_types::entitlement::{Date, LicenseSet};

use self::scenario::{
    Engine, PLENTIFUL, PLENTIFUL_UNITS, RUSH, SITES, Scenario, TIMEOUT, TIMINGS, engines_at,
    production, today,
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make slow T=breakdowns"]
async fn calls_that_change_nodes_and_callers_that_ask_each_node_count_once() {
    let mut scenario = Scenario::start().await;
    for _ in 0..2 {
        for engine in &scenario.engines {
            if let Engine::Plain(engine) = engine {
                engine.prefer_next_node();
            }
        }
        scenario.wait_for_renewals().await;
        scenario.check_holders().await;
    }
    scenario.order("site drain site-2").await;
    scenario.rush().await;
    scenario.order("site resume site-2").await;
    scenario.close().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make slow T=breakdowns"]
async fn calls_count_once_when_they_flee_from_a_cut_and_from_a_dead_leader() {
    let mut scenario = Scenario::start().await;
    let from_ms = Clock::Steady.now();
    scenario.cluster.cut_both_ways(engines_at(3), 3);
    scenario.wait_for_renewals().await;
    scenario.check_holders().await;
    scenario.cluster.heal();
    scenario.rush().await;
    let leader = scenario.cluster.leader(1).await;
    scenario.cluster.kill_9(leader);
    scenario.rush().await;
    scenario.wait_for_renewals().await;
    scenario.restart(&[leader]).await;
    scenario.history_check.note_fault_since(from_ms);
    scenario.close().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make slow T=breakdowns"]
async fn calls_count_once_when_a_contract_is_renewed_at_midnight() {
    let day = today();
    let next_day = Date::from_unix_ms(day.end_ms().cast_signed()).unwrap();
    let old = LicenseSet { contract_end: day, maintenance_until: day, ..production("old") };
    let renewed = LicenseSet { starts: next_day, ..production("renewed") };
    let mut scenario = Scenario::form(day, vec![old, renewed], &SITES).await;
    scenario.start_long_calls().await;
    assert!(scenario.history_check.unix_ms() < day.end_ms(), "the calls began too late");
    scenario.open().await;
    let is_midnight = async || (scenario.history_check.unix_ms() >= day.end_ms()).then_some(());
    wait_until("midnight", TIMEOUT, is_midnight).await;
    wait_for_calls_in_set(&mut scenario, "renewed").await;
    scenario.check_holders().await;
    scenario.close().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make slow T=breakdowns"]
async fn calls_count_once_when_their_backup_set_stands_down() {
    let all_units = [(PLENTIFUL, PLENTIFUL_UNITS)];
    let spare = backup_set("spare", &["any"], all_units).unwrap();
    let mut scenario = Scenario::form(today(), vec![production("production"), spare], &SITES).await;
    // One checkout fills the production set, so that the long calls begin in the backup set.
    let Engine::Sdk(client) = scenario.engines[0].clone() else { panic!("not the SDK") };
    let options = CheckoutOptions { wait_ms: 20_000, ..CheckoutOptions::default() };
    let filler = client.checkout_with(&all_units, options).await.unwrap();
    let activated_ms = Clock::Steady.now();
    scenario.order("failover activate spare").await;
    scenario.start_long_calls().await;
    filler.checkin().await.unwrap();
    scenario.open().await;
    wait_for_calls_in_set(&mut scenario, "spare").await;
    scenario.order("failover stand-down spare").await;
    wait_for_calls_in_set(&mut scenario, "production").await;
    scenario.history_check.note_units_in_force(&all_units, activated_ms..Clock::Steady.now());
    scenario.check_holders().await;
    scenario.close().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make slow T=breakdowns"]
async fn an_outage_without_a_quorum_shows_its_callers() {
    play_outage(&[1, 2], TIMINGS.lease_ms).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make slow T=breakdowns"]
async fn an_outage_of_all_nodes_shows_its_callers() {
    play_outage(&SITES, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make slow T=breakdowns"]
async fn calls_that_lose_their_license_at_healthy_nodes_are_counted() {
    let mut scenario = Scenario::start().await;
    let from_ms = Clock::Steady.now();
    let calls = scenario.use_log.calls_running_where(from_ms, |engine| engine < 2);
    SITES.iter().for_each(|node| scenario.cluster.cut_both_ways(engines_at(1), *node));
    // Only the SDK can tell healthy nodes of a caller who reached none of them.
    scenario.engines[0]
        .clone()
        .call(Arc::clone(&scenario.use_log), PLENTIFUL, Duration::ZERO)
        .await;
    scenario.wait_for_lost_calls(calls).await;
    // Until the engines return, the nodes can't tell them from crashed ones.
    wait_until("the checkouts are abandoned", Duration::from_secs(30), async || {
        scenario.cluster.status(1).await.callers.filter(|callers| callers.abandoned >= calls as u64)
    })
    .await;
    // A request that was held back would be granted to nobody.
    SITES.iter().for_each(|node| scenario.cluster.mesh().route(engines_at(1), *node).reset());
    scenario.cluster.heal();
    let Engine::Plain(plain) = &scenario.engines[1] else { unreachable!() };
    plain.renew_lapsed().await;
    scenario.history_check.note_fault_since(from_ms);
    let verdict = scenario.close().await;
    assert_eq!(verdict.lost_calls.shown, verdict.lost_calls.observed);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make slow T=breakdowns"]
async fn the_numbers_survive_the_replacement_of_every_node() {
    let mut scenario =
        Scenario::form(today(), vec![production("production")], &[1, 2, 3, 4, 5, 6]).await;
    scenario.start_long_calls().await;
    scenario.open().await;
    // Only the old nodes see this minute, and it must stay exact.
    scenario.rush().await;
    scenario.history_check.wait_for_calm_minute().await;
    scenario.wait_for_renewals().await;
    let from_ms = Clock::Steady.now();
    for old in SITES {
        let new = old + 3;
        scenario.cluster.start_node(new);
        scenario.cluster.join(new, old).await;
        scenario.cluster.wait_for_voters(4).await;
        scenario.cluster.remove(old, new).await;
        scenario.cluster.wait_for_removal_exit(old).await;
    }
    scenario.history_check.note_fault_since(from_ms);
    scenario.close().await;
}

/// Kills these nodes until all calls have lapsed. Service ends within `grace_ms` after the kill.
async fn play_outage(nodes: &[u64], grace_ms: u64) {
    let mut scenario = Scenario::start().await;
    scenario.wait_for_renewals().await;
    let from_ms = Clock::Steady.now();
    let calls = scenario.use_log.calls_running(from_ms);
    let is_plain = |number: usize| matches!(scenario.engines[number], Engine::Plain(_));
    let plain_calls = scenario.use_log.calls_running_where(from_ms, is_plain);
    nodes.iter().for_each(|id| scenario.cluster.kill_9(*id));
    sleep_for(Duration::from_millis(grace_ms)).await;
    let outage_from_ms = Clock::Steady.now();
    scenario.rush().await;
    scenario.wait_for_lost_calls(calls).await;
    scenario.history_check.note_outage_since(outage_from_ms);
    scenario.restart(nodes).await;
    scenario.history_check.note_fault_since(from_ms);
    let verdict = scenario.close().await;
    // A mark excuses only the calls of engines without the SDK, because the SDK reports its own.
    let plain_callers = SITES.len() * RUSH.len();
    for (tally, excused) in
        [(verdict.went_without, plain_callers), (verdict.lost_calls, plain_calls)]
    {
        let least = tally.observed - excused as u64;
        assert!((least..=tally.observed).contains(&tally.shown), "{tally}");
    }
}

async fn wait_for_calls_in_set(scenario: &mut Scenario, set: &str) {
    let calls = scenario.use_log.calls_running(Clock::Steady.now()) as u64;
    wait_until(&format!("all calls use the set {set}"), TIMEOUT, async || {
        let pools = scenario.cluster.status(1).await.pools;
        pools.iter().any(|pool| pool.set == set && pool.in_use >= calls).then_some(())
    })
    .await;
}
