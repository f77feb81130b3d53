//! The list of all features, and the page of one feature: its units, who holds them, and its use in
//! the last 24 hours.
//!
//! A feature is a licensed capability of a speech engine, such as `asr.tier1`. Several license sets
//! (bundles of licenses) can contain it, and its units in one set are a *pool*. The pool's
//! *reserve* is the units that are not allocated to any node. *Frozen* units belonged to a failed
//! node, and are not free yet. Units are *held back* for a while after their calls have moved.

use leasehold_display::{
    format_rough_duration, history_lost_calls, history_went_without, ms_since,
};
use leasehold_health::FeatureAvailability;
use leasehold_pages::Column::{MinorNumber, MinorText, Number, Text};
use leasehold_pages::{Block, Button, Cell, Page, Section, Table, Tone, build_url};
use leasehold_wire::v1::{self, HistoryDetail};
use tonic::Status;

use super::history::{DAY_S, FeatureHistory, Period};
use super::{JUST_FETCHED_TEXT, PageContext, engines, feature_cell, sets};
use crate::changes::OperatorAction;
use crate::view::chart::sparkline;
use crate::view::{calls_cell, result_section, seconds_cell};

const LAST_DAY: Period = Period::Last(DAY_S);

pub(super) async fn list_page(context: &PageContext) -> Page {
    let table = empty_table().fill_page(
        &by_scarcity(context),
        |it| feature_row(context, it),
        &context.query,
    );
    let table = with_last_day_peaks(context, table).await;
    Page::new(
        "Features",
        [Section::new("Units of all license sets", [table, Block::command("status")])],
    )
}

/// All features, the scarcest first.
pub(super) fn by_scarcity(context: &PageContext) -> Vec<(&String, &FeatureAvailability)> {
    let mut features = Vec::from_iter(&context.overview.features);
    features.sort_by_cached_key(|(_, availability)| availability.scarcity());
    features
}

fn feature_row(
    context: &PageContext,
    (name, availability): &(&String, &FeatureAvailability),
) -> Vec<Cell> {
    let [entitled, in_use, free] = unit_cells(context, availability);
    vec![
        feature_cell(name),
        Cell::percentage(availability.entitled - availability.free, availability.entitled),
        entitled,
        in_use,
        free,
        Cell::from(availability.frozen.saturating_add(availability.held_back)).warn_if_any(),
        Cell::from(availability.waiting).warn_if_any(),
        availability.on_standby.into(),
    ]
}

fn empty_table() -> Table {
    let headers = [
        Text("Feature"),
        MinorNumber("Taken"),
        Number("Entitled"),
        Number("In use"),
        Number("Free"),
        MinorNumber("Frozen"),
        MinorNumber("Waiting"),
        MinorNumber("On standby"),
    ];
    Table::without_rows("features", &headers).with_empty_text("No entitlement is installed.")
}

/// The units that are entitled, in use and free.
pub(super) fn unit_cells(context: &PageContext, units: &FeatureAvailability) -> [Cell; 3] {
    let with_note = |cell: Cell, count: u64, note: &str| match count {
        0 => cell,
        count => cell.with_detail(format!("{count} {note}")),
    };
    let entitled = if units.has_ended {
        Cell::from(0).with_tone(Tone::Bad).with_detail("the contract has ended")
    } else {
        with_note(units.entitled.into(), units.from_burst_sets, "billed by use")
    };
    let reported = |count: u64| Cell::from(count).exact_if(context.overview.has_exact_use());
    let tone = if units.is_exhausted() { Tone::Bad } else { Tone::Plain };
    let free = reported(units.free).with_tone(tone);
    [
        entitled,
        with_note(
            reported(units.in_use),
            units.in_use_on_closed_sets,
            "that belong to inactive sets",
        ),
        with_note(free, units.free_reserved.min(units.free), "reserved"),
    ]
}

/// Adds a column with the peaks of the last 24 hours. The first cell of each row must be the name
/// of a feature.
async fn with_last_day_peaks(context: &PageContext, mut table: Table) -> Block {
    let names: Vec<String> = table.rows.iter().map(|row| row[0].text.clone()).collect();
    let history =
        FeatureHistory::fetch_steps(context, &names, LAST_DAY, 24, HistoryDetail::Unspecified)
            .await;
    let history = history.unwrap_or_default();
    table.add_column(MinorText("Peak in 24 hours"), |row| {
        let rows = history.feature_rows(&row[0].text);
        let peak = rows.iter().filter_map(|row| row.used).map(|used| used.peak).max();
        let entitled =
            context.overview.features.get(&row[0].text).map_or(0, |feature| feature.entitled);
        Cell::from(peak).with_sparkline(sparkline(rows, entitled))
    });
    Block::Table(table)
}

/// Returns `None` if the URL names no known feature.
pub(super) async fn detail_page(context: &PageContext) -> Option<Page> {
    let name = context.query.text("name");
    let availability = context.overview.features.get(name)?;
    let [entitled, in_use, free] = unit_cells(context, availability);
    let facts = Block::Facts(vec![
        ("Entitled", entitled),
        ("In use", in_use),
        ("Free", free),
        ("Frozen", Cell::from(availability.frozen).warn_if_any()),
        ("Held back", availability.held_back.into()),
        ("Waiting", Cell::from(availability.waiting).warn_if_any()),
    ]);
    let links = Block::Buttons(vec![
        Button::link("Explain and denials", build_url("/denials", &[("feature", name)])),
        Button::link("Usage over time", build_url("/usage", &[("feature", name)])),
        Button::link("Capacity", build_url("/capacity", &[("feature", name)])),
    ]);
    let history = last_day_section(context, name).await;
    let history = history.unwrap_or_else(|status| result_section(LAST_DAY_HEADING, Err(status)));
    let now = Section::new("Now", [facts, pools_table(context, name), links]);
    let sections = [now, history].into_iter().chain(holder_sections(context, name).await);
    Some(Page::new(format!("Feature {name}"), sections))
}

const LAST_DAY_HEADING: &str = "Last 24 hours";

async fn last_day_section(context: &PageContext, feature: &str) -> Result<Section, Status> {
    let features = [feature.to_owned()];
    let history = FeatureHistory::fetch_for_chart(context, &features, LAST_DAY).await?;
    let sums = FeatureHistory::fetch(context, LAST_DAY.request(&features)).await?;
    let total = sums.feature_rows(feature).first();
    let without_service = total.and_then(|total| total.without_service_s).map(seconds_cell);
    let mut blocks = vec![Block::Facts(vec![
        ("Lost calls", total.and_then(history_lost_calls).map(calls_cell).into()),
        ("Went without", total.and_then(history_went_without).map(calls_cell).into()),
        ("No service", Cell::from(without_service).warn_if_any()),
    ])];
    blocks.extend(history.usage_charts(context).await?);
    blocks.extend(history.outages_table(context));
    Ok(Section::new(LAST_DAY_HEADING, blocks))
}

fn pools_table(context: &PageContext, feature: &str) -> Block {
    let pools = context.overview.status.pools.iter().filter(|pool| pool.feature == feature);
    let rows = pools.map(|pool| {
        // A reason other than 0 means that the pool grants nothing, for example because its
        // contract has ended.
        let state = match pool.withheld_reason {
            0 => sets::state_cell(pool.kind(), pool.state()),
            _ => Cell::from("not in force").with_tone(Tone::Warn),
        };
        let is_standby = pool.state() == v1::SetState::Standby && pool.withheld_reason == 0;
        [
            Cell::from(&pool.set).with_link("/sets"),
            state,
            pool.entitled.into(),
            Cell::from(pool.in_use).exact_if(context.overview.has_exact_use()),
            pool.free_at_nodes.into(),
            // If the vendor reduces the licensed units, the reserve can be negative until nodes
            // have returned enough of them.
            Cell::with_sort_key(pool.reserve.to_string(), pool.reserve.max(0).cast_unsigned()),
            pool.frozen.into(),
            pool.held_back.into(),
            Cell::buttons(
                is_standby.then(|| context.action_button(&OperatorAction::activate(&pool.set))),
            ),
        ]
    });
    let headers = [
        Text("Set"),
        Text("State"),
        Number("Entitled"),
        Number("In use"),
        MinorNumber("Free at nodes"),
        MinorNumber("Free at no node"),
        MinorNumber("Frozen"),
        MinorNumber("Held back"),
        Text("Change"),
    ];
    Block::Table(Table::new("sets", &headers, rows).apply_query(&context.query))
}

async fn holder_sections(context: &PageContext, feature: &str) -> Vec<Section> {
    let request = v1::ListHoldersRequest {
        feature: feature.to_owned(),
        oldest_first: true,
        ..Default::default()
    };
    let (response, holder_blocks) = match engines::fetch_holders(context, request).await {
        Ok(holders) => holders,
        Err(status) => return vec![result_section("Who holds it", Err(status))],
    };
    let is_first_page = Table::requested_page("holders", &context.query) == 0;
    let is_exhausted =
        context.overview.features.get(feature).is_some_and(FeatureAvailability::is_exhausted);
    // If the feature has run out, an engine may have leaked units. A leak shows as a checkout (a
    // grant of units) that is older than any phone call, so point out the oldest one.
    let oldest_holder = if is_exhausted && is_first_page { response.holders.first() } else { None };
    let leak_hint = oldest_holder.map(|holder| {
        let client = if holder.address.is_empty() || holder.address == holder.client {
holder.client.clone() } else { format!("{} at {}", holder.client, holder.address) };
        let age = format_rough_duration(ms_since(holder.since_unix_ms));
        Block::text(format!(
            "The oldest checkout belongs to {client}, and has run for {age}. If no call lasts so long, \
             that engine has not returned its units: restart it."
        ))
    });
    let command = Block::command(format!("who {feature} --by engine --oldest"));
    let blocks = context
        .silent_nodes_notice(&response.silent_nodes)
        .into_iter()
        .chain(leak_hint)
        .chain(holder_blocks)
        .chain([command]);
    let rows = response.features.iter().map(|node_totals| {
        [
            context.node_cell(node_totals.node_id),
            (&node_totals.site).into(),
            node_totals.units.into(),
            node_totals.checkouts.into(),
            node_totals.clients.into(),
        ]
    });
    let headers =
        [Text("Node"), Text("Site"), Number("Units"), Number("Checkouts"), Number("Clients")];
    let by_node = Table::new("nodes", &headers, rows)
        .with_empty_text("No unit is in use.")
        .apply_query(&context.query);
    vec![
        Section::new("Who holds it", blocks).with_age(JUST_FETCHED_TEXT),
        Section::new("Where it is in use", [Block::Table(by_node)]).with_age(JUST_FETCHED_TEXT),
    ]
}
