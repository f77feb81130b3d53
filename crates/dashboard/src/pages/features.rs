//! All features, and one feature: its units, who holds them, and how its use has changed.

use std::cmp::Reverse;

use leasehold_display::{format_rough_duration, ms_since};
use leasehold_proto::v1::{self, HistoryStep};

use super::{DAY_S, JUST_FETCHED_TEXT, PageContext, engines, feature_cell, sets};
use crate::changes::OperatorAction;
use crate::overview::FeatureAvailability;
use crate::query::build_url;
use crate::view::{Block, Button, Cell, Page, Section, Table, Tone, sparkline};

pub(super) async fn list_page(context: &PageContext) -> Page {
    let table =
        with_last_day_peaks(context, features_table(context).apply_query(&context.query)).await;
    Page::new(
        "Features",
        [Section::new("Units of all license sets", [table, Block::command("status")])],
    )
}

/// A row for each feature, the tightest first.
pub(super) fn features_table(context: &PageContext) -> Table {
    let mut features: Vec<_> = context.overview.features.iter().collect();
    features.sort_by_key(|(_, used)| Reverse(used.utilization_per_mille()));
    let rows = features.into_iter().map(|(name, used)| {
        let tone = if used.is_exhausted() { Tone::Bad } else { Tone::Plain };
        [
            feature_cell(name),
            Cell::percentage(used.entitled - used.free, used.entitled),
            used.entitled.into(),
            used.in_use.into(),
            Cell::from(used.free).with_tone(tone),
            Cell::from(used.frozen).warn_if_any(),
            Cell::from(used.waiting).warn_if_any(),
            used.on_standby.into(),
        ]
    });
    let heads = [
        "Feature",
        "#Taken",
        "#Entitled",
        "#In use",
        "#Free",
        "#Frozen",
        "#Waiting",
        "#On standby",
    ];
    Table::new("features", &heads, rows).with_empty_text("No entitlement is installed.")
}

/// Adds the peaks of the last 24 hours to the rows of a table of features.
pub(super) async fn with_last_day_peaks(context: &PageContext, mut table: Table) -> Block {
    let names: Vec<String> = table.rows.iter().map(|row| row[0].text.clone()).collect();
    let history =
        context.fetch_history(names.iter().map(String::as_str), DAY_S, HistoryStep::Hour).await;
    let history = history.unwrap_or_default();
    table.add_column("Peak in 24 hours", |row| {
        let rows = history.feature_rows(&row[0].text);
        let peak = rows.iter().filter_map(|row| row.used).map(|used| used.peak).max();
        let entitled = context.overview.features.get(&row[0].text).map_or(0, |it| it.entitled);
        Cell::from(peak).with_sparkline(sparkline(&rows, entitled))
    });
    Block::Table(table)
}

pub(super) async fn detail_page(context: &PageContext) -> Option<Page> {
    let name = context.query.text("name");
    let used = context.overview.features.get(name)?;
    let facts = Block::Facts(vec![
        ("Entitled", used.entitled.into()),
        ("In use", used.in_use.into()),
        (
            "Free",
            Cell::from(used.free).with_tone(if used.is_exhausted() {
                Tone::Bad
            } else {
                Tone::Plain
            }),
        ),
        ("Frozen", Cell::from(used.frozen).warn_if_any()),
        ("Waiting", Cell::from(used.waiting).warn_if_any()),
    ]);
    let links = Block::Buttons(vec![
        Button::link("Explain and denials", build_url("/denials", &[("feature", name)])),
        Button::link("Usage over time", build_url("/usage", &[("feature", name)])),
    ]);
    let history = match context.fetch_history([name].into_iter(), DAY_S, HistoryStep::Quarter).await
    {
        Ok(history) => Section::new("Last 24 hours", [history.chart(context, name)])
            .with_age(history.freshness_text()),
        Err(status) => Section::from_result("Last 24 hours", Err(status)),
    };
    let now = Section::new("Now", [facts, pools_table(context, name), links]);
    let sections = [now].into_iter().chain(holder_sections(context, name).await).chain([history]);
    Some(Page::new(format!("Feature {name}"), sections))
}

fn pools_table(context: &PageContext, feature: &str) -> Block {
    let pools = context.overview.status.pools.iter().filter(|pool| pool.feature == feature);
    let rows = pools.map(|pool| {
        let state = match pool.withheld_reason {
            0 => sets::state_cell(pool.kind(), pool.state()),
            _ => Cell::from("not in force").with_tone(Tone::Warn),
        };
        let is_standby = pool.state() == v1::SetState::Standby;
        [
            Cell::from(&pool.set).with_link("/sets"),
            state,
            pool.entitled.into(),
            pool.in_use.into(),
            pool.free_at_nodes.into(),
            Cell::with_sort_key(pool.reserve.to_string(), pool.reserve.max(0).cast_unsigned()),
            pool.frozen.into(),
            Cell::buttons(
                is_standby.then(|| context.action_button(&OperatorAction::activate(&pool.set))),
            ),
        ]
    });
    let heads =
        ["Set", "State", "#Entitled", "#In use", "#Free at nodes", "#Reserve", "#Frozen", "Change"];
    Block::Table(Table::new("sets", &heads, rows).apply_query(&context.query))
}

async fn holder_sections(context: &PageContext, feature: &str) -> Vec<Section> {
    let request = v1::ListHoldersRequest {
        feature: feature.to_owned(),
        oldest_first: true,
        ..Default::default()
    };
    let (answer, table) = match engines::fetch_holders(context, request).await {
        Ok(holders) => holders,
        Err(status) => return vec![Section::from_result("Who holds it", Err(status))],
    };
    let is_first_page = Table::requested_page("holders", &context.query) == 0;
    let is_full =
        context.overview.features.get(feature).is_some_and(FeatureAvailability::is_exhausted);
    let oldest = answer.holders.first().filter(|_| is_full && is_first_page).map(|holder| {
        let (client, age) = (&holder.client, format_rough_duration(ms_since(holder.since_unix_ms)));
        Block::text(format!(
            "The oldest checkout belongs to {client}, and has run for {age}. If no call lasts so long, \
             that engine has not returned its units: restart it."
        ))
    });
    let command = Block::command(format!("who {feature} --oldest"));
    let blocks = context
        .silent_nodes_notice(&answer.silent_nodes)
        .into_iter()
        .chain(oldest)
        .chain([table, command]);
    let rows = answer.features.iter().map(|it| {
        [
            context.node_cell(it.node_id),
            (&it.site).into(),
            it.units.into(),
            it.checkouts.into(),
            it.clients.into(),
        ]
    });
    let heads = ["Node", "Site", "#Units", "#Checkouts", "#Clients"];
    let by_node = Table::new("nodes", &heads, rows)
        .with_empty_text("No unit is in use.")
        .apply_query(&context.query);
    vec![
        Section::new("Who holds it", blocks).with_age(JUST_FETCHED_TEXT),
        Section::new("Where it is in use", [Block::Table(by_node)]).with_age(JUST_FETCHED_TEXT),
    ]
}
