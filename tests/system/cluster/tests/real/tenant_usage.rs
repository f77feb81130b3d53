//! Usage by tenant at three nodes and a License Node, through the death of the leader.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use leasehold_client::{CheckoutOptions, Client, Guard, Usage};
use leasehold_cluster_tests::{
    Cluster, ClusterSettings, EngineGroup, SOLD_UNITS, run_admin, run_cli, start_enrolled,
    wait_until,
};
use serde_json::Value;

use crate::node_ids::next_node;

const FEATURE: &str = SOLD_UNITS.0;
const TIMEOUT: Duration = Duration::from_mins(1);
const ACME: &str = "acme-travel";
const BANK: &str = "bank-of-examples";

#[tokio::test(flavor = "multi_thread")]
async fn the_tenants_add_up_to_the_bill_of_a_vendor_that_never_learns_their_names() {
    let (mut cluster, license_node) = start_enrolled(ClusterSettings::quick(), 3, &[]).await;
    let leader = cluster.leader(1).await;
    let node = next_node(leader);
    let client = EngineGroup::new().client(&cluster.engine_config(&[node], ""));
    make_call(&client, ACME, 1).await;

    let file = cluster.path("policy.toml").display().to_string();
    let policy = [ACME, BANK].map(|name| format!("[tenants.{name}]\nclients = [\"*\"]\n"));
    fs::write(&file, policy.concat() + "[tenants.default]").unwrap();
    run_admin(&mut cluster, node, &["policy", "apply", &file]).await;
    for (tenant, recognitions) in [(ACME, 20), (BANK, 300), ("undeclared", 4_000)] {
        make_call(&client, tenant, recognitions).await;
    }
    // This event names a tenant.
    run_admin(&mut cluster, node, &["evict", "--tenant", BANK, "--reason", BANK]).await;
    let long_call = check_out(&client, ACME).await;
    let before = wait_for_unit_seconds(&mut cluster, node, 1).await;
    cluster.kill_9(leader);
    long_call.usage(FEATURE, Usage { recognitions: 50_000, ..Usage::default() });
    client.flush().await;

    wait_until("the vendor bills all work", TIMEOUT, async || {
        run_cli(&mut cluster, node, "admin", &["cloud", "sync"]).await;
        (license_node.recognitions().unwrap().values().sum::<u64>() == 54_321).then_some(())
    })
    .await;
    let rows = fetch_rows(&mut cluster, node, &["usage", "months", "--all-tenants"]).await;
    let mut shares: BTreeMap<Option<&str>, u64> = BTreeMap::new();
    for row in rows.iter().filter(|row| row["counter"] == "recognitions") {
        *shares.entry(row["tenant"].as_str()).or_default() += row["counted"].as_u64().unwrap();
    }
    let expected = [(None, 1), (Some(ACME), 50_020), (Some(BANK), 300), (Some("default"), 4_000)];
    assert_eq!(shares, expected.into());
    let csv = run_admin(&mut cluster, node, &["usage", "months", "--tenant", BANK, "--csv"]).await;
    assert!(csv.contains(&format!(",{BANK},{FEATURE},production,checkouts,1\n")), "{csv}");
    assert!(!csv.contains(ACME), "{csv}");
    drop(long_call);
    wait_for_unit_seconds(&mut cluster, node, before).await;

    let files = fs::read_dir(license_node.directory()).unwrap().map(|entry| entry.unwrap().path());
    for path in files.chain([license_node.log_path()]) {
        let bytes = fs::read(&path).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        assert!(!text.contains(ACME) && !text.contains(BANK), "{}", path.display());
    }
}

async fn check_out(client: &Client, tenant: &str) -> Guard {
    wait_until("a call is licensed", TIMEOUT, async || {
        client.checkout_for(tenant, &[(FEATURE, 1)], CheckoutOptions::default()).await.ok()
    })
    .await
}

async fn make_call(client: &Client, tenant: &str, recognitions: u64) {
    let guard = check_out(client, tenant).await;
    guard.usage(FEATURE, Usage { recognitions, ..Usage::default() });
    guard.checkin().await.unwrap();
    client.flush().await;
}

async fn wait_for_unit_seconds(cluster: &mut Cluster, node: u64, at_least: u64) -> u64 {
    wait_until("the history has the tenant's call", TIMEOUT, async || {
        let rows = fetch_rows(cluster, node, &["history", "--tenant", ACME, "--from", "1h"]).await;
        rows.first()?["unit_seconds"].as_u64().filter(|unit_s| *unit_s >= at_least)
    })
    .await
}

async fn fetch_rows(cluster: &mut Cluster, node: u64, arguments: &[&str]) -> Vec<Value> {
    let json = run_admin(cluster, node, &[arguments, &["--output", "json"]].concat()).await;
    serde_json::from_str::<Value>(&json).unwrap()["rows"].as_array().unwrap().clone()
}
