//! A simulated node process. It hosts the real state machines: a grantor, which grants units to
//! engines, a replica of the ledger and, at the leader, an allocator (see `leader`). This file
//! plays the part of a real node's actors: it passes incoming messages to the grantor, and performs
//! the effects that the grantor returns.
//!
//! Each request gets a ticket, which the grantor names in its answer, at once or later.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_grantor::Grantor;
use leasehold_grantor::message::{CheckoutItem, CheckoutLifetime, GrantorEffect, GrantorResponse};
use leasehold_grantor::receipt::Receipt;
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{
    CheckoutId, ClientId, Epoch, NodeId, PoolId, ProcessId, RequestId, TenantId,
};
use leasehold_ledger::time::{Moment, Now, Timings};
use leasehold_ledger::{Catalog, Replica};
use leasehold_machines::clock::{MS, TrueTime};
use leasehold_machines::{
    EngineRequest, GrantorRequest, LeaderRequest, NodeRequest, RequestSender,
};
use leasehold_messages::{
    DenialKind, FeatureUnits, OpenLeaseOutcome, OpenLeaseResponse, PeerRequest, PeerRequestKey,
    PeerResponse, ResponseTicket,
};
use leasehold_types::entitlement::Date;

use crate::deadlines::{MOVE_TIMEOUT_MS, OperationTimes};
use crate::event::{
    EngineEnvelope, EngineIndex, MachineIndex, ProcessIndex, RpcId, SimEngineResponse, SimEvent,
    SimPeerMessage, SimPeerRequest, SimPeerResponse,
};
use crate::leader::SimLeaderState;
use crate::mutation::Mutation;
use crate::trace::debug_line;
use crate::world::{SimMachine, SimWorld};

#[derive(Debug)]
pub(crate) struct SimProcess {
    pub(crate) machine: MachineIndex,
    pub(crate) node: NodeId,
    pub(crate) id: ProcessId,
    /// Earlier processes of this node that this one knows to have ended.
    pub(crate) ended_predecessors: Vec<ProcessId>,
    pub(crate) is_running: bool,
    pub(crate) paused_until: TrueTime,
    /// The events that arrived during the pause.
    pub(crate) backlog: Vec<SimEvent>,
    /// Effects that were not performed yet when the process was paused.
    pub(crate) deferred_effects: Vec<GrantorEffect>,
    pub(crate) is_draining: bool,
    /// The last commands of a process that has retired, and its downtime.
    pub(crate) stopping: Option<(Vec<Command>, TrueTime)>,
    pub(crate) replica: Replica,
    /// The number of log entries that the process has applied.
    pub(crate) applied: usize,
    pub(crate) is_apply_scheduled: bool,
    pub(crate) grantor: Grantor,
    /// The last catalog that the grantor was sent, without any mutation.
    pub(crate) catalog: Catalog,
    /// Set when the process has been elected: the term, and how many log entries it must apply
    /// before its allocator starts.
    pub(crate) elected: Option<(u64, usize)>,
    pub(crate) leader_state: Option<SimLeaderState>,
    /// The process that this one believes to be the leader.
    pub(crate) leader: Option<ProcessIndex>,
    /// Requests to other processes that have no response yet.
    pub(crate) rpcs_in_flight: BTreeMap<RpcId, AwaitedResponse>,
    /// Requests that the grantor has not answered yet.
    pub(crate) requests: BTreeMap<ResponseTicket, ReceivedRequest>,
    /// The checkout requests that this process has granted.
    pub(crate) granted: BTreeSet<RequestId>,
    /// For `call_mutations`: the last answer for each checkout, and when the ledger last answered.
    pub(crate) last_receipts: BTreeMap<CheckoutId, (Moment, Receipt)>,
    pub(crate) operated_at: TrueTime,
    last_ticket: ResponseTicket,
    pub(crate) wake_at: Option<TrueTime>,
    /// How often in a row the grantor asked to be woken again at once.
    pub(crate) idle_wakes: u32,
    /// The epoch and number of the ledger operation whose response the grantor waits for.
    pub(crate) operation_in_flight: Option<(Epoch, u64)>,
    operation_times: OperationTimes,
}

/// A request that waits for the grantor's answer.
#[derive(Clone, Debug)]
pub(crate) struct ReceivedRequest {
    reply_to: SimReplyTo,
    pub(crate) received_at: TrueTime,
    /// Only for a checkout: the requested features, the request id, and when the engine was built.
    pub(crate) lines: Vec<FeatureUnits>,
    pub(crate) request: Option<RequestId>,
    pub(crate) engine_build: Option<Date>,
    pub(crate) client: ClientId,
    /// The tenant of a checkout, by the policy that the node had when the request arrived.
    pub(crate) tenant: TenantId,
    /// Only for the renewal or the replacement of a running call's license.
    pub(crate) receipt: Vec<u8>,
    /// When the grantor must have answered, on its own clock.
    pub(crate) deadline: Moment,
}

#[derive(Clone, Copy, Debug)]
enum SimReplyTo {
    Engine { engine: EngineIndex, rpc_id: RpcId },
    Peer { process: ProcessIndex, rpc_id: RpcId },
}

/// Who waits for the response to a request to another process.
#[derive(Clone, Debug)]
pub(crate) enum AwaitedResponse {
    ByGrantor(PeerRequestKey),
    /// The allocator of `term` has asked `node` to return idle units of `pools`.
    Recalled {
        term: u64,
        node: NodeId,
        pools: Vec<PoolId>,
    },
}

impl SimProcess {
    pub(crate) fn new(machine: MachineIndex, host: &SimMachine, id: ProcessId) -> Self {
        Self {
            machine,
            node: host.node,
            id,
            ended_predecessors: Vec::new(),
            is_running: true,
            paused_until: 0,
            backlog: Vec::new(),
            deferred_effects: Vec::new(),
            is_draining: false,
            stopping: None,
            replica: Replica::default(),
            applied: 0,
            is_apply_scheduled: false,
            grantor: host.role.new_grantor(host.node, &host.site),
            catalog: Catalog::default(),
            elected: None,
            leader_state: None,
            leader: None,
            rpcs_in_flight: BTreeMap::new(),
            requests: BTreeMap::new(),
            granted: BTreeSet::new(),
            last_receipts: BTreeMap::new(),
            operated_at: 0,
            last_ticket: 0,
            wake_at: None,
            idle_wakes: 0,
            operation_in_flight: None,
            operation_times: OperationTimes::default(),
        }
    }
}

impl SimWorld {
    pub(crate) fn clock_of(&self, process: ProcessIndex) -> Now {
        self.machines[self.processes[process].machine].clock.now(self.now)
    }

    /// Registers a request that the grantor must answer within `wait_ms`.
    fn new_ticket(
        &mut self,
        process: ProcessIndex,
        reply_to: SimReplyTo,
        wait_ms: u64,
    ) -> ResponseTicket {
        let received = ReceivedRequest {
            reply_to,
            received_at: self.now,
            lines: Vec::new(),
            request: None,
            engine_build: None,
            client: ClientId::ANYONE,
            tenant: TenantId::NONE,
            receipt: Vec::new(),
            deadline: self.clock_of(process).steady + wait_ms,
        };
        let receiver = &mut self.processes[process];
        receiver.last_ticket += 1;
        let ticket = receiver.last_ticket;
        receiver.requests.insert(ticket, received);
        ticket
    }

    fn new_checkout_ticket(
        &mut self,
        process: ProcessIndex,
        reply_to: SimReplyTo,
        item: &CheckoutItem,
    ) -> ResponseTicket {
        let least_ms = self.processes[process].operation_times.decision_timeout_ms(self.now);
        let ticket = self.new_ticket(process, reply_to, item.wait_ms.max(least_ms));
        let state = &mut self.processes[process];
        // A retry joins its queued request, even if that may wait longer.
        let attempts = state.requests.values().filter(|other| other.request == Some(item.request));
        let joined_deadline = attempts.map(|attempt| attempt.deadline).max().unwrap_or_default();
        if let Some(received) = state.requests.get_mut(&ticket) {
            received.deadline = received.deadline.max(joined_deadline);
            received.client = item.client;
            received.tenant = state.catalog.policy.resolve(item.client, item.tenant.as_ref());
            received.lines.clone_from(&item.lines);
            received.request = Some(item.request);
            received.engine_build = item.engine_build;
        }
        ticket
    }

    pub(crate) fn on_engine_request(
        &mut self,
        process: ProcessIndex,
        engine: EngineIndex,
        message: EngineEnvelope,
    ) {
        let now = self.clock_of(process);
        let EngineEnvelope { rpc_id, request } = message;
        let reply_to = SimReplyTo::Engine { engine, rpc_id };
        self.remember_renewal(engine, &request);
        let ticket = match &request {
            EngineRequest::Checkout(item) | EngineRequest::Replace { item, .. } => {
                self.new_checkout_ticket(process, reply_to, item)
            }
            EngineRequest::Renew { .. }
            | EngineRequest::LastRenewal { .. }
            | EngineRequest::Unanswered { .. }
            | EngineRequest::Checkin { .. } => self.new_ticket(process, reply_to, MOVE_TIMEOUT_MS),
        };
        if let EngineRequest::Replace { receipt, .. } | EngineRequest::Renew { receipt, .. } =
            &request
        {
            let received = self.processes[process].requests.entry(ticket);
            received.and_modify(|received| received.receipt.clone_from(receipt));
        }
        let renewed = if let EngineRequest::Renew { receipt, .. } = &request {
            Some(receipt.clone())
        } else {
            None
        };
        if let Some(reason) =
            renewed.as_ref().and_then(|receipt| self.early_denial(process, receipt))
        {
            self.send_answer(process, ticket, GrantorResponse::Denied(reason.into()));
        } else {
            let may_claim = renewed.filter(|_| self.plan.has_unlimited_sets);
            let unclaimed =
                |grantor: &Grantor| may_claim.as_ref().map(|_| grantor.status().unclaimed_units);
            let grantor = &mut self.processes[process].grantor;
            let unclaimed_before = unclaimed(grantor);
            request.deliver(grantor, now, ClientId::ANYONE, ticket);
            if unclaimed(grantor) < unclaimed_before {
                self.check_claim(process, &may_claim.unwrap_or_default());
            }
        }
        self.run_until_idle(process);
    }

    pub(crate) fn on_peer_message(&mut self, process: ProcessIndex, message: SimPeerMessage) {
        match message {
            SimPeerMessage::Request { from, rpc_id, request } => {
                self.on_peer_request(process, from, rpc_id, request);
            }
            SimPeerMessage::Response { rpc_id, response } => {
                // This response may have been sent before a partition began. The node has received
                // it all the same, so the timer of the one-way partition check starts again.
                let machine = self.processes[process].machine;
                self.machines[machine].health.one_way_partition = None;
                if let Some(awaited) = self.processes[process].rpcs_in_flight.remove(&rpc_id) {
                    self.on_peer_response(process, awaited, Some(response));
                }
            }
        }
        self.run_until_idle(process);
    }

    fn on_peer_request(
        &mut self,
        process: ProcessIndex,
        from: ProcessIndex,
        rpc_id: RpcId,
        request: SimPeerRequest,
    ) {
        let now = self.clock_of(process);
        match request {
            SimPeerRequest::ToLeader(request) => {
                self.on_allocator_request(process, from, rpc_id, request)
            }
            SimPeerRequest::ToGrantor(request) => {
                let wait_ms =
                    if matches!(request, GrantorRequest::HandOver { .. }) { u64::MAX } else { 0 };
                let ticket =
                    self.new_ticket(process, SimReplyTo::Peer { process: from, rpc_id }, wait_ms);
                request.deliver(&mut self.processes[process].grantor, now, ticket);
            }
            SimPeerRequest::Recall { recalls } => {
                let is_ignored = self.mutation == Some(Mutation::RecallsIgnored);
                let recalls = if is_ignored { Vec::new() } else { recalls };
                let returning = self.processes[process].grantor.handle_recall(now, &recalls);
                self.trace(|| format!("process {process} returns {returning:?} for {recalls:?}"));
                let response = SimPeerResponse::Recalled(returning);
                self.send_to_process(process, from, SimPeerMessage::Response { rpc_id, response });
            }
        }
    }

    /// Handles the response to a request. `response` is `None` if the request timed out.
    fn on_peer_response(
        &mut self,
        process: ProcessIndex,
        awaited: AwaitedResponse,
        response: Option<SimPeerResponse>,
    ) {
        match (awaited, response) {
            (AwaitedResponse::ByGrantor(key), Some(SimPeerResponse::ToGrantor(response))) => {
                self.on_grantor_response(process, key, response);
            }
            (AwaitedResponse::ByGrantor(key), _) => {
                self.on_grantor_response(process, key, PeerResponse::NoResponse)
            }
            (AwaitedResponse::Recalled { term, node, pools }, response) => {
                let returning = match response {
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
        key: PeerRequestKey,
        response: PeerResponse,
    ) {
        let now = self.clock_of(process);
        if matches!(response, PeerResponse::Operated(_)) {
            self.processes[process].operated_at = self.now;
            let in_flight = &mut self.processes[process].operation_in_flight;
            if let Some((epoch, number)) = *in_flight
                && key == (PeerRequestKey::Operate { epoch, number })
            {
                *in_flight = None;
                self.processes[process].operation_times.on_ended(self.now);
            }
        }
        let was_isolated = response.view().is_some_and(|view| view.partial_freeze_version > 0);
        let key = self.mutated_heartbeat(process, key);
        let response = self.mutated_response(response);
        if let PeerResponse::OpenLease(OpenLeaseResponse {
            outcome: OpenLeaseOutcome::Opened(_),
            ..
        }) = &response
        {
            // A real node records the new lease in its data directory, and forgets the processes
            // before it.
            let SimProcess { machine, id, .. } = self.processes[process];
            self.machines[machine].predecessors = vec![id];
        }
        self.processes[process].grantor.on_peer_response(now, key, response);
        if was_isolated {
            self.check_frozen_units_dropped(process);
        }
    }

    pub(crate) fn on_peer_timeout(&mut self, process: ProcessIndex, rpc_id: RpcId) {
        if let Some(awaited) = self.processes[process].rpcs_in_flight.remove(&rpc_id) {
            self.on_peer_response(process, awaited, None);
            self.run_until_idle(process);
        }
    }

    /// Sends a request to another process. If `to` is `None`, because the receiver is unknown or
    /// down, the request times out after 10 ms.
    pub(crate) fn send_peer_request(
        &mut self,
        process: ProcessIndex,
        to: Option<ProcessIndex>,
        request: SimPeerRequest,
        awaited: AwaitedResponse,
    ) {
        let rpc_id = self.next_rpc_id();
        self.processes[process].rpcs_in_flight.insert(rpc_id, awaited);
        let timeout = if to.is_some() { request.timeout() } else { 10 * MS };
        self.queue.push(self.now + timeout, SimEvent::PeerTimeout { process, rpc_id });
        if let Some(to) = to {
            let message = SimPeerMessage::Request { from: process, rpc_id, request };
            self.send_to_process(process, to, message);
        }
    }

    /// Performs the effects of the grantor and the allocator until there are none left. Then checks
    /// the grantor, and sets the timer.
    pub(crate) fn run_until_idle(&mut self, process: ProcessIndex) {
        loop {
            let effects = self.processes[process].grantor.take_effects();
            // The allocator's effects are performed once the grantor has none.
            let is_done = effects.is_empty()
                && (self.is_paused(process) || !self.perform_allocator_effects(process));
            for effect in effects {
                let Some(effect) = self.mutated_effect(process, effect) else { continue };
                self.check_answer(process, &effect);
                self.note_answer(process, &effect);
                self.check_tenant_answer(process, &effect);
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
            self.record_violation(format!(
                "the grantor of process {process} is inconsistent: {broken}"
            ));
        }
        self.check_grantor(process);
        self.check_free_unlimited_units(process);
        self.record_reported_calls(process);
        self.set_wake(process);
    }

    pub(crate) fn is_paused(&self, process: ProcessIndex) -> bool {
        self.processes[process].paused_until > self.now
    }

    /// Sends an answer or a request of the grantor.
    pub(crate) fn perform_grantor_effect(&mut self, process: ProcessIndex, effect: GrantorEffect) {
        // Heartbeats are left out of the trace.
        if let GrantorEffect::SendRequest(request) = &effect
            && !matches!(request, PeerRequest::Heartbeat { .. })
        {
            self.trace(|| format!("process {process}: {}", debug_line(request)));
        }
        let request = match effect {
            GrantorEffect::Answer { ticket, answer } => {
                return self.send_answer(process, ticket, answer);
            }
            GrantorEffect::SaveRecord(record) => return self.begin_record_write(process, record),
            GrantorEffect::SendRequest(request) => request,
        };
        let key = request.key();
        let state = &self.processes[process];
        let sender = RequestSender {
            node: state.node,
            process: state.id,
            ended_processes: &state.ended_predecessors,
            grantor: Some(&state.grantor),
            applied: Some(state.replica.ledger.checkpoint()),
        };
        let (to, request) = match NodeRequest::new(&sender, request) {
            NodeRequest::ToLeader(mut request) => {
                self.mutate_request(&mut request);
                if let LeaderRequest::Operate { operation, .. } = &request {
                    let (state, sent) =
                        (&mut self.processes[process], (operation.epoch, operation.number));
                    state.operation_in_flight = Some(sent);
                    state.operation_times.on_sent(self.now, sent);
                } else if let LeaderRequest::Heartbeat(heartbeat) = &request
                    && !heartbeat.report.autonomy.activations.is_empty()
                {
                    self.note_activation(process, true);
                }
                (self.processes[process].leader, SimPeerRequest::ToLeader(request))
            }
            NodeRequest::ToGrantor(node, request) => {
                let is_checkin = matches!(request, GrantorRequest::Checkin { .. });
                self.event_counts.add("check-in forwarded", is_checkin.into());
                (self.process_of(node), SimPeerRequest::ToGrantor(request))
            }
        };
        self.send_peer_request(process, to, request, AwaitedResponse::ByGrantor(key));
    }

    /// Sends the grantor's answer to the sender of the request. An answer to an engine is checked
    /// first.
    fn send_answer(
        &mut self,
        process: ProcessIndex,
        ticket: ResponseTicket,
        answer: GrantorResponse,
    ) {
        let Some(received) = self.processes[process].requests.remove(&ticket) else {
            self.record_violation(format!("process {process} answered ticket {ticket} twice"));
            return;
        };
        match received.reply_to {
            SimReplyTo::Peer { process: peer, rpc_id } => {
                let response = SimPeerResponse::ToGrantor(answer.for_peer());
                self.send_to_process(process, peer, SimPeerMessage::Response { rpc_id, response });
            }
            SimReplyTo::Engine { engine, rpc_id } => {
                if let GrantorResponse::Denied(denial) = &answer {
                    self.record_denied(process, &received);
                    if denial.reason == DenialKind::CutOff {
                        self.check_isolated_denial(process, &received);
                    }
                    self.check_denial_reason(process, &received, denial);
                }
                if let GrantorResponse::Granted { receipt, lifetime } = &answer {
                    self.processes[process].granted.extend(received.request);
                    if self.now - received.received_at > MS {
                        self.event_counts.count("granted after waiting");
                    }
                    if self.is_new_grant(process, *lifetime)
                        && let Ok(receipt) = self.receipt_keys.open(receipt)
                    {
                        let pools: Vec<_> = receipt.lines.iter().map(|line| line.pool).collect();
                        self.record_served(process, &received, &pools);
                    }
                }
                if self.is_sdk_line(engine) {
                    return self.answer_sdk(process, rpc_id, answer);
                }
                let response = self.to_engine_response(process, answer);
                let machine = self.processes[process].machine;
                self.send_to_engine(machine, engine, rpc_id, response);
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
        let valid_for_ms = |lifetime: CheckoutLifetime| match self.mutation {
            Some(Mutation::PromiseIgnoresDrift) => {
                // Only the time since the grant is corrected for drift, and not the TTL.
                let timings =
                    Timings { clock_drift_ppm: lifetime.clock_drift_ppm, ..Timings::default() };
                lifetime
                    .ttl_ms
                    .saturating_sub(timings.extend_for_drift(now.since(lifetime.starts_at)))
            }
            Some(_) | None => lifetime.valid_for_ms(now),
        };
        match answer {
            GrantorResponse::Granted { receipt, lifetime }
                if self.mutation == Some(Mutation::RetryGetsFullTtl) && lifetime.ttl_ms > 0 =>
            {
                SimEngineResponse::Granted { receipt, valid_for_ms: lifetime.ttl_ms }
            }
            GrantorResponse::Granted { receipt, lifetime } => {
                SimEngineResponse::Granted { receipt, valid_for_ms: valid_for_ms(lifetime) }
            }
            GrantorResponse::Renewed { receipt, lifetime } => {
                SimEngineResponse::Renewed { receipt, valid_for_ms: valid_for_ms(lifetime) }
            }
            GrantorResponse::Accepted | GrantorResponse::HandOver(_) => SimEngineResponse::Accepted,
            GrantorResponse::Denied(denial) => SimEngineResponse::Denied(denial),
        }
    }
}
