//! Tests of the list of who holds units, which a grantor gives to operators.

use super::harness::*;
use crate::grantor::message::CheckoutItem;
use crate::id::ClientId;
use crate::ledger::tests::fixture::*;

fn item_for_client(client: u64, request: u64) -> CheckoutItem {
    CheckoutItem { client: ClientId(client), ..checkout_item(request, &[("cpa", 1)]) }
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
