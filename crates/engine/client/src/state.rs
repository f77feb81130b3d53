//! What an engine can show of its client: the node in use, and how its checkouts have fared.

use crate::nodes::NodeConnections;
use crate::router::{NodeIndex, NodeState};
use crate::state_machine::ClientMachine;

/// The result of [`crate::Client::state`]. The totals are those since the client's start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClientState {
    /// `host:port` of the node that gets new checkouts. Empty while no node that grants licenses answers.
    pub node: String,
    /// That node's site. Empty if it is not known.
    pub site: String,
    pub grants: u64,
    /// Checkouts that have ended without a license, also for lack of an answer.
    pub denials: u64,
    /// How often a license has lapsed, or was evicted.
    pub lapses: u64,
}

/// Keeps the totals, and logs each change of the node in use.
#[derive(Debug)]
pub(crate) struct StateTracker {
    pub(crate) totals: ClientState,
    /// The last node that was in use.
    node: NodeIndex,
}

impl StateTracker {
    pub(crate) fn new(machine: &ClientMachine) -> Self {
        let node = machine.router().order().first().copied().unwrap_or_default();
        Self { totals: ClientState::default(), node }
    }

    pub(crate) fn follow(&mut self, machine: &ClientMachine, nodes: &NodeConnections) {
        let router = machine.router();
        let Some(node) = router.node_in_use(self.node).filter(|node| *node != self.node) else {
            return;
        };
        let former = std::mem::replace(&mut self.node, node);
        let [from, to] = [former, node].map(|node| nodes.describe(node));
        match router.state(former) {
            NodeState::Down => {
                let cause = machine.failure_of(former).unwrap_or("no answer");
                tracing::warn!("failover from {from} to {to}: {cause}");
            }
            NodeState::Refusing => {
                tracing::warn!("failover from {from} to {to}: it grants no new licenses")
            }
            NodeState::Up | NodeState::Unconfirmed => {
                tracing::info!("new calls go to {to}, in place of {from}")
            }
        }
    }

    pub(crate) fn state(&self, machine: &ClientMachine, nodes: &NodeConnections) -> ClientState {
        let in_use = machine.router().node_in_use(self.node).map(|node| nodes.endpoint(node));
        let (node, site) = in_use.map_or_default(|it| (it.address, it.site));
        ClientState { node, site, ..self.totals }
    }
}
