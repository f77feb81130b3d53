//! Interoperability with software that shares no code with Leasehold: an engine and a cluster
//! written in Python, curl, and Prometheus's `promtool`.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use leasehold_cluster_tests::{Cluster, ClusterSettings, assert_installed, leasehold_program};
use leasehold_local_cluster::license_node::LicenseNode;
use leasehold_local_cluster::vendor::production_set;

const ENTITLED: [(&str, u64); 2] = [("asr.tier1", 10), ("tts.chris", 10)];

#[tokio::test(flavor = "multi_thread")]
async fn an_engine_in_python_confirms_every_api_guarantee_over_tls() {
    let mut cluster = Cluster::start(ClusterSettings::standard(), 1, &ENTITLED).await;
    let output = Command::new(python_runner())
        .arg(cluster.layout(1).ports.engines.to_string())
        .args(cluster.certificate_options("engine"))
        .args(["--features", "asr.tier1,tts.chris"])
        .output()
        .unwrap();
    let printed = [output.stdout, output.stderr].concat();
    let printed = String::from_utf8_lossy(&printed);
    assert!(output.status.success() && printed.contains("all promises held"), "{printed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_in_python_reads_the_test_vectors_and_enrolls_with_the_vendor() {
    let home = tempfile::tempdir().unwrap();
    let directory = home.path().join("license-node");
    let mut license_node = LicenseNode::prepare(&leasehold_program(), directory, None).unwrap();
    license_node
        .order_sets("first", &[production_set("all", None, [("cpa", 5)]).unwrap()])
        .unwrap();
    license_node.start(&[]).await.unwrap();
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3).unwrap();
    let output = Command::new(python_runner())
        .arg("--exchange")
        .arg(root.join("crates/base/types/tests/vectors/exchange.json"))
        .args([license_node.url(), license_node.new_activation_code().unwrap()])
        .arg(license_node.root_key_path())
        .output()
        .unwrap();
    let printed = [output.stdout, output.stderr].concat();
    let printed = String::from_utf8_lossy(&printed);
    assert!(
        output.status.success() && printed.contains("enrolled, with entitlement 1"),
        "{printed}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn promtool_accepts_the_metrics_that_curl_reads() {
    assert_installed(&["curl", "promtool"]);
    let mut cluster = Cluster::start(ClusterSettings::standard(), 1, &ENTITLED).await;
    let url = format!("http://{}/metrics", cluster.layout(1).ports.http);
    let curl = Command::new("curl").args(["--silent", "--fail", "--max-time", "5", &url]).output();
    let curl = curl.unwrap();
    assert!(curl.status.success(), "{curl:?}");
    let page = String::from_utf8(curl.stdout).unwrap();
    assert!(page.contains("leasehold_ready 1"), "{page}");

    let mut promtool = Command::new("promtool")
        .args(["check", "metrics"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    promtool.stdin.take().unwrap().write_all(page.as_bytes()).unwrap();
    let checked = promtool.wait_with_output().unwrap();
    let printed = [checked.stdout, checked.stderr].concat();
    let printed = String::from_utf8_lossy(&printed);
    assert!(checked.status.success() && printed.is_empty(), "{printed}\nof\n{page}");
}

fn python_runner() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3).unwrap();
    root.join("tests/system/python/run")
}
