//! A node rejects an invalid entitlement (the document, signed by the vendor, that lists a
//! cluster's licenses). Its error names what is wrong, and the installed entitlement stays in
//! force.
//!
//! `rejection_cases` derives each invalid document from one valid entitlement.

use leasehold_cluster_tests::{Cluster, ClusterSettings, vendor_key};
use leasehold_ledger::id::ClusterId;
use leasehold_types::entitlement::{Entitlement, SigningKey};
use leasehold_wire::v1;
use leasehold_wire::v1::admin_client::AdminClient;
use tonic::transport::Channel;

const ENTITLED: [(&str, u64); 2] = [("asr.tier1", 10), ("tts.chris", 5)];

#[tokio::test]
async fn an_entitlement_that_is_wrong_in_any_way_is_refused_and_changes_nothing() {
    let mut cluster = Cluster::start(ClusterSettings::standard(), 1, &ENTITLED).await;
    let valid = Entitlement { serial: 2, ..cluster.entitlement(&ENTITLED) };
    let mut admin = cluster.admin_client(1).await;
    let before = entitlement_state(&mut admin).await;
    for (case, envelope, expected_parts) in rejection_cases(&valid) {
        let request =
            v1::InstallEntitlementRequest { entitlement: envelope.into(), ..Default::default() };
        let status = admin.install_entitlement(request).await.expect_err(case);
        assert_eq!(status.code(), tonic::Code::InvalidArgument, "{case}: {status}");
        for part in expected_parts {
            assert!(status.message().contains(part), "{case}: no `{part}` in: {status}");
        }
        assert_eq!(entitlement_state(&mut admin).await, before, "{case}");
    }
    let request = v1::InstallEntitlementRequest {
        entitlement: valid.sign(&vendor_key()).into(),
        ..Default::default()
    };
    let installed = admin.install_entitlement(request).await.unwrap().into_inner();
    assert_eq!(installed.serial, 2, "the correct entitlement is refused afterwards");
}

/// The name of the case, the bytes to install, and the expected parts of the error.
type RejectionCase = (&'static str, Vec<u8>, &'static [&'static str]);

fn rejection_cases(valid: &Entitlement) -> Vec<RejectionCase> {
    let signed = valid.sign(&vendor_key());
    let signed_with_change = |change: &dyn Fn(&mut Entitlement)| {
        let mut entitlement = valid.clone();
        change(&mut entitlement);
        entitlement.sign(&vendor_key())
    };
    let with_more_units =
        signed_with_change(&|entitlement| entitlement.sets[0].features[0].units = 1_000);
    vec![
        ("wrong signature", with_payload_of(&signed, &with_more_units), &["wrong signature"]),
        ("unknown key", valid.sign(&SigningKey::from_bytes(&[8; 32])), &["unknown key", "trusted"]),
        (
            "the serial in force with other content",
            signed_with_change(&|entitlement| {
                (entitlement.serial, entitlement.contact_days) = (1, 90)
            }),
            &["serial 1 is not above 1"],
        ),
        (
            "other cluster",
            signed_with_change(&|entitlement| entitlement.cluster = ClusterId([9; 16])),
            &["cluster is 0909"],
        ),
        ("truncated", signed[..signed.len() / 2].to_vec(), &["cut off"]),
        ("garbage", b"garbage".to_vec(), &["not an entitlement"]),
        ("legacy", b"FEATURE asr acme 1.0 permanent 8".to_vec(), &["docs/start/migration.md"]),
        ("empty", Vec::new(), &["0 bytes"]),
        (
            "overflow of units",
            signed_with_change(&|entitlement| entitlement.sets[0].features[0].units = u64::MAX),
            &["asr.tier1", "18446744073709551615", "expected 1 to"],
        ),
        (
            "duplicate set",
            signed_with_change(&|entitlement| entitlement.sets.push(entitlement.sets[0].clone())),
            &["set `production` is listed twice"],
        ),
        (
            "duplicate feature",
            signed_with_change(&|entitlement| {
                let line = entitlement.sets[0].features[0].clone();
                entitlement.sets[0].features.push(line);
            }),
            &["feature `asr.tier1` is listed twice"],
        ),
        (
            "end before start",
            signed_with_change(&|entitlement| {
                entitlement.sets[0].contract_end = "2025-01-01".parse().unwrap()
            }),
            &["contract_end = 2025-01-01", "is before starts"],
        ),
    ]
}

/// The envelope `signed`, but with the payload of the envelope `other`.
fn with_payload_of(signed: &[u8], other: &[u8]) -> Vec<u8> {
    let mut envelope: serde_json::Value = serde_json::from_slice(signed).unwrap();
    let other: serde_json::Value = serde_json::from_slice(other).unwrap();
    envelope["payload"] = other["payload"].clone();
    serde_json::to_vec(&envelope).unwrap()
}

/// Everything that an installed entitlement changes: the entitlement itself, the units of each
/// feature, and the number of the newest event.
async fn entitlement_state(
    admin: &mut AdminClient<Channel>,
) -> (v1::ShowEntitlementResponse, Vec<(String, u64)>, u64) {
    let installed_entitlement =
        admin.show_entitlement(v1::ShowEntitlementRequest {}).await.unwrap().into_inner();
    let status = admin.status(v1::StatusRequest::default()).await.unwrap().into_inner();
    let pools = status.pools.into_iter().map(|pool| (pool.feature, pool.entitled)).collect();
    let request = v1::EventsRequest { since: 0, follow: false };
    let mut events = admin.events(request).await.unwrap().into_inner();
    let mut newest_event = 0;
    while let Some(answer) = events.message().await.unwrap() {
        // This event has nothing to do with entitlements: a node reports its build after its start.
        let event = answer.event.filter(|event| event.kind != "node.build");
        newest_event = event.map_or(newest_event, |event| event.number);
    }
    (installed_entitlement, pools, newest_event)
}
