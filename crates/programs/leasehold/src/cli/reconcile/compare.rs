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

use super::statement::{Amounts, COUNTERS, Item, Statement, UncomparedCause, UncomparedLine, add};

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
    /// The cluster can't tell whether the line is right.
    NotChecked,
}

#[derive(Debug, Serialize)]
pub(super) struct ComparedLine {
    pub(super) month: String,
    pub(super) period: String,
    pub(super) feature: String,
    pub(super) kind: String,
    pub(super) set: Option<String>,
    pub(super) result: Outcome,
    pub(super) text: String,
    #[serde(skip)]
    pub(super) billed: Amounts,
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

/// An item's work that the statements at hand have not billed.
#[derive(Clone, Copy, Default)]
struct OpenWork {
    certain: Amounts,
    /// Statements that are not at hand may have billed this.
    doubtful: Amounts,
}

impl OpenWork {
    fn bill(&mut self, amounts: Amounts) {
        for ((certain, doubtful), amount) in
            self.certain.iter_mut().zip(&mut self.doubtful).zip(amounts)
        {
            let of_certain = amount.min(*certain);
            *certain = certain.saturating_sub(of_certain);
            *doubtful = doubtful.saturating_sub(amount.saturating_sub(of_certain)).max(0);
        }
    }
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
    let mut open = BTreeMap::<Item, OpenWork>::new();
    let mut previous = None;
    for statement in &statements {
        let Statement { is_by_set, month: first_day, .. } = *statement;
        let month = first_day.strftime("%Y-%m").to_string();
        ensure!(
            previous != Some((is_by_set, first_day)),
            "two files have the statement of {month}"
        );
        if previous != Some((is_by_set, first_day.saturating_sub(1.month()))) {
            let start = |(item, amounts)| {
                let mut work = OpenWork::default();
                *if statement.is_first { &mut work.certain } else { &mut work.doubtful } = amounts;
                (item, work)
            };
            open = counts
                .sum(is_by_set, |other| other < month.as_str())
                .into_iter()
                .map(start)
                .collect();
        }
        previous = Some((is_by_set, first_day));
        let line = |period: &str, item: &Item, billed, (result, text)| {
            let (Item { set, feature, kind }, period) = (item.clone(), period.to_owned());
            ComparedLine { month: month.clone(), period, feature, kind, set, result, text, billed }
        };
        for (item, billed) in &statement.earlier {
            let work = open.entry(item.clone()).or_default();
            lines.push(line("earlier", item, *billed, judge_earlier(*billed, *work)));
            work.bill(*billed);
        }
        if statement.last_report.is_none() {
            // The vendor had all older work, except perhaps that without a day.
            let undated = counts.sum(is_by_set, str::is_empty);
            for (item, OpenWork { doubtful, .. }) in &mut open {
                let undated = undated.get(item).copied().unwrap_or_default();
                *doubtful = std::array::from_fn(|index| doubtful[index].min(undated[index]));
            }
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
                statement.last_report.map(|_| reported.get(item).copied().unwrap_or_default());
            let verdict = judge_month(billed.copied(), counted, reported);
            let billed = billed.copied().unwrap_or_default();
            lines.push(line("this month", item, billed, verdict));
            let rest =
                std::array::from_fn(|index| counted[index].saturating_sub(billed[index]).max(0));
            add(&mut open.entry(item.clone()).or_default().certain, rest);
        }
        for UncomparedLine { period, item, amounts, cause } in &statement.uncompared {
            lines.push(line(period, item, *amounts, judge_uncompared(*amounts, cause, statement)));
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
                "late: {figures}. The rest may have been reported after the month was closed, and then comes as `earlier`"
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

fn judge_earlier(billed: Amounts, OpenWork { certain, doubtful }: OpenWork) -> (Outcome, String) {
    let mut most = certain;
    add(&mut most, doubtful);
    // A peak is never billed late.
    most[PEAK] = 0;
    let is_too_high = |index: usize| billed[index] > most[index].max(0);
    if (0..COUNTERS.len()).any(is_too_high) {
        let figures = describe(billed, most, "open", is_too_high);
        (Outcome::Differs, format!("DIFFERS: {figures} from earlier months"))
    } else if billed.iter().any(|amount| *amount < 0) {
        not_checked(billed, "only the vendor knows the cause of a credit")
    } else if (0..PEAK).any(|index| billed[index] > certain[index]) {
        not_checked(billed, "an earlier statement may have billed it, so add the statements before")
    } else if billed[..PEAK] == certain[..PEAK] {
        (Outcome::Matches, "matches the work that earlier statements lack".to_owned())
    } else {
        (Outcome::Late, "late: a part of the work that earlier statements lack".to_owned())
    }
}

fn judge_uncompared(
    billed: Amounts,
    cause: &UncomparedCause,
    statement: &Statement,
) -> (Outcome, String) {
    match cause {
        UncomparedCause::OtherCluster(id) if id.is_empty() => {
            not_checked(billed, "it names no cluster")
        }
        UncomparedCause::OtherCluster(id) => {
            not_checked(billed, &format!("it is for the cluster {id}"))
        }
        UncomparedCause::Accounts([one, other]) => (
            Outcome::NotChecked,
            format!("NOT CHECKED: who is billed, because lines name both {one} and {other}"),
        ),
        UncomparedCause::Empty => not_checked(billed, "the vendor writes no such line"),
        UncomparedCause::Unreported => {
            let day = format_list(statement.last_report);
            (Outcome::Late, format!("late: the vendor's last report was of {day}"))
        }
        UncomparedCause::Undelivered => (
            Outcome::Late,
            "late: an order had not arrived, so you may pay twice for that day".to_owned(),
        ),
    }
}

fn not_checked(billed: Amounts, cause: &str) -> (Outcome, String) {
    (Outcome::NotChecked, format!("NOT CHECKED: {}, because {cause}", describe_amounts(billed)))
}

/// Such as `recognitions 105, syntheses 7`.
pub(super) fn describe_amounts(amounts: Amounts) -> String {
    let named = COUNTERS.iter().zip(amounts).filter(|(_, amount)| *amount != 0);
    let text = format_list(named.map(|(name, amount)| format!("{name} {amount}")));
    if text.is_empty() { "no work".to_owned() } else { text }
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
    use super::Outcome::{Differs, Late, Matches, NotChecked};
    use super::*;

    const MARK: &str = ",0,0,0,2026-03-20T08:00:00Z";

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
            Statement::parse(&text, "c", None).unwrap()
        });
        compare(statements.collect(), &counts, &days)
            .unwrap()
            .iter()
            .map(|line| line.result)
            .collect()
    }

    #[test]
    fn late_work_is_carried_forward_and_billed_only_once() {
        let (february, march) = ((2, &["this month,100"][..]), (3, &["this month,93", MARK][..]));
        let april: &[&str] = &["earlier,7", "this month,100"];
        assert_eq!(
            outcomes(&[(4, april), february, march]),
            [Matches, Late, Late, Matches, Matches]
        );
        assert_eq!(outcomes(&[(4, april)]), [NotChecked, Matches]);
        assert_eq!(outcomes(&[(2, &["earlier,100", "this month,100"])]), [NotChecked, Matches]);
        assert_eq!(outcomes(&[february, march, (4, &["earlier,8", "this month,100"])])[3], Differs);
        assert_eq!(outcomes(&[(3, &["this month,100"]), (4, april)])[1], Differs);
    }

    #[test]
    fn work_from_before_the_last_report_is_not_late() {
        for mark in [MARK, ",0,0,0,20.03.2026 08:00"] {
            assert_eq!(outcomes(&[(3, &["this month,60", mark])]), [Late, Late]);
            assert_eq!(outcomes(&[(3, &["this month,59", mark])]), [Differs, Late]);
            assert_eq!(outcomes(&[(3, &[mark])]), [Differs, Late]);
        }
    }

    #[test]
    fn a_changed_figure_a_missing_line_and_a_double_line_differ() {
        for lines in [
            &["this month,101"][..],
            &["this month,99"],
            &["undelivered 2026-02-03,0"],
            &["this month,100"; 2],
        ] {
            assert_eq!(outcomes(&[(2, lines)])[0], Differs, "{lines:?}");
        }
    }

    /// The License Node wrote this statement, for a cluster that had counted the same.
    const STATEMENT: &str = include_str!("statement.csv");

    fn all_match(lines: &[Vec<String>], cluster: &str, counts: &ClusterCounts) -> bool {
        let text = String::from_iter(lines.iter().map(|cells| cells.join(",") + "\r\n"));
        let statements = Statement::parse(&text, cluster, None);
        let compared = statements.and_then(|it| compare(it, counts, &ClusterCounts::default()));
        compared.is_ok_and(|lines| lines.iter().all(|line| matches!(line.result, Matches | Late)))
    }

    #[test]
    fn no_changed_cell_and_no_changed_line_passes() {
        let cells = |line: &str| Vec::from_iter(line.split(',').map(str::to_owned));
        let lines = Vec::from_iter(STATEMENT.trim_start_matches('\u{feff}').lines().map(cells));
        let mut counts = ClusterCounts::default();
        for line in &lines[1..] {
            let kind = v1::SetKind::from_str_name(&format!("SET_KIND_{}", line[6].to_uppercase()));
            let amounts = [8, 9, 10, 13, 15, 14].map(|column| line[column].parse().unwrap());
            counts.add(&line[0], Some(&line[12]), &line[5], kind.unwrap(), amounts);
        }
        let cluster = &lines[1][4];
        assert!(all_match(&lines, cluster, &counts));
        let others = ["", "0", "1", "-1", "5000000", "earlier", "backup", "2020-01", "other"];
        for (row, line) in lines.iter().enumerate().skip(1) {
            let mut changes = vec![Vec::new(), vec![line.clone(); 2]];
            for (column, cell) in line.iter().enumerate() {
                let is_other = |other: &&str| other != cell && (cell != "0" || !other.is_empty());
                for other in others.into_iter().filter(is_other) {
                    let mut changed = line.clone();
                    changed[column] = other.to_owned();
                    changes.extend([vec![changed.clone()], vec![line.clone(), changed]]);
                }
            }
            for change in changes {
                let changed = [&lines[..row], &change, &lines[row + 1..]].concat();
                assert!(!all_match(&changed, cluster, &counts), "line {row}: {change:?}");
            }
        }
    }
}
