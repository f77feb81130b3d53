//! Carries the SDK's requests over the unreliable network. A batch travels as one message. At the
//! node, each item becomes a request like those of the independent engine, and passes the same checks.
//! The answers travel back together.

use leasehold_client::state_machine::{OutgoingRpc, RpcAnswers, RpcFailure, RpcItems};
use leasehold_grantor::message::{CheckoutItem, GrantorResponse};
use leasehold_machines::EngineRequest;
use leasehold_machines::clock::{MS, TrueTime};
use leasehold_wire::v1::{self, checkout_answer};

use super::{FIRST_LINE, SdkRequest};
use crate::event::{MachineIndex, ProcessIndex, RpcId, SimEvent};
use crate::network::NetworkPeer;
use crate::testbed::wire::{self, EncodeAnswers};
use crate::trace::debug_line;
use crate::world::SimWorld;

const PROGRAM: NetworkPeer = NetworkPeer::Engine(FIRST_LINE);

#[derive(Clone, Debug)]
pub(crate) enum SdkEvent {
    Wake,
    /// `requests` are the `items` as the grantor takes them.
    AtMachine {
        machine: MachineIndex,
        rpc_id: RpcId,
        items: RpcItems,
        requests: Vec<EngineRequest>,
    },
    /// Only the first result of a request reaches the SDK.
    Completed {
        rpc_id: RpcId,
        result: Result<RpcAnswers, RpcFailure>,
    },
}

/// One copy of a request, which waits at a node for the answers to its items.
#[derive(Debug)]
pub(super) struct ReceivedBatch {
    rpc_id: RpcId,
    encode: EncodeAnswers,
    answers: Vec<(RpcId, Option<GrantorResponse>)>,
}

impl SimWorld {
    pub(crate) fn on_sdk_event(&mut self, event: SdkEvent) {
        match event {
            SdkEvent::Wake => self.tick_sdk(),
            SdkEvent::AtMachine { machine, rpc_id, items, requests } => {
                self.receive_batch(machine, rpc_id, &items, requests)
            }
            SdkEvent::Completed { rpc_id, result } => self.complete_sdk_request(rpc_id, &result),
        }
    }

    /// Stores the answer to an item, and responds if its batch is complete.
    pub(crate) fn answer_sdk(
        &mut self,
        process: ProcessIndex,
        item: RpcId,
        answer: GrantorResponse,
    ) {
        self.trace(|| format!("process {process} answers item {item}: {}", debug_line(&answer)));
        if matches!(answer, GrantorResponse::Granted { .. }) && self.is_healed {
            // All lines have hung up, and the SDK may have aborted the request.
            self.final_check.grant_abandoned_at = self.now;
        }
        let batches = &mut self.program().batches;
        let mut slots = batches.iter_mut().flat_map(|batch| &mut batch.answers);
        let Some((_, slot)) = slots.find(|(id, _)| *id == item) else { return };
        *slot = Some(answer);
        let is_complete =
            |batch: &ReceivedBatch| batch.answers.iter().all(|(_, answer)| answer.is_some());
        let Some(position) = batches.iter().position(is_complete) else { return };
        let batch = batches.remove(position);
        let answers: Vec<_> = batch.answers.into_iter().filter_map(|(_, answer)| answer).collect();
        self.record_sdk_evictions(batch.rpc_id, &answers);
        let answers = (batch.encode)(answers, self.clock_of(process).steady);
        self.respond_to_sdk(self.processes[process].machine, batch.rpc_id, answers);
    }

    pub(super) fn send_sdk_requests(&mut self) {
        for rpc in self.program().machine.take_calls() {
            self.send_sdk_request(rpc);
        }
        let program = self.program();
        let aborted: Vec<RpcId> = program.machine.take_calls_to_abort().collect();
        let aborted = program.in_flight.iter().filter(|(_, sent)| aborted.contains(&sent.rpc.id));
        let aborted: Vec<RpcId> = aborted.map(|(rpc_id, _)| *rpc_id).collect();
        for rpc_id in aborted {
            let failure = RpcFailure { was_not_done: false, detail: "aborted".to_owned() };
            self.fail_sdk_request(MS, rpc_id, failure);
        }
    }

    fn send_sdk_request(&mut self, rpc: OutgoingRpc) {
        let rpc_id = self.next_rpc_id();
        let machine = self.machine_for(FIRST_LINE, rpc.node);
        let requests = wire::decode_items(&rpc.items, |sent| self.decode_checkout(sent));
        self.count_sdk_requests(&rpc.items);
        self.event_counts.add("SDK batch sent", (requests.len() > 1).into());
        self.trace(|| {
            format!("SDK asks machine {machine}, call {rpc_id}: {}", debug_line(&requests))
        });
        let event = SimEvent::Sdk(SdkEvent::AtMachine {
            machine,
            rpc_id,
            items: rpc.items.clone(),
            requests,
        });
        let timeout = RpcFailure { was_not_done: false, detail: "no answer in time".to_owned() };
        self.fail_sdk_request(rpc.deadline_ms * MS, rpc_id, timeout);
        self.record_sdk_renewals(rpc_id, &rpc);
        let sent = self.engine_moment(FIRST_LINE);
        self.program().in_flight.insert(rpc_id, SdkRequest { rpc, sent, machine });
        // Only a request that never left is certainly not done: the network may duplicate any other.
        if self.machines[machine].process.is_none() && self.rng.chance_per_mille(700) {
            let refused =
                RpcFailure { was_not_done: true, detail: "connection refused".to_owned() };
            return self.fail_sdk_request(MS, rpc_id, refused);
        }
        let delay = self.plan.network.engine_delay;
        let outcome = self.send(PROGRAM, NetworkPeer::Machine(machine), delay, &event);
        self.record_sdk_delivery(rpc_id, outcome);
    }

    fn decode_checkout(&self, sent: &v1::CheckoutItem) -> CheckoutItem {
        let mut calls = self.sdk.iter().flat_map(|program| program.calls.values());
        let call = calls.find(|call| call.label == sent.engine_build_date);
        let CheckoutItem { request, wait_ms, .. } = wire::decode_item(sent);
        let item = &call.expect("the SDK asks only for calls that need a license").item;
        CheckoutItem { request, wait_ms, ..item.clone() }
    }

    fn count_sdk_requests(&mut self, items: &RpcItems) {
        if let RpcItems::Renew(items) = items {
            let last = items.iter().filter(|item| item.is_last).count();
            self.event_counts.add("SDK last renewal sent", last as u64);
        }
        let RpcItems::Checkout(items) = items else { return };
        for sent in items {
            let is_hedge = self.program().in_flight.values().any(|SdkRequest { rpc, .. }| {
                let RpcItems::Checkout(others) = &rpc.items else { return false };
                others.iter().any(|other| other.request_id == sent.request_id)
            });
            self.event_counts.add("SDK checkout hedged", is_hedge.into());
            self.event_counts
                .add("SDK replacement requested", (!sent.replaced_receipt.is_empty()).into());
        }
    }

    fn receive_batch(
        &mut self,
        machine: MachineIndex,
        rpc_id: RpcId,
        items: &RpcItems,
        requests: Vec<EngineRequest>,
    ) {
        let Some(process) = self.machines[machine].process else { return };
        let Some(encode) = wire::encoder(items) else {
            let answers = wire::answer_without_items(
                items,
                &self.processes[process].grantor,
                self.clock_of(process),
            );
            return self.respond_to_sdk(machine, rpc_id, answers);
        };
        let mut answers = Vec::new();
        for request in requests {
            let item = self.next_rpc_id();
            self.trace(|| format!("call {rpc_id} arrives with item {item}"));
            answers.push((item, None));
            let arrival = SimEvent::AtMachine { machine, from: FIRST_LINE, rpc_id: item, request };
            self.queue.push(self.now, arrival);
        }
        self.program().batches.push(ReceivedBatch { rpc_id, encode, answers });
    }

    fn respond_to_sdk(&mut self, machine: MachineIndex, rpc_id: RpcId, answers: RpcAnswers) {
        let event = SimEvent::Sdk(SdkEvent::Completed { rpc_id, result: Ok(answers) });
        let delay = self.plan.network.engine_delay;
        let outcome = self.send(NetworkPeer::Machine(machine), PROGRAM, delay, &event);
        self.record_sdk_delivery(rpc_id, outcome);
    }

    fn fail_sdk_request(&mut self, after: TrueTime, rpc_id: RpcId, failure: RpcFailure) {
        let event = SdkEvent::Completed { rpc_id, result: Err(failure) };
        self.queue.push(self.now + after, SimEvent::Sdk(event));
    }

    fn complete_sdk_request(&mut self, rpc_id: RpcId, result: &Result<RpcAnswers, RpcFailure>) {
        let Some(request) = self.program().in_flight.remove(&rpc_id) else { return };
        self.note_sdk_renewals(rpc_id, result);
        if let Ok(RpcAnswers::Checkout(answers)) = result {
            for item in answers {
                if let Some(checkout_answer::Answer::Granted(granted)) = &item.answer {
                    self.record_grant_arrived(&granted.receipt);
                }
            }
        }
        let now_ms = self.sdk_now_ms();
        self.program().machine.on_call_ended(now_ms, request.rpc.id, result.clone());
        self.perform_sdk_effects(result.as_ref().ok().map(|answers| (&request, answers)));
    }
}
