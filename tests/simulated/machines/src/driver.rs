//! Plays the actors of a node: passes messages to its state machines, and performs their effects. A
//! [`ClusterDriver`] supplies what lies between the nodes: the network, the log and the speed of disks.
//!
//! ```text
//!  perform_*_effect ──▶ send_request ┄┄▶ receive_request ──▶ grantor or allocator
//!                                                                    │
//!  receive_response ◀┄┄ send_response ◀── perform_*_effect ◀─────────┘
//! ```
//!
//! The dotted steps are the driver's. It may delay, lose, repeat, check and change each message.

use std::collections::VecDeque;
use std::ops::DerefMut;

use leasehold_grantor::message::{GrantorEffect, GrantorResponse};
use leasehold_grantor::{AutonomyRecord, Grantor};
use leasehold_leader::allocator::Allocator;
use leasehold_leader::allocator::message::AllocatorEffect;
use leasehold_ledger::Replica;
use leasehold_ledger::command::Command;
use leasehold_ledger::id::PoolId;
use leasehold_ledger::time::{Moment, Now};
use leasehold_messages::{OpenLeaseOutcome, PeerRequestKey, PeerResponse, Recall, ResponseTicket};

use crate::{AwaitedResponse, MemoryCluster, NodeRequest, NodeResponse, PeerRpc, ProcessIndex};

/// An allocator. It exists as long as its process believes that it is the leader of `term`.
#[derive(Debug)]
pub struct LeaderTerm {
    pub term: u64,
    pub started_at: Moment,
    pub allocator: Allocator,
}

impl LeaderTerm {
    pub fn new(term: u64, now: Now) -> Self {
        Self { term, started_at: now.steady, allocator: Allocator::new(now) }
    }
}

/// Runs a [`MemoryCluster`].
pub trait ClusterDriver: DerefMut<Target = MemoryCluster> {
    /// Each request must end with a response, which may be [`NodeResponse::TimedOut`].
    fn send_request(&mut self, rpc: PeerRpc, request: NodeRequest);
    fn send_response(&mut self, from: ProcessIndex, rpc: PeerRpc, response: NodeResponse);
    /// Takes the answer to a request that no process has sent.
    fn answer_engine(
        &mut self,
        from: ProcessIndex,
        ticket: ResponseTicket,
        answer: GrantorResponse,
    );
    fn write_record(&mut self, process: ProcessIndex, record: Box<AutonomyRecord>);
    /// Appends the proposal of a process that believes it is the leader of `term`.
    fn replicate(&mut self, process: ProcessIndex, term: u64, token: u64, commands: Vec<Command>);

    /// Calls `work` if the process has an allocator.
    fn at_allocator(
        &mut self,
        process: ProcessIndex,
        work: impl FnOnce(&mut LeaderTerm, Now, &Replica),
    );

    /// Checks or changes a response, just before the grantor gets it.
    fn on_response(
        &mut self,
        process: ProcessIndex,
        key: &mut PeerRequestKey,
        response: PeerResponse,
    ) -> PeerResponse;

    /// A grantor has handled a recall, and returns these units.
    fn on_recalled(&mut self, _: ProcessIndex, _: &[Recall], _returning: &[(PoolId, u64)]) {}

    fn at_grantor<R>(
        &mut self,
        process: ProcessIndex,
        work: impl FnOnce(&mut Grantor, Now) -> R,
    ) -> R {
        let now = self.clock_of(process);
        work(&mut self.processes[process].grantor, now)
    }

    fn perform_grantor_effect(&mut self, process: ProcessIndex, effect: GrantorEffect) {
        match effect {
            GrantorEffect::Answer { ticket, answer } => match self.received.remove(&ticket) {
                Some(rpc) => self.send_response(process, rpc, answer.for_peer().into()),
                None => self.answer_engine(process, ticket, answer),
            },
            GrantorEffect::SaveRecord(record) => self.write_record(process, record),
            GrantorEffect::SendRequest(request) => {
                let rpc = begin_rpc(self, process, AwaitedResponse::ByGrantor(request.key()));
                let request = NodeRequest::new(&self.processes[process], request);
                self.send_request(rpc, request);
            }
        }
    }

    fn perform_allocator_effects(
        &mut self,
        process: ProcessIndex,
        term: u64,
        effects: VecDeque<AllocatorEffect>,
    ) {
        for effect in effects {
            match effect {
                AllocatorEffect::Respond { ticket, response } => {
                    if let Some(rpc) = self.received.remove(&ticket) {
                        self.send_response(process, rpc, response.into());
                    }
                }
                AllocatorEffect::Propose { token, commands } => {
                    self.replicate(process, term, token, commands);
                }
                AllocatorEffect::Recall { node, recalls } => {
                    let pools = recalls.iter().map(|recall| recall.pool).collect();
                    let awaited = AwaitedResponse::ByAllocator { term, node, pools };
                    let rpc = begin_rpc(self, process, awaited);
                    self.send_request(rpc, NodeRequest::Recall(node, recalls));
                }
            }
        }
    }

    /// Passes a request to the state machine that takes it. Returns the ticket that it got.
    fn receive_request(
        &mut self,
        process: ProcessIndex,
        rpc: PeerRpc,
        request: NodeRequest,
    ) -> ResponseTicket {
        let ticket = self.next_ticket();
        match request {
            NodeRequest::ToLeader(request) => {
                self.received.insert(ticket, rpc);
                self.at_allocator(process, |leader, now, replica| {
                    request.deliver(&mut leader.allocator, now, replica, ticket);
                });
            }
            NodeRequest::ToGrantor(_, request) => {
                self.received.insert(ticket, rpc);
                self.at_grantor(process, |grantor, now| request.deliver(grantor, now, ticket));
            }
            NodeRequest::Recall(_, recalls) => {
                let returning =
                    self.at_grantor(process, |grantor, now| grantor.handle_recall(now, &recalls));
                self.on_recalled(process, &recalls, &returning);
                self.send_response(process, rpc, NodeResponse::Recalled(returning));
            }
        }
        ticket
    }

    /// Passes the first response to a request to the state machine that waits for it.
    fn receive_response(&mut self, rpc: PeerRpc, response: NodeResponse) {
        let process = rpc.sender;
        match self.awaited.remove(&rpc) {
            Some(AwaitedResponse::ByGrantor(mut key)) => {
                let response = self.on_response(process, &mut key, response.for_grantor());
                if !self.processes[process].is_running {
                    return;
                }
                if let PeerResponse::OpenLease(open) = &response
                    && matches!(open.outcome, OpenLeaseOutcome::Opened(_))
                {
                    // A node records the new lease on its disk, and forgets the processes before it.
                    let (machine, id) =
                        (self.processes[process].machine, self.processes[process].id);
                    self.machines[machine].predecessors = vec![id];
                }
                self.at_grantor(process, |grantor, now| {
                    grantor.on_peer_response(now, key, response)
                });
            }
            Some(AwaitedResponse::ByAllocator { term, node, pools }) => {
                self.at_allocator(process, |leader, _, _| {
                    if leader.term == term {
                        leader.allocator.on_recall_response(node, &pools, response.returning());
                    }
                });
            }
            None => {}
        }
    }
}

fn begin_rpc(
    cluster: &mut MemoryCluster,
    sender: ProcessIndex,
    awaited: AwaitedResponse,
) -> PeerRpc {
    let rpc = PeerRpc { sender, id: cluster.next_rpc_id() };
    cluster.awaited.insert(rpc, awaited);
    rpc
}
