//! Orders that are given twice, for example because the first answer was lost.

use std::fmt::Debug;

use leasehold_core::entitlement::SigningKey;
use leasehold_core::id::ClusterId;
use leasehold_local_cluster::vendor;
use leasehold_proto::v1;
use leasehold_proto::v1::failover_client::FailoverClient;

use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn an_order_that_is_in_force_already_succeeds_again() {
    let (_homes, [first, second]) = start_cluster().await;
    let mut admin = first.admin().await;
    let shown = admin.show_entitlement(v1::ShowEntitlementRequest {}).await.unwrap().into_inner();
    let cluster = ClusterId(shown.cluster_id[..].try_into().unwrap());
    let spare = vendor::backup_set("spare", &["site-2"], [("asr.tier1", UNITS)]).unwrap();
    let entitlement = vendor::entitlement(cluster, 2, vec![spare]).unwrap();
    let entitlement = entitlement.sign(&SigningKey::from_bytes(&[7; 32])).into();
    let install = v1::InstallEntitlementRequest { entitlement, force: true, ..Default::default() };
    let mut failover = FailoverClient::connect(format!("http://{}", first.admin)).await.unwrap();

    let (site, set) = ("site-2".to_owned(), "spare".to_owned());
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
    let [new, again] = send_twice(async || failover.drain_site(drain.clone()).await).await;
    assert_eq!((new.was_so, again.was_so), (false, true));
    let [new, again] = send_twice(async || failover.resume_site(resume.clone()).await).await;
    assert_eq!((new.was_so, again.was_so), (false, true));
    send_twice(async || failover.activate_set(activate.clone()).await).await;
    let [new, again] = send_twice(async || failover.stand_down_set(stand_down.clone()).await).await;
    assert_eq!((new.was_so, again.was_so), (false, true));
    failover.place_set(place.clone()).await.unwrap();
    let after = admin.list_sets(v1::ListSetsRequest {}).await.unwrap().into_inner().sets;
    let after = after[0].placed.as_ref().unwrap().number;
    let again = v1::PlaceSetRequest { after, ..place };
    failover.place_set(again).await.unwrap();
    send_twice(async || admin.fence_node(fence.clone()).await).await;
    let [new, again] = send_twice(async || admin.unfence_node(unfence.clone()).await).await;
    assert_eq!((new.was_so, again.was_so), (false, true));
    send_twice(async || admin.promote_node(promote.clone()).await).await;
    second.stop().await;
    first.stop().await;
}

/// Gives an order twice. Both must succeed.
async fn send_twice<T: Debug>(
    mut order: impl AsyncFnMut() -> Result<tonic::Response<T>, tonic::Status>,
) -> [T; 2] {
    [order().await.unwrap().into_inner(), order().await.unwrap().into_inner()]
}
