//! The page "Engines". Speech engines are the cluster's clients. The page has a row for each
//! client that holds license units, on request its processes, and the connections that nodes recently
//! rejected.

use leasehold_display::{ms_since, processes_table};
use leasehold_health::rejection_advice;
use leasehold_pages::Column::{Number, Text};
use leasehold_pages::{Block, Cell, FormField, Input, Page, ROWS_PER_PAGE, Section, Table};
use leasehold_wire::v1;
use tonic::Status;

use super::{JUST_FETCHED_TEXT, PageContext, clients};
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
    let total_rows = usize::try_from(response.count).unwrap_or(usize::MAX);
    let table = processes_table(&response.holders, context, ms_since)
        .with_empty_text("No such client holds a license.");
    let blocks = vec![Block::Table(table.with_pagination(&context.query, page, total_rows))];
    Ok((response, blocks))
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
