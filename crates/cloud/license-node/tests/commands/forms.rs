//! The operations behind the forms of the pages, when a form is sent twice or from a stale page.

use leasehold_office::calendar::Month;
use leasehold_office::operations::Office;
use leasehold_office::operations::customers::{CustomerChange, codes_fingerprint};
use leasehold_office::operations::delivery::Delivery;
use leasehold_office::operations::orders::{OrderConditions, OrderRequest};
use leasehold_office::operations::submission::Submission;
use leasehold_office::store::VendorDatabase;
use leasehold_office::store::codes::CodeKind;

use crate::fixture::TestLicenseNode;

/// The office as a new form uses it, whose page has shown `fingerprint`.
async fn form(node: &TestLicenseNode, fingerprint: &str) -> Office {
    let store = VendorDatabase::open(&node.path("office"), None).await.expect("the database");
    let nonce = Submission::new_nonce().expect("a nonce");
    let submission = Submission::new(&nonce, fingerprint, &()).ok();
    Office { store, actor: "ann".to_owned(), submission }
}

#[track_caller]
fn assert_rejected<T>(result: anyhow::Result<T>, expected: &str) {
    let error = result.err().expect("a rejection").to_string();
    assert!(error.contains(expected), "{error}");
}

#[tokio::test]
async fn a_repeated_form_gets_its_code_again_until_a_colleague_replaces_it_knowingly() {
    let node = TestLicenseNode::open();
    let store = form(&node, "").await.store;
    let shown =
        async || codes_fingerprint(&mut store.read().await.unwrap(), 1, true).await.unwrap();
    let (own, stale) = (form(&node, &shown().await).await, form(&node, &shown().await).await);
    let make = async |office: &Office| {
        office.issue_code(1, CodeKind::Spare).await.map(|issued| issued.code.to_string())
    };
    let code = make(&own).await.unwrap();
    assert_rejected(make(&stale).await, "a code was made");
    assert_eq!(make(&own).await.unwrap(), code);
    assert_ne!(make(&form(&node, &shown().await).await).await.unwrap(), code);
    assert_rejected(make(&own).await, "replaced");
}

#[tokio::test]
async fn a_repeated_order_of_a_legacy_installation_gets_its_code_again() {
    let node = TestLicenseNode::open();
    let _database = node.execute("UPDATE installations SET legacy = 'old'").await;
    let order = OrderRequest {
        reference: "more".into(),
        changes: Vec::new(),
        contact_days: Some(90),
        customer: None,
    };
    let conditions = OrderConditions { fingerprint: None, accepts_losses: false, may_repeat: true };
    let place = async |office: &Office| {
        let delivery = office.place_order(1, &order, conditions).await.unwrap().delivery;
        let Delivery::Migration(code) = delivery else { panic!("no migration") };
        code.map(|code| code.to_string())
    };
    let own = form(&node, "").await;
    let code = place(&own).await.unwrap();
    assert_eq!(place(&own).await, Some(code));
    assert_eq!(place(&form(&node, "").await).await, None);
}

#[tokio::test]
async fn neither_a_stale_form_nor_a_repeated_one_erases_a_change_of_a_customer() {
    let node = TestLicenseNode::open();
    let shown = form(&node, "").await.customer(1).await.unwrap().fingerprint().unwrap();
    let change = || CustomerChange { name: None, contact: Some("Bob".into()), external_id: None };
    let own = form(&node, &shown).await;
    own.change_customer(1, change()).await.unwrap();
    node.type_in("customer keep Bank --contact Eve");
    assert_rejected(form(&node, &shown).await.change_customer(1, change()).await, "has changed");
    assert_eq!(own.change_customer(1, change()).await.unwrap().contact, "Eve");
}

#[tokio::test]
async fn a_month_is_closed_as_it_was_shown_and_a_former_name_finds_its_rows() {
    let node = TestLicenseNode::of_release("1-609a143");
    let office = form(&node, "").await;
    let month: Month = "2026-12".parse().unwrap();
    let stale = office.preview_statement(month).await.unwrap();
    let name = &stale.rows[0].account.customer;
    node.run(&["customer", "rename", name, "Former"]);
    let stale = form(&node, &stale.fingerprint().unwrap()).await;
    assert_rejected(stale.close_statement(month).await, "has changed");

    let shown = office.preview_statement(month).await.unwrap().fingerprint().unwrap();
    let own = form(&node, &shown).await;
    let closed = own.close_statement(month).await.unwrap();
    assert_eq!(own.close_statement(month).await.unwrap().closed_at, closed.closed_at);
    assert_rejected(form(&node, &shown).await.close_statement(month).await, "are closed");

    node.type_in("customer rename Former Present");
    for text in ["Former", "form", "Present"] {
        assert_eq!(
            Vec::from_iter(office.find_customers(&closed, text).await.unwrap()),
            ["Present"]
        );
    }
    assert!(!office.statement(month, Some("Former")).await.unwrap().rows.is_empty());
}

#[tokio::test]
async fn the_filter_of_a_statement_finds_more_customers_than_a_page_of_the_search() {
    let node = TestLicenseNode::open();
    let office = Office { submission: None, ..form(&node, "").await };
    for number in 0..30 {
        office.add_customer(&format!("Shop {number}"), "", None).await.unwrap();
    }
    let statement = office.preview_statement("2026-01".parse().unwrap()).await.unwrap();
    assert_eq!(office.find_customers(&statement, "shop").await.unwrap().len(), 30);
}

#[test]
fn a_terminal_is_asked_before_the_first_statement_only() {
    let node = TestLicenseNode::open();
    let close = |month, answer| node.run_on_terminal(&["statement", "close", month], answer);
    let screen = close("2016-01", "n");
    assert!(screen.contains("billing begins with 2016-01") && screen.contains("was not closed"));
    assert!(close("2026-01", "y").contains("statement 2026-01, closed"));
    assert!(close("2026-02", "n").contains("statement 2026-02, closed"));
}
