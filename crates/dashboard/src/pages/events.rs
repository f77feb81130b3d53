//! The event log, and the audit trail.

use std::collections::BTreeMap;

use leasehold_proto::v1::{self, AuditResult};
use tonic::Status;

use super::{ASKED_NOW, Context, or_dash};
use crate::view::{Block, Cell, Page, Section, Table, Tone};
use crate::words::{plain, sentence, time};

/// Each node sends this many, so more would cost much in a large cluster.
const ENTRIES_SHOWN: u32 = 100;

pub(super) async fn page(context: &Context) -> Page {
    let events = context.events().await;
    let events = events.map(|events| vec![table(context, events.iter()), Block::command("events")]);
    let audit = Section::of("Audit trail", audit(context).await).aged(ASKED_NOW);
    Page::new("Events and audit", [Section::of("Events", events), audit])
}

pub(super) fn table<'a>(context: &Context, events: impl Iterator<Item = &'a v1::Event>) -> Block {
    let rows = events.map(|event| {
        [
            time(event.unix_ms).into(),
            sentence(&event.text).into(),
            (&event.kind).into(),
            or_dash(&event.by),
            or_dash(&event.reason),
        ]
    });
    let table = Table::new("events", &["Time", "What happened", "Kind", "By", "Reason"], rows);
    Block::Table(table.arranged(&context.query))
}

async fn audit(context: &Context) -> Result<Vec<Block>, Status> {
    let request = v1::ListAuditRequest { limit: ENTRIES_SHOWN, without_done: false };
    let answer = context.api.audit().list_audit(request).await?.into_inner();
    let rows = answer.entries.iter().rev().map(|entry| {
        let parameters: BTreeMap<_, _> = entry.parameters.iter().collect();
        let parameters = parameters.into_iter().map(|(name, value)| format!(" {name}={value}"));
        let who = if entry.who.is_empty() { "no name" } else { &entry.who };
        let host = entry.address.rsplit_once(':').map_or("", |(host, _)| host);
        let detail =
            if entry.detail.is_empty() { String::new() } else { format!(": {}", entry.detail) };
        let times = if entry.times > 1 { format!(" {} times", entry.times) } else { String::new() };
        let tone = if entry.result() == AuditResult::Done { Tone::Good } else { Tone::Warn };
        [
            time(entry.unix_ms).into(),
            format!("{who} from {host} at {}", context.overview.name_of(entry.node_id)).into(),
            (entry.action.clone() + &parameters.collect::<String>()).into(),
            or_dash(&entry.reason),
            Cell::from(plain(entry.result().as_str_name(), "AUDIT_RESULT_") + &times + &detail)
                .toned(tone),
        ]
    });
    let heads = ["Time", "Who", "Action", "Reason", "Result"];
    let table = Table::new("entries", &heads, rows).arranged(&context.query);
    let blocks = [Block::Table(table), Block::command("audit --limit 1000")];
    Ok(context.silent(&answer.silent_nodes).into_iter().chain(blocks).collect())
}
