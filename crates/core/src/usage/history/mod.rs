//! The history of use: how many units of each feature were in use, minute by minute.
//!
//! The leader samples the reports of all nodes ([`HistoryRecorder`]) and makes one [`UseRecord`] a minute. Every
//! node keeps all records, packed into blocks ([`HistoryBlock`]).
//!
//! A number is only recorded for the time in which it was known. While a node is silent or isolated,
//! nothing is known of its site, and so of the whole cluster.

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

/// The use of one feature at one place over some time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsedUnits {
    /// Units in use, added up over the seconds in which they were known.
    pub unit_s: u64,
    /// The most units that were in use at the same time.
    pub peak: u64,
    /// The most units that requests waited for at the same time.
    pub waiting: u64,
    /// Callers that went without a license.
    #[serde(rename = "without")]
    pub unlicensed_callers: u64,
}

/// What was used in a minute, or in another length of time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UseRecord {
    /// For how many seconds the use is known. A place that is not here is not known at all.
    #[serde(rename = "known_s")]
    pub coverage_s: BTreeMap<HistoryLocation, u64>,
    /// A feature that is not here was not used at any known time.
    pub used: BTreeMap<FeatureId, BTreeMap<HistoryLocation, UsedUnits>>,
}

impl UsedUnits {
    pub fn add(&mut self, other: &Self) {
        self.unit_s = self.unit_s.saturating_add(other.unit_s);
        self.peak = self.peak.max(other.peak);
        self.waiting = self.waiting.max(other.waiting);
        self.unlicensed_callers = self.unlicensed_callers.saturating_add(other.unlicensed_callers);
    }
}

impl UseRecord {
    /// Adds what was used at another time.
    pub fn add(&mut self, other: &Self) {
        for (place, known_s) in &other.coverage_s {
            *self.coverage_s.entry(place.clone()).or_default() += known_s;
        }
        for (feature, places) in &other.used {
            let used = self.used.entry(feature.clone()).or_default();
            for (place, other) in places {
                used.entry(place.clone()).or_default().add(other);
            }
        }
    }
}
