//! Tests of when forwarding records end: see `accounting/moves.rs`.

use crate::command::AllocationAction;
use crate::id::{AllocationId, NodeId};
use crate::testing::fixture::*;
use crate::{Ledger, Level};

/// A checkout has gone from node 1 to node 2, and back. Returns its first allocation.
fn after_two_hand_overs(level: u32) -> (Ledger, AllocationId) {
    let mut ledger = Ledger { level: Level(level), ..two_node_ledger() };
    let first = draw_allocation(&mut ledger, 1, FIRST_POOL, 4);
    apply_next_operation(&mut ledger, 1, &[hand_over(1, 2, &[(first, 1)])]);
    let second = ledger.view(NodeId(2)).allocations[0].allocation;
    apply_next_operation(&mut ledger, 2, &[hand_over(1, 1, &[(second, 1)])]);
    (ledger, first)
}

/// Regression: the call ran on its first allocation again, and was told that it had ended.
#[test]
fn the_first_record_expires_with_a_later_one_from_level_5_on() {
    let by_unfreeze: fn(&mut Ledger) = |ledger| {
        freeze(ledger, 2);
        unfreeze_all(ledger);
    };
    let by_forget: fn(&mut Ledger) = |ledger| drop(apply_next_operation(ledger, 2, &[forget(1)]));
    for expire in [by_unfreeze, by_forget] {
        for (level, stays) in [(4, true), (5, false)] {
            let (mut ledger, first) = after_two_hand_overs(level);
            expire(&mut ledger);
            assert_eq!(ledger.forwarding.has_records_from(first), stays);
        }
    }
}

#[test]
fn the_first_record_outlasts_a_check_in_so_that_an_old_receipt_takes_no_other_units() {
    let (mut ledger, first) = after_two_hand_overs(5);
    let allocation = ledger.view(NodeId(1)).allocations.last().unwrap().allocation;
    apply_next_operation(&mut ledger, 1, &[AllocationAction::Release { allocation }]);
    assert!(ledger.forwarding.has_records_from(first));
}
