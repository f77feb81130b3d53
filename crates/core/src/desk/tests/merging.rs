//! Calls that moved here from another node and stay: their units are merged with the node's own.

use super::bench::*;
use crate::desk::message::{Answer, HandOver, Operation};
use crate::id::{AllotmentId, NodeId};
use crate::ledger::command::{Action, ActionOutcome, LoanLine, Outcome};
use crate::ledger::tests::fixture::*;
use crate::receipt::ReceiptLine;
use crate::units::Units;

#[test]
fn the_units_of_a_call_from_another_node_join_the_nodes_own() {
    let (mut bench, old) = with_a_moved_call();
    let bound = place(&old);
    assert!(bench.replica.ledger.allotment(bound).unwrap().bound.is_some());
    // After these 36 s, the units are merged, and a trace leads old receipts to them.
    let newest = (0..4).fold(old.clone(), |receipt, _| renewed_later(&mut bench, &receipt, 9_000));
    let own = place(&newest);
    assert!(bench.replica.ledger.allotment(own).unwrap().bound.is_none(), "the units are merged");
    assert_eq!(place(&renewed_later(&mut bench, &old, 0)), own, "an old receipt works, too");
    assert_eq!(bench.replica.ledger.moves().count(), 1, "the trace");

    // After another 36 s, no valid receipt names the old allotment, so the trace is gone.
    let newest = (0..4).fold(newest, |receipt, _| renewed_later(&mut bench, &receipt, 9_000));
    let ledger = &bench.replica.ledger;
    assert_eq!((ledger.allotments().count(), ledger.moves().count()), (1, 0), "no extra row");
    assert_eq!(bench.desk.status().report.pools.of(FIRST).in_use, 2);
    bench.checkin(&newest);
    assert_eq!(bench.desk.status().report.pools.of(FIRST).in_use, 0);
}

/// When the merge is answered, the desk drops the queued return of the former allotment.
/// Regression: the desk returned the units from their former allotment, which was empty after the
/// merge.
#[test]
fn a_call_that_ends_during_its_merge_returns_its_units_once() {
    let (mut bench, receipt) = with_a_moved_call();
    let asked = merge_under_way(&mut bench, &receipt);
    bench.checkin(&receipt);
    bench.is_connected = true;
    bench.operation_answered(&asked);
    bench.pass(3_000);
    let status = bench.desk.status();
    assert_eq!((status.running, status.report.pools.of(FIRST).in_use), (0, 0));
    let ledger = &bench.replica.ledger;
    let free = status.report.pools.of(FIRST).free;
    assert_eq!(ledger.totals()[&FIRST].live.get(), free, "the desk counts all its units");
    assert_eq!(ledger.check(), Ok(()));
}

/// A hand-over names the allotment in which the units are after the merge. Regression: the
/// hand-over named the former allotment of the units, which were merged by then. So the ledger
/// refused, and the engine was told to ask again.
#[test]
fn a_call_that_is_handed_over_during_its_merge_takes_its_units_along() {
    let (mut bench, receipt) = with_a_moved_call();
    opened(&mut bench.replica.ledger, 3, 1);
    let asked = merge_under_way(&mut bench, &receipt);
    let ticket = bench.hand_over(&receipt, 3);
    bench.is_connected = true;
    bench.operation_answered(&asked);
    assert_eq!(bench.answer(ticket), Some(&Answer::HandOver(HandOver::Coming)));
    let held = bench.replica.ledger.view(NodeId(3)).held;
    assert_eq!(held.iter().map(|it| it.units.get()).sum::<u64>(), 2);
}

/// The ledger has applied the merge, but the desk has no answer yet. So the command that ends the
/// lease must list the units as in use, although the desk does not know in which allotment they
/// are. Otherwise the call would lose its units.
#[test]
fn a_node_that_stops_during_a_merge_keeps_the_units_for_the_call() {
    let (mut bench, receipt) = with_a_moved_call();
    let asked = merge_under_way(&mut bench, &receipt);
    let ledger = &mut bench.replica.ledger;
    ledger.apply(&operate(1, asked.epoch, asked.number, &asked.actions));
    let close = bench.desk.retire(bench.now()).unwrap();
    let ledger = &mut bench.replica.ledger;
    done(ledger, &close);
    opened(ledger, 3, 1);
    let (checkout, line) =
        (read(&receipt).checkout, LoanLine { allotment: place(&receipt), units: some(2) });
    let outcome = operated(ledger, 3, &[Action::Reclaim { checkout, lines: vec![line] }]);
    assert_eq!(outcome, Outcome::Operated(vec![ActionOutcome::Done]));
}

/// The ledger must not forget the trace of a second departure together with that of the first.
/// Regression: one operation made the second trace, and then forgot it with the first.
#[test]
fn a_call_that_leaves_a_node_twice_keeps_its_second_trace() {
    let mut bench = Bench::open(vec![set("all", &[("cpa", 10)])]);
    let receipt = bench.granted(1, &[("cpa", 2)]);
    let checkout = read(&receipt).checkout;
    opened(&mut bench.replica.ledger, 2, 1);
    bench.hand_over(&receipt, 2);
    let left_at = bench.now().steady;
    let held = bench.replica.ledger.view(NodeId(2)).held[0];
    let lines = vec![LoanLine { allotment: held.allotment, units: held.units }];
    let back = Action::HandOver { checkout, to: NodeId(1), lines };
    operated(&mut bench.replica.ledger, 2, &[back]);
    for _ in 0..3 {
        renewed_later(&mut bench, &receipt, 9_000);
    }
    let forget_at = left_at + bench.timings().thaw_after_ms() + 1;
    bench.pass(forget_at.since(bench.now().steady) - 500);
    // Without a tick in between, one operation forgets the first trace and makes the second.
    bench.jump(600);
    let ticket = bench.hand_over(&receipt, 2);
    assert_eq!(bench.answer(ticket), Some(&Answer::HandOver(HandOver::Coming)));
    let traced = bench.replica.ledger.moves().any(|((from, it), to)| {
        let place = bench.replica.ledger.allotment(*to);
        let is_there = place.is_some_and(|place| place.node == NodeId(2));
        *it == checkout && is_there && bench.replica.ledger.allotment(*from).is_some()
    });
    assert!(traced, "no trace leads from the old allotment to node 2");
}

/// A desk with a call that moved here from node 2, and the call's receipt.
fn with_a_moved_call() -> (Bench, Vec<u8>) {
    let mut bench = Bench::open(vec![set("all", &[("cpa", 10)])]);
    let allotment = bench.draw_at(2, FIRST, 2);
    let epoch = newest_epoch(&bench.replica.ledger, 2);
    let lines = [ReceiptLine { pool: FIRST, allotment, units: Units::from(2) }];
    let receipt = receipt_of(2, epoch, 1, &lines);
    bench.freeze(2);
    let newer = renewed_later(&mut bench, &receipt, 0);
    thaw(&mut bench.replica.ledger);
    (bench, newer)
}

/// Waits until the desk asks for the merge. Returns the operation, which is not answered yet.
fn merge_under_way(bench: &mut Bench, receipt: &[u8]) -> Operation {
    for _ in 0..3 {
        renewed_later(bench, receipt, 9_000);
    }
    // 27 s have passed since the call moved here. `merge_later` says when its merge is due.
    let left_ms = bench.timings().thaw_after_ms() + 2_000 - 27_000;
    bench.pass(left_ms - 10);
    bench.is_connected = false;
    bench.pass(100);
    let asked = bench.unanswered_operation();
    let allotments = vec![place(receipt)];
    let merge = Action::Merge { checkout: read(receipt).checkout, allotments };
    assert_eq!(asked.actions, [merge]);
    asked
}

/// Renews after `after_ms`, and returns the receipt that the engine has then.
fn renewed_later(bench: &mut Bench, receipt: &[u8], after_ms: u64) -> Vec<u8> {
    bench.pass(after_ms);
    let ticket = bench.renew(receipt, 1);
    match bench.answer(ticket) {
        Some(Answer::Renewed { receipt: newer, .. }) => {
            newer.as_deref().unwrap_or(receipt).to_vec()
        }
        other => panic!("not renewed: {other:?}"),
    }
}

/// The allotment that the receipt names.
fn place(receipt: &[u8]) -> AllotmentId {
    read(receipt).lines[0].allotment
}
