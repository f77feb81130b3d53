//! The lease as its holder sees it. It counts from when heartbeats were sent, and is checked at
//! each use.

use std::collections::VecDeque;

use crate::id::Epoch;
use crate::time::{Moment, Now, Timings};

/// A node lease, and the clock readings that show until when it allows the node to grant units.
#[derive(Clone, Debug, Default)]
pub(crate) struct LocalLease {
    open: Option<OpenLeaseState>,
    /// Set if the steady clock stood still, as the wall clock has shown: the number of the newest
    /// heartbeat sent before the grantor noticed that pause. Nothing is granted until a heartbeat with
    /// a higher number is acknowledged. Earlier heartbeats prove nothing, because the steady clock
    /// may still show the time at which they were sent.
    paused_after_seq: Option<u64>,
    last_clock_check: Option<Now>,
    /// Both clocks when the newest acknowledged heartbeat was sent.
    last_confirmed: Option<Now>,
    missed_time: MissedTime,
}

/// Time that the steady clock has missed since the newest acknowledged heartbeat was sent. This
/// time uses up autonomy, too, because an isolated node has no later heartbeat to count from.
#[derive(Clone, Copy, Debug, Default)]
struct MissedTime {
    /// Both clocks when that heartbeat was sent. The wall clock is moved forward by `ms`, so that
    /// each pause is added once.
    since: Option<Now>,
    ms: u64,
}

#[derive(Clone, Debug)]
struct OpenLeaseState {
    epoch: Epoch,
    last_seq: u64,
    /// The number of the newest heartbeat that was answered.
    last_answered_seq: u64,
    /// Unanswered heartbeats: number, time of sending, and until when an answer would allow
    /// granting. That end is calculated with the timings known at sending, because a leader that
    /// knows no newer timings ends the lease by these. Heartbeats are removed when their end has
    /// passed, so there are only as many as are sent in the time of a lease.
    in_flight: VecDeque<(u64, Now, Moment)>,
    /// Until when the newest acknowledged heartbeat allows granting.
    grant_until: Option<Moment>,
}

impl LocalLease {
    pub(crate) fn epoch(&self) -> Option<Epoch> {
        self.open.as_ref().map(|open| open.epoch)
    }

    pub(crate) fn start(&mut self, epoch: Epoch) {
        debug_assert!(self.open.is_none(), "the previous lease must have ended");
        let sent = VecDeque::new();
        self.open = Some(OpenLeaseState {
            epoch,
            last_seq: 0,
            last_answered_seq: 0,
            in_flight: sent,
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
        // `until` was calculated with the timings known when the heartbeat was sent. If the margin
        // has become larger since, it counts at once, because `detect_pause` already tolerates
        // longer pauses.
        let is_within = |sent: Now| now.steady < sent.steady + timings.grant_window_ms();
        self.paused_after_seq.is_none()
            && self.grant_until().is_some_and(|until| now.steady < until)
            && self.last_confirmed.is_some_and(is_within)
    }

    /// How long ago the newest acknowledged heartbeat was sent, including pauses that the steady
    /// clock missed. `None`: no heartbeat of this lease was acknowledged yet.
    pub(crate) fn silent_ms(&mut self, now: Now, timings: &Timings) -> Option<u64> {
        self.detect_pause(now, timings);
        let sent = self.last_confirmed.filter(|_| self.grant_until().is_some())?;
        Some(now.steady.since(sent.steady).saturating_add(self.missed_time.ms))
    }

    /// When `silent_ms` reaches `for_ms`.
    pub(crate) fn silence_deadline(&self, for_ms: u64) -> Option<Moment> {
        let sent = self.last_confirmed.filter(|_| self.grant_until().is_some())?;
        Some(sent.steady + for_ms.saturating_sub(self.missed_time.ms))
    }

    /// Whether to send a heartbeat now, because no heartbeat sent so far can confirm the lease
    /// after a pause.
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
        self.paused_after_seq.is_some()
    }

    /// When the newest acknowledged heartbeat was sent.
    pub(crate) fn confirmed_at(&self) -> Option<Moment> {
        self.last_confirmed.map(|sent| sent.steady)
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
        open.in_flight.push_back((open.last_seq, now, now.steady + timings.grant_window_ms()));
        while open.in_flight.front().is_some_and(|(.., until)| *until <= now.steady) {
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
        let mut sent = self.open.as_ref()?.in_flight.iter();
        sent.find(|(sent, ..)| *sent == seq).map(|(_, sent, _)| sent.steady)
    }

    /// Records that a heartbeat was committed, and that the lease is live. The grantor may grant units
    /// until T(1−ρ) − m after it *sent* that heartbeat.
    pub(crate) fn acknowledge(&mut self, seq: u64) {
        let Some(open) = &mut self.open else { return };
        let known = open.in_flight.iter().find(|(sent, ..)| *sent == seq).copied();
        let Some((_, sent, until)) = known else { return };
        open.in_flight.retain(|(sent, ..)| *sent > seq);
        open.grant_until = Some(until);
        if self.paused_after_seq.is_some_and(|after| seq > after) {
            self.paused_after_seq = None;
        }
        if self.last_confirmed.is_none_or(|known| known.steady < sent.steady) {
            self.last_confirmed = Some(sent);
            self.missed_time = MissedTime { since: Some(sent), ms: 0 };
        }
    }

    /// Notices pauses of the machine that the steady clock did not count. There was such a pause if
    /// the wall clock ran ahead of the steady clock by more than the margin and the difference of
    /// their rates. Both clocks are compared with the last check, and with the heartbeat that the
    /// lease rests on, because several short pauses may add up.
    fn detect_pause(&mut self, now: Now, timings: &Timings) {
        // If the wall clock was set back, set the earlier readings back, too. Otherwise the step
        // would hide a later pause of the same length.
        let sent =
            self.open.iter_mut().flat_map(|open| &mut open.in_flight).map(|(_, known, _)| known);
        for known in self.last_confirmed.iter_mut().chain(sent).chain(&mut self.missed_time.since) {
            let passed_ms = i64::try_from(now.steady.since(known.steady)).unwrap_or(i64::MAX);
            known.wall_ms = known.wall_ms.min(now.wall_ms.saturating_sub(passed_ms));
        }
        let has_stood_still = |past: Option<Now>| {
            past.is_some_and(|past| was_steady_clock_paused(past, now, timings))
        };
        // Note a pause since the confirmed heartbeat only once. Otherwise each check would demand a
        // later heartbeat, and no answer would be enough.
        let is_noticed = self.paused_after_seq.is_some();
        if has_stood_still(self.last_clock_check)
            || (!is_noticed && has_stood_still(self.last_confirmed))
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
        let since =
            self.since.as_mut().filter(|since| was_steady_clock_paused(**since, now, timings));
        let Some(since) = since else { return };
        let passed_ms = i64::try_from(now.steady.since(since.steady)).unwrap_or(i64::MAX);
        let missed_ms = now.wall_ms.saturating_sub(since.wall_ms).saturating_sub(passed_ms);
        since.wall_ms = since.wall_ms.saturating_add(missed_ms);
        self.ms = self.ms.saturating_add(missed_ms.unsigned_abs());
    }
}

/// Whether more time has passed on the wall clock than the steady clock and its errors explain.
fn was_steady_clock_paused(past: Now, now: Now, timings: &Timings) -> bool {
    let wall_ms = now.wall_ms.saturating_sub(past.wall_ms);
    let passed_ms = timings.extend_for_drift(now.steady.since(past.steady));
    let explained_ms = passed_ms.saturating_add(timings.margin_ms);
    wall_ms > i64::try_from(explained_ms).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Both clocks, `ms` after the steady clock started.
    fn at(ms: u64) -> Now {
        Now { steady: Moment(ms), wall_ms: 1_000_000 + i64::try_from(ms).unwrap() }
    }

    fn open() -> LocalLease {
        let mut tenure = LocalLease::default();
        tenure.start(Epoch(1));
        tenure
    }

    #[test]
    fn the_right_to_lend_counts_from_the_sending_of_the_heartbeat() {
        let timings = Timings::default();
        let mut tenure = open();
        assert!(!tenure.may_grant(at(0), &timings), "no heartbeat was acknowledged yet");
        tenure.record_sent(at(1_000), &timings);
        tenure.acknowledge(1);
        let end = 1_000 + timings.grant_window_ms();
        assert!(tenure.may_grant(at(end - 1), &timings));
        assert!(!tenure.may_grant(at(end), &timings));
    }

    #[test]
    fn a_late_acknowledgement_never_shortens_the_lease() {
        let timings = Timings::default();
        let mut tenure = open();
        tenure.record_sent(at(1_000), &timings);
        tenure.record_sent(at(2_000), &timings);
        tenure.acknowledge(2);
        tenure.acknowledge(1);
        assert_eq!(tenure.grant_until(), Some(Moment(2_000 + timings.grant_window_ms())));
    }

    /// The grantor remembers each heartbeat whose answer could still extend the lease. Regression: it
    /// remembered only the newest 32. If a commit took longer than sending 32 heartbeats, no answer
    /// ever counted, and the node never got a lease.
    #[test]
    fn an_answer_counts_even_if_a_hundred_later_heartbeats_were_sent() {
        let timings = Timings { heartbeat_ms: 10, ..Timings::default() };
        let mut tenure = open();
        for heartbeat in 0..100 {
            tenure.record_sent(at(1_000 + 10 * heartbeat), &timings);
        }
        assert_eq!(tenure.sent_at(1), Some(Moment(1_000)));
        tenure.acknowledge(1);
        assert!(tenure.may_grant(at(2_000), &timings));
        tenure.record_sent(at(1_990 + timings.grant_window_ms()), &timings);
        let known = tenure.open.as_ref().unwrap().in_flight.len();
        assert_eq!(known, 1, "an answer to an older heartbeat would come too late");
    }

    #[test]
    fn a_wall_clock_that_ran_ahead_stops_lending_until_a_later_heartbeat_is_acknowledged() {
        let timings = Timings::default();
        let mut tenure = open();
        tenure.record_sent(at(1_000), &timings);
        tenure.acknowledge(1);
        assert!(tenure.may_grant(at(1_100), &timings));
        tenure.record_sent(at(1_150), &timings);
        let jumped = Now { steady: Moment(1_200), wall_ms: at(1_200).wall_ms + 60_000 };
        assert!(!tenure.may_grant(jumped, &timings));
        tenure.acknowledge(2);
        assert!(!tenure.may_grant(jumped, &timings), "heartbeat 2 was sent before the jump");
        let later = Now { steady: Moment(1_300), wall_ms: jumped.wall_ms + 100 };
        tenure.record_sent(later, &timings);
        tenure.acknowledge(3);
        assert!(tenure.may_grant(later, &timings));
    }

    /// The wall clock may run ahead of the steady clock by as much as ρ explains. Regression: a
    /// steady clock was slow by ρ, and the grantor checked it rarely. The wall clock had run ahead by
    /// more than the margin, so the grantor waited for a confirmation. Each further check demanded a
    /// later heartbeat, and the wait did not end.
    #[test]
    fn a_slow_steady_clock_is_not_taken_for_a_pause() {
        let timings = Timings { clock_drift_ppm: 60_000, margin_ms: 20, ..Timings::default() };
        let mut tenure = open();
        tenure.record_sent(at(1_000), &timings);
        tenure.acknowledge(1);
        for seconds in 0..9 {
            let (steady_ms, true_ms) = (seconds * 944, seconds * 1_000);
            let now = Now { steady: Moment(1_000 + steady_ms), ..at(1_000 + true_ms) };
            assert!(tenure.may_grant(now, &timings), "after {seconds} s");
        }
    }

    /// Several short pauses count like one long pause. Regression: a machine was paused repeatedly,
    /// each time for less than the margin. No single pause stopped the granting, and together the
    /// pauses extended the lease by their whole length.
    #[test]
    fn pauses_below_the_margin_add_up() {
        let timings = Timings::default();
        let mut tenure = open();
        tenure.record_sent(at(1_000), &timings);
        tenure.acknowledge(1);
        let mut now = at(1_000);
        let mut may_lend = Vec::new();
        for _ in 0..3 {
            now.steady = now.steady + 10;
            now.wall_ms += 10 + 100; // paused for 100 ms
            may_lend.push(tenure.may_grant(now, &timings));
        }
        assert_eq!(may_lend, [true, true, false]);
    }

    /// A pause counts in full, even if the wall clock was set back before. Regression: the wall
    /// clock was set back by less than the margin. A later pause was then noticed only if it was
    /// longer than the margin and that step together.
    #[test]
    fn a_small_step_back_of_the_wall_clock_does_not_hide_a_later_pause() {
        let timings = Timings::default();
        let step_ms = i64::try_from(timings.margin_ms * 9 / 10).unwrap();
        let mut tenure = open();
        tenure.record_sent(at(1_000), &timings);
        tenure.acknowledge(1);
        let mut now = at(1_100);
        let mut may_lend = Vec::new();
        for by_ms in [-step_ms, step_ms, step_ms] {
            now.wall_ms += by_ms;
            may_lend.push(tenure.may_grant(now, &timings));
        }
        assert_eq!(may_lend, [true, true, false]);
    }

    #[test]
    fn a_pause_is_noticed_though_the_wall_clock_was_set_back_before() {
        let timings = Timings::default();
        let mut tenure = open();
        tenure.record_sent(at(1_000), &timings);
        tenure.acknowledge(1);
        assert!(tenure.may_grant(at(1_000), &timings));
        let set_back = |ms: u64| Now { wall_ms: at(ms).wall_ms - 60_000, ..at(ms) };
        assert!(tenure.may_grant(set_back(1_100), &timings));
        let mut now = set_back(1_100);
        let mut may_lend = true;
        for _ in 0..3 {
            now.wall_ms += 100;
            may_lend = tenure.may_grant(now, &timings);
        }
        assert!(!may_lend);
    }
}
