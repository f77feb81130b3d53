//! Usage metering: the counters that the vendor bills by, and the batches in which they travel.
//!
//! Engines (the client programs) report their usage, such as the number of speech recognitions, to
//! the *grantor*: the part of a node that handles their checkouts. The node stores the counts on
//! its disk, and then proposes them to the *ledger*, the Raft state machine that holds the
//! cluster's totals.
//!
//! ```text
//!  engine ─Renew, Checkin─▶ grantor ─▶ journal on disk ─AggregateUsage─▶ ledger
//! ```
//!
//! A batch is a [`Segment`]: what one node counted in a few seconds. It has a sequence number and
//! never changes. The ledger remembers each node's last number and accepts only higher ones, so
//! sending a segment is idempotent.
//!
//! | submodule | purpose |
//! |---|---|
//! | [`journal`] | a node's durable outbox for the usage that the ledger does not have yet |
//! | [`peaks`] | the maximum of the units in use within the last seconds |

pub mod journal;
pub mod peaks;
mod sets;
mod tenants;

use std::collections::BTreeMap;

use leasehold_types::entitlement::{Date, SetKind};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::id::{EngineId, FeatureId, PoolId};

pub use leasehold_types::names::Series;
pub use sets::SetUsage;
pub use tenants::{MeteredUsage, TenantUsage};

/// What is counted for a feature. Counts are serialized as a list in this order, so add new
/// counters at the end.
///
/// A new counter also needs a new format level (the cluster-wide version of the log format), which
/// `Command::rules` must return for an `AggregateUsage` that uses the counter. Otherwise members
/// that run older versions would drop the counter, and their ledgers would diverge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum_macros::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum UsageCounter {
    /// New checkouts. Checkouts that were taken over from another node are not included.
    Checkouts,
    /// Units × milliseconds that engines confirmed with a renewal or a check-in.
    UnitMilliseconds,
    /// Speech recognitions that engines performed.
    Recognitions,
    /// Speech syntheses that engines performed.
    Syntheses,
    /// Results of call progress analysis.
    CpaResults,
    /// Milliseconds for which engines continued after their checkout had ended.
    OverrunMilliseconds,
    /// Requests denied because all units were in use.
    DeniedExhausted,
    /// Requests denied because the feature is not available at that site.
    DeniedNotEntitled,
    /// Requests denied because the contract has ended.
    DeniedContractEnded,
    /// Requests denied because the engine was built after the end of its maintenance.
    DeniedMaintenanceEnded,
    /// Requests denied while a failed or stopped node held units.
    /// Needs format level 4.
    DeniedByFailure,
}

impl UsageCounter {
    pub const ALL: [Self; 11] = [
        Self::Checkouts,
        Self::UnitMilliseconds,
        Self::Recognitions,
        Self::Syntheses,
        Self::CpaResults,
        Self::OverrunMilliseconds,
        Self::DeniedExhausted,
        Self::DeniedNotEntitled,
        Self::DeniedContractEnded,
        Self::DeniedMaintenanceEnded,
        Self::DeniedByFailure,
    ];

    /// The name in tables, files and the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// A count for each [`UsageCounter`]. Counts saturate at `u64::MAX`. With a million units in use,
/// the fastest counter, `UnitMilliseconds`, takes 584 years to get there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<u64>", into = "Vec<u64>")]
pub struct CounterValues([u64; UsageCounter::ALL.len()]);

impl CounterValues {
    /// Values that are all 0, except for `counter`.
    #[must_use]
    pub fn single(counter: UsageCounter, count: u64) -> Self {
        let mut counts = Self::default();
        counts.increment(counter, count);
        counts
    }

    #[must_use]
    pub fn get(&self, counter: UsageCounter) -> u64 {
        self.0[counter as usize]
    }

    pub fn increment(&mut self, counter: UsageCounter, amount: u64) {
        let count = &mut self.0[counter as usize];
        *count = count.saturating_add(amount);
    }

    /// Subtracts what was counted by mistake. The count does not fall below 0.
    pub fn decrement(&mut self, counter: UsageCounter, amount: u64) {
        let count = &mut self.0[counter as usize];
        *count = count.saturating_sub(amount);
    }

    pub fn add(&mut self, other: &Self) {
        for (count, amount) in self.0.iter_mut().zip(other.0) {
            *count = count.saturating_add(amount);
        }
    }

    /// The sum of both.
    #[must_use]
    pub fn plus(mut self, other: &Self) -> Self {
        self.add(other);
        self
    }

    /// How much each count is above the same count in `other`, or 0.
    #[must_use]
    pub(crate) fn saturating_sub(mut self, other: &Self) -> Self {
        for (count, amount) in self.0.iter_mut().zip(other.0) {
            *count = count.saturating_sub(amount);
        }
        self
    }

    #[must_use]
    pub fn is_zero(&self) -> bool {
        *self == Self::default()
    }

    /// Whether one of the counts has reached its maximum.
    #[must_use]
    pub fn is_saturated(&self) -> bool {
        self.0.contains(&u64::MAX)
    }
}

/// An older version writes fewer counts: the missing ones are 0. A newer version may write more:
/// the unknown ones are dropped.
impl From<Vec<u64>> for CounterValues {
    fn from(counts: Vec<u64>) -> Self {
        let mut values = Self::default();
        values.0.iter_mut().zip(counts).for_each(|(value, count)| *value = count);
        values
    }
}

impl From<CounterValues> for Vec<u64> {
    fn from(CounterValues(counts): CounterValues) -> Self {
        // Trailing zeros are omitted.
        let length = counts.iter().rposition(|count| *count > 0).map_or(0, |last| last + 1);
        counts[..length].to_vec()
    }
}

/// Counts by feature. Usage of production license sets is counted separately from that of backup
/// sets, which are on standby for outages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<SerializedUsageRow>", into = "Vec<SerializedUsageRow>")]
pub struct UsageCounts(BTreeMap<FeatureId, CountsByKind>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct CountsByKind {
    production: CounterValues,
    backup: CounterValues,
}

/// One serialized row of [`UsageCounts`]. It has no field names, because there are many rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SerializedUsageRow(FeatureId, SetKind, CounterValues);

impl UsageCounts {
    pub fn add(&mut self, feature: &FeatureId, kind: SetKind, counts: &CounterValues) {
        if counts.is_zero() {
            return;
        }
        // Copy the name only if the feature is new here.
        if !self.0.contains_key(feature) {
            self.0.insert(feature.clone(), CountsByKind::default());
        }
        let Some(by_kind) = self.0.get_mut(feature) else { return };
        match kind {
            SetKind::Production | SetKind::Burst => by_kind.production.add(counts),
            SetKind::Backup => by_kind.backup.add(counts),
        }
    }

    pub fn add_all(&mut self, other: &Self) {
        other.rows().for_each(|(feature, kind, counts)| self.add(feature, kind, counts));
    }

    /// Subtracts as much of `wanted` as a row has, and returns that.
    pub(crate) fn take(
        &mut self,
        feature: &FeatureId,
        kind: SetKind,
        wanted: &CounterValues,
    ) -> CounterValues {
        let Some(by_kind) = self.0.get_mut(feature) else { return CounterValues::default() };
        let counts = match kind {
            SetKind::Production | SetKind::Burst => &mut by_kind.production,
            SetKind::Backup => &mut by_kind.backup,
        };
        let rest = counts.saturating_sub(wanted);
        let taken = std::mem::replace(counts, rest).saturating_sub(&rest);
        if *by_kind == CountsByKind::default() {
            self.0.remove(feature);
        }
        taken
    }

    /// No count falls below 0.
    pub fn subtract_all(&mut self, other: &Self) {
        for (feature, kind, counts) in other.rows() {
            self.take(feature, kind, counts);
        }
    }

    /// The sum of both.
    #[must_use]
    pub fn plus(mut self, other: &Self) -> Self {
        self.add_all(other);
        self
    }

    /// The rows that are not zero.
    pub fn rows(&self) -> impl Iterator<Item = (&FeatureId, SetKind, &CounterValues)> {
        let rows = self.0.iter().flat_map(|(feature, CountsByKind { production, backup })| {
            [(feature, SetKind::Production, production), (feature, SetKind::Backup, backup)]
        });
        rows.filter(|(.., counts)| !counts.is_zero())
    }

    #[must_use]
    pub fn get(&self, feature: &FeatureId, kind: SetKind) -> CounterValues {
        let by_kind = self.0.get(feature).copied().unwrap_or_default();
        match kind {
            SetKind::Production | SetKind::Burst => by_kind.production,
            SetKind::Backup => by_kind.backup,
        }
    }

    /// The counts of a feature in sets of both kinds.
    #[must_use]
    pub fn feature_total(&self, feature: &FeatureId) -> CounterValues {
        let rows = self.rows().filter(|(row_feature, ..)| *row_feature == feature);
        rows.fold(CounterValues::default(), |sum, (.., counts)| sum.plus(counts))
    }

    /// Whether no count is lower than in `other`.
    #[must_use]
    pub fn is_at_least(&self, other: &Self) -> bool {
        let is_at_least = |(ours, theirs): (&u64, u64)| *ours >= theirs;
        other.0.iter().all(|(feature, theirs)| {
            let ours = self.0.get(feature).copied().unwrap_or_default();
            ours.production.0.iter().zip(theirs.production.0).all(is_at_least)
                && ours.backup.0.iter().zip(theirs.backup.0).all(is_at_least)
        })
    }

    #[must_use]
    pub fn has_feature(&self, feature: &FeatureId) -> bool {
        self.0.contains_key(feature)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[must_use]
    pub fn feature_count(&self) -> usize {
        self.0.len()
    }

    /// The counts of all features together.
    #[must_use]
    pub fn sum(&self) -> CounterValues {
        self.rows().fold(CounterValues::default(), |sum, (.., counts)| sum.plus(counts))
    }

    /// How many rows have a count that has reached its maximum.
    #[must_use]
    pub(crate) fn saturated_row_count(&self) -> usize {
        self.rows().filter(|(.., counts)| counts.is_saturated()).count()
    }

    /// Removes and returns the rows of the first `max_features` features.
    #[must_use]
    pub(crate) fn take_features(&mut self, max_features: usize) -> Self {
        let first_remaining = self.0.keys().nth(max_features).cloned();
        let rest = first_remaining.map(|feature| self.0.split_off(&feature));
        Self(std::mem::replace(&mut self.0, rest.unwrap_or_default()))
    }
}

impl From<Vec<SerializedUsageRow>> for UsageCounts {
    fn from(rows: Vec<SerializedUsageRow>) -> Self {
        let mut usage = Self::default();
        for SerializedUsageRow(feature, kind, counts) in &rows {
            usage.add(feature, *kind, counts);
        }
        usage
    }
}

impl From<UsageCounts> for Vec<SerializedUsageRow> {
    fn from(usage: UsageCounts) -> Self {
        let rows = usage.rows();
        rows.map(|(feature, kind, counts)| SerializedUsageRow(feature.clone(), kind, *counts))
            .collect()
    }
}

/// The billed units of each burst pool in one second.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BurstSecond {
    pub unix_s: u64,
    pub units: Vec<(PoolId, u64)>,
}

/// What one node has counted in a few seconds. It never changes after it was sealed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Segment {
    /// The series of totals that the counts are added to. A new series begins when the totals can't
    /// be continued, for example after the only node of a cluster was restored.
    pub series: Series,
    /// The sequence number, which rises by one with each segment of a node.
    pub number: u64,
    pub counted: UsageCounts,
    /// The day on which the usage was counted, in the customer's time zone. `None` before format
    /// level 2, or if the day is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub day: Option<Date>,
    /// The part of `counted` that has a tenant. It needs format level 3.
    #[serde(default, skip_serializing_if = "TenantUsage::is_empty")]
    pub by_tenant: TenantUsage,
    /// The work whose license set is known. It needs format level 4.
    #[serde(default, skip_serializing_if = "SetUsage::is_empty")]
    pub by_set: SetUsage,
}

impl Segment {
    /// The first 8 bytes of a SHA-256, to tell a repeated segment from another one with the same
    /// number.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let json = serde_json::to_vec(self);
        debug_assert!(json.is_ok(), "lists of names and numbers are always JSON");
        let digest = Sha256::digest(json.unwrap_or_default());
        digest.iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte))
    }
}

/// Usage that an engine has reported. The engine may retry a report, at any node, until a node has
/// answered. So several nodes may have it, and the ledger counts it once: see
/// [`ReportDeduplicator`](crate::ReportDeduplicator).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineReport {
    pub engine: EngineId,
    /// Each report of an engine has a number of its own, and a retry has the same number.
    pub number: u64,
    /// When a node may first have received the report, on the ledger's clock.
    pub received_ms: u64,
    /// The series of totals that the counts are added to.
    pub series: Series,
    pub counted: UsageCounts,
    /// The day of the usage, as in a [`Segment`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub day: Option<Date>,
    /// The part of `counted` that has a tenant. It needs format level 3.
    #[serde(default, skip_serializing_if = "TenantUsage::is_empty")]
    pub by_tenant: TenantUsage,
    /// The work whose license set is known. It needs format level 4.
    #[serde(default, skip_serializing_if = "SetUsage::is_empty")]
    pub by_set: SetUsage,
}

impl EngineReport {
    fn detail_rows(&self) -> usize {
        self.by_tenant.row_count() + self.by_set.row_count()
    }

    /// The key by which reports are deduplicated.
    #[must_use]
    pub fn id(&self) -> (EngineId, u64) {
        (self.engine, self.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage_from_rows(rows: &[(&str, SetKind, u64)]) -> UsageCounts {
        let mut usage = UsageCounts::default();
        for (feature, kind, count) in rows {
            let counts = CounterValues::single(UsageCounter::Recognitions, *count);
            usage.add(&feature.parse().unwrap(), *kind, &counts);
        }
        usage
    }

    #[test]
    fn a_count_saturates_instead_of_overflowing() {
        let mut counts = CounterValues::single(UsageCounter::UnitMilliseconds, u64::MAX - 1);
        assert!(!counts.is_saturated());
        counts.add(&CounterValues::single(UsageCounter::UnitMilliseconds, 7));
        assert!(counts.is_saturated() && counts.get(UsageCounter::UnitMilliseconds) == u64::MAX);
    }

    /// A version with more counters reads what an older one wrote, and the other way round.
    #[test]
    fn counts_are_written_as_a_list_that_may_be_shorter_or_longer() {
        let counts = CounterValues::single(UsageCounter::Recognitions, 7);
        assert_eq!(serde_json::to_string(&counts).unwrap(), "[0,0,7]");
        let read = |text: &str| serde_json::from_str::<CounterValues>(text).unwrap();
        assert_eq!(read("[0,0,7]"), counts);
        assert_eq!(read("[0,0,7,0,0,0,0,0,0,0,0,0,5]"), counts);
    }

    #[test]
    fn a_feature_has_a_row_for_each_kind_of_set_and_none_for_zeros() {
        use SetKind::{Backup, Production};
        let usage =
            usage_from_rows(&[("cpa", Production, 1), ("cpa", Backup, 2), ("asr", Backup, 0)]);
        assert_eq!(usage.rows().count(), 2);
        assert_eq!(usage.feature_total(&"cpa".parse().unwrap()).get(UsageCounter::Recognitions), 3);
        let bytes = rmp_serde::to_vec_named(&usage).unwrap();
        assert_eq!(leasehold_codec::decode::<UsageCounts>(&bytes).unwrap(), usage);
    }

    #[test]
    fn taking_features_splits_the_counts_without_loss() {
        let rows = [("a", SetKind::Production, 1), ("b", SetKind::Backup, 2)];
        let mut rest = usage_from_rows(&rows);
        assert_eq!(rest.take_features(1), usage_from_rows(&rows[..1]));
        assert_eq!(rest.take_features(5), usage_from_rows(&rows[1..]));
        assert!(rest.is_empty());
    }
}
