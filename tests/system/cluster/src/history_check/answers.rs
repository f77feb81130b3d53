//! Reads the JSON of `history` for the checker of history, and checks that of `denials`, `outage list`
//! and `who`. A count without any mark claims to be exact.

use std::collections::BTreeMap;
use std::ops::Range;

use leasehold_history_check::{Count, Failure, MINUTE_MS, Minute, require};
use serde_json::Value;

use super::parse_unix_ms;
use super::truth::{CLOCK_ERROR_MS, DECISION_MS, Truth, UNREPORTED_MS};
use super::verdict::Verdict;

/// Each node lists this many calls of one kind, of all features together.
const LISTED_CALLS: usize = 1_000;

/// What one engine process holds.
#[derive(Clone, Debug)]
pub struct EngineHolding {
    pub sdk_version: String,
    pub units: u64,
    /// Its oldest call arrived at its present node within this time.
    pub arrival_ms: Range<u64>,
}

/// Checks each minute of `history --by minute` that overlaps `span_ms`.
pub fn history(truth: &Truth, history: &Value, span_ms: &Range<u64>, verdict: &mut Verdict) {
    let number_at = |at_ms: u64| (at_ms + truth.unix_offset_ms) / MINUTE_MS;
    for feature in truth.features() {
        let numbers = number_at(span_ms.start)..number_at(span_ms.end);
        let minutes = Vec::from_iter(numbers.map(|at| minute(truth, history, &feature, at)));
        let observations = truth.observations(&feature);
        if let Err(finding) = observations.check_minutes(&minutes) {
            verdict.objections.push(format!("history of {feature}: {finding}"));
        }
        verdict.count(&minutes, Failure::ALL.map(|kind| observations.failures_in(span_ms, kind)));
    }
    if verdict.calm_rows == 0 {
        verdict.objections.push("no minute was calm, so no number had to be exact".to_owned());
    }
}

fn minute(truth: &Truth, history: &Value, feature: &str, unix_minute: u64) -> Minute {
    let unix_ms = unix_minute * MINUTE_MS;
    let span_ms = truth.engine_time_ms(unix_ms)..truth.engine_time_ms(unix_ms + MINUTE_MS);
    let is_wanted =
        |row: &&Value| row["feature"] == feature && row["from_unix_s"] == unix_minute * 60;
    let row = items(&history["rows"]).iter().find(is_wanted).unwrap_or(&Value::Null);
    Minute {
        peak: number(&row["peak"]),
        unit_seconds: number(&row["unit_seconds"]),
        is_use_known: number(&row["known_s"]) >= 60,
        counts: ["went_without", "lost_calls"].map(|field| Count {
            calls: number(&row[field]),
            unknown_s: if exact_count(row, field).is_some() { 0 } else { 60 },
        }),
        expected: truth.expected(feature, &span_ms),
        span_ms,
    }
}

/// Checks `denials FEATURE`, which was asked after `asked_ms`. Nodes keep the list in memory, so it
/// may begin late. But it must have every call since the last fault, and an exact total must include
/// every call since the oldest row.
pub fn denials(truth: &Truth, feature: &str, answer: &Value, asked_ms: u64) -> Vec<String> {
    let mut objections = Vec::new();
    let time_ms =
        |row: &Value| truth.engine_time_ms(row["at"].as_str().and_then(parse_unix_ms).unwrap_or(0));
    for (list, outcome, field, calls) in [
        ("denials", "went_without", "went_without", &truth.refused_callers),
        ("lost_calls", "lost_license", "lost_calls", &truth.lost_calls),
    ] {
        let may_be_cut = calls.len() >= LISTED_CALLS;
        let calls = calls.iter().filter(|call| call.feature == feature);
        let expected_since = |from_ms: u64| {
            let possible = calls.clone().filter(|call| from_ms <= call.until_ms + CLOCK_ERROR_MS);
            let certain = possible.clone().filter(|call| {
                from_ms + CLOCK_ERROR_MS <= call.from_ms && call.until_ms + DECISION_MS <= asked_ms
            });
            let least = if may_be_cut { 0 } else { certain.count() as u64 };
            least..=possible.count() as u64
        };
        let rows = items(&answer[list]).iter().filter(|row| row["caller"] == outcome);
        // A call with several features is listed for each, and counted under one.
        let is_foreign = |row: &&Value| {
            let counted = row["feature"].as_str().or(row["wanted"][0]["feature"].as_str());
            counted.is_some_and(|counted| counted != feature)
        };
        let foreign_rows = rows.clone().filter(is_foreign).count() as u64;
        let rows = rows.filter(|row| !is_foreign(row));
        let calm_ms = truth.calm_from_ms();
        let calm_rows = rows.clone().filter(|row| time_ms(row) >= calm_ms).count() as u64;
        let subject = format!("denials of {feature}: {field} since the last fault");
        objections.extend(require(&subject, calm_rows, &expected_since(calm_ms)).err());
        if let Some(total) = exact_count(&answer["totals"], field) {
            let oldest_ms = rows.map(time_ms).fold(calm_ms, u64::min);
            let expected = *expected_since(oldest_ms).start()..=*expected_since(0).end();
            let subject = format!("denials of {feature}: the exact total of {field}");
            objections
                .extend(require(&subject, total.saturating_sub(foreign_rows), &expected).err());
        }
    }
    objections
}

/// Checks the outages in `history`, and compares them with `outage list`.
pub fn outages(truth: &Truth, history: &Value, list: &Value) -> Vec<String> {
    let mut objections = Vec::new();
    let mut recorded_ms = Vec::new();
    for outage in items(&history["outages"]) {
        let unix_ms = number(&outage["from_unix_s"]) * 1_000;
        let from_ms = truth.engine_time_ms(unix_ms);
        let until_ms = from_ms + number(&outage["duration_s"]) * 1_000;
        recorded_ms.push(from_ms..until_ms);
        let last_ms = until_ms.saturating_sub(CLOCK_ERROR_MS);
        let ends_ms = [last_ms.min(from_ms + UNREPORTED_MS), last_ms];
        if ends_ms.iter().any(|at_ms| truth.fault_at(*at_ms).is_none()) {
            objections.push(format!("there was no fault during the outage {outage}"));
        }
        let is_same = |listed: &Value| {
            listed["from"].as_str().and_then(parse_unix_ms) == Some(unix_ms)
                && listed["duration_s"] == outage["duration_s"]
        };
        if !items(&list["outages"]).iter().any(is_same) {
            objections.push(format!("`outage list` lacks {outage}"));
        }
    }
    // Callers of any feature show that a node served.
    let observations = truth.observations("");
    let finding = observations.check_outages(&recorded_ms, &truth.outages_ms, 2 * CLOCK_ERROR_MS);
    objections.extend(finding.err());
    objections
}

/// Checks `who --by engine`, which ran during `asked_ms`. The SDK keeps the id of its process to
/// itself, so an engine is recognized by its version and units.
pub fn holders(holdings: &[EngineHolding], who: &Value, asked_ms: &Range<u64>) -> Vec<String> {
    let mut by_process: BTreeMap<Option<&str>, Vec<&Value>> = BTreeMap::new();
    for row in items(&who["holders"]) {
        by_process.entry(row["engine_instance"].as_str()).or_default().push(row);
    }
    let mut objections = Vec::new();
    let mut missing = holdings.to_vec();
    for rows in by_process.values() {
        let units: u64 = rows.iter().map(|row| number(&row["units"])).sum();
        let age_s = rows.iter().map(|row| number(&row["oldest_call_age_s"])).fold(0, u64::max);
        let position = missing.iter().position(|holding| {
            let least_s = asked_ms.start.saturating_sub(holding.arrival_ms.end) / 1_000;
            let most_s = (asked_ms.end - holding.arrival_ms.start).div_ceil(1_000);
            holding.units == units
                && (least_s.saturating_sub(1)..=most_s + 1).contains(&age_s)
                && rows.iter().all(|row| row["sdk_version"] == holding.sdk_version)
                && rows.iter().all(|row| row["address"] == "127.0.0.1")
        });
        match position {
            Some(position) => drop(missing.remove(position)),
            None => objections.push(format!("who: no engine holds {}", serde_json::json!(rows))),
        }
    }
    objections.extend(missing.iter().map(|holding| format!("who: {holding:?} is missing")));
    objections
}

fn exact_count(row: &Value, field: &str) -> Option<u64> {
    row[field].as_u64().filter(|_| row[format!("{field}_exact")].as_bool().unwrap_or(true))
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
