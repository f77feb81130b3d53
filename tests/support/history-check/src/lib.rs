//! The checker of history, for the simulator and for real processes. It compares the numbers that
//! operators see with the engines' [`Observations`], and uses none of the code that it checks.
//!
//! | number | must be |
//! |---|---|
//! | peak | never above the units in force |
//! | peak, average | within 2 % or one unit of the truth; lower only if the minute is not fully known |
//! | callers who went without, lost calls | right, or off by no more than the seconds marked as unknown explain |
//! | all of these | known, unless a fault hides something from the nodes |
//! | outages | recorded, and without a served caller in them |

mod observations;

use std::ops::{Range, RangeInclusive};

use observations::common_ms;
pub use observations::{
    FailedCall, Failure, LicenseUse, Observations, countable, covers, overlaps, peak,
};

pub const MINUTE_MS: u64 = 60_000;
/// A killed process takes the time since its last poll with it, and outages are in whole seconds.
const OUTAGE_PRECISION_MS: u64 = 4_000;

/// One minute of the history of one feature.
#[derive(Clone, Debug)]
pub struct Minute {
    pub span_ms: Range<u64>,
    pub peak: u64,
    pub unit_seconds: u64,
    pub is_use_known: bool,
    /// In the order of [`Failure::ALL`].
    pub counts: [Count; 2],
    /// From the test, and not from the cluster.
    pub expected: Expected,
}

#[derive(Clone, Copy, Debug)]
pub struct Count {
    pub calls: u64,
    /// 0: the cluster calls it exact.
    pub unknown_s: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct Expected {
    pub units_in_force: u64,
    pub knows_use: bool,
    /// In the order of [`Failure::ALL`].
    pub knows_counts: [bool; 2],
}

/// `Err` describes a wrong number.
pub type Finding = Result<(), String>;

impl Observations {
    /// Checks minutes that follow each other.
    ///
    /// # Errors
    /// The first wrong number.
    pub fn check_minutes(&self, minutes: &[Minute]) -> Finding {
        for minute in minutes {
            let in_minute = |finding| format!("{finding}, in the minute {:?}", minute.span_ms);
            self.check_use(minute).and_then(|()| self.check_counts(minute)).map_err(in_minute)?;
        }
        // A caller at the turn of a minute may be in either one, but must be in their sum once.
        for failure in Failure::ALL {
            let exact_runs = minutes.split(|minute| minute.counts[failure as usize].unknown_s > 0);
            exact_runs.chain([minutes]).try_for_each(|run| self.check_sum(run, failure))?;
        }
        Ok(())
    }

    /// `true_ms` has times without service. Of each, the record may lack `slack_ms`.
    ///
    /// # Errors
    /// The first outage that is wrong or missing.
    pub fn check_outages(
        &self,
        recorded_ms: &[Range<u64>],
        true_ms: &[Range<u64>],
        slack_ms: u64,
    ) -> Finding {
        for outage in recorded_ms {
            let from_ms = outage.start + OUTAGE_PRECISION_MS + self.clock_error_ms;
            if self.served_in(&(from_ms + 1..outage.end.saturating_sub(1_000))) > 0 {
                return Err(format!("outage {outage:?}: a node served in it"));
            }
        }
        for outage in true_ms {
            let known_ms: u64 = recorded_ms.iter().map(|known| common_ms(known, outage)).sum();
            if outage.end - outage.start > known_ms + slack_ms {
                return Err(format!("outage {outage:?}: only {known_ms} ms are recorded"));
            }
        }
        Ok(())
    }

    fn check_use(&self, minute: &Minute) -> Finding {
        let Minute { span_ms, is_use_known, expected, .. } = minute;
        let (true_peak, true_seconds) = (self.peak(span_ms), self.unit_seconds(span_ms));
        let in_force = 0..=expected.units_in_force;
        require("peak of the engines, against the units in force", *true_peak.start(), &in_force)?;
        require("peak, against the units in force", minute.peak, &in_force)?;
        // The history samples once a second, so on real clocks a step of 150 units may be off by 150.
        let sampling_error = true_peak.end() * self.clock_error_ms / 1_000;
        let seconds = widened(&true_seconds, (true_seconds.end() / 50).max(60).max(sampling_error));
        let or_less = |range: RangeInclusive<u64>| {
            if *is_use_known { range } else { 0..=*range.end() }
        };
        require("peak", minute.peak, &or_less(with_tolerance(&true_peak)))?;
        require("unit seconds", minute.unit_seconds, &or_less(seconds))?;
        require_known("use", *is_use_known, expected.knows_use)
    }

    fn check_counts(&self, minute: &Minute) -> Finding {
        Failure::ALL.into_iter().try_for_each(|failure| {
            self.check_sum(std::slice::from_ref(minute), failure)?;
            let is_known = minute.counts[failure as usize].unknown_s == 0;
            require_known(failure.name(), is_known, minute.expected.knows_counts[failure as usize])
        })
    }

    /// In its unknown seconds, a count may miss each failure, and take each caller for one.
    fn check_sum(&self, minutes: &[Minute], failure: Failure) -> Finding {
        let (Some(first), Some(last)) = (minutes.first(), minutes.last()) else { return Ok(()) };
        let span_ms = first.span_ms.start..last.span_ms.end;
        let counts = minutes.iter().map(|minute| minute.counts[failure as usize]);
        let unknown_s = counts.clone().map(|count| count.unknown_s).sum();
        let failures = |second: &Range<u64>| *self.failures_in(second, failure).end();
        let missed = sum_of_busiest(&span_ms, unknown_s, failures);
        let served = sum_of_busiest(&span_ms, unknown_s, |second| self.served_in(second));
        let truth = self.failures_in(&span_ms, failure);
        let bounds = truth.start().saturating_sub(missed)..=truth.end() + missed + served;
        let number = format!("{} in {} min", failure.name(), minutes.len());
        require(&number, counts.map(|count| count.calls).sum(), &bounds)
    }
}

/// The largest sum that `count` gives for so many seconds of a span.
fn sum_of_busiest(span_ms: &Range<u64>, seconds: u64, count: impl Fn(&Range<u64>) -> u64) -> u64 {
    if seconds == 0 {
        return 0;
    }
    let starts_ms = span_ms.clone().step_by(1_000);
    let mut counts = Vec::from_iter(starts_ms.map(|from_ms| count(&(from_ms..from_ms + 1_000))));
    counts.sort_unstable();
    counts.iter().rev().zip(0..seconds).map(|(count, _)| count).sum()
}

/// Widens a range by 2 %, and by at least one unit.
#[must_use]
pub fn with_tolerance(units: &RangeInclusive<u64>) -> RangeInclusive<u64> {
    widened(units, (units.end() / 50).max(1))
}

fn widened(range: &RangeInclusive<u64>, by: u64) -> RangeInclusive<u64> {
    range.start().saturating_sub(by)..=range.end() + by
}

/// # Errors
/// If `reported` is not as `expected`.
pub fn require(number: &str, reported: u64, expected: &RangeInclusive<u64>) -> Finding {
    if expected.contains(&reported) {
        return Ok(());
    }
    Err(format!("{number}: the cluster reports {reported}, expected {expected:?}"))
}

fn require_known(number: &str, is_known: bool, must_be_known: bool) -> Finding {
    if must_be_known && !is_known {
        return Err(format!("marked as unknown without a cause: {number}"));
    }
    Ok(())
}
