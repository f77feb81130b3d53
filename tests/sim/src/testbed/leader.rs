//! The testbed's leader: the real [`Allocator`], which allocates units to nodes, and a log that commits
//! every entry after a fixed delay. There is a leader while a majority of the nodes are connected.

use std::collections::BTreeMap;

use leasehold_client::state_machine::NodeIndex;
use leasehold_core::allocator::Allocator;
use leasehold_core::allocator::message::{AllocatorEffect, HeartbeatRequest, OpenLeaseRequest};
use leasehold_core::grantor::message::{PeerRequest, PeerRequestKey, PeerResponse};
use leasehold_core::ledger::command::{AllocationAction, Command};

use super::nodes::{NodeProcess, PEER_TIMEOUT_MS};
use super::{MESSAGE_MS, NODES, Testbed, TestbedEvent};
use crate::service::tampering::{mutate_operation, on_election};
use crate::tenants::tampering::mutate_requests;

const COMMIT_MS: u64 = 4;
const ELECTION_MS: u64 = 1_500;
/// The largest log entry that a node accepts, and the largest answer.
const MAX_ENTRY_BYTES: usize = 3 << 20;
const MAX_RESPONSE_BYTES: usize = 4 << 20;

pub(super) struct TestbedLeader {
    node: NodeIndex,
    term: u64,
    allocator: Allocator,
    /// By ticket: the requests that the allocator has not answered yet.
    requests: BTreeMap<u64, (NodeProcess, PeerRequestKey)>,
}

impl<Timer> Testbed<Timer> {
    /// `None`: there is no leader.
    pub(crate) fn term(&self) -> Option<u64> {
        self.leader.as_ref().map(|leader| leader.term)
    }

    /// Appends an entry that does not come from the allocator. It is lost if there is no leader.
    pub(crate) fn propose(&mut self, commands: Vec<Command>) {
        let term = self.last_term;
        self.schedule(COMMIT_MS, TestbedEvent::Committed { term, token: None, commands });
    }

    /// Call this whenever a node comes or goes.
    pub(super) fn check_leadership(&mut self) {
        let has_quorum = self.has_quorum();
        let is_deposed =
            |leader: &mut TestbedLeader| !has_quorum || !self.nodes[leader.node].is_connected();
        if let Some(deposed) = self.leader.take_if(is_deposed) {
            for (process, key) in deposed.requests.into_values() {
                self.fail_peer_request(PEER_TIMEOUT_MS, process, key);
            }
        }
        if self.leader.is_none() {
            self.schedule(ELECTION_MS, TestbedEvent::Election);
        }
    }

    pub(super) fn elect(&mut self) {
        let candidate = self.nodes.iter().rposition(|node| node.is_connected());
        let Some(node) = candidate.filter(|_| self.leader.is_none() && self.has_quorum()) else {
            return;
        };
        self.last_term += 1;
        let term = self.last_term;
        let now = self.now();
        let forged = on_election(self.mutation, &mut self.replica, now.steady);
        if !forged.is_empty() {
            self.propose(forged);
        }
        let allocator = Allocator::new(now);
        self.leader = Some(TestbedLeader { node, term, allocator, requests: BTreeMap::new() });
        self.schedule(0, TestbedEvent::AllocatorWake { term });
    }

    fn has_quorum(&self) -> bool {
        self.nodes.iter().filter(|node| node.is_connected()).count() > NODES / 2
    }

    pub(super) fn on_allocator_wake(&mut self, term: u64) {
        let now = self.now();
        let Some(leader) = self.leader.as_mut().filter(|leader| leader.term == term) else {
            return;
        };
        if leader.allocator.next_wake() <= now.steady {
            leader.allocator.on_tick(now, &self.replica);
        }
        let wait_ms = leader.allocator.next_wake().since(now.steady).max(1);
        self.perform_allocator_effects();
        self.schedule(wait_ms, TestbedEvent::AllocatorWake { term });
    }

    pub(super) fn deliver_to_allocator(&mut self, process: NodeProcess, request: PeerRequest) {
        let now = self.now();
        let sender = &self.nodes[process.node];
        let node = sender.id;
        let Some(leader) = self.leader.as_mut().filter(|_| !sender.is_isolated) else {
            return self.fail_peer_request(PEER_TIMEOUT_MS, process, request.key());
        };
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        leader.requests.insert(ticket, (process, request.key()));
        match request {
            PeerRequest::OpenLease { after } => {
                let ended_processes = process.predecessors().collect();
                let request =
                    OpenLeaseRequest { node, process: process.id(), after, ended_processes };
                leader.allocator.handle_open(now, &self.replica, request, ticket);
            }
            PeerRequest::Heartbeat { epoch, seq, last_answered_seq, since, report } => {
                let applied = Some(self.replica.ledger.checkpoint());
                let report = *report;
                let request = HeartbeatRequest {
                    node,
                    epoch,
                    seq,
                    last_answered_seq,
                    since,
                    applied,
                    report,
                };
                leader.allocator.handle_heartbeat(now, &self.replica, request, ticket);
            }
            PeerRequest::Operate(mut operation) => {
                mutate_requests(self.mutation, &self.replica.ledger, &mut operation.requests);
                mutate_operation(self.mutation, &mut operation);
                let is_reclaim =
                    |action: &&AllocationAction| matches!(action, AllocationAction::Reclaim { .. });
                self.traffic.reclaims += operation.actions.iter().filter(is_reclaim).count() as u64;
                leader.allocator.handle_operate(&self.replica, node, operation, ticket);
            }
            PeerRequest::HandOver { .. } | PeerRequest::ForwardCheckin { .. } => {}
        }
        self.perform_allocator_effects();
    }

    fn perform_allocator_effects(&mut self) {
        let Some(mut leader) = self.leader.take() else { return };
        for effect in leader.allocator.take_effects() {
            match effect {
                AllocatorEffect::Respond { ticket, response } => {
                    self.check_response_size(&response);
                    if let Some((process, key)) = leader.requests.remove(&ticket) {
                        self.schedule(
                            MESSAGE_MS,
                            TestbedEvent::PeerResponse(process, key, response),
                        );
                    }
                }
                AllocatorEffect::Propose { token, commands } => {
                    let term = leader.term;
                    let committed = TestbedEvent::Committed { term, token: Some(token), commands };
                    self.schedule(COMMIT_MS, committed);
                }
                AllocatorEffect::Recall { node, recalls } => {
                    let returning = self.connected_process(node).and_then(|process| {
                        self.with_grantor(process, |grantor, now| {
                            grantor.handle_recall(now, &recalls)
                        })
                    });
                    let pools: Vec<_> = recalls.iter().map(|recall| recall.pool).collect();
                    leader.allocator.on_recall_response(node, &pools, returning.as_deref());
                }
            }
        }
        self.leader = Some(leader);
    }

    pub(super) fn on_committed(&mut self, term: u64, token: Option<u64>, commands: &[Command]) {
        let now = self.now();
        let Some(leader) = self.leader.as_mut().filter(|leader| leader.term == term) else {
            return;
        };
        let outcomes = self.replica.apply(now.steady, commands);
        if let Some(token) = token {
            leader.allocator.on_proposed(now, &self.replica, token, Some(&outcomes));
        }
        self.check_entry_size(commands);
        self.perform_allocator_effects();
        for node in 0..NODES {
            self.schedule(MESSAGE_MS, TestbedEvent::RefreshView(self.current_process(node)));
        }
    }

    fn check_entry_size(&mut self, commands: &[Command]) {
        let bytes = encoded_len(&commands);
        self.traffic.commits += 1;
        self.traffic.log_bytes += bytes;
        self.traffic.largest_entry_bytes = self.traffic.largest_entry_bytes.max(bytes);
        if bytes > MAX_ENTRY_BYTES {
            self.record_violation(&format!("an entry of {bytes} bytes"));
        }
    }

    /// Checks the size of large answers. Encoding small ones, too, would take too much time.
    fn check_response_size(&mut self, response: &PeerResponse) {
        let Some(view) = response.view() else { return };
        if view.allocations.len() + view.removed.len() < 1_000 {
            return;
        }
        let bytes = encoded_len(view);
        self.traffic.largest_answer_bytes = self.traffic.largest_answer_bytes.max(bytes);
        if bytes > MAX_RESPONSE_BYTES {
            self.record_violation(&format!("an answer of {bytes} bytes"));
        }
    }
}

fn encoded_len(value: &impl serde::Serialize) -> usize {
    rmp_serde::to_vec_named(value).map_or(usize::MAX, |bytes| bytes.len())
}
