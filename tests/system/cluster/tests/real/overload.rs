//! A fault for the tests of the example clients: it triggers a node's backpressure. A node limits
//! the request items that one client may have in flight. This module fills that quota with requests
//! that wait for a unit, so that the node rejects the client's other requests.

use std::time::Duration;

use leasehold_cluster_tests::{Cluster, wait_until};
use leasehold_types::limits::{ITEMS_IN_FLIGHT_MAX, ITEMS_PER_REQUEST_MAX};
use leasehold_wire::v1;
use leasehold_wire::v1::licensing_client::LicensingClient;
use tokio::task::JoinSet;
use tonic::Code;
use tonic::transport::Channel;

/// The cluster must have one unit of this feature, for which the requests wait.
pub(crate) const SCARCE_FEATURE: (&str, u64) = ("cpa", 1);
/// How long the requests wait. They are all at the node after a part of this time.
const QUEUE_WAIT: Duration = Duration::from_secs(5);

/// Sends so many requests to node `id` that it rejects all others of this client. Returns when the
/// node has answered them, after a few seconds. All engines of the test count as this client,
/// because they have the same certificate.
pub(crate) async fn overload(cluster: &mut Cluster, id: u64) {
    let client = cluster.licensing_client(id).await;
    // This request gets the unit, so the others wait.
    send_waiting_request(client.clone(), 1, Duration::ZERO).await;
    let mut in_flight = JoinSet::new();
    let mut send_more = |items| {
        in_flight.spawn(send_waiting_request(client.clone(), items, QUEUE_WAIT));
    };
    // A client may have half of what other clients leave.
    (0..ITEMS_IN_FLIGHT_MAX / 2 / ITEMS_PER_REQUEST_MAX)
        .for_each(|_| send_more(ITEMS_PER_REQUEST_MAX));
    // Fill the rest of the quota with ever smaller requests, until a probe is rejected. Small ones may overtake
    // the large ones, and leave any rest, so the sizes repeat.
    wait_until("the node refuses more requests of this client", QUEUE_WAIT, async || {
        (0..ITEMS_PER_REQUEST_MAX.ilog2()).rev().for_each(|exponent| send_more(1 << exponent));
        let renewals = vec![v1::RenewItem::default()];
        let request = v1::RenewRequest { items: renewals, ..v1::RenewRequest::default() };
        let answer = client.clone().renew(request).await;
        answer.is_err_and(|status| status.code() == Code::ResourceExhausted).then_some(())
    })
    .await;
    in_flight.join_all().await;
}

/// Sends a request with `item_count` items. The first item waits for the scarce unit, and the node
/// answers all items together. The others are empty, so that they cost the node little.
async fn send_waiting_request(
    mut client: LicensingClient<Channel>,
    item_count: usize,
    wait: Duration,
) {
    let (feature, units) = SCARCE_FEATURE;
    let waiting_item = v1::CheckoutItem {
        request_id: leasehold_client::new_request_id().expect("random bytes").to_vec().into(),
        lines: vec![v1::CheckoutLine { feature: feature.to_owned(), units }],
        wait_ms: u64::try_from(wait.as_millis()).expect("some seconds"),
        ..v1::CheckoutItem::default()
    };
    let mut items = vec![v1::CheckoutItem::default(); item_count];
    items[0] = waiting_item;
    // The node refuses some of these requests.
    let _ = client.checkout(v1::CheckoutRequest { items, ..Default::default() }).await;
}
