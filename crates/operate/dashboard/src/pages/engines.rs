//! The page "Engines". Speech engines are the cluster's clients. The page has a row for each
//! client that holds license units, on request its processes, and the connections that nodes recently
//! rejected.

use leasehold_display::{format_engine_instance, format_rough_duration, ms_since};
use leasehold_health::rejection_advice;
use leasehold_pages::Column::{MinorNumber, MinorText, Number, Text};
use leasehold_pages::{Block, Cell, FormField, Input, Page, ROWS_PER_PAGE, Section, Table};
use leasehold_wire::v1;
use tonic::Status;

use super::tenants::with_tenant_column;
use super::{JUST_FETCHED_TEXT, PageContext, clients, feature_cell, or_dash};
use crate::view::{failure_block, result_section};

pub(super) async fn page(context: &PageContext) -> Page {
    let text = |name| context.query.text(name);
    let sort_orders =
        [("", "by name"), ("units", "most units first"), ("oldest", "oldest call first")];
    let sort_orders = sort_orders.map(|(value, label)| (value.to_owned(), label.to_owned())).into();
    let mut fields = vec![
        FormField::new("client", "Client name or address", text("client"), Input::Optional),
        context.feature_field("Feature"),
        context.site_field(),
        FormField::new("order", "Order", text("order"), Input::Choice(sort_orders)),
    ];
    fields.splice(1..1, context.tenant_field());
    let request = v1::ListHoldersRequest {
        client: text("client").to_owned(),
        feature: text("feature").to_owned(),
        site: text("site").to_owned(),
        tenant: text("tenant").to_owned(),
        // The link in a client's row names it whole, so `ivr` does not also select `ivr-2`.
        match_part: text("whole").is_empty(),
        sort_by_name: text("order").is_empty(),
        oldest_first: !matches!(text("order"), "" | "units"),
        ..v1::ListHoldersRequest::default()
    };
    let mut blocks = vec![context.query_form(fields, "Show")];
    blocks.extend(
        clients::blocks(context, request.clone())
            .await
            .unwrap_or_else(|status| vec![failure_block(&status)]),
    );
    let mut sections = vec![Section::new("Who holds licenses", blocks).with_age(JUST_FETCHED_TEXT)];
    // Only the page without any choice is limited to the totals.
    let choices = ["client", "feature", "holders.page", "order", "processes", "site", "tenant"];
    if choices.iter().any(|name| !text(name).is_empty()) {
        let processes = fetch_holders(context, request).await;
        let blocks = processes.map(|(response, blocks)| {
            let command = clients::who_command(context, " --by engine", &response.holders);
            blocks.into_iter().chain(command).collect()
        });
        sections.push(result_section("Processes", blocks));
    }
    sections.push(
        Section::new("Rejected connections", [rejections_table(context)])
            .with_age("A row stays for a minute after the last attempt."),
    );
    Page::new("Engines", sections)
}

/// Fetches the page of holders that the URL asks for, and returns the response and its table with
/// footnotes. A holder is one engine process with its units at one node.
pub(super) async fn fetch_holders(
    context: &PageContext,
    request: v1::ListHoldersRequest,
) -> Result<(v1::ListHoldersResponse, Vec<Block>), Status> {
    let page = Table::requested_page("holders", &context.query);
    let to_u32 = |rows: usize| u32::try_from(rows).unwrap_or(u32::MAX);
    let skip = to_u32(page * ROWS_PER_PAGE);
    let limit = to_u32(ROWS_PER_PAGE);
    // The API can add totals by node and feature, which may be most of the response. Only the page
    // of a single feature shows them, so omit them unless the request names a feature.
    let without_sums = request.feature.is_empty();
    let by_tenant = context.overview.status.has_policy;
    let request = v1::ListHoldersRequest {
        skip,
        limit,
        without_sums,
        by_engine: true,
        join_features: true,
        by_tenant,
        ..request
    };
    let response = context.api.engines().list_holders(request).await?.into_inner();
    let rows = response.holders.iter().map(|holder| {
        [
            or_dash(&holder.client),
            or_dash(&holder.address),
            or_dash(&holder.sdk_version),
            or_dash(&format_engine_instance(&holder.engine_instance)),
            with_more(feature_cell(&holder.feature), holder.more_features),
            (&holder.site).into(),
            context.node_cell(holder.node_id),
            holder.units.into(),
            // A checkout of several features would count more than once.
            (holder.more_features == 0).then_some(holder.checkouts).into(),
            (holder.since_unix_ms > 0)
                .then(|| format_rough_duration(ms_since(holder.since_unix_ms)))
                .into(),
        ]
    });
    // A checkout is one grant of units to a client.
    let headers = [
        Text("Client"),
        Text("Address"),
        MinorText("SDK"),
        MinorText("Process"),
        Text("Feature"),
        MinorText("Site"),
        MinorText("Node"),
        Number("Units"),
        MinorNumber("Checkouts"),
        MinorNumber("Oldest call"),
    ];
    let total_rows = usize::try_from(response.count).unwrap_or(usize::MAX);
    let table =
        Table::new("holders", &headers, rows).with_empty_text("No such client holds a license.");
    let mut table = with_tenant_column(table, 1, response.holders.iter().map(|it| &it.tenant));
    for (row, holder) in table.rows.iter_mut().zip(&response.holders) {
        row[1] = with_more(std::mem::take(&mut row[1]), holder.more_tenants);
    }
    let blocks = vec![Block::Table(table.with_pagination(&context.query, page, total_rows))];
    Ok((response, blocks))
}

fn with_more(cell: Cell, more: u64) -> Cell {
    if more == 0 { cell } else { cell.with_detail(format!("and {more} more")) }
}

fn rejections_table(context: &PageContext) -> Block {
    let rows = context.overview.nodes().flat_map(|node| {
        node.rejected_engines.iter().map(|rejected| {
            let node = context.node_cell(node.node_id);
            [
                Cell::from(&rejected.address),
                node,
                rejected.times.into(),
                Cell::prose(&rejected.why),
                Cell::prose(rejection_advice(rejected)),
            ]
        })
    });
    let table = Table::new(
        "rejections",
        &[Text("From"), Text("Node"), Number("Times"), Text("Why"), Text("What to do")],
        rows,
    );
    Block::Table(
        table
            .with_empty_text("No node has rejected an engine in the last minute.")
            .apply_query(&context.query),
    )
}
