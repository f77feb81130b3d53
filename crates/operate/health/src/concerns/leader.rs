//! The concern of a node that has no leader.

use leasehold_display::format_list;
use leasehold_wire::v1;

use crate::{ClusterOverview, Concern, NextStep, Severity};

pub(super) fn no_leader_concern(
    overview: &ClusterOverview,
    leaderless: &v1::Leaderless,
) -> Concern {
    let silent_voters = |is_fenced: bool| {
        let silent = leaderless.voters.iter().filter(|voter| !voter.answers);
        let selected = silent.filter(|voter| voter.is_fenced == is_fenced);
        format_list(selected.map(|voter| overview.node_name(voter.node_id)))
    };
    let answering = leaderless.voters.iter().filter(|voter| voter.answers).count();
    let voter_count = leaderless.voters.len();
    let quorum = leaderless.needed;
    let what = format!(
        "There is no leader: this node reaches {answering} of {voter_count} voting nodes, and needs {quorum}."
    );
    if overview.is_electing() {
        let advice =
            "That is enough, so an election is in progress. If it lasts, run the diagnostics.";
        return Concern::new(Severity::Warn, what, advice).with_steps([NextStep::RunDiagnostics]);
    }
    if overview.leader_seen_at.is_some() {
        let advice = "Repair the network between the nodes. The cluster needs no recovery.";
        let concern = Concern::new(overview.leaderless_severity(), what, advice);
        return concern.with_steps([NextStep::RunDiagnostics]);
    }
    let mut advice = no_leader_advice(&silent_voters(false), &silent_voters(true));
    if answering < quorum as usize {
        let lost =
            leaderless.voters.iter().filter(|voter| !voter.answers).map(|voter| voter.node_id);
        advice += &format!(" {}.", leasehold_display::recovery_advice(&lost.collect::<Vec<_>>()));
    }
    Concern::new(overview.leaderless_severity(), what, advice)
        .with_steps([NextStep::RunDiagnostics])
}

/// What to do about the voters that don't answer. An operator took the `fenced` ones out of service
/// on purpose, so the advice is to start only the `others`.
fn no_leader_advice(others: &str, fenced: &str) -> String {
    const CUT_OFF: &str = "If they run, this node is cut off: run the diagnostics, and repair the \
                           network. Don't restart this node.";
    match (others, fenced) {
        ("", "") => {
            "All nodes answer, so an election is in progress. If it lasts, run the diagnostics."
                .to_owned()
        }
        (others, "") if !others.contains(',') => format!(
            "No answer from {others}. Start that node. If it runs, the network is cut: run the diagnostics, and repair it. Don't restart this node."
        ),
        (others, "") => format!("No answer from {others}. Start these nodes. {CUT_OFF}"),
        ("", fenced) => format!(
            "No answer from {fenced}. These nodes are fenced, and vote again when they are repaired. {CUT_OFF}"
        ),
        (others, fenced) => format!(
            "No answer from {others}. Start these nodes. {CUT_OFF} Fenced, and also without an answer: {fenced}."
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_never_is_to_start_a_fenced_node() {
        assert!(!no_leader_advice("", "n1").contains("Start"));
    }
}
