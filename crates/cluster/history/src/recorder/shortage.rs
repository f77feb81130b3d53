//! Estimates how many more units would have served the callers who went without a license.
//!
//! The estimate is a shadow replay. Each caller who found all units in use becomes a *shadow call*,
//! which lasts as long as the feature's calls do on average. The most shadow units at one time are
//! the units that were missing. The average follows from Little's law: unit-seconds of use, divided
//! by the units that were returned.
//!
//! For example, calls last 60 s, and callers go without at 0, 20, 50 and 200 s. The first three
//! overlap, so 3 more units would have served all four.

use std::collections::{BTreeMap, VecDeque};

use leasehold_ledger::id::FeatureId;
use leasehold_messages::activity::{CallFailure, CallRecord};
use leasehold_messages::{Cause, DenialKind};
use serde::{Deserialize, Serialize};

/// Older calls lose half of their weight in the average after this time, so it follows the day.
const HALF_LIFE_S: u64 = 1_800;
/// Bounds the shadow calls of a feature whose units are never returned.
const MAX_CALL_S: u64 = 3_600;

/// The callers of one feature and interval whom more units would have served.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shortage {
    pub callers: u64,
    /// The estimate of the most units that were missing at one time.
    pub missing_units: u64,
    /// The highest sum of the missing units and those bought at that time.
    pub needed_units: u64,
}

impl Shortage {
    /// Merges in another interval.
    pub fn add(&mut self, other: Self) {
        self.callers = self.callers.saturating_add(other.callers);
        self.missing_units = self.missing_units.max(other.missing_units);
        self.needed_units = self.needed_units.max(other.needed_units);
    }
}

/// It is only in the leader's memory, so a new leader begins without shadow calls.
#[derive(Debug, Default)]
pub(crate) struct ShortageEstimator(BTreeMap<FeatureId, FeatureDemand>);

#[derive(Debug, Default)]
struct FeatureDemand {
    unit_s: u64,
    /// In thousandths, so that halving keeps small numbers.
    returned_milliunits: u64,
    /// The second in which shadow calls began, and their units. The oldest first.
    shadow_calls: VecDeque<(u64, u64)>,
    shadow_units: u64,
}

/// What the recorder knows of a feature when it counts a caller.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FeatureSupply {
    pub(crate) bought: u64,
    pub(crate) recent_peak: u64,
}

impl ShortageEstimator {
    /// Adds one second with these units in use.
    pub(crate) fn record_second<'a>(
        &mut self,
        second: u64,
        in_use: impl Iterator<Item = (&'a FeatureId, u64)>,
    ) {
        if second.is_multiple_of(HALF_LIFE_S) {
            for demand in self.0.values_mut() {
                demand.unit_s /= 2;
                demand.returned_milliunits /= 2;
            }
        }
        for (feature, units) in in_use.filter(|(_, units)| *units > 0) {
            let demand = self.0.entry(feature.clone()).or_default();
            demand.unit_s = demand.unit_s.saturating_add(units);
        }
    }

    pub(crate) fn on_returned(&mut self, feature: &FeatureId, units: u64) {
        if let Some(FeatureDemand { returned_milliunits, .. }) = self.0.get_mut(feature) {
            *returned_milliunits = returned_milliunits.saturating_add(units.saturating_mul(1_000));
        }
    }

    /// Returns `None` if the call did not fail for lack of units.
    pub(crate) fn on_harmed(
        &mut self,
        second: u64,
        call: &CallRecord,
        supply: FeatureSupply,
    ) -> Option<Shortage> {
        let feature = call.counted_feature()?;
        let units = call.lines.iter().find(|line| line.feature == *feature)?.units;
        let unused = unused_units_if_too_few(call, units, supply)?;
        let shadow_units = self.0.entry(feature.clone()).or_default().add_shadow(second, units);
        let missing_units = shadow_units.saturating_sub(unused);
        let needed_units = supply.bought.saturating_add(missing_units);
        Some(Shortage { callers: 1, missing_units, needed_units })
    }
}

impl FeatureDemand {
    /// Returns the units of the shadow calls that run now.
    fn add_shadow(&mut self, second: u64, units: u64) -> u64 {
        let call_s =
            self.unit_s.saturating_mul(1_000).div_ceil(self.returned_milliunits.max(1_000));
        let call_s = call_s.clamp(1, MAX_CALL_S);
        while let Some((_, ended)) =
            self.shadow_calls.pop_front_if(|(began_s, _)| *began_s + call_s <= second)
        {
            self.shadow_units = self.shadow_units.saturating_sub(ended);
        }
        match self.shadow_calls.back_mut().filter(|(began_s, _)| *began_s == second) {
            Some((_, sum)) => *sum = sum.saturating_add(units),
            None => self.shadow_calls.push_back((second, units)),
        }
        self.shadow_units = self.shadow_units.saturating_add(units);
        self.shadow_units
    }
}

/// The units that no call used, if they were fewer than the caller's `units`. Frozen units count as
/// unused, because their cause is a failure and not the size of the purchase.
fn unused_units_if_too_few(call: &CallRecord, units: u64, supply: FeatureSupply) -> Option<u64> {
    let exceeds_purchase = call.reason == Some(DenialKind::NotEntitled)
        && call.units_entitled > 0
        && units > supply.bought;
    let is_about_units = call.reason == Some(DenialKind::Exhausted)
        && call.cause != Some(Cause::Frozen)
        || exceeds_purchase;
    if call.failure != CallFailure::Denied || !is_about_units || supply.bought == 0 {
        return None;
    }
    // A denial has no numbers if the caller hung up in the queue, or if the queue was full.
    let by_denial =
        (call.units_in_use > 0).then(|| call.units_entitled.saturating_sub(call.units_in_use));
    let by_peak =
        (call.units_frozen == 0).then(|| supply.bought.saturating_sub(supply.recent_peak));
    [by_denial, by_peak].into_iter().flatten().find(|unused| *unused < units)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use leasehold_ledger::id::{NodeId, ShortText};
    use leasehold_messages::FeatureUnits;
    use leasehold_messages::activity::{CallKey, CallOutcome};

    const BOUGHT: u64 = 50;

    #[test]
    fn only_callers_who_found_too_few_units_count() {
        use DenialKind::{ContractEnded, CutOff, Exhausted, NotEntitled, Quota};
        // The reason, the units asked for, in use and frozen, the recent peak, and the result.
        for (reason, units, units_in_use, units_frozen, recent_peak, missing) in [
            (Exhausted, 1, 50, 0, 50, Some(1)),
            (Exhausted, 5, 48, 0, 50, Some(3)),
            (Exhausted, 1, 0, 0, 50, Some(1)),
            (NotEntitled, 60, 0, 0, 5, Some(15)),
            (Exhausted, 1, 30, 20, 50, None),
            (Exhausted, 1, 0, 0, 20, None),
            (NotEntitled, 1, 0, 0, 50, None),
            (Quota, 1, 0, 0, 50, None),
            (CutOff, 1, 0, 0, 50, None),
            (ContractEnded, 1, 0, 0, 50, None),
        ] {
            let call =
                CallRecord { reason: Some(reason), units_in_use, units_frozen, ..denied(units) };
            let supply = FeatureSupply { bought: BOUGHT, recent_peak };
            let shortage = ShortageEstimator::default().on_harmed(1, &call, supply);
            assert_eq!(shortage.map(|shortage| shortage.missing_units), missing, "{call:?}");
        }
    }

    #[test]
    fn the_need_of_steady_calls_is_estimated_within_one_unit() {
        // The first hour has half of the load, and shows how long calls last.
        let call_s = |second: u64| (second > 3_600 || second.is_multiple_of(2)).then_some(60);
        assert_eq!(estimated_and_true_need(call_s), (61, 60));
    }

    #[test]
    fn the_need_of_random_calls_is_estimated_within_an_eighth() {
        for seed in 1..=100_u64 {
            let mut state = seed;
            let mut random = |bound: u64| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                (state >> 33) % bound
            };
            // Calls of 30 to 330 s, which would use 45 to 70 units on average.
            let call_s = |_| (random(180) < 45 + seed / 4).then(|| 30 + random(301));
            let (estimate, truth) = estimated_and_true_need(call_s);
            assert!(estimate.abs_diff(truth) * 8 <= truth, "seed {seed}: {estimate} for {truth}");
        }
    }

    /// Runs three hours of calls with `BOUGHT` units, and the same calls without a limit.
    fn estimated_and_true_need(mut call_s: impl FnMut(u64) -> Option<u64>) -> (u64, u64) {
        let call = denied(1);
        let feature = &call.lines[0].feature;
        let supply = FeatureSupply { bought: BOUGHT, recent_peak: BOUGHT };
        let mut estimator = ShortageEstimator::default();
        let mut limited: Vec<u64> = Vec::new();
        let mut unlimited: Vec<u64> = Vec::new();
        let mut total = Shortage::default();
        let mut truth = 0;
        for second in 1..3 * 3_600 {
            let ended = limited.extract_if(.., |end_s| *end_s <= second).count();
            estimator.on_returned(feature, ended as u64);
            unlimited.retain(|end_s| *end_s > second);
            if let Some(call_s) = call_s(second) {
                unlimited.push(second + call_s);
                if (limited.len() as u64) < BOUGHT {
                    limited.push(second + call_s);
                } else {
                    total.add(estimator.on_harmed(second, &call, supply).unwrap());
                }
            }
            truth = truth.max(unlimited.len() as u64);
            estimator.record_second(second, [(feature, limited.len() as u64)].into_iter());
        }
        (total.needed_units, truth)
    }

    pub(crate) fn denied(units: u64) -> CallRecord {
        CallRecord {
            failure: CallFailure::Denied,
            key: CallKey(1),
            node: NodeId(1),
            site: "east".parse().unwrap(),
            unix_ms: 0,
            client: ShortText::default(),
            address: None,
            lines: vec![FeatureUnits { feature: "cpa".parse().unwrap(), units }],
            reason: Some(DenialKind::Exhausted),
            feature: None,
            units_in_use: BOUGHT,
            units_frozen: 0,
            units_entitled: BOUGHT,
            denial_count: 1,
            outcome: CallOutcome::WentWithout,
            tenant: leasehold_ledger::id::TenantId::NONE,
            rule: None,
            is_below_limit: false,
            cause: None,
            is_abandoned: false,
            is_optional: false,
            silent_process: None,
        }
    }
}
