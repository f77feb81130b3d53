//! What the grantor notes for operators. `observer.rs` fills it. No right to units depends on it.

use leasehold_ledger::time::Moment;
use leasehold_ledger::usage::peaks::PeakTracker;
use leasehold_messages::activity::RecentCalls;

use crate::GrantorCounters;
use crate::activity::{ActivityLog, DenialRepeats};
use crate::calls::stale_copies::StaleCopies;
use crate::engines::EngineTable;

/// How long a peak of units in use is remembered. This is longer than the time between two
/// heartbeats, and between two published states of the grantor, so neither misses a peak.
const PEAKS_WINDOW_MS: u64 = 2_000;

#[derive(Debug)]
pub(crate) struct Observations {
    pub(crate) counters: GrantorCounters,
    pub(crate) peaks: PeakTracker,
    pub(crate) engines: EngineTable,
    /// What the leader needs for the cluster's history.
    pub(crate) activity: ActivityLog,
    pub(crate) recent_calls: RecentCalls,
    pub(crate) denial_repeats: DenialRepeats,
    pub(crate) stale_copies: StaleCopies,
}

impl Default for Observations {
    fn default() -> Self {
        Self {
            counters: GrantorCounters::default(),
            peaks: PeakTracker::new(PEAKS_WINDOW_MS),
            engines: EngineTable::default(),
            activity: ActivityLog::default(),
            recent_calls: RecentCalls::default(),
            denial_repeats: DenialRepeats::default(),
            stale_copies: StaleCopies::default(),
        }
    }
}

impl Observations {
    /// The lease has ended, so no call counts here any more.
    pub(crate) fn drop_calls(&mut self, now: Moment) {
        self.activity.drop_calls(now);
        self.stale_copies = StaleCopies::default();
    }
}
