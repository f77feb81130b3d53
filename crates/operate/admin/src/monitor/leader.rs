//! Follows which leader this node knows: logs and counts changes, and notices a bad path to the leader.

use std::collections::VecDeque;

use leasehold_ledger::id::NodeId;
use leasehold_ledger::time::Moment;
use metrics::counter;

/// A node that gets the same leader back so often within this time has a fault of its own.
const MAX_RETURNS: usize = 3;
const RETURNS_WINDOW_MS: u64 = 120_000;

#[derive(Default)]
pub(super) struct LeaderTracker {
    /// The leader at the last check. `None`: there was no leader.
    current: Option<NodeId>,
    /// The last node that led. This stays set while there is no leader.
    last_seen: Option<NodeId>,
    last_term: u64,
    /// When the leader was back without an election.
    returns: VecDeque<Moment>,
}

impl LeaderTracker {
    pub(super) fn record(
        &mut self,
        now: Moment,
        leader: Option<NodeId>,
        term: u64,
        is_disk_stalled: bool,
    ) {
        match (leader, self.current) {
            (Some(leader), previous) if previous != Some(leader) => {
                tracing::info!(%leader, term, "the cluster has a leader");
                if self.last_seen.is_some_and(|last_seen| last_seen != leader) {
                    counter!("leasehold_server_leader_changes_seen_total").increment(1);
                }
                if (self.last_seen, self.last_term) == (Some(leader), term) {
                    self.returns.push_back(now);
                }
                (self.last_seen, self.last_term) = (Some(leader), term);
            }
            (None, Some(last)) if is_disk_stalled => tracing::warn!(
                %last,
                "this node has no leader, and its data disk is slow or hangs: check the disk"
            ),
            (None, Some(last)) => tracing::warn!(
                %last,
                "this node can't reach a leader: check that most nodes run, and that they can reach \
                 each other"
            ),
            (Some(_) | None, _) => {}
        }
        self.current = leader;
        self.returns.retain(|at| now.since(*at) < RETURNS_WINDOW_MS);
    }

    /// Why the path to the leader counts as failing, if it does.
    pub(super) fn network_failure(&self, has_paused: bool) -> Option<String> {
        let cause = if has_paused {
            "its process has stood still: check its machine, not the network"
        } else {
            "run `leasehold doctor`, which also finds paths that drop large packets"
        };
        (self.returns.len() >= MAX_RETURNS).then(|| cause.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leader_that_returns_often_without_an_election_is_a_failure() {
        for (period_ms, has_elections, is_failing) in
            [(11_000, false, true), (11_000, true, false), (70_000, false, false)]
        {
            let mut tracker = LeaderTracker::default();
            for round in 0..5 {
                let (now, term) = (Moment(round * period_ms), 1 + round * u64::from(has_elections));
                tracker.record(now, None, term, false);
                tracker.record(now, Some(NodeId(1)), term, false);
            }
            assert_eq!(tracker.network_failure(false).is_some(), is_failing, "{period_ms}");
        }
    }
}
