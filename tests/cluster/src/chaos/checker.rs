//! The verdict on a run. It uses only the record that the engines keep.
//!
//! More units in use than entitled always fail the run. A lost call fails it too, except after a
//! fault by which the design loses calls. Such a fault opens a window of one checkout lifetime.
//! Calls that are lost in a window are only counted. The caller judges just before the fault, and
//! again when the window has ended, so that a window excuses no other call.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_local_cluster::use_log::UseLog;
use leasehold_local_cluster::use_summary::{UseInterval, use_by_feature};

/// The verdict until now.
#[derive(Debug)]
pub(super) struct UseChecker {
    entitled: BTreeMap<String, u64>,
    /// The time of the last verdict, on the engines' clock.
    last_check_ms: u64,
    /// The end of the last window.
    loss_allowed_until_ms: u64,
    calls_lost: usize,
    allowed_losses: usize,
}

impl UseChecker {
    pub(super) fn new(entitled: &[(&str, u64)]) -> Self {
        let entitled = entitled.iter().map(|(name, units)| ((*name).to_owned(), *units)).collect();
        let (judged_ms, no_promise_until_ms) = (Clock::Steady.now(), 0);
        Self {
            entitled,
            last_check_ms: judged_ms,
            loss_allowed_until_ms: no_promise_until_ms,
            calls_lost: 0,
            allowed_losses: 0,
        }
    }

    /// Opens a window, just after a fault by which the design loses calls: they lapse within
    /// `lifetime`.
    pub(super) fn allow_losses_for(&mut self, lifetime: Duration) {
        let lifetime_ms = u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX);
        self.loss_allowed_until_ms = Clock::Steady.now().saturating_add(lifetime_ms);
    }

    /// Judges the calls since the last verdict. `when` says in the message when the error was
    /// found.
    ///
    /// # Panics
    /// If more units were in use than entitled, or a call was lost outside of a window.
    pub(super) fn check(&mut self, record: &UseLog, when: &str) {
        let now_ms = Clock::Steady.now();
        for used in use_by_feature(&record.intervals(), &self.entitled) {
            assert!(
                used.over_issued_ms == 0,
                "over-issued, found {when}: {used:?}; the engines' clock says {now_ms}"
            );
        }
        let lost = record.calls_lost() - self.calls_lost;
        let is_excused = self.last_check_ms < self.loss_allowed_until_ms;
        assert!(lost == 0 || is_excused, "{lost} calls were lost, found {when}");
        self.last_check_ms = now_ms;
        self.calls_lost += lost;
        self.allowed_losses += lost;
    }

    /// The number of calls that were lost in windows.
    pub(super) fn allowed_losses(&self) -> usize {
        self.allowed_losses
    }
}

/// For how long, within `span_ms`, engines used more than `units` of `feature`.
pub(super) fn time_above_units(
    record: &UseLog,
    (feature, units): (&str, u64),
    span_ms: Range<u64>,
) -> Duration {
    let within = |it: UseInterval| UseInterval {
        from_ms: it.from_ms.max(span_ms.start),
        until_ms: it.until_ms.min(span_ms.end),
        lines: it.lines,
    };
    let intervals: Vec<UseInterval> = record.intervals().into_iter().map(within).collect();
    let uses = use_by_feature(&intervals, &BTreeMap::from([(feature.to_owned(), units)]));
    let used = uses.iter().find(|used| used.feature == feature);
    Duration::from_millis(used.map_or(0, |used| used.over_issued_ms))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use leasehold_client::{Observer, Use};

    use super::*;

    const LIFETIME: Duration = Duration::from_secs(3_600);

    fn start_call(record: &Arc<UseLog>, guard: u64) {
        let at_ms = Clock::Steady.now();
        let valid_until_ms = at_ms + 1_000;
        let lines = vec![("cpa".to_owned(), 1)];
        let began = Use::Began { guard, lines, sent_ms: at_ms, at_ms, valid_until_ms };
        record.observer(0).on_use(&began);
    }

    fn lose_call(record: &Arc<UseLog>, guard: u64) {
        start_call(record, guard);
        record.observer(0).on_use(&Use::Lapsed { guard, at_ms: Clock::Steady.now() });
    }

    #[test]
    fn a_call_that_is_lost_in_a_window_is_counted_and_does_not_fail_the_run() {
        let record = Arc::new(UseLog::default());
        let mut judge = UseChecker::new(&[("cpa", 1)]);
        judge.check(&record, "before");
        judge.allow_losses_for(LIFETIME);
        lose_call(&record, 1);
        judge.check(&record, "in the window");
        assert_eq!(judge.allowed_losses(), 1);
    }

    #[test]
    #[should_panic(expected = "1 calls were lost, found after a fault")]
    fn a_call_that_is_lost_outside_of_a_window_fails_the_run() {
        let record = Arc::new(UseLog::default());
        let mut judge = UseChecker::new(&[("cpa", 1)]);
        judge.allow_losses_for(Duration::ZERO);
        judge.check(&record, "when the window has ended");
        lose_call(&record, 1);
        judge.check(&record, "after a fault");
    }

    #[test]
    fn use_above_a_level_counts_only_within_the_span() {
        let record = Arc::new(UseLog::default());
        let before_ms = Clock::Steady.now();
        start_call(&record, 1);
        start_call(&record, 2);
        let now_ms = Clock::Steady.now();
        assert_eq!(
            time_above_units(&record, ("cpa", 1), now_ms..now_ms + 1),
            Duration::from_millis(1)
        );
        assert_eq!(time_above_units(&record, ("cpa", 2), now_ms..now_ms + 1), Duration::ZERO);
        assert_eq!(time_above_units(&record, ("cpa", 1), 0..before_ms), Duration::ZERO);
    }

    #[test]
    #[should_panic(expected = "over-issued, found in a window")]
    fn a_window_excuses_no_unit_beyond_those_entitled() {
        let record = Arc::new(UseLog::default());
        let mut judge = UseChecker::new(&[("cpa", 1)]);
        judge.allow_losses_for(LIFETIME);
        start_call(&record, 1);
        start_call(&record, 2);
        judge.check(&record, "in a window");
    }
}
