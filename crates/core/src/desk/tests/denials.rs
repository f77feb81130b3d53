//! Every reason for which a desk denies a request, with the exact denial.

use std::collections::BTreeSet;

use super::bench::*;
use crate::desk::ExpectedAnswer;
use crate::desk::message::{Answer, CheckoutItem, Denial, Fault, Reason};
use crate::id::{AllotmentId, Epoch, NodeId, RequestId};
use crate::ledger::command::Command;
use crate::ledger::tests::fixture::*;
use crate::limits::{FEATURES_PER_CHECKOUT_MAX, UNITS_PER_LINE_MAX, WAIT_MS_MAX};
use crate::receipt::ReceiptLine;
use crate::units::Units;

#[test]
fn each_denial_of_a_checkout_says_what_is_wrong() {
    for (what, mut bench, item, denial) in checkout_rows() {
        let before = bench.desk.status().report;
        let ticket = bench.ask(item);
        bench.pass(500);
        assert_eq!(bench.denial(ticket), denial, "{what}");
        assert_eq!(bench.desk.status().waiting, 0, "{what}");
        if denial.reason != Reason::Exhausted {
            assert_eq!(bench.desk.status().report.waiting, before.waiting, "{what}");
        }
        assert_eq!(bench.desk.status().counters.denied[&denial.reason], 1, "{what}");
    }
}

/// `leasehold explain` shows the outlook.
#[test]
fn the_outlook_names_the_denial_that_a_checkout_then_gets() {
    for (what, mut bench, item, denial) in checkout_rows() {
        let ([wanted], false) = (&item.lines[..], is_about_the_request(denial.reason)) else {
            continue;
        };
        let now = bench.now();
        match bench.desk.outlook(now, wanted, item.engine_build).answer {
            ExpectedAnswer::Denied(expected) => assert_eq!(expected, denial, "{what}"),
            ExpectedAnswer::DependsOnOthers => {
                assert!(matches!(denial.reason, Reason::Exhausted | Reason::NotReady), "{what}");
            }
            ExpectedAnswer::Granted => panic!("{what}: denied because of {denial:?}"),
        }
    }
}

fn is_about_the_request(reason: Reason) -> bool {
    matches!(reason, Reason::BadRequest | Reason::RequestReused)
}

#[test]
fn each_denial_of_a_renewal_says_what_is_wrong() {
    for (what, mut bench, receipt, age_ms, denial) in renewal_rows() {
        let ticket = bench.renew(&receipt, age_ms);
        assert_eq!(bench.denial(ticket), denial, "{what}");
    }
}

/// `Quota` is missing, because it needs a configured limit. `crowd.rs` tests it.
#[test]
fn each_reason_has_a_row() {
    let checkouts = checkout_rows().into_iter().map(|(_, _, _, denial)| denial.reason);
    let renewals = renewal_rows().into_iter().map(|(_, _, _, _, denial)| denial.reason);
    let seen: BTreeSet<Reason> = checkouts.chain(renewals).collect();
    let all = [
        Reason::Exhausted,
        Reason::NoEntitlement,
        Reason::NotEntitled,
        Reason::ContractEnded,
        Reason::MaintenanceEnded,
        Reason::ContactLapsed,
        Reason::CutOff,
        Reason::Draining,
        Reason::Quarantined,
        Reason::NotReady,
        Reason::ReceiptInvalid,
        Reason::ReceiptExpired,
        Reason::RequestReused,
        Reason::BadRequest,
    ];
    assert_eq!(seen, BTreeSet::from(all));
}

#[test]
fn a_check_in_is_denied_only_if_its_receipt_can_not_be_verified() {
    let mut bench = Bench::open(sets());
    let receipt = bench.granted(1, &[("cpa", 1)]);
    // The receipt of a lease that ended long ago.
    let foreign = receipt_of(2, Epoch(77), 1, &[line(4)]);
    for (what, receipt) in [("own", &receipt), ("repeated", &receipt), ("of node 2", &foreign)] {
        let ticket = bench.checkin(receipt);
        assert_eq!(bench.answer(ticket), Some(&Answer::Accepted), "{what}");
    }
    let ticket = bench.checkin(&forged(&receipt));
    assert_eq!(bench.denial(ticket), plain(Reason::ReceiptInvalid));
    assert_eq!(bench.desk.status().running, 0);

    let mut ignorant = Bench::unopened(sets());
    let ticket = ignorant.checkin(&receipt);
    assert_eq!(ignorant.denial(ticket), plain(Reason::NotReady), "no key for the receipt");
}

/// Even when contact with the vendor has lapsed, no running call may end because of that.
#[test]
fn after_a_lapse_running_calls_continue_and_waiting_requests_are_denied() {
    let mut bench = Bench::open(sets());
    let receipt = bench.granted(1, &[("cpa", 5)]);
    let waits = bench.ask(waiting(10_000, item(2, &[("cpa", 1)])));
    lapse(&mut bench);
    assert_eq!(bench.denial(waits), plain(Reason::ContactLapsed));
    assert!(bench.renewed(&receipt).ttl_ms > 0);
}

/// Contact with the vendor lapses.
fn lapse(bench: &mut Bench) {
    let mut catalog = bench.replica.ledger.catalog();
    (catalog.has_lapsed, catalog.version) = (true, catalog.version + 1);
    bench.desk.on_catalog(bench.now(), catalog);
    bench.pump();
}

/// What is wrong, a desk, the request, and the expected denial.
type CheckoutRow = (&'static str, Bench, CheckoutItem, Denial);

fn checkout_rows() -> Vec<CheckoutRow> {
    let one = || item(1, &[("cpa", 1)]);
    let open = || Bench::open(sets());
    let many: Vec<String> = (0..=FEATURES_PER_CHECKOUT_MAX).map(|it| format!("f{it}")).collect();
    let many: Vec<(&str, u64)> = many.iter().map(|it| (it.as_str(), 1)).collect();
    let bad = |field, expected| Denial::from(Fault::of(field, expected));
    let bad_line = |line, field, expected| {
        let fault = Fault::of(field, expected).in_line(line);
        Denial { feature: Some("cpa".parse().unwrap()), ..fault.into() }
    };
    let (features, units) = ("1 to 6 features", "1 to 1000000");
    let without_id = CheckoutItem { request: RequestId::default(), ..one() };
    let mut rows = vec![
        ("no line", open(), item(1, &[]), bad("lines", features)),
        ("too many features", open(), item(1, &many), bad("lines", features)),
        ("no request id", open(), without_id, bad("request_id", "16 random bytes")),
        ("too long a wait", open(), waiting(WAIT_MS_MAX + 1, one()), bad("wait_ms", "0 to 60000")),
        ("no units", open(), item(1, &[("cpa", 0)]), bad_line(0, "units", units)),
        (
            "too many units",
            open(),
            item(1, &[("cpa", UNITS_PER_LINE_MAX + 1)]),
            bad_line(0, "units", units),
        ),
        (
            "a feature twice",
            open(),
            item(1, &[("cpa", 1), ("cpa", 1)]),
            bad_line(1, "feature", "another one in each line"),
        ),
        ("no catalog", Bench::unopened(sets()), one(), plain(Reason::NotReady)),
        ("no lease yet", without_lease(), one(), plain(Reason::NotReady)),
        ("no entitlement", Bench::open(vec![]), one(), plain(Reason::NoEntitlement)),
        ("lease ran out", after_its_lease(), one(), plain(Reason::CutOff)),
    ];
    let entitled = |feature, units| denial_of(Reason::NotEntitled, feature, 0, units);
    let ended = denial_of(Reason::ContractEnded, "old", 0, 3);
    // An outage may open these sets to this site.
    let later = |denial| Denial { retry_after_ms: 1_000, ..denial };
    let standby = later(entitled("spare", 3));
    let maintenance = denial_of(Reason::MaintenanceEnded, "cpa", 0, 5);
    let homed_elsewhere = later(entitled("asr.tier1", 5));
    rows.extend([
        ("no such feature", open(), item(1, &[("tts.chris", 1)]), entitled("tts.chris", 0)),
        ("another site's set", beside_a_home(), item(1, &[("asr.tier1", 1)]), homed_elsewhere),
        ("a backup on standby", open(), item(1, &[("spare", 1)]), standby),
        ("not started", open(), item(1, &[("soon", 1)]), entitled("soon", 0)),
        ("contract ended", open(), item(1, &[("old", 1)]), ended),
        ("one of two features", open(), item(1, &[("cpa", 1), ("soon", 1)]), entitled("soon", 0)),
        ("too new an engine", open(), built("2027-07-01", one()), maintenance),
        ("more than is entitled", open(), item(1, &[("cpa", 6)]), entitled("cpa", 5)),
    ]);
    rows.extend(rows_with_a_past());
    rows
}

/// Rows in which something has happened before the request.
fn rows_with_a_past() -> Vec<CheckoutRow> {
    let mut used = Bench::open(sets());
    used.granted(9, &[("cpa", 4)]);
    let mut elsewhere = Bench::open(sets());
    elsewhere.draw_at(2, FIRST, 5);
    elsewhere.give_catalog();
    let mut draining = Bench::open(sets());
    draining.desk.drain(draining.now());
    let mut reused = Bench::open(sets());
    reused.granted(1, &[("cpa", 1)]);
    let mut unreachable = Bench::open(sets());
    unreachable.is_connected = false;
    let mut fenced = Bench::open(sets());
    let fence = Command::Fence {
        node: NodeId(1),
        epoch: newest_epoch(&fenced.replica.ledger, 1),
        powered_off: false,
    };
    done(&mut fenced.replica.ledger, &fence);
    fenced.desk.on_view(fenced.now(), &fenced.replica.ledger.view(NodeId(1)));
    // The contract has ended, but the desk does not have the new catalog yet.
    let mut closed_meanwhile = Bench::open(sets());
    done(&mut closed_meanwhile.replica.ledger, &Command::Day { day: date("2030-01-01") });
    let mut lapsed = Bench::open(sets());
    lapse(&mut lapsed);
    let two = || item(1, &[("cpa", 2)]);
    vec![
        ("contact has lapsed", lapsed, two(), plain(Reason::ContactLapsed)),
        ("all in use here", used, two(), denial_of(Reason::Exhausted, "cpa", 4, 5)),
        ("all in use elsewhere", elsewhere, two(), denial_of(Reason::Exhausted, "cpa", 5, 5)),
        ("draining", draining, two(), plain(Reason::Draining)),
        ("reused request id", reused, two(), plain(Reason::RequestReused)),
        ("no leader", unreachable, two(), plain(Reason::NotReady)),
        ("fenced", fenced, two(), plain(Reason::Quarantined)),
        ("ended, as only the leader knows", closed_meanwhile, two(), plain(Reason::NotReady)),
    ]
}

/// What is wrong, a desk, the receipt and its age in milliseconds, and the expected denial.
type RenewalRow = (&'static str, Bench, Vec<u8>, u64, Denial);

fn renewal_rows() -> Vec<RenewalRow> {
    let with_one = || {
        let mut bench = Bench::open(sets());
        let receipt = bench.granted(1, &[("cpa", 1)]);
        (bench, receipt)
    };
    let (_, known) = with_one();
    let ttl_ms = Bench::unopened(vec![]).timings().checkout_ttl_ms;
    let (forged_at, receipt) = with_one();
    let forged_row = ("forged", forged_at, forged(&receipt), 1, plain(Reason::ReceiptInvalid));
    let (aged, receipt) = with_one();
    let aged_row = ("too old", aged, receipt, ttl_ms + 1, plain(Reason::ReceiptExpired));
    let (mut ended, receipt) = with_one();
    ended.checkin(&receipt);
    let ended_row = ("checked in", ended, receipt, 1, plain(Reason::ReceiptExpired));
    let (mut expired, receipt) = with_one();
    expired.pass(ttl_ms + 1_000);
    let expired_row = ("expired", expired, receipt, 1, plain(Reason::ReceiptExpired));
    let (mut cut_off, receipt) = with_one();
    cut_off.is_connected = false;
    cut_off.pass(AFTER_LEASE_MS);
    let cut_off_row = ("lease ran out", cut_off, receipt, 1, plain(Reason::CutOff));
    let (mut departing, receipt) = with_one();
    departing.draw_at(2, SECOND, 1);
    departing.is_connected = false;
    departing.hand_over(&receipt, 2);
    let departing_row =
        ("leaving for another node", departing, receipt, 1, plain(Reason::NotReady));
    let never = receipt_of(1, Bench::open(sets()).desk.status().epoch.unwrap(), 99, &[line(2)]);
    let released = receipt_of(2, Epoch(77), 1, &[line(999)]);
    vec![
        forged_row,
        aged_row,
        ended_row,
        expired_row,
        cut_off_row,
        departing_row,
        ("no catalog", Bench::unopened(sets()), known.clone(), 1, plain(Reason::NotReady)),
        ("no lease yet", without_lease(), known, 1, plain(Reason::NotReady)),
        (
            "of this lease, but unknown",
            Bench::open(sets()),
            never,
            1,
            plain(Reason::ReceiptExpired),
        ),
        ("released long ago", Bench::open(sets()), released, 1, plain(Reason::ReceiptExpired)),
    ]
}

/// Five units of `cpa` for all sites. The other sets don't serve the site east, or only while the
/// site west is down.
fn sets() -> Vec<crate::entitlement::LicenseSet> {
    let mut old = set("old", &[("old", 3)]);
    old.contract_end = date("2026-06-30");
    let mut soon = set("soon", &[("soon", 3)]);
    soon.starts = date("2027-01-01");
    vec![
        set("all", &[("cpa", 5)]),
        homed("west", set("west", &[("asr.tier1", 5)])),
        backup("west", set("backup", &[("spare", 3)])),
        old,
        soon,
    ]
}

/// A desk in the east, while a node in the west has a lease. So the set of the site west serves
/// only that site.
fn beside_a_home() -> Bench {
    let mut bench = Bench::unopened(sets());
    opened(&mut bench.replica.ledger, 2, 1);
    bench.give_catalog();
    bench.pass(20);
    bench
}

fn without_lease() -> Bench {
    let mut bench = Bench::unopened(sets());
    bench.is_connected = false;
    bench.give_catalog();
    bench
}

fn after_its_lease() -> Bench {
    let mut bench = Bench::open(sets());
    bench.is_connected = false;
    bench.pass(AFTER_LEASE_MS);
    bench
}

fn line(allotment: u64) -> ReceiptLine {
    ReceiptLine { pool: FIRST, allotment: AllotmentId(allotment), units: Units::ONE }
}

fn forged(receipt: &[u8]) -> Vec<u8> {
    let mut forged = receipt.to_vec();
    *forged.last_mut().unwrap() ^= 1;
    forged
}
