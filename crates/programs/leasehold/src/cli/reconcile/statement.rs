//! Reads the vendor's statement, as the License Node writes it or a spreadsheet has saved it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::Path;

use anyhow::{Context, anyhow, bail, ensure};
use jiff::civil::Date;
use leasehold_display::format_list;
use leasehold_types::file_text;
use serde::Deserialize;

/// Far above one customer's statement, and enough for a vendor's whole one.
const FILE_BYTES_MAX: u64 = 64 << 20;

pub(super) const COUNTERS: [&str; 6] =
    ["recognitions", "syntheses", "cpa_results", "burst_seconds", "burst_peak_sum", "burst_peak"];
pub(super) type Amounts = [i64; COUNTERS.len()];

/// What a line is about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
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
    /// The cluster had not reported since the month's end.
    pub(super) is_unreported: bool,
    /// The day of its last report before that, in UTC.
    pub(super) last_report: Option<Date>,
}

#[derive(Deserialize)]
struct JsonStatement {
    month: String,
    rows: Vec<Line>,
    #[serde(default)]
    sets: Vec<Line>,
    unreported: Vec<Line>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Line {
    cluster: String,
    feature: String,
    kind: String,
    period: String,
    set: Option<String>,
    recognitions: i64,
    syntheses: i64,
    cpa_results: i64,
    burst_seconds: i64,
    burst_peak_sum: i64,
    burst_peaks: BTreeMap<String, i64>,
    last_report: String,
}

impl Statement {
    /// Returns the lines of `cluster`. JSON has two tables.
    pub(super) fn read(file: &Path, cluster: &str) -> anyhow::Result<Vec<Self>> {
        let mut bytes = Vec::new();
        std::fs::File::open(file)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
        ensure!(bytes.len() as u64 <= FILE_BYTES_MAX, "expected a statement of at most 64 MiB");
        ensure!(!bytes.starts_with(b"PK\x03\x04"), "this is a workbook: save it as CSV");
        Self::parse(&file_text::decode(&bytes)?, cluster)
    }

    pub(super) fn parse(text: &str, cluster: &str) -> anyhow::Result<Vec<Self>> {
        if !text.trim_start().starts_with('{') {
            let (month, is_by_set, lines) = parse_csv(text)?;
            return Ok(vec![Self::new(month, is_by_set, &Vec::from_iter(&lines), cluster)?]);
        }
        let JsonStatement { month, rows, sets, unreported } =
            serde_json::from_str(text).context("this is no statement of the vendor")?;
        let tables = [(false, &rows), (true, &sets)].into_iter();
        let tables = tables.filter(|(is_by_set, lines)| !is_by_set || !lines.is_empty());
        let month = parse_month(&month)?;
        tables
            .map(|(is_by_set, lines)| {
                Self::new(
                    month,
                    is_by_set,
                    &Vec::from_iter(lines.iter().chain(&unreported)),
                    cluster,
                )
            })
            .collect()
    }

    fn new(month: Date, is_by_set: bool, lines: &[&Line], cluster: &str) -> anyhow::Result<Self> {
        let clusters = BTreeSet::from_iter(lines.iter().map(|line| line.cluster.as_str()));
        ensure!(
            clusters.is_empty() || clusters.contains(cluster),
            "this statement is for another cluster: it has {}, and this cluster is {cluster}",
            format_list(clusters)
        );
        let mut statement = Self { month, is_by_set, ..Self::default() };
        for line in lines.iter().filter(|line| line.cluster == cluster) {
            let Line {
                recognitions, syntheses, cpa_results, burst_seconds, burst_peak_sum, ..
            } = **line;
            let peak = line.burst_peaks.values().copied().max().unwrap_or(0);
            let amounts =
                [recognitions, syntheses, cpa_results, burst_seconds, burst_peak_sum, peak];
            let period = match line.period.as_str() {
                "this month" => &mut statement.this_month,
                "earlier" => &mut statement.earlier,
                // These lines are marks, and bill nothing.
                mark if amounts == Amounts::default() => {
                    statement.is_unreported |= mark.is_empty();
                    let day = possible_days(&line.last_report).min();
                    statement.last_report = statement.last_report.or(day);
                    continue;
                }
                other => bail!("`{other}` is no period: expected `this month` or `earlier`"),
            };
            let set = is_by_set.then(|| line.set.clone().unwrap_or_default());
            let item = Item { set, feature: line.feature.clone(), kind: line.kind.clone() };
            // A line that stands twice is billed twice.
            add(period.entry(item).or_default(), amounts);
        }
        Ok(statement)
    }
}

pub(super) fn add(sum: &mut Amounts, amounts: Amounts) {
    sum.iter_mut().zip(amounts).for_each(|(sum, amount)| *sum = sum.saturating_add(amount));
}

/// Returns the month, whether this is the table by license set, and the lines.
fn parse_csv(text: &str) -> anyhow::Result<(Date, bool, Vec<Line>)> {
    let header =
        text.lines().enumerate().find(|(_, line)| line.to_lowercase().contains("cpa_results"));
    let (title_lines, header) =
        header.context("this is no statement of the vendor: it has no column `cpa_results`")?;
    let delimiter =
        (*b",;\t").into_iter().max_by_key(|it| header.bytes().filter(|byte| byte == it).count());
    let table = String::from_iter(text.lines().skip(title_lines).flat_map(|line| [line, "\n"]));
    let mut reader = csv::ReaderBuilder::new()
        .delimiter(delimiter.unwrap_or(b','))
        .trim(csv::Trim::All)
        .flexible(true)
        .from_reader(table.as_bytes());
    let columns = Vec::from_iter(reader.headers()?.iter().map(str::to_lowercase));
    let position = |name: &str| columns.iter().position(|column| column == name);
    for name in ["month", "cluster", "feature", "kind", "period"].iter().chain(&COUNTERS[..3]) {
        position(name).with_context(|| format!("the statement lacks the column `{name}`"))?;
    }
    let (mut months, mut lines) = (BTreeSet::new(), Vec::new());
    let mut record = csv::StringRecord::new();
    while reader.read_record(&mut record)? {
        // A leading apostrophe keeps a spreadsheet from taking a name for a number.
        let cell = |name: &str| {
            position(name)
                .and_then(|index| record.get(index))
                .map_or("", |it| it.trim_start_matches('\''))
        };
        // Empty rows and sums.
        if cell("cluster").is_empty() && cell("feature").is_empty() {
            continue;
        }
        let at_line = || format!("line {}", reader.position().line() - 1 + title_lines as u64);
        months.insert(parse_month(cell("month")).with_context(at_line)?);
        lines.push(parse_line(cell).with_context(at_line)?);
    }
    match Vec::from_iter(months)[..] {
        [month] => Ok((month, position("set").is_some(), lines)),
        [] => {
            bail!("the statement has no lines, so it names no month. Ask the vendor for it as JSON")
        }
        _ => bail!("the file has several months: give each statement as a file of its own"),
    }
}

fn parse_line<'a>(cell: impl Fn(&str) -> &'a str) -> anyhow::Result<Line> {
    let count = |name: &str| {
        parse_count(cell(name)).with_context(|| {
            format!("{name} is `{}`: expected a whole number with all its digits. Format the column as a number", cell(name))
        })
    };
    Ok(Line {
        cluster: cell("cluster").to_lowercase(),
        feature: cell("feature").to_owned(),
        kind: cell("kind").to_owned(),
        period: cell("period").to_owned(),
        set: Some(cell("set").to_owned()),
        recognitions: count("recognitions")?,
        syntheses: count("syntheses")?,
        cpa_results: count("cpa_results")?,
        burst_seconds: count("burst_seconds")?,
        burst_peak_sum: count("burst_peak_sum")?,
        burst_peaks: [(String::new(), count("burst_peak")?)].into(),
        last_report: cell("not_reported_since").to_owned(),
    })
}

/// Counts are whole, so `1.234` has a separator of thousands, and `12,00` has decimals.
fn parse_count(text: &str) -> Option<i64> {
    let whole = [".0", ",0", ".00", ",00"]
        .iter()
        .find_map(|zeros| text.strip_suffix(zeros))
        .unwrap_or(text);
    let groups = Vec::from_iter(whole.split([',', '.', ' ', '\'', '’', '\u{a0}', '\u{202f}']));
    let is_grouped = groups.iter().skip(1).all(|group| group.len() == 3);
    if text.is_empty() { Some(0) } else { groups.concat().parse().ok().filter(|_| is_grouped) }
}

/// A spreadsheet saves a day in the order of its country, so `02/03/27` may be two.
fn possible_days(text: &str) -> impl Iterator<Item = Date> {
    let day = text.split([' ', 'T']).next().unwrap_or(text).replace(['.', '/'], "-");
    let days = ["%Y-%m-%d", "%d-%m-%y", "%m-%d-%y", "%d-%m-%Y", "%m-%d-%Y"]
        .map(|format| Date::strptime(format, &day));
    days.into_iter().flatten().filter(|day| day.year() >= 2000)
}

/// Spreadsheets turn `2026-11` into its first day, and save that in their own format.
fn parse_month(text: &str) -> anyhow::Result<Date> {
    let month = format!("1 {}", text.replace(['-', '.'], " "));
    let months = ["%d %Y %m", "%d %b %y", "%d %b %Y"].map(|format| Date::strptime(format, &month));
    let months = months.into_iter().flatten().filter(|day| day.year() >= 2000);
    let firsts = possible_days(text).chain(months).filter(|day| day.day() == 1);
    firsts.min().ok_or_else(|| anyhow!("the month is `{text}`: expected one such as 2026-11"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: &str = "month,cluster,feature,kind,period,recognitions,syntheses,cpa_results";

    fn parse(header: &str, line: &str) -> Result<Vec<Statement>, String> {
        Statement::parse(&format!("{header}\r\n{line}\r\n"), "c1")
            .map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn a_spreadsheet_changes_no_figure() {
        let original = parse(HEADER, "2026-11,c1,'007,production,this month,1234567,0,0").unwrap();
        assert_eq!(Vec::from_iter(original[0].this_month.values()), [&[1_234_567, 0, 0, 0, 0, 0]]);
        let header = format!("Our bill\n\n{}", HEADER.replace(',', ";"));
        for month in ["Nov-26", "Nov 2026", "01.11.2026", "11/1/26", "2026-11-01 00:00:00"] {
            for count in ["1.234.567", "1,234,567.00", "1\u{a0}234\u{a0}567"] {
                let line =
                    format!("{month};c1;007;production;this month;{count};;0\n;;;;;{count};;");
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
            ("2026-11-05,c1,cpa,production,this month,1,0,0", "the month is `2026-11-05`"),
            ("2026-11,c2,cpa,production,this month,1,0,0", "for another cluster: it has c2"),
        ] {
            let error = parse(HEADER, line).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
