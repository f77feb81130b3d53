//! A node goes dark while a checkout is in flight there.

use super::*;

/// When the checkout under test begins.
const START_MS: u64 = 2_000;

/// Returns a machine whose node 0 has answered within `round_trip_ms`.
fn warm_machine(is_same_site: &[bool], round_trip_ms: u64) -> (ClientMachine, NodeIndex) {
    let timeouts = MachineTimeouts { call_ms: 2_000, checkout_ms: 5_000 };
    let mut machine = ClientMachine::new(timeouts, Router::new(is_same_site, 2_000, 1), 1);
    machine.checkout(0, checkout_request()).unwrap();
    let [call, ping] = &machine.take_calls()[..] else { panic!("expected a checkout and a ping") };
    machine.on_call_ended(round_trip_ms, ping.id, serving());
    machine.on_call_ended(round_trip_ms, call.id, Ok(checkout_denied(Reason::Exhausted)));
    machine.take_notices();
    (machine, call.node)
}

struct Race {
    machine: ClientMachine,
    key: CheckoutKey,
    first: OutgoingRpc,
    second: OutgoingRpc,
    hedged_ms: u64,
}

fn race_at(is_same_site: &[bool], terms: CheckoutTerms) -> Race {
    let (mut machine, _) = warm_machine(is_same_site, 1);
    let key = machine.checkout(START_MS, terms).unwrap();
    let first = only_call(&mut machine);
    let (hedged_ms, second) = next_call(&mut machine);
    Race { machine, key, first, second, hedged_ms }
}

fn race() -> Race {
    race_at(&[true, false, false], checkout_request())
}

/// Advances to `until_ms`, and answers each ping after `ping_ms`. Returns the number of pings.
fn answer_pings(machine: &mut ClientMachine, ping_ms: u64, until_ms: u64) -> usize {
    let mut pings = 0;
    while let Some(now_ms) = machine.next_wake().filter(|now_ms| *now_ms < until_ms) {
        machine.tick(now_ms);
        for call in machine.take_calls() {
            assert_eq!(call.items, RpcItems::Health, "a second request at {now_ms}");
            pings += 1;
            machine.tick(now_ms + ping_ms);
            machine.on_call_ended(now_ms + ping_ms, call.id, serving());
        }
    }
    pings
}

#[test]
fn a_dark_node_costs_200_ms_and_the_later_grant_is_returned() {
    let Race { mut machine, key, first, second, hedged_ms } = race();
    assert_eq!(hedged_ms - START_MS, 200);
    assert_ne!(second.node, first.node);
    assert_eq!(request_id(&second), request_id(&first));
    machine.on_call_ended(hedged_ms + 1, second.id, Ok(granted("second")));
    let valid_until_ms = hedged_ms + USABLE_MS;
    let notice = ClientNotice::Granted { key, sent_ms: hedged_ms, valid_until_ms };
    assert_eq!(machine.take_notices(), [notice]);

    machine.on_call_ended(hedged_ms + 900, first.id, Ok(granted("first")));
    let checkin = only_call(&mut machine);
    assert_eq!((checkin.node, &checkins(&checkin)[0].receipt[..]), (first.node, &b"first"[..]));
    machine.on_call_ended(hedged_ms + 901, checkin.id, Ok(accepted()));
    let usage = add_recognitions(&machine, key, 3);
    machine.depart(hedged_ms + 902, key);
    let (checkin, report) = checkin_and_report(&mut machine);
    assert_eq!([checkin.receipt, report.receipt], ["second"; 2]);
    assert_eq!(report.usage, [usage]);
}

/// `localhost:7400` and `127.0.0.1:7400` are two nodes to the client.
#[test]
fn the_same_license_from_two_addresses_of_one_node_is_not_checked_in() {
    let Race { mut machine, first, second, hedged_ms, .. } = race();
    machine.on_call_ended(hedged_ms + 1, first.id, Ok(granted("same")));
    machine.on_call_ended(hedged_ms + 2, second.id, Ok(granted("same")));
    assert_eq!(take_calls(&mut machine), []);
    assert_eq!(machine.counts(), [0, 1, 0, 0]);
}

#[test]
fn a_request_without_an_answer_is_named_when_its_node_serves_again() {
    let Race { mut machine, first, second, hedged_ms, .. } = race();
    machine.on_call_ended(hedged_ms + 1, second.id, Ok(granted("second")));
    machine.on_call_ended(START_MS + 2_000, first.id, no_answer());
    assert_eq!(take_calls(&mut machine), []);
    let pings = machine.in_flight.iter().filter(|(_, rpc)| rpc.node == first.node);
    let ping = pings.map(|(id, _)| *id).next().unwrap();
    machine.on_call_ended(START_MS + 9_000, ping, serving());
    let checkin = only_call(&mut machine);
    let expected = v1::CheckinItem {
        unanswered_request_id: request_id(&first).to_vec().into(),
        kept_receipt: "second".into(),
        ..Default::default()
    };
    assert_eq!((checkin.node, checkins(&checkin)), (first.node, &[expected][..]));
    machine.on_call_ended(START_MS + 9_001, checkin.id, no_answer());
    assert_eq!((take_calls(&mut machine), machine.counts()), (vec![], [0, 1, 0, 0]));
}

#[test]
fn a_denial_or_failure_of_either_request_leaves_the_decision_to_the_other() {
    for is_first_lost in [true, false] {
        for loss in [Ok(checkout_denied(Reason::Exhausted)), no_answer()] {
            let Race { mut machine, first, second, hedged_ms, .. } = race();
            let (lost, other) = if is_first_lost { (first, second) } else { (second, first) };
            machine.on_call_ended(hedged_ms + 1, lost.id, loss);
            machine.tick(hedged_ms + 1_000);
            assert_eq!((machine.take_notices(), take_calls(&mut machine)), (vec![], vec![]));
            machine.on_call_ended(hedged_ms + 1_001, other.id, Ok(granted("other")));
            assert_eq!(machine.counts(), [0, 1, 0, 0]);
        }
    }
}

#[test]
fn a_slow_node_that_answers_pings_gets_no_second_request_and_few_pings() {
    for round_trip_ms in [1, 80, 250] {
        let (mut machine, _) = warm_machine(&[true, false], round_trip_ms);
        machine.checkout(START_MS, CheckoutTerms { wait_ms: 10_000, ..checkout_request() });
        only_call(&mut machine);
        let pings = answer_pings(&mut machine, round_trip_ms, START_MS + 10_000);
        assert!((5..16).contains(&pings), "{pings} pings at {round_trip_ms} ms");
    }
}

#[test]
fn new_checkouts_avoid_a_silent_node_until_it_answers_a_ping() {
    let (mut machine, dark) = warm_machine(&[true, false], 1);
    machine.checkout(START_MS, checkout_request());
    machine.take_calls();
    machine.tick(START_MS + 50);
    let ping = machine.take_calls().remove(0);
    machine.tick(START_MS + 200);
    take_calls(&mut machine);
    machine.checkout(START_MS + 201, checkout_request());
    assert_ne!(only_call(&mut machine).node, dark);
    machine.on_call_ended(START_MS + 210, ping.id, serving());
    machine.checkout(START_MS + 211, checkout_request());
    assert_eq!(only_call(&mut machine).node, dark);
}

#[test]
fn a_site_that_is_dark_from_the_start_costs_the_first_caller_200_ms_and_later_ones_nothing() {
    let timeouts = MachineTimeouts { call_ms: 2_000, checkout_ms: 5_000 };
    let mut machine = ClientMachine::new(timeouts, Router::new(&[true, true, false], 2_000, 1), 1);
    let mut unanswered = Vec::new();
    let mut waits_ms = Vec::new();
    for now_ms in (1_000..9_000).step_by(10) {
        for (_, id) in unanswered.extract_if(.., |(timeout_ms, _)| *timeout_ms <= now_ms) {
            machine.on_call_ended(now_ms, id, no_answer());
        }
        if now_ms % 1_000 == 0 {
            machine.checkout(now_ms, checkout_request());
        }
        machine.tick(now_ms);
        while let Some(call) = machine.outgoing_rpcs.pop() {
            if call.node != 2 {
                unanswered.push((now_ms + 1_000, call.id));
            } else if call.items == RpcItems::Health {
                machine.on_call_ended(now_ms, call.id, serving());
            } else {
                waits_ms.push(now_ms % 1_000);
                machine.on_call_ended(now_ms, call.id, Ok(granted("far")));
            }
        }
    }
    assert_eq!(waits_ms, [200, 0, 0, 0, 0, 0, 0, 0]);
}

#[test]
fn the_request_that_loses_leaves_its_queue_once_a_slow_node_has_had_time_to_grant() {
    let terms = CheckoutTerms { wait_ms: 10_000, ..checkout_request() };
    let Race { mut machine, first, second, hedged_ms, .. } = race_at(&[true, false], terms);
    machine.on_call_ended(hedged_ms + 1, second.id, Ok(granted("second")));
    machine.tick(hedged_ms + 2_000);
    assert_eq!(machine.take_calls_to_abort().count(), 0, "a grant may be on its way");
    machine.tick(hedged_ms + 2_001);
    assert_eq!(machine.take_calls_to_abort().collect::<Vec<_>>(), [first.id]);
}

#[test]
fn the_request_that_loses_leaves_its_queue_by_the_first_renewal() {
    let terms = CheckoutTerms { wait_ms: 60_000, ..checkout_request() };
    let Race { mut machine, first, second, hedged_ms, .. } = race_at(&[true, false], terms);
    machine.timeouts.call_ms = TTL_MS;
    machine.on_call_ended(hedged_ms + 1, second.id, Ok(granted("second")));
    machine.tick(hedged_ms + TTL_MS / 3);
    assert_eq!(machine.take_calls_to_abort().collect::<Vec<_>>(), [first.id]);
}

#[test]
fn a_renewal_finds_a_node_that_was_silent_when_its_own_node_dies() {
    let Race { mut machine, first, second, hedged_ms, .. } =
        race_at(&[false, false], checkout_request());
    machine.on_call_ended(hedged_ms, second.id, Ok(granted("second")));
    for unanswered in machine.in_flight.keys().copied().collect::<Vec<_>>() {
        machine.on_call_ended(START_MS + 2_100, unanswered, no_answer());
    }
    loop {
        let now_ms = machine.next_wake().unwrap();
        assert!(now_ms < hedged_ms + 15_000, "the renewal never reaches the node that is back");
        machine.tick(now_ms);
        while let Some(call) = machine.outgoing_rpcs.pop() {
            if call.node == first.node && matches!(call.items, RpcItems::Renew(_)) {
                return assert_eq!(&renewals(&call)[0].receipt[..], b"second");
            }
            let result = if call.node == first.node { serving() } else { not_sent() };
            machine.on_call_ended(now_ms, call.id, result);
        }
    }
}

#[test]
fn a_node_that_answers_only_pings_stays_avoided_after_a_timeout() {
    let (mut machine, stalled) = warm_machine(&[true, false], 1);
    machine.checkout(START_MS, checkout_request());
    let timed_out = only_call(&mut machine);
    machine.checkout(START_MS, CheckoutTerms { wait_ms: 10_000, ..checkout_request() });
    only_call(&mut machine);
    answer_pings(&mut machine, 1, START_MS + 2_000);
    machine.on_call_ended(START_MS + 2_000, timed_out.id, no_answer());
    for retry in take_calls(&mut machine) {
        machine.on_call_ended(START_MS + 2_000, retry.id, Ok(granted("elsewhere")));
    }
    machine.tick(START_MS + 2_800);
    take_calls(&mut machine);
    machine.checkout(START_MS + 2_900, checkout_request());
    assert_ne!(only_call(&mut machine).node, stalled);
}
