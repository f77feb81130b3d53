//! Regression tests for the grantor (the part of a node that grants license units to clients): a
//! call (a running checkout) must keep its units, and must not be reported as ended, when nodes
//! fail or the call moves.
//!
//! A call moves when its client (the *engine*) renews with its *receipt*, the proof of the
//! checkout, at another node. That node asks the old one to *hand over* the call's units. If it
//! gets no response, it *substitutes* free units of its own. Each test drives the grantor of node 1
//! through [`GrantorFixture`], with a real ledger and a manual clock.

use std::assert_matches;

use leasehold_ledger::command::{ActionOutcome, AllocationAction, AllocationLine, CommandOutcome};
use leasehold_ledger::id::{AllocationId, Epoch, NodeId, PoolId};
use leasehold_ledger::testing::fixture::*;
use leasehold_ledger::units::Units;
use leasehold_messages::{DenialKind, HandOverOutcome, Recall};
use leasehold_types::limits::LINES_PER_RECEIPT_MAX;

use super::harness::*;
use crate::calls::checkouts::EXPIRY_BUCKET_MS;
use crate::calls::slow_moves::RETRY_MEMORY_MS;
use crate::message::{CheckoutItem, GrantorResponse};
use crate::queue::wait_queue::PRIORITY_PERIOD_MS;
use crate::receipt::ReceiptLine;

/// A grantor whose lease has ended can't tell which calls other nodes have taken over. Regression:
/// a node was paused for longer than its lease and its checkouts lasted, and another node took over
/// a call. Right after the pause, the engine renewed at the paused node. That node did not know of
/// the take-over, and said wrongly that the call had ended.
#[test]
fn a_grantor_without_a_lease_does_not_report_calls_as_ended() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let receipt = fixture.expect_granted(1, &[("cpa", 1)]);
    fixture.is_connected = false;
    fixture.advance(40_000);
    assert_eq!(fixture.grantor.status().running, 0, "the checkout has expired here");
    let renewal = fixture.renew(&receipt, 9_000);
    let hand_over = fixture.hand_over(&receipt, 2);
    assert_eq!(fixture.expect_denial(renewal), plain_denial(DenialKind::CutOff));
    assert_eq!(
        fixture.answer(hand_over),
        Some(&GrantorResponse::HandOver(HandOverOutcome::NotNow))
    );
}

/// The same, but the grantor has had no tick since the pause. So the checkout is still in the
/// checkout table, and overdue.
#[test]
fn a_grantor_that_wakes_from_a_pause_does_not_report_calls_as_ended() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let receipt = fixture.expect_granted(1, &[("cpa", 1)]);
    fixture.advance_without_tick(40_000);
    let renewal = fixture.renew(&receipt, 9_000);
    assert_eq!(fixture.expect_denial(renewal), plain_denial(DenialKind::CutOff));
}

/// A checkout that expired here may have continued at another node, and may come back. Regression:
/// node 2 substituted its own units for a call, so its checkout expired at this node. When node 2
/// died, the engine came back here with the receipt of node 2, and was told that the call had
/// ended.
#[test]
fn a_call_on_substitute_units_at_another_node_can_return_after_it_expired_here() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let original_receipt = decode_receipt(&fixture.expect_granted(1, &[("cpa", 2)]));
    fixture.advance(AFTER_EXPIRY_MS);
    assert_eq!(fixture.grantor.status().running, 0, "expired here");
    let allocation = fixture.draw_at(2, FIRST_POOL, 2);
    let epoch = newest_epoch(&fixture.replica.ledger, 2);
    fixture.freeze(2);
    let lines = [ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(2) }];
    let receipt = receipt_after_move(&original_receipt, NodeId(2), epoch, &lines);
    let ticket = fixture.renew(&receipt, 10_000);
    let Some(GrantorResponse::Renewed { receipt: Some(new_receipt), .. }) = fixture.answer(ticket)
    else {
        panic!("{:?}", fixture.answer(ticket));
    };
    assert_eq!(decode_receipt(new_receipt).checkout, original_receipt.checkout);
    let status = fixture.grantor.status();
    assert_eq!((status.running, status.counters.reclaimed), (1, 1));
    let new_receipt = new_receipt.clone();
    fixture.expect_renewed(&new_receipt);
    fixture.checkin(&new_receipt);
    assert_eq!(fixture.grantor.status().running, 0);
}

/// A millisecond clock can lag by up to 1 ms, so a checkout is held for 1 ms longer than TTL(1+ρ),
/// its lifetime plus the maximum clock drift. Regression: a grantor ended a checkout a quarter of a
/// millisecond before the engine had to stop.
#[test]
fn a_checkout_is_held_for_the_millisecond_by_which_a_clock_can_lag() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let ttl_ms = fixture.timings().extend_for_drift(fixture.timings().checkout_ttl_ms);
    // The grantor looks for expired checkouts every `EXPIRY_BUCKET_MS`. Make TTL(1+ρ) end exactly
    // at such a moment.
    fixture.advance(EXPIRY_BUCKET_MS - (fixture.now().steady.0 + ttl_ms) % EXPIRY_BUCKET_MS);
    fixture.expect_granted(1, &[("cpa", 2)]);
    fixture.advance(ttl_ms);
    assert_eq!(fixture.grantor.status().running, 1);
    fixture.advance(EXPIRY_BUCKET_MS);
    assert_eq!(fixture.grantor.status().running, 0);
}

/// The units of a call may arrive after its engine was told "not ready". The engine may continue at
/// another node with the same receipt. Regression: the grantor returned the units while the engine
/// still used them, so they were granted twice.
#[test]
fn late_units_stay_with_their_call() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let original_receipt = decode_receipt(&fixture.expect_granted(1, &[("cpa", 2)]));
    fixture.advance(AFTER_EXPIRY_MS);
    let allocation = fixture.draw_at(2, FIRST_POOL, 2);
    let epoch = newest_epoch(&fixture.replica.ledger, 2);
    fixture.freeze(2);
    let lines = [ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(2) }];
    let receipt = receipt_after_move(&original_receipt, NodeId(2), epoch, &lines);
    fixture.is_connected = false;
    let ticket = fixture.renew(&receipt, 10_000);
    fixture.advance(1_000);
    assert_eq!(fixture.expect_denial(ticket), plain_denial(DenialKind::NotReady));
    fixture.is_connected = true;
    fixture.advance(2_000);
    let status = fixture.grantor.status();
    assert_eq!((status.running, status.counters.reclaimed), (1, 1), "the units have arrived");
    fixture.advance(25_000);
    assert_eq!(fixture.grantor.status().running, 1, "the engine may have renewed at another node");
}

/// Node 2 has all units. The renewal of its call times out behind a new caller's operation.
fn renew_behind_a_slow_commit(has_lease_ended: bool) -> (GrantorFixture, Vec<u8>) {
    let mut fixture = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 1)])]);
    let allocation = fixture.draw_at(2, FIRST_POOL, 1);
    let epoch = newest_epoch(&fixture.replica.ledger, 2);
    if has_lease_ended {
        fixture.freeze(2);
    }
    fixture.advance(fixture.timings().heartbeat_ms);
    let line = ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(1) };
    let receipt = make_receipt(2, epoch, 1, &[line]);
    fixture.is_connected = false;
    fixture.checkout(1, &[("cpa", 1)]);
    let ticket = fixture.renew(&receipt, 10_000);
    fixture.advance(1_000);
    assert_eq!(fixture.expect_denial(ticket), plain_denial(DenialKind::NotReady));
    (fixture, receipt)
}

#[test]
fn an_operation_that_leaves_between_two_attempts_of_an_engine_reclaims_its_call() {
    let (mut fixture, receipt) = renew_behind_a_slow_commit(true);
    fixture.is_connected = true;
    fixture.advance(2_000);
    fixture.is_connected = false;
    let ticket = fixture.renew(&receipt, 13_000);
    assert_matches!(fixture.answer(ticket), Some(GrantorResponse::Renewed { .. }));
}

#[test]
fn a_call_is_not_reclaimed_if_its_engine_has_checked_in_or_stays_away() {
    for has_checked_in in [true, false] {
        let (mut fixture, receipt) = renew_behind_a_slow_commit(true);
        if has_checked_in {
            fixture.checkin(&receipt);
        } else {
            fixture.advance(RETRY_MEMORY_MS);
        }
        fixture.is_connected = true;
        fixture.advance(4_000);
        assert_eq!(fixture.grantor.status().counters.reclaimed, 0, "{has_checked_in}");
    }
}

#[test]
fn a_call_is_not_reclaimed_if_it_may_have_ended_at_its_node_since_its_last_attempt() {
    let (mut fixture, _) = renew_behind_a_slow_commit(false);
    fixture.freeze(2);
    fixture.is_connected = true;
    fixture.advance(4_000);
    assert_eq!(fixture.grantor.status().counters.reclaimed, 0);
}

/// Running calls are ahead of new requests in the queue. Regression: a running call needed free
/// units to continue, but was queued behind a new request. The new request waited for a
/// second feature, of which no unit was free, while units of the first feature were free.
#[test]
fn a_running_call_gets_substitute_units_before_new_requests_are_served() {
    let mut fixture =
        GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 3), ("asr.tier1", 1)])]);
    let allocation = fixture.draw_at(2, FIRST_POOL, 2);
    let epoch = newest_epoch(&fixture.replica.ledger, 2);
    fixture.draw_at(3, SECOND_POOL, 1);
    let new_request =
        fixture.submit(with_wait(5_000, checkout_item(1, &[("asr.tier1", 1), ("cpa", 1)])));
    assert_eq!(fixture.answer(new_request), None, "no unit of one feature is free");
    let lines = [ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(1) }];
    let receipt = make_receipt(2, epoch, 1, &lines);
    let renewal = fixture.renew(&receipt, 25_000);
    fixture.answer_hand_over(decode_receipt(&receipt).checkout, None);
    let answer = fixture.answer(renewal);
    assert_matches!(answer, Some(GrantorResponse::Renewed { .. }));
    assert_eq!(fixture.answer(new_request), None);
}

/// A unit that becomes free goes to another node if a request there has waited much longer than the
/// new requests here. But running calls come first.
#[test]
fn a_running_call_gets_substitute_units_before_requests_at_other_nodes_are_served() {
    let mut fixture = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 2)])]);
    let allocation = fixture.draw_at(2, FIRST_POOL, 1);
    let epoch = newest_epoch(&fixture.replica.ledger, 2);
    let local_receipt = fixture.expect_granted(1, &[("cpa", 1)]);
    let new_request = fixture.submit(with_wait(5_000, checkout_item(2, &[("cpa", 1)])));
    let lines = [ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(1) }];
    let receipt = make_receipt(2, epoch, 1, &lines);
    let renewal = fixture.renew(&receipt, 25_000);
    fixture.answer_hand_over(decode_receipt(&receipt).checkout, None);
    let recall = Recall { pool: FIRST_POOL, units: 1, waited_ms: 14_000 };
    assert_eq!(fixture.grantor.handle_recall(fixture.now(), &[recall]), []);
    fixture.checkin(&local_receipt);
    let answer = fixture.answer(renewal);
    assert_matches!(answer, Some(GrantorResponse::Renewed { .. }));
    assert_eq!(fixture.answer(new_request), None);
}

/// Regression: the newest recall counted alone, so new callers here overtook the oldest request.
#[test]
fn a_recall_for_a_third_node_does_not_hide_a_request_that_has_waited_longer() {
    let mut fixture = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 1)])]);
    let receipt = fixture.expect_granted(1, &[("cpa", 1)]);
    for waited_ms in [5_000, 0] {
        let recall = Recall { pool: FIRST_POOL, units: 1, waited_ms };
        fixture.grantor.handle_recall(fixture.now(), &[recall]);
    }
    fixture.is_connected = false;
    fixture.checkin(&receipt);
    let new_request = fixture.checkout(2, &[("cpa", 1)]);
    assert_eq!(fixture.answer(new_request), None);
}

#[test]
fn a_request_without_a_wait_stays_for_as_long_as_slow_commits_need() {
    let mut fixture = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 1)])]);
    fixture.grantor.pools.operations.assume_commit_ms(250);
    fixture.is_connected = false;
    let request = fixture.checkout(1, &[("cpa", 1)]);
    fixture.advance(900);
    assert_eq!(fixture.answer(request), None);
    fixture.advance(200);
    fixture.expect_denial(request);
}

#[test]
fn a_unit_that_waited_with_a_denied_request_goes_to_the_node_that_recalled_it() {
    let mut fixture =
        GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 1), ("tts", 1)])]);
    fixture.expect_granted(1, &[("tts", 1)]);
    let both = fixture
        .submit(CheckoutItem { wait_ms: 450, ..checkout_item(2, &[("cpa", 1), ("tts", 1)]) });
    fixture.is_connected = false;
    let recall = Recall { pool: FIRST_POOL, units: 1, waited_ms: 5_000 };
    assert_eq!(fixture.grantor.handle_recall(fixture.now(), &[recall]), []);
    fixture.advance(500);
    fixture.expect_denial(both);
    let new_request = fixture.checkout(3, &[("cpa", 1)]);
    assert_eq!(fixture.answer(new_request), None);
}

#[test]
fn a_new_request_does_not_take_a_unit_that_a_waiting_one_has_kept_from_a_recall() {
    let mut fixture =
        GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 1), ("tts", 1)])]);
    // Outside a priority window, a small request may pass a large one.
    fixture.advance(PRIORITY_PERIOD_MS - fixture.now().steady.0 + PRIORITY_PERIOD_MS / 2);
    fixture.expect_granted(1, &[("tts", 1)]);
    fixture.submit(with_wait(450, checkout_item(2, &[("cpa", 1), ("tts", 1)])));
    fixture.is_connected = false;
    let recall = Recall { pool: FIRST_POOL, units: 1, waited_ms: 5_000 };
    assert_eq!(fixture.grantor.handle_recall(fixture.now(), &[recall]), []);
    let new_request = fixture.checkout(3, &[("cpa", 1)]);
    assert_eq!(fixture.answer(new_request), None);
}

#[test]
fn a_younger_request_does_not_inherit_a_recalled_unit_from_a_denied_one() {
    let mut fixture = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 2)])]);
    // Outside a priority window, a small request may pass a large one.
    fixture.advance(PRIORITY_PERIOD_MS - fixture.now().steady.0);
    fixture.draw_at(2, FIRST_POOL, 1);
    fixture.freeze(2);
    fixture.is_connected = false;
    let two_units = fixture.submit(with_wait(450, checkout_item(2, &[("cpa", 2)])));
    fixture.advance(400);
    fixture.is_connected = true;
    fixture.deliver_operation(&fixture.unanswered_operation());
    fixture.is_connected = false;
    let younger = fixture.submit(with_wait(450, checkout_item(3, &[("cpa", 1)])));
    let recall = Recall { pool: FIRST_POOL, units: 1, waited_ms: 5_000 };
    assert_eq!(fixture.grantor.handle_recall(fixture.now(), &[recall]), []);
    fixture.advance(100);
    fixture.expect_denial(two_units);
    assert_eq!(fixture.grantor.pools.headroom.recalled(FIRST_POOL), 1);
    fixture.advance(400);
    fixture.expect_denial(younger);
}

#[test]
fn a_younger_request_does_not_inherit_a_recalled_unit_from_a_granted_one() {
    let mut fixture = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 2)])]);
    let receipt = fixture.expect_granted(1, &[("cpa", 2)]);
    let oldest = fixture.submit(with_wait(5_000, checkout_item(2, &[("cpa", 1)])));
    fixture.advance(2_000);
    fixture.is_connected = false;
    let recall = Recall { pool: FIRST_POOL, units: 1, waited_ms: 1_000 };
    assert_eq!(fixture.grantor.handle_recall(fixture.now(), &[recall]), []);
    let younger = fixture.submit(with_wait(5_000, checkout_item(3, &[("cpa", 1)])));
    fixture.checkin(&receipt);
    fixture.advance(10);
    assert_matches!(fixture.answer(oldest), Some(GrantorResponse::Granted { .. }));
    assert_eq!(fixture.answer(younger), None);
}

/// Until the old receipt of a call on substitute units has expired, its engine may still use the
/// call's own units. Regression: a call got substitute units while its own units were on their way
/// here. When these arrived, the grantor returned them at once. But the engine still used them
/// under its old receipt, so they were granted twice.
#[test]
fn a_substituted_calls_own_units_are_returned_after_its_old_receipt_has_expired() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let allocation = fixture.draw_at(2, FIRST_POOL, 2);
    let epoch = newest_epoch(&fixture.replica.ledger, 2);
    let lines = [ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(2) }];
    let receipt = make_receipt(2, epoch, 1, &lines);
    let checkout = decode_receipt(&receipt).checkout;
    let renewal = fixture.renew(&receipt, 1);
    fixture.answer_hand_over(checkout, None);
    assert_matches!(fixture.answer(renewal), Some(GrantorResponse::Renewed { .. }), "substituted");
    // Node 2 has handed the call over anyway, but its answer was lost.
    let operation = fixture.replica.ledger.view(NodeId(2)).operation + 1;
    let moved = AllocationAction::HandOver {
        checkout,
        to: NodeId(1),
        lines: vec![AllocationLine { allocation, units: Units::from(2) }],
        tag: Default::default(),
    };
    fixture.replica.ledger.apply(&operate(2, epoch, operation, &[moved]));
    let bound_units = |fixture: &GrantorFixture| {
        let allocations = fixture.replica.ledger.allocations();
        allocations
            .filter(|(_, allocation)| allocation.bound.is_some())
            .map(|(_, allocation)| allocation.units.get())
            .sum::<u64>()
    };
    // The engine never got the new receipt, and does not renew again. Its old receipt is valid for
    // a TTL.
    fixture.advance(29_000);
    assert_eq!(bound_units(&fixture), 2, "in use under the old receipt");
    fixture.advance(5_000);
    assert_eq!(bound_units(&fixture), 0, "returned");
}

/// A call of eight features ran at node 2, and node 3 substituted units for one of its features.
/// Both nodes hand the call over, so it arrives with nine lines, but a receipt has room for eight.
/// Regression: the grantor panicked when the engine renewed, and all calls of its node were lost.
#[test]
fn a_checkout_that_comes_with_more_lines_than_a_receipt_holds_is_renewed_with_those_that_fit() {
    let features = ["a", "b", "c", "d", "e", "f", "g", "h"].map(|feature| (feature, 5));
    let mut fixture = GrantorFixture::with_lease(vec![production_set("all", &features)]);
    let at_node_2: Vec<_> = (0..8).map(|pool| (fixture.draw_at(2, PoolId(pool), 1), 1)).collect();
    let at_node_3 = [(fixture.draw_at(3, FIRST_POOL, 1), 1)];
    for (node, lines) in [(2, &at_node_2[..]), (3, &at_node_3[..])] {
        let moved =
            apply_next_operation(&mut fixture.replica.ledger, node, &[hand_over(7, 1, lines)]);
        assert_eq!(moved, CommandOutcome::Operated(vec![ActionOutcome::Done]), "node {node}");
    }
    fixture.advance(AFTER_HEARTBEAT_MS);
    assert_eq!(fixture.grantor.status().running, 1, "the call has arrived");
    let line = |(pool, (allocation, _)): (_, &(AllocationId, u64))| ReceiptLine {
        pool: PoolId(pool),
        allocation: *allocation,
        units: Units::ONE,
    };
    let receipt_lines: Vec<_> = (0..).zip(&at_node_2).map(line).collect();
    let renewal = fixture.renew(&make_receipt(2, Epoch(1), 7, &receipt_lines), 1);
    let Some(GrantorResponse::Renewed { receipt: Some(new_receipt), .. }) =
        fixture.answer(renewal).cloned()
    else {
        panic!("{:?}", fixture.answer(renewal));
    };
    assert_eq!(decode_receipt(&new_receipt).lines.len(), LINES_PER_RECEIPT_MAX);
    let bound_allocation_count = |fixture: &GrantorFixture| {
        let allocations = fixture.replica.ledger.view(NodeId(1)).allocations;
        allocations
            .iter()
            .filter(|allocation| {
                allocation.bound == Some(checkout(7)) && !allocation.units.is_zero()
            })
            .count()
    };
    fixture.advance(20_000);
    assert_eq!(bound_allocation_count(&fixture), 9, "an older receipt may name the ninth line");
    fixture.expect_renewed(&new_receipt);
    fixture.advance(12_000);
    assert_eq!(bound_allocation_count(&fixture), 8, "older receipts have expired");
    fixture.expect_renewed(&new_receipt);
}

fn sets() -> Vec<leasehold_types::entitlement::LicenseSet> {
    vec![production_set("all", &[("cpa", 10)])]
}
