//! `leasehold cluster`: bootstraps a Raft cluster (`init`), joins a node to one (`join`), and
//! shows or changes two cluster-wide settings.
//!
//! The *timings* include the duration of a node's lease, the heartbeat interval, and the TTL of a
//! checkout (a grant of license units to a client). The *format level* is the version of the data
//! formats that all nodes can read. It rises after a rolling upgrade, and never falls.

use std::fmt::Write;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use leasehold_display::Column::{Number, Text};
use leasehold_display::{Cell, format_duration, format_rows};
use leasehold_server::config::read_vendor_key;
use leasehold_transport::ProgressChannel;
use leasehold_types::entitlement::key_id;
use leasehold_wire::v1;
use leasehold_wire::v1::admin_client::AdminClient;
use leasehold_wire::v1::preview_change_request::Change;
use serde::Serialize;

use super::admin::{AdminOptions, BOOTSTRAP_TIMEOUT, check_address};
use super::certificate::{self, CertificateOptions};
use super::leaderless::LeaderCheck;
use super::members::node_name;
use super::print::{Code, Effect, hex, print_risks};
use super::two_sites::{self, TwoSitesOptions};
use super::{AdminTarget, Failure, Output, preview, status};

#[derive(Debug, Subcommand)]
pub(super) enum ClusterCommand {
    /// Shows the cluster's timings. With options, changes them while the cluster runs.
    Timings(SetTimingsOptions),
    /// Lets two data centers fail over without a quorum, with today's license sets and all later ones.
    TwoSites(TwoSitesOptions),
    /// Shows the cluster's format level, which rises a day after all nodes were upgraded. After
    /// that, no node can go back to its former version.
    Level(LevelOptions),
    /// Shows whether the vendor has certified this cluster, and how to get the certificate. Engines
    /// that verify their vendor need it.
    Certificate(CertificateOptions),
    /// Without `leasehold setup`: founds a cluster on a node that has no data yet, and prints the cluster's id. The vendor
    /// issues entitlements for this id.
    Init(InitOptions),
    /// Without `leasehold setup`: makes a node that has no data yet join a cluster. The node gets its vote as soon as it has
    /// the whole log.
    Join(JoinOptions),
}

#[derive(Debug, Args)]
pub(super) struct SetTimingsOptions {
    /// Why, for the event log: at most 200 bytes.
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: String,
    /// Changes nothing, and shows the differences.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    timings: TimingsOptions,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Args)]
pub(super) struct JoinOptions {
    /// The address at which other nodes reach any member of the cluster.
    #[arg(long, value_name = "HOST:PORT")]
    via: String,
    /// Why, for the event log: at most 200 bytes.
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: String,
    #[command(flatten)]
    connection: AdminOptions,
}

#[derive(Debug, Serialize)]
struct JoinOutput {
    cluster: String,
}

#[derive(Debug, Args)]
pub(super) struct InitOptions {
    /// A public key of the vendor (PEM) that the cluster trusts; may be repeated.
    #[arg(long, value_name = "FILE", required = true)]
    trust: Vec<PathBuf>,
    /// Why, for the event log: at most 200 bytes.
    #[arg(long, value_name = "TEXT", default_value = "")]
    reason: String,
    /// For tests: the length of a day when the cluster counts days without contact to the vendor.
    /// The License Node must accept test clusters.
    #[arg(long, value_name = "MS", default_value_t = 0)]
    contact_day_ms: u64,
    /// Founds a cluster even if another cluster has a member at this node's address, or the node has
    /// a section `[cluster]`. The new cluster has a new id and no licenses. To repair a member that has lost its disk, replace the node instead.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    timings: TimingsOptions,
    #[command(flatten)]
    connection: AdminOptions,
}

/// Durations for the whole cluster. When a cluster is founded, a missing option has the value in
/// the node's configuration. Later, a missing option changes nothing.
#[derive(Debug, Default, PartialEq, Eq, Args)]
#[command(next_help_heading = "Timings")]
struct TimingsOptions {
    /// How long a node may grant licenses after a heartbeat.
    #[arg(long, value_name = "MS")]
    lease_ms: Option<u64>,
    /// How often a node sends a heartbeat.
    #[arg(long, value_name = "MS")]
    heartbeat_ms: Option<u64>,
    /// How long a checkout lasts without a renewal.
    #[arg(long, value_name = "MS")]
    checkout_ttl_ms: Option<u64>,
    /// The largest error of any clock's rate, in parts per million.
    #[arg(long, value_name = "PPM")]
    clock_drift_ppm: Option<u64>,
    /// Additional time in all waits, for rounding and scheduling.
    #[arg(long, value_name = "MS")]
    margin_ms: Option<u64>,
    /// The longest random part of an election timeout that the cluster allows for. Each node takes
    /// its own timeout from its configuration.
    #[arg(long, value_name = "MS")]
    election_max_ms: Option<u64>,
}

#[derive(Debug, Serialize)]
struct BootstrapOutput {
    cluster: String,
    trusted_keys: Vec<String>,
}

pub(super) async fn run(command: ClusterCommand, output: Output) -> Result<(), Failure> {
    match command {
        ClusterCommand::Init(options) => init(&options, output).await,
        ClusterCommand::Join(options) => {
            let target = options.connection.single_target().await?;
            let response = join(&target, &options.via, &options.reason).await?;
            print_risks(&response.warnings);
            let joined = JoinOutput { cluster: hex(&response.cluster_id) };
            output.print_change(Effect::of(!response.was_so), &joined, |joined| {
                format!("joined cluster {}\n", joined.cluster)
            })
        }
        ClusterCommand::Timings(options) => show_or_set_timings(&options, output).await,
        ClusterCommand::TwoSites(options) => two_sites::run(options, output).await,
        ClusterCommand::Certificate(options) => certificate::run(options, output).await,
        ClusterCommand::Level(options) => show_or_raise_level(&options, output).await,
    }
}

/// Makes the node behind `target` join the cluster of the node at `via`.
///
/// # Errors
/// If the node rejects the request or does not answer.
async fn join(
    target: &AdminTarget,
    via: &str,
    reason: &str,
) -> Result<v1::JoinClusterResponse, Failure> {
    check_address("via", via)?;
    let request = v1::JoinClusterRequest { via: via.to_owned(), reason: reason.to_owned() };
    let join =
        async |mut node: AdminClient<ProgressChannel>| node.join_cluster(request.clone()).await;
    target.call_starting_node(BOOTSTRAP_TIMEOUT, join).await
}

async fn show_or_set_timings(options: &SetTimingsOptions, output: Output) -> Result<(), Failure> {
    let target = options.connection.target().await?;
    let leader_check = LeaderCheck::fetch(&target).await?;
    let mut current = target.call(target.client().show_timings(v1::ShowTimingsRequest {})).await?;
    let mut effect = None;
    if let timings @ Some(_) = options.timings.to_wire() {
        // A compare-and-set: the cluster rejects this request if another operator has changed the
        // timings since they were read above. `current.change` is the revision that was read, and
        // `after` is the expected revision.
        let request = v1::SetTimingsRequest {
            timings,
            after: current.change,
            reason: options.reason.clone(),
        };
        if options.dry_run {
            return preview::dry_run(&target, Change::SetTimings(request), output).await;
        }
        let response = target.call(target.client().set_timings(request)).await?;
        effect = Some(Effect::of(!response.was_so));
        print_risks(&response.warnings);
        current = target.call(target.client().show_timings(v1::ShowTimingsRequest {})).await?;
    }
    leader_check.print_after(output, effect, &ClusterTimings::from(current), timings_text)
}

async fn init(options: &InitOptions, output: Output) -> Result<(), Failure> {
    let keys = options.trust.iter().map(|path| read_vendor_key(path));
    let keys = keys.collect::<Result<Vec<_>, _>>();
    let keys = keys.map_err(|error| Failure::failed(format!("--trust {error}")))?;
    let target = options.connection.single_target().await?;
    let (cluster_id, changed) = match bootstrap(&target, options, &keys).await {
        Ok(cluster_id) => (cluster_id, true),
        Err(failure) => (founded_with(&target, &keys, &failure).await.ok_or(failure)?, false),
    };
    let bootstrapped = BootstrapOutput {
        cluster: hex(&cluster_id),
        trusted_keys: keys.iter().map(key_id).collect(),
    };
    output.print_change(Effect::of(changed), &bootstrapped, |bootstrapped| {
        if !changed {
            return format!(
                "cluster  {}\nunchanged: this node belongs to that cluster already\n",
                bootstrapped.cluster
            );
        }
        format!(
            "cluster  {}\ntrusts   {}\n\n\
             If the vendor gave you an activation code: leasehold cloud enroll --url URL CODE\n\
             If the vendor gave you an entitlement: leasehold entitlement install FILE\n",
            bootstrapped.cluster,
            bootstrapped.trusted_keys.join(", ")
        )
    })
}

/// The node's cluster, if a refused `init` only repeats its founding.
async fn founded_with(
    target: &AdminTarget,
    keys: &[[u8; 32]],
    failure: &Failure,
) -> Option<Vec<u8>> {
    if failure.code() != Code::Refused {
        return None;
    }
    let status = status::fetch(target).await.ok()?;
    let founding_keys = status.certificate?.founding_keys;
    founding_keys.iter().map(|key| &key[..]).eq(keys).then(|| status.cluster_id.to_vec())
}

/// Bootstraps a cluster and returns its id.
///
/// # Errors
/// If the node rejects the request or does not answer.
async fn bootstrap(
    target: &AdminTarget,
    options: &InitOptions,
    trusted: &[[u8; 32]],
) -> Result<Vec<u8>, Failure> {
    let trusted_keys = trusted.iter().map(|key| key.to_vec().into()).collect();
    let request = v1::InitClusterRequest {
        timings: options.timings.to_wire(),
        trusted_keys,
        reason: options.reason.clone(),
        contact_day_ms: options.contact_day_ms,
        force: options.force,
    };
    let init =
        async |mut node: AdminClient<ProgressChannel>| node.init_cluster(request.clone()).await;
    let response = target.call_starting_node(BOOTSTRAP_TIMEOUT, init).await?;
    Ok(response.cluster_id.to_vec())
}

impl TimingsOptions {
    /// Returns `None` if no option is given. Otherwise, a missing option is sent as 0. A new
    /// cluster then takes the value from the node's configuration, and a running cluster keeps its
    /// value.
    fn to_wire(&self) -> Option<v1::Timings> {
        if *self == Self::default() {
            return None;
        }
        Some(v1::Timings {
            lease_ms: self.lease_ms.unwrap_or(0),
            heartbeat_ms: self.heartbeat_ms.unwrap_or(0),
            checkout_ttl_ms: self.checkout_ttl_ms.unwrap_or(0),
            clock_drift_ppm: self.clock_drift_ppm.unwrap_or(0),
            margin_ms: self.margin_ms.unwrap_or(0),
            election_max_ms: self.election_max_ms.unwrap_or(0),
        })
    }
}

#[derive(Debug, Serialize)]
struct ClusterTimings {
    in_force: TimingsOutput,
    /// The timings that decide how long the cluster waits before it grants a dead node's units
    /// again. Suppose the checkout TTL is lowered from 60 s to 30 s. Older checkouts may still last
    /// 60 s, so the cluster keeps waiting that long. The field is `null` once all leases and
    /// checkouts from before the change have ended. The API calls it `promised`.
    waited_for: Option<TimingsOutput>,
}

#[derive(Debug, Serialize)]
struct TimingsOutput {
    lease_ms: u64,
    heartbeat_ms: u64,
    checkout_ttl_ms: u64,
    clock_drift_ppm: u64,
    margin_ms: u64,
    election_max_ms: u64,
}

impl From<v1::ShowTimingsResponse> for ClusterTimings {
    fn from(response: v1::ShowTimingsResponse) -> Self {
        let in_force = response.timings.unwrap_or_default().into();
        Self { in_force, waited_for: response.promised.map(TimingsOutput::from) }
    }
}

impl From<v1::Timings> for TimingsOutput {
    fn from(timings: v1::Timings) -> Self {
        Self {
            lease_ms: timings.lease_ms,
            heartbeat_ms: timings.heartbeat_ms,
            checkout_ttl_ms: timings.checkout_ttl_ms,
            clock_drift_ppm: timings.clock_drift_ppm,
            margin_ms: timings.margin_ms,
            election_max_ms: timings.election_max_ms,
        }
    }
}

fn timings_text(timings: &ClusterTimings) -> String {
    let in_force = &timings.in_force;
    let mut text = String::new();
    for (name, value) in [
        ("lease_ms", in_force.lease_ms),
        ("heartbeat_ms", in_force.heartbeat_ms),
        ("checkout_ttl_ms", in_force.checkout_ttl_ms),
        ("clock_drift_ppm", in_force.clock_drift_ppm),
        ("margin_ms", in_force.margin_ms),
        ("election_max_ms", in_force.election_max_ms),
    ] {
        // Writing to a string does not fail.
        let _ = writeln!(text, "{name:<16} {value:>8}");
    }
    if let Some(TimingsOutput { lease_ms, checkout_ttl_ms, .. }) = timings.waited_for {
        let _ = writeln!(
            text,
            "\nThe timings were changed lately, and leases or checkouts from before may still run. \
             Until these have ended,\nthe cluster waits for the units of a dead node as if \
             lease_ms were {lease_ms} and checkout_ttl_ms {checkout_ttl_ms}."
        );
    }
    text
}

#[derive(Debug, Args)]
pub(super) struct LevelOptions {
    /// Raises the level now, instead of a day after the last node was upgraded. After that, no node
    /// can go back to its former version.
    #[arg(long)]
    raise: bool,
    /// Changes nothing, and shows whether the level can rise.
    #[arg(long, requires = "raise")]
    dry_run: bool,
    #[command(flatten)]
    connection: AdminOptions,
}

/// The cluster's format level. After the level has risen, a node can't be downgraded to a software
/// version that does not support it.
#[derive(Debug, Serialize)]
struct ClusterLevel {
    level: u32,
    nodes: Vec<NodeLevel>,
    /// `null` if the level can't rise, or if the answering node is not the leader.
    rises_in_ms: Option<u64>,
}

#[derive(Debug, Serialize)]
struct NodeLevel {
    node: u64,
    version: String,
    /// The highest format level that this version supports.
    highest: u32,
}

async fn show_or_raise_level(options: &LevelOptions, output: Output) -> Result<(), Failure> {
    let target = options.connection.target().await?;
    let leader_check = LeaderCheck::fetch(&target).await?;
    if options.dry_run {
        return preview::dry_run(&target, Change::RaiseLevel(v1::RaiseLevelRequest {}), output)
            .await;
    }
    let mut effect = None;
    if options.raise {
        let raised = target.call(target.client().raise_level(v1::RaiseLevelRequest {})).await?;
        effect = Some(Effect::of(!raised.was_so));
    }
    let response = target.call(target.client().show_level(v1::ShowLevelRequest {})).await?;
    leader_check.print_after(output, effect, &ClusterLevel::from(response), level_text)
}

impl From<v1::ShowLevelResponse> for ClusterLevel {
    fn from(response: v1::ShowLevelResponse) -> Self {
        let v1::ShowLevelResponse { level, members, rises_in_ms } = response;
        let nodes = members.into_iter().map(|member| NodeLevel {
            node: member.node_id,
            version: member.software_version,
            highest: member.highest,
        });
        Self { level, nodes: nodes.collect(), rises_in_ms }
    }
}

fn level_text(cluster: &ClusterLevel) -> String {
    let rows = cluster.nodes.iter().map(|node| {
        [node_name(node.node), node.version.clone(), node.highest.to_string()].map(Cell::from)
    });
    let nodes = format_rows(&[Text("Node"), Text("Version"), Number("Highest level")], rows);
    let level = cluster.level;
    let forecast = level_forecast_text(cluster);
    format!("The cluster's format level is {level}. {forecast}\n\n{nodes}")
}

/// Returns a sentence about whether the level rises, and when.
fn level_forecast_text(cluster: &ClusterLevel) -> String {
    let supports_higher_level = |node: &&NodeLevel| node.highest > cluster.level;
    if !cluster.nodes.iter().any(|node| supports_higher_level(&node)) {
        return "No node supports a higher one.".to_owned();
    }
    if let Some(outdated) = cluster.nodes.iter().find(|node| !supports_higher_level(node)) {
        let name = node_name(outdated.node);
        return format!("It can't rise before node {name} is upgraded, or removed.");
    }
    let when = cluster.rises_in_ms.map_or_else(
        || "a day after the last node was upgraded; the leader knows when".to_owned(),
        |ms| format!("in {}", format_duration(ms)),
    );
    format!("It rises {when}. Until then each node can go back to its former version.")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the text for a cluster with two nodes, which support these highest levels.
    fn text_for(level: u32, highest: [u32; 2], rises_in_ms: Option<u64>) -> String {
        let members = highest.into_iter().zip(1..).map(|(highest, node_id)| v1::MemberLevel {
            node_id,
            software_version: format!("0.{highest}.0"),
            highest,
        });
        level_text(&v1::ShowLevelResponse { level, members: members.collect(), rises_in_ms }.into())
    }

    #[test]
    fn the_text_says_until_when_nodes_can_go_back_to_their_former_version() {
        let expected = "The cluster's format level is 1. It rises in 2h. Until then each node can \
                        go back to its former version.\n\n\
                        NODE  VERSION  HIGHEST LEVEL\n1     0.2.0                2\n2     0.3.0                3\n";
        assert_eq!(text_for(1, [2, 3], Some(7_200_000)), expected);
        for (highest, forecast) in [
            (
                [2, 3],
                "is 1. It rises a day after the last node was upgraded; the leader knows when.",
            ),
            ([2, 1], "is 1. It can't rise before node 2 is upgraded, or removed."),
            ([1, 1], "is 1. No node supports a higher one."),
        ] {
            let text = text_for(1, highest, None);
            assert!(text.contains(forecast), "{text}");
        }
    }
}
