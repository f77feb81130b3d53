//! A sweep-line check for over-issue: were more units (licenses) of a feature ever in use at once
//! than the customer is entitled to? Its input is the intervals in which engines (clients) could
//! use units, as tests and the demo record them in a [`UseLog`](crate::use_log::UseLog).
//!
//! For example, with 2 units entitled and one unit used in each of 0..100, 50..200 and 99..300 ms,
//! the use peaks at 3, and the feature is over-issued for 1 ms, from 99 to 100.
//!
//! All engines use the same clock, so their intervals can be compared. The end of an interval is
//! not part of it: a unit that one engine gives up in a millisecond may be in use by another engine
//! in the same millisecond.

use std::collections::BTreeMap;

use serde::Serialize;

/// The time in which an engine could use these units: from `from_ms` until before `until_ms`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UseInterval {
    /// One `(feature, units)` pair for each feature of the checkout.
    pub lines: Vec<(String, u64)>,
    pub from_ms: u64,
    pub until_ms: u64,
}

/// A snapshot of a [`UseLog`](crate::use_log::UseLog).
#[derive(Clone, Debug, Default)]
pub struct UseSummary {
    /// Phone calls that were licensed at their start.
    pub calls_started: usize,
    /// How often a phone call lost its license before it ended.
    pub calls_lost: usize,
    pub intervals: Vec<UseInterval>,
}

/// The use of one feature, computed from all intervals.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FeatureUse {
    pub feature: String,
    pub entitled: u64,
    /// The peak number of units in use at once.
    pub most_in_use: u64,
    /// For how long more units were in use than entitled.
    pub over_issued_ms: u64,
    /// When more units than entitled were in use for the first time, on the engines' clock.
    pub over_issued_from_ms: Option<u64>,
}

/// Adds up overlapping intervals for each feature. If `entitled` lacks a feature, its limit is 0.
#[must_use]
pub fn use_by_feature(
    intervals: &[UseInterval],
    entitled: &BTreeMap<String, u64>,
) -> Vec<FeatureUse> {
    let mut deltas = use_deltas(intervals);
    // A feature that no engine used still gets a result.
    for feature in entitled.keys() {
        deltas.entry(feature).or_default();
    }
    let feature_uses = deltas.into_iter().map(|(feature, deltas)| {
        sweep(feature, entitled.get(feature).copied().unwrap_or(0), &deltas)
    });
    feature_uses.collect()
}

/// Whether no feature was over-issued.
#[must_use]
pub fn is_within_entitlement(uses: &[FeatureUse]) -> bool {
    uses.iter().all(|used| used.over_issued_ms == 0)
}

impl UseSummary {
    /// Returns the peak number of units of `feature` that were in use at the same time.
    #[must_use]
    pub fn peak_in_use(&self, feature: &str) -> u64 {
        // The peak does not depend on the entitled units, so none are passed.
        let uses = use_by_feature(&self.intervals, &BTreeMap::new());
        uses.iter().find(|used| used.feature == feature).map_or(0, |used| used.most_in_use)
    }

    /// Returns the longest unbroken time in which fewer than `units` of `feature` were in use.
    #[must_use]
    pub fn longest_time_below(
        &self,
        feature: &str,
        units: u64,
        from_ms: u64,
        until_ms: u64,
    ) -> u64 {
        let mut in_use = 0;
        let mut longest = 0;
        // The start of the current stretch below `units`, or `None` while the use is not below.
        let mut below_since = Some(from_ms);
        let deltas = use_deltas(&self.intervals);
        for (at_ms, delta) in deltas.get(feature).into_iter().flatten() {
            in_use += delta;
            let at_ms = (*at_ms).clamp(from_ms, until_ms);
            if in_use >= i128::from(units) {
                longest = longest.max(below_since.take().map_or(0, |since| at_ms - since));
            } else {
                below_since.get_or_insert(at_ms);
            }
        }
        longest.max(below_since.map_or(0, |since| until_ms - since))
    }

    /// Returns how many uses began in a span of time.
    #[must_use]
    pub fn count_started_between(&self, from_ms: u64, until_ms: u64) -> usize {
        let is_within = |interval: &&UseInterval| (from_ms..until_ms).contains(&interval.from_ms);
        self.intervals.iter().filter(is_within).count()
    }
}

/// Returns for each feature when its use changes, and by how many units.
pub(crate) fn use_deltas(intervals: &[UseInterval]) -> BTreeMap<&str, BTreeMap<u64, i128>> {
    let mut deltas: BTreeMap<&str, BTreeMap<u64, i128>> = BTreeMap::new();
    for UseInterval { lines, from_ms, until_ms } in intervals {
        if from_ms >= until_ms {
            continue;
        }
        for (feature, units) in lines {
            let feature_deltas = deltas.entry(feature).or_default();
            *feature_deltas.entry(*from_ms).or_default() += i128::from(*units);
            *feature_deltas.entry(*until_ms).or_default() -= i128::from(*units);
        }
    }
    deltas
}

/// Computes the use of one feature. `deltas` has the sum of all changes at each time.
fn sweep(feature: &str, entitled: u64, deltas: &BTreeMap<u64, i128>) -> FeatureUse {
    let mut feature_use = FeatureUse {
        feature: feature.to_owned(),
        entitled,
        most_in_use: 0,
        over_issued_ms: 0,
        over_issued_from_ms: None,
    };
    let mut in_use = 0;
    let mut since_ms = 0;
    for (at_ms, delta) in deltas {
        // `in_use` was constant from `since_ms` until this change.
        if in_use > i128::from(entitled) {
            feature_use.over_issued_ms += at_ms - since_ms;
            feature_use.over_issued_from_ms.get_or_insert(since_ms);
        }
        in_use += delta;
        since_ms = *at_ms;
        feature_use.most_in_use =
            feature_use.most_in_use.max(u64::try_from(in_use).unwrap_or(u64::MAX));
    }
    feature_use
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interval(feature: &str, units: u64, from_ms: u64, until_ms: u64) -> UseInterval {
        UseInterval { lines: vec![(feature.to_owned(), units)], from_ms, until_ms }
    }

    fn entitled(pairs: &[(&str, u64)]) -> BTreeMap<String, u64> {
        pairs.iter().map(|(feature, units)| ((*feature).to_owned(), *units)).collect()
    }

    #[test]
    fn an_over_issue_of_one_unit_for_one_millisecond_is_caught() {
        let intervals =
            [interval("cpa", 1, 0, 100), interval("cpa", 1, 50, 200), interval("cpa", 1, 99, 300)];
        let uses = use_by_feature(&intervals, &entitled(&[("cpa", 2)]));
        assert_eq!(uses.len(), 1);
        assert_eq!((uses[0].most_in_use, uses[0].over_issued_ms), (3, 1));
        assert_eq!(uses[0].over_issued_from_ms, Some(99));
        assert!(!is_within_entitlement(&uses));
    }

    #[test]
    fn a_unit_may_change_hands_within_a_millisecond() {
        let intervals = [interval("cpa", 2, 0, 100), interval("cpa", 2, 100, 200)];
        let uses = use_by_feature(&intervals, &entitled(&[("cpa", 2)]));
        assert_eq!((uses[0].most_in_use, uses[0].over_issued_ms), (2, 0));
        assert!(is_within_entitlement(&uses));
    }

    #[test]
    fn each_feature_is_counted_separately_even_in_one_interval() {
        let both = UseInterval {
            lines: vec![("asr.tier1".to_owned(), 3), ("cpa".to_owned(), 1)],
            from_ms: 10,
            until_ms: 20,
        };
        let intervals = [both, interval("cpa", 1, 15, 30)];
        let uses = use_by_feature(&intervals, &entitled(&[("asr.tier1", 3), ("cpa", 1)]));
        assert_eq!((uses[0].feature.as_str(), uses[0].most_in_use), ("asr.tier1", 3));
        assert_eq!(uses[0].over_issued_ms, 0);
        assert_eq!((uses[1].feature.as_str(), uses[1].over_issued_ms), ("cpa", 5));
    }

    #[test]
    fn the_longest_time_below_a_level_counts_both_ends() {
        // No unit is in use before 5, from 10 to 17, and from 20 on.
        let intervals = vec![interval("cpa", 1, 5, 10), interval("cpa", 1, 17, 20)];
        let summary = UseSummary { calls_started: 2, calls_lost: 0, intervals };
        assert_eq!(summary.longest_time_below("cpa", 1, 0, 20), 7);
        assert_eq!(summary.longest_time_below("cpa", 1, 0, 40), 20);
        assert_eq!((summary.peak_in_use("cpa"), summary.count_started_between(5, 17)), (1, 1));
    }

    #[test]
    fn any_use_of_a_feature_without_an_entitlement_is_over_issued() {
        let uses = use_by_feature(&[interval("asr.none", 1, 5, 6)], &BTreeMap::new());
        assert_eq!((uses[0].entitled, uses[0].over_issued_ms), (0, 1));
    }

    #[test]
    fn empty_intervals_and_unused_features_count_nothing() {
        let intervals = [interval("cpa", 9, 7, 7), interval("cpa", 9, 8, 3)];
        let uses = use_by_feature(&intervals, &entitled(&[("cpa", 1), ("tts.emma", 4)]));
        assert_eq!(uses.len(), 2);
        assert!(uses.iter().all(|used| used.most_in_use == 0));
        assert!(is_within_entitlement(&uses));
    }

    #[test]
    fn two_over_issues_add_up_and_the_first_start_is_reported() {
        let intervals =
            [interval("cpa", 2, 10, 13), interval("cpa", 1, 0, 50), interval("cpa", 1, 40, 45)];
        let uses = use_by_feature(&intervals, &entitled(&[("cpa", 1)]));
        assert_eq!((uses[0].over_issued_ms, uses[0].over_issued_from_ms), (8, Some(10)));
        assert_eq!(uses[0].most_in_use, 3);
    }
}
