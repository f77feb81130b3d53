//! The engines of the `size` scale simulation. Each engine licenses hundreds of calls through the
//! SDK's real [`ClientMachine`]. This file also stands in for a node's gRPC service: it passes the
//! items of a batched RPC to the node's grantor, collects their answers, and encodes the response.

use std::collections::BTreeMap;

pub(super) use leasehold_client::machine::OutgoingRpc;
use leasehold_client::machine::{
    CheckoutKey, CheckoutTerms, ClientMachine, ClientNotice, MachineTimeouts, NodeIndex, Router,
    RpcAnswers, RpcFailure, RpcId, RpcItems,
};
use leasehold_core::grantor::EngineSlot;
use leasehold_core::grantor::message::{
    CheckoutItem, Denial, DenialKind, EngineUsage, FeatureUnits, GrantorResponse, ResponseTicket,
};
use leasehold_core::id::{ClientId, RequestId};
use leasehold_core::time::Moment;
use leasehold_proto::v1;

use super::CrowdSize;
use super::nodes::CrowdReplyTo;
use super::world::{BACK_HOME_AT, CrowdEvent, CrowdWorld, MESSAGE_MS, NODES, feature, parse};

/// The number of calls of one engine. Their renewals fit into one request.
const CALLS_PER_ENGINE: usize = 500;
/// When the first call of each engine begins.
const FIRST_CALL_AT: u64 = 3_000;
/// All calls of an engine begin within this time.
const RAMP_UP_MS: u64 = 15_000;
/// How often an engine ends a call and begins another one.
const CHURN_INTERVAL_MS: u64 = 1_000;
/// The SDK's default deadlines.
const SDK_TIMEOUTS: MachineTimeouts = MachineTimeouts { call_ms: 2_000, checkout_ms: 5_000 };
/// How long a checkout may wait for units.
const WAIT_MS: u64 = 10_000;

/// The number of an RPC. It is unique among the RPCs of all engines.
pub(super) type RpcNumber = u64;

pub(super) struct CrowdEngine {
    client: ClientMachine,
    /// Calls that have not begun yet: when each begins, and its number. The next one is last in the
    /// list.
    pending_calls: Vec<(u64, usize)>,
    /// The numbers of the calls that have requested their units or have got them.
    calls: BTreeMap<CheckoutKey, usize>,
    /// Calls that have a valid license now.
    licensed: BTreeMap<CheckoutKey, usize>,
    next_churn_at: u64,
    next_wake: u64,
}

/// The result of a request that an engine has sent.
#[derive(Debug)]
pub(super) struct CompletedRpc {
    id: RpcId,
    result: Result<RpcAnswers, RpcFailure>,
}

/// Collects the answers to the items of one RPC. They are sent back together.
#[derive(Debug)]
pub(super) struct PartialResponse {
    engine: usize,
    id: RpcId,
    kind: CrowdRequestKind,
    answers: Vec<Option<GrantorResponse>>,
    remaining: usize,
}

#[derive(Clone, Copy, Debug)]
enum CrowdRequestKind {
    Checkout,
    Renew,
    Checkin,
}

/// The two features that a call needs. They are chosen so that all features are used by equally
/// many calls.
pub(super) fn features_of(size: CrowdSize, number: usize) -> [usize; 2] {
    [number % size.features, (number + 1) % size.features]
}

pub(super) fn create_engines(size: CrowdSize) -> Vec<CrowdEngine> {
    let numbers: Vec<usize> = (0..NODES * size.calls).collect();
    let engines = numbers.chunks(CALLS_PER_ENGINE).enumerate();
    engines.map(|(engine, numbers)| CrowdEngine::new(engine, numbers)).collect()
}

impl CrowdEngine {
    fn new(engine: usize, numbers: &[usize]) -> Self {
        // Each engine prefers one node, so the engines are spread evenly over the nodes.
        let is_near: Vec<bool> = (0..NODES).map(|node| node == engine % NODES).collect();
        let router = Router::new(&is_near, SDK_TIMEOUTS.call_ms, engine as u64);
        // Each engine has a range of request ids of its own.
        let first_request = (engine as u128 + 1) << 64;
        let step_ms = RAMP_UP_MS / numbers.len() as u64;
        let start_times = numbers
            .iter()
            .zip(0..)
            .map(|(call, position)| (FIRST_CALL_AT + position * step_ms, *call));
        let mut pending_calls: Vec<(u64, usize)> = start_times.collect();
        pending_calls.reverse();
        Self {
            client: ClientMachine::new(SDK_TIMEOUTS, router, first_request),
            pending_calls,
            calls: BTreeMap::new(),
            licensed: BTreeMap::new(),
            next_churn_at: FIRST_CALL_AT + RAMP_UP_MS,
            next_wake: 0,
        }
    }

    fn next_due_at(&self) -> u64 {
        let begin = self.pending_calls.last().map_or(u64::MAX, |(at, _)| *at);
        self.client.next_wake().unwrap_or(u64::MAX).min(begin).min(self.next_churn_at)
    }

    /// Begins the calls that are due. Once a second, one call ends, and another begins in its
    /// place.
    fn tick(&mut self, now_ms: u64, size: CrowdSize) {
        while let Some((_, number)) = self.pending_calls.pop_if(|(at, _)| *at <= now_ms) {
            let line = |index| v1::CheckoutLine { feature: feature(index).into(), units: 1 };
            let lines = features_of(size, number).map(line).to_vec();
            let terms = CheckoutTerms { lines, wait_ms: WAIT_MS, build_date: String::new() };
            if let Some(key) = self.client.checkout(now_ms, terms) {
                self.calls.insert(key, number);
            }
        }
        if self.next_churn_at <= now_ms {
            self.next_churn_at = now_ms + CHURN_INTERVAL_MS;
            if let Some((key, number)) = self.licensed.pop_first() {
                self.calls.remove(&key);
                self.client.depart(now_ms, key);
                self.pending_calls.push((now_ms, number));
            }
        }
        self.client.tick(now_ms);
    }
}

impl CrowdWorld {
    pub(super) fn on_engine_wake(&mut self, engine: usize) {
        let now_ms = self.now_ms;
        let size = self.size;
        if self.engines[engine].next_wake <= now_ms {
            self.engines[engine].tick(now_ms, size);
            self.perform_engine_effects(engine);
        }
    }

    /// Handles the SDK's notices, sends its RPCs, and sets the engine's timer.
    fn perform_engine_effects(&mut self, engine: usize) {
        for notice in self.engines[engine].client.take_notices() {
            self.on_notice(engine, &notice);
        }
        for rpc in self.engines[engine].client.take_calls() {
            // Every RPC gets a timeout, which follows the response if that arrives in time.
            let detail = format!("no answer in {} ms", rpc.deadline_ms);
            let timeout = Err(RpcFailure { was_not_done: false, detail });
            self.schedule(
                rpc.deadline_ms,
                CrowdEvent::ToEngine(engine, CompletedRpc { id: rpc.id, result: timeout }),
            );
            self.schedule(MESSAGE_MS, CrowdEvent::FromEngine(engine, rpc));
        }
        let now_ms = self.now_ms;
        let state = &mut self.engines[engine];
        let wake = state.next_due_at().max(now_ms + 1);
        if state.next_wake <= now_ms || wake < state.next_wake {
            state.next_wake = wake;
            self.schedule(wake - now_ms, CrowdEvent::EngineWake(engine));
        }
    }

    fn on_notice(&mut self, engine: usize, notice: &ClientNotice) {
        let now_ms = self.now_ms;
        let state = &mut self.engines[engine];
        match notice {
            ClientNotice::Granted { key, .. } => {
                if let Some(number) = state.calls.get(key) {
                    state.licensed.insert(*key, *number);
                }
            }
            ClientNotice::Extended { .. } => self.report.renewed += 1,
            ClientNotice::Lapsed { key, denied: None, .. } => {
                state.licensed.remove(key);
                self.record_violation(format!("engine {engine} lost a running call"));
            }
            ClientNotice::Lapsed { .. }
            | ClientNotice::Ended { .. }
            | ClientNotice::CheckedIn { .. }
            | ClientNotice::Uncounted { .. } => {}
            // After a node has died, the units of its ended calls are free only once they are
            // unfrozen. Until then, new calls may be denied.
            ClientNotice::Refused { key, .. } => {
                if let Some(number) = state.calls.remove(key) {
                    state.pending_calls.push((now_ms + CHURN_INTERVAL_MS, number));
                }
            }
        }
    }

    pub(super) fn on_rpc_completed(&mut self, engine: usize, completed: CompletedRpc) {
        let now_ms = self.now_ms;
        self.engines[engine].client.on_call_ended(now_ms, completed.id, completed.result);
        self.perform_engine_effects(engine);
    }

    /// A request of an engine arrives at a node.
    pub(super) fn on_engine_rpc(&mut self, engine: usize, rpc: OutgoingRpc) {
        let node: NodeIndex = rpc.node;
        if self.nodes[node].grantor.is_none() {
            // A machine that is on refuses the connection. If it is off, the RPC times out.
            if !self.nodes[node].is_powered_off {
                let failure =
                    RpcFailure { was_not_done: true, detail: "connection refused".to_owned() };
                let completed = CompletedRpc { id: rpc.id, result: Err(failure) };
                self.schedule(MESSAGE_MS, CrowdEvent::ToEngine(engine, completed));
            }
            return;
        }
        let (kind, item_count) = match &rpc.items {
            RpcItems::Checkout(items) => (CrowdRequestKind::Checkout, items.len()),
            RpcItems::Renew(items) => (CrowdRequestKind::Renew, items.len()),
            RpcItems::Checkin(items) => (CrowdRequestKind::Checkin, items.len()),
            RpcItems::Health => return self.answer_health(engine, &rpc),
            // These engines report no work.
            RpcItems::Report { .. } => return,
        };
        self.count_renewals(engine, &rpc);
        self.last_rpc_number += 1;
        let number = self.last_rpc_number;
        let answers = vec![None; item_count];
        let response = PartialResponse { engine, id: rpc.id, kind, answers, remaining: item_count };
        self.partial_responses.insert(number, response);
        self.deliver_to_grantor(node, number, rpc.items);
    }

    fn answer_health(&mut self, engine: usize, rpc: &OutgoingRpc) {
        let now = self.now();
        let grantor = &self.nodes[rpc.node].grantor;
        let is_serving = grantor.as_ref().is_some_and(|grantor| grantor.would_grant(now));
        let completed = CompletedRpc { id: rpc.id, result: Ok(RpcAnswers::Health { is_serving }) };
        self.schedule(MESSAGE_MS, CrowdEvent::ToEngine(engine, completed));
    }

    /// Counts where the calls of the first node's engines renew, a while after that node returned.
    fn count_renewals(&mut self, engine: usize, rpc: &OutgoingRpc) {
        if let RpcItems::Renew(items) = &rpc.items
            && engine.is_multiple_of(NODES)
            && BACK_HOME_AT <= self.now_ms
        {
            let report = &mut self.report;
            let count =
                if rpc.node == 0 { &mut report.home_renewals } else { &mut report.away_renewals };
            *count += items.len();
        }
    }

    /// Passes the items of an RPC to a node's grantor, each with a ticket of its own.
    fn deliver_to_grantor(&mut self, node: NodeIndex, number: RpcNumber, items: RpcItems) {
        let now = self.now();
        let process = self.current_process(node);
        let client = ClientId::ANYONE;
        let no_usage = EngineUsage::default();
        match items {
            RpcItems::Health | RpcItems::Report { .. } => {}
            RpcItems::Checkout(items) => {
                let tickets = self.new_item_tickets(node, number, items.len());
                self.with_grantor(process, |grantor| {
                    for (item, ticket) in items.iter().zip(tickets) {
                        grantor.handle_checkout(now, decode_item(item), ticket);
                    }
                });
            }
            RpcItems::Renew(items) => {
                let tickets = self.new_item_tickets(node, number, items.len());
                self.with_grantor(process, |grantor| {
                    for (item, ticket) in items.iter().zip(tickets) {
                        grantor.handle_renew(
                            now,
                            client,
                            &item.receipt,
                            item.age_ms,
                            &no_usage,
                            ticket,
                        );
                    }
                });
            }
            RpcItems::Checkin(items) => {
                let tickets = self.new_item_tickets(node, number, items.len());
                self.with_grantor(process, |grantor| {
                    for (item, ticket) in items.iter().zip(tickets) {
                        grantor.handle_checkin(now, client, &item.receipt, &no_usage, ticket);
                    }
                });
            }
        }
    }

    fn new_item_tickets(
        &mut self,
        node: NodeIndex,
        number: RpcNumber,
        item_count: usize,
    ) -> Vec<ResponseTicket> {
        (0..item_count)
            .map(|item| self.new_ticket(node, CrowdReplyTo::Engine(number, item)))
            .collect()
    }

    /// Stores a grantor's answer to one item. When all items have an answer, the response goes to
    /// the engine.
    pub(super) fn answer_engine(
        &mut self,
        number: RpcNumber,
        item: usize,
        answer: GrantorResponse,
    ) {
        let Some(response) = self.partial_responses.get_mut(&number) else { return };
        response.answers[item] = Some(answer);
        response.remaining -= 1;
        if response.remaining > 0 {
            return;
        }
        let Some(response) = self.partial_responses.remove(&number) else { return };
        let now = self.now().steady;
        let answers = response.answers.into_iter().flatten();
        let answers = match response.kind {
            CrowdRequestKind::Checkout => {
                RpcAnswers::Checkout(answers.map(|answer| encode_checkout(answer, now)).collect())
            }
            CrowdRequestKind::Renew => {
                RpcAnswers::Renew(answers.map(|answer| encode_renewal(answer, now)).collect())
            }
            CrowdRequestKind::Checkin => {
                RpcAnswers::Checkin(answers.map(|answer| encode_checkin(&answer)).collect())
            }
        };
        let completed = CompletedRpc { id: response.id, result: Ok(answers) };
        self.schedule(MESSAGE_MS, CrowdEvent::ToEngine(response.engine, completed));
    }

    /// Checks that no feature has more units in use than are entitled.
    pub(super) fn check_no_over_issue(&mut self) {
        let mut in_use = vec![0_u64; self.size.features];
        for number in self.engines.iter().flat_map(|engine| engine.licensed.values()) {
            features_of(self.size, *number).into_iter().for_each(|feature| in_use[feature] += 1);
        }
        let pools = self.replica.ledger.pools().values();
        let entitled: BTreeMap<_, _> =
            pools.map(|pool| (pool.spec.feature.clone(), pool.spec.entitled.get())).collect();
        for (number, units) in in_use.into_iter().enumerate() {
            let name = feature(number);
            if units > entitled.get(&name).copied().unwrap_or(0) {
                self.record_violation(format!(
                    "{units} units of {name} are in use, more than there are"
                ));
            }
        }
    }
}

fn decode_item(item: &v1::CheckoutItem) -> CheckoutItem {
    let line =
        |line: &v1::CheckoutLine| FeatureUnits { feature: parse(&line.feature), units: line.units };
    CheckoutItem {
        request: RequestId(item.request_id[..].try_into().unwrap_or_default()),
        client: ClientId(1),
        lines: item.lines.iter().map(line).collect(),
        wait_ms: item.wait_ms,
        engine_build: None,
        engine: EngineSlot::default(),
    }
}

fn encode_checkout(answer: GrantorResponse, now: Moment) -> v1::CheckoutAnswer {
    use v1::checkout_answer::Answer as Wire;
    let answer = if let GrantorResponse::Granted { receipt, lifetime } = answer {
        let valid_for_ms = lifetime.valid_for_ms(now);
        Wire::Granted(v1::Granted { receipt: receipt.into(), valid_for_ms, takes_reports: false })
    } else {
        Wire::Denied(encode_denial(&answer))
    };
    v1::CheckoutAnswer { answer: Some(answer) }
}

fn encode_renewal(answer: GrantorResponse, now: Moment) -> v1::RenewAnswer {
    use v1::renew_answer::Answer as Wire;
    let answer = if let GrantorResponse::Renewed { receipt, lifetime } = answer {
        let valid_for_ms = lifetime.valid_for_ms(now);
        let receipt = receipt.unwrap_or_default().into();
        Wire::Renewed(v1::Renewed { receipt, valid_for_ms })
    } else {
        Wire::Denied(encode_denial(&answer))
    };
    v1::RenewAnswer { answer: Some(answer) }
}

fn encode_checkin(answer: &GrantorResponse) -> v1::CheckinAnswer {
    use v1::checkin_answer::Answer as Wire;
    let is_accepted = *answer == GrantorResponse::Accepted;
    let answer = if is_accepted {
        Wire::Accepted(v1::Accepted {})
    } else {
        Wire::Denied(encode_denial(answer))
    };
    v1::CheckinAnswer { answer: Some(answer) }
}

fn encode_denial(answer: &GrantorResponse) -> v1::Denied {
    let not_ready = Denial::from(DenialKind::NotReady);
    let denial = if let GrantorResponse::Denied(denial) = answer { denial } else { &not_ready };
    let reason = match denial.reason {
        DenialKind::Exhausted => v1::Reason::Exhausted,
        DenialKind::Quota => v1::Reason::Quota,
        DenialKind::NoEntitlement => v1::Reason::NoEntitlement,
        DenialKind::NotEntitled => v1::Reason::NotEntitled,
        DenialKind::ContractEnded => v1::Reason::ContractEnded,
        DenialKind::MaintenanceEnded => v1::Reason::MaintenanceEnded,
        DenialKind::ContactLapsed => v1::Reason::ContactLapsed,
        DenialKind::CutOff => v1::Reason::CutOff,
        DenialKind::Draining => v1::Reason::Draining,
        DenialKind::Quarantined => v1::Reason::Quarantined,
        DenialKind::NotReady => v1::Reason::NotReady,
        DenialKind::ReceiptInvalid => v1::Reason::ReceiptInvalid,
        DenialKind::ReceiptExpired => v1::Reason::ReceiptExpired,
        DenialKind::RequestReused => v1::Reason::RequestReused,
        DenialKind::BadRequest => v1::Reason::BadRequest,
    };
    let retry_after_ms = denial.retry_after_ms;
    v1::Denied { reason: reason.into(), retry_after_ms, ..v1::Denied::default() }
}
