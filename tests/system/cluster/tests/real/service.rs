//! Measures how many new callers a fault turns away, on three nodes with default timings.
//!
//! Three features have 100 units each, and 70, 90 and 100 phone lines. So every caller who is
//! denied had a free unit. Each test prints one row: the lost calls, the share of callers who were
//! denied from the fault until normal service, and the time from the fault's end to the last denial.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_cluster_tests::phone_lines::{
    self, LINE_COUNT, LINE_UNITS, SHORT_CALL_MS, denials_by_load, denied_callers,
};
use leasehold_cluster_tests::{
    Cluster, ClusterSettings, EngineGroup, HANGING_SYNC, NetworkMode, RESUMPTION_MS,
    assert_not_over_issued, fetch_metric, run_admin, sleep_for, wait_for_running_calls,
};
use leasehold_local_cluster::loads::DenialsByLoad;
use leasehold_local_cluster::use_log::UseLog;

use crate::node_ids::next_node;

const NODES: [u64; 3] = [1, 2, 3];
const ENGINE_PARTY: u64 = 1_000;
/// All lines begin together. After this time, their calls end at a steady rate.
const WARM_UP: Duration = Duration::from_secs(20);
/// A lease and a checkout's lifetime: for so long, a crash may keep units frozen.
const CRASH_EFFECT: Duration = Duration::from_secs(40);
/// How long calls continue after a fault. By then, a call that could not be renewed has lapsed.
const AFTERMATH: Duration = Duration::from_secs(36);
/// An outage that is longer than a lease, and that running calls survive.
const SHORT_OUTAGE: Duration = Duration::from_secs(15);
const SLOW_DISK_TIME: Duration = Duration::from_secs(40);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 100 seconds: make slow T=service"]
async fn a_rolling_restart_of_all_nodes_denies_no_caller() {
    let mut scene = ServiceScene::start(NetworkMode::Direct).await;
    scene.restart_each_node().await;
    scene.measure("rolling restart").await.assert_goal_of_planned_work();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 100 seconds: make slow T=service"]
async fn a_rolling_restart_denies_no_caller_of_a_capped_tenant() {
    let entitled = LINE_UNITS.map(|(feature, cap)| (feature, 2 * cap));
    let mut cluster = Cluster::start(ClusterSettings::standard(), 3, &entitled).await;
    let caps = LINE_UNITS.map(|(feature, units)| format!("{feature:?} = {units}")).join(", ");
    let rules = format!(r#"{{ clients = ["engine"], cap = {{ {caps} }} }}"#);
    cluster.apply_policy(1, &format!("tenants.acme = {rules}")).await;
    let mut scene = ServiceScene::warm_up(cluster, EngineGroup::for_tenant("acme")).await;
    scene.restart_each_node().await;
    scene.measure("rolling restart, capped tenant").await.assert_goal_of_planned_work();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 100 seconds: make slow T=service"]
async fn a_drain_denies_no_caller() {
    let mut scene = ServiceScene::start(NetworkMode::Direct).await;
    let cluster = &mut scene.cluster;
    run_admin(cluster, 1, &["site", "drain", "site-3", "--reason", "new disks"]).await;
    // The site's short calls end, and its long ones still run when the node stops.
    sleep_for(Duration::from_millis(SHORT_CALL_MS.1)).await;
    cluster.stop(3).await;
    cluster.start_node(3);
    cluster.wait_until_live(3).await;
    run_admin(cluster, 1, &["site", "resume", "site-3"]).await;
    scene.measure("a site is drained, restarted and resumed").await.assert_goal_of_planned_work();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 100 seconds: make slow T=service"]
async fn a_killed_leader_denies_few_callers() {
    let mut scene = ServiceScene::start(NetworkMode::Direct).await;
    let leader = scene.cluster.leader(1).await;
    scene.cluster.kill_9(leader);
    sleep_for(CRASH_EFFECT).await;
    scene.cluster.start_node(leader);
    scene.measure("the leader is killed, and down for 40 s").await.assert_goal_of_a_crash();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 100 seconds: make slow T=service"]
async fn a_hanging_disk_of_the_leader_is_no_worse_than_a_kill() {
    let mut scene = ServiceScene::start(NetworkMode::Direct).await;
    let leader = scene.cluster.leader(1).await;
    scene.cluster.delay_syncs(leader, HANGING_SYNC);
    sleep_for(CRASH_EFFECT).await;
    scene.cluster.discard(leader);
    scene.cluster.delay_syncs(leader, Duration::ZERO);
    scene.cluster.start_node(leader);
    scene.measure("the leader's disk hangs for 40 s").await.assert_goal_of_a_crash();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 100 seconds: make slow T=service"]
async fn service_resumes_soon_after_a_pause_of_all_nodes() {
    let mut scene = ServiceScene::start(NetworkMode::Direct).await;
    for id in NODES {
        scene.cluster.process(id).pause();
    }
    sleep_for(SHORT_OUTAGE).await;
    for id in NODES {
        scene.cluster.process(id).resume();
    }
    let row = scene.measure("all nodes pause for 15 s").await;
    assert!(row.calls_lost == 0 && row.normal_after_ms <= RESUMPTION_MS, "{row}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 100 seconds: make slow T=service"]
async fn service_resumes_soon_after_a_partition_of_all_nodes() {
    let mut scene = ServiceScene::start(NetworkMode::Mesh).await;
    for id in NODES {
        scene.cluster.cut_both_ways(id, next_node(id));
    }
    sleep_for(SHORT_OUTAGE).await;
    scene.cluster.heal();
    let row = scene.measure("all nodes are partitioned for 15 s").await;
    assert!(row.calls_lost == 0 && row.normal_after_ms <= RESUMPTION_MS, "{row}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 100 seconds: make slow T=service"]
async fn syncs_of_one_second_lose_no_call_while_the_leader_restarts() {
    let mut scene = ServiceScene::start(NetworkMode::Direct).await;
    let leader = scene.cluster.leader(1).await;
    scene.delay_all_syncs(Duration::from_secs(1));
    scene.cluster.stop(leader).await;
    scene.cluster.start_node(leader);
    sleep_for(SLOW_DISK_TIME).await;
    scene.delay_all_syncs(Duration::ZERO);
    let row = scene.measure("syncs take 1 s, and the leader restarts").await;
    assert_eq!(row.calls_lost, 0, "{row}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 100 seconds: make slow T=service"]
async fn syncs_of_one_second_lose_no_call_if_the_leader_is_killed_and_restarts() {
    let mut scene = ServiceScene::start(NetworkMode::Direct).await;
    let leader = scene.cluster.leader(1).await;
    scene.delay_all_syncs(Duration::from_secs(1));
    scene.cluster.kill_9(leader);
    scene.cluster.start_node(leader);
    sleep_for(SLOW_DISK_TIME).await;
    scene.delay_all_syncs(Duration::ZERO);
    let row = scene.measure("syncs take 1 s, and the leader is killed and restarts").await;
    assert_eq!(row.calls_lost, 0, "{row}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 100 seconds: make slow T=service"]
async fn syncs_of_two_seconds_lose_no_call() {
    let mut scene = ServiceScene::start(NetworkMode::Direct).await;
    scene.delay_all_syncs(Duration::from_secs(2));
    sleep_for(SLOW_DISK_TIME).await;
    scene.delay_all_syncs(Duration::ZERO);
    let row = scene.measure("syncs take 2 s").await;
    assert_eq!(row.calls_lost, 0, "{row}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 100 seconds: make slow T=service"]
async fn syncs_of_one_second_lose_no_call_at_70_percent_if_the_leader_stays_dead() {
    let mut scene = ServiceScene::start(NetworkMode::Direct).await;
    let leader = scene.cluster.leader(1).await;
    scene.delay_all_syncs(Duration::from_secs(1));
    scene.cluster.kill_9(leader);
    sleep_for(SLOW_DISK_TIME).await;
    scene.delay_all_syncs(Duration::ZERO);
    let row = scene.measure("syncs take 1 s, and the leader is dead").await;
    assert_eq!(row.lost_by_load[0], 0, "{row}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 100 seconds: make slow T=service"]
async fn syncs_of_one_second_lose_no_call_that_moves() {
    let settings =
        ClusterSettings { network_mode: NetworkMode::Mesh, ..ClusterSettings::standard() };
    let mut cluster = Cluster::prepare(settings);
    cluster.preload_sync_delays();
    cluster.form(3, &LINE_UNITS).await;
    let mut engines = EngineGroup::new();
    phone_lines::add_as(&mut engines, &mut cluster, ENGINE_PARTY).await;
    let mut scene = ServiceScene::wait_for_calls(cluster, engines).await;
    let follower = next_node(scene.cluster.leader(1).await);
    scene.delay_all_syncs(Duration::from_secs(1));
    scene.cluster.cut_both_ways(ENGINE_PARTY, follower);
    sleep_for(SLOW_DISK_TIME).await;
    let metrics = scene.cluster.layout(follower).ports.http;
    let moved = fetch_metric(metrics, "leasehold_checkouts_handed_over_total").await;
    scene.cluster.heal();
    scene.delay_all_syncs(Duration::ZERO);
    let row = scene.measure("syncs take 1 s, and no engine reaches one node").await;
    assert!(row.calls_lost == 0 && moved > Some(20), "{moved:?} calls moved: {row}");
}

/// Nodes that stop together may have no quorum to list their calls, so this is like three crashes.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 100 seconds: make slow T=service"]
async fn a_restart_of_all_nodes_at_once_loses_no_call() {
    let mut scene = ServiceScene::start(NetworkMode::Direct).await;
    for id in NODES {
        scene.cluster.process(id).terminate();
    }
    for id in NODES {
        scene.cluster.process(id).wait_for_exit(SHORT_OUTAGE).await.expect("the node stops");
    }
    scene.start_nodes(&NODES).await;
    let row = scene.measure("all nodes restart at once").await;
    let limit_ms = ClusterSettings::standard().timings.unfreeze_after_ms() + RESUMPTION_MS;
    assert!(row.calls_lost == 0 && row.normal_after_ms <= limit_ms, "{row}");
}

/// Calls are lost by design. All checkouts have expired by the end, so no unit needs to be frozen.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 100 seconds: make slow T=service"]
async fn service_resumes_soon_after_two_nodes_were_dead_for_long() {
    let mut scene = ServiceScene::start(NetworkMode::Direct).await;
    let leader = scene.cluster.leader(1).await;
    let dead_nodes = [leader, next_node(leader)];
    for id in dead_nodes {
        scene.cluster.kill_9(id);
    }
    sleep_for(Duration::from_secs(45)).await;
    scene.start_nodes(&dead_nodes).await;
    let row = scene.measure("two nodes are dead for 45 s").await;
    assert!(row.normal_after_ms <= RESUMPTION_MS, "{row}");
}

/// A cluster under load. The fault lasts from the end of the warm-up until the measurement.
struct ServiceScene {
    cluster: Cluster,
    engines: EngineGroup,
    fault_from_ms: u64,
}

impl ServiceScene {
    async fn start(network_mode: NetworkMode) -> Self {
        let mut cluster =
            Cluster::prepare(ClusterSettings { network_mode, ..ClusterSettings::standard() });
        cluster.preload_sync_delays();
        cluster.form(3, &LINE_UNITS).await;
        Self::warm_up(cluster, EngineGroup::new()).await
    }

    async fn warm_up(mut cluster: Cluster, mut engines: EngineGroup) -> Self {
        phone_lines::add(&mut engines, &mut cluster);
        Self::wait_for_calls(cluster, engines).await
    }

    async fn wait_for_calls(cluster: Cluster, engines: EngineGroup) -> Self {
        wait_for_running_calls(engines.use_log(), LINE_COUNT * 9 / 10, AFTERMATH).await;
        sleep_for(WARM_UP).await;
        Self { cluster, engines, fault_from_ms: Clock::Steady.now() }
    }

    /// Restarts one node after another. Calls move to each before the next one stops.
    async fn restart_each_node(&mut self) {
        for id in NODES {
            self.cluster.stop(id).await;
            self.start_nodes(&[id]).await;
            sleep_for(Duration::from_secs(10)).await;
        }
    }

    async fn start_nodes(&mut self, ids: &[u64]) {
        for id in ids {
            self.cluster.start_node(*id);
        }
        for id in ids {
            self.cluster.wait_until_ready(*id).await;
        }
    }

    fn delay_all_syncs(&self, delay: Duration) {
        for id in NODES {
            self.cluster.delay_syncs(id, delay);
        }
    }

    /// Call this when the fault has ended. It also writes each error to the cluster's directory,
    /// which a failed test keeps.
    async fn measure(&mut self, fault: &'static str) -> ServiceRow {
        let fault_ms = self.fault_from_ms..Clock::Steady.now();
        sleep_for(AFTERMATH).await;
        self.engines.stop().await;
        std::fs::write(self.cluster.path("denials.txt"), self.engines.errors_since(fault_ms.start))
            .unwrap();
        let row = ServiceRow::new(fault, &fault_ms, self.engines.use_log());
        println!("{row}");
        assert_not_over_issued(self.engines.use_log(), &LINE_UNITS);
        row
    }
}

struct ServiceRow {
    fault: &'static str,
    calls_lost: usize,
    /// At 70, 90 and 100 %.
    lost_by_load: [usize; 3],
    /// From the start of the fault until service is normal.
    callers: DenialsByLoad,
    /// The same until the end of the fault, so that one late denial does not dilute the share.
    callers_during_fault: DenialsByLoad,
    /// From the fault's end until the last denied caller asked.
    normal_after_ms: u64,
}

impl ServiceRow {
    fn new(fault: &'static str, fault_ms: &Range<u64>, use_log: &UseLog) -> Self {
        let needless = denied_callers(use_log);
        let normal_ms = needless.iter().map(|caller| caller.from_ms).fold(fault_ms.end, u64::max);
        Self {
            fault,
            calls_lost: use_log.calls_lost(),
            lost_by_load: LINE_UNITS.map(|(feature, _)| {
                use_log.lost_calls().iter().filter(|call| call.feature == feature).count()
            }),
            callers: denials_by_load(use_log, fault_ms.start..=normal_ms),
            callers_during_fault: denials_by_load(use_log, fault_ms.start..=fault_ms.end),
            normal_after_ms: normal_ms - fault_ms.end,
        }
    }

    fn assert_goal_of_planned_work(&self) {
        let [at_70, at_90, at_100] = self.callers.percents_denied();
        assert!(self.calls_lost == 0 && at_70 == 0.0 && at_90 == 0.0 && at_100 < 1.0, "{self}");
    }

    /// A third of all units are unavailable until the node's lease ends.
    fn assert_goal_of_a_crash(&self) {
        assert_eq!(self.calls_lost, 0, "{self}");
        for callers in [self.callers, self.callers_during_fault] {
            let [at_70, at_90, at_100] = callers.percents_denied();
            assert!(at_70 == 0.0 && at_90 <= 15.0 && at_100 <= 20.0, "{callers}: {self}");
        }
    }
}

impl fmt::Display for ServiceRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "| {} | {:?} calls lost | {} | normal after {:.1} s |",
            self.fault,
            self.lost_by_load,
            self.callers,
            Duration::from_millis(self.normal_after_ms).as_secs_f64(),
        )
    }
}
