//! A node's process: a grantor, a replica of the ledger and, at the leader, an allocator. This file
//! handles the messages that arrive at a process, and performs the effects of its grantor, as the
//! actors of a real node do.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_core::allocator::message::{HeartbeatRequest, OpenLeaseRequest};
use leasehold_core::entitlement::Date;
use leasehold_core::grantor::message::{
    CheckoutLifetime, DenialKind, EngineUsage, FeatureUnits, GrantorEffect, GrantorResponse,
    OpenLeaseOutcome, OpenLeaseResponse, PeerRequest, PeerRequestKey, PeerResponse, ResponseTicket,
};
use leasehold_core::grantor::{Grantor, GrantorConfig};
use leasehold_core::id::{ClientId, Epoch, NodeId, PoolId, ProcessId, RequestId};
use leasehold_core::ledger::Replica;
use leasehold_core::time::{Moment, Now, Timings};

use crate::clock::{MS, TrueTime};
use crate::event::{
    CallId, EngineEnvelope, EngineIndex, MachineIndex, ProcessIndex, SimEngineRequest,
    SimEngineResponse, SimEvent, SimPeerMessage, SimPeerRequest, SimPeerResponse,
};
use crate::leader::SimLeaderState;
use crate::mutation::Mutation;
use crate::trace::debug_line;
use crate::world::SimWorld;

#[derive(Debug)]
pub(crate) struct SimProcess {
    pub(crate) machine: MachineIndex,
    pub(crate) node: NodeId,
    pub(crate) id: ProcessId,
    pub(crate) ended_predecessors: Vec<ProcessId>,
    pub(crate) is_running: bool,
    pub(crate) paused_until: TrueTime,
    /// What arrived during the pause.
    pub(crate) backlog: Vec<SimEvent>,
    /// Effects that were not performed yet when the process was paused.
    pub(crate) deferred_effects: Vec<GrantorEffect>,
    pub(crate) is_draining: bool,
    pub(crate) replica: Replica,
    /// The number of log entries that the process has applied.
    pub(crate) applied: usize,
    pub(crate) is_apply_scheduled: bool,
    pub(crate) grantor: Grantor,
    /// Set when the process has been elected: the term, and how many log entries it must apply
    /// first.
    pub(crate) elected: Option<(u64, usize)>,
    pub(crate) leader_state: Option<SimLeaderState>,
    /// The process that this one takes for the leader.
    pub(crate) leader: Option<ProcessIndex>,
    pub(crate) calls: BTreeMap<CallId, AwaitedResponse>,
    pub(crate) requests: BTreeMap<ResponseTicket, ReceivedRequest>,
    pub(crate) granted: BTreeSet<RequestId>,
    last_ticket: ResponseTicket,
    pub(crate) wake_at: Option<TrueTime>,
    /// How often in a row the grantor asked to be woken again at once.
    pub(crate) idle_wakes: u32,
    /// The operation whose answer the grantor waits for.
    pub(crate) operation_in_flight: Option<(Epoch, u64)>,
}

/// The sender of a request to the grantor, who gets the answer.
#[derive(Clone, Debug)]
pub(crate) struct ReceivedRequest {
    reply_to: SimReplyTo,
    pub(crate) received_at: TrueTime,
    /// Only for a checkout: the requested features, the request id, and when the engine was built.
    pub(crate) lines: Vec<FeatureUnits>,
    pub(crate) request: Option<RequestId>,
    pub(crate) engine_build: Option<Date>,
    /// When the grantor must have answered, on its own clock.
    pub(crate) deadline: Moment,
}

#[derive(Clone, Copy, Debug)]
enum SimReplyTo {
    Engine { engine: EngineIndex, call: CallId },
    Peer { process: ProcessIndex, call: CallId },
}

/// The purpose of a request to another process.
#[derive(Clone, Debug)]
pub(crate) enum AwaitedResponse {
    ByGrantor(PeerRequestKey),
    Recalled { term: u64, node: NodeId, pools: Vec<PoolId> },
}

/// How long a grantor may take to answer. These are `DECIDE_MS_MAX` and `CLAIM_MS_MAX` of the grantor.
const DECISION_TIMEOUT_MS: u64 = 450;
const MOVE_TIMEOUT_MS: u64 = 1_000;

impl SimProcess {
    pub(crate) fn new(machine: MachineIndex, config: GrantorConfig, id: ProcessId) -> Self {
        Self {
            machine,
            node: config.node,
            id,
            ended_predecessors: Vec::new(),
            is_running: true,
            paused_until: 0,
            backlog: Vec::new(),
            deferred_effects: Vec::new(),
            is_draining: false,
            replica: Replica::default(),
            applied: 0,
            is_apply_scheduled: false,
            grantor: Grantor::new(config),
            elected: None,
            leader_state: None,
            leader: None,
            calls: BTreeMap::new(),
            requests: BTreeMap::new(),
            granted: BTreeSet::new(),
            last_ticket: 0,
            wake_at: None,
            idle_wakes: 0,
            operation_in_flight: None,
        }
    }
}

impl SimWorld {
    pub(crate) fn clock_of(&self, process: ProcessIndex) -> Now {
        self.machines[self.processes[process].machine].clock.now(self.now)
    }

    fn new_ticket(
        &mut self,
        process: ProcessIndex,
        reply_to: SimReplyTo,
        wait_ms: u64,
    ) -> ResponseTicket {
        let due = self.clock_of(process).steady + wait_ms;
        let asked_at = self.now;
        let asked = &mut self.processes[process];
        asked.last_ticket += 1;
        let ticket = asked.last_ticket;
        let (lines, request, engine_build) = (Vec::new(), None, None);
        let asker = ReceivedRequest {
            reply_to,
            received_at: asked_at,
            lines,
            request,
            engine_build,
            deadline: due,
        };
        asked.requests.insert(ticket, asker);
        ticket
    }

    pub(crate) fn on_engine_request(
        &mut self,
        process: ProcessIndex,
        engine: EngineIndex,
        message: EngineEnvelope,
    ) {
        let (now, by, none) = (self.clock_of(process), ClientId::ANYONE, EngineUsage::default());
        let reply_to = SimReplyTo::Engine { engine, call: message.call };
        match message.request {
            SimEngineRequest::Checkout(item) => {
                let ticket =
                    self.new_ticket(process, reply_to, item.wait_ms.max(DECISION_TIMEOUT_MS));
                if let Some(asker) = self.processes[process].requests.get_mut(&ticket) {
                    asker.lines.clone_from(&item.lines);
                    asker.request = Some(item.request);
                    asker.engine_build = item.engine_build;
                }
                self.processes[process].grantor.handle_checkout(now, item, ticket);
            }
            SimEngineRequest::Renew { receipt, age_ms } => {
                let ticket = self.new_ticket(process, reply_to, MOVE_TIMEOUT_MS);
                self.processes[process]
                    .grantor
                    .handle_renew(now, by, &receipt, age_ms, &none, ticket);
            }
            SimEngineRequest::Checkin { receipt } => {
                let ticket = self.new_ticket(process, reply_to, MOVE_TIMEOUT_MS);
                self.processes[process].grantor.handle_checkin(now, by, &receipt, &none, ticket);
            }
        }
        self.run_until_idle(process);
    }

    pub(crate) fn on_peer_message(&mut self, process: ProcessIndex, message: SimPeerMessage) {
        match message {
            SimPeerMessage::Request { from, call, request: question } => {
                self.on_peer_request(process, from, call, question);
            }
            SimPeerMessage::Response { call, response: answer } => {
                // This message may have been sent before the connection was cut. So the node is not
                // deaf yet.
                let machine = self.processes[process].machine;
                self.machines[machine].health.one_way_partition = None;
                if let Some(awaited) = self.processes[process].calls.remove(&call) {
                    self.on_peer_response(process, awaited, Some(answer));
                }
            }
        }
        self.run_until_idle(process);
    }

    fn on_peer_request(
        &mut self,
        process: ProcessIndex,
        from: ProcessIndex,
        call: CallId,
        question: SimPeerRequest,
    ) {
        let now = self.clock_of(process);
        match question {
            SimPeerRequest::Open(_)
            | SimPeerRequest::Heartbeat(_)
            | SimPeerRequest::Operate { .. } => {
                self.on_allocator_request(process, from, call, question);
            }
            SimPeerRequest::HandOver { receipt, to } => {
                let reply_to = SimReplyTo::Peer { process: from, call };
                let ticket = self.new_ticket(process, reply_to, u64::MAX);
                self.processes[process].grantor.handle_hand_over(now, &receipt, to, ticket);
            }
            SimPeerRequest::Recall { recalls } => {
                let is_heard = self.mutation != Some(Mutation::RecallsIgnored);
                let recalls = if is_heard { recalls } else { Vec::new() };
                let returning = self.processes[process].grantor.handle_recall(now, &recalls);
                let answer = SimPeerResponse::Recalled(returning);
                self.send_to_process(
                    process,
                    from,
                    SimPeerMessage::Response { call, response: answer },
                );
            }
            SimPeerRequest::Checkin { receipt } => {
                let reply_to = SimReplyTo::Peer { process: from, call };
                let ticket = self.new_ticket(process, reply_to, 0);
                self.processes[process].grantor.handle_forwarded_checkin(now, &receipt, ticket);
            }
        }
    }

    /// Handles the answer to a request. `None`: none arrived in time.
    fn on_peer_response(
        &mut self,
        process: ProcessIndex,
        awaited: AwaitedResponse,
        answer: Option<SimPeerResponse>,
    ) {
        match (awaited, answer) {
            (AwaitedResponse::ByGrantor(asked), Some(SimPeerResponse::ToGrantor(reply))) => {
                self.on_grantor_response(process, asked, reply);
            }
            (AwaitedResponse::ByGrantor(asked), _) => {
                self.on_grantor_response(process, asked, PeerResponse::NoResponse)
            }
            (AwaitedResponse::Recalled { term, node, pools }, answer) => {
                let returning = match answer {
                    Some(SimPeerResponse::Recalled(returning)) => Some(returning),
                    Some(_) | None => None,
                };
                self.on_recalled(process, term, node, &pools, returning.as_deref());
            }
        }
    }

    fn on_grantor_response(
        &mut self,
        process: ProcessIndex,
        asked: PeerRequestKey,
        reply: PeerResponse,
    ) {
        let now = self.clock_of(process);
        if matches!(reply, PeerResponse::Operated(_)) {
            let in_flight = &mut self.processes[process].operation_in_flight;
            *in_flight = in_flight.filter(|(epoch, number)| {
                asked != PeerRequestKey::Operate { epoch: *epoch, number: *number }
            });
        }
        let asked = self.mutated_heartbeat(process, asked);
        let reply = self.mutated_response(reply);
        if let PeerResponse::OpenLease(OpenLeaseResponse {
            outcome: OpenLeaseOutcome::Opened(_),
            ..
        }) = &reply
        {
            // A real node records the new lease in its data directory, and forgets the processes
            // before it.
            let SimProcess { machine, id, .. } = self.processes[process];
            self.machines[machine].predecessors = vec![id];
        }
        self.processes[process].grantor.on_peer_response(now, asked, reply);
    }

    pub(crate) fn on_peer_timeout(&mut self, process: ProcessIndex, call: CallId) {
        if let Some(awaited) = self.processes[process].calls.remove(&call) {
            self.on_peer_response(process, awaited, None);
            self.run_until_idle(process);
        }
    }

    /// Sends a request to another process. If `to` is `None`, the request fails soon.
    pub(crate) fn send_peer_request(
        &mut self,
        process: ProcessIndex,
        to: Option<ProcessIndex>,
        question: SimPeerRequest,
        awaited: AwaitedResponse,
    ) {
        let call = self.next_call_id();
        self.processes[process].calls.insert(call, awaited);
        let deadline = if to.is_some() { question.timeout() } else { 10 * MS };
        self.queue.push(self.now + deadline, SimEvent::PeerTimeout { process, call });
        if let Some(to) = to {
            let question = SimPeerMessage::Request { from: process, call, request: question };
            self.send_to_process(process, to, question);
        }
    }

    /// Performs all effects, sets the time of the next wake, and checks the grantor.
    pub(crate) fn run_until_idle(&mut self, process: ProcessIndex) {
        loop {
            let effects = self.processes[process].grantor.take_effects();
            let is_done = effects.is_empty()
                && (self.is_paused(process) || !self.perform_allocator_effects(process));
            for effect in effects {
                self.check_answer(process, &effect);
                self.maybe_pause_mid_step(process);
                if self.is_paused(process) {
                    self.processes[process].deferred_effects.push(effect);
                } else {
                    self.perform_grantor_effect(process, effect);
                }
            }
            if is_done {
                break;
            }
        }
        if let Err(broken) = self.processes[process].grantor.check_invariants() {
            self.record_violation(format!("the books of process {process} are wrong: {broken}"));
        }
        self.check_grantor(process);
        self.set_wake(process);
    }

    pub(crate) fn is_paused(&self, process: ProcessIndex) -> bool {
        self.processes[process].paused_until > self.now
    }

    pub(crate) fn perform_grantor_effect(&mut self, process: ProcessIndex, effect: GrantorEffect) {
        let SimProcess { node, id, leader, .. } = self.processes[process];
        if let GrantorEffect::SendRequest(question) = &effect
            && !matches!(question, PeerRequest::Heartbeat { .. })
        {
            self.trace(|| format!("process {process}: {}", debug_line(question)));
        }
        let question = match effect {
            GrantorEffect::Answer { ticket, answer } => {
                return self.send_answer(process, ticket, answer);
            }
            GrantorEffect::SendRequest(question) => question,
        };
        let asked = question.key();
        let (to, question) = match question {
            PeerRequest::OpenLease { after } => {
                let gone = self.mutated_predecessors(
                    process,
                    self.processes[process].ended_predecessors.clone(),
                );
                (
                    leader,
                    SimPeerRequest::Open(OpenLeaseRequest {
                        node,
                        process: id,
                        after,
                        ended_processes: gone,
                    }),
                )
            }
            PeerRequest::Heartbeat { epoch, seq, last_answered_seq: heard, since, report } => {
                let applied = Some(self.processes[process].replica.ledger.checkpoint());
                let request = HeartbeatRequest {
                    node,
                    epoch,
                    seq,
                    last_answered_seq: heard,
                    since,
                    applied,
                    report: *report,
                };
                (leader, SimPeerRequest::Heartbeat(Box::new(request)))
            }
            PeerRequest::Operate(operation) => {
                let operation = self.mutated_operation(operation);
                self.processes[process].operation_in_flight =
                    Some((operation.epoch, operation.number));
                (leader, SimPeerRequest::Operate { node, operation })
            }
            PeerRequest::HandOver { from, receipt, .. } => {
                (self.process_of(from), SimPeerRequest::HandOver { receipt, to: node })
            }
            PeerRequest::ForwardCheckin { to, receipt, .. } => {
                self.usage_counts.count("check-in passed on");
                (self.process_of(to), SimPeerRequest::Checkin { receipt })
            }
        };
        self.send_peer_request(process, to, question, AwaitedResponse::ByGrantor(asked));
    }

    fn send_answer(
        &mut self,
        process: ProcessIndex,
        ticket: ResponseTicket,
        answer: GrantorResponse,
    ) {
        let Some(asker) = self.processes[process].requests.remove(&ticket) else {
            self.record_violation(format!("process {process} answered ticket {ticket} twice"));
            return;
        };
        match asker.reply_to {
            SimReplyTo::Peer { process: peer, call } => {
                let answer =
                    SimPeerResponse::ToGrantor(PeerResponse::from_grantor_response(&answer));
                self.send_to_process(
                    process,
                    peer,
                    SimPeerMessage::Response { call, response: answer },
                );
            }
            SimReplyTo::Engine { engine, call } => {
                if let GrantorResponse::Denied(denial) = &answer {
                    if denial.reason == DenialKind::CutOff {
                        self.check_isolated_denial(process, &asker);
                    }
                    self.check_denial_reason(process, &asker, denial);
                }
                if let GrantorResponse::Granted { receipt, lifetime: life } = &answer {
                    self.processes[process].granted.extend(asker.request);
                    if self.now - asker.received_at > MS {
                        self.usage_counts.count("granted after waiting");
                    }
                    if self.is_new_grant(process, *life) {
                        let pools: Vec<_> = self.receipt_units(receipt).into_keys().collect();
                        self.record_served(process, &asker, &pools);
                    }
                }
                let reply = self.to_engine_response(process, answer);
                let machine = self.processes[process].machine;
                self.send_to_engine(machine, engine, call, reply);
            }
        }
    }

    /// The answer as it is sent to the engine. The remaining lifetime is computed at this moment.
    fn to_engine_response(
        &self,
        process: ProcessIndex,
        answer: GrantorResponse,
    ) -> SimEngineResponse {
        let now = self.clock_of(process).steady;
        let valid_for_ms = |life: CheckoutLifetime| match self.mutation {
            Some(Mutation::PromiseIgnoresDrift) => {
                let stretched =
                    Timings { clock_drift_ppm: life.clock_drift_ppm, ..Timings::default() };
                life.ttl_ms.saturating_sub(stretched.extend_for_drift(now.since(life.starts_at)))
            }
            Some(_) | None => life.valid_for_ms(now),
        };
        match answer {
            GrantorResponse::Granted { receipt, lifetime: life }
                if self.mutation == Some(Mutation::RetryGetsFullTtl) && life.ttl_ms > 0 =>
            {
                SimEngineResponse::Granted { receipt, valid_for_ms: life.ttl_ms }
            }
            GrantorResponse::Granted { receipt, lifetime: life } => {
                SimEngineResponse::Granted { receipt, valid_for_ms: valid_for_ms(life) }
            }
            GrantorResponse::Renewed { receipt, lifetime: life } => {
                SimEngineResponse::Renewed { receipt, valid_for_ms: valid_for_ms(life) }
            }
            GrantorResponse::Accepted | GrantorResponse::HandOver(_) => SimEngineResponse::Accepted,
            GrantorResponse::Denied(denial) => SimEngineResponse::Denied(denial),
        }
    }
}
