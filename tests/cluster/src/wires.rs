//! The connections between the parties of a cluster, and partitions between them. A party is a
//! node, by its id, or a group of engines, by any other number.

use std::collections::btree_map::Entry;

use leasehold_client::ClientConfig;
use leasehold_rig::layout::Layout;
use leasehold_rig::link::Mesh;
use leasehold_rig::ports::free_address;

use crate::cluster::Cluster;
use crate::namespaces::Namespaces;
use crate::shape::Wires;

/// What connects the parties of a running cluster, as its [`Wires`] say.
#[derive(Debug)]
pub(crate) enum Strung {
    Direct,
    Mesh(Mesh),
    Namespaces(Namespaces),
}

impl Cluster {
    /// Prepares the connections to each node that runs or may be added.
    pub(crate) async fn connect_parties(&mut self) {
        match self.shape.wires {
            Wires::Direct | Wires::Fixed => {}
            Wires::Mesh => {
                let mut mesh = Mesh::new();
                for id in 1..=self.shape.ids {
                    let Layout { ports, peer_address, .. } = self.layout(id);
                    let address = peer_address.expect("a node of a mesh has one");
                    mesh.proxy_to(id, address, ports.peers).await.expect("a free port");
                }
                self.strung = Strung::Mesh(mesh);
            }
            Wires::Namespaces => {
                let mut namespaces = Namespaces::new().expect("namespaces");
                for id in 1..=self.shape.ids {
                    namespaces.add(id).await.expect("one more namespace");
                }
                self.strung = Strung::Namespaces(namespaces);
            }
        }
    }

    /// The proxies between nodes, and for the engines of [`Cluster::engine_config_of`].
    ///
    /// # Panics
    /// If the shape has no mesh.
    #[must_use]
    pub fn mesh(&self) -> &Mesh {
        match &self.strung {
            Strung::Mesh(mesh) => mesh,
            Strung::Direct | Strung::Namespaces(_) => panic!("this cluster has no mesh"),
        }
    }

    /// The words in front of a command that run it in the network namespace of node `id`. There are
    /// none if the nodes share this process's network.
    #[must_use]
    pub fn in_network_of(&self, id: u64) -> Vec<String> {
        match &self.strung {
            Strung::Direct | Strung::Mesh(_) => Vec::new(),
            Strung::Namespaces(namespaces) => namespaces.launcher(id),
        }
    }

    /// From now on, `to` receives nothing that `from` sends.
    ///
    /// # Panics
    /// If the shape has no wires that can be cut.
    pub fn cut_one_way(&self, from: u64, to: u64) {
        match &self.strung {
            Strung::Direct => panic!("direct connections can't be cut"),
            Strung::Mesh(mesh) => mesh.cut_one_way(from, to),
            Strung::Namespaces(namespaces) => namespaces.cut(from, to).expect("a rule"),
        }
    }

    /// From now on, neither of two parties receives anything from the other.
    pub fn cut_both_ways(&self, one: u64, other: u64) {
        self.cut_one_way(one, other);
        self.cut_one_way(other, one);
    }

    /// Ends all partitions.
    ///
    /// # Panics
    /// If the system refuses.
    pub fn heal(&self) {
        match &self.strung {
            Strung::Direct => {}
            Strung::Mesh(mesh) => mesh.heal(),
            Strung::Namespaces(namespaces) => namespaces.heal().expect("no rules"),
        }
    }

    /// Like [`Cluster::engine_config`], for engines that can be cut off together, as the party
    /// `party`.
    ///
    /// # Panics
    /// If there is no free port.
    pub async fn engine_config_of(&mut self, party: u64, ids: &[u64], site: &str) -> ClientConfig {
        let mut config = self.engine_config(ids, site);
        for (endpoint, id) in config.endpoints.iter_mut().zip(ids) {
            let target = self.layout(*id).ports.engines;
            let Strung::Mesh(mesh) = &mut self.strung else { break };
            if let Entry::Vacant(missing) = self.proxies.entry((party, *id)) {
                let address = *missing.insert(free_address().expect("a free port"));
                mesh.proxy_from_to(party, *id, address, target).await.expect("a free port");
            }
            endpoint.address = self.address_of(*id, self.proxies[&(party, *id)]);
        }
        config
    }
}
