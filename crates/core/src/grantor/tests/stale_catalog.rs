//! A grantor whose ledger may lag behind gives no final denial, because another node may know better.

use super::harness::*;
use crate::entitlement::LicenseSet;
use crate::grantor::message::{DenialKind, EngineUsage, GrantorResponse, HandOverOutcome};
use crate::id::{AllocationId, ClientId, Epoch};
use crate::ledger::command::Command;
use crate::ledger::tests::fixture::*;
use crate::receipt::{ReceiptKey, ReceiptLine};
use crate::time::Timings;
use crate::units::Units;

/// Regression: a removal had drawn a new key. A node that had not caught up called a receipt under
/// that key invalid, and dropped the work that was reported with it.
#[test]
fn a_receipt_under_an_unknown_key_is_invalid_only_at_a_grantor_that_is_current() {
    for (what, mut bench, instead) in grantors_in_each_state(sets) {
        let (receipt, expected) =
            (receipt_under_new_key(), instead.unwrap_or(DenialKind::ReceiptInvalid));
        for ticket in [bench.renew(&receipt, 1), bench.checkin(&receipt)] {
            assert_eq!(bench.expect_denial(ticket), plain_denial(expected), "{what}");
        }
        let now = bench.now();
        let work =
            bench.grantor.assign_work(now, ClientId::ANYONE, &receipt, &EngineUsage::default());
        assert_eq!(work.err(), Some(expected), "{what}");
    }
}

#[test]
fn bytes_that_are_no_receipt_under_any_key_are_invalid_at_every_grantor() {
    for (what, mut bench, _) in grantors_in_each_state(sets) {
        let ticket = bench.renew(b"garbage", 1);
        assert_eq!(bench.expect_denial(ticket), plain_denial(DenialKind::ReceiptInvalid), "{what}");
    }
}

/// An operator may have raised the TTL.
#[test]
fn a_receipt_is_too_old_only_at_a_grantor_that_is_current() {
    for (what, mut bench, instead) in grantors_in_each_state(sets) {
        let ticket = bench.renew(&receipt_from_node_2(), 40_000);
        let expected = instead.unwrap_or(DenialKind::ReceiptExpired);
        assert_eq!(bench.expect_denial(ticket), plain_denial(expected), "{what}");
    }
}

/// The vendor may have sent another entitlement.
#[test]
fn the_entitlement_forbids_a_checkout_only_at_a_grantor_that_is_current() {
    for (request, reason) in [
        (checkout_item(1, &[("other", 1)]), DenialKind::NotEntitled),
        (checkout_item(1, &[("cpa", 11)]), DenialKind::NotEntitled),
        (checkout_item(1, &[("old", 1)]), DenialKind::ContractEnded),
        (
            with_engine_build("2099-01-01", checkout_item(1, &[("cpa", 1)])),
            DenialKind::MaintenanceEnded,
        ),
    ] {
        for (what, mut bench, instead) in grantors_in_each_state(sets) {
            let ticket = bench.submit(request.clone());
            assert_eq!(bench.expect_denial(ticket).reason, instead.unwrap_or(reason), "{what}");
        }
    }
    for (what, mut bench, instead) in grantors_in_each_state(Vec::new) {
        let ticket = bench.checkout(1, &[("cpa", 1)]);
        let expected = instead.unwrap_or(DenialKind::NoEntitlement);
        assert_eq!(bench.expect_denial(ticket).reason, expected, "{what}");
    }
}

/// The vendor may have answered.
#[test]
fn contact_has_lapsed_only_at_a_grantor_that_is_current() {
    for (what, mut bench, instead) in grantors_in_each_state(sets) {
        let mut catalog = bench.replica.ledger.catalog();
        (catalog.has_contact_lapsed, catalog.version) = (true, bench.grantor.catalog_version() + 1);
        bench.grantor.on_catalog(bench.now(), catalog);
        let ticket = bench.checkout(1, &[("cpa", 1)]);
        let expected = instead.unwrap_or(DenialKind::ContactLapsed);
        assert_eq!(bench.expect_denial(ticket).reason, expected, "{what}");
    }
}

/// The newer catalog may have another pool of the feature.
#[test]
fn units_are_not_exhausted_at_a_grantor_that_lacks_the_newest_catalog() {
    let mut bench = home_fixture(sets());
    bench.expect_granted(1, &[("cpa", 10)]);
    change_catalog(&mut bench);
    let tickets = [
        bench.checkout(2, &[("cpa", 1)]),
        bench.submit(with_wait(600, checkout_item(3, &[("cpa", 1)]))),
    ];
    bench.advance(600);
    assert_eq!(tickets.map(|ticket| bench.expect_denial(ticket).reason), [DenialKind::NotReady; 2]);
    bench.deliver_catalog();
    let ticket = bench.checkout(4, &[("cpa", 1)]);
    bench.advance(600);
    assert_eq!(bench.expect_denial(ticket).reason, DenialKind::Exhausted);
}

/// The other node has verified the receipt, and would tell its engine that the checkout has expired.
#[test]
fn a_grantor_that_can_not_read_a_receipt_tells_no_other_node_that_its_checkout_has_ended() {
    for (what, mut bench, _) in grantors_in_each_state(sets) {
        let ticket = bench.hand_over(&receipt_under_new_key(), 2);
        assert_eq!(
            bench.answer(ticket),
            Some(&GrantorResponse::HandOver(HandOverOutcome::NotNow)),
            "{what}"
        );
    }
}

/// Grantors in several states, each with the reason that it gives in place of a final one.
fn grantors_in_each_state(
    sets: fn() -> Vec<LicenseSet>,
) -> Vec<(&'static str, GrantorFixture, Option<DenialKind>)> {
    let mut started = GrantorFixture::without_lease(sets());
    started.is_connected = false;
    started.deliver_catalog();
    let silent_for = |ms| {
        let mut bench = home_fixture(sets());
        bench.is_connected = false;
        bench.advance(ms);
        bench
    };
    let mut lagging = home_fixture(sets());
    change_catalog(&mut lagging);
    lagging.advance(AFTER_HEARTBEAT_MS);
    let mut diverged = home_fixture(sets());
    diverged.grantor.on_ledger_compared(diverged.now(), true);
    vec![
        ("current", home_fixture(sets()), None),
        ("one heartbeat is lost", silent_for(AFTER_HEARTBEAT_MS), None),
        ("just started", started, Some(DenialKind::NotReady)),
        ("cut off, with a lease", silent_for(3_100), Some(DenialKind::NotReady)),
        ("isolated", silent_for(AFTER_LEASE_MS), Some(DenialKind::CutOff)),
        ("the leader has a newer catalog", lagging, Some(DenialKind::NotReady)),
        ("diverged", diverged, Some(DenialKind::NotReady)),
    ]
}

fn home_fixture(sets: Vec<LicenseSet>) -> GrantorFixture {
    let mut bench = GrantorFixture::without_lease(sets);
    // Once the node has a lease, its site is up, which changes the catalog.
    for _ in 0..2 {
        bench.deliver_catalog();
        bench.advance(1_500);
    }
    bench
}

/// Makes two newer catalogs, which the grantor does not get.
fn change_catalog(bench: &mut GrantorFixture) {
    for margin_ms in [200, 250] {
        let after = bench.replica.ledger.timings_change_number();
        let timings = Timings { margin_ms, ..Timings::default() };
        apply_ok(&mut bench.replica.ledger, &Command::SetTimings { after, timings });
    }
}

/// The autonomy lets an isolated grantor keep granting `cpa`.
fn sets() -> Vec<LicenseSet> {
    let own = with_home("east", production_set("eastern", &[("cpa", 10)]));
    let old =
        LicenseSet { contract_end: date("2026-06-30"), ..production_set("old", &[("old", 3)]) };
    vec![LicenseSet { autonomy_s: Some(60), ..own }, old]
}

fn receipt_from_node_2() -> Vec<u8> {
    let line = ReceiptLine { pool: FIRST_POOL, allocation: AllocationId(99), units: Units::ONE };
    make_receipt(2, Epoch(77), 1, &[line])
}

fn receipt_under_new_key() -> Vec<u8> {
    decode_receipt(&receipt_from_node_2()).seal(&ReceiptKey::new(CLUSTER, &[4; 32]))
}
