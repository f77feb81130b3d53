//! Simulates WAN latency between data centers on one machine, with delay proxies in front of the
//! nodes.
//!
//! Traffic from other sites goes through a node's proxy, for peers and engines (license clients)
//! alike. Traffic from the node's own site and from operators goes directly to the node.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context;

use super::link::ProxyMesh;

/// The proxies in front of all nodes. They stop when this is dropped.
#[derive(Debug)]
pub struct SimulatedWan {
    mesh: ProxyMesh,
    round_trip: Duration,
    /// One entry for each node.
    proxy_addresses: Vec<ReachableAddresses>,
}

/// Where one node can be reached: the address for engines, and the one for other nodes.
#[derive(Clone, Copy, Debug)]
pub struct ReachableAddresses {
    pub engines: SocketAddr,
    pub peers: SocketAddr,
}

/// The id under which the [`ProxyMesh`] knows all sites other than the node's own. One id is
/// enough, because all other sites are equally far away. No node has this id, because node ids
/// begin with 1.
const OTHER_SITES: u64 = 0;

impl SimulatedWan {
    /// `round_trip` is the time for a request and its answer between any two sites.
    #[must_use]
    pub fn new(round_trip: Duration) -> Self {
        Self { mesh: ProxyMesh::new(), round_trip, proxy_addresses: Vec::new() }
    }

    /// Starts proxies that listen at the addresses in `proxy` and forward to those in `node`.
    ///
    /// # Errors
    /// If a proxy can't listen there.
    pub async fn add_node(
        &mut self,
        proxy: ReachableAddresses,
        node: ReachableAddresses,
    ) -> anyhow::Result<()> {
        let id = self.proxy_addresses.len() as u64 + 1;
        self.mesh.set_round_trip(OTHER_SITES, id, self.round_trip);
        for (listen, target) in [(proxy.engines, node.engines), (proxy.peers, node.peers)] {
            let started = self.mesh.start_proxy_between(OTHER_SITES, id, listen, target).await;
            started.with_context(|| format!("no proxy can listen at {listen}"))?;
        }
        self.proxy_addresses.push(proxy);
        Ok(())
    }

    /// Returns the addresses at which other sites reach a node. `node` is an index from 0, in the
    /// order in which the nodes were added.
    #[must_use]
    pub fn proxy_addresses_of(&self, node: usize) -> Option<ReachableAddresses> {
        self.proxy_addresses.get(node).copied()
    }
}
