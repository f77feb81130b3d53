//! Checks that each receipt of a call has all units that its engine has asked for. An engine can't
//! read its receipt, and uses those units whatever it says. The other checks count the units in
//! receipts, so they would miss a double grant of the rest.

use std::collections::BTreeMap;

use leasehold_grantor::message::{GrantorEffect, GrantorResponse};
use leasehold_grantor::receipt::Receipt;
use leasehold_ledger::id::{CheckoutId, FeatureId};
use leasehold_messages::FeatureUnits;

use crate::event::ProcessIndex;
use crate::world::SimWorld;

/// What the engine of each granted checkout has asked for.
pub(crate) type RequestedUnits = BTreeMap<CheckoutId, Vec<FeatureUnits>>;

impl SimWorld {
    /// Checks an answer when the grantor decides it, even if the network then loses it.
    pub(crate) fn check_call_is_covered(&mut self, process: ProcessIndex, effect: &GrantorEffect) {
        let GrantorEffect::Answer { ticket, answer } = effect else { return };
        let (GrantorResponse::Granted { receipt, .. }
        | GrantorResponse::Renewed { receipt: Some(receipt), .. }) = answer
        else {
            return;
        };
        let Ok(receipt) = self.receipt_keys.open(receipt) else { return };
        // The first receipt of a checkout answers the request for it.
        let requested = self
            .requested_units
            .entry(receipt.checkout)
            .or_insert_with(|| self.processes[process].requests[ticket].lines.clone());
        for FeatureUnits { feature, units } in requested.clone() {
            let covered = self.units_in_receipt(&receipt, &feature);
            if covered < units {
                self.record_violation(format!(
                    "node {} licenses a call that uses {units} units of {feature} with {covered}",
                    receipt.node
                ));
            }
        }
    }

    fn units_in_receipt(&self, receipt: &Receipt, feature: &FeatureId) -> u64 {
        let pools = self.raft.ledger.pools();
        let lines = receipt.lines.iter().filter(|line| {
            pools.get(&line.pool.whole()).is_some_and(|pool| pool.spec.feature == *feature)
        });
        lines.map(|line| line.units.get()).sum()
    }
}
