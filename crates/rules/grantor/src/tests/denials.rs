//! Table-driven tests of every reason for which a grantor (the part of a node that grants license
//! units to clients) denies a request.
//!
//! [`checkout_cases`] and [`renewal_cases`] build the tables. Each row has a label, a fixture in
//! the state that causes the denial, the request, and the exact denial to expect. A *receipt* is a
//! client's proof of a checkout, and the *catalog* is the grantor's copy of the license sets and
//! keys.

use std::assert_matches;
use std::collections::BTreeSet;

use leasehold_ledger::command::Command;
use leasehold_ledger::id::{AllocationId, Epoch, NodeId, RequestId};
use leasehold_ledger::testing::fixture::*;
use leasehold_ledger::units::Units;
use leasehold_messages::{Cause, Denial, DenialKind, InvalidRequestField};
use leasehold_types::limits::{FEATURES_PER_CHECKOUT_MAX, UNITS_PER_LINE_MAX, WAIT_MS_MAX};

use super::harness::*;
use crate::DryRunVerdict;
use crate::message::{CheckoutItem, GrantorResponse};
use crate::receipt::ReceiptLine;

#[test]
fn each_denial_of_a_checkout_says_what_is_wrong() {
    for (case, mut fixture, item, denial) in checkout_cases() {
        let before = fixture.grantor.status().report;
        let ticket = fixture.submit(item);
        fixture.advance(500);
        assert_eq!(fixture.expect_denial(ticket), denial, "{case}");
        assert_eq!(fixture.grantor.status().waiting, 0, "{case}");
        if denial.reason != DenialKind::Exhausted {
            assert_eq!(fixture.grantor.status().report.waiting, before.waiting, "{case}");
        }
        assert_eq!(fixture.grantor.status().counters.denied[&denial.reason], 1, "{case}");
    }
}

/// `leasehold explain` shows the result of such a dry run.
#[test]
fn a_dry_run_names_the_denial_that_a_checkout_then_gets() {
    for (case, mut fixture, item, denial) in checkout_cases() {
        // A dry run takes one feature, and is not about the validity of a request.
        let [line] = &item.lines[..] else { continue };
        if is_about_the_request(denial.reason) {
            continue;
        }
        let now = fixture.now();
        match fixture.grantor.dry_run(now, line, item.engine_build, None, None).verdict {
            DryRunVerdict::Denied(expected) => assert_eq!(expected, denial, "{case}"),
            DryRunVerdict::DependsOnOtherNodes => {
                assert_matches!(
                    denial.reason,
                    DenialKind::Exhausted | DenialKind::NotReady,
                    "{case}"
                );
            }
            DryRunVerdict::Granted => panic!("{case}: denied because of {denial:?}"),
        }
    }
}

fn is_about_the_request(reason: DenialKind) -> bool {
    matches!(reason, DenialKind::BadRequest | DenialKind::RequestReused)
}

#[test]
fn each_denial_of_a_renewal_says_what_is_wrong() {
    for (case, mut fixture, receipt, age_ms, denial) in renewal_cases() {
        let ticket = fixture.renew(&receipt, age_ms);
        assert_eq!(fixture.expect_denial(ticket), denial, "{case}");
    }
}

/// `Quota` is missing, because it needs a configured limit. `client_limits.rs` tests it.
#[test]
fn each_reason_has_a_row() {
    let checkouts = checkout_cases().into_iter().map(|(_, _, _, denial)| denial.reason);
    let renewals = renewal_cases().into_iter().map(|(_, _, _, _, denial)| denial.reason);
    let tested_reasons: BTreeSet<DenialKind> = checkouts.chain(renewals).collect();
    let all_reasons = [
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
    assert_eq!(tested_reasons, BTreeSet::from(all_reasons));
}

#[test]
fn a_check_in_is_denied_only_if_its_receipt_can_not_be_verified() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let receipt = fixture.expect_granted(1, &[("cpa", 1)]);
    // The receipt of a lease that ended long ago.
    let remote_receipt = make_receipt(2, Epoch(77), 1, &[line(4)]);
    for (case, receipt) in
        [("own", &receipt), ("repeated", &receipt), ("of node 2", &remote_receipt)]
    {
        let ticket = fixture.checkin(receipt);
        assert_eq!(fixture.answer(ticket), Some(&GrantorResponse::Accepted), "{case}");
    }
    let ticket = fixture.checkin(&forged(&receipt));
    assert_eq!(fixture.expect_denial(ticket), plain_denial(DenialKind::ReceiptInvalid));
    assert_eq!(fixture.grantor.status().running, 0);

    let mut without_catalog = GrantorFixture::without_lease(sets());
    let ticket = without_catalog.checkin(&receipt);
    assert_eq!(
        without_catalog.expect_denial(ticket),
        plain_denial(DenialKind::NotReady),
        "no key for the receipt"
    );
}

/// Even when contact with the vendor has lapsed, no running call may end because of that.
#[test]
fn after_vendor_contact_lapses_running_calls_continue_and_waiting_requests_are_denied() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let receipt = fixture.expect_granted(1, &[("cpa", 5)]);
    let waiting = fixture.submit(with_wait(10_000, checkout_item(2, &[("cpa", 1)])));
    lapse_vendor_contact(&mut fixture);
    assert_eq!(fixture.expect_denial(waiting), plain_denial(DenialKind::ContactLapsed));
    assert!(fixture.expect_renewed(&receipt).ttl_ms > 0);
}

/// Tells the grantor that the vendor has been unreachable for too long.
fn lapse_vendor_contact(fixture: &mut GrantorFixture) {
    let mut catalog = fixture.replica.ledger.catalog();
    catalog.has_contact_lapsed = true;
    catalog.version += 1;
    fixture.grantor.on_catalog(fixture.now(), catalog);
    fixture.run_effects();
}

/// A label, the fixture, the request, and the expected denial.
type CheckoutDenialCase = (&'static str, GrantorFixture, CheckoutItem, Denial);

fn checkout_cases() -> Vec<CheckoutDenialCase> {
    let mut rows = malformed_request_cases();
    rows.extend(node_state_cases());
    rows.extend(entitlement_cases());
    rows.extend(cases_with_history());
    rows
}

/// Rows in which the request itself is invalid.
fn malformed_request_cases() -> Vec<CheckoutDenialCase> {
    let one_unit = || checkout_item(1, &[("cpa", 1)]);
    let leased = || GrantorFixture::with_lease(sets());
    let names: Vec<String> =
        (0..=FEATURES_PER_CHECKOUT_MAX).map(|number| format!("f{number}")).collect();
    let too_many_lines: Vec<(&str, u64)> = names.iter().map(|name| (name.as_str(), 1)).collect();
    let invalid = |field, expected| Denial::from(InvalidRequestField::new(field, expected));
    let invalid_line = |line, field, expected| {
        let fault = InvalidRequestField::new(field, expected).in_line(line);
        Denial { feature: Some("cpa".parse().unwrap()), ..fault.into() }
    };
    let feature_range = "1 to 6 features";
    let unit_range = "1 to 1000000";
    let without_id = CheckoutItem { request: RequestId::default(), ..one_unit() };
    vec![
        ("no line", leased(), checkout_item(1, &[]), invalid("lines", feature_range)),
        (
            "too many features",
            leased(),
            checkout_item(1, &too_many_lines),
            invalid("lines", feature_range),
        ),
        ("no request id", leased(), without_id, invalid("request_id", "16 random bytes")),
        (
            "too long a wait",
            leased(),
            with_wait(WAIT_MS_MAX + 1, one_unit()),
            invalid("wait_ms", "0 to 60000"),
        ),
        (
            "no units",
            leased(),
            checkout_item(1, &[("cpa", 0)]),
            invalid_line(0, "units", unit_range),
        ),
        (
            "too many units",
            leased(),
            checkout_item(1, &[("cpa", UNITS_PER_LINE_MAX + 1)]),
            invalid_line(0, "units", unit_range),
        ),
        (
            "a feature twice",
            leased(),
            checkout_item(1, &[("cpa", 1), ("cpa", 1)]),
            invalid_line(1, "feature", "another one in each line"),
        ),
    ]
}

/// Rows in which the node can grant nothing at all.
fn node_state_cases() -> Vec<CheckoutDenialCase> {
    let one_unit = || checkout_item(1, &[("cpa", 1)]);
    vec![
        (
            "no catalog",
            GrantorFixture::without_lease(sets()),
            one_unit(),
            plain_denial(DenialKind::NotReady),
        ),
        ("no lease yet", without_lease(), one_unit(), plain_denial(DenialKind::NotReady)),
        (
            "no entitlement",
            GrantorFixture::with_lease(vec![]),
            one_unit(),
            plain_denial(DenialKind::NoEntitlement),
        ),
        ("lease ran out", with_expired_lease(), one_unit(), plain_denial(DenialKind::CutOff)),
    ]
}

/// Rows in which no license set may serve the request.
fn entitlement_cases() -> Vec<CheckoutDenialCase> {
    let one_unit = || checkout_item(1, &[("cpa", 1)]);
    let leased = || GrantorFixture::with_lease(sets());
    let not_entitled = |feature, units| feature_denial(DenialKind::NotEntitled, feature, 0, units);
    let ended = feature_denial(DenialKind::ContractEnded, "old", 0, 3);
    // An outage may make these sets available to this site, so the denial suggests a retry.
    let retryable =
        |denial| Denial { retry_after_ms: 1_000, cause: Some(Cause::AllInUse), ..denial };
    let standby = retryable(not_entitled("spare", 3));
    let maintenance = feature_denial(DenialKind::MaintenanceEnded, "cpa", 0, 5);
    let homed_elsewhere = retryable(not_entitled("asr.tier1", 5));
    vec![
        (
            "no such feature",
            leased(),
            checkout_item(1, &[("tts.chris", 1)]),
            not_entitled("tts.chris", 0),
        ),
        (
            "another site's set",
            with_other_home_site_up(),
            checkout_item(1, &[("asr.tier1", 1)]),
            homed_elsewhere,
        ),
        ("a backup on standby", leased(), checkout_item(1, &[("spare", 1)]), standby),
        ("not started", leased(), checkout_item(1, &[("soon", 1)]), not_entitled("soon", 0)),
        ("contract ended", leased(), checkout_item(1, &[("old", 1)]), ended),
        (
            "one of two features",
            leased(),
            checkout_item(1, &[("cpa", 1), ("soon", 1)]),
            not_entitled("soon", 0),
        ),
        ("too new an engine", leased(), with_engine_build("2027-07-01", one_unit()), maintenance),
        (
            "more than is entitled",
            leased(),
            checkout_item(1, &[("cpa", 6)]),
            not_entitled("cpa", 5),
        ),
    ]
}

/// Rows in which something has happened before the request.
fn cases_with_history() -> Vec<CheckoutDenialCase> {
    let mut in_use_here = GrantorFixture::with_lease(sets());
    in_use_here.expect_granted(9, &[("cpa", 4)]);
    let mut in_use_elsewhere = GrantorFixture::with_lease(sets());
    in_use_elsewhere.draw_at(2, FIRST_POOL, 5);
    in_use_elsewhere.deliver_catalog();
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
    let mut contract_ended = GrantorFixture::with_lease(sets());
    apply_ok(&mut contract_ended.replica.ledger, &Command::SetDay { day: date("2030-01-01") });
    let mut lapsed = GrantorFixture::with_lease(sets());
    lapse_vendor_contact(&mut lapsed);
    let two_units = || checkout_item(1, &[("cpa", 2)]);
    vec![
        ("contact has lapsed", lapsed, two_units(), plain_denial(DenialKind::ContactLapsed)),
        (
            "too few are free",
            in_use_here,
            two_units(),
            Denial {
                cause: Some(Cause::TooFew),
                ..feature_denial(DenialKind::Exhausted, "cpa", 4, 5)
            },
        ),
        ("all in use elsewhere", in_use_elsewhere, two_units(), exhausted_by_silent_node(5)),
        ("draining", draining, two_units(), plain_denial(DenialKind::Draining)),
        ("reused request id", reused, two_units(), plain_denial(DenialKind::RequestReused)),
        ("no leader", unreachable, two_units(), plain_denial(DenialKind::NotReady)),
        ("fenced", fenced, two_units(), plain_denial(DenialKind::Quarantined)),
        (
            "ended, as only the leader knows",
            contract_ended,
            two_units(),
            plain_denial(DenialKind::NotReady),
        ),
    ]
}

/// A label, the fixture, the receipt and its age in milliseconds, and the expected denial.
type RenewalDenialCase = (&'static str, GrantorFixture, Vec<u8>, u64, Denial);

fn renewal_cases() -> Vec<RenewalDenialCase> {
    let with_checkout = || {
        let mut fixture = GrantorFixture::with_lease(sets());
        let receipt = fixture.expect_granted(1, &[("cpa", 1)]);
        (fixture, receipt)
    };
    let (_, valid_receipt) = with_checkout();
    let ttl_ms = GrantorFixture::without_lease(vec![]).timings().checkout_ttl_ms;
    let (forged_fixture, receipt) = with_checkout();
    let forged_row =
        ("forged", forged_fixture, forged(&receipt), 1, plain_denial(DenialKind::ReceiptInvalid));
    let (aged, receipt) = with_checkout();
    let aged_row = ("too old", aged, receipt, ttl_ms + 1, plain_denial(DenialKind::ReceiptExpired));
    let (mut ended, receipt) = with_checkout();
    ended.checkin(&receipt);
    let ended_row = ("checked in", ended, receipt, 1, plain_denial(DenialKind::ReceiptExpired));
    let (mut expired, receipt) = with_checkout();
    expired.advance(ttl_ms + 1_000);
    let expired_row = ("expired", expired, receipt, 1, plain_denial(DenialKind::ReceiptExpired));
    let (mut cut_off, receipt) = with_checkout();
    cut_off.is_connected = false;
    cut_off.advance(AFTER_LEASE_MS);
    let cut_off_row = ("lease ran out", cut_off, receipt, 1, plain_denial(DenialKind::CutOff));
    let (mut departing, receipt) = with_checkout();
    departing.draw_at(2, SECOND_POOL, 1);
    departing.is_connected = false;
    departing.hand_over(&receipt, 2);
    let departing_row =
        ("leaving for another node", departing, receipt, 1, plain_denial(DenialKind::NotReady));
    let never_granted = make_receipt(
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
            valid_receipt.clone(),
            1,
            plain_denial(DenialKind::NotReady),
        ),
        ("no lease yet", without_lease(), valid_receipt, 1, plain_denial(DenialKind::NotReady)),
        (
            "of this lease, but unknown",
            GrantorFixture::with_lease(sets()),
            never_granted,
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
fn sets() -> Vec<leasehold_types::entitlement::LicenseSet> {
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
    let mut fixture = GrantorFixture::without_lease(sets());
    open_next_lease(&mut fixture.replica.ledger, 2, 1);
    fixture.deliver_catalog();
    fixture.advance(20);
    fixture
}

/// A grantor that has a catalog, but can't reach the leader to open a lease.
fn without_lease() -> GrantorFixture {
    let mut fixture = GrantorFixture::without_lease(sets());
    fixture.is_connected = false;
    fixture.deliver_catalog();
    fixture
}

fn with_expired_lease() -> GrantorFixture {
    let mut fixture = GrantorFixture::with_lease(sets());
    fixture.is_connected = false;
    fixture.advance(AFTER_LEASE_MS);
    fixture
}

fn line(allocation: u64) -> ReceiptLine {
    ReceiptLine { pool: FIRST_POOL, allocation: AllocationId(allocation), units: Units::ONE }
}

fn forged(receipt: &[u8]) -> Vec<u8> {
    let mut forged = receipt.to_vec();
    *forged.last_mut().unwrap() ^= 1;
    forged
}
