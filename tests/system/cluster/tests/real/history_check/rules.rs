//! The checker accepts true numbers, and objects to each kind of wrong one.

use leasehold_cluster_tests::history_check::{EngineHolding, Fault, Truth, Verdict, answers};
use leasehold_local_cluster::use_log::FailedCall;
use leasehold_local_cluster::use_summary::UseInterval;
use serde_json::json;

/// 2027-01-15T08:00:00Z, when the engines' clock is at 0.
const START_S: u64 = 1_800_000_000;

/// Calls hold 90 of 100 units for three minutes. The first minute has an outage in which 3 callers
/// go without. One more is denied at the end of the second minute.
fn truth() -> Truth {
    let units = |units| {
        vec![UseInterval { lines: vec![("cpa".to_owned(), units)], from_ms: 0, until_ms: 180_000 }]
    };
    let caller = |at_ms| FailedCall { feature: "cpa".to_owned(), from_ms: at_ms, until_ms: at_ms };
    let outage_ms = 10_000..30_000;
    Truth {
        unix_offset_ms: START_S * 1_000,
        in_force: units(100),
        faults: vec![Fault { span_ms: outage_ms.clone(), settled_ms: 60_000 }],
        outages_ms: vec![outage_ms],
        uses: units(90),
        refused_callers: [15_000, 20_000, 25_000, 115_000].map(caller).into(),
        lost_calls: Vec::new(),
    }
}

#[test]
fn the_history_must_be_true_and_may_be_vague_only_near_a_fault() {
    for (minute, changes, objection) in [
        (1, json!({"peak": 91}), None),
        (1, json!({"peak": 92}), Some("expected 89..=91")),
        (1, json!({"peak": 88}), Some("expected 89..=91")),
        (1, json!({"peak": 180}), Some("against the units in force")),
        (1, json!({"unit_seconds": 5_600}), Some("unit seconds")),
        (0, json!({"known_s": 40, "peak": 50, "unit_seconds": 2_000}), None),
        (0, json!({"known_s": 40, "peak": 95}), Some("expected 0..=91")),
        (1, json!({"known_s": 59}), Some("marked as unknown")),
        (0, json!({"went_without": 0}), Some("reports 0, expected 3..=3")),
        (0, json!({"went_without": 0, "went_without_exact": false}), None),
        (1, json!({"went_without_exact": false}), Some("marked as unknown")),
        (1, json!({"went_without": 1}), Some("in 3 min: the cluster reports 5")),
        (2, json!({"went_without": 0}), Some("in 3 min: the cluster reports 3")),
        (2, json!({"lost_calls": 1}), Some("lost calls in 1 min")),
        (2, json!({"feature": "another"}), Some("marked as unknown")),
    ] {
        let mut rows = [(0, 3), (60, 0), (120, 1)].map(|(from_s, went_without)| {
            json!({
                "feature": "cpa", "from_unix_s": START_S + from_s, "known_s": 60, "peak": 90,
                "unit_seconds": 5_400, "went_without": went_without, "lost_calls": 0,
            })
        });
        for (field, value) in changes.as_object().unwrap() {
            rows[minute][field] = value.clone();
        }
        let mut verdict = Verdict::default();
        answers::history(&truth(), &json!({"rows": rows}), &(0..180_000), &mut verdict);
        assert_objection(&verdict.objections, objection);
    }
}

#[test]
fn the_list_of_denials_may_begin_late_but_an_exact_one_has_no_gap() {
    for (times, is_exact, objection) in [
        (&["00:15", "00:20", "00:25", "01:55"][..], true, None),
        (&["01:55"], true, None),
        (&["00:15", "01:55"], false, None),
        (&["00:15", "01:55"], true, Some("exact total")),
        (&["01:55", "01:55"], false, Some("since the last fault: the cluster reports 2")),
        (&[], false, Some("since the last fault: the cluster reports 0")),
    ] {
        let row = |time| json!({"at": format!("2027-01-15T08:{time}Z"), "caller": "went_without"});
        let answer = json!({
            "denials": times.iter().map(row).collect::<Vec<_>>(),
            "totals": {"went_without": times.len(), "went_without_exact": is_exact},
        });
        assert_objection(&answers::denials(&truth(), "cpa", &answer, 180_000), objection);
    }
}

#[test]
fn an_outage_must_be_listed_at_its_true_length() {
    for (duration_s, objection) in [(20, None), (10, Some("are recorded")), (40, Some("no fault"))]
    {
        let answer = json!({"outages": [
            {"from": "2027-01-15T08:00:10Z", "from_unix_s": START_S + 10, "duration_s": duration_s},
        ]});
        assert_objection(&answers::outages(&truth(), &answer, &answer), objection);
    }
}

#[test]
fn each_engine_must_be_a_holder_of_its_own() {
    let holding = EngineHolding { sdk_version: "1".to_owned(), units: 5, arrival_ms: 0..100 };
    let holdings = [holding.clone(), holding];
    for (second_engine, objection) in [
        (("b", 5, 30), None),
        (("a", 5, 30), Some("is missing")),
        (("b", 10, 30), Some("no engine holds")),
        (("b", 5, 0), Some("no engine holds")),
    ] {
        let rows = [("a", 5, 30), second_engine].map(|(instance, units, age_s)| {
            json!({
                "engine_instance": instance, "units": units, "oldest_call_age_s": age_s,
                "sdk_version": "1", "address": "127.0.0.1",
            })
        });
        let objections = answers::holders(&holdings, &json!({"holders": rows}), &(30_000..30_100));
        assert_objection(&objections, objection);
    }
}

#[track_caller]
fn assert_objection(objections: &[String], expected: Option<&str>) {
    match expected {
        Some(text) => assert!(objections.concat().contains(text), "no `{text}`: {objections:?}"),
        None => assert!(objections.is_empty(), "{objections:?}"),
    }
}
