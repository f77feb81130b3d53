//! What a grantor asks the allocator for when requests wait, and how it answers these requests in the
//! end.

use super::harness::*;
use crate::entitlement::LicenseSet;
use crate::grantor::message::{DenialKind, GrantorResponse, PeerRequest};
use crate::id::NodeId;
use crate::ledger::tests::fixture::*;

/// Two sets have one feature and different maintenance dates. The grantor asks for units of the pools
/// that may serve the engine. Regression: the grantor asked for the feature, and got units of the
/// first set, whose maintenance had ended before the engine was built. So the engine was denied
/// EXHAUSTED, although the second set had free units.
#[test]
fn an_engine_gets_units_of_a_set_whose_maintenance_includes_its_build_date() {
    let old = LicenseSet {
        maintenance_until: "2026-12-31".parse().unwrap(),
        ..production_set("old", &[("cpa", 9)])
    };
    let mut bench = GrantorFixture::with_lease(vec![old, production_set("new", &[("cpa", 9)])]);
    let ticket = bench.submit(with_engine_build("2027-01-31", checkout_item(1, &[("cpa", 3)])));
    let Some(GrantorResponse::Granted { receipt, .. }) = bench.answer(ticket) else {
        panic!("{:?}", bench.answer(ticket));
    };
    let lines = decode_receipt(receipt).lines;
    assert_eq!(lines.iter().map(|line| line.pool).collect::<Vec<_>>(), [SECOND_POOL]);
}

/// All units of the second set are in use. The denial counts only these, and not the free units of
/// the first set.
#[test]
fn a_denial_counts_only_units_of_sets_that_may_serve_the_engine() {
    let old = LicenseSet {
        maintenance_until: "2026-12-31".parse().unwrap(),
        ..production_set("old", &[("cpa", 9)])
    };
    let mut bench = GrantorFixture::with_lease(vec![old, production_set("new", &[("cpa", 2)])]);
    let built_late =
        |request, units| with_engine_build("2027-01-31", checkout_item(request, &[("cpa", units)]));
    let first = bench.submit(built_late(1, 2));
    assert!(matches!(bench.answer(first), Some(GrantorResponse::Granted { .. })));
    let second = bench.submit(built_late(2, 1));
    assert_eq!(bench.expect_denial(second), feature_denial(DenialKind::Exhausted, "cpa", 2, 2));
}

/// An engine counts the lifetime of a checkout from when it sent the request. So a request waits
/// for half the lifetime at most. Regression: a request waited for longer than the lifetime, and
/// the grant had expired when the engine got it.
#[test]
fn a_grant_after_the_longest_wait_is_good_for_half_its_lifetime() {
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 1)])]);
    let receipt = bench.expect_granted(1, &[("cpa", 1)]);
    let asked_at = bench.now().steady;
    let ticket = bench.submit(with_wait(60_000, checkout_item(2, &[("cpa", 1)])));
    bench.advance(14_900); // just below half the lifetime of 30 s
    bench.checkin(&receipt);
    let Some(GrantorResponse::Granted { lifetime: life, .. }) = bench.answer(ticket) else {
        panic!("{:?}", bench.answer(ticket));
    };
    let timings = bench.timings();
    let valid_until = asked_at + timings.shorten_for_drift(life.valid_for_ms(bench.now().steady));
    assert!(valid_until.since(bench.now().steady) >= 14_500);

    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 1)])]);
    let receipt = bench.expect_granted(1, &[("cpa", 1)]);
    let ticket = bench.submit(with_wait(60_000, checkout_item(2, &[("cpa", 1)])));
    for _ in 0..3 {
        assert_eq!(bench.answer(ticket), None);
        bench.advance(5_000);
        bench.expect_renewed(&receipt);
    }
    assert_eq!(bench.expect_denial(ticket), feature_denial(DenialKind::Exhausted, "cpa", 1, 1));
}

/// Even while units are being recalled, a denial says how many are in use. Regression: the leader
/// was still recalling units from another node when a request's wait was over. The denial EXHAUSTED
/// had no numbers, so an operator could not understand it.
#[test]
fn a_denial_during_a_recall_says_how_many_units_are_in_use() {
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 6)])]);
    bench.draw_at(2, FIRST_POOL, 6);
    let ticket = bench.submit(with_wait(1_000, checkout_item(1, &[("cpa", 1)])));
    assert_eq!(bench.answer(ticket), None, "node 2 may have idle units");
    bench.advance(1_000);
    assert_eq!(bench.expect_denial(ticket), feature_denial(DenialKind::Exhausted, "cpa", 6, 6));
}

/// An operation has at most 32 wants. Requests whose wants don't fit are in a later operation.
/// Regression: these requests counted as reported to the allocator, and were denied when the
/// operation was answered.
#[test]
fn requests_that_do_not_fit_into_one_operation_are_in_the_next() {
    let names: Vec<String> = (0..40).map(|number| format!("voice.v{number}")).collect();
    let features: Vec<(&str, u64)> = names.iter().map(|name| (name.as_str(), 1)).collect();
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &features)]);
    let pools: Vec<_> = bench.replica.ledger.pools().keys().copied().collect();
    for pool in pools {
        bench.draw_at(2, pool, 1);
    }
    bench.is_connected = false;
    let tickets: Vec<_> = (0..)
        .zip(&names)
        .map(|(request, name)| {
            bench.submit(with_wait(5_000, checkout_item(request + 1, &[(name, 1)])))
        })
        .collect();
    let asked = bench.unanswered_operation();
    assert_eq!(asked.requests.len(), 1, "only the first request");
    bench.unanswered.clear();
    bench.deliver_operation(&asked);
    let asked = bench.unanswered_operation();
    assert_eq!((asked.number, asked.requests.len()), (2, 32));
    bench.unanswered.clear();
    bench.deliver_operation(&asked);
    let asked = bench.unanswered_operation();
    // The seven requests that are left, and 25 others again.
    let needed = asked.requests.iter().filter(|want| want.needed_units == 1).count();
    assert_eq!((asked.number, needed), (3, 32));
    let sent = bench.unanswered.iter().filter(|it| matches!(it, PeerRequest::Operate(_))).count();
    assert_eq!(sent, 1);
    for ticket in &tickets {
        assert_eq!(bench.answer(*ticket), None, "units may still come from {}", NodeId(2));
    }
}

/// A grantor draws headroom only for features that have too little. Regression: a request waited for a
/// unit in use. With each question to the allocator, the grantor drew headroom for another feature, of
/// which it had enough, and returned that with its next heartbeat. That cost several commits a
/// second.
#[test]
fn a_waiting_request_draws_no_headroom_of_a_feature_that_has_enough() {
    let mut bench =
        GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 20), ("asr.tier1", 1)])]);
    bench.expect_granted(1, &[("cpa", 1)]);
    bench.expect_granted(2, &[("asr.tier1", 1)]);
    bench.submit(with_wait(10_000, checkout_item(3, &[("cpa", 1), ("asr.tier1", 1)])));
    bench.advance(2_000);
    let allocated =
        |bench: &GrantorFixture| bench.replica.ledger.all_pool_totals()[&FIRST_POOL].live;
    let before = allocated(&bench);
    for _ in 0..30 {
        bench.advance(100);
        assert_eq!(allocated(&bench), before, "no units are drawn or returned");
    }
}

/// If the reserve had no headroom, the grantor asks again only after some seconds. Regression: a busy
/// grantor asked four times a second for headroom that the reserve did not have. Between distant
/// sites, an operation was then in progress most of the time, and a call that needed units had to
/// wait for its end.
#[test]
fn a_grantor_seldom_asks_for_headroom_that_the_reserve_does_not_have() {
    let mut bench =
        GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 2), ("asr.tier1", 20)])]);
    bench.expect_granted(1, &[("cpa", 2)]);
    let short_call = |bench: &mut GrantorFixture, request| {
        let receipt = bench.expect_granted(request, &[("asr.tier1", 1)]);
        bench.checkin(&receipt);
        bench.advance(100);
    };
    (2..12).for_each(|request| short_call(&mut bench, request));
    let before = bench.replica.ledger.view(NodeId(1)).operation;
    (12..92).for_each(|request| short_call(&mut bench, request));
    let asked = bench.replica.ledger.view(NodeId(1)).operation - before;
    assert!(asked <= 4, "{asked} operations within 8 s");
}
