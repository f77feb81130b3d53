//! Operators' orders are idempotent: a retry, for example after a lost response, succeeds again.
//!
//! The test sends each order twice to a real cluster of two nodes. `was_so` in a response means
//! that the order was already in force.

use std::fmt::Debug;

use leasehold_ledger::id::ClusterId;
use leasehold_local_cluster::vendor;
use leasehold_types::entitlement::SigningKey;
use leasehold_wire::v1;
use leasehold_wire::v1::failover_client::FailoverClient;

use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn an_order_that_is_in_force_already_succeeds_again() {
    let (_data_dirs, [first, second]) = start_cluster().await;
    let mut admin = first.admin().await;
    let installed =
        admin.show_entitlement(v1::ShowEntitlementRequest {}).await.unwrap().into_inner();
    let cluster = ClusterId(installed.cluster_id[..].try_into().unwrap());
    let spare = vendor::backup_set("spare", &["site-2"], [("asr.tier1", UNITS)]).unwrap();
    let entitlement = vendor::entitlement(cluster, 2, vec![spare]).unwrap();
    let entitlement = entitlement.sign(&SigningKey::from_bytes(&[7; 32])).into();
    let install = v1::InstallEntitlementRequest { entitlement, force: true, ..Default::default() };
    let mut failover = FailoverClient::connect(format!("http://{}", first.admin)).await.unwrap();

    let site = "site-2".to_owned();
    let set = "spare".to_owned();
    let for_an_hour = v1::DrainSiteRequest { for_ms: 3_600_000, ..Default::default() };
    let drain = v1::DrainSiteRequest { site: site.clone(), ..for_an_hour };
    let resume = v1::ResumeSiteRequest { site, ..Default::default() };
    let activate = v1::ActivateSetRequest { set: set.clone(), ..Default::default() };
    let stand_down = v1::StandDownSetRequest { set: set.clone(), ..Default::default() };
    let manual = v1::Placement { activate: v1::Mode::Manual.into(), ..v1::Placement::default() };
    let place = v1::PlaceSetRequest { set, placement: Some(manual), ..Default::default() };
    let fence = v1::FenceNodeRequest { node_id: 2, ..Default::default() };
    let unfence = v1::UnfenceNodeRequest { node_id: 2, ..Default::default() };
    let promote = v1::PromoteNodeRequest { node_id: 2, ..Default::default() };

    send_twice(async || admin.install_entitlement(install.clone()).await).await;
    let [initial, retry] = send_twice(async || failover.drain_site(drain.clone()).await).await;
    assert_eq!((initial.was_so, retry.was_so), (false, true));
    let [initial, retry] = send_twice(async || failover.resume_site(resume.clone()).await).await;
    assert_eq!((initial.was_so, retry.was_so), (false, true));
    send_twice(async || failover.activate_set(activate.clone()).await).await;
    let [initial, retry] =
        send_twice(async || failover.stand_down_set(stand_down.clone()).await).await;
    assert_eq!((initial.was_so, retry.was_so), (false, true));
    // A placement is a compare-and-swap, so the second request names the number of the first.
    failover.place_set(place.clone()).await.unwrap();
    let after = admin.list_sets(v1::ListSetsRequest {}).await.unwrap().into_inner().sets;
    let after = after[0].placed.as_ref().unwrap().number;
    let retry = v1::PlaceSetRequest { after, ..place };
    failover.place_set(retry).await.unwrap();
    send_twice(async || admin.fence_node(fence.clone()).await).await;
    let [initial, retry] = send_twice(async || admin.unfence_node(unfence.clone()).await).await;
    assert_eq!((initial.was_so, retry.was_so), (false, true));
    send_twice(async || admin.promote_node(promote.clone()).await).await;
    second.stop().await;
    first.stop().await;
}

/// Sends an order twice, and returns both responses. Both must succeed.
async fn send_twice<T: Debug>(
    mut order: impl AsyncFnMut() -> Result<tonic::Response<T>, tonic::Status>,
) -> [T; 2] {
    [order().await.unwrap().into_inner(), order().await.unwrap().into_inner()]
}
