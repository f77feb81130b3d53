//! Compares what the cluster reports with what the engines saw. A number must be right, or be marked
//! as unknown. Marking is allowed only while a fault hides something from the nodes.

use std::ops::{Range, RangeInclusive};

use leasehold_history::{UseRecord, UsedUnits};
use leasehold_ledger::id::FeatureId;
use leasehold_machines::commands::parse;
use leasehold_messages::activity::{CallFailure, CallOutcome};

use super::observations::{Observations, covers, overlaps};
use super::reports::ClusterReports;
use super::scenarios::{
    BACKUP_UNITS, ENGINES, FEATURE, MINUTE_MS, PRODUCTION_UNITS, Scenario, ScenarioKind,
};
use crate::event_counts::EventCounts;
use crate::testbed::engine_address;

/// A killed process takes the time since its last poll with it, and outages are in whole seconds.
const OUTAGE_PRECISION_MS: u64 = 4_000;
/// A node without a quorum serves until its lease ends after 10 s, even if it has no free unit. The
/// time after that is an outage only from 5 s on, and the next caller comes within 2 s.
const MAX_PAUSE_WITH_SERVICE_MS: u64 = 17_000;
/// A node stops counting a license 1 % of its lifetime before the engine stops using it.
const HOLDING_PRECISION_MS: u64 = 320;
/// Only the first renewal, and the next poll, show which of two grants an engine uses.
const STRANDED_GRANT_MS: u64 = 13_000;

pub(super) struct HistoryChecker<'a> {
    pub(super) truth: &'a Observations,
    pub(super) reports: &'a ClusterReports,
    pub(super) counts: EventCounts,
}

/// `Err` describes a wrong number.
type Finding = Result<(), String>;

impl HistoryChecker<'_> {
    pub(super) fn check_scenario(&mut self, scenario: &Scenario) -> Finding {
        self.counts.count(&format!("fault {:?}", scenario.kind));
        self.check_numbers(scenario).map_err(|finding| format!("{finding}, in {scenario:?}"))
    }

    fn check_numbers(&mut self, scenario: &Scenario) -> Finding {
        for minute in scenario.span_ms.start / MINUTE_MS..scenario.span_ms.end / MINUTE_MS {
            let span_ms = minute * MINUTE_MS..(minute + 1) * MINUTE_MS;
            self.check_minute(scenario, &span_ms)
                .map_err(|finding| format!("{finding}, minute {minute}"))?;
        }
        for failure in [CallFailure::Denied, CallFailure::LostLicense] {
            let (count, is_exact) = self.check_count(&scenario.span_ms, failure)?;
            let truth = self.truth.failures_in(&scenario.span_ms, |call| call.failure == failure);
            let quality = if is_exact { "exact" } else { "marked" };
            self.counts.add(&format!("{}, {quality}: reported", name(failure)), count);
            self.counts.add(&format!("{}, {quality}: true", name(failure)), *truth.end());
            if is_exact {
                self.check_denials(&scenario.span_ms, failure)?;
            }
        }
        self.check_outages(&scenario.span_ms)
    }

    fn check_minute(&mut self, scenario: &Scenario, span_ms: &Range<u64>) -> Finding {
        let is_use_known = self.check_use(scenario, span_ms)?;
        let (_, are_callers_exact) = self.check_count(span_ms, CallFailure::Denied)?;
        let (_, are_losses_exact) = self.check_count(span_ms, CallFailure::LostLicense)?;
        self.counts.count("minutes");
        let must_be_known =
            scenario.kind.is_fully_observable() || span_ms.end == scenario.span_ms.end;
        let is_a_call_hidden =
            self.truth.has_stranded_grant(&(span_ms.start - STRANDED_GRANT_MS..span_ms.end));
        self.counts.add("minutes with a stranded grant", is_a_call_hidden.into());
        // A crashed engine looks like one that is cut off, and whose calls run on.
        let crash_ms = scenario.disturbance_ms.start;
        let have_calls_expired = scenario.kind == ScenarioKind::EngineCrash
            && overlaps(span_ms, &(crash_ms..crash_ms + MINUTE_MS));
        let may_hide_losses = is_a_call_hidden || have_calls_expired;
        for (number, is_known, must_be_known) in [
            ("use", is_use_known, must_be_known && !is_a_call_hidden),
            (name(CallFailure::Denied), are_callers_exact, must_be_known),
            (name(CallFailure::LostLicense), are_losses_exact, must_be_known && !may_hide_losses),
        ] {
            if must_be_known && !is_known {
                return Err(format!("marked as unknown without a cause: {number}"));
            }
            self.counts.add(&format!("minutes with exact {number}"), is_known.into());
        }
        self.check_holders(span_ms, is_use_known)
    }

    /// Returns whether the cluster claims to know the use of the whole minute.
    fn check_use(&self, scenario: &Scenario, span_ms: &Range<u64>) -> Result<bool, String> {
        let record = self.history(span_ms);
        let by_location = record.used.get(&parse::<FeatureId>(FEATURE));
        let used = by_location.and_then(|used| used.get(&None)).copied().unwrap_or_default();
        let truth = self.truth.use_in(span_ms);
        let is_known = record.coverage_s.get(&None) == Some(&60);
        // Calls of an ended contract may finish beside those of its renewal.
        let ended_contract =
            if scenario.kind == ScenarioKind::Midnight { PRODUCTION_UNITS } else { 0 };
        let in_force = units_in_force(scenario.kind) + ended_contract;
        require(
            "peak of the engines, against the units in force",
            *truth.peak.start(),
            &(0..=in_force),
        )?;
        require("peak, against the units in force", used.peak, &(0..=in_force))?;
        let peak = with_tolerance(&truth.peak);
        require("peak", used.peak, &if is_known { peak } else { 0..=*peak.end() })?;
        if is_known {
            // As for other numbers: 2 %, and at least one unit of the average.
            let tolerance = (truth.unit_s.end() / 50).max(60);
            require("unit seconds", used.unit_s, &widened(&truth.unit_s, tolerance))?;
        }
        Ok(is_known)
    }

    /// Returns the reported count, and whether the cluster calls it exact.
    fn check_count(
        &self,
        span_ms: &Range<u64>,
        failure: CallFailure,
    ) -> Result<(u64, bool), String> {
        let record = self.history(span_ms);
        let mut total = UsedUnits::default();
        record.used.values().filter_map(|used| used.get(&None)).for_each(|used| total.add(used));
        let (count, uncertain_s) = match failure {
            CallFailure::Denied => (total.unlicensed_callers, record.callers.denied_uncertain_s),
            CallFailure::LostLicense => (total.lost_calls, record.callers.lost_uncertain_s),
        };
        let is_whole = record.callers.recorded_s * 1_000 == span_ms.end - span_ms.start;
        let is_exact = is_whole && uncertain_s == 0;
        let truth = self.truth.failures_in(span_ms, |call| call.failure == failure);
        // In its unknown seconds, a marked count may miss each failure, and take each caller for one.
        let span_s = (span_ms.end - span_ms.start) / 1_000;
        let unknown_s = uncertain_s + span_s.saturating_sub(record.callers.recorded_s);
        let failures = |second: &Range<u64>| {
            *self.truth.failures_in(second, |call| call.failure == failure).end()
        };
        let missed = sum_of_busiest(span_ms, unknown_s, failures);
        let served = sum_of_busiest(span_ms, unknown_s, |second| self.truth.served_in(second));
        let bounds = truth.start().saturating_sub(missed)..=truth.end() + missed + served;
        require(name(failure), count, &bounds)?;
        Ok((count, is_exact))
    }

    fn check_denials(&self, span_ms: &Range<u64>, failure: CallFailure) -> Finding {
        let outcome = match failure {
            CallFailure::Denied => CallOutcome::WentWithout,
            CallFailure::LostLicense => CallOutcome::LostLicense,
        };
        (0..ENGINES).try_for_each(|engine| {
            let wanted = (failure, outcome, Some(engine_address(engine)));
            let rows = self.reports.denials.values().filter(|(listed_ms, call)| {
                !call.is_abandoned
                    && span_ms.contains(listed_ms)
                    && (call.failure, call.outcome, call.address) == wanted
            });
            let truth = self
                .truth
                .failures_in(span_ms, |call| (call.failure, call.engine) == (failure, engine));
            require(
                &format!("listed {} at engine {engine}", name(failure)),
                rows.count() as u64,
                &truth,
            )
        })
    }

    /// While the use is not known, two nodes may list one call for some seconds, and one node a grant
    /// that its engine has missed.
    fn check_holders(&mut self, span_ms: &Range<u64>, is_use_known: bool) -> Finding {
        for (at_ms, holders) in self.reports.holders.range(span_ms.clone()) {
            self.counts.count("lists of holders");
            for engine in 0..ENGINES {
                let listed = holders.get(&Some(engine_address(engine))).copied().unwrap_or(0);
                let truth = self
                    .truth
                    .held_by(engine, &(at_ms - HOLDING_PRECISION_MS..at_ms + HOLDING_PRECISION_MS));
                let missed =
                    self.truth.grants_missed_by(engine, &(at_ms - STRANDED_GRANT_MS..at_ms + 1));
                let most = if is_use_known { *truth.end() } else { 2 * truth.end() + missed };
                require(
                    &format!("holdings of engine {engine} at {at_ms} ms"),
                    listed,
                    &with_tolerance(&(*truth.start()..=most)),
                )?;
            }
        }
        Ok(())
    }

    /// Callers come all the time, so an outage shows as a pause between two answers of serving nodes.
    fn check_outages(&mut self, span_ms: &Range<u64>) -> Finding {
        let outages = self.reports.outages_ms.iter().filter(|outage| overlaps(outage, span_ms));
        for outage in outages.clone() {
            self.counts.count("outages");
            let inner = outage.start + OUTAGE_PRECISION_MS..outage.end - 1_000;
            if !self.truth.pauses_ms().any(|pause| covers(&pause, &inner)) {
                return Err(format!("outage {outage:?}: a node served in it"));
            }
        }
        for pause in self.truth.pauses_ms().filter(|pause| overlaps(pause, span_ms)) {
            let recorded = outages.clone().filter(|outage| overlaps(outage, &pause));
            let recorded_ms: u64 = recorded.map(|outage| outage.end - outage.start).sum();
            if pause.end - pause.start > recorded_ms + MAX_PAUSE_WITH_SERVICE_MS {
                return Err(format!("outage {pause:?}: only {recorded_ms} ms are recorded"));
            }
        }
        Ok(())
    }

    fn history(&self, span_ms: &Range<u64>) -> UseRecord {
        let mut sum = UseRecord::default();
        self.reports.minutes.range(span_ms.clone()).for_each(|(_, record)| sum.add(record));
        sum
    }
}

fn units_in_force(kind: ScenarioKind) -> u64 {
    let is_backup_on_standby = matches!(
        kind,
        ScenarioKind::Rush
            | ScenarioKind::NodeUnreachable
            | ScenarioKind::EngineCutOff
            | ScenarioKind::AnswersLost
            | ScenarioKind::RenewalsLost
            | ScenarioKind::EngineCrash
    );
    if is_backup_on_standby { PRODUCTION_UNITS } else { PRODUCTION_UNITS + BACKUP_UNITS }
}

/// The largest sum that `count` gives for so many seconds of a span.
fn sum_of_busiest(span_ms: &Range<u64>, seconds: u64, count: impl Fn(&Range<u64>) -> u64) -> u64 {
    if seconds == 0 {
        return 0;
    }
    let starts_ms = span_ms.clone().step_by(1_000);
    let mut counts: Vec<u64> =
        starts_ms.map(|from_ms| count(&(from_ms..from_ms + 1_000))).collect();
    counts.sort_unstable();
    counts.iter().rev().zip(0..seconds).map(|(count, _)| count).sum()
}

/// Widens a range by 2 %, and by at least one unit.
fn with_tolerance(units: &RangeInclusive<u64>) -> RangeInclusive<u64> {
    widened(units, (units.end() / 50).max(1))
}

fn widened(range: &RangeInclusive<u64>, by: u64) -> RangeInclusive<u64> {
    range.start().saturating_sub(by)..=range.end() + by
}

fn require(number: &str, reported: u64, expected: &RangeInclusive<u64>) -> Finding {
    if expected.contains(&reported) {
        return Ok(());
    }
    Err(format!("{number}: the cluster reports {reported}, expected {expected:?}"))
}

fn name(failure: CallFailure) -> &'static str {
    match failure {
        CallFailure::Denied => "callers who went without",
        CallFailure::LostLicense => "lost calls",
    }
}
