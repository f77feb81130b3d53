//! A tenant's exact usage in one month, as `leasehold usage months --tenant` shows it.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_display::format_enum_name;
use leasehold_pages::Column::{Number, Text};
use leasehold_pages::{Block, Button, Cell, Section, Table};
use leasehold_wire::v1;
use tonic::Status;

use super::detail::paged;
use crate::pages::PageContext;
use crate::pages::usage::{counter_cell, counter_label};
use crate::view::result_section;

const UNDECLARED_NOTE: &str = "Undeclared is the part from calls that named a tenant which the policy lacked. It may be another customer's.";

pub(super) async fn section(context: &PageContext, tenant: &str) -> Section {
    result_section("Usage by month", blocks(context, tenant).await)
}

async fn blocks(context: &PageContext, tenant: &str) -> Result<Vec<Block>, Status> {
    let request = v1::UsageByMonthRequest { tenant: tenant.to_owned(), ..Default::default() };
    let response = context.api.tenant_usage().usage_by_month(request).await?.into_inner();
    let months: BTreeSet<&str> = response.rows.iter().map(|row| row.month.as_str()).collect();
    let chosen = months.iter().find(|month| month_label(month) == context.query.text("month"));
    let Some(&month) = chosen.or(months.last()) else {
        return Ok(vec![Block::text("No usage is recorded for this tenant.")]);
    };
    let usage = response.rows.iter().filter(|row| row.month == month);
    let has_undeclared = usage.clone().any(|row| !row.undeclared.is_empty());
    let headers = [
        Text("Month"),
        Text("Feature"),
        Text("Kind of set"),
        Text("Counter"),
        Number("Counted"),
        Number("Undeclared"),
    ];
    let columns = headers.len() - usize::from(!has_undeclared);
    let rows = usage.flat_map(|row| {
        BTreeMap::from_iter(&row.counted).into_iter().map(move |(counter, counted)| {
            let cells = [
                Cell::from(month_label(month)),
                Cell::from(&row.feature),
                format_enum_name(row.set_kind().as_str_name(), "SET_KIND_").into(),
                counter_label(counter).into(),
                counter_cell(counter, *counted),
                row.undeclared.get(counter).map(|part| counter_cell(counter, *part)).into(),
            ];
            cells[..columns].to_vec()
        })
    });
    let mut blocks = vec![paged(context, Table::new("months", &headers[..columns], rows))];
    blocks.extend(has_undeclared.then(|| Block::Note(UNDECLARED_NOTE.to_owned())));
    if response.full_months.iter().any(|full| full == month) {
        blocks.push(Block::Note(
            "This month has too many tenants and features, so rows may be missing.".to_owned(),
        ));
    }
    if months.len() > 1 {
        let buttons = months.iter().rev().map(|month| month_label(month)).map(|label| {
            Button::link(label, context.query.url_with(&[("month", label)]) + "#usage-by-month")
        });
        blocks.push(Block::Buttons(buttons.collect()));
    }
    // The name needs no quoting, because the API has found a tenant with it.
    blocks.push(Block::command(format!("usage months --tenant {tenant} --csv --all-columns")));
    Ok(blocks)
}

fn month_label(month: &str) -> &str {
    if month.is_empty() { "unknown" } else { month }
}
