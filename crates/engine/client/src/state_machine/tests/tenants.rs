//! Tenants: waits at a full cap, and evictions. The conformance suite follows the tenant's name.

use leasehold_wire::v1::{DenialCause, PolicyRule};

use super::*;

#[test]
fn checkouts_of_two_tenants_share_no_request() {
    let mut machine = machine_with_nodes(1);
    for tenant in ["acme", "bolt", "acme"] {
        machine.checkout(0, CheckoutTerms { tenant: tenant.to_owned(), ..checkout_request() });
    }
    assert_eq!(take_calls(&mut machine).len(), 2);
}

#[test]
fn a_wait_at_a_full_cap_continues_at_the_same_node_after_a_pause() {
    let mut machine = machine_with_nodes(3);
    machine.checkout(0, CheckoutTerms { wait_ms: 10_000, ..checkout_request() });
    let first = only_call(&mut machine);
    machine.on_call_ended(1, first.id, Ok(denying(cap_denial(1_000))));
    assert_eq!((machine.take_notices(), take_calls(&mut machine)), (vec![], vec![]));
    let (now_ms, second) = next_call(&mut machine);
    assert!(now_ms >= 500, "{now_ms}");
    assert_eq!((second.node, request_id(&second)), (first.node, request_id(&first)));
}

#[test]
fn a_cap_denies_at_once_without_a_wait_or_if_the_checkout_alone_exceeds_it() {
    for (wait_ms, retry_after_ms, text) in [
        (0, 1_000, "the tenant has reached its cap: feature `cpa`, cap 5; try again"),
        (10_000, 0, "this checkout alone exceeds the tenant's cap: feature `cpa`, cap 5;"),
    ] {
        let mut machine = machine_with_nodes(3);
        let key = machine.checkout(0, CheckoutTerms { wait_ms, ..checkout_request() }).unwrap();
        let call = only_call(&mut machine);
        machine.on_call_ended(1, call.id, Ok(denying(cap_denial(retry_after_ms))));
        let error = CheckoutError::Denied(cap_denial(retry_after_ms).into());
        assert!(error.to_string().contains(text), "{error}");
        assert_eq!(machine.take_notices(), [ClientNotice::Refused { key, error }]);
        assert!(machine.is_empty() && !machine.has_failures());
    }
}

#[test]
fn an_evicted_session_sends_nothing_but_its_usage_and_its_check_in() {
    let (mut machine, key) = machine_with_license(2);
    let (since_ms, renewal) = next_call(&mut machine);
    machine.on_call_ended(since_ms, renewal.id, Ok(evicting()));
    let lapsed = |denied| ClientNotice::Lapsed { key, since_ms, denied };
    assert_eq!(machine.take_notices(), [lapsed(None), lapsed(Some(eviction().into()))]);
    machine.tick(since_ms + 60_000);
    assert_eq!(take_calls(&mut machine), []);
    assert!(!machine.has_failures());

    let usage = add_recognitions(&machine, key, 3);
    machine.depart(since_ms + 60_700, key);
    let (checkin, report) = checkin_and_report(&mut machine);
    assert_eq!(checkin.receipt, "first");
    let item = v1::ReportItem { receipt: "first".into(), usage: vec![usage], overrun_ms: 60_700 };
    assert_eq!(report, item);
}

#[test]
fn a_guard_that_is_dropped_during_its_eviction_is_checked_in() {
    let (mut machine, key) = machine_with_license(2);
    let (now_ms, renewal) = next_call(&mut machine);
    machine.depart(now_ms, key);
    machine.on_call_ended(now_ms, renewal.id, Ok(evicting()));
    assert_eq!(machine.take_notices(), [ClientNotice::Ended { key }]);
    assert_eq!(&checkins(&only_call(&mut machine))[0].receipt[..], b"first");
}

fn cap_denial(retry_after_ms: u64) -> Denied {
    let cause = if retry_after_ms == 0 { DenialCause::AboveCap } else { DenialCause::Cap };
    Denied {
        cause: cause.into(),
        rule: PolicyRule::CapReached.into(),
        feature: "cpa".to_owned(),
        units_entitled: 5,
        retry_after_ms,
        ..denied(Reason::Quota)
    }
}

fn eviction() -> Denied {
    Denied { rule: PolicyRule::Evicted.into(), retry_after_ms: 0, ..denied(Reason::ReceiptExpired) }
}

fn denying(denied: Denied) -> RpcAnswers {
    let answer = Some(checkout_answer::Answer::Denied(denied));
    RpcAnswers::Checkout(vec![CheckoutAnswer { answer }])
}

fn evicting() -> RpcAnswers {
    RpcAnswers::Renew(vec![RenewAnswer { answer: Some(renew_answer::Answer::Denied(eviction())) }])
}
