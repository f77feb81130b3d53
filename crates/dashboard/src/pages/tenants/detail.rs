//! The page of one tenant: its use, caps, reservations and denials, and the charts of its history.

use std::cmp::Reverse;

use leasehold_display::format_duration;
use leasehold_pages::{Block, Button, Cell, Concern, Form, Page, Section, Table, Tone, build_url};
use leasehold_proto::v1;
use tonic::Status;

use super::{DENIALS_NOTE, Exactness, cap_share_cell, reserved_cell, rule_label, tenant_row};
use crate::pages::history::{FeatureHistory, Period};
use crate::pages::{PageContext, feature_cell, time_range};
use crate::view::chart::{average_tenths, peak};
use crate::view::{failure_block, result_section};

/// A chart takes up to 10 kB. A table leads to those of further features.
const MAX_CHARTS: usize = 3;
/// The page has five tables, and must stay small if all are full.
const ROWS_PER_TABLE: usize = 20;

/// Returns `None` if the URL names no tenant.
pub(crate) async fn page(context: &PageContext) -> Option<Page> {
    let name = Some(context.query.text("name")).filter(|name| !name.is_empty())?;
    let title = format!("Tenant {name}");
    let request = v1::ListTenantsRequest { name: name.to_owned(), ..Default::default() };
    let response = match context.api.tenants().list_tenants(request).await {
        Ok(response) => response.into_inner(),
        Err(status) => return Some(Page::new(title, [result_section("Now", Err(status))])),
    };
    let Some(tenant) = response.tenants.first() else {
        let advice = "If it was removed, its running calls continue, and its history is kept.";
        let concern = Concern::new(Tone::Warn, "The policy has no such tenant.", advice)
            .with_buttons([Button::link("Tenants", "/tenants")]);
        let now = Section::new("Now", [Block::Concerns(vec![concern])]);
        return Some(Page::new(title, [now, history_section(context, name, &[]).await]));
    };
    let exactness = Exactness::new(context, &response);
    let notice = context.silent_nodes_notice(&response.silent_nodes);
    let now = notice.into_iter().chain(now_blocks(context, tenant, exactness));
    let mut sections = vec![Section::new("Now", now)];
    if !tenant.caps.is_empty() {
        sections.push(Section::new("Caps", [paged(context, caps_table(tenant, exactness))]));
    }
    if !tenant.reservations.is_empty() {
        let table = reservations_table(tenant, exactness);
        sections.push(Section::new("Reservations", [paged(context, table)]));
    }
    sections.push(denials_section(context, tenant, exactness));
    sections.push(history_section(context, name, &tenant.caps).await);
    Some(Page::new(title, sections))
}

fn now_blocks(
    context: &PageContext,
    tenant: &v1::TenantStatus,
    exactness: Exactness,
) -> Vec<Block> {
    let [_, _, in_use, reserved, idle, frozen, _, oldest_call] = tenant_row(tenant, exactness);
    let max_duration = tenant.max_duration_ms.map_or("no limit".to_owned(), format_duration);
    let mut blocks = vec![Block::Facts(vec![
        ("In use", in_use),
        ("Reserved", reserved),
        ("Reserved but idle", idle),
        ("Frozen permits", frozen),
        ("Oldest call", oldest_call),
        ("Longest allowed", max_duration.into()),
    ])];
    let mut features = Vec::from_iter(&tenant.units_in_use);
    features.sort_unstable();
    let rows =
        features.iter().map(|(name, units)| [feature_cell(name), exactness.use_cell(**units)]);
    if !features.is_empty() {
        blocks.push(paged(context, Table::new("features", &["Feature", "#In use"], rows)));
    }
    blocks.extend(exactness.note());
    let filter = ("tenant", tenant.name.as_str());
    blocks.push(Block::Buttons(vec![
        Button::link(
            "Who holds its licenses",
            build_url("/engines", &[filter, ("order", "oldest")]),
        ),
        Button::link("Explain and denials", build_url("/denials", &[filter])),
    ]));
    blocks
}

fn caps_table(tenant: &v1::TenantStatus, exactness: Exactness) -> Table {
    let rows = tenant.caps.iter().map(|cap| {
        let units = match cap.backup_permits {
            0 => Cell::from(cap.units),
            more => Cell::from(cap.units).with_detail(format!("and {more} for a backup set")),
        };
        [
            Cell::from(&cap.features),
            cap_share_cell(cap, exactness),
            units,
            exactness.use_cell(cap.in_use),
            Cell::from(cap.frozen_permits).warn_if_any(),
        ]
    });
    // `#` marks a numeric column.
    Table::new("caps", &["Features", "#Used", "#Cap", "#In use", "#Frozen permits"], rows)
}

fn reservations_table(tenant: &v1::TenantStatus, exactness: Exactness) -> Table {
    let rows = tenant.reservations.iter().map(|status| {
        [
            Cell::from(&status.feature),
            reserved_cell(status.reserved, status.wanted),
            exactness.use_cell(status.idle),
            Cell::from(status.frozen).warn_if_any(),
        ]
    });
    Table::new("reservations", &["Feature", "#Reserved", "#Idle", "#Frozen"], rows)
}

fn denials_section(
    context: &PageContext,
    tenant: &v1::TenantStatus,
    exactness: Exactness,
) -> Section {
    let rows = tenant.denials.iter().map(|denied| {
        [
            Cell::from(rule_label(denied.rule())),
            exactness.denial_cell(denied.count),
            context.time_cell(denied.last_unix_s.saturating_mul(1_000)),
        ]
    });
    let table = Table::new("rules", &["Rule", "#Denials", "#Latest"], rows)
        .with_empty_text("No denial by the policy is known.");
    Section::new("Denials by rule", [paged(context, table), Block::Note(DENIALS_NOTE.to_owned())])
}

async fn history_section(context: &PageContext, tenant: &str, caps: &[v1::TenantCap]) -> Section {
    let parsed = time_range::parse_period(&context.query, &context.overview.time_zone);
    let period = parsed.as_ref().ok().copied();
    let mut buttons = time_range::preset_buttons(&context.query, period);
    if let Some(between @ Period::Between { .. }) = period {
        buttons.extend(time_range::move_buttons(&context.query, between));
    }
    let history = match parsed {
        Ok(period) => history_blocks(context, tenant, caps, period).await,
        Err(status) => Err(status),
    };
    let mut blocks = vec![time_form(context), Block::Buttons(buttons)];
    blocks.extend(history.unwrap_or_else(|status| vec![failure_block(&status)]));
    Section::new(time_range::heading(period), blocks)
}

fn time_form(PageContext { query, overview, .. }: &PageContext) -> Block {
    let hidden =
        ["name", "feature", "range"].map(|field| (field.to_owned(), query.text(field).to_owned()));
    Block::Form(Form {
        action: query.path.clone(),
        hidden: hidden.into(),
        fields: time_range::time_fields(query, &overview.time_zone).into(),
        submit: "Show".to_owned(),
        token: None,
    })
}

/// Charts of the feature in the URL, or else of the most used ones.
async fn history_blocks(
    context: &PageContext,
    tenant: &str,
    caps: &[v1::TenantCap],
    period: Period,
) -> Result<Vec<Block>, Status> {
    let sums = FeatureHistory::fetch_of_tenant(context, tenant, period.request(&[])).await?;
    let mut totals: Vec<&v1::HistoryRow> = sums.rows.values().flatten().collect();
    if totals.is_empty() {
        return Ok(vec![Block::text("No use is recorded for this time.")]);
    }
    totals.sort_by_key(|total| Reverse(average_tenths(total)));
    let features: Vec<String> = match context.query.text("feature") {
        "" => totals.iter().take(MAX_CHARTS).map(|total| total.feature.clone()).collect(),
        chosen => vec![chosen.to_owned()],
    };
    let history =
        FeatureHistory::fetch_for_tenant_chart(context, tenant, &features, period).await?;
    let zoom_url = context.query.url_with(&[("range", ""), ("from", ""), ("until", "")]);
    // A tenant's history has no outages, which would be drawn as bands.
    let events = history.fetch_marked_events(context, &["outage.ended"]).await?;
    let charts = history.rows.keys().map(|feature| {
        let cap = caps.iter().find(|cap| covers(cap, feature));
        let source = history.chart_source(context, feature);
        Block::Chart(source.tenant_chart(cap, &events, zoom_url.clone()))
    });
    let mut blocks: Vec<Block> = charts.collect();
    if totals.len() > blocks.len() {
        let rows = totals.iter().map(|total| {
            let url = context.query.url_with(&[("feature", &total.feature)]);
            [Cell::from(&total.feature).with_link(url), peak(total).into()]
        });
        blocks.push(paged(context, Table::new("charts", &["Show the chart of", "#Peak"], rows)));
    }
    let note = "A peak is the highest one-minute average, rounded up. For bills, use the command.";
    // The name needs no quoting, because the API has found a tenant with it.
    blocks.extend([
        Block::Note(note.to_owned()),
        Block::command(format!("history --tenant {tenant}")),
    ]);
    Ok(blocks)
}

fn covers(cap: &v1::TenantCap, feature: &str) -> bool {
    let prefix = cap.features.strip_suffix('*');
    prefix.map_or(cap.features == feature, |prefix| feature.starts_with(prefix))
}

fn paged(context: &PageContext, table: Table) -> Block {
    Block::Table(table.with_page_size(ROWS_PER_TABLE).apply_query(&context.query))
}
