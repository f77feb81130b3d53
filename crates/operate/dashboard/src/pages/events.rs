//! The page "Events and audit": the cluster's event log, and the audit trail of who changed the
//! cluster or tried to. The commands `leasehold events` and `leasehold audit` show the same.

use leasehold_display::{
    audit_user_label, describe_audit_action, describe_audit_result, describe_event,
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
        let what = Cell::prose(context.sentence(&describe_event(event)))
            .with_tone(event_tone(&event.kind));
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

/// Bad: callers may have suffered, or units are at risk. Warn: an operator should look.
fn event_tone(kind: &str) -> Tone {
    match kind {
        "cluster.leaderless"
        | "cluster.split-brain"
        | "contact.lapsed"
        | "lease.ended"
        | "log.skipped"
        | "node.contested"
        | "outage.ended"
        | "site.down"
        | "cloud.fork"
        | "cloud.retired"
        | "usage.full" => Tone::Bad,
        "cloud.code-refused"
        | "cloud.refused"
        | "cluster.recovered"
        | "contact.overdue"
        | "eviction.ordered"
        | "node.alone"
        | "node.clock-wrong"
        | "node.fenced"
        | "override.lasts"
        | "set.activated"
        | "set.closed"
        | "set.ends"
        | "site.drain-suspended"
        | "site.drained"
        | "usage.dropped"
        | "usage.journal" => Tone::Warn,
        _ => Tone::Plain,
    }
}

async fn audit_blocks(context: &PageContext) -> Result<Vec<Block>, Status> {
    // `without_done` would omit the actions that succeeded.
    let request = v1::ListAuditRequest { limit: MAX_AUDIT_ENTRIES_SHOWN, without_done: false };
    let response = context.api.audit().list_audit(request).await?.into_inner();
    let rows = response.entries.iter().rev().map(|entry| {
        let user = audit_user_label(entry);
        let host = entry.address.rsplit_once(':').map_or("", |(host, _)| host);
        let node = context.overview.node_name(entry.node_id);
        let action = context.sentence(&describe_audit_action(entry));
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
