//! Generates the test data for the backward compatibility test. It drives a cluster and a License
//! Node (the vendor's server) until they have stored every kind of record: orders, entitlements,
//! usage, history, operator overrides and snapshots.
//!
//! [`RecordedRelease::record`](super::RecordedRelease::record) runs this with the released
//! programs, and archives their data directories. Later versions must be able to read that archive.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use leasehold_client::{Client, Usage};
use leasehold_local_cluster::files::copy_directory;
use leasehold_local_cluster::license_node::LicenseNode;
use leasehold_local_cluster::vendor::{backup_set, production_set};
use leasehold_types::entitlement::LicenseSet;
use serde_json::Value;

use crate::cli::run_admin;
use crate::cluster::{Cluster, DEFAULT_TIMEOUT};
use crate::http::fetch_metric;
use crate::operator::vendor_key;
use crate::process::leasehold_program;
use crate::settings::{ClusterSettings, NetworkMode};
use crate::wait::wait_until;

/// Where the cluster's nodes find the vendor.
pub(super) const LICENSE_NODE_ADDRESS: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 9, 0, 100)), 11_500);
/// So late that the contract never ends in a test.
const CONTRACT_END: &str = "2099-12-31";
/// The smallest `snapshots.every_entries` that a node accepts.
const ENTRIES_PER_SNAPSHOT: u64 = 100;
/// The units that the history shows as its peak.
const PEAK_UNITS: u64 = 7;
const QUARTER_HOUR_S: u64 = 15 * 60;

pub(super) fn cluster_settings() -> ClusterSettings {
    ClusterSettings {
        network_mode: NetworkMode::Fixed,
        snapshot_every: Some(ENTRIES_PER_SNAPSHOT),
        ..ClusterSettings::standard()
    }
}

/// Creates the cluster, and the License Node in `directory`. Returns the cluster and the number of
/// its events. All processes have been killed by then, as in a power loss.
///
/// # Panics
/// If any command fails.
pub(super) async fn fill_with_data(directory: &Path) -> (Cluster, usize) {
    let leasehold = leasehold_program();
    let mut license_node = LicenseNode::new(LICENSE_NODE_ADDRESS, &leasehold, directory.to_owned())
        .expect("its program");
    license_node.set_up(Some(&vendor_key())).expect("a new database");
    license_node.order_sets("PO-1", &license_sets()).expect("an order");
    license_node.start(&[]).await.expect("it answers");
    fork_second_cluster(&license_node).await;

    let mut cluster = Cluster::start(cluster_settings(), 3, &[("cpa", 5)]).await;
    // Stores an enrollment, two more orders, usage, a diagnostics run and history.
    let code = license_node.new_activation_code().expect("a code");
    run_admin(&mut cluster, 1, &["cloud", "enrol", "--url", &license_node.url(), &code]).await;
    license_node.order_units("PO-2", "main:asr.tier1=+10").expect("more units");
    let renewal = ["order", "place", "1", "--reference", "PO-3", "--renew", "main"];
    let renewal = [&renewal[..], &["--contract-end", CONTRACT_END]].concat();
    license_node.run(&renewal).expect("a renewal");
    run_admin(&mut cluster, 1, &["cloud", "sync"]).await;
    report_recognitions(&mut cluster, &[1, 2, 3], "asr.tier1", 25).await;
    report_recognitions(&mut cluster, &[1], "cpa", 7).await;
    run_admin(&mut cluster, 1, &["doctor", "--all"]).await;
    make_history(&mut cluster).await;

    // Stores operator overrides and their events.
    for line in [
        "set place local --home site-3 --away idle --keep 2 --reason placed",
        "failover activate spare --reason drill",
        "failover stand-down spare --reason done",
        "site drain site-2 --reason switches",
        "node fence 3 --reason repair",
        "node unfence 3",
    ] {
        run_admin(&mut cluster, 1, &line.split(' ').collect::<Vec<_>>()).await;
    }
    run_admin(&mut cluster, 1, &["cloud", "sync"]).await;
    for id in 1..=3 {
        let http = cluster.layout(id).ports.http;
        wait_until(&format!("node {id} saves a snapshot"), 4 * DEFAULT_TIMEOUT, async || {
            let snapshots_saved = "leasehold_snap_db_save_total_duration_seconds_count";
            fetch_metric(http, snapshots_saved).await.filter(|count| *count > 0)
        })
        .await;
    }
    // Removing node 4 rotates the key that authenticates checkout receipts. For a while, the
    // replicated state holds both the old key and the new one.
    cluster.start_node(4);
    cluster.join(4, 1).await;
    cluster.wait_for_voters(4).await;
    cluster.remove(4, 1).await;
    cluster.wait_for_removal_exit(4).await;
    report_recognitions(&mut cluster, &[1], "tts.chris", 3).await;
    let event_count = run_admin(&mut cluster, 1, &["events"]).await.lines().count();
    for id in 1..=3 {
        cluster.kill_9(id);
    }
    license_node.kill();
    (cluster, event_count)
}

fn license_sets() -> Vec<LicenseSet> {
    let sets = [
        production_set("main", None, [("asr.tier1", 50), ("tts.chris", 20)]),
        production_set("local", Some("site-1"), [("cpa", 10)]),
        backup_set("spare", &["site-2"], [("asr.tier1", 30)]),
    ];
    let contract_end = CONTRACT_END.parse().expect("a date");
    let with_late_end = |set| LicenseSet { contract_end, maintenance_until: contract_end, ..set };
    sets.into_iter().map(|set| with_late_end(set.expect("good names"))).collect()
}

/// Runs the cluster of a second customer on two copies of one data directory, one after the other.
/// The vendor flags it as `fork`.
async fn fork_second_cluster(license_node: &LicenseNode) {
    let order_file = license_node.directory().join("order.toml").display().to_string();
    for arguments in [
        &["customer", "keep", "Second", "--contact", "nobody"][..],
        &["installation", "add", "--customer", "Second"],
        &["order", "place", "2", "--reference", "PO-9", "--sets", &order_file],
    ] {
        license_node.run(arguments).expect("an order of the second customer");
    }
    let code = license_node.run(&["code", "2"]).expect("a code");
    let mut cluster = Cluster::start(ClusterSettings::quick(), 1, &[("cpa", 5)]).await;
    run_admin(&mut cluster, 1, &["cloud", "enrol", "--url", &license_node.url(), &code]).await;
    cluster.stop(1).await;
    let data_dir = cluster.layout(1).data_dir();
    let copy = cluster.path("copy");
    copy_directory(&data_dir, &copy);
    // The original and then the copy each report different usage, starting from the same state.
    for is_copy in [false, true] {
        if is_copy {
            cluster.stop(1).await;
            std::fs::remove_dir_all(&data_dir).expect("a data directory");
            copy_directory(&copy, &data_dir);
        }
        cluster.start_node_with(1, if is_copy { &["--moved"] } else { &[] });
        cluster.wait_until_ready(1).await;
        report_recognitions(&mut cluster, &[1], "cpa", if is_copy { 2 } else { 1 }).await;
        run_admin(&mut cluster, 1, &["cloud", "sync"]).await;
    }
    let cluster_list = license_node.run(&["cluster", "list"]).expect("a list");
    assert!(cluster_list.contains("fork"), "{cluster_list}");
}

/// Creates a usage peak in the history. Then waits for up to 16 minutes, until the nodes have
/// stored it at both resolutions: one minute, and a quarter of an hour.
async fn make_history(cluster: &mut Cluster) {
    let engine = Client::connect(&cluster.engine_config(&[1], "site-1")).expect("an engine");
    let license = engine.checkout(&[("asr.tier1", PEAK_UNITS)]).await.expect("a license");
    let peak_s = wait_until("the history has the peak", DEFAULT_TIMEOUT, async || {
        let minutes = minutes_of_history(cluster).await;
        minutes.iter().find(|minute| minute["peak"] == PEAK_UNITS)?["from_unix_s"].as_u64()
    })
    .await;
    license.checkin().await.expect("a check-in");
    // A quarter is stored when the first minute after it is over.
    let stored_s = (peak_s + 1).next_multiple_of(QUARTER_HOUR_S) + 60;
    wait_until(
        "the history has a quarter",
        Duration::from_secs(QUARTER_HOUR_S + 120),
        async || {
            if UNIX_EPOCH.elapsed().ok()?.as_secs() < stored_s {
                return None;
            }
            let minutes = minutes_of_history(cluster).await;
            let mut recorded_minutes = minutes.iter().filter(|minute| minute["known_s"] != 0);
            recorded_minutes
                .any(|minute| minute["from_unix_s"].as_u64() >= Some(stored_s))
                .then_some(())
        },
    )
    .await;
}

async fn minutes_of_history(cluster: &mut Cluster) -> Vec<Value> {
    let arguments = ["history", "asr.tier1", "--by", "minute", "--output", "json"];
    let history: Value =
        serde_json::from_str(&run_admin(cluster, 1, &arguments).await).expect("JSON");
    history["rows"].as_array().cloned().unwrap_or_default()
}

/// At each of these nodes, an engine (an SDK client) reports this many speech recognitions as
/// usage. Returns when the cluster's totals contain them.
async fn report_recognitions(
    cluster: &mut Cluster,
    nodes: &[u64],
    feature: &str,
    recognitions: u64,
) {
    for node in nodes {
        let expected_total = total_recognitions(cluster, *node, feature).await + recognitions;
        let site = cluster.layout(*node).site;
        let engine = Client::connect(&cluster.engine_config(&[*node], &site)).expect("an engine");
        // The node may not have the newest entitlement yet.
        let license = wait_until("a license", DEFAULT_TIMEOUT, async || {
            engine.checkout(&[(feature, 1)]).await.ok()
        })
        .await;
        license.usage(feature, Usage { recognitions, ..Usage::default() });
        license.checkin().await.expect("a check-in");
        wait_until("the totals contain the new recognitions", DEFAULT_TIMEOUT, async || {
            (total_recognitions(cluster, *node, feature).await == expected_total).then_some(())
        })
        .await;
    }
}

/// The recognitions with `feature` in the cluster's totals, as `node` shows them.
async fn total_recognitions(cluster: &mut Cluster, node: u64, feature: &str) -> u64 {
    let totals = run_admin(cluster, node, &["usage", "totals", "--output", "json"]).await;
    let totals: Value = serde_json::from_str(&totals).expect("JSON");
    let rows = totals["rows"].as_array().expect("rows").iter();
    let matching_rows =
        rows.filter(|row| row["feature"] == feature && row["counter"] == "recognitions");
    // `folded` is the count that has been aggregated into the replicated totals.
    matching_rows.filter_map(|row| row["folded"].as_u64()).sum()
}
