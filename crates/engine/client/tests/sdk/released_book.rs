//! An API compatibility test for `leasehold_client::book`, the name under which release 0.2.0
//! exports the client's state machine. It uses every name of that module as a program of that
//! release would: it builds each struct with all of its fields, and names each variant. Programs
//! like it must compile with every later version, so change nothing here.

#![expect(deprecated, reason = "the deprecated names are what this file tests")]

use std::sync::Arc;

use leasehold_client::Usage;
// A type alias would break this import of a variant.
use leasehold_client::book::Items::Health;
use leasehold_client::book::{
    Answers, Book, Call, CallFailed, CallId, Items, Key, NodeIndex, Notice, Patience, ReportAnswer,
    Router, Terms, Unreported,
};
use leasehold_proto::v1::{
    CheckinAnswer, CheckoutAnswer, CheckoutLine, Granted, ReportResponse, checkout_answer,
};

#[test]
fn a_program_that_drives_the_book_of_release_0_2_compiles_and_works() {
    let patience = Patience { call_ms: 2_000, checkout_ms: 5_000 };
    let mut book = Book::new(patience, Router::new(&[true], 2_000, 1), 1);
    let remote_node: NodeIndex = book.add_node(false);
    let lines = vec![CheckoutLine { feature: "cpa".to_owned(), units: 1 }];
    let terms = Terms { lines, wait_ms: 0, build_date: String::new() };
    let key: Key = book.checkout(0, terms).unwrap();
    assert_eq!(book.counts(), [1, 0, 0, 0]);

    // The first attempt fails, and the other node grants the retry.
    let id: CallId = book.take_calls().remove(0).id;
    book.on_call_ended(0, id, Err(CallFailed { was_not_done: true, detail: String::new() }));
    let Call { id, node, deadline_ms, items } = book.take_calls().remove(0);
    assert_eq!((node, deadline_ms), (remote_node, 2_000));
    assert!(matches!(items, Items::Checkout(_)));
    let granted = Granted { receipt: "receipt".into(), valid_for_ms: 30_000, takes_reports: true };
    let answer = CheckoutAnswer { answer: Some(checkout_answer::Answer::Granted(granted)) };
    book.on_call_ended(0, id, Ok(Answers::Checkout(vec![answer])));
    assert_eq!(book.take_notices(), [Notice::Granted { key, sent_ms: 0, valid_until_ms: 29_700 }]);
    assert!(book.next_wake().is_some());
    book.tick(1);

    // The check-in and the usage report complete the session.
    let unreported: Arc<Unreported> = book.unreported(key).unwrap();
    unreported.add("cpa", Usage { recognitions: 0, syntheses: 0, cpa_results: 1 });
    book.depart(1, key);
    book.hurry_reports(1);
    assert!(book.has_endings() && book.is_reporting(1));
    for call in book.take_calls() {
        book.on_call_ended(2, call.id, Ok(answer_to(&call.items)));
    }
    let checked_in = Notice::CheckedIn { key, result: Ok(()) };
    assert_eq!(book.take_notices(), [Notice::Ended { key }, checked_in]);
    assert!(book.is_empty() && !book.is_reporting(2));
}

fn answer_to(items: &Items) -> Answers {
    match items {
        Items::Checkout(_) => Answers::Checkout(Vec::new()),
        Items::Renew(_) => Answers::Renew(Vec::new()),
        Items::Checkin(_) => Answers::Checkin(vec![CheckinAnswer::default()]),
        Health => Answers::Health { is_serving: true },
        Items::Report { number: _, items: _, age_ms: _ } => {
            Answers::Report(ReportAnswer::Counted(ReportResponse::default()))
        }
    }
}

/// Compiled, and never called.
#[expect(dead_code)]
fn remaining_names(notice: &Notice, answer: &ReportAnswer) -> Call {
    match notice {
        Notice::Granted { key: _, sent_ms: _, valid_until_ms: _ }
        | Notice::Extended { key: _, valid_until_ms: _ }
        | Notice::Lapsed { key: _, since_ms: _, denied: _ }
        | Notice::Refused { key: _, error: _ }
        | Notice::Ended { key: _ }
        | Notice::CheckedIn { key: _, result: _ }
        | Notice::Uncounted { feature: _, reason: _ } => {}
    }
    match answer {
        ReportAnswer::Counted(_) | ReportAnswer::Refused { detail: _ } => {}
    }
    Call { id: 1, node: 0, deadline_ms: 2_000, items: Health }
}
