//! Two data centers fail over without an operator, while a capped tenant uses 90 % of the licenses. The engines of
//! both sites survive each fault. `make slow T=two-sites` runs all layouts with the default timings.

mod fixture;
mod life;
pub(crate) mod load;

use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_cluster_tests::surroundings::rerun_in_own_namespaces;
use leasehold_cluster_tests::{
    ClusterSettings, EngineGroup, leasehold_program, released_programs, run_command, wait_until,
};
use leasehold_ledger::time::Timings;

use self::fixture::{Layout, TwoSites};
use self::load::{Load, UNITS};
use crate::recovery::run_line;

const TIMEOUT: Duration = Duration::from_secs(90);
/// The manual promises service this long after the loss of a site, and after a crash.
const FAILOVER_LIMIT_MS: u64 = 20_000;
const RESTART_LIMIT_MS: u64 = 35_000;

const ONE_AND_ONE: Layout = Layout { east: &[1], west: &[2] };
const TWO_AND_ONE: Layout = Layout { east: &[1, 2], west: &[3] };
const TWO_AND_TWO: Layout = Layout { east: &[1, 2], west: &[3, 4] };

/// Defines tests that each play a scene in namespaces of their own.
macro_rules! scenes {
    (#[$attribute:meta] $start:ident: $($name:ident: $scene:ident($layout:expr);)+) => {$(
        #[tokio::test(flavor = "multi_thread")]
        #[$attribute]
        async fn $name() {
            if rerun_in_own_namespaces(concat!("two_sites::", stringify!($name))) {
                $scene($start($layout).await).await;
            }
        }
    )+};
}

scenes! {
    /// Part of `make system-test`.
    start_quick:
    the_backup_site_serves_through_a_crash_and_is_billed_once: lose_east(ONE_AND_ONE);
    a_rolling_restart_denies_no_caller: restart_each_node(ONE_AND_ONE);
}

scenes! {
    #[ignore = "takes minutes: make slow T=two-sites"]
    start_standard:
    east_of_1_and_1_dies: lose_east(ONE_AND_ONE);
    east_of_2_and_1_dies: lose_east(TWO_AND_ONE);
    east_of_2_and_2_dies: lose_east(TWO_AND_TWO);
    west_of_1_and_1_dies: lose_west(ONE_AND_ONE);
    west_of_2_and_1_dies: lose_west(TWO_AND_ONE);
    west_of_2_and_2_dies: lose_west(TWO_AND_TWO);
    the_link_of_1_and_1_is_cut: lose_link(ONE_AND_ONE);
    the_link_of_2_and_1_is_cut: lose_link(TWO_AND_ONE);
    the_link_of_2_and_2_is_cut: lose_link(TWO_AND_TWO);
    one_production_node_of_2_and_1_dies: lose_one_production_node(TWO_AND_ONE);
    one_production_node_of_2_and_2_dies: lose_one_production_node(TWO_AND_TWO);
    each_node_of_1_and_1_restarts: restart_each_node(ONE_AND_ONE);
    each_node_of_2_and_2_restarts: restart_each_node(TWO_AND_TWO);
    each_node_of_1_and_1_stops_for_maintenance: stop_each_node_for_long(ONE_AND_ONE);
    west_of_1_and_1_takes_over: take_over(ONE_AND_ONE);
    west_of_2_and_2_takes_over: take_over(TWO_AND_TWO);
    a_copied_or_restored_directory_never_resumes: start_from_copy(ONE_AND_ONE);
}

scenes! {
    #[ignore = "builds an earlier release: make slow T=two-sites"]
    start_released:
    the_nodes_of_1_and_1_are_upgraded_and_rolled_back: upgrade_and_roll_back(ONE_AND_ONE);
    the_nodes_of_2_and_2_are_upgraded_and_rolled_back: upgrade_and_roll_back(TWO_AND_TWO);
}

async fn start_released(layout: Layout) -> TwoSites {
    TwoSites::start_released(layout).await
}

async fn start_standard(layout: Layout) -> TwoSites {
    TwoSites::start(layout, Timings::default()).await
}

/// A longer checkout leaves calls time to move on a busy machine.
async fn start_quick(layout: Layout) -> TwoSites {
    let timings = Timings { checkout_ttl_ms: 15_000, ..ClusterSettings::quick().timings };
    TwoSites::start(layout, timings).await
}

async fn lose_east(sites: TwoSites) {
    assert_eq!(survive(sites, |sites| sites.power_off(sites.layout.east)).await, 1);
}

/// Only east's own crash can activate the backup set.
async fn lose_west(sites: TwoSites) {
    assert!(survive(sites, |sites| sites.power_off(sites.layout.west)).await <= 1);
}

async fn lose_link(sites: TwoSites) {
    assert_eq!(survive(sites, |sites| sites.cut_link()).await, 1);
}

/// During the outage, all living nodes crash and start again. Returns the activations that the vendor knows.
async fn survive(mut sites: TwoSites, fault: fn(&mut TwoSites)) -> u64 {
    let load = fail_over(&mut sites, fault).await;
    let crash_ms = Clock::Steady.now();
    for node in sites.cluster.started_nodes() {
        sites.cluster.kill_9(node);
        sites.cluster.start_node(node);
    }
    load.assert_serves_within("crash", crash_ms, RESTART_LIMIT_MS).await;
    fail_back(sites, load).await
}

async fn lose_one_production_node(mut sites: TwoSites) {
    let mut holdings = Vec::new();
    let load = sites.start_load().await;
    for &node in sites.layout.east {
        holdings.push((sites.cluster.units_allocated(1, node).await, node));
    }
    let (_, busiest) = holdings.into_iter().max().unwrap();
    let fault_ms = Clock::Steady.now();
    sites.power_off(&[busiest]);
    load.assert_serves_within("outage", fault_ms, FAILOVER_LIMIT_MS).await;
    assert_eq!(fail_back(sites, load).await, 1);
}

async fn fail_over(sites: &mut TwoSites, fault: fn(&mut TwoSites)) -> Load {
    let load = sites.start_load().await;
    let fault_ms = Clock::Steady.now();
    fault(sites);
    load.assert_serves_within("outage", fault_ms, FAILOVER_LIMIT_MS).await;
    load
}

async fn fail_back(mut sites: TwoSites, mut load: Load) -> u64 {
    let repair_ms = Clock::Steady.now();
    sites.repair().await;
    load.assert_denies_nobody("return", repair_ms).await;
    // The SDK takes a minute to move running calls home, whatever the timings are.
    if sites.timings == Timings::default() {
        sites.wait_until_armed().await;
        println!(
            "return: spare is on standby after {}s",
            (Clock::Steady.now() - repair_ms) / 1_000
        );
        load.assert_denies_nobody("standby", repair_ms).await;
        load.assert_denies_nobody("the nodes share the cap again", repair_ms).await;
    }
    let recognitions = load.finish().await;
    sites.wait_until_armed().await;
    sites.settle_with_vendor(recognitions).await
}

async fn restart_each_node(mut sites: TwoSites) {
    let mut load = sites.start_load().await;
    let start_ms = Clock::Steady.now();
    sites.restart_each_node().await;
    load.assert_denies_nobody("restarts", start_ms).await;
    assert!(sites.settle_with_vendor(load.finish().await).await <= 1);
}

/// The upgrade is rolled back and repeated. After the format level has risen, east dies.
async fn upgrade_and_roll_back(mut sites: TwoSites) {
    let (old, new) = (released_programs().join("leasehold"), leasehold_program());
    let load = sites.start_load().await;
    for (step, program) in [("upgrade", &new), ("rollback", &old), ("second upgrade", &new)] {
        let start_ms = Clock::Steady.now();
        sites.cluster.set_program(program);
        sites.restart_each_node().await;
        sites.assert_nodes_run(program).await;
        load.assert_denies_nobody(step, start_ms).await;
    }
    let raise_ms = Clock::Steady.now();
    run_line(&mut sites.cluster, 1, "cluster level --raise").await.assert_exit(0, "");
    sites.wait_until_armed().await;
    load.assert_denies_nobody("new format level", raise_ms).await;

    let fault_ms = Clock::Steady.now();
    sites.power_off(sites.layout.east);
    load.assert_denies_nobody("outage", fault_ms).await;
    // The outage activates spare, and each round of restarts may.
    let activations = fail_back(sites, load).await;
    assert!((1..=4).contains(&activations), "{activations} activations");
}

/// Each node stays away for longer than a checkout lasts.
async fn stop_each_node_for_long(mut sites: TwoSites) {
    let mut load = sites.start_load().await;
    let start_ms = Clock::Steady.now();
    for node in sites.layout.nodes() {
        let stop_ms = Clock::Steady.now();
        sites.cluster.stop(node).await;
        load.assert_denies_nobody(&format!("stop of node {node}"), stop_ms).await;
        sites.repair().await;
        sites.wait_until_armed().await;
    }
    load.assert_denies_nobody("maintenance", start_ms).await;
    assert_eq!(sites.settle_with_vendor(load.finish().await).await, 1);
}

/// East's journals are gone with it, so the bill can't be exact.
async fn take_over(mut sites: TwoSites) {
    let mut load = fail_over(&mut sites, |sites| sites.power_off(sites.layout.east)).await;
    let Layout { east, west } = sites.layout;
    let cluster = &mut sites.cluster;
    let lost: Vec<String> = east.iter().map(u64::to_string).collect();
    let takeover = format!("recover --lost {} --confirm {}", lost.join(","), cluster.id());
    let takeover_ms = Clock::Steady.now();
    run_line(cluster, west[0], &takeover).await.assert_exit(0, "The takeover is done");
    // Two survivors hold back the units of calls that change between them during their restarts.
    let held_back_ms = Clock::Steady.now() - takeover_ms + RESTART_LIMIT_MS;
    let limit_ms = if west.len() > 1 { held_back_ms } else { 0 };
    load.assert_serves_within("takeover", takeover_ms, limit_ms).await;

    let client = EngineGroup::new().client(&cluster.engine_config(west, "west"));
    let more_than_spare_has = [(UNITS.0, UNITS.1)];
    client
        .checkout(&more_than_spare_has)
        .await
        .map(drop)
        .expect_err("east may still grant its set");
    for node in east {
        let statement = format!("node fence {node} --gone --reason flood");
        run_line(cluster, west[0], &statement).await.assert_exit(0, "");
    }
    load.assert_denies_nobody("east is gone", Clock::Steady.now()).await;
    wait_until("west grants both sets", TIMEOUT, async || {
        client.checkout(&more_than_spare_has).await.ok()
    })
    .await;
    load.finish().await;
}

/// After a planned stop, the original directory grants at once, and so would a copy that resumed.
async fn start_from_copy(mut sites: TwoSites) {
    sites.power_off(sites.layout.west);
    let cluster = &mut sites.cluster;
    let data = cluster.layout(1).data_dir();
    let original = cluster.path("original");
    let replace_by_copy = || {
        std::fs::rename(&data, &original).unwrap();
        run_command(&format!("cp -a {} {}", original.display(), data.display())).unwrap();
    };
    let client = EngineGroup::new().client(&cluster.engine_config(&[1], "east"));
    let time_to_grant_ms = async || {
        let start_ms = Clock::Steady.now();
        wait_until("a grant", TIMEOUT, async || client.checkout(&[(UNITS.0, 1)]).await.ok()).await;
        Clock::Steady.now() - start_ms
    };
    cluster.stop(1).await;
    replace_by_copy();
    for (flags, reason) in [(&[][..], "is a copy"), (&["--restored"], "is not alone")] {
        cluster.start_node_with(1, flags);
        cluster.process(1).wait_for_exit(TIMEOUT).await.expect("a copy does not start");
        cluster.discard(1);
        assert!(cluster.log_since(1, 0).contains(reason), "{flags:?}");
    }
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&original, &data).unwrap();
    cluster.start_node(1);
    assert!(time_to_grant_ms().await < sites.timings.lease_ms, "the original has not resumed");

    // The only member may start from a restored directory, and then waits for its forgotten calls.
    let takeover = format!("recover --lost 2 --confirm {}", cluster.id());
    run_line(cluster, 1, &takeover).await.assert_exit(0, "The takeover is done");
    cluster.stop(1).await;
    replace_by_copy();
    cluster.start_node_with(1, &["--restored", "--longest-checkout", "45s"]);
    let waited_ms = time_to_grant_ms().await;
    assert!(waited_ms >= 45_000, "a restored directory grants after {waited_ms} ms");
}
