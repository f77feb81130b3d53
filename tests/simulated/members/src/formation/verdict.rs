//! The checks of a formation history: safety while it runs, and liveness at its end.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use tokio::time::Instant;

use super::cluster::ListedCluster;

impl ListedCluster<'_> {
    pub(super) fn check_safety(&mut self) -> anyhow::Result<()> {
        self.check_one_cluster()?;
        self.check_removals()?;
        self.world.check_safety()
    }

    /// A cluster lives as long as the directory of a founder or member does, even if its node is
    /// down.
    fn check_one_cluster(&self) -> anyhow::Result<()> {
        let listed = self.world.nodes.values().map(|node| &node.directory);
        let strays = self.world.stray_processes.iter().map(|(_, process)| &process.directory);
        let clusters: BTreeSet<_> = listed
            .chain(strays)
            .filter_map(|directory| directory.membership_state().generation())
            .map(|(cluster, _)| cluster)
            .collect();
        ensure!(clusters.len() <= 1, "one list has given {} clusters", clusters.len());
        Ok(())
    }

    fn check_removals(&self) -> anyhow::Result<()> {
        for id in self.ids.values() {
            ensure!(!self.is_removed(*id), "node {id} is removed, although it has no successor");
        }
        for (id, (until, reason)) in &self.protected {
            let is_early = Instant::now() < *until && self.is_removed(*id);
            ensure!(!is_early, "node {id} is removed, although {reason}");
        }
        Ok(())
    }

    /// Ends all faults. Then all listed nodes must vote, and the cluster must have every
    /// acknowledged write and grant units.
    pub(super) async fn heal_and_check_formed(&mut self) -> anyhow::Result<()> {
        self.world.trace.record(format_args!("faults end"));
        self.world.network.stop_faults();
        self.held_down.clear();
        self.wait_until("all listed nodes vote, and no others", Self::is_complete).await?;
        self.wait_until("all predecessors end", |cluster| {
            cluster.world.stray_processes.iter().all(|(id, _)| cluster.process(*id).is_none())
        })
        .await?;
        let (granted, written) = (self.world.engines.granted(), self.world.acknowledged.len());
        self.is_writing = self.pending_install.is_none();
        self.wait_until("the cluster commits and grants", |cluster| {
            let world = &cluster.world;
            world.engines.granted() > granted
                && world.acknowledged.len() > written
                && cluster.is_complete()
        })
        .await?;
        let leader = self.world.leader().context("no node leads")?;
        leader.member.consensus.read(|replica| self.world.acknowledged.check(&replica.ledger))?;
        ensure!(!self.world.network.has_raft_failed(), "the Raft core of a node has failed");
        self.check_safety()
    }

    fn is_complete(&self) -> bool {
        self.do_all_report_votes()
            && self.world.leader().is_some_and(|leader| {
                let voters = leader.status.voters.keys().map(|voter| &voter.0);
                voters.eq(self.world.nodes.keys())
                    && leader.status.learners.is_empty()
                    && !leader.status.is_joint
            })
    }
}
