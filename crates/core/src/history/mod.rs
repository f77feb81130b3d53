//! The history of use: how many units of each feature were in use, minute by minute.
//!
//! The leader samples the reports of all nodes ([`Recorder`]) and makes one [`UseRecord`] a minute. Every
//! node keeps all records, packed into blocks ([`Block`]).
//!
//! A number is only recorded for the time in which it was known. While a node is silent or isolated,
//! nothing is known of its site, and so of the whole cluster.

mod block;
mod column;
mod recorder;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use block::{Block, Malformed, Places, SLOTS_MAX, UseBySlot};
pub use recorder::{Counted, Minute, NodeUse, Recorder, Roster, SAMPLE_MS};

use crate::id::{FeatureId, SiteName};

/// A site, or the whole cluster (`None`).
pub type Place = Option<SiteName>;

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
    pub without: u64,
}

/// What was used in a minute, or in another length of time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UseRecord {
    /// For how many seconds the use is known. A place that is not here is not known at all.
    pub known_s: BTreeMap<Place, u64>,
    /// A feature that is not here was not used at any known time.
    pub used: BTreeMap<FeatureId, BTreeMap<Place, UsedUnits>>,
}

impl UsedUnits {
    pub fn add(&mut self, other: &Self) {
        self.unit_s = self.unit_s.saturating_add(other.unit_s);
        self.peak = self.peak.max(other.peak);
        self.waiting = self.waiting.max(other.waiting);
        self.without = self.without.saturating_add(other.without);
    }
}

impl UseRecord {
    /// Adds what was used at another time.
    pub fn add(&mut self, other: &Self) {
        for (place, known_s) in &other.known_s {
            *self.known_s.entry(place.clone()).or_default() += known_s;
        }
        for (feature, places) in &other.used {
            let used = self.used.entry(feature.clone()).or_default();
            for (place, other) in places {
                used.entry(place.clone()).or_default().add(other);
            }
        }
    }
}
