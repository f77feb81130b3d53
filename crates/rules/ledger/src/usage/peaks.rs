//! A high-water mark over a recent time window: the maximum number of units of each pool (one
//! feature of one license set) that were in use at the same time.
//!
//! Metrics and the usage history poll the units in use. A checkout may begin and end between two
//! polls, so that neither would see it. The peak still shows it.

use std::collections::BTreeMap;

use crate::id::PoolId;
use crate::time::Moment;

/// Tracks peaks in fixed windows, and remembers the current window and the previous one. So a
/// reader that polls at least once per window misses no peak.
#[derive(Clone, Debug)]
pub struct PeakTracker {
    window_ms: u64,
    /// The number of the current window: the time divided by `window_ms`.
    window_index: u64,
    current: BTreeMap<PoolId, u64>,
    previous: BTreeMap<PoolId, u64>,
}

impl PeakTracker {
    /// # Panics
    /// If `window_ms` is 0, the first call that takes the time panics.
    #[must_use]
    pub fn new(window_ms: u64) -> Self {
        Self { window_ms, window_index: 0, current: BTreeMap::new(), previous: BTreeMap::new() }
    }

    /// Records that `in_use` units of a pool are in use now.
    pub fn record(&mut self, now: Moment, pool: PoolId, in_use: u64) {
        self.rotate_windows(now);
        let peak = self.current.entry(pool).or_default();
        *peak = in_use.max(*peak);
    }

    /// Advances to the window of `now`, and drops peaks that are older than the window before it.
    pub fn rotate_windows(&mut self, now: Moment) {
        let window = now.0 / self.window_ms;
        if window == self.window_index {
            return;
        }
        let finished = std::mem::take(&mut self.current);
        self.previous = if window == self.window_index + 1 { finished } else { BTreeMap::new() };
        self.window_index = window;
    }

    /// The peak of each pool over the current and the previous window.
    #[must_use]
    pub fn by_pool(&self) -> BTreeMap<PoolId, u64> {
        let mut peaks = self.previous.clone();
        for (pool, peak) in &self.current {
            let max_peak = peaks.entry(*pool).or_default();
            *max_peak = (*max_peak).max(*peak);
        }
        peaks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peak_is_remembered_for_one_to_two_windows() {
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
