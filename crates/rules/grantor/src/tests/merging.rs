//! Tests of merging in the grantor (the part of a node that grants license units to clients).
//!
//! When a call (a running checkout) moves here from another node, its units arrive in an
//! *allocation* of their own, a ledger row that is bound to this checkout. If the call stays, the
//! grantor later *merges* them into the node's own allocation. A *receipt*, the client's proof of
//! the checkout, names an allocation. So the ledger keeps a *forwarding record* until old receipts
//! have expired.
//!
//! Each test drives the grantor of node 1 through [`GrantorFixture`], with a real ledger and a
//! manual clock.

use leasehold_ledger::command::{ActionOutcome, AllocationAction, AllocationLine, CommandOutcome};
use leasehold_ledger::id::{AllocationId, NodeId};
use leasehold_ledger::testing::fixture::*;
use leasehold_ledger::units::Units;
use leasehold_messages::{HandOverOutcome, LedgerOperation};
use leasehold_types::entitlement::LicenseSet;

use super::harness::*;
use crate::message::GrantorResponse;
use crate::receipt::ReceiptLine;

#[test]
fn the_units_of_a_moved_call_are_merged_into_the_nodes_own_allocation() {
    let (mut fixture, old_receipt) = with_a_moved_call();
    let bound_allocation = allocation_of(&old_receipt);
    assert!(fixture.replica.ledger.allocation(bound_allocation).unwrap().bound.is_some());
    // After these 36 s, the units are merged, and a forwarding record leads old receipts to them.
    let newest_receipt =
        (0..4).fold(old_receipt.clone(), |receipt, _| renew_after(&mut fixture, &receipt, 9_000));
    let own_allocation = allocation_of(&newest_receipt);
    assert!(
        fixture.replica.ledger.allocation(own_allocation).unwrap().bound.is_none(),
        "the units are merged"
    );
    assert_eq!(
        allocation_of(&renew_after(&mut fixture, &old_receipt, 0)),
        own_allocation,
        "an old receipt works, too"
    );
    assert_eq!(fixture.replica.ledger.forwarding_records().count(), 1, "the forwarding record");

    // After another 36 s, no valid receipt names the old allocation, so the forwarding record is
    // gone.
    let newest_receipt =
        (0..4).fold(newest_receipt, |receipt, _| renew_after(&mut fixture, &receipt, 9_000));
    let ledger = &fixture.replica.ledger;
    assert_eq!(
        (ledger.allocations().count(), ledger.forwarding_records().count()),
        (1, 0),
        "no extra row"
    );
    assert_eq!(fixture.grantor.status().report.pool_use(FIRST_POOL).in_use, 2);
    fixture.checkin(&newest_receipt);
    assert_eq!(fixture.grantor.status().report.pool_use(FIRST_POOL).in_use, 0);
}

/// When the merge is answered, the grantor drops the queued return of the former allocation.
/// Regression: the grantor returned the units from their former allocation, which was empty after
/// the merge.
#[test]
fn a_call_that_ends_during_its_merge_returns_its_units_once() {
    let (mut fixture, receipt) = with_a_moved_call();
    let merge_operation = start_merge_in_flight(&mut fixture, &receipt);
    fixture.checkin(&receipt);
    fixture.is_connected = true;
    fixture.deliver_operation(&merge_operation);
    fixture.advance(3_000);
    let status = fixture.grantor.status();
    assert_eq!((status.running, status.report.pool_use(FIRST_POOL).in_use), (0, 0));
    let ledger = &fixture.replica.ledger;
    let free = status.report.pool_use(FIRST_POOL).free;
    assert_eq!(
        ledger.all_pool_totals()[&FIRST_POOL].live.get(),
        free,
        "the grantor counts all its units"
    );
    assert_eq!(ledger.check_invariants(), Ok(()));
}

/// A hand-over names the allocation in which the units are after the merge. Regression: the
/// hand-over named the former allocation of the units, which were merged by then. So the ledger
/// refused, and the engine was told to retry.
#[test]
fn a_call_that_is_handed_over_during_its_merge_takes_its_units_along() {
    let (mut fixture, receipt) = with_a_moved_call();
    open_next_lease(&mut fixture.replica.ledger, 3, 1);
    let merge_operation = start_merge_in_flight(&mut fixture, &receipt);
    let ticket = fixture.hand_over(&receipt, 3);
    fixture.is_connected = true;
    fixture.deliver_operation(&merge_operation);
    assert_eq!(fixture.answer(ticket), Some(&GrantorResponse::HandOver(HandOverOutcome::Moved)));
    let allocations = fixture.replica.ledger.view(NodeId(3)).allocations;
    assert_eq!(allocations.iter().map(|allocation| allocation.units.get()).sum::<u64>(), 2);
}

/// The ledger has applied the merge, but the grantor has no answer yet. So the command that ends
/// the lease must list the units as in use, although the grantor does not know in which allocation
/// they are. Otherwise the call would lose its units.
#[test]
fn a_node_that_stops_during_a_merge_keeps_the_units_for_the_call() {
    let (mut fixture, receipt) = with_a_moved_call();
    let merge_operation = start_merge_in_flight(&mut fixture, &receipt);
    let ledger = &mut fixture.replica.ledger;
    ledger.apply(&operate(
        1,
        merge_operation.epoch,
        merge_operation.number,
        &merge_operation.actions,
    ));
    let close = fixture.grantor.retire(fixture.now()).remove(0);
    let ledger = &mut fixture.replica.ledger;
    apply_ok(ledger, &close);
    open_next_lease(ledger, 3, 1);
    let checkout = decode_receipt(&receipt).checkout;
    let line = AllocationLine { allocation: allocation_of(&receipt), units: unit_count(2) };
    let outcome = apply_next_operation(
        ledger,
        3,
        &[AllocationAction::Reclaim { checkout, lines: vec![line], tag: Default::default() }],
    );
    assert_eq!(outcome, CommandOutcome::Operated(vec![ActionOutcome::Done]));
}

/// The ledger must not delete the forwarding record of a second departure together with that of the
/// first. Regression: one operation created the second record, and then deleted both.
#[test]
fn a_call_that_leaves_a_node_twice_keeps_its_second_forwarding_record() {
    let mut fixture = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 10)])]);
    let receipt = fixture.expect_granted(1, &[("cpa", 2)]);
    let checkout = decode_receipt(&receipt).checkout;
    open_next_lease(&mut fixture.replica.ledger, 2, 1);
    fixture.hand_over(&receipt, 2);
    let left_at = fixture.now().steady;
    let at_node_2 = &fixture.replica.ledger.view(NodeId(2)).allocations[0];
    let lines = vec![AllocationLine { allocation: at_node_2.allocation, units: at_node_2.units }];
    let hand_back =
        AllocationAction::HandOver { checkout, to: NodeId(1), lines, tag: Default::default() };
    apply_next_operation(&mut fixture.replica.ledger, 2, &[hand_back]);
    for _ in 0..3 {
        renew_after(&mut fixture, &receipt, 9_000);
    }
    let forget_at = left_at + fixture.timings().unfreeze_after_ms() + 1;
    fixture.advance(forget_at.since(fixture.now().steady) - 500);
    // Without a tick in between, one operation deletes the first record and creates the second.
    fixture.advance_without_tick(600);
    let ticket = fixture.hand_over(&receipt, 2);
    assert_eq!(fixture.answer(ticket), Some(&GrantorResponse::HandOver(HandOverOutcome::Moved)));
    let is_forwarded =
        fixture.replica.ledger.forwarding_records().any(|((from, moved_checkout), to)| {
            let destination = fixture.replica.ledger.allocation(*to);
            let is_at_node_2 = destination.is_some_and(|destination| destination.node == NodeId(2));
            *moved_checkout == checkout
                && is_at_node_2
                && fixture.replica.ledger.allocation(*from).is_some()
        });
    assert!(is_forwarded, "no forwarding record leads from the old allocation to node 2");
}

/// The old units stay in use while an old receipt may name them, and become free after that.
#[test]
fn a_call_that_switches_sets_during_its_merge_leaks_no_unit() {
    let (mut fixture, receipt) = with_a_moved_call();
    let set = |name| production_set(name, &[("cpa", 10)]);
    let eastern = LicenseSet { autonomy_s: Some(60), ..with_home("east", set("eastern")) };
    fixture.replica.ledger.apply(&install(2, vec![set("all"), eastern]));
    fixture.deliver_catalog();
    let merge_operation = start_merge_in_flight(&mut fixture, &receipt);
    let switched = renew_after(&mut fixture, &receipt, 11_000);
    assert_eq!(decode_receipt(&switched).lines[0].pool, SECOND_POOL);
    fixture.is_connected = true;
    fixture.deliver_operation(&merge_operation);
    assert_eq!(fixture.grantor.status().report.held_back, [(FIRST_POOL, 2)].into());
    (0..4).fold(switched, |receipt, _| renew_after(&mut fixture, &receipt, 9_000));
    assert_eq!(fixture.grantor.status().report.held_back, [].into());
}

/// A grantor with a call that moved here from node 2, and the call's receipt.
fn with_a_moved_call() -> (GrantorFixture, Vec<u8>) {
    let mut fixture = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 10)])]);
    let allocation = fixture.draw_at(2, FIRST_POOL, 2);
    let epoch = newest_epoch(&fixture.replica.ledger, 2);
    let lines = [ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(2) }];
    let receipt = make_receipt(2, epoch, 1, &lines);
    fixture.freeze(2);
    let new_receipt = renew_after(&mut fixture, &receipt, 0);
    unfreeze_all(&mut fixture.replica.ledger);
    (fixture, new_receipt)
}

/// Waits until the grantor asks for the merge. Returns the operation, which is not answered yet.
fn start_merge_in_flight(fixture: &mut GrantorFixture, receipt: &[u8]) -> LedgerOperation {
    for _ in 0..3 {
        renew_after(fixture, receipt, 9_000);
    }
    // 27 s have passed since the call moved here. `schedule_merge` says when its merge is due.
    let until_merge_ms = fixture.timings().unfreeze_after_ms() + 2_000 - 27_000;
    fixture.advance(until_merge_ms - 10);
    fixture.is_connected = false;
    fixture.advance(100);
    let operation = fixture.unanswered_operation();
    let allocations = vec![allocation_of(receipt)];
    let merge = AllocationAction::Merge { checkout: decode_receipt(receipt).checkout, allocations };
    assert_eq!(operation.actions, [merge]);
    operation
}

/// Renews after `after_ms`, and returns the receipt that the engine has then.
fn renew_after(fixture: &mut GrantorFixture, receipt: &[u8], after_ms: u64) -> Vec<u8> {
    fixture.advance(after_ms);
    let ticket = fixture.renew(receipt, 1);
    match fixture.answer(ticket) {
        Some(GrantorResponse::Renewed { receipt: new_receipt, .. }) => {
            new_receipt.as_deref().unwrap_or(receipt).to_vec()
        }
        other => panic!("not renewed: {other:?}"),
    }
}

/// The allocation that the receipt names.
fn allocation_of(receipt: &[u8]) -> AllocationId {
    decode_receipt(receipt).lines[0].allocation
}
