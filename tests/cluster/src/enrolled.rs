//! A cluster that is enrolled at a License Node, which is the vendor's server.

use leasehold_local_cluster::license_node::LicenseNode;
use leasehold_local_cluster::vendor::production_set;

use crate::cli::run_admin;
use crate::cluster::Cluster;
use crate::operator::vendor_key;
use crate::process::leasehold_program;
use crate::settings::ClusterSettings;

/// The feature that an enrolled cluster is entitled to, and its units.
pub const SOLD_UNITS: (&str, u64) = ("asr.tier1", 60);

/// Starts a cluster of `count` nodes and a License Node with `arguments`, and enrolls the cluster.
///
/// # Panics
/// If one of them can't be started, or the cluster is refused.
pub async fn start_enrolled(
    shape: ClusterSettings,
    count: u64,
    arguments: &[&str],
) -> (Cluster, LicenseNode) {
    let mut cluster = Cluster::start(shape, count, &[SOLD_UNITS]).await;
    let directory = cluster.path("license-node");
    let license_node = LicenseNode::prepare(&leasehold_program(), directory, Some(&vendor_key()));
    let mut license_node = license_node.expect("a License Node");
    let sold = production_set("all", None, [SOLD_UNITS]).expect("the name of a feature");
    license_node.order_sets("first", &[sold]).expect("an order");
    license_node.start(arguments).await.expect("it answers");
    enroll(&mut cluster, &license_node).await;
    (cluster, license_node)
}

/// Enrolls a cluster. Returns the activation code that was used.
///
/// # Panics
/// If the cluster is refused.
pub async fn enroll(cluster: &mut Cluster, license_node: &LicenseNode) -> String {
    let (url, code) = (license_node.url(), license_node.new_activation_code().expect("a code"));
    run_admin(cluster, 1, &["cloud", "enrol", "--url", &url, &code]).await;
    code
}
