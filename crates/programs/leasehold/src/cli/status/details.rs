//! The tables of `leasehold status --details`.

use std::collections::BTreeSet;

use leasehold_display::{format_duration, lease_state_name, ms_since, new_table, render_table};
use leasehold_wire::v1;

use super::{ClusterStatus, NodeStatusRow, PoolStatusRow, SiteStatusRow};
use crate::cli::certificate::CertificateState;

pub(in crate::cli) fn text(status: &ClusterStatus) -> String {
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
    let numeric_columns = ["NODES", "LIVE", "UNITS HELD", "CHECKOUTS"];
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

/// The format level, and who keeps it from rising, such as `1, held back by node 3`.
pub(super) fn level_text(level: Option<u32>, held_back_by: &[u64]) -> Option<String> {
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
        "UNITS HELD",
        "CHECKOUTS",
        "VERSION",
        "HIGHEST LEVEL",
    ];
    let numeric_columns =
        ["NODE", "EPOCH", "HEARTBEAT", "UNITS HELD", "CHECKOUTS", "HIGHEST LEVEL"];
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
pub(super) fn role_text(node: &NodeStatusRow) -> String {
    match node.entries_behind {
        // A removed node has no role. In JSON, its role is `unknown`.
        _ if node.lease == lease_state_name(v1::LeaseState::Removed) => "-".to_owned(),
        Some(behind) if node.role == "learner" => format!("learner, {behind} entries behind"),
        Some(_) | None => node.role.to_owned(),
    }
}

pub(in crate::cli) fn pools_table(pools: &[PoolStatusRow]) -> String {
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
