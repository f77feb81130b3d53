//! The first phase of the demo. It turns three processes into a cluster that grants licenses, with
//! the steps that an operator takes after `leasehold setup`: a start of the nodes, and `cloud enroll`, which
//! fetches the entitlement (the signed list of licenses) from the vendor's server, the License
//! Node.

use std::time::{Duration, Instant};

use anyhow::Context;
use leasehold_client::{Client, ClientConfig, Deadlines, VendorKeys};
use leasehold_types::entitlement::LicenseSet;
use leasehold_wire::v1;

use super::cluster::Cluster;
use super::screen::Screen;
use super::{Plan, SITES, licenses};

/// The longest time until all nodes are Raft voters. A node becomes a voter as soon as it has the
/// whole log, which is almost empty.
const VOTERS_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait for a site's first checkout after the entitlement is installed. The site's node
/// must first acquire its lease, and get a share of the licenses from the leader.
const FIRST_CHECKOUT_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Starts and forms the cluster. Returns, for each site, the SDK configuration of the engines (the
/// license clients) there.
pub(super) async fn bootstrap_cluster(
    plan: &Plan,
    cluster: &mut Cluster,
    screen: &mut Screen,
) -> anyhow::Result<Vec<ClientConfig>> {
    bootstrap_with(&licenses::sets(plan.engines)?, cluster, screen).await
}

/// Like [`bootstrap_cluster`], with other licenses.
pub(super) async fn bootstrap_with(
    sets: &[LicenseSet],
    cluster: &mut Cluster,
    screen: &mut Screen,
) -> anyhow::Result<Vec<ClientConfig>> {
    let started_at = Instant::now();
    let mut print_step =
        |text: &str| screen.note(&format!("{:>4.1} s  {text}", started_at.elapsed().as_secs_f64()));
    let node_count = cluster.nodes().len();
    for index in 0..node_count {
        cluster.start(index)?;
    }
    for index in 0..node_count {
        cluster.answers(index).await?;
    }
    let names: Vec<String> = cluster.nodes().iter().map(|node| node.name.clone()).collect();
    print_step(&format!("leasehold setup                {} run with its files", names.join(", ")))?;
    wait_for_voters(cluster).await?;
    print_step("they have formed their cluster")?;
    cluster.vendor.order_sets("the first order", sets)?;
    cluster.vendor.start(&[]).await?;
    let url = cluster.vendor.url();
    let code = cluster.vendor.new_activation_code()?;
    cluster.command(0, &["cloud", "enrol", "--url", &url, &code]).await?;
    print_step(
        "leasehold cloud enroll         the vendor's License Node has sent the entitlement",
    )?;
    let configs: Vec<ClientConfig> =
        cluster.nodes().iter().map(|node| engine_config(cluster, &node.site)).collect();
    for config in &configs {
        wait_for_first_checkout(config, cluster.vendor_keys()?).await?;
    }
    print_step("each node has proved to an engine that the vendor licenses this cluster")?;
    print_step("every site's first checkout is granted; the engines begin\n")?;
    Ok(configs)
}

/// Returns, for each site, the configurations of its named engines.
pub(super) fn named_engine_configs(cluster: &Cluster) -> [Vec<ClientConfig>; SITES.len()] {
    SITES.map(|site| {
        let config = |security| ClientConfig { security, ..engine_config(cluster, site) };
        cluster.named_engines(site).map(config).into()
    })
}

fn engine_config(cluster: &Cluster, site: &str) -> ClientConfig {
    let (endpoints, security) = cluster.for_engines(site);
    ClientConfig {
        endpoints,
        learns_nodes: true,
        site: site.to_owned(),
        security,
        deadlines: Deadlines::default(),
    }
}

async fn wait_for_voters(cluster: &Cluster) -> anyhow::Result<()> {
    let is_voter =
        |node: &&v1::NodeStatus| matches!(node.role(), v1::NodeRole::Leader | v1::NodeRole::Voter);
    let started_at = Instant::now();
    loop {
        if let Ok(status) = cluster.status(0).await
            && status.nodes.iter().filter(is_voter).count() == cluster.nodes().len()
        {
            return Ok(());
        }
        let seconds = VOTERS_TIMEOUT.as_secs();
        anyhow::ensure!(
            started_at.elapsed() < VOTERS_TIMEOUT,
            "not every node has a vote {seconds} s after its start"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the site's own node grants a license.
async fn wait_for_first_checkout(
    config: &ClientConfig,
    vendor_keys: VendorKeys,
) -> anyhow::Result<()> {
    // This client knows only the site's own node, so it can't fail over to another one.
    let endpoints =
        config.endpoints.iter().filter(|endpoint| endpoint.site == config.site).cloned().collect();
    let own_node = ClientConfig { endpoints, learns_nodes: false, ..config.clone() };
    let client = Client::connect_trusting(&own_node, vendor_keys)?;
    let started_at = Instant::now();
    loop {
        // One license for the feature `cpa` (call progress analysis).
        match client.checkout(&[("cpa", 1)]).await {
            Ok(checkout) => return checkout.checkin().await.context("the first check-in failed"),
            Err(error) if started_at.elapsed() > FIRST_CHECKOUT_TIMEOUT => {
                return Err(error).context(format!("the node of {} grants nothing", config.site));
            }
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}
