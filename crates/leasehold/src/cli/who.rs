//! `leasehold who`: lists the clients that hold license units now, or their sums by site or by
//! feature. The answering node collects the checkouts (grants of units) from all nodes. It groups
//! them into *holders*, one per client, feature and node, and returns one page of holders.

use std::collections::BTreeMap;

use clap::{Args, ValueEnum};
use leasehold_display::{format_timestamp, new_table, render_table};
use leasehold_proto::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::fanout::warn_of_silent_nodes;
use super::print::non_empty;
use super::{Failure, Output};

#[derive(Debug, Args)]
pub(super) struct WhoOptions {
    /// Shows only who holds this feature.
    feature: Option<String>,
    /// Shows only what this client holds: the name in its certificate, or its IP address.
    #[arg(long, value_name = "NAME|ADDRESS")]
    client: Option<String>,
    /// Shows only what nodes of this site grant.
    #[arg(long)]
    site: Option<String>,
    /// What each row is for.
    #[arg(long, value_enum, default_value_t)]
    by: HolderGrouping,
    /// Shows the clients with the oldest checkouts first, instead of those with the most units.
    #[arg(long)]
    oldest: bool,
    /// How many clients to show.
    #[arg(long, value_name = "NUMBER", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: u32,
    /// How many clients to leave out before that, for the next page.
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    skip: u32,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum HolderGrouping {
    #[default]
    Client,
    Site,
    Feature,
}

#[derive(Debug, Serialize)]
struct HoldersOutput {
    holders: Vec<HolderRow>,
    /// How many holders there are on all pages.
    count: u64,
    /// The sums by feature and node, over the holders on all pages.
    features: Vec<HeldFeatureRow>,
    /// Nodes that did not answer. Their checkouts are not listed.
    silent_nodes: Vec<u64>,
}

/// What a client holds of one feature at one node.
#[derive(Debug, Serialize)]
struct HolderRow {
    /// The client's name or address. `null` if the node no longer stores it.
    client: Option<String>,
    feature: String,
    site: String,
    node: u64,
    units: u64,
    checkouts: u64,
    /// When the node granted the oldest checkout, or took it over from another node.
    since: Option<String>,
}

#[derive(Debug, Serialize)]
struct HeldFeatureRow {
    feature: String,
    site: String,
    node: u64,
    units: u64,
    checkouts: u64,
    clients: u64,
}

pub(super) async fn run(options: &WhoOptions, output: Output) -> Result<(), Failure> {
    let WhoOptions { feature, client, site, by, oldest, limit, skip, connection } = options;
    let target = connection.target().await?;
    let request = v1::ListHoldersRequest {
        feature: feature.clone().unwrap_or_default(),
        client: client.clone().unwrap_or_default(),
        site: site.clone().unwrap_or_default(),
        skip: *skip,
        limit: *limit,
        oldest_first: *oldest,
        without_sums: false,
        by_engine: false,
    };
    let holders = HoldersOutput::from(target.call(target.engines().list_holders(request)).await?);
    warn_of_silent_nodes(&holders.silent_nodes, "what they grant is");
    output.print(&holders, |holders| match by {
        HolderGrouping::Client => holders.clients_text(u64::from(*skip)),
        HolderGrouping::Site => holders.totals_text("SITE", |row| &row.site),
        HolderGrouping::Feature => holders.totals_text("FEATURE", |row| &row.feature),
    })
}

impl From<v1::ListHoldersResponse> for HoldersOutput {
    fn from(response: v1::ListHoldersResponse) -> Self {
        let holder_row = |holder: v1::Holder| HolderRow {
            client: non_empty(holder.client),
            feature: holder.feature,
            site: holder.site,
            node: holder.node_id,
            units: holder.units,
            checkouts: holder.checkouts,
            since: format_timestamp(holder.since_unix_ms),
        };
        let feature_row = |held: v1::HeldFeature| HeldFeatureRow {
            feature: held.feature,
            site: held.site,
            node: held.node_id,
            units: held.units,
            checkouts: held.checkouts,
            clients: held.clients,
        };
        Self {
            holders: response.holders.into_iter().map(holder_row).collect(),
            count: response.count,
            features: response.features.into_iter().map(feature_row).collect(),
            silent_nodes: response.silent_nodes,
        }
    }
}

const COLUMNS: [&str; 7] = ["CLIENT", "FEATURE", "SITE", "NODE", "UNITS", "CHECKOUTS", "SINCE"];

impl HoldersOutput {
    fn clients_text(&self, skipped: u64) -> String {
        if self.holders.is_empty() {
            return match self.count {
                0 => "no client holds a license\n".to_owned(),
                count => format!("there are only {count} rows\n"),
            };
        }
        let numeric_columns = &COLUMNS[3..6];
        let mut table = new_table(&COLUMNS, numeric_columns);
        table.add_rows(self.holders.iter().map(HolderRow::cells));
        let units = self.features.iter().map(|row| row.units).fold(0, u64::saturating_add);
        let mut text = render_table(&table) + &format!("\nunits in use: {units}");
        let next_skip = skipped + self.holders.len() as u64;
        let remaining = self.count.saturating_sub(next_skip);
        if remaining > 0 {
            text +=
                &format!("; {remaining} more rows: add --skip {next_skip}, or use --by feature");
        }
        text + "\n"
    }

    /// A table of units and checkouts, grouped by `key`.
    fn totals_text(&self, key_header: &str, key: fn(&HeldFeatureRow) -> &String) -> String {
        let mut sums: BTreeMap<&String, [u64; 2]> = BTreeMap::new();
        for feature in &self.features {
            let [units, checkouts] = sums.entry(key(feature)).or_default();
            *units = units.saturating_add(feature.units);
            *checkouts += feature.checkouts;
        }
        let mut table = new_table(&[key_header, "UNITS", "CHECKOUTS"], &["UNITS", "CHECKOUTS"]);
        table.add_rows(sums.iter().map(|(key, [units, checkouts])| {
            [(*key).clone(), units.to_string(), checkouts.to_string()]
        }));
        render_table(&table)
    }
}

impl HolderRow {
    fn cells(&self) -> [String; COLUMNS.len()] {
        [
            self.client.clone().unwrap_or_else(|| "unknown".to_owned()),
            self.feature.clone(),
            self.site.clone(),
            self.node.to_string(),
            self.units.to_string(),
            self.checkouts.to_string(),
            self.since.clone().unwrap_or_else(|| "-".to_owned()),
        ]
    }
}
