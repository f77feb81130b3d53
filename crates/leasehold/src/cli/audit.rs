//! `leasehold audit`: who changed the cluster, and who tried to.

use std::collections::BTreeMap;

use clap::Args;
use leasehold_display::{new_table, render_table};
use leasehold_proto::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::fanout::warn_of_silent_nodes;
use super::print::format_timestamp;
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
    /// Nodes that did not answer. Their entries are missing.
    silent_nodes: Vec<u64>,
}

#[derive(Debug, Serialize)]
struct AuditRow {
    at: Option<String>,
    /// The node that got the request.
    node: u64,
    /// The name in the client's certificate. `null`: it has none, or there is no certificate.
    who: Option<String>,
    role: Option<String>,
    address: String,
    action: String,
    parameters: BTreeMap<String, String>,
    reason: Option<String>,
    result: String,
    detail: Option<String>,
    times: u32,
}

pub(super) async fn run(options: &AuditOptions, output: Output) -> Result<(), Failure> {
    let AuditOptions { limit, refused, connection } = options;
    let target = connection.target()?;
    let request = v1::ListAuditRequest { limit: *limit, without_done: *refused };
    let answer = target.call(target.audit().list_audit(request)).await?;
    let v1::ListAuditResponse { entries, silent_nodes } = answer;
    warn_of_silent_nodes(&silent_nodes, "their entries are");
    let entries = entries.into_iter().map(AuditRow::from).collect();
    output.print(&AuditOutput { entries, silent_nodes }, AuditOutput::text)
}

impl From<v1::AuditEntry> for AuditRow {
    fn from(entry: v1::AuditEntry) -> Self {
        let known = |text: String| Some(text).filter(|text| !text.is_empty());
        let result = entry.result().as_str_name().trim_start_matches("AUDIT_RESULT_");
        Self {
            result: result.to_lowercase(),
            at: format_timestamp(entry.unix_ms),
            node: entry.node_id,
            who: known(entry.who),
            role: known(entry.role),
            address: entry.address,
            action: entry.action,
            parameters: entry.parameters.into_iter().collect(),
            reason: known(entry.reason),
            detail: known(entry.detail),
            times: entry.times,
        }
    }
}

const COLUMNS: [&str; 6] = ["TIME", "NODE", "WHO", "FROM", "ACTION", "RESULT"];

impl AuditOutput {
    fn text(&self) -> String {
        if self.entries.is_empty() {
            return "no change and no refused attempt is recorded\n".to_owned();
        }
        let mut table = new_table(&COLUMNS, &["NODE"]);
        table.add_rows(self.entries.iter().map(AuditRow::cells));
        render_table(&table)
    }
}

impl AuditRow {
    fn cells(&self) -> [String; COLUMNS.len()] {
        let role = self.role.as_ref().map(|role| format!(" ({role})")).unwrap_or_default();
        let who = self.who.clone().unwrap_or_else(|| "no name".to_owned());
        let parameters = self.parameters.iter().map(|(name, value)| format!(" {name}={value}"));
        let host = self.address.rsplit_once(':').map_or(&*self.address, |(host, _)| host);
        let reason =
            self.reason.as_ref().map(|reason| format!(" \"{reason}\"")).unwrap_or_default();
        let detail = self.detail.as_ref().map(|detail| format!(": {detail}")).unwrap_or_default();
        let times = if self.times > 1 { format!(" {} times", self.times) } else { String::new() };
        [
            self.at.clone().unwrap_or_else(|| "-".to_owned()),
            self.node.to_string(),
            who + &role,
            host.to_owned(),
            self.action.clone() + &parameters.collect::<String>() + &reason,
            self.result.clone() + &times + &detail,
        ]
    }
}
