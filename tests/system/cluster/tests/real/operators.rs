//! What the admin CLI shows to operators: who holds licenses, who was denied one, and who changed
//! what. The tests cover roles and the audit trail, the privacy of clients' names, and whether the
//! figures stay right when nodes are killed.

use std::path::Path;
use std::time::Duration;

use leasehold_cluster_tests::{
    CallPattern, Cluster, ClusterSettings, EngineGroup, http_get, run_admin, run_cli,
    run_engine_cli_as, wait_for_running_calls, wait_until,
};
use leasehold_local_cluster::ca::{CertificateAuthority, CertificateSubject, ValidityPeriod};
use leasehold_transport::{Identity, Role};
use serde_json::Value;

use crate::node_ids::other_nodes;

const ENTITLED: [(&str, u64); 1] = [("asr.tier1", 8)];
const TIMEOUT: Duration = Duration::from_secs(30);

async fn run_admin_json(cluster: &mut Cluster, node: u64, command: &[&str]) -> Value {
    let answer = run_admin(cluster, node, &[command, &["--output", "json"]].concat()).await;
    serde_json::from_str(&answer).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_role_has_its_rights_and_every_node_shows_who_tried_what() {
    let mut cluster = Cluster::start(ClusterSettings::standard(), 2, &ENTITLED).await;
    // The certificate's role, the action in the audit trail, the command, and the expected error.
    let attempts = [
        ("viewer", "UnfenceNode", &["node", "unfence", "2"], Some("with the role operator")),
        ("operator", "UnfenceNode", &["node", "unfence", "2"], None),
        ("operator", "RemoveNode", &["node", "remove", "2"], Some("with the role admin")),
        ("admin", "UnfenceNode", &["node", "unfence", "2"], None),
    ];
    for (role, _, command, refusal) in attempts {
        let output = run_cli(&mut cluster, 1, role, command).await;
        assert_eq!(output.code, Some(i32::from(refusal.is_some())), "{role}: {output:?}");
        assert!(output.stderr.contains(refusal.unwrap_or_default()), "{role}: {output:?}");
    }
    let trail = run_cli(&mut cluster, 2, "viewer", &["audit", "--output", "json"]).await;
    let trail: Value = serde_json::from_str(&trail.stdout).unwrap();
    let entries = trail["entries"].as_array().unwrap();
    let field = |entry: &Value, name: &str| entry[name].as_str().unwrap().to_owned();
    let actual =
        entries.iter().map(|entry| ["who", "action", "result"].map(|name| field(entry, name)));
    let actual: Vec<_> = actual.collect();
    let expected = attempts.map(|(role, action, _, refusal)| {
        [role, action, if refusal.is_some() { "refused" } else { "done" }].map(str::to_owned)
    });
    assert!(actual.ends_with(&expected), "{actual:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_without_a_name_is_identified_and_a_dry_run_is_a_read() {
    let mut cluster = Cluster::prepare(ClusterSettings::standard());
    let ca = CertificateAuthority::create("Own", ValidityPeriod::days(1)).unwrap();
    cluster.trust_ca(&ca);
    cluster.form(2, &ENTITLED).await;
    // Their common name is `nameless`, and their URI has only the role.
    for (role, file) in [(Role::Admin, "unnamed"), (Role::Peer, "stranger")] {
        let identity = Identity { roles: [role].into(), ..Identity::default() };
        let subject =
            CertificateSubject { identity, hosts: vec![], validity: ValidityPeriod::days(1) };
        let issued = ca.issue(&subject).unwrap();
        std::fs::write(cluster.path(&format!("certs/{file}.pem")), issued.certificate).unwrap();
        std::fs::write(cluster.path(&format!("certs/{file}-key.pem")), issued.key).unwrap();
    }
    let before = run_admin_json(&mut cluster, 1, &["audit"]).await;
    let site = cluster.layout(1).site.clone();
    let drain = ["site", "drain", &site, "--reason", "test"];
    for command in
        [&drain[..], &["set", "place", "production", "--as-entitled", "--reason", "test"]]
    {
        for role in ["viewer", "admin"] {
            let output = run_cli(&mut cluster, 1, role, &[command, &["--dry-run"]].concat()).await;
            assert_eq!(output.code, Some(0), "{role}: {output:?}");
        }
    }
    assert_eq!(run_admin_json(&mut cluster, 1, &["audit"]).await, before);

    for (holder, fails) in [("viewer", true), ("unnamed", false), ("stranger", true)] {
        let output = run_cli(&mut cluster, 1, holder, &drain).await;
        assert_eq!(output.code != Some(0), fails, "{holder}: {output:?}");
    }
    let trail = run_admin_json(&mut cluster, 1, &["audit"]).await;
    let [.., done, rejected] = &trail["entries"].as_array().unwrap()[..] else { panic!("{trail}") };
    assert_eq!([&done["who"], &done["result"]], ["nameless", "done"]);
    assert!(rejected["who"].as_str().unwrap().starts_with("sha256:"), "{rejected}");
    for (entry, file) in [(done, "certs/unnamed.pem"), (rejected, "certs/stranger.pem")] {
        assert!(entry["subject"].as_str().unwrap().contains("CN=nameless"), "{entry}");
        let mut openssl = std::process::Command::new("openssl");
        openssl.args(["x509", "-noout", "-fingerprint", "-sha256", "-in"]).arg(cluster.path(file));
        let printed = String::from_utf8(openssl.output().unwrap().stdout).unwrap();
        assert_eq!(entry["fingerprint"], printed.trim().split_once('=').unwrap().1);
    }
    let events = run_admin(&mut cluster, 1, &["events"]).await;
    assert!(events.contains("nameless"), "{events}");
}

/// The name in an engine's certificate. The test searches for it in all outputs and files.
const CANARY: &str = "canary-engine";

#[tokio::test(flavor = "multi_thread")]
async fn the_name_of_a_client_is_in_no_report_and_in_no_file_but_the_log() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 2, &ENTITLED).await;
    for (units, code) in [("asr.tier1=8", 0), ("asr.tier1=1", 1)] {
        let output = run_engine_cli_as(&mut cluster, 1, CANARY, &["checkout", units]).await;
        assert_eq!(output.code, Some(code), "{output:?}");
    }
    let at_wrong_port = run_cli(&mut cluster, 1, CANARY, &["status"]).await;
    assert!(at_wrong_port.stderr.contains("refuses your certificate"), "{at_wrong_port:?}");
    for subcommand in ["who", "history"] {
        let mistyped = run_cli(&mut cluster, 1, "viewer", &[subcommand, "asr.teir1"]).await;
        assert!(mistyped.stderr.contains("no license set has `asr.teir1`"), "{mistyped:?}");
    }
    for subcommand in ["who", "denials"] {
        let answer = run_admin(&mut cluster, 2, &[subcommand]).await;
        assert!(answer.contains(CANARY), "{subcommand}: {answer}");
    }
    wait_until("the leader's checkpoint has the denied client", TIMEOUT, async || {
        run_admin(&mut cluster, 2, &["status"]).await.contains(CANARY).then_some(())
    })
    .await;
    let usage = ["usage", "totals"];
    let report = ["cloud", "sample"];
    for command in [&["events"][..], &["history"], &["audit"], &usage, &report] {
        let answer = run_admin(&mut cluster, 1, command).await;
        assert!(!answer.contains(CANARY), "{command:?}: {answer}");
    }
    for node in [1, 2] {
        let http = cluster.layout(node).ports.http;
        let (_, metrics) = http_get(http, "/metrics").await.unwrap();
        let naming_clients = ["leasehold_callers_harmed", "leasehold_checkout_oldest_age_seconds"];
        for line in metrics.lines().filter(|line| line.contains(CANARY)) {
            assert!(naming_clients.iter().any(|metric| line.starts_with(metric)), "{line}");
        }
        // A stop writes everything that is still in memory and has to be stored.
        cluster.stop(node).await;
    }
    let (searched, mut found) =
        search_for_canary(CANARY, &cluster.path(""), &cluster.path("certs"));
    let logs = [1, 2].map(|node| cluster.layout(node).log_path().display().to_string());
    found.retain(|path| !logs.contains(path));
    assert!(searched > 20 && found.is_empty(), "{searched} files, found in {found:?}");
    let log = cluster.log_since(1, 0) + &cluster.log_since(2, 0);
    let naming = Vec::from_iter(log.lines().filter(|line| line.contains(CANARY)));
    assert!(
        !naming.is_empty() && naming.iter().all(|line| line.contains("calls without a license")),
        "{naming:?}"
    );
}

/// Searches all files below `folder`, except for those in `excluded`. Returns the number of files
/// searched, and the paths of those that contain the canary.
pub(crate) fn search_for_canary(
    canary: &str,
    folder: &Path,
    excluded: &Path,
) -> (usize, Vec<String>) {
    let mut searched = 0;
    let mut found = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).unwrap().map(Result::unwrap) {
            let path = entry.path();
            if entry.file_type().unwrap().is_dir() {
                if path != excluded {
                    folders.push(path);
                }
            } else if let Ok(content) = std::fs::read(&path) {
                searched += 1;
                if content.windows(canary.len()).any(|part| part == canary.as_bytes()) {
                    found.push(path.display().to_string());
                }
            }
        }
    }
    (searched, found)
}

#[tokio::test(flavor = "multi_thread")]
async fn holders_history_and_usage_agree_with_the_engines_while_nodes_and_leaders_are_killed() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 3, &ENTITLED).await;
    let leader = cluster.leader(1).await;
    let [survivor, other] = other_nodes(leader);
    let mut engines = EngineGroup::new();
    let call_pattern = CallPattern {
        features: &[("asr.tier1", 1)],
        concurrent_calls: 4,
        duration_range_ms: (600_000, 600_000),
        wait_ms: 5_000,
    };
    engines.add(1, &cluster.engine_config(&[survivor], ""), call_pattern);
    engines.add(1, &cluster.engine_config(&[other, leader, survivor], ""), call_pattern);
    wait_for_running_calls(engines.use_log(), 8, TIMEOUT).await;
    let denied_client = engines.client(&cluster.engine_config(&[survivor], ""));
    let mut denials = 0;
    for killed in [other, leader] {
        for _ in 0..3 {
            denied_client.checkout(&[("asr.tier1", 1)]).await.expect_err("all units are in use");
            denials += 1;
        }
        cluster.kill_9(killed);
        cluster.start_node(killed);
        cluster.wait_until_ready(killed).await;
    }
    wait_for_running_calls(engines.use_log(), 8, TIMEOUT).await;
    let mut last_seen = None;
    wait_until("all figures agree", TIMEOUT, async || {
        let holders = run_admin_json(&mut cluster, survivor, &["who"]).await;
        let held_units =
            holders["features"].as_array()?.iter().filter_map(|row| row["units"].as_u64());
        let history = run_admin_json(&mut cluster, other, &["history", "asr.tier1"]).await;
        let [row] = &history["rows"].as_array()?[..] else { return None };
        let usage = run_admin_json(&mut cluster, leader, &["usage", "totals"]).await;
        // The killed node's units are frozen until its calls renew, and denials meanwhile count apart.
        let denied = usage["rows"].as_array()?.iter().filter(|row| {
            row["counter"] == "denied_exhausted" || row["counter"] == "denied_by_failure"
        });
        let actual = [
            Some(held_units.sum()),
            row["peak"].as_u64(),
            row["went_without"].as_u64(),
            denied.map(|row| row["counted"].as_u64()).sum(),
        ];
        if last_seen.replace(actual) != Some(actual) {
            println!("held, peak, went without, denied: {actual:?}");
        }
        (actual == [8, 8, denials, denials].map(Some)).then_some(())
    })
    .await;
    assert_eq!(engines.use_log().summary().peak_in_use("asr.tier1"), 8);
    engines.stop().await;
}
