//! What a playbook needs from the commands: changes that can be repeated and tried, errors with codes, and a gate.

use std::time::Duration;

use leasehold_cluster_tests::{Cluster, ClusterSettings, run_admin, run_cli, wait_until};
use leasehold_local_cluster::vendor::{backup_set, production_set};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(20);

/// The exit code, standard output, and the last line of standard error.
async fn run_json(cluster: &mut Cluster, line: &str) -> (i32, Value, Value) {
    let arguments = Vec::from_iter(line.split(' ').chain(["--output", "json"]));
    let output = run_cli(cluster, 1, "admin", &arguments).await;
    let messages =
        output.stderr.lines().map(|line| serde_json::from_str::<Value>(line).expect(line));
    let last_message = Vec::from_iter(messages).pop().unwrap_or_default();
    (output.code.unwrap(), serde_json::from_str(&output.stdout).unwrap_or_default(), last_message)
}

async fn start() -> Cluster {
    let mut cluster = Cluster::prepare(ClusterSettings::standard());
    let sets = [
        production_set("main", None, [("cpa", 9)]),
        backup_set("spare", &["site-2"], [("cpa", 9)]),
    ];
    cluster.form_with_sets(3, sets.into_iter().map(Result::unwrap).collect()).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn each_change_acts_once_and_its_dry_run_never() {
    let mut cluster = start().await;
    for (line, has_dry_run) in [
        ("failover activate spare --for 1h --reason drill", true),
        ("set place main --home site-1 --away idle --reason nearer", true),
        ("site drain site-3 --reason patches", true),
        ("site resume site-3", false),
        ("cluster timings --checkout-ttl-ms 40000", true),
        ("node fence 3", true),
        ("node unfence 3", false),
        ("node remove node-3", true),
    ] {
        if has_dry_run {
            let (code, result, _) = run_json(&mut cluster, &format!("{line} --dry-run")).await;
            assert_eq!(
                (code, &result["changed"], &result["would_change"]),
                (0, &false.into(), &true.into()),
                "{line}"
            );
            assert_ne!(result["preview"]["differences"], Value::Array(Vec::new()), "{line}");
        }
        for changed in [true, false] {
            let (code, result, message) = run_json(&mut cluster, line).await;
            assert_eq!((code, &result["changed"]), (0, &changed.into()), "{line}: {message}");
        }
    }
    for (line, exit, code) in [
        ("node fence nobody", 1, "not_found"),
        ("site drain nowhere --reason typo", 1, "refused"),
        ("node fence 2 --powered-off --dry-run", 1, "failed"),
        ("node fence", 2, "usage"),
    ] {
        let (exit_code, _, message) = run_json(&mut cluster, line).await;
        assert_eq!(
            (exit_code, &message["code"], &message["severity"]),
            (exit, &code.into(), &"error".into()),
            "{line}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_gate_closes_while_a_node_is_dead_and_a_refused_removal_moves_no_leadership() {
    let mut cluster = start().await;
    let gate = "failover what-if --node 2";
    assert_eq!(run_json(&mut cluster, &format!("{gate} --wait 20s")).await.0, 0);

    run_admin(&mut cluster, 1, &["node", "step-down", "3"]).await;
    let leader = cluster.leader(1).await;
    cluster.kill_9(3);
    let (code, result, _) = run_json(&mut cluster, gate).await;
    assert_eq!((code, &result["verdict"]["severity"]), (5, &"critical".into()), "{result}");
    wait_until("a script learns what a person does", TIMEOUT, async || {
        let (code, result, _) = run_json(&mut cluster, "status --check").await;
        ([1, 2].contains(&code) && result["needs_you"].to_string().contains("\"node_down\""))
            .then_some(())
    })
    .await;

    let term = run_json(&mut cluster, "status").await.1["term"].take();
    for option in [" --dry-run", ""] {
        let (code, _, message) =
            run_json(&mut cluster, &format!("node remove {leader}{option}")).await;
        assert!(
            code == 1 && message["message"].to_string().contains("only 1 of 2 voters"),
            "{message}"
        );
    }
    assert_eq!(run_json(&mut cluster, "status").await.1["term"], term);

    cluster.start_node(3);
    assert_eq!(run_json(&mut cluster, &format!("{gate} --wait 20s")).await.0, 0);
}
