//! What the engines saw, and the grants that a scenario kept from them, in true time. Nothing here comes
//! from a node's reports. Each call needs one unit.

use std::ops::{Range, RangeInclusive};

use leasehold_history_check::{Failure, LicenseUse, Observations, countable, covers, overlaps};

use crate::event::EngineIndex;

#[derive(Debug, Default)]
pub(super) struct EngineObservations {
    /// A caller counts as served if a node denied it only because no unit was free, too.
    pub(super) all: Observations,
    /// The engine of each license and of each failure in `all`.
    pub(super) license_holders: Vec<EngineIndex>,
    pub(super) failed_engines: Vec<EngineIndex>,
    /// When an engine got a grant while its requests to some node were lost.
    pub(super) grants_during_cuts: Vec<(EngineIndex, u64)>,
    /// When a scenario kept a grant from reaching an engine.
    pub(super) lost_grants: Vec<(EngineIndex, u64)>,
}

impl EngineObservations {
    /// Returns its index.
    pub(super) fn add_license(
        &mut self,
        engine: EngineIndex,
        used_ms: Range<u64>,
        held_ms: Range<u64>,
    ) -> usize {
        self.all.licenses.push(LicenseUse { units: 1, used_ms, held_ms });
        self.license_holders.push(engine);
        self.license_holders.len() - 1
    }

    /// How many licenses an engine held during all of a time, up to how many during any of it.
    pub(super) fn held_by(&self, engine: EngineIndex, span_ms: &Range<u64>) -> RangeInclusive<u64> {
        let licenses = of_engine(&self.all.licenses, &self.license_holders, engine);
        let always = licenses.clone().filter(|license| covers(&license.used_ms, span_ms));
        let ever = licenses.filter(|license| overlaps(&license.held_ms, span_ms));
        always.count() as u64..=ever.count() as u64
    }

    pub(super) fn failures_of(
        &self,
        engine: EngineIndex,
        failure: Failure,
        span_ms: &Range<u64>,
    ) -> RangeInclusive<u64> {
        let calls = of_engine(&self.all.failures, &self.failed_engines, engine);
        countable(calls.filter(|call| call.failure == failure), span_ms)
    }

    /// The use above `bought`, at the end of each second.
    pub(super) fn unit_seconds_above(
        &self,
        bought: u64,
        span_ms: &Range<u64>,
    ) -> RangeInclusive<u64> {
        let seconds = span_ms.clone().step_by(1_000);
        let in_use = seconds.map(|start_ms| self.all.peak(&(start_ms + 1_000..start_ms + 1_001)));
        in_use.fold(0..=0, |sum, units| {
            let [least, most] = [units.start(), units.end()].map(|all| all.saturating_sub(bought));
            sum.start() + least..=sum.end() + most
        })
    }

    pub(super) fn grants_missed_by(&self, engine: EngineIndex, span_ms: &Range<u64>) -> u64 {
        let missed = |(by, at_ms): &&(EngineIndex, u64)| *by == engine && span_ms.contains(at_ms);
        self.lost_grants.iter().filter(missed).count() as u64
    }

    /// Whether an engine got a second grant for a hedged request, and could not return it at once.
    pub(super) fn has_stranded_grant(&self, span_ms: &Range<u64>) -> bool {
        let mut grants =
            self.grants_during_cuts.iter().filter(|(_, at_ms)| span_ms.contains(at_ms));
        grants.any(|(engine, at_ms)| {
            of_engine(&self.all.licenses, &self.license_holders, *engine)
                .all(|license| license.used_ms.start != *at_ms)
        })
    }
}

fn of_engine<'a, T>(
    items: &'a [T],
    engines: &'a [EngineIndex],
    engine: EngineIndex,
) -> impl Iterator<Item = &'a T> + Clone {
    items.iter().zip(engines).filter(move |(_, of)| **of == engine).map(|(item, _)| item)
}
