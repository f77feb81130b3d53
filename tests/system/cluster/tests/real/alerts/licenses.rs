//! Prometheus alerts on licenses, certificates and clients, each at a cluster of one node.
//!
//! Each test puts the node into a series of conditions. After each step, `expect_alerts(condition,
//! alerts)` evaluates the alert rules on the node's real metrics, and waits until exactly these
//! alerts fire. An empty list means that all alerts have resolved.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use leasehold_cluster_tests::{
    CallPattern, Cluster, ClusterSettings, EngineGroup, http_get, run_admin, run_engine_cli_as,
    wait_for_running_calls, wait_until,
};
use leasehold_ledger::id::NodeId;
use leasehold_ledger::time::Timings;
use leasehold_local_cluster::ca::{CertificateAuthority, CertificateSubject, ValidityPeriod};
use leasehold_local_cluster::vendor::production_set;
use leasehold_transport::{Identity, Role};
use leasehold_types::entitlement::LicenseSet;
use leasehold_wire::v1;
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
const DAY: Duration = Duration::from_hours(24);

#[tokio::test(flavor = "multi_thread")]
async fn alerts_on_licenses_fire_at_a_real_node_and_resolve() {
    // With a short lease, a stall of the machine would deny callers, and rightly fire an alert.
    let timings = Timings { heartbeat_ms: 300, ..Timings::default() };
    let mut cluster = Cluster::prepare(ClusterSettings { timings, ..cluster_settings() });
    cluster.start_node(1);
    cluster.bootstrap().await;
    let mut monitored = MonitoredCluster::new(cluster, 1);
    let mut engines = EngineGroup::new();
    engines.add(UNITS, &monitored.cluster.engine_config(&[1], "site-1"), LONG_CALLS);
    let no_entitlement_alerts = [
        "LeaseholdDenied",
        "LeaseholdEntitlementMissing",
        "LeaseholdNoService",
        "LeaseholdNodeNotReady",
    ];
    monitored.expect_alerts("no entitlement is installed", &no_entitlement_alerts).await;

    monitored.cluster.install_features(&[(FEATURE, UNITS as u64)]).await;
    wait_for_running_calls(engines.use_log(), UNITS, TIMEOUT).await;
    monitored.expect_alerts("all units are in use, and no engine is denied", &[]).await;
    let mut denied_engines = engines.successor_group();
    denied_engines.add(1, &monitored.cluster.engine_config(&[1], "site-1"), LONG_CALLS);
    monitored.expect_alerts("an engine is denied", &["LeaseholdPoolExhausted"]).await;
    denied_engines.stop().await;
    engines.stop().await;
    monitored.expect_alerts("the engines have stopped", &[]).await;

    monitored.cluster.install_sets(vec![set_ending_in(10)]).await;
    monitored.expect_alerts("the contract ends in ten days", &["LeaseholdSetEnds"]).await;
    monitored.cluster.install_sets(set_with_renewal(&set_ending_in(300), 10).to_vec()).await;
    monitored.expect_alerts("it ends in ten days, and another set replaces its units", &[]).await;
    monitored.cluster.install_sets(vec![set_ending_in(-2)]).await;
    // It was the only set, so no node can grant.
    let contract_ended_alerts = ["LeaseholdNoService", "LeaseholdSetEnded", "LeaseholdSetEnds"];
    monitored.expect_alerts("the contract ended two days ago", &contract_ended_alerts).await;
}

/// A license set whose contract ends in `days` days. A negative number is in the past.
fn set_ending_in(days: i64) -> LicenseSet {
    let end = date_in_days(days);
    let set = production_set("production", None, [(FEATURE, UNITS as u64)]).unwrap();
    LicenseSet { starts: set.starts.min(end), contract_end: end, maintenance_until: end, ..set }
}

/// The node is not ready once its certificate has expired, because no engine can connect to it.
#[tokio::test(flavor = "multi_thread")]
async fn alerts_on_certificates_fire_before_and_after_one_expires() {
    let cluster = Cluster::start(cluster_settings(), 1, &[(FEATURE, 5)]).await;
    let mut monitored = MonitoredCluster::new(cluster, 1);
    let ca = CertificateAuthority::create("Renewed", ValidityPeriod::days(300)).unwrap();
    monitored.cluster.trust_ca(&ca);
    renew_certificate(&mut monitored.cluster, &ca, 5 * DAY);
    monitored
        .expect_alerts("the certificate expires in five days", &["LeaseholdCertificateExpires"])
        .await;

    renew_certificate(&mut monitored.cluster, &ca, Duration::from_secs(3));
    let http = monitored.cluster.layout(1).ports.http;
    wait_until("the page says that the certificate has expired", TIMEOUT, async || {
        let (status, page) = http_get(http, "/readyz").await?;
        (status == 503 && page.contains("node-1.pem has expired on")).then_some(())
    })
    .await;
    let expired_alerts =
        ["LeaseholdCertificateExpires", "LeaseholdNoService", "LeaseholdNodeNotReady"];
    monitored.expect_alerts("the certificate has expired", &expired_alerts).await;
    renew_certificate(&mut monitored.cluster, &ca, 200 * DAY);
    monitored.expect_alerts("the certificate was renewed", &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn alerts_on_the_certificate_of_an_engine_fire_until_it_is_revoked() {
    let cluster = Cluster::start(cluster_settings(), 1, &[(FEATURE, 5)]).await;
    let mut monitored = MonitoredCluster::new(cluster, 1);
    let [ca, key] = ["certs/ca.pem", "certs/ca-key.pem"]
        .map(|file| std::fs::read_to_string(monitored.cluster.path(file)).unwrap());
    let validity =
        ValidityPeriod { from: SystemTime::now() - 365 * DAY, until: SystemTime::now() + DAY / 48 };
    let subject = CertificateSubject {
        identity: Identity::new(Role::Engine, "fleet"),
        hosts: Vec::new(),
        validity,
    };
    let issued = CertificateAuthority::from_pem(ca, &key).unwrap().issue(&subject).unwrap();
    issued.write(&monitored.cluster.path("certs"), "fleet").unwrap();
    run_engine_cli_as(&mut monitored.cluster, 1, "fleet", &["health"]).await.assert_exit(0, "");

    let alerts = ["LeaseholdClientCertificateExpires", "LeaseholdEnginesLockedOut"];
    monitored.expect_alerts("the certificate expires within the hour", &alerts).await;
    run_admin(&mut monitored.cluster, 1, &["certs", "revoke", "fleet"]).await;
    monitored.expect_alerts("it is revoked", &[]).await;
}

/// Gives node 1 a certificate that expires after `remaining_validity`, and makes the node load it.
fn renew_certificate(
    cluster: &mut Cluster,
    ca: &CertificateAuthority,
    remaining_validity: Duration,
) {
    let now = SystemTime::now();
    let subject = CertificateSubject {
        identity: Identity::for_node(NodeId(1), "node-1"),
        hosts: vec!["127.0.0.1".to_owned()],
        validity: ValidityPeriod { from: now - 60 * DAY, until: now + remaining_validity },
    };
    let issued = ca.issue(&subject).unwrap();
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
    let mut monitored = MonitoredCluster::new(cluster, 1);
    monitored.expect_alerts("all is well", &[]).await;

    report_usage(&mut monitored.cluster, 5_000).await;
    monitored.expect_alerts("an engine went on without a license", &["LeaseholdOverrun"]).await;
    monitored.expect_alerts("it has a license again", &[]).await;

    let engine_address = monitored.cluster.layout(1).ports.engines;
    let greedy_client =
        tokio::spawn(keep_connecting(engine_address, monitored.cluster.client_tls("engine")));
    monitored
        .expect_alerts("a client opens too many connections", &["LeaseholdClientAtLimit"])
        .await;
    greedy_client.abort();
    monitored.expect_alerts("it has stopped", &[]).await;

    let distrustful_client = tokio::spawn(keep_connecting(engine_address, tls_with_other_ca()));
    monitored
        .expect_alerts("a client distrusts the node", &["LeaseholdCertificatesRejected"])
        .await;
    distrustful_client.abort();
    monitored.expect_alerts("it has gone", &[]).await;

    // Put a plain file in the place of the usage journal's directory, so that writes fail.
    let journal = monitored.cluster.layout(1).data_dir().join("usage");
    let moved_journal = journal.with_extension("aside");
    std::fs::rename(&journal, &moved_journal).unwrap();
    std::fs::write(&journal, "no directory").unwrap();
    report_usage(&mut monitored.cluster, 0).await;
    monitored.expect_alerts("the journal can't be written", &["LeaseholdUsageUnsaved"]).await;
    std::fs::remove_file(&journal).unwrap();
    std::fs::rename(&moved_journal, &journal).unwrap();
    monitored.expect_alerts("the journal can be written again", &[]).await;
}

/// Opens a connection every 100 ms, and keeps the newest 20 open. That is more than the node
/// accepts from one client.
async fn keep_connecting(engine_address: SocketAddr, tls: ClientTlsConfig) {
    let endpoint = Endpoint::from_shared(format!("https://{engine_address}")).unwrap();
    let endpoint = endpoint.tls_config(tls).unwrap();
    let mut connections = VecDeque::new();
    let mut ticks = tokio::time::interval(Duration::from_millis(100));
    loop {
        ticks.tick().await;
        connections.push_back(endpoint.connect().await);
        if connections.len() > 20 {
            connections.pop_front();
        }
    }
}

/// Checks out `units` at node 1, and returns the receipt.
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

/// Acts as an engine that makes one call. It reports three recognitions, and that the
/// call ran for `overrun_ms` without a license.
async fn report_usage(cluster: &mut Cluster, overrun_ms: u64) {
    let receipt = checkout(cluster, 1).await;
    let usage =
        v1::FeatureUsage { feature: FEATURE.to_owned(), recognitions: 3, ..Default::default() };
    let item = v1::ReportItem { receipt: receipt.clone(), usage: vec![usage], overrun_ms };
    let engine_instance = leasehold_client::new_request_id().unwrap().to_vec().into();
    let report =
        v1::ReportRequest { engine_instance, number: 1, items: vec![item], ..Default::default() };
    cluster.licensing_client(1).await.report(report).await.unwrap();
    let item = v1::CheckinItem { receipt, ..v1::CheckinItem::default() };
    let request = v1::CheckinRequest { items: vec![item], ..v1::CheckinRequest::default() };
    cluster.licensing_client(1).await.checkin(request).await.unwrap();
}

/// The TLS settings of a client that does not trust the cluster's CA.
fn tls_with_other_ca() -> ClientTlsConfig {
    let ca = CertificateAuthority::create("Another", ValidityPeriod::days(1)).unwrap();
    ClientTlsConfig::new().ca_certificate(tonic::transport::Certificate::from_pem(ca.pem()))
}
