//! The problem that the failure of one more node would stop the cluster, because it would leave no Raft quorum, or no
//! node that may grant licenses.

use leasehold_analysis::loss::VoterHealth;
use leasehold_health::{Kind, Problem};
use leasehold_ledger::Ledger;
use leasehold_ledger::id::NodeId;
use leasehold_wire::v1::{self, LeaseState, NodeRole};

/// A cluster of one node has no such problem, and neither do two healthy nodes with an autonomy: both are designs.
pub(super) fn check(ledger: &Ledger, status: &v1::StatusResponse) -> Option<Problem> {
    status.leader?;
    let is_voter =
        |node: &&v1::NodeStatus| matches!(node.role(), NodeRole::Leader | NodeRole::Voter);
    let voters = status.nodes.iter().filter(is_voter);
    let voters = VoterHealth(voters.map(|node| (NodeId(node.node_id), node.is_up)).collect());
    let has_autonomy = ledger.sets().iter().any(|(_, set)| set.autonomy_ms > 0);
    last_vote(ledger, &voters, has_autonomy).or_else(|| last_granting_node(ledger, status))
}

fn last_vote(ledger: &Ledger, voters: &VoterHealth, has_autonomy: bool) -> Option<Problem> {
    let count = voters.0.len();
    let up = voters.reachable_count();
    if count < 2 || up != voters.quorum_size() {
        return None;
    }
    let down = Vec::from_iter(voters.0.iter().filter(|(_, is_up)| !**is_up).map(|(node, _)| *node));
    let names = Vec::from_iter(down.iter().map(|node| ledger.node_name(*node))).join(", ");
    let advice = match down[..] {
        [] if has_autonomy => return None,
        [] => "Add a third node, at a third place if you have two sites".to_owned(),
        // Three of four are up, as while a machine is replaced.
        [node] if up > 2 => format!(
            "Repair node {names}. If another node has replaced it, run `leasehold node remove {node}`"
        ),
        [_] => format!("Repair or replace node {names}"),
        _ => format!("Repair or replace nodes {names}"),
    };
    let exception = if has_autonomy { ", except sets with an autonomy" } else { "" };
    let cause = format!(
        "if one more node fails, the cluster stops granting licenses{exception}: {up} of {count} voters are up, and a \
         quorum needs {up}"
    );
    Some(Problem::new(Kind::NoFaultTolerance, cause, advice))
}

/// Fenced nodes keep the quorum while they run, but grant nothing.
fn last_granting_node(ledger: &Ledger, status: &v1::StatusResponse) -> Option<Problem> {
    let in_state = |lease| status.nodes.iter().filter(move |node| node.lease() == lease);
    let [last] = in_state(LeaseState::Live).collect::<Vec<_>>()[..] else { return None };
    // A silent node may only be late, as all nodes are just after an election.
    let is_settled = in_state(LeaseState::Silent).next().is_none();
    let cause = format!(
        "if node {} fails, the cluster stops granting licenses, because no other node has a lease",
        ledger.node_name(NodeId(last.node_id))
    );
    (is_settled && in_state(LeaseState::Fenced).next().is_some())
        .then(|| Problem::new(Kind::NoFaultTolerance, cause, "Unfence a node when it is repaired"))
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
            is_up: *lease == Live || running_fenced_nodes.contains(&node_id),
            ..v1::NodeStatus::default()
        });
        let status =
            v1::StatusResponse { leader: Some(1), nodes: nodes.collect(), ..Default::default() };
        crate::problems::joined(check(&Ledger::default(), &status))
    }

    #[test]
    fn the_status_warns_if_one_more_failure_would_stop_the_cluster() {
        let cases: [(&[LeaseState], &[u64], &str); 10] = [
            (&[Live, Ended, Live, Live], &[], "run `leasehold node remove 2`"),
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
        let voters = VoterHealth([(NodeId(1), true), (NodeId(2), true)].into());
        assert!(last_vote(&Ledger::default(), &voters, true).is_none());
    }
}
