//! The part of a report that divides usage by license set, so that the vendor can tell a trial from a purchase.

use serde::{Deserialize, Serialize};

use super::report::is_zero;
use crate::entitlement::{Date, SetKind};
use crate::names::{FeatureId, Series, SetName};

/// All that one series has counted for one pool in one period. No number ever falls.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedSetUse {
    #[serde(with = "crate::as_text")]
    pub series: Series,
    /// The first day of the period: a month for work, and a day for burst use. `None`: it is not known.
    pub from: Option<Date>,
    #[serde(flatten)]
    pub pool: NamedPool,
    #[serde(flatten)]
    pub counts: SetCounts,
}

/// One feature of one license set.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NamedPool {
    pub set: SetName,
    pub kind: SetKind,
    pub feature: FeatureId,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SetCounts {
    #[serde(skip_serializing_if = "is_zero")]
    pub recognitions: u64,
    #[serde(skip_serializing_if = "is_zero")]
    pub syntheses: u64,
    #[serde(skip_serializing_if = "is_zero")]
    pub cpa_results: u64,
    /// Burst units multiplied by the seconds for which they were in use above the bought units.
    #[serde(skip_serializing_if = "is_zero")]
    pub burst_seconds: u64,
    /// The most such units in one second.
    #[serde(skip_serializing_if = "is_zero")]
    pub burst_peak: u64,
}

impl SetCounts {
    pub fn add(&mut self, other: &Self) {
        self.recognitions = self.recognitions.saturating_add(other.recognitions);
        self.syntheses = self.syntheses.saturating_add(other.syntheses);
        self.cpa_results = self.cpa_results.saturating_add(other.cpa_results);
        self.burst_seconds = self.burst_seconds.saturating_add(other.burst_seconds);
        self.burst_peak = self.burst_peak.max(other.burst_peak);
    }
}
