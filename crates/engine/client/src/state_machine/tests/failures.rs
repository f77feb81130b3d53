//! Tests of what the client reports to operators: checkouts that it gave up, and lapses.

use super::*;

/// Answers each checkout with `answer`, until the machine gives up. Returns the ids that it used.
fn fail_until_refused(
    machine: &mut ClientMachine,
    answer: impl Fn() -> Result<RpcAnswers, RpcFailure>,
) -> Vec<Vec<u8>> {
    machine.checkout(0, checkout_request());
    let mut ids = Vec::new();
    let mut now_ms = 0;
    while !machine.is_empty() {
        for call in take_calls(machine) {
            ids.push(request_id(&call));
            machine.on_call_ended(now_ms, call.id, answer());
        }
        now_ms += 50;
        machine.tick(now_ms);
    }
    ids.dedup();
    ids
}

#[test]
fn a_caller_is_reported_under_its_one_request_id_unless_a_node_has_decided_it() {
    for (denial, expected) in [
        (None, Some(Reason::Unspecified)),
        (Some(Reason::CutOff), Some(Reason::CutOff)),
        (Some(Reason::Exhausted), None),
    ] {
        let mut machine = machine_with_nodes(3);
        let answer = || denial.map_or_else(not_sent, |reason| Ok(checkout_denied(reason)));
        let ids = fail_until_refused(&mut machine, answer);
        let failures = machine.failure_report(9_000).into_iter().flat_map(|report| report.failures);
        let reported: Vec<_> =
            failures.map(|failure| (failure.request_id.to_vec(), failure.reason())).collect();
        assert_eq!(ids.len(), 1, "{denial:?}");
        assert_eq!(reported, Vec::from_iter(expected.map(|reason| (ids[0].clone(), reason))));
    }
}

#[test]
fn a_denied_caller_is_reported_if_it_gives_up_during_a_retry() {
    let mut machine = machine_with_nodes(1);
    let key = machine.checkout(0, CheckoutTerms { wait_ms: 5_000, ..checkout_request() });
    let first = only_call(&mut machine);
    machine.on_call_ended(0, first.id, Ok(checkout_denied(Reason::Exhausted)));
    next_call(&mut machine);
    machine.cancel(key.unwrap());
    assert_eq!(machine.failure_report(60_000).unwrap().failures[0].reason(), Reason::Exhausted);
}

#[test]
fn a_lapse_is_reported_with_its_replacement_until_a_node_has_it() {
    let mut machine = machine_with_nodes(1);
    machine.checkout(GRANTED_MS, checkout_request());
    let checkout = only_call(&mut machine);
    machine.on_call_ended(GRANTED_MS, checkout.id, Ok(granted("lapsed")));
    let (now_ms, renewal) = next_call(&mut machine);
    machine.on_call_ended(now_ms, renewal.id, Ok(renewal_denied(Reason::ReceiptExpired)));
    let replacement = request_id(&only_call(&mut machine));

    let report = machine.failure_report(now_ms + 70).unwrap();
    let expected = v1::EngineFailure {
        request_id: replacement.into(),
        lapsed_receipt: "lapsed".into(),
        reason: Reason::ReceiptExpired.into(),
        age_ms: 70,
        lines: Vec::new(),
    };
    assert_eq!(report.failures, [expected]);
    assert!(machine.has_failures());
    machine.on_failures_reported(&report);
    assert!(!machine.has_failures());
}

#[test]
fn a_checkout_with_a_fallback_is_no_failure() {
    let mut machine = machine_with_nodes(1);
    let key = machine.checkout(0, CheckoutTerms { is_optional: true, ..checkout_request() });
    let call = only_call(&mut machine);
    machine.on_call_ended(0, call.id, Ok(checkout_denied(Reason::CutOff)));
    next_call(&mut machine);
    machine.cancel(key.unwrap());
    assert!(machine.failure_report(9_000).is_none());
}
