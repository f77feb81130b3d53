//! The page "Usage", which has two views:
//!
//! * The history: peak and average units in use, lost calls, callers who went without a license,
//!   and outages. It shows all features, or one feature over time and by site.
//! * The billed usage (`?show=billed`): the exact totals, and how much of them the vendor has
//!   received.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use jiff::tz::TimeZone;
use leasehold_display::{
    HISTORY_COLUMNS, format_enum_name, format_rough_duration, format_tenths, has_history_data,
    history_cells,
};
use leasehold_pages::Column::{self, MinorNumber, MinorText, Number, Text};
use leasehold_pages::{Block, Button, Cell, Form, Page, Section, Table, build_url};
use leasehold_wire::v1::{self, HistoryStep};
use tonic::Status;

use super::history::{
    DAY_S, FEW_FEATURES, FeatureHistory, Period, features_of_period, known_percent,
};
use super::{JUST_FETCHED_TEXT, PageContext, feature_cell, time_range};
use crate::view::chart::format_in;
use crate::view::{calls_cell, result_section};

/// Without a chosen feature, this many get a chart.
const MAX_CHARTS_SHOWN: usize = 3;
/// A longer period is expensive, so a page avoids reading it twice.
const MAX_SHORT_PERIOD_S: i64 = 32 * DAY_S;

pub(super) async fn page(context: &PageContext) -> Page {
    if context.query.text("show") == "billed" {
        let totals = result_section("Totals", billed_usage_blocks(context).await);
        return Page::new("Billed usage", [totals.with_age(JUST_FETCHED_TEXT)]);
    }
    let parsed = time_range::parse_period(&context.query, &context.overview.time_zone);
    let period = parsed.as_ref().ok().copied();
    let usage = match (parsed, context.query.text("feature")) {
        (Err(status), _) => Err(status),
        (Ok(period), "") => all_features_usage(context, period).await,
        (Ok(period), feature) => feature_usage(context, feature, period).await,
    };
    let usage = usage
        .unwrap_or_else(|status| vec![result_section(time_range::heading(period), Err(status))]);
    Page::new("Usage", [choices_section(context, period)].into_iter().chain(usage))
}

fn choices_section(context: &PageContext, period: Option<Period>) -> Section {
    let query = &context.query;
    let mut buttons = time_range::preset_buttons(query, period);
    buttons.push(Button::link("Billed usage", build_url("/usage", &[("show", "billed")])));
    let mut fields = vec![context.feature_field("Feature (all if empty)")];
    fields.extend(time_range::time_fields(query, &context.overview.time_zone));
    let form = Form {
        action: query.path.clone(),
        hidden: vec![("range".to_owned(), query.text("range").to_owned())],
        fields,
        submit: "Show".to_owned(),
        token: None,
    };
    Section::new("What to show", [Block::Form(form), Block::Buttons(buttons)]).bare()
}

async fn charts_section(
    context: &PageContext,
    history: &FeatureHistory,
    period: Period,
) -> Result<Section, Status> {
    let mut blocks = history.usage_charts(context).await?;
    blocks.push(Block::Buttons(time_range::move_buttons(&context.query, period)));
    blocks.extend(history.outages_table(context));
    let step = match history.step {
        HistoryStep::Minute => "minute",
        HistoryStep::Quarter => "quarter of an hour",
        HistoryStep::Hour => "hour",
        HistoryStep::Day | HistoryStep::Month | HistoryStep::Unspecified => "day",
    };
    let first_row = history.rows.values().flatten().next();
    let is_trimmed = first_row.is_some_and(|row| row.from_unix_s > period.bounds_s().0 + 60);
    let since = if is_trimmed { ", from the first record on" } else { "" };
    let section = Section::new(time_range::heading(Some(period)), blocks);
    Ok(section.with_age(format!("Units in each {step}{since}.")))
}

async fn all_features_usage(context: &PageContext, period: Period) -> Result<Vec<Section>, Status> {
    // Only the features on one page of the table are looked up. So the table is filtered and
    // paginated first, and gets its columns of numbers afterwards.
    let [range, from, until] =
        ["range", "from", "until"].map(|name| (name, context.query.text(name)));
    let link = |name: &str| {
        let url = build_url("/usage", &[("feature", name), range, from, until]);
        let cell = Cell::from(name).with_link(url);
        let is_licensed = context.overview.features.contains_key(name);
        if is_licensed { cell } else { cell.with_detail("not licensed today") }
    };
    let names = features_of_period(context, period).await?;
    let table = Table::without_rows("features", &[Text("Feature")]);
    let table = table.with_page_size(period.max_features(names.len()));
    let mut table = table.fill_page(&names, |name| [link(name)], &context.query);
    let mut features: Vec<String> = table.rows.iter().map(|row| row[0].text.clone()).collect();
    if features.is_empty() {
        return Ok(vec![Section::new("By feature", [Block::Table(table)])]);
    }
    let sums = FeatureHistory::fetch(context, period.request(&features)).await?;
    let total = |feature: &str| sums.feature_rows(feature).first();
    let cells = features.iter().filter_map(|name| {
        Some((name.clone(), usage_cells(&context.overview.time_zone, total(name)?)))
    });
    let cells: BTreeMap<String, _> = cells.collect();
    for (column, header) in HISTORY_COLUMNS.into_iter().chain([KNOWN_COLUMN]).enumerate() {
        table.add_column(header, |row| {
            cells.get(&row[0].text).map(|cells| cells[column].clone()).into()
        });
    }
    let mut blocks = vec![Block::Table(table)];
    blocks.push(history_command("", period));
    if is_long(period) && names.len() > FEW_FEATURES {
        blocks.push(Block::Buttons(time_range::move_buttons(&context.query, period)));
        blocks.extend(sums.outages_table(context));
        let section = Section::new(time_range::heading(Some(period)), blocks);
        return Ok(vec![section.with_age("Select a feature to see its chart.")]);
    }

    // Ranked by the use of the whole period, the charts don't change places with each call.
    features.sort_by_key(|name| Reverse(total(name).and_then(|row| Some(row.used?.unit_s))));
    features.truncate(MAX_CHARTS_SHOWN);
    let charted = FeatureHistory::fetch_for_chart(context, &features, period).await?;
    Ok(vec![charts_section(context, &charted, period).await?, Section::new("By feature", blocks)])
}

fn is_long(period: Period) -> bool {
    let (from_s, until_s) = period.bounds_s();
    until_s - from_s > MAX_SHORT_PERIOD_S
}

async fn feature_usage(
    context: &PageContext,
    feature: &str,
    period: Period,
) -> Result<Vec<Section>, Status> {
    let zone = &context.overview.time_zone;
    let by_site = site_blocks(context, feature, period).await?;
    let history = FeatureHistory::fetch_for_chart(context, &[feature.to_owned()], period).await?;
    let known_rows = history.feature_rows(feature).iter().rev().filter(|row| has_history_data(row));
    let to_row = |row: &&v1::HistoryRow| {
        [vec![minute_cell(zone, row.from_unix_s)], usage_cells(zone, row)].concat()
    };
    let steps = Table::without_rows("steps", &usage_columns("From"))
        .with_empty_text("Nothing is known of this time.")
        .fill_page(&Vec::from_iter(known_rows), to_row, &context.query);
    let mut blocks = vec![Block::Table(steps)];
    // Users copy this command into a shell. It needs no quoting, because the API has validated the
    // feature name.
    let step = format_enum_name(history.step.as_str_name(), "HISTORY_STEP_");
    blocks.push(history_command(&format!(" {feature} --by {step}"), period));
    Ok(vec![
        charts_section(context, &history, period).await?,
        Section::new("By site", by_site),
        Section::new("Step by step", blocks),
    ])
}

/// Each site costs as much to read as the chart, so more than a month is read only on request.
async fn site_blocks(
    context: &PageContext,
    feature: &str,
    period: Period,
) -> Result<Vec<Block>, Status> {
    if is_long(period) && !context.query.has("sites") {
        let url = context.query.url_with(&[("sites", "yes")]) + "#by-site";
        return Ok(vec![Block::Buttons(vec![Button::link("Show the sites", url)])]);
    }
    let zone = &context.overview.time_zone;
    let request = v1::ShowHistoryRequest {
        feature: feature.to_owned(),
        by_site: true,
        ..period.request(&[])
    };
    let by_site = FeatureHistory::fetch(context, request).await?;
    let rows = by_site.feature_rows(feature).iter();
    let rows = rows.map(|row| [vec![(&row.site).into()], usage_cells(zone, row)].concat());
    let sites = Table::new("sites", &usage_columns("Site"), rows)
        .with_empty_text("Nothing is known of any site.");
    let table = Block::Table(sites.apply_query(&context.query));
    Ok(vec![table])
}

fn history_command(arguments: &str, period: Period) -> Block {
    Block::command(format!("history{arguments}{} --csv --all-columns", period.flags()))
}

fn minute_cell(zone: &TimeZone, unix_s: i64) -> Cell {
    Cell::time(format_in(zone, unix_s, "%F %H:%M %Z"), unix_s)
}

const KNOWN_COLUMN: Column<'_> = Number("Time known");

/// The columns for [`usage_cells`], after a first one.
fn usage_columns(first: &str) -> Vec<Column<'_>> {
    [&[Text(first)], &HISTORY_COLUMNS[..], &[KNOWN_COLUMN]].concat()
}

fn usage_cells(zone: &TimeZone, row: &v1::HistoryRow) -> Vec<Cell> {
    let percent = known_percent(row);
    let cells = history_cells(row, |unix_s| minute_cell(zone, unix_s), calls_cell);
    cells.into_iter().chain([Cell::with_sort_key(format!("{percent} %"), percent)]).collect()
}

async fn billed_usage_blocks(context: &PageContext) -> Result<Vec<Block>, Status> {
    let response = context.api.usage().usage_totals(v1::UsageTotalsRequest {}).await?.into_inner();
    let rows = response.rows.iter().flat_map(|row| {
        let mut counted: BTreeMap<&String, u64> = BTreeMap::new();
        // `folded` is the usage that the cluster has added to its replicated totals. `waiting` is
        // the usage that is still only on the disks of the nodes that counted it.
        for (counter, number) in row.folded.iter().chain(&row.waiting) {
            let sum = counted.entry(counter).or_default();
            *sum = sum.saturating_add(*number);
        }
        counted.into_iter().map(move |(counter, counted)| {
            let cell = |number: &u64| counter_cell(counter, *number);
            [
                feature_cell(&row.feature),
                format_enum_name(row.set_kind().as_str_name(), "SET_KIND_").into(),
                counter_label(counter).into(),
                cell(&counted),
                row.reported.get(counter).map(cell).into(),
                row.acknowledged.get(counter).map(cell).into(),
                // After the cluster is restored or copied, it keeps new totals under a new id, the
                // `series`.
                if row.series == response.series { "current" } else { "earlier" }.into(),
            ]
        })
    });
    let headers = [
        Text("Feature"),
        Text("Kind of set"),
        Text("Counter"),
        Number("Counted"),
        MinorNumber("Reported"),
        MinorNumber("Acknowledged"),
        MinorText("Totals"),
    ];
    let table = Table::new("totals", &headers, rows)
        .with_empty_text("Nothing was used yet.")
        .apply_query(&context.query);
    let blocks = [
        Block::text(
            "Counts are exact, and times are rounded. A unit-hour is one unit in use for one hour. The vendor gets only recognitions, syntheses, results of call progress analysis, and the use of burst sets.",
        ),
        Block::Table(table),
    ];
    let blocks = context.silent_nodes_notice(&response.silent_nodes).into_iter().chain(blocks);
    let burst = (!response.burst_use.is_empty()).then(|| burst_table(context, &response.burst_use));
    Ok(blocks.chain(burst).chain([Block::command("usage totals")]).collect())
}

fn burst_table(context: &PageContext, months: &[v1::BurstUse]) -> Block {
    let rows = months.iter().map(|used| {
        [
            (&used.period).into(),
            (&used.set).into(),
            feature_cell(&used.feature),
            used.unit_seconds.into(),
            used.peak.into(),
            used.peak_sum.into(),
        ]
    });
    let headers = [
        Text("Month"),
        Text("Burst set"),
        Text("Feature"),
        Number("Unit-seconds"),
        Number("Peak"),
        Number("Sum of daily peaks"),
    ];
    Block::Table(Table::new("burst", &headers, rows).apply_query(&context.query))
}

pub(super) fn counter_label(counter: &str) -> String {
    match counter {
        "unit_milliseconds" => "time in use".to_owned(),
        "overrun_milliseconds" => "time after checkouts had ended".to_owned(),
        "cpa_results" => "results of call progress analysis".to_owned(),
        other => other.replace("denied_", "denied: ").replace('_', " "),
    }
}

pub(super) fn counter_cell(counter: &str, number: u64) -> Cell {
    let unit_time = |unit_ms: u64, unit: &str| {
        let tenths = number.saturating_add(unit_ms / 20) / (unit_ms / 10);
        format!("{} unit-{unit}", format_tenths(tenths))
    };
    let text = match (counter, number) {
        ("unit_milliseconds", ..60_000) => unit_time(1_000, "seconds"),
        ("unit_milliseconds", 60_000..3_600_000) => unit_time(60_000, "minutes"),
        ("unit_milliseconds", _) => unit_time(3_600_000, "hours"),
        ("overrun_milliseconds", _) => format_rough_duration(number),
        (..) => number.to_string(),
    };
    Cell::with_sort_key(text, number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_in_use_has_a_unit_that_people_can_read() {
        let texts =
            [900, 1_479_028, 9_000_000].map(|ms| counter_cell("unit_milliseconds", ms).text);
        assert_eq!(texts, ["0.9 unit-seconds", "24.7 unit-minutes", "2.5 unit-hours"]);
    }

    #[test]
    fn an_outage_has_a_row_with_its_callers_although_the_use_is_not_known() {
        let row = v1::HistoryRow {
            calls: Some(v1::HistoryCalls { went_without: 97, ..Default::default() }),
            without_service_s: Some(62),
            ..Default::default()
        };
        assert!(has_history_data(&row) && !has_history_data(&v1::HistoryRow::default()));
        let texts =
            Vec::from_iter(usage_cells(&TimeZone::UTC, &row).into_iter().map(|cell| cell.text));
        assert_eq!(texts, ["–", "–", "–", "–", "97", "0", "1m 2s", "0 %"]);
    }
}
