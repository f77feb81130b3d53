//! What the engines saw, and the grants that a scenario kept from them, in true time. Nothing here comes
//! from a node's reports. Each call needs one unit.

use std::ops::{Range, RangeInclusive};

use leasehold_messages::activity::CallFailure;

use crate::event::EngineIndex;

#[derive(Debug, Default)]
pub(super) struct Observations {
    pub(super) licenses: Vec<LicenseUse>,
    pub(super) failures: Vec<FailedCall>,
    /// When a node granted a checkout, or denied it only because no unit was free.
    pub(super) served_at_ms: Vec<u64>,
    /// When an engine got a grant while its requests to some node were lost.
    pub(super) grants_during_cuts: Vec<(EngineIndex, u64)>,
    /// When a scenario kept a grant from reaching an engine.
    pub(super) lost_grants: Vec<(EngineIndex, u64)>,
}

#[derive(Clone, Debug)]
pub(super) struct LicenseUse {
    pub(super) engine: EngineIndex,
    /// When a node may first have granted it. That is before `granted_ms` only if answers are lost.
    pub(super) issued_ms: u64,
    pub(super) granted_ms: u64,
    /// When the call ended or lost the license.
    pub(super) ended_ms: u64,
    /// When the license was checked in or had expired. No node can know of the end any earlier.
    pub(super) released_ms: u64,
}

/// A caller who went without a license, or a call that lost one.
#[derive(Clone, Debug)]
pub(super) struct FailedCall {
    pub(super) engine: EngineIndex,
    pub(super) failure: CallFailure,
    /// The cluster counts a call when it has learned its fate, which must be within this time.
    pub(super) countable_ms: Range<u64>,
}

/// The true use in a time. It is a range because of grants and check-ins that were on their way.
#[derive(Clone, Debug)]
pub(super) struct TrueUse {
    pub(super) peak: RangeInclusive<u64>,
    pub(super) unit_s: RangeInclusive<u64>,
}

impl LicenseUse {
    fn used_ms(&self) -> Range<u64> {
        self.granted_ms..self.ended_ms
    }

    fn held_ms(&self) -> Range<u64> {
        self.issued_ms..self.released_ms
    }
}

impl Observations {
    pub(super) fn use_in(&self, span_ms: &Range<u64>) -> TrueUse {
        let (min_peak, min_unit_s) = self.peak_and_unit_s(span_ms, LicenseUse::used_ms);
        let (max_peak, max_unit_s) = self.peak_and_unit_s(span_ms, LicenseUse::held_ms);
        TrueUse { peak: min_peak..=max_peak, unit_s: min_unit_s..=max_unit_s }
    }

    /// How many licenses an engine held during all of a time, up to how many during any of it.
    pub(super) fn held_by(&self, engine: EngineIndex, span_ms: &Range<u64>) -> RangeInclusive<u64> {
        let licenses = self.licenses.iter().filter(|license| license.engine == engine);
        let always = licenses.clone().filter(|license| covers(&license.used_ms(), span_ms));
        let ever = licenses.filter(|license| overlaps(&license.held_ms(), span_ms));
        always.count() as u64..=ever.count() as u64
    }

    /// The use above `bought`, at the end of each second.
    pub(super) fn unit_seconds_above(
        &self,
        bought: u64,
        span_ms: &Range<u64>,
    ) -> RangeInclusive<u64> {
        let sum = |time_of: fn(&LicenseUse) -> Range<u64>| {
            let in_use = |at_ms: u64| {
                self.licenses.iter().filter(|license| time_of(license).contains(&at_ms)).count()
                    as u64
            };
            span_ms
                .clone()
                .step_by(1_000)
                .map(|start_ms| in_use(start_ms + 1_000).saturating_sub(bought))
                .sum()
        };
        sum(LicenseUse::used_ms)..=sum(LicenseUse::held_ms)
    }

    /// How many of the selected calls must be counted in a time, up to how many may be.
    pub(super) fn failures_in(
        &self,
        span_ms: &Range<u64>,
        is_selected: impl Fn(&FailedCall) -> bool,
    ) -> RangeInclusive<u64> {
        let calls = self.failures.iter().filter(|call| is_selected(call));
        let must = calls.clone().filter(|call| covers(span_ms, &call.countable_ms));
        let may = calls.filter(|call| overlaps(span_ms, &call.countable_ms));
        must.count() as u64..=may.count() as u64
    }

    pub(super) fn served_in(&self, span_ms: &Range<u64>) -> u64 {
        self.served_at_ms.iter().filter(|at_ms| span_ms.contains(at_ms)).count() as u64
    }

    pub(super) fn grants_missed_by(&self, engine: EngineIndex, span_ms: &Range<u64>) -> u64 {
        let missed = |(by, at_ms): &&(EngineIndex, u64)| *by == engine && span_ms.contains(at_ms);
        self.lost_grants.iter().filter(missed).count() as u64
    }

    /// Whether an engine got a second grant for a hedged request, and could not return it at once.
    pub(super) fn has_stranded_grant(&self, span_ms: &Range<u64>) -> bool {
        let mut grants =
            self.grants_during_cuts.iter().filter(|(_, at_ms)| span_ms.contains(at_ms));
        grants.any(|grant| {
            self.licenses.iter().all(|license| (license.engine, license.granted_ms) != *grant)
        })
    }

    /// The times in which no caller was served.
    pub(super) fn pauses_ms(&self) -> impl Iterator<Item = Range<u64>> {
        self.served_at_ms.array_windows().map(|[first, second]| *first..*second)
    }

    /// A sweep over the starts and ends of all licenses.
    fn peak_and_unit_s(
        &self,
        span_ms: &Range<u64>,
        time_of: fn(&LicenseUse) -> Range<u64>,
    ) -> (u64, u64) {
        let mut changes: Vec<(u64, i64)> = Vec::new();
        let mut unit_ms = 0;
        for license in &self.licenses {
            let Range { start, end } = time_of(license);
            let used_ms = start.max(span_ms.start)..end.min(span_ms.end);
            if !used_ms.is_empty() {
                changes.extend([(used_ms.start, 1), (used_ms.end, -1)]);
                unit_ms += used_ms.end - used_ms.start;
            }
        }
        changes.sort_unstable();
        let levels = changes.iter().scan(0, |level, (_, change)| {
            *level += change;
            Some(i64::unsigned_abs(*level))
        });
        (levels.max().unwrap_or(0), unit_ms / 1_000)
    }
}

pub(super) fn covers(outer: &Range<u64>, inner: &Range<u64>) -> bool {
    outer.start <= inner.start && inner.end <= outer.end
}

pub(super) fn overlaps(first: &Range<u64>, second: &Range<u64>) -> bool {
    first.start < second.end && second.start < first.end
}
