//! "Renew, then check in", and when the client must not state that its license was unbroken.

use std::assert_matches;

use super::*;

#[test]
fn a_call_whose_node_has_failed_renews_elsewhere_and_states_whether_that_was_in_time() {
    for (answered_ms, is_unbroken) in [(DEADLINE_MS - 1, true), (DEADLINE_MS, false)] {
        let (mut machine, key) = machine_with_license(2);
        machine.depart(GRANTED_MS + 500, key);
        let refused = only_call(&mut machine);
        machine.on_call_ended(GRANTED_MS + 510, refused.id, not_sent());
        let renewal = only_call(&mut machine);
        let item = &renewals(&renewal)[0];
        assert_eq!(
            (renewal.node, item.age_ms, item.is_last, item.uncounted_ms),
            (1, 510, true, 500)
        );
        machine.on_call_ended(
            answered_ms,
            renewal.id,
            Ok(RpcAnswers::Renew(vec![renewed("moved")])),
        );
        let checkin = only_call(&mut machine);
        let item = &checkins(&checkin)[0];
        assert_eq!(
            (checkin.node, &item.receipt[..], item.is_unbroken),
            (1, &b"moved"[..], is_unbroken)
        );
    }
}

#[test]
fn time_that_a_hand_over_may_have_counted_is_not_stated_again() {
    let (mut machine, key) = machine_with_license(3);
    machine.depart(GRANTED_MS + 500, key);
    let mut call = only_call(&mut machine);
    for (failure, uncounted_ms) in [(not_sent(), 500), (no_answer(), 0)] {
        machine.on_call_ended(GRANTED_MS + 510, call.id, failure);
        call = only_call(&mut machine);
        assert_eq!(renewals(&call)[0].uncounted_ms, uncounted_ms);
    }
}

#[test]
fn no_renewal_follows_a_check_in_that_may_have_been_executed() {
    let (mut machine, key) = machine_with_license(3);
    machine.depart(GRANTED_MS + 500, key);
    let mut call = only_call(&mut machine);
    for failure in [no_answer(), not_sent()] {
        machine.on_call_ended(GRANTED_MS + 510, call.id, failure);
        call = only_call(&mut machine);
        assert!(!checkins(&call)[0].is_unbroken);
    }
}

#[test]
fn a_checkout_that_overtakes_a_check_in_on_a_detour_is_repeated_for_a_short_time() {
    let (mut machine, key) = machine_with_license(2);
    machine.depart(2_000, key);
    let checkin = only_call(&mut machine);
    machine.on_call_ended(2_000, checkin.id, Ok(checkin_denied(Reason::Draining)));
    let checkin = only_call(&mut machine);
    machine.on_call_ended(2_000, checkin.id, Ok(accepted()));
    machine.take_notices();
    machine.checkout(2_000, checkout_request());
    for now_ms in [2_000, 2_250, 2_500, 2_750] {
        assert_eq!(machine.take_notices(), []);
        machine.tick(now_ms);
        let call = only_call(&mut machine);
        machine.on_call_ended(now_ms, call.id, Ok(checkout_denied(Reason::Exhausted)));
    }
    assert_matches!(machine.take_notices()[..], [ClientNotice::Refused { .. }]);
}

#[test]
fn a_checkout_is_repeated_for_a_short_time_beside_a_pending_check_in_or_frozen_units() {
    for (units_frozen, attempts_ms) in
        [(0, &[2_000, 2_050, 2_300, 2_550, 2_800][..]), (1, &[2_000, 2_250, 2_500, 2_750])]
    {
        let (mut machine, key) = machine_with_license(1);
        if units_frozen == 0 {
            machine.depart(2_000, key);
            only_call(&mut machine);
        }
        machine.take_notices();
        machine.checkout(2_000, checkout_request());
        let reason = Reason::Exhausted.into();
        let denied = Denied { reason, units_frozen, ..Default::default() };
        let answer = CheckoutAnswer { answer: Some(checkout_answer::Answer::Denied(denied)) };
        for &now_ms in attempts_ms {
            assert_eq!(machine.take_notices(), []);
            machine.tick(now_ms);
            let call = only_call(&mut machine);
            machine.on_call_ended(now_ms, call.id, Ok(RpcAnswers::Checkout(vec![answer.clone()])));
        }
        assert_matches!(machine.take_notices()[..], [ClientNotice::Refused { .. }]);
    }
}

#[test]
fn a_checkout_is_repeated_while_the_ended_call_before_it_is_still_moving() {
    let (mut machine, key) = machine_with_license(2);
    let (started_ms, renewal) = next_call(&mut machine);
    machine.on_call_ended(started_ms, renewal.id, Ok(renewal_denied(Reason::NotReady)));
    assert_eq!(only_call(&mut machine).node, 1);
    machine.depart(started_ms, key);
    machine.checkout(started_ms, checkout_request());
    for now_ms in [started_ms, started_ms + 250] {
        machine.tick(now_ms);
        let call = only_call(&mut machine);
        machine.on_call_ended(now_ms, call.id, Ok(checkout_denied(Reason::Exhausted)));
    }
    assert_eq!(machine.take_notices(), [ClientNotice::Ended { key }]);
}
