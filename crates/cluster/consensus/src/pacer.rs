//! Election backoff: keeps a node from interrupting an election that only waits for slow disks.
//!
//! openraft's election timeout is fixed, but an election takes two syncs in a row: the candidate's
//! vote, and then the voters'. With syncs of 1 s and a timeout of 0.9 s, each node would start the
//! next election as soon as its vote is on disk. So a node whose vote took 1 s pauses for 2 s, and
//! for one more election timeout after each election that has failed.
//!
//! A node that grants a pre-vote or votes also *yields* to that election for two syncs: it pauses, and
//! grants no pre-vote to a rival. A candidate is silent while it syncs its own vote, so a rival in the
//! same term could depose it just after it has won.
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
    /// Set if this node has yielded since it last had a leader.
    yields_until: Option<Instant>,
    /// The candidate that got the first pre-vote.
    first_candidate: Option<u64>,
    /// How long the last append took to reach this node's disk.
    append_latency: Duration,
    /// How long this leader's last commit took, which shows how fast its followers' disks are.
    commit_latency: Duration,
}

/// A request for a pre-vote that Raft would grant.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PreVote {
    pub(crate) candidate: u64,
    pub(crate) last_entry_term: u64,
    /// Whether the candidate's log is ahead of this node's.
    pub(crate) has_longer_log: bool,
    pub(crate) voters: usize,
}

const MAX_VOTERS_WITH_A_QUORUM_OF_TWO: usize = 3;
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
        let state = self.lock();
        state.paused_until.max(state.yields_until).is_some_and(|until| Instant::now() < until)
    }

    /// Pauses after this node has voted in `term`. The vote took `latency` to reach the disk.
    pub(crate) fn pause_after_vote(&self, term: u64, latency: Duration) {
        let mut state = self.lock();
        if state.election_term.replace(term).is_some_and(|previous| previous < term) {
            state.failed_elections = state.failed_elections.saturating_add(1);
        }
        let pause = SYNCS_PER_VOTE * latency + state.failed_elections * self.election_max;
        state.paused_until = Some(Instant::now() + pause.min(MAX_PAUSE));
        state.yield_for_a_vote(latency);
    }

    /// Whether a pre-vote may be granted. After the first, this node yields for as long as its own
    /// disk would take for a vote. It does so only once, because a candidate that reaches no quorum
    /// asks again and again.
    pub(crate) fn admit_pre_vote(&self, request: PreVote) -> bool {
        let mut state = self.lock();
        if let Some(until) = state.yields_until {
            let is_urgent = match state.election_term {
                // An entry of that term shows that its election is over.
                Some(term) => request.last_entry_term >= term,
                // The first candidate may lack a quorum without this rival, which has rejected it.
                None => request.has_longer_log && request.voters > MAX_VOTERS_WITH_A_QUORUM_OF_TWO,
            };
            return is_urgent
                || state.first_candidate == Some(request.candidate)
                || until <= Instant::now();
        }
        state.first_candidate = Some(request.candidate);
        let latency = state.append_latency;
        state.yield_for_a_vote(latency);
        true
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
        let mut state = self.lock();
        state.append_latency = latency;
        // The old leader has outlasted the candidate.
        state.yields_until.take_if(|until| *until <= Instant::now());
    }

    pub(crate) fn record_commit(&self, latency: Duration) {
        self.lock().commit_latency = latency;
    }

    fn lock(&self) -> MutexGuard<'_, PacerState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PacerState {
    fn yield_for_a_vote(&mut self, sync_latency: Duration) {
        self.yields_until = Some(Instant::now() + (SYNCS_PER_VOTE * sync_latency).min(MAX_PAUSE));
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

    #[tokio::test(start_paused = true)]
    async fn a_node_with_a_slow_disk_yields_after_its_first_pre_vote_and_after_a_vote() {
        let second = Duration::from_secs(1);
        let pacer = ElectionPacer::new(second);
        pacer.record_append(second);
        let admits = |request| pacer.admit_pre_vote(request);
        let first = PreVote { candidate: 2, last_entry_term: 1, has_longer_log: false, voters: 3 };
        let rival = PreVote { candidate: 3, has_longer_log: true, ..first };
        assert_eq!([first, rival, first].map(admits), [true, false, true]);
        assert!(pacer.is_paused());
        assert!(admits(PreVote { voters: 5, ..rival }));

        tokio::time::advance(2 * second).await;
        assert!(admits(first) && admits(rival) && !pacer.is_paused());

        pacer.pause_after_vote(2, second);
        assert_eq!([rival, PreVote { last_entry_term: 2, ..rival }].map(admits), [false, true]);
    }
}
