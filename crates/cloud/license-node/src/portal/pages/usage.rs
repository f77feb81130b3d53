//! The billed usage of an installation: a chart for each counter, and a table with the same numbers
//! by month and feature.

use std::collections::BTreeMap;

use leasehold_office::calendar::{Month, day_of, today};
use leasehold_office::operations::overview::InstallationOverview;
use leasehold_office::store::Connection;
use leasehold_office::store::usage::{self, UsageDetail, UsageRow};
use leasehold_office::text::join;
use leasehold_pages::Column::{Number, Text};
use leasehold_pages::chart::{Chart, Layer, Scale, TimeAxis, shade_path};
use leasehold_pages::{Block, Button, Cell, Section, Table};

use super::cells::installation_url;
use super::visit::Visit;

/// A quarter shows a trend, and its days are still wide enough to point at.
const MONTHS: usize = 3;
/// Each gets a chart. The table also has the sum of the daily peaks.
const COUNTERS: [&str; 4] = ["Recognitions", "Syntheses", "CPA results", "Burst unit-seconds"];

pub(super) async fn section(
    visit: &Visit,
    snapshot: &mut Connection,
    overview: &InstallationOverview,
) -> anyhow::Result<Section> {
    let reports_at = overview.clusters.iter().map(|(silence, _)| silence.cluster.last_report_at);
    let Some(last_report_at) = reports_at.max() else {
        return Ok(Section::new("Usage", [Block::text("No cluster has reported.")]));
    };
    let is_latest = !visit.has_text("until");
    let last = if is_latest { Month::of(today()?) } else { Some(visit.parse("until")?) };
    let mut backward = std::iter::successors(last, |month| previous_month(*month));
    let months: Vec<Month> = backward.by_ref().take(MONTHS).collect();
    let mut rows = Vec::new();
    for (silence, _) in &overview.clusters {
        for month in &months {
            rows.extend(
                usage::of_cluster(snapshot, silence.cluster.id, UsageDetail::DaysOf(*month))
                    .await?,
            );
        }
    }
    let mut blocks = charts(&months, &rows, &day_of(last_report_at)?.to_string());
    blocks.push(Block::Table(table(&rows).apply_query(&visit.fields)));
    let url = installation_url(overview.installation.id);
    let earlier = backward
        .next()
        .map(|month| Button::link("Earlier months", format!("{url}&until={month}#usage")));
    let latest = (!is_latest).then(|| Button::link("Latest months", format!("{url}#usage")));
    blocks.push(Block::Buttons(earlier.into_iter().chain(latest).collect()));
    let period = join(months.iter().rev());
    Ok(Section::new("Usage", blocks).with_age(format!(
        "{period}, by the customer's calendar. Usage without a day is only in statements."
    )))
}

pub(super) fn previous_month(month: Month) -> Option<Month> {
    Month::of(month.first_day.add_days(-1)?)
}

/// Days after `last_report_day` are gaps, and not zeros.
fn charts(months: &[Month], rows: &[UsageRow], last_report_day: &str) -> Vec<Block> {
    let mut by_day = sum_by(rows, |row| row.day.clone());
    for month in months {
        let days = (0..).map_while(|offset| month.first_day.add_days(offset));
        for day in days.take_while(|day| *day <= month.last_day) {
            by_day.entry(day.to_string()).or_default();
        }
    }
    let days: Vec<String> = by_day.keys().cloned().collect();
    let charts = COUNTERS.iter().enumerate().filter_map(|(index, counter)| {
        let counts = by_day.iter().map(|(day, counts)| {
            Some(counts[index]).filter(|count| *count > 0 || day.as_str() <= last_report_day)
        });
        let top = counts.clone().flatten().max().filter(|top| *top > 0)?;
        let scale = Scale::up_to(top);
        let texts = counts.clone().map(|count| {
            count.map_or_else(|| "not reported yet".to_owned(), |count| count.to_string())
        });
        let gaps = shade_path(counts.clone().map(|count| count.is_none()));
        Some(Block::Chart(Chart {
            title: format!("{counter} per day"),
            summary: format!("At most {top}"),
            scale,
            axis: TimeAxis::of_days(&days, "Days of the customer's calendar"),
            layers: vec![
                Layer::new("daily", "reported", scale.bars(counts)),
                Layer::new("gap", "not reported yet", gaps),
            ],
            readings: vec![(*counter, texts.collect())],
            marks: Vec::new(),
            zoom_url: None,
        }))
    });
    charts.collect()
}

fn table(rows: &[UsageRow]) -> Table {
    let sums = sum_by(rows, |UsageRow { day, usage, .. }| {
        let (month, _) = day.rsplit_once('-').unwrap_or_default();
        [month.to_owned(), usage.feature.to_string(), usage.kind.to_string()]
    });
    let has_burst_use = rows.iter().any(|row| row.burst_seconds > 0);
    let mut headers = vec![
        Text("Month"),
        Text("Feature"),
        Text("Kind"),
        Number("Recognitions"),
        Number("Syntheses"),
        Number("CPA results"),
    ];
    if has_burst_use {
        headers.extend([Number("Burst unit-seconds"), Number("Sum of daily peaks")]);
    }
    let rows = sums.into_iter().map(|(key, counts)| {
        let cells = key.map(Cell::from).into_iter().chain(counts.map(Cell::from));
        cells.take(headers.len()).collect::<Vec<_>>()
    });
    Table::new("usage", &headers, rows).with_empty_text("No usage was reported for these months.")
}

fn sum_by<K: Ord>(rows: &[UsageRow], key: impl Fn(&UsageRow) -> K) -> BTreeMap<K, [u64; 5]> {
    let mut sums = BTreeMap::<K, [u64; 5]>::new();
    for row in rows {
        let UsageRow { usage, burst_seconds, burst_peak_sum, .. } = row;
        let counts = [
            usage.recognitions,
            usage.syntheses,
            usage.cpa_results,
            *burst_seconds,
            *burst_peak_sum,
        ];
        for (sum, count) in sums.entry(key(row)).or_default().iter_mut().zip(counts) {
            *sum = sum.saturating_add(count);
        }
    }
    sums
}
