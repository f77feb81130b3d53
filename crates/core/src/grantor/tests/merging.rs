//! Calls that moved here from another node and stay: their units are merged with the node's own.

use super::harness::*;
use crate::grantor::message::{GrantorResponse, HandOverOutcome, LedgerOperation};
use crate::id::{AllocationId, NodeId};
use crate::ledger::command::{ActionOutcome, AllocationAction, AllocationLine, CommandOutcome};
use crate::ledger::tests::fixture::*;
use crate::receipt::ReceiptLine;
use crate::units::Units;

#[test]
fn the_units_of_a_call_from_another_node_join_the_nodes_own() {
    let (mut bench, old) = with_a_moved_call();
    let bound = allocation_of(&old);
    assert!(bench.replica.ledger.allocation(bound).unwrap().bound.is_some());
    // After these 36 s, the units are merged, and a trace leads old receipts to them.
    let newest = (0..4).fold(old.clone(), |receipt, _| renew_after(&mut bench, &receipt, 9_000));
    let own = allocation_of(&newest);
    assert!(bench.replica.ledger.allocation(own).unwrap().bound.is_none(), "the units are merged");
    assert_eq!(allocation_of(&renew_after(&mut bench, &old, 0)), own, "an old receipt works, too");
    assert_eq!(bench.replica.ledger.forwarding_records().count(), 1, "the trace");

    // After another 36 s, no valid receipt names the old allocation, so the trace is gone.
    let newest = (0..4).fold(newest, |receipt, _| renew_after(&mut bench, &receipt, 9_000));
    let ledger = &bench.replica.ledger;
    assert_eq!(
        (ledger.allocations().count(), ledger.forwarding_records().count()),
        (1, 0),
        "no extra row"
    );
    assert_eq!(bench.grantor.status().report.pools.get_or_default(FIRST_POOL).in_use, 2);
    bench.checkin(&newest);
    assert_eq!(bench.grantor.status().report.pools.get_or_default(FIRST_POOL).in_use, 0);
}

/// When the merge is answered, the grantor drops the queued return of the former allocation.
/// Regression: the grantor returned the units from their former allocation, which was empty after the
/// merge.
#[test]
fn a_call_that_ends_during_its_merge_returns_its_units_once() {
    let (mut bench, receipt) = with_a_moved_call();
    let asked = start_merge_in_flight(&mut bench, &receipt);
    bench.checkin(&receipt);
    bench.is_connected = true;
    bench.deliver_operation(&asked);
    bench.advance(3_000);
    let status = bench.grantor.status();
    assert_eq!((status.running, status.report.pools.get_or_default(FIRST_POOL).in_use), (0, 0));
    let ledger = &bench.replica.ledger;
    let free = status.report.pools.get_or_default(FIRST_POOL).free;
    assert_eq!(
        ledger.all_pool_totals()[&FIRST_POOL].live.get(),
        free,
        "the desk counts all its units"
    );
    assert_eq!(ledger.check_invariants(), Ok(()));
}

/// A hand-over names the allocation in which the units are after the merge. Regression: the
/// hand-over named the former allocation of the units, which were merged by then. So the ledger
/// refused, and the engine was told to ask again.
#[test]
fn a_call_that_is_handed_over_during_its_merge_takes_its_units_along() {
    let (mut bench, receipt) = with_a_moved_call();
    open_next_lease(&mut bench.replica.ledger, 3, 1);
    let asked = start_merge_in_flight(&mut bench, &receipt);
    let ticket = bench.hand_over(&receipt, 3);
    bench.is_connected = true;
    bench.deliver_operation(&asked);
    assert_eq!(bench.answer(ticket), Some(&GrantorResponse::HandOver(HandOverOutcome::Moved)));
    let held = bench.replica.ledger.view(NodeId(3)).allocations;
    assert_eq!(held.iter().map(|it| it.units.get()).sum::<u64>(), 2);
}

/// The ledger has applied the merge, but the grantor has no answer yet. So the command that ends the
/// lease must list the units as in use, although the grantor does not know in which allocation they
/// are. Otherwise the call would lose its units.
#[test]
fn a_node_that_stops_during_a_merge_keeps_the_units_for_the_call() {
    let (mut bench, receipt) = with_a_moved_call();
    let asked = start_merge_in_flight(&mut bench, &receipt);
    let ledger = &mut bench.replica.ledger;
    ledger.apply(&operate(1, asked.epoch, asked.number, &asked.actions));
    let close = bench.grantor.retire(bench.now()).unwrap();
    let ledger = &mut bench.replica.ledger;
    apply_ok(ledger, &close);
    open_next_lease(ledger, 3, 1);
    let (checkout, line) = (
        decode_receipt(&receipt).checkout,
        AllocationLine { allocation: allocation_of(&receipt), units: unit_count(2) },
    );
    let outcome = apply_next_operation(
        ledger,
        3,
        &[AllocationAction::Reclaim { checkout, lines: vec![line] }],
    );
    assert_eq!(outcome, CommandOutcome::Operated(vec![ActionOutcome::Done]));
}

/// The ledger must not forget the trace of a second departure together with that of the first.
/// Regression: one operation made the second trace, and then forgot it with the first.
#[test]
fn a_call_that_leaves_a_node_twice_keeps_its_second_trace() {
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 10)])]);
    let receipt = bench.expect_granted(1, &[("cpa", 2)]);
    let checkout = decode_receipt(&receipt).checkout;
    open_next_lease(&mut bench.replica.ledger, 2, 1);
    bench.hand_over(&receipt, 2);
    let left_at = bench.now().steady;
    let held = bench.replica.ledger.view(NodeId(2)).allocations[0];
    let lines = vec![AllocationLine { allocation: held.allocation, units: held.units }];
    let back = AllocationAction::HandOver { checkout, to: NodeId(1), lines };
    apply_next_operation(&mut bench.replica.ledger, 2, &[back]);
    for _ in 0..3 {
        renew_after(&mut bench, &receipt, 9_000);
    }
    let forget_at = left_at + bench.timings().unfreeze_after_ms() + 1;
    bench.advance(forget_at.since(bench.now().steady) - 500);
    // Without a tick in between, one operation forgets the first trace and makes the second.
    bench.advance_without_tick(600);
    let ticket = bench.hand_over(&receipt, 2);
    assert_eq!(bench.answer(ticket), Some(&GrantorResponse::HandOver(HandOverOutcome::Moved)));
    let traced = bench.replica.ledger.forwarding_records().any(|((from, it), to)| {
        let place = bench.replica.ledger.allocation(*to);
        let is_there = place.is_some_and(|place| place.node == NodeId(2));
        *it == checkout && is_there && bench.replica.ledger.allocation(*from).is_some()
    });
    assert!(traced, "no trace leads from the old allotment to node 2");
}

/// A grantor with a call that moved here from node 2, and the call's receipt.
fn with_a_moved_call() -> (GrantorFixture, Vec<u8>) {
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 10)])]);
    let allocation = bench.draw_at(2, FIRST_POOL, 2);
    let epoch = newest_epoch(&bench.replica.ledger, 2);
    let lines = [ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(2) }];
    let receipt = make_receipt(2, epoch, 1, &lines);
    bench.freeze(2);
    let newer = renew_after(&mut bench, &receipt, 0);
    unfreeze_all(&mut bench.replica.ledger);
    (bench, newer)
}

/// Waits until the grantor asks for the merge. Returns the operation, which is not answered yet.
fn start_merge_in_flight(bench: &mut GrantorFixture, receipt: &[u8]) -> LedgerOperation {
    for _ in 0..3 {
        renew_after(bench, receipt, 9_000);
    }
    // 27 s have passed since the call moved here. `merge_later` says when its merge is due.
    let left_ms = bench.timings().unfreeze_after_ms() + 2_000 - 27_000;
    bench.advance(left_ms - 10);
    bench.is_connected = false;
    bench.advance(100);
    let asked = bench.unanswered_operation();
    let allocations = vec![allocation_of(receipt)];
    let merge = AllocationAction::Merge { checkout: decode_receipt(receipt).checkout, allocations };
    assert_eq!(asked.actions, [merge]);
    asked
}

/// Renews after `after_ms`, and returns the receipt that the engine has then.
fn renew_after(bench: &mut GrantorFixture, receipt: &[u8], after_ms: u64) -> Vec<u8> {
    bench.advance(after_ms);
    let ticket = bench.renew(receipt, 1);
    match bench.answer(ticket) {
        Some(GrantorResponse::Renewed { receipt: newer, .. }) => {
            newer.as_deref().unwrap_or(receipt).to_vec()
        }
        other => panic!("not renewed: {other:?}"),
    }
}

/// The allocation that the receipt names.
fn allocation_of(receipt: &[u8]) -> AllocationId {
    decode_receipt(receipt).lines[0].allocation
}
