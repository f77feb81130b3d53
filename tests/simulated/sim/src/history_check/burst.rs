//! The same scenarios with a burst set. The bill must never exceed what engines have used above the bought units, and
//! come close to it unless a fault hides calls from all nodes.

use leasehold_machines::commands::{parse, production_set};
use leasehold_types::entitlement::{LicenseSet, SetKind};

use super::checker::HistoryChecker;
use super::scenarios::{self, BACKUP_SET, FEATURE, PRODUCTION_UNITS, Scenario, ScenarioKind};

/// Twice what callers want in a rush.
const BURST_UNITS: u64 = 500;
/// The cluster samples once a second, and the clocks of nodes are aligned only within a round trip.
const SAMPLING_ERROR_UNIT_S: u64 = 10;
const PEAK_ERROR_UNITS: u64 = 1;

/// The backup set has another feature here, because its units would be used first.
pub(super) fn license_sets() -> Vec<LicenseSet> {
    let mut sets = scenarios::license_sets();
    sets.iter_mut()
        .filter(|set| set.name.as_str() == BACKUP_SET)
        .for_each(|set| set.features[0].feature = parse("cpa"));
    sets.push(LicenseSet {
        kind: SetKind::Burst,
        ..production_set("extra", [(FEATURE, BURST_UNITS)])
    });
    sets
}

impl HistoryChecker<'_> {
    pub(super) fn check_burst_bill(&mut self, scenario: &Scenario) -> Result<(), String> {
        for (start_ms, billed) in self.reports.burst_units.range(scenario.span_ms.clone()) {
            let sampled_ms = start_ms + 500..start_ms + 1_500;
            let held = self.truth.all.peak(&sampled_ms).end().saturating_sub(PRODUCTION_UNITS);
            if *billed > held + PEAK_ERROR_UNITS {
                return Err(format!(
                    "{billed} burst units for {held} at {start_ms}, in {scenario:?}"
                ));
            }
        }
        let billed: u64 =
            self.reports.burst_units.range(scenario.span_ms.clone()).map(|(_, units)| units).sum();
        let (used, held) =
            self.truth.unit_seconds_above(PRODUCTION_UNITS, &scenario.span_ms).into_inner();
        self.counts.add(&format!("burst in {:?}: billed", scenario.kind), billed);
        self.counts.add(&format!("burst in {:?}: used", scenario.kind), used);
        // At midnight, calls of the ended contract leave the units of its renewal unused for a moment.
        let is_known =
            scenario.kind.is_fully_observable() && scenario.kind != ScenarioKind::Midnight;
        let at_least =
            if is_known { (used * 95 / 100).saturating_sub(SAMPLING_ERROR_UNIT_S) } else { 0 };
        let at_most = if held == 0 { 0 } else { held + SAMPLING_ERROR_UNIT_S };
        if (at_least..=at_most).contains(&billed) {
            return Ok(());
        }
        Err(format!(
            "{billed} burst seconds are billed, expected {at_least} to {at_most}, in {scenario:?}"
        ))
    }
}
