//! The commands that `leasehold status` advises, run as they stand while calls run. Each passes its own preview, ends
//! its problem, and harms no caller.

use std::time::Duration;

use leasehold_client::{CheckoutOptions, Client, Guard};
use leasehold_cluster_tests::{
    Cluster, ClusterSettings, EngineGroup, run_admin, run_cli, wait_until,
};
use leasehold_local_cluster::vendor::{backup_set, production_set};
use leasehold_types::entitlement::LicenseSet;
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(40);

/// A cluster, with an engine and a running call at site-1 and at site-2.
struct Operator {
    cluster: Cluster,
    engines: [Client; 2],
    calls: Vec<Guard>,
}

fn sets(main: &str, covers: &str) -> Vec<LicenseSet> {
    let main = production_set(main, None, [("cpa", 20)]).unwrap();
    vec![main, backup_set("spare", &[covers], [("cpa", 20)]).unwrap()]
}

impl Operator {
    async fn start(nodes: u64, sets: Vec<LicenseSet>) -> Self {
        let mut cluster = Cluster::prepare(ClusterSettings::standard());
        cluster.set_site(4, "site-3");
        cluster.form_with_sets(nodes, sets).await;
        let engines = ["site-1", "site-2"]
            .map(|site| EngineGroup::new().client(&cluster.engine_config(&[1, 2], site)));
        let mut operator = Self { cluster, engines, calls: Vec::new() };
        operator.calls = operator.call().await;
        operator
    }

    async fn call(&self) -> Vec<Guard> {
        let options = CheckoutOptions { wait_ms: 5_000, ..CheckoutOptions::default() };
        let calls =
            self.engines.iter().map(|engine| engine.checkout_with(&[("cpa", 1)], options.clone()));
        futures::future::try_join_all(calls).await.unwrap()
    }

    async fn run(&mut self, line: &str) -> String {
        run_admin(&mut self.cluster, 1, &Vec::from_iter(line.split(' '))).await
    }

    /// The commands of the problem that has these words.
    async fn advice(&mut self, words: &str) -> Option<Vec<String>> {
        let status = run_cli(&mut self.cluster, 1, "admin", &["status", "--output", "json"]).await;
        let status: Value = serde_json::from_str(&status.stdout).unwrap();
        let incidents = status["needs_you"].as_array().unwrap().iter();
        let mut problems =
            incidents.flat_map(|it| [it].into_iter().chain(it["details"].as_array().unwrap()));
        let problem =
            problems.find(|it| format!("{} {}", it["text"], it["advice"]).contains(words))?;
        let quoted = problem["advice"].as_str().unwrap().split('`');
        let listed = problem["commands"].as_array().unwrap().iter().map(|it| it.as_str().unwrap());
        Some(
            quoted
                .chain(listed)
                .filter_map(|it| it.strip_prefix("leasehold ")?.split(" #").next())
                .map(|it| it.trim().to_owned())
                .collect(),
        )
    }

    /// Runs the advised commands that have `part`, with `site` for their placeholder.
    async fn follow(&mut self, words: &str, part: &str, site: &str) {
        let mut commands = wait_until(words, TIMEOUT, async || self.advice(words).await).await;
        commands.retain(|command| command.contains(part));
        assert!(!commands.is_empty(), "{words}: no command has `{part}`");
        // The advice and its list of commands may name a node in two ways.
        commands.dedup_by(|later, _| later.starts_with("node fence"));
        for command in commands.iter().map(|command| command.replace("SITE", site)) {
            // The end of a fence takes nothing from anybody, and has no preview.
            if !command.starts_with("node unfence") {
                let dry_run = self.run(&format!("{command} --dry-run --output json")).await;
                let dry_run: Value = serde_json::from_str(&dry_run).unwrap();
                assert_eq!(dry_run["preview"]["harmful"], false, "{command}: {dry_run}");
            }
            self.run(&command).await;
        }
        let what = format!("the end of `{words}`");
        wait_until(&what, TIMEOUT, async || self.advice(words).await.is_none().then_some(())).await;
        self.call().await;
        assert!(self.calls.iter().all(Guard::is_valid), "{words}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_advice_for_sets_and_nodes_of_three_sites_ends_its_problem() {
    let mut operator = Operator::start(4, sets("main", "stie-1")).await;
    operator.follow("names site stie-1", "--covers", "any").await;

    operator.run("node fence 4").await;
    operator.follow("is fenced, and grants nothing", "unfence", "").await;

    // Node 4 has replaced node 3.
    operator.cluster.kill_9(3);
    operator.follow("one more node fails", "node remove", "").await;

    operator.run("set place main --home site-1 --away idle --reason test").await;
    operator.cluster.install_sets(sets("main2", "any")).await;
    operator.follow("lacks the placement", "--like", "").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_advice_for_two_sites_ends_its_problem() {
    let mut operator = Operator::start(2, sets("main", "site-1")).await;
    operator.follow("don't fail over", "--production", "site-1").await;

    operator.run("set place spare --activate manual --reason test").await;
    operator.follow("a manual activation needs a quorum", "set place", "").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_advice_for_a_half_made_failover_and_to_decline_one_ends_its_problem() {
    let mut operator = Operator::start(2, sets("main", "site-1")).await;
    operator.follow("don't fail over", "--decline", "").await;

    let mut operator = Operator::start(2, sets("main", "site-1")).await;
    operator.run("set place main --home site-1 --autonomy unlimited --reason test").await;
    operator.follow("can't start if site", "set place", "").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_advice_for_an_uncovered_autonomy_and_a_manual_backup_set_ends_its_problem() {
    let mut operator = Operator::start(3, sets("main", "site-3")).await;
    operator.run("set place main --autonomy 15m --reason test").await;
    operator.follow("can't replace all of cpa", "set place", "").await;

    operator.run("set place spare --activate manual --reason test").await;
    operator.cluster.kill_9(3);
    operator.follow("waits for you to activate it", "failover activate", "").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_advice_for_the_units_that_a_dead_node_keeps_ends_its_problem() {
    let scenes = [
        ("15m", "is down or isolated, and holds", "--powered-off"),
        ("unlimited", "without a time limit", "--gone"),
    ];
    let scenes = scenes.map(async |(autonomy, words, option)| {
        let mut sets = sets("main", "any");
        sets.push(production_set("third", None, [("tts", 100)]).unwrap());
        let mut operator = Operator::start(3, sets).await;
        let place = "set place third --home site-3 --reason test";
        operator.run(&format!("{place} --autonomy {autonomy}")).await;
        wait_until("node 3 holds its set", TIMEOUT, async || {
            (operator.cluster.units_allocated(1, 3).await >= 100).then_some(())
        })
        .await;
        operator.cluster.kill_9(3);
        operator.follow(words, option, "").await;
    });
    futures::future::join_all(scenes).await;
}
