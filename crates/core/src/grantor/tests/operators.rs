//! Tests of the diagnostics that a grantor (the part of a node that grants license units to
//! clients) gives to operators: recent denials, and who holds units.
//!
//! A denied request is not always a lost phone call, because the client may retry and succeed. So
//! the grantor groups denials by *caller* (one request with its retries), and records whether the
//! caller was served in the end. Each test drives the grantor of node 1 through [`GrantorFixture`],
//! with a real ledger and a manual clock.

use super::harness::*;
use crate::grantor::CallerOutcome;
use crate::grantor::message::{CheckoutItem, DenialKind};
use crate::id::ClientId;
use crate::ledger::tests::fixture::*;
use crate::limits::FEATURES_PER_CHECKOUT_MAX;

/// Longer than the window in which a retry still counts as the same caller.
const AFTER_RETRY_WINDOW_MS: u64 = 11_000;

fn item_for_client(client: u64, request: u64) -> CheckoutItem {
    CheckoutItem { client: ClientId(client), ..checkout_item(request, &[("cpa", 1)]) }
}

/// For each denied caller: the client, the number of denials, and the outcome.
fn denial_summaries(fixture: &GrantorFixture) -> Vec<(u64, u32, CallerOutcome)> {
    let denials = fixture.grantor.denied_checkouts().into_iter();
    denials.map(|denial| (denial.client.0, denial.denial_count, denial.outcome)).collect()
}

fn unserved_caller_count(fixture: &mut GrantorFixture) -> u64 {
    fixture.grantor.status().report.unserved_callers.values().sum()
}

#[test]
fn a_request_that_is_granted_soon_after_its_denials_counts_as_one_served_caller() {
    let mut fixture = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 2)])]);
    let receipt = fixture.expect_granted(1, &[("cpa", 1)]);
    fixture.submit(item_for_client(7, 2));
    for _ in 0..3 {
        for request in [70, 71] {
            fixture.submit(item_for_client(7, request));
            fixture.advance(500);
        }
    }
    let undecided = CallerOutcome::Undecided;
    assert_eq!(denial_summaries(&fixture), [(7, 3, undecided), (7, 3, undecided)]);
    assert!(fixture.grantor.status().report.unserved_callers.is_empty());
    fixture.checkin(&receipt);
    fixture.submit(item_for_client(7, 70));
    fixture.advance(AFTER_RETRY_WINDOW_MS);
    // The first denial was three seconds before, because each attempt took half a second.
    assert_eq!(
        denial_summaries(&fixture),
        [(7, 3, CallerOutcome::GrantedAfterMs(3_000)), (7, 3, CallerOutcome::Unserved)]
    );
    assert_eq!(unserved_caller_count(&mut fixture), 1);
}

#[test]
fn only_a_client_that_held_nothing_can_retry_with_another_request_id() {
    let mut fixture = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 3)])]);
    let receipt = fixture.expect_granted(1, &[("cpa", 2)]);
    fixture.submit(item_for_client(7, 70));
    for (client, request) in [(7, 71), (8, 80)] {
        fixture.submit(item_for_client(client, request));
        fixture.advance(500);
    }
    fixture.checkin(&receipt);
    fixture.submit(item_for_client(7, 72));
    fixture.submit(item_for_client(8, 81));
    fixture.advance(AFTER_RETRY_WINDOW_MS);
    assert_eq!(
        denial_summaries(&fixture),
        [(7, 1, CallerOutcome::Unserved), (8, 1, CallerOutcome::GrantedAfterMs(500))]
    );
}

/// All engines (client programs) of a fleet may share one client name, and hold no units.
#[test]
fn each_caller_of_a_client_that_never_gets_a_license_is_counted() {
    const CALLERS: u64 = 1_200;
    let mut fixture = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 1)])]);
    for request in 1..=CALLERS {
        fixture.submit(CheckoutItem {
            client: ClientId(request / 100),
            ..checkout_item(request, &[("cpa", 2)])
        });
    }
    fixture.advance(AFTER_RETRY_WINDOW_MS);
    assert_eq!(
        (unserved_caller_count(&mut fixture), denial_summaries(&fixture).len()),
        (CALLERS, 1_000)
    );
    assert_eq!([1, 2].map(|client| fixture.grantor.knows_client(ClientId(client))), [false, true]);
}

#[test]
fn a_denied_request_with_too_many_lines_takes_little_memory() {
    let mut fixture = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 1)])]);
    fixture.submit(checkout_item(1, &[("cpa", 1); 1_000]));
    assert_eq!(fixture.grantor.denied_checkouts()[0].lines.len(), FEATURES_PER_CHECKOUT_MAX);
}

#[test]
fn a_caller_that_is_sent_to_another_node_is_not_counted_here() {
    let mut fixture = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 1)])]);
    fixture.grantor.drain(fixture.now());
    let ticket = fixture.submit(item_for_client(7, 1));
    assert_eq!(fixture.expect_denial(ticket), plain_denial(DenialKind::Draining));
    fixture.advance(AFTER_RETRY_WINDOW_MS);
    assert_eq!(denial_summaries(&fixture), [(7, 1, CallerOutcome::RetriedElsewhere)]);
    assert!(fixture.grantor.status().report.unserved_callers.is_empty());
}

#[test]
fn paging_through_the_checkout_table_returns_each_checkout_once() {
    const CHECKOUTS: u64 = 5_000;
    let mut fixture =
        GrantorFixture::with_lease(vec![production_set("all", &[("cpa", CHECKOUTS)])]);
    for request in 1..=CHECKOUTS {
        let ticket = fixture.next_ticket();
        fixture.grantor.handle_checkout(fixture.now(), item_for_client(request, request), ticket);
    }
    fixture.run_effects();
    let mut clients = Vec::new();
    let mut cursor = Some(0);
    let mut page_count = 0;
    while let Some(position) = cursor {
        let page = fixture.grantor.read_checkout_page(position);
        clients.extend(page.checkouts.iter().map(|checkout| checkout.client.0));
        cursor = page.next;
        page_count += 1;
    }
    clients.sort_unstable();
    assert!(clients.into_iter().eq(1..=CHECKOUTS));
    assert_eq!(page_count, 2);
}
