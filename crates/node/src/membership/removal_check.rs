//! Lets a node learn that it was removed while it was away. No leader sends such a node anything,
//! so it has to ask the members that it knows.
//!
//! Nodes that a rebuild has declared lost may be a quorum of their old cluster, and elect a leader.
//! So a node asks at its start, which is before any election, and a leader asks the members that
//! don't answer it. That shortens double grants after a false statement, and can't prevent them.

use std::convert::Infallible;
use std::time::Duration;

use futures::future::join_all;
use leasehold_core::id::NodeId;
use leasehold_wire::internal::v1 as wire;

use super::Membership;

/// The time of a few elections.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Enough for a connection and one round trip between any two sites.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(2);

impl Membership {
    pub(super) async fn watch_for_removal(&self) -> Infallible {
        // The members are known only once the Raft core has answered.
        self.consensus.ping_core().await;
        loop {
            if self.is_removed_according_to_others().await {
                let reason = "this node was removed from the cluster while it was away. To use the machine again, \
                              start it with a new id and an empty data directory. Without node.id, a node with \
                              cluster.secret_file chooses the id itself";
                self.context.removal_signal.notify(reason);
            }
            tokio::time::sleep(REMOVAL_CHECK_INTERVAL).await;
        }
    }

    async fn is_removed_according_to_others(&self) -> bool {
        let Some((cluster, _)) = self.consensus.membership_state().generation() else {
            return false;
        };
        // A follower leaves this to its leader.
        if self.context.leader_id().await.is_some_and(|leader| leader != self.node) {
            return false;
        }
        let status = self.consensus.status();
        let reachable = self.consensus.reachable_nodes();
        let members = status.voters.keys().chain(status.learners.keys());
        let silent = members.filter(|node| !reachable.contains(node));
        let descriptions = join_all(silent.map(|node| self.describe_member(*node))).await;
        let mut descriptions = descriptions.into_iter().flatten();
        descriptions.any(|answer| answer.is_removed && answer.cluster_id == cluster.0[..])
    }

    /// What the node at a member's address says about its cluster, whatever its generation. `None`
    /// if there is no such member, or no quick answer.
    pub(crate) async fn describe_member(&self, node: NodeId) -> Option<wire::DescribeResponse> {
        let address = self.consensus.address(node)?;
        let description =
            self.fetch_description(&address, self.consensus.membership_state().cluster());
        tokio::time::timeout(DESCRIBE_TIMEOUT, description).await.ok()?.ok()
    }
}
