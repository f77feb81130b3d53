//! A node lease as its holder sees it: until when this node may grant license units. The node
//! checks it before every grant and renewal, and `renewal.rs` reports heartbeats to it.
//!
//! The lease is measured from when the newest acknowledged heartbeat was *sent*, so it ends here
//! before it ends at the leader. It lasts T(1−ρ) − m, with lease duration T, maximum clock drift ρ
//! and margin m. With the defaults (10 s, 1 %, 250 ms), a heartbeat that was sent at 1.00 s allows
//! granting until 10.65 s, however late its acknowledgement arrives.
//!
//! Time is measured on the steady (monotonic) clock, which may stand still while a virtual machine
//! is frozen. The wall clock serves only to detect such a pause. After a pause, the lease is
//! invalid until a heartbeat that was sent after the pause is acknowledged.

use std::collections::VecDeque;

use leasehold_ledger::id::Epoch;
use leasehold_ledger::time::{Moment, Now, Timings};

/// A node lease, and the clock readings that show until when it allows the node to grant units.
#[derive(Clone, Debug, Default)]
pub(crate) struct LocalLease {
    open: Option<OpenLeaseState>,
    /// Set after a pause of the steady clock: the sequence number of the newest heartbeat sent
    /// before the node noticed that pause. Nothing is granted until a heartbeat with a higher
    /// number is acknowledged. Earlier heartbeats prove nothing: after a pause of a minute, a
    /// heartbeat from before the pause is a minute old, but the steady clock shows it as just sent.
    paused_after_seq: Option<u64>,
    /// Both clocks at the last call of `detect_pause`.
    last_clock_check: Option<Now>,
    /// Both clocks when the newest acknowledged heartbeat was sent.
    last_confirmed: Option<Now>,
    missed_time: MissedTime,
}

/// Time that the steady clock has missed since the newest acknowledged heartbeat was sent. This
/// time also uses up the autonomy (the grace period in which an isolated node may keep granting),
/// because an isolated node has no later heartbeat to count from.
#[derive(Clone, Copy, Debug, Default)]
struct MissedTime {
    /// Both clocks when that heartbeat was sent. Each pause that is added to `ms` is also added to
    /// this wall clock reading, so that the next check does not find the same pause again.
    since: Option<Now>,
    ms: u64,
}

#[derive(Clone, Debug)]
struct OpenLeaseState {
    epoch: Epoch,
    last_seq: u64,
    /// The number of the newest heartbeat that was answered.
    last_answered_seq: u64,
    /// Unacknowledged heartbeats, the oldest first. Each is removed when its `grant_until` has
    /// passed, so there are only as many as are sent in the time of a lease.
    in_flight: VecDeque<SentHeartbeat>,
    /// Until when the newest acknowledged heartbeat allows granting.
    grant_until: Option<Moment>,
}

#[derive(Clone, Copy, Debug)]
struct SentHeartbeat {
    seq: u64,
    sent_at: Now,
    /// Until when an acknowledgement would allow granting. This uses the timings (lease duration,
    /// drift, margin) known at sending. Even if operators lengthen the lease later, the leader may
    /// not know that yet, and may expire the lease by the old timings.
    grant_until: Moment,
}

impl LocalLease {
    pub(crate) fn epoch(&self) -> Option<Epoch> {
        self.open.as_ref().map(|open| open.epoch)
    }

    pub(crate) fn start(&mut self, epoch: Epoch) {
        debug_assert!(self.open.is_none(), "the previous lease must have ended");

        self.open = Some(OpenLeaseState {
            epoch,
            last_seq: 0,
            last_answered_seq: 0,
            in_flight: VecDeque::new(),
            grant_until: None,
        });
        // The new epoch numbers its heartbeats from 1. If the steady clock stood still, each of
        // them is sent after that pause, so any of them may confirm the lease.
        self.paused_after_seq = self.paused_after_seq.map(|_| 0);
    }

    pub(crate) fn end(&mut self) {
        self.open = None;
    }

    /// Whether units may be granted at this moment.
    pub(crate) fn may_grant(&mut self, now: Now, timings: &Timings) -> bool {
        self.detect_pause(now, timings);
        // `grant_until` was calculated with the timings known when the heartbeat was sent. So check
        // with the current timings, too. The margin covers pauses that are too short to detect. If
        // the margin has grown, `detect_pause` already ignores longer pauses, so the lease must end
        // earlier at once.
        let is_within_window =
            |sent_at: Now| now.steady < sent_at.steady + timings.grant_window_ms();
        self.paused_after_seq.is_none()
            && self.grant_until().is_some_and(|until| now.steady < until)
            && self.last_confirmed.is_some_and(is_within_window)
    }

    /// How long ago the newest acknowledged heartbeat was sent, including pauses that the steady
    /// clock missed. `None`: no heartbeat of this lease was acknowledged yet.
    pub(crate) fn silent_ms(&mut self, now: Now, timings: &Timings) -> Option<u64> {
        self.detect_pause(now, timings);
        let sent_at = self.last_confirmed_in_epoch()?;
        Some(now.steady.since(sent_at.steady).saturating_add(self.missed_time.ms))
    }

    /// When `silent_ms` reaches `duration_ms`.
    pub(crate) fn silence_deadline(&self, duration_ms: u64) -> Option<Moment> {
        let sent_at = self.last_confirmed_in_epoch()?;
        Some(sent_at.steady + duration_ms.saturating_sub(self.missed_time.ms))
    }

    /// Like `last_confirmed`, but `None` if that heartbeat belongs to an earlier lease.
    fn last_confirmed_in_epoch(&self) -> Option<Now> {
        if self.grant_until().is_some() { self.last_confirmed } else { None }
    }

    /// Whether to send a heartbeat now, because a pause was detected and no heartbeat has been sent
    /// since.
    pub(crate) fn needs_heartbeat(&self) -> bool {
        let last_seq = self.open.as_ref().map(|open| open.last_seq);
        last_seq.is_some() && last_seq == self.paused_after_seq
    }

    pub(crate) fn grant_until(&self) -> Option<Moment> {
        self.open.as_ref().and_then(|open| open.grant_until)
    }

    /// Whether the steady clock was seen to stand still, so that its time can't be trusted yet.
    pub(crate) fn has_unconfirmed_pause(&mut self, now: Now, timings: &Timings) -> bool {
        self.detect_pause(now, timings);
        self.is_after_pause()
    }

    /// The same, as of the last check.
    pub(crate) fn is_after_pause(&self) -> bool {
        self.paused_after_seq.is_some()
    }

    /// When the newest acknowledged heartbeat was sent.
    pub(crate) fn confirmed_at(&self) -> Option<Moment> {
        self.last_confirmed.map(|sent_at| sent_at.steady)
    }

    /// Whether a heartbeat may still get an answer that extends the lease.
    pub(crate) fn has_heartbeat_in_flight(&self) -> bool {
        self.open.as_ref().is_some_and(|open| !open.in_flight.is_empty())
    }

    /// Records a heartbeat as sent now, under a new number. Returns the epoch, this number, and the
    /// number of the newest heartbeat that was answered.
    pub(crate) fn record_sent(&mut self, now: Now, timings: &Timings) -> Option<(Epoch, u64, u64)> {
        let open = self.open.as_mut()?;
        open.last_seq += 1;
        let grant_until = now.steady + timings.grant_window_ms();
        open.in_flight.push_back(SentHeartbeat { seq: open.last_seq, sent_at: now, grant_until });
        while open.in_flight.front().is_some_and(|oldest| oldest.grant_until <= now.steady) {
            open.in_flight.pop_front();
        }
        Some((open.epoch, open.last_seq, open.last_answered_seq))
    }

    /// Records that a heartbeat was answered, whether or not the answer renews the lease.
    pub(crate) fn record_response(&mut self, seq: u64) {
        if let Some(open) = &mut self.open {
            open.last_answered_seq = open.last_answered_seq.max(seq);
        }
    }

    /// When this heartbeat was sent, if its answer would still extend the lease.
    pub(crate) fn sent_at(&self, seq: u64) -> Option<Moment> {
        let in_flight = &self.open.as_ref()?.in_flight;
        let heartbeat = in_flight.iter().find(|heartbeat| heartbeat.seq == seq)?;
        Some(heartbeat.sent_at.steady)
    }

    /// Records that a heartbeat was committed, and that the lease is live. The node may grant units
    /// until T(1−ρ) − m after it *sent* that heartbeat.
    pub(crate) fn acknowledge(&mut self, seq: u64) {
        let Some(open) = &mut self.open else { return };
        let heartbeat = open.in_flight.iter().find(|heartbeat| heartbeat.seq == seq).copied();
        let Some(SentHeartbeat { sent_at, grant_until, .. }) = heartbeat else { return };
        // Drop older heartbeats, too, so that their late acknowledgements can't shorten the lease.
        open.in_flight.retain(|heartbeat| heartbeat.seq > seq);
        open.grant_until = Some(grant_until);
        if self.paused_after_seq.is_some_and(|paused_after| seq > paused_after) {
            self.paused_after_seq = None;
        }
        if self.last_confirmed.is_none_or(|previous| previous.steady < sent_at.steady) {
            self.last_confirmed = Some(sent_at);
            self.missed_time = MissedTime { since: Some(sent_at), ms: 0 };
        }
    }

    /// Detects pauses of the machine that the steady clock did not count. There was such a pause if
    /// the wall clock has advanced further than the steady clock, by more than drift and margin
    /// explain. This is checked for the time since the last call. Several short pauses may add up,
    /// so it is also checked for the time since the newest acknowledged heartbeat.
    fn detect_pause(&mut self, now: Now, timings: &Timings) {
        // If the wall clock has stepped backward, shift the stored readings by the same amount.
        // Otherwise a step of -5 s and a later pause of 5 s would cancel out, and hide the pause.
        let in_flight = self.open.iter_mut().flat_map(|open| &mut open.in_flight);
        let send_times = in_flight.map(|heartbeat| &mut heartbeat.sent_at);
        let readings =
            self.last_confirmed.iter_mut().chain(send_times).chain(&mut self.missed_time.since);
        for reading in readings {
            let elapsed_ms = i64::try_from(now.steady.since(reading.steady)).unwrap_or(i64::MAX);
            reading.wall_ms = reading.wall_ms.min(now.wall_ms.saturating_sub(elapsed_ms));
        }
        let was_paused_since = |past: Option<Now>| {
            past.is_some_and(|past| was_steady_clock_paused(past, now, timings))
        };
        // Record a pause since the confirmed heartbeat only once. Otherwise each check would demand
        // a later heartbeat, and no answer would be enough.
        let is_pause_recorded = self.paused_after_seq.is_some();
        if was_paused_since(self.last_clock_check)
            || (!is_pause_recorded && was_paused_since(self.last_confirmed))
        {
            self.paused_after_seq = Some(self.open.as_ref().map_or(0, |open| open.last_seq));
        }
        self.last_clock_check = Some(now);
        self.missed_time.accumulate(now, timings);
    }
}

impl MissedTime {
    /// Adds what the steady clock has missed since the last call, if that is more than clock errors
    /// explain.
    fn accumulate(&mut self, now: Now, timings: &Timings) {
        let Some(since) = &mut self.since else { return };
        if !was_steady_clock_paused(*since, now, timings) {
            return;
        }
        let elapsed_ms = i64::try_from(now.steady.since(since.steady)).unwrap_or(i64::MAX);
        let missed_ms = now.wall_ms.saturating_sub(since.wall_ms).saturating_sub(elapsed_ms);
        since.wall_ms = since.wall_ms.saturating_add(missed_ms);
        self.ms = self.ms.saturating_add(missed_ms.unsigned_abs());
    }
}

/// Whether more time has passed on the wall clock than the steady clock and its errors explain.
fn was_steady_clock_paused(past: Now, now: Now, timings: &Timings) -> bool {
    let wall_ms = u64::try_from(now.wall_ms.saturating_sub(past.wall_ms)).unwrap_or(0);
    wall_ms
        > timings.longest_true_ms(now.steady.since(past.steady)).saturating_add(timings.margin_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Both clocks, `ms` after the steady clock started.
    fn at(ms: u64) -> Now {
        Now { steady: Moment(ms), wall_ms: 1_000_000 + i64::try_from(ms).unwrap() }
    }

    fn open() -> LocalLease {
        let mut lease = LocalLease::default();
        lease.start(Epoch(1));
        lease
    }

    #[test]
    fn the_right_to_grant_counts_from_the_sending_of_the_heartbeat() {
        let timings = Timings::default();
        let mut lease = open();
        assert!(!lease.may_grant(at(0), &timings), "no heartbeat was acknowledged yet");
        lease.record_sent(at(1_000), &timings);
        lease.acknowledge(1);
        let end = 1_000 + timings.grant_window_ms();
        assert!(lease.may_grant(at(end - 1), &timings));
        assert!(!lease.may_grant(at(end), &timings));
    }

    #[test]
    fn a_late_acknowledgement_never_shortens_the_lease() {
        let timings = Timings::default();
        let mut lease = open();
        lease.record_sent(at(1_000), &timings);
        lease.record_sent(at(2_000), &timings);
        lease.acknowledge(2);
        lease.acknowledge(1);
        assert_eq!(lease.grant_until(), Some(Moment(2_000 + timings.grant_window_ms())));
    }

    /// The grantor remembers each heartbeat whose answer could still extend the lease. Regression:
    /// it remembered only the newest 32. If a commit took longer than sending 32 heartbeats, no
    /// answer ever counted, and the node never got a lease.
    #[test]
    fn an_answer_counts_even_if_a_hundred_later_heartbeats_were_sent() {
        let timings = Timings { heartbeat_ms: 10, ..Timings::default() };
        let mut lease = open();
        for heartbeat in 0..100 {
            lease.record_sent(at(1_000 + 10 * heartbeat), &timings);
        }
        assert_eq!(lease.sent_at(1), Some(Moment(1_000)));
        lease.acknowledge(1);
        assert!(lease.may_grant(at(2_000), &timings));
        lease.record_sent(at(1_990 + timings.grant_window_ms()), &timings);
        let in_flight = lease.open.as_ref().unwrap().in_flight.len();
        assert_eq!(in_flight, 1, "an answer to an older heartbeat would come too late");
    }

    #[test]
    fn a_wall_clock_that_ran_ahead_stops_granting_until_a_later_heartbeat_is_acknowledged() {
        let timings = Timings::default();
        let mut lease = open();
        lease.record_sent(at(1_000), &timings);
        lease.acknowledge(1);
        assert!(lease.may_grant(at(1_100), &timings));
        lease.record_sent(at(1_150), &timings);
        let jumped = Now { steady: Moment(1_200), wall_ms: at(1_200).wall_ms + 60_000 };
        assert!(!lease.may_grant(jumped, &timings));
        lease.acknowledge(2);
        assert!(!lease.may_grant(jumped, &timings), "heartbeat 2 was sent before the jump");
        let later = Now { steady: Moment(1_300), wall_ms: jumped.wall_ms + 100 };
        lease.record_sent(later, &timings);
        lease.acknowledge(3);
        assert!(lease.may_grant(later, &timings));
    }

    /// The wall clock may run ahead of the steady clock by as much as ρ explains. Regression: a
    /// steady clock was slow by ρ, and the grantor checked it rarely. The wall clock had run ahead
    /// by more than the margin, so the grantor waited for a confirmation. Each further check
    /// demanded a later heartbeat, and the wait did not end.
    #[test]
    fn a_slow_steady_clock_is_not_taken_for_a_pause() {
        let timings = Timings { clock_drift_ppm: 60_000, margin_ms: 20, ..Timings::default() };
        let mut lease = open();
        lease.record_sent(at(1_000), &timings);
        lease.acknowledge(1);
        for seconds in 0..9 {
            let steady_ms = seconds * 944;
            let true_ms = seconds * 1_000;
            let now = Now { steady: Moment(1_000 + steady_ms), ..at(1_000 + true_ms) };
            assert!(lease.may_grant(now, &timings), "after {seconds} s");
        }
    }

    /// Several short pauses count like one long pause. Regression: a machine was paused repeatedly,
    /// each time for less than the margin. No single pause stopped the granting, and together the
    /// pauses extended the lease by their whole length.
    #[test]
    fn pauses_below_the_margin_add_up() {
        let timings = Timings::default();
        let mut lease = open();
        lease.record_sent(at(1_000), &timings);
        lease.acknowledge(1);
        let mut now = at(1_000);
        let mut may_grant = Vec::new();
        for _ in 0..3 {
            now.steady = now.steady + 10;
            now.wall_ms += 10 + 100; // paused for 100 ms
            may_grant.push(lease.may_grant(now, &timings));
        }
        assert_eq!(may_grant, [true, true, false]);
    }

    /// A pause counts in full, even if the wall clock was set back before. Regression: the wall
    /// clock was set back by less than the margin. A later pause was then noticed only if it was
    /// longer than the margin and that step together.
    #[test]
    fn a_small_step_back_of_the_wall_clock_does_not_hide_a_later_pause() {
        let timings = Timings::default();
        let step_ms = i64::try_from(timings.margin_ms * 9 / 10).unwrap();
        let mut lease = open();
        lease.record_sent(at(1_000), &timings);
        lease.acknowledge(1);
        let mut now = at(1_100);
        let mut may_grant = Vec::new();
        for by_ms in [-step_ms, step_ms, step_ms] {
            now.wall_ms += by_ms;
            may_grant.push(lease.may_grant(now, &timings));
        }
        assert_eq!(may_grant, [true, true, false]);
    }

    #[test]
    fn a_pause_is_noticed_though_the_wall_clock_was_set_back_before() {
        let timings = Timings::default();
        let mut lease = open();
        lease.record_sent(at(1_000), &timings);
        lease.acknowledge(1);
        assert!(lease.may_grant(at(1_000), &timings));
        let set_back = |ms: u64| Now { wall_ms: at(ms).wall_ms - 60_000, ..at(ms) };
        assert!(lease.may_grant(set_back(1_100), &timings));
        let mut now = set_back(1_100);
        let mut may_grant = true;
        for _ in 0..3 {
            now.wall_ms += 100;
            may_grant = lease.may_grant(now, &timings);
        }
        assert!(!may_grant);
    }

    #[test]
    fn a_clock_that_is_as_slow_as_allowed_was_not_paused() {
        let four_hours_later = |steady_ms| Now { steady: Moment(steady_ms), ..at(14_400_000) };
        let timings = Timings::default();
        assert!(!was_steady_clock_paused(at(0), four_hours_later(14_256_000), &timings));
        assert!(was_steady_clock_paused(at(0), four_hours_later(14_255_000), &timings));
    }
}
