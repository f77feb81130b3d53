//! The three loads at which service is measured. Each load has its own feature, and a fixed number
//! of phone lines with one call at a time. There are no more lines than units (licenses), so a unit
//! is free for every caller.

use std::fmt;
use std::ops::RangeBounds;

use serde::Serialize;

use crate::use_log::FailedCall;
use crate::use_summary::UseInterval;

/// The phone lines for each 100 units. At 70, two of three nodes have almost enough units for all.
pub const LOAD_PERCENTS: [usize; 3] = [70, 90, 100];

/// The callers at one load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct LoadDenials {
    pub load_percent: usize,
    /// Those who were served, or denied needlessly.
    pub callers: usize,
    pub denied: usize,
}

/// The callers at each load, in the order of [`LOAD_PERCENTS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct DenialsByLoad(pub [LoadDenials; 3]);

impl DenialsByLoad {
    /// Counts the callers who arrived in `span_ms`. `features` has the feature of each load.
    #[must_use]
    pub fn count(
        features: [&str; 3],
        needless: &[FailedCall],
        intervals: &[UseInterval],
        span_ms: &impl RangeBounds<u64>,
    ) -> Self {
        let mut loads = Self::default();
        for (load, feature) in loads.0.iter_mut().zip(features) {
            let denied = needless.iter().filter(|caller| {
                let is_in_span =
                    span_ms.contains(&caller.from_ms) || span_ms.contains(&caller.until_ms);
                is_in_span && caller.feature == feature
            });
            let served = intervals.iter().filter(|call| {
                span_ms.contains(&call.from_ms) && call.lines.iter().any(|line| line.0 == feature)
            });
            load.denied = denied.count();
            load.callers = load.denied + served.count();
        }
        loads
    }

    /// Adds the callers of another run.
    pub fn merge(&mut self, other: Self) {
        for (load, other) in self.0.iter_mut().zip(other.0) {
            load.callers += other.callers;
            load.denied += other.denied;
        }
    }

    #[must_use]
    pub fn percents_denied(&self) -> [f64; 3] {
        self.0.map(|load| 100.0 * load.denied as f64 / load.callers.max(1) as f64)
    }
}

impl Default for DenialsByLoad {
    fn default() -> Self {
        Self(LOAD_PERCENTS.map(|load_percent| LoadDenials { load_percent, callers: 0, denied: 0 }))
    }
}

impl fmt::Display for DenialsByLoad {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} % denied at {} % load ({})",
            self.percents_denied().map(|percent| format!("{percent:.1}")).join(" / "),
            self.0.map(|load| load.load_percent.to_string()).join(" / "),
            self.0.map(|load| format!("{} of {}", load.denied, load.callers)).join(", "),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_load_counts_the_callers_of_its_feature_within_the_span() {
        let calls = [("a", 5), ("a", 10), ("b", 15), ("other", 15)].map(|(feature, from_ms)| {
            UseInterval { lines: vec![(feature.to_owned(), 1)], from_ms, until_ms: 99 }
        });
        let denied = [("a", 8), ("b", 9), ("c", 20)].map(|(feature, from_ms)| FailedCall {
            feature: feature.to_owned(),
            from_ms,
            until_ms: from_ms + 1,
        });
        assert_eq!(
            DenialsByLoad::count(["a", "b", "c"], &denied, &calls, &(10..20)).to_string(),
            "0.0 / 50.0 / 0.0 % denied at 70 / 90 / 100 % load (0 of 1, 1 of 2, 0 of 0)"
        );
    }
}
