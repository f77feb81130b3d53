//! Reads the vendor's statement, and sorts each of its lines: what can be compared, and what can't.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use jiff::civil::Date;
use leasehold_display::format_list;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::spreadsheet::{self, Sheet, parse_month, possible_days};

/// Both are far above one customer's statement.
const FILE_BYTES_MAX: u64 = 16 << 20;
const ROWS_MAX: usize = 50_000;

pub(super) const COUNTERS: [&str; 6] =
    ["recognitions", "syntheses", "cpa_results", "burst_seconds", "burst_peak_sum", "burst_peak"];
pub(super) type Amounts = [i64; COUNTERS.len()];

/// What a line is about.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Item {
    /// `None` in the statement's first table. In the second, it is empty if the set is not known.
    pub(super) set: Option<String>,
    pub(super) feature: String,
    pub(super) kind: String,
}

/// One cluster's part of one table.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Statement {
    /// Its first day.
    pub(super) month: Date,
    pub(super) is_by_set: bool,
    pub(super) this_month: BTreeMap<Item, Amounts>,
    pub(super) earlier: BTreeMap<Item, Amounts>,
    /// The day of the cluster's last report in UTC, if it had not reported since the month's end.
    pub(super) last_report: Option<Date>,
    /// The vendor has billed no month before. Only JSON says so.
    pub(super) is_first: bool,
    pub(super) uncompared: Vec<UncomparedLine>,
}

/// A line that bills nothing, or that this cluster can't judge.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct UncomparedLine {
    pub(super) period: String,
    pub(super) item: Item,
    pub(super) amounts: Amounts,
    pub(super) cause: UncomparedCause,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum UncomparedCause {
    /// It is empty if the line names no cluster.
    OtherCluster(String),
    /// This cluster's lines have both of these customers or installations.
    Accounts([String; 2]),
    /// It has a period, but no work.
    Empty,
    /// The mark of a cluster that had not reported since the month's end.
    Unreported,
    /// The mark of a day on which the customer may pay twice.
    Undelivered,
}

#[derive(Deserialize)]
struct JsonStatement<Row> {
    month: String,
    #[serde(deserialize_with = "Option::deserialize")]
    previous: Option<IgnoredAny>,
    rows: Vec<Row>,
    #[serde(default = "Vec::new")]
    sets: Vec<Row>,
    unreported: Vec<Row>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Line {
    pub(super) customer: String,
    pub(super) installation: serde_json::Value,
    pub(super) name: String,
    pub(super) cluster: String,
    pub(super) feature: String,
    pub(super) kind: String,
    pub(super) period: String,
    pub(super) set: Option<String>,
    pub(super) recognitions: i64,
    pub(super) syntheses: i64,
    pub(super) cpa_results: i64,
    pub(super) burst_seconds: i64,
    pub(super) burst_peak_sum: i64,
    pub(super) burst_peaks: BTreeMap<String, i64>,
    pub(super) last_report: String,
}

impl Line {
    pub(super) fn amounts(&self) -> Amounts {
        let Self { recognitions, syntheses, cpa_results, burst_seconds, burst_peak_sum, .. } =
            *self;
        let peak = self.burst_peaks.values().copied().max().unwrap_or(0);
        [recognitions, syntheses, cpa_results, burst_seconds, burst_peak_sum, peak]
    }

    fn account(&self) -> String {
        format!("{:?}, {}, {:?}", self.customer, self.installation, self.name)
    }
}

impl Statement {
    /// JSON has two tables. `month` stands in for one that can't be read.
    pub(super) fn read(
        file: &Path,
        cluster: &str,
        month: Option<Date>,
    ) -> anyhow::Result<Vec<Self>> {
        let file = if file == "-" { Path::new("/dev/stdin") } else { file };
        let mut bytes = Vec::new();
        std::fs::File::open(file)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
        ensure!(
            bytes.len() as u64 <= FILE_BYTES_MAX,
            "expected a statement of at most {} MiB",
            FILE_BYTES_MAX >> 20
        );
        ensure!(!bytes.is_empty(), "the file is empty");
        ensure!(!bytes.starts_with(b"PK\x03\x04"), "this is a workbook: save it as CSV");
        // All that is compared is ASCII, so a name may have any encoding.
        Self::parse(&encoding_rs::UTF_8.decode(&bytes).0, cluster, month)
    }

    pub(super) fn parse(
        text: &str,
        cluster: &str,
        month: Option<Date>,
    ) -> anyhow::Result<Vec<Self>> {
        if !text.trim_start().starts_with('{') {
            let Sheet { month, is_by_set, lines } = spreadsheet::parse(text, month)?;
            let table = Self { month, is_by_set, ..Self::default() };
            return Ok(vec![table.with_lines(&Vec::from_iter(&lines), cluster)?]);
        }
        let malformed = "this is no statement of the vendor";
        // Ignored rows need no memory.
        let counted: JsonStatement<IgnoredAny> = serde_json::from_str(text).context(malformed)?;
        check_row_count(counted.rows.len() + counted.sets.len() + counted.unreported.len())?;
        let JsonStatement::<Line> { month, previous, rows, sets, unreported } =
            serde_json::from_str(text).context(malformed)?;
        let (month, is_first) = (parse_month(&month)?, previous.is_none());
        let tables = [(false, &rows), (true, &sets)].into_iter();
        let tables = tables.filter(|(is_by_set, lines)| !is_by_set || !lines.is_empty());
        tables
            .map(|(is_by_set, lines)| {
                Self { month, is_by_set, is_first, ..Self::default() }
                    .with_lines(&Vec::from_iter(lines.iter().chain(&unreported)), cluster)
            })
            .collect()
    }

    fn with_lines(mut self, lines: &[&Line], cluster: &str) -> anyhow::Result<Self> {
        let own = lines.iter().filter(|line| line.cluster == cluster);
        let mut accounts = BTreeSet::from_iter(own.map(|line| line.account())).into_iter();
        let first = accounts.next();
        ensure!(
            lines.is_empty() || first.is_some(),
            "this statement is for another cluster: it has {}, and this cluster is {cluster}",
            format_list(BTreeSet::from_iter(lines.iter().map(|line| line.cluster.as_str())))
        );
        self.uncompared.extend(first.zip(accounts.next()).map(|accounts| UncomparedLine {
            period: String::new(),
            item: Item::default(),
            amounts: Amounts::default(),
            cause: UncomparedCause::Accounts(accounts.into()),
        }));
        for line in lines {
            let (amounts, period) = (line.amounts(), line.period.clone());
            let set = self.is_by_set.then(|| line.set.clone().unwrap_or_default());
            let item = Item { set, feature: line.feature.clone(), kind: line.kind.clone() };
            let is_mark = amounts == Amounts::default();
            let cause = match (period.as_str(), line.last_report.as_str()) {
                _ if line.cluster != cluster => UncomparedCause::OtherCluster(line.cluster.clone()),
                ("this month" | "earlier", "") if is_mark => UncomparedCause::Empty,
                (period @ ("this month" | "earlier"), "") => {
                    let table =
                        if period == "earlier" { &mut self.earlier } else { &mut self.this_month };
                    // A line that stands twice is billed twice.
                    add(table.entry(item).or_default(), amounts);
                    continue;
                }
                (period, "") if is_mark && period.starts_with("undelivered ") => {
                    UncomparedCause::Undelivered
                }
                (period, "") => {
                    bail!("`{period}` is no period: expected `this month` or `earlier`")
                }
                ("", since) if is_mark => {
                    let day = possible_days(since).min();
                    self.last_report = Some(day.with_context(|| {
                        format!(
                            "not_reported_since is `{since}`: expected a day such as 2026-11-30"
                        )
                    })?);
                    UncomparedCause::Unreported
                }
                (_, since) => bail!(
                    "a line with work has `{since}` in not_reported_since: its cells have moved"
                ),
            };
            self.uncompared.push(UncomparedLine { period, item, amounts, cause });
        }
        Ok(self)
    }
}

pub(super) fn check_row_count(count: usize) -> anyhow::Result<()> {
    ensure!(count <= ROWS_MAX, "expected at most {ROWS_MAX} lines: ask the vendor for your part");
    Ok(())
}

pub(super) fn add(sum: &mut Amounts, amounts: Amounts) {
    sum.iter_mut().zip(amounts).for_each(|(sum, amount)| *sum = sum.saturating_add(amount));
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: &str = "month,cluster,feature,kind,period,recognitions,syntheses,cpa_results";

    fn parse(header: &str, line: &str) -> Result<Vec<Statement>, String> {
        Statement::parse(&format!("{header}\r\n{line}\r\n"), "c1", None)
            .map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn a_spreadsheet_changes_no_figure() {
        let original = parse(HEADER, "2026-11,c1,'007,production,this month,1234567,0,0").unwrap();
        assert_eq!(Vec::from_iter(original[0].this_month.values()), [&[1_234_567, 0, 0, 0, 0, 0]]);
        let header = format!("Our bill\n\n{}", HEADER.replace(',', ";"));
        for month in ["Nov-26", "Nov 2026", "01.11.2026", "11/1/26", "2026-11-01 00:00:00"] {
            for count in
                ["1.234.567", "1,234,567.00", "1\u{a0}234\u{a0}567", "1\u{fffd}234\u{fffd}567"]
            {
                let line =
                    format!("{month};c1;007;production;this month;{count};; -   \n;;;;;{count};;");
                assert_eq!(parse(&header, &line).as_ref(), Ok(&original), "{line}");
            }
        }
    }

    #[test]
    fn a_rounded_figure_and_another_customers_file_are_named() {
        for (line, expected) in [
            (
                "2026-11,c1,cpa,production,this month,1.23E+11,0,0",
                "line 2: recognitions is `1.23E+11`",
            ),
            ("2026-11,c1,cpa,production,this month,1.5,0,0", "expected a whole number"),
            ("2026-11-05,c1,cpa,production,this month,1,0,0", "the month `2026-11-05` can't"),
            ("46388,c1,cpa,production,this month,1,0,0", "the month `46388` can't be read"),
            ("2026-11,c2,cpa,production,this month,1,0,0", "for another cluster: it has c2"),
        ] {
            let error = parse(HEADER, line).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn an_unreadable_month_can_be_given() {
        let month = parse_month("2026-12").ok();
        for typed in ["Dez 26", "d\u{fffd}c.-26"] {
            let text = format!("{HEADER}\n{typed},c1,cpa,production,this month,1,0,0");
            assert_eq!(Some(Statement::parse(&text, "c1", month).unwrap()[0].month), month);
        }
    }

    #[test]
    fn too_many_rows_are_refused() {
        let rows = "{},".repeat(ROWS_MAX);
        let json =
            format!(r#"{{"month":"2026-11","previous":null,"rows":[{rows}{{}}],"unreported":[]}}"#);
        assert!(Statement::parse(&json, "c1", None).unwrap_err().to_string().contains("at most"));
    }
}
