//! Tests of usage metering in the grantor (the part of a node that grants license units to
//! clients). Above all, a retried report must not be counted twice.
//!
//! With a renewal or check-in, clients (*engines*) may report *overrun*: the time for which they
//! kept working after their checkout had expired. A *receipt* is their proof of a checkout. Each
//! test drives the grantor of node 1 through [`GrantorFixture`], with a real ledger and a manual
//! clock.

use std::assert_matches;

use leasehold_ledger::id::{AllocationId, Epoch, PoolId};
use leasehold_ledger::testing::fixture::*;
use leasehold_ledger::units::Units;
use leasehold_ledger::usage::UsageCounter;
use leasehold_messages::DenialKind;
use leasehold_types::entitlement::LicenseSet;
use leasehold_types::limits::OVERRUN_MS_PER_REPORT_MAX;

use super::harness::*;
use crate::message::{EngineUsage, GrantorResponse};
use crate::receipt::ReceiptLine;

/// The grantor remembers each check-in that it has counted. Regression: an engine got no answer to
/// a check-in and sent it three times. The grantor counted its usage three times.
#[test]
fn the_usage_in_a_check_in_counts_once_even_if_the_check_in_is_retried() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let receipt = fixture.expect_granted(1, &[("cpa", 1)]);
    // An engine retries a check-in for 30 s, and the grantor remembers it for a minute.
    for pause_ms in [0, 0, 500, 58_000] {
        fixture.advance(pause_ms);
        fixture.checkin_with(&receipt, &OVERRUN);
        assert_eq!(counted_overrun_ms(&mut fixture, "cpa"), 40, "{pause_ms} ms later");
    }
}

#[test]
fn the_usage_in_a_check_in_counts_once_even_if_the_checkout_has_expired() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let receipt = fixture.expect_granted(1, &[("cpa", 1)]);
    fixture.advance(31_000);
    assert_eq!(fixture.grantor.status().running, 0);
    for _ in 0..2 {
        fixture.checkin_with(&receipt, &OVERRUN);
        assert_eq!(counted_overrun_ms(&mut fixture, "cpa"), 40);
    }
}

#[test]
fn only_the_node_that_gets_the_check_in_from_the_engine_counts_its_usage() {
    let mut forwarding_node = GrantorFixture::with_lease(sets());
    for _ in 0..2 {
        forwarding_node.checkin_with(&remote_receipt(FIRST_POOL), &OVERRUN);
        assert_eq!(counted_overrun_ms(&mut forwarding_node, "asr.tier1"), 40);
    }

    let mut granting_node = GrantorFixture::with_lease(sets());
    let receipt = granting_node.expect_granted(1, &[("cpa", 1)]);
    let ticket = granting_node.next_ticket();
    granting_node.grantor.handle_forwarded_checkin(granting_node.now(), &receipt, ticket);
    assert_eq!(granting_node.grantor.status().running, 0);
    // The node that forwarded the check-in counts the usage.
    assert_eq!(counted_overrun_ms(&mut granting_node, "cpa"), 0);
}

#[test]
fn usage_counts_only_with_a_valid_receipt() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let mut forged = fixture.expect_granted(1, &[("cpa", 1)]);
    *forged.last_mut().unwrap() ^= 1;
    let ticket = fixture.checkin_with(&forged, &OVERRUN);
    fixture.renew_with(&forged, 0, &OVERRUN);
    assert_eq!(fixture.expect_denial(ticket).reason, DenialKind::ReceiptInvalid);
    assert_eq!(counted_overrun_ms(&mut fixture, "cpa"), 0);
}

/// Engines of the set's home site may contact this site when their own nodes are down.
#[test]
fn usage_counts_for_pools_that_do_not_serve_this_site() {
    let mut fixture = GrantorFixture::with_lease(sets());
    fixture.checkin_with(&remote_receipt(PoolId(2)), &OVERRUN);
    assert_eq!(counted_overrun_ms(&mut fixture, "tts"), 40);
}

/// Totals saturate. Regression: after two reports of 2⁶⁴ − 1 ms each, a node that was
/// asked for its status crashed.
#[test]
fn huge_reports_do_not_overflow_the_totals() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let usage = EngineUsage { overrun_ms: u64::MAX, uncounted_ms: 0 };
    for request in 1..=2 {
        let receipt = fixture.expect_granted(request, &[("cpa", 1), ("asr.tier1", 1)]);
        fixture.renew_with(&receipt, 0, &usage);
        fixture.checkin_with(&receipt, &usage);
    }
    let counted = fixture.counted_usage("cpa");
    // Overrun is limited for each report. Otherwise one engine with a wrong clock could fill the
    // total forever.
    let all_reports_ms = 4 * OVERRUN_MS_PER_REPORT_MAX;
    let status = fixture.grantor.status();
    assert_eq!(status.counters.overrun_ms, all_reports_ms);
    assert!(status.report.overrun_ms.values().all(|sum| *sum == all_reports_ms));
    assert_eq!(counted.get(UsageCounter::OverrunMilliseconds), all_reports_ms);
}

#[test]
fn overrun_counts_once_in_total_and_once_for_each_pool() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let receipt = fixture.expect_granted(1, &[("cpa", 1), ("asr.tier1", 1)]);
    fixture.renew_with(&receipt, 0, &EngineUsage { overrun_ms: 5, ..EngineUsage::default() });
    fixture.checkin_with(&receipt, &EngineUsage { overrun_ms: 2, ..EngineUsage::default() });
    let status = fixture.grantor.status();
    assert_eq!(status.counters.overrun_ms, 7);
    assert_eq!(status.report.overrun_ms.values().collect::<Vec<_>>(), [&7, &7]);
    assert_eq!(fixture.counted_usage("cpa").get(UsageCounter::OverrunMilliseconds), 7);
}

#[test]
fn the_usage_in_a_renewal_counts_unless_the_renewal_is_denied() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let receipt = fixture.expect_granted(1, &[("cpa", 1)]);
    for renewals in 1..=3 {
        fixture.renew_with(&receipt, 0, &OVERRUN);
        assert_eq!(counted_overrun_ms(&mut fixture, "cpa"), 40 * renewals);
    }
    let too_old = fixture.renew_with(&receipt, 31_000, &OVERRUN);
    assert_eq!(fixture.expect_denial(too_old).reason, DenialKind::ReceiptExpired);
    assert_eq!(counted_overrun_ms(&mut fixture, "cpa"), 120);
}

/// Until the call has moved here, its renewal may be denied, and then the engine reports the same
/// usage again.
#[test]
fn the_usage_of_a_call_from_another_node_counts_once_the_call_continues_here() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let allocation = fixture.draw_at(2, FIRST_POOL, 1);
    let epoch = newest_epoch(&fixture.replica.ledger, 2);
    let receipt = make_receipt(
        2,
        epoch,
        1,
        &[ReceiptLine { pool: FIRST_POOL, allocation, units: Units::ONE }],
    );
    let ticket = fixture.renew_with(&receipt, 1_000, &OVERRUN);
    fixture.is_connected = false;
    fixture.answer_hand_over(decode_receipt(&receipt).checkout, None);
    fixture.advance(1_000);
    assert_eq!(fixture.expect_denial(ticket).reason, DenialKind::NotReady);
    assert_eq!(counted_overrun_ms(&mut fixture, "asr.tier1"), 0);

    fixture.is_connected = true;
    fixture.freeze(2);
    fixture.advance(1_000);
    let ticket = fixture.renew_with(&receipt, 3_000, &OVERRUN);
    fixture.advance(990);
    assert_matches!(fixture.answer(ticket), Some(GrantorResponse::Renewed { .. }));
    assert_eq!(counted_overrun_ms(&mut fixture, "asr.tier1"), 40);
}

#[test]
fn a_checkout_counts_once_with_the_time_until_its_last_renewal_or_check_in() {
    let mut fixture = GrantorFixture::with_lease(sets());
    // How many checkouts were counted, and how many milliseconds for all units together.
    let checkouts_and_unit_ms = |fixture: &mut GrantorFixture| {
        let counted = fixture.counted_usage("cpa");
        (counted.get(UsageCounter::Checkouts), counted.get(UsageCounter::UnitMilliseconds))
    };
    let receipt = fixture.expect_granted(1, &[("cpa", 2)]);
    fixture.expect_granted(1, &[("cpa", 2)]);
    assert_eq!(
        checkouts_and_unit_ms(&mut fixture),
        (1, 0),
        "a repeated request is no new checkout"
    );
    fixture.advance(10_000);
    fixture.expect_renewed(&receipt);
    assert_eq!(checkouts_and_unit_ms(&mut fixture), (1, 20_000));
    fixture.advance(5_000);
    for _ in 0..2 {
        fixture.checkin(&receipt);
        assert_eq!(checkouts_and_unit_ms(&mut fixture), (1, 30_000));
    }
    fixture.expect_granted(2, &[("cpa", 1)]);
    fixture.advance(31_000);
    assert_eq!(fixture.grantor.status().running, 0);
    assert_eq!(
        checkouts_and_unit_ms(&mut fixture),
        (2, 30_000),
        "the time before an expiry does not count"
    );
}

#[test]
fn a_grant_that_reached_no_client_is_not_counted() {
    let mut fixture = GrantorFixture::with_lease(sets());
    let receipt = fixture.expect_granted(1, &[("cpa", 1), ("asr.tier1", 1)]);
    fixture.grantor.on_grant_undelivered(fixture.now(), &receipt);
    assert_eq!(fixture.counted_usage("cpa").get(UsageCounter::Checkouts), 0);
    assert_eq!(fixture.counted_usage("asr.tier1").get(UsageCounter::Checkouts), 0);
}

#[test]
fn requests_and_denials_are_counted_by_feature() {
    let mut fixture = GrantorFixture::with_lease(sets());
    fixture.expect_granted(1, &[("cpa", 5)]);
    let denied = fixture.checkout(2, &[("cpa", 5), ("asr.tier1", 1)]);
    assert_eq!(fixture.expect_denial(denied).reason, DenialKind::Exhausted);
    fixture.checkout(3, &[("asr.none", 1)]);
    let status = fixture.grantor.status();
    let counters_of = |feature: &str| status.counters.features[feature];
    assert_eq!((counters_of("cpa").requested, counters_of("cpa").denied), (2, 1));
    assert_eq!((counters_of("asr.tier1").requested, counters_of("asr.tier1").denied), (1, 0));
    assert_eq!(status.report.denied.values().collect::<Vec<_>>(), [&1]);
    // While units are frozen, an SDK repeats a denied request.
    let repeated = fixture.checkout(2, &[("cpa", 5), ("asr.tier1", 1)]);
    fixture.expect_denial(repeated);
    assert_eq!(fixture.counted_usage("cpa").get(UsageCounter::DeniedExhausted), 1);
}

const OVERRUN: EngineUsage = EngineUsage { overrun_ms: 40, uncounted_ms: 0 };

/// The overrun that was counted with a feature, which must be all overrun.
fn counted_overrun_ms(fixture: &mut GrantorFixture, feature: &str) -> u64 {
    let overrun_ms = fixture.counted_usage(feature).get(UsageCounter::OverrunMilliseconds);
    assert_eq!(overrun_ms, fixture.grantor.status().counters.overrun_ms);
    overrun_ms
}

/// A receipt of node 2 for one unit of this pool.
fn remote_receipt(pool: PoolId) -> Vec<u8> {
    let line = ReceiptLine { pool, allocation: AllocationId(77), units: Units::ONE };
    make_receipt(2, Epoch(50), 1, &[line])
}

fn sets() -> Vec<LicenseSet> {
    let western = with_home("west", production_set("western", &[("tts", 5)]));
    vec![production_set("all", &[("asr.tier1", 5), ("cpa", 5)]), western]
}
