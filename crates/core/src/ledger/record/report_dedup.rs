//! Remembers which reports of engines the totals contain, so that each counts once.
//!
//! An engine that gets no answer sends its report again, to any node. So several nodes may bring the
//! same report to the ledger, and one of them may do so weeks later, when it is back. For each engine,
//! the ledger keeps the highest number that it has counted, and the gaps below it:
//!
//! ```text
//!  counted: 1 2 3 . . 6 7 . 9        highest: 9        gaps: 4-5, 8
//! ```

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::EngineId;
use crate::limits::{REPORT_GAPS_MAX, REPORTING_ENGINES_MAX};
use crate::usage::EngineReport;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportDeduplicator {
    engines: BTreeMap<EngineId, SeenReportNumbers>,
    /// The numbers of some engines that were silent since this time were forgotten. So reports that
    /// a node received before it no longer count, because they may have been counted already.
    #[serde(rename = "forgotten_ms")]
    pruned_before_ms: u64,
}

/// The reports of one engine that were counted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct SeenReportNumbers {
    highest: u64,
    /// The first and last number of each gap, oldest first.
    gaps: Vec<(u64, u64)>,
    /// When a report of the engine last arrived, on the ledger's clock.
    last_ms: u64,
}

impl ReportDeduplicator {
    /// Whether to count a report. Its number is remembered, so it never counts again.
    pub(crate) fn insert_if_new(&mut self, report: &EngineReport, now_ms: u64) -> bool {
        if report.received_ms < self.pruned_before_ms {
            return false;
        }
        let counted = self.engines.entry(report.engine).or_default();
        counted.last_ms = now_ms;
        let is_first = counted.insert(report.number);
        if self.engines.len() > REPORTING_ENGINES_MAX {
            self.prune_idle_engines();
        }
        is_first
    }

    /// Whether a report would count if it arrived now.
    pub(crate) fn would_count(&self, report: &EngineReport) -> bool {
        let is_new = |counted: &SeenReportNumbers| {
            report.number > counted.highest || counted.find_gap(report.number).is_some()
        };
        report.received_ms >= self.pruned_before_ms
            && self.engines.get(&report.engine).is_none_or(is_new)
    }

    /// Forgets the half of the engines that have been silent for longest. So this is rarely needed.
    fn prune_idle_engines(&mut self) {
        let mut last: Vec<u64> = self.engines.values().map(|counted| counted.last_ms).collect();
        let (_, median, _) = last.select_nth_unstable(REPORTING_ENGINES_MAX / 2);
        let forgotten_ms = median.saturating_add(1);
        self.engines.retain(|_, counted| counted.last_ms >= forgotten_ms);
        self.pruned_before_ms = forgotten_ms;
    }
}

impl SeenReportNumbers {
    /// Whether this number is new. From now on it is not.
    fn insert(&mut self, number: u64) -> bool {
        if number > self.highest {
            if number > self.highest + 1 {
                self.gaps.push((self.highest + 1, number - 1));
            }
            if self.gaps.len() > REPORT_GAPS_MAX {
                self.gaps.remove(0);
            }
            self.highest = number;
            return true;
        }
        let Some(at) = self.find_gap(number) else { return false };
        let (first, last) = self.gaps[at];
        let rest = [(first, number - 1), (number + 1, last)];
        self.gaps.splice(at..=at, rest.into_iter().filter(|(first, last)| first <= last));
        true
    }

    fn find_gap(&self, number: u64) -> Option<usize> {
        self.gaps.iter().position(|(first, last)| (*first..=*last).contains(&number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::usage::{Series, UsageCounts};

    fn report(engine: u8, number: u64, received_ms: u64) -> EngineReport {
        let (engine, series) = (EngineId([engine; 16]), Series(7));
        EngineReport {
            engine,
            number,
            received_ms,
            series,
            counted: UsageCounts::default(),
            day: None,
        }
    }

    #[test]
    fn each_number_of_an_engine_counts_once_in_any_order() {
        let mut numbers = ReportDeduplicator::default();
        let order = [3, 1, 3, 7, 2, 2, 5, 1, 6, 4, 7, 5, 9];
        let first = order.map(|number| numbers.insert_if_new(&report(1, number, 0), 0));
        assert_eq!(first.map(u8::from), [1, 1, 0, 1, 1, 0, 1, 0, 1, 1, 0, 0, 1]);
        assert_eq!(numbers.engines[&EngineId([1; 16])].gaps, [(8, 8)]);
        assert!(numbers.insert_if_new(&report(2, 3, 0), 0), "each engine has numbers of its own");
    }

    #[test]
    fn late_reports_of_forgotten_engines_do_not_count() {
        let mut numbers = ReportDeduplicator::default();
        let most = REPORTING_ENGINES_MAX as u64;
        for number in 0..=most {
            let engine = EngineId(u128::from(number).to_be_bytes());
            let report = EngineReport { engine, ..report(0, 1, number) };
            assert!(numbers.insert_if_new(&report, number));
        }
        assert!(numbers.engines.len() < REPORTING_ENGINES_MAX);
        assert!(!numbers.insert_if_new(&report(0, 1, 0), most), "it may have been counted");
        assert!(numbers.insert_if_new(&report(0, 2, most), most));
    }
}
