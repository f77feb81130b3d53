//! Which clusters an engine with the vendor's key uses, and which it refuses. Clusters get their
//! certificates by the commands that operators and vendors run.
//!
//! The engines in `autonomy.rs`, `backups.rs`, `recovery.rs` and `upgrade.rs` verify their vendor,
//! too, and `vendor_proof_load.rs` changes keys under load.

use leasehold_client::{
    CheckError, CheckoutError, CheckoutOptions, Client, ClientConfig, Security, TlsFiles,
};
use leasehold_cluster_tests::{
    Cluster, ClusterSettings, EngineGroup, SOLD_UNITS, assert_installed, enroll, leasehold_program,
    vendor_key, vendor_keys,
};
use leasehold_local_cluster::license_node::LicenseNode;
use leasehold_local_cluster::link::{DuplexLink, FaultProxy};
use leasehold_local_cluster::ports::free_address;
use leasehold_local_cluster::vendor::production_set;
use leasehold_types::entitlement::SigningKey;
use leasehold_wire::v1;

use crate::recovery::run_line;
use crate::reverse_proxy::start_nginx_with;

pub(crate) const NO_CERTIFICATE: &str = "the cluster has no certificate";
pub(crate) const NO_PROOF: &str = "it offers no proof";
const FOREIGN_FOUNDER: &str = "the cluster was founded with key";
const CALL: &[(&str, u64)] = &[(SOLD_UNITS.0, 1)];
/// A refusal takes the whole deadline of a checkout. This leaves a busy machine time to connect.
const REFUSAL_MS: u64 = 1_500;

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_files_passes_with_its_own_certificate_and_not_with_another() {
    let mut cluster = Cluster::start(ClusterSettings::standard(), 1, &[SOLD_UNITS]).await;
    let mut other = Cluster::start(ClusterSettings::standard(), 1, &[SOLD_UNITS]).await;
    let vendor = prepare_signer(&cluster, "vendor", &vendor_key());
    let file = other.request_certificate(&vendor, &[]).await;
    let install = format!("cluster certificate --install {file}");
    run_line(&mut cluster, 1, &install).await.assert_exit(1, "for another cluster");
    let config = cluster.engine_config(&[1], "");
    assert_refused(&config, NO_CERTIFICATE).await;
    install_certificate(&mut cluster, &vendor).await;
    assert_passes(&cluster, &config).await;

    // An unlicensed cluster gets no requests, even if the engine prefers it.
    let mut config = cluster.engine_config(&[1], "near");
    let mut unlicensed = other.engine_config(&[1], "").endpoints.remove(0);
    unlicensed.site.clone_from(&config.site);
    config.endpoints.insert(0, unlicensed);
    let [own_ca, other_ca] = [&cluster, &other].map(|cluster| cluster.path("certs/ca.pem"));
    let ca = cluster.path("both.pem");
    std::fs::write(&ca, [own_ca, other_ca].map(|ca| std::fs::read(ca).unwrap()).concat()).unwrap();
    config.security = Security::Tls(TlsFiles { ca, identity: None, server_name: None });
    let without_keys = EngineGroup::new().client(&config).check().await.unwrap();
    assert_eq!(without_keys.cluster_id, other.id().to_string());
    assert_passes(&cluster, &config).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_enrolls_by_file_passes_after_the_first_reply() {
    let mut cluster = found_with(&[vendor_key()]).await;
    let vendor = prepare_signer(&cluster, "vendor", &vendor_key());
    let [report, reply, keys] = ["report", "reply", "vendor/keys/key-set.json"]
        .map(|name| cluster.path(name).display().to_string());
    let code = vendor.new_activation_code().unwrap();
    for line in [format!("enroll {code}"), format!("keys {keys}"), format!("export {report}")] {
        run_line(&mut cluster, 1, &format!("cloud {line}")).await.assert_exit(0, "");
    }
    vendor.run(&["exchange", "--in", &report, "--out", &reply]).unwrap();
    run_line(&mut cluster, 1, &format!("cloud import {reply}")).await.assert_exit(0, "");
    cluster.wait_until_ready(1).await;
    let config = cluster.engine_config(&[1], "");
    assert_passes(&cluster, &config).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_licenses_and_certifies_itself_is_refused() {
    let mut cluster = found_with(&[customer_key()]).await;
    let mut customer = prepare_signer(&cluster, "customer", &customer_key());
    customer.start(&[]).await.unwrap();
    enroll(&mut cluster, &customer).await;
    cluster.wait_until_ready(1).await;
    assert_refused(&cluster.engine_config(&[1], ""), "certificate is signed with key").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certified_cluster_with_a_second_founding_key_is_refused_whatever_it_installs() {
    let mut cluster = found_with(&[vendor_key(), customer_key()]).await;
    cluster.install_features(&[SOLD_UNITS]).await;
    cluster.certify().await;
    cluster.wait_until_ready(1).await;
    let config = cluster.engine_config(&[1], "");
    assert_refused(&config, FOREIGN_FOUNDER).await;

    let mut entitlement = cluster.entitlement(&[(SOLD_UNITS.0, 5_000)]);
    entitlement.serial += 1;
    let entitlement = entitlement.sign(&customer_key()).into();
    let request = v1::InstallEntitlementRequest { entitlement, ..Default::default() };
    cluster.admin_client(1).await.install_entitlement(request).await.unwrap();
    assert_refused(&config, FOREIGN_FOUNDER).await;

    let customer = prepare_signer(&cluster, "customer", &customer_key());
    let install = format!("cloud keys {}/keys/key-set.json", customer.directory().display());
    run_line(&mut cluster, 1, &install).await.assert_exit(0, "");
    assert_refused(&config, FOREIGN_FOUNDER).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_proof_passes_a_tcp_proxy_but_not_nginx_that_ends_tls() {
    let mut cluster = Cluster::start(ClusterSettings::standard(), 1, &[SOLD_UNITS]).await;
    cluster.certify().await;
    let node = cluster.layout(1).ports.engines;
    let mut config = cluster.engine_config(&[1], "");
    let address = free_address().unwrap();
    let _proxy = FaultProxy::start(address, node, |_| Some(DuplexLink::default())).await.unwrap();
    config.endpoints[0].address = address.to_string();
    assert_passes(&cluster, &config).await;

    assert_installed(&["nginx"]);
    let address = free_address().unwrap();
    let files = cluster.path("certs/node-1").display().to_string();
    let server = format!(
        "server {{ listen {address} ssl http2; ssl_protocols TLSv1.3;\n\
         ssl_certificate {files}.pem; ssl_certificate_key {files}-key.pem;\n\
         location / {{ grpc_pass grpcs://{node}; grpc_ssl_protocols TLSv1.3; }} }}"
    );
    let _nginx = start_nginx_with(&cluster.path("nginx"), address, &server).await;
    config.endpoints[0].address = address.to_string();
    assert_refused(&config, NO_PROOF).await;
}

/// A new engine with the vendor's key must verify this cluster, and get a license.
pub(crate) async fn assert_passes(cluster: &Cluster, config: &ClientConfig) {
    let client = EngineGroup::trusting(vendor_keys()).client(config);
    let check = client.check().await.unwrap();
    assert!(check.is_vendor_verified && check.has_feature(SOLD_UNITS.0), "{check:?}");
    assert_eq!(check.cluster_id, cluster.id().to_string());
    make_call(&client).await;
}

/// An engine without keys must get a license, and one with the vendor's key an error with `cause`.
pub(crate) async fn assert_refused(config: &ClientConfig, cause: &str) {
    make_call(&EngineGroup::new().client(config)).await;
    let mut config = config.clone();
    config.deadlines.checkout_ms = REFUSAL_MS;
    let client = EngineGroup::trusting(vendor_keys()).client(&config);
    let (checkout, check) = tokio::join!(client.checkout(CALL), client.check());
    let Err(CheckoutError::Unavailable { last, .. }) = checkout else { panic!("{checkout:?}") };
    println!("refused: {last}");
    assert!(last.contains(cause), "{last}");
    let Err(CheckError::Unavailable { last, .. }) = check else { panic!("{check:?}") };
    assert!(last.contains(cause), "{last}");
}

/// The checkout may wait, because a node that has just started has to get units from other nodes.
async fn make_call(client: &Client) {
    let options = CheckoutOptions { wait_ms: 10_000, build_date: None };
    client.checkout_with(CALL, options).await.unwrap().checkin().await.unwrap();
}

fn customer_key() -> SigningKey {
    SigningKey::from_bytes(&[66; 32])
}

/// Starts a cluster of one node that trusts these keys, and has no entitlement.
pub(crate) async fn found_with(keys: &[SigningKey]) -> Cluster {
    let mut cluster = Cluster::prepare(ClusterSettings::standard());
    cluster.start_node(1);
    cluster.bootstrap_trusting(keys).await;
    cluster
}

/// Prepares a License Node with this root key, and with an order.
fn prepare_signer(cluster: &Cluster, name: &str, root: &SigningKey) -> LicenseNode {
    let signer =
        LicenseNode::prepare(&leasehold_program(), cluster.path(name), Some(root)).unwrap();
    signer.order_sets("first", &[production_set("all", None, [SOLD_UNITS]).unwrap()]).unwrap();
    signer
}

pub(crate) async fn install_certificate(cluster: &mut Cluster, signer: &LicenseNode) {
    let file = cluster.request_certificate(signer, &[]).await;
    run_line(cluster, 1, &format!("cluster certificate --install {file}")).await.assert_exit(0, "");
}
