//! The JavaScript example client keeps its calls while a node is killed, all certificates are
//! replaced by those of a new CA, and all nodes restart. `ExampleEngine::finish` asserts that no
//! call has lost its license.

use std::path::Path;

use leasehold_cluster_tests::{Cluster, ClusterSettings, sleep_checkout_ttl};
use leasehold_local_cluster::ca::{CertificateAuthority, CertificateSubject, ValidityPeriod};
use leasehold_transport::{Identity, Role};

use crate::examples::{ENTITLED, ExampleEngine};
use crate::renewed_certificates::write_certificate;

#[tokio::test(flavor = "multi_thread")]
async fn calls_of_engines_in_javascript_outlive_restarts_a_kill_and_all_certificates() {
    let settings = ClusterSettings::quick();
    let mut cluster = Cluster::start(settings, 3, &ENTITLED).await;
    let engine = ExampleEngine::start("nodejs", &mut cluster, [1, 2, 3], 0).await;

    cluster.kill_9(1);
    sleep_checkout_ttl(&settings).await;
    cluster.start_node(1);
    cluster.wait_until_ready(1).await;
    // An engine that starts slowly misses its deadline at node 1, and begins calls at the others.
    // A call has to move only if its node is away for as long as a checkout lasts.
    for id in [2, 3] {
        cluster.stop(id).await;
        sleep_checkout_ttl(&settings).await;
        cluster.start_node(id);
        cluster.wait_until_ready(id).await;
    }
    // All nodes trust both CAs before any node uses a certificate of the new one.
    let new_ca = CertificateAuthority::create("Renewed", ValidityPeriod::days(30)).unwrap();
    cluster.trust_ca(&new_ca);
    for id in 1..=3 {
        cluster.process(id).send_sighup();
    }
    for id in 1..=3 {
        write_certificate(&cluster, id, &new_ca);
    }
    write_engine_certificate(&cluster.path("certs"), &new_ca);
    // The nodes restart one after the other. All connections after that use the new certificates.
    for id in 1..=3 {
        cluster.stop(id).await;
        cluster.start_node(id);
        cluster.wait_until_ready(id).await;
    }
    sleep_checkout_ttl(&settings).await;

    let summary = engine.finish();
    assert_eq!(summary.moved, 10, "every call moved to another node");
}

fn write_engine_certificate(certs: &Path, ca: &CertificateAuthority) {
    let identity = Identity::new(Role::Engine, "engine");
    let subject =
        CertificateSubject { identity, hosts: vec![], validity: ValidityPeriod::days(30) };
    let issued = ca.issue(&subject).unwrap();
    std::fs::write(certs.join("engine-key.pem"), issued.key).unwrap();
    std::fs::write(certs.join("engine.pem"), issued.certificate).unwrap();
}
