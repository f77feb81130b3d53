//! The page "Capacity" and its CSV file, for the person who buys licenses: each feature's daily peak
//! in a month against what was bought then, and the callers whom more units would have served. The module
//! `surplus` answers the opposite question.
//!
//! A month of all features is too much to read for one page of a large cluster. So the page first
//! finds the features that ran short, which is cheap, and then reads the days of those that it shows.

mod figures;
mod month;
mod surplus;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use figures::{COLUMNS, CSV_HEADER, CapacityFigures, csv_line};
use leasehold_display::{format_count, format_share};
use leasehold_pages::Column::{Number, Text};
use leasehold_pages::{
    Block, Button, Cell, ConcernView, FormField, Input, Page, Section, Table, Tone, build_url,
};
use leasehold_wire::v1::{self, HistoryDetail, HistoryStep};
use month::Month;
use tonic::Status;

use super::PageContext;
use super::history::{
    FeatureHistory, features_of_period, format_instant, is_recorded, known_percent,
};
use crate::view::chart::{format_in, zone_name};
use crate::view::result_section;

/// Each feature has a chart of about 4 KiB, and up to 80 blocks of history to read.
const FEATURES_PER_PAGE: usize = 10;
/// More advice would push the table off the screen.
const MAX_ADVICE: usize = 3;

const METHOD: [&str; 3] = [
    "Bought counts the units of the production sets that were in force on each day. An active backup \
     set can raise a peak above that. A dash marks what the cluster has not recorded.",
    "A caller went without for lack of units if other calls used the units that it could have had. \
     Outages, frozen units, client limits, ended contracts and features that were not bought don't count.",
    "More units is an estimate, on top of what was bought at that time. \
     It assumes that each of these callers would have held its units for \
     as long as the feature's other calls did, and takes the most such units at one time. A caller \
     who dials again counts again, which raises the estimate.",
];

pub(super) async fn page(context: &PageContext) -> Page {
    if context.query.text("show") == "surplus" {
        return surplus::page(context).await;
    }
    let months = Month::all(&context.overview.time_zone);
    let choices = months.iter().map(|month| (month.key(), month.name())).collect();
    let fields = vec![
        FormField::new("month", "Month", context.query.text("month"), Input::Choice(choices)),
        context.feature_field("Feature (all if empty)"),
    ];
    let mut sections = vec![
        Section::new("What to show", [questions(context), context.query_form(fields, "Show")])
            .bare(),
    ];
    match month_sections(context).await {
        Ok(of_month) => sections.extend(of_month),
        Err(status) => sections.push(result_section("Month", Err(status))),
    }
    sections.push(Section::new("How this is counted", METHOD.map(Block::text)));
    Page::new("Capacity", sections)
}

/// The links to the page's two views.
fn questions(context: &PageContext) -> Block {
    let feature = ("feature", context.query.text("feature"));
    let surplus_url = build_url("/capacity", &[("show", "surplus"), ("range", "year"), feature]);
    let is_surplus = context.query.text("show") == "surplus";
    Block::Buttons(vec![
        Button::link("Did we buy enough?", build_url("/capacity", &[feature])).current(!is_surplus),
        Button::link("Did we buy too much?", surplus_url).current(is_surplus),
    ])
}

/// Returns the file's name and text. That of a month has a line for each feature and day.
pub(crate) async fn csv(context: &PageContext) -> Result<(String, String), Status> {
    if context.query.text("show") == "surplus" {
        return surplus::csv(context).await;
    }
    let zone = &context.overview.time_zone;
    let month = Month::from_key(context.query.text("month"), zone)?;
    let history = fetch_days(context, month, &[]).await?;
    let lines = history.rows.values().flatten().map(|day| csv_line(day, zone));
    let text = std::iter::once(CSV_HEADER.to_owned()).chain(lines).collect();
    Ok((format!("leasehold-capacity-{}.csv", month.key()), text))
}

async fn month_sections(context: &PageContext) -> Result<Vec<Section>, Status> {
    let zone = &context.overview.time_zone;
    let month = Month::from_key(context.query.text("month"), zone)?;
    let nothing =
        || vec![Section::new(month.name(), [Block::text("Nothing is recorded for this month.")])];
    let features = ranked_features(context, month).await?;
    let last_page = features.len().saturating_sub(1) / FEATURES_PER_PAGE;
    let page = Table::requested_page("capacity", &context.query).min(last_page);
    let Some(shown) = features.chunks(FEATURES_PER_PAGE).nth(page) else { return Ok(nothing()) };
    let history = fetch_days(context, month, shown).await?;
    let days = history.feature_rows(&shown[0]);
    if !days.iter().any(is_recorded) {
        return Ok(nothing());
    }

    let mut blocks = summary_blocks(context, month, shown, &history, page == 0);
    if last_page > 0 {
        blocks.push(Block::Note(format!(
            "Page {} of {}. Features that ran short come first, then the others. The CSV file has all.",
            page + 1,
            last_page + 1
        )));
    }
    blocks.push(buttons(context, month, page, last_page));
    let coverage = format!("{} Days are in {}.", describe_coverage(days), zone_name(zone));
    let mut sections = vec![Section::new(month.name(), blocks).with_age(coverage)];
    let charts = shown.iter().map(|name| history.chart_source(context, name).capacity_chart());
    sections.push(Section::new("Daily peaks", charts.map(Block::Chart)));
    if features.len() == 1 {
        sections.push(Section::new("Day by day", [days_table(context, days)]));
    }
    Ok(sections)
}

/// A day of an outage has a record, but no figures.
fn describe_coverage(days: &[v1::HistoryRow]) -> String {
    let known_s = days.iter().map(|day| day.known_s).sum();
    let duration_s = days.iter().map(|day| day.until_unix_s.abs_diff(day.from_unix_s)).sum();
    format!(
        "Figures for {} of {}, and {} of the time.",
        days.iter().filter(|day| day.used.is_some()).count(),
        format_count(days.len() as u64, "day"),
        format_share(known_s, duration_s)
    )
}

/// The features to show. Those that most callers lacked come first.
async fn ranked_features(context: &PageContext, month: Month) -> Result<Vec<String>, Status> {
    let chosen = context.query.text("feature");
    if !chosen.is_empty() {
        return Ok(vec![chosen.to_owned()]);
    }
    let period = month.period(&context.overview.time_zone);
    let is_small = context.overview.features.len() <= FEATURES_PER_PAGE;
    let mut request = period.request(&[]);
    request.set_detail(if is_small { HistoryDetail::Capacity } else { HistoryDetail::Shortages });
    let totals = FeatureHistory::fetch(context, request).await?;
    let mut names: BTreeSet<String> = totals.rows.keys().cloned().collect();
    if !is_small {
        names.extend(features_of_period(context, period).await?);
    }
    let mut names = Vec::from_iter(names);
    names.sort_by_cached_key(|name| {
        let figures = CapacityFigures::of(totals.feature_rows(name));
        Reverse((figures.shortage.callers, figures.peak_percent))
    });
    Ok(names)
}

/// Fetches `features` and the one that the URL names. Without any, it fetches all.
async fn fetch_days(
    context: &PageContext,
    month: Month,
    features: &[String],
) -> Result<FeatureHistory, Status> {
    let request = v1::ShowHistoryRequest {
        feature: context.query.text("feature").to_owned(),
        step: HistoryStep::Day.into(),
        detail: HistoryDetail::Capacity.into(),
        ..month.period(&context.overview.time_zone).request(features)
    };
    FeatureHistory::fetch(context, request).await
}

fn summary_blocks(
    context: &PageContext,
    month: Month,
    features: &[String],
    history: &FeatureHistory,
    is_first_page: bool,
) -> Vec<Block> {
    let totals: Vec<(&String, CapacityFigures)> = features
        .iter()
        .map(|name| (name, CapacityFigures::of(history.feature_rows(name))))
        .collect();
    let short = totals.iter().filter(|(_, total)| total.days_short > 0).take(MAX_ADVICE);
    let advice: Vec<ConcernView> =
        short.map(|(name, total)| advice(context, name, total)).collect();
    let counts = || totals.iter().flat_map(|(_, total)| total.call_counts());
    let mut blocks = Vec::new();
    if !advice.is_empty() {
        blocks.push(Block::Concerns(advice));
    } else if is_first_page && totals.iter().any(|(_, total)| total.short_callers().is_some()) {
        let tone = if counts().all(|calls| calls.is_exact) { Tone::Good } else { Tone::Plain };
        blocks.push(Block::notice(
            tone,
            "No caller is known to have gone without for lack of units.",
        ));
    }
    let rows = totals.iter().map(|(name, total)| {
        let url = build_url("/capacity", &[("month", &month.key()), ("feature", name)]);
        let mut cells = vec![Cell::from(*name).with_link(url)];
        cells.extend(total.cells());
        cells.push(bought_today(context, name).into());
        cells
    });
    let headers = [&[Text("Feature")], &COLUMNS[..], &[Number("Bought today")]].concat();
    blocks.push(Block::Table(Table::new("capacity", &headers, rows)));
    blocks
}

fn advice(context: &PageContext, feature: &str, total: &CapacityFigures) -> ConcernView {
    let v1::HistoryShortage { callers, needed_units, .. } = total.shortage;
    let is_exact = total.short_callers().is_some_and(|calls| calls.is_exact);
    let today = bought_today(context, feature);
    let what = format!(
        "{feature} had too few units for {}{}, on {}.",
        if is_exact { "" } else { "about " },
        format_count(callers, "caller"),
        format_count(total.days_short, "day")
    );
    let estimate = format!("An estimated {needed_units} units would have served them");
    match needed_units.saturating_sub(today) {
        0 => ConcernView::new(Tone::Plain, what, format!("{estimate}. Today you have {today}.")),
        more => ConcernView::new(
            Tone::Warn,
            what,
            format!("{estimate}: {more} more than you have today."),
        ),
    }
}

fn bought_today(context: &PageContext, feature: &str) -> u64 {
    let pools = context.overview.status.pools.iter().filter(|pool| {
        pool.feature == feature
            && pool.kind() == v1::SetKind::Production
            && pool.withheld_reason == 0
    });
    pools.map(|pool| pool.entitled).fold(0, u64::saturating_add)
}

fn buttons(context: &PageContext, month: Month, page: usize, last_page: usize) -> Block {
    let key = month.key();
    let feature = context.query.text("feature");
    let csv_url = build_url("/capacity.csv", &[("month", &key), ("feature", feature)]);
    let link = |label: &str, page: usize| {
        let number = (page + 1).to_string();
        Button::link(label, build_url("/capacity", &[("month", &key), ("capacity.page", &number)]))
    };
    let buttons = [
        Some(Button::link("Download CSV", csv_url).primary()),
        (!feature.is_empty()).then(|| link("All features", 0)),
        (page > 0).then(|| link("Previous features", page - 1)),
        (page < last_page).then(|| link("Next features", page + 1)),
    ];
    Block::Buttons(buttons.into_iter().flatten().collect())
}

fn days_table(context: &PageContext, days: &[v1::HistoryRow]) -> Block {
    let rows = days.iter().filter(|day| is_recorded(day)).map(|day| {
        let [from, until] = [day.from_unix_s, day.until_unix_s + 59].map(format_instant);
        let url =
            build_url("/usage", &[("feature", &day.feature), ("from", &from), ("until", &until)]);
        let name = format_in(&context.overview.time_zone, day.from_unix_s, "%a, %b %-d");
        let mut cells = vec![Cell::from(name).with_link(url)];
        cells.extend(CapacityFigures::of(std::slice::from_ref(day)).cells());
        cells.push(format!("{} %", known_percent(day)).into());
        cells
    });
    Block::Table(Table::new(
        "days",
        &[&[Text("Day")], &COLUMNS[..], &[Number("Time known")]].concat(),
        rows,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_day_without_figures_does_not_count_as_covered() {
        let day = v1::HistoryRow { until_unix_s: 86_400, ..Default::default() };
        let used = Some(v1::HistoryUse::default());
        let days = [
            v1::HistoryRow { known_s: 43_200, used, ..day.clone() },
            v1::HistoryRow { without_service_s: Some(86_400), ..day },
        ];
        assert_eq!(describe_coverage(&days), "Figures for 1 of 2 days, and 25.0 % of the time.");
    }
}
