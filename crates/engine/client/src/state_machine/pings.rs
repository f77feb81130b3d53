//! Sends the pings that the router asks for, and resumes the work that has waited for a node.

use super::session::SessionStage;
use super::{CheckoutKey, ClientMachine, NodeLink, RpcItems};
use crate::router::{NodeIndex, NodeState, Router};

impl ClientMachine {
    /// Makes a configured node one of the engine's own site, which the cluster has said.
    pub(crate) fn prefer_node(&mut self, node: NodeIndex) {
        self.router.prefer(node);
    }

    /// Why the node is down.
    pub(crate) fn failure_of(&self, node: NodeIndex) -> Option<&str> {
        self.links[node].last_failure.as_deref()
    }

    pub(crate) fn router(&self) -> &Router {
        &self.router
    }

    /// Adds a node and returns its index. `is_same_site` says whether it is in the engine's site.
    pub(crate) fn add_node(&mut self, is_same_site: bool) -> NodeIndex {
        let node = self.router.add(is_same_site);
        if node == self.links.len() {
            self.links.push(NodeLink::default());
        }
        node
    }

    pub(crate) fn forget_node(&mut self, now_ms: u64, node: NodeIndex) {
        self.router.forget(now_ms, node);
    }

    /// See [`Router::on_reconnected`].
    pub(crate) fn on_reconnected(&mut self, now_ms: u64, node: NodeIndex) {
        self.router.on_reconnected(now_ms, node);
        self.on_node_recovered(now_ms, node);
    }

    pub(super) fn send_due_pings(&mut self, now_ms: u64) {
        while let Some((_, node)) = self.router.next_ping().filter(|(at_ms, _)| *at_ms <= now_ms) {
            self.ping(now_ms, node);
        }
    }

    pub(super) fn ping(&mut self, now_ms: u64, node: NodeIndex) {
        if self.router.begin_ping(node) {
            self.queue_rpc(now_ms, node, self.router.ping_timeout_ms, RpcItems::Health);
        }
    }

    /// Retries at once all requests that were waiting for a node.
    pub(super) fn on_node_recovered(&mut self, now_ms: u64, node: NodeIndex) {
        self.links[node].last_failure = None;
        let is_up = self.router.state(node) == NodeState::Up;
        let mut keys: Vec<CheckoutKey> = Vec::new();
        for (key, session) in &mut self.sessions {
            if is_up {
                session.denied_until.remove(&node);
            }
            if session.in_flight_rpc.is_none() && std::mem::take(&mut session.is_deferred) {
                session.set_next_attempt(now_ms);
                keys.push(*key);
            }
        }
        for key in keys {
            self.reschedule(key);
        }
        // A checkout has only one hedge, and a node that serves may answer in a moment.
        if is_up {
            self.hedge_checkouts(now_ms);
        }
    }

    /// The error for a request that has found no node to ask.
    pub(super) fn describe_outage(&self) -> String {
        self.last_failure().unwrap_or("no license server has answered a ping").to_owned()
    }

    /// A later ping may say more than the failure that a waiting checkout has noted.
    pub(super) fn update_outage(&mut self, former: &str, newer: &str) {
        for session in self.sessions.values_mut() {
            if let SessionStage::Asking(asking) = &mut session.stage
                && asking.last_failure.as_deref() == Some(former)
            {
                asking.last_failure = Some(newer.to_owned());
            }
        }
    }

    /// Why the first node that fails does so.
    pub(crate) fn last_failure(&self) -> Option<&str> {
        self.router.order().iter().find_map(|node| self.links[*node].last_failure.as_deref())
    }
}
