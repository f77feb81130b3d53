//! Guarantee 1, as engines see it. An engine can't read its receipt, and uses the units that it has
//! asked for, whatever the receipt says.

use std::collections::BTreeMap;

use leasehold_grantor::receipt::Receipt;
use leasehold_ledger::id::{FeatureId, PoolId};
use leasehold_messages::FeatureUnits;

use crate::engine::EngineStage;
use crate::world::SimWorld;

impl SimWorld {
    /// Checks that engines use no more units of a feature than its sets have ever had. Calls outlast
    /// a reduction, and an isolated site may never learn of one.
    pub(crate) fn check_use_is_entitled(&mut self) {
        let mut in_use: BTreeMap<&FeatureId, u64> = BTreeMap::new();
        for engine in &self.engines {
            if let EngineStage::Licensed(call) = &engine.stage
                && call.valid_until_true > self.now
            {
                for line in &call.requested {
                    *in_use.entry(&line.feature).or_default() += line.units;
                }
            }
        }
        let violation = in_use.into_iter().find_map(|(feature, used)| {
            let pools = self.notes.most_units.iter();
            let of_feature = pools.filter(|(pool, _)| self.feature_of(**pool) == Some(feature));
            let entitled: u64 = of_feature.map(|(_, units)| units).sum();
            (used > entitled)
                .then(|| format!("over-issue: engines use {used} of {entitled} units of {feature}"))
        });
        if let Some(violation) = violation {
            self.record_violation(violation);
        }
    }

    /// Checks that a receipt has all units of its call. Idle units can hide a shortfall in the sum,
    /// and the checks of pools and allocations count only what receipts say.
    pub(super) fn check_receipt_covers_call(&mut self, receipt: &Receipt) {
        let mut requested = self.notes.requested[&receipt.checkout].iter();
        let violation = requested.find_map(|FeatureUnits { feature, units }| {
            let lines = receipt.lines.iter();
            let of_feature = lines.filter(|line| self.feature_of(line.pool) == Some(feature));
            let covered: u64 = of_feature.map(|line| line.units.get()).sum();
            let node = receipt.node;
            (covered < *units).then(|| {
                format!("node {node} licenses a call that uses {units} of {feature} with {covered}")
            })
        });
        if let Some(violation) = violation {
            self.record_violation(violation);
        }
    }

    pub(super) fn feature_of(&self, pool: PoolId) -> Option<&FeatureId> {
        self.raft.ledger.pools().get(&pool.whole()).map(|pool| &pool.spec.feature)
    }
}
