//! Network partitions for a test [`Cluster`]: tests cut and heal the connections between *parties*.
//! A party is a node, by its id, or a group of engines (SDK clients), by any other number.
//!
//! The cluster's [`NetworkMode`] decides how a cut works. A mesh routes the connections through TCP
//! proxies. With namespaces, packet filters drop the traffic. Direct connections can't be cut.

use std::collections::btree_map::Entry;
use std::net::SocketAddr;
use std::sync::LazyLock;

use leasehold_client::ClientConfig;
use leasehold_local_cluster::layout::NodeLayout;
use leasehold_local_cluster::link::ProxyMesh;
use leasehold_local_cluster::ports::free_address;
use tokio::runtime::Runtime;

use crate::cluster::Cluster;
use crate::namespaces::{NetworkNamespaces, party_address};
use crate::settings::NetworkMode;

/// Runs the proxies between nodes. On the test's own threads, heartbeats would wait behind the TLS
/// handshakes of its engines, which cuts the nodes apart on a busy machine.
static PEER_PROXY_RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Runtime::new().expect("threads for the proxies"));

/// What connects the parties of a running cluster, as its [`NetworkMode`] selects.
#[derive(Debug)]
pub(crate) enum ClusterNetwork {
    Direct,
    Mesh(ProxyMesh),
    Namespaces(NetworkNamespaces),
}

impl Cluster {
    /// Prepares the connections to each node that runs or may be added.
    pub(crate) async fn set_up_network(&mut self) {
        match self.settings.network_mode {
            NetworkMode::Direct | NetworkMode::Fixed => {}
            NetworkMode::Mesh => {
                let proxies = (1..=self.settings.max_node_id).map(|id| {
                    let NodeLayout { ports, peer_address, .. } = self.layout(id);
                    (id, peer_address.expect("a node of a mesh has one"), ports.peers)
                });
                let mesh = PEER_PROXY_RUNTIME.spawn(start_mesh(proxies.collect()));
                self.network = ClusterNetwork::Mesh(mesh.await.expect("free ports"));
            }
            NetworkMode::Namespaces => {
                let mut namespaces = NetworkNamespaces::new().expect("namespaces");
                for id in 1..=self.settings.max_node_id {
                    namespaces.add(id).await.expect("one more namespace");
                }
                self.network = ClusterNetwork::Namespaces(namespaces);
            }
        }
    }

    /// The proxies between nodes, and for the engines of [`Cluster::engine_config_for_party`].
    ///
    /// # Panics
    /// If the cluster's network mode is not [`NetworkMode::Mesh`].
    #[must_use]
    pub fn mesh(&self) -> &ProxyMesh {
        match &self.network {
            ClusterNetwork::Mesh(mesh) => mesh,
            ClusterNetwork::Direct | ClusterNetwork::Namespaces(_) => {
                panic!("this cluster has no mesh")
            }
        }
    }

    /// With [`NetworkMode::Namespaces`]: the address at which nodes reach a port of this process's network.
    #[must_use]
    pub fn hub_address(port: u16) -> SocketAddr {
        SocketAddr::from((party_address(u64::MAX), port))
    }

    /// The command prefix that runs a program in the network namespace of node `id`. It is empty if
    /// the nodes share this process's network.
    #[must_use]
    pub fn namespace_launcher(&self, id: u64) -> Vec<String> {
        match &self.network {
            ClusterNetwork::Direct | ClusterNetwork::Mesh(_) => Vec::new(),
            ClusterNetwork::Namespaces(namespaces) => namespaces.launcher(id),
        }
    }

    /// From now on, `to` receives nothing that `from` sends.
    ///
    /// # Panics
    /// If the cluster uses direct connections, which can't be cut.
    pub fn cut_one_way(&self, from: u64, to: u64) {
        match &self.network {
            ClusterNetwork::Direct => panic!("direct connections can't be cut"),
            ClusterNetwork::Mesh(mesh) => mesh.cut_one_way(from, to),
            ClusterNetwork::Namespaces(namespaces) => namespaces.cut(from, to).expect("a rule"),
        }
    }

    /// From now on, neither of two parties receives anything from the other.
    pub fn cut_both_ways(&self, first: u64, second: u64) {
        self.cut_one_way(first, second);
        self.cut_one_way(second, first);
    }

    /// Ends all partitions.
    ///
    /// # Panics
    /// If the filter rules can't be removed.
    pub fn heal(&self) {
        match &self.network {
            ClusterNetwork::Direct => {}
            ClusterNetwork::Mesh(mesh) => mesh.heal(),
            ClusterNetwork::Namespaces(namespaces) => namespaces.heal().expect("no rules"),
        }
    }

    /// Like [`Cluster::engine_config`], for engines that can be cut off together, as the party
    /// `party`.
    ///
    /// # Panics
    /// If there is no free port.
    pub async fn engine_config_for_party(
        &mut self,
        party: u64,
        ids: &[u64],
        site: &str,
    ) -> ClientConfig {
        let mut config = self.engine_config(ids, site);
        for (endpoint, id) in config.endpoints.iter_mut().zip(ids) {
            let target = self.layout(*id).ports.engines;
            // Only a mesh needs proxies. In other modes, engines connect to the node's own address.
            let ClusterNetwork::Mesh(mesh) = &mut self.network else { break };
            if let Entry::Vacant(entry) = self.engine_proxies.entry((party, *id)) {
                let address = *entry.insert(free_address().expect("a free port"));
                mesh.start_proxy_between(party, *id, address, target).await.expect("a free port");
            }
            endpoint.address = self.advertised_address(*id, self.engine_proxies[&(party, *id)]);
        }
        config
    }
}

/// Starts a proxy for each node id, from the first address to the second one.
async fn start_mesh(proxies: Vec<(u64, SocketAddr, SocketAddr)>) -> ProxyMesh {
    let mut mesh = ProxyMesh::new();
    for (id, listen, target) in proxies {
        mesh.start_proxy_to(id, listen, target).await.expect("a free port");
    }
    mesh
}
