//! The allocator of a process that believes to be the leader. Also how every process applies the log.

use std::collections::BTreeMap;

use leasehold_core::allocator::Allocator;
use leasehold_core::allocator::message::AllocatorEffect;
use leasehold_core::grantor::message::{HeartbeatAck, PeerResponse, ResponseTicket};
use leasehold_core::id::{NodeId, PoolId};
use leasehold_core::time::Moment;

use crate::clock::MS;
use crate::event::{
    CallId, ProcessIndex, SimEvent, SimPeerMessage, SimPeerRequest, SimPeerResponse,
};
use crate::mutation::Mutation;
use crate::plan::FaultProfile;
use crate::process::AwaitedResponse;
use crate::raft::ProposalOrigin;
use crate::world::SimWorld;

/// An allocator. It exists as long as its process believes to be the leader of `term`.
#[derive(Debug)]
pub(crate) struct SimLeaderState {
    pub(crate) term: u64,
    pub(crate) started_at: Moment,
    pub(crate) allocator: Allocator,
    requesters: BTreeMap<ResponseTicket, (ProcessIndex, CallId)>,
    last_ticket: ResponseTicket,
}

impl SimWorld {
    pub(crate) fn on_allocator_request(
        &mut self,
        process: ProcessIndex,
        from: ProcessIndex,
        call: CallId,
        question: SimPeerRequest,
    ) {
        let now = self.clock_of(process);
        let forged = self.answer_from_memory(process, &question);
        if let Some(reply) = forged.or_else(|| self.reuse_previous_epoch(&question)) {
            self.send_response(process, from, call, reply);
            return;
        }
        let asked = &mut self.processes[process];
        let Some(lead) = &mut asked.leader_state else {
            self.send_response(process, from, call, PeerResponse::NoResponse);
            return;
        };
        lead.last_ticket += 1;
        let ticket = lead.last_ticket;
        lead.requesters.insert(ticket, (from, call));
        match question {
            SimPeerRequest::Open(request) => {
                lead.allocator.handle_open(now, &asked.replica, request, ticket);
            }
            SimPeerRequest::Heartbeat(mut request) => {
                if self.mutation == Some(Mutation::OneWayHeartbeatsCommitted) {
                    request.last_answered_seq = request.seq;
                }
                lead.allocator.handle_heartbeat(now, &asked.replica, *request, ticket);
            }
            SimPeerRequest::Operate { node, operation } => {
                lead.allocator.handle_operate(&asked.replica, node, operation, ticket);
            }
            SimPeerRequest::HandOver { .. }
            | SimPeerRequest::Recall { .. }
            | SimPeerRequest::Checkin { .. } => {}
        }
    }

    pub(crate) fn tick_allocator(&mut self, process: ProcessIndex) {
        let now = self.clock_of(process);
        let ticked = &mut self.processes[process];
        if let Some(lead) = &mut ticked.leader_state {
            lead.allocator.on_tick(now, &ticked.replica);
            self.mutate_after_allocator_tick(process);
        }
    }

    pub(crate) fn on_recalled(
        &mut self,
        process: ProcessIndex,
        term: u64,
        node: NodeId,
        pools: &[PoolId],
        returning: Option<&[(PoolId, u64)]>,
    ) {
        if let Some(lead) =
            self.processes[process].leader_state.as_mut().filter(|lead| lead.term == term)
        {
            lead.allocator.on_recall_response(node, pools, returning);
        }
    }

    /// Performs the allocator's effects. Returns whether there were any.
    pub(crate) fn perform_allocator_effects(&mut self, process: ProcessIndex) -> bool {
        let Some(lead) = &mut self.processes[process].leader_state else { return false };
        let term = lead.term;
        let effects = lead.allocator.take_effects();
        let is_any = !effects.is_empty();
        for effect in effects {
            match effect {
                AllocatorEffect::Respond { ticket, response: reply } => {
                    let waiting = self.processes[process]
                        .leader_state
                        .as_mut()
                        .map(|lead| &mut lead.requesters);
                    if let Some((to, call)) = waiting.and_then(|waiting| waiting.remove(&ticket)) {
                        self.send_response(process, to, call, reply);
                    }
                }
                AllocatorEffect::Propose { token, commands } => {
                    self.propose(process, term, token, commands);
                }
                AllocatorEffect::Recall { node, recalls } => {
                    self.usage_counts.count("units recalled");
                    let to = self.process_of(node);
                    let ids = recalls.iter().map(|recall| recall.pool).collect();
                    let awaited = AwaitedResponse::Recalled { term, node, pools: ids };
                    self.send_peer_request(
                        process,
                        to,
                        SimPeerRequest::Recall { recalls },
                        awaited,
                    );
                }
            }
        }
        is_any
    }

    fn send_response(
        &mut self,
        process: ProcessIndex,
        to: ProcessIndex,
        call: CallId,
        reply: PeerResponse,
    ) {
        let answer = SimPeerResponse::ToGrantor(reply);
        self.send_to_process(process, to, SimPeerMessage::Response { call, response: answer });
    }

    pub(crate) fn on_proposed(
        &mut self,
        process: ProcessIndex,
        term: u64,
        token: u64,
        index: Option<usize>,
    ) {
        let now = self.clock_of(process);
        let proposer = &mut self.processes[process];
        let Some(lead) = proposer.leader_state.as_mut().filter(|lead| lead.term == term) else {
            return;
        };
        let outcomes = index.map(|index| self.raft.log[index].outcomes.as_slice());
        lead.allocator.on_proposed(now, &proposer.replica, token, outcomes);
        self.run_until_idle(process);
    }

    pub(crate) fn on_apply(&mut self, process: ProcessIndex, up_to: usize, by_snapshot: bool) {
        let applies_at = self.machines[self.processes[process].machine].apply_stalled_until;
        if applies_at > self.now {
            let at = applies_at.min(self.plan.heal_at.max(self.now));
            self.queue.push(at, SimEvent::Apply { process, up_to, by_snapshot });
            return;
        }
        self.processes[process].is_apply_scheduled = false;
        if by_snapshot {
            self.install_snapshot(process);
        }
        while self.processes[process].applied < up_to {
            self.apply_next(process);
        }
        // If two ledgers differ, they stay different. So it is enough to compare them now and then.
        if self.processes[process].applied == self.raft.committed && self.rng.chance(150) {
            self.check_replica(process);
        }
        self.start_allocator_if_ready(process);
        let at = self.now + self.rng.below(3 * MS);
        self.queue.push(at, SimEvent::RefreshView { process });
        self.run_until_idle(process);
    }

    /// Checks that a process which has applied all committed entries has the same ledger as the
    /// others.
    pub(crate) fn check_replica(&mut self, process: ProcessIndex) {
        if self.processes[process].replica.ledger != self.raft.ledger {
            self.record_violation(format!(
                "the ledger of process {process} differs from its peers'"
            ));
        }
    }

    fn install_snapshot(&mut self, process: ProcessIndex) {
        let moment = self.clock_of(process).steady;
        let follower = &mut self.processes[process];
        if follower.applied >= self.raft.committed {
            return;
        }
        self.usage_counts.count("snapshot installed");
        follower.applied = self.raft.committed;
        let ledger = self.raft.ledger.clone();
        let ledger = self.mutated_snapshot(ledger);
        self.processes[process].replica.install(ledger, moment);
    }

    pub(crate) fn apply_next(&mut self, process: ProcessIndex) {
        let moment = self.clock_of(process).steady;
        let applier = &mut self.processes[process];
        let index = applier.applied;
        let Some(entry) = self.raft.log.get(index) else { return };
        applier.applied += 1;
        let outcomes = applier.replica.apply(moment, &entry.commands);
        if outcomes != entry.outcomes {
            self.record_violation(format!("process {process} applied entry {index} differently"));
            return;
        }
        let came_to = applier.replica.ledger.checkpoint();
        if came_to != entry.checkpoint {
            self.record_violation(format!(
                "process {process} has another digest after entry {index}"
            ));
            return;
        }
        let differing = applier.replica.divergence_detector.divergences().next();
        if let Some(seen) = differing {
            let (node, version) = (seen.node, seen.version);
            self.record_violation(format!(
                "process {process} takes node {node} to differ at version {version}: all are equal"
            ));
            return;
        }
        let Some(ProposalOrigin { process: proposer, term, token }) = entry.origin else { return };
        if proposer != process {
            return;
        }
        // Sometimes the allocator does not learn the outcome of its proposal.
        if self.plan.profile != FaultProfile::SingleFault && !self.is_healed && self.rng.chance(10)
        {
            self.usage_counts.count("fault commit whose answer was lost");
            for machine in &mut self.machines {
                machine.health.last_message_fault_at = Some(self.now);
            }
            return;
        }
        let event = SimEvent::Proposed { process, term, token, index: Some(index) };
        let at = self.now + self.rng.below(MS);
        self.queue.push(at, event);
    }

    /// An allocator starts once everything before its leader's term has been applied.
    fn start_allocator_if_ready(&mut self, process: ProcessIndex) {
        let now = self.clock_of(process);
        let applier = &mut self.processes[process];
        let Some((term, ready_at)) = applier.elected else { return };
        if applier.applied < ready_at || applier.leader_state.is_some() {
            return;
        }
        let allocator = Allocator::new(now);
        let waiting = BTreeMap::new();
        let began = now.steady;
        applier.leader_state = Some(SimLeaderState {
            term,
            started_at: began,
            allocator,
            requesters: waiting,
            last_ticket: 0,
        });
        self.usage_counts.count("steward started");
    }

    pub(crate) fn on_refresh_view(&mut self, process: ProcessIndex) {
        let now = self.clock_of(process);
        let node = self.processes[process].node;
        let ledger = &self.processes[process].replica.ledger;
        let covered = self.processes[process].grantor.synced_version();
        let view = self.mutated_view(ledger.view_since(node, covered));
        let known = self.processes[process].grantor.catalog_version();
        let catalog =
            (ledger.catalog_version() > known).then(|| self.mutated_catalog(ledger.catalog()));
        let is_odd = self.processes[process].replica.divergence_detector.is_diverged(node);
        let grantor = &mut self.processes[process].grantor;
        grantor.on_ledger_compared(now, is_odd);
        if let Some(catalog) = catalog {
            grantor.on_catalog(now, catalog);
        }
        grantor.on_view(now, &view);
        self.run_until_idle(process);
    }

    /// Under the mutation `BeatsAcknowledgedFromMemory`, every process that believes to be the
    /// leader acknowledges heartbeats before they are committed.
    fn answer_from_memory(
        &self,
        process: ProcessIndex,
        question: &SimPeerRequest,
    ) -> Option<PeerResponse> {
        if self.mutation != Some(Mutation::HeartbeatsAcknowledgedFromMemory) {
            return None;
        }
        self.processes[process].leader_state.as_ref()?;
        let SimPeerRequest::Heartbeat(heartbeat) = question else { return None };
        let view = self.processes[process].replica.ledger.view(heartbeat.node);
        let live = view.live && view.newest_epoch == heartbeat.epoch;
        Some(PeerResponse::Heartbeat(HeartbeatAck { live, is_renewed: true, view }))
    }
}
