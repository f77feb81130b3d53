//! What really happened to callers, as engines and the test have noted it. Times are on the engines'
//! steady clock.

use std::collections::BTreeSet;
use std::ops::Range;

use leasehold_history_check::{
    self as check, Expected, Failure, LicenseUse, MINUTE_MS, Observations, overlaps,
};
use leasehold_local_cluster::use_log::FailedCall;
use leasehold_local_cluster::use_summary::UseInterval;

/// An engine and the history may place the same event this far apart.
pub(super) const CLOCK_ERROR_MS: u64 = 1_000;
/// A node that fails can't report its last seconds.
pub(super) const UNREPORTED_MS: u64 = 5_000;
/// The cluster counts a caller once no node has granted its retries for 10 s. The rest is for
/// rounding, and for a busy machine.
pub(super) const DECISION_MS: u64 = 13_000;
/// How long a check-in takes without a fault. A line's next call can begin meanwhile.
const CHECKIN_TRAVEL_MS: u64 = 20;
/// An engine waits this long for a node, before it sends its check-in to another.
const REQUEST_TIMEOUT_MS: u64 = 2_000;

#[derive(Debug, Default)]
pub struct Truth {
    /// The nodes' Unix time minus the engines' time.
    pub unix_offset_ms: u64,
    pub in_force: Vec<UseInterval>,
    pub faults: Vec<Fault>,
    /// There was no service at least in these times.
    pub outages_ms: Vec<Range<u64>>,
    pub uses: Vec<UseInterval>,
    pub refused_callers: Vec<FailedCall>,
    pub lost_calls: Vec<FailedCall>,
}

#[derive(Debug)]
pub struct Fault {
    pub span_ms: Range<u64>,
    /// From then on, the fault excuses nothing.
    pub settled_ms: u64,
}

impl Truth {
    pub(super) fn features(&self) -> BTreeSet<String> {
        let lines = self.in_force.iter().flat_map(|set| &set.lines);
        lines.map(|(feature, _)| feature.clone()).collect()
    }

    pub(super) fn engine_time_ms(&self, unix_ms: u64) -> u64 {
        unix_ms.saturating_sub(self.unix_offset_ms)
    }

    /// When the minute that contains `at_ms` ends on the nodes' clocks.
    pub(super) fn next_minute_ms(&self, at_ms: u64) -> u64 {
        at_ms + MINUTE_MS - (at_ms + self.unix_offset_ms) % MINUTE_MS
    }

    pub(super) fn calm_from_ms(&self) -> u64 {
        self.faults.iter().map(|fault| fault.settled_ms).max().unwrap_or(0)
    }

    pub(super) fn fault_at(&self, at_ms: u64) -> Option<&Fault> {
        self.faults.iter().find(|fault| fault.span_ms.contains(&at_ms))
    }

    /// A minute that is far from each fault is *calm*, and must be known in full.
    pub(super) fn expected(&self, feature: &str, span_ms: &Range<u64>) -> Expected {
        let reported_ms = span_ms.start..span_ms.end + UNREPORTED_MS;
        let mut faults = self.faults.iter();
        let is_calm =
            !faults.any(|fault| overlaps(&reported_ms, &(fault.span_ms.start..fault.settled_ms)));
        let sets = Vec::from_iter(units_of(&self.in_force, feature));
        let outer_ms = span_ms.start.saturating_sub(CLOCK_ERROR_MS)..span_ms.end + CLOCK_ERROR_MS;
        Expected {
            units_in_force: check::peak(sets.iter().map(|(ms, units)| (ms, *units)), &outer_ms),
            knows_use: is_calm,
            knows_counts: [is_calm; 2],
        }
    }

    /// During a fault, a check-in may be late, and an engine's report may have to wait for the repair.
    pub(super) fn observations(&self, feature: &str) -> Observations {
        let licenses = units_of(&self.uses, feature).map(|(used_ms, units)| {
            let travel_ms =
                self.fault_at(used_ms.end).map_or(CHECKIN_TRAVEL_MS, |_| REQUEST_TIMEOUT_MS);
            let held_ms = used_ms.start..used_ms.end.saturating_add(travel_ms);
            LicenseUse { units, used_ms, held_ms }
        });
        let failed = Failure::ALL.into_iter().zip([&self.refused_callers, &self.lost_calls]);
        let failures = failed.flat_map(|(failure, calls)| {
            calls.iter().filter(|call| call.feature == feature).map(move |call| {
                let fault = self.fault_at(call.until_ms);
                let learned_ms = fault.map_or(call.until_ms, |fault| fault.span_ms.end);
                check::FailedCall { failure, countable_ms: call.from_ms..learned_ms + DECISION_MS }
            })
        });
        Observations {
            licenses: licenses.collect(),
            failures: failures.collect(),
            served_at_ms: self.uses.iter().map(|used| used.from_ms).collect(),
            clock_error_ms: CLOCK_ERROR_MS,
        }
    }
}

fn units_of(intervals: &[UseInterval], feature: &str) -> impl Iterator<Item = (Range<u64>, u64)> {
    intervals.iter().filter_map(move |interval| {
        let (_, units) = interval.lines.iter().find(|(name, _)| name == feature)?;
        Some((interval.from_ms..interval.until_ms, *units))
    })
}
