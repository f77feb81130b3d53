//! The client's connection pool, with node discovery.
//!
//! The pool starts with the configured nodes, and adds those that a node lists in its answer to
//! `ListNodes`. The client's task takes a connection from here for each RPC. Discovery and DNS
//! refresh have no timer: they run, when due, whenever a connection is taken.

use std::collections::BTreeSet;

use leasehold_types::proof::VendorKeys;
use leasehold_wire::v1::EngineNode;
use tokio::task::JoinSet;

use crate::check::CheckPlan;
use crate::config::{ClientConfig, ENDPOINTS_MAX, InvalidConfig, TlsSources};
use crate::connection::{CallError, Connection, Dialer, SharedEngineVersion};
use crate::trust::add_proof_failure;

/// How often the client asks for the list of nodes. At this rate, engines (the programs that use
/// this client) find a new node within minutes, and a thousand engines cause little load.
const DISCOVERY_INTERVAL_MS: u64 = 60_000;
/// How long the client waits before it retries a failed request for the list.
const DISCOVERY_RETRY_DELAY_MS: u64 = 5_000;
/// How often the client refreshes stale DNS addresses of all nodes, even of idle ones. This keeps
/// failover working if DNS fails together with the node that the engine uses.
const DNS_REFRESH_INTERVAL_MS: u64 = 5_000;

pub(crate) struct NodeConnections {
    /// One connection for each node. The client's load balancer (`Router`) uses the same indexes.
    connections: Vec<Connection>,
    /// The addresses of `connections`, to skip nodes that are already known.
    addresses: BTreeSet<String>,
    dialer: Dialer,
    /// The engine's own site (data center). Empty if it is not configured.
    site: String,
    /// When to request the list of nodes. `u64::MAX` if discovery is disabled.
    next_discovery_ms: u64,
    next_dns_refresh_ms: u64,
    /// The `ListNodes` request in flight. There is at most one.
    list_requests: JoinSet<Result<Vec<EngineNode>, CallError>>,
}

/// A node that the client did not know before.
pub(crate) struct DiscoveredNode {
    /// Whether the node is in the engine's own site.
    pub(crate) is_same_site: bool,
}

impl NodeConnections {
    pub(crate) fn new(
        config: &ClientConfig,
        tls: Option<TlsSources>,
        vendor_keys: Option<VendorKeys>,
    ) -> Result<Self, InvalidConfig> {
        let dialer = Dialer::new(config, tls, vendor_keys)?;
        let addresses = config.endpoints.iter().map(|endpoint| endpoint.address.clone());
        let connections = config.endpoints.iter().map(|endpoint| dialer.dial(&endpoint.address));
        Ok(Self {
            connections: connections.collect::<Result<_, _>>()?,
            addresses: addresses.collect(),
            site: config.site.clone(),
            dialer,
            next_discovery_ms: if config.learns_nodes { 0 } else { u64::MAX },
            next_dns_refresh_ms: 0,
            list_requests: JoinSet::new(),
        })
    }

    pub(crate) fn engine_version(&self) -> SharedEngineVersion {
        self.dialer.engine_version()
    }

    pub(crate) fn len(&self) -> usize {
        self.connections.len()
    }

    /// Prepares a start check that asks the nodes in this order.
    pub(crate) fn plan_check(&self, order: &[usize]) -> CheckPlan {
        let nodes = order.iter().filter_map(|node| self.connections.get(*node).cloned()).collect();
        CheckPlan { nodes, site: self.site.clone(), timeout_ms: self.dialer.deadlines.checkout_ms }
    }

    /// Makes the text of an error name a node's failed proof of its vendor, if there is one.
    pub(crate) fn add_proof_failure(&self, last_error: &mut String) {
        add_proof_failure(last_error, &self.connections);
    }

    /// Returns the connection to a node for a request. If it is time to update the list of nodes,
    /// this function also asks that node for the list.
    pub(crate) fn connection(&mut self, now_ms: u64, node: usize) -> Option<Connection> {
        let connection = self.connections.get(node)?.clone();
        if self.next_dns_refresh_ms <= now_ms {
            self.next_dns_refresh_ms = now_ms + DNS_REFRESH_INTERVAL_MS;
            self.connections.iter().for_each(Connection::refresh_addresses);
        }
        if self.next_discovery_ms <= now_ms && self.list_requests.is_empty() {
            self.next_discovery_ms = now_ms + DISCOVERY_INTERVAL_MS;
            let list_connection = connection.clone();
            self.list_requests.spawn(async move { list_connection.list_nodes().await });
        }
        Some(connection)
    }

    /// Reads the lists that have arrived, and adds the nodes that the client did not know. Returns
    /// the added nodes, in the order of their indexes.
    pub(crate) fn take_discovered(&mut self, now_ms: u64) -> Vec<DiscoveredNode> {
        let mut added = Vec::new();
        while let Some(answer) = self.list_requests.try_join_next() {
            let Ok(Ok(nodes)) = answer else {
                // The node can't be reached, or its version does not know this request.
                self.next_discovery_ms =
                    self.next_discovery_ms.min(now_ms + DISCOVERY_RETRY_DELAY_MS);
                continue;
            };
            for EngineNode { address, site } in nodes {
                if self.connections.len() >= ENDPOINTS_MAX || self.addresses.contains(&address) {
                    continue;
                }
                let Ok(connection) = self.dialer.dial(&address) else { continue };
                tracing::info!(address, site, "the client has found another node of the cluster");
                connection.refresh_addresses();
                self.connections.push(connection);
                self.addresses.insert(address);
                added.push(DiscoveredNode {
                    is_same_site: !self.site.is_empty() && site == self.site,
                });
            }
        }
        added
    }
}
