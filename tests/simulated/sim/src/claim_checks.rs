//! The safety check for units that become free before their allocation unfreezes, because their call
//! has ended. It finds more than adding up the units in use (see `checks`), because idle units at
//! other nodes can hide a bug there.

use std::collections::BTreeSet;

use leasehold_grantor::receipt::Receipt;
use leasehold_ledger::id::AllocationId;
use leasehold_ledger::{AllocationState, Ledger};

use crate::engine::EngineStage;
use crate::world::SimWorld;

impl SimWorld {
    /// Checks the frozen allocations from which the units came that an operation has given up.
    pub(crate) fn check_freed_units(&mut self, before: &Ledger) {
        let mut origins = BTreeSet::new();
        for (id, allocation) in before.allocations() {
            if let Some(bound) = allocation.bound
                && !allocation.units.is_zero()
                && self.raft.ledger.allocation(*id).is_none()
            {
                if allocation.state != AllocationState::Live {
                    self.event_counts.count("frozen units freed by a check-in");
                }
                origins.extend(self.leases.ended_allocations.get(&bound.origin).copied());
            }
        }
        origins.into_iter().for_each(|origin| self.check_remaining_calls(origin));
    }

    /// Checks that `origin` has units for all running calls that have not moved. A late message of an
    /// ended call may have taken some, which count as long as they are bound to that call.
    fn check_remaining_calls(&mut self, origin: AllocationId) {
        let ledger = &self.raft.ledger;
        let Some(frozen) = ledger.allocation(origin) else { return };
        let receipts = self.valid_receipts();
        let has_moved = |receipt: &Receipt| {
            ledger.forwarding_records().any(|(key, _)| *key == (origin, receipt.checkout))
        };
        let needed: u64 = receipts
            .iter()
            .filter(|receipt| !has_moved(receipt))
            .flat_map(|receipt| receipt.lines.iter())
            .filter(|line| line.allocation == origin)
            .map(|line| line.units.get())
            .sum();
        let mut kept = frozen.units.get();
        for (id, allocation) in ledger.allocations() {
            let mut lines = receipts.iter().flat_map(|receipt| receipt.lines.iter());
            if allocation.bound.is_some_and(|bound| bound.origin == origin)
                && !lines.any(|line| line.allocation == *id)
            {
                kept += allocation.units.get();
            }
        }
        if kept < needed {
            self.record_violation(format!(
                "engines may use {needed} frozen units of {origin}, but all except {kept} are freed"
            ));
        }
    }

    pub(crate) fn valid_receipts(&self) -> Vec<&Receipt> {
        let receipts = self.engines.iter().filter_map(|engine| {
            let EngineStage::Licensed(licensed) = &engine.stage else { return None };
            (licensed.valid_until_true > self.now).then_some(&licensed.content)
        });
        receipts.collect()
    }
}
