//! The testbed's nodes. Each runs a real [`Grantor`], which grants units to engines. This file starts
//! and stops them, performs their effects, and carries their messages to each other. A message is
//! lost only if its receiver does not run, or if one of the two nodes is isolated.

use std::collections::BTreeMap;

use leasehold_client::state_machine::{NodeIndex, RpcId};
use leasehold_core::grantor::message::{
    GrantorEffect, GrantorResponse, PeerRequest, PeerRequestKey, PeerResponse, ResponseTicket,
};
use leasehold_core::grantor::{Grantor, GrantorConfig};
use leasehold_core::id::{NodeId, ProcessId, SiteName};
use leasehold_core::ledger::command::Command;
use leasehold_core::time::Now;

use super::{MESSAGE_MS, NODES, Testbed, TestbedEvent};
use crate::clock::{LocalClock, MS};
use crate::entitlements::{node_name, removal_commands};
use crate::event::EngineIndex;
use crate::tenants::tampering;

/// How long a node waits for an answer that does not come.
pub(super) const PEER_TIMEOUT_MS: u64 = 700;
/// How long a node takes to stop. That is enough for a commit.
const STOP_MS: u64 = 20;

/// One process of a node. Messages for an earlier process of this node are lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NodeProcess {
    pub(super) node: NodeIndex,
    start_count: u8,
}

pub(crate) struct TestbedNode {
    pub(crate) id: NodeId,
    site: SiteName,
    clock: LocalClock,
    /// `None` while the node does not run.
    pub(crate) grantor: Option<Grantor>,
    start_count: u8,
    /// Whether the machine is off. Then requests get no answer at all, instead of a refused
    /// connection.
    pub(super) is_powered_off: bool,
    /// Whether the node is cut off from the other nodes. Engines may still reach it.
    pub(super) is_isolated: bool,
    /// The requests that the grantor has not answered yet.
    tickets: BTreeMap<ResponseTicket, TicketOwner>,
    next_wake: u64,
}

/// Where the grantor's answer to a request goes.
#[derive(Clone, Debug)]
pub(super) enum TicketOwner {
    Engine { engine: EngineIndex, rpc: RpcId, item: usize },
    Peer(NodeProcess, PeerRequestKey),
}

impl NodeProcess {
    pub(crate) fn id(self) -> ProcessId {
        ProcessId(((self.node as u128) << 8 | u128::from(self.start_count)).to_be_bytes())
    }

    /// The earlier processes on this machine, which have all ended.
    pub(super) fn predecessors(self) -> impl Iterator<Item = ProcessId> {
        (1..self.start_count).map(move |start_count| Self { start_count, ..self }.id())
    }
}

impl TestbedNode {
    pub(super) fn new(id: NodeId, site: SiteName, clock: LocalClock) -> Self {
        Self {
            id,
            site,
            clock,
            grantor: None,
            start_count: 0,
            is_powered_off: false,
            is_isolated: false,
            tickets: BTreeMap::new(),
            next_wake: 0,
        }
    }

    pub(super) fn admission(&self) -> Command {
        Command::Admit { node: self.id, site: self.site.clone(), name: node_name(self.id) }
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.grantor.is_some() && !self.is_isolated
    }
}

impl<Timer> Testbed<Timer> {
    pub(crate) fn start(&mut self, node: NodeIndex) {
        let state = &mut self.nodes[node];
        let config =
            GrantorConfig { node: state.id, site: state.site.clone(), max_units_per_client: None };
        state.grantor = Some(Grantor::new(config));
        state.start_count += 1;
        state.is_powered_off = false;
        state.next_wake = 0;
        let catalog = self.replica.ledger.catalog();
        self.with_grantor(self.current_process(node), |grantor, now| {
            grantor.on_catalog(now, catalog)
        });
        self.check_leadership();
    }

    /// Shuts a node down cleanly: it gives up its lease, and ends when that is committed.
    pub(crate) fn stop(&mut self, node: NodeIndex) {
        let close = self.with_grantor(self.current_process(node), Grantor::retire);
        self.propose(close.unwrap_or_default());
        self.schedule(STOP_MS, TestbedEvent::Exit(self.current_process(node)));
    }

    /// Ends a process that has given up its lease. If it leads, another node takes over at once.
    pub(super) fn exit(&mut self, process: NodeProcess) {
        if self.is_running(process) {
            let had_leader = self.leader.is_some();
            self.kill(process.node);
            if had_leader {
                self.elect();
            }
        }
    }

    /// Ends a node's process. Its machine refuses connections from then on.
    pub(crate) fn kill(&mut self, node: NodeIndex) {
        self.nodes[node].grantor = None;
        for owner in std::mem::take(&mut self.nodes[node].tickets).into_values() {
            if let TicketOwner::Peer(sender, key) = owner {
                self.fail_peer_request(PEER_TIMEOUT_MS, sender, key);
            }
        }
        self.check_leadership();
    }

    pub(crate) fn power_off(&mut self, node: NodeIndex) {
        self.nodes[node].is_powered_off = true;
        self.kill(node);
    }

    /// Removes a node that does not run, and admits its machine under a new id.
    pub(crate) fn replace(&mut self, node: NodeIndex) {
        let state = &mut self.nodes[node];
        let mut commands = removal_commands(state.id).to_vec();
        state.id = NodeId(state.id.0 + NODES as u64);
        commands.push(state.admission());
        self.propose(commands);
    }

    pub(crate) fn set_isolated(&mut self, node: NodeIndex, is_isolated: bool) {
        self.nodes[node].is_isolated = is_isolated;
        self.check_leadership();
    }

    /// The process of a node, if other nodes can reach it.
    pub(crate) fn connected_process(&self, id: NodeId) -> Option<NodeProcess> {
        let node = self.nodes.iter().position(|node| node.id == id && node.is_connected())?;
        Some(self.current_process(node))
    }

    /// Calls `work` with the grantor and the clock of this process, and performs the effects. Returns
    /// `None` if the process has ended.
    pub(crate) fn with_grantor<R>(
        &mut self,
        process: NodeProcess,
        work: impl FnOnce(&mut Grantor, Now) -> R,
    ) -> Option<R> {
        if !self.is_running(process) {
            return None;
        }
        let now = self.node_now(process.node);
        let result = self.nodes[process.node].grantor.as_mut().map(|grantor| work(grantor, now));
        self.run_until_idle(process);
        result
    }

    pub(super) fn current_process(&self, node: NodeIndex) -> NodeProcess {
        NodeProcess { node, start_count: self.nodes[node].start_count }
    }

    pub(super) fn node_now(&self, node: NodeIndex) -> Now {
        self.nodes[node].clock.now(self.now_ms * MS)
    }

    fn is_running(&self, process: NodeProcess) -> bool {
        self.current_process(process.node) == process && self.nodes[process.node].grantor.is_some()
    }

    pub(super) fn new_ticket(&mut self, node: NodeIndex, owner: TicketOwner) -> ResponseTicket {
        self.last_ticket += 1;
        self.nodes[node].tickets.insert(self.last_ticket, owner);
        self.last_ticket
    }

    /// Performs the grantor's effects, checks its invariants, and sets its timer.
    fn run_until_idle(&mut self, process: NodeProcess) {
        while let Some(effect) =
            self.nodes[process.node].grantor.as_mut().and_then(Grantor::next_effect)
        {
            match effect {
                GrantorEffect::Answer { ticket, answer } => {
                    self.on_grantor_answer(process, ticket, answer);
                }
                GrantorEffect::SendRequest(request) => self.send_peer_request(process, request),
            }
        }
        let now_ms = self.now_ms;
        let node = &mut self.nodes[process.node];
        let Some(grantor) = &node.grantor else { return };
        let broken = grantor.check_invariants().err();
        // A retired grantor never wants to be woken.
        let due = grantor.next_wake().min(node.clock.moment(now_ms * MS) + 1_000_000);
        let wake = node.clock.true_time_of(due, (now_ms + 1) * MS).div_ceil(MS);
        if node.next_wake <= now_ms || wake < node.next_wake {
            node.next_wake = wake;
            self.schedule(wake - now_ms, TestbedEvent::NodeWake(process));
        }
        if let Some(broken) = broken {
            let node = process.node;
            self.record_violation(&format!("the grantor of node {node} is inconsistent: {broken}"));
        }
    }

    pub(super) fn on_node_wake(&mut self, process: NodeProcess) {
        self.with_grantor(process, |grantor, now| {
            if grantor.next_wake() <= now.steady {
                grantor.on_tick(now);
            }
        });
    }

    fn send_peer_request(&mut self, process: NodeProcess, request: PeerRequest) {
        let key = request.key();
        match request {
            PeerRequest::OpenLease { .. }
            | PeerRequest::Heartbeat { .. }
            | PeerRequest::Operate(_) => {
                self.schedule(MESSAGE_MS, TestbedEvent::AtAllocator(process, request));
            }
            PeerRequest::HandOver { from, receipt, .. } => {
                let Some(to) = self.connect_or_fail(process, key, from) else { return };
                self.count_hand_over();
                self.schedule(MESSAGE_MS, TestbedEvent::HandOverRequest(process, key, to, receipt));
            }
            PeerRequest::ForwardCheckin { to, receipt, .. } => {
                let Some(to) = self.connect_or_fail(process, key, to) else { return };
                let ticket = self.new_ticket(to.node, TicketOwner::Peer(process, key));
                self.with_grantor(to, |grantor, now| {
                    grantor.handle_forwarded_checkin(now, &receipt, ticket);
                });
            }
        }
    }

    /// Returns the process that gets a request. If there is none, the request fails.
    fn connect_or_fail(
        &mut self,
        sender: NodeProcess,
        key: PeerRequestKey,
        to: NodeId,
    ) -> Option<NodeProcess> {
        let is_dark =
            |node: &TestbedNode| node.id == to && (node.is_powered_off || node.is_isolated);
        let is_lost = self.nodes[sender.node].is_isolated || self.nodes.iter().any(is_dark);
        let receiver = self.connected_process(to).filter(|_| !is_lost);
        if receiver.is_none() {
            // A machine that is on refuses the connection at once.
            self.fail_peer_request(if is_lost { PEER_TIMEOUT_MS } else { MESSAGE_MS }, sender, key);
        }
        receiver
    }

    /// Tells `sender` after `after_ms` that its request got no response.
    pub(super) fn fail_peer_request(
        &mut self,
        after_ms: u64,
        sender: NodeProcess,
        key: PeerRequestKey,
    ) {
        self.schedule(after_ms, TestbedEvent::PeerResponse(sender, key, PeerResponse::NoResponse));
    }

    fn on_grantor_answer(
        &mut self,
        process: NodeProcess,
        ticket: ResponseTicket,
        answer: GrantorResponse,
    ) {
        match self.nodes[process.node].tickets.remove(&ticket) {
            Some(TicketOwner::Engine { engine, rpc, item }) => {
                self.answer_engine(engine, rpc, item, answer);
            }
            Some(TicketOwner::Peer(sender, key)) => {
                let response = PeerResponse::from_grantor_response(&answer);
                self.schedule(MESSAGE_MS, TestbedEvent::PeerResponse(sender, key, response));
            }
            None => {}
        }
    }

    fn count_hand_over(&mut self) {
        let traffic = &mut self.traffic;
        let second = self.now_ms / 1_000;
        let (last_second, count) = traffic.recent_hand_overs;
        let count = if last_second == second { count + 1 } else { 1 };
        traffic.recent_hand_overs = (second, count);
        traffic.hand_overs += 1;
        traffic.max_hand_overs_per_second = traffic.max_hand_overs_per_second.max(count);
    }

    pub(super) fn on_hand_over_request(
        &mut self,
        sender: NodeProcess,
        key: PeerRequestKey,
        process: NodeProcess,
        receipt: &[u8],
    ) {
        if !self.is_running(process) {
            return self.fail_peer_request(MESSAGE_MS, sender, key);
        }
        let ticket = self.new_ticket(process.node, TicketOwner::Peer(sender, key));
        let to = self.nodes[sender.node].id;
        self.with_grantor(process, |grantor, now| {
            grantor.handle_hand_over(now, receipt, to, ticket)
        });
    }

    /// Tells the grantor what has changed since its last view of the ledger.
    pub(super) fn refresh_view(&mut self, process: NodeProcess) {
        let node = &self.nodes[process.node];
        let Some(grantor) = node.grantor.as_ref().filter(|_| !node.is_isolated) else { return };
        let ledger = &self.replica.ledger;
        let view = self.mutated_view(ledger.view_since(node.id, grantor.synced_version()));
        let mutation = self.mutation;
        let catalog =
            (ledger.catalog_version() > grantor.catalog_version()).then(|| ledger.catalog());
        self.with_grantor(process, |grantor, now| {
            if let Some(mut catalog) = catalog {
                tampering::mutate_catalog(mutation, &mut catalog);
                grantor.on_catalog(now, catalog);
            }
            grantor.on_view(now, &view);
        });
    }
}
