//! Usage as it is billed: counted at grantors, kept in journals, folded into the ledger.
//!
//! ```text
//!  engine ─Renew, Checkin─▶ grantor: Meter ─▶ Journal: this node's disk
//!                                            └─Fold─▶ ledger: totals, each node's last number
//! ```
//!
//! A [`Segment`] is what one node counted in some seconds. It has a number and never changes. The
//! ledger accepts each number of a node once, in rising order, so nothing counts twice, however
//! often it is sent.

pub mod history;
pub mod journal;
pub mod peaks;

use std::collections::BTreeMap;

pub use leasehold_types::names::Series;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::entitlement::{Date, SetKind};
use crate::id::{EngineId, FeatureId};

/// What is counted for a feature. Counts are written as a list in this order, so add new counters
/// at the end.
///
/// A new counter also needs a new format level, which `Command::rules` must return for a `Fold`
/// that uses the counter. Otherwise members of older versions would drop the counter, and their
/// ledgers would differ from the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum UsageCounter {
    /// Grants of new checkouts, without those that came from another node.
    Checkouts,
    /// Units × milliseconds that engines confirmed with a renewal or a check-in.
    UnitMilliseconds,
    Recognitions,
    Syntheses,
    CpaResults,
    /// Milliseconds for which engines continued after their checkout had ended.
    OverrunMilliseconds,
    /// Requests denied because no unit was free.
    DeniedExhausted,
    /// Requests denied because the feature is not available at that site.
    DeniedNotEntitled,
    /// Requests denied because the contract has ended.
    DeniedContractEnded,
    /// Requests denied because the engine was built after the end of its maintenance.
    DeniedMaintenanceEnded,
}

impl UsageCounter {
    pub const ALL: [Self; 10] = [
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
    ];

    /// The name in tables, files and the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Checkouts => "checkouts",
            Self::UnitMilliseconds => "unit_milliseconds",
            Self::Recognitions => "recognitions",
            Self::Syntheses => "syntheses",
            Self::CpaResults => "cpa_results",
            Self::OverrunMilliseconds => "overrun_milliseconds",
            Self::DeniedExhausted => "denied_exhausted",
            Self::DeniedNotEntitled => "denied_not_entitled",
            Self::DeniedContractEnded => "denied_contract_ended",
            Self::DeniedMaintenanceEnded => "denied_maintenance_ended",
        }
    }
}

/// A count for each [`UsageCounter`]. A count that reaches the largest `u64` stays there. With a million
/// units in use, the fastest counter, `UnitMilliseconds`, takes 584 years to reach it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<u64>", into = "Vec<u64>")]
pub struct CounterValues([u64; UsageCounter::ALL.len()]);

impl CounterValues {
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

    pub fn increment(&mut self, counter: UsageCounter, more: u64) {
        let count = &mut self.0[counter as usize];
        *count = count.saturating_add(more);
    }

    /// Subtracts what was counted by mistake. The count does not fall below 0.
    pub(crate) fn decrement(&mut self, counter: UsageCounter, fewer: u64) {
        let count = &mut self.0[counter as usize];
        *count = count.saturating_sub(fewer);
    }

    pub fn add(&mut self, more: &Self) {
        self.0.iter_mut().zip(more.0).for_each(|(count, more)| *count = count.saturating_add(more));
    }

    /// The sum of both.
    #[must_use]
    pub fn plus(mut self, more: &Self) -> Self {
        self.add(more);
        self
    }

    /// How much each count is above the same count in `others`, or 0.
    #[must_use]
    pub(crate) fn saturating_sub(mut self, others: &Self) -> Self {
        self.0.iter_mut().zip(others.0).for_each(|(it, other)| *it = it.saturating_sub(other));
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
        let mut known = Self::default();
        known.0.iter_mut().zip(counts).for_each(|(known, count)| *known = count);
        known
    }
}

impl From<CounterValues> for Vec<u64> {
    fn from(CounterValues(counts): CounterValues) -> Self {
        // Zeros at the end are not written.
        let used = counts.iter().rposition(|count| *count > 0).map_or(0, |last| last + 1);
        counts[..used].to_vec()
    }
}

/// Counts by feature, separate for production and backup sets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<SerializedUsageRow>", into = "Vec<SerializedUsageRow>")]
pub struct UsageCounts(BTreeMap<FeatureId, CountsByKind>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct CountsByKind {
    production: CounterValues,
    backup: CounterValues,
}

/// One row of a [`UsageCounts`] as it is written. It has no field names, because there are many rows.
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
        let Some(of_feature) = self.0.get_mut(feature) else { return };
        match kind {
            SetKind::Production => of_feature.production.add(counts),
            SetKind::Backup => of_feature.backup.add(counts),
        }
    }

    pub fn add_all(&mut self, more: &Self) {
        more.rows().for_each(|(feature, kind, counts)| self.add(feature, kind, counts));
    }

    /// The sum of both.
    #[must_use]
    pub fn plus(mut self, more: &Self) -> Self {
        self.add_all(more);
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
        let of_feature = self.0.get(feature).copied().unwrap_or_default();
        match kind {
            SetKind::Production => of_feature.production,
            SetKind::Backup => of_feature.backup,
        }
    }

    /// The counts of a feature in sets of both kinds.
    #[must_use]
    pub fn feature_total(&self, feature: &FeatureId) -> CounterValues {
        let rows = self.rows().filter(|(of, ..)| *of == feature);
        rows.fold(CounterValues::default(), |sum, (.., counts)| sum.plus(counts))
    }

    /// Whether no count is lower than in `other`.
    #[must_use]
    pub fn is_at_least(&self, other: &Self) -> bool {
        let is_as_much = |(more, less): (&u64, u64)| *more >= less;
        other.0.iter().all(|(feature, less)| {
            let more = self.0.get(feature).copied().unwrap_or_default();
            more.production.0.iter().zip(less.production.0).all(is_as_much)
                && more.backup.0.iter().zip(less.backup.0).all(is_as_much)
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

    /// Takes out the rows of at most this many features.
    #[must_use]
    pub(crate) fn take_features(&mut self, features: usize) -> Self {
        let rest = self.0.keys().nth(features).cloned().map(|first| self.0.split_off(&first));
        Self(std::mem::replace(&mut self.0, rest.unwrap_or_default()))
    }
}

impl From<Vec<SerializedUsageRow>> for UsageCounts {
    fn from(lines: Vec<SerializedUsageRow>) -> Self {
        let mut usage_counts = Self::default();
        lines.iter().for_each(|SerializedUsageRow(feature, kind, counts)| {
            usage_counts.add(feature, *kind, counts)
        });
        usage_counts
    }
}

impl From<UsageCounts> for Vec<SerializedUsageRow> {
    fn from(usage_counts: UsageCounts) -> Self {
        let rows = usage_counts.rows();
        rows.map(|(feature, kind, counts)| SerializedUsageRow(feature.clone(), kind, *counts))
            .collect()
    }
}

/// What one node has counted in some seconds. It never changes after it was sealed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Segment {
    /// The series of totals that the counts are added to.
    pub series: Series,
    /// Rises by one from segment to segment of a node.
    pub number: u64,
    pub counted: UsageCounts,
    /// The day on which the usage was counted, in the customer's time zone. `None` before format level
    /// 2, or if the day is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub day: Option<Date>,
}

impl Segment {
    /// The first 8 bytes of a SHA-256, to tell a repeated segment from another one with the same
    /// number.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let written = serde_json::to_vec(self);
        debug_assert!(written.is_ok(), "lists of names and numbers are always JSON");
        let digest = Sha256::digest(written.unwrap_or_default());
        digest.iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte))
    }
}

/// Work that an engine has reported. An engine may send a report again, at any node, until a node has
/// answered. So several nodes may have it, and the ledger counts it once: see
/// [`ReportDeduplicator`](crate::ledger::ReportNumbers).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineReport {
    pub engine: EngineId,
    /// Each report of an engine has a number of its own, and keeps it when it is sent again.
    pub number: u64,
    /// When a node received the report, on the ledger's clock.
    pub received_ms: u64,
    /// The series of totals that the counts are added to.
    pub series: Series,
    pub counted: UsageCounts,
    /// The day of the work, as in a [`Segment`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub day: Option<Date>,
}

impl EngineReport {
    #[must_use]
    pub fn id(&self) -> (EngineId, u64) {
        (self.engine, self.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage_from_rows(rows: &[(&str, SetKind, u64)]) -> UsageCounts {
        let mut usage_counts = UsageCounts::default();
        for (feature, kind, count) in rows {
            let counts = CounterValues::single(UsageCounter::Recognitions, *count);
            usage_counts.add(&feature.parse().unwrap(), *kind, &counts);
        }
        usage_counts
    }

    #[test]
    fn a_count_stays_at_the_largest_number() {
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
        let usage_counts =
            usage_from_rows(&[("cpa", Production, 1), ("cpa", Backup, 2), ("asr", Backup, 0)]);
        assert_eq!(usage_counts.rows().count(), 2);
        assert_eq!(
            usage_counts.feature_total(&"cpa".parse().unwrap()).get(UsageCounter::Recognitions),
            3
        );
        let bytes = rmp_serde::to_vec_named(&usage_counts).unwrap();
        assert_eq!(rmp_serde::from_slice::<UsageCounts>(&bytes).unwrap(), usage_counts);
    }

    #[test]
    fn a_usage_counts_is_taken_apart_without_loss() {
        let rows = [("a", SetKind::Production, 1), ("b", SetKind::Backup, 2)];
        let mut rest = usage_from_rows(&rows);
        assert_eq!(rest.take_features(1), usage_from_rows(&rows[..1]));
        assert_eq!(rest.take_features(5), usage_from_rows(&rows[1..]));
        assert!(rest.is_empty());
    }
}
