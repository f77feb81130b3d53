//! What operators learn: the last denials, who holds units, and what a checkout would be told.

use std::collections::BTreeMap;

use super::bench::*;
use crate::desk::Caller;
use crate::desk::message::{CheckoutItem, Reason};
use crate::id::ClientId;
use crate::ledger::tests::fixture::*;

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

#[test]
fn a_caller_that_gets_its_license_soon_after_a_denial_did_not_go_without() {
    let mut bench = Bench::open(vec![set("all", &[("cpa", 1)])]);
    let held = bench.granted(1, &[("cpa", 1)]);
    for attempt in 0..3 {
        for client in [7, 8] {
            bench.ask(of_client(client, 10 * client + attempt));
            bench.pass(500);
        }
    }
    let undecided = Caller::Undecided;
    assert_eq!(denied(&bench), [(7, 3, undecided), (8, 3, undecided)]);
    assert!(bench.desk.status().report.went_without.is_empty());
    bench.checkin(&held);
    bench.ask(of_client(7, 79));
    bench.pass(MUCH_LATER_MS);
    // The first denial was three seconds before, because each attempt took half a second.
    assert_eq!(denied(&bench), [(7, 3, Caller::GotItAfter(3_000)), (8, 3, Caller::WentWithout)]);
    let without = bench.desk.status().report.went_without;
    assert_eq!(without, BTreeMap::from([("cpa".parse().unwrap(), 1)]));
}

#[test]
fn each_denial_of_a_client_with_running_calls_is_a_caller_of_its_own() {
    let mut bench = Bench::open(vec![set("all", &[("cpa", 1)])]);
    bench.ask(of_client(7, 1));
    for request in 2..4 {
        bench.ask(of_client(7, request));
        bench.pass(500);
    }
    assert_eq!(denied(&bench), [(7, 1, Caller::WentWithout), (7, 1, Caller::WentWithout)]);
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
