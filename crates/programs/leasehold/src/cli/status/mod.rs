//! `leasehold status` and `leasehold node list`: the cluster as one node sees it. The response is
//! converted to the structs below, which are the JSON output, and [`details`] makes tables from those.
//! The default text is the [`summary`].
//!
//! A node may grant licenses while it has a *lease*, and its *epoch* rises with each new lease. A
//! *checkout* is one grant of license units to a client (a speech *engine*).
//!
//! A *pool* is the units of one feature in one license set (a bundle of licenses). Each unit is
//! unallocated (in the *reserve*), allocated to a node (*lent*), or *frozen*. A node's units are
//! frozen for a while after its lease has ended, because clients may still use them.

mod details;
mod summary;
mod verdict;

use clap::Args;
pub(super) use details::{pools_table, text};
use leasehold_display::{
    SiteState, UNLIMITED_AUTONOMY_MS, lease_state_name, node_role_name, reason_name, set_kind_name,
    set_state_name,
};
use leasehold_health::membership_problem;
use leasehold_wire::v1;
use serde::Serialize;
pub(super) use summary::members_text;
use verdict::JudgedStatus;
pub(super) use verdict::{UNKNOWN_EXIT, VerdictOutput, check};

use super::admin::AdminOptions;
use super::callers::CallersOutput;
use super::certificate::CertificateState;
use super::leaderless::LeaderCheck;
use super::print::{hex, non_empty, write_stdout};
use super::{AdminTarget, Exit, Failure, Output};

#[derive(Debug, Args)]
pub(super) struct StatusOptions {
    /// Shows the tables of sites, leases and pools.
    #[arg(long)]
    details: bool,
    /// Prints one line, and exits as a monitoring plugin does: 0 OK, 1 WARNING, 2 CRITICAL, 3 UNKNOWN.
    #[arg(long, conflicts_with = "details")]
    pub(super) check: bool,
    #[command(flatten)]
    connection: AdminOptions,
}

/// The cluster as one node knows it.
#[derive(Debug, Serialize)]
pub(super) struct ClusterStatus {
    /// What callers were told in the last minutes.
    callers: CallersOutput,
    /// `null` if the node is in no cluster.
    cluster: Option<String>,
    answering_node: u64,
    /// The answering node's own state: `fresh` (in no cluster), `founding` (bootstrapping one),
    /// `joining` or `member`.
    #[serde(rename = "standing")]
    membership_state: &'static str,
    /// The cluster that the answering node is bootstrapping, joining or a member of.
    #[serde(rename = "standing_cluster")]
    membership_cluster: Option<String>,
    /// Set if the answering node has lost its data: its data directory is empty, but the cluster
    /// with this id still lists it as a member.
    counted_by_cluster: Option<String>,
    /// What the answering node waits for, while it founds or joins a cluster by its list of members.
    #[serde(skip_serializing_if = "Option::is_none")]
    waiting_for: Option<String>,
    software_version: String,
    /// Whether the node was started with `serve --dev`.
    development: bool,
    leader: Option<u64>,
    term: u64,
    applied_index: u64,
    /// The serial number of the vendor's signed list of licenses. `null` if none is installed.
    entitlement_serial: Option<u64>,
    /// The vendor's certificate for this cluster. `null` without a cluster.
    certificate: Option<CertificateState>,
    /// When the last backup was saved. 0: never. `null` without a cluster.
    last_backup_unix_ms: Option<i64>,
    /// The version of the data formats that all nodes can read. `null` if it is not known.
    format_level: Option<u32>,
    /// The nodes that need an upgrade before the level can rise. Empty if no node is upgraded yet.
    level_held_back_by: Vec<u64>,
    /// Whether the figures for units in use, free, waiting and denied cover the whole cluster.
    /// Otherwise they cover only the nodes whose `checkouts` are known.
    cluster_wide: bool,
    /// The age of the oldest of these figures. `null` if no node has reported any.
    figures_age_ms: Option<u64>,
    /// After a rebuild or a restore: the time until nodes grant licenses again. Otherwise `null`.
    closed_for_ms: Option<u64>,
    /// The time until the units that removed nodes held are free. `null` if there are none.
    removed_units_free_in_ms: Option<u64>,
    /// Problems that an operator should fix.
    warnings: Vec<String>,
    /// The nodes that are known to grant licenses to clients without a certificate.
    open_nodes: Vec<u64>,
    sites: Vec<SiteStatusRow>,
    nodes: Vec<NodeStatusRow>,
    pools: Vec<PoolStatusRow>,
    /// Why the node is in no cluster, and what to do.
    #[serde(skip)]
    membership_problem: Option<String>,
}

#[derive(Debug, Serialize)]
struct SiteStatusRow {
    name: String,
    /// `up`: the site has a node that grants licenses. `silent`: its nodes have stopped sending
    /// heartbeats, and some may still grant for some seconds. `down`: no node there may grant.
    /// `drained`: operators have stopped new grants there.
    state: &'static str,
    /// Only without a leader: whether a node of the site answers.
    answers: Option<bool>,
    nodes: u32,
    live_nodes: u32,
    #[serde(rename = "units_lent")]
    units_allocated: u64,
    checkouts: u64,
}

#[derive(Debug, Serialize)]
struct NodeStatusRow {
    id: u64,
    name: String,
    site: String,
    peer_address: String,
    role: &'static str,
    /// How many log entries the node lacks, according to the leader. `null` if that is not known.
    entries_behind: Option<u64>,
    lease: &'static str,
    /// Only without a leader: whether the node answers. `null` for nodes without a vote.
    answers: Option<bool>,
    epoch: u64,
    /// `null` if the answering node does not know when this node's last heartbeat was.
    last_heartbeat_ms_ago: Option<u64>,
    /// For an isolated node: how long it may keep granting at most. `null` if that is unlimited.
    #[serde(rename = "alone_for_ms")]
    isolated_for_ms: Option<u64>,
    #[serde(rename = "units_lent")]
    units_allocated: u64,
    /// Running checkouts at the node. `null` if the answering node does not know the number.
    checkouts: Option<u64>,
    /// The version that the node reported at its last start. `null` if it has reported none.
    software_version: Option<String>,
    /// The highest format level that the node supports. `null` if it has reported none.
    highest_level: Option<u32>,
    /// The members that its `cluster.members` lacks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unlisted_members: Vec<u64>,
}

#[derive(Debug, Serialize)]
pub(super) struct PoolStatusRow {
    id: u32,
    set: String,
    kind: &'static str,
    /// The state of the pool's set. A backup set is on `standby` until it is needed.
    state: &'static str,
    feature: String,
    entitled: u64,
    in_use: u64,
    free_at_nodes: u64,
    /// Negative if the vendor has reduced the units, and nodes have not returned enough yet.
    reserve: i64,
    frozen: u64,
    /// Units that nodes hold back for safety, because their calls have moved to other units. They
    /// are neither in use nor free.
    held_back: u64,
    /// Of the free units, those that are reserved for tenants.
    #[serde(skip_serializing_if = "Option::is_none")]
    free_reserved: Option<u64>,
    waiting: u64,
    denied: u64,
    /// The total time for which engines continued phone calls after their checkouts had expired.
    overrun_ms: u64,
    /// Why the pool grants nothing although units are free, such as `CONTRACT_ENDED`.
    withheld: Option<String>,
}

pub(super) async fn run(options: &StatusOptions, output: Output) -> Result<(), Failure> {
    let target = options.connection.target().await?;
    if output == Output::Table && !options.details {
        return print_summary(&target).await;
    }
    let leader_check = LeaderCheck::fetch(&target).await?;
    let response = fetch(&target).await?;
    let overview = summary::complete(&target, response.clone(), leader_check.to_answer()).await?;
    let judged =
        JudgedStatus::new(&overview, ClusterStatus::from_response(response, &leader_check));
    leader_check.print(output, &judged, |judged| text(&judged.status))?;
    if judged.status.has_no_leader() {
        return Err(Failure::silent(Exit::Unreachable));
    }
    Ok(())
}

async fn print_summary(target: &AdminTarget) -> Result<(), Failure> {
    let overview = summary::fetch(target).await?;
    if overview.status.cluster_id.is_empty() {
        return write_stdout(&text(&overview.status.into()));
    }
    write_stdout(&summary::text(&overview))?;
    overview.status.leader.map(drop).ok_or_else(|| Failure::silent(Exit::Unreachable))
}

#[derive(Serialize)]
struct NodeListOutput<'a> {
    nodes: &'a [NodeStatusRow],
    format_level: Option<u32>,
    level_held_back_by: &'a [u64],
}

/// Prints only the nodes, and the format level that they share.
pub(super) async fn show_nodes(target: &AdminTarget, output: Output) -> Result<(), Failure> {
    let leader_check = LeaderCheck::fetch(target).await?;
    let response = fetch(target).await?;
    let text = members_text(&response, leader_check.answer());
    let status = ClusterStatus::from_response(response, &leader_check);
    let members = NodeListOutput {
        nodes: &status.nodes,
        format_level: status.format_level,
        level_held_back_by: &status.level_held_back_by,
    };
    leader_check.print(output, &members, |_| text)
}

/// Gets the cluster's status from a node.
///
/// # Errors
/// If the node does not answer.
pub(super) async fn fetch(target: &AdminTarget) -> Result<v1::StatusResponse, Failure> {
    target.call(target.client().status(v1::StatusRequest::default())).await
}

impl ClusterStatus {
    /// Converts the response. If there is no leader, also records which nodes and sites answer.
    pub(super) fn from_response(status: v1::StatusResponse, leader_check: &LeaderCheck) -> Self {
        let mut status = Self::from(status);
        if let Some(leaderless) = &leader_check.leaderless {
            for node in &mut status.nodes {
                node.answers = leaderless.is_node_reachable(node.id);
            }
            for site in &mut status.sites {
                site.answers = leaderless.is_site_reachable(&site.name);
            }
        }
        status
    }

    /// Whether the cluster has no leader. Without one it soon stops granting.
    pub(super) fn has_no_leader(&self) -> bool {
        self.cluster.is_some() && self.leader.is_none()
    }
}

impl From<v1::StatusResponse> for ClusterStatus {
    fn from(status: v1::StatusResponse) -> Self {
        let hex_if_present = |id: &[u8]| (!id.is_empty()).then(|| hex(id));
        let open = status.nodes.iter().filter(|node| node.accepts_anonymous_engines);
        let holds_unlimited = status.nodes.iter().any(|node| {
            node.node_id == status.answering_node
                && node.units_unlimited > 0
                && node.lease() != v1::LeaseState::Fenced
        });
        let open_nodes = open.map(|node| node.node_id).collect();
        Self {
            membership_problem: membership_problem(&status).map(|problem| problem.message()),
            level_held_back_by: nodes_holding_level_back(&status),
            format_level: Some(status.format_level).filter(|level| *level > 0),
            cluster: hex_if_present(&status.cluster_id),
            answering_node: status.answering_node,
            membership_state: membership_state_name(status.standing()),
            // Without an id, this is `-` and not `null`.
            membership_cluster: Some(hex(&status.standing_cluster_id)),
            counted_by_cluster: hex_if_present(&status.counted_by_cluster_id),
            waiting_for: non_empty(status.waiting_for),
            software_version: status.software_version,
            development: status.is_development,
            leader: status.leader,
            term: status.term,
            applied_index: status.applied_index,
            entitlement_serial: Some(status.entitlement_serial).filter(|serial| *serial > 0),
            certificate: status.certificate.as_ref().map(CertificateState::from),
            last_backup_unix_ms: status.last_backup_unix_ms,
            cluster_wide: status.cluster_wide,
            figures_age_ms: status.figures_age_ms,
            closed_for_ms: status.closed_for_ms,
            removed_units_free_in_ms: status.removed_units_free_in_ms,
            open_nodes,
            callers: CallersOutput::from(status.callers.unwrap_or_default())
                .with_leader(status.leader, holds_unlimited)
                .with_isolation(status.isolated_service),
            warnings: status.typed_warnings.into_iter().map(|warning| warning.text).collect(),
            sites: status.sites.into_iter().map(SiteStatusRow::from).collect(),
            nodes: status.nodes.into_iter().map(NodeStatusRow::from).collect(),
            pools: status.pools.into_iter().map(PoolStatusRow::from).collect(),
        }
    }
}

impl From<v1::SiteStatus> for SiteStatusRow {
    fn from(site: v1::SiteStatus) -> Self {
        Self {
            state: SiteState::from_status(&site).name(),
            name: site.name,
            answers: None,
            nodes: site.nodes,
            live_nodes: site.live_nodes,
            units_allocated: site.units_lent,
            checkouts: site.checkouts,
        }
    }
}

impl From<v1::NodeStatus> for NodeStatusRow {
    fn from(node: v1::NodeStatus) -> Self {
        Self {
            role: node_role_name(node.role()),
            entries_behind: node.entries_behind,
            lease: lease_state_name(node.lease()),
            id: node.node_id,
            name: node.name,
            site: node.site,
            peer_address: node.peer_address,
            epoch: node.epoch,
            last_heartbeat_ms_ago: node.last_beat_ms_ago,
            isolated_for_ms: node.alone_for_ms.filter(|ms| *ms != UNLIMITED_AUTONOMY_MS),
            units_allocated: node.units_lent,
            checkouts: node.checkouts,
            answers: None,
            unlisted_members: node.unlisted_members,
            software_version: Some(node.software_version).filter(|version| !version.is_empty()),
            highest_level: Some(node.highest_level).filter(|level| *level > 0),
        }
    }
}

/// The members that support no higher format level than the current one. Returns no member if none
/// supports a higher level, or if the level is unknown (0).
fn nodes_holding_level_back(status: &v1::StatusResponse) -> Vec<u64> {
    let members = status.nodes.iter().filter(|node| node.lease() != v1::LeaseState::Removed);
    let (newer, older): (Vec<_>, Vec<_>) =
        members.partition(|node| node.highest_level > status.format_level);
    if status.format_level == 0 || newer.is_empty() {
        return Vec::new();
    }
    older.iter().map(|node| node.node_id).collect()
}

impl From<v1::PoolStatus> for PoolStatusRow {
    fn from(pool: v1::PoolStatus) -> Self {
        Self {
            kind: set_kind_name(pool.kind()),
            state: set_state_name(pool.state()),
            withheld: withheld_reason_name(pool.withheld_reason),
            id: pool.pool_id,
            set: pool.set,
            feature: pool.feature,
            entitled: pool.entitled,
            in_use: pool.in_use,
            free_at_nodes: pool.free_at_nodes,
            reserve: pool.reserve,
            frozen: pool.frozen,
            held_back: pool.held_back,
            free_reserved: Some(pool.free_reserved).filter(|count| *count > 0),
            waiting: pool.waiting,
            denied: pool.denied,
            overrun_ms: pool.overrun_ms,
        }
    }
}

fn withheld_reason_name(reason: u32) -> Option<String> {
    let reason = v1::Reason::try_from(i32::try_from(reason).ok()?).ok()?;
    (reason != v1::Reason::Unspecified).then(|| reason_name(reason))
}

fn membership_state_name(state: v1::Standing) -> &'static str {
    match state {
        v1::Standing::Unspecified => "unknown",
        v1::Standing::Fresh => "fresh",
        v1::Standing::Founding => "founding",
        v1::Standing::Joining => "joining",
        v1::Standing::Member => "member",
    }
}
