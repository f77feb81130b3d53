//! A desk whose ledger may lag behind gives no final denial, because another node may know better.

use super::bench::*;
use crate::desk::message::{Answer, HandOver, Reason, Usage};
use crate::entitlement::LicenseSet;
use crate::id::{AllotmentId, ClientId, Epoch};
use crate::ledger::command::Command;
use crate::ledger::tests::fixture::*;
use crate::receipt::{ReceiptKey, ReceiptLine};
use crate::time::Timings;
use crate::units::Units;

/// Regression: a removal had drawn a new key. A node that had not caught up called a receipt under
/// that key invalid, and dropped the work that was reported with it.
#[test]
fn a_receipt_under_an_unknown_key_is_invalid_only_at_a_desk_that_is_current() {
    for (what, mut bench, instead) in desks(sets) {
        let (receipt, expected) = (under_new_key(), instead.unwrap_or(Reason::ReceiptInvalid));
        for ticket in [bench.renew(&receipt, 1), bench.checkin(&receipt)] {
            assert_eq!(bench.denial(ticket), plain(expected), "{what}");
        }
        let now = bench.now();
        let work = bench.desk.assign_work(now, ClientId::ANYONE, &receipt, &Usage::default());
        assert_eq!(work.err(), Some(expected), "{what}");
    }
}

#[test]
fn bytes_that_are_no_receipt_under_any_key_are_invalid_at_every_desk() {
    for (what, mut bench, _) in desks(sets) {
        let ticket = bench.renew(b"garbage", 1);
        assert_eq!(bench.denial(ticket), plain(Reason::ReceiptInvalid), "{what}");
    }
}

/// An operator may have raised the TTL.
#[test]
fn a_receipt_is_too_old_only_at_a_desk_that_is_current() {
    for (what, mut bench, instead) in desks(sets) {
        let ticket = bench.renew(&of_node_2(), 40_000);
        let expected = instead.unwrap_or(Reason::ReceiptExpired);
        assert_eq!(bench.denial(ticket), plain(expected), "{what}");
    }
}

/// The vendor may have sent another entitlement.
#[test]
fn the_entitlement_forbids_a_checkout_only_at_a_desk_that_is_current() {
    for (request, reason) in [
        (item(1, &[("other", 1)]), Reason::NotEntitled),
        (item(1, &[("cpa", 11)]), Reason::NotEntitled),
        (item(1, &[("old", 1)]), Reason::ContractEnded),
        (built("2099-01-01", item(1, &[("cpa", 1)])), Reason::MaintenanceEnded),
    ] {
        for (what, mut bench, instead) in desks(sets) {
            let ticket = bench.ask(request.clone());
            assert_eq!(bench.denial(ticket).reason, instead.unwrap_or(reason), "{what}");
        }
    }
    for (what, mut bench, instead) in desks(Vec::new) {
        let ticket = bench.checkout(1, &[("cpa", 1)]);
        let expected = instead.unwrap_or(Reason::NoEntitlement);
        assert_eq!(bench.denial(ticket).reason, expected, "{what}");
    }
}

/// The vendor may have answered.
#[test]
fn contact_has_lapsed_only_at_a_desk_that_is_current() {
    for (what, mut bench, instead) in desks(sets) {
        let mut catalog = bench.replica.ledger.catalog();
        (catalog.has_lapsed, catalog.version) = (true, bench.desk.catalog_version() + 1);
        bench.desk.on_catalog(bench.now(), catalog);
        let ticket = bench.checkout(1, &[("cpa", 1)]);
        let expected = instead.unwrap_or(Reason::ContactLapsed);
        assert_eq!(bench.denial(ticket).reason, expected, "{what}");
    }
}

/// The newer catalog may have another pool of the feature.
#[test]
fn units_are_not_exhausted_at_a_desk_that_lacks_the_newest_catalog() {
    let mut bench = at_home(sets());
    bench.granted(1, &[("cpa", 10)]);
    change_catalog(&mut bench);
    let tickets =
        [bench.checkout(2, &[("cpa", 1)]), bench.ask(waiting(600, item(3, &[("cpa", 1)])))];
    bench.pass(600);
    assert_eq!(tickets.map(|ticket| bench.denial(ticket).reason), [Reason::NotReady; 2]);
    bench.give_catalog();
    let ticket = bench.checkout(4, &[("cpa", 1)]);
    bench.pass(600);
    assert_eq!(bench.denial(ticket).reason, Reason::Exhausted);
}

/// The other node has verified the receipt, and would tell its engine that the checkout has expired.
#[test]
fn a_desk_that_can_not_read_a_receipt_tells_no_other_node_that_its_checkout_has_ended() {
    for (what, mut bench, _) in desks(sets) {
        let ticket = bench.hand_over(&under_new_key(), 2);
        assert_eq!(bench.answer(ticket), Some(&Answer::HandOver(HandOver::NotNow)), "{what}");
    }
}

/// Desks in several states, each with the reason that it gives in place of a final one.
fn desks(sets: fn() -> Vec<LicenseSet>) -> Vec<(&'static str, Bench, Option<Reason>)> {
    let mut started = Bench::unopened(sets());
    started.is_connected = false;
    started.give_catalog();
    let silent_for = |ms| {
        let mut bench = at_home(sets());
        bench.is_connected = false;
        bench.pass(ms);
        bench
    };
    let mut lagging = at_home(sets());
    change_catalog(&mut lagging);
    lagging.pass(AFTER_HEARTBEAT_MS);
    let mut diverged = at_home(sets());
    diverged.desk.on_compared(diverged.now(), true);
    vec![
        ("current", at_home(sets()), None),
        ("one heartbeat is lost", silent_for(AFTER_HEARTBEAT_MS), None),
        ("just started", started, Some(Reason::NotReady)),
        ("cut off, with a lease", silent_for(3_100), Some(Reason::NotReady)),
        ("isolated", silent_for(AFTER_LEASE_MS), Some(Reason::CutOff)),
        ("the leader has a newer catalog", lagging, Some(Reason::NotReady)),
        ("diverged", diverged, Some(Reason::NotReady)),
    ]
}

fn at_home(sets: Vec<LicenseSet>) -> Bench {
    let mut bench = Bench::unopened(sets);
    // Once the node has a lease, its site is up, which changes the catalog.
    for _ in 0..2 {
        bench.give_catalog();
        bench.pass(1_500);
    }
    bench
}

/// Makes two newer catalogs, which the desk does not get.
fn change_catalog(bench: &mut Bench) {
    for margin_ms in [200, 250] {
        let after = bench.replica.ledger.timings_change();
        let timings = Timings { margin_ms, ..Timings::default() };
        done(&mut bench.replica.ledger, &Command::SetTimings { after, timings });
    }
}

/// The autonomy lets an isolated desk keep granting `cpa`.
fn sets() -> Vec<LicenseSet> {
    let own = homed("east", set("eastern", &[("cpa", 10)]));
    let old = LicenseSet { contract_end: date("2026-06-30"), ..set("old", &[("old", 3)]) };
    vec![LicenseSet { autonomy_s: Some(60), ..own }, old]
}

fn of_node_2() -> Vec<u8> {
    let line = ReceiptLine { pool: FIRST, allotment: AllotmentId(99), units: Units::ONE };
    receipt_of(2, Epoch(77), 1, &[line])
}

fn under_new_key() -> Vec<u8> {
    read(&of_node_2()).seal(&ReceiptKey::new(CLUSTER, &[4; 32]))
}
