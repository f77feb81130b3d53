//! A property of real nodes: the verdict of a preview equals what callers then get.
//!
//! Each seed draws a state and a change. After the change, the running calls end, and one more caller than before
//! asks. `SEEDS=N` draws more cases.

use std::time::Duration;

use leasehold_client::{CheckoutOptions, Client, Guard};
use leasehold_cluster_tests::{
    Cluster, ClusterSettings, EngineGroup, request_units, run_cli, wait_until,
};
use leasehold_local_cluster::vendor::{backup_set, production_set};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use serde_json::Value;

const UNITS: u64 = 12;
const FROZEN: u64 = 4;
const TIMEOUT: Duration = Duration::from_secs(20);
/// Enough to recall idle units from other nodes, and far less than units stay frozen.
const WAIT_MS: u64 = 3_000;

#[derive(Debug)]
struct Case {
    has_backup_set: bool,
    /// Node 3 is fenced while it has calls.
    has_frozen_units: bool,
    /// Site 1 is drained.
    has_drain: bool,
    /// The calls that the production set has room for, but that don't run.
    spare: u64,
    change: &'static str,
}

fn draw(seed: u64) -> Case {
    let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
    let [has_backup_set, has_frozen_units, has_drain] = [0, 1, 2].map(|bit| seed >> bit & 1 == 1);
    let mut changes = vec!["node fence 2", "node fence 2"];
    changes.push(if has_drain { "site resume site-1" } else { "site drain site-2 --reason test" });
    if has_backup_set && (has_frozen_units || has_drain) {
        changes.extend(["failover stand-down spare --reason test"; 3]);
    }
    let spare = *[0, 0, 1, 6].choose(&mut random).unwrap();
    let change = changes[random.random_range(0..changes.len())];
    Case { has_backup_set, has_frozen_units, has_drain, spare, change }
}

async fn run(cluster: &mut Cluster, line: &str) -> Value {
    let arguments = Vec::from_iter(line.split(' ').chain(["--output", "json"]));
    let output = run_cli(cluster, 1, "admin", &arguments).await;
    assert_eq!(output.code, Some(0), "{line}: {output:?}");
    serde_json::from_str(&output.stdout).unwrap()
}

/// `count` callers ask at the engines in turn. Returns the licenses that they get.
async fn call(engines: &[Client], count: u64) -> Vec<Guard> {
    let options = CheckoutOptions { wait_ms: WAIT_MS, ..CheckoutOptions::default() };
    let callers = engines.iter().cycle().zip(0..count);
    let results = callers.map(|(engine, _)| engine.checkout_with(&[("cpa", 1)], options.clone()));
    futures::future::join_all(results).await.into_iter().flatten().collect()
}

async fn check(seed: u64) {
    let case = draw(seed);
    let mut cluster = Cluster::prepare(ClusterSettings::standard());
    let mut sets = vec![production_set("main", None, [("cpa", UNITS)]).unwrap()];
    sets.extend(
        case.has_backup_set.then(|| backup_set("spare", &["any"], [("cpa", UNITS)]).unwrap()),
    );
    cluster.form_with_sets(3, sets).await;
    let group = EngineGroup::new();
    let engines = ["site-1", "site-2", "site-3"]
        .map(|site| group.client(&cluster.engine_config(&[1, 2, 3], site)));
    let mut room = UNITS;
    if case.has_frozen_units {
        // Nobody renews these, or checks them in.
        let mut engine = cluster.licensing_client(3).await;
        wait_until("a grant", TIMEOUT, async || request_units(&mut engine, "cpa", FROZEN).await)
            .await;
        run(&mut cluster, "node fence 3").await;
        room -= cluster.pool(1, "cpa").await.frozen;
    }
    if case.has_drain {
        run(&mut cluster, "site drain site-1 --reason test").await;
    }
    let running = room.saturating_sub(case.spare);
    let calls = call(&engines, running).await;
    assert_eq!(calls.len() as u64, running, "{case:?}");
    wait_until("the nodes have reported the calls", TIMEOUT, async || {
        let status = cluster.status(1).await;
        let in_use: u64 = status.pools.iter().map(|pool| pool.in_use).sum();
        (status.cluster_wide && in_use == running).then_some(())
    })
    .await;

    let preview = run(&mut cluster, &format!("{} --dry-run", case.change)).await["preview"].take();
    run(&mut cluster, case.change).await;
    futures::future::join_all(calls.into_iter().map(Guard::checkin)).await;
    let served = call(&engines, running + 1).await.len() as u64;

    let verdict = preview["verdict"].as_str().unwrap();
    let lacking =
        verdict.split_once("would lack ").map(|(_, rest)| rest.split(' ').next().unwrap());
    let is_full = verdict.to_lowercase().contains("no unit of cpa");
    let expected = match lacking {
        Some(units) => running - units.parse::<u64>().unwrap(),
        None if is_full => running,
        None => running + 1,
    };
    println!("seed {seed}: {case:?}: {verdict} {served} of {} were served", running + 1);
    assert_eq!(served, expected, "seed {seed}: {case:?}: {verdict}");
    let was_served = case.spare > 0 || (case.has_backup_set && room < UNITS);
    assert!(preview["harmful"] == true || served > running || !was_served, "{case:?}: {verdict}");
    assert!(preview["harmful"] == false || served <= running, "{case:?}: {verdict}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_verdict_of_a_preview_equals_what_callers_then_get() {
    let seeds = std::env::var("SEEDS").map_or(8, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        Box::pin(check(seed)).await;
    }
}
