//! The measure of service: which callers were denied although a unit (license) was free? Like the
//! check for over-issue, it reads only the engines' own [`UseLog`](crate::use_log::UseLog).
//!
//! A caller is *denied needlessly* if a unit that it may use was in no call during its whole
//! attempt. For example, with 2 units and calls in 0..100 and 50..200 ms, a caller who tried from
//! 100 to 120 ms was denied needlessly. A caller who tried from 40 to 60 ms was not.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::use_log::FailedCall;
use crate::use_summary::{UseInterval, use_deltas};

/// Returns the `refused` callers who were denied needlessly. Each wanted one unit. `usable` has the
/// units that these callers may use, by feature: the entitled ones, or the cap of their tenant.
#[must_use]
pub fn needless_denials(
    refused: &[FailedCall],
    intervals: &[UseInterval],
    usable: &BTreeMap<String, u64>,
) -> Vec<FailedCall> {
    // A running sum turns each change into the units in use from then on.
    let mut in_use = use_deltas(intervals);
    for steps in in_use.values_mut() {
        let mut sum = 0;
        for units in steps.values_mut() {
            sum += *units;
            *units = sum;
        }
    }
    let had_a_free_unit = |caller: &&FailedCall| {
        let peak = in_use.get(caller.feature.as_str()).and_then(|steps| {
            let at_start = steps.range(..=caller.from_ms).next_back();
            let later = steps.range(caller.from_ms..=caller.until_ms);
            later.chain(at_start).map(|(_, units)| *units).max()
        });
        usable.get(&caller.feature).is_some_and(|units| peak.unwrap_or(0) < i128::from(*units))
    };
    refused.iter().filter(had_a_free_unit).cloned().collect()
}

/// The time in which a unit gets from a call that has ended to a caller at another node. This takes
/// a check-in, a recall by the leader and two commits.
const UNIT_TRANSIT_MS: u64 = 1_000;

/// Returns the needless denials that have no excuse. There are two excuses:
///
/// * The attempt overlaps one of `excused_ms`, the spans in which a fault may make units unavailable.
/// * Each free unit may have been in transit, because its call had ended less than a second before.
#[must_use]
pub fn unexcused_denials(
    refused: &[FailedCall],
    intervals: &[UseInterval],
    usable: &BTreeMap<String, u64>,
    excused_ms: &[Range<u64>],
) -> Vec<FailedCall> {
    let is_outside_faults = |caller: &&FailedCall| {
        excused_ms.iter().all(|span| caller.until_ms < span.start || span.end <= caller.from_ms)
    };
    let callers: Vec<_> = refused.iter().filter(is_outside_faults).cloned().collect();
    let mut with_transit = intervals.to_vec();
    for interval in &mut with_transit {
        interval.until_ms += UNIT_TRANSIT_MS;
    }
    needless_denials(&callers, &with_transit, usable)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(from_ms: u64, until_ms: u64) -> UseInterval {
        UseInterval { lines: vec![("cpa".to_owned(), 1)], from_ms, until_ms }
    }

    fn caller(feature: &str, from_ms: u64, until_ms: u64) -> [FailedCall; 1] {
        [FailedCall { feature: feature.to_owned(), from_ms, until_ms }]
    }

    #[test]
    fn a_denial_is_needless_only_if_a_unit_was_free_during_the_whole_attempt() {
        let calls = [call(0, 100), call(50, 200), call(200, 300)];
        let usable = BTreeMap::from([("cpa".to_owned(), 2), ("unused".to_owned(), 1)]);
        for (feature, from_ms, until_ms, expected) in [
            ("cpa", 10, 49, 1),
            ("cpa", 10, 50, 0),
            ("cpa", 60, 60, 0),
            ("cpa", 10, 150, 0),
            ("cpa", 99, 150, 0),
            ("cpa", 100, 400, 1),
            ("unused", 60, 70, 1),
            ("not-entitled", 60, 70, 0),
        ] {
            let refused = caller(feature, from_ms, until_ms);
            assert_eq!(needless_denials(&refused, &calls, &usable).len(), expected, "{refused:?}");
        }
    }

    #[test]
    fn faults_and_units_in_transit_excuse_a_denial() {
        let calls = [call(2_000, 3_000)];
        let usable = BTreeMap::from([("cpa".to_owned(), 1)]);
        let faults = [6_000..7_000, 9_000..10_000];
        for (from_ms, expected) in
            [(0, 1), (1_900, 0), (3_999, 0), (4_000, 1), (5_900, 0), (6_999, 0), (7_000, 1)]
        {
            let refused = caller("cpa", from_ms, from_ms + 100);
            let unexcused = unexcused_denials(&refused, &calls, &usable, &faults);
            assert_eq!(unexcused.len(), expected, "{refused:?}");
        }
    }
}
