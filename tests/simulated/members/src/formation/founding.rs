//! How a formation history begins: fresh nodes start in any order, and crash while they found the
//! cluster and join it. The founder may also lose its disk.

use std::time::Duration;

use anyhow::{Context, ensure};
use leasehold_storage::MembershipState;

use super::cluster::ListedCluster;

/// A founder writes its stamp twice, and so does a node that joins. Each can crash before and after
/// each write.
const STAMP_CRASH_POINTS: u64 = 4;
/// About how many entries the log has when the second node votes.
const FOUNDING_ENTRIES: u64 = 16;
/// About how many messages a node sends and receives until it votes.
const FOUNDING_MESSAGES: u64 = 80;
/// The longest pause between two starts. Some are longer than the timeout of a request.
const MAX_START_PAUSE_MS: u64 = 3_000;
/// About how long it takes from the founder's first write until three nodes vote.
const FOUNDING_TIME_MS: u64 = 2_500;
/// Longer than the minute for which a node remembers a caller.
const REFOUNDING_TIME: Duration = Duration::from_secs(80);
/// Time for leases, and for engines to get their units.
const SETTLING_TIME: Duration = Duration::from_secs(4);

impl ListedCluster<'_> {
    /// Forms the cluster under crashes. Of any five seeds in a row, four crash the founder at one
    /// crash point of its stamp each.
    pub(super) async fn form(&mut self, seed: u64) -> anyhow::Result<()> {
        let last = self.members.len() - 1;
        for (count, position) in self.shuffled_positions().into_iter().enumerate() {
            let id = self.add_node(position)?;
            self.world.start(id).await?;
            let roll = if position == 0 { seed } else { self.world.rng.next_u64() };
            self.schedule_crashes(id, roll % (STAMP_CRASH_POINTS + 1))?;
            if count < last {
                let pause = self.random_time(MAX_START_PAUSE_MS);
                self.run_for(pause).await?;
                self.check_all_fresh()?;
            }
        }
        self.wait_until("all fresh nodes vote", Self::do_all_report_votes).await?;
        self.cancel_crashes();
        self.world.start_all().await?;
        let pause = SETTLING_TIME + self.random_time(3_000);
        self.run_for(pause).await
    }

    /// `stamp_crash_point` 0: the node does not crash at its stamp.
    fn schedule_crashes(&mut self, id: u64, stamp_crash_point: u64) -> anyhow::Result<()> {
        let process = self.process(id).context("the new node does not run")?;
        process.directory.crash_at_write(stamp_crash_point);
        let number = process.number;
        if stamp_crash_point > 0 {
            self.world.count_fault("power cut at a write of the stamp, while founding or joining");
        }
        if self.world.rng.chance_percent(50) {
            self.crashes_at_entry.insert(id, self.world.rng.below(FOUNDING_ENTRIES));
        }
        if self.world.rng.chance_percent(25) {
            self.world.network.crash_after(number, 1 + self.world.rng.below(FOUNDING_MESSAGES));
        }
        Ok(())
    }

    fn cancel_crashes(&mut self) {
        self.crashes_at_entry.clear();
        self.world.nodes.values().for_each(|node| node.directory.crash_at_write(0));
        self.world.network.stop_faults();
        self.world.network.resume_faults();
    }

    fn check_all_fresh(&self) -> anyhow::Result<()> {
        for id in self.ids.values() {
            let is_fresh = self.membership_state(*id) == Some(MembershipState::Fresh);
            ensure!(is_fresh, "node {id} has a cluster before all listed nodes have started");
        }
        Ok(())
    }

    /// The founder loses its disk while the others join. If none has joined, the list gives a new
    /// cluster. If a quorum is left, the founder is replaced. Otherwise all wait for the operator.
    pub(super) async fn lose_founder(&mut self) -> anyhow::Result<()> {
        for position in self.shuffled_positions() {
            self.add_node(position)?;
        }
        self.wait_until("the first node founds", |cluster| {
            cluster.membership_state(cluster.ids[&0]) != Some(MembershipState::Fresh)
        })
        .await?;
        let pause = self.random_time(FOUNDING_TIME_MS);
        self.run_for(pause).await?;
        let newcomer = self.lose_disk(0).await?;
        if self.run_until(REFOUNDING_TIME, Self::do_all_report_votes).await? {
            self.world.count_fault("founder's disk lost, and no operator needed");
            return Ok(());
        }
        let survivors: Vec<u64> =
            self.ids.values().copied().filter(|id| self.is_member(*id)).collect();
        ensure!(!survivors.is_empty(), "no cluster is founded, although none is left");
        for member in survivors.iter().filter_map(|id| self.member(*id)) {
            let status = member.consensus.status();
            let has_quorum = status.voters.len() > 2 && !status.is_joint;
            ensure!(!has_quorum, "the founder is not replaced, although a quorum is left");
        }
        self.wait_until("the newcomer asks for the operator", |cluster| {
            cluster.is_waiting_for(newcomer, "has no leader")
        })
        .await?;
        self.world.count_fault("founder's disk lost, and with it the quorum");
        // The cluster has no entitlement yet, so the operator empties the other directories, too.
        let positions = self.ids.clone().into_iter().filter(|(_, id)| survivors.contains(id));
        for (position, _) in positions {
            self.lose_disk(position).await?;
        }
        Ok(())
    }
}
