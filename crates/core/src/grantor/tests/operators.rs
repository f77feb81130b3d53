//! What operators learn: the last denials, who holds units, and what a checkout would be told.

use super::harness::*;
use crate::grantor::CallerOutcome;
use crate::grantor::message::{CheckoutItem, DenialKind};
use crate::id::ClientId;
use crate::ledger::tests::fixture::*;
use crate::limits::FEATURES_PER_CHECKOUT_MAX;

/// Longer than a denied caller has time to come back.
const AFTER_RETRY_WINDOW_MS: u64 = 11_000;

fn item_for_client(client: u64, request: u64) -> CheckoutItem {
    CheckoutItem { client: ClientId(client), ..checkout_item(request, &[("cpa", 1)]) }
}

/// The client, how often it was denied, and what became of its caller.
fn denial_summaries(bench: &GrantorFixture) -> Vec<(u64, u32, CallerOutcome)> {
    let denied = bench.grantor.denied_checkouts().into_iter();
    denied.map(|it| (it.client.0, it.denial_count, it.outcome)).collect()
}

fn unserved_caller_count(bench: &mut GrantorFixture) -> u64 {
    bench.grantor.status().report.unserved_callers.values().sum()
}

#[test]
fn a_request_that_is_granted_soon_after_its_denials_is_one_caller_that_did_not_go_without() {
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 2)])]);
    let held = bench.expect_granted(1, &[("cpa", 1)]);
    bench.submit(item_for_client(7, 2));
    for _ in 0..3 {
        for request in [70, 71] {
            bench.submit(item_for_client(7, request));
            bench.advance(500);
        }
    }
    let undecided = CallerOutcome::Undecided;
    assert_eq!(denial_summaries(&bench), [(7, 3, undecided), (7, 3, undecided)]);
    assert!(bench.grantor.status().report.unserved_callers.is_empty());
    bench.checkin(&held);
    bench.submit(item_for_client(7, 70));
    bench.advance(AFTER_RETRY_WINDOW_MS);
    // The first denial was three seconds before, because each attempt took half a second.
    assert_eq!(
        denial_summaries(&bench),
        [(7, 3, CallerOutcome::GrantedAfterMs(3_000)), (7, 3, CallerOutcome::Unserved)]
    );
    assert_eq!(unserved_caller_count(&mut bench), 1);
}

#[test]
fn only_a_client_that_held_nothing_can_ask_again_with_another_request_id() {
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 3)])]);
    let held = bench.expect_granted(1, &[("cpa", 2)]);
    bench.submit(item_for_client(7, 70));
    for (client, request) in [(7, 71), (8, 80)] {
        bench.submit(item_for_client(client, request));
        bench.advance(500);
    }
    bench.checkin(&held);
    bench.submit(item_for_client(7, 72));
    bench.submit(item_for_client(8, 81));
    bench.advance(AFTER_RETRY_WINDOW_MS);
    assert_eq!(
        denial_summaries(&bench),
        [(7, 1, CallerOutcome::Unserved), (8, 1, CallerOutcome::GrantedAfterMs(500))]
    );
}

/// All engines of a fleet may have one name, and hold nothing.
#[test]
fn each_caller_of_a_client_that_never_gets_a_license_is_counted() {
    const CALLERS: u64 = 1_200;
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 1)])]);
    for request in 1..=CALLERS {
        bench.submit(CheckoutItem {
            client: ClientId(request / 100),
            ..checkout_item(request, &[("cpa", 2)])
        });
    }
    bench.advance(AFTER_RETRY_WINDOW_MS);
    assert_eq!(
        (unserved_caller_count(&mut bench), denial_summaries(&bench).len()),
        (CALLERS, 1_000)
    );
    assert_eq!([1, 2].map(|client| bench.grantor.knows_client(ClientId(client))), [false, true]);
}

#[test]
fn a_denied_request_with_too_many_lines_takes_little_memory() {
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 1)])]);
    bench.submit(checkout_item(1, &[("cpa", 1); 1_000]));
    assert_eq!(bench.grantor.denied_checkouts()[0].lines.len(), FEATURES_PER_CHECKOUT_MAX);
}

#[test]
fn a_caller_that_is_sent_to_another_node_is_not_counted_here() {
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 1)])]);
    bench.grantor.drain(bench.now());
    let ticket = bench.submit(item_for_client(7, 1));
    assert_eq!(bench.expect_denial(ticket), plain_denial(DenialKind::Draining));
    bench.advance(AFTER_RETRY_WINDOW_MS);
    assert_eq!(denial_summaries(&bench), [(7, 1, CallerOutcome::RetriedElsewhere)]);
    assert!(bench.grantor.status().report.unserved_callers.is_empty());
}

#[test]
fn the_book_is_read_part_by_part_and_each_checkout_once() {
    const CHECKOUTS: u64 = 5_000;
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", CHECKOUTS)])]);
    for request in 1..=CHECKOUTS {
        let ticket = bench.next_ticket();
        bench.grantor.handle_checkout(bench.now(), item_for_client(request, request), ticket);
    }
    bench.run_effects();
    let mut clients = Vec::new();
    let (mut from, mut parts) = (Some(0), 0);
    while let Some(position) = from {
        let part = bench.grantor.read_checkout_page(position);
        clients.extend(part.checkouts.iter().map(|held| held.client.0));
        (from, parts) = (part.next, parts + 1);
    }
    clients.sort_unstable();
    assert!(clients.into_iter().eq(1..=CHECKOUTS));
    assert_eq!(parts, 2);
}
