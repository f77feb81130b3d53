//! The SDK's real [`ClientMachine`] in the cluster simulation. In every third seed, the first engines
//! are the phone *lines* of one program that uses it, so that its batches, hedged requests and last
//! renewals meet all faults.
//!
//! A line decides when its calls begin and end, and the machine does the rest. The line's
//! [`EngineStage`] mirrors the machine's notices, so all safety checks count its license.
//! `transport` carries the requests, and `renewals` shows the lines' renewals to the checker.

mod renewals;
mod transport;

use std::collections::BTreeMap;

use leasehold_client::state_machine::{
    CheckoutKey, CheckoutTerms, ClientMachine, ClientNotice, OutgoingRpc, Router, RpcAnswers,
    RpcItems,
};
use leasehold_grantor::message::CheckoutItem;
use leasehold_ledger::time::Moment;
use leasehold_machines::clock::{MS, TrueTime};
use leasehold_wire::v1::{self, checkout_answer, renew_answer};
use renewals::BatchedRenewal;
use transport::ReceivedBatch;

use crate::engine::{CheckoutAttempt, EngineStage, LicensedCall};
use crate::event::{EngineIndex, MachineIndex, RpcId, SimEvent};
use crate::testbed::SDK_TIMEOUTS;
use crate::world::SimWorld;

pub(crate) use transport::SdkEvent;

/// All lines use the clock, the list of nodes and the network link of this one.
const FIRST_LINE: EngineIndex = 0;

#[derive(Debug)]
pub(crate) struct SdkProgram {
    machine: ClientMachine,
    /// The call of each line that is not idle.
    calls: BTreeMap<EngineIndex, SdkCall>,
    in_flight: BTreeMap<RpcId, SdkRequest>,
    batches: Vec<ReceivedBatch>,
    wake_at: TrueTime,
}

#[derive(Debug)]
struct SdkRequest {
    rpc: OutgoingRpc,
    sent: Moment,
    machine: MachineIndex,
}

#[derive(Debug)]
struct SdkCall {
    key: CheckoutKey,
    item: CheckoutItem,
    /// The machine tells no receipts. So each call has a unique text as its build date, by which the
    /// simulator recognizes its requests.
    label: String,
    renewal: Option<BatchedRenewal>,
    /// A node has denied a renewal because of an eviction, so the lapse is no loss.
    is_evicted: bool,
}

impl SimWorld {
    pub(crate) fn is_sdk_line(&self, engine: EngineIndex) -> bool {
        engine < self.plan.sdk_lines
    }

    /// The engine whose network link `engine` uses.
    pub(crate) fn link_owner(&self, engine: EngineIndex) -> EngineIndex {
        if self.is_sdk_line(engine) { FIRST_LINE } else { engine }
    }

    /// Starts the program, if the run has one. After a crash, it has forgotten all calls.
    pub(crate) fn start_sdk(&mut self) {
        if !self.is_sdk_line(FIRST_LINE) {
            return;
        }
        let site = self.entitlements.site(0);
        let slots = 0..self.engines[FIRST_LINE].nodes.len();
        let is_near: Vec<bool> = slots
            .map(|slot| self.machines[self.machine_for(FIRST_LINE, slot)].site == site)
            .collect();
        let router = Router::new(&is_near, SDK_TIMEOUTS.call_ms, self.rng.below(u64::MAX));
        let first_request_id = u128::from_be_bytes(self.rng.bytes16());
        self.sdk = Some(SdkProgram {
            machine: ClientMachine::new(SDK_TIMEOUTS, router, first_request_id),
            calls: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            batches: Vec::new(),
            wake_at: 0,
        });
        for line in 0..self.plan.sdk_lines {
            self.engines[line].clock = self.engines[FIRST_LINE].clock.clone();
            self.engines[line].nodes = self.engines[FIRST_LINE].nodes.clone();
            self.become_idle(line);
            self.set_engine_wake(line);
        }
    }

    /// The caller hangs up at `deadline`, which may be before the machine gives up.
    pub(crate) fn start_sdk_call(
        &mut self,
        line: EngineIndex,
        item: CheckoutItem,
        deadline: Moment,
    ) {
        let label = self.next_rpc_id().to_string();
        let lines = item.lines.iter().map(|wanted| v1::CheckoutLine {
            feature: wanted.feature.to_string(),
            units: wanted.units,
        });
        let terms = CheckoutTerms {
            lines: lines.collect(),
            wait_ms: item.wait_ms,
            build_date: label.clone(),
            ..CheckoutTerms::default()
        };
        let now_ms = self.sdk_now_ms();
        let key = self.program().machine.checkout(now_ms, terms).expect("only a few callers wait");
        let call = SdkCall { key, item, label, renewal: None, is_evicted: false };
        self.program().calls.insert(line, call);
        self.await_license(line, deadline);
        self.perform_sdk_effects(None);
    }

    pub(crate) fn on_sdk_line_wake(&mut self, line: EngineIndex) {
        self.tick_sdk();
        let state = &self.engines[line];
        match &state.stage {
            EngineStage::Idle { until } if *until <= self.now && !state.is_done => {
                self.start_random_checkout(line)
            }
            EngineStage::Requesting(attempt) if attempt.deadline <= self.engine_moment(line) => {
                self.end_sdk_call(line)
            }
            EngineStage::Licensed(licensed) if licensed.ends_at <= self.now => {
                self.end_sdk_call(line)
            }
            EngineStage::Idle { .. } | EngineStage::Requesting(_) | EngineStage::Licensed(_) => {}
        }
        self.set_engine_wake(line);
    }

    pub(crate) fn end_sdk_call(&mut self, line: EngineIndex) {
        let Some(call) = self.program().calls.remove(&line) else { return };
        self.trace(|| format!("engine {line} ends its call"));
        self.become_idle(line);
        let now_ms = self.sdk_now_ms();
        // The first applies to a call that never had a license, and the second to any other.
        self.program().machine.cancel(call.key);
        self.program().machine.depart(now_ms, call.key);
        self.perform_sdk_effects(None);
    }

    fn program(&mut self) -> &mut SdkProgram {
        self.sdk.as_mut().expect("a run with lines has a program")
    }

    fn sdk_call(&mut self, line: EngineIndex) -> &mut SdkCall {
        self.program().calls.get_mut(&line).expect("a line that is not idle has a call")
    }

    fn sdk_now_ms(&self) -> u64 {
        self.engine_moment(FIRST_LINE).0
    }

    fn tick_sdk(&mut self) {
        let now_ms = self.sdk_now_ms();
        self.program().machine.tick(now_ms);
        self.perform_sdk_effects(None);
    }

    /// `answered` is the request whose answers the machine has just handled.
    fn perform_sdk_effects(&mut self, answered: Option<(&SdkRequest, &RpcAnswers)>) {
        for notice in self.program().machine.take_notices() {
            self.trace(|| format!("SDK: {notice:?}"));
            self.on_sdk_notice(&notice, answered);
        }
        if answered.is_some() {
            self.check_units();
        }
        self.send_sdk_requests();
        let Some(wake_ms) = self.program().machine.next_wake() else { return };
        let at = self.engines[FIRST_LINE].clock.true_time_of(Moment(wake_ms), self.now + MS);
        let pending = self.program().wake_at;
        if pending <= self.now || at < pending {
            self.program().wake_at = at;
            self.queue.push(at, SimEvent::Sdk(SdkEvent::Wake));
        }
    }

    fn on_sdk_notice(
        &mut self,
        notice: &ClientNotice,
        answered: Option<(&SdkRequest, &RpcAnswers)>,
    ) {
        match *notice {
            ClientNotice::Granted { key, valid_until_ms, .. }
            | ClientNotice::Extended { key, valid_until_ms } => {
                let Some(line) = self.line_of(key) else { return };
                let (request, answers) = answered.expect("only an answer brings a license");
                self.mirror_license(line, request, answers, Moment(valid_until_ms));
            }
            ClientNotice::Lapsed { key, denied: None, .. } => {
                let Some(line) = self.line_of(key) else { return };
                self.event_counts.count("SDK call lapsed");
                self.check_sdk_lapse(line);
                self.await_license(line, self.engine_moment(line) + 2 * self.plan.timings.lease_ms);
            }
            ClientNotice::Refused { key, .. } => {
                let Some(line) = self.line_of(key) else { return };
                self.program().calls.remove(&line);
                self.become_idle(line);
                self.set_engine_wake(line);
            }
            ClientNotice::Lapsed { .. }
            | ClientNotice::Ended { .. }
            | ClientNotice::CheckedIn { .. }
            | ClientNotice::Uncounted { .. } => {}
        }
    }

    fn line_of(&mut self, key: CheckoutKey) -> Option<EngineIndex> {
        self.program().calls.iter().find(|(_, call)| call.key == key).map(|(line, _)| *line)
    }

    fn await_license(&mut self, line: EngineIndex, deadline: Moment) {
        let item = self.program().calls[&line].item.clone();
        let attempt = CheckoutAttempt { item, node: 0, try_at: deadline, deadline, rpc_id: None };
        self.engines[line].stage = EngineStage::Requesting(attempt);
        self.note_demand();
        self.set_engine_wake(line);
    }

    fn mirror_license(
        &mut self,
        line: EngineIndex,
        SdkRequest { rpc, sent, machine }: &SdkRequest,
        answers: &RpcAnswers,
        valid_until: Moment,
    ) {
        let (receipt, ends_at) = if let EngineStage::Licensed(held) = &self.engines[line].stage {
            self.event_counts.count("SDK call renewed");
            (renewed_receipt(&rpc.items, answers, &held.receipt), held.ends_at)
        } else {
            self.event_counts.count("SDK call begun");
            let ends_at = self.now + self.rng.below(8 * self.plan.timings.lease_ms * MS);
            (granted_receipt(&rpc.items, answers, &self.program().calls[&line].label), ends_at)
        };
        let Some(receipt) = receipt else {
            return self
                .record_violation(format!("the SDK licenses engine {line} without a grant"));
        };
        self.engines[line].stage = EngineStage::Licensed(LicensedCall {
            requested: self.sdk_call(line).item.lines.clone(),
            content: self.read_receipt(&receipt),
            receipt,
            earlier_receipts: Vec::new(),
            is_unbroken: false,
            node: rpc.node,
            machine: *machine,
            renewed_at: self.now,
            planned_return: None,
            sent: *sent,
            valid_until,
            valid_until_true: self.engines[line].clock.true_time_of(valid_until, self.now),
            renew_at: valid_until,
            ends_at,
            is_late: false,
            rpc_id: None,
            failed_renewals: Vec::new(),
        });
        self.engines[line].rpcs_in_flight.clear();
        self.record_renewed_call(line);
        self.set_engine_wake(line);
    }
}

fn granted_receipt(items: &RpcItems, answers: &RpcAnswers, label: &str) -> Option<Vec<u8>> {
    let (RpcItems::Checkout(items), RpcAnswers::Checkout(answers)) = (items, answers) else {
        return None;
    };
    let position = items.iter().position(|item| item.engine_build_date == label)?;
    let checkout_answer::Answer::Granted(granted) = answers[position].answer.as_ref()? else {
        return None;
    };
    Some(granted.receipt.to_vec())
}

fn renewed_receipt(items: &RpcItems, answers: &RpcAnswers, held: &[u8]) -> Option<Vec<u8>> {
    let (RpcItems::Renew(items), RpcAnswers::Renew(answers)) = (items, answers) else {
        return None;
    };
    let position = items.iter().position(|item| item.receipt[..] == *held)?;
    let renew_answer::Answer::Renewed(renewed) = answers[position].answer.as_ref()? else {
        return None;
    };
    Some(if renewed.receipt.is_empty() { held.to_vec() } else { renewed.receipt.to_vec() })
}
