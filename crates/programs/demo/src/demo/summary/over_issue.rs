//! Checks that the demo's engines never used more units than the customer was entitled to.

use std::collections::BTreeMap;

use leasehold_local_cluster::use_summary::{self, FeatureUse, UseInterval};

use super::DemoObservations;

/// Checks each feature for over-issue. The limit rises twice during the demo. It starts at the
/// units of the first order. The later order adds units, and the first kill adds the backup set.
pub(super) fn check_feature_use(
    observed: &DemoObservations<'_>,
    first_kill_ms: u64,
) -> Vec<FeatureUse> {
    let mut features =
        overall_feature_use(observed.call_intervals, observed.all_intervals, observed.entitled);
    let [after_first_order, after_later_order] = observed.production_units;
    // Check each early phase, from the start until `end_ms`, against the limit of that phase.
    for (end_ms, entitled) in [
        (observed.later_order_at_ms.min(first_kill_ms), after_first_order),
        (first_kill_ms, after_later_order),
    ] {
        let phase_uses =
            use_summary::use_by_feature(&clip_intervals(observed.call_intervals, end_ms), entitled);
        for feature_use in &mut features {
            let in_phase = phase_uses.iter().find(|used| used.feature == feature_use.feature);
            let over_issued_in_phase_ms = in_phase.map_or(0, |used| used.over_issued_ms);
            feature_use.over_issued_ms = feature_use.over_issued_ms.max(over_issued_in_phase_ms);
        }
    }
    features
}

/// Checks the use over the whole demo. The peak, `most_in_use`, leaves out the final check, because
/// that uses all units at the same time.
fn overall_feature_use(
    call_intervals: &[UseInterval],
    all_intervals: &[UseInterval],
    entitled: &BTreeMap<String, u64>,
) -> Vec<FeatureUse> {
    let mut features = use_summary::use_by_feature(all_intervals, entitled);
    let uses_by_calls = use_summary::use_by_feature(call_intervals, entitled);
    for feature_use in &mut features {
        let by_calls = uses_by_calls.iter().find(|used| used.feature == feature_use.feature);
        feature_use.most_in_use = by_calls.map_or(0, |used| used.most_in_use);
    }
    features
}

/// Returns the parts of the intervals that lie before `end_ms`.
fn clip_intervals(intervals: &[UseInterval], end_ms: u64) -> Vec<UseInterval> {
    let before = intervals.iter().filter(|interval| interval.from_ms < end_ms);
    before
        .map(|interval| UseInterval { until_ms: interval.until_ms.min(end_ms), ..interval.clone() })
        .collect()
}
