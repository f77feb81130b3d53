//! Every reason for which a grantor denies a request, with the exact denial.

use std::collections::BTreeSet;

use super::harness::*;
use crate::grantor::DryRunVerdict;
use crate::grantor::message::{
    CheckoutItem, Denial, DenialKind, GrantorResponse, InvalidRequestField,
};
use crate::id::{AllocationId, Epoch, NodeId, RequestId};
use crate::ledger::command::Command;
use crate::ledger::tests::fixture::*;
use crate::limits::{FEATURES_PER_CHECKOUT_MAX, UNITS_PER_LINE_MAX, WAIT_MS_MAX};
use crate::receipt::ReceiptLine;
use crate::units::Units;

#[test]
fn each_denial_of_a_checkout_says_what_is_wrong() {
    for (what, mut bench, item, denial) in checkout_cases() {
        let before = bench.grantor.status().report;
        let ticket = bench.submit(item);
        bench.advance(500);
        assert_eq!(bench.expect_denial(ticket), denial, "{what}");
        assert_eq!(bench.grantor.status().waiting, 0, "{what}");
        if denial.reason != DenialKind::Exhausted {
            assert_eq!(bench.grantor.status().report.waiting, before.waiting, "{what}");
        }
        assert_eq!(bench.grantor.status().counters.denied[&denial.reason], 1, "{what}");
    }
}

/// `leasehold explain` shows the outlook.
#[test]
fn the_outlook_names_the_denial_that_a_checkout_then_gets() {
    for (what, mut bench, item, denial) in checkout_cases() {
        let ([wanted], false) = (&item.lines[..], is_about_the_request(denial.reason)) else {
            continue;
        };
        let now = bench.now();
        match bench.grantor.dry_run(now, wanted, item.engine_build).answer {
            DryRunVerdict::Denied(expected) => assert_eq!(expected, denial, "{what}"),
            DryRunVerdict::DependsOnOtherNodes => {
                assert!(
                    matches!(denial.reason, DenialKind::Exhausted | DenialKind::NotReady),
                    "{what}"
                );
            }
            DryRunVerdict::Granted => panic!("{what}: denied because of {denial:?}"),
        }
    }
}

fn is_about_the_request(reason: DenialKind) -> bool {
    matches!(reason, DenialKind::BadRequest | DenialKind::RequestReused)
}

#[test]
fn each_denial_of_a_renewal_says_what_is_wrong() {
    for (what, mut bench, receipt, age_ms, denial) in renewal_cases() {
        let ticket = bench.renew(&receipt, age_ms);
        assert_eq!(bench.expect_denial(ticket), denial, "{what}");
    }
}

/// `Quota` is missing, because it needs a configured limit. `crowd.rs` tests it.
#[test]
fn each_reason_has_a_row() {
    let checkouts = checkout_cases().into_iter().map(|(_, _, _, denial)| denial.reason);
    let renewals = renewal_cases().into_iter().map(|(_, _, _, _, denial)| denial.reason);
    let seen: BTreeSet<DenialKind> = checkouts.chain(renewals).collect();
    let all = [
        DenialKind::Exhausted,
        DenialKind::NoEntitlement,
        DenialKind::NotEntitled,
        DenialKind::ContractEnded,
        DenialKind::MaintenanceEnded,
        DenialKind::ContactLapsed,
        DenialKind::CutOff,
        DenialKind::Draining,
        DenialKind::Quarantined,
        DenialKind::NotReady,
        DenialKind::ReceiptInvalid,
        DenialKind::ReceiptExpired,
        DenialKind::RequestReused,
        DenialKind::BadRequest,
    ];
    assert_eq!(seen, BTreeSet::from(all));
}

#[test]
fn a_check_in_is_denied_only_if_its_receipt_can_not_be_verified() {
    let mut bench = GrantorFixture::with_lease(sets());
    let receipt = bench.expect_granted(1, &[("cpa", 1)]);
    // The receipt of a lease that ended long ago.
    let foreign = make_receipt(2, Epoch(77), 1, &[line(4)]);
    for (what, receipt) in [("own", &receipt), ("repeated", &receipt), ("of node 2", &foreign)] {
        let ticket = bench.checkin(receipt);
        assert_eq!(bench.answer(ticket), Some(&GrantorResponse::Accepted), "{what}");
    }
    let ticket = bench.checkin(&forged(&receipt));
    assert_eq!(bench.expect_denial(ticket), plain_denial(DenialKind::ReceiptInvalid));
    assert_eq!(bench.grantor.status().running, 0);

    let mut ignorant = GrantorFixture::without_lease(sets());
    let ticket = ignorant.checkin(&receipt);
    assert_eq!(
        ignorant.expect_denial(ticket),
        plain_denial(DenialKind::NotReady),
        "no key for the receipt"
    );
}

/// Even when contact with the vendor has lapsed, no running call may end because of that.
#[test]
fn after_a_lapse_running_calls_continue_and_waiting_requests_are_denied() {
    let mut bench = GrantorFixture::with_lease(sets());
    let receipt = bench.expect_granted(1, &[("cpa", 5)]);
    let waits = bench.submit(with_wait(10_000, checkout_item(2, &[("cpa", 1)])));
    lapse_vendor_contact(&mut bench);
    assert_eq!(bench.expect_denial(waits), plain_denial(DenialKind::ContactLapsed));
    assert!(bench.expect_renewed(&receipt).ttl_ms > 0);
}

/// Contact with the vendor lapses.
fn lapse_vendor_contact(bench: &mut GrantorFixture) {
    let mut catalog = bench.replica.ledger.catalog();
    (catalog.has_contact_lapsed, catalog.version) = (true, catalog.version + 1);
    bench.grantor.on_catalog(bench.now(), catalog);
    bench.run_effects();
}

/// What is wrong, a grantor, the request, and the expected denial.
type CheckoutDenialCase = (&'static str, GrantorFixture, CheckoutItem, Denial);

fn checkout_cases() -> Vec<CheckoutDenialCase> {
    let one = || checkout_item(1, &[("cpa", 1)]);
    let open = || GrantorFixture::with_lease(sets());
    let many: Vec<String> = (0..=FEATURES_PER_CHECKOUT_MAX).map(|it| format!("f{it}")).collect();
    let many: Vec<(&str, u64)> = many.iter().map(|it| (it.as_str(), 1)).collect();
    let bad = |field, expected| Denial::from(InvalidRequestField::new(field, expected));
    let bad_line = |line, field, expected| {
        let fault = InvalidRequestField::new(field, expected).in_line(line);
        Denial { feature: Some("cpa".parse().unwrap()), ..fault.into() }
    };
    let (features, units) = ("1 to 6 features", "1 to 1000000");
    let without_id = CheckoutItem { request: RequestId::default(), ..one() };
    let mut rows = vec![
        ("no line", open(), checkout_item(1, &[]), bad("lines", features)),
        ("too many features", open(), checkout_item(1, &many), bad("lines", features)),
        ("no request id", open(), without_id, bad("request_id", "16 random bytes")),
        (
            "too long a wait",
            open(),
            with_wait(WAIT_MS_MAX + 1, one()),
            bad("wait_ms", "0 to 60000"),
        ),
        ("no units", open(), checkout_item(1, &[("cpa", 0)]), bad_line(0, "units", units)),
        (
            "too many units",
            open(),
            checkout_item(1, &[("cpa", UNITS_PER_LINE_MAX + 1)]),
            bad_line(0, "units", units),
        ),
        (
            "a feature twice",
            open(),
            checkout_item(1, &[("cpa", 1), ("cpa", 1)]),
            bad_line(1, "feature", "another one in each line"),
        ),
        (
            "no catalog",
            GrantorFixture::without_lease(sets()),
            one(),
            plain_denial(DenialKind::NotReady),
        ),
        ("no lease yet", without_lease(), one(), plain_denial(DenialKind::NotReady)),
        (
            "no entitlement",
            GrantorFixture::with_lease(vec![]),
            one(),
            plain_denial(DenialKind::NoEntitlement),
        ),
        ("lease ran out", with_expired_lease(), one(), plain_denial(DenialKind::CutOff)),
    ];
    let entitled = |feature, units| feature_denial(DenialKind::NotEntitled, feature, 0, units);
    let ended = feature_denial(DenialKind::ContractEnded, "old", 0, 3);
    // An outage may open these sets to this site.
    let later = |denial| Denial { retry_after_ms: 1_000, ..denial };
    let standby = later(entitled("spare", 3));
    let maintenance = feature_denial(DenialKind::MaintenanceEnded, "cpa", 0, 5);
    let homed_elsewhere = later(entitled("asr.tier1", 5));
    rows.extend([
        (
            "no such feature",
            open(),
            checkout_item(1, &[("tts.chris", 1)]),
            entitled("tts.chris", 0),
        ),
        (
            "another site's set",
            with_other_home_site_up(),
            checkout_item(1, &[("asr.tier1", 1)]),
            homed_elsewhere,
        ),
        ("a backup on standby", open(), checkout_item(1, &[("spare", 1)]), standby),
        ("not started", open(), checkout_item(1, &[("soon", 1)]), entitled("soon", 0)),
        ("contract ended", open(), checkout_item(1, &[("old", 1)]), ended),
        (
            "one of two features",
            open(),
            checkout_item(1, &[("cpa", 1), ("soon", 1)]),
            entitled("soon", 0),
        ),
        ("too new an engine", open(), with_engine_build("2027-07-01", one()), maintenance),
        ("more than is entitled", open(), checkout_item(1, &[("cpa", 6)]), entitled("cpa", 5)),
    ]);
    rows.extend(cases_with_history());
    rows
}

/// Rows in which something has happened before the request.
fn cases_with_history() -> Vec<CheckoutDenialCase> {
    let mut used = GrantorFixture::with_lease(sets());
    used.expect_granted(9, &[("cpa", 4)]);
    let mut elsewhere = GrantorFixture::with_lease(sets());
    elsewhere.draw_at(2, FIRST_POOL, 5);
    elsewhere.deliver_catalog();
    let mut draining = GrantorFixture::with_lease(sets());
    draining.grantor.drain(draining.now());
    let mut reused = GrantorFixture::with_lease(sets());
    reused.expect_granted(1, &[("cpa", 1)]);
    let mut unreachable = GrantorFixture::with_lease(sets());
    unreachable.is_connected = false;
    let mut fenced = GrantorFixture::with_lease(sets());
    let fence = Command::Fence {
        node: NodeId(1),
        epoch: newest_epoch(&fenced.replica.ledger, 1),
        powered_off: false,
    };
    apply_ok(&mut fenced.replica.ledger, &fence);
    fenced.grantor.on_view(fenced.now(), &fenced.replica.ledger.view(NodeId(1)));
    // The contract has ended, but the grantor does not have the new catalog yet.
    let mut closed_meanwhile = GrantorFixture::with_lease(sets());
    apply_ok(&mut closed_meanwhile.replica.ledger, &Command::SetDay { day: date("2030-01-01") });
    let mut lapsed = GrantorFixture::with_lease(sets());
    lapse_vendor_contact(&mut lapsed);
    let two = || checkout_item(1, &[("cpa", 2)]);
    vec![
        ("contact has lapsed", lapsed, two(), plain_denial(DenialKind::ContactLapsed)),
        ("all in use here", used, two(), feature_denial(DenialKind::Exhausted, "cpa", 4, 5)),
        (
            "all in use elsewhere",
            elsewhere,
            two(),
            feature_denial(DenialKind::Exhausted, "cpa", 5, 5),
        ),
        ("draining", draining, two(), plain_denial(DenialKind::Draining)),
        ("reused request id", reused, two(), plain_denial(DenialKind::RequestReused)),
        ("no leader", unreachable, two(), plain_denial(DenialKind::NotReady)),
        ("fenced", fenced, two(), plain_denial(DenialKind::Quarantined)),
        (
            "ended, as only the leader knows",
            closed_meanwhile,
            two(),
            plain_denial(DenialKind::NotReady),
        ),
    ]
}

/// What is wrong, a grantor, the receipt and its age in milliseconds, and the expected denial.
type RenewalDenialCase = (&'static str, GrantorFixture, Vec<u8>, u64, Denial);

fn renewal_cases() -> Vec<RenewalDenialCase> {
    let with_one = || {
        let mut bench = GrantorFixture::with_lease(sets());
        let receipt = bench.expect_granted(1, &[("cpa", 1)]);
        (bench, receipt)
    };
    let (_, known) = with_one();
    let ttl_ms = GrantorFixture::without_lease(vec![]).timings().checkout_ttl_ms;
    let (forged_at, receipt) = with_one();
    let forged_row =
        ("forged", forged_at, forged(&receipt), 1, plain_denial(DenialKind::ReceiptInvalid));
    let (aged, receipt) = with_one();
    let aged_row = ("too old", aged, receipt, ttl_ms + 1, plain_denial(DenialKind::ReceiptExpired));
    let (mut ended, receipt) = with_one();
    ended.checkin(&receipt);
    let ended_row = ("checked in", ended, receipt, 1, plain_denial(DenialKind::ReceiptExpired));
    let (mut expired, receipt) = with_one();
    expired.advance(ttl_ms + 1_000);
    let expired_row = ("expired", expired, receipt, 1, plain_denial(DenialKind::ReceiptExpired));
    let (mut cut_off, receipt) = with_one();
    cut_off.is_connected = false;
    cut_off.advance(AFTER_LEASE_MS);
    let cut_off_row = ("lease ran out", cut_off, receipt, 1, plain_denial(DenialKind::CutOff));
    let (mut departing, receipt) = with_one();
    departing.draw_at(2, SECOND_POOL, 1);
    departing.is_connected = false;
    departing.hand_over(&receipt, 2);
    let departing_row =
        ("leaving for another node", departing, receipt, 1, plain_denial(DenialKind::NotReady));
    let never = make_receipt(
        1,
        GrantorFixture::with_lease(sets()).grantor.status().epoch.unwrap(),
        99,
        &[line(2)],
    );
    let released = make_receipt(2, Epoch(77), 1, &[line(999)]);
    vec![
        forged_row,
        aged_row,
        ended_row,
        expired_row,
        cut_off_row,
        departing_row,
        (
            "no catalog",
            GrantorFixture::without_lease(sets()),
            known.clone(),
            1,
            plain_denial(DenialKind::NotReady),
        ),
        ("no lease yet", without_lease(), known, 1, plain_denial(DenialKind::NotReady)),
        (
            "of this lease, but unknown",
            GrantorFixture::with_lease(sets()),
            never,
            1,
            plain_denial(DenialKind::ReceiptExpired),
        ),
        (
            "released long ago",
            GrantorFixture::with_lease(sets()),
            released,
            1,
            plain_denial(DenialKind::ReceiptExpired),
        ),
    ]
}

/// Five units of `cpa` for all sites. The other sets don't serve the site east, or only while the
/// site west is down.
fn sets() -> Vec<crate::entitlement::LicenseSet> {
    let mut old = production_set("old", &[("old", 3)]);
    old.contract_end = date("2026-06-30");
    let mut soon = production_set("soon", &[("soon", 3)]);
    soon.starts = date("2027-01-01");
    vec![
        production_set("all", &[("cpa", 5)]),
        with_home("west", production_set("west", &[("asr.tier1", 5)])),
        backup_for("west", production_set("backup", &[("spare", 3)])),
        old,
        soon,
    ]
}

/// A grantor in the east, while a node in the west has a lease. So the set of the site west serves
/// only that site.
fn with_other_home_site_up() -> GrantorFixture {
    let mut bench = GrantorFixture::without_lease(sets());
    open_next_lease(&mut bench.replica.ledger, 2, 1);
    bench.deliver_catalog();
    bench.advance(20);
    bench
}

fn without_lease() -> GrantorFixture {
    let mut bench = GrantorFixture::without_lease(sets());
    bench.is_connected = false;
    bench.deliver_catalog();
    bench
}

fn with_expired_lease() -> GrantorFixture {
    let mut bench = GrantorFixture::with_lease(sets());
    bench.is_connected = false;
    bench.advance(AFTER_LEASE_MS);
    bench
}

fn line(allocation: u64) -> ReceiptLine {
    ReceiptLine { pool: FIRST_POOL, allocation: AllocationId(allocation), units: Units::ONE }
}

fn forged(receipt: &[u8]) -> Vec<u8> {
    let mut forged = receipt.to_vec();
    *forged.last_mut().unwrap() ^= 1;
    forged
}
