//! A fixture for tests that involve the vendor: a cluster, and a License Node at which it is
//! enrolled.
//!
//! The License Node is the vendor's server, which takes usage reports and returns entitlements. A
//! cluster enrolls (registers) there with a one-time activation code.

use leasehold_local_cluster::license_node::LicenseNode;
use leasehold_local_cluster::vendor::production_set;

use crate::cli::run_admin;
use crate::cluster::Cluster;
use crate::operator::vendor_key;
use crate::process::leasehold_program;
use crate::settings::ClusterSettings;

/// The feature that an enrolled cluster is entitled to, and its units.
pub const SOLD_UNITS: (&str, u64) = ("asr.tier1", 60);

/// Starts a cluster of `node_count` nodes and a License Node, orders [`SOLD_UNITS`] for the
/// cluster, and enrolls it.
///
/// # Panics
/// If one of them can't be started, or the License Node rejects the cluster.
pub async fn start_enrolled(
    settings: ClusterSettings,
    node_count: u64,
    license_node_arguments: &[&str],
) -> (Cluster, LicenseNode) {
    let mut cluster = Cluster::start(settings, node_count, &[SOLD_UNITS]).await;
    let directory = cluster.path("license-node");
    let license_node = LicenseNode::prepare(&leasehold_program(), directory, Some(&vendor_key()));
    let mut license_node = license_node.expect("a License Node");
    let license_set = production_set("all", None, [SOLD_UNITS]).expect("the name of a feature");
    license_node.order_sets("first", &[license_set]).expect("an order");
    license_node.start(license_node_arguments).await.expect("it answers");
    enroll(&mut cluster, &license_node).await;
    (cluster, license_node)
}

/// Enrolls a cluster. Returns the activation code that was used.
///
/// # Panics
/// If the License Node rejects the cluster.
pub async fn enroll(cluster: &mut Cluster, license_node: &LicenseNode) -> String {
    let url = license_node.url();
    let code = license_node.new_activation_code().expect("a code");
    run_admin(cluster, 1, &["cloud", "enrol", "--url", &url, &code]).await;
    code
}
