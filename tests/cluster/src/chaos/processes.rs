//! Faults of processes: killed, paused, restarted.

use std::time::{Duration, Instant};

use super::network::Cut;
use super::{Chaos, Fault};

/// The longest time until a service manager or an operator starts a killed node again.
const AWAY_MS: u64 = 6_000;

impl Chaos {
    /// Makes this fault. Returns whether the design promises that it loses no call.
    pub(super) async fn inflict(&mut self, fault: Fault) -> bool {
        match fault {
            Fault::NodeKilled => {
                let id = self.pick_follower().await;
                self.kill(id).await;
            }
            Fault::LeaderKilled => {
                let id = self.leader().await;
                self.kill(id).await;
            }
            Fault::AllNodesKilled => return self.kill_all().await,
            Fault::NodePaused => {
                let id = self.pick_follower().await;
                self.pause(id).await;
            }
            Fault::LeaderPaused => {
                let id = self.leader().await;
                self.pause(id).await;
            }
            Fault::NodeCutOff => {
                let id = self.pick_follower().await;
                self.cut_off(id, Cut::Both).await;
            }
            Fault::LeaderCutOff => {
                let id = self.leader().await;
                self.cut_off(id, Cut::Both).await;
            }
            // A cut in one direction may hit any member, also the leader.
            Fault::NodeNotHeard => {
                let id = self.pick_any();
                self.cut_off(id, Cut::From).await;
            }
            Fault::NodeHearsNobody => {
                let id = self.pick_any();
                self.cut_off(id, Cut::To).await;
            }
            Fault::EnginesCutOff => self.cut_off_engines(Cut::Both).await,
            Fault::EnginesCutOffOneWay => self.cut_off_engines(Cut::From).await,
            Fault::ConnectionsReset => self.reset_all().await,
            Fault::SlowNetwork => self.slow_network_down().await,
            Fault::DiskFull => self.fill_disk().await,
            Fault::DiskStalled => self.stall_disk().await,
            Fault::DiskSlow => self.slow_disk_down().await,
            Fault::DiskFailing => self.break_disk().await,
            Fault::LogTruncated => self.truncate_log().await,
            Fault::LogFlipped => self.flip_bit("log", "log").await,
            Fault::SnapshotFlipped => self.flip_bit("snapshots", "snapshot").await,
            Fault::DiskEmptied => self.empty_disk().await,
            Fault::RollingRestart => self.restart_all().await,
            Fault::NodeAdded => self.add_node().await,
            Fault::NodeRemoved => {
                let id = self.pick_follower().await;
                self.remove_node(id).await;
            }
            Fault::LeaderRemoved => {
                let id = self.leader().await;
                self.remove_node(id).await;
            }
            Fault::FailoverWhile(breakdown) => self.fail_over(breakdown).await,
        }
        true
    }

    async fn pick_follower(&mut self) -> u64 {
        let followers = self.followers().await;
        self.pick(&followers)
    }

    async fn kill(&mut self, id: u64) {
        self.cluster.kill_9(id);
        self.pass_some_time(0, AWAY_MS).await;
        self.cluster.start_node(id);
    }

    /// Kills all nodes, and starts them again. Returns whether they were back in time for all
    /// calls. Engines renew after a third of a checkout's lifetime, so calls bear the other two
    /// thirds.
    async fn kill_all(&mut self) -> bool {
        let began = Instant::now();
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
        let timings = self.cluster.shape.timings;
        let kept = Duration::from_millis(timings.checkout_ttl_ms * 2 / 3) - RECLAIM;
        began.elapsed() <= kept
    }

    /// Pauses node `id` for longer than its lease.
    async fn pause(&mut self, id: u64) {
        let lease_ms = self.cluster.shape.timings.lease_ms;
        self.cluster.process(id).pause();
        self.pass_some_time(lease_ms * 3 / 2, lease_ms * 4).await;
        self.cluster.process(id).resume();
    }

    async fn restart_all(&mut self) {
        for id in self.members.clone() {
            self.cluster.stop(id).await;
            self.cluster.start_node(id);
            self.cluster.wait_until_ready(id).await;
        }
    }
}

/// How long an engine may take to find a restarted node, and to reclaim its checkout there.
const RECLAIM: Duration = Duration::from_secs(2);
