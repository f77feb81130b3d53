//! A rolling restart must not activate a backup set, a license set that grants units only while a
//! site is down. Each restart begins an outage of the node's site, but that must not count as a
//! failover, or be reported to the vendor as one.

use std::time::Duration;

use leasehold_cluster_tests::{Cluster, ClusterSettings, run_admin, wait_until};
use leasehold_local_cluster::vendor::{backup_set, production_set};
use serde_json::Value;

const FEATURE: &str = "asr.tier1";
/// Longer than an outage lasts before it activates a backup set.
const ACTIVATED_AFTER_MS: u64 = 7_000;

/// Each site has one node, as in a small cluster, and the default timings.
#[tokio::test(flavor = "multi_thread")]
async fn restarting_one_site_after_the_other_activates_no_backup_set() {
    let mut cluster = Cluster::start(ClusterSettings::standard(), 3, &[(FEATURE, 10)]).await;
    let sets = vec![
        production_set("production", None, [(FEATURE, 10)]).unwrap(),
        backup_set("spare", &["any"], [(FEATURE, 5)]).unwrap(),
    ];
    cluster.install_sets(sets).await;
    for id in 1..=3 {
        cluster.stop(id).await;
        cluster.start_node(id);
        cluster.wait_until_ready(id).await;
    }
    let status = wait_until("site-3 is healthy again", Duration::from_secs(20), async || {
        let status = run_admin_json(&mut cluster, &["failover", "status"]).await;
        let sites = status["sites"].as_array().unwrap();
        let site = sites.iter().find(|site| site["name"] == "site-3").unwrap();
        assert!(site["outage"].is_u64(), "a restart begins an outage: {status}");
        (site["for_ms"].as_u64().unwrap() > ACTIVATED_AFTER_MS).then_some(status)
    })
    .await;
    // An episode is a time in which a backup set was active.
    assert_eq!(status["episodes"], Value::Array(vec![]), "{status}");
    let sample = run_admin_json(&mut cluster, &["cloud", "sample"]).await;
    assert!(!sample.to_string().contains("activations"), "{sample}");
}

async fn run_admin_json(cluster: &mut Cluster, command: &[&str]) -> Value {
    let command: Vec<&str> = command.iter().copied().chain(["--output", "json"]).collect();
    serde_json::from_str(&run_admin(cluster, 1, &command).await).unwrap()
}
