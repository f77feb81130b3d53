//! A node refuses a wrong configuration. Its error names what is wrong, and it makes no directory.

use std::time::{Duration, SystemTime};

use leasehold_cluster_tests::{
    Cluster, ClusterSettings, NodeLayout, StartupFailure, expect_startup_failure,
};
use leasehold_core::id::NodeId;
use leasehold_local_cluster::ca::{CertificateSubject, DevelopmentCa, ValidityPeriod};
use leasehold_transport::Identity;

/// A node with a valid configuration.
fn valid_node() -> (Cluster, NodeLayout) {
    let mut cluster = Cluster::prepare(ClusterSettings::standard());
    let layout = cluster.layout(1);
    (cluster, layout)
}

/// Starts a node with this configuration, which it must refuse.
async fn expect_config_rejected(layout: &NodeLayout, text: &str) -> StartupFailure {
    std::fs::write(layout.config_path(), text).unwrap();
    expect_startup_failure(&layout.config_path()).await
}

/// # Panics
/// Unless the node ended with an error that says all of `names`, and left no data directory.
fn assert_refused(case: &str, layout: &NodeLayout, refusal: &StartupFailure, names: &[&str]) {
    assert_eq!(refusal.code, Some(1), "{case}: {refusal:?}");
    for name in names {
        assert!(refusal.stderr.contains(name), "{case}: no `{name}` in:\n{}", refusal.stderr);
    }
    assert!(!layout.data_dir().exists(), "{case}: a data directory was made");
}

#[tokio::test]
async fn the_error_for_a_missing_or_wrong_configuration_names_file_key_and_value() {
    let (_cluster, layout) = valid_node();
    std::fs::remove_file(layout.config_path()).unwrap();
    let missing = expect_startup_failure(&layout.config_path()).await;
    assert_refused("missing", &layout, &missing, &["node.toml", "check the path", "No such file"]);

    let text = layout.config_text();
    let engines = layout.ports.engines.to_string();
    let cases: [(&str, String, &[&str]); 6] = [
        (
            "unknown key",
            text.replace("data_dir", "data_directory"),
            &["data_directory", "node.toml"],
        ),
        ("bad address", text.replace(&engines, "localhost"), &["`localhost`", "IP:PORT"]),
        (
            "an address of another machine",
            text.replace(&engines, "192.0.2.1:7400"),
            &["engines", "192.0.2.1:7400", "an address of this machine"],
        ),
        (
            "one address twice",
            text.replace(&layout.ports.admin.to_string(), &engines),
            &["engines.listen", "admin.listen", &engines],
        ),
        (
            "timings",
            text.replace("lease_ms = 10000", "lease_ms = 4000"),
            &["lease_ms = 4000", "election_max_ms = 1000", "at least"],
        ),
        (
            "plain text beyond loopback",
            text.replace(&layout.ports.http.to_string(), "0.0.0.0:7403"),
            &["http.plain_text", "0.0.0.0:7403", "[http.tls]"],
        ),
    ];
    for (case, text, names) in cases {
        assert_ne!(text, layout.config_text(), "{case} changes nothing");
        assert_refused(case, &layout, &expect_config_rejected(&layout, &text).await, names);
    }
}

#[tokio::test]
async fn the_error_for_a_port_in_use_names_listener_and_address() {
    let (_cluster, layout) = valid_node();
    for (listener, address) in [
        ("engines", layout.ports.engines),
        ("peers", layout.ports.peers),
        ("http", layout.ports.http),
    ] {
        let _other = std::net::TcpListener::bind(address).unwrap();
        let refusal = expect_startup_failure(&layout.config_path()).await;
        let names = [listener, &address.to_string(), "choose another port"];
        assert_refused(listener, &layout, &refusal, &names);
    }
}

#[tokio::test]
async fn the_error_for_an_unusable_certificate_names_its_file() {
    let (cluster, layout) = valid_node();
    let certs = cluster.path("certs");
    let (certificate, key) = (certs.join("node-1.pem"), certs.join("node-1-key.pem"));
    let kept = std::fs::read(&certificate).unwrap();

    std::fs::remove_file(&certificate).unwrap();
    let refusal = expect_startup_failure(&layout.config_path()).await;
    assert_refused("missing", &layout, &refusal, &["node-1.pem", "can't be read"]);

    std::fs::write(&certificate, "garbage").unwrap();
    let refusal = expect_startup_failure(&layout.config_path()).await;
    assert_refused("garbage", &layout, &refusal, &["node-1.pem", "BEGIN"]);

    std::fs::write(&certificate, &kept).unwrap();
    std::fs::rename(&key, certs.join("kept-key.pem")).unwrap();
    std::fs::copy(certs.join("node-2-key.pem"), &key).unwrap();
    let refusal = expect_startup_failure(&layout.config_path()).await;
    assert_refused("another's key", &layout, &refusal, &["node-1-key.pem", "is not the key of"]);

    let issuer = DevelopmentCa::create("Another authority", ValidityPeriod::days(1)).unwrap();
    let day = Duration::from_secs(86_400);
    let past = ValidityPeriod { from: SystemTime::now() - 2 * day, until: SystemTime::now() - day };
    for (case, validity, name) in [
        ("another authority", ValidityPeriod::days(1), "not issued by"),
        ("expired", past, "expired on"),
    ] {
        let identity = Identity::for_node(NodeId(1), "node-1");
        let hosts = vec!["127.0.0.1".to_owned()];
        let issued = issuer.issue(&CertificateSubject { identity, hosts, validity }).unwrap();
        std::fs::write(&certificate, issued.certificate).unwrap();
        std::fs::write(&key, issued.key).unwrap();
        let refusal = expect_startup_failure(&layout.config_path()).await;
        assert_refused(case, &layout, &refusal, &["node-1.pem", name]);
    }
}
