//! A client without the SDK, as the manual describes it: it asks node after node, with one request id
//! for each caller. It reports no failures, and gets no new license for a call that has lost one.

use std::collections::BTreeMap;

use leasehold_client::state_machine::{
    CheckoutKey, CheckoutTerms, NodeIndex, OutgoingRpc, RpcAnswers, RpcId, RpcItems,
};
use leasehold_ledger::time::{ENGINE_DRIFT_PPM, shorten_for_drift};
use leasehold_wire::v1::{self, checkin_answer, checkout_answer, renew_answer};

use crate::event::EngineIndex;
use crate::testbed::client::{CallNews, LicenseClient};
use crate::testbed::{CompletedRpc, NODES, SDK_TIMEOUTS, Testbed};

/// The pause after each node has been asked.
const ROUND_PAUSE_MS: u64 = 500;

#[derive(Default)]
pub(crate) struct PlainClient {
    engine: EngineIndex,
    first_request_id: u128,
    calls: BTreeMap<CheckoutKey, PlainCall>,
    /// The call of each RPC, and when the RPC was sent.
    in_flight: BTreeMap<RpcId, (CheckoutKey, u64)>,
    /// Numbers both calls and RPCs.
    last_number: u64,
    news: Vec<(CheckoutKey, CallNews)>,
}

struct PlainCall {
    item: v1::CheckoutItem,
    /// The caller begins no round of attempts after this time.
    patient_until_ms: u64,
    license: Option<PlainLicense>,
    has_ended: bool,
    node: NodeIndex,
    failed_attempts: usize,
    /// `None`: a request is in flight.
    next_try_ms: Option<u64>,
}

struct PlainLicense {
    receipt: Vec<u8>,
    sent_ms: u64,
    valid_until_ms: u64,
}

/// An answer to any of the three requests.
enum PlainAnswer {
    /// An empty receipt means that the old one stays.
    Valid {
        receipt: Vec<u8>,
        valid_for_ms: u64,
    },
    Accepted,
    FinalDenial,
    TryNextNode,
}

impl PlainClient {
    pub(crate) fn new(engine: EngineIndex, first_request_id: u128) -> Self {
        Self { engine, first_request_id, ..Self::default() }
    }

    fn finish(&mut self, key: CheckoutKey) {
        let Some(call) = self.calls.remove(&key) else { return };
        let news = match call.license {
            None => CallNews::WentWithout,
            Some(_) if call.has_ended => CallNews::CheckedIn,
            Some(_) => CallNews::LostLicense,
        };
        self.news.push((key, news));
    }
}

impl<Timer> LicenseClient<Timer> for PlainClient {
    fn begin_call(&mut self, now_ms: u64, terms: CheckoutTerms) -> CheckoutKey {
        self.last_number += 1;
        let request_id = self.first_request_id.wrapping_add(self.last_number.into());
        let request_id = request_id.to_be_bytes().to_vec().into();
        let call = PlainCall {
            item: v1::CheckoutItem {
                request_id,
                lines: terms.lines.to_vec(),
                ..Default::default()
            },
            patient_until_ms: now_ms + terms.wait_ms,
            license: None,
            has_ended: false,
            node: self.engine % NODES,
            failed_attempts: 0,
            next_try_ms: Some(now_ms),
        };
        self.calls.insert(self.last_number, call);
        self.last_number
    }

    fn end_call(&mut self, now_ms: u64, key: CheckoutKey) {
        if let Some(call) = self.calls.get_mut(&key) {
            call.has_ended = true;
            call.next_try_ms = call.next_try_ms.and(Some(now_ms));
        }
    }

    fn on_rpc_completed(&mut self, now_ms: u64, rpc: CompletedRpc) {
        let Some((key, sent_ms)) = self.in_flight.remove(&rpc.id) else { return };
        let Some(call) = self.calls.get_mut(&key) else { return };
        match rpc.result.ok().and_then(read_answer).unwrap_or(PlainAnswer::TryNextNode) {
            PlainAnswer::Valid { mut receipt, valid_for_ms } => {
                match call.license.take() {
                    None => self.news.push((key, CallNews::Licensed)),
                    Some(old) if receipt.is_empty() => receipt = old.receipt,
                    Some(_) => {}
                }
                let valid_until_ms = sent_ms + shorten_for_drift(valid_for_ms, ENGINE_DRIFT_PPM);
                call.license = Some(PlainLicense { receipt, sent_ms, valid_until_ms });
                call.failed_attempts = 0;
                call.next_try_ms =
                    Some(if call.has_ended { now_ms } else { sent_ms + valid_for_ms / 3 });
            }
            PlainAnswer::Accepted | PlainAnswer::FinalDenial => self.finish(key),
            PlainAnswer::TryNextNode => {
                call.node = (call.node + 1) % NODES;
                call.failed_attempts += 1;
                let is_round_over = call.failed_attempts.is_multiple_of(NODES);
                call.next_try_ms =
                    Some(if is_round_over { now_ms + ROUND_PAUSE_MS } else { now_ms });
                if is_round_over && call.license.is_none() && call.patient_until_ms <= now_ms {
                    self.finish(key);
                }
            }
        }
    }

    fn poll(&mut self, cluster: &mut Testbed<Timer>) -> Vec<(CheckoutKey, CallNews)> {
        let now_ms = cluster.now_ms();
        let is_due = |at_ms: Option<u64>| at_ms.is_some_and(|at_ms| at_ms <= now_ms);
        let mut expired = Vec::new();
        for (key, call) in &mut self.calls {
            if is_due(call.expires_at_ms()) {
                expired.push(*key);
            } else if is_due(call.next_try_ms) {
                call.next_try_ms = None;
                self.last_number += 1;
                self.in_flight.insert(self.last_number, (*key, now_ms));
                cluster.send_rpc(self.engine, call.next_rpc(self.last_number, now_ms));
            }
        }
        expired.into_iter().for_each(|key| self.finish(key));
        std::mem::take(&mut self.news)
    }

    fn next_wake(&self) -> Option<u64> {
        self.calls
            .values()
            .flat_map(|call| [call.next_try_ms, call.expires_at_ms()])
            .flatten()
            .min()
    }
}

impl PlainCall {
    fn expires_at_ms(&self) -> Option<u64> {
        self.license.as_ref().map(|license| license.valid_until_ms)
    }

    fn next_rpc(&self, id: RpcId, now_ms: u64) -> OutgoingRpc {
        let items = match &self.license {
            None => RpcItems::Checkout(vec![self.item.clone()]),
            Some(license) if self.has_ended => {
                let receipt = license.receipt.clone().into();
                RpcItems::Checkin(vec![v1::CheckinItem { receipt, ..Default::default() }])
            }
            Some(license) => {
                let receipt = license.receipt.clone().into();
                let age_ms = now_ms - license.sent_ms;
                RpcItems::Renew(vec![v1::RenewItem { receipt, age_ms, ..Default::default() }])
            }
        };
        OutgoingRpc { id, node: self.node, deadline_ms: SDK_TIMEOUTS.call_ms, items }
    }
}

fn read_answer(answers: RpcAnswers) -> Option<PlainAnswer> {
    let valid = |receipt: &[u8], valid_for_ms| PlainAnswer::Valid {
        receipt: receipt.to_vec(),
        valid_for_ms,
    };
    let denial = |denied: v1::Denied| match denied.retry_after_ms {
        0 => PlainAnswer::FinalDenial,
        _ => PlainAnswer::TryNextNode,
    };
    Some(match answers {
        RpcAnswers::Checkout(mut answers) => match answers.pop()?.answer? {
            checkout_answer::Answer::Granted(grant) => valid(&grant.receipt, grant.valid_for_ms),
            checkout_answer::Answer::Denied(denied) => denial(denied),
        },
        RpcAnswers::Renew(mut answers) => match answers.pop()?.answer? {
            renew_answer::Answer::Renewed(renewal) => valid(&renewal.receipt, renewal.valid_for_ms),
            renew_answer::Answer::Denied(denied) => denial(denied),
        },
        RpcAnswers::Checkin(mut answers) => match answers.pop()?.answer? {
            checkin_answer::Answer::Accepted(_) => PlainAnswer::Accepted,
            checkin_answer::Answer::Denied(denied) => denial(denied),
        },
        RpcAnswers::Health { .. } | RpcAnswers::Report(_) => return None,
    })
}
