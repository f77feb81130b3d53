//! A client that has as much in progress at a node as one client may have.

use std::time::Duration;

use leasehold_cluster_tests::{Cluster, wait_until};
use leasehold_core::limits::{ITEMS_IN_FLIGHT_MAX, ITEMS_PER_CALL_MAX};
use leasehold_proto::v1;
use leasehold_proto::v1::licensing_client::LicensingClient;
use tokio::task::JoinSet;
use tonic::Code;
use tonic::transport::Channel;

/// The cluster must have one unit of this feature, for which the requests wait.
pub(crate) const SCARCE_FEATURE: (&str, u64) = ("cpa", 1);
/// How long the requests wait. They are all at the node after a part of this time.
const QUEUE_WAIT: Duration = Duration::from_secs(5);

/// Sends so many requests to node `id` that it refuses everything else of this client. Returns when the
/// node has answered them, after some seconds. All engines of the cluster are the same client, because
/// they have the same certificate.
pub(crate) async fn overload(cluster: &mut Cluster, id: u64) {
    let client = cluster.licensing_client(id).await;
    // This request gets the unit, so the others wait.
    send_waiting_request(client.clone(), 1, Duration::ZERO).await;
    let mut waiting = JoinSet::new();
    let mut send_more = |items| {
        waiting.spawn(send_waiting_request(client.clone(), items, QUEUE_WAIT));
    };
    // A client may have half of what other clients leave.
    (0..ITEMS_IN_FLIGHT_MAX / 2 / ITEMS_PER_CALL_MAX).for_each(|_| send_more(ITEMS_PER_CALL_MAX));
    let mut items = ITEMS_PER_CALL_MAX;
    wait_until("the node refuses more requests of this client", QUEUE_WAIT, async || {
        items = (items / 2).max(1);
        send_more(items);
        let renewals = vec![v1::RenewItem::default()];
        let request = v1::RenewRequest { items: renewals, ..v1::RenewRequest::default() };
        let answer = client.clone().renew(request).await;
        answer.is_err_and(|status| status.code() == Code::ResourceExhausted).then_some(())
    })
    .await;
    waiting.join_all().await;
}

/// Sends a request with so many items. The first item waits for the scarce unit, and the node answers all
/// items together. The others are empty, so that they cost the node little.
async fn send_waiting_request(mut client: LicensingClient<Channel>, items: usize, wait: Duration) {
    let (feature, units) = SCARCE_FEATURE;
    let waiting = v1::CheckoutItem {
        request_id: leasehold_client::new_request_id().expect("random bytes").to_vec().into(),
        lines: vec![v1::CheckoutLine { feature: feature.to_owned(), units }],
        wait_ms: u64::try_from(wait.as_millis()).expect("some seconds"),
        engine_build_date: String::new(),
    };
    let mut all = vec![v1::CheckoutItem::default(); items];
    all[0] = waiting;
    // The node refuses some of these requests.
    let _ = client.checkout(v1::CheckoutRequest { items: all, ..Default::default() }).await;
}
