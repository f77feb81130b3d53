//! Dispatches each [`ChaosFault`] of a chaos run to the method that injects it, and implements the
//! process faults: kill, pause and rolling restart.
//!
//! Each method also undoes its fault before it returns. The caller then waits for the cluster to
//! recover, and checks that no call (a phone call that holds a license) was lost.

use leasehold_clock::Clock;

use super::checker::Outage;
use super::network::CutDirection;
use super::{ChaosFault, ChaosRun};
use crate::denials::RESUMPTION_MS;

/// The longest time until a service manager or an operator starts a killed node again.
const MAX_DOWNTIME_MS: u64 = 6_000;

impl ChaosRun {
    pub(super) async fn inject(&mut self, fault: ChaosFault) {
        match fault {
            ChaosFault::NodeKilled => {
                let id = self.pick_follower().await;
                self.kill_and_restart(id).await;
            }
            ChaosFault::LeaderKilled => {
                let id = self.leader().await;
                self.kill_and_restart(id).await;
            }
            ChaosFault::AllNodesKilled => self.kill_and_restart_all().await,
            ChaosFault::NodePaused => {
                let id = self.pick_follower().await;
                self.pause_and_resume(id).await;
            }
            ChaosFault::LeaderPaused => {
                let id = self.leader().await;
                self.pause_and_resume(id).await;
            }
            ChaosFault::AllNodesPaused => self.pause_and_resume_all().await,
            ChaosFault::NodeCutOff => {
                let id = self.pick_follower().await;
                self.cut_off(id, CutDirection::Both).await;
            }
            ChaosFault::LeaderCutOff => {
                let id = self.leader().await;
                self.cut_off(id, CutDirection::Both).await;
            }
            ChaosFault::SiteCutOff => self.cut_off_site().await,
            // A cut in one direction may hit any member, also the leader.
            ChaosFault::NodeOutboundCut => {
                let id = self.pick_member();
                self.cut_off(id, CutDirection::Outbound).await;
            }
            ChaosFault::NodeInboundCut => {
                let id = self.pick_member();
                self.cut_off(id, CutDirection::Inbound).await;
            }
            ChaosFault::EnginesCutOff => self.cut_off_engines(CutDirection::Both).await,
            ChaosFault::EnginesCutOffOneWay => self.cut_off_engines(CutDirection::Outbound).await,
            ChaosFault::ConnectionsReset => self.reset_all_connections().await,
            ChaosFault::SlowNetwork => self.slow_network_down().await,
            ChaosFault::DiskFull => self.fill_disk().await,
            ChaosFault::DiskStalled => self.stall_disk().await,
            ChaosFault::DiskSlow => self.slow_disk_down().await,
            ChaosFault::AllDisksSlow => self.slow_all_disks_down().await,
            ChaosFault::LeaderDiskHangs => self.hang_disk_of_leader().await,
            ChaosFault::DiskFailing => self.break_disk().await,
            ChaosFault::LogTruncated => self.truncate_log().await,
            ChaosFault::LogBitFlipped => self.flip_bit("log", "log").await,
            ChaosFault::SnapshotBitFlipped => self.flip_bit("snapshots", "snapshot").await,
            ChaosFault::DiskEmptied => self.empty_disk().await,
            ChaosFault::RollingRestart => self.rolling_restart().await,
            ChaosFault::NodeAdded => self.add_node().await,
            ChaosFault::NodeRemoved => {
                let id = self.pick_follower().await;
                self.remove_node(id).await;
            }
            ChaosFault::LeaderRemoved => {
                let id = self.leader().await;
                self.remove_node(id).await;
            }
            ChaosFault::FailoverWhile(dependency_fault) => self.fail_over(dependency_fault).await,
        }
    }

    async fn pick_follower(&mut self) -> u64 {
        let followers = self.followers().await;
        self.pick(&followers)
    }

    async fn kill_and_restart(&mut self, id: u64) {
        self.cluster.kill_9(id);
        self.sleep_random(0, MAX_DOWNTIME_MS).await;
        self.cluster.start_node(id);
    }

    async fn kill_and_restart_all(&mut self) {
        let from_ms = Clock::Steady.now();
        let members = self.members.clone();
        for id in &members {
            self.cluster.kill_9(*id);
        }
        for id in &members {
            self.cluster.start_node(*id);
        }
        for id in &members {
            self.cluster.wait_until_ready(*id).await;
        }
        let ttl_ms = self.cluster.settings.timings.checkout_ttl_ms;
        let mut until_ms = Clock::Steady.now() + RECLAIM_MARGIN_MS;
        // Engines renew after a third of the TTL. A machine that starts its nodes too slowly for the
        // other two thirds is overloaded, which the guarantees exclude.
        if !self.plan.checks_denials && until_ms > from_ms + ttl_ms * 2 / 3 {
            until_ms += ttl_ms;
        }
        self.checker.note_outage(Outage { span_ms: from_ms..until_ms, engines: None });
    }

    /// Pauses node `id` for longer than its lease.
    async fn pause_and_resume(&mut self, id: u64) {
        let lease_ms = self.cluster.settings.timings.lease_ms;
        self.cluster.process(id).pause();
        self.sleep_random(lease_ms * 3 / 2, lease_ms * 4).await;
        self.cluster.process(id).resume();
    }

    /// Pauses all nodes for longer than their leases.
    async fn pause_and_resume_all(&mut self) {
        let from_ms = Clock::Steady.now();
        let lease_ms = self.cluster.settings.timings.lease_ms;
        for id in &self.members {
            self.cluster.process(*id).pause();
        }
        self.sleep_random(lease_ms * 11 / 10, lease_ms * 3 / 2).await;
        for id in &self.members {
            self.cluster.process(*id).resume();
        }
        let span_ms = from_ms..Clock::Steady.now() + RESUMPTION_MS;
        self.checker.note_outage(Outage { span_ms, engines: None });
    }

    async fn rolling_restart(&mut self) {
        for id in self.members.clone() {
            self.cluster.stop(id).await;
            self.cluster.start_node(id);
            self.cluster.wait_until_ready(id).await;
        }
    }
}

/// How long an engine may take to find a node that is back, and to reclaim its checkout there.
const RECLAIM_MARGIN_MS: u64 = 2_000;
