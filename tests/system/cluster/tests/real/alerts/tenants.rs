//! Prometheus alerts and metrics on the policy for tenants.

use std::time::Duration;

use leasehold_cluster_tests::{Cluster, http_get, run_admin, wait_until};
use leasehold_local_cluster::vendor::production_set;
use leasehold_types::entitlement::LicenseSet;

use super::{MonitoredCluster, cluster_settings};
use crate::node_ids::next_node;

const FEATURE: &str = "cpa";
const POLICY: &str = "[tenants.menu]\nclients = ['*']\nreserve = { cpa = 8 }\n[tenants.default]";
const CAP_POLICY: &str = "[tenants.dialer]\nclients = ['*']\ncap = { cpa = 2 }\n[tenants.default]";
const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn an_alert_on_a_short_reservation_fires_until_more_units_are_bought() {
    let mut cluster = Cluster::start(cluster_settings(), 1, &[(FEATURE, 5)]).await;
    cluster.apply_policy(1, POLICY).await;
    let status = run_admin(&mut cluster, 1, &["status", "--details"]).await;
    assert!(status.contains("menu has 5 of 8 cpa"), "{status}");
    let mut monitored = MonitoredCluster::new(cluster, 1);
    monitored.expect_alerts("8 of 5 units are reserved", &["LeaseholdReservationShort"]).await;
    monitored.cluster.install_features(&[(FEATURE, 10)]).await;
    monitored.expect_alerts("8 of 10 units are reserved", &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes half a minute: make slow T=alerts"]
async fn an_alert_on_an_unconfirmed_policy_fires_while_a_node_may_be_isolated() {
    let mut cluster = Cluster::start(cluster_settings(), 3, &[(FEATURE, 10)]).await;
    let leader = cluster.leader(1).await;
    let failing_node = next_node(leader);
    let site = format!("site-{failing_node}");
    let set = production_set("homed", Some(&site), [(FEATURE, 10)]).unwrap();
    cluster.install_sets(vec![LicenseSet { autonomy_s: Some(600), ..set }]).await;
    wait_until("the units are allocated to the home site", TIMEOUT, async || {
        (cluster.units_allocated(failing_node, failing_node).await >= 10).then_some(())
    })
    .await;
    cluster.kill_9(failing_node);
    let file = cluster.path("policy.toml").display().to_string();
    std::fs::write(&file, CAP_POLICY).unwrap();
    run_admin(&mut cluster, leader, &["policy", "apply", &file, "--wait", "1s"]).await;
    let mut monitored = MonitoredCluster::new(cluster, 3);
    let alerts = [
        "LeaseholdNodeDown",
        "LeaseholdPeerUnreachable",
        "LeaseholdPolicyUnconfirmed",
        "LeaseholdSiteDown",
        "LeaseholdUnitsWithheld",
    ];
    monitored.expect_alerts("the node may still follow no policy", &alerts).await;
    monitored.cluster.start_node(failing_node);
    monitored.expect_alerts("it is back", &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes ten seconds: make slow T=alerts"]
async fn the_metrics_of_a_tenant_follow_the_leader_and_end_with_the_tenant() {
    let mut cluster = Cluster::start(cluster_settings(), 3, &[(FEATURE, 10)]).await;
    cluster.apply_policy(1, CAP_POLICY).await;
    let first = cluster.leader(1).await;
    wait_for_exporters(&mut cluster, "dialer", |nodes| nodes == [first]).await;
    run_admin(&mut cluster, first, &["node", "step-down", &first.to_string()]).await;
    wait_for_exporters(&mut cluster, "dialer", |nodes| nodes.len() == 1 && nodes != [first]).await;
    cluster.apply_policy(1, POLICY).await;
    wait_for_exporters(&mut cluster, "menu", |nodes| nodes.len() == 1).await;
    wait_for_exporters(&mut cluster, "dialer", <[u64]>::is_empty).await;
}

/// Waits until the nodes with metrics of the tenant are the expected ones.
async fn wait_for_exporters(
    cluster: &mut Cluster,
    tenant: &str,
    is_expected: impl Fn(&[u64]) -> bool,
) {
    let label = format!("tenant=\"{tenant}\"");
    wait_until(&format!("the expected nodes export {label}"), TIMEOUT, async || {
        let mut nodes = Vec::new();
        for node in 1..=3 {
            let (_, page) = http_get(cluster.layout(node).ports.http, "/metrics").await?;
            nodes.extend(page.contains(&label).then_some(node));
        }
        is_expected(&nodes).then_some(())
    })
    .await;
}
