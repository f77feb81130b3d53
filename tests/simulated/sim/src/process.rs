//! The simulator as a [`ClusterDriver`]. It passes the cluster's messages through the unreliable
//! network, and shows each request and effect of a process to the checks and the mutations.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_grantor::message::{CheckoutLifetime, GrantorEffect, GrantorResponse};
use leasehold_grantor::receipt::Receipt;
use leasehold_grantor::{AutonomyRecord, Grantor};
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{CheckoutId, ClientId, Epoch, PoolId, RequestId, TenantId};
use leasehold_ledger::time::{Moment, Now, Timings};
use leasehold_ledger::{Catalog, Replica};
use leasehold_machines::clock::{MS, TrueTime};
use leasehold_machines::{
    ClusterDriver, EngineRequest, LeaderRequest, LeaderTerm, NodeRequest, NodeResponse, PeerRpc,
};
use leasehold_messages::{
    DenialKind, FeatureUnits, PeerRequest, PeerRequestKey, PeerResponse, Recall, ResponseTicket,
};
use leasehold_types::entitlement::Date;

use crate::deadlines::{MOVE_TIMEOUT_MS, OperationTimes};
use crate::event::{EngineIndex, ProcessEvent, ProcessIndex, RpcId, SimEngineResponse};
use crate::mutation::Mutation;
use crate::trace::debug_line;
use crate::world::SimWorld;

/// What the checks and the mutations remember of a process.
#[derive(Debug, Default)]
pub(crate) struct ProcessObservations {
    /// The last catalog that the grantor was sent, without any mutation.
    pub(crate) catalog: Catalog,
    /// Requests that the grantor has not answered yet.
    pub(crate) requests: BTreeMap<ResponseTicket, ReceivedRequest>,
    /// The checkout requests that this process has granted.
    pub(crate) granted: BTreeSet<RequestId>,
    /// For `call_mutations`: the last answer for each checkout, and when the ledger last answered.
    pub(crate) last_receipts: BTreeMap<CheckoutId, (Moment, Receipt)>,
    pub(crate) operated_at: TrueTime,
    /// How often in a row the grantor asked to be woken again at once.
    pub(crate) idle_wakes: u32,
    /// The epoch and number of the ledger operation whose response the grantor waits for.
    pub(crate) operation_in_flight: Option<(Epoch, u64)>,
    operation_times: OperationTimes,
}

/// A request that waits for the grantor's answer.
#[derive(Clone, Debug)]
pub(crate) struct ReceivedRequest {
    /// `None`: another process has sent it.
    engine: Option<(EngineIndex, RpcId)>,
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

impl ClusterDriver for SimWorld {
    /// The timeouts are those of a real node. A request to a process that is unknown or down fails sooner.
    fn send_request(&mut self, rpc: PeerRpc, mut request: NodeRequest) {
        let process = rpc.sender;
        let is_hand_over = request.is_hand_over();
        let (to, timeout_ms) = match &mut request {
            NodeRequest::ToLeader(request) => {
                self.prepare_leader_request(process, request);
                (self.raft.nodes[process].leader, 3_000)
            }
            NodeRequest::ToGrantor(node, _) => {
                self.event_counts.add("check-in forwarded", (!is_hand_over).into());
                (self.process_of(*node), 700)
            }
            NodeRequest::Recall(node, _) => {
                self.event_counts.count("units recalled");
                (self.process_of(*node), 300)
            }
        };
        let timeout = ProcessEvent::Response(rpc, NodeResponse::TimedOut);
        self.schedule(self.now + to.map_or(10, |_| timeout_ms) * MS, process, timeout);
        if let Some(to) = to {
            self.send_to_process(process, to, ProcessEvent::Request(rpc, request));
        }
    }

    fn send_response(&mut self, from: ProcessIndex, rpc: PeerRpc, response: NodeResponse) {
        self.send_to_process(from, rpc.sender, ProcessEvent::Response(rpc, response));
    }

    /// Checks the answer, and then sends it.
    fn answer_engine(
        &mut self,
        process: ProcessIndex,
        ticket: ResponseTicket,
        answer: GrantorResponse,
    ) {
        let Some(received @ ReceivedRequest { engine: Some((engine, rpc_id)), .. }) =
            self.observed[process].requests.remove(&ticket)
        else {
            return self
                .record_violation(format!("process {process} answered ticket {ticket} twice"));
        };
        if let GrantorResponse::Denied(denial) = &answer {
            self.record_denied(process, &received);
            if denial.reason == DenialKind::CutOff {
                self.check_isolated_denial(process, &received);
            }
            self.check_denial_reason(process, &received, denial);
        }
        if let GrantorResponse::Granted { receipt, lifetime } = &answer {
            self.observed[process].granted.extend(received.request);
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

    fn write_record(&mut self, process: ProcessIndex, record: Box<AutonomyRecord>) {
        self.begin_record_write(process, record);
    }

    fn replicate(&mut self, process: ProcessIndex, term: u64, token: u64, commands: Vec<Command>) {
        self.propose(process, term, token, commands);
    }

    fn at_allocator(
        &mut self,
        process: ProcessIndex,
        work: impl FnOnce(&mut LeaderTerm, Now, &Replica),
    ) {
        let node = &mut self.raft.nodes[process];
        if let Some(leader) = &mut node.leader_state {
            work(leader, self.cluster.clock_of(process), &node.replica);
        }
    }

    fn on_response(
        &mut self,
        process: ProcessIndex,
        key: &mut PeerRequestKey,
        response: PeerResponse,
    ) -> PeerResponse {
        if matches!(response, PeerResponse::Operated(_)) {
            let observed = &mut self.observed[process];
            observed.operated_at = self.cluster.now;
            if let PeerRequestKey::Operate { epoch, number } = *key
                && observed.operation_in_flight == Some((epoch, number))
            {
                observed.operation_in_flight = None;
                observed.operation_times.on_ended(self.cluster.now);
            }
        }
        *key = self.mutated_heartbeat(process, *key);
        self.mutated_response(response)
    }

    fn on_recalled(
        &mut self,
        process: ProcessIndex,
        recalls: &[Recall],
        returning: &[(PoolId, u64)],
    ) {
        self.trace(|| format!("process {process} returns {returning:?} for {recalls:?}"));
    }
}

impl SimWorld {
    /// A request that arrives now, and that the grantor must answer within `wait_ms`.
    fn arrival(&self, process: ProcessIndex, wait_ms: u64) -> ReceivedRequest {
        ReceivedRequest {
            engine: None,
            received_at: self.now,
            lines: Vec::new(),
            request: None,
            engine_build: None,
            client: ClientId::ANYONE,
            tenant: TenantId::NONE,
            receipt: Vec::new(),
            deadline: self.clock_of(process).steady + wait_ms,
        }
    }

    fn engine_arrival(&self, process: ProcessIndex, request: &EngineRequest) -> ReceivedRequest {
        let mut received = self.arrival(process, MOVE_TIMEOUT_MS);
        if let EngineRequest::Replace { receipt, .. } | EngineRequest::Renew { receipt, .. } =
            request
        {
            received.receipt.clone_from(receipt);
        }
        let (EngineRequest::Checkout(item) | EngineRequest::Replace { item, .. }) = request else {
            return received;
        };
        let observed = &self.observed[process];
        let least_ms = observed.operation_times.decision_timeout_ms(self.now);
        let deadline = self.clock_of(process).steady + item.wait_ms.max(least_ms);
        // A retry joins its queued request, even if that may wait longer.
        let attempts =
            observed.requests.values().filter(|other| other.request == Some(item.request));
        ReceivedRequest {
            lines: item.lines.clone(),
            request: Some(item.request),
            engine_build: item.engine_build,
            client: item.client,
            tenant: observed.catalog.policy.resolve(item.client, item.tenant.as_ref()),
            deadline: attempts.map(|attempt| attempt.deadline).fold(deadline, Moment::max),
            ..received
        }
    }

    pub(crate) fn on_engine_request(
        &mut self,
        process: ProcessIndex,
        engine: EngineIndex,
        rpc_id: RpcId,
        request: EngineRequest,
    ) {
        let now = self.clock_of(process);
        self.remember_renewal(engine, &request);
        let ticket = self.next_ticket();
        let received = ReceivedRequest {
            engine: Some((engine, rpc_id)),
            ..self.engine_arrival(process, &request)
        };
        self.observed[process].requests.insert(ticket, received);
        let renewed = if let EngineRequest::Renew { receipt, .. } = &request {
            Some(receipt.clone())
        } else {
            None
        };
        if let Some(reason) =
            renewed.as_ref().and_then(|receipt| self.early_denial(process, receipt))
        {
            self.answer_engine(process, ticket, GrantorResponse::Denied(reason.into()));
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

    pub(crate) fn on_peer_request(
        &mut self,
        process: ProcessIndex,
        rpc: PeerRpc,
        mut request: NodeRequest,
    ) {
        if let NodeRequest::Recall(_, recalls) = &mut request
            && self.mutation == Some(Mutation::RecallsIgnored)
        {
            recalls.clear();
        }
        if let NodeRequest::ToLeader(request) = &request
            && let Some(response) = self.answer_without_allocator(process, request)
        {
            self.send_response(process, rpc, response.into());
        } else if let NodeRequest::ToGrantor(..) = request {
            let received = self.arrival(process, if request.is_hand_over() { u64::MAX } else { 0 });
            let ticket = self.receive_request(process, rpc, request);
            self.observed[process].requests.insert(ticket, received);
        } else {
            self.receive_request(process, rpc, request);
        }
        self.run_until_idle(process);
    }

    pub(crate) fn on_peer_response(&mut self, rpc: PeerRpc, response: NodeResponse) {
        let (process, is_awaited) = (rpc.sender, self.awaited.contains_key(&rpc));
        if !matches!(response, NodeResponse::TimedOut) {
            // This response may have been sent before a partition began. The node has received
            // it all the same, so the timer of the one-way partition check starts again.
            self.health[self.cluster.processes[process].machine].one_way_partition = None;
        } else if !is_awaited {
            return;
        }
        let was_isolated = matches!(&response, NodeResponse::ToGrantor(response)
            if response.view().is_some_and(|view| view.partial_freeze_version > 0));
        self.receive_response(rpc, response);
        if is_awaited && was_isolated {
            self.check_frozen_units_dropped(process);
        }
        self.run_until_idle(process);
    }

    /// Performs the effects of the grantor and the allocator until there are none left. Then checks
    /// the grantor, and sets the timer.
    pub(crate) fn run_until_idle(&mut self, process: ProcessIndex) {
        loop {
            let effects = self.processes[process].grantor.take_effects();
            // The allocator's effects are performed once the grantor has none.
            let is_done =
                effects.is_empty() && (self.is_paused(process) || !self.run_allocator(process));
            for effect in effects {
                let Some(effect) = self.mutated_effect(process, effect) else { continue };
                self.check_answer(process, &effect);
                self.note_answer(process, &effect);
                self.check_tenant_answer(process, &effect);
                self.maybe_pause_mid_step(process);
                if self.is_paused(process) {
                    self.interruptions[process].deferred_effects.push(effect);
                } else {
                    self.release_effect(process, effect);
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
        self.interruptions[process].paused_until > self.now
    }

    /// Performs an effect of the grantor that has passed the checks.
    pub(crate) fn release_effect(&mut self, process: ProcessIndex, effect: GrantorEffect) {
        // Heartbeats are left out of the trace.
        if let GrantorEffect::SendRequest(request) = &effect
            && !matches!(request, PeerRequest::Heartbeat { .. })
        {
            self.trace(|| format!("process {process}: {}", debug_line(request)));
        } else if let GrantorEffect::Answer { ticket, .. } = &effect
            && self.received.contains_key(ticket)
        {
            self.observed[process].requests.remove(ticket);
        }
        self.perform_grantor_effect(process, effect);
    }

    fn prepare_leader_request(&mut self, process: ProcessIndex, request: &mut LeaderRequest) {
        self.mutate_request(request);
        match request {
            LeaderRequest::Open(_) => {}
            LeaderRequest::Heartbeat(heartbeat) => {
                heartbeat.applied = Some(self.raft.nodes[process].replica.ledger.checkpoint());
                if !heartbeat.report.autonomy.activations.is_empty() {
                    self.note_activation(process, true);
                }
            }
            LeaderRequest::Operate { operation, .. } => {
                let (observed, sent) =
                    (&mut self.observed[process], (operation.epoch, operation.number));
                observed.operation_in_flight = Some(sent);
                observed.operation_times.on_sent(self.cluster.now, sent);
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
