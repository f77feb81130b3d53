//! The safety checker of a chaos run. It reads only the [`UseLog`], in which the engines (SDK
//! clients) record when their calls held which license units.
//!
//! Over-issuing, which is more units in use than entitled, always fails the run. A call that loses
//! its license fails it too, except after a fault that loses calls by design. Such a fault opens a
//! *loss window* of one checkout TTL, in which lost calls are only counted. The caller checks just
//! before the fault, and again when the window has ended, so that the window excuses no other loss.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_local_cluster::use_log::UseLog;
use leasehold_local_cluster::use_summary::{UseInterval, use_by_feature};

/// Checks the use log repeatedly, and remembers which lost calls it has already seen.
#[derive(Debug)]
pub(super) struct UseChecker {
    /// The entitled units of each feature.
    entitled: BTreeMap<String, u64>,
    /// The time of the last check, on the engines' clock.
    last_check_ms: u64,
    /// The end of the latest loss window.
    loss_allowed_until_ms: u64,
    /// The number of lost calls at the last check.
    calls_lost: usize,
    allowed_losses: usize,
}

impl UseChecker {
    pub(super) fn new(entitled: &[(&str, u64)]) -> Self {
        let entitled = entitled.iter().map(|(name, units)| ((*name).to_owned(), *units)).collect();
        Self {
            entitled,
            last_check_ms: Clock::Steady.now(),
            loss_allowed_until_ms: 0,
            calls_lost: 0,
            allowed_losses: 0,
        }
    }

    /// Opens a loss window. Call this just after a fault that loses calls by design: they lapse
    /// within `checkout_ttl`.
    pub(super) fn allow_losses_for(&mut self, checkout_ttl: Duration) {
        let ttl_ms = u64::try_from(checkout_ttl.as_millis()).unwrap_or(u64::MAX);
        self.loss_allowed_until_ms = Clock::Steady.now().saturating_add(ttl_ms);
    }

    /// Checks the use log. `when` names the point of the run in the panic message.
    ///
    /// # Panics
    /// If more units were in use than entitled, or a call was lost outside of a window.
    pub(super) fn check(&mut self, use_log: &UseLog, when: &str) {
        let now_ms = Clock::Steady.now();
        for usage in use_by_feature(&use_log.intervals(), &self.entitled) {
            assert!(
                usage.over_issued_ms == 0,
                "over-issued, found {when}: {usage:?}; the engines' clock says {now_ms}"
            );
        }
        let newly_lost = use_log.calls_lost() - self.calls_lost;
        // The new losses happened after the last check. They are excused if the window was still
        // open at that check.
        let is_excused = self.last_check_ms < self.loss_allowed_until_ms;
        assert!(newly_lost == 0 || is_excused, "{newly_lost} calls were lost, found {when}");
        self.last_check_ms = now_ms;
        self.calls_lost += newly_lost;
        self.allowed_losses += newly_lost;
    }

    /// The number of calls that were lost in windows.
    pub(super) fn allowed_losses(&self) -> usize {
        self.allowed_losses
    }
}

/// For how long, within `span_ms`, engines used more than `units` of `feature`.
pub(super) fn time_above_units(
    use_log: &UseLog,
    (feature, units): (&str, u64),
    span_ms: Range<u64>,
) -> Duration {
    let clip_to_span = |interval: UseInterval| UseInterval {
        from_ms: interval.from_ms.max(span_ms.start),
        until_ms: interval.until_ms.min(span_ms.end),
        lines: interval.lines,
    };
    let intervals: Vec<UseInterval> = use_log.intervals().into_iter().map(clip_to_span).collect();
    let usage_by_feature =
        use_by_feature(&intervals, &BTreeMap::from([(feature.to_owned(), units)]));
    let usage = usage_by_feature.iter().find(|usage| usage.feature == feature);
    Duration::from_millis(usage.map_or(0, |usage| usage.over_issued_ms))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use leasehold_client::{Observer, Use};

    use super::*;

    const CHECKOUT_TTL: Duration = Duration::from_secs(3_600);

    fn start_call(use_log: &Arc<UseLog>, guard: u64) {
        let at_ms = Clock::Steady.now();
        let valid_until_ms = at_ms + 1_000;
        let lines = vec![("cpa".to_owned(), 1)];
        let began = Use::Began { guard, lines, sent_ms: at_ms, at_ms, valid_until_ms };
        use_log.observer(0).on_use(&began);
    }

    fn lose_call(use_log: &Arc<UseLog>, guard: u64) {
        start_call(use_log, guard);
        use_log.observer(0).on_use(&Use::Lapsed { guard, at_ms: Clock::Steady.now() });
    }

    #[test]
    fn a_call_that_is_lost_in_a_window_is_counted_and_does_not_fail_the_run() {
        let use_log = Arc::new(UseLog::default());
        let mut checker = UseChecker::new(&[("cpa", 1)]);
        checker.check(&use_log, "before");
        checker.allow_losses_for(CHECKOUT_TTL);
        lose_call(&use_log, 1);
        checker.check(&use_log, "in the window");
        assert_eq!(checker.allowed_losses(), 1);
    }

    #[test]
    #[should_panic(expected = "1 calls were lost, found after a fault")]
    fn a_call_that_is_lost_outside_of_a_window_fails_the_run() {
        let use_log = Arc::new(UseLog::default());
        let mut checker = UseChecker::new(&[("cpa", 1)]);
        checker.allow_losses_for(Duration::ZERO);
        checker.check(&use_log, "when the window has ended");
        lose_call(&use_log, 1);
        checker.check(&use_log, "after a fault");
    }

    #[test]
    fn time_above_units_counts_only_within_the_span() {
        let use_log = Arc::new(UseLog::default());
        let before_ms = Clock::Steady.now();
        start_call(&use_log, 1);
        start_call(&use_log, 2);
        let now_ms = Clock::Steady.now();
        assert_eq!(
            time_above_units(&use_log, ("cpa", 1), now_ms..now_ms + 1),
            Duration::from_millis(1)
        );
        assert_eq!(time_above_units(&use_log, ("cpa", 2), now_ms..now_ms + 1), Duration::ZERO);
        assert_eq!(time_above_units(&use_log, ("cpa", 1), 0..before_ms), Duration::ZERO);
    }

    #[test]
    #[should_panic(expected = "over-issued, found in a window")]
    fn a_window_does_not_excuse_over_issuing() {
        let use_log = Arc::new(UseLog::default());
        let mut checker = UseChecker::new(&[("cpa", 1)]);
        checker.allow_losses_for(CHECKOUT_TTL);
        start_call(&use_log, 1);
        start_call(&use_log, 2);
        checker.check(&use_log, "in a window");
    }
}
