//! Reads the cells of a statement in CSV, as the License Node writes it or a spreadsheet has saved it.

use std::collections::BTreeSet;

use anyhow::{Context, anyhow, bail};
use jiff::civil::Date;

use super::statement::{Amounts, COUNTERS, Line, add, check_row_count};

/// A month outside these years is a misread number.
const YEARS: std::ops::Range<i16> = 2000..2200;

pub(super) struct Sheet {
    pub(super) month: Date,
    pub(super) is_by_set: bool,
    pub(super) lines: Vec<Line>,
}

/// `given_month` stands in for a month that can't be read.
pub(super) fn parse(text: &str, given_month: Option<Date>) -> anyhow::Result<Sheet> {
    let is_header = |line: &str| line.to_lowercase().contains("cpa_results");
    let header = text.lines().find(|line| is_header(line));
    let header =
        header.context("this is no statement of the vendor: it has no column `cpa_results`")?;
    let delimiter =
        (*b",;\t").into_iter().max_by_key(|it| header.bytes().filter(|byte| byte == it).count());
    let records = |text| {
        let mut reader = csv::ReaderBuilder::new();
        reader.delimiter(delimiter.unwrap_or(b',')).has_headers(false).flexible(true);
        reader.trim(csv::Trim::All).from_reader(str::as_bytes(text)).into_records()
    };
    let header = records(header).next().transpose()?.unwrap_or_default();
    let columns = Vec::from_iter(header.iter().map(str::to_lowercase));
    let position = |name: &str| columns.iter().position(|column| column == name);
    for name in ["month", "cluster", "feature", "kind", "period"].iter().chain(&COUNTERS[..3]) {
        position(name).with_context(|| format!("the statement lacks the column `{name}`"))?;
    }
    let (mut months, mut lines, mut sum) = (BTreeSet::new(), Vec::new(), Amounts::default());
    // A sorted table may also have lines above its header.
    for record in records(text) {
        let record = record?;
        // A leading apostrophe keeps a spreadsheet from taking a name for a number.
        let cell = |name: &str| {
            position(name)
                .and_then(|index| record.get(index))
                .map_or("", |it| it.trim_start_matches('\''))
        };
        let has_no_figures = COUNTERS.iter().all(|name| cell(name).is_empty());
        if record == header || (has_no_figures && cell("period").is_empty()) {
            continue;
        }
        let start = record.position().map_or(0, csv::Position::byte);
        let line =
            parse_line(cell).with_context(|| format!("line {}", line_number(text, start)))?;
        let is_sum = ["cluster", "feature", "period"].iter().all(|name| cell(name).is_empty())
            && line.amounts().iter().zip(sum).all(|(amount, sum)| [0, sum].contains(amount));
        if is_sum {
            continue;
        }
        add(&mut sum, line.amounts());
        months.extend((!line.cluster.is_empty()).then(|| cell("month").to_owned()));
        lines.push(line);
        check_row_count(lines.len())?;
    }
    let month = match Vec::from_iter(months).as_slice() {
        [text] => parse_month(text).or_else(|_| {
            given_month.with_context(|| {
                format!(
                    "the month `{text}` can't be read: give it as, for example, --month 2026-11"
                )
            })
        })?,
        [] => {
            given_month.context("the statement has no lines, so it names no month: add --month")?
        }
        [first, second, ..] => bail!(
            "the file has several months, `{first}` and `{second}`: give each statement as a file of its own"
        ),
    };
    Ok(Sheet { month, is_by_set: position("set").is_some(), lines })
}

/// A record's position is before the empty lines and the line end that precede it.
fn line_number(text: &str, position: u64) -> usize {
    let rest =
        usize::try_from(position).ok().and_then(|start| text.get(start..)).unwrap_or_default();
    let before = &text[..text.len() - rest.trim_start_matches(['\r', '\n']).len()];
    before.matches('\n').count() + 1
}

fn parse_line<'a>(cell: impl Fn(&str) -> &'a str) -> anyhow::Result<Line> {
    let count = |name: &str| {
        parse_count(cell(name)).with_context(|| {
            format!("{name} is `{}`: expected a whole number with all its digits. Format the column as a number", cell(name))
        })
    };
    Ok(Line {
        customer: cell("customer").to_owned(),
        installation: cell("installation").into(),
        name: cell("name").to_owned(),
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

/// Counts are whole, so `1.234` has a separator of thousands, and `12,00` has decimals. Accountants write 0 as a dash.
fn parse_count(text: &str) -> Option<i64> {
    let whole = [".0", ",0", ".00", ",00"]
        .iter()
        .find_map(|zeros| text.strip_suffix(zeros))
        .unwrap_or(text);
    // The last one is what remains of a no-break space in Windows-1252.
    let separators = [',', '.', ' ', '\'', '’', '\u{a0}', '\u{202f}', char::REPLACEMENT_CHARACTER];
    let groups = Vec::from_iter(whole.split(separators));
    let is_grouped = groups.iter().skip(1).all(|group| group.len() == 3);
    if ["", "-", "–"].contains(&text) {
        Some(0)
    } else {
        groups.concat().parse().ok().filter(|_| is_grouped)
    }
}

/// A spreadsheet saves a day in the order of its country, so `02/03/27` may be two.
pub(super) fn possible_days(text: &str) -> impl Iterator<Item = Date> {
    let day = text.split([' ', 'T']).next().unwrap_or(text).replace(['.', '/'], "-");
    let days = ["%Y-%m-%d", "%d-%m-%y", "%m-%d-%y", "%d-%m-%Y", "%m-%d-%Y"]
        .map(|format| Date::strptime(format, &day));
    days.into_iter().flatten().filter(|day| YEARS.contains(&day.year()))
}

/// Spreadsheets turn `2026-11` into its first day, and save that in their own format.
pub(super) fn parse_month(text: &str) -> anyhow::Result<Date> {
    let month = format!("1 {}", text.replace(['-', '.'], " "));
    let months = ["%d %Y %m", "%d %b %y", "%d %b %Y"].map(|format| Date::strptime(format, &month));
    let months = months.into_iter().flatten().filter(|day| YEARS.contains(&day.year()));
    let firsts = possible_days(text).chain(months).filter(|day| day.day() == 1);
    firsts.min().ok_or_else(|| anyhow!("the month is `{text}`: expected one such as 2026-11"))
}
