//! The timeline of a cluster without a leader: the voters that had failed before, and when this node
//! last got news. Its copy of the event log ends there.

use leasehold_health::ClusterOverview;
use leasehold_pages::Tone;
use leasehold_pages::incident::Step;
use leasehold_wire::v1;

use super::{event_steps, first_failure_of, past_step, shorten};

pub(super) fn steps(overview: &ClusterOverview, events: &[v1::Event]) -> Vec<Step> {
    let Some(leaderless) = &overview.leaderless else { return Vec::new() };
    let silent = leaderless.voters.iter().filter(|voter| !voter.answers);
    let failures = silent.filter_map(|voter| {
        Some((overview.node(voter.node_id)?, first_failure_of(voter.node_id, events)?))
    });
    let failures: Vec<_> = failures.collect();
    let named = events.iter().rev().filter_map(|event| {
        let (node, first) = failures.iter().find(|(node, _)| node.node_id == event.node_id)?;
        (event.number >= *first).then_some((event, node.name.as_str()))
    });
    let mut steps = event_steps(overview, &Vec::from_iter(named));
    shorten(&mut steps);
    // Without events, the age may count from the node's start, or from 1970.
    if !events.is_empty() {
        let unix_ms = overview.unix_ms_before(leaderless.picture_age_ms);
        let text = "Last update from a leader".to_owned();
        steps.push(past_step(overview, unix_ms, Tone::Bad, text));
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::super::tests::{node_events, texts};
    use super::*;
    use crate::map::tests::cluster;

    #[test]
    fn only_the_present_failures_of_silent_voters_are_shown() {
        let mut overview = cluster("a! b c");
        let log = [("lease.ended", 2), ("lease.opened", 2), ("lease.ended", 1), ("node.fenced", 3)];
        let events = node_events(&log);
        assert!(steps(&overview, &events).is_empty());
        let voter = |node_id| v1::Voter { node_id, answers: node_id == 3, ..Default::default() };
        let voters = [1, 2, 3].map(voter).into();
        overview.leaderless = Some(v1::Leaderless { voters, ..Default::default() });
        let expected = ["a-1 declared down", "Last update from a leader"];
        assert_eq!(texts(&steps(&overview, &events)), expected);
    }
}
