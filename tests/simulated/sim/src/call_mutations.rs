//! Mutations that cost running calls their units. Each brings a bug back from outside the grantor, in
//! exactly the situation in which the missing rule applies.

use leasehold_grantor::message::{GrantorEffect, GrantorResponse};
use leasehold_grantor::receipt::{Receipt, ReceiptLines};
use leasehold_machines::clock::MS;
use leasehold_messages::PeerRequest;

use crate::event::ProcessIndex;
use crate::mutation::Mutation;
use crate::world::SimWorld;

impl SimWorld {
    /// `None`: the effect is dropped.
    pub(crate) fn mutated_effect(
        &mut self,
        process: ProcessIndex,
        mut effect: GrantorEffect,
    ) -> Option<GrantorEffect> {
        match (self.mutation, &effect) {
            (Some(Mutation::ReturningCallShrinks), _) => {
                self.shrink_late_return(process, &mut effect)
            }
            // Only the ledger's answer to a waiting renewal leads to a hand-over.
            (
                Some(Mutation::SlowMoveStartsOver),
                GrantorEffect::SendRequest(PeerRequest::HandOver { .. }),
            ) if self.observed[process].operated_at != self.now => return None,
            _ => {}
        }
        Some(effect)
    }

    /// Whether a node without a lease refuses a renewal, whatever autonomy it has.
    pub(crate) fn refuses_while_isolated(&self, process: ProcessIndex) -> bool {
        self.mutation == Some(Mutation::IsolatedHolderRefuses)
            && !self.processes[process].grantor.would_grant(self.clock_of(process))
    }

    /// If a checkout has expired while its missing lines were on their way, renews it with those alone.
    fn shrink_late_return(&mut self, process: ProcessIndex, effect: &mut GrantorEffect) {
        let GrantorEffect::Answer { ticket, answer } = effect else { return };
        let presented = &self.observed[process].requests[ticket].receipt;
        let bytes = match &*answer {
            GrantorResponse::Granted { receipt, .. } => receipt,
            GrantorResponse::Renewed { receipt, .. } => receipt.as_ref().unwrap_or(presented),
            GrantorResponse::Accepted
            | GrantorResponse::Denied(_)
            | GrantorResponse::HandOver(_) => {
                return;
            }
        };
        let Ok(receipt) = self.receipt_keys.open(bytes) else { return };
        let now = self.clock_of(process).steady;
        let state = &mut self.observed[process];
        let waited_ms = (self.cluster.now - state.requests[ticket].received_at) / MS;
        let earlier = state.last_receipts.insert(receipt.checkout, (now, receipt.clone()));
        let Some((renewed_at, earlier)) = earlier else { return };
        let timings = state.catalog.timings;
        let expired_at = renewed_at + timings.extend_for_drift(timings.checkout_ttl_ms);
        let arrived = receipt.lines.iter().filter(|line| !earlier.lines.contains(line));
        if (expired_at..=expired_at + waited_ms).contains(&now)
            && let Some(lines) = ReceiptLines::new(arrived.copied().collect::<Vec<_>>())
            && let Some(key) = self.receipt_keys.newest()
            && let GrantorResponse::Renewed { receipt: Some(bytes), .. } = answer
        {
            *bytes = Receipt { lines, ..receipt }.seal(key);
        }
    }
}
