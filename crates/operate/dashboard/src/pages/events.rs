//! The page "Events and audit": the cluster's event log, and the audit trail of who changed the
//! cluster or tried to. The commands `leasehold events` and `leasehold audit` show the same.

use leasehold_display::{
    EventType, audit_host, audit_user_label, describe_audit_action, describe_audit_result,
    to_sentence,
};
use leasehold_pages::Column::Text;
use leasehold_pages::{Block, Cell, Page, Table, Tone};
use leasehold_wire::v1::{self, AuditResult};
use tonic::Status;

use super::{JUST_FETCHED_TEXT, PageContext};
use crate::view::result_section;

/// Each node returns up to this many entries, so a higher limit is expensive in a large cluster.
const MAX_AUDIT_ENTRIES_SHOWN: u32 = 100;

pub(super) async fn page(context: &PageContext) -> Page {
    let events = context.fetch_events().await;
    let events =
        events.map(|events| vec![events_table(context, events.iter()), Block::command("events")]);
    let audit =
        result_section("Audit trail", audit_blocks(context).await).with_age(JUST_FETCHED_TEXT);
    Page::new("Events and audit", [result_section("Events", events), audit])
}

pub(super) fn events_table<'a>(
    context: &PageContext,
    events: impl Iterator<Item = &'a v1::Event>,
) -> Block {
    let rows = events.map(|event| {
        let tone = EventType::of(event).map_or_default(EventType::tone);
        let what = Cell::prose(to_sentence(&event.text)).with_tone(tone);
        let what = match (event.by.as_str(), event.reason.as_str()) {
            ("", _) => what,
            (by, "") => what.with_detail(format!("by {by}")),
            (by, reason) => what.with_detail(format!("by {by}: {reason}")),
        };
        [context.time_cell(event.unix_ms), what]
    });
    let table = Table::new("events", &[Text("Time"), Text("What happened")], rows);
    Block::Table(table.apply_query(&context.query))
}

async fn audit_blocks(context: &PageContext) -> Result<Vec<Block>, Status> {
    // `without_done` would omit the actions that succeeded.
    let request = v1::ListAuditRequest { limit: MAX_AUDIT_ENTRIES_SHOWN, without_done: false };
    let response = context.api.audit().list_audit(request).await?.into_inner();
    let rows = response.entries.iter().rev().map(|entry| {
        let user = audit_user_label(entry);
        let host = audit_host(entry);
        let node = context.overview.node_name(entry.node_id);
        let action =
            to_sentence(&describe_audit_action(entry, |id| context.overview.node_name(id)));
        let mut action = Cell::from(action.trim_end_matches('.'));
        if !entry.reason.is_empty() {
            action = action.with_detail(format!("Reason: {}", entry.reason));
        }
        let tone = if entry.result() == AuditResult::Done { Tone::Good } else { Tone::Warn };
        [
            context.time_cell(entry.unix_ms),
            Cell::from(user).with_detail(format!("from {host} at {node}")),
            action,
            Cell::prose(describe_audit_result(entry)).with_tone(tone),
        ]
    });
    let headers = [Text("Time"), Text("Who"), Text("Action"), Text("Result")];
    let table = Table::new("entries", &headers, rows).apply_query(&context.query);
    let blocks = [Block::Table(table), Block::command("audit --limit 1000")];
    Ok(context.silent_nodes_notice(&response.silent_nodes).into_iter().chain(blocks).collect())
}
