//! Election backoff: keeps a node from interrupting an election that only waits for slow disks.
//!
//! openraft's election timeout is fixed, but an election takes two syncs in a row: the candidate's
//! vote, and then the voters'. With syncs of 1 s and a timeout of 0.9 s, each node would start the
//! next election as soon as its vote is on disk. So a node whose vote took 1 s pauses for 2 s, and
//! for one more election timeout after each election that has failed.
//!
//! Every election that a timeout starts begins with a pre-vote, and `peers/client.rs` sends none
//! during a pause. The node still votes for others. With fast disks, the first pause ends long
//! before the election timeout, so it doesn't delay a failover.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// Decides when this node may ask for pre-votes. Clones share the state.
#[derive(Clone, Debug, Default)]
pub(crate) struct ElectionPacer {
    election_max: Duration,
    state: Arc<Mutex<PacerState>>,
}

#[derive(Debug, Default)]
struct PacerState {
    paused_until: Option<Instant>,
    /// The term of this node's last vote. `None` once a leader is known.
    election_term: Option<u64>,
    failed_elections: u32,
    /// How long the last append took to reach this node's disk.
    append_latency: Duration,
    /// How long this leader's last commit took, which shows how fast its followers' disks are.
    commit_latency: Duration,
}

/// Enough for two syncs of 2 s. After a longer pause, the default lease would end before the next
/// election does.
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// A voter may have to finish another sync before it syncs its vote.
const SYNCS_PER_VOTE: u32 = 2;
/// The successor syncs the end of the log, perhaps after another sync. Then it syncs its vote, and
/// the voters sync theirs.
const SYNCS_PER_TRANSFER: u32 = 4;

impl ElectionPacer {
    pub(crate) fn new(election_max: Duration) -> Self {
        Self { election_max, state: Arc::default() }
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.lock().paused_until.is_some_and(|until| Instant::now() < until)
    }

    /// Pauses after this node has voted in `term`. The vote took `latency` to reach the disk.
    pub(crate) fn pause_after_vote(&self, term: u64, latency: Duration) {
        let mut state = self.lock();
        if state.election_term.replace(term).is_some_and(|previous| previous < term) {
            state.failed_elections = state.failed_elections.saturating_add(1);
        }
        let pause = SYNCS_PER_VOTE * latency + state.failed_elections * self.election_max;
        state.paused_until = Some(Instant::now() + pause.min(MAX_PAUSE));
    }

    /// Pauses for the time that a leadership transfer will wait for disks, and returns that time.
    pub(crate) fn pause_for_transfer(&self) -> Duration {
        let mut state = self.lock();
        let latency = state.append_latency.max(state.commit_latency);
        let pause = (SYNCS_PER_TRANSFER * latency).min(MAX_PAUSE);
        state.paused_until = state.paused_until.max(Some(Instant::now() + pause));
        pause
    }

    /// Ends the pause and the backoff, because an election has succeeded.
    pub(crate) fn on_new_leader(&self) {
        let mut state = self.lock();
        *state = PacerState { append_latency: state.append_latency, ..PacerState::default() };
    }

    pub(crate) fn record_append(&self, latency: Duration) {
        self.lock().append_latency = latency;
    }

    pub(crate) fn record_commit(&self, latency: Duration) {
        self.lock().commit_latency = latency;
    }

    fn lock(&self) -> MutexGuard<'_, PacerState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_pause_grows_with_each_failed_election_until_a_leader_is_known() {
        let second = Duration::from_secs(1);
        let pacer = ElectionPacer::new(second);
        let pause_s = |term| {
            pacer.pause_after_vote(term, second);
            (pacer.lock().paused_until.unwrap() - Instant::now()).as_secs()
        };
        assert_eq!([1, 1, 2, 3, 4, 5].map(pause_s), [2, 2, 3, 4, 5, 5]);
        assert!(pacer.is_paused());
        pacer.on_new_leader();
        assert!(!pacer.is_paused());
        assert_eq!(pause_s(6), 2);
    }
}
