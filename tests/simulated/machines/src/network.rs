//! Plays the network and the Raft log: turns the effects of the state machines into events, and
//! delivers these. A message is lost only if its receiver does not run, or a link is cut.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_grantor::message::GrantorEffect;
use leasehold_grantor::{AutonomyRecord, Grantor};
use leasehold_leader::allocator::Allocator;
use leasehold_leader::allocator::message::AllocatorEffect;
use leasehold_ledger::NodeView;
use leasehold_ledger::command::{Command, CommandOutcome};
use leasehold_ledger::id::{NodeId, PoolId, ProcessId};
use leasehold_messages::{PeerRequest, PeerRequestKey, PeerResponse, Recall, ResponseTicket};

use crate::{
    ClusterHooks, ClusterMachine, EventQueue, MachineIndex, MemoryCluster, NodeRequest,
    RequestSender,
};

/// Drivers use lower numbers for their tickets.
const FIRST_PEER_TICKET: ResponseTicket = 1 << 60;
/// How long a node waits for a response. For a hand-over, the time is shorter, because an engine
/// waits for its result.
const REQUEST_TIMEOUT_MS: u64 = 1_000;
const HAND_OVER_TIMEOUT_MS: u64 = 700;

#[derive(Clone, Copy, Default)]
pub struct ClusterDelays {
    pub message_ms: u64,
    pub commit_ms: u64,
    /// How long the leader takes to notice that a recall can't reach its node.
    pub failed_recall_ms: u64,
}

/// Which other machines a machine reaches. Its links to engines are the driver's matter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineLink {
    Connected,
    /// Requests of other grantors are lost.
    OnlyToLeader,
    /// It reaches only the other machines behind the cut, and none of them leads.
    BehindCut,
    Isolated,
}

#[derive(Default)]
pub(crate) struct PeerNetwork {
    pub(crate) queue: EventQueue<ClusterEvent>,
    /// The requests of nodes that have neither a response nor timed out.
    pending: BTreeMap<ResponseTicket, PendingRequest>,
    /// The requests of nodes that a grantor has received and not answered.
    at_grantors: BTreeSet<ResponseTicket>,
    sent_requests: u64,
}

#[derive(Clone, Copy)]
struct PendingRequest {
    sender: MachineIndex,
    /// `None`: the request is for the leader.
    receiver: Option<NodeId>,
    process: ProcessId,
    key: PeerRequestKey,
}

pub(crate) enum ClusterEvent {
    Request(ResponseTicket, PeerRequest),
    Response(ResponseTicket, PeerResponse),
    Failure(ResponseTicket),
    /// `token` is that of the allocator's proposal.
    Commit {
        term: u64,
        token: Option<u64>,
        commands: Vec<Command>,
    },
    /// A process has applied an entry, and its grantor reads the catalog and this view.
    Update(MachineIndex, ProcessId, Option<NodeView>),
    RecordSaved(MachineIndex, ProcessId, Box<AutonomyRecord>),
    Recall(NodeId, Vec<Recall>),
    Recalled(NodeId, Vec<PoolId>, Option<Vec<(PoolId, u64)>>),
}

impl<Hooks: ClusterHooks> MemoryCluster<Hooks> {
    /// Appends an entry that does not come from the allocator. It is lost if there is no leader.
    pub fn propose(&mut self, commands: Vec<Command>) {
        self.append(None, commands);
    }

    /// Like [`Self::propose`]. The entry is also lost if the machine does not reach the leader.
    pub fn propose_from(&mut self, index: MachineIndex, commands: Vec<Command>) {
        if self.machines[index].is_connected() {
            self.propose(commands);
        }
    }

    /// Applies commands to the ledger at once.
    pub fn apply(&mut self, commands: &[Command]) -> Vec<CommandOutcome> {
        let catalog_version = self.replica.ledger.catalog_version();
        let outcomes = self.replica.apply(self.now().steady, commands);
        self.announce_entry(catalog_version);
        outcomes
    }

    /// Sends what the state machines want to send, and collects the answers for the driver.
    pub fn perform_effects(&mut self) {
        let message_ms = self.delays.message_ms;
        for effect in self.allocator.as_mut().map(Allocator::take_effects).unwrap_or_default() {
            match effect {
                AllocatorEffect::Respond { ticket, response } => {
                    self.schedule(message_ms, ClusterEvent::Response(ticket, response))
                }
                AllocatorEffect::Propose { token, commands } => self.append(Some(token), commands),
                AllocatorEffect::Recall { node, recalls } => {
                    self.schedule(message_ms, ClusterEvent::Recall(node, recalls))
                }
            }
        }
        for index in 0..self.machines.len() {
            while let Some(effect) =
                self.machines[index].grantor.as_mut().and_then(Grantor::next_effect)
            {
                self.perform_grantor_effect(index, effect);
            }
        }
    }

    /// Returns false if no event is due.
    pub fn handle_due_event(&mut self) -> bool {
        let is_due = self.network.queue.next_time().is_some_and(|at_ms| at_ms <= self.now_ms);
        let Some((_, event)) = is_due.then(|| self.network.queue.pop()).flatten() else {
            return false;
        };
        match event {
            ClusterEvent::Request(ticket, request) => self.route_request(ticket, request),
            ClusterEvent::Response(ticket, response) => {
                if self.is_link_up(ticket) {
                    self.complete_request(ticket, response);
                }
            }
            ClusterEvent::Failure(ticket) => {
                self.complete_request(ticket, PeerResponse::NoResponse)
            }
            ClusterEvent::Commit { term, token, commands } => self.commit(term, token, commands),
            ClusterEvent::Update(index, process, view) => self.update(index, process, view),
            ClusterEvent::RecordSaved(index, process, record) => {
                let machine = &mut self.machines[index];
                if machine.process == process && machine.grantor.is_some() {
                    machine.disk.record = Some(*record);
                    self.at_machine(index, Grantor::on_record_saved);
                }
            }
            ClusterEvent::Recall(node, recalls) => self.recall(node, &recalls),
            ClusterEvent::Recalled(node, pools, returning) => self.at_leader(|allocator, _, _| {
                allocator.on_recall_response(node, &pools, returning.as_deref());
            }),
        }
        true
    }

    fn perform_grantor_effect(&mut self, sender: MachineIndex, effect: GrantorEffect) {
        let process = self.machines[sender].process;
        let (ticket, message) = match effect {
            GrantorEffect::Answer { ticket, answer } => {
                if !self.network.at_grantors.remove(&ticket) {
                    return self.answers.push_back((sender, ticket, answer));
                }
                (ticket, ClusterEvent::Response(ticket, answer.for_peer()))
            }
            GrantorEffect::SaveRecord(record) => {
                let saved = ClusterEvent::RecordSaved(sender, process, record);
                return self.schedule(self.delays.commit_ms, saved);
            }
            GrantorEffect::SendRequest(request) => {
                self.network.sent_requests += 1;
                let ticket = FIRST_PEER_TICKET + self.network.sent_requests;
                let (receiver, timeout_ms) = match request {
                    PeerRequest::HandOver { from, .. } => (Some(from), HAND_OVER_TIMEOUT_MS),
                    PeerRequest::ForwardCheckin { to, .. } => (Some(to), REQUEST_TIMEOUT_MS),
                    PeerRequest::OpenLease { .. }
                    | PeerRequest::Heartbeat { .. }
                    | PeerRequest::Operate(_) => (None, REQUEST_TIMEOUT_MS),
                };
                let pending = PendingRequest { sender, receiver, process, key: request.key() };
                self.network.pending.insert(ticket, pending);
                self.schedule(timeout_ms, ClusterEvent::Failure(ticket));
                (ticket, ClusterEvent::Request(ticket, request))
            }
        };
        if self.machines[sender].link != MachineLink::Isolated && self.is_link_up(ticket) {
            self.schedule(self.delays.message_ms, message);
        }
    }

    /// Whether the sender of a pending request runs, and has a link for that kind of request.
    fn is_link_up(&self, ticket: ResponseTicket) -> bool {
        self.network.pending.get(&ticket).is_some_and(|request| {
            let sender = &self.machines[request.sender];
            sender.is_connected()
                || (sender.link == MachineLink::BehindCut && request.receiver.is_some())
        })
    }

    fn route_request(&mut self, ticket: ResponseTicket, mut request: PeerRequest) {
        let Some(pending) = self.network.pending.get(&ticket).copied() else { return };
        let sender = &self.machines[pending.sender];
        let side = if sender.link == MachineLink::BehindCut {
            sender.link
        } else {
            MachineLink::Connected
        };
        let is_peer = |machine: &ClusterMachine| {
            Some(machine.id) == pending.receiver && machine.link == side && !machine.is_powered_off
        };
        let receiver =
            self.machines.iter().position(|machine| is_peer(machine) && machine.grantor.is_some());
        let is_received =
            receiver.is_some() || (pending.receiver.is_none() && self.allocator.is_some());
        self.hooks.on_request(self.now_ms, &self.replica.ledger, &mut request, is_received);
        let sender = RequestSender {
            node: sender.id,
            process: pending.process,
            ended_processes: &sender.ended_processes,
            grantor: sender.grantor.as_ref(),
            applied: Hooks::READS_EACH_COMMIT.then(|| self.replica.ledger.checkpoint()),
        };
        match (NodeRequest::new(&sender, request), receiver) {
            (NodeRequest::ToLeader(request), _) => {
                self.at_leader(|allocator, now, replica| {
                    request.deliver(allocator, now, replica, ticket)
                });
            }
            (NodeRequest::ToGrantor(_, request), Some(receiver)) => {
                self.network.at_grantors.insert(ticket);
                self.at_machine(receiver, |grantor, now| request.deliver(grantor, now, ticket));
            }
            // The machine refuses the connection.
            (NodeRequest::ToGrantor(..), None) if self.machines.iter().any(is_peer) => {
                self.complete_request(ticket, PeerResponse::NoResponse);
            }
            (NodeRequest::ToGrantor(..), None) => {}
        }
    }

    fn complete_request(&mut self, ticket: ResponseTicket, response: PeerResponse) {
        let Some(PendingRequest { sender, process, key, .. }) =
            self.network.pending.remove(&ticket)
        else {
            return;
        };
        if self.machines[sender].process != process {
            return;
        }
        let response = self.hooks.on_response(response);
        if let Some(view) = response.view() {
            self.refresh_catalog(sender, view.catalog_version);
        }
        self.at_machine(sender, |grantor, now| grantor.on_peer_response(now, key, response));
    }

    fn recall(&mut self, node: NodeId, recalls: &[Recall]) {
        self.hooks.on_recall();
        let returning = self.connected_machine(node).and_then(|index| {
            self.at_machine(index, |grantor, now| grantor.handle_recall(now, recalls))
        });
        let pools = recalls.iter().map(|recall| recall.pool).collect();
        let after_ms =
            if returning.is_some() { self.delays.message_ms } else { self.delays.failed_recall_ms };
        self.schedule(after_ms, ClusterEvent::Recalled(node, pools, returning));
    }

    fn append(&mut self, token: Option<u64>, commands: Vec<Command>) {
        let commit = ClusterEvent::Commit { term: self.term, token, commands };
        self.schedule(self.delays.commit_ms, commit);
    }

    fn commit(&mut self, term: u64, token: Option<u64>, mut commands: Vec<Command>) {
        if self.term() != Some(term) {
            return;
        }
        self.hooks.on_entry(&self.replica.ledger, &mut commands);
        let catalog_version = self.replica.ledger.catalog_version();
        self.at_leader(|allocator, now, replica| {
            let outcomes = replica.apply(now.steady, &commands);
            if let Some(token) = token {
                allocator.on_proposed(now, replica, token, Some(&outcomes));
            }
        });
        // The leader responds before its followers learn of the commit.
        self.perform_effects();
        self.announce_entry(catalog_version);
    }

    fn announce_entry(&mut self, former_catalog_version: u64) {
        let ledger = &self.replica.ledger;
        let is_unlimited = ledger.has_unlimited_autonomy();
        for machine in
            self.machines.iter_mut().filter(|machine| is_unlimited && machine.is_connected())
        {
            machine.disk.replica = Some((ledger.catalog(), ledger.view(machine.id)));
        }
        for index in 0..self.machines.len() {
            let ClusterMachine { id, grantor: Some(grantor), .. } = &self.machines[index] else {
                continue;
            };
            let ledger = &self.replica.ledger;
            if Hooks::READS_EACH_COMMIT || is_unlimited {
                self.send_update(index, Some(ledger.view_since(*id, grantor.synced_version())));
            } else if ledger.catalog_version() > former_catalog_version {
                self.send_update(index, None);
            }
        }
    }

    pub(crate) fn send_update(&mut self, index: MachineIndex, view: Option<NodeView>) {
        let update = ClusterEvent::Update(index, self.machines[index].process, view);
        self.schedule(self.delays.message_ms, update);
    }

    fn update(&mut self, index: MachineIndex, process: ProcessId, view: Option<NodeView>) {
        if self.machines[index].process != process || !self.machines[index].is_connected() {
            return;
        }
        self.refresh_catalog(index, self.replica.ledger.catalog_version());
        if let Some(view) = view {
            let view = self.hooks.on_view(view);
            self.at_machine(index, |grantor, now| grantor.on_view(now, &view));
        }
    }

    /// Gives a grantor the newest catalog, if its own is older than `version`.
    fn refresh_catalog(&mut self, index: MachineIndex, version: u64) {
        let grantor = self.machines[index].grantor.as_ref();
        if grantor.is_some_and(|grantor| grantor.catalog_version() < version) {
            let mut catalog = self.replica.ledger.catalog();
            self.hooks.on_catalog(&mut catalog);
            self.at_machine(index, |grantor, now| grantor.on_catalog(now, catalog));
        }
    }

    fn schedule(&mut self, after_ms: u64, event: ClusterEvent) {
        self.network.queue.push(self.now_ms + after_ms, event);
    }
}
