//! Stands in for a node's gRPC service: it passes the items of a batched RPC to the node's grantor,
//! collects their answers, and sends the response.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use leasehold_client::state_machine::{
    FailureReport, NodeIndex, OutgoingRpc, RpcAnswers, RpcFailure, RpcId, RpcItems,
};
use leasehold_grantor::message::GrantorResponse;
use leasehold_grantor::{Bearer, EngineKey, EngineSlot, Grantor};
use leasehold_ledger::id::ClientId;
use leasehold_ledger::time::Now;
use leasehold_machines::EngineRequest;
use leasehold_messages::ResponseTicket;
use leasehold_wire::v1::checkout_answer::Answer;

use super::wire::{self, CLIENT, EncodeAnswers};
use super::{MESSAGE_MS, Testbed, TestbedEvent};
use crate::event::EngineIndex;
use crate::service::mutations::mutate_items;

/// The result of a request that an engine has sent.
#[derive(Clone, Debug)]
pub(crate) struct CompletedRpc {
    pub(crate) id: RpcId,
    pub(crate) result: Result<RpcAnswers, RpcFailure>,
}

#[derive(Default)]
pub(super) struct OpenRpcs {
    /// The RPCs whose engines still wait for the result.
    pub(super) awaited: BTreeSet<(EngineIndex, RpcId)>,
    /// The RPC of each item that a grantor has not answered yet, and the item's position in it.
    tickets: BTreeMap<ResponseTicket, (EngineIndex, RpcId, usize)>,
    responses: BTreeMap<(EngineIndex, RpcId), PartialResponse>,
}

/// Collects the answers to the items of one RPC. They are sent back together.
#[derive(Debug)]
struct PartialResponse {
    node: NodeIndex,
    encode: EncodeAnswers,
    tickets: Vec<ResponseTicket>,
    answers: Vec<Option<GrantorResponse>>,
    remaining: usize,
}

/// All engines are in one IPv6 network, so the nodes' limits take them for one client.
pub(crate) fn engine_address(engine: EngineIndex) -> IpAddr {
    Ipv6Addr::from((0x2001_0db8 << 96) + engine as u128 + 1).into()
}

impl<Timer> Testbed<Timer> {
    pub(crate) fn send_rpc(&mut self, engine: EngineIndex, rpc: OutgoingRpc) {
        self.rpcs.awaited.insert((engine, rpc.id));
        let timeout = RpcFailure { was_not_done: false, detail: "no answer in time".to_owned() };
        self.complete_rpc(rpc.deadline_ms, engine, rpc.id, Err(timeout));
        if let RpcItems::Renew(items) = &rpc.items {
            *self.links.renewals.entry((engine, rpc.node)).or_default() += items.len();
        }
        let is_lost_renewal = self.links.engine_without_renewals == Some(engine)
            && matches!(&rpc.items, RpcItems::Renew(items) if items.iter().any(|item| !item.is_last));
        if !is_lost_renewal && !self.links.lost_requests.contains(&(engine, rpc.node)) {
            self.enqueue(MESSAGE_MS, TestbedEvent::FromEngine(engine, rpc));
        }
    }

    pub(crate) fn abort_rpc(&mut self, engine: EngineIndex, id: RpcId) {
        let aborted = RpcFailure { was_not_done: false, detail: "aborted".to_owned() };
        self.complete_rpc(MESSAGE_MS, engine, id, Err(aborted));
    }

    /// Returns whether the node has got the report.
    pub(crate) fn report_failures(
        &mut self,
        engine: EngineIndex,
        node: NodeIndex,
        report: &FailureReport,
    ) -> bool {
        let record = |grantor: &mut Grantor, now| {
            let slot = register(grantor, now, engine);
            for failure in &report.failures {
                grantor.record_failure(now, slot, wire::decode_failure(failure));
            }
        };
        !self.links.lost_requests.contains(&(engine, node))
            && self.at_machine(node, record).is_some()
    }

    pub(super) fn on_engine_rpc(&mut self, engine: EngineIndex, rpc: OutgoingRpc) {
        let OutgoingRpc { id, node, mut items, .. } = rpc;
        mutate_items(self.hooks.mutation, &mut items);
        let Some(grantor) = self.grantor_at(node) else {
            // A machine that is on refuses the connection. If it is off, the RPC times out.
            if !self.hosts[node].is_powered_off {
                let detail = "connection refused".to_owned();
                let refused = RpcFailure { was_not_done: true, detail };
                self.complete_rpc(MESSAGE_MS, engine, id, Err(refused));
            }
            return;
        };
        let Some(encode) = wire::encoder(&items) else {
            let answers = wire::answer_without_items(&items, grantor, self.now_at(node));
            return self.respond(node, engine, id, answers);
        };
        let requests = wire::decode_items(&items, wire::decode_item);
        let count = requests.len();
        let tickets: Vec<ResponseTicket> =
            (0..count).map(|item| self.new_ticket(engine, id, item)).collect();
        let answers = vec![None; count];
        let response =
            PartialResponse { node, encode, tickets: tickets.clone(), answers, remaining: count };
        self.rpcs.responses.insert((engine, id), response);
        self.at_machine(node, |grantor, now| {
            let bearer =
                Bearer { client: ClientId::ANYONE, engine: register(grantor, now, engine) };
            for (mut request, ticket) in requests.into_iter().zip(tickets) {
                if let EngineRequest::Checkout(item) | EngineRequest::Replace { item, .. } =
                    &mut request
                {
                    item.engine = bearer.engine;
                }
                request.deliver(grantor, now, bearer, ticket);
            }
        });
    }

    /// Takes the checkouts of an RPC out of the node's queue, because the engine has stopped waiting.
    pub(super) fn cancel_at_node(&mut self, engine: EngineIndex, id: RpcId) {
        let Some(response) = self.rpcs.responses.get(&(engine, id)) else { return };
        let PartialResponse { node, tickets, .. } = response;
        self.cluster.at_machine(*node, |grantor, now| {
            grantor.remove_disconnected_waiters(now, |ticket| tickets.contains(&ticket));
        });
    }

    /// Stores a grantor's answer to one item. When all items have an answer, the response goes to
    /// the engine.
    pub(super) fn answer_engine(&mut self, ticket: ResponseTicket, answer: GrantorResponse) {
        let Some((engine, id, item)) = self.rpcs.tickets.remove(&ticket) else { return };
        let Some(response) = self.rpcs.responses.get_mut(&(engine, id)) else { return };
        response.answers[item] = Some(answer);
        response.remaining -= 1;
        if response.remaining > 0 {
            return;
        }
        let Some(response) = self.rpcs.responses.remove(&(engine, id)) else { return };
        let now = self.now_at(response.node).steady;
        let answers = (response.encode)(response.answers.into_iter().flatten().collect(), now);
        self.respond(response.node, engine, id, answers);
    }

    fn new_ticket(&mut self, engine: EngineIndex, id: RpcId, item: usize) -> ResponseTicket {
        let ticket = self.next_ticket();
        self.rpcs.tickets.insert(ticket, (engine, id, item));
        ticket
    }

    fn respond(&mut self, node: NodeIndex, engine: EngineIndex, id: RpcId, answers: RpcAnswers) {
        if !self.links.lost_answers.contains(&(engine, node)) {
            self.complete_rpc(MESSAGE_MS, engine, id, Ok(answers));
        } else if let RpcAnswers::Checkout(items) = answers {
            let answers = items.into_iter().filter_map(|item| item.answer);
            let grants = answers.filter(|answer| matches!(answer, Answer::Granted(_)));
            let lost = (engine, self.now_ms());
            self.links.lost_grants.extend(grants.map(|_| lost));
        }
    }

    fn complete_rpc(
        &mut self,
        after_ms: u64,
        engine: EngineIndex,
        id: RpcId,
        result: Result<RpcAnswers, RpcFailure>,
    ) {
        self.enqueue(after_ms, TestbedEvent::ToEngine(engine, CompletedRpc { id, result }));
    }
}

fn register(grantor: &mut Grantor, now: Now, engine: EngineIndex) -> EngineSlot {
    let key = EngineKey { client: CLIENT, address: engine_address(engine), instance: None };
    grantor.register_engine(now.steady, key, None, "")
}
