//! What operators learn about clients and about each other: who holds licenses, who went without one,
//! and who changed what.

use std::path::Path;
use std::time::Duration;

use leasehold_cluster_tests::{
    CallPattern, Cluster, ClusterSettings, EngineGroup, http_get, run_admin, run_cli,
    run_engine_cli_as, wait_for_running_calls, wait_until,
};
use serde_json::Value;

const ENTITLED: [(&str, u64); 1] = [("asr.tier1", 8)];
const TIMEOUT: Duration = Duration::from_secs(30);

async fn run_admin_json(cluster: &mut Cluster, node: u64, command: &[&str]) -> Value {
    let answer = run_admin(cluster, node, &[command, &["--output", "json"]].concat()).await;
    serde_json::from_str(&answer).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_role_has_its_rights_and_every_node_shows_who_tried_what() {
    let mut cluster = Cluster::start(ClusterSettings::standard(), 2, &ENTITLED).await;
    let attempts = [
        ("viewer", "UnfenceNode", &["node", "unfence", "2"], Some("with the role operator")),
        ("operator", "UnfenceNode", &["node", "unfence", "2"], None),
        ("operator", "RemoveNode", &["node", "remove", "2"], Some("with the role admin")),
        ("admin", "UnfenceNode", &["node", "unfence", "2"], None),
    ];
    for (holder, _, command, refusal) in attempts {
        let output = run_cli(&mut cluster, 1, holder, command).await;
        assert_eq!(output.code, Some(i32::from(refusal.is_some())), "{holder}: {output:?}");
        assert!(output.stderr.contains(refusal.unwrap_or_default()), "{holder}: {output:?}");
    }
    let trail = run_cli(&mut cluster, 2, "viewer", &["audit", "--output", "json"]).await;
    let trail: Value = serde_json::from_str(&trail.stdout).unwrap();
    let entries = trail["entries"].as_array().unwrap();
    let field = |entry: &Value, name: &str| entry[name].as_str().unwrap().to_owned();
    let seen = entries.iter().map(|it| ["who", "action", "result"].map(|name| field(it, name)));
    let seen: Vec<_> = seen.collect();
    let expected = attempts.map(|(holder, action, _, refusal)| {
        [holder, action, if refusal.is_some() { "refused" } else { "done" }].map(str::to_owned)
    });
    assert!(seen.ends_with(&expected), "{seen:?}");
}

/// The name in the certificate of an engine.
const CANARY: &str = "canary-engine";

#[tokio::test(flavor = "multi_thread")]
async fn the_name_of_a_client_is_only_in_the_memory_of_its_node() {
    let mut cluster = Cluster::start(ClusterSettings::quick(), 2, &ENTITLED).await;
    for (units, code) in [("asr.tier1=8", 0), ("asr.tier1=1", 1)] {
        let asked = run_engine_cli_as(&mut cluster, 1, CANARY, &["checkout", units]).await;
        assert_eq!(asked.code, Some(code), "{asked:?}");
    }
    let at_wrong_port = run_cli(&mut cluster, 1, CANARY, &["status"]).await;
    assert!(at_wrong_port.stderr.contains("refuses your certificate"), "{at_wrong_port:?}");
    for question in ["who", "history"] {
        let mistyped = run_cli(&mut cluster, 1, "viewer", &[question, "asr.teir1"]).await;
        assert!(mistyped.stderr.contains("no license set has `asr.teir1`"), "{mistyped:?}");
    }
    for question in ["who", "denials"] {
        let answer = run_admin(&mut cluster, 2, &[question]).await;
        assert!(answer.contains(CANARY), "{question}: {answer}");
    }
    let (usage, report) = (["usage", "totals"], ["cloud", "sample"]);
    for command in [&["status"][..], &["events"], &["history"], &["audit"], &usage, &report] {
        let answer = run_admin(&mut cluster, 1, command).await;
        assert!(!answer.contains(CANARY), "{command:?}: {answer}");
    }
    for node in [1, 2] {
        let http = cluster.layout(node).ports.http;
        let (_, metrics) = http_get(http, "/metrics").await.unwrap();
        assert!(!metrics.contains(CANARY));
        // A stop writes everything that is still in memory and has to be kept.
        cluster.stop(node).await;
    }
    let (searched, found) = search_for_canary(&cluster.path(""), &cluster.path("certs"));
    assert!(searched > 20 && found.is_empty(), "{searched} files, found in {found:?}");
}

/// How many files are in a folder, and which of them contain the canary. Leaves out a folder.
fn search_for_canary(folder: &Path, left_out: &Path) -> (usize, Vec<String>) {
    let (mut searched, mut found) = (0, Vec::new());
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).unwrap().map(Result::unwrap) {
            let path = entry.path();
            if entry.file_type().unwrap().is_dir() {
                folders.extend(Some(path).filter(|path| path != left_out));
            } else if let Ok(content) = std::fs::read(&path) {
                searched += 1;
                if content.windows(CANARY.len()).any(|part| part == CANARY.as_bytes()) {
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
    let (kept, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let mut engines = EngineGroup::new();
    let habits = CallPattern {
        features: &[("asr.tier1", 1)],
        concurrent_calls: 4,
        duration_range_ms: (600_000, 600_000),
        wait_ms: 5_000,
    };
    engines.add(1, &cluster.engine_config(&[kept], ""), habits);
    engines.add(1, &cluster.engine_config(&[other, leader, kept], ""), habits);
    wait_for_running_calls(engines.use_log(), 8, TIMEOUT).await;
    let late = engines.client(&cluster.engine_config(&[kept], ""));
    let mut went_without = 0;
    for killed in [other, leader] {
        for _ in 0..3 {
            late.checkout(&[("asr.tier1", 1)]).await.expect_err("all units are in use");
            went_without += 1;
        }
        cluster.kill_9(killed);
        cluster.start_node(killed);
        cluster.wait_until_ready(killed).await;
    }
    wait_for_running_calls(engines.use_log(), 8, TIMEOUT).await;
    wait_until("all figures agree", TIMEOUT, async || {
        let who = run_admin_json(&mut cluster, kept, &["who"]).await;
        let held = who["features"].as_array()?.iter().filter_map(|it| it["units"].as_u64());
        let history = run_admin_json(&mut cluster, other, &["history", "asr.tier1"]).await;
        let [row] = &history["rows"].as_array()?[..] else { return None };
        let usage = run_admin_json(&mut cluster, leader, &["usage", "totals"]).await;
        let denied =
            usage["rows"].as_array()?.iter().find(|it| it["counter"] == "denied_exhausted");
        let seen = [
            Some(held.sum()),
            row["peak"].as_u64(),
            row["went_without"].as_u64(),
            denied?["counted"].as_u64(),
        ];
        (seen == [8, 8, went_without, went_without].map(Some)).then_some(())
    })
    .await;
    assert_eq!(engines.use_log().summary().peak_in_use("asr.tier1"), 8);
    engines.stop().await;
}
