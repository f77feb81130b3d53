//! Usage: peaks and callers who went without over time, and the totals that the vendor bills.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use leasehold_proto::v1::{self, HistoryStep};
use tonic::Status;

use super::{ASKED_NOW, Context, DAY_S, PastUse, feature_cell};
use crate::query::url;
use crate::view::{Block, Button, Cell, Field, Input, Page, Section, Table};
use crate::words::plain;

/// The times that can be chosen: the value in the URL, the label, the seconds, and the step.
const RANGES: [(&str, &str, u64, HistoryStep); 5] = [
    ("day", "last 24 hours", DAY_S, HistoryStep::Quarter),
    ("hour", "last hour", 3_600, HistoryStep::Minute),
    ("week", "last 7 days", 7 * DAY_S, HistoryStep::Hour),
    ("month", "last 31 days", 31 * DAY_S, HistoryStep::Day),
    ("year", "last 12 months", 365 * DAY_S, HistoryStep::Month),
];
/// Without a chosen feature, this many of the busiest ones get a chart.
const CHARTS_SHOWN: usize = 3;

pub(super) async fn page(context: &Context) -> Page {
    let (feature, range) = (context.query.text("feature"), context.query.text("range"));
    if context.query.text("show") == "billed" {
        return Page::new(
            "Billed usage",
            [Section::of("Totals", billed(context).await).aged(ASKED_NOW)],
        );
    }
    let (_, label, last_s, step) = RANGES.into_iter().find(|it| it.0 == range).unwrap_or(RANGES[0]);
    let choices = RANGES.map(|(value, label, ..)| (value.to_owned(), label.to_owned())).into();
    let fields = vec![
        Field::new("feature", "Feature (all if empty)", feature, Input::Optional),
        Field::new("range", "Time", range, Input::Choice(choices)),
    ];
    let billed =
        Block::Buttons(vec![Button::link("Billed usage", url("/usage", &[("show", "billed")]))]);
    let mut sections =
        vec![Section::new("What to show", [context.question(fields, "Show"), billed])];
    let found = match feature {
        "" => of_all(context, last_s, step).await,
        feature => of_one(context, feature, last_s, step).await,
    };
    let heading = format!("Use in the {label}");
    sections.push(match found {
        Ok((history, blocks)) => Section::new(heading, blocks).aged(history.age()),
        Err(status) => Section::of(heading, Err(status)),
    });
    Page::new("Usage", sections)
}

async fn of_all(
    context: &Context,
    last_s: u64,
    step: HistoryStep,
) -> Result<(PastUse, Vec<Block>), Status> {
    let mut busiest: Vec<_> = context.overview.features.iter().collect();
    busiest.sort_by_key(|(_, used)| Reverse(used.in_use));
    let names = || busiest.iter().take(CHARTS_SHOWN).map(|(name, _)| name.as_str());
    let charted = context.history(names(), last_s, step).await?;
    let mut blocks: Vec<Block> = names().map(|name| charted.chart(context, name)).collect();

    // Only the features of one page are looked up, so the table is arranged before it has numbers.
    let range = context.query.text("range");
    let link =
        |name: &str| Cell::from(name).linked(url("/usage", &[("feature", name), ("range", range)]));
    let rows = context.overview.features.keys().map(|name| [link(name)]);
    let mut table = Table::new("features", &["Feature"], rows).arranged(&context.query);
    let shown: Vec<String> = table.rows.iter().map(|row| row[0].text.clone()).collect();
    let sums =
        context.history(shown.iter().map(String::as_str), last_s, HistoryStep::Unspecified).await?;
    for (column, head) in HEADS.iter().enumerate() {
        table.add_column(head, |row| {
            sums.of(&row[0].text).first().map(|it| figures(&sums, it)[column].clone()).into()
        });
    }
    blocks.extend([Block::Table(table), Block::command("history --csv")]);
    Ok((sums, blocks))
}

async fn of_one(
    context: &Context,
    feature: &str,
    last_s: u64,
    step: HistoryStep,
) -> Result<(PastUse, Vec<Block>), Status> {
    let history = context.history([feature].into_iter(), last_s, step).await?;
    let known = history.of(feature).into_iter().rev().filter(|row| row.used.is_some());
    let rows = known.map(|row| {
        [vec![history.time(row.from_unix_s).into()], figures(&history, row).into()].concat()
    });
    let steps = Table::new("steps", &[&["From"], &HEADS[..]].concat(), rows)
        .or("Nothing is known of this time.");

    let request = v1::ShowHistoryRequest {
        feature: feature.to_owned(),
        last_s,
        by_site: true,
        ..Default::default()
    };
    let sites = PastUse::from(context.api.history().show_history(request).await?.into_inner());
    let rows = sites
        .of(feature)
        .into_iter()
        .map(|row| [vec![(&row.site).into()], figures(&sites, row).into()].concat());
    let sites = Table::new("sites", &[&["Site"], &HEADS[..]].concat(), rows)
        .or("Nothing is known of any site.");
    let blocks = vec![
        history.chart(context, feature),
        Block::Table(sites.arranged(&context.query)),
        Block::Table(steps.arranged(&context.query)),
        // The API has accepted the name, so it has nothing that a shell would interpret.
        Block::command(format!(
            "history {feature} --by {} --csv",
            plain(step.as_str_name(), "HISTORY_STEP_")
        )),
    ];
    Ok((history, blocks))
}

const HEADS: [&str; 6] =
    ["#Peak", "Peak at", "#Average", "#Most waiting", "#Went without", "#Time known"];

fn figures(history: &PastUse, row: &v1::HistoryRow) -> [Cell; HEADS.len()] {
    let used = row.used;
    let tenths = used.and_then(|it| it.unit_s.saturating_mul(10).checked_div(row.known_s));
    let lasts_s = (row.until_unix_s - row.from_unix_s).max(0).cast_unsigned();
    let known = row.known_s.saturating_mul(100).div_ceil(lasts_s.max(1)).min(100);
    [
        used.map(|it| it.peak).into(),
        used.filter(|it| it.peak > 0).map(|it| history.time(it.peak_unix_s)).into(),
        tenths.map(|it| Cell::sorted(format!("{}.{}", it / 10, it % 10), it)).into(),
        used.map(|it| it.waiting).into(),
        Cell::from(used.map(|it| it.without)).warn_if_any(),
        Cell::sorted(format!("{known} %"), known),
    ]
}

async fn billed(context: &Context) -> Result<Vec<Block>, Status> {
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
                plain(row.set_kind().as_str_name(), "SET_KIND_").into(),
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
    let table =
        Table::new("totals", &heads, rows).or("Nothing was used yet.").arranged(&context.query);
    let blocks = [
        Block::text(
            "These totals are exact. The vendor gets only recognitions, syntheses and results of call progress analysis.",
        ),
        Block::Table(table),
        Block::command("usage totals"),
    ];
    Ok(context.silent(&answer.silent_nodes).into_iter().chain(blocks).collect())
}
