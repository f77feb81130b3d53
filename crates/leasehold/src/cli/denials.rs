//! `leasehold denials`: the last checkouts that were denied.

use clap::Args;
use leasehold_display::{new_table, reason_name, render_table};
use leasehold_proto::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::fanout::warn_of_silent_nodes;
use super::print::format_timestamp;
use super::timespan::words;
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
    /// `null`: the node has forgotten the name.
    client: Option<String>,
    site: String,
    node: u64,
    wanted: Vec<RequestedFeature>,
    reason: String,
    /// The feature that the reason is about, with its units at that moment.
    feature: Option<String>,
    units_in_use: u64,
    units_frozen: u64,
    units_entitled: u64,
    /// How often this request was denied.
    times: u32,
    /// `undecided`, `went_without`, `got_it_later` or `asked_elsewhere`.
    caller: String,
    got_it_after_ms: Option<u64>,
}

#[derive(Debug, Serialize)]
struct RequestedFeature {
    feature: String,
    units: u64,
}

pub(super) async fn run(options: &DenialsOptions, output: Output) -> Result<(), Failure> {
    let DenialsOptions { feature, limit, connection } = options;
    let target = connection.target()?;
    let feature = feature.clone().unwrap_or_default();
    let request = v1::ListDenialsRequest { feature, limit: *limit };
    let answer = target.call(target.engines().list_denials(request)).await?;
    let v1::ListDenialsResponse { denials, silent_nodes } = answer;
    warn_of_silent_nodes(&silent_nodes, "their denials are");
    let denials = denials.into_iter().map(DenialRow::from).collect();
    output.print(&DenialsOutput { denials, silent_nodes }, DenialsOutput::text)
}

impl From<v1::DeniedCheckout> for DenialRow {
    fn from(denied: v1::DeniedCheckout) -> Self {
        let known = |text: String| Some(text).filter(|text| !text.is_empty());
        let caller = denied.caller().as_str_name().trim_start_matches("DENIED_CALLER_");
        Self {
            caller: caller.to_lowercase(),
            reason: reason_name(denied.reason()),
            at: format_timestamp(denied.unix_ms),
            client: known(denied.client),
            site: denied.site,
            node: denied.node_id,
            wanted: denied
                .wanted
                .into_iter()
                .map(|it| RequestedFeature { feature: it.feature, units: it.units })
                .collect(),
            feature: known(denied.feature),
            units_in_use: denied.units_in_use,
            units_frozen: denied.units_frozen,
            units_entitled: denied.units_entitled,
            times: denied.times,
            got_it_after_ms: Some(denied.got_it_after_ms).filter(|ms| *ms > 0),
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
        let count = |caller: &str| self.denials.iter().filter(|it| it.caller == caller).count();
        let (without, later) = (count("went_without"), count("got_it_later"));
        render_table(&table)
            + &format!(
                "\ncallers who went without a license: {without}; who got it soon after: {later}\n"
            )
    }
}

impl DenialRow {
    fn cells(&self) -> [String; COLUMNS.len()] {
        let wanted = self.wanted.iter().map(|it| match it.units {
            1 => it.feature.clone(),
            units => format!("{}={units}", it.feature),
        });
        let times = if self.times > 1 { format!(" ({} times)", self.times) } else { String::new() };
        let in_use = match self.units_entitled {
            0 => "-".to_owned(),
            entitled => format!("{} of {entitled}", self.units_in_use),
        };
        let caller = match (&*self.caller, self.got_it_after_ms) {
            ("got_it_later", Some(ms)) => format!("got it {} later", words(ms)),
            (caller, _) => caller.replace('_', " "),
        };
        [
            self.at.clone().unwrap_or_else(|| "-".to_owned()),
            self.client.clone().unwrap_or_else(|| "unknown".to_owned()),
            wanted.collect::<Vec<_>>().join(" "),
            self.reason.clone() + &times,
            in_use,
            self.site.clone(),
            self.node.to_string(),
            caller,
        ]
    }
}
