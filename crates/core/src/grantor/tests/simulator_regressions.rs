//! Regression tests for bugs that the simulator found.

use super::harness::*;
use crate::grantor::message::{GrantorResponse, HandOverOutcome, PeerRequest};
use crate::id::{Epoch, NodeId};
use crate::ledger::tests::fixture::*;
use crate::receipt::ReceiptLine;
use crate::units::Units;

/// After a restart, a grantor does not know the calls of its earlier epochs, so it can't say that they
/// have ended. Regression: the ledger still counted the old epoch of a restarted node as live.
/// Another node asked the restarted node for a call of that epoch. The book was empty, and the grantor
/// reported that the call had ended.
#[test]
fn a_restarted_node_does_not_report_earlier_calls_as_ended() {
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 10)])]);
    let allocation = bench.draw_at(2, FIRST_POOL, 1);
    let earlier = Epoch(newest_epoch(&bench.replica.ledger, 1).0 - 1);
    let lines = [ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(1) }];
    let ticket = bench.hand_over(&make_receipt(1, earlier, 1, &lines), 2);
    assert_eq!(bench.answer(ticket), Some(&GrantorResponse::HandOver(HandOverOutcome::NotNow)));
}

/// When the lease of a node ends, the ledger can move that node's calls at once. Regression: a
/// claim kept waiting for the node's answer, and the engine's receipt expired first.
#[test]
fn a_claim_does_not_wait_for_a_node_whose_lease_has_ended() {
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 10)])]);
    let allocation = bench.draw_at(2, FIRST_POOL, 2);
    let epoch = newest_epoch(&bench.replica.ledger, 2);
    let lines = [ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(2) }];
    let ticket = bench.renew(&make_receipt(2, epoch, 1, &lines), 10_000);
    let is_asked =
        |it: &PeerRequest| matches!(it, PeerRequest::HandOver { from, .. } if *from == NodeId(2));
    assert!(bench.unanswered.iter().any(is_asked), "{:?}", bench.unanswered);
    bench.freeze(2);
    bench.advance(990);
    let answer = bench.answer(ticket);
    assert!(matches!(answer, Some(GrantorResponse::Renewed { .. })), "{answer:?}");
    assert_eq!(bench.grantor.status().counters.reclaimed, 1, "the call continues on its own units");
}

/// The limit of a client counts its calls wherever they move.
#[test]
fn a_checkout_that_moves_here_keeps_its_client() {
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 10)])]);
    let allocation = bench.draw_at(2, FIRST_POOL, 2);
    let epoch = newest_epoch(&bench.replica.ledger, 2);
    let lines = [ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(2) }];
    bench.freeze(2);
    let ticket = bench.renew(&make_receipt(2, epoch, 1, &lines), 10_000);
    bench.advance(990);
    let Some(GrantorResponse::Renewed { receipt: Some(receipt), .. }) = bench.answer(ticket) else {
        panic!("the call did not move here")
    };
    assert_eq!(decode_receipt(receipt).client, CLIENT);
    let own = bench.expect_granted(1, &[("cpa", 1)]);
    assert_ne!(decode_receipt(&own).client, CLIENT);
    assert_eq!(bench.grantor.status().clients, 2);
}

/// Headroom is counted by feature, over all its pools. Regression: it was counted by pool. The
/// headroom of a pool without free units was drawn from another pool of the feature, and returned
/// from there with the next heartbeat, forever.
#[test]
fn headroom_is_not_drawn_from_one_pool_and_returned_from_another() {
    let sets = vec![production_set("one", &[("cpa", 4)]), production_set("two", &[("cpa", 40)])];
    let mut bench = GrantorFixture::with_lease(sets);
    bench.expect_granted(1, &[("cpa", 4)]);
    bench.advance(20_000);
    let operations = |bench: &GrantorFixture| bench.replica.ledger.view(NodeId(1)).operation;
    let settled = operations(&bench);
    for _ in 0..50 {
        bench.advance(100);
        assert_eq!(operations(&bench), settled, "no units are drawn or returned");
    }
}
