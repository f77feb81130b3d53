//! Compares statements with the cluster's counters. This module does no I/O.
//!
//! A statement bills its month's work as far as it was reported. The rest comes as `earlier` in a later statement, so
//! the comparison carries it forward as *open* work.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use anyhow::ensure;
use jiff::ToSpan;
use leasehold_display::{format_list, set_kind_name};
use leasehold_wire::v1;
use serde::Serialize;

use super::statement::{Amounts, COUNTERS, Item, Statement, add};

/// The index of the one counter that is no sum, and so can't be billed late.
const PEAK: usize = COUNTERS.len() - 1;

/// Both tables of the statement, by month or by day. That is empty for work without a day.
#[derive(Debug, Default)]
pub(super) struct ClusterCounts(BTreeMap<String, BTreeMap<Item, Amounts>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    Matches,
    /// A late report explains the line.
    Late,
    Differs,
}

#[derive(Debug, Serialize)]
pub(super) struct ComparedLine {
    pub(super) month: String,
    pub(super) period: &'static str,
    pub(super) feature: String,
    pub(super) kind: String,
    pub(super) set: Option<String>,
    pub(super) result: Outcome,
    pub(super) text: String,
}

impl From<v1::UsageByMonthResponse> for ClusterCounts {
    fn from(response: v1::UsageByMonthResponse) -> Self {
        let mut counts = Self::default();
        for row in &response.rows {
            for set in [None, Some("")] {
                counts.add(&row.month, set, &row.feature, row.set_kind(), work(&row.counted));
            }
        }
        for row in &response.sets {
            let v1::UsageOfSet {
                recognitions,
                syntheses,
                cpa_results,
                burst_seconds,
                burst_peak_sum,
                burst_peak,
                ..
            } = *row;
            let amounts =
                [recognitions, syntheses, cpa_results, burst_seconds, burst_peak_sum, burst_peak]
                    .map(u64::cast_signed);
            counts.add(&row.month, Some(&row.set), &row.feature, row.set_kind(), amounts);
            // What stays in the row without a set is the work whose set is not known. Burst work counts as production there.
            let kind = if row.set_kind() == v1::SetKind::Backup {
                v1::SetKind::Backup
            } else {
                v1::SetKind::Production
            };
            let work =
                [recognitions, syntheses, cpa_results, 0, 0, 0].map(|count| -count.cast_signed());
            counts.add(&row.month, Some(""), &row.feature, kind, work);
        }
        counts
    }
}

/// Days have only the first table.
impl From<v1::UsageByDayResponse> for ClusterCounts {
    fn from(response: v1::UsageByDayResponse) -> Self {
        let mut counts = Self::default();
        for row in &response.days {
            counts.add(&row.day, None, &row.feature, row.set_kind(), work(&row.counted));
        }
        counts
    }
}

fn work(counted: &HashMap<String, u64>) -> Amounts {
    COUNTERS.map(|name| counted.get(name).map_or(0, |it| it.cast_signed()))
}

impl ClusterCounts {
    fn add(
        &mut self,
        month: &str,
        set: Option<&str>,
        feature: &str,
        kind: v1::SetKind,
        amounts: Amounts,
    ) {
        let item = Item {
            set: set.map(str::to_owned),
            feature: feature.to_owned(),
            kind: set_kind_name(kind).to_owned(),
        };
        add(self.0.entry(month.to_owned()).or_default().entry(item).or_default(), amounts);
    }

    fn sum(&self, is_by_set: bool, is_selected: impl Fn(&str) -> bool) -> BTreeMap<Item, Amounts> {
        let mut sums = BTreeMap::<Item, Amounts>::new();
        let items =
            self.0.iter().filter(|(month, _)| is_selected(month)).flat_map(|(_, items)| items);
        for (item, amounts) in items.filter(|(item, _)| item.set.is_some() == is_by_set) {
            add(sums.entry(item.clone()).or_default(), *amounts);
        }
        sums.retain(|_, amounts| *amounts != Amounts::default());
        sums
    }
}

/// The work that no statement so far has billed.
struct OpenWork {
    amounts: BTreeMap<Item, Amounts>,
    /// Otherwise, it has all work of earlier months, because the statements that have billed them are not at hand.
    is_exact: bool,
}

/// # Errors
/// Two files are for one month.
pub(super) fn compare(
    mut statements: Vec<Statement>,
    counts: &ClusterCounts,
    days: &ClusterCounts,
) -> anyhow::Result<Vec<ComparedLine>> {
    statements.sort_by_key(|statement| (statement.is_by_set, statement.month));
    let mut lines = Vec::new();
    let mut open = OpenWork { amounts: BTreeMap::new(), is_exact: false };
    let mut previous = None;
    for statement in &statements {
        let Statement { is_by_set, month: first_day, .. } = *statement;
        let month = first_day.strftime("%Y-%m").to_string();
        ensure!(
            previous != Some((is_by_set, first_day)),
            "two files have the statement of {month}"
        );
        if previous != Some((is_by_set, first_day.saturating_sub(1.month()))) {
            open = OpenWork {
                amounts: counts.sum(is_by_set, |other| other < month.as_str()),
                is_exact: false,
            };
        }
        previous = Some((is_by_set, first_day));
        let line = |period, item: &Item, (result, text)| {
            let Item { set, feature, kind } = item.clone();
            ComparedLine { month: month.clone(), period, feature, kind, set, result, text }
        };
        for (item, billed) in &statement.earlier {
            let open_amounts = open.amounts.entry(item.clone()).or_default();
            lines.push(line("earlier", item, judge_earlier(*billed, *open_amounts, open.is_exact)));
            add(open_amounts, billed.map(i64::saturating_neg));
        }
        if !open.is_exact && !statement.is_unreported {
            // The vendor had all older work, except perhaps that without a day.
            open = OpenWork { amounts: counts.sum(is_by_set, str::is_empty), is_exact: true };
        }
        let counted = counts.sum(is_by_set, |other| other == month);
        // In any time zone, these days were over when the cluster last reported.
        let until = statement.last_report.map(|day| day.saturating_sub(1.day()).to_string());
        let until = until.unwrap_or_default();
        let reported = days.sum(is_by_set, |day| day.starts_with(&month) && day < until.as_str());
        for item in BTreeSet::from_iter(counted.keys().chain(statement.this_month.keys())) {
            let (billed, counted) =
                (statement.this_month.get(item), counted.get(item).copied().unwrap_or_default());
            let reported =
                statement.is_unreported.then(|| reported.get(item).copied().unwrap_or_default());
            lines.push(line("this month", item, judge_month(billed.copied(), counted, reported)));
            let billed = billed.copied().unwrap_or_default();
            let rest =
                std::array::from_fn(|index| counted[index].saturating_sub(billed[index]).max(0));
            add(open.amounts.entry(item.clone()).or_default(), rest);
        }
    }
    lines.sort_by(|left, right| left.month.cmp(&right.month));
    Ok(lines)
}

/// `reported` is the work that the vendor certainly had, if the cluster's last report was before the month's end.
fn judge_month(
    billed: Option<Amounts>,
    counted: Amounts,
    reported: Option<Amounts>,
) -> (Outcome, String) {
    let amounts = billed.unwrap_or_default();
    let figures = describe(amounts, counted, "counted", |index| amounts[index] != counted[index]);
    if amounts == counted {
        (Outcome::Matches, "matches".to_owned())
    } else if amounts.iter().zip(counted).any(|(billed, counted)| *billed > counted) {
        (
            Outcome::Differs,
            format!(
                "DIFFERS: {figures}. That is more than this cluster knows of. A copy of it would be billed, too"
            ),
        )
    } else if reported
        .is_some_and(|least| amounts.iter().zip(least).all(|(it, least)| *it >= least))
    {
        (
            Outcome::Late,
            format!(
                "late: {figures}. The rest was reported after the month was closed, and comes as `earlier`"
            ),
        )
    } else {
        let what = if billed.is_some() { "DIFFERS" } else { "MISSING" };
        (
            Outcome::Differs,
            format!("{what}: {figures}. If the rest was reported late, it comes as `earlier`"),
        )
    }
}

fn judge_earlier(billed: Amounts, open: Amounts, is_exact: bool) -> (Outcome, String) {
    let is_too_high = |index: usize| index != PEAK && billed[index] > open[index].max(0);
    if (0..PEAK).any(is_too_high) {
        (
            Outcome::Differs,
            format!("DIFFERS: {} from earlier months", describe(billed, open, "open", is_too_high)),
        )
    } else if billed[..PEAK] == open[..PEAK] {
        (Outcome::Matches, "matches the work that earlier statements lack".to_owned())
    } else if billed.iter().all(|amount| *amount <= 0) {
        (Outcome::Late, "late: a credit for an earlier statement".to_owned())
    } else if is_exact {
        (Outcome::Late, "late: a part of the work that earlier statements lack".to_owned())
    } else {
        (
            Outcome::Late,
            "late: work of earlier months. To check its amount, add the statements before"
                .to_owned(),
        )
    }
}

/// Such as `recognitions 105 billed and 100 counted`.
fn describe(
    billed: Amounts,
    own: Amounts,
    label: &str,
    is_named: impl Fn(usize) -> bool,
) -> String {
    let named = (0..COUNTERS.len()).filter(|index| is_named(*index));
    format_list(named.map(|index| {
        format!("{} {} billed and {} {label}", COUNTERS[index], billed[index], own[index])
    }))
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Differs, Late, Matches};
    use super::*;

    /// The cluster has counted 100 in each month. A statement is its month, and its lines as `PERIOD,RECOGNITIONS`.
    fn outcomes(statements: &[(u8, &[&str])]) -> Vec<Outcome> {
        let mut counts = ClusterCounts::default();
        for month in ["2026-01", "2026-02", "2026-03", "2026-04"] {
            counts.add(month, None, "cpa", v1::SetKind::Production, [100, 0, 0, 0, 0, 0]);
        }
        let mut days = ClusterCounts::default();
        for (day, work) in [("2026-03-09", 60), ("2026-03-19", 40)] {
            days.add(day, None, "cpa", v1::SetKind::Production, [work, 0, 0, 0, 0, 0]);
        }
        let statements = statements.iter().flat_map(|(month, lines)| {
            let lines = String::from_iter(
                lines.iter().map(|line| format!("2026-0{month},c,cpa,production,{line}\n")),
            );
            let text = format!(
                "month,cluster,feature,kind,period,recognitions,syntheses,cpa_results,not_reported_since\n{lines}"
            );
            Statement::parse(&text, "c").unwrap()
        });
        compare(statements.collect(), &counts, &days)
            .unwrap()
            .iter()
            .map(|line| line.result)
            .collect()
    }

    #[test]
    fn late_work_is_carried_forward_and_billed_only_once() {
        let (february, march) = ((2, &["this month,100"][..]), (3, &["this month,93", ",0"][..]));
        let april: &[&str] = &["earlier,7", "this month,100"];
        assert_eq!(outcomes(&[(4, april), february, march]), [Matches, Late, Matches, Matches]);
        assert_eq!(outcomes(&[(4, april)]), [Late, Matches]);
        assert_eq!(outcomes(&[february, march, (4, &["earlier,8", "this month,100"])])[2], Differs);
        assert_eq!(outcomes(&[(3, &["this month,100"]), (4, april)])[1], Differs);
    }

    #[test]
    fn work_from_before_the_last_report_is_not_late() {
        for mark in [",0,0,0,2026-03-20T08:00:00Z", ",0,0,0,20.03.2026 08:00"] {
            assert_eq!(outcomes(&[(3, &["this month,60", mark])]), [Late]);
            assert_eq!(outcomes(&[(3, &["this month,59", mark])]), [Differs]);
            assert_eq!(outcomes(&[(3, &[mark])]), [Differs]);
        }
    }

    #[test]
    fn a_changed_figure_a_missing_line_and_a_double_line_differ() {
        for lines in [
            &["this month,101"][..],
            &["this month,99"],
            &["undelivered,0"],
            &["this month,100"; 2],
        ] {
            assert_eq!(outcomes(&[(2, lines)]), [Differs], "{lines:?}");
        }
    }
}
