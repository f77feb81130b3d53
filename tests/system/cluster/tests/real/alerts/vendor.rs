//! Prometheus alerts on conditions that last for days: a vendor that can't be reached, and a drain
//! that operators have forgotten.
//!
//! `expect_alerts(condition, alerts)` extrapolates the nodes' real metrics over eight weeks, and
//! waits until exactly these alerts fire.

use leasehold_cluster_tests::{run_admin, start_enrolled};

use super::{MonitoredCluster, cluster_settings};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes half a minute: make slow T=alerts"]
async fn alerts_on_an_absent_vendor_and_a_forgotten_drain_fire_and_resolve() {
    let (cluster, mut license_node) = start_enrolled(cluster_settings(), 2, &[]).await;
    let mut monitored = MonitoredCluster::for_weeks(cluster, 2);
    monitored.expect_alerts("the vendor answers", &[]).await;
    license_node.kill();
    let drain = ["site", "drain", "site-2", "--reason", "new disks"];
    run_admin(&mut monitored.cluster, 1, &drain).await;
    let overdue_alerts = [
        "LeaseholdBackupFileOld",
        "LeaseholdContactEnds",
        "LeaseholdOverrideForgotten",
        "LeaseholdVendorNotHeard",
    ];
    monitored.expect_alerts("nobody looks for eight weeks", &overdue_alerts).await;
    license_node.start(&[]).await.unwrap();
    run_admin(&mut monitored.cluster, 1, &["cloud", "sync"]).await;
    run_admin(&mut monitored.cluster, 1, &["site", "resume", "site-2"]).await;
    monitored.expect_alerts("the vendor has answered, and the site is open", &[]).await;
}
