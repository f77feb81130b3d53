//! Check-ins, at the node where the checkout runs and at other nodes.

use super::harness::*;
use crate::grantor::message::{
    CheckoutItem, DenialKind, EngineUsage, FeatureWork, GrantorResponse, HandOverOutcome,
    PeerRequest, PeerRequestKey, PeerResponse,
};
use crate::id::{AllocationId, ClientId, Epoch, NodeId};
use crate::ledger::tests::fixture::*;
use crate::receipt::ReceiptLine;
use crate::units::Units;
use crate::usage::UsageCounter;

/// A check-in is accepted only once the checkout can't be renewed any longer. Regression: this grantor
/// answered "accepted" before the node where the call ran knew of the check-in. A renewal that
/// arrived there in between was granted, and a moment later its units were granted to others.
#[test]
fn a_check_in_is_accepted_once_the_node_of_the_call_has_ended_the_checkout() {
    let mut bench = GrantorFixture::with_lease(sets());
    let foreign = RemoteCheckout::at_node_2(&mut bench);
    let ticket = bench.checkin_with(&foreign.receipt, &one_synthesis());
    assert_eq!(foreign.forwarded_checkin_count(&bench), 1);
    assert_eq!(bench.answer(ticket), None);
    foreign.reply(&mut bench, PeerResponse::ForwardCheckin(true));
    assert_eq!(bench.answer(ticket), Some(&GrantorResponse::Accepted));
    assert_eq!(counted_syntheses(&mut bench), 1);
}

#[test]
fn the_ledger_is_asked_for_a_checkout_that_its_node_does_not_have() {
    let mut bench = GrantorFixture::with_lease(sets());
    let foreign = RemoteCheckout::at_node_2(&mut bench);
    bench.checkin(&foreign.receipt);
    foreign.reply(&mut bench, PeerResponse::ForwardCheckin(false));
    assert_eq!(foreign.forwarded_checkin_count(&bench), 2, "the ledger says: at node 2");
}

/// While the node where the call runs is silent, the check-in is denied, and the engine repeats it.
/// Once that node's lease has ended, the check-in is accepted: the units are frozen, and can't be
/// released earlier.
#[test]
fn a_check_in_for_a_silent_node_is_denied_until_that_nodes_lease_has_ended() {
    let mut bench = GrantorFixture::with_lease(sets());
    let foreign = RemoteCheckout::at_node_2(&mut bench);
    let ticket = bench.checkin_with(&foreign.receipt, &one_synthesis());
    foreign.reply(&mut bench, PeerResponse::NoResponse);
    bench.advance(1_000);
    assert_eq!(bench.expect_denial(ticket).reason, DenialKind::NotReady);
    assert_eq!(counted_syntheses(&mut bench), 0, "the engine repeats its usage");
    bench.freeze(2);
    bench.advance(1_000);
    let ticket = bench.checkin_with(&foreign.receipt, &one_synthesis());
    assert_eq!(bench.answer(ticket), Some(&GrantorResponse::Accepted));
    assert_eq!((counted_syntheses(&mut bench), foreign.forwarded_checkin_count(&bench)), (1, 1));
}

/// The engine renewed here first, so the call was to move here. After the check-in, it needs no
/// free units here.
#[test]
fn a_call_that_is_checked_in_before_it_has_moved_here_ends_at_its_node() {
    let mut bench = GrantorFixture::with_lease(sets());
    let foreign = RemoteCheckout::at_node_2(&mut bench);
    let renewal = bench.renew(&foreign.receipt, 10_000);
    let checkin = bench.checkin(&foreign.receipt);
    bench.answer_hand_over(foreign.checkout(), Some(HandOverOutcome::NotNow));
    assert_eq!([renewal, checkin].map(|ticket| bench.answer(ticket)), [None, None]);
    foreign.reply(&mut bench, PeerResponse::ForwardCheckin(true));
    assert_eq!(bench.expect_denial(renewal).reason, DenialKind::ReceiptExpired);
    assert_eq!(bench.answer(checkin), Some(&GrantorResponse::Accepted));
    assert_eq!(bench.grantor.status().running, 0);
}

/// A node without a lease can't release units for others, so it accepts no check-in. Regression: an
/// isolated node accepted one, and the units stayed in use for half a minute.
#[test]
fn a_node_without_a_lease_accepts_no_check_in() {
    let mut bench = GrantorFixture::with_lease(sets());
    let receipt = bench.expect_granted(1, &[("cpa", 1)]);
    bench.is_connected = false;
    bench.advance(15_000);
    let ticket = bench.checkin(&receipt);
    assert_eq!(bench.expect_denial(ticket).reason, DenialKind::CutOff);
}

/// If no client gets the answer with a grant, the units are free again at once. Regression: a grant
/// for a client that had closed its connection kept its units for half a minute.
#[test]
fn a_grant_that_reached_no_client_is_undone() {
    let mut bench = GrantorFixture::with_lease(sets());
    let receipt = bench.expect_granted(1, &[("cpa", 10)]);
    lose_grant(&mut bench, &receipt);
    let newer = bench.expect_granted(1, &[("cpa", 10)]);
    assert_ne!(receipt, newer, "the same request id, but another checkout");

    // A repeated request got the same grant, so one lost answer does not undo it.
    let again = bench.checkout(1, &[("cpa", 10)]);
    assert!(matches!(bench.answer(again), Some(GrantorResponse::Granted { .. })));
    lose_grant(&mut bench, &newer);
    bench.expect_renewed(&newer);
}

/// This site may not draw from the set of the site west. But the call may continue on its own
/// units, so the answer is NOT_READY. Regression: while the node of the call was only silent, the
/// engine got a final denial, as if the call were not licensed.
#[test]
fn a_call_on_another_sites_set_gets_no_final_denial_while_its_node_is_silent() {
    let western = with_home("west", production_set("western", &[("tts", 5)]));
    let mut bench =
        GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 10)]), western]);
    let allocation = bench.draw_at(2, SECOND_POOL, 1);
    let line = ReceiptLine { pool: SECOND_POOL, allocation, units: Units::ONE };
    let epoch = newest_epoch(&bench.replica.ledger, 2);
    let receipt = make_receipt(2, epoch, 1, &[line]);
    let ticket = bench.renew(&receipt, 5_000);
    bench.answer_hand_over(decode_receipt(&receipt).checkout, None);
    bench.advance(1_000);
    assert_eq!(bench.expect_denial(ticket).reason, DenialKind::NotReady);
    bench.freeze(2);
    bench.advance(1_000);
    let ticket = bench.renew(&receipt, 7_000);
    assert!(
        matches!(bench.answer(ticket), Some(GrantorResponse::Renewed { .. })),
        "with its own units"
    );
}

/// A checkout of four units that runs at node 2.
struct RemoteCheckout {
    receipt: Vec<u8>,
}

impl RemoteCheckout {
    fn at_node_2(bench: &mut GrantorFixture) -> Self {
        let allocation: AllocationId = bench.draw_at(2, FIRST_POOL, 4);
        // The grantor learns of node 2's lease with the next heartbeat.
        bench.advance(AFTER_HEARTBEAT_MS);
        let epoch: Epoch = newest_epoch(&bench.replica.ledger, 2);
        let line = ReceiptLine { pool: FIRST_POOL, allocation, units: Units::from(4) };
        Self { receipt: make_receipt(2, epoch, 1, &[line]) }
    }

    fn checkout(&self) -> crate::id::CheckoutId {
        decode_receipt(&self.receipt).checkout
    }

    /// How often node 2 was asked to end the checkout.
    fn forwarded_checkin_count(&self, bench: &GrantorFixture) -> usize {
        let (to, checkout, receipt) = (NodeId(2), self.checkout(), self.receipt.clone());
        let request = PeerRequest::ForwardCheckin { to, checkout, receipt };
        bench.unanswered.iter().filter(|asked| **asked == request).count()
    }

    fn reply(&self, bench: &mut GrantorFixture, reply: PeerResponse) {
        bench.grantor.on_peer_response(
            bench.now(),
            PeerRequestKey::ForwardCheckin(self.checkout()),
            reply,
        );
        bench.run_effects();
    }
}

/// The answer with this receipt did not reach its client.
fn lose_grant(bench: &mut GrantorFixture, receipt: &[u8]) {
    bench.grantor.on_grant_undelivered(bench.now(), receipt);
    bench.run_effects();
}

fn one_synthesis() -> EngineUsage {
    let feature = "cpa".parse().unwrap();
    let work = FeatureWork { feature, recognitions: 0, syntheses: 1, cpa_results: 0 };
    EngineUsage { work: vec![work], overrun_ms: 0 }
}

/// The syntheses that were counted.
fn counted_syntheses(bench: &mut GrantorFixture) -> u64 {
    bench.counted_usage("cpa").get(UsageCounter::Syntheses)
}

fn sets() -> Vec<crate::entitlement::LicenseSet> {
    vec![production_set("all", &[("cpa", 10)])]
}

/// Receipts appear in command lines and logs. A client that reads one there must not be able to end
/// the call of another client.
#[test]
fn the_receipt_of_a_named_client_is_valid_for_that_client_only() {
    let [owner, other] = ["engine-1", "engine-2"].map(ClientId::from_name);
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 2)])]);
    let ticket = bench.submit(CheckoutItem { client: owner, ..checkout_item(1, &[("cpa", 1)]) });
    let Some(GrantorResponse::Granted { receipt, .. }) = bench.answer(ticket).cloned() else {
        panic!("not granted")
    };
    let mut renew_and_check_in = |by| {
        let tickets = [bench.next_ticket(), bench.next_ticket()];
        let (now, usage) = (bench.now(), EngineUsage::default());
        bench.grantor.handle_renew(now, by, &receipt, 0, &usage, tickets[0]);
        bench.grantor.handle_checkin(now, by, &receipt, &usage, tickets[1]);
        bench.run_effects();
        tickets.map(|ticket| bench.answer(ticket).cloned().unwrap())
    };
    let denied = GrantorResponse::Denied(plain_denial(DenialKind::ReceiptInvalid));
    for stranger in [other, ClientId::from_address([127, 0, 0, 1].into())] {
        assert_eq!(renew_and_check_in(stranger), [denied.clone(), denied.clone()]);
    }
    let [renewed, checked_in] = renew_and_check_in(owner);
    assert!(matches!(renewed, GrantorResponse::Renewed { .. }));
    assert_eq!(checked_in, GrantorResponse::Accepted);
}
