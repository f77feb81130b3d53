//! Limits for one client. `crates/core/tests/machines/costs.rs` measures what the requests of a
//! client cost the others.

use super::harness::*;
use crate::grantor::message::{CheckoutItem, DenialKind, GrantorResponse};
use crate::id::ClientId;
use crate::ledger::tests::fixture::*;
use crate::limits::{QUEUE_KEYS_MAX, WAITING_RETRIES_PER_REQUEST_MAX};

/// Each different need in the queue costs the grantor time, so the number of needs is limited. Client
/// 7 gets half of them, client 8 half of the others, and client 9 still finds room.
#[test]
fn a_client_may_have_half_of_the_different_needs_that_others_leave() {
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 1_000)])]);
    bench.expect_granted(1, &[("cpa", 1_000)]);
    let mut ask = |client, request, units| {
        let wanted = checkout_item(client << 32 | request, &[("cpa", units)]);
        let client = ClientId(client);
        bench.submit(with_wait(10_000, CheckoutItem { client, ..wanted }))
    };
    let most = QUEUE_KEYS_MAX as u64 / 2;
    let waits: Vec<_> = (1..=most).map(|units| ask(7, units, units)).collect();
    let more = ask(7, most + 1, most + 1);
    // Another request waits for one unit already, so this is no new need.
    let again = ask(7, most + 2, 1);
    let others: Vec<_> = (1..=most / 2).map(|units| ask(8, units, most + units)).collect();
    let too_much = ask(8, most, 2 * most);
    let third = ask(9, 1, 2 * most);
    for refused in [more, too_much] {
        assert_eq!(bench.expect_denial(refused), plain_denial(DenialKind::Exhausted));
    }
    let mut waits = waits.iter().chain(&others).chain([&again, &third]);
    assert!(waits.all(|ticket| bench.answer(*ticket).is_none()));
}

#[test]
fn only_a_limited_number_of_repeats_may_join_a_waiting_request() {
    let mut bench = GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 1)])]);
    let receipt = bench.expect_granted(1, &[("cpa", 1)]);
    let mut ask = || bench.submit(with_wait(10_000, checkout_item(2, &[("cpa", 1)])));
    let waits: Vec<_> = (0..WAITING_RETRIES_PER_REQUEST_MAX).map(|_| ask()).collect();
    let more = ask();
    assert_eq!(bench.expect_denial(more), plain_denial(DenialKind::NotReady));
    bench.checkin(&receipt);
    let is_granted = |ticket| matches!(bench.answer(ticket), Some(GrantorResponse::Granted { .. }));
    assert!(waits.into_iter().all(is_granted));
}

/// All engines with the same name or address count as one client. Without this limit, they could
/// take all units.
#[test]
fn a_client_holds_and_waits_for_at_most_the_configured_units() {
    let mut bench =
        GrantorFixture::with_lease(vec![production_set("all", &[("cpa", 9), ("asr", 9)])]);
    bench.grantor.config.max_units_per_client = Some(6);
    let mut ask = |client, request, lines: &[(&str, u64)]| {
        let item = CheckoutItem {
            client: ClientId(client),
            ..checkout_item(client << 32 | request, lines)
        };
        bench.submit(with_wait(10_000, item))
    };
    // Client 7 holds four units and waits for two.
    let held = ask(7, 1, &[("cpa", 3), ("asr", 1)]);
    let other = ask(8, 1, &[("cpa", 6)]);
    let waits = ask(7, 2, &[("cpa", 2)]);
    let more = ask(7, 3, &[("asr", 1)]);
    assert_eq!(bench.expect_denial(more), plain_denial(DenialKind::Quota));
    let receipt_of = |bench: &GrantorFixture, ticket| match bench.answer(ticket) {
        Some(GrantorResponse::Granted { receipt, .. }) => receipt.clone(),
        other => panic!("{other:?}"),
    };
    let [held, other] = [held, other].map(|ticket| receipt_of(&bench, ticket));
    bench.checkin(&held);
    let waited = receipt_of(&bench, waits);
    bench.checkin(&waited);
    bench.checkin(&other);
    // Units that the client has given back don't count.
    let all = bench.submit(CheckoutItem { client: ClientId(7), ..checkout_item(9, &[("cpa", 6)]) });
    receipt_of(&bench, all);
}
