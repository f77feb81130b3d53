//! The demo's local cluster: one `leasehold serve` child process per site, optional proxies that
//! add WAN latency between the sites, and the vendor's License Node, which issues the licenses.
//!
//! The rest of the demo uses [`Cluster`] to start and kill nodes, and to send them admin requests.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::bail;
use leasehold_client::{Endpoint, Security, VendorKeys};
use leasehold_local_cluster::ca::{client_security, engine_security, tls_files_of};
use leasehold_local_cluster::cluster::ClusterProcesses;
use leasehold_local_cluster::layout::{NodeLayout, NodePorts, PlainTextListeners};
use leasehold_local_cluster::license_node::LicenseNode;
use leasehold_local_cluster::operator::{AdminCli, OperatorClient};
use leasehold_local_cluster::ports::free_address;
use leasehold_local_cluster::process::serve_command;
use leasehold_local_cluster::wan::{ReachableAddresses, SimulatedWan};
use leasehold_transport::TlsFiles;
use leasehold_wire::v1;

use super::setup;

/// Nodes that form one cluster, or will form one. The parameter `index` of a method is the position
/// of the node's site in the list of sites. Engines are the cluster's license clients.
#[derive(Debug)]
pub struct Cluster {
    program: PathBuf,
    processes: ClusterProcesses,
    nodes: Vec<NodeLayout>,
    /// An admin client for each node.
    operators: Vec<OperatorClient>,
    admin_cli: AdminCli,
    pub vendor: LicenseNode,
    /// The proxies that delay messages between sites, if the demo has such a delay.
    latency_proxies: Option<SimulatedWan>,
}

/// The longest time until a new node answers. It usually binds its ports, opens its disk and
/// answers well within a second. It takes longer on a machine that compiles at the same time.
const NODE_START_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Cluster {
    /// Prepares one node in each of `sites`, and starts nothing. `program` is the path of
    /// `leasehold`. `round_trip` is the time for a request and its answer between two sites.
    ///
    /// # Errors
    /// If the files can't be written, or if no ports are free.
    pub async fn prepare(
        program: PathBuf,
        sites: &[&str],
        round_trip: Option<Duration>,
    ) -> anyhow::Result<Self> {
        let processes = ClusterProcesses::new("leasehold-demo-")?;
        let home = processes.path();
        let mut wan = round_trip.map(SimulatedWan::new);
        let mut nodes = Vec::new();
        for (index, site) in sites.iter().enumerate() {
            let ports = NodePorts { dashboard: Some(free_address()?), ..NodePorts::find_free()? };
            // If the demo simulates a WAN, other sites connect to these addresses. A proxy there
            // delays the traffic and forwards it to the node's own ports.
            let proxy_addresses =
                ReachableAddresses { engines: free_address()?, peers: free_address()? };
            if let Some(wan) = &mut wan {
                let node_addresses =
                    ReachableAddresses { engines: ports.engines, peers: ports.peers };
                wan.add_node(proxy_addresses, node_addresses).await?;
            }
            let layout = NodeLayout {
                id: index as u64 + 1,
                directory: setup::node_folder(home, index),
                name: format!("{site}-1"),
                site: (*site).to_owned(),
                certificates_dir: PathBuf::new(),
                ports,
                peer_address: wan.is_some().then_some(proxy_addresses.peers),
                timings: None,
                snapshot_every: None,
                keeps_log: true,
                cloud_section: String::new(),
                plain_text: PlainTextListeners::Http,
            };
            nodes.push(layout);
        }
        // Without a given root key, the License Node generates one.
        let vendor = LicenseNode::prepare(&program, home.join("license-node"), None)?;
        let fleets = BTreeSet::from_iter(sites.iter().copied()).into_iter().flat_map(engine_names);
        setup::write_files(&program, home, &vendor.root_key_path(), &nodes, fleets).await?;
        let admin = tls_files_of(&setup::admin_folder(home), "admin");
        let operators =
            nodes.iter().map(|node| OperatorClient::new(node.ports.admin, admin.clone()));
        let operators = operators.collect::<Result<_, _>>()?;
        let admin_cli = AdminCli::new(&program, admin);
        Ok(Self { program, processes, nodes, operators, admin_cli, vendor, latency_proxies: wan })
    }

    #[must_use]
    pub fn nodes(&self) -> &[NodeLayout] {
        &self.nodes
    }

    /// Returns the address of each node's dashboard, with an admin client for the node.
    pub(super) fn dashboards(&self) -> Vec<(SocketAddr, OperatorClient)> {
        let nodes = self.nodes.iter().zip(self.operators.iter().cloned());
        nodes.filter_map(|(node, operator)| Some((node.ports.dashboard?, operator))).collect()
    }

    #[must_use]
    pub fn directory(&self) -> &Path {
        self.processes.path()
    }

    #[must_use]
    pub fn admin_certificate(&self) -> TlsFiles {
        tls_files_of(&setup::admin_folder(self.directory()), "admin")
    }

    /// Returns the addresses and security settings with which an engine at `site` reaches these
    /// nodes.
    #[must_use]
    pub fn for_engines(&self, site: &str) -> (Vec<Endpoint>, Security) {
        let endpoint = |(index, node): (usize, &NodeLayout)| {
            // Only traffic from another site goes through the node's latency proxy.
            let address = match self.proxy_addresses(index) {
                Some(proxy) if node.site != site => proxy.engines,
                _ => node.ports.engines,
            };
            Endpoint { address: address.to_string(), site: node.site.clone() }
        };
        let security = engine_security(&self.directory().join("cluster/engine"));
        (self.nodes.iter().enumerate().map(endpoint).collect(), security)
    }

    /// Returns the security settings of each named application at `site`.
    pub(super) fn named_engines(&self, site: &str) -> [Security; APPLICATIONS.len()] {
        engine_names(site)
            .map(|name| client_security(&setup::fleet_folder(self.directory(), &name), &name))
    }

    /// Starts the process of a node. [`Cluster::answers`] waits until it serves.
    ///
    /// # Errors
    /// If the program can't be run.
    pub fn start(&mut self, index: usize) -> anyhow::Result<()> {
        let node = &self.nodes[index];
        let mut command = serve_command(&[], &self.program, &node.config_path());
        // The node gets its own process group, so Ctrl-C in the terminal reaches only this process,
        // which then stops the nodes cleanly.
        self.processes.start(node, command.process_group(0))
    }

    /// Kills a node with SIGKILL. This is like a power failure of its machine, except that the disk
    /// loses nothing.
    ///
    /// # Errors
    /// If there is no process to kill.
    pub fn kill(&mut self, index: usize) -> anyhow::Result<()> {
        self.processes.kill(self.nodes[index].id)
    }

    /// Waits until a node answers a status request on its admin port.
    ///
    /// # Errors
    /// If the node ends unexpectedly or does not answer in time. The error then holds the end of
    /// its log.
    pub async fn answers(&mut self, index: usize) -> anyhow::Result<v1::StatusResponse> {
        let started_at = Instant::now();
        loop {
            self.still_runs(index)?;
            match self.status(index).await {
                Ok(status) => return Ok(status),
                Err(error) if started_at.elapsed() > NODE_START_TIMEOUT => {
                    let name = &self.nodes[index].name;
                    bail!(
                        "{name} does not answer {} s after its start: {error:#}",
                        NODE_START_TIMEOUT.as_secs()
                    );
                }
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Returns a node's view of the cluster.
    ///
    /// # Errors
    /// If the node does not answer.
    pub async fn status(&self, index: usize) -> anyhow::Result<v1::StatusResponse> {
        self.operators[index].status().await
    }

    /// Returns the cluster's events with numbers above `since`, as far as a node has them.
    ///
    /// # Errors
    /// If the node does not answer.
    pub async fn events(&self, index: usize, since: u64) -> anyhow::Result<Vec<v1::Event>> {
        self.operators[index].events(since).await
    }

    /// Returns the usage as a node knows it.
    ///
    /// # Errors
    /// If the node does not answer.
    pub async fn usage(&self, index: usize) -> anyhow::Result<v1::UsageTotalsResponse> {
        self.operators[index].usage().await
    }

    /// The keys with which the engines verify their vendor.
    pub(super) fn vendor_keys(&self) -> anyhow::Result<VendorKeys> {
        Ok(VendorKeys::parse(&[self.vendor.root_key()?])?)
    }

    /// Runs a `leasehold` command at a node and returns its output.
    ///
    /// # Errors
    /// If the command fails. The error holds what it printed.
    pub async fn command(&self, index: usize, arguments: &[&str]) -> anyhow::Result<String> {
        self.admin_cli.run(self.nodes[index].ports.admin, arguments).await
    }

    /// Checks that a node's process is running.
    ///
    /// # Errors
    /// If the process has ended unexpectedly. The error holds the end of its log.
    pub fn still_runs(&mut self, index: usize) -> anyhow::Result<()> {
        self.processes.ensure_running(&self.nodes[index])
    }

    /// Returns the process id of a running node.
    #[must_use]
    pub fn process_id(&self, index: usize) -> Option<u32> {
        self.processes.process_id(self.nodes[index].id)
    }

    /// Stops the License Node and every node, and deletes the directory.
    pub async fn stop(mut self) {
        self.vendor.kill();
        self.processes.stop().await;
    }

    /// Like [`Cluster::stop`], but keeps the directory, so that logs and data can be examined.
    pub async fn stop_and_keep(mut self) -> PathBuf {
        let path = self.processes.keep_directory().to_owned();
        self.stop().await;
        path
    }

    fn proxy_addresses(&self, index: usize) -> Option<ReachableAddresses> {
        self.latency_proxies.as_ref()?.proxy_addresses_of(index)
    }
}

/// What the customer's engines are used for.
const APPLICATIONS: [&str; 4] = ["ivr", "dialer", "voicebot", "voicemail"];

/// The names in the certificates of a site's engines, such as `ivr-east`.
fn engine_names(site: &str) -> [String; APPLICATIONS.len()] {
    APPLICATIONS.map(|application| format!("{application}-{site}"))
}
