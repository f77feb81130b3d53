//! The usage time series: how many units of each licensed feature were in use, minute by minute,
//! at each site and in the whole cluster.
//!
//! The leader merges what all nodes have seen ([`HistoryRecorder`]) into one [`UseRecord`] per
//! minute. Every node stores all records, compressed into blocks ([`HistoryBlock`]).
//!
//! Gaps are not filled in: each record has a *coverage*, the seconds for which the usage is known,
//! and says for how many seconds its counts of calls are not exact.

pub mod archive;
mod block;
pub mod calendar;
pub mod capacity;
mod column;
pub mod denial_log;
mod health;
mod policy_denials;
pub mod query;
mod recorder;
mod tenant_columns;
pub mod tenant_query;
mod tenants;

use std::collections::BTreeMap;

use leasehold_ledger::id::{FeatureId, SiteName};
use leasehold_ledger::is_default;
use leasehold_messages::activity::CallFailure;
use serde::{Deserialize, Serialize};

pub use crate::recorder::roster::ClusterRoster;
pub use crate::recorder::shortage::Shortage;
pub use crate::recorder::state::{RecorderState, UNKNOWN_FEATURE};
pub use block::{HistoryBlock, LocationFilter, MAX_SLOTS, MalformedHistory, UseBySlot};
pub use health::{CallerHealth, HarmedCalls};
pub use policy_denials::{PolicyDenials, RuleCount};
pub use recorder::{HistoryRecorder, LatestNodeReport, POLL_INTERVAL_MS};
pub use tenant_columns::TenantColumns;
pub use tenants::{TenantDemand, TenantRecord, TenantUse};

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
    /// How many running calls lost their license.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lost_calls: u64,
}

/// For how many seconds calls were counted, and for how many of these a count is not exact. All are
/// 0 in the records of older software.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallerCoverage {
    pub recorded_s: u64,
    pub denied_uncertain_s: u64,
    pub lost_uncertain_s: u64,
}

/// The usage during one interval: a minute, or a longer time if records were merged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UseRecord {
    /// For how many seconds the usage is known. A missing location has no coverage.
    #[serde(rename = "known_s")]
    pub coverage_s: BTreeMap<HistoryLocation, u64>,
    /// A missing feature was not used during the covered time.
    pub used: BTreeMap<FeatureId, BTreeMap<HistoryLocation, UsedUnits>>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub callers: CallerCoverage,
    /// The most units that production sets had in force. It is not known for a missing feature.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub bought: BTreeMap<FeatureId, u64>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub shortages: BTreeMap<FeatureId, Shortage>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub tenants: TenantRecord,
}

/// What was used in one minute. Releases up to 0.6.0 also stored a key `counted`, which readers skip.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MinuteRecord {
    /// Minutes since the Unix epoch.
    pub number: u64,
    pub record: UseRecord,
    /// `None` in an empty record, and in one that release 0.2.0 has stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<RecorderState>,
}

impl MinuteRecord {
    /// The open minute that follows this complete one: it has the checkpoint, and no record yet.
    #[must_use]
    pub fn checkpoint(&self) -> Self {
        Self { state: self.state.clone(), ..Self::default() }
    }

    /// Drops the names and addresses of engines, which no node writes to its data directory.
    #[must_use]
    pub fn without_clients(mut self) -> Self {
        if let Some(state) = &mut self.state {
            state.health.forget_clients();
            state.undecided.iter_mut().for_each(recorder::callers::UndecidedCaller::forget_client);
        }
        self
    }

    /// Orders the copies that nodes have of the open minute. A new leader resumes the highest.
    #[must_use]
    pub fn progress(&self) -> (u64, u64) {
        let as_of_s = self.state.as_ref().map_or(0, |state| state.health.as_of_s);
        (self.number.max(as_of_s / 60), as_of_s)
    }
}

impl CallerCoverage {
    pub fn add(&mut self, other: Self) {
        self.recorded_s = self.recorded_s.saturating_add(other.recorded_s);
        self.denied_uncertain_s = self.denied_uncertain_s.saturating_add(other.denied_uncertain_s);
        self.lost_uncertain_s = self.lost_uncertain_s.saturating_add(other.lost_uncertain_s);
    }
}

impl UsedUnits {
    /// Merges in the usage of another interval: sums are added, and the higher peaks remain.
    pub fn add(&mut self, other: &Self) {
        self.unit_s = self.unit_s.saturating_add(other.unit_s);
        self.peak = self.peak.max(other.peak);
        self.waiting = self.waiting.max(other.waiting);
        self.unlicensed_callers = self.unlicensed_callers.saturating_add(other.unlicensed_callers);
        self.lost_calls = self.lost_calls.saturating_add(other.lost_calls);
    }
}

impl UseRecord {
    /// Merges in the record of another interval.
    pub fn add(&mut self, other: &Self) {
        self.callers.add(other.callers);
        self.add_bought(&other.bought);
        self.tenants.add(&other.tenants);
        for (feature, shortage) in &other.shortages {
            self.shortages.entry(feature.clone()).or_default().add(*shortage);
        }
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

    /// How much the record knows. Of two records for one interval, the one that knows more is stored.
    #[must_use]
    pub fn weight(&self) -> u64 {
        let coverage_s = self.coverage_s.values().copied().chain([self.tenants.known_s]);
        coverage_s.fold(self.callers.recorded_s, u64::saturating_add)
    }

    fn add_bought(&mut self, bought: &BTreeMap<FeatureId, u64>) {
        for (feature, units) in bought {
            let most = self.bought.entry(feature.clone()).or_default();
            *most = (*most).max(*units);
        }
    }

    fn used_mut(&mut self, feature: &FeatureId, location: &HistoryLocation) -> &mut UsedUnits {
        self.used.entry(feature.clone()).or_default().entry(location.clone()).or_default()
    }

    fn count_call(&mut self, failure: CallFailure, feature: &FeatureId, site: &SiteName) {
        for location in [Some(site.clone()), None] {
            let used = self.used_mut(feature, &location);
            match failure {
                CallFailure::Denied => used.unlicensed_callers += 1,
                CallFailure::LostLicense => used.lost_calls += 1,
            }
        }
    }
}
