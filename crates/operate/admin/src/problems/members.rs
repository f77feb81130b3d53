//! Problems of the members: two processes under one id, a split brain, units that an absent node keeps, and a
//! configuration that has not taken effect.

use std::collections::BTreeMap;

use leasehold_analysis::loss::ReportsByNode;
use leasehold_consensus::{ConsensusStatus, Peer};
use leasehold_health::{Kind, Problem, withheld_units_problem};
use leasehold_ledger::command::MemberConfiguration;
use leasehold_ledger::id::{Address, NodeId};
use leasehold_ledger::{Ledger, NodeRecord};
use leasehold_wire::v1::{self, LeaseState};

/// Long enough for the operator who caused the split brain to see it. The event stays.
const SPLIT_BRAIN_WARNING_MS: u64 = 3_600_000;

pub(super) fn collect(
    ledger: &Ledger,
    raft: &ConsensusStatus,
    reports: &ReportsByNode<'_>,
) -> Vec<Problem> {
    let mut problems = Vec::from_iter(split_brain(ledger));
    for (id, record) in ledger.nodes().filter(|(_, record)| !record.removed) {
        let name = ledger.node_name(id);
        let mut own = ignored_settings(id, &name, record, raft.member(id));
        if record.lease.as_ref().is_some_and(|lease| lease.is_contested()) {
            let cause = format!(
                "a second process has asked for the lease of node {}, and only one of the two grants licenses",
                record.name
            );
            let advice = "Find and stop the copy, and then restart the node";
            own.push(Problem::new(Kind::LeaseContested, cause, advice).critical_if(true));
        }
        if reports.get(&id).is_some_and(|report| report.is_record_outlived) {
            let cause = format!(
                "node {name} has started from an older state than the cluster knew, and may have granted units twice at first"
            );
            let advice =
                "Never set its disk back to a snapshot. This warning ends with its next restart";
            own.push(Problem::new(Kind::LeaseContested, cause, advice));
        }
        // With such a flag, the node would accept the next copy of its data directory, or miss the next restore.
        if record.announced.as_ref().is_some_and(|it| it.has_stale_start_flag) {
            let cause = format!(
                "node {name} is started with `--moved` or `--restored`, which was meant for one start"
            );
            own.push(Problem::new(Kind::StartFlag, cause, "Remove it from its start command"));
        }
        problems.extend(own.into_iter().map(|problem| problem.at_node(id.0)));
    }
    problems.extend(duplicate_addresses(ledger));
    problems
}

/// The API has a kind for each state of such a node.
pub(super) fn withheld_units(status: &v1::StatusResponse) -> impl Iterator<Item = Problem> {
    status.nodes.iter().filter_map(|node| {
        let mut problem = withheld_units_problem(node)?;
        problem.kind = match node.lease() {
            LeaseState::Removed => Kind::RemovedNodeHoldsUnits,
            LeaseState::Fenced => Kind::NodeFenced,
            // `isolated_service` describes the answering node's own isolation.
            _ if node.node_id == status.answering_node => return None,
            LeaseState::Unspecified
            | LeaseState::None
            | LeaseState::Live
            | LeaseState::Silent
            | LeaseState::Alone
            | LeaseState::Ended => Kind::NodeIsolated,
        };
        Some(problem)
    })
}

/// Tells an operator who has fenced or removed a node that this frees no unlimited units.
pub(crate) fn kept_units_notice(ledger: &Ledger, node: NodeId) -> Option<String> {
    ledger.holds_unlimited(node).then(|| {
        format!(
            "if node {} is down or cut off, this does not free its units with an unlimited autonomy. They come back \
             when the node reaches the cluster. If its data directory will never run again, run `leasehold node fence \
             {node} --gone`",
            ledger.node_name(node)
        )
    })
}

fn split_brain(ledger: &Ledger) -> Option<Problem> {
    let other = ledger.node_name(ledger.split_brain_within(SPLIT_BRAIN_WARNING_MS)?);
    let cause = format!(
        "split brain: node {other} has run this cluster separately, since a recovery or restore, so units may have been \
         granted twice"
    );
    let advice = "Check that all nodes that are no members have stopped";
    Some(Problem::new(Kind::SplitBrain, cause, advice).critical_if(true))
}

fn ignored_settings(
    id: NodeId,
    node: &str,
    record: &NodeRecord,
    peer: Option<&Peer>,
) -> Vec<Problem> {
    let Some(MemberConfiguration { name, site, peer_address }) = &record.configured else {
        return Vec::new();
    };
    let mut problems = Vec::new();
    let mut add = |setting: String, advice: &str| {
        let cause = format!("node {node} is configured {setting}");
        problems.push(Problem::new(Kind::Configuration, cause, advice));
    };
    if *site != record.site {
        add(
            format!("for site {site}, but has joined in site {}, and stays there", record.site),
            &format!(
                "To change its site, run `leasehold node remove {id}`, and let it join with a new id and an empty data directory"
            ),
        );
    }
    if *name != record.name {
        let advice = "Give it a name of its own, and restart it";
        add(format!("with the name {name}, which another node had at its start"), advice);
    }
    if let Some((configured, Peer { address, .. })) = peer_address.as_ref().zip(peer)
        && !address.eq_ignore_ascii_case(configured.as_str())
    {
        add(
            format!("with the peer address {configured}, but the cluster still uses {address}"),
            &format!("Correct it, or see what `leasehold node set-address {id} {configured}` says"),
        );
    }
    problems
}

/// Several nodes announce one address, such as after a configuration was copied. Engines and operators then find
/// only one of them.
fn duplicate_addresses(ledger: &Ledger) -> impl Iterator<Item = Problem> {
    let mut nodes: BTreeMap<(&str, &Address), Vec<String>> = BTreeMap::new();
    for (id, node) in ledger.nodes().filter(|(_, node)| !node.removed) {
        let Some(announced) = &node.announced else { continue };
        for (key, address) in [
            ("engine_address", &announced.engine_address),
            ("admin_address", &announced.admin_address),
        ] {
            let Some(address) = address else { continue };
            nodes.entry((key, address)).or_default().push(ledger.node_name(id));
        }
    }
    nodes.into_iter().filter(|(_, nodes)| nodes.len() > 1).map(|((key, address), nodes)| {
        let cause = format!("nodes {} have the same {key}, {address}", nodes.join(" and "));
        Problem::new(Kind::Address, cause, "Give each node its own")
    })
}
