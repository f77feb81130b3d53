//! The result of a check: what is wrong, and how much of the history the nodes claimed to know.

use std::fmt;
use std::ops::RangeInclusive;

use leasehold_history_check::Minute;

#[derive(Clone, Debug, Default)]
pub struct Verdict {
    /// Each number that contradicts the truth.
    pub objections: Vec<String>,
    /// The checked rows of the history: one for each minute and feature.
    pub rows: u64,
    /// Rows that had to be exact.
    pub calm_rows: u64,
    /// Rows whose use was known for all 60 s.
    pub known_rows: u64,
    pub went_without: CountTally,
    pub lost_calls: CountTally,
}

/// One column of the history that counts calls.
#[derive(Clone, Copy, Debug, Default)]
pub struct CountTally {
    /// The calls that engines have noted.
    pub observed: u64,
    /// Those of them that came so late that they may count after the last checked minute.
    pub undecided: u64,
    /// The sum of all rows, exact or not.
    pub shown: u64,
    pub exact_rows: u64,
}

impl Verdict {
    /// Adds the rows of a feature, and how many failed calls of each kind they must and may count.
    pub(super) fn count(&mut self, minutes: &[Minute], observed: [RangeInclusive<u64>; 2]) {
        for minute in minutes {
            self.rows += 1;
            self.calm_rows += u64::from(minute.expected.knows_use);
            self.known_rows += u64::from(minute.is_use_known);
        }
        for (kind, tally) in [&mut self.went_without, &mut self.lost_calls].into_iter().enumerate()
        {
            tally.observed += observed[kind].end();
            tally.undecided += observed[kind].end() - observed[kind].start();
            for count in minutes.iter().map(|minute| minute.counts[kind]) {
                tally.shown += count.calls;
                tally.exact_rows += u64::from(count.unknown_s == 0);
            }
        }
    }

    /// # Panics
    /// If there is an objection.
    pub fn assert_no_objection(&self) {
        assert!(self.objections.is_empty(), "wrong numbers:\n{}", self.objections.join("\n"));
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { rows, calm_rows, known_rows, went_without, lost_calls, .. } = self;
        write!(
            formatter,
            "{rows} rows of history, {calm_rows} calm, {known_rows} fully known; \
             went without: {went_without}; lost calls: {lost_calls}"
        )
    }
}

impl fmt::Display for CountTally {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { observed, undecided, shown, exact_rows } = self;
        let least =
            if *undecided > 0 { format!("{} to ", observed - undecided) } else { String::new() };
        write!(formatter, "{shown} shown of {least}{observed}, exact in {exact_rows} rows")
    }
}
