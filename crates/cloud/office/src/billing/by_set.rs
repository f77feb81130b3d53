//! Divides a statement by license set, and adds the use of burst sets. This module does no I/O.
//!
//! As in [`crate::billing`], a statement has what the earlier ones have left. Work whose set is not known gets a row
//! without a set, so both tables of a statement have the same sums.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_types::entitlement::{Date, SetKind};
use leasehold_types::exchange::NamedPool;
use leasehold_types::names::{FeatureId, SetName};
use serde::{Deserialize, Serialize};

use crate::billing::{Account, Counts, Period, StatementRow, lower, minus, plus};

/// Explains [`SetRow::undelivered_days`].
pub const UNDELIVERED_NOTE: &str = "on these days, burst use met ordered units that the cluster did not have \
    yet, so the customer may pay twice";

pub(crate) type UsageByPool = BTreeMap<NamedPool, Vec<PeriodUsage>>;

/// What is billed for one feature of one set. Databases store it as a list of five numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredAmounts", into = "StoredAmounts")]
pub(crate) struct SetAmounts {
    work: Counts,
    burst_seconds: i64,
    burst_peak_sum: i64,
}

/// The three [`Counts`], and then the two numbers of a burst set.
pub(crate) type StoredAmounts = [i64; 5];

impl From<StoredAmounts> for SetAmounts {
    fn from([work @ .., burst_seconds, burst_peak_sum]: StoredAmounts) -> Self {
        Self { work, burst_seconds, burst_peak_sum }
    }
}

impl From<SetAmounts> for StoredAmounts {
    fn from(SetAmounts { work, burst_seconds, burst_peak_sum }: SetAmounts) -> Self {
        let [recognitions, syntheses, cpa_results] = work;
        [recognitions, syntheses, cpa_results, burst_seconds, burst_peak_sum]
    }
}

impl SetAmounts {
    fn plus(self, other: Self) -> Self {
        plus::<5>(self.into(), other.into()).into()
    }

    fn minus(self, other: Self) -> Self {
        minus::<5>(self.into(), other.into()).into()
    }

    fn at_most(self, other: Self) -> Self {
        lower::<5>(self.into(), other.into()).into()
    }
}

pub(crate) struct PeriodUsage {
    /// `None`: before the statement's month, or not known.
    pub(crate) day_in_month: Option<Date>,
    pub(crate) is_rehearsal: bool,
    pub(crate) amounts: SetAmounts,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SetRow {
    #[serde(flatten)]
    pub work: StatementRow,
    pub set: Option<SetName>,
    pub burst_seconds: i64,
    /// The sum of the daily peaks. Unlike a peak, it can be billed late.
    pub burst_peak_sum: i64,
    /// Only in a row of this month.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) burst_peaks: BTreeMap<Date, i64>,
    /// The days on which this burst use has met ordered units that the cluster did not have.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub undelivered_days: BTreeSet<Date>,
}

/// The sum of statements, by the id of the cluster.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct BilledBySet(BTreeMap<String, Vec<(NamedPool, SetAmounts)>>);

impl SetRow {
    fn new(
        account: &Account,
        set: Option<&SetName>,
        (feature, kind, period): (&FeatureId, SetKind, Period),
        amounts: SetAmounts,
    ) -> Self {
        let SetAmounts {
            work: [recognitions, syntheses, cpa_results],
            burst_seconds,
            burst_peak_sum,
        } = amounts;
        let work = StatementRow {
            account: account.clone(),
            feature: feature.clone(),
            kind,
            period,
            recognitions,
            syntheses,
            cpa_results,
        };
        Self {
            work,
            set: set.cloned(),
            burst_seconds,
            burst_peak_sum,
            burst_peaks: BTreeMap::new(),
            undelivered_days: BTreeSet::new(),
        }
    }

    pub fn set_name(&self) -> &str {
        self.set.as_ref().map_or("", SetName::as_str)
    }

    pub fn highest_peak(&self) -> i64 {
        self.burst_peaks.values().copied().max().unwrap_or(0)
    }

    fn amounts(&self) -> SetAmounts {
        let Self { burst_seconds, burst_peak_sum, .. } = *self;
        SetAmounts { work: self.work.counts(), burst_seconds, burst_peak_sum }
    }
}

impl BilledBySet {
    pub fn add(&mut self, rows: &[SetRow]) {
        for rows in
            rows.chunk_by(|one, other| one.work.account.cluster == other.work.account.cluster)
        {
            let billed = self.0.entry(rows[0].work.account.cluster.clone()).or_default();
            let mut sums: BTreeMap<_, SetAmounts> = billed.drain(..).collect();
            for row in rows {
                let Some(set) = row.set.clone() else { continue };
                let sum = sums
                    .entry(NamedPool {
                        set,
                        kind: row.work.kind,
                        feature: row.work.feature.clone(),
                    })
                    .or_default();
                *sum = sum.plus(row.amounts());
            }
            billed.extend(sums);
        }
    }

    /// Returns a cluster's rows by set. `totals` are its other rows of the same statement.
    pub(crate) fn next_rows(
        &self,
        account: &Account,
        usage: &UsageByPool,
        totals: &[StatementRow],
    ) -> Vec<SetRow> {
        let billed: BTreeMap<_, _> =
            self.0.get(&account.cluster).into_iter().flatten().cloned().collect();
        let of_pools = usage.iter().flat_map(|(pool, periods)| {
            pool_rows(account, pool, periods, billed.get(pool).copied().unwrap_or_default())
        });
        let mut rows: Vec<SetRow> = of_pools.collect();
        rows.extend(remainder_rows(account, totals, &rows));
        rows.retain(|row| row.amounts() != SetAmounts::default());
        rows
    }
}

fn pool_rows(
    account: &Account,
    pool: &NamedPool,
    periods: &[PeriodUsage],
    billed: SetAmounts,
) -> [SetRow; 2] {
    let sum = |selects: fn(&&PeriodUsage) -> bool| {
        periods
            .iter()
            .filter(selects)
            .map(|usage| usage.amounts)
            .fold(SetAmounts::default(), SetAmounts::plus)
    };
    let this_month = sum(|usage| !usage.is_rehearsal && usage.day_in_month.is_some());
    // A restored database may lack usage that was billed. That is no reason for a credit.
    let billed = billed.at_most(sum(|_| true));
    let earlier = sum(|usage| !usage.is_rehearsal && usage.day_in_month.is_none()).minus(billed);
    let peaks = periods.iter().filter_map(|usage| {
        let peak = usage.amounts.burst_peak_sum;
        (!usage.is_rehearsal && peak > 0).then_some((usage.day_in_month?, peak))
    });
    let row = |period, amounts| {
        SetRow::new(account, Some(&pool.set), (&pool.feature, pool.kind, period), amounts)
    };
    [
        SetRow { burst_peaks: peaks.collect(), ..row(Period::ThisMonth, this_month) },
        row(Period::Earlier, earlier),
    ]
}

fn remainder_rows(account: &Account, totals: &[StatementRow], by_set: &[SetRow]) -> Vec<SetRow> {
    let mut left: BTreeMap<_, Counts> =
        totals.iter().map(|row| ((&row.feature, row.kind, row.period), row.counts())).collect();
    for SetRow { work, .. } in by_set {
        let counts = left.entry((&work.feature, work.kind.in_totals(), work.period)).or_default();
        *counts = minus(*counts, work.counts());
    }
    left.into_iter()
        .map(|(key, work)| {
            SetRow::new(account, None, key, SetAmounts { work, ..SetAmounts::default() })
        })
        .collect()
}
