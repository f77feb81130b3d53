//! The example client in JavaScript, while nodes restart and certificates change.

use std::path::Path;

use leasehold_cluster_tests::{Cluster, ClusterSettings, sleep_checkout_ttl};
use leasehold_local_cluster::ca::{CertificateSubject, DevelopmentCa, ValidityPeriod};
use leasehold_transport::{Identity, Role};

use crate::examples::{ENTITLED, ExampleEngine};
use crate::renewed_certificates::write_certificate;

#[tokio::test(flavor = "multi_thread")]
async fn calls_of_engines_in_javascript_outlive_restarts_a_kill_and_all_certificates() {
    let shape = ClusterSettings::quick();
    let mut cluster = Cluster::start(shape, 3, &ENTITLED).await;
    let Some(engine) = ExampleEngine::start("nodejs", &mut cluster, [1, 2, 3], 0).await else {
        return;
    };

    cluster.kill_9(1);
    sleep_checkout_ttl(&shape).await;
    cluster.start_node(1);
    cluster.wait_until_ready(1).await;
    // All nodes trust both authorities before any node uses a certificate of the new one.
    let renewed = DevelopmentCa::create("Renewed", ValidityPeriod::days(30)).unwrap();
    cluster.trust_ca(&renewed);
    for id in 1..=3 {
        cluster.process(id).send_sighup();
    }
    for id in 1..=3 {
        write_certificate(&cluster, id, &renewed);
    }
    write_engine_certificate(&cluster.path("certs"), &renewed);
    // The nodes restart one after the other. All connections after that use the new certificates.
    for id in 1..=3 {
        cluster.stop(id).await;
        cluster.start_node(id);
        cluster.wait_until_ready(id).await;
    }
    sleep_checkout_ttl(&shape).await;

    let ended = engine.finish();
    assert_eq!(ended.moved, 10, "every call moved to another node");
}

fn write_engine_certificate(certs: &Path, authority: &DevelopmentCa) {
    let identity = Identity::new(Role::Engine, "engine");
    let subject =
        CertificateSubject { identity, hosts: vec![], validity: ValidityPeriod::days(30) };
    let issued = authority.issue(&subject).unwrap();
    std::fs::write(certs.join("engine-key.pem"), issued.key).unwrap();
    std::fs::write(certs.join("engine.pem"), issued.certificate).unwrap();
}
