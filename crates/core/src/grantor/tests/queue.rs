//! Which requests are served when there are too few units for all of them.

use super::harness::*;
use crate::entitlement::LicenseSet;
use crate::grantor::message::{DenialKind, GrantorResponse, ResponseTicket};
use crate::ledger::tests::fixture::*;
use crate::receipt::ReceiptLine;

/// Free units go to the first request that can use them. Regression: all units of one feature were
/// in use, and three requests waited for this feature and a second one. Because of them, nearly
/// every request for the second feature alone was denied, although all of its units were free.
#[test]
fn a_request_that_lacks_one_feature_keeps_no_other_feature_idle() {
    let mut bench = GrantorFixture::with_lease(vec![production_set(
        "all",
        &[("asr.tier1", 4), ("tts.chris", 20)],
    )]);
    bench.expect_granted(1, &[("asr.tier1", 4)]);
    for request in 2..5 {
        bench.submit(with_wait(
            10_000,
            checkout_item(request, &[("asr.tier1", 1), ("tts.chris", 1)]),
        ));
    }
    for request in 5..95 {
        let receipt = bench.expect_granted(request, &[("tts.chris", 1)]);
        bench.advance(100);
        bench.checkin(&receipt);
    }
}

/// A request waits for two features, and only one unit of the second is free. During the request's
/// turns, which are one second of every four, the grantor keeps this unit for it.
#[test]
fn a_waiting_request_reserves_the_last_unit_for_a_quarter_of_the_time() {
    let mut bench = GrantorFixture::with_lease(vec![production_set(
        "all",
        &[("asr.tier1", 1), ("tts.chris", 1)],
    )]);
    bench.expect_granted(1, &[("asr.tier1", 1)]);
    bench.submit(with_wait(15_000, checkout_item(2, &[("asr.tier1", 1), ("tts.chris", 1)])));
    let mut denied = 0;
    for request in 3..123 {
        let ticket = bench.checkout(request, &[("tts.chris", 1)]);
        bench.advance(100);
        while bench.answer(ticket).is_none() {
            bench.advance(50);
        }
        match bench.answer(ticket).cloned() {
            Some(GrantorResponse::Granted { receipt, .. }) => drop(bench.checkin(&receipt)),
            Some(GrantorResponse::Denied(_)) => denied += 1,
            other => panic!("{other:?}"),
        }
    }
    // In a turn, each request takes half a second, because it is denied only after that time.
    assert!((3..=8).contains(&denied), "{denied} of 120 were denied");
}

/// Six callers use one unit each, again and again. So three units are never free together, except
/// in a turn, in which free units are kept for the large request.
#[test]
fn a_large_request_is_served_in_its_turn_despite_many_small_ones() {
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 3)])]);
    let mut requests = 100..;
    // Each caller's request, and when its call ends.
    let mut callers: Vec<(ResponseTicket, u64)> = Vec::new();
    let mut call = |bench: &mut GrantorFixture| {
        let request = requests.next().unwrap_or_default();
        bench.submit(with_wait(15_000, checkout_item(request, &[("cpa", 1)])))
    };
    for caller in 0..6 {
        callers.push((call(&mut bench), caller * 100));
    }
    let large = bench.submit(with_wait(15_000, checkout_item(1, &[("cpa", 3)])));
    for passed_ms in (0..9_000).step_by(50) {
        if let Some(GrantorResponse::Granted { .. }) = bench.answer(large) {
            return;
        }
        for caller in &mut callers {
            let Some(GrantorResponse::Granted { receipt, .. }) = bench.answer(caller.0).cloned()
            else {
                caller.1 = passed_ms + 300;
                continue;
            };
            if passed_ms >= caller.1 {
                bench.checkin(&receipt);
                *caller = (call(&mut bench), passed_ms + 300);
            }
        }
        bench.advance(50);
    }
    panic!("not served in two turns: {:?}", bench.answer(large));
}

/// A receipt can name eight pools. So nine units from twelve sets with one unit each can never be
/// granted. Regression: such a request was told each time that all units are in use, although all
/// were free.
#[test]
fn a_request_for_units_of_too_many_pools_is_denied_at_once() {
    let sets = (0..12).map(|number| production_set(&format!("order-{number}"), &[("cpa", 1)]));
    let mut bench = GrantorFixture::with_lease(sets.collect());
    let ticket = bench.submit(with_wait(10_000, checkout_item(1, &[("cpa", 9)])));
    assert_eq!(bench.expect_denial(ticket), feature_denial(DenialKind::NotEntitled, "cpa", 0, 8));
    bench.expect_granted(2, &[("cpa", 8)]);
}

/// Eight small pools are preferred to the large one. But with all of them, a receipt would have to
/// name nine pools.
#[test]
fn units_come_from_the_largest_pools_if_a_receipt_could_not_name_all() {
    let small = (0..8).map(|number| production_set(&format!("a{number}"), &[("cpa", 1)]));
    let mut bench =
        GrantorFixture::with_lease(small.chain([production_set("b", &[("cpa", 10)])]).collect());
    let all = bench.expect_granted(1, &[("cpa", 8)]);
    let more = bench.expect_granted(2, &[("cpa", 9)]);
    bench.checkin(&all);
    bench.checkin(&more);
    // All pools have free units now.
    let receipt = bench.expect_granted(3, &[("cpa", 9)]);
    assert!(decode_receipt(&receipt).lines.len() <= 8);
}

#[test]
fn old_engines_leave_the_units_that_new_engines_need() {
    let old = LicenseSet {
        maintenance_until: date("2026-06-30"),
        ..production_set("old", &[("cpa", 9)])
    };
    let mut bench = GrantorFixture::with_lease(vec![production_set("new", &[("cpa", 9)]), old]);
    let ticket = bench.submit(with_engine_build("2025-01-31", checkout_item(1, &[("cpa", 9)])));
    assert!(matches!(bench.answer(ticket), Some(GrantorResponse::Granted { .. })));
    let ticket = bench.submit(with_engine_build("2026-11-01", checkout_item(2, &[("cpa", 9)])));
    let Some(GrantorResponse::Granted { receipt, .. }) = bench.answer(ticket) else {
        panic!("{:?}", bench.answer(ticket));
    };
    let pools =
        |receipt| decode_receipt(receipt).lines.iter().map(|it: &ReceiptLine| it.pool).collect();
    let pools: Vec<_> = pools(receipt);
    assert_eq!(pools, [FIRST_POOL]);
}

/// A client that closes its connection leaves the queue. Regression: free units went to clients
/// that had closed their connection, and stayed in use for 30 s.
#[test]
fn a_client_that_stops_waiting_loses_its_place_in_the_queue() {
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 1)])]);
    let receipt = bench.expect_granted(1, &[("cpa", 1)]);
    let gone = bench.submit(with_wait(10_000, checkout_item(2, &[("cpa", 1)])));
    let waits = bench.submit(with_wait(10_000, checkout_item(3, &[("cpa", 1)])));
    bench.grantor.remove_disconnected_waiters(bench.now(), |ticket| ticket == gone);
    bench.run_effects();
    bench.checkin(&receipt);
    assert!(matches!(bench.answer(waits), Some(GrantorResponse::Granted { .. })));
}

/// A repeated request joins the first one in the queue. The client of the first one may have gone
/// away.
#[test]
fn a_repeated_request_keeps_the_place_of_the_first() {
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 1)])]);
    let receipt = bench.expect_granted(1, &[("cpa", 1)]);
    let [first, again] =
        [(), ()].map(|()| bench.submit(with_wait(10_000, checkout_item(2, &[("cpa", 1)]))));
    bench.submit(with_wait(10_000, checkout_item(3, &[("cpa", 1)])));
    bench.grantor.remove_disconnected_waiters(bench.now(), |ticket| ticket == first);
    bench.run_effects();
    bench.checkin(&receipt);
    assert!(matches!(bench.answer(again), Some(GrantorResponse::Granted { .. })));
}

#[test]
fn an_isolated_node_denies_waiting_requests() {
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 1)])]);
    bench.expect_granted(1, &[("cpa", 1)]);
    let ticket = bench.submit(with_wait(15_000, checkout_item(2, &[("cpa", 1)])));
    bench.is_connected = false;
    bench.advance(10_500);
    assert_eq!(bench.expect_denial(ticket), plain_denial(DenialKind::CutOff));
}

/// One client can't fill the whole queue.
#[test]
fn one_client_gets_at_most_half_of_the_queue() {
    use crate::limits::WAITERS_MAX;
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 1)])]);
    bench.expect_granted(1, &[("cpa", 1)]);
    bench.is_connected = false;
    let of_one_client = (1..).map(|number| checkout_item(3 * number, &[("cpa", 1)]));
    for asked in of_one_client.clone().take(WAITERS_MAX / 2) {
        let ticket = bench.next_ticket();
        bench.grantor.handle_checkout(bench.now(), with_wait(9_000, asked), ticket);
    }
    bench.run_effects();
    let more = of_one_client.skip(WAITERS_MAX / 2).map(|asked| with_wait(9_000, asked));
    let ticket = bench.submit(more.take(1).next().unwrap());
    assert_eq!(bench.expect_denial(ticket), plain_denial(DenialKind::Exhausted));
    let other = bench.submit(with_wait(9_000, checkout_item(2, &[("cpa", 1)])));
    assert_eq!(bench.answer(other), None, "another client still gets a place");
}
