//! What engines saw of one feature, on their clock. Nothing here comes from a node.

use std::ops::{Range, RangeInclusive};

#[derive(Debug, Default)]
pub struct Observations {
    pub licenses: Vec<LicenseUse>,
    pub failures: Vec<FailedCall>,
    /// When a node served a caller.
    pub served_at_ms: Vec<u64>,
    /// An engine and the history may place the same event this far apart.
    pub clock_error_ms: u64,
}

#[derive(Clone, Debug)]
pub struct LicenseUse {
    pub units: u64,
    /// From the grant's arrival until the call ended or lost the license.
    pub used_ms: Range<u64>,
    /// As long as a node may count it: also while the grant and the check-in were on their way.
    pub held_ms: Range<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    WentWithout,
    LostLicense,
}

#[derive(Clone, Debug)]
pub struct FailedCall {
    pub failure: Failure,
    /// The cluster counts a call when it has learned its fate, which must be within this time.
    pub countable_ms: Range<u64>,
}

impl Failure {
    pub const ALL: [Self; 2] = [Self::WentWithout, Self::LostLicense];

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::WentWithout => "callers who went without",
            Self::LostLicense => "lost calls",
        }
    }
}

impl Observations {
    /// The most units in use at once: at least, and at most.
    #[must_use]
    pub fn peak(&self, span_ms: &Range<u64>) -> RangeInclusive<u64> {
        let error_ms = self.clock_error_ms;
        let inner_ms = span_ms.start + error_ms..span_ms.end.saturating_sub(error_ms);
        let outer_ms = span_ms.start.saturating_sub(error_ms)..span_ms.end + error_ms;
        peak(self.used(), &inner_ms)..=peak(self.held(), &outer_ms)
    }

    #[must_use]
    pub fn unit_seconds(&self, span_ms: &Range<u64>) -> RangeInclusive<u64> {
        unit_seconds(self.used(), span_ms)..=unit_seconds(self.held(), span_ms)
    }

    /// How many calls must be counted in a time, up to how many may be.
    #[must_use]
    pub fn failures_in(&self, span_ms: &Range<u64>, failure: Failure) -> RangeInclusive<u64> {
        countable(self.failures.iter().filter(|call| call.failure == failure), span_ms)
    }

    pub(crate) fn served_in(&self, span_ms: &Range<u64>) -> u64 {
        self.served_at_ms.iter().filter(|at_ms| span_ms.contains(at_ms)).count() as u64
    }

    fn used(&self) -> impl Iterator<Item = (&Range<u64>, u64)> {
        self.licenses.iter().map(|license| (&license.used_ms, license.units))
    }

    fn held(&self) -> impl Iterator<Item = (&Range<u64>, u64)> {
        self.licenses.iter().map(|license| (&license.held_ms, license.units))
    }
}

/// Like [`Observations::failures_in`], for these calls.
pub fn countable<'a>(
    calls: impl Iterator<Item = &'a FailedCall> + Clone,
    span_ms: &Range<u64>,
) -> RangeInclusive<u64> {
    let must = calls.clone().filter(|call| covers(span_ms, &call.countable_ms));
    let may = calls.filter(|call| overlaps(span_ms, &call.countable_ms));
    must.count() as u64..=may.count() as u64
}

/// The most units that the `uses` have at once, within `span_ms`.
pub fn peak<'a>(uses: impl Iterator<Item = (&'a Range<u64>, u64)>, span_ms: &Range<u64>) -> u64 {
    let mut changes = Vec::new();
    for (time_ms, units) in uses {
        let time_ms = intersection(time_ms, span_ms);
        if !time_ms.is_empty() {
            let units = units.cast_signed();
            changes.extend([(time_ms.start, units), (time_ms.end, -units)]);
        }
    }
    changes.sort_unstable();
    let levels = changes.iter().scan(0, |level, (_, change)| {
        *level += change;
        Some(i64::unsigned_abs(*level))
    });
    levels.max().unwrap_or(0)
}

fn unit_seconds<'a>(
    uses: impl Iterator<Item = (&'a Range<u64>, u64)>,
    span_ms: &Range<u64>,
) -> u64 {
    uses.map(|(time_ms, units)| units * common_ms(time_ms, span_ms)).sum::<u64>() / 1_000
}

#[must_use]
pub fn covers(outer: &Range<u64>, inner: &Range<u64>) -> bool {
    outer.start <= inner.start && inner.end <= outer.end
}

#[must_use]
pub fn overlaps(first: &Range<u64>, second: &Range<u64>) -> bool {
    first.start < second.end && second.start < first.end
}

pub(crate) fn common_ms(first: &Range<u64>, second: &Range<u64>) -> u64 {
    let Range { start, end } = intersection(first, second);
    end.saturating_sub(start)
}

fn intersection(first: &Range<u64>, second: &Range<u64>) -> Range<u64> {
    first.start.max(second.start)..first.end.min(second.end)
}
