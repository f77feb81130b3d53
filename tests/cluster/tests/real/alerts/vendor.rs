//! Alerts on what lasts for days: a vendor who can't be reached, and a forgotten drain.

use leasehold_cluster_tests::{enrolled, order};

use super::{Watched, shape};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes half a minute: make slow T=alerts"]
async fn alerts_on_an_absent_vendor_and_a_forgotten_drain_fire_and_resolve() {
    let (cluster, mut license_node) = enrolled(shape(), 2, &[]).await;
    let mut watched = Watched::for_weeks(cluster, 2);
    watched.expect("the vendor answers", &[]).await;
    license_node.kill();
    let drain = ["site", "drain", "site-2", "--reason", "new disks"];
    order(&mut watched.cluster, 1, &drain).await;
    let forgotten =
        ["LeaseholdContactEnds", "LeaseholdOverrideForgotten", "LeaseholdVendorNotHeard"];
    watched.expect("nobody looks for eight weeks", &forgotten).await;
    license_node.start(&[]).await.unwrap();
    order(&mut watched.cluster, 1, &["cloud", "sync"]).await;
    order(&mut watched.cluster, 1, &["site", "resume", "site-2"]).await;
    watched.expect("the vendor has answered, and the site is open", &[]).await;
}
