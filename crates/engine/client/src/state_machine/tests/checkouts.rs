//! Batches of checkouts, long waits, and checkouts that are canceled.

use super::*;
use crate::state_machine::checkouts::WAITING_STREAMS_MAX;

fn waiting_request(wait_ms: u64) -> CheckoutTerms {
    CheckoutTerms { wait_ms, ..checkout_request() }
}

fn items(call: &OutgoingRpc) -> &[v1::CheckoutItem] {
    let RpcItems::Checkout(items) = &call.items else { panic!("not a checkout: {call:?}") };
    items
}

#[test]
fn only_equal_checkouts_without_a_wait_share_a_request() {
    let mut machine = machine_with_nodes(1);
    let voice = CheckoutLine { feature: "tts.chris".to_owned(), units: 1 };
    let other = CheckoutTerms { lines: [voice].into(), ..checkout_request() };
    let requests = [checkout_request(), other, waiting_request(500), waiting_request(500)];
    let keys = requests.into_iter().chain([checkout_request()]);
    let keys: Vec<_> = keys.map(|terms| machine.checkout(0, terms).unwrap()).collect();
    let calls = take_calls(&mut machine);
    assert_eq!(calls.iter().map(|call| items(call).len()).collect::<Vec<_>>(), [2, 1, 1, 1]);

    let answers = [granted("first"), granted("last")].into_iter().flat_map(|answers| {
        let RpcAnswers::Checkout(answers) = answers else { panic!("not a checkout") };
        answers
    });
    machine.on_call_ended(1, calls[0].id, Ok(RpcAnswers::Checkout(answers.collect())));
    machine.depart(2, keys[4]);
    machine.depart(2, keys[0]);
    let checkin = only_call(&mut machine);
    let receipts: Vec<_> = checkins(&checkin).iter().map(|item| &item.receipt[..]).collect();
    assert_eq!(receipts, [&b"last"[..], b"first"]);
}

#[test]
fn a_checkout_goes_ahead_of_a_check_in_unless_it_may_need_its_units() {
    for (feature, goes_ahead) in [("asr.tier1", false), ("tts.chris", true)] {
        let mut machine = machine_with_nodes(1);
        let ended = machine.checkout(0, checkout_request()).unwrap();
        let call = only_call(&mut machine);
        machine.on_call_ended(1, call.id, Ok(granted("first")));
        take_calls(&mut machine);
        machine.depart(2, ended);
        let lines = [CheckoutLine { feature: feature.to_owned(), units: 1 }].into();
        machine.checkout(2, CheckoutTerms { lines, ..checkout_request() });
        let ahead = machine.take_call_to_send_ahead();
        assert_eq!(ahead.is_some(), goes_ahead);

        // The units that are not checked in yet may fill the node's limit for this client.
        let Some(ahead) = ahead else { continue };
        assert_eq!(checkins(&only_call(&mut machine)).len(), 1);
        machine.on_call_ended(3, ahead.id, Ok(checkout_denied(Reason::Quota)));
        machine.tick(100);
        assert_eq!(request_id(&only_call(&mut machine)), request_id(&ahead));
    }
}

#[test]
fn a_wait_that_the_node_ends_early_continues_under_the_same_id() {
    let mut machine = machine_with_nodes(1);
    let key = machine.checkout(0, waiting_request(40_000)).unwrap();
    let mut call = only_call(&mut machine);
    let id = request_id(&call);
    for (now_ms, wait_left_ms) in [(15_000, 25_000), (30_000, 10_000)] {
        machine.on_call_ended(now_ms, call.id, Ok(checkout_denied(Reason::Exhausted)));
        call = only_call(&mut machine);
        assert_eq!((request_id(&call), items(&call)[0].wait_ms), (id.clone(), wait_left_ms));
    }
    machine.on_call_ended(40_000, call.id, Ok(checkout_denied(Reason::Exhausted)));
    let error = CheckoutError::Denied(denied(Reason::Exhausted).into());
    assert_eq!(machine.take_notices(), [ClientNotice::Refused { key, error }]);
}

#[test]
fn a_canceled_wait_is_aborted_and_its_node_is_not_blamed() {
    let mut machine = machine_with_nodes(2);
    let key = machine.checkout(0, waiting_request(60_000)).unwrap();
    let call = only_call(&mut machine);
    machine.cancel(key);
    machine.tick(499);
    assert_eq!(machine.take_calls_to_abort().count(), 0, "a grant may be on its way");
    machine.tick(500);
    assert_eq!(machine.take_calls_to_abort().collect::<Vec<_>>(), [call.id]);
    machine.on_call_ended(500, call.id, no_answer());
    assert!(machine.is_empty());
    assert_eq!(machine.take_notices(), []);
    machine.checkout(500, checkout_request());
    assert_eq!(only_call(&mut machine).node, call.node);
}

#[test]
fn a_canceled_checkout_that_is_granted_anyway_is_checked_in() {
    let mut machine = machine_with_nodes(1);
    let key = machine.checkout(0, checkout_request()).unwrap();
    let call = only_call(&mut machine);
    machine.cancel(key);
    assert_eq!((machine.take_calls_to_abort().count(), machine.is_empty()), (0, false));
    machine.on_call_ended(1, call.id, Ok(granted("late")));
    assert_eq!(&checkins(&only_call(&mut machine))[0].receipt[..], b"late");
}

#[test]
fn a_grant_that_crosses_the_deadline_is_checked_in() {
    let mut machine = machine_with_nodes(1);
    let key = machine.checkout(0, checkout_request()).unwrap();
    let first = only_call(&mut machine);
    machine.on_call_ended(1_900, first.id, Ok(checkout_denied(Reason::NotReady)));
    machine.tick(4_990);
    let last = only_call(&mut machine);
    assert_eq!(last.deadline_ms, 2_000, "the request must outlive its caller's deadline");

    machine.tick(5_000);
    let error = CheckoutError::Denied(denied(Reason::NotReady).into());
    assert_eq!(machine.take_notices(), [ClientNotice::Refused { key, error }]);
    assert!(!machine.is_empty());
    machine.on_call_ended(5_010, last.id, Ok(granted("late")));
    assert_eq!(&checkins(&only_call(&mut machine))[0].receipt[..], b"late");
}

/// A connection has 1,024 streams. If checkouts took them all, renewals would wait.
#[test]
fn thousands_of_checkouts_leave_streams_for_renewals() {
    let mut machine = machine_with_nodes(1);
    let mut calls = Vec::new();
    for _ in 0..3_000 {
        machine.checkout(0, waiting_request(60_000));
        calls.extend(take_calls(&mut machine));
    }
    assert_eq!(calls.len(), 768);
    // Those without a stream to wait in poll, so they don't fail before their wait has ended.
    let poll = &calls[WAITING_STREAMS_MAX];
    assert_eq!(items(poll)[0].wait_ms, 0);
    machine.on_call_ended(1, poll.id, Ok(checkout_denied(Reason::Exhausted)));
    assert_eq!(machine.counts(), [3_000, 0, 0, 0]);
}
