//! The arithmetic of monthly statements. This module does no I/O.
//!
//! A statement bills the reported total, less the days after its month, less all earlier
//! statements. So statements add up to the total, however late a report arrives. For example:
//!
//! | closed | total | days after it | billed before | `this month` | `earlier` |
//! |---|--:|--:|--:|--:|--:|
//! | January | 105 | 5 | 0 | 100 | |
//! | February, after a late file with 7 for January | 312 | 0 | 100 | 205 | 7 |

pub mod by_set;
pub mod csv;

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use leasehold_types::entitlement::SetKind;
use leasehold_types::names::FeatureId;
use serde::{Deserialize, Serialize};

use crate::billing::by_set::SetRow;
use crate::calendar::Month;

/// Recognitions, syntheses and results of call progress analysis. A credit is negative.
pub(crate) type Counts = [i64; 3];

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Statement {
    pub month: Month,
    /// The statement that this one continues.
    pub previous: Option<Month>,
    pub closed_at: Timestamp,
    /// The month is still open, so the numbers may change.
    #[serde(default, rename = "preview", skip_serializing_if = "std::ops::Not::not")]
    pub is_preview: bool,
    /// If set, this is only one customer's part of the statement.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub customer: Option<String>,
    pub rows: Vec<StatementRow>,
    /// The same work by license set, and the use of burst sets. Statements that 0.3 has closed lack it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sets: Vec<SetRow>,
    pub unreported: Vec<UnreportedCluster>,
}

/// Whom a row is about, with the names at the time of closing.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Account {
    pub customer: String,
    pub installation: i64,
    pub name: String,
    pub cluster: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StatementRow {
    #[serde(flatten)]
    pub account: Account,
    pub feature: FeatureId,
    pub kind: SetKind,
    pub period: Period,
    pub recognitions: i64,
    pub syntheses: i64,
    pub cpa_results: i64,
}

/// A cluster that has not reported since the month ended, so some of its usage may come later.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UnreportedCluster {
    #[serde(flatten)]
    pub account: Account,
    pub last_report: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Period {
    #[serde(rename = "this month")]
    ThisMonth,
    /// Late usage, usage without a day, and corrections of earlier statements.
    #[serde(rename = "earlier")]
    Earlier,
}

impl Statement {
    /// Whom the rows of all tables are about, with repetitions.
    pub(crate) fn accounts(&self) -> impl Iterator<Item = &Account> {
        let rows = self.rows.iter().chain(self.sets.iter().map(|row| &row.work));
        rows.map(|row| &row.account).chain(self.unreported.iter().map(|row| &row.account))
    }

    /// Only the rows of these clusters, which `customer` has.
    #[must_use]
    pub fn part(&self, customer: &str, clusters: &BTreeSet<String>) -> Self {
        let is_own = |account: &Account| clusters.contains(&account.cluster);
        Self {
            customer: Some(customer.to_owned()),
            rows: self.rows.iter().filter(|row| is_own(&row.account)).cloned().collect(),
            sets: self.sets.iter().filter(|row| is_own(&row.work.account)).cloned().collect(),
            unreported: self
                .unreported
                .iter()
                .filter(|row| is_own(&row.account))
                .cloned()
                .collect(),
            ..*self
        }
    }
}

/// What follows if `month` is the first one that is closed.
pub fn first_month_warning(month: Month) -> String {
    format!(
        "billing begins with {month}: this statement bills all older usage, no earlier month can \
         be closed afterwards, and each later month must be closed in turn"
    )
}

impl StatementRow {
    pub fn counts(&self) -> Counts {
        [self.recognitions, self.syntheses, self.cpa_results]
    }
}

impl Period {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::ThisMonth => "this month",
            Self::Earlier => "earlier",
        }
    }
}

/// What one series of a cluster has reported for a feature.
pub(crate) struct SeriesUsage {
    pub feature: FeatureId,
    pub kind: SetKind,
    pub(crate) is_rehearsal: bool,
    pub(crate) total: Counts,
    pub(crate) in_month: Counts,
    pub(crate) after_month: Counts,
}

/// The sum of statements, by cluster. Unlike the number of an installation, a cluster's id keeps
/// its meaning when the database is restored.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct BilledTotals(BTreeMap<String, Vec<(FeatureId, SetKind, Counts)>>);

impl BilledTotals {
    pub fn add(&mut self, rows: &[StatementRow]) {
        for rows in rows.chunk_by(|one, other| one.account.cluster == other.account.cluster) {
            let billed = self.0.entry(rows[0].account.cluster.clone()).or_default();
            let mut sums: BTreeMap<_, _> =
                billed.drain(..).map(|(feature, kind, counts)| ((feature, kind), counts)).collect();
            for row in rows {
                let sum = sums.entry((row.feature.clone(), row.kind)).or_default();
                *sum = plus(*sum, row.counts());
            }
            billed.extend(sums.into_iter().map(|((feature, kind), sum)| (feature, kind, sum)));
        }
    }

    /// Returns a cluster's rows of the next statement.
    pub(crate) fn next_rows(
        &self,
        account: &Account,
        usage: Vec<SeriesUsage>,
    ) -> Vec<StatementRow> {
        let mut sums = BTreeMap::<(FeatureId, SetKind), [Counts; 3]>::new();
        for SeriesUsage { feature, kind, is_rehearsal, total, in_month, after_month } in usage {
            let [this_month, earlier, reported] = sums.entry((feature, kind)).or_default();

            // The days of a copied cluster can add up to more than its total, which counts.
            let due = minus(total, after_month).map(|count| count.max(0));
            let in_month = lower(in_month, due);
            *reported = plus(*reported, due);
            if is_rehearsal {
                continue;
            }
            *this_month = plus(*this_month, in_month);
            *earlier = plus(*earlier, minus(due, in_month));
        }
        for (feature, kind, billed) in self.0.get(&account.cluster).into_iter().flatten() {
            let [_, earlier, reported] = sums.entry((feature.clone(), *kind)).or_default();
            // A restored database may lack usage that was billed. That is no reason for a credit.
            *earlier = minus(*earlier, lower(*billed, *reported));
        }
        let mut rows = Vec::new();
        for ((feature, kind), [this_month, earlier, _]) in sums {
            for (period, counts) in [(Period::ThisMonth, this_month), (Period::Earlier, earlier)] {
                let [recognitions, syntheses, cpa_results] = counts;
                rows.extend((counts != [0; 3]).then(|| StatementRow {
                    account: account.clone(),
                    feature: feature.clone(),
                    kind,
                    period,
                    recognitions,
                    syntheses,
                    cpa_results,
                }));
            }
        }
        rows
    }
}

/// Saturates, so that absurd numbers from one cluster can't fail the statement of all.
pub(crate) fn plus<const N: usize>(left: [i64; N], right: [i64; N]) -> [i64; N] {
    std::array::from_fn(|index| left[index].saturating_add(right[index]))
}

pub fn lower<const N: usize>(left: [i64; N], right: [i64; N]) -> [i64; N] {
    std::array::from_fn(|index| left[index].min(right[index]))
}

pub(crate) fn minus<const N: usize>(left: [i64; N], right: [i64; N]) -> [i64; N] {
    std::array::from_fn(|index| left[index].saturating_sub(right[index]))
}

#[cfg(test)]
mod tests {
    use super::Period::{Earlier, ThisMonth};
    use super::*;

    #[test]
    fn each_statement_bills_what_the_earlier_ones_have_left() {
        let [customer, name, cluster] = ["Bank", "main", "c"].map(String::from);
        let account = Account { customer, installation: 1, name, cluster };
        let mut billed = BilledTotals::default();
        // Each series has its total, its days in the month, and its days after the month. A
        // negative total marks a rehearsal.
        let mut close = |series: &[[i64; 3]]| {
            let usage = series.iter().map(|numbers| {
                let [total, in_month, after_month] = numbers.map(|count| [count.abs(), 0, 0]);
                let feature = "cpa".parse().unwrap();
                SeriesUsage {
                    feature,
                    kind: SetKind::Production,
                    is_rehearsal: numbers[0] < 0,
                    total,
                    in_month,
                    after_month,
                }
            });
            let rows = billed.next_rows(&account, usage.collect());
            billed.add(&rows);
            rows.iter().map(|row| (row.period, row.recognitions)).collect::<Vec<_>>()
        };
        assert_eq!(close(&[[105, 100, 5]]), [(ThisMonth, 100)]);
        assert_eq!(close(&[[312, 205, 0]]), [(ThisMonth, 205), (Earlier, 7)]);
        assert_eq!(close(&[[312, 0, 0]]), []);
        assert_eq!(close(&[[312, 0, 0], [10, 14, 0]]), [(ThisMonth, 10)], "days above the total");
        assert_eq!(close(&[[200, 0, 0]]), [], "a restore has lost usage");
        assert_eq!(close(&[[312, 0, 0], [-10, 0, 0]]), [(Earlier, -10)], "a rehearsal is credited");
    }
}
