//! With a backup set, no single fault turns a caller away. Each scene has as many phone lines as production units,
//! the default timings, and 20 ms between the sites. It prints one row. `make slow T=full-use` runs all.

mod faults;
mod scene;

use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_cluster_tests::surroundings::rerun_in_own_namespaces;
use leasehold_cluster_tests::{
    CallPattern, Cluster, ClusterSettings, EngineGroup, assert_no_loss_or_over_issue, run_admin,
    sleep_for, wait_for_started_calls,
};

use self::faults::Fault;
use self::scene::{History, Layout, Scene};

/// By then, a dead node's units are free again, and each call that ran at the fault was renewed or lost.
const FAULT_TIME: Duration = Duration::from_secs(45);

macro_rules! scenes {
    ($module:ident: $layout:ident, $history:ident: $($name:ident)+) => {
        mod $module {
            use super::*;
            $(
                #[tokio::test(flavor = "multi_thread")]
                #[ignore = "takes 90 seconds: make slow T=full-use"]
                async fn $name() {
                    let test = concat!("full_use::", stringify!($module), "::", stringify!($name));
                    if rerun_in_own_namespaces(test) {
                        let scene = Scene::start(Layout::$layout, History::$history).await;
                        survive(scene, stringify!($name), test).await;
                    }
                }
            )+
        }
    };
}

// In 1+1+1, each node is a site. In 1+1, the follower is west, and the leader is east.
scenes!(three_sites: ThreeSites, Fresh:
    follower_killed follower_silent leader_killed leader_silent disk_hangs crash link_cut firewall
    line_cut line_half line_cut_west_leads line_half_west_leads east_alone east_alone_west_leads);
scenes!(one_site: OneSite, Fresh:
    follower_killed follower_silent leader_killed leader_silent disk_hangs crash link_cut firewall);
scenes!(one_and_one: OneAndOne, Fresh:
    follower_killed follower_silent leader_killed leader_silent disk_hangs crash link_cut firewall
    line_cut line_half line_cut_west_leads line_half_west_leads);
scenes!(with_witness: WithWitness, Fresh:
    follower_killed follower_silent leader_killed leader_silent disk_hangs crash link_cut firewall east_killed east_silent
    line_cut line_half line_cut_west_leads line_half_west_leads east_alone east_alone_west_leads);
scenes!(two_and_two: TwoAndTwo, Fresh:
    follower_killed follower_silent leader_killed leader_silent disk_hangs crash link_cut firewall east_killed east_silent
    west_killed
    line_cut line_half line_cut_west_leads line_half_west_leads);
scenes!(capped: ThreeSites, Capped:
    follower_killed follower_silent leader_killed leader_silent disk_hangs crash link_cut firewall
    line_cut);
scenes!(renewed: OneAndOne, Renewed:
    follower_killed follower_silent leader_killed leader_silent disk_hangs crash link_cut firewall);

async fn survive(mut scene: Scene, fault: &'static str, name: &str) {
    let with_other_leader = fault.strip_suffix("_west_leads");
    let fault = Fault::named(with_other_leader.unwrap_or(fault));
    if with_other_leader.is_some() {
        scene.move_leader_to("west").await;
    }
    if matches!(fault, Fault::EastAlone) {
        scene.give_autonomy().await;
    }
    scene.start_markers();
    let fault_ms = scene.warm_up().await;
    fault.inject(&mut scene).await;
    sleep_for(FAULT_TIME).await;
    scene.assert_witness_grants_nothing(fault.parts_east_from_west()).await;
    fault.repair(&mut scene).await;
    scene.judge(name, fault_ms).await;
}

/// Elections, rolling restarts and slow disks may start the backup set. The vendor sees that only if it was used.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes an hour: make slow T=busy-hour"]
async fn a_busy_hour_shows_the_vendor_no_unused_activation() {
    if !rerun_in_own_namespaces("full_use::a_busy_hour_shows_the_vendor_no_unused_activation") {
        return;
    }
    let minutes: u64 = std::env::var("LEASEHOLD_MINUTES").map_or(60, |text| text.parse().unwrap());
    let mut scene = Scene::start(Layout::ThreeSites, History::Fresh).await;
    let start_ms = scene.warm_up().await;
    let nodes = scene.nodes();
    for round in (0..).take_while(|_| Clock::Steady.now() < start_ms + minutes * 60_000) {
        let cluster = &mut scene.cluster;
        match round % 3 {
            0 => {
                let leader = cluster.leader(1).await.to_string();
                run_admin(cluster, 1, &["node", "step-down", &leader]).await;
            }
            1 => {
                for &node in &nodes {
                    cluster.stop(node).await;
                    cluster.start_node(node);
                    cluster.wait_until_ready(node).await;
                    sleep_for(Duration::from_secs(10)).await;
                }
            }
            _ => {
                nodes.iter().for_each(|node| cluster.delay_syncs(*node, Duration::from_millis(250)))
            }
        }
        // Long enough for the set to return to standby.
        sleep_for(2 * FAULT_TIME).await;
        nodes.iter().for_each(|node| cluster.delay_syncs(*node, Duration::ZERO));
    }
    scene.assert_only_used_activations_count().await;
    scene.judge("a busy hour", start_ms).await;
}

/// Each line calls again as soon as its call has ended, so it needs the very unit that it has just given back.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes four minutes: make slow T=full-use"]
async fn ten_patch_days_without_a_backup_set_deny_nobody() {
    const UNITS: (&str, u64) = ("asr.tier1", 30);
    let mut cluster = Cluster::start(ClusterSettings::standard(), 3, &[UNITS]).await;
    let lines = CallPattern {
        features: &[(UNITS.0, 1)],
        concurrent_calls: 10,
        duration_range_ms: (200, 1_200),
        wait_ms: 0,
    };
    let mut engines = EngineGroup::new();
    engines.add(3, &cluster.engine_config(&[1, 2, 3], ""), lines);
    wait_for_started_calls(engines.use_log(), 300, FAULT_TIME).await;
    let start_ms = Clock::Steady.now();
    for node in [1, 2, 3].repeat(10) {
        let gate = ["failover", "what-if", "--node", &node.to_string(), "--wait", "1m"];
        run_admin(&mut cluster, 1, &gate).await;
        cluster.stop(node).await;
        cluster.start_node(node);
        cluster.wait_until_ready(node).await;
        wait_for_started_calls(
            engines.use_log(),
            engines.use_log().calls_started() + 200,
            FAULT_TIME,
        )
        .await;
    }
    engines.stop().await;
    let denied = engines.errors_since(start_ms);
    println!(
        "ROW ten patch days: {} served, {} denied",
        engines.counts().ended,
        denied.lines().count()
    );
    assert_no_loss_or_over_issue(engines.use_log(), &[UNITS]);
    assert_eq!(denied, "");
}
