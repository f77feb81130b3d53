//! The nodes of the `crowd` scale simulation. Each runs a real [`Grantor`], which grants units to
//! engines. This file starts and stops them, performs their effects, and carries their messages to
//! each other and to the leader's allocator. A message is lost only if its receiver does not run.

use std::collections::BTreeMap;

use leasehold_core::allocator::message::{HeartbeatRequest, OpenLeaseRequest};
use leasehold_core::grantor::message::{
    GrantorEffect, GrantorResponse, LedgerOperation, PeerRequest, PeerRequestKey, PeerResponse,
    Recall, ResponseTicket,
};
use leasehold_core::grantor::{Grantor, GrantorConfig};
use leasehold_core::id::{NodeId, PoolId, ProcessId};
use leasehold_core::ledger::command::AllocationAction;

use super::engines::RpcNumber;
use super::world::{CrowdEvent, CrowdWorld, MESSAGE_MS, node_id, parse};

/// How long a node waits for the answer of another node whose machine is off.
const PEER_TIMEOUT_MS: u64 = 700;

/// One process of a node. Messages for an earlier process of this node are lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CrowdProcessId {
    pub(super) node: usize,
    start_count: u8,
}

pub(super) struct CrowdNode {
    /// `None` while the node does not run.
    pub(super) grantor: Option<Grantor>,
    start_count: u8,
    /// Whether the machine is off. Then requests get no answer at all, instead of a refused
    /// connection.
    pub(super) is_powered_off: bool,
    /// The requests that the grantor has not answered yet.
    pub(super) tickets: BTreeMap<ResponseTicket, CrowdReplyTo>,
    next_wake: u64,
}

/// Where the grantor's answer to a request goes.
#[derive(Clone, Debug)]
pub(super) enum CrowdReplyTo {
    /// An engine's RPC, and the index of the item in it.
    Engine(RpcNumber, usize),
    Peer(CrowdProcessId, PeerRequestKey),
}

impl CrowdNode {
    pub(super) fn new() -> Self {
        Self {
            grantor: None,
            start_count: 0,
            is_powered_off: false,
            tickets: BTreeMap::new(),
            next_wake: 0,
        }
    }
}

impl CrowdWorld {
    pub(super) fn current_process(&self, node: usize) -> CrowdProcessId {
        CrowdProcessId { node, start_count: self.nodes[node].start_count }
    }

    fn is_running(&self, process: CrowdProcessId) -> bool {
        self.current_process(process.node) == process && self.nodes[process.node].grantor.is_some()
    }

    /// Switches off the machine of a node.
    pub(super) fn power_off(&mut self, node: usize) {
        self.nodes[node].grantor = None;
        self.nodes[node].is_powered_off = true;
        self.nodes[node].tickets.clear();
    }

    /// Shuts a node down cleanly: it gives up its lease and ends. Requests of engines are refused
    /// from then on.
    pub(super) fn stop(&mut self, node: usize) {
        let now = self.now();
        let process = self.current_process(node);
        let close = self.nodes[node].grantor.as_mut().and_then(|grantor| grantor.retire(now));
        self.run_until_idle(process);
        self.nodes[node].grantor = None;
        self.nodes[node].tickets.clear();
        if let Some(close) = close {
            // The allocator did not propose this entry, so it has a token that the allocator never
            // uses.
            self.schedule(5, CrowdEvent::Committed(u64::MAX, vec![close]));
        }
    }

    pub(super) fn start(&mut self, node: usize) {
        let now = self.now();
        let state = &mut self.nodes[node];
        state.start_count += 1;
        state.is_powered_off = false;
        let mut grantor = Grantor::new(GrantorConfig {
            node: node_id(node),
            site: parse("east"),
            max_units_per_client: None,
        });
        grantor.on_catalog(now, self.replica.ledger.catalog());
        state.grantor = Some(grantor);
        state.next_wake = 0;
        let process = self.current_process(node);
        self.run_until_idle(process);
    }

    /// Calls `work` with the grantor of this process, and performs the effects. Returns `None` if
    /// the process has ended.
    pub(super) fn with_grantor<R>(
        &mut self,
        process: CrowdProcessId,
        work: impl FnOnce(&mut Grantor) -> R,
    ) -> Option<R> {
        if !self.is_running(process) {
            return None;
        }
        let result = self.nodes[process.node].grantor.as_mut().map(work);
        self.run_until_idle(process);
        result
    }

    pub(super) fn new_ticket(&mut self, node: usize, reply_to: CrowdReplyTo) -> ResponseTicket {
        self.last_ticket += 1;
        self.nodes[node].tickets.insert(self.last_ticket, reply_to);
        self.last_ticket
    }

    /// Performs the grantor's effects, checks its invariants, and sets its timer.
    pub(super) fn run_until_idle(&mut self, process: CrowdProcessId) {
        loop {
            let Some(grantor) = &mut self.nodes[process.node].grantor else { return };
            let effects = grantor.take_effects();
            if effects.is_empty() {
                break;
            }
            for effect in effects {
                self.perform_grantor_effect(process, effect);
            }
        }
        let now_ms = self.now_ms;
        let node = &mut self.nodes[process.node];
        let Some(grantor) = &node.grantor else { return };
        let broken = grantor.check_invariants().err();
        let wake = grantor.next_wake().0.max(now_ms + 1);
        if node.next_wake <= now_ms || wake < node.next_wake {
            node.next_wake = wake;
            self.schedule(
                wake.saturating_sub(now_ms).min(1_000_000),
                CrowdEvent::NodeWake(process),
            );
        }
        if let Some(broken) = broken {
            self.record_violation(format!(
                "the grantor of node {} is inconsistent: {broken}",
                process.node
            ));
        }
    }

    pub(super) fn on_node_wake(&mut self, process: CrowdProcessId) {
        let now = self.now();
        self.with_grantor(process, |grantor| {
            if grantor.next_wake() <= now.steady {
                grantor.on_tick(now);
            }
        });
    }

    fn perform_grantor_effect(&mut self, process: CrowdProcessId, effect: GrantorEffect) {
        match effect {
            GrantorEffect::Answer { ticket, answer } => {
                self.on_grantor_answer(process, ticket, answer)
            }
            GrantorEffect::SendRequest(request) => self.send_peer_request(process, request),
        }
    }

    fn send_peer_request(&mut self, process: CrowdProcessId, request: PeerRequest) {
        let key = request.key();
        match request {
            PeerRequest::OpenLease { .. }
            | PeerRequest::Heartbeat { .. }
            | PeerRequest::Operate(_) => {
                self.schedule(MESSAGE_MS, CrowdEvent::AtAllocator(process, request));
            }
            PeerRequest::HandOver { from, receipt, .. } => {
                self.count_hand_over();
                let to = self.current_process(node_index(from));
                if self.nodes[to.node].grantor.is_some() {
                    self.schedule(
                        MESSAGE_MS,
                        CrowdEvent::HandOverRequest(process, key, to, receipt),
                    );
                } else if self.nodes[to.node].is_powered_off {
                    self.fail_peer_request(PEER_TIMEOUT_MS, process, key);
                } else {
                    // The machine is on, so it refuses the connection at once.
                    self.fail_peer_request(MESSAGE_MS, process, key);
                }
            }
            PeerRequest::ForwardCheckin { to, receipt, .. } => {
                let now = self.now();
                let to = self.current_process(node_index(to));
                if !self.is_running(to) {
                    self.fail_peer_request(PEER_TIMEOUT_MS, process, key);
                    return;
                }
                let ticket = self.new_ticket(to.node, CrowdReplyTo::Peer(process, key));
                self.with_grantor(to, |grantor| {
                    grantor.handle_forwarded_checkin(now, &receipt, ticket)
                });
            }
        }
    }

    /// Tells `sender` after `after_ms` that its request got no response.
    fn fail_peer_request(&mut self, after_ms: u64, sender: CrowdProcessId, key: PeerRequestKey) {
        self.schedule(after_ms, CrowdEvent::PeerResponse(sender, key, PeerResponse::NoResponse));
    }

    fn on_grantor_answer(
        &mut self,
        process: CrowdProcessId,
        ticket: ResponseTicket,
        answer: GrantorResponse,
    ) {
        match self.nodes[process.node].tickets.remove(&ticket) {
            Some(CrowdReplyTo::Engine(call, item)) => self.answer_engine(call, item, answer),
            Some(CrowdReplyTo::Peer(sender, key)) => {
                self.schedule(
                    MESSAGE_MS,
                    CrowdEvent::PeerResponse(
                        sender,
                        key,
                        PeerResponse::from_grantor_response(&answer),
                    ),
                );
            }
            None => {}
        }
    }

    pub(super) fn deliver_to_allocator(&mut self, process: CrowdProcessId, request: PeerRequest) {
        let now = self.now();
        let node = node_id(process.node);
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        self.allocator_requests.insert(ticket, (process, request.key()));
        match request {
            PeerRequest::OpenLease { after } => {
                // A process id is made of the node id and the start count. All earlier processes of
                // the node have ended.
                let process_id = |start_count: u8| {
                    ProcessId((u128::from(node.0) << 8 | u128::from(start_count)).to_be_bytes())
                };
                let ended_processes = (1..process.start_count).map(process_id).collect();
                let request = OpenLeaseRequest {
                    node,
                    process: process_id(process.start_count),
                    after,
                    ended_processes,
                };
                self.allocator.handle_open(now, &self.replica, request, ticket);
            }
            PeerRequest::Heartbeat { epoch, seq, last_answered_seq, since, report } => {
                let applied = Some(self.replica.ledger.checkpoint());
                let request = HeartbeatRequest {
                    node,
                    epoch,
                    seq,
                    last_answered_seq,
                    since,
                    applied,
                    report: *report,
                };
                self.allocator.handle_heartbeat(now, &self.replica, request, ticket);
            }
            PeerRequest::Operate(operation) => {
                self.count_reclaims(&operation);
                self.allocator.handle_operate(&self.replica, node, operation, ticket);
            }
            PeerRequest::HandOver { .. } | PeerRequest::ForwardCheckin { .. } => {}
        }
        self.perform_allocator_effects();
    }

    fn count_hand_over(&mut self) {
        let second = self.now_ms / 1_000;
        let (last_second, count) = self.hand_overs;
        let count = if last_second == second { count + 1 } else { 1 };
        self.hand_overs = (second, count);
        self.report.hand_overs += 1;
        self.report.max_hand_overs_per_second = self.report.max_hand_overs_per_second.max(count);
    }

    fn count_reclaims(&mut self, operation: &LedgerOperation) {
        let is_reclaim =
            |action: &&AllocationAction| matches!(action, AllocationAction::Reclaim { .. });
        self.report.reclaims += operation.actions.iter().filter(is_reclaim).count() as u64;
    }

    pub(super) fn on_peer_response(
        &mut self,
        process: CrowdProcessId,
        key: PeerRequestKey,
        response: PeerResponse,
    ) {
        let now = self.now();
        self.with_grantor(process, |grantor| grantor.on_peer_response(now, key, response));
    }

    pub(super) fn recall(
        &mut self,
        node: NodeId,
        recalls: &[Recall],
    ) -> Option<Vec<(PoolId, u64)>> {
        let now = self.now();
        let process = self.current_process(node_index(node));
        self.with_grantor(process, |grantor| grantor.handle_recall(now, recalls))
    }

    pub(super) fn on_hand_over_request(
        &mut self,
        sender: CrowdProcessId,
        key: PeerRequestKey,
        process: CrowdProcessId,
        receipt: &[u8],
    ) {
        let now = self.now();
        if !self.is_running(process) {
            self.fail_peer_request(MESSAGE_MS, sender, key);
            return;
        }
        let ticket = self.new_ticket(process.node, CrowdReplyTo::Peer(sender, key));
        self.with_grantor(process, |grantor| {
            grantor.handle_hand_over(now, receipt, node_id(sender.node), ticket);
        });
    }

    /// Tells the grantor what has changed in its allocations since its last view of the ledger.
    pub(super) fn refresh_view(&mut self, process: CrowdProcessId) {
        let now = self.now();
        if !self.is_running(process) {
            return;
        }
        let Some(synced_version) =
            self.nodes[process.node].grantor.as_ref().map(Grantor::synced_version)
        else {
            return;
        };
        let view = self.replica.ledger.view_since(node_id(process.node), synced_version);
        self.with_grantor(process, |grantor| grantor.on_view(now, &view));
    }
}

fn node_index(node: NodeId) -> usize {
    usize::try_from(node.0).unwrap_or(1) - 1
}
