//! The status warning that the failure of one more node would stop the cluster, because it would
//! leave no Raft quorum, or no node that may grant licenses.
//!
//! A node whose heartbeats arrive is up. A fenced node sends none but still votes, so the status
//! probes it.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use leasehold_analysis::loss::VoterHealth;
use leasehold_ledger::Ledger;
use leasehold_ledger::id::NodeId;
use leasehold_node::actors::node_context::NodeContext;
use leasehold_wire::v1::{self, LeaseState, NodeRole, WarningKind};

use crate::service::warnings::Warning;

/// Each status waits this long for a fenced machine that is off. A round trip between continents
/// takes about half of it.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The fenced members that answer this node.
pub(crate) async fn probe_fenced_nodes(context: &NodeContext) -> BTreeSet<NodeId> {
    let fenced: Vec<NodeId> = context.consensus.read(|replica| {
        let nodes = replica.ledger.nodes();
        let fenced = nodes.filter(|(_, node)| node.fence.is_some() && !node.removed);
        fenced.map(|(id, _)| id).collect()
    });
    let probes = fenced.into_iter().filter(|node| *node != context.node).map(async |node| {
        let response = tokio::time::timeout(PROBE_TIMEOUT, context.peers.probe(node)).await;
        matches!(response, Ok(Ok(_))).then_some(node)
    });
    join_all(probes).await.into_iter().flatten().collect()
}

/// Sets `is_up` of each node.
pub(crate) fn mark_nodes_up(
    status: &mut v1::StatusResponse,
    running_fenced_nodes: &BTreeSet<NodeId>,
) {
    for node in &mut status.nodes {
        node.is_up = node.lease() == LeaseState::Live
            || status.leader == Some(node.node_id)
            || status.answering_node == node.node_id
            || running_fenced_nodes.contains(&NodeId(node.node_id));
    }
}

/// Warns if the cluster works now, but would not survive the failure of one more node. A cluster of
/// one node gets no warning, and neither do two healthy nodes with an autonomy: both are designs.
pub(crate) fn warning(ledger: &Ledger, status: &v1::StatusResponse) -> Option<Warning> {
    status.leader?;
    let is_voter =
        |node: &&v1::NodeStatus| matches!(node.role(), NodeRole::Leader | NodeRole::Voter);
    let voters = status.nodes.iter().filter(is_voter);
    let voters = VoterHealth(voters.map(|node| (NodeId(node.node_id), node.is_up)).collect());
    let has_autonomy = ledger.sets().iter().any(|(_, set)| set.autonomy_ms > 0);
    let text = quorum_text(&voters, has_autonomy).or_else(|| last_granting_node_text(status))?;
    Some(Warning::new(WarningKind::NoFaultTolerance, text))
}

fn quorum_text(voters: &VoterHealth, has_autonomy: bool) -> Option<String> {
    let count = voters.0.len();
    let up = voters.reachable_count();
    if count < 2 || up != voters.quorum_size() {
        return None;
    }
    let down = voters.0.iter().filter(|(_, is_up)| !**is_up).map(|(node, _)| node.to_string());
    let down: Vec<String> = down.collect();
    let advice = match &down[..] {
        [] if has_autonomy => return None,
        [] => "Add a third node, at a third place if you have two sites".to_owned(),
        [node] => format!("Repair or replace node {node}"),
        nodes => format!("Repair or replace nodes {}", nodes.join(", ")),
    };
    let exception = if has_autonomy { ", except sets with an autonomy" } else { "" };
    Some(format!(
        "if one more node fails, the cluster stops granting licenses{exception}: {up} of {count} \
         voters are up, and a quorum needs {up}. {advice}"
    ))
}

/// Fenced nodes keep the quorum while they run, but grant nothing.
fn last_granting_node_text(status: &v1::StatusResponse) -> Option<String> {
    let in_state = |lease| status.nodes.iter().filter(move |node| node.lease() == lease);
    let [last] = in_state(LeaseState::Live).collect::<Vec<_>>()[..] else { return None };
    // A silent node may only be late, as all nodes are just after an election.
    let is_settled = in_state(LeaseState::Silent).next().is_none();
    (is_settled && in_state(LeaseState::Fenced).next().is_some()).then(|| {
        format!(
            "if node {} fails, the cluster stops granting licenses, because no other node has a \
             lease. Unfence a node when it is repaired",
            last.node_id
        )
    })
}

#[cfg(test)]
mod tests {
    use LeaseState::{Ended, Fenced, Live, Silent};

    use super::*;

    /// The warning of node 1, the leader, if the voters have these leases.
    fn text(leases: &[LeaseState], running_fenced_nodes: &[u64]) -> String {
        let nodes = (1..).zip(leases).map(|(node_id, lease)| v1::NodeStatus {
            node_id,
            role: NodeRole::Voter.into(),
            lease: (*lease).into(),
            ..v1::NodeStatus::default()
        });
        let mut status =
            v1::StatusResponse { leader: Some(1), nodes: nodes.collect(), ..Default::default() };
        let running = running_fenced_nodes.iter().copied().map(NodeId).collect();
        mark_nodes_up(&mut status, &running);
        if let Some(warning) = warning(&Ledger::default(), &status) {
            warning.add_to(&mut status);
        }
        status.warnings.concat()
    }

    #[test]
    fn the_status_warns_if_one_more_failure_would_stop_the_cluster() {
        let cases: [(&[LeaseState], &[u64], &str); 9] = [
            (&[Live], &[], ""),
            (&[Live, Live], &[], "Add a third node, at a third place if you have two sites"),
            (&[Live, Live, Live], &[], ""),
            (&[Live, Live, Ended], &[], "a quorum needs 2. Repair or replace node 3"),
            (&[Live, Live, Fenced], &[], "Repair or replace node 3"),
            (&[Live, Live, Fenced], &[3], ""),
            (&[Live, Fenced, Fenced], &[2, 3], "Unfence a node when it is repaired"),
            (&[Live, Live, Live, Live, Ended], &[], ""),
            (&[Live, Live, Live, Silent, Ended], &[], "Repair or replace nodes 4, 5"),
        ];
        for (leases, running, end) in cases {
            let text = text(leases, running);
            assert!(text.ends_with(end) && text.is_empty() == end.is_empty(), "{leases:?}: {text}");
        }
    }

    #[test]
    fn two_nodes_with_an_autonomy_are_a_design() {
        assert_eq!(
            quorum_text(&VoterHealth([(NodeId(1), true), (NodeId(2), true)].into()), true),
            None
        );
    }
}
