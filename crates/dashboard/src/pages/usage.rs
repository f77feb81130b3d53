//! The page "Usage", which has two views:
//!
//! * The history: peak and average units in use, lost calls, callers who went without a license,
//!   and outages. It shows all features, or one feature over time and by site.
//! * The billed usage (`?show=billed`): the exact totals, and how much of them the vendor has
//!   received.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use leasehold_display::{
    format_enum_name, format_tenths, history_lost_calls, history_went_without,
};
use leasehold_pages::{Block, Button, Cell, FormField, Input, Page, Section, Table, build_url};
use leasehold_proto::v1::{self, HistoryStep};
use tonic::Status;

use super::{
    DAY_S, FeatureHistory, JUST_FETCHED_TEXT, PageContext, feature_cell, inexact_count_note,
};
use crate::view::{calls_cell, result_section, seconds_cell};

/// A time range that the user can choose.
#[derive(Clone, Copy)]
struct TimeRange {
    /// The value of the field `range` in the URL.
    key: &'static str,
    label: &'static str,
    last_s: u64,
    /// The resolution of the charts. `Quarter` is a quarter of an hour.
    step: HistoryStep,
}

/// The first one is the default.
const TIME_RANGES: [TimeRange; 5] = [
    TimeRange { key: "day", label: "last 24 hours", last_s: DAY_S, step: HistoryStep::Quarter },
    TimeRange { key: "hour", label: "last hour", last_s: 3_600, step: HistoryStep::Minute },
    TimeRange { key: "week", label: "last 7 days", last_s: 7 * DAY_S, step: HistoryStep::Hour },
    TimeRange { key: "month", label: "last 31 days", last_s: 31 * DAY_S, step: HistoryStep::Day },
    TimeRange {
        key: "year",
        label: "last 12 months",
        last_s: 365 * DAY_S,
        step: HistoryStep::Month,
    },
];
/// Without a chosen feature, this many of the busiest ones get a chart.
const MAX_CHARTS_SHOWN: usize = 3;

pub(super) async fn page(context: &PageContext) -> Page {
    let feature = context.query.text("feature");
    let range_key = context.query.text("range");
    if context.query.text("show") == "billed" {
        return Page::new(
            "Billed usage",
            [result_section("Totals", billed_usage_blocks(context).await)
                .with_age(JUST_FETCHED_TEXT)],
        );
    }
    let TimeRange { label, last_s, step, .. } =
        TIME_RANGES.into_iter().find(|range| range.key == range_key).unwrap_or(TIME_RANGES[0]);
    let choices = TIME_RANGES.map(|range| (range.key.to_owned(), range.label.to_owned())).into();
    let fields = vec![
        FormField::new("feature", "Feature (all if empty)", feature, Input::Optional),
        FormField::new("range", "Time", range_key, Input::Choice(choices)),
    ];
    let billed_button = Block::Buttons(vec![Button::link(
        "Billed usage",
        build_url("/usage", &[("show", "billed")]),
    )]);
    let mut sections =
        vec![Section::new("What to show", [context.query_form(fields, "Show"), billed_button])];
    let usage = match feature {
        "" => all_features_usage(context, last_s, step).await,
        feature => feature_usage(context, feature, last_s, step).await,
    };
    let heading = format!("Use in the {label}");
    sections.push(match usage {
        Ok((history, blocks)) => Section::new(heading, blocks).with_age(history.freshness_text()),
        Err(status) => result_section(heading, Err(status)),
    });
    Page::new("Usage", sections)
}

async fn all_features_usage(
    context: &PageContext,
    last_s: u64,
    step: HistoryStep,
) -> Result<(FeatureHistory, Vec<Block>), Status> {
    let mut busiest: Vec<_> = context.overview.features.iter().collect();
    busiest.sort_by_key(|(_, availability)| Reverse(availability.in_use));
    let names = || busiest.iter().take(MAX_CHARTS_SHOWN).map(|(name, _)| name.as_str());
    let charted = context.fetch_history(names(), last_s, step).await?;
    let mut blocks: Vec<Block> = names().map(|name| charted.chart(context, name)).collect();

    // Only the features on one page of the table are looked up. So the table is filtered and
    // paginated first, and gets its columns of numbers afterwards. `HistoryStep::Unspecified` asks
    // for one row per feature, which covers the whole time range.
    let range = context.query.text("range");
    let link = |name: &str| {
        Cell::from(name).with_link(build_url("/usage", &[("feature", name), ("range", range)]))
    };
    let rows = context.overview.features.keys().map(|name| [link(name)]);
    let mut table = Table::new("features", &["Feature"], rows).apply_query(&context.query);
    let shown_features: Vec<String> = table.rows.iter().map(|row| row[0].text.clone()).collect();
    let sums = context
        .fetch_history(shown_features.iter().map(String::as_str), last_s, HistoryStep::Unspecified)
        .await?;
    for (column, header) in USAGE_COLUMNS.iter().enumerate() {
        table.add_column(header, |row| {
            sums.feature_rows(&row[0].text)
                .first()
                .map(|total| usage_cells(&sums, total)[column].clone())
                .into()
        });
    }
    blocks.extend(charted.outages_table(context));
    blocks.push(Block::Table(table));
    blocks.extend(inexact_count_note(sums.call_counts()));
    blocks.push(Block::command("history --csv --all-columns"));
    Ok((sums, blocks))
}

async fn feature_usage(
    context: &PageContext,
    feature: &str,
    last_s: u64,
    step: HistoryStep,
) -> Result<(FeatureHistory, Vec<Block>), Status> {
    let history = context.fetch_history([feature].into_iter(), last_s, step).await?;
    let known_rows = history.feature_rows(feature).into_iter().rev().filter(|row| has_data(row));
    let rows = known_rows.map(|row| {
        [vec![history.time_cell(row.from_unix_s)], usage_cells(&history, row).into()].concat()
    });
    let steps = Table::new("steps", &[&["From"], &USAGE_COLUMNS[..]].concat(), rows)
        .with_empty_text("Nothing is known of this time.");

    let request = v1::ShowHistoryRequest {
        feature: feature.to_owned(),
        last_s,
        by_site: true,
        ..Default::default()
    };
    let history_by_site =
        FeatureHistory::from(context.api.history().show_history(request).await?.into_inner());
    let rows = history_by_site
        .feature_rows(feature)
        .into_iter()
        .map(|row| [vec![(&row.site).into()], usage_cells(&history_by_site, row).into()].concat());
    let sites = Table::new("sites", &[&["Site"], &USAGE_COLUMNS[..]].concat(), rows)
        .with_empty_text("Nothing is known of any site.");
    let mut blocks = vec![history.chart(context, feature)];
    blocks.extend(history.outages_table(context));
    blocks.extend([sites, steps].map(|table| Block::Table(table.apply_query(&context.query))));
    blocks.extend(inexact_count_note(history.call_counts().chain(history_by_site.call_counts())));
    // Users copy this command into a shell. It needs no quoting, because the API has validated the
    // feature name.
    blocks.push(Block::command(format!(
        "history {feature} --by {} --csv --all-columns",
        format_enum_name(step.as_str_name(), "HISTORY_STEP_")
    )));
    Ok((history, blocks))
}

/// In an outage, the use is often not known, but what happened to callers is.
fn has_data(row: &v1::HistoryRow) -> bool {
    row.used.is_some()
        || row.calls.is_some_and(|calls| calls.lost_license > 0 || calls.went_without > 0)
        || row.without_service_s.is_some_and(|seconds| seconds > 0)
}

/// The headers for [`usage_cells`]. `#` marks a numeric column.
const USAGE_COLUMNS: [&str; 8] = [
    "#Peak",
    "Peak at",
    "#Average",
    "#Most waiting",
    "#Lost calls",
    "#Went without",
    "#No service",
    "#Time known",
];

fn usage_cells(history: &FeatureHistory, row: &v1::HistoryRow) -> [Cell; USAGE_COLUMNS.len()] {
    let used = row.used;
    // `known_s` is the number of seconds that have samples. `unit_s` is the sum of the units in use
    // over those seconds. So gaps don't lower the average.
    let average_tenths =
        used.and_then(|used| used.unit_s.saturating_mul(10).checked_div(row.known_s));
    let duration_s = (row.until_unix_s - row.from_unix_s).max(0).cast_unsigned();
    let known_percent = row.known_s.saturating_mul(100).div_ceil(duration_s.max(1)).min(100);
    [
        used.map(|used| used.peak).into(),
        used.filter(|used| used.peak > 0).map(|used| history.time_cell(used.peak_unix_s)).into(),
        average_tenths.map(|tenths| Cell::with_sort_key(format_tenths(tenths), tenths)).into(),
        used.map(|used| used.waiting).into(),
        history_lost_calls(row).map(calls_cell).into(),
        history_went_without(row).map(calls_cell).into(),
        Cell::from(row.without_service_s.map(seconds_cell)).warn_if_any(),
        Cell::with_sort_key(format!("{known_percent} %"), known_percent),
    ]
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
            [
                feature_cell(&row.feature),
                format_enum_name(row.set_kind().as_str_name(), "SET_KIND_").into(),
                counter.replace('_', " ").into(),
                counted.into(),
                row.reported.get(counter).copied().into(),
                row.acknowledged.get(counter).copied().into(),
                // After the cluster is restored or copied, it keeps new totals under a new id, the
                // `series`.
                if row.series == response.series { "current" } else { "earlier" }.into(),
            ]
        })
    });
    let headers =
        ["Feature", "Kind of set", "Counter", "#Counted", "#Reported", "#Acknowledged", "Totals"];
    let table = Table::new("totals", &headers, rows)
        .with_empty_text("Nothing was used yet.")
        .apply_query(&context.query);
    let blocks = [
        Block::text(
            "These totals are exact. The vendor gets only recognitions, syntheses and results of call progress analysis.",
        ),
        Block::Table(table),
        Block::command("usage totals"),
    ];
    Ok(context.silent_nodes_notice(&response.silent_nodes).into_iter().chain(blocks).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outage_has_a_row_with_its_callers_although_the_use_is_not_known() {
        let row = v1::HistoryRow {
            calls: Some(v1::HistoryCalls { went_without: 97, ..Default::default() }),
            without_service_s: Some(62),
            ..Default::default()
        };
        assert!(has_data(&row) && !has_data(&v1::HistoryRow::default()));
        let texts = usage_cells(&FeatureHistory::default(), &row).map(|cell| cell.text);
        assert_eq!(texts, ["–", "–", "–", "–", "?", "97?", "1m 2s", "0 %"]);
    }
}
