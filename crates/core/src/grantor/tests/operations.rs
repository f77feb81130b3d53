//! The operations of a grantor: when it sends one, how it uses the answer, and how long requests wait
//! for that.

use super::harness::*;
use crate::grantor::message::{
    AllocationRequest, DenialKind, GrantorResponse, LedgerOperation, OperationResponse,
    PeerRequest, Recall,
};
use crate::id::NodeId;
use crate::ledger::command::AllocationAction;
use crate::ledger::tests::fixture::*;

#[test]
fn an_operation_without_an_answer_is_sent_again_unchanged_and_applied_once() {
    let mut bench = GrantorFixture::with_lease(sets(10));
    bench.is_connected = false;
    let ticket = bench.submit(with_wait(5_000, checkout_item(1, &[("cpa", 3)])));
    let asked = bench.unanswered_operation();
    // The ledger applies the operation, but the answer is lost. Meanwhile, a second request
    // arrives.
    let applied = apply_without_response(&mut bench, &asked);
    bench.submit(with_wait(5_000, checkout_item(2, &[("cpa", 1)])));
    bench.grantor.on_operation_response(bench.now(), asked.epoch, asked.number, None);
    bench.unanswered.clear();
    bench.advance(200);
    assert_eq!(bench.unanswered, [PeerRequest::Operate(asked.clone())], "sent again unchanged");
    let before = bench.replica.ledger.all_pool_totals()[&FIRST_POOL];
    bench.is_connected = true;
    bench.deliver_operation(&asked);
    assert!(matches!(bench.answer(ticket), Some(GrantorResponse::Granted { .. })));
    let after = bench.replica.ledger.all_pool_totals()[&FIRST_POOL];
    assert!(
        before.live.get() >= 3 && after.live >= before.live,
        "{applied:?}: {before:?} {after:?}"
    );
}

/// The pause before an operation is sent again doubles each time, but a heartbeat that is answered
/// ends it. Regression: a new leader answered heartbeats for seconds while the grantor still waited to
/// send its operation again. So running calls could not move.
#[test]
fn an_operation_is_sent_again_as_soon_as_a_leader_answers() {
    let mut bench = GrantorFixture::with_lease(sets(10));
    bench.is_connected = false;
    let ticket = bench.submit(with_wait(20_000, checkout_item(1, &[("cpa", 3)])));
    bench.advance(4_000);
    bench.is_connected = true;
    bench.advance(bench.timings().heartbeat_ms + 150);
    let answer = bench.answer(ticket);
    assert!(matches!(answer, Some(GrantorResponse::Granted { .. })), "{answer:?}");
}

#[test]
fn only_one_operation_is_in_progress() {
    let mut bench = GrantorFixture::with_lease(sets(10));
    bench.is_connected = false;
    for request in 1..=5 {
        bench.submit(with_wait(5_000, checkout_item(request, &[("cpa", 1)])));
    }
    let operations =
        bench.unanswered.iter().filter(|it| matches!(it, PeerRequest::Operate(_))).count();
    assert_eq!(operations, 1);
    let asked = bench.unanswered_operation();
    bench.is_connected = true;
    bench.deliver_operation(&asked);
    assert_eq!(bench.grantor.status().running, 5, "the next operation asks for the other requests");
}

#[test]
fn a_view_that_contains_an_unanswered_operation_is_ignored() {
    let mut bench = GrantorFixture::with_lease(sets(10));
    bench.is_connected = false;
    let ticket = bench.submit(with_wait(5_000, checkout_item(1, &[("cpa", 3)])));
    let asked = bench.unanswered_operation();
    apply_without_response(&mut bench, &asked);
    let view = bench.replica.ledger.view(NodeId(1));
    bench.grantor.on_view(bench.now(), &view);
    bench.run_effects();
    assert_eq!(bench.answer(ticket), None);
    assert!(bench.grantor.status().report.pools.iter().next().is_none());
}

#[test]
fn a_view_older_than_the_newest_is_ignored() {
    let mut bench = GrantorFixture::with_lease(sets(10));
    let old = bench.replica.ledger.view(NodeId(1));
    bench.expect_granted(1, &[("cpa", 3)]);
    let before = bench.grantor.status();
    bench.grantor.on_view(bench.now(), &old);
    assert_eq!(bench.grantor.status(), before);
}

#[test]
fn a_refused_operation_ends_the_lease_and_a_new_one_is_opened() {
    let mut bench = GrantorFixture::with_lease(sets(10));
    let first = bench.grantor.status().epoch.unwrap();
    bench.expect_granted(1, &[("cpa", 3)]);
    bench.freeze(1);
    let ticket = bench.submit(with_wait(5_000, checkout_item(2, &[("cpa", 4)])));
    bench.advance(500);
    assert!(bench.grantor.status().epoch.unwrap() > first);
    assert!(
        matches!(bench.answer(ticket), Some(GrantorResponse::Granted { .. })),
        "with a new lease"
    );
}

#[test]
fn a_refusal_of_an_operation_that_was_not_sent_is_ignored() {
    let mut bench = GrantorFixture::with_lease(sets(10));
    let receipt = bench.expect_granted(1, &[("cpa", 3)]);
    let view = bench.replica.ledger.view(NodeId(1));
    let (epoch, wrong_number) = (view.newest_epoch, view.operation + 7);
    let refused = OperationResponse::Refused { view };
    bench.grantor.on_operation_response(bench.now(), epoch, wrong_number, Some(refused));
    bench.expect_renewed(&receipt);
}

/// Units that a waiting request needs don't count as idle. Regression: a request for many units
/// waited for the last of them. Meanwhile, its grantor returned the other units with each heartbeat,
/// and drew them again. That took two more round trips to the leader each time.
#[test]
fn units_that_a_waiting_request_needs_are_not_given_back() {
    let mut bench = GrantorFixture::with_lease(sets(10));
    bench.expect_granted(9, &[("cpa", 2)]);
    let ticket = bench.submit(with_wait(20_000, checkout_item(1, &[("cpa", 9)])));
    bench.advance(1_000);
    for _ in 0..1_300 {
        bench.advance(10);
        assert_eq!(bench.replica.ledger.all_pool_totals()[&FIRST_POOL].live.get(), 10);
    }
    assert_eq!(bench.answer(ticket), None, "two of the ten units are in use");
}

#[test]
fn a_waiting_request_is_answered_at_its_deadline() {
    let mut bench = GrantorFixture::with_lease(sets(2));
    bench.expect_granted(9, &[("cpa", 2)]);
    bench.advance(AFTER_HEARTBEAT_MS);
    let asked_at = bench.now().steady;
    let ticket = bench.submit(with_wait(3_000, checkout_item(1, &[("cpa", 1)])));
    bench.advance(2_999);
    assert_eq!(bench.answer(ticket), None);
    bench.advance(1);
    assert_eq!(bench.now().steady, asked_at + 3_000);
    assert_eq!(bench.expect_denial(ticket), feature_denial(DenialKind::Exhausted, "cpa", 2, 2));
}

/// While a leader has answered a heartbeat recently, the reason is NOT_READY, because the leader
/// may only be slow. After that, it is CUT_OFF. Regression: the reason was always CUT_OFF.
#[test]
fn a_request_without_a_wait_is_answered_within_half_a_second_even_without_a_leader() {
    let mut bench = GrantorFixture::with_lease(sets(2));
    bench.is_connected = false;
    for (request, reason) in [(1, DenialKind::NotReady), (2, DenialKind::CutOff)] {
        let ticket = bench.checkout(request, &[("cpa", 1)]);
        bench.advance(449);
        assert_eq!(bench.answer(ticket), None);
        bench.advance(1);
        assert_eq!(bench.expect_denial(ticket), plain_denial(reason));
        bench.advance(2 * bench.timings().heartbeat_ms);
    }
}

#[test]
fn a_repeated_request_joins_the_waiting_one_and_both_are_answered() {
    let mut bench = GrantorFixture::with_lease(sets(2));
    let receipt = bench.expect_granted(9, &[("cpa", 2)]);
    let first = bench.submit(with_wait(3_000, checkout_item(1, &[("cpa", 1)])));
    let second = bench.submit(with_wait(3_000, checkout_item(1, &[("cpa", 1)])));
    let other = bench.submit(with_wait(3_000, checkout_item(1, &[("cpa", 2)])));
    assert_eq!(bench.expect_denial(other), plain_denial(DenialKind::RequestReused));
    bench.checkin(&receipt);
    assert!(matches!(bench.answer(first), Some(GrantorResponse::Granted { .. })));
    assert_eq!(bench.answer(first), bench.answer(second));
    assert_eq!(bench.grantor.status().running, 1);
}

/// If units were scarce a moment ago, the grantor only asks whether they still are. That needs no
/// commit. Regression: each denial cost a commit, although nothing changed in the ledger.
#[test]
fn a_second_denial_for_an_exhausted_feature_costs_no_commit() {
    let mut bench = GrantorFixture::with_lease(sets(2));
    let allocation = bench.draw_at(2, FIRST_POOL, 2);
    bench.advance(AFTER_HEARTBEAT_MS);
    let first = bench.checkout(1, &[("cpa", 1)]);
    bench.advance(100);
    let denied = feature_denial(DenialKind::Exhausted, "cpa", 2, 2);
    assert_eq!(bench.expect_denial(first), denied);
    let version = bench.replica.ledger.version();
    for request in 2..5 {
        let ticket = bench.checkout(request, &[("cpa", 1)]);
        assert_eq!(bench.expect_denial(ticket), denied);
    }
    assert_eq!(bench.replica.ledger.version(), version);
    // Units that come back to the reserve are drawn at once.
    apply_next_operation(&mut bench.replica.ledger, 2, &[return_units(allocation, 2)]);
    bench.expect_granted(6, &[("cpa", 1)]);
}

#[test]
fn recalled_units_go_back_with_the_next_operation_and_are_not_lent_meanwhile() {
    let mut bench = GrantorFixture::with_lease(sets(10));
    bench.expect_granted(1, &[("cpa", 1)]);
    let free = bench.grantor.status().report.pools.get_or_default(FIRST_POOL).free;
    assert!(free > 0);
    bench.is_connected = false;
    let returning = bench.grantor.handle_recall(
        bench.now(),
        &[FIRST_POOL, SECOND_POOL].map(|pool| Recall { pool, units: 99, waited_ms: 0 }),
    );
    bench.run_effects();
    assert_eq!(returning, [(FIRST_POOL, free)]);
    let asked = bench.unanswered_operation();
    let allocation = bench.replica.ledger.view(NodeId(1)).allocations[0].allocation;
    assert_eq!(asked.actions, [AllocationAction::Return { allocation, units: unit_count(free) }]);
    assert_eq!(bench.grantor.status().report.pools.get_or_default(FIRST_POOL).free, 0);
    let ticket = bench.submit(with_wait(5_000, checkout_item(2, &[("cpa", 1)])));
    assert_eq!(bench.answer(ticket), None, "recalled units are not granted");
}

#[test]
fn units_beyond_twice_the_headroom_are_returned_with_a_heartbeat() {
    let mut bench = GrantorFixture::with_lease(sets(40));
    let receipt = bench.expect_granted(1, &[("cpa", 20)]);
    bench.checkin(&receipt);
    // For some seconds, the headroom is as large as the 20 units that were just granted.
    bench.advance(9_000);
    let held = bench.replica.ledger.all_pool_totals()[&FIRST_POOL].live;
    assert!(held.get() <= 4, "the desk keeps {held} units, but the headroom is 2");
}

#[test]
fn an_overdrawn_pool_lends_nothing_and_returns_its_free_units() {
    let mut bench = GrantorFixture::with_lease(sets(10));
    let receipt = bench.expect_granted(1, &[("cpa", 4)]);
    bench.replica.ledger.apply(&install(2, sets(3)));
    bench.deliver_catalog();
    bench.advance(AFTER_HEARTBEAT_MS);
    assert_eq!(bench.grantor.status().report.pools.get_or_default(FIRST_POOL).free, 0);
    assert_eq!(bench.replica.ledger.all_pool_totals()[&FIRST_POOL].reserve, -1);
    let ticket = bench.checkout(2, &[("cpa", 1)]);
    assert_eq!(bench.expect_denial(ticket), feature_denial(DenialKind::Exhausted, "cpa", 4, 3));
    bench.expect_renewed(&receipt);
}

#[test]
fn waiting_requests_are_denied_when_the_contract_of_their_set_ends() {
    let mut bench = GrantorFixture::with_lease(sets(1));
    bench.expect_granted(1, &[("cpa", 1)]);
    let ticket = bench.submit(with_wait(20_000, checkout_item(2, &[("cpa", 1)])));
    apply_ok(
        &mut bench.replica.ledger,
        &crate::ledger::command::Command::SetDay { day: date("2030-01-01") },
    );
    bench.deliver_catalog();
    assert_eq!(bench.expect_denial(ticket), feature_denial(DenialKind::ContractEnded, "cpa", 0, 1));
}

#[test]
fn the_first_operation_asks_for_the_units_that_requests_need() {
    let mut bench = GrantorFixture::with_lease(sets(10));
    bench.is_connected = false;
    bench.submit(with_wait(5_000, checkout_item(1, &[("cpa", 3)])));
    let LedgerOperation { number, actions, requests: wants, .. } = bench.unanswered_operation();
    assert_eq!((number, actions), (1, vec![]));
    assert_eq!(
        wants,
        [AllocationRequest {
            pools: vec![FIRST_POOL],
            needed_units: 3,
            headroom_units: 0,
            waited_ms: 0
        }]
    );
}

/// The ledger applies the operation, with draws for its wants. The grantor gets no answer.
fn apply_without_response(
    bench: &mut GrantorFixture,
    asked: &LedgerOperation,
) -> crate::ledger::command::CommandOutcome {
    let mut actions = asked.actions.clone();
    for want in &asked.requests {
        actions.push(draw(FIRST_POOL, want.needed_units));
    }
    bench.replica.ledger.apply(&operate(1, asked.epoch, asked.number, &actions))
}

fn sets(cpa: u64) -> Vec<crate::entitlement::LicenseSet> {
    vec![production_set("all", &[("cpa", cpa), ("asr.tier1", 5)])]
}

/// Regression: a call that was shorter than the time between two reports was in none of them. All
/// units were in use, and every number was 0.
#[test]
fn a_report_has_the_peak_of_units_that_were_in_use_since_the_last_one() {
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 10)])]);
    let receipts: Vec<_> = (1..=10).map(|id| bench.expect_granted(id, &[("cpa", 1)])).collect();
    for receipt in &receipts {
        bench.checkin(receipt);
    }
    let report = bench.grantor.status().report;
    let in_use = report.pools.get_or_default(FIRST_POOL).in_use;
    assert_eq!((in_use, report.peak(FIRST_POOL)), (0, 10));
    bench.advance(4_000);
    assert_eq!(bench.grantor.status().report.peak(FIRST_POOL), 0);
}
