//! Records each item of the SDK's batched renewals as a request of its line. So the checker
//! treats the SDK's lost calls like those of the independent engine.

use leasehold_client::state_machine::{OutgoingRpc, RpcAnswers, RpcFailure, RpcItems};
use leasehold_grantor::message::GrantorResponse;
use leasehold_ledger::policy::PolicyRule;
use leasehold_wire::v1::renew_answer::Answer;

use crate::checkers::LapseCause;
use crate::engine::{EngineStage, RpcKind};
use crate::event::{EngineIndex, RpcId};
use crate::network::DeliveryOutcome;
use crate::world::SimWorld;

/// The renewal for which a call waits.
#[derive(Clone, Copy, Debug)]
pub(super) struct BatchedRenewal {
    rpc_id: RpcId,
    position: usize,
}

impl SimWorld {
    pub(super) fn record_sdk_renewals(&mut self, rpc_id: RpcId, rpc: &OutgoingRpc) {
        let RpcItems::Renew(items) = &rpc.items else { return };
        for line in 0..self.plan.sdk_lines {
            let EngineStage::Licensed(held) = &mut self.engines[line].stage else { continue };
            let Some(position) = items.iter().position(|item| item.receipt[..] == held.receipt)
            else {
                continue;
            };
            held.rpc_id = Some(rpc_id);
            let kind = RpcKind::Renew { receipt: held.receipt.clone() };
            self.record_request(line, rpc_id, rpc.node, kind);
            self.sdk_call(line).renewal = Some(BatchedRenewal { rpc_id, position });
        }
    }

    pub(super) fn record_sdk_delivery(&mut self, rpc_id: RpcId, outcome: DeliveryOutcome) {
        for line in 0..self.plan.sdk_lines {
            self.record_delivery(line, rpc_id, outcome);
        }
    }

    pub(super) fn record_sdk_evictions(&mut self, rpc_id: RpcId, answers: &[GrantorResponse]) {
        for line in 0..self.plan.sdk_lines {
            if let Some(position) = self.position_in_batch(line, rpc_id)
                && let GrantorResponse::Denied(denial) = &answers[position]
                && matches!(denial.rule, Some(PolicyRule::Evicted | PolicyRule::TooOld))
            {
                self.sdk_call(line).is_evicted = true;
            }
        }
    }

    /// Notes each item that was not renewed.
    pub(super) fn note_sdk_renewals(
        &mut self,
        rpc_id: RpcId,
        result: &Result<RpcAnswers, RpcFailure>,
    ) {
        for line in 0..self.plan.sdk_lines {
            if let Some(position) = self.position_in_batch(line, rpc_id)
                && let Some(failure) = failure_of_item(result, position)
                && !self.sdk_call(line).is_evicted
                && self.has_valid_license(line)
                && let Some(rpc) = self.engines[line].rpcs_in_flight.remove(&rpc_id)
            {
                self.note_current_renewal_failure(line, &rpc, failure);
            }
        }
    }

    pub(super) fn check_sdk_lapse(&mut self, line: EngineIndex) {
        self.sdk_call(line).renewal = None;
        if !std::mem::take(&mut self.sdk_call(line).is_evicted) {
            self.check_lost_call(line, LapseCause::Expired);
        }
    }

    fn has_valid_license(&self, line: EngineIndex) -> bool {
        let now = self.engine_moment(line);
        matches!(&self.engines[line].stage, EngineStage::Licensed(held) if now < held.valid_until)
    }

    fn position_in_batch(&mut self, line: EngineIndex, rpc_id: RpcId) -> Option<usize> {
        let renewal = self.program().calls.get(&line)?.renewal?;
        (renewal.rpc_id == rpc_id).then_some(renewal.position)
    }
}

fn failure_of_item(result: &Result<RpcAnswers, RpcFailure>, position: usize) -> Option<&str> {
    match result {
        Err(failure) => Some(&failure.detail),
        Ok(RpcAnswers::Renew(answers)) => match answers[position].answer.as_ref()? {
            Answer::Denied(denied) => Some(denied.reason().as_str_name()),
            Answer::Renewed(_) => None,
        },
        Ok(other) => unreachable!("a renewal was answered with {other:?}"),
    }
}
