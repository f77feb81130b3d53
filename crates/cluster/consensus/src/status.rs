//! A point-in-time view of one node's Raft state: term, leader, log indexes, members and
//! replication progress. It is built from openraft's metrics, for status reports and for membership
//! decisions.

use std::collections::BTreeMap;

use leasehold_ledger::id::NodeId;
use openraft::RaftState;
use tokio::sync::oneshot;

use crate::types::{LogId, Membership, Peer, Raft, TypeConfig};
use crate::watchdog::Metrics;

/// The Raft state of one node. Indexes count log entries from 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsensusStatus {
    pub term: u64,
    /// The last known leader, which may be dead: see
    /// [`has_live_leader`](crate::Consensus::has_live_leader).
    pub leader: Option<NodeId>,
    pub last_log: Option<u64>,
    /// The last entry that a quorum has, as far as this node knows.
    pub committed: Option<u64>,
    pub applied: Option<u64>,
    pub snapshot: Option<u64>,
    pub voters: BTreeMap<NodeId, Peer>,
    pub learners: BTreeMap<NodeId, Peer>,
    /// The cluster is in joint consensus, and `voters` contains both the old and the new ones.
    pub is_joint: bool,
    /// On the leader: the match index of each node, this one included. Empty on other nodes.
    pub matched: BTreeMap<NodeId, Option<u64>>,
}

impl ConsensusStatus {
    pub(crate) fn from_metrics(metrics: &Metrics) -> Self {
        let replication = metrics.replication.iter().flatten();
        let match_index = |(id, matched): (&u64, &Option<LogId>)| {
            (NodeId(*id), matched.map(|log_id| log_id.index()))
        };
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
            matched: replication.map(match_index).collect(),
        };
        status.with_members(&metrics.membership_config)
    }

    /// Replaces the voters and learners with those of `membership`.
    pub(crate) fn with_members(self, membership: &Membership) -> Self {
        let membership = membership.membership();
        let peers = |ids: Vec<u64>| {
            let members = ids.into_iter().filter_map(|id| Some((id, membership.get_node(&id)?)));
            members.map(|(id, peer)| (NodeId(id), peer.clone())).collect()
        };
        Self {
            is_joint: membership.get_joint_config().len() > 1,
            voters: peers(membership.voter_ids().collect()),
            learners: peers(membership.non_write_voter_ids().collect()),
            ..self
        }
    }

    /// Looks up a voter or a learner.
    #[must_use]
    pub fn member(&self, node: NodeId) -> Option<&Peer> {
        self.voters.get(&node).or_else(|| self.learners.get(&node))
    }

    /// On the leader: how many entries each node is behind.
    #[must_use]
    pub fn replication_lag(&self) -> BTreeMap<NodeId, u64> {
        let entry_count = |last: Option<u64>| last.map_or(0, |last| last + 1);
        let leader_entries = entry_count(self.last_log);
        self.matched
            .iter()
            .map(|(node, matched)| (*node, leader_entries.saturating_sub(entry_count(*matched))))
            .collect()
    }
}

/// Reads the Raft core's state, for a caller that may stop waiting. `None` if the core has stopped.
/// openraft's `with_raft_state` would log an error for each such caller after a disk stall.
pub(crate) async fn read_raft_state<T: Send + 'static>(
    raft: &Raft,
    read: impl FnOnce(&RaftState<TypeConfig>) -> T + Send + 'static,
) -> Option<T> {
    let (sender, receiver) = oneshot::channel();
    raft.external_request(move |state| drop(sender.send(read(state)))).await.ok()?;
    receiver.await.ok()
}
