//! Usage: peaks and callers who went without over time, and the totals that the vendor bills.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use leasehold_display::format_enum_name;
use leasehold_proto::v1::{self, HistoryStep};
use tonic::Status;

use super::{DAY_S, FeatureHistory, JUST_FETCHED_TEXT, PageContext, feature_cell};
use crate::query::build_url;
use crate::view::{Block, Button, Cell, FormField, Input, Page, Section, Table};

/// The times that can be chosen: the value in the URL, the label, the seconds, and the step.
const TIME_RANGES: [(&str, &str, u64, HistoryStep); 5] = [
    ("day", "last 24 hours", DAY_S, HistoryStep::Quarter),
    ("hour", "last hour", 3_600, HistoryStep::Minute),
    ("week", "last 7 days", 7 * DAY_S, HistoryStep::Hour),
    ("month", "last 31 days", 31 * DAY_S, HistoryStep::Day),
    ("year", "last 12 months", 365 * DAY_S, HistoryStep::Month),
];
/// Without a chosen feature, this many of the busiest ones get a chart.
const MAX_CHARTS_SHOWN: usize = 3;

pub(super) async fn page(context: &PageContext) -> Page {
    let (feature, range) = (context.query.text("feature"), context.query.text("range"));
    if context.query.text("show") == "billed" {
        return Page::new(
            "Billed usage",
            [Section::from_result("Totals", billed_usage_blocks(context).await)
                .with_age(JUST_FETCHED_TEXT)],
        );
    }
    let (_, label, last_s, step) =
        TIME_RANGES.into_iter().find(|it| it.0 == range).unwrap_or(TIME_RANGES[0]);
    let choices = TIME_RANGES.map(|(value, label, ..)| (value.to_owned(), label.to_owned())).into();
    let fields = vec![
        FormField::new("feature", "Feature (all if empty)", feature, Input::Optional),
        FormField::new("range", "Time", range, Input::Choice(choices)),
    ];
    let billed = Block::Buttons(vec![Button::link(
        "Billed usage",
        build_url("/usage", &[("show", "billed")]),
    )]);
    let mut sections =
        vec![Section::new("What to show", [context.query_form(fields, "Show"), billed])];
    let found = match feature {
        "" => all_features_usage(context, last_s, step).await,
        feature => feature_usage(context, feature, last_s, step).await,
    };
    let heading = format!("Use in the {label}");
    sections.push(match found {
        Ok((history, blocks)) => Section::new(heading, blocks).with_age(history.freshness_text()),
        Err(status) => Section::from_result(heading, Err(status)),
    });
    Page::new("Usage", sections)
}

async fn all_features_usage(
    context: &PageContext,
    last_s: u64,
    step: HistoryStep,
) -> Result<(FeatureHistory, Vec<Block>), Status> {
    let mut busiest: Vec<_> = context.overview.features.iter().collect();
    busiest.sort_by_key(|(_, used)| Reverse(used.in_use));
    let names = || busiest.iter().take(MAX_CHARTS_SHOWN).map(|(name, _)| name.as_str());
    let charted = context.fetch_history(names(), last_s, step).await?;
    let mut blocks: Vec<Block> = names().map(|name| charted.chart(context, name)).collect();

    // Only the features of one page are looked up, so the table is arranged before it has numbers.
    let range = context.query.text("range");
    let link = |name: &str| {
        Cell::from(name).with_link(build_url("/usage", &[("feature", name), ("range", range)]))
    };
    let rows = context.overview.features.keys().map(|name| [link(name)]);
    let mut table = Table::new("features", &["Feature"], rows).apply_query(&context.query);
    let shown: Vec<String> = table.rows.iter().map(|row| row[0].text.clone()).collect();
    let sums = context
        .fetch_history(shown.iter().map(String::as_str), last_s, HistoryStep::Unspecified)
        .await?;
    for (column, head) in USAGE_COLUMNS.iter().enumerate() {
        table.add_column(head, |row| {
            sums.feature_rows(&row[0].text)
                .first()
                .map(|it| usage_cells(&sums, it)[column].clone())
                .into()
        });
    }
    blocks.extend([Block::Table(table), Block::command("history --csv")]);
    Ok((sums, blocks))
}

async fn feature_usage(
    context: &PageContext,
    feature: &str,
    last_s: u64,
    step: HistoryStep,
) -> Result<(FeatureHistory, Vec<Block>), Status> {
    let history = context.fetch_history([feature].into_iter(), last_s, step).await?;
    let known = history.feature_rows(feature).into_iter().rev().filter(|row| row.used.is_some());
    let rows = known.map(|row| {
        [vec![history.format_time(row.from_unix_s).into()], usage_cells(&history, row).into()]
            .concat()
    });
    let steps = Table::new("steps", &[&["From"], &USAGE_COLUMNS[..]].concat(), rows)
        .with_empty_text("Nothing is known of this time.");

    let request = v1::ShowHistoryRequest {
        feature: feature.to_owned(),
        last_s,
        by_site: true,
        ..Default::default()
    };
    let sites =
        FeatureHistory::from(context.api.history().show_history(request).await?.into_inner());
    let rows = sites
        .feature_rows(feature)
        .into_iter()
        .map(|row| [vec![(&row.site).into()], usage_cells(&sites, row).into()].concat());
    let sites = Table::new("sites", &[&["Site"], &USAGE_COLUMNS[..]].concat(), rows)
        .with_empty_text("Nothing is known of any site.");
    let blocks = vec![
        history.chart(context, feature),
        Block::Table(sites.apply_query(&context.query)),
        Block::Table(steps.apply_query(&context.query)),
        // The API has accepted the name, so it has nothing that a shell would interpret.
        Block::command(format!(
            "history {feature} --by {} --csv",
            format_enum_name(step.as_str_name(), "HISTORY_STEP_")
        )),
    ];
    Ok((history, blocks))
}

const USAGE_COLUMNS: [&str; 6] =
    ["#Peak", "Peak at", "#Average", "#Most waiting", "#Went without", "#Time known"];

fn usage_cells(history: &FeatureHistory, row: &v1::HistoryRow) -> [Cell; USAGE_COLUMNS.len()] {
    let used = row.used;
    let tenths = used.and_then(|it| it.unit_s.saturating_mul(10).checked_div(row.known_s));
    let lasts_s = (row.until_unix_s - row.from_unix_s).max(0).cast_unsigned();
    let known = row.known_s.saturating_mul(100).div_ceil(lasts_s.max(1)).min(100);
    [
        used.map(|it| it.peak).into(),
        used.filter(|it| it.peak > 0).map(|it| history.format_time(it.peak_unix_s)).into(),
        tenths.map(|it| Cell::with_sort_key(format!("{}.{}", it / 10, it % 10), it)).into(),
        used.map(|it| it.waiting).into(),
        Cell::from(used.map(|it| it.without)).warn_if_any(),
        Cell::with_sort_key(format!("{known} %"), known),
    ]
}

async fn billed_usage_blocks(context: &PageContext) -> Result<Vec<Block>, Status> {
    let answer = context.api.usage().usage_totals(v1::UsageTotalsRequest {}).await?.into_inner();
    let rows = answer.rows.iter().flat_map(|row| {
        let mut counted: BTreeMap<&String, u64> = BTreeMap::new();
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
                if row.series == answer.series { "current" } else { "earlier" }.into(),
            ]
        })
    });
    let heads =
        ["Feature", "Kind of set", "Counter", "#Counted", "#Reported", "#Acknowledged", "Totals"];
    let table = Table::new("totals", &heads, rows)
        .with_empty_text("Nothing was used yet.")
        .apply_query(&context.query);
    let blocks = [
        Block::text(
            "These totals are exact. The vendor gets only recognitions, syntheses and results of call progress analysis.",
        ),
        Block::Table(table),
        Block::command("usage totals"),
    ];
    Ok(context.silent_nodes_notice(&answer.silent_nodes).into_iter().chain(blocks).collect())
}
