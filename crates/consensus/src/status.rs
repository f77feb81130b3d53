//! The state of consensus at one moment.

use std::collections::BTreeMap;

use leasehold_core::id::NodeId;

use crate::types::{Membership, Peer};
use crate::watchdog::Metrics;

/// What operators want to see. Indexes count log entries from 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsensusStatus {
    pub term: u64,
    /// The last known leader, which may be dead: see
    /// [`has_live_leader`](crate::Consensus::has_live_leader).
    pub leader: Option<NodeId>,
    pub last_log: Option<u64>,
    /// The last entry that a majority has, as far as this node knows.
    pub committed: Option<u64>,
    pub applied: Option<u64>,
    pub snapshot: Option<u64>,
    pub voters: BTreeMap<NodeId, Peer>,
    pub learners: BTreeMap<NodeId, Peer>,
    /// A change of voters is in progress, and `voters` contains both the old and the new ones.
    pub is_joint: bool,
    /// On the leader: the last entry that each node is known to have, this node included. Empty on
    /// other nodes.
    pub matched: BTreeMap<NodeId, Option<u64>>,
}

impl ConsensusStatus {
    pub(crate) fn from_metrics(metrics: &Metrics) -> Self {
        let replication = metrics.replication.iter().flatten();
        let status = Self {
            term: metrics.current_term,
            leader: metrics.current_leader.map(NodeId),
            last_log: metrics.last_log_index,
            committed: metrics.cluster_committed.map(|id| id.index()),
            applied: metrics.last_applied.map(|id| id.index()),
            snapshot: metrics.snapshot.map(|id| id.index()),
            is_joint: false,
            voters: BTreeMap::new(),
            learners: BTreeMap::new(),
            matched: replication.map(|(id, at)| (NodeId(*id), at.map(|at| at.index()))).collect(),
        };
        status.with_members(&metrics.membership_config)
    }

    pub(crate) fn with_members(self, membership: &Membership) -> Self {
        let membership = membership.membership();
        let peers = |ids: Vec<u64>| {
            let known = ids.into_iter().filter_map(|id| Some((id, membership.get_node(&id)?)));
            known.map(|(id, peer)| (NodeId(id), peer.clone())).collect()
        };
        Self {
            is_joint: membership.get_joint_config().len() > 1,
            voters: peers(membership.voter_ids().collect()),
            learners: peers(membership.learner_ids().collect()),
            ..self
        }
    }

    #[must_use]
    pub fn member(&self, node: NodeId) -> Option<&Peer> {
        self.voters.get(&node).or_else(|| self.learners.get(&node))
    }

    /// On the leader: how many entries of its log each node lacks.
    #[must_use]
    pub fn replication_lag(&self) -> BTreeMap<NodeId, u64> {
        let count = |last: Option<u64>| last.map_or(0, |last| last + 1);
        let all = count(self.last_log);
        self.matched.iter().map(|(node, at)| (*node, all.saturating_sub(count(*at)))).collect()
    }
}
