//! All features, and one feature: its units, who holds them, and how its use has changed.

use std::cmp::Reverse;

use leasehold_proto::v1::{self, HistoryStep};

use super::{ASKED_NOW, Context, DAY_S, engines, feature_cell, sets};
use crate::changes::Change;
use crate::overview::FeatureUse;
use crate::query::url;
use crate::view::{Block, Button, Cell, Page, Section, Table, Tone, sparkline};
use crate::words::{ms_since, roughly};

pub(super) async fn all(context: &Context) -> Page {
    let table = with_last_day(context, table(context).arranged(&context.query)).await;
    Page::new(
        "Features",
        [Section::new("Units of all license sets", [table, Block::command("status")])],
    )
}

/// A row for each feature, the tightest first.
pub(super) fn table(context: &Context) -> Table {
    let mut features: Vec<_> = context.overview.features.iter().collect();
    features.sort_by_key(|(_, used)| Reverse(used.tightness()));
    let rows = features.into_iter().map(|(name, used)| {
        let tone = if used.is_full() { Tone::Bad } else { Tone::Plain };
        [
            feature_cell(name),
            Cell::share(used.entitled - used.free, used.entitled),
            used.entitled.into(),
            used.in_use.into(),
            Cell::from(used.free).toned(tone),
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
    Table::new("features", &heads, rows).or("No entitlement is installed.")
}

/// Adds the peaks of the last 24 hours to the rows of a table of features.
pub(super) async fn with_last_day(context: &Context, mut table: Table) -> Block {
    let names: Vec<String> = table.rows.iter().map(|row| row[0].text.clone()).collect();
    let history = context.history(names.iter().map(String::as_str), DAY_S, HistoryStep::Hour).await;
    let history = history.unwrap_or_default();
    table.add_column("Peak in 24 hours", |row| {
        let rows = history.of(&row[0].text);
        let peak = rows.iter().filter_map(|row| row.used).map(|used| used.peak).max();
        let entitled = context.overview.features.get(&row[0].text).map_or(0, |it| it.entitled);
        Cell::from(peak).with_sparkline(sparkline(&rows, entitled))
    });
    Block::Table(table)
}

pub(super) async fn one(context: &Context) -> Option<Page> {
    let name = context.query.text("name");
    let used = context.overview.features.get(name)?;
    let facts = Block::Facts(vec![
        ("Entitled", used.entitled.into()),
        ("In use", used.in_use.into()),
        ("Free", Cell::from(used.free).toned(if used.is_full() { Tone::Bad } else { Tone::Plain })),
        ("Frozen", Cell::from(used.frozen).warn_if_any()),
        ("Waiting", Cell::from(used.waiting).warn_if_any()),
    ]);
    let links = Block::Buttons(vec![
        Button::link("Explain and denials", url("/denials", &[("feature", name)])),
        Button::link("Usage over time", url("/usage", &[("feature", name)])),
    ]);
    let history = match context.history([name].into_iter(), DAY_S, HistoryStep::Quarter).await {
        Ok(history) => {
            Section::new("Last 24 hours", [history.chart(context, name)]).aged(history.age())
        }
        Err(status) => Section::of("Last 24 hours", Err(status)),
    };
    let now = Section::new("Now", [facts, pools(context, name), links]);
    let sections = [now].into_iter().chain(holders(context, name).await).chain([history]);
    Some(Page::new(format!("Feature {name}"), sections))
}

fn pools(context: &Context, feature: &str) -> Block {
    let pools = context.overview.status.pools.iter().filter(|pool| pool.feature == feature);
    let rows = pools.map(|pool| {
        let state = match pool.withheld_reason {
            0 => sets::state(pool.kind(), pool.state()),
            _ => Cell::from("not in force").toned(Tone::Warn),
        };
        let is_standby = pool.state() == v1::SetState::Standby;
        [
            Cell::from(&pool.set).linked("/sets"),
            state,
            pool.entitled.into(),
            pool.in_use.into(),
            pool.free_at_nodes.into(),
            Cell::sorted(pool.reserve.to_string(), pool.reserve.max(0).cast_unsigned()),
            pool.frozen.into(),
            Cell::buttons(is_standby.then(|| context.button(&Change::activate(&pool.set)))),
        ]
    });
    let heads =
        ["Set", "State", "#Entitled", "#In use", "#Free at nodes", "#Reserve", "#Frozen", "Change"];
    Block::Table(Table::new("sets", &heads, rows).arranged(&context.query))
}

async fn holders(context: &Context, feature: &str) -> Vec<Section> {
    let request = v1::ListHoldersRequest {
        feature: feature.to_owned(),
        oldest_first: true,
        ..Default::default()
    };
    let (answer, table) = match engines::holders(context, request).await {
        Ok(holders) => holders,
        Err(status) => return vec![Section::of("Who holds it", Err(status))],
    };
    let is_first_page = Table::page("holders", &context.query) == 0;
    let is_full = context.overview.features.get(feature).is_some_and(FeatureUse::is_full);
    let oldest = answer.holders.first().filter(|_| is_full && is_first_page).map(|holder| {
        let (client, age) = (&holder.client, roughly(ms_since(holder.since_unix_ms)));
        Block::text(format!(
            "The oldest checkout belongs to {client}, and has run for {age}. If no call lasts so long, \
             that engine has not returned its units: restart it."
        ))
    });
    let command = Block::command(format!("who {feature} --oldest"));
    let blocks =
        context.silent(&answer.silent_nodes).into_iter().chain(oldest).chain([table, command]);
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
    let by_node =
        Table::new("nodes", &heads, rows).or("No unit is in use.").arranged(&context.query);
    vec![
        Section::new("Who holds it", blocks).aged(ASKED_NOW),
        Section::new("Where it is in use", [Block::Table(by_node)]).aged(ASKED_NOW),
    ]
}
