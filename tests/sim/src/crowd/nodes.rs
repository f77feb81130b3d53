//! The grantors of all nodes, and the messages between them.

use std::collections::BTreeMap;

use leasehold_core::allocator::message::{HeartbeatRequest, OpenLeaseRequest};
use leasehold_core::grantor::message::{
    GrantorEffect, GrantorResponse as GrantorAnswer, LedgerOperation, PeerRequest, PeerRequestKey,
    PeerResponse, Recall, ResponseTicket,
};
use leasehold_core::grantor::{Grantor, GrantorConfig};
use leasehold_core::id::{NodeId, PoolId, ProcessId};

use super::engines::CallNumber;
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
    pub(super) tickets: BTreeMap<ResponseTicket, CrowdReplyTo>,
    next_wake: u64,
}

/// The sender of a request to a grantor, who gets the answer.
#[derive(Clone, Debug)]
pub(super) enum CrowdReplyTo {
    Engine(CallNumber, usize),
    Peer(CrowdProcessId, PeerRequestKey),
}

impl CrowdNode {
    pub(super) fn new(_: usize) -> Self {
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

    fn is_running(&self, place: CrowdProcessId) -> bool {
        self.current_process(place.node) == place && self.nodes[place.node].grantor.is_some()
    }

    /// Switches off the machine of a node.
    pub(super) fn power_off(&mut self, node: usize) {
        self.nodes[node].grantor = None;
        self.nodes[node].is_powered_off = true;
        self.nodes[node].tickets.clear();
    }

    /// Stops a node in order: it gives up its lease and ends. Requests of engines are refused from
    /// then on.
    pub(super) fn stop(&mut self, node: usize) {
        let (now, place) = (self.now(), self.current_process(node));
        let close = self.nodes[node].grantor.as_mut().and_then(|grantor| grantor.retire(now));
        self.run_until_idle(place);
        self.nodes[node].grantor = None;
        self.nodes[node].tickets.clear();
        if let Some(close) = close {
            self.schedule(5, CrowdEvent::Committed(u64::MAX, vec![close]));
        }
    }

    pub(super) fn start(&mut self, node: usize) {
        let now = self.now();
        let at = &mut self.nodes[node];
        (at.start_count, at.is_powered_off) = (at.start_count + 1, false);
        let mut grantor = Grantor::new(GrantorConfig {
            node: node_id(node),
            site: parse("east"),
            max_units_per_client: None,
        });
        grantor.on_catalog(now, self.replica.ledger.catalog());
        at.grantor = Some(grantor);
        at.next_wake = 0;
        let place = self.current_process(node);
        self.run_until_idle(place);
    }

    pub(super) fn with_grantor<R>(
        &mut self,
        place: CrowdProcessId,
        work: impl FnOnce(&mut Grantor) -> R,
    ) -> Option<R> {
        if !self.is_running(place) {
            return None;
        }
        let result = self.nodes[place.node].grantor.as_mut().map(work);
        self.run_until_idle(place);
        result
    }

    pub(super) fn new_ticket(&mut self, node: usize, reply_to: CrowdReplyTo) -> ResponseTicket {
        self.last_ticket += 1;
        self.nodes[node].tickets.insert(self.last_ticket, reply_to);
        self.last_ticket
    }

    /// Performs what the grantor wants done, and sets its next wake.
    pub(super) fn run_until_idle(&mut self, place: CrowdProcessId) {
        loop {
            let Some(grantor) = &mut self.nodes[place.node].grantor else { return };
            let effects = grantor.take_effects();
            if effects.is_empty() {
                break;
            }
            for effect in effects {
                self.perform_grantor_effect(place, effect);
            }
        }
        let now_ms = self.now_ms;
        let node = &mut self.nodes[place.node];
        let Some(grantor) = &node.grantor else { return };
        let broken = grantor.check_invariants().err();
        let wake = grantor.next_wake().0.max(now_ms + 1);
        if node.next_wake <= now_ms || wake < node.next_wake {
            node.next_wake = wake;
            self.schedule(wake.saturating_sub(now_ms).min(1_000_000), CrowdEvent::NodeWakes(place));
        }
        if let Some(broken) = broken {
            self.record_violation(format!("the books of node {}: {broken}", place.node));
        }
    }

    pub(super) fn on_node_wake(&mut self, place: CrowdProcessId) {
        let now = self.now();
        self.with_grantor(place, |grantor| {
            if grantor.next_wake() <= now.steady {
                grantor.on_tick(now);
            }
        });
    }

    fn perform_grantor_effect(&mut self, place: CrowdProcessId, effect: GrantorEffect) {
        match effect {
            GrantorEffect::Answer { ticket, answer } => {
                self.on_grantor_answer(place, ticket, answer)
            }
            GrantorEffect::SendRequest(question) => self.send_peer_request(place, question),
        }
    }

    fn send_peer_request(&mut self, place: CrowdProcessId, question: PeerRequest) {
        let asked = question.key();
        match question {
            PeerRequest::OpenLease { .. }
            | PeerRequest::Heartbeat { .. }
            | PeerRequest::Operate(_) => {
                self.schedule(MESSAGE_MS, CrowdEvent::AtAllocator(place, question));
            }
            PeerRequest::HandOver { from, receipt, .. } => {
                self.count_hand_over();
                let to = self.current_process(node_index(from));
                match &self.nodes[to.node] {
                    CrowdNode { grantor: Some(_), .. } => {
                        self.schedule(
                            MESSAGE_MS,
                            CrowdEvent::HandOverRequest(place, asked, to, receipt),
                        );
                    }
                    CrowdNode { is_powered_off: true, .. } => {
                        self.schedule(
                            PEER_TIMEOUT_MS,
                            CrowdEvent::PeerResponse(place, asked, PeerResponse::NoResponse),
                        );
                    }
                    CrowdNode { .. } => {
                        self.schedule(
                            MESSAGE_MS,
                            CrowdEvent::PeerResponse(place, asked, PeerResponse::NoResponse),
                        );
                    }
                }
            }
            PeerRequest::ForwardCheckin { to, receipt, .. } => {
                let (now, to) = (self.now(), self.current_process(node_index(to)));
                if !self.is_running(to) {
                    self.schedule(
                        PEER_TIMEOUT_MS,
                        CrowdEvent::PeerResponse(place, asked, PeerResponse::NoResponse),
                    );
                    return;
                }
                let ticket = self.new_ticket(to.node, CrowdReplyTo::Peer(place, asked));
                self.with_grantor(to, |grantor| {
                    grantor.handle_forwarded_checkin(now, &receipt, ticket)
                });
            }
        }
    }

    fn on_grantor_answer(
        &mut self,
        place: CrowdProcessId,
        ticket: ResponseTicket,
        answer: GrantorAnswer,
    ) {
        match self.nodes[place.node].tickets.remove(&ticket) {
            Some(CrowdReplyTo::Engine(call, item)) => self.answer_engine(call, item, answer),
            Some(CrowdReplyTo::Peer(asker, asked)) => {
                self.schedule(
                    MESSAGE_MS,
                    CrowdEvent::PeerResponse(
                        asker,
                        asked,
                        PeerResponse::from_grantor_response(&answer),
                    ),
                );
            }
            None => {}
        }
    }

    pub(super) fn deliver_to_allocator(&mut self, place: CrowdProcessId, question: PeerRequest) {
        let (now, node) = (self.now(), node_id(place.node));
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        self.allocator_requests.insert(ticket, (place, question.key()));
        match question {
            PeerRequest::OpenLease { after } => {
                let process =
                    |run: u8| ProcessId((u128::from(node.0) << 8 | u128::from(run)).to_be_bytes());
                let gone = (1..place.start_count).map(process).collect();
                let request = OpenLeaseRequest {
                    node,
                    process: process(place.start_count),
                    after,
                    ended_processes: gone,
                };
                self.allocator.handle_open(now, &self.replica, request, ticket);
            }
            PeerRequest::Heartbeat { epoch, seq, last_answered_seq: heard, since, report } => {
                let applied = Some(self.replica.ledger.checkpoint());
                let request = HeartbeatRequest {
                    node,
                    epoch,
                    seq,
                    last_answered_seq: heard,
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
        let (last, count) = self.hand_overs;
        let count = if last == second { count + 1 } else { 1 };
        self.hand_overs = (second, count);
        self.report.hand_overs += 1;
        self.report.max_hand_overs_per_second = self.report.max_hand_overs_per_second.max(count);
    }

    fn count_reclaims(&mut self, operation: &LedgerOperation) {
        use leasehold_core::ledger::command::AllocationAction;
        let is_reclaim = |it: &&AllocationAction| matches!(it, AllocationAction::Reclaim { .. });
        self.report.reclaims += operation.actions.iter().filter(is_reclaim).count() as u64;
    }

    pub(super) fn on_peer_response(
        &mut self,
        place: CrowdProcessId,
        asked: PeerRequestKey,
        reply: PeerResponse,
    ) {
        let now = self.now();
        self.with_grantor(place, |grantor| grantor.on_peer_response(now, asked, reply));
    }

    pub(super) fn recall(
        &mut self,
        node: NodeId,
        recalls: &[Recall],
    ) -> Option<Vec<(PoolId, u64)>> {
        let (now, place) = (self.now(), self.current_process(node_index(node)));
        self.with_grantor(place, |grantor| grantor.handle_recall(now, recalls))
    }

    pub(super) fn on_hand_over_request(
        &mut self,
        asker: CrowdProcessId,
        asked: PeerRequestKey,
        place: CrowdProcessId,
        receipt: &[u8],
    ) {
        let now = self.now();
        if !self.is_running(place) {
            self.schedule(
                MESSAGE_MS,
                CrowdEvent::PeerResponse(asker, asked, PeerResponse::NoResponse),
            );
            return;
        }
        let ticket = self.new_ticket(place.node, CrowdReplyTo::Peer(asker, asked));
        self.with_grantor(place, |grantor| {
            grantor.handle_hand_over(now, receipt, node_id(asker.node), ticket);
        });
    }

    pub(super) fn refresh_view(&mut self, place: CrowdProcessId) {
        let now = self.now();
        if !self.is_running(place) {
            return;
        }
        let Some(covered) = self.nodes[place.node].grantor.as_ref().map(Grantor::synced_version)
        else {
            return;
        };
        let view = self.replica.ledger.view_since(node_id(place.node), covered);
        self.with_grantor(place, |grantor| grantor.on_view(now, &view));
    }
}

fn node_index(node: NodeId) -> usize {
    usize::try_from(node.0).unwrap_or(1) - 1
}
