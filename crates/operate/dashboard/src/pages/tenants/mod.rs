//! The page "Tenants": the policy's state, and a row for each tenant. `detail` shows one of them.
//!
//! A *tenant* is a customer or application that shares the engines with others. A *cap* limits its
//! units, and a *reservation* sets units aside for it. Nodes hold a cap as *permits*, which are
//! *frozen* while their node is down or isolated.

mod charts;
pub(super) mod detail;
mod months;

use std::cmp::Reverse;

use leasehold_display::{format_enum_name, format_list, format_rough_duration};
use leasehold_pages::Column::{Number, Text};
use leasehold_pages::{
    Block, Cell, ConcernView, FormField, Input, Page, ROWS_PER_PAGE, Section, Table, Tone,
    build_url,
};
use leasehold_wire::v1::{self, TenantOrder, WarningKind};
use tonic::Status;

use super::PageContext;
use crate::view::problem::problem_view;
use crate::view::result_section;

const TITLE: &str = "Tenants";
/// The value of the field `order`, and its label.
const ORDERS: [(&str, &str, TenantOrder); 5] = [
    ("", "by name", TenantOrder::Unspecified),
    ("cap", "fullest cap first", TenantOrder::FullestCap),
    ("units", "most units first", TenantOrder::MostUnits),
    ("idle", "most idle units first", TenantOrder::MostIdle),
    ("denied", "latest denial first", TenantOrder::LatestDenial),
];
const DENIALS_NOTE: &str = "Denials are callers that the policy denied, and evicted calls, since the \
                            history began. They count up to 10 s late.";

pub(super) async fn page(context: &PageContext) -> Page {
    let (page, response) = match fetch_page(context).await {
        Ok(fetched) => fetched,
        Err(status) => return Page::new(TITLE, [result_section("Policy", Err(status))]),
    };
    if response.policy_tenants == 0 {
        return Page::new(TITLE, [no_policy_section(context)]);
    }
    let sections = [policy_section(context, &response), list_section(context, &response, page)];
    Page::new(TITLE, sections.into_iter().chain(short_reservations_section(context, &response)))
}

/// A link to a tenant's page, or a dash for a call without a tenant.
fn tenant_cell(name: &str) -> Cell {
    if name.is_empty() {
        return Cell::unknown();
    }
    Cell::from(name).with_link(build_url("/tenant", &[("name", name)]))
}

/// Such as `cap reached`.
fn rule_label(rule: v1::PolicyRule) -> String {
    format_enum_name(rule.as_str_name(), "POLICY_RULE_")
}

/// The page that the URL asks for, or the last one if the list is shorter.
async fn fetch_page(context: &PageContext) -> Result<(usize, v1::ListTenantsResponse), Status> {
    let order = ORDERS.into_iter().find(|(value, ..)| *value == context.query.text("order"));
    let to_u32 = |rows: usize| u32::try_from(rows).unwrap_or(u32::MAX);
    let mut page = Table::requested_page("tenants", &context.query);
    loop {
        let request = v1::ListTenantsRequest {
            search: context.query.text("search").to_owned(),
            order: order.map_or(TenantOrder::Unspecified, |(.., order)| order).into(),
            skip: to_u32(page * ROWS_PER_PAGE),
            limit: to_u32(ROWS_PER_PAGE),
            ..v1::ListTenantsRequest::default()
        };
        let response = context.api.tenants().list_tenants(request).await?.into_inner();
        let last_page = total_rows(&response).saturating_sub(1) / ROWS_PER_PAGE;
        if page <= last_page {
            return Ok((page, response));
        }
        page = last_page;
    }
}

fn total_rows(response: &v1::ListTenantsResponse) -> usize {
    usize::try_from(response.count).unwrap_or(usize::MAX)
}

fn no_policy_section(context: &PageContext) -> Section {
    let feature = context.overview.features.keys().next().map_or("asr.tier1", String::as_str);
    let example = format!(
        "[tenants.dialer]\ndefault_for = [\"dialer\"]\ncap = {{ \"{feature}\" = 50 }}\n\n\
         [tenants.phone-menu]\ndefault_for = [\"ivr\"]\nreserve = {{ \"{feature}\" = 10 }}"
    );
    let blocks = [
        Block::text(
            "All engines share all units. With a policy, each customer or application is a tenant \
             with its own usage, and you can cap its units or reserve some for it.",
        ),
        Block::text(
            "Write a file such as this. `default_for` has the names in clients' certificates.",
        ),
        Block::Verbatim(example),
        Block::text(
            "Preview it with `leasehold policy apply policy.toml --dry-run`. Then an administrator \
             applies it without `--dry-run`.",
        ),
    ];
    Section::new("The cluster has no policy", policy_concerns(context).into_iter().chain(blocks))
}

fn policy_section(context: &PageContext, response: &v1::ListTenantsResponse) -> Section {
    let unconfirmed = &response.unconfirmed_nodes;
    let mut unconfirmed_cell = Cell::from(unconfirmed.len() as u64).warn_if_any();
    if !unconfirmed.is_empty() {
        let names = unconfirmed.iter().map(|id| context.overview.node_name(*id));
        unconfirmed_cell = unconfirmed_cell.with_detail(format_list(names));
    }
    let facts = Block::Facts(vec![
        ("Revision", response.revision.into()),
        ("Tenants", response.policy_tenants.into()),
        ("Unconfirmed nodes", unconfirmed_cell),
        ("Short reservations", Cell::from(response.short_reservations.len() as u64).warn_if_any()),
    ]);
    let blocks = [facts].into_iter().chain(policy_concerns(context));
    Section::new("Policy", blocks.chain([Block::command("policy show")]))
}

/// The overview's warnings about the policy.
fn policy_concerns(context: &PageContext) -> Option<Block> {
    let warnings = context.overview.status.typed_warnings.iter().filter(|warning| {
        matches!(
            warning.kind(),
            WarningKind::ReservationShort
                | WarningKind::UndeclaredTenant
                | WarningKind::PolicyEscape
                | WarningKind::PolicyUnconfirmed
        )
    });
    let concerns: Vec<ConcernView> =
        warnings.map(|warning| problem_view(context, warning.into())).collect();
    (!concerns.is_empty()).then_some(Block::Concerns(concerns))
}

fn list_section(context: &PageContext, response: &v1::ListTenantsResponse, page: usize) -> Section {
    let text = |name| context.query.text(name);
    let orders = ORDERS.map(|(value, label, _)| (value.to_owned(), label.to_owned())).into();
    let fields = vec![
        FormField::new("search", "Name or part of it", text("search"), Input::Optional),
        FormField::new("order", "Order", text("order"), Input::Choice(orders)),
    ];
    let exactness = Exactness::new(context, response);
    let headers = [
        Text("Tenant"),
        Number("Fullest cap"),
        Number("In use"),
        Number("Reserved"),
        Number("Idle"),
        Number("Frozen permits"),
        Number("Denials"),
        Number("Oldest call"),
    ];
    let rows = response.tenants.iter().map(|tenant| tenant_row(tenant, exactness));
    let table = Table::new("tenants", &headers, rows)
        .with_empty_text("No tenant's name contains this text.")
        .with_pagination(&context.query, page, total_rows(response));
    let mut blocks = vec![context.query_form(fields, "Show")];
    blocks.extend(context.silent_nodes_notice(&response.silent_nodes));
    blocks.push(Block::Table(table));
    blocks.push(Block::Note(format!(
        "Idle units are reserved but not in use. Frozen permits are the part of a cap that failed or \
         isolated nodes hold. {DENIALS_NOTE}"
    )));
    Section::new("Use by tenant", blocks)
}

fn tenant_row(tenant: &v1::TenantStatus, exactness: Exactness) -> [Cell; 8] {
    let per_mille = |cap: &v1::TenantCap| cap.in_use.saturating_mul(1_000) / cap.units.max(1);
    let fullest = tenant.caps.iter().min_by_key(|cap| Reverse(per_mille(cap))).map(|cap| {
        let in_use = exactness.use_cell(cap.in_use).text;
        // A star by itself would look like a footnote.
        let features = if cap.features == "*" { "units" } else { &cap.features };
        cap_share_cell(cap, exactness).with_detail(format!("{in_use} of {} {features}", cap.units))
    });
    let reservations = tenant.reservations.iter();
    let wanted = sum(reservations.clone().map(|status| status.wanted));
    let reserved = sum(reservations.clone().map(|status| status.reserved));
    [
        tenant_cell(&tenant.name),
        fullest.unwrap_or_else(|| "no cap".into()),
        exactness.use_cell(sum(tenant.units_in_use.values().copied())),
        reserved_cell(reserved, wanted),
        if reserved == 0 {
            Cell::from(0)
        } else {
            exactness.use_cell(sum(reservations.map(|status| status.idle)))
        },
        Cell::from(sum(tenant.caps.iter().map(|cap| cap.frozen_permits))).warn_if_any(),
        denials_cell(&tenant.denials, exactness),
        oldest_call_cell(tenant, exactness),
    ]
}

fn cap_share_cell(cap: &v1::TenantCap, exactness: Exactness) -> Cell {
    if cap.units == 0 {
        return "blocked".into();
    }
    Cell::percentage(cap.in_use, cap.units).exact_if(exactness.of_use)
}

fn reserved_cell(reserved: u64, wanted: u64) -> Cell {
    if reserved < wanted {
        Cell::from(reserved).with_tone(Tone::Warn).with_detail(format!("of {wanted} wanted"))
    } else {
        reserved.into()
    }
}

/// The total, and the rule with the most denials.
fn denials_cell(denials: &[v1::RuleDenials], exactness: Exactness) -> Cell {
    let total = sum(denials.iter().map(|denied| denied.count));
    let cell = exactness.denial_cell(total);
    let Some(most) = denials.iter().max_by_key(|denied| denied.count) else { return cell };
    let rule = rule_label(most.rule());
    cell.with_detail(match total - most.count {
        0 => rule,
        others => format!("{} {rule}, {others} other", most.count),
    })
}

fn oldest_call_cell(tenant: &v1::TenantStatus, exactness: Exactness) -> Cell {
    let age = tenant.oldest_call_ms.map_or("none".to_owned(), format_rough_duration);
    Cell::with_sort_key(age, tenant.oldest_call_ms.unwrap_or(0)).exact_if(exactness.of_use)
}

fn short_reservations_section(
    context: &PageContext,
    response: &v1::ListTenantsResponse,
) -> Option<Section> {
    let short = &response.short_reservations;
    let rows = short.iter().map(|status| {
        [
            tenant_cell(&status.tenant),
            (&status.feature).into(),
            status.wanted.into(),
            Cell::from(status.reserved).with_tone(Tone::Warn),
        ]
    });
    let table = Table::new(
        "reservations",
        &[Text("Tenant"), Text("Feature"), Number("Wanted"), Number("Reserved")],
        rows,
    );
    let table = Block::Table(table.apply_query(&context.query));
    (!short.is_empty()).then(|| Section::new("Short reservations", [table]))
}

/// Which numbers of a response are exact.
#[derive(Clone, Copy)]
struct Exactness {
    of_use: bool,
    of_denials: bool,
}

impl Exactness {
    fn new(context: &PageContext, response: &v1::ListTenantsResponse) -> Self {
        Self {
            of_use: response.is_use_exact && context.overview.has_exact_use(),
            of_denials: response.are_denials_current,
        }
    }

    fn use_cell(self, units: u64) -> Cell {
        Cell::from(units).exact_if(self.of_use)
    }

    fn denial_cell(self, count: u64) -> Cell {
        Cell::from(count).exact_if(self.of_denials)
    }
}

fn sum(numbers: impl Iterator<Item = u64>) -> u64 {
    numbers.fold(0, u64::saturating_add)
}
