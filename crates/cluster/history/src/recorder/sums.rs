//! Running sums of the units in use: by feature at each site and in the whole cluster, and by pool
//! in the whole cluster. The recorder applies the changes of all nodes in the order of time. So the
//! largest sum is the true peak, and not the sum of peaks that the nodes had at different times.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use leasehold_ledger::id::{FeatureId, PoolId, SiteName};
use leasehold_ledger::time::Moment;
use leasehold_ledger::usage::peaks::PeakTracker;

use crate::{ClusterRoster, HistoryLocation, UseRecord};

/// Peaks of pools stay this long, which is longer than the time between two polls.
const POOL_PEAKS_WINDOW_MS: u64 = 10_000;

#[derive(Debug)]
pub(crate) struct UseSums {
    /// Includes pools that the ledger has dropped, whose units may still have to be subtracted.
    features: BTreeMap<PoolId, FeatureId>,
    pools_by_feature: BTreeMap<FeatureId, Vec<PoolId>>,
    by_feature: BTreeMap<FeatureId, BTreeMap<HistoryLocation, u64>>,
    by_pool: BTreeMap<PoolId, u64>,
    /// Pools that have risen since the peaks were last recorded.
    risen: BTreeSet<PoolId>,
    pub(crate) pool_peaks: PeakTracker,
}

impl UseSums {
    pub(crate) fn new() -> Self {
        Self {
            features: BTreeMap::new(),
            pools_by_feature: BTreeMap::new(),
            by_feature: BTreeMap::new(),
            by_pool: BTreeMap::new(),
            risen: BTreeSet::new(),
            pool_peaks: PeakTracker::new(POOL_PEAKS_WINDOW_MS),
        }
    }

    pub(crate) fn knows_pools(&self) -> bool {
        !self.features.is_empty()
    }

    pub(crate) fn learn_pools(&mut self, roster: &ClusterRoster) {
        for (pool, feature) in &roster.features {
            if let Entry::Vacant(unknown) = self.features.entry(*pool) {
                unknown.insert(feature.clone());
                self.pools_by_feature.entry(feature.clone()).or_default().push(*pool);
            }
        }
    }

    /// Changes one node's share of a pool from `before` to `after`.
    pub(crate) fn change(&mut self, site: &SiteName, pool: PoolId, before: u64, after: u64) {
        let Some(feature) = self.features.get(&pool) else { return };
        let change = |sum: &mut u64| *sum = sum.saturating_sub(before).saturating_add(after);
        change(self.by_pool.entry(pool).or_default());
        let by_location = self.by_feature.entry(feature.clone()).or_default();
        change(by_location.entry(None).or_default());
        change(by_location.entry(Some(site.clone())).or_default());
        if after > before {
            self.risen.insert(pool);
        }
    }

    /// Records the present sums of the pools that have risen as peaks, if they are.
    pub(crate) fn record_peaks(
        &mut self,
        at_ms: u64,
        roster: &ClusterRoster,
        record: &mut UseRecord,
    ) {
        // The clocks of two nodes are aligned only within a round trip, so a unit that has just
        // changed nodes may be in the sums twice.
        let capped_units = |pool: &PoolId| {
            let units = self.by_pool.get(pool).copied().unwrap_or(0);
            roster.max_units.get(pool).map_or(units, |max_units| units.min(*max_units))
        };
        for pool in std::mem::take(&mut self.risen) {
            self.pool_peaks.record(Moment(at_ms), pool, capped_units(&pool));
            let feature = &self.features[&pool];
            let pools = self.pools_by_feature[feature].iter();
            let max_units = pools.map(capped_units).fold(0, u64::saturating_add);
            for (location, units) in
                self.by_feature[feature].iter().filter(|(_, units)| **units > 0)
            {
                let used = record.used_mut(feature, location);
                used.peak = used.peak.max((*units).min(max_units));
            }
        }
    }

    /// Makes the next [`UseSums::record_peaks`] look at all pools.
    pub(crate) fn mark_all_risen(&mut self, at_ms: u64) {
        self.pool_peaks.rotate_windows(Moment(at_ms));
        self.risen
            .extend(self.by_pool.iter().filter(|(_, units)| **units > 0).map(|(pool, _)| pool));
    }

    pub(crate) fn of_pool(&self, pool: PoolId) -> u64 {
        self.by_pool.get(&pool).copied().unwrap_or(0)
    }

    /// The units of each feature that are in use in the whole cluster.
    pub(crate) fn in_use(&self) -> impl Iterator<Item = (&FeatureId, u64)> {
        self.by_feature.iter().filter_map(|(feature, units)| Some((feature, *units.get(&None)?)))
    }

    /// For each feature, the sum of its pools' peaks in the last seconds.
    pub(crate) fn recent_peaks(&self) -> BTreeMap<&FeatureId, u64> {
        let mut sums: BTreeMap<&FeatureId, u64> = BTreeMap::new();
        for (pool, peak) in self.pool_peaks.by_pool() {
            let sum = sums.entry(&self.features[&pool]).or_default();
            *sum = sum.saturating_add(peak);
        }
        sums
    }

    /// Adds one second at the present sums, for the locations where they are complete.
    pub(crate) fn record_second(&self, known: &BTreeSet<HistoryLocation>, record: &mut UseRecord) {
        for location in known {
            *record.coverage_s.entry(location.clone()).or_default() += 1;
        }
        for (feature, by_location) in &self.by_feature {
            for (location, units) in by_location {
                if *units > 0 && known.contains(location) {
                    let used = record.used_mut(feature, location);
                    used.unit_s = used.unit_s.saturating_add(*units);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_on_standby_gives_a_peak_no_room_above_the_units_in_force() {
        let feature: FeatureId = "cpa".parse().unwrap();
        let [production, standby] = [PoolId(1), PoolId(2)];
        let roster = ClusterRoster {
            features: [(production, feature.clone()), (standby, feature.clone())].into(),
            max_units: [(production, 10), (standby, 5)].into(),
            ..ClusterRoster::default()
        };
        let mut sums = UseSums::new();
        sums.learn_pools(&roster);
        sums.change(&"east".parse().unwrap(), production, 0, 10);
        sums.change(&"west".parse().unwrap(), production, 0, 1);
        let mut record = UseRecord::default();
        sums.record_peaks(0, &roster, &mut record);
        assert_eq!(record.used[&feature][&None].peak, 10);
        assert_eq!(sums.pool_peaks.by_pool()[&production], 10);
    }
}
