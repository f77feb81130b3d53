//! What operators learn: the last denials, who holds units, and what a checkout would be told.

use super::bench::*;
use crate::desk::Caller;
use crate::desk::message::{CheckoutItem, Reason};
use crate::id::ClientId;
use crate::ledger::tests::fixture::*;
use crate::limits::FEATURES_PER_CHECKOUT_MAX;

/// Longer than a denied caller has time to come back.
const MUCH_LATER_MS: u64 = 11_000;

fn of_client(client: u64, request: u64) -> CheckoutItem {
    CheckoutItem { client: ClientId(client), ..item(request, &[("cpa", 1)]) }
}

/// The client, how often it was denied, and what became of its caller.
fn denied(bench: &Bench) -> Vec<(u64, u32, Caller)> {
    let denied = bench.desk.denied_checkouts().into_iter();
    denied.map(|it| (it.client.0, it.times, it.caller)).collect()
}

fn went_without(bench: &mut Bench) -> u64 {
    bench.desk.status().report.went_without.values().sum()
}

#[test]
fn a_request_that_is_granted_soon_after_its_denials_is_one_caller_that_did_not_go_without() {
    let mut bench = Bench::open(vec![set("all", &[("cpa", 2)])]);
    let held = bench.granted(1, &[("cpa", 1)]);
    bench.ask(of_client(7, 2));
    for _ in 0..3 {
        for request in [70, 71] {
            bench.ask(of_client(7, request));
            bench.pass(500);
        }
    }
    let undecided = Caller::Undecided;
    assert_eq!(denied(&bench), [(7, 3, undecided), (7, 3, undecided)]);
    assert!(bench.desk.status().report.went_without.is_empty());
    bench.checkin(&held);
    bench.ask(of_client(7, 70));
    bench.pass(MUCH_LATER_MS);
    // The first denial was three seconds before, because each attempt took half a second.
    assert_eq!(denied(&bench), [(7, 3, Caller::GotItAfter(3_000)), (7, 3, Caller::WentWithout)]);
    assert_eq!(went_without(&mut bench), 1);
}

#[test]
fn only_a_client_that_held_nothing_can_ask_again_with_another_request_id() {
    let mut bench = Bench::open(vec![set("all", &[("cpa", 3)])]);
    let held = bench.granted(1, &[("cpa", 2)]);
    bench.ask(of_client(7, 70));
    for (client, request) in [(7, 71), (8, 80)] {
        bench.ask(of_client(client, request));
        bench.pass(500);
    }
    bench.checkin(&held);
    bench.ask(of_client(7, 72));
    bench.ask(of_client(8, 81));
    bench.pass(MUCH_LATER_MS);
    assert_eq!(denied(&bench), [(7, 1, Caller::WentWithout), (8, 1, Caller::GotItAfter(500))]);
}

/// All engines of a fleet may have one name, and hold nothing.
#[test]
fn each_caller_of_a_client_that_never_gets_a_license_is_counted() {
    const CALLERS: u64 = 1_200;
    let mut bench = Bench::open(vec![set("all", &[("cpa", 1)])]);
    for request in 1..=CALLERS {
        bench.ask(CheckoutItem { client: ClientId(request / 100), ..item(request, &[("cpa", 2)]) });
    }
    bench.pass(MUCH_LATER_MS);
    assert_eq!((went_without(&mut bench), denied(&bench).len()), (CALLERS, 1_000));
    assert_eq!([1, 2].map(|client| bench.desk.knows(ClientId(client))), [false, true]);
}

#[test]
fn a_denied_request_with_too_many_lines_takes_little_memory() {
    let mut bench = Bench::open(vec![set("all", &[("cpa", 1)])]);
    bench.ask(item(1, &[("cpa", 1); 1_000]));
    assert_eq!(bench.desk.denied_checkouts()[0].lines.len(), FEATURES_PER_CHECKOUT_MAX);
}

#[test]
fn a_caller_that_is_sent_to_another_node_is_not_counted_here() {
    let mut bench = Bench::open(vec![set("all", &[("cpa", 1)])]);
    bench.desk.drain(bench.now());
    let ticket = bench.ask(of_client(7, 1));
    assert_eq!(bench.denial(ticket), plain(Reason::Draining));
    bench.pass(MUCH_LATER_MS);
    assert_eq!(denied(&bench), [(7, 1, Caller::AskedElsewhere)]);
    assert!(bench.desk.status().report.went_without.is_empty());
}

#[test]
fn the_book_is_read_part_by_part_and_each_checkout_once() {
    const CHECKOUTS: u64 = 5_000;
    let mut bench = Bench::open(vec![set("all", &[("cpa", CHECKOUTS)])]);
    for request in 1..=CHECKOUTS {
        let ticket = bench.ticket();
        bench.desk.handle_checkout(bench.now(), of_client(request, request), ticket);
    }
    bench.pump();
    let mut clients = Vec::new();
    let (mut from, mut parts) = (Some(0), 0);
    while let Some(position) = from {
        let part = bench.desk.read_book(position);
        clients.extend(part.held.iter().map(|held| held.client.0));
        (from, parts) = (part.next, parts + 1);
    }
    clients.sort_unstable();
    assert!(clients.into_iter().eq(1..=CHECKOUTS));
    assert_eq!(parts, 2);
}
