//! The safety checker of a chaos run. It reads only the [`UseLog`], in which the engines (SDK
//! clients) record when their calls held which license units.
//!
//! Over-issuing, which is more units in use than entitled, always fails the run. A call that loses
//! its license fails it too, unless the guarantees exclude it: its engine reached no quorum in time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_local_cluster::use_log::UseLog;
use leasehold_local_cluster::use_summary::{UseInterval, use_by_feature};

/// A time in which engines reached no quorum, with the time that they need to renew after it. Licenses
/// that end later, or belong to other engines, must be renewed.
#[derive(Clone, Debug)]
pub(super) struct Outage {
    pub(super) span_ms: Range<u64>,
    /// `None`: all engines.
    pub(super) engines: Option<BTreeSet<usize>>,
}

#[derive(Debug)]
pub(super) struct UseChecker {
    /// The entitled units of each feature.
    entitled: BTreeMap<String, u64>,
    outages: Vec<Outage>,
    allowed_losses: usize,
}

impl UseChecker {
    pub(super) fn new(entitled: &[(&str, u64)]) -> Self {
        let entitled = entitled.iter().map(|(name, units)| ((*name).to_owned(), *units)).collect();
        Self { entitled, outages: Vec::new(), allowed_losses: 0 }
    }

    pub(super) fn note_outage(&mut self, outage: Outage) {
        self.outages.push(outage);
    }

    /// Checks the use log. `when` names the point of the run in the panic message.
    ///
    /// # Panics
    /// If more units were in use than entitled, or a call was lost outside of an outage.
    pub(super) fn check(&mut self, use_log: &UseLog, when: &str) {
        let now_ms = Clock::Steady.now();
        for usage in use_by_feature(&use_log.intervals(), &self.entitled) {
            assert!(
                usage.over_issued_ms == 0,
                "over-issued, found {when}: {usage:?}; the engines' clock says {now_ms}"
            );
        }
        let mut lost = use_log.lost_calls_by_engine();
        self.allowed_losses = lost.len();
        lost.retain(|(engine, call)| {
            !self.outages.iter().any(|Outage { span_ms, engines }| {
                span_ms.contains(&call.from_ms)
                    && engines.as_ref().is_none_or(|engines| engines.contains(engine))
            })
        });
        assert!(
            lost.is_empty(),
            "{} calls were lost, found {when}: first {:?}; the last outage was {:?}",
            lost.len(),
            lost.first(),
            self.outages.last().map(|outage| &outage.span_ms),
        );
    }

    /// The number of calls that were lost in outages.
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

    /// Engine 0 loses a call after this outage was noted.
    fn check_loss(outage: Outage) -> usize {
        let use_log = Arc::new(UseLog::default());
        let mut checker = UseChecker::new(&[("cpa", 1)]);
        checker.note_outage(outage);
        lose_call(&use_log, 1);
        checker.check(&use_log, "after a fault");
        checker.allowed_losses()
    }

    #[test]
    fn a_call_that_is_lost_in_an_outage_is_counted_and_does_not_fail_the_run() {
        assert_eq!(check_loss(Outage { span_ms: 0..u64::MAX, engines: Some([0].into()) }), 1);
    }

    #[test]
    #[should_panic(expected = "1 calls were lost, found after a fault")]
    fn a_call_that_is_lost_after_an_outage_fails_the_run() {
        check_loss(Outage { span_ms: 0..Clock::Steady.now(), engines: None });
    }

    #[test]
    #[should_panic(expected = "1 calls were lost, found after a fault")]
    fn an_outage_of_one_site_excuses_no_loss_at_another() {
        check_loss(Outage { span_ms: 0..u64::MAX, engines: Some([1].into()) });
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
    #[should_panic(expected = "over-issued, found in an outage")]
    fn an_outage_does_not_excuse_over_issuing() {
        let use_log = Arc::new(UseLog::default());
        let mut checker = UseChecker::new(&[("cpa", 1)]);
        checker.note_outage(Outage { span_ms: 0..u64::MAX, engines: None });
        start_call(&use_log, 1);
        start_call(&use_log, 2);
        checker.check(&use_log, "in an outage");
    }
}
