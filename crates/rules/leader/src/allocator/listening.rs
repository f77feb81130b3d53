//! A leader listens before it ends a lease.
//!
//! While no entry can be committed, no node can renew its lease. If the leader ended the overdue
//! leases as soon as it could, it would freeze the units of healthy nodes for a checkout's lifetime.
//! So it first commits for a while, and the heartbeats of those nodes come first. To end a lease
//! later is always safe. With the default timings:
//!
//! | time | event |
//! |--:|---|
//! | 0 s | the quorum is lost |
//! | 13 s | the leader commits again, and all leases are overdue |
//! | 14 s | the nodes that run have renewed their leases |
//! | 16 s | the leader ends the other leases |

use leasehold_ledger::Replica;
use leasehold_ledger::time::{Moment, Now, Timings};

use super::Allocator;
use super::due_commands::freeze_expired_leases;

/// A time in which this leader has committed without a long gap.
#[derive(Clone, Copy, Debug)]
pub(super) struct CommitStreak {
    first: Moment,
    last: Moment,
}

impl Allocator {
    pub(super) fn record_commit(&mut self, now: Moment, replica: &Replica) {
        let timings = replica.ledger.wait_timings().unwrap_or_default();
        let first = self.unbroken_streak(now, &timings).map_or(now, |streak| streak.first);
        self.commit_streak = Some(CommitStreak { first, last: now });
    }

    /// Whether each node that runs has had the time to renew its lease.
    pub(super) fn has_listened(&self, now: Moment, replica: &Replica) -> bool {
        let Some(timings) = replica.ledger.wait_timings() else { return false };
        self.committing_ms(now, &timings) >= timings.listen_ms()
    }

    /// For how long this leader has committed without a long gap.
    pub(super) fn committing_ms(&self, now: Moment, timings: &Timings) -> u64 {
        self.unbroken_streak(now, timings).map_or(0, |streak| now.since(streak.first))
    }

    /// Whether to propose an empty entry, only to find out whether it commits. That is needed if a
    /// lease is about to end, and no heartbeats of other nodes are being committed.
    pub(super) fn needs_trial_commit(&self, now: Now, replica: &Replica) -> bool {
        let Some(timings) = replica.ledger.wait_timings() else { return false };
        let is_idle = self
            .commit_streak
            .is_none_or(|streak| now.steady.since(streak.last) > timings.listen_ms());
        let soon = Now { steady: now.steady + timings.lease_ms / 2, ..now };
        is_idle && !freeze_expired_leases(soon, replica).is_empty()
    }

    /// Half a lease is long enough for a commit on slow disks, and too short to cost a node its lease.
    fn unbroken_streak(&self, now: Moment, timings: &Timings) -> Option<CommitStreak> {
        self.commit_streak.filter(|streak| now.since(streak.last) <= timings.lease_ms / 2)
    }
}
