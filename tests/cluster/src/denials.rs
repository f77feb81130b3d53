//! The judge of service: callers may be denied while a unit is free only for as long as safety
//! requires after a fault. [`leasehold_local_cluster::denials`] defines such a *needless denial*.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use leasehold_clock::Clock;
use leasehold_core::time::Timings;
use leasehold_local_cluster::denials::{needless_denials, unexcused_denials};
use leasehold_local_cluster::use_log::UseLog;
use leasehold_local_cluster::use_summary::UseInterval;

use crate::wait::sleep_for;

/// How long nodes that can reach each other again may take to elect a leader and renew their leases.
pub const RESUMPTION_MS: u64 = 3_000;
/// The share of a feature's units that lost answers may keep in use, rounded up. It is some percent of
/// all units, but the smallest feature of a chaos run has only five.
const MAX_UNANSWERED_PERCENT: u64 = 25;

/// For how long a kind of fault may cause needless denials.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DenialBound {
    /// The cluster always knows which units are in use, as in a planned stop from format level 4 on.
    Never,
    /// The cluster can't commit, but forgets nothing: until [`RESUMPTION_MS`] after the fault.
    WhileItLasts,
    /// The same, but requests time out just as the nodes answer them. Each lost answer may keep the
    /// units of one call in use for a checkout's lifetime more: see `MAX_UNANSWERED_PERCENT`.
    WithLostAnswers,
    /// A node may have granted units that the others, or its engines, don't know of: for a
    /// checkout's lifetime more.
    UntilCheckoutsExpire,
}

/// Collects the faults of a run, and checks the denials in its use log against their bounds.
#[derive(Debug)]
pub struct DenialJudge {
    timings: Timings,
    usable: BTreeMap<String, u64>,
    excused_ms: Vec<Range<u64>>,
    /// Spans in which only the units of lost answers are excused.
    lost_answers_ms: Vec<Range<u64>>,
}

impl DenialJudge {
    /// `usable` has the units that every caller may use at any time.
    #[must_use]
    pub fn new(timings: Timings, usable: &[(&str, u64)]) -> Self {
        let usable = usable.iter().map(|(name, units)| ((*name).to_owned(), *units)).collect();
        Self { timings, usable, excused_ms: Vec::new(), lost_answers_ms: Vec::new() }
    }

    /// Notes a fault that has just been repaired.
    pub fn note_fault_since(&mut self, from_ms: u64, bound: DenialBound) {
        let resumed_ms = Clock::Steady.now() + RESUMPTION_MS;
        let expired_ms = resumed_ms + self.timings.unfreeze_after_ms();
        match bound {
            DenialBound::Never => {}
            DenialBound::WhileItLasts => self.excused_ms.push(from_ms..resumed_ms),
            DenialBound::WithLostAnswers => {
                self.excused_ms.push(from_ms..resumed_ms);
                self.lost_answers_ms.push(resumed_ms..expired_ms);
            }
            DenialBound::UntilCheckoutsExpire => self.excused_ms.push(from_ms..expired_ms),
        }
    }

    /// Waits until no earlier fault excuses a denial.
    pub async fn wait_out_excuses(&self) {
        let spans = self.excused_ms.iter().chain(&self.lost_answers_ms);
        let end_ms = spans.map(|span| span.end).max().unwrap_or(0);
        sleep_for(Duration::from_millis(end_ms.saturating_sub(Clock::Steady.now()))).await;
    }

    /// The number of needless denials, with or without an excuse.
    #[must_use]
    pub fn count(&self, use_log: &UseLog) -> usize {
        needless_denials(&use_log.refused_callers(), &use_log.intervals(), &self.usable).len()
    }

    /// The most units that lost answers may keep in use, as if they were one call.
    fn unanswered_units(&self, span: &Range<u64>) -> UseInterval {
        let lines = self.usable.iter().map(|(feature, units)| {
            (feature.clone(), (units * MAX_UNANSWERED_PERCENT).div_ceil(100))
        });
        UseInterval { lines: lines.collect(), from_ms: span.start, until_ms: span.end }
    }

    /// Checks all denials so far. `when` names the point of the run in the panic message.
    ///
    /// # Panics
    /// If a needless denial has no excuse.
    pub fn check(&self, use_log: &UseLog, when: &str) {
        let now_ms = Clock::Steady.now();
        let refused = use_log.refused_callers();
        let mut intervals = use_log.intervals();
        intervals.extend(self.lost_answers_ms.iter().map(|span| self.unanswered_units(span)));
        let unexcused = unexcused_denials(&refused, &intervals, &self.usable, &self.excused_ms);
        assert!(
            unexcused.is_empty(),
            "{} callers were denied while a unit was free, found {when}: from {:?} to {:?}; \
             the last excuse was {:?}, and the engines' clock says {now_ms}",
            unexcused.len(),
            unexcused.first(),
            unexcused.last(),
            self.excused_ms.last(),
        );
    }
}
