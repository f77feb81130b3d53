//! Gives the checker of history each scenario, with the numbers that its faults may hide from the
//! nodes. The lists of denials and holders are checked here, engine by engine.

use std::ops::Range;

use leasehold_history::UsedUnits;
use leasehold_history_check::{
    Count, Expected, Failure, Finding, Minute, overlaps, require, with_tolerance,
};
use leasehold_ledger::id::FeatureId;
use leasehold_machines::commands::parse;
use leasehold_messages::activity::{CallFailure, CallOutcome};

use super::observations::EngineObservations;
use super::reports::ClusterReports;
use super::scenarios::{
    BACKUP_UNITS, ENGINES, FEATURE, MINUTE_MS, PRODUCTION_UNITS, Scenario, ScenarioKind,
};
use crate::event_counts::EventCounts;
use crate::testbed::engine_address;

/// A node without a quorum serves until its lease ends after 10 s, even if it has no free unit. The
/// time after that is an outage only from 5 s on, and the next caller comes within 2 s.
const MAX_PAUSE_WITH_SERVICE_MS: u64 = 17_000;
/// A node stops counting a license 1 % of its lifetime before the engine stops using it.
const HOLDING_PRECISION_MS: u64 = 320;
/// Only the first renewal, and the next poll, show which of two grants an engine uses.
const STRANDED_GRANT_MS: u64 = 13_000;

pub(super) struct HistoryChecker<'a> {
    pub(super) truth: &'a EngineObservations,
    pub(super) reports: &'a ClusterReports,
    pub(super) counts: EventCounts,
}

impl HistoryChecker<'_> {
    pub(super) fn check_scenario(&mut self, scenario: &Scenario) -> Finding {
        self.counts.count(&format!("fault {:?}", scenario.kind));
        self.check_numbers(scenario).map_err(|finding| format!("{finding}, in {scenario:?}"))
    }

    fn check_numbers(&mut self, scenario: &Scenario) -> Finding {
        let span_ms = &scenario.span_ms;
        let starts_ms = (span_ms.start / MINUTE_MS..span_ms.end / MINUTE_MS).map(|n| n * MINUTE_MS);
        let minutes = Vec::from_iter(starts_ms.map(|start_ms| self.minute(scenario, start_ms)));
        self.truth.all.check_minutes(&minutes)?;
        for minute in &minutes {
            self.counts.count("minutes");
            self.counts.add("minutes with exact use", minute.is_use_known.into());
            self.check_holders(&minute.span_ms, minute.is_use_known)?;
        }
        for failure in Failure::ALL {
            let name = failure.name();
            let counts = minutes.iter().map(|minute| minute.counts[failure as usize]);
            let exact_minutes = counts.clone().filter(|count| count.unknown_s == 0).count();
            let quality = if exact_minutes == minutes.len() { "exact" } else { "marked" };
            let truth = self.truth.all.failures_in(span_ms, failure);
            self.counts.add(&format!("minutes with exact {name}"), exact_minutes as u64);
            let reported = counts.map(|count| count.calls).sum();
            self.counts.add(&format!("{name}, {quality}: reported"), reported);
            self.counts.add(&format!("{name}, {quality}: true"), *truth.end());
            if exact_minutes == minutes.len() {
                self.check_denials(span_ms, failure)?;
            }
        }
        self.check_outages(span_ms)
    }

    fn minute(&mut self, scenario: &Scenario, start_ms: u64) -> Minute {
        let span_ms = start_ms..start_ms + MINUTE_MS;
        let record = self.reports.minutes.get(&start_ms).cloned().unwrap_or_default();
        let by_location = record.used.get(&parse::<FeatureId>(FEATURE));
        let used = by_location.and_then(|used| used.get(&None)).copied().unwrap_or_default();
        let mut total = UsedUnits::default();
        record.used.values().filter_map(|used| used.get(&None)).for_each(|used| total.add(used));
        let unrecorded_s = 60_u64.abs_diff(record.callers.recorded_s);
        let counts = [
            (total.unlicensed_callers, record.callers.denied_uncertain_s),
            (total.lost_calls, record.callers.lost_uncertain_s),
        ];
        Minute {
            peak: used.peak,
            unit_seconds: used.unit_s,
            is_use_known: record.coverage_s.get(&None) == Some(&60),
            counts: counts
                .map(|(calls, unsure_s)| Count { calls, unknown_s: unsure_s + unrecorded_s }),
            expected: self.expected(scenario, &span_ms),
            span_ms,
        }
    }

    fn expected(&mut self, scenario: &Scenario, span_ms: &Range<u64>) -> Expected {
        let is_observable =
            scenario.kind.is_fully_observable() || span_ms.end == scenario.span_ms.end;
        let is_a_call_hidden =
            self.truth.has_stranded_grant(&(span_ms.start - STRANDED_GRANT_MS..span_ms.end));
        self.counts.add("minutes with a stranded grant", is_a_call_hidden.into());
        // A crashed engine looks like one that is cut off, and whose calls run on.
        let crash_ms = scenario.disturbance_ms.start;
        let have_calls_expired = scenario.kind == ScenarioKind::EngineCrash
            && overlaps(span_ms, &(crash_ms..crash_ms + MINUTE_MS));
        // Calls of an ended contract may finish beside those of its renewal.
        let ended_contract =
            if scenario.kind == ScenarioKind::Midnight { PRODUCTION_UNITS } else { 0 };
        let knows_use = is_observable && !is_a_call_hidden;
        Expected {
            units_in_force: units_in_force(scenario.kind) + ended_contract,
            knows_use,
            knows_counts: [is_observable, knows_use && !have_calls_expired],
        }
    }

    fn check_denials(&self, span_ms: &Range<u64>, failure: Failure) -> Finding {
        let (call_failure, outcome) = match failure {
            Failure::WentWithout => (CallFailure::Denied, CallOutcome::WentWithout),
            Failure::LostLicense => (CallFailure::LostLicense, CallOutcome::LostLicense),
        };
        (0..ENGINES).try_for_each(|engine| {
            let wanted = (call_failure, outcome, Some(engine_address(engine)));
            let rows = self.reports.denials.values().filter(|(listed_ms, call)| {
                !call.is_abandoned
                    && span_ms.contains(listed_ms)
                    && (call.failure, call.outcome, call.address) == wanted
            });
            let truth = self.truth.failures_of(engine, failure, span_ms);
            require(
                &format!("listed {} at engine {engine}", failure.name()),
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
        let is_near = |time_ms: &Range<u64>| overlaps(time_ms, span_ms);
        let recorded = Vec::from_iter(self.reports.outages_ms.clone().into_iter().filter(is_near));
        self.counts.add("outages", recorded.len() as u64);
        let pauses = self.truth.all.served_at_ms.array_windows().map(|[from, until]| *from..*until);
        let pauses = Vec::from_iter(pauses.filter(is_near));
        self.truth.all.check_outages(&recorded, &pauses, MAX_PAUSE_WITH_SERVICE_MS)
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
