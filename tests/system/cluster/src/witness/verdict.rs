//! The judge's result: what is wrong, and how much of the history the nodes claimed to know.

use std::fmt;

#[derive(Clone, Debug, Default)]
pub struct Verdict {
    /// Each number that contradicts the truth.
    pub objections: Vec<String>,
    /// The judged rows of the history: one for each minute and feature.
    pub rows: u64,
    /// Rows that had to be exact.
    pub calm_rows: u64,
    /// Rows whose use was known for all 60 s.
    pub known_rows: u64,
    /// The most units by which a peak was too high, or too low in a known row.
    pub max_peak_error: u64,
    pub went_without: CountTally,
    pub lost_calls: CountTally,
}

/// One column of the history that counts calls.
#[derive(Clone, Copy, Debug, Default)]
pub struct CountTally {
    /// The calls that engines have noted.
    pub witnessed: u64,
    /// Those of them that came so late that they may count after the last judged minute.
    pub undecided: u64,
    /// The sum of all rows, exact or not.
    pub shown: u64,
    pub exact_rows: u64,
}

impl Verdict {
    /// # Panics
    /// If there is an objection.
    pub fn assert_no_objection(&self) {
        assert!(self.objections.is_empty(), "wrong numbers:\n{}", self.objections.join("\n"));
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { rows, calm_rows, known_rows, max_peak_error, went_without, lost_calls, .. } =
            self;
        write!(
            formatter,
            "witness: {rows} rows of history, {calm_rows} calm, {known_rows} fully known; peaks off \
             by at most {max_peak_error}; went without: {went_without}; lost calls: {lost_calls}"
        )
    }
}

impl fmt::Display for CountTally {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { witnessed, undecided, shown, exact_rows } = self;
        let least =
            if *undecided > 0 { format!("{} to ", witnessed - undecided) } else { String::new() };
        write!(formatter, "{shown} shown of {least}{witnessed}, exact in {exact_rows} rows")
    }
}
