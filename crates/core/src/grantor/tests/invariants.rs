//! Each test breaks one invariant of the grantor, as a bug would, and expects `Grantor::check_invariants` to notice.

use super::harness::*;
use crate::grantor::GrantorInvariantError;
use crate::grantor::calls::checkout_table::CheckoutState;
use crate::grantor::message::{FeatureUnits, GrantorResponse, HandOverOutcome};
use crate::ledger::tests::fixture::*;
use crate::receipt::ReceiptLine;
use crate::units::Units;

/// A grantor with two running calls of one unit each, and the line of the first call. Node 2 has a
/// lease, too.
fn with_two_calls() -> (GrantorFixture, ReceiptLine) {
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 10)])]);
    bench.draw_at(2, FIRST_POOL, 1);
    let receipt = decode_receipt(&bench.expect_granted(1, &[("cpa", 1)]));
    bench.expect_granted(2, &[("cpa", 1)]);
    assert_eq!(bench.grantor.check_invariants(), Ok(()));
    (bench, receipt.lines[0])
}

#[test]
fn a_till_that_forgets_a_unit_in_use_is_noticed() {
    let (mut bench, line) = with_two_calls();
    bench.grantor.balances.release(&line);
    let (allocation, used, lent) = (line.allocation, Units::ONE, Units::from(2));
    assert_eq!(
        bench.grantor.check_invariants(),
        Err(GrantorInvariantError::UsedUnitsDiffer { allocation, used, in_checkouts: lent })
    );
}

#[test]
fn a_checkout_that_departs_twice_is_noticed() {
    let (mut bench, line) = with_two_calls();
    let receipt = bench.expect_granted(3, &[("cpa", 1)]);
    let ticket = bench.hand_over(&receipt, 2);
    assert_eq!(bench.answer(ticket), Some(&GrantorResponse::HandOver(HandOverOutcome::Moved)));
    assert_eq!(bench.grantor.check_invariants(), Ok(()));
    bench.grantor.balances.remove_moved(&line);
    let broken = bench.grantor.check_invariants();
    assert!(matches!(broken, Err(GrantorInvariantError::UsedUnitsDiffer { .. })), "{broken:?}");
}

#[test]
fn units_in_use_without_a_checkout_are_noticed() {
    let (mut bench, line) = with_two_calls();
    let now = bench.now().steady;
    bench.grantor.balances.grant(now, line.pool, 1).unwrap();
    let broken = bench.grantor.check_invariants();
    assert!(matches!(broken, Err(GrantorInvariantError::UsedUnitsDiffer { .. })), "{broken:?}");
}

#[test]
fn a_till_that_returns_units_in_use_is_noticed() {
    let (mut bench, line) = with_two_calls();
    bench.grantor.balances.start_return(line.pool, Units::from(9)).unwrap();
    let broken = bench.grantor.check_invariants();
    assert!(matches!(broken, Err(GrantorInvariantError::MoreThanAllocated { .. })), "{broken:?}");
}

#[test]
fn a_departing_checkout_that_is_marked_as_running_is_noticed() {
    let (mut bench, _) = with_two_calls();
    let receipt = bench.expect_granted(3, &[("cpa", 1)]);
    bench.is_connected = false;
    bench.hand_over(&receipt, 2);
    let checkout = decode_receipt(&receipt).checkout;
    bench.grantor.checkouts.get_mut(checkout).unwrap().state = CheckoutState::Running;
    assert_eq!(
        bench.grantor.check_invariants(),
        Err(GrantorInvariantError::NotDeparting { checkout })
    );
}

/// A call of a node that does not answer waits for free units, with an entry in the queue.
#[test]
fn a_wish_without_an_entry_in_the_queue_is_noticed() {
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 10)])]);
    let allocation = bench.draw_at(2, FIRST_POOL, 10);
    let epoch = newest_epoch(&bench.replica.ledger, 2);
    let lines = [ReceiptLine { pool: FIRST_POOL, allocation, units: Units::ONE }];
    let receipt = make_receipt(2, epoch, 1, &lines);
    bench.renew(&receipt, 10);
    bench.answer_hand_over(decode_receipt(&receipt).checkout, None);
    assert_eq!(bench.grantor.check_invariants(), Ok(()));
    let wish = vec![FeatureUnits { feature: "cpa".parse().unwrap(), units: 1 }];
    let waiter = bench.grantor.queue.substitute_waiter(&wish).unwrap();
    bench.grantor.queue.remove(waiter).unwrap();
    assert_eq!(
        bench.grantor.check_invariants(),
        Err(GrantorInvariantError::SubstituteNotQueued { substitute: wish })
    );
}
