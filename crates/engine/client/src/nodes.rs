//! The client's connections, and the background work that keeps them right, even while it is idle:
//!
//! * **Discovery.** It adds the nodes that `ListNodes` names, and forgets them when they are missing
//!   there. Configured addresses always stay.
//! * **Reconnecting.** An address that the cluster does not list may be a load balancer's. While no node
//!   is up, the client tries new connections to it. The old one stays until a new one serves, because it
//!   may still renew calls.
//! * **The cluster.** At its start, it asks the first address which cluster to keep to. While it uses another
//!   one, it asks all configured addresses.
//! * **Renewed certificates.** It connects with the new one, and keeps the old connection until that works.
//! * **DNS.** It refreshes the addresses of unused nodes, too, in case DNS fails with the node in use.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use leasehold_types::proof::VendorKeys;
use leasehold_wire::v1::EngineNode;
use tokio::task::JoinSet;

use crate::certificate_watch::CertificateWatch;
use crate::check::CheckPlan;
use crate::config::{ClientConfig, ENDPOINTS_MAX, Endpoint, InvalidConfig, TlsSources};
use crate::connection::{Connection, Dialer, SharedEngineVersion};
use crate::router::{NodeIndex, NodeState, Router};
use crate::site_check::SitePlan;
use crate::state_machine::ClientMachine;
use crate::trust::add_proof_failure;

/// How often the client asks for the list of nodes, and refreshes stale DNS addresses.
const DISCOVERY_INTERVAL_MS: u64 = 5_000;
/// The pause before a new connection is an eighth of the time without service, within these bounds.
const RECONNECT_PAUSE_MS_MIN: u64 = 500;
const RECONNECT_PAUSE_MS_MAX: u64 = 10_000;

/// How long the first checkouts wait for the first address: a handshake with another site.
const FIRST_ADDRESS_WAIT: Duration = Duration::from_millis(200);

pub(crate) struct NodeConnections {
    /// With the router's indexes. The entry of a forgotten node stays until its index is used again.
    nodes: Vec<KnownNode>,
    configured_count: usize,
    pub(crate) dialer: Dialer,
    /// `None` if the engine has no certificate.
    certificate: Option<CertificateWatch>,
    /// The engine's own site (data center). Empty if it is not configured.
    site: String,
    /// A list of nodes has shown whether that site exists.
    is_site_checked: bool,
    learns_nodes: bool,
    next_discovery_ms: u64,
    /// The node that was asked for the list, until one arrives.
    owes_list: Option<NodeIndex>,
    /// The requests in flight. One that fails brings no news.
    requests: JoinSet<Option<NodeNews>>,
}

struct KnownNode {
    /// Shared with each request in flight.
    connection: Arc<Connection>,
    /// Empty until it is known.
    site: String,
    /// The cluster has listed this address for a single node, so it is no load balancer's.
    is_one_node: bool,
    reconnected_at_ms: u64,
    /// The connection has at least this version of the certificate files.
    reload_count: u64,
}

pub(crate) enum NodeNews {
    Listed { by: NodeIndex, nodes: Vec<EngineNode> },
    Reconnected { node: NodeIndex, connection: Arc<Connection> },
    CertificateAccepted { node: NodeIndex, connection: Arc<Connection>, reload_count: u64 },
}

impl KnownNode {
    fn new(connection: Connection, site: &str) -> Self {
        let (connection, site) = (Arc::new(connection), site.to_owned());
        Self { connection, site, is_one_node: false, reconnected_at_ms: 0, reload_count: 0 }
    }
}

impl NodeConnections {
    pub(crate) fn new(
        config: &ClientConfig,
        tls: Option<TlsSources>,
        vendor_keys: Option<VendorKeys>,
    ) -> Result<Self, InvalidConfig> {
        let source = tls.as_ref().and_then(|tls| Some(tls.identity.as_ref()?.0.clone()));
        let dialer = Dialer::new(config, tls, vendor_keys)?;
        let certificate = dialer
            .credentials()
            .zip(source)
            .map(|(credentials, source)| CertificateWatch::new(credentials, &source));
        let nodes = config
            .endpoints
            .iter()
            .map(|endpoint| Ok(KnownNode::new(dialer.dial(&endpoint.address)?, &endpoint.site)));
        Ok(Self {
            nodes: nodes.collect::<Result<_, InvalidConfig>>()?,
            configured_count: config.endpoints.len(),
            site: config.site.clone(),
            is_site_checked: false,
            dialer,
            certificate,
            learns_nodes: config.learns_nodes,
            next_discovery_ms: 0,
            owes_list: None,
            requests: JoinSet::new(),
        })
    }

    pub(crate) fn engine_version(&self) -> SharedEngineVersion {
        self.dialer.engine_version()
    }

    /// Prepares a start check that asks the nodes in this order.
    pub(crate) fn plan_check(&self, order: &[NodeIndex]) -> CheckPlan {
        let nodes = self.connections(order);
        CheckPlan { nodes, site: self.site.clone(), timeout_ms: self.dialer.deadlines.checkout_ms }
    }

    pub(crate) fn plan_site_check(&self, order: &[NodeIndex]) -> SitePlan {
        let known = order.iter().map(|node| self.endpoint(*node)).collect();
        SitePlan { dialer: self.dialer.clone(), known, learns_nodes: self.learns_nodes }
    }

    pub(crate) fn endpoint(&self, node: NodeIndex) -> Endpoint {
        let KnownNode { connection, site, .. } = &self.nodes[node];
        Endpoint { address: connection.address().to_owned(), site: site.clone() }
    }

    /// Such as `a.example:7400 (east)`.
    pub(crate) fn describe(&self, node: NodeIndex) -> String {
        let Endpoint { address, site } = self.endpoint(node);
        if site.is_empty() { address } else { format!("{address} ({site})") }
    }

    /// Makes the text of an error name a failed proof of the vendor, if one of `nodes` has one.
    pub(crate) fn add_proof_failure(&self, last_error: &mut String, nodes: &[NodeIndex]) {
        add_proof_failure(last_error, &self.connections(nodes));
    }

    pub(crate) fn connection(&self, node: NodeIndex) -> Arc<Connection> {
        Arc::clone(&self.nodes[node].connection)
    }

    pub(crate) fn connections(&self, nodes: &[NodeIndex]) -> Vec<Connection> {
        nodes.iter().map(|node| Connection::clone(&self.nodes[*node].connection)).collect()
    }

    /// Starts the background work that is due.
    pub(crate) fn poll(&mut self, now_ms: u64, router: &Router) {
        if let Some(reload_count) = self.certificate.as_mut().and_then(|watch| watch.poll(now_ms)) {
            self.present_new_certificate(reload_count, router);
        }
        if !router.is_any_up() {
            self.reconnect_if_due(now_ms, router);
        }
        if let Some(by) = router.best_answering()
            && (self.next_discovery_ms <= now_ms || self.owes_list.is_some_and(|asked| asked != by))
        {
            if self.next_discovery_ms == 0 && by != 0 && self.dialer.cluster.id().is_none() {
                self.ask_first_address();
            }
            self.owes_list = Some(by);
            self.next_discovery_ms = now_ms + DISCOVERY_INTERVAL_MS;
            self.connections(router.order()).iter().for_each(Connection::refresh_addresses);
            if self.dialer.cluster.is_away_from_home() {
                self.look_for_home_cluster();
            }
            let connection = self.connection(by);
            self.requests.spawn(async move {
                Some(NodeNews::Listed { by, nodes: connection.list_nodes().await.ok()? })
            });
        }
    }

    fn look_for_home_cluster(&mut self) {
        for node in 0..self.configured_count {
            let connection = self.connection(node);
            self.requests.spawn(async move {
                connection.learn_cluster().await;
                None
            });
        }
    }

    /// Uses a connection of its own, so that not all engines stay connected to that node.
    fn ask_first_address(&mut self) {
        let Ok(connection) = self.dialer.dial(self.nodes[0].connection.address()) else { return };
        let cluster = Arc::clone(&self.dialer.cluster);
        cluster.set_waiting(true);
        self.requests.spawn(async move {
            let mut answer = std::pin::pin!(connection.learn_cluster());
            let is_late = tokio::time::timeout(FIRST_ADDRESS_WAIT, &mut answer).await.is_err();
            cluster.set_waiting(false);
            if is_late {
                answer.await;
            }
            None
        });
    }

    /// Handshakes are costly, so this tries one address at a time. Silence may mean overload, and is a
    /// reason only if there is no other address.
    fn reconnect_if_due(&mut self, now_ms: u64, router: &Router) {
        let candidates = router.order().iter().copied().filter(|node| {
            !self.nodes[*node].is_one_node
                && (router.state(*node) == NodeState::Refusing || self.configured_count == 1)
        });
        let Some(node) = candidates.min_by_key(|node| self.nodes[*node].reconnected_at_ms) else {
            return;
        };
        let since_ms = router.since_ms(node);
        let pause_ms = (now_ms.saturating_sub(since_ms) / 8)
            .clamp(RECONNECT_PAUSE_MS_MIN, RECONNECT_PAUSE_MS_MAX);
        let last_ms =
            self.nodes.iter().map(|known| known.reconnected_at_ms).fold(since_ms, u64::max);
        if now_ms < last_ms + pause_ms {
            return;
        }
        self.nodes[node].reconnected_at_ms = now_ms;
        let Ok(connection) = self.dialer.dial(self.nodes[node].connection.address()) else {
            return;
        };
        let timeout_ms = self.dialer.deadlines.call_ms;
        self.requests.spawn(async move {
            let is_serving = connection.is_serving(timeout_ms).await.ok()?;
            is_serving.then(|| NodeNews::Reconnected { node, connection: Arc::new(connection) })
        });
    }

    fn present_new_certificate(&mut self, reload_count: u64, router: &Router) {
        for &node in router.order() {
            let known = &self.nodes[node];
            if known.reload_count < reload_count
                && let Ok(connection) = self.dialer.dial(known.connection.address())
            {
                let timeout_ms = self.dialer.deadlines.call_ms;
                // A load balancer may lead to another node, which must not be worse than the present one.
                let must_serve = router.state(node) == NodeState::Up;
                self.requests.spawn(async move {
                    let is_serving = connection.is_serving(timeout_ms).await.ok()?;
                    let connection = Arc::new(connection);
                    (is_serving || !must_serve).then_some(NodeNews::CertificateAccepted {
                        node,
                        connection,
                        reload_count,
                    })
                });
            }
        }
    }

    /// `None` if no request is in flight.
    pub(crate) async fn next_news(&mut self) -> Option<NodeNews> {
        loop {
            if let Ok(Some(news)) = self.requests.join_next().await? {
                return Some(news);
            }
        }
    }

    pub(crate) fn apply(&mut self, now_ms: u64, news: NodeNews, machine: &mut ClientMachine) {
        match news {
            NodeNews::Reconnected { node, .. } if machine.router().state(node) == NodeState::Up => {
            }
            NodeNews::Reconnected { node, connection } => {
                self.nodes[node].connection = connection;
                machine.on_reconnected(now_ms, node);
            }
            NodeNews::CertificateAccepted { node, connection, reload_count } => {
                let known = &mut self.nodes[node];
                // The index may belong to another node by now.
                if known.connection.address() == connection.address() {
                    known.connection = connection;
                    known.reload_count = reload_count;
                }
            }
            NodeNews::Listed { by, nodes } => {
                self.owes_list = None;
                // A node that does not serve may have an old list.
                if machine.router().state(by) == NodeState::Up && !nodes.is_empty() {
                    self.forget_unlisted(now_ms, &nodes, machine);
                    self.check_site(&nodes);
                }
                nodes.iter().for_each(|listed| self.learn(listed, &nodes, machine));
            }
        }
    }

    fn check_site(&mut self, list: &[EngineNode]) {
        if !std::mem::replace(&mut self.is_site_checked, true)
            && let Some(warning) = unknown_site_warning(&self.site, list)
        {
            tracing::warn!("{warning}");
        }
    }

    fn forget_unlisted(&self, now_ms: u64, list: &[EngineNode], machine: &mut ClientMachine) {
        for node in machine.router().order().to_vec() {
            let address = self.nodes[node].connection.address();
            if node >= self.configured_count && list.iter().all(|listed| listed.address != address)
            {
                tracing::info!(address, "the client forgets a node that has left the cluster");
                machine.forget_node(now_ms, node);
            }
        }
    }

    fn learn(&mut self, listed: &EngineNode, list: &[EngineNode], machine: &mut ClientMachine) {
        let EngineNode { address, site } = listed;
        // Several nodes may announce the address of their load balancer.
        let is_one_node = list.iter().filter(|other| other.address == *address).count() == 1;
        let is_same_site = !self.site.is_empty() && *site == self.site;
        let order = machine.router().order();
        if let Some(&node) =
            order.iter().find(|node| self.nodes[**node].connection.address() == address)
        {
            let known = &mut self.nodes[node];
            known.is_one_node = is_one_node;
            if is_one_node && known.site != *site {
                let label = std::mem::replace(&mut known.site, site.clone());
                if !label.is_empty() {
                    tracing::warn!(
                        "{address} is at site {site}, but this engine's settings say `{}`: correct them",
                        label.escape_debug()
                    );
                } else if is_same_site {
                    machine.prefer_node(node);
                }
            }
            return;
        }
        if !self.learns_nodes || order.len() >= ENDPOINTS_MAX {
            return;
        }
        let Ok(connection) = self.dialer.dial(address) else { return };
        tracing::info!(address, site, "the client has found another node of the cluster");
        connection.refresh_addresses();
        let known = KnownNode { is_one_node, ..KnownNode::new(connection, site) };
        // Its address may not work from here.
        match self.nodes.get_mut(machine.add_node(is_same_site)) {
            Some(forgotten) => *forgotten = known,
            None => self.nodes.push(known),
        }
    }
}

/// The warning for an engine whose site has none of the listed nodes. Its name may be mistyped.
#[doc(hidden)]
#[must_use]
pub fn unknown_site_warning(site: &str, list: &[EngineNode]) -> Option<String> {
    let sites: BTreeSet<&str> = list.iter().map(|node| node.site.as_str()).collect();
    (!site.is_empty() && !sites.is_empty() && !sites.contains(site)).then(|| {
        format!(
            "no node serves this engine's site `{}`, so its calls may go to any site: check the \
             name; the sites that serve now are {}",
            site.escape_debug(),
            Vec::from_iter(sites).join(", ")
        )
    })
}
