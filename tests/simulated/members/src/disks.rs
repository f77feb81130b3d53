//! Histories with slow, hanging and failing disks. Three nodes have the default lease and checkout
//! TTL, and a reliable network. The seed selects a scene. In each, the cluster must have a working
//! leader in time, and no running call may lose its license.

use std::time::Duration;

use anyhow::{Context, ensure};
use leasehold_consensus::testing::MemoryDisk;
use leasehold_ledger::time::Timings;
use tokio::time::{Instant, sleep};

use crate::bug::InjectedBug;
use crate::checks::marker_write;
use crate::world::{CurrentLeader, MembersWorld};

/// A bug in the handling of bad disks. The network fakes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskBug {
    /// A leader keeps sending Raft heartbeats while it shuts down after a fatal error.
    FailedLeaderKeepsSending,
    /// A candidate waits for votes only for an election timeout.
    VotesTimeOutEarly,
    /// A node waits only 2 s for the answer to the heartbeat that renews its lease.
    HeartbeatsTimeOutEarly,
}

const SECOND: Duration = Duration::from_secs(1);
/// Longer than a checkout's TTL, so that a call which can't be renewed is lost within a scene.
const OBSERVATION_TIME: Duration = Duration::from_secs(40);
/// How long a failed process waits for actors that hang on its disk.
const SHUTDOWN_TIME: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) async fn run_history(world: &mut MembersWorld, seed: u64) -> anyhow::Result<()> {
    world.timings = Timings::default();
    let leader = world.form_healthy_cluster(3).await?;
    world.engines.double_calls();
    world.engines.retry_in_turn();
    world.network.set_timeout("/Append", OBSERVATION_TIME);
    world.network.set_timeout("/Vote", OBSERVATION_TIME);
    if let Some(InjectedBug::Disk(bug)) = world.bug {
        match bug {
            DiskBug::FailedLeaderKeepsSending => world.network.record_appends(),
            DiskBug::VotesTimeOutEarly => world.network.set_timeout("/Vote", SECOND / 2),
            DiskBug::HeartbeatsTimeOutEarly => world.network.set_timeout("/Beat", 2 * SECOND),
        }
    }
    sleep(5 * SECOND).await;
    let leader = match seed % 6 {
        0 => world.fail_disk(&leader).await?,
        1 => world.restart_on_slow_disks(&leader).await?,
        2 => {
            world.slow_down_all_disks(2 * SECOND).await;
            leader
        }
        3 => world.transfer_on_slow_disks(&leader).await?,
        4 => world.slow_down_leader(&leader, 2 * SECOND).await?,
        _ => world.slow_down_leader(&leader, 1_000 * SECOND).await?,
    };
    sleep(OBSERVATION_TIME).await;
    let term = world.leader().map(|current| current.status.term);
    ensure!(term == Some(leader.status.term), "node {} has lost its leadership", leader.id);
    let lost_calls = world.engines.lost_calls();
    ensure!(lost_calls == 0, "{lost_calls} calls have lost their licenses");
    leader.member.context.propose(marker_write(1)).await.context("only leases are committed")?;
    world.check_safety()
}

impl MembersWorld {
    async fn fail_disk(&mut self, leader: &CurrentLeader) -> anyhow::Result<CurrentLeader> {
        self.count_fault("the leader's disk fails");
        self.network.set_shutdown_time(SHUTDOWN_TIME);
        self.disk(leader.id)?.report_failure();
        self.network.repeat_recorded_appends(leader.process_number);
        self.wait_for_next_leader(leader, 4 * SECOND).await
    }

    async fn restart_on_slow_disks(
        &mut self,
        leader: &CurrentLeader,
    ) -> anyhow::Result<CurrentLeader> {
        self.slow_down_all_disks(SECOND).await;
        self.crash(leader.id);
        self.disk(leader.id)?.set_sync_delay(SECOND);
        self.start(leader.id).await?;
        self.wait_for_next_leader(leader, 10 * SECOND).await
    }

    async fn transfer_on_slow_disks(
        &mut self,
        leader: &CurrentLeader,
    ) -> anyhow::Result<CurrentLeader> {
        self.slow_down_all_disks(SECOND).await;
        leader.member.membership.transfer_leadership().await;
        let next = self.wait_for_next_leader(leader, 4 * SECOND).await?;
        let is_direct = next.id != leader.id && next.status.term == leader.status.term + 1;
        ensure!(is_direct, "an election has interrupted the transfer");
        Ok(next)
    }

    async fn slow_down_leader(
        &mut self,
        leader: &CurrentLeader,
        sync_delay: Duration,
    ) -> anyhow::Result<CurrentLeader> {
        self.count_fault("the leader's disk is slow or hangs");
        self.disk(leader.id)?.set_sync_delay(sync_delay);
        self.wait_for_next_leader(leader, 9 * SECOND).await
    }

    async fn slow_down_all_disks(&mut self, sync_delay: Duration) {
        self.count_fault("all disks are slow");
        self.nodes.values().for_each(|node| node.directory.disk.set_sync_delay(sync_delay));
        sleep(5 * SECOND + Duration::from_millis(self.rng.below(5_000))).await;
    }

    async fn wait_for_next_leader(
        &self,
        former: &CurrentLeader,
        limit: Duration,
    ) -> anyhow::Result<CurrentLeader> {
        let started_at = Instant::now();
        loop {
            if let Some(next) = self.leader().filter(|next| next.status.term > former.status.term) {
                self.trace.record(format_args!(
                    "node {} leads after {:?}",
                    next.id,
                    started_at.elapsed()
                ));
                return Ok(next);
            }
            ensure!(started_at.elapsed() < limit, "no new leader is ready after {limit:?}");
            sleep(POLL_INTERVAL).await;
        }
    }

    fn disk(&self, id: u64) -> anyhow::Result<&MemoryDisk> {
        Ok(&self.nodes.get(&id).context("the node is unknown")?.directory.disk)
    }
}
