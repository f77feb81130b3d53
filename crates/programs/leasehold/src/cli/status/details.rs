//! The tables of `leasehold status --details`.

use std::collections::BTreeSet;

use leasehold_display::Column::{Number, Text};
use leasehold_display::{Cell, format_duration, format_rows, lease_state_name, ms_since};
use leasehold_wire::v1;

use super::{ClusterStatus, NodeStatusRow, PoolStatusRow, SiteStatusRow};
use crate::cli::certificate::CertificateState;
use crate::cli::members::{node_name, node_names};

pub(in crate::cli) fn text(status: &ClusterStatus) -> String {
    let (node, version) = (node_name(status.answering_node), &status.software_version);
    let Some(cluster) = &status.cluster else {
        let state = status.membership_problem.as_deref();
        let state = state.unwrap_or("this node is a member, and has not got its ledger yet: wait");
        return format!("node {node} (version {version}): {state}\n");
    };
    let leader = match status.leader {
        Some(leader) => format!("node {}, term {}", node_name(leader), status.term),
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
        status.callers.text(),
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
        let reporting: Vec<String> = reporting.map(|node| node_name(node.id)).collect();
        format!("node {} only; others may use more", reporting.join(", "))
    };
    format!("of {nodes}, at most {age_ms} ms old")
}

fn sites_table(sites: &[SiteStatusRow]) -> String {
    let rows = sites.iter().map(|site| {
        [
            (&site.name).into(),
            displayed_state(site.state, site.answers).into(),
            u64::from(site.nodes).into(),
            u64::from(site.live_nodes).into(),
            site.units_allocated.into(),
            site.checkouts.into(),
        ]
    });
    let numbers = ["Nodes", "Live", "Units held", "Checkouts"].map(Number);
    format_rows(&[&[Text("Site"), Text("State")][..], &numbers].concat(), rows)
}

/// The format level, and who keeps it from rising, such as `1, held back by node 3`.
pub(super) fn level_text(level: Option<u32>, held_back_by: &[u64]) -> Option<String> {
    let level = level?;
    Some(match held_back_by {
        [] => level.to_string(),
        [node] => format!("{level}, held back by node {}", node_name(*node)),
        nodes => format!("{level}, held back by nodes {}", node_names(nodes)),
    })
}

/// The state of a node's lease, or of a site. Without a leader, no heartbeat is committed, so all
/// nodes appear `silent`. A node that answers is alive, so it is shown as `no leader` instead.
fn displayed_state(state: &'static str, answers: Option<bool>) -> &'static str {
    if state == "silent" && answers == Some(true) { "no leader" } else { state }
}

fn nodes_table(nodes: &[NodeStatusRow]) -> String {
    let columns = [
        &[Number("Node")][..],
        &["Name", "Site", "Role", "Lease"].map(Text),
        &["Epoch", "Heartbeat", "Units held", "Checkouts"].map(Number),
        &[Text("Version"), Number("Highest level")],
    ];
    let rows = nodes.iter().map(|node| {
        let lease = match node.isolated_for_ms {
            None if node.lease == lease_state_name(v1::LeaseState::Alone) => {
                format!("{}, unlimited", node.lease)
            }
            Some(ms) => format!("{}, for {} more", node.lease, format_duration(ms)),
            None => displayed_state(node.lease, node.answers).to_owned(),
        };
        [
            node.id.into(),
            (&node.name).into(),
            (&node.site).into(),
            role_text(node).into(),
            lease.into(),
            node.epoch.into(),
            node.last_heartbeat_ms_ago.map(|ms| format!("{ms} ms ago")).into(),
            node.units_allocated.into(),
            node.checkouts.into(),
            node.software_version.as_ref().into(),
            node.highest_level.map(u64::from).into(),
        ]
    });
    format_rows(&columns.concat(), rows)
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
    let columns = [
        &["Set", "Kind", "State", "Feature"].map(Text)[..],
        &["Entitled", "In use", "Free at nodes", "Reserve", "Frozen", "Held back"].map(Number),
        &[Number("Waiting"), Number("Denied"), Number("Overrun"), Text("Note")],
    ];
    let mut seen_features = BTreeSet::new();
    let rows = pools.iter().map(|pool| {
        // `waiting` and `denied` are totals of the feature, not the pool. They are printed only in
        // the feature's first row, so that the column can be added up.
        let is_first = seen_features.insert(&pool.feature);
        let once_per_feature = |number: u64| if is_first { number.into() } else { Cell::default() };
        let note = match (&pool.withheld, pool.free_reserved) {
            (Some(reason), _) => format!("withheld: {reason}"),
            (None, units) => units.map_or_default(|units| format!("{units} kept free for tenants")),
        };
        [
            (&pool.set).into(),
            pool.kind.into(),
            pool.state.into(),
            (&pool.feature).into(),
            pool.entitled.into(),
            pool.in_use.into(),
            pool.free_at_nodes.into(),
            pool.reserve.to_string().into(),
            pool.frozen.into(),
            pool.held_back.into(),
            once_per_feature(pool.waiting),
            once_per_feature(pool.denied),
            format!("{} s", pool.overrun_ms / 1_000).into(),
            note.into(),
        ]
    });
    format_rows(&columns.concat(), rows)
}
