//! The most units of each pool that were in use at the same time within the last seconds. A call
//! may be shorter than the time between two looks, and neither look would show its units.

use std::collections::BTreeMap;

use crate::id::PoolId;
use crate::time::Moment;

/// Peaks are kept for the present window and the one before it. So a look at least once per window
/// misses no peak.
#[derive(Clone, Debug)]
pub struct PeakTracker {
    window_ms: u64,
    /// The number of the present window.
    window_index: u64,
    current: BTreeMap<PoolId, u64>,
    previous: BTreeMap<PoolId, u64>,
}

impl PeakTracker {
    /// # Panics
    /// Later, if `window_ms` is 0.
    #[must_use]
    pub fn new(window_ms: u64) -> Self {
        Self { window_ms, window_index: 0, current: BTreeMap::new(), previous: BTreeMap::new() }
    }

    /// Notes that `in_use` units of a pool are in use now.
    pub fn record(&mut self, now: Moment, pool: PoolId, in_use: u64) {
        self.rotate_windows(now);
        let peak = self.current.entry(pool).or_default();
        *peak = in_use.max(*peak);
    }

    /// Forgets the peaks of windows that have passed.
    pub fn rotate_windows(&mut self, now: Moment) {
        let window = now.0 / self.window_ms;
        if window == self.window_index {
            return;
        }
        let passed = std::mem::take(&mut self.current);
        self.previous = if window == self.window_index + 1 { passed } else { BTreeMap::new() };
        self.window_index = window;
    }

    /// The peak of each pool that was noted within these windows.
    #[must_use]
    pub fn by_pool(&self) -> BTreeMap<PoolId, u64> {
        let mut peaks = self.previous.clone();
        for (pool, peak) in &self.current {
            let known = peaks.entry(*pool).or_default();
            *known = (*known).max(*peak);
        }
        peaks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peak_is_kept_for_one_to_two_windows() {
        let pool = PoolId(0);
        let mut peaks = PeakTracker::new(1_000);
        peaks.record(Moment(1_900), pool, 10);
        peaks.record(Moment(1_950), pool, 4);
        peaks.record(Moment(2_100), pool, 3);
        assert_eq!(peaks.by_pool(), BTreeMap::from([(pool, 10)]));
        peaks.rotate_windows(Moment(3_000));
        assert_eq!(peaks.by_pool(), BTreeMap::from([(pool, 3)]));
        peaks.rotate_windows(Moment(5_000));
        assert_eq!(peaks.by_pool(), BTreeMap::new());
    }
}
