//! The usage time series: how many units of each licensed feature were in use, minute by minute,
//! at each site and in the whole cluster.
//!
//! The leader samples the reports of all nodes ([`HistoryRecorder`]) and makes one [`UseRecord`]
//! per minute. Every node stores all records, compressed into blocks ([`HistoryBlock`]).
//!
//! Gaps are not filled in: each record has a *coverage*, the seconds for which the usage is known.
//! While a node is silent or cut off from the leader, the usage of its site is unknown, and so is
//! that of the whole cluster.

mod block;
mod column;
mod recorder;

use std::collections::BTreeMap;

pub use block::{HistoryBlock, LocationFilter, MAX_SLOTS, MalformedHistory, UseBySlot};
pub use recorder::{
    ClusterRoster, HistoryRecorder, LatestNodeReport, MinuteRecord, SAMPLE_INTERVAL_MS,
    UnlicensedTotals,
};
use serde::{Deserialize, Serialize};

use crate::id::{FeatureId, SiteName};

/// A site, or the whole cluster (`None`).
pub type HistoryLocation = Option<SiteName>;

/// The usage of one feature at one location during one interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsedUnits {
    /// Unit-seconds: the units in use, summed over the covered seconds. Divide it by the coverage
    /// to get the mean.
    pub unit_s: u64,
    /// The maximum number of units that were in use at the same time.
    pub peak: u64,
    /// The maximum number of units that queued requests waited for at the same time.
    pub waiting: u64,
    /// How many phone callers had to go without a license.
    #[serde(rename = "without")]
    pub unlicensed_callers: u64,
}

/// The usage during one interval: a minute, or a longer time if records were merged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UseRecord {
    /// For how many seconds the usage is known. A missing location has no coverage.
    #[serde(rename = "known_s")]
    pub coverage_s: BTreeMap<HistoryLocation, u64>,
    /// A missing feature was not used during the covered time.
    pub used: BTreeMap<FeatureId, BTreeMap<HistoryLocation, UsedUnits>>,
}

impl UsedUnits {
    /// Merges in the usage of another interval: sums are added, and the higher peaks remain.
    pub fn add(&mut self, other: &Self) {
        self.unit_s = self.unit_s.saturating_add(other.unit_s);
        self.peak = self.peak.max(other.peak);
        self.waiting = self.waiting.max(other.waiting);
        self.unlicensed_callers = self.unlicensed_callers.saturating_add(other.unlicensed_callers);
    }
}

impl UseRecord {
    /// Merges in the record of another interval.
    pub fn add(&mut self, other: &Self) {
        for (location, seconds) in &other.coverage_s {
            *self.coverage_s.entry(location.clone()).or_default() += seconds;
        }
        for (feature, locations) in &other.used {
            let used = self.used.entry(feature.clone()).or_default();
            for (location, units) in locations {
                used.entry(location.clone()).or_default().add(units);
            }
        }
    }
}
