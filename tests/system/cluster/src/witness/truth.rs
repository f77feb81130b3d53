//! What really happened to callers, as engines and the test have noted it. The judge derives from
//! this what each number must be. Times are on the engines' steady clock.

use std::collections::BTreeSet;
use std::ops::{Range, RangeInclusive};

use leasehold_local_cluster::use_log::FailedCall;
use leasehold_local_cluster::use_summary::{UseInterval, UseSummary};

pub(super) const MINUTE_MS: u64 = 60_000;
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

    pub(super) fn is_calm(&self, span_ms: &Range<u64>) -> bool {
        !self.faults.iter().any(|fault| overlap(span_ms, &(fault.span_ms.start..fault.settled_ms)))
    }

    /// The uses until their check-ins can have arrived. A node counts a call until then.
    pub(super) fn uses_until_checkin(&self) -> Vec<UseInterval> {
        let mut uses = self.uses.clone();
        for used in &mut uses {
            let is_in_fault =
                self.faults.iter().any(|fault| fault.span_ms.contains(&used.until_ms));
            let travel_ms = if is_in_fault { REQUEST_TIMEOUT_MS } else { CHECKIN_TRAVEL_MS };
            used.until_ms = used.until_ms.saturating_add(travel_ms);
        }
        uses
    }

    /// How many of `calls` the history may count in `span_ms`. It counts a call when the cluster
    /// has decided it. So a caller who is denied at 10:00:20 belongs to 10:00, and one at 10:00:55
    /// to either 10:00 or 10:01. During a fault, an engine's report may have to wait for the repair.
    pub(super) fn countable(
        &self,
        calls: &[&FailedCall],
        span_ms: &Range<u64>,
    ) -> RangeInclusive<u64> {
        let mut least = 0;
        let mut most = 0;
        for call in calls {
            let fault = self.faults.iter().find(|fault| fault.span_ms.contains(&call.until_ms));
            let decided_ms = fault.map_or(call.until_ms, |fault| fault.span_ms.end) + DECISION_MS;
            least += u64::from(span_ms.start <= call.from_ms && decided_ms <= span_ms.end);
            most += u64::from(overlap(span_ms, &(call.from_ms..decided_ms)));
        }
        least..=most
    }
}

/// The most units of `feature` that the intervals have at once, within `span_ms`.
pub(super) fn peak(intervals: &[UseInterval], feature: &str, span_ms: &Range<u64>) -> u64 {
    UseSummary { intervals: clip(intervals, span_ms), ..UseSummary::default() }.peak_in_use(feature)
}

pub(super) fn unit_seconds(intervals: &[UseInterval], feature: &str, span_ms: &Range<u64>) -> u64 {
    let unit_ms = clip(intervals, span_ms).into_iter().filter_map(|interval| {
        let (_, units) = interval.lines.iter().find(|(name, _)| name == feature)?;
        Some(units * (interval.until_ms - interval.from_ms))
    });
    unit_ms.sum::<u64>() / 1_000
}

fn clip(intervals: &[UseInterval], span_ms: &Range<u64>) -> Vec<UseInterval> {
    let clipped = intervals.iter().filter_map(|interval| {
        let from_ms = interval.from_ms.max(span_ms.start);
        let until_ms = interval.until_ms.min(span_ms.end);
        (from_ms < until_ms).then(|| UseInterval { from_ms, until_ms, ..interval.clone() })
    });
    clipped.collect()
}

fn overlap(first: &Range<u64>, second: &Range<u64>) -> bool {
    first.start < second.end && second.start < first.end
}
