//! Tests of `leasehold recover`, with which the survivors of a lost quorum continue: by a takeover
//! if they are half of the voters, and otherwise by a rebuild.
//!
//! Engines request more units than there are, so a unit that is granted twice shows in their use
//! logs. The tests under load put each node into a network namespace, which needs root.
//! Their engines verify the vendor, so survivors must prove it again after each restart.

use std::assert_matches;
use std::time::{Duration, Instant};

use leasehold_clock::Clock;
use leasehold_cluster_tests::surroundings::rerun_in_own_namespaces;
use leasehold_cluster_tests::{
    CallPattern, CliOutput, Cluster, ClusterSettings, EngineGroup, NetworkMode, assert_none_lost,
    assert_not_over_issued, assert_not_over_issued_together, run_admin, run_cli, start_enrolled,
    vendor_keys, wait_for_running_calls, wait_for_started_calls, wait_until,
};
use leasehold_ledger::time::Timings;
use leasehold_local_cluster::license_node::LicenseNode;
use leasehold_local_cluster::vendor::production_set;
use leasehold_types::entitlement::LicenseSet;
use leasehold_wire::v1;
use leasehold_wire::v1::recovery_client::RecoveryClient;
use serde_json::Value;

use crate::usage::{leave_seven_in_journal, report_recognitions};

const FEATURE: &str = "asr.tier1";
const SITE_UNITS: u64 = ALL_UNITS as u64 / 2;
const ALL_UNITS: usize = 40;
const ENTITLED: [(&str, u64); 1] = [(FEATURE, 2 * SITE_UNITS)];
/// Calls that run during the whole test.
const LONG_CALLS: CallPattern = CallPattern {
    features: &[(FEATURE, 1)],
    concurrent_calls: 5,
    duration_range_ms: (3_600_000, 3_600_000),
    wait_ms: 1_000,
};
/// Calls that begin and end all the time.
const SHORT_CALLS: CallPattern =
    CallPattern { concurrent_calls: 3, duration_range_ms: (200, 1_000), ..LONG_CALLS };
const TIMEOUT: Duration = Duration::from_secs(45);
/// Shorter than the checkout TTL in the takeover, after which frozen units would be usable, too.
const IDLE_UNITS_TIMEOUT: Duration = Duration::from_secs(8);

/// The site that takes over, and its nodes.
const EAST: (&str, [u64; 2]) = ("east", [1, 2]);
const WEST: (&str, [u64; 2]) = ("west", [3, 4]);

#[tokio::test(flavor = "multi_thread")]
async fn one_of_two_sites_takes_over_and_loses_no_call() {
    if !rerun_in_own_namespaces("recovery::one_of_two_sites_takes_over_and_loses_no_call") {
        return;
    }
    let mut cluster = start_two_sites().await;
    let what_if = run_cli(&mut cluster, 1, "admin", &["failover", "what-if", WEST.0]).await;
    println!("{}{}", what_if.stdout, what_if.stderr);
    assert!(what_if.stdout.contains("`leasehold recover` can take over"), "{what_if:?}");
    assert!(what_if.stdout.contains("grant only set east at east"), "{what_if:?}");
    let mut east = start_calls(&mut cluster, EAST).await;
    let west = start_calls(&mut cluster, WEST).await;

    for east_node in EAST.1 {
        WEST.1.iter().for_each(|west_node| cluster.cut_both_ways(east_node, *west_node));
    }
    for node in EAST.1 {
        cluster.wait_until_leaderless(node).await;
    }
    assert_only_confirmation_changes_anything(&mut cluster).await;
    let takeover = format!("recover --lost 3,4 --reason flood --confirm {}", cluster.id());
    run_line(&mut cluster, 1, &takeover).await.assert_exit(0, "The takeover is done");
    cluster.wait_for_voters_at(1, 2).await;
    run_line(&mut cluster, 2, &takeover).await.assert_exit(0, "recovered already");
    assert_takeover_is_recorded(&mut cluster).await;

    // The units of a lost call would stay frozen, and be missing below.
    assert_none_lost(east.use_log());

    // Both sites grant licenses, and the east requests the west's units, too.
    east.add(7, &cluster.engine_config(&EAST.1, EAST.0), LONG_CALLS);
    // Idle units are usable at once. Those of calls that ended during the restarts are not.
    let usable_units = ALL_UNITS / 2 - SHORT_CALLS.concurrent_calls;
    wait_for_running_calls(east.use_log(), usable_units, IDLE_UNITS_TIMEOUT).await;
    wait_for_started_calls(west.use_log(), west.use_log().calls_started() + 5, TIMEOUT).await;
    assert_none_lost(west.use_log());

    assert_west_is_not_lost(&mut cluster).await;

    cluster.heal();
    for node in WEST.1 {
        cluster.wait_for_removal_exit(node).await;
    }
    // The west's nodes have confirmed their stop, so their units don't wait for the autonomy.
    wait_for_running_calls(east.use_log(), ALL_UNITS, TIMEOUT).await;
    east.stop().await;
    assert_none_lost(east.use_log());
    assert_not_over_issued_together(&[east.use_log(), west.use_log()], &ENTITLED);
}

/// Starts two sites with two nodes each. Each site holds all units of its own set, whose autonomy
/// is longer than the test.
async fn start_two_sites() -> Cluster {
    let quick = ClusterSettings::quick();
    // Calls must outlast two restarts of their nodes, also on a busy machine.
    let timings = Timings { checkout_ttl_ms: 12_000, ..quick.timings };
    let network_mode = NetworkMode::Namespaces;
    let settings = ClusterSettings { timings, network_mode, max_node_id: 4, ..quick };
    let mut cluster = Cluster::prepare(settings);
    let mut sets = Vec::new();
    for (site, nodes) in [EAST, WEST] {
        nodes.iter().for_each(|node| cluster.set_site(*node, site));
        let set = production_set(site, Some(site), [(FEATURE, SITE_UNITS)]).unwrap();
        sets.push(LicenseSet { autonomy_s: Some(4 * 3_600), ..set });
    }
    cluster.form(4, &ENTITLED).await;
    cluster.certify().await;
    cluster.install_sets(sets).await;
    for (_, [first, second]) in [EAST, WEST] {
        wait_until("the site's nodes hold all units of its set", TIMEOUT, async || {
            let at_first = cluster.units_allocated(first, first).await;
            let at_second = cluster.units_allocated(first, second).await;
            (at_first + at_second == SITE_UNITS).then_some(())
        })
        .await;
    }
    cluster
}

/// Starts ten long calls and some short ones, of engines that know only the nodes of their site.
async fn start_calls(cluster: &mut Cluster, (site, nodes): (&str, [u64; 2])) -> EngineGroup {
    let mut engines = EngineGroup::trusting(vendor_keys());
    for node in nodes {
        // Each node has calls, whichever node an engine would prefer.
        engines.add(1, &cluster.engine_config(&[node], site), LONG_CALLS);
    }
    wait_for_running_calls(engines.use_log(), 10, TIMEOUT).await;
    engines.add(1, &cluster.engine_config(&nodes, site), SHORT_CALLS);
    engines
}

async fn assert_only_confirmation_changes_anything(cluster: &mut Cluster) {
    let dry_run = "recover --lost 3,4 --dry-run";
    // Node 1 was the leader, and node 2 still gets its heartbeats.
    for node in EAST.1 {
        run_line(cluster, node, "status --details")
            .await
            .assert_exit(3, &format!("`leasehold {dry_run}`"));
    }
    run_line(cluster, 2, dry_run).await.assert_exit(0, "Mode:      takeover");
    let confirmation = format!("repeat with: --confirm {}", cluster.id());
    run_line(cluster, 1, "recover --lost 3,4").await.assert_exit(2, &confirmation);
    for node in EAST.1 {
        assert!(!cluster.layout(node).data_dir().join("recovery").exists(), "{node} is sealed");
        assert_eq!(cluster.status(node).await.nodes.len(), 4);
    }
}

/// After the takeover, only the operator reaches both sites.
async fn assert_west_is_not_lost(cluster: &mut Cluster) {
    let second_takeover = format!("recover --lost 1,2 --confirm {}", cluster.id());
    run_line(cluster, 3, &second_takeover).await.assert_exit(1, "takes part in another recovery");
    let fence = "node fence 3 --powered-off";
    run_line(cluster, 1, "status --details").await.assert_exit(0, fence);
    run_line(cluster, 1, fence).await.assert_exit(1, "node 3 is not powered off");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_command_ends_a_quorum_from_which_one_node_is_cut_off() {
    if !rerun_in_own_namespaces("recovery::no_command_ends_a_quorum_from_which_one_node_is_cut_off")
    {
        return;
    }
    let network_mode = NetworkMode::Namespaces;
    let settings = ClusterSettings { network_mode, max_node_id: 3, ..ClusterSettings::quick() };
    let mut cluster = Cluster::start(settings, 3, &ENTITLED).await;
    wait_until("node 1 knows where all nodes serve operators", TIMEOUT, async || {
        cluster
            .status(1)
            .await
            .nodes
            .iter()
            .all(|node| !node.admin_address.is_empty())
            .then_some(())
    })
    .await;
    cluster.cut_both_ways(1, 2);
    cluster.cut_both_ways(1, 3);
    cluster.wait_until_leaderless(1).await;
    wait_until("the others have a leader", TIMEOUT, async || {
        cluster.status(2).await.leader.filter(|leader| *leader != 1)
    })
    .await;

    let status = run_line(&mut cluster, 1, "status --details").await;
    status.assert_exit(3, "the cluster needs no recovery");
    assert!(!status.stderr.contains("leasehold recover"), "{status:?}");
    let rebuild = format!("recover --lost 2,3 --rebuild --confirm {}", cluster.id());
    run_line(&mut cluster, 1, &rebuild)
        .await
        .assert_exit(1, "is not lost: it runs, and has a leader");
    assert!(!cluster.layout(1).data_dir().join("recovery").exists());
    run_line(&mut cluster, 2, "node fence 1 --powered-off")
        .await
        .assert_exit(1, "is not powered off");
    run_line(&mut cluster, 2, "node remove 3")
        .await
        .assert_exit(1, "only 1 of 2 voters would be up");
    cluster.heal();
    cluster.wait_until_ready(1).await;
}

async fn assert_takeover_is_recorded(cluster: &mut Cluster) {
    let events = run_admin(cluster, 2, &["events"]).await;
    let recoveries: Vec<&str> =
        events.lines().filter(|event| event.contains("cluster.recovered")).collect();
    assert_matches!(recoveries[..], [event] if event.contains("flood"), "{events}");
    let audit = run_admin(cluster, 2, &["audit", "--output", "json"]).await;
    let audit: Value = serde_json::from_str(&audit).unwrap();
    for action in ["SealSurvivor", "ResumeSurvivor"] {
        let entries = audit["entries"].as_array().unwrap().iter();
        let done = entries.filter(|entry| {
            entry["action"] == action && entry["who"] == "admin" && entry["result"] == "done"
        });
        assert_eq!(done.count(), EAST.1.len(), "{action} at each survivor: {audit:#}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_of_three_nodes_is_rebuilt_and_the_others_end_when_they_return() {
    let name = "recovery::the_last_of_three_nodes_is_rebuilt_and_the_others_end_when_they_return";
    if rerun_in_own_namespaces(name) {
        let wait = rebuild_under_load(ClusterSettings::quick(), "--longest-checkout 8s").await;
        assert!(wait >= Duration::from_secs(8), "{wait:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 80 seconds: make slow T=endurance"]
async fn with_default_timings_a_rebuild_grants_licenses_within_90_seconds() {
    let name = "recovery::with_default_timings_a_rebuild_grants_licenses_within_90_seconds";
    if rerun_in_own_namespaces(name) {
        let wait = rebuild_under_load(ClusterSettings::standard(), "").await;
        assert!((Duration::from_mins(1)..=Duration::from_secs(90)).contains(&wait), "{wait:?}");
    }
}

/// Kills the leader and a follower, rebuilds the third node, and starts the two again. Returns the
/// time from the command to the first license.
async fn rebuild_under_load(settings: ClusterSettings, options: &str) -> Duration {
    let network_mode = NetworkMode::Namespaces;
    let settings = ClusterSettings { network_mode, max_node_id: 3, ..settings };
    let mut cluster = Cluster::start(settings, 3, &ENTITLED).await;
    cluster.certify().await;
    let mut engines = EngineGroup::trusting(vendor_keys());
    let use_log = engines.use_log().clone();
    for node in 1..=3 {
        let config = cluster.engine_config(&[1, 2, 3], &format!("site-{node}"));
        engines.add(3, &config, LONG_CALLS);
        engines.add(1, &config, SHORT_CALLS);
    }
    wait_for_running_calls(&use_log, ALL_UNITS, TIMEOUT).await;

    cluster.kill_9(1);
    cluster.kill_9(2);
    cluster.wait_until_leaderless(3).await;
    let command = format!("recover --lost 1,2 {options} --confirm {}", cluster.id());
    run_line(&mut cluster, 3, &command).await.assert_exit(2, "repeat with: --rebuild --confirm");
    let commanded_ms = Clock::Steady.now();
    let rebuilt = run_line(&mut cluster, 3, &format!("{command} --rebuild")).await;
    let rebuilt_ms = Clock::Steady.now();
    rebuilt.assert_exit(0, "The rebuild is done");
    run_line(&mut cluster, 3, "status --details").await.assert_exit(0, "grant licenses again in");
    let granted_ms = wait_until("a license is granted again", 3 * TIMEOUT, async || {
        let starts = use_log.intervals().into_iter().map(|interval| interval.from_ms);
        starts.filter(|from_ms| *from_ms > rebuilt_ms).min()
    })
    .await;
    let wait = Duration::from_millis(granted_ms - commanded_ms);
    let command_ms = rebuilt_ms - commanded_ms;
    println!("rebuild: the command took {command_ms} ms, and the first license {wait:?}");
    wait_for_running_calls(&use_log, ALL_UNITS, TIMEOUT).await;

    // Together, these two are a quorum of the old cluster.
    cluster.start_node(1);
    cluster.start_node(2);
    cluster.wait_for_removal_exit(1).await;
    cluster.wait_for_removal_exit(2).await;
    wait_for_running_calls(&use_log, ALL_UNITS, TIMEOUT).await;
    engines.stop().await;
    assert_not_over_issued(&use_log, &ENTITLED);
    wait
}

#[tokio::test(flavor = "multi_thread")]
async fn a_survivor_that_died_in_its_takeover_ends_when_it_returns_after_a_rebuild() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 2, &ENTITLED).await;
    cluster.certify().await;
    cluster.kill_9(2);
    cluster.wait_until_leaderless(1).await;
    die_in_takeover(&mut cluster, 1).await;

    cluster.start_node(2);
    wait_for_inspection(&mut cluster, 2).await;
    let rebuild =
        format!("recover --lost 1 --rebuild --longest-checkout 8s --confirm {}", cluster.id());
    run_line(&mut cluster, 2, &rebuild).await.assert_exit(0, "The rebuild is done");
    let mut engines = EngineGroup::trusting(vendor_keys());
    engines.add(8, &cluster.engine_config(&[2], "site-2"), LONG_CALLS);
    engines.add(1, &cluster.engine_config(&[1], "site-1"), LONG_CALLS);
    wait_for_running_calls(engines.use_log(), ALL_UNITS, TIMEOUT).await;

    cluster.start_node(1);
    cluster.wait_for_removal_exit(1).await;
    assert_eq!(cluster.leader(2).await, 2);
    engines.stop().await;
    assert_none_lost(engines.use_log());
    assert_not_over_issued(engines.use_log(), &ENTITLED);
}

/// The node records both steps of a takeover. Its last restart fails, so it writes no ledger.
async fn die_in_takeover(cluster: &mut Cluster, node: u64) {
    let generation_hash = wait_for_inspection(cluster, node).await.generation_hash;
    let recovery = Some(v1::RecoveryId { generation_hash, survivors: vec![node] });
    let seal = v1::SealSurvivorRequest { recovery: recovery.clone(), ..Default::default() };
    RecoveryClient::new(cluster.admin_channel(node).await).seal_survivor(seal).await.unwrap();
    let term = wait_for_inspection(cluster, node).await.term + 1;

    let [config, hidden] = [cluster.layout(node).config_path(), cluster.path("hidden")];
    std::fs::rename(&config, &hidden).unwrap();
    let choice = Some(v1::RecoveryChoice { chosen: node, term, ..Default::default() });
    let resume = v1::ResumeSurvivorRequest { recovery, choice, ..Default::default() };
    RecoveryClient::new(cluster.admin_channel(node).await).resume_survivor(resume).await.unwrap();
    cluster.process(node).wait_for_exit(TIMEOUT).await.expect("the restart fails");
    cluster.discard(node);
    std::fs::rename(hidden, config).unwrap();
}

async fn wait_for_inspection(cluster: &mut Cluster, node: u64) -> v1::InspectSurvivorResponse {
    wait_until("the node has started", TIMEOUT, async || {
        let request = v1::InspectSurvivorRequest::default();
        let mut client = RecoveryClient::new(cluster.admin_channel(node).await);
        Some(client.inspect_survivor(request).await.ok()?.into_inner())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn usage_that_a_survivor_exports_is_billed_once_after_a_takeover() {
    export_and_recover(2, "recover --lost 1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn usage_that_a_survivor_exports_is_billed_once_after_a_rebuild() {
    export_and_recover(3, "recover --lost 1,2 --rebuild --longest-checkout 8s").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_returns_after_a_takeover_hands_over_its_usage_once() {
    let (mut cluster, license_node) = start_enrolled(ClusterSettings::quick(), 2, &[]).await;
    leave_seven_in_journal(&mut cluster, 2).await;
    cluster.kill_9(2);
    cluster.wait_until_leaderless(1).await;
    let takeover = format!("recover --lost 2 --confirm {}", cluster.id());
    run_line(&mut cluster, 1, &takeover).await.assert_exit(0, "is done");
    for _ in 0..2 {
        cluster.start_node(2);
        cluster.wait_for_removal_exit(2).await;
        assert_billed_once(&mut cluster, 1, &license_node, 14).await;
    }
    assert!(cluster.log_since(2, 0).contains("The cluster has its usage"));
}

/// Kills all nodes but the last, while half of its usage is only in its journal.
async fn export_and_recover(node_count: u64, command: &str) {
    let (mut cluster, license_node) =
        start_enrolled(ClusterSettings::quick(), node_count, &[]).await;
    let survivor = node_count;
    leave_seven_in_journal(&mut cluster, survivor).await;
    (1..survivor).for_each(|node| cluster.kill_9(node));
    cluster.wait_until_leaderless(survivor).await;
    let [report, reply] = ["report", "reply"].map(|name| cluster.path(name).display().to_string());
    let exported = run_line(&mut cluster, survivor, &format!("cloud export {report}")).await;
    exported.assert_exit(0, "needs no reply");
    println!("{}", license_node.run(&["exchange", "--in", &report, "--out", &reply]).unwrap());
    assert_eq!(billed_recognitions(&license_node), 14);

    let command = format!("{command} --confirm {}", cluster.id());
    run_line(&mut cluster, survivor, &command).await.assert_exit(0, "is done");
    // The exported usage gets into the totals no later than this new usage does.
    report_recognitions(&mut cluster, survivor, 100).await;
    assert_billed_once(&mut cluster, survivor, &license_node, 114).await;
}

/// Reports until the vendor has `performed` recognitions. It must have no more, and no flag.
pub(crate) async fn assert_billed_once(
    cluster: &mut Cluster,
    node: u64,
    license_node: &LicenseNode,
    performed: u64,
) {
    let billed = wait_until("the vendor has all recognitions", TIMEOUT, async || {
        run_admin(cluster, node, &["cloud", "sync"]).await;
        Some(billed_recognitions(license_node)).filter(|billed| *billed >= performed)
    })
    .await;
    assert_eq!(billed, performed, "recognitions are billed twice");
    let clusters = license_node.run(&["cluster", "list", "--json"]).unwrap();
    assert!(clusters.contains(r#""flags": """#), "the vendor has flagged the cluster: {clusters}");
}

fn billed_recognitions(license_node: &LicenseNode) -> u64 {
    license_node.recognitions().unwrap().values().sum()
}

/// Runs an administrator's command, and shows what the administrator would see.
pub(crate) async fn run_line(cluster: &mut Cluster, node: u64, line: &str) -> CliOutput {
    let arguments: Vec<&str> = line.split_whitespace().collect();
    let started_at = Instant::now();
    let output = run_cli(cluster, node, "admin", &arguments).await;
    let CliOutput { stdout, stderr, .. } = &output;
    println!("node {node}$ leasehold {line} # {:.1?}\n{stdout}{stderr}", started_at.elapsed());
    output
}
