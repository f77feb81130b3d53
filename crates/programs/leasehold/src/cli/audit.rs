//! `leasehold audit`: prints the audit trail, which says who changed the cluster and who tried to.
//! Each node records the requests that it received, so the answering node collects the entries from
//! all nodes.

use std::collections::BTreeMap;

use clap::Args;
use leasehold_display::Column::Text;
use leasehold_display::{
    audit_host, audit_result_name, audit_user_label, describe_audit_action, describe_audit_result,
    format_rows, format_timestamp,
};
use leasehold_wire::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::fanout::warn_of_silent_nodes;
use super::members::node_name;
use super::print::non_empty;
use super::{Failure, Output};

#[derive(Debug, Args)]
pub(super) struct AuditOptions {
    /// How many entries to show: the newest ones.
    #[arg(long, value_name = "NUMBER", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: u32,
    /// Shows only attempts that were refused or failed.
    #[arg(long)]
    refused: bool,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Serialize)]
struct AuditOutput {
    /// The oldest entry first.
    entries: Vec<AuditRow>,
    /// Nodes that did not answer. Their newest entries may be missing.
    silent_nodes: Vec<u64>,
}

#[derive(Debug, Serialize)]
struct AuditRow {
    at: Option<String>,
    /// The node that got the request.
    node: u64,
    /// The holder of the client's certificate. `null` without a certificate.
    who: Option<String>,
    /// The certificate's subject, and its SHA-256 fingerprint.
    subject: Option<String>,
    fingerprint: Option<String>,
    role: Option<String>,
    address: String,
    action: String,
    parameters: BTreeMap<String, String>,
    reason: Option<String>,
    result: String,
    detail: Option<String>,
    /// How many identical attempts were merged into this entry.
    times: u32,
}

pub(super) async fn run(options: &AuditOptions, output: Output) -> Result<(), Failure> {
    let AuditOptions { limit, refused, connection } = options;
    let target = connection.target().await?;
    // `without_done` omits the actions that succeeded.
    let request = v1::ListAuditRequest { limit: *limit, without_done: *refused };
    let response = target.call(target.audit().list_audit(request)).await?;
    let v1::ListAuditResponse { entries, silent_nodes } = response;
    warn_of_silent_nodes(&silent_nodes, "their newest entries may be");
    let text = text(&entries);
    let entries = entries.into_iter().map(AuditRow::from).collect();
    output.print(&AuditOutput { entries, silent_nodes }, |_| text)
}

impl From<v1::AuditEntry> for AuditRow {
    fn from(entry: v1::AuditEntry) -> Self {
        Self {
            result: audit_result_name(entry.result()),
            at: format_timestamp(entry.unix_ms),
            node: entry.node_id,
            who: non_empty(entry.who),
            subject: non_empty(entry.subject),
            fingerprint: non_empty(entry.fingerprint),
            role: non_empty(entry.role),
            address: entry.address,
            action: entry.action,
            parameters: entry.parameters.into_iter().collect(),
            reason: non_empty(entry.reason),
            detail: non_empty(entry.detail),
            times: entry.times,
        }
    }
}

fn text(entries: &[v1::AuditEntry]) -> String {
    if entries.is_empty() {
        return "no change and no refused attempt is recorded\n".to_owned();
    }
    let rows = entries.iter().map(|entry| {
        let role = non_empty(entry.role.clone()).map_or_default(|role| format!(" ({role})"));
        let reason = non_empty(entry.reason.clone()).map_or_default(|it| format!(" \"{it}\""));
        [
            format_timestamp(entry.unix_ms).into(),
            node_name(entry.node_id).into(),
            (audit_user_label(entry).to_owned() + &role).into(),
            audit_host(entry).into(),
            (describe_audit_action(entry, node_name) + &reason).into(),
            describe_audit_result(entry).into(),
        ]
    });
    format_rows(&["Time", "Node", "Who", "From", "Action", "Result"].map(Text), rows)
}
