//! The problem of a node that has no leader.

use leasehold_display::{format_list, to_sentence};
use leasehold_wire::v1;

use crate::{ClusterOverview, Grade, Kind, NextStep, Problem};

pub(super) fn no_leader_problem(
    overview: &ClusterOverview,
    leaderless: &v1::Leaderless,
) -> Problem {
    let v1::Leaderless { voters, needed, picture_age_ms } = leaderless;
    let answering = voters.iter().filter(|voter| voter.answers).count();
    let cause = format!(
        "There is no leader: this node reaches {answering} of {} voting nodes, and needs {needed}.",
        voters.len()
    );
    let (kind, grade, advice) = if overview.is_electing() {
        let advice =
            "That is enough, so an election is in progress. If it lasts, run the diagnostics.";
        (Kind::Election, Grade::Warn, advice.to_owned())
    } else if overview.leader_seen_at.is_some() {
        let advice = "Repair the network between the nodes. The cluster needs no recovery.";
        (Kind::CutOff, overview.leaderless_grade(), advice.to_owned())
    } else {
        let advice = leaderless_advice(leaderless, |id| overview.node_name(id));
        (Kind::NoLeader, overview.leaderless_grade(), advice)
    };
    Problem::graded(kind, grade, cause, advice)
        .since(overview.unix_ms_before(*picture_age_ms))
        .with_steps([NextStep::RunDiagnostics])
}

/// What to do about the voters that don't answer. An operator took the fenced ones out of service
/// on purpose, so the advice is to start only the others.
pub fn leaderless_advice(leaderless: &v1::Leaderless, node_name: impl Fn(u64) -> String) -> String {
    let silent = Vec::from_iter(leaderless.voters.iter().filter(|voter| !voter.answers));
    if silent.is_empty() {
        return "All nodes answer, so an election is in progress. If it lasts, run the diagnostics.".to_owned();
    }
    let [others, fenced] = [false, true].map(|is_fenced| {
        let selected = silent.iter().filter(|voter| voter.is_fenced == is_fenced);
        format_list(selected.map(|voter| node_name(voter.node_id)))
    });
    let start = if others.is_empty() { String::new() } else { format!("Start {others}, or else ") };
    let mut advice = to_sentence(&format!("{start}run the diagnostics, and repair the network"))
        + " A restart of this node doesn't help, and interrupts its calls.";
    if !fenced.is_empty() {
        advice += &format!(
            " No answer either from {fenced}: a fenced node votes again when it is repaired."
        );
    }
    if leaderless.voters.len() - silent.len() < leaderless.needed as usize {
        let ids = Vec::from_iter(silent.iter().map(|voter| voter.node_id.to_string())).join(",");
        advice += &format!(
            " Only after a loss for good, `leasehold recover --lost {ids} --dry-run` shows how to continue without these node ids."
        );
    }
    advice
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_never_is_to_start_a_fenced_node() {
        let voter = |node_id| v1::Voter { node_id, is_fenced: node_id == 1, ..Default::default() };
        let advice = |voters| {
            leaderless_advice(&v1::Leaderless { voters, ..Default::default() }, |id| {
                format!("n{id}")
            })
        };
        assert!(!advice(vec![voter(1)]).contains("Start"));
        assert!(advice(vec![voter(1), voter(2)]).starts_with("Start n2, or"));
    }
}
