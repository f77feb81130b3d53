//! `leasehold status` and `leasehold node list`: the cluster as one node sees it. The response is
//! converted to the structs below, which are the JSON output, and the tables are made from those.
//!
//! A node may grant licenses while it has a *lease*, and its *epoch* rises with each new lease. A
//! *checkout* is one grant of license units to a client (a speech *engine*).
//!
//! A *pool* is the units of one feature in one license set (a bundle of licenses). Each unit is
//! unallocated (in the *reserve*), allocated to a node (*lent*), or *frozen*. A node's units are
//! frozen for a while after its lease has ended, because clients may still use them.

use std::collections::BTreeSet;

use leasehold_display::{
    SiteState, UNLIMITED_AUTONOMY_MS, format_duration, lease_state_name, ms_since, new_table,
    node_role_name, reason_name, render_table, set_kind_name, set_state_name,
};
use leasehold_wire::v1;
use serde::Serialize;

use super::admin::AdminOptions;
use super::callers::CallersOutput;
use super::certificate::CertificateState;
use super::leaderless::LeaderCheck;
use super::print::{hex, non_empty};

use super::{AdminTarget, Exit, Failure, Output};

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
    /// The vendor's certificate for this cluster. `null` without a cluster, and at older nodes.
    certificate: Option<CertificateState>,
    /// When the last backup was saved. 0: never. `null` below format level 4.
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

pub(super) async fn run(connection: &AdminOptions, output: Output) -> Result<(), Failure> {
    let target = connection.target().await?;
    let leader_check = LeaderCheck::fetch(&target).await?;
    let status = ClusterStatus::from_response(fetch(&target).await?, &leader_check);
    leader_check.print(output, &status, text)?;
    if status.has_no_leader() {
        return Err(Failure::silent(Exit::Unreachable));
    }
    Ok(())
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
    let status = ClusterStatus::from_response(fetch(target).await?, &leader_check);
    let members = NodeListOutput {
        nodes: &status.nodes,
        format_level: status.format_level,
        level_held_back_by: &status.level_held_back_by,
    };
    leader_check.print(output, &members, |_| nodes_text(&status))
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
            callers: CallersOutput::from(status.callers)
                .with_leader(status.leader, holds_unlimited)
                .with_isolation(status.isolated_service),
            warnings: status.warnings,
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

pub(super) fn text(status: &ClusterStatus) -> String {
    let ClusterStatus { answering_node: node, software_version: version, .. } = status;
    let Some(cluster) = &status.cluster else {
        return format!("node {node} (version {version}) {}\n", text_without_cluster(status));
    };
    let leader = match status.leader {
        Some(leader) => format!("node {leader}, term {}", status.term),
None if status.callers.isolated.is_some() => "NONE: this node can't reach a majority of the nodes".to_owned(),
        None => "NONE: this node can't reach a majority of the nodes. When the leases have ended, nodes grant and \
                 renew no licenses until there is a leader, except under an autonomy"
            .to_owned(),
    };
    let level = level_text(status.format_level, &status.level_held_back_by);
    let level = level.map(|level| format!("format level {level}\n")).unwrap_or_default();
    let entitlement = match status.entitlement_serial {
        Some(serial) => format!("serial {serial}"),
        None => "none: install one with `leasehold entitlement install FILE`".to_owned(),
    };
    // A development node has no vendor.
    let certificate = status.certificate.as_ref().filter(|_| !status.development);
    let certificate = certificate.map(CertificateState::line).unwrap_or_default();
    let backup = match status.last_backup_unix_ms.filter(|_| !status.development) {
        Some(0) => "last backup  none\n".to_owned(),
        Some(unix_ms) => format!("last backup  {} ago\n", format_duration(ms_since(unix_ms))),
        None => String::new(),
    };
    let engines = if status.open_nodes.is_empty() || status.development {
        ""
    } else {
        "engines      anybody who reaches their port may check out: see require_client_certificate\n"
    };
    let purpose = if status.development { ", for development only" } else { "" };
    format!(
        "{}cluster      {cluster}{purpose}\n\
         leader       {leader}\n\
         entitlement  {entitlement}\n\
         {certificate}{engines}{backup}{level}answer of    node {node} (version {version}), applied index {}\n\
         figures      {}\n\
         {}\n{}\n{}\n{}",
        status.callers.text,
        status.applied_index,
        figures_text(status),
        status
            .warnings
            .iter()
            .map(|warning| format!("warning      {warning}\n"))
            .collect::<String>(),
        sites_table(&status.sites),
        nodes_table(&status.nodes),
        pools_table(&status.pools)
    )
}

/// Returns the state of a node that is in no cluster, and what to do.
fn text_without_cluster(status: &ClusterStatus) -> String {
    if let Some(cluster) = &status.counted_by_cluster {
        let node = status.answering_node;
        return format!(
            "has an empty data directory, but cluster {cluster} counts it as a member. If its data \
             still exists, start the node with that data. Otherwise run `leasehold node remove \
             {node}` at another node, and let this machine join under a new id"
        );
    }
    if let Some(reason) = &status.waiting_for {
        return format!("is in no cluster yet, and waits: {reason}");
    }
    let cluster = status.membership_cluster.as_deref().unwrap_or("-");
    match status.membership_state {
        "founding" => format!(
            "was interrupted when it founded cluster {cluster}: run `leasehold cluster init` again"
        ),
        "joining" => format!(
            "has asked to join cluster {cluster} and has no answer yet: run \
             `leasehold cluster join` again, or wait"
        ),
        "member" => {
            format!("is a member of cluster {cluster} and has not got its ledger yet: wait")
        }
        _ => {
            "belongs to no cluster yet: found one with `leasehold cluster init`, or join one with \
              `leasehold cluster join`. If all nodes of a cluster are lost, see `leasehold backup restore` instead"
                .to_owned()
        }
    }
}

/// Returns which nodes have reported their figures, such as units in use, and how old the figures
/// are. These figures are not replicated by Raft: each node reports its own to the leader.
fn figures_text(status: &ClusterStatus) -> String {
    let Some(age_ms) = status.figures_age_ms else {
        return "none: no node has a live lease, or the leader did not answer".to_owned();
    };
    let nodes = if status.cluster_wide {
        "all nodes that may grant licenses".to_owned()
    } else {
        let reporting = status.nodes.iter().filter(|node| node.checkouts.is_some());
        let reporting: Vec<String> = reporting.map(|node| node.id.to_string()).collect();
        format!("node {} only; others may use more", reporting.join(", "))
    };
    format!("of {nodes}, at most {age_ms} ms old")
}

fn sites_table(sites: &[SiteStatusRow]) -> String {
    let numeric_columns = ["NODES", "LIVE", "UNITS LENT", "CHECKOUTS"];
    let headers = [&["SITE", "STATE"][..], &numeric_columns].concat();
    let mut table = new_table(&headers, &numeric_columns);
    for site in sites {
        table.add_row([
            site.name.clone(),
            displayed_state(site.state, site.answers).to_owned(),
            site.nodes.to_string(),
            site.live_nodes.to_string(),
            site.units_allocated.to_string(),
            site.checkouts.to_string(),
        ]);
    }
    render_table(&table)
}

/// The nodes, and the format level that they share.
pub(super) fn nodes_text(status: &ClusterStatus) -> String {
    let level = level_text(status.format_level, &status.level_held_back_by);
    let level = level.map(|level| format!("\nformat level {level}\n")).unwrap_or_default();
    nodes_table(&status.nodes) + &level
}

/// The format level, and who keeps it from rising, such as `1, held back by node 3`.
fn level_text(level: Option<u32>, held_back_by: &[u64]) -> Option<String> {
    let level = level?;
    let nodes: Vec<String> = held_back_by.iter().map(u64::to_string).collect();
    Some(match &nodes[..] {
        [] => level.to_string(),
        [node] => format!("{level}, held back by node {node}"),
        nodes => format!("{level}, held back by nodes {}", nodes.join(", ")),
    })
}

/// The state of a node's lease, or of a site. Without a leader, no heartbeat is committed, so all
/// nodes appear `silent`. A node that answers is alive, so it is shown as `no leader` instead.
fn displayed_state(state: &'static str, answers: Option<bool>) -> &'static str {
    if state == "silent" && answers == Some(true) { "no leader" } else { state }
}

fn nodes_table(nodes: &[NodeStatusRow]) -> String {
    let headers = [
        "NODE",
        "NAME",
        "SITE",
        "ROLE",
        "LEASE",
        "EPOCH",
        "HEARTBEAT",
        "UNITS LENT",
        "CHECKOUTS",
        "VERSION",
        "HIGHEST LEVEL",
    ];
    let numeric_columns =
        ["NODE", "EPOCH", "HEARTBEAT", "UNITS LENT", "CHECKOUTS", "HIGHEST LEVEL"];
    let mut table = new_table(&headers, &numeric_columns);
    for node in nodes {
        let heartbeat = node.last_heartbeat_ms_ago;
        table.add_row([
            node.id.to_string(),
            node.name.clone(),
            node.site.clone(),
            role_text(node),
            match node.isolated_for_ms {
                None if node.lease == lease_state_name(v1::LeaseState::Alone) => {
                    format!("{}, unlimited", node.lease)
                }
                Some(ms) => format!("{}, for {} more", node.lease, format_duration(ms)),
                None => displayed_state(node.lease, node.answers).to_owned(),
            },
            node.epoch.to_string(),
            heartbeat.map_or("-".to_owned(), |ms| format!("{ms} ms ago")),
            node.units_allocated.to_string(),
            node.checkouts.map_or("-".to_owned(), |count| count.to_string()),
            node.software_version.clone().unwrap_or_else(|| "-".to_owned()),
            node.highest_level.map_or("-".to_owned(), |level| level.to_string()),
        ]);
    }
    render_table(&table)
}

/// Returns the role of a node. For a learner, the text also says how many log entries it lacks,
/// because a learner gets its vote only after it has caught up.
fn role_text(node: &NodeStatusRow) -> String {
    match node.entries_behind {
        // A removed node has no role. In JSON, its role keeps the released value `unknown`.
        _ if node.lease == lease_state_name(v1::LeaseState::Removed) => "-".to_owned(),
        Some(behind) if node.role == "learner" => format!("learner, {behind} entries behind"),
        Some(_) | None => node.role.to_owned(),
    }
}

pub(super) fn pools_table(pools: &[PoolStatusRow]) -> String {
    if pools.is_empty() {
        return "no pools\n".to_owned();
    }
    let numeric_columns = [
        "ENTITLED",
        "IN USE",
        "FREE AT NODES",
        "RESERVE",
        "FROZEN",
        "HELD BACK",
        "WAITING",
        "DENIED",
        "OVERRUN",
    ];
    let headers = [&["SET", "KIND", "STATE", "FEATURE"][..], &numeric_columns, &["NOTE"]].concat();
    let mut table = new_table(&headers, &numeric_columns);
    let mut seen_features = BTreeSet::new();
    for pool in pools {
        // `waiting` and `denied` are totals of the feature, not the pool. They are printed only in
        // the feature's first row, so that the column can be added up.
        let is_first = seen_features.insert(&pool.feature);
        let once_per_feature =
            |number: u64| if is_first { number.to_string() } else { String::new() };
        table.add_row([
            pool.set.clone(),
            pool.kind.to_owned(),
            pool.state.to_owned(),
            pool.feature.clone(),
            pool.entitled.to_string(),
            pool.in_use.to_string(),
            pool.free_at_nodes.to_string(),
            pool.reserve.to_string(),
            pool.frozen.to_string(),
            pool.held_back.to_string(),
            once_per_feature(pool.waiting),
            once_per_feature(pool.denied),
            format!("{} s", pool.overrun_ms / 1_000),
            match (&pool.withheld, pool.free_reserved) {
                (Some(reason), _) => format!("withheld: {reason}"),
                (None, None) => String::new(),
                (None, Some(units)) => format!("{units} kept free for tenants"),
            },
        ]);
    }
    render_table(&table)
}
