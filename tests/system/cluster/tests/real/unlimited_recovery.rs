//! Recoveries of two sites with an unlimited autonomy, whose units only `--gone` takes from a lost node.

use std::time::Duration;

use leasehold_cluster_tests::surroundings::rerun_in_own_namespaces;
use leasehold_cluster_tests::{
    Cluster, ClusterSettings, LoopDisk, run_cli, run_command, run_engine_cli, run_offline_cli,
    wait_until,
};
use leasehold_local_cluster::vendor::{backup_set, production_set};
use leasehold_types::entitlement::LicenseSet;
use leasehold_wire::v1::LeaseState;

use crate::recovery::run_line;

const FEATURE: &str = "asr.tier1";
const SITE_UNITS: u64 = 100;
const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn a_survivor_grants_right_after_a_takeover_and_only_gone_frees_the_lost_units() {
    let mut cluster = start_and_lose_east().await;
    let takeover = format!("recover --lost 1 --confirm {}", cluster.id());
    run_line(&mut cluster, 2, &takeover).await.assert_exit(0, "fence NODE --gone");
    assert!(grants(&mut cluster).await, "the restarts count as crashes");
    run_line(&mut cluster, 2, "node fence 1 --powered-off").await.assert_exit(0, "does not free");
    run_line(&mut cluster, 2, "status --details").await.assert_exit(0, "node fence 1 --gone");
    assert_eq!(cluster.status(2).await.removed_units_free_in_ms, None);
    run_line(&mut cluster, 2, "node fence 2 --gone").await.assert_exit(1, "it answers");
    run_line(&mut cluster, 2, "node fence 1 --gone").await.assert_exit(0, "declared gone");
    assert!(cluster.status(2).await.removed_units_free_in_ms.is_some_and(|ms| ms < 10_000));
}

#[tokio::test(flavor = "multi_thread")]
async fn one_command_gives_up_a_lost_machine_by_name_and_keeps_the_survivors_calls() {
    let mut cluster = start_and_lose_east().await;
    let recover = "recover --lost node-1 --gone";
    run_line(&mut cluster, 2, "recover --lost node-9 --dry-run").await.assert_exit(1, "node-9");
    run_line(&mut cluster, 2, &format!("{recover} --dry-run")).await.assert_exit(0, "takeover");
    assert!(cluster.status(2).await.leader.is_none(), "the dry run has recovered");
    let confirmed = format!("{recover} --confirm {}", cluster.id());
    run_line(&mut cluster, 2, &confirmed).await.assert_exit(0, "The takeover is done");
    assert!(grants(&mut cluster).await);
    assert!(cluster.status(2).await.removed_units_free_in_ms.is_some_and(|ms| ms < 10_000));
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_quorum_the_same_command_only_removes_the_lost_machine() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 3, &[(FEATURE, SITE_UNITS)]).await;
    let recover = format!("recover --lost node-3 --gone --confirm {}", cluster.id());
    run_line(&mut cluster, 2, &recover).await.assert_exit(1, "it answers");
    cluster.kill_9(3);
    wait_until("a leader that misses node 3", TIMEOUT, async || {
        let status = cluster.status(2).await;
        let is_missed = status.nodes.iter().any(|node| node.node_id == 3 && !node.is_up);
        status.leader.filter(|leader| *leader != 3 && is_missed)
    })
    .await;
    run_line(&mut cluster, 2, &recover).await.assert_exit(0, "The removal is done");
    let nodes = cluster.status(2).await.nodes;
    assert!(nodes.iter().all(|node| node.node_id != 3 || node.lease() == LeaseState::Removed));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_checkout_by_hand_waits_for_the_backup_set() {
    let mut cluster = Cluster::prepare(ClusterSettings::quick());
    cluster.set_site(1, "east");
    cluster.set_site(2, "west");
    let sets = vec![
        production_set("production", Some("east"), [(FEATURE, SITE_UNITS)]).unwrap(),
        backup_set("spare", &["east"], [(FEATURE, SITE_UNITS)]).unwrap(),
    ];
    cluster.form_with_sets(2, sets).await;
    let command = "cluster two-sites --production east --disks-never-cloned";
    run_line(&mut cluster, 1, command).await.assert_exit(0, "without a quorum");
    wait_until_each_node_holds_a_set(&mut cluster).await;

    cluster.kill_9(1);
    run_engine_cli(&mut cluster, 2, &["checkout", FEATURE]).await.assert_exit(0, "granted");
}

#[tokio::test(flavor = "multi_thread")]
async fn status_names_an_add_on_that_no_site_could_grant_without_the_other() {
    let mut cluster = start_two_sites().await;
    let extra = production_set("extra", None, [(FEATURE, 2)]).unwrap();
    cluster.install_sets([site_sets(), vec![extra]].concat()).await;
    let remedy = "set place extra --home east --autonomy unlimited --reason failover";
    run_line(&mut cluster, 1, "status --details").await.assert_exit(0, remedy);
    run_line(&mut cluster, 1, remedy).await.assert_exit(0, "");
    assert!(!run_line(&mut cluster, 1, "status --details").await.stdout.contains("set place"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: make slow T=two-sites"]
async fn a_survivor_with_a_full_disk_serves_and_warns() {
    if !rerun_in_own_namespaces("unlimited_recovery::a_survivor_with_a_full_disk_serves_and_warns")
    {
        return;
    }
    run_command("ip link set lo up").unwrap();
    let mut cluster = Cluster::prepare(ClusterSettings::quick());
    let disk = LoopDisk::mount(&cluster.path("disk"), &cluster.layout(2).data_dir()).unwrap();
    form_two_sites(&mut cluster).await;
    cluster.kill_9(1);
    cluster.wait_until_leaderless(2).await;
    let warns = async |cluster: &mut Cluster| {
        run_line(cluster, 2, "status --details").await.stdout.contains("don't restart it")
    };

    disk.fill();
    wait_until("a warning", TIMEOUT, async || warns(&mut cluster).await.then_some(())).await;
    assert!(grants(&mut cluster).await);
    disk.free_space();
    wait_until("no warning", TIMEOUT, async || (!warns(&mut cluster).await).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rebuild_and_a_restore_need_gone_and_end_the_survivors_autonomy() {
    let mut cluster = start_and_lose_east().await;
    let id = cluster.id().to_string();
    let rebuild = format!("recover --lost 1 --rebuild --confirm {id}");
    run_line(&mut cluster, 2, &rebuild).await.assert_exit(2, "--rebuild --gone --confirm");
    assert!(grants(&mut cluster).await);
    run_line(&mut cluster, 2, &format!("{rebuild} --gone")).await.assert_exit(0, "is done");
    assert!(!grants(&mut cluster).await, "the survivor has kept its units");

    let backup = cluster.path("backup").display().to_string();
    run_cli(&mut cluster, 2, "admin", &["backup", "save", &backup])
        .await
        .assert_exit(0, "is saved");
    cluster.kill_9(2);
    let config = cluster.layout(3).config_path().display().to_string();
    let mut restore = vec!["backup", "restore", &backup, "--config", &config, "--confirm", &id];
    run_offline_cli(&restore).await.assert_exit(2, "--gone --confirm");
    restore.push("--gone");
    run_offline_cli(&restore).await.assert_exit(0, "is restored");
}

async fn start_and_lose_east() -> Cluster {
    let mut cluster = start_two_sites().await;
    cluster.kill_9(1);
    cluster.wait_until_leaderless(2).await;
    cluster
}

fn site_sets() -> Vec<LicenseSet> {
    let set = |site| production_set(site, Some(site), [(FEATURE, SITE_UNITS)]).unwrap();
    ["east", "west"].map(set).into()
}

async fn start_two_sites() -> Cluster {
    let mut cluster = Cluster::prepare(ClusterSettings::quick());
    form_two_sites(&mut cluster).await;
    cluster
}

/// Node 1 at east and node 2 at west get a set each.
async fn form_two_sites(cluster: &mut Cluster) {
    let sites = [(1, "east"), (2, "west")];
    sites.iter().for_each(|(node, site)| cluster.set_site(*node, site));
    cluster.form_with_sets(2, site_sets()).await;
    for (_, site) in sites {
        let place = format!("set place {site} --autonomy unlimited --reason test");
        run_line(cluster, 1, &place).await.assert_exit(0, "--gone");
    }
    wait_until_each_node_holds_a_set(cluster).await;
}

async fn wait_until_each_node_holds_a_set(cluster: &mut Cluster) {
    wait_until("each node holds its set", TIMEOUT, async || {
        let nodes = cluster.status(2).await.nodes;
        nodes.iter().all(|node| node.units_lent == SITE_UNITS).then_some(())
    })
    .await;
}

async fn grants(cluster: &mut Cluster) -> bool {
    cluster.grants_at_once(2, FEATURE).await
}
