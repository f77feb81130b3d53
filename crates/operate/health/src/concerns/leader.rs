//! The concern of a node that has no leader.

use leasehold_display::{format_list, to_sentence};
use leasehold_wire::v1;

use crate::{ClusterOverview, Concern, Grade, NextStep};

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
        return Concern::new("election", Grade::Warn, what, advice)
            .with_steps([NextStep::RunDiagnostics]);
    }
    if overview.leader_seen_at.is_some() {
        let advice = "Repair the network between the nodes. The cluster needs no recovery.";
        let concern = Concern::new("cut_off", overview.leaderless_grade(), what, advice);
        return concern.with_steps([NextStep::RunDiagnostics]);
    }
    let own_name = overview.node_name(overview.status.answering_node);
    let mut advice = no_leader_advice(&own_name, &silent_voters(false), &silent_voters(true));
    if answering < quorum as usize {
        let lost = leaderless.voters.iter().filter(|voter| !voter.answers);
        let ids = lost.map(|voter| voter.node_id.to_string()).collect::<Vec<_>>().join(",");
        advice += &format!(
            " Only after a loss for good, `leasehold recover --lost {ids} --dry-run` shows how to continue without these node ids."
        );
    }
    Concern::new("no_leader", overview.leaderless_grade(), what, advice)
        .with_steps([NextStep::RunDiagnostics])
}

/// What to do about the voters that don't answer. An operator took the `fenced` ones out of service
/// on purpose, so the advice is to start only the `others`.
fn no_leader_advice(own_name: &str, others: &str, fenced: &str) -> String {
    if others.is_empty() && fenced.is_empty() {
        return "All nodes answer, so an election is in progress. If it lasts, run the diagnostics.".to_owned();
    }
    let start = if others.is_empty() { String::new() } else { format!("Start {others}, or else ") };
    let repair = to_sentence(&format!("{start}run the diagnostics, and repair the network"));
    let fenced = match fenced {
        "" => String::new(),
        fenced => format!(
            " No answer either from {fenced}: a fenced node votes again when it is repaired."
        ),
    };
    format!("{repair} A restart of {own_name} doesn't help, and interrupts its calls.{fenced}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_never_is_to_start_a_fenced_node() {
        assert!(!no_leader_advice("n2", "", "n1").contains("Start"));
    }
}
