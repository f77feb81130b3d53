//! Watches the Raft core and the disk: who leads, who is a member, and whether this node must end.
//!
//! openraft's core is a task. If this task dies, the process keeps running, but consensus answers
//! nothing. The watchdog notices that and reports it through `Consensus::wait_for_failure`. The owner of the
//! process must then end the process.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use leasehold_core::id::NodeId;
use openraft::alias;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use crate::consensus::Consensus;
use crate::disk::{LogStorage, SnapshotStorage};
use crate::error::FatalError;
use crate::peers::PeerChannelCache;
use crate::state_machine::LedgerStateMachine;
use crate::types::{Peer, Raft, TypeConfig};

/// Who leads, as this node knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    pub term: u64,
    pub leader: Option<(NodeId, Peer)>,
    pub is_leader: bool,
    /// This node leads, and has applied an entry of its own term. So it has also applied every
    /// entry that was committed before.
    pub is_ready: bool,
}

pub(crate) type Metrics = openraft::RaftMetrics<TypeConfig>;
pub(crate) type MetricsReceiver = alias::WatchReceiverOf<TypeConfig, Metrics>;

/// How often a running sync is checked: much shorter than the limit for a stall.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How often the newest snapshot is checked. Someone may empty or delete the file while the node
/// runs. The next start needs the snapshot, because older entries are purged from the log.
const SNAPSHOT_CHECK_INTERVAL: Duration = Duration::from_secs(30);

pub(crate) struct RaftWatchdog {
    pub(crate) node: NodeId,
    pub(crate) log: Arc<dyn LogStorage>,
    pub(crate) snapshots: Arc<dyn SnapshotStorage>,
    pub(crate) raft: Raft,
    pub(crate) stall_timeout: Duration,
    pub(crate) machine: Arc<LedgerStateMachine>,
    pub(crate) metrics: MetricsReceiver,
    pub(crate) channels: PeerChannelCache,
    /// The members of the cluster at the last check.
    pub(crate) members: BTreeSet<u64>,
    pub(crate) leadership: watch::Sender<Leadership>,
    pub(crate) fatal: watch::Sender<Option<FatalError>>,
}

impl RaftWatchdog {
    /// Runs until the core ends, by request or by failure.
    pub(crate) async fn run(mut self) {
        let mut failed = self.log.watch_failure();
        let mut interval = tokio::time::interval(STALL_CHECK_INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut stalled = Duration::ZERO;
        let mut snapshots = tokio::time::interval(SNAPSHOT_CHECK_INTERVAL);
        let cause = loop {
            if let Some(error) = failed.borrow_and_update().clone() {
                break Some(FatalError::Storage(error));
            }
            if let Err(end) = self.process_metrics() {
                break to_fatal_error(&end);
            }
            tokio::select! {
                biased;
                _ = failed.changed() => {}
                changed = self.metrics.changed() => if changed.is_err() {
                    break to_fatal_error(&Fatal::Panicked);
                },
                _ = snapshots.tick() => self.ensure_snapshot().await,
                _ = interval.tick() => {
                    let running = self.log.current_sync_duration();
                    stalled = accumulate_stall_time(stalled, running);
                    if stalled > self.stall_timeout {
                        let limit_ms = self.stall_timeout.as_millis();
                        break Some(FatalError::Stalled { for_ms: running.as_millis(), limit_ms });
                    }
                }
            }
        };
        // This node must no longer be taken for the leader.
        self.leadership.send_modify(|leadership| {
            *leadership = Leadership { term: leadership.term, ..Leadership::default() };
        });
        // A ledger at a level that this node can't apply is the real cause: the core reports less.
        let cause = cause.map(|cause| {
            self.machine.unsupported_level().map_or(cause, FatalError::UnsupportedLevel)
        });
        if let Some(cause) = cause {
            // The report comes first, because the log may be what has failed.
            self.fatal.send_replace(Some(cause.clone()));
            tracing::error!(error = %cause, "consensus has failed on this node, so its process ends");
        }
    }

    async fn ensure_snapshot(&self) {
        if self.snapshots.is_intact() {
            return;
        }
        metrics::counter!("leasehold_disk_files_repaired_total").increment(1);
        tracing::error!(
            "the newest snapshot was emptied or deleted while this node runs. The node writes \
             another one. Keep clean-up jobs out of the data directory"
        );
        // An error means that the core has stopped, which the metrics report.
        drop(self.raft.trigger().snapshot().await);
    }

    /// Publishes who leads, and drops the channels to removed members. Returns an error if the Raft
    /// core has ended.
    fn process_metrics(&mut self) -> Result<(), Fatal<TypeConfig>> {
        let metrics = self.metrics.borrow_watched();
        metrics.running_state.clone()?;
        let leadership = leadership_from_metrics(self.node, &metrics);
        let membership = metrics.membership_config.membership();
        let members: BTreeSet<u64> = membership.nodes().map(|(id, _)| *id).collect();
        drop(metrics);
        let former = std::mem::replace(&mut self.members, members);
        former.difference(&self.members).for_each(|peer| self.channels.remove(*peer));
        self.leadership.send_if_modified(|known| {
            let is_new = *known != leadership;
            *known = leadership;
            is_new
        });
        Ok(())
    }
}

impl Drop for RaftWatchdog {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let reason = "its watchdog has panicked".to_owned();
            self.fatal.send_replace(Some(FatalError::Core { reason }));
        }
    }
}

impl Consensus {
    /// Whether a sync of the log has been running for longer than any disk that works needs.
    #[must_use]
    pub fn is_disk_stalled(&self) -> bool {
        self.inner
            .log
            .upgrade()
            .is_some_and(|log| log.current_sync_duration() > STALL_CHECK_INTERVAL)
    }

    /// Resolves when the Raft core, which votes and writes the log, responds. If the core has
    /// stopped, this never resolves.
    pub async fn ping_core(&self) {
        if self.inner.raft.with_raft_state(|_| ()).await.is_err() {
            std::future::pending().await
        }
    }
}

/// How long the checks have found the same sync unfinished, after one more check. `stalled` is the
/// result of the check before, and `running` is the time since the sync began.
///
/// If the process is paused during a sync, `running` includes the pause, though the disk is fine.
/// So each check adds a fixed time, and not the time that has passed since the last check.
fn accumulate_stall_time(stalled: Duration, running: Duration) -> Duration {
    if running > STALL_CHECK_INTERVAL { stalled + STALL_CHECK_INTERVAL } else { Duration::ZERO }
}

fn to_fatal_error(end: &Fatal<TypeConfig>) -> Option<FatalError> {
    match end {
        Fatal::Stopped => None,
        Fatal::StorageError(_) | Fatal::Panicked => {
            Some(FatalError::Core { reason: end.to_string() })
        }
    }
}

fn leadership_from_metrics(node: NodeId, metrics: &Metrics) -> Leadership {
    let membership = metrics.membership_config.membership();
    let leader =
        metrics.current_leader.and_then(|id| Some((NodeId(id), membership.get_node(&id)?.clone())));
    let is_leader = metrics.state.is_leader() && metrics.current_leader == Some(node.0);
    let applied = metrics.last_applied.map(|id| *id.committed_leader_id());
    let is_own = applied
        .is_some_and(|leader| leader.term == metrics.current_term && leader.node_id == node.0);
    Leadership { term: metrics.current_term, leader, is_leader, is_ready: is_leader && is_own }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A pause of the process counts as one check. Regression: a node was paused for 12 s during a
    /// sync. Then the node ended itself because of a stalled disk, though the disk was fast.
    #[test]
    fn a_paused_process_does_not_count_as_a_stalled_disk() {
        let after_pause = accumulate_stall_time(Duration::ZERO, Duration::from_secs(12));
        assert_eq!(after_pause, STALL_CHECK_INTERVAL);
        assert_eq!(accumulate_stall_time(after_pause, Duration::ZERO), Duration::ZERO);
    }

    #[test]
    fn a_sync_that_many_checks_find_unfinished_is_a_stall() {
        // 21 checks, one each half second.
        let running = (2..=22).map(|check| check * STALL_CHECK_INTERVAL);
        let stalled = running.fold(Duration::ZERO, accumulate_stall_time);
        assert!(stalled > Duration::from_secs(10), "{stalled:?}");
    }
}
