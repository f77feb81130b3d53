//! Alerts on licenses, certificates and clients: one node is enough.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use leasehold_cluster_tests::{
    CallPattern, Cluster, EngineGroup, http_get, wait_for_running_calls, wait_until,
};
use leasehold_core::entitlement::LicenseSet;
use leasehold_core::id::NodeId;
use leasehold_local_cluster::ca::{CertificateSubject, DevelopmentCa, ValidityPeriod};
use leasehold_local_cluster::vendor::production_set;
use leasehold_proto::v1;
use leasehold_transport::Identity;
use tonic::codegen::Bytes;
use tonic::transport::{ClientTlsConfig, Endpoint};

use super::{MonitoredCluster, cluster_settings, date_in_days, set_with_renewal};

const FEATURE: &str = "asr.tier1";
const CALL: &[(&str, u64)] = &[(FEATURE, 1)];
const UNITS: usize = 5;
const LONG_CALLS: CallPattern = CallPattern {
    features: CALL,
    concurrent_calls: 1,
    duration_range_ms: (600_000, 600_000),
    wait_ms: 0,
};
const TIMEOUT: Duration = Duration::from_secs(10);
const DAY: Duration = Duration::from_secs(86_400);

#[tokio::test(flavor = "multi_thread")]
async fn alerts_on_licenses_fire_at_a_real_node_and_resolve() {
    let mut cluster = Cluster::prepare(cluster_settings());
    cluster.start_node(1);
    cluster.bootstrap().await;
    let mut watched = MonitoredCluster::new(cluster, 1);
    let mut engines = EngineGroup::new();
    engines.add(UNITS, &watched.cluster.engine_config(&[1], "site-1"), LONG_CALLS);
    let nothing_to_lend =
        ["LeaseholdDenied", "LeaseholdEntitlementMissing", "LeaseholdNodeNotReady"];
    watched.expect_alerts("no entitlement is installed", &nothing_to_lend).await;

    watched.cluster.install_features(&[(FEATURE, UNITS as u64)]).await;
    wait_for_running_calls(engines.use_log(), UNITS, TIMEOUT).await;
    watched.expect_alerts("all units are in use, and no engine is denied", &[]).await;
    let mut denied = engines.successor_group();
    denied.add(1, &watched.cluster.engine_config(&[1], "site-1"), LONG_CALLS);
    watched.expect_alerts("an engine is denied", &["LeaseholdPoolExhausted"]).await;
    denied.stop().await;
    engines.stop().await;
    watched.expect_alerts("the engines have stopped", &[]).await;

    watched.cluster.install_sets(vec![set_ending_in(10)]).await;
    watched.expect_alerts("the contract ends in ten days", &["LeaseholdSetEnds"]).await;
    watched.cluster.install_sets(set_with_renewal(&set_ending_in(300), 10).to_vec()).await;
    watched.expect_alerts("it ends in ten days, and another set replaces its units", &[]).await;
    watched.cluster.install_sets(vec![set_ending_in(-1)]).await;
    let ended = ["LeaseholdSetEnded", "LeaseholdSetEnds"];
    watched.expect_alerts("the contract ended yesterday", &ended).await;
}

fn set_ending_in(days: i64) -> LicenseSet {
    let end = date_in_days(days);
    let set = production_set("production", None, [(FEATURE, UNITS as u64)]).unwrap();
    LicenseSet { contract_end: end, maintenance_until: end, ..set }
}

/// The node is not ready once its certificate has expired, because no engine can connect to it.
#[tokio::test(flavor = "multi_thread")]
async fn alerts_on_certificates_fire_before_and_after_one_expires() {
    let cluster = Cluster::start(cluster_settings(), 1, &[(FEATURE, 5)]).await;
    let mut watched = MonitoredCluster::new(cluster, 1);
    let authority = DevelopmentCa::create("Renewed", ValidityPeriod::days(300)).unwrap();
    watched.cluster.trust_ca(&authority);
    renew_certificate(&mut watched.cluster, &authority, 5 * DAY);
    watched
        .expect_alerts("the certificate expires in five days", &["LeaseholdCertificateExpires"])
        .await;

    renew_certificate(&mut watched.cluster, &authority, Duration::from_secs(3));
    let http = watched.cluster.layout(1).ports.http;
    wait_until("the page says that the certificate has expired", TIMEOUT, async || {
        let (status, page) = http_get(http, "/readyz").await?;
        (status == 503 && page.contains("node-1.pem has expired on")).then_some(())
    })
    .await;
    let expired = ["LeaseholdCertificateExpires", "LeaseholdNodeNotReady"];
    watched.expect_alerts("the certificate has expired", &expired).await;
    renew_certificate(&mut watched.cluster, &authority, 200 * DAY);
    watched.expect_alerts("the certificate was renewed", &[]).await;
}

fn renew_certificate(cluster: &mut Cluster, authority: &DevelopmentCa, good_for: Duration) {
    let now = SystemTime::now();
    let subject = CertificateSubject {
        identity: Identity::for_node(NodeId(1), "node-1"),
        hosts: vec!["127.0.0.1".to_owned()],
        validity: ValidityPeriod { from: now - 60 * DAY, until: now + good_for },
    };
    let issued = authority.issue(&subject).unwrap();
    let certs = cluster.path("certs");
    std::fs::write(certs.join("node-1-key.pem"), issued.key).unwrap();
    std::fs::write(certs.join("node-1.pem"), issued.certificate).unwrap();
    cluster.process(1).send_sighup();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute: make slow T=alerts"]
async fn alerts_on_clients_and_their_usage_fire_at_a_real_node_and_resolve() {
    let mut cluster = Cluster::prepare(cluster_settings());
    let config = cluster.layout(1).config_path();
    let text = std::fs::read_to_string(&config).unwrap();
    std::fs::write(&config, text.replace("[engines]\n", "[engines]\nconnections_max = 10\n"))
        .unwrap();
    cluster.form(1, &[(FEATURE, 5)]).await;
    let mut watched = MonitoredCluster::new(cluster, 1);
    watched.expect_alerts("all is well", &[]).await;

    report_usage(&mut watched.cluster, 5_000).await;
    watched.expect_alerts("an engine went on without a license", &["LeaseholdOverrun"]).await;
    watched.expect_alerts("it has a license again", &[]).await;

    let engines = watched.cluster.layout(1).ports.engines;
    let crowd = tokio::spawn(keep_connecting(engines, watched.cluster.client_tls("engine")));
    watched.expect_alerts("a client opens too many connections", &["LeaseholdClientAtLimit"]).await;
    crowd.abort();
    watched.expect_alerts("it has stopped", &[]).await;

    let knocks = tokio::spawn(keep_connecting(engines, tls_with_other_ca()));
    watched.expect_alerts("a client distrusts the node", &["LeaseholdCertificatesRejected"]).await;
    knocks.abort();
    watched.expect_alerts("it has gone", &[]).await;

    let journal = watched.cluster.layout(1).data_dir().join("usage");
    let aside = journal.with_extension("aside");
    std::fs::rename(&journal, &aside).unwrap();
    std::fs::write(&journal, "no directory").unwrap();
    report_usage(&mut watched.cluster, 0).await;
    watched.expect_alerts("the journal can't be written", &["LeaseholdUsageUnsaved"]).await;
    std::fs::remove_file(&journal).unwrap();
    std::fs::rename(&aside, &journal).unwrap();
    watched.expect_alerts("the journal can be written again", &[]).await;
}

/// Keeps the newest connections open. The node accepts fewer from one client.
async fn keep_connecting(engines: SocketAddr, tls: ClientTlsConfig) {
    let endpoint = Endpoint::from_shared(format!("https://{engines}")).unwrap();
    let endpoint = endpoint.tls_config(tls).unwrap();
    let mut open = VecDeque::new();
    let mut ticks = tokio::time::interval(Duration::from_millis(100));
    loop {
        ticks.tick().await;
        open.push_back(endpoint.connect().await);
        if open.len() > 20 {
            open.pop_front();
        }
    }
}

/// Checks units out, and returns the receipt.
pub(super) async fn checkout(cluster: &mut Cluster, units: u64) -> Bytes {
    let mut engine = cluster.licensing_client(1).await;
    let lines = vec![v1::CheckoutLine { feature: FEATURE.to_owned(), units }];
    let request_id = leasehold_client::new_request_id().unwrap().to_vec().into();
    let item = v1::CheckoutItem { request_id, lines, ..v1::CheckoutItem::default() };
    let request = v1::CheckoutRequest { items: vec![item], ..v1::CheckoutRequest::default() };
    let answer = engine.checkout(request).await.unwrap().into_inner().answers.remove(0).answer;
    let Some(v1::checkout_answer::Answer::Granted(granted)) = answer else { panic!("{answer:?}") };
    granted.receipt
}

/// An engine makes a call, and reports its work and for how long it had no license.
async fn report_usage(cluster: &mut Cluster, overrun_ms: u64) {
    let receipt = checkout(cluster, 1).await;
    let usage =
        v1::FeatureUsage { feature: FEATURE.to_owned(), recognitions: 3, ..Default::default() };
    let item = v1::CheckinItem { receipt, usage: vec![usage], overrun_ms };
    let request = v1::CheckinRequest { items: vec![item], ..v1::CheckinRequest::default() };
    cluster.licensing_client(1).await.checkin(request).await.unwrap();
}

/// A client that trusts only another authority.
fn tls_with_other_ca() -> ClientTlsConfig {
    let authority = DevelopmentCa::create("Another", ValidityPeriod::days(1)).unwrap();
    ClientTlsConfig::new().ca_certificate(tonic::transport::Certificate::from_pem(authority.pem()))
}
