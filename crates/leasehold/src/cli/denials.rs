//! `leasehold denials`: lists the last checkouts (requests for license units) that the nodes have
//! denied. Each row has the reason, and says whether the phone call that needed the license (the
//! *caller*) got one soon afterwards.

use clap::Args;
use leasehold_display::{
    denied_caller_name, describe_denied_caller, format_repeated_reason, format_timestamp,
    new_table, reason_name, render_table,
};
use leasehold_proto::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::fanout::warn_of_silent_nodes;
use super::print::non_empty;
use super::{Failure, Output};

#[derive(Debug, Args)]
pub(super) struct DenialsOptions {
    /// Shows only denials of checkouts that asked for this feature.
    feature: Option<String>,
    /// How many denials to show: the newest ones.
    #[arg(long, value_name = "NUMBER", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: u32,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Serialize)]
struct DenialsOutput {
    /// The oldest denial first.
    denials: Vec<DenialRow>,
    /// Nodes that did not answer. Their denials are missing.
    silent_nodes: Vec<u64>,
}

#[derive(Debug, Serialize)]
struct DenialRow {
    at: Option<String>,
    /// The client's name or address. `null` if the node no longer stores it.
    client: Option<String>,
    site: String,
    node: u64,
    #[serde(rename = "wanted")]
    requested: Vec<RequestedFeature>,
    reason: String,
    /// The feature that the reason is about, with its units at that moment.
    feature: Option<String>,
    units_in_use: u64,
    /// Units that belonged to a failed node, and were not free yet.
    units_frozen: u64,
    units_entitled: u64,
    /// How often this request was denied.
    times: u32,
    /// What became of the caller: `undecided`, `went_without`, `got_it_later` or `asked_elsewhere`.
    caller: String,
    got_it_after_ms: Option<u64>,
    /// The texts for the table.
    #[serde(skip)]
    reason_text: String,
    #[serde(skip)]
    caller_text: String,
}

#[derive(Debug, Serialize)]
struct RequestedFeature {
    feature: String,
    units: u64,
}

pub(super) async fn run(options: &DenialsOptions, output: Output) -> Result<(), Failure> {
    let DenialsOptions { feature, limit, connection } = options;
    let target = connection.target().await?;
    let feature = feature.clone().unwrap_or_default();
    let request = v1::ListDenialsRequest { feature, limit: *limit };
    let response = target.call(target.engines().list_denials(request)).await?;
    let v1::ListDenialsResponse { denials, silent_nodes, .. } = response;
    warn_of_silent_nodes(&silent_nodes, "their denials are");
    let denials = denials.into_iter().map(DenialRow::from).collect();
    output.print(&DenialsOutput { denials, silent_nodes }, DenialsOutput::text)
}

impl From<v1::DeniedCheckout> for DenialRow {
    fn from(denied: v1::DeniedCheckout) -> Self {
        let got_it_after_ms = Some(denied.got_it_after_ms).filter(|ms| *ms > 0);
        Self {
            reason_text: format_repeated_reason(denied.reason(), denied.times),
            caller_text: describe_denied_caller(denied.caller(), got_it_after_ms),
            caller: denied_caller_name(denied.caller()),
            reason: reason_name(denied.reason()),
            at: format_timestamp(denied.unix_ms),
            client: non_empty(denied.client),
            site: denied.site,
            node: denied.node_id,
            requested: denied
                .wanted
                .into_iter()
                .map(|item| RequestedFeature { feature: item.feature, units: item.units })
                .collect(),
            feature: non_empty(denied.feature),
            units_in_use: denied.units_in_use,
            units_frozen: denied.units_frozen,
            units_entitled: denied.units_entitled,
            times: denied.times,
            got_it_after_ms,
        }
    }
}

const COLUMNS: [&str; 8] =
    ["TIME", "CLIENT", "WANTED", "REASON", "IN USE", "SITE", "NODE", "THE CALLER"];

impl DenialsOutput {
    fn text(&self) -> String {
        if self.denials.is_empty() {
            return "the nodes know of no such denial since they started\n".to_owned();
        }
        let mut table = new_table(&COLUMNS, &["IN USE", "NODE"]);
        table.add_rows(self.denials.iter().map(DenialRow::cells));
        let count =
            |caller: &str| self.denials.iter().filter(|denial| denial.caller == caller).count();
        let went_without = count("went_without");
        let got_it_later = count("got_it_later");
        render_table(&table)
            + &format!(
                "\ncallers who went without a license: {went_without}; who got it soon after: {got_it_later}\n"
            )
    }
}

impl DenialRow {
    fn cells(&self) -> [String; COLUMNS.len()] {
        let requested = self.requested.iter().map(|item| match item.units {
            1 => item.feature.clone(),
            units => format!("{}={units}", item.feature),
        });

        let in_use = match self.units_entitled {
            0 => "-".to_owned(),
            entitled => format!("{} of {entitled}", self.units_in_use),
        };

        [
            self.at.clone().unwrap_or_else(|| "-".to_owned()),
            self.client.clone().unwrap_or_else(|| "unknown".to_owned()),
            requested.collect::<Vec<_>>().join(" "),
            self.reason_text.clone(),
            in_use,
            self.site.clone(),
            self.node.to_string(),
            self.caller_text.clone(),
        ]
    }
}
