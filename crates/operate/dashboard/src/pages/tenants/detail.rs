//! The page of one tenant: its use, caps, reservations and denials, and the charts of its history.

use leasehold_display::format_duration;
use leasehold_pages::Column::{Number, Text};
use leasehold_pages::{Block, Button, Cell, ConcernView, Page, Section, Table, Tone, build_url};
use leasehold_wire::v1;

use super::{
    DENIALS_NOTE, Exactness, cap_share_cell, charts, months, reserved_cell, rule_label, tenant_row,
};
use crate::pages::{PageContext, feature_cell};
use crate::view::result_section;

/// The page has six tables, and must stay small if all are full.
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
        let concern = ConcernView::new(Tone::Warn, "The policy has no such tenant.", advice)
            .with_buttons([Button::link("Tenants", "/tenants")]);
        let now = Section::new("Now", [Block::Concerns(vec![concern])]);
        return Some(Page::new(
            title,
            [now, charts::section(context, name, None).await, months::section(context, name).await],
        ));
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
    sections.push(charts::section(context, name, Some(tenant)).await);
    sections.push(months::section(context, name).await);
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
        blocks.push(paged(
            context,
            Table::new("features", &[Text("Feature"), Number("In use")], rows),
        ));
    }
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
    Table::new(
        "caps",
        &[
            Text("Features"),
            Number("Used"),
            Number("Cap"),
            Number("In use"),
            Number("Frozen permits"),
        ],
        rows,
    )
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
    Table::new(
        "reservations",
        &[Text("Feature"), Number("Reserved"), Number("Idle"), Number("Frozen")],
        rows,
    )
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
    let table = Table::new("rules", &[Text("Rule"), Number("Denials"), Number("Latest")], rows)
        .with_empty_text("No denial by the policy is known.");
    Section::new("Denials by rule", [paged(context, table), Block::Note(DENIALS_NOTE.to_owned())])
}

pub(super) fn paged(context: &PageContext, table: Table) -> Block {
    Block::Table(table.with_page_size(ROWS_PER_TABLE).apply_query(&context.query))
}
