//! The page "Engines". Speech engines are the cluster's clients. The page lists the engines that
//! hold license units, as `leasehold who` does, and the connections that nodes recently rejected.

use leasehold_display::{format_rough_duration, ms_since};
use leasehold_proto::v1;
use tonic::Status;

use super::{JUST_FETCHED_TEXT, PageContext, feature_cell, or_dash};
use crate::concerns::rejection_advice;
use crate::view::{Block, Cell, FormField, Input, Page, ROWS_PER_PAGE, Section, Table};

pub(super) async fn page(context: &PageContext) -> Page {
    let text = |name| context.query.text(name);
    let sort_orders = [("", "most units first"), ("oldest", "oldest checkout first")];
    let sort_orders = sort_orders.map(|(value, label)| (value.to_owned(), label.to_owned())).into();
    let fields = vec![
        FormField::new("client", "Client name or address", text("client"), Input::Optional),
        FormField::new("feature", "Feature", text("feature"), Input::Optional),
        FormField::new("site", "Site", text("site"), Input::Optional),
        FormField::new("order", "Order", text("order"), Input::Choice(sort_orders)),
    ];
    let request = v1::ListHoldersRequest {
        client: text("client").to_owned(),
        feature: text("feature").to_owned(),
        site: text("site").to_owned(),
        oldest_first: !text("order").is_empty(),
        ..v1::ListHoldersRequest::default()
    };
    let mut blocks = vec![context.query_form(fields, "Show")];
    match fetch_holders(context, request).await {
        Ok((response, table)) => {
            blocks.extend(context.silent_nodes_notice(&response.silent_nodes));
            blocks.extend([table, Block::command("who")]);
        }
        Err(status) => blocks.push(Block::failure(&status)),
    }
    let sections = [
        Section::new("Who holds licenses", blocks).with_age(JUST_FETCHED_TEXT),
        Section::new("Rejected connections", [rejections_table(context)])
            .with_age("A row stays for a minute after the last attempt."),
    ];
    Page::new("Engines", sections)
}

/// Fetches the page of holders that the URL asks for, and returns the response and its table. A
/// holder is one client with its units of one feature at one node.
pub(super) async fn fetch_holders(
    context: &PageContext,
    request: v1::ListHoldersRequest,
) -> Result<(v1::ListHoldersResponse, Block), Status> {
    let page = Table::requested_page("holders", &context.query);
    let to_u32 = |rows: usize| u32::try_from(rows).unwrap_or(u32::MAX);
    let skip = to_u32(page * ROWS_PER_PAGE);
    let limit = to_u32(ROWS_PER_PAGE);
    // The API can add totals by node and feature, which may be most of the response. Only the page
    // of a single feature shows them, so omit them unless the request names a feature.
    let without_sums = request.feature.is_empty();
    let request = v1::ListHoldersRequest { skip, limit, without_sums, ..request };
    let response = context.api.engines().list_holders(request).await?.into_inner();
    let rows = response.holders.iter().map(|holder| {
        [
            or_dash(&holder.client),
            feature_cell(&holder.feature),
            (&holder.site).into(),
            context.node_cell(holder.node_id),
            holder.units.into(),
            holder.checkouts.into(),
            format_rough_duration(ms_since(holder.since_unix_ms)).into(),
        ]
    });
    // `#` marks a numeric column. A checkout is one grant of units to a client.
    let headers = ["Client", "Feature", "Site", "Node", "#Units", "#Checkouts", "#Oldest checkout"];
    let total_rows = usize::try_from(response.count).unwrap_or(usize::MAX);
    let table =
        Table::new("holders", &headers, rows).with_empty_text("No such client holds a license.");
    Ok((response, Block::Table(table.with_pagination(&context.query, page, total_rows))))
}

fn rejections_table(context: &PageContext) -> Block {
    let rows = context.overview.nodes().flat_map(|node| {
        node.rejected_engines.iter().map(|rejected| {
            let node = context.node_cell(node.node_id);
            [
                Cell::from(&rejected.address),
                node,
                rejected.times.into(),
                (&rejected.why).into(),
                rejection_advice(rejected).into(),
            ]
        })
    });
    let table = Table::new("rejections", &["From", "Node", "#Times", "Why", "What to do"], rows);
    Block::Table(
        table
            .with_empty_text("No node has rejected an engine in the last minute.")
            .apply_query(&context.query),
    )
}
