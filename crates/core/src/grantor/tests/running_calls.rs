//! Regression tests: running calls must keep their units, and must not be reported as ended.

use super::harness::*;
use crate::grantor::calls::checkout_table::EXPIRY_BUCKET_MS;
use crate::grantor::message::{DenialKind, GrantorResponse, HandOverOutcome, Recall};
use crate::id::{AllocationId, Epoch, NodeId, PoolId};
use crate::ledger::command::{ActionOutcome, AllocationAction, AllocationLine, CommandOutcome};
use crate::ledger::tests::fixture::*;
use crate::limits::LINES_PER_RECEIPT_MAX;
use crate::receipt::ReceiptLine;
use crate::units::Units;

/// A grantor whose lease has ended can't tell which calls other nodes have taken over. Regression: a
/// node was paused for longer than its lease and its checkouts lasted, and another node took over a
/// call. Right after the pause, the engine renewed at the paused node. That node did not know of
/// the take-over, and said wrongly that the call had ended.
#[test]
fn a_grantor_without_a_lease_does_not_report_calls_as_ended() {
    let mut bench = GrantorFixture::with_lease(sets());
    let receipt = bench.expect_granted(1, &[("cpa", 1)]);
    bench.is_connected = false;
    bench.advance(40_000);
    assert_eq!(bench.grantor.status().running, 0, "the checkout has expired here");
    let (renewal, hand_over) = (bench.renew(&receipt, 9_000), bench.hand_over(&receipt, 2));
    assert_eq!(bench.expect_denial(renewal), plain_denial(DenialKind::CutOff));
    assert_eq!(bench.answer(hand_over), Some(&GrantorResponse::HandOver(HandOverOutcome::NotNow)));
}

/// The same, but the grantor has had no tick since the pause. So the checkout is still in the book,
/// and overdue.
#[test]
fn a_grantor_that_wakes_from_a_pause_does_not_report_calls_as_ended() {
    let mut bench = GrantorFixture::with_lease(sets());
    let receipt = bench.expect_granted(1, &[("cpa", 1)]);
    bench.advance_without_tick(40_000);
    let renewal = bench.renew(&receipt, 9_000);
    assert_eq!(bench.expect_denial(renewal), plain_denial(DenialKind::CutOff));
}

/// A checkout that expired here may have continued at another node, and may come back. Regression:
/// a call was covered at node 2, so its checkout expired at this node. When node 2 died, the engine
/// came back here with the receipt of node 2, and was told that the call had ended.
#[test]
fn a_call_covered_at_another_node_can_return_after_it_expired_here() {
    let mut bench = GrantorFixture::with_lease(sets());
    let first = decode_receipt(&bench.expect_granted(1, &[("cpa", 2)]));
    bench.advance(AFTER_EXPIRY_MS);
    assert_eq!(bench.grantor.status().running, 0, "expired here");
    let allocation = bench.draw_at(2, FIRST_POOL, 2);
    let epoch = newest_epoch(&bench.replica.ledger, 2);
    bench.freeze(2);
    let lines = [ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(2) }];
    let receipt = receipt_after_move(&first, NodeId(2), epoch, &lines);
    let ticket = bench.renew(&receipt, 10_000);
    let Some(GrantorResponse::Renewed { receipt: Some(newer), .. }) = bench.answer(ticket) else {
        panic!("{:?}", bench.answer(ticket));
    };
    assert_eq!(decode_receipt(newer).checkout, first.checkout);
    let status = bench.grantor.status();
    assert_eq!((status.running, status.counters.reclaimed), (1, 1));
    let newer = newer.clone();
    bench.expect_renewed(&newer);
    bench.checkin(&newer);
    assert_eq!(bench.grantor.status().running, 0);
}

/// A millisecond clock can lag by up to 1 ms, so a checkout is held for 1 ms longer than TTL(1+ρ).
/// Regression: a grantor ended a checkout a quarter of a millisecond before the engine had to stop.
#[test]
fn a_checkout_is_held_for_the_millisecond_by_which_a_clock_can_lag() {
    let mut bench = GrantorFixture::with_lease(sets());
    let ttl_ms = bench.timings().extend_for_drift(bench.timings().checkout_ttl_ms);
    // The grantor looks for expired checkouts every `EXPIRY_BUCKET_MS`. Make TTL(1+ρ) end exactly at such a
    // moment.
    bench.advance(EXPIRY_BUCKET_MS - (bench.now().steady.0 + ttl_ms) % EXPIRY_BUCKET_MS);
    bench.expect_granted(1, &[("cpa", 2)]);
    bench.advance(ttl_ms);
    assert_eq!(bench.grantor.status().running, 1);
    bench.advance(EXPIRY_BUCKET_MS);
    assert_eq!(bench.grantor.status().running, 0);
}

/// The units of a call may arrive after its engine was told "not ready". The engine may continue at
/// another node with the same receipt. Regression: the grantor returned the units while the engine
/// still used them, so they were granted twice.
#[test]
fn late_units_stay_with_their_call() {
    let mut bench = GrantorFixture::with_lease(sets());
    let first = decode_receipt(&bench.expect_granted(1, &[("cpa", 2)]));
    bench.advance(AFTER_EXPIRY_MS);
    let allocation = bench.draw_at(2, FIRST_POOL, 2);
    let epoch = newest_epoch(&bench.replica.ledger, 2);
    bench.freeze(2);
    let lines = [ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(2) }];
    let receipt = receipt_after_move(&first, NodeId(2), epoch, &lines);
    bench.is_connected = false;
    let ticket = bench.renew(&receipt, 10_000);
    bench.advance(1_000);
    assert_eq!(bench.expect_denial(ticket), plain_denial(DenialKind::NotReady));
    bench.is_connected = true;
    bench.advance(2_000);
    let status = bench.grantor.status();
    assert_eq!((status.running, status.counters.reclaimed), (1, 1), "the units have arrived");
    bench.advance(25_000);
    assert_eq!(bench.grantor.status().running, 1, "the engine may have renewed at another node");
}

/// Running calls are ahead of new requests in the queue. Regression: a running call needed free
/// units to continue, but stood in the queue behind a new request. The new request waited for a
/// second feature, of which no unit was free, while units of the first feature were free.
#[test]
fn a_running_call_is_covered_before_new_requests_are_served() {
    let mut bench =
        GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 3), ("asr.tier1", 1)])]);
    let allocation = bench.draw_at(2, FIRST_POOL, 2);
    let epoch = newest_epoch(&bench.replica.ledger, 2);
    bench.draw_at(3, SECOND_POOL, 1);
    let new = bench.submit(with_wait(5_000, checkout_item(1, &[("asr.tier1", 1), ("cpa", 1)])));
    assert_eq!(bench.answer(new), None, "no unit of one feature is free");
    let lines = [ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(1) }];
    let receipt = make_receipt(2, epoch, 1, &lines);
    let renewal = bench.renew(&receipt, 10_000);
    bench.answer_hand_over(decode_receipt(&receipt).checkout, None);
    let answer = bench.answer(renewal);
    assert!(matches!(answer, Some(GrantorResponse::Renewed { .. })), "{answer:?}");
    assert_eq!(bench.answer(new), None);
}

/// A unit that becomes free goes to another node if a request there has waited much longer than the
/// new requests here. But running calls come first.
#[test]
fn a_running_call_is_covered_before_requests_at_other_nodes_are_served() {
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 2)])]);
    let allocation = bench.draw_at(2, FIRST_POOL, 1);
    let epoch = newest_epoch(&bench.replica.ledger, 2);
    let other = bench.expect_granted(1, &[("cpa", 1)]);
    let new = bench.submit(with_wait(5_000, checkout_item(2, &[("cpa", 1)])));
    let lines = [ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(1) }];
    let receipt = make_receipt(2, epoch, 1, &lines);
    let renewal = bench.renew(&receipt, 10_000);
    bench.answer_hand_over(decode_receipt(&receipt).checkout, None);
    let recall = Recall { pool: FIRST_POOL, units: 1, waited_ms: 14_000 };
    assert_eq!(bench.grantor.handle_recall(bench.now(), &[recall]), []);
    bench.checkin(&other);
    let answer = bench.answer(renewal);
    assert!(matches!(answer, Some(GrantorResponse::Renewed { .. })), "{answer:?}");
    assert_eq!(bench.answer(new), None);
}

/// Until the old receipt of a covered call has expired, its engine may still use the call's own
/// units. Regression: a call was covered while its own units were on their way here. When these
/// arrived, the grantor returned them at once. But the engine still used them under its old receipt,
/// so they were granted twice.
#[test]
fn a_covered_calls_own_units_are_returned_after_its_old_receipt_has_expired() {
    let mut bench = GrantorFixture::with_lease(sets());
    let allocation = bench.draw_at(2, FIRST_POOL, 2);
    let epoch = newest_epoch(&bench.replica.ledger, 2);
    let lines = [ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(2) }];
    let receipt = make_receipt(2, epoch, 1, &lines);
    let checkout = decode_receipt(&receipt).checkout;
    let renewal = bench.renew(&receipt, 1);
    bench.answer_hand_over(checkout, None);
    assert!(matches!(bench.answer(renewal), Some(GrantorResponse::Renewed { .. })), "covered");
    // Node 2 has handed the call over all the same, but its answer was lost.
    let operation = bench.replica.ledger.view(NodeId(2)).operation + 1;
    let moved = AllocationAction::HandOver {
        checkout,
        to: NodeId(1),
        lines: vec![AllocationLine { allocation, units: Units::from(2) }],
    };
    bench.replica.ledger.apply(&operate(2, epoch, operation, &[moved]));
    let bound = |bench: &GrantorFixture| {
        let live = bench.replica.ledger.allocations();
        live.filter(|(_, it)| it.bound.is_some()).map(|(_, it)| it.units.get()).sum::<u64>()
    };
    // The engine never got the new receipt, and does not renew again. Its old receipt is valid for
    // a TTL.
    bench.advance(29_000);
    assert_eq!(bound(&bench), 2, "in use under the old receipt");
    bench.advance(5_000);
    assert_eq!(bound(&bench), 0, "returned");
}

/// A call of eight features ran at node 2, and one of its features was covered at node 3. Both
/// nodes hand the call over, so it arrives with nine lines, but a receipt has room for eight.
/// Regression: the grantor panicked when the engine renewed, and all calls of its node were lost.
#[test]
fn a_checkout_that_comes_with_more_lines_than_a_receipt_holds_is_renewed_with_those_that_fit() {
    let features = ["a", "b", "c", "d", "e", "f", "g", "h"].map(|feature| (feature, 5));
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &features)]);
    let first: Vec<_> = (0..8).map(|pool| (bench.draw_at(2, PoolId(pool), 1), 1)).collect();
    let covered = [(bench.draw_at(3, FIRST_POOL, 1), 1)];
    for (node, lines) in [(2, &first[..]), (3, &covered[..])] {
        let moved =
            apply_next_operation(&mut bench.replica.ledger, node, &[hand_over(7, 1, lines)]);
        assert_eq!(moved, CommandOutcome::Operated(vec![ActionOutcome::Done]), "node {node}");
    }
    bench.advance(AFTER_HEARTBEAT_MS);
    assert_eq!(bench.grantor.status().running, 1, "the call has arrived");
    let line = |(allocation, _): &(AllocationId, u64)| ReceiptLine {
        pool: FIRST_POOL,
        allocation: *allocation,
        units: Units::ONE,
    };
    let shown: Vec<_> = first.iter().map(line).collect();
    let renewal = bench.renew(&make_receipt(2, Epoch(1), 7, &shown), 1);
    let Some(GrantorResponse::Renewed { receipt: Some(newer), .. }) =
        bench.answer(renewal).cloned()
    else {
        panic!("{:?}", bench.answer(renewal));
    };
    assert_eq!(decode_receipt(&newer).lines.len(), LINES_PER_RECEIPT_MAX);
    let held = |bench: &GrantorFixture| {
        let held = bench.replica.ledger.view(NodeId(1)).allocations;
        held.iter().filter(|it| it.bound == Some(checkout(7)) && !it.units.is_zero()).count()
    };
    bench.advance(20_000);
    assert_eq!(held(&bench), 9, "an older receipt may name the ninth line");
    bench.expect_renewed(&newer);
    bench.advance(12_000);
    assert_eq!(held(&bench), 8, "older receipts have expired");
    bench.expect_renewed(&newer);
}

fn sets() -> Vec<crate::entitlement::LicenseSet> {
    vec![production_set("all", &[("cpa", 10)])]
}
