//! `leasehold who`: lists the clients or engine processes that hold license units now, or their sums
//! by site, feature or tenant. The answering node collects the checkouts (grants of units) from all
//! nodes. It groups them into *holders*, one per client or process, feature and node, and returns
//! one page of holders.

use std::collections::BTreeMap;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, ValueEnum};
use jiff::Timestamp;
use leasehold_display::Column::{Number, Text};
use leasehold_display::{
    Cell, CellFormats, Table, UNLISTED_CALLS_NOTE, format_rows, format_table, format_timestamp,
    insert_tenants, or_dash, processes_table,
};
use leasehold_wire::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::denials::Terminal;
use super::fanout::warn_of_silent_nodes;
use super::print::{Code, hex, non_empty, print_notice};
use super::{Failure, Output, timespan};

#[derive(Debug, Args)]
pub(super) struct WhoOptions {
    /// Shows only who holds this feature.
    feature: Option<String>,
    /// Shows only what this client holds: the name in its certificate, or its IP address.
    #[arg(long, value_name = "NAME|ADDRESS")]
    client: Option<String>,
    /// Shows only the calls of this tenant.
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    tenant: Option<String>,
    /// Shows only what nodes of this site grant.
    #[arg(long)]
    site: Option<String>,
    /// What each row is for. `engine` shows each engine process with its address, its SDK version and
    /// the age of its oldest call.
    #[arg(long, value_enum, default_value_t)]
    by: HolderGrouping,
    /// Shows the rows with the oldest checkouts first, instead of those with the most units.
    #[arg(long)]
    oldest: bool,
    /// How many rows to show.
    #[arg(long, value_name = "NUMBER", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: u32,
    /// How many rows to leave out before that, for the next page.
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    skip: u32,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum HolderGrouping {
    #[default]
    Client,
    Engine,
    Site,
    Feature,
    Tenant,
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
    /// A node has restarted or lost its lease, or calls are moving. They are missing until they have renewed.
    may_lack_calls: bool,
    /// The sums by tenant and feature. Only with `--by tenant`.
    #[serde(skip_serializing_if = "Option::is_none")]
    tenants: Option<Vec<HeldByTenantRow>>,
}

#[derive(Debug, Serialize)]
struct HeldByTenantRow {
    /// `null` without a policy.
    tenant: Option<String>,
    feature: String,
    units: u64,
    checkouts: u64,
}

/// What a client or an engine process holds of one feature at one node.
#[derive(Debug, Serialize)]
struct HolderRow {
    /// The client's name or address. `null` if the node no longer stores it.
    client: Option<String>,
    /// Absent without a policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    tenant: Option<String>,
    feature: String,
    site: String,
    node: u64,
    units: u64,
    checkouts: u64,
    /// When the oldest call began.
    since: Option<String>,
    /// The seconds from `since` until now, on the cluster's clock. Only with `--by engine`.
    #[serde(skip_serializing_if = "Option::is_none")]
    oldest_call_age_s: Option<u64>,
    /// How many engine processes hold these units.
    engines: u64,
    /// The IP address of the engine with the oldest checkout. The next two fields are of the same
    /// engine. Each is `null` if it is not known.
    address: Option<String>,
    sdk_version: Option<String>,
    /// The random id of the engine's process, in hexadecimal.
    engine_instance: Option<String>,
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
    let WhoOptions { feature, client, tenant, site, by, oldest, limit, skip, connection } = options;
    let target = connection.target().await?;
    let with_tenant_sums = *by == HolderGrouping::Tenant;
    let request = v1::ListHoldersRequest {
        feature: feature.clone().unwrap_or_default(),
        client: client.clone().unwrap_or_default(),
        site: site.clone().unwrap_or_default(),
        tenant: tenant.clone().unwrap_or_default(),
        by_tenant: true,
        with_tenant_sums,
        skip: *skip,
        limit: *limit,
        oldest_first: *oldest,
        by_engine: *by == HolderGrouping::Engine,
        // Scripts get the units of each feature.
        join_features: output == Output::Table,
        ..v1::ListHoldersRequest::default()
    };
    let response = target.call(target.engines().list_holders(request)).await?;
    // This machine's clock may differ from the cluster's.
    let now = if *by == HolderGrouping::Engine {
        Some(timespan::fetch_node_time(&target).await?.timestamp())
    } else {
        None
    };
    let mut holders = HoldersOutput::new(response.clone(), now);
    holders.tenants = holders.tenants.filter(|_| with_tenant_sums);
    warn_of_silent_nodes(&holders.silent_nodes, "their calls are");
    if holders.may_lack_calls {
        print_notice(Code::Incomplete, UNLISTED_CALLS_NOTE);
    }
    let now_ms = now.unwrap_or_default().as_millisecond();
    let age_ms = |since_ms: i64| u64::try_from(now_ms - since_ms).unwrap_or(0);
    let page = |table| page_text(&response, &table, u64::from(*skip));
    output.print(&holders, |_| match by {
        HolderGrouping::Client => page(clients_table(&response.holders)),
        HolderGrouping::Engine => page(processes_table(&response.holders, &Terminal, age_ms)),
        HolderGrouping::Site => totals_text(&response.features, "Site", |row| &row.site),
        HolderGrouping::Feature => totals_text(&response.features, "Feature", |row| &row.feature),
        HolderGrouping::Tenant => tenants_text(&response.tenants),
    })
}

impl HoldersOutput {
    fn new(response: v1::ListHoldersResponse, now: Option<Timestamp>) -> Self {
        let age_s = |since_unix_ms: i64| {
            let now = now.filter(|_| since_unix_ms > 0)?;
            Some(u64::try_from(now.as_second() - since_unix_ms / 1_000).unwrap_or(0))
        };
        let holder_row = |holder: v1::Holder| HolderRow {
            oldest_call_age_s: age_s(holder.since_unix_ms),
            engines: holder.engines,
            address: non_empty(holder.address),
            sdk_version: non_empty(holder.sdk_version),
            engine_instance: (!holder.engine_instance.is_empty())
                .then(|| hex(&holder.engine_instance)),
            client: non_empty(holder.client),
            tenant: non_empty(holder.tenant),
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
        let tenant_row = |held: v1::HeldByTenant| HeldByTenantRow {
            tenant: non_empty(held.tenant),
            feature: held.feature,
            units: held.units,
            checkouts: held.checkouts,
        };
        Self {
            holders: response.holders.into_iter().map(holder_row).collect(),
            count: response.count,
            features: response.features.into_iter().map(feature_row).collect(),
            silent_nodes: response.silent_nodes,
            may_lack_calls: response.may_lack_calls,
            tenants: Some(response.tenants.into_iter().map(tenant_row).collect()),
        }
    }
}

fn clients_table(holders: &[v1::Holder]) -> Table {
    let columns = [
        Text("Client"),
        Text("Feature"),
        Text("Site"),
        Text("Node"),
        Number("Units"),
        Number("Checkouts"),
        Text("Since"),
        Text("Address"),
    ];
    let rows = holders.iter().map(|holder| {
        [
            or_dash(&holder.client),
            (&holder.feature).into(),
            (&holder.site).into(),
            Terminal.node(holder.node_id),
            holder.units.into(),
            holder.checkouts.into(),
            Terminal.time(holder.since_unix_ms),
            match holder.engines {
                engines @ 2.. => format!("{engines} engines").into(),
                0 | 1 => or_dash(&holder.address),
            },
        ]
    });
    let tenants = holders.iter().map(|holder| (&*holder.tenant, 0));
    insert_tenants(Table::new("", &columns, rows), columns.len(), tenants)
}

/// A table of holders, with the total and the way to the next page.
fn page_text(response: &v1::ListHoldersResponse, table: &Table, skipped: u64) -> String {
    if response.holders.is_empty() {
        return match response.count {
            0 => "no client holds a license\n".to_owned(),
            count => format!("there are only {count} rows\n"),
        };
    }
    let units = response.features.iter().map(|row| row.units).fold(0, u64::saturating_add);
    let mut text = format!("{}\nunits in use: {units}", format_table(table));
    let next_skip = skipped + response.holders.len() as u64;
    let remaining = response.count.saturating_sub(next_skip);
    if remaining > 0 {
        text += &format!("; {remaining} more rows: add --skip {next_skip}, or use --by feature");
    }
    text + "\n"
}

fn tenants_text(sums: &[v1::HeldByTenant]) -> String {
    let rows = sums.iter().map(|row| {
        [or_dash(&row.tenant), (&row.feature).into(), row.units.into(), row.checkouts.into()]
    });
    format_rows(&[Text("Tenant"), Text("Feature"), Number("Units"), Number("Checkouts")], rows)
}

/// A table of units and checkouts, grouped by `key`.
fn totals_text(
    held: &[v1::HeldFeature],
    label: &str,
    key: fn(&v1::HeldFeature) -> &String,
) -> String {
    let mut sums: BTreeMap<&String, [u64; 2]> = BTreeMap::new();
    for feature in held {
        let [units, checkouts] = sums.entry(key(feature)).or_default();
        *units = units.saturating_add(feature.units);
        *checkouts += feature.checkouts;
    }
    let rows = sums
        .into_iter()
        .map(|(key, [units, checkouts])| [Cell::from(key), units.into(), checkouts.into()]);
    format_rows(&[Text(label), Number("Units"), Number("Checkouts")], rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fleet_has_no_single_address_and_an_engine_has_its_process_and_age() {
        let holder = |engines| v1::Holder {
            client: "fleet".to_owned(),
            feature: "cpa".to_owned(),
            since_unix_ms: 10_000,
            address: "2001:db8::7".to_owned(),
            sdk_version: "0.3.0".to_owned(),
            engine_instance: vec![0xab; 16].into(),
            engines,
            ..v1::Holder::default()
        };
        let holders = [holder(1), holder(3)];
        let addresses = clients_table(&holders).rows.into_iter().map(|row| row[7].text.clone());
        assert_eq!(addresses.collect::<Vec<_>>(), ["2001:db8::7", "3 engines"]);
        let table = processes_table(&holders, &Terminal, |since_ms| since_ms.abs_diff(52_000));
        let expected =
            ["fleet", "2001:db8::7", "0.3.0", "abababab", "cpa", "", "0", "0", "0", "42 s"];
        assert_eq!(Vec::from_iter(table.rows[0].iter().map(Cell::plain_text)), expected);
    }
}
