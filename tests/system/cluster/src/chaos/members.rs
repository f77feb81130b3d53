//! The membership changes of a chaos run: nodes join and leave the Raft cluster under load.
//!
//! The simulated engines (SDK clients) have a fixed list of nodes, so they are replaced after each
//! change.

use super::{ChaosRun, mount_disk};

impl ChaosRun {
    /// Starts a node with the next unused id, lets it join, and waits until it is a voter.
    pub(super) async fn add_node(&mut self) {
        let id = self.next_id;
        assert!(id <= self.cluster.settings.max_node_id, "no certificate is left for node {id}");
        self.next_id += 1;
        if self.plan.has_disks {
            let disk = mount_disk(&mut self.cluster, id);
            self.disks.insert(id, disk);
        }
        let via = *self.members.first().expect("a cluster has members");
        self.cluster.start_node(id);
        self.cluster.join(id, via).await;
        self.members.insert(id);
        self.cluster.wait_for_voters(self.members.len()).await;
        self.replace_engines().await;
    }

    /// Removes node `id` while it serves. It may be the leader.
    pub(super) async fn remove_node(&mut self, id: u64) {
        let others: Vec<u64> =
            self.members.iter().copied().filter(|member| *member != id).collect();
        let via = self.pick(&others);
        self.cluster.remove(id, via).await;
        self.drop_member(id).await;
        self.cluster.wait_for_removal_exit(id).await;
        self.disks.remove(&id);
        self.replace_engines().await;
    }

    /// Removes node `id` from this run's list of members, and waits until only the others are
    /// voters.
    pub(super) async fn drop_member(&mut self, id: u64) {
        self.members.remove(&id);
        let via = *self.members.first().expect("a cluster has members");
        self.cluster.wait_for_voters_at(via, self.members.len()).await;
    }
}
