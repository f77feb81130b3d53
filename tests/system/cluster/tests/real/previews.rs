//! A property of real nodes: after any changes, a dry run says what the next change does.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_cluster_tests::{
    Cluster, ClusterSettings, Dashboard, EngineGroup, run_admin, run_cli, wait_until,
};
use leasehold_local_cluster::vendor::{backup_set, production_set};
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use serde_json::Value;

const SEED: u64 = 1;
const CHANGES: usize = 40;
const TIMEOUT: Duration = Duration::from_secs(20);

/// The result, or the error's message.
async fn run(cluster: &mut Cluster, line: &str) -> Result<Value, Value> {
    let output =
        run_cli(cluster, 1, "admin", &Vec::from_iter(line.split(' ').chain(["--output", "json"])))
            .await;
    let parse = |text: &str| serde_json::from_str::<Value>(text).expect(line);
    match output.code {
        Some(0) => Ok(parse(&output.stdout)),
        _ => Err(parse(output.stderr.lines().last().unwrap())["message"].take()),
    }
}

/// The units that each site's own node would grant from. The preview has no part in this answer.
async fn capacities(cluster: &mut Cluster) -> BTreeMap<String, u64> {
    let sites = run(cluster, "explain cpa").await.unwrap()["sites"].take();
    let units = |site: &Value| {
        let sets = site["sets"].as_array().unwrap().iter();
        let usable =
            sets.filter(|set| set["obstacle"].is_null() && site["reason"] != "QUARANTINED");
        (
            site["site"].as_str().unwrap().to_owned(),
            usable.map(|set| set["units_entitled"].as_u64().unwrap()).sum(),
        )
    };
    sites.as_array().unwrap().iter().map(units).collect()
}

/// A command, and the page that previews the same change.
fn draw_change(random: &mut impl Rng) -> (String, Option<String>) {
    let number = *[1, 2, 3].choose(random).unwrap();
    let site = format!("site-{}", [1, 2, 3, 9].choose(random).unwrap());
    let away = ["never", "idle", "home-down"].choose(random).unwrap();
    let page = |what: &str, of: &str| Some(format!("/change?what={what}&of={of}"));
    let changes = [
        (format!("site drain {site} --reason test"), page("drain", &site)),
        (
            format!("site drain site-{number} --reason test"),
            page("drain", &format!("site-{number}")),
        ),
        (format!("set place main --home site-{number} --away {away} --reason test"), None),
        ("failover activate spare --reason test".to_owned(), page("activate", "spare")),
        ("failover activate main --reason test".to_owned(), page("activate", "main")),
        (format!("site resume site-{number}"), page("resume", &format!("site-{number}"))),
    ];
    changes.choose(random).unwrap().clone()
}

async fn start() -> (Cluster, Dashboard) {
    let mut cluster = Cluster::prepare(ClusterSettings::standard());
    let dashboard = Dashboard::configure(&mut cluster, 1);
    let sets = [
        production_set("main", None, [("cpa", 10)]),
        production_set("local", Some("site-2"), [("cpa", 3)]),
        backup_set("spare", &["site-2"], [("cpa", 100)]),
    ];
    cluster.form_with_sets(3, sets.into_iter().map(Result::unwrap).collect()).await;
    dashboard.sign_in(&mut cluster).await;
    (cluster, dashboard)
}

/// Makes a change after its dry run, and returns the preview if the change was accepted.
async fn check(
    cluster: &mut Cluster,
    dashboard: Dashboard,
    line: &str,
    page: Option<String>,
) -> Option<Value> {
    let mut expected = capacities(cluster).await;
    let events = run_admin(cluster, 1, &["events"]).await;
    let dry_run = run(cluster, &format!("{line} --dry-run")).await;
    if let Some(page) = page {
        let shown = dry_run
            .as_ref()
            .map_or("This is not possible now", |it| it["preview"]["verdict"].as_str().unwrap());
        assert!(dashboard.open(cluster, &page).contains(shown), "{page}: {shown}");
    }
    let result = run(cluster, line).await;
    assert_eq!(dry_run.as_ref().err(), result.as_ref().err(), "{line}");
    let Ok(mut dry_run) = dry_run else {
        assert_eq!(run_admin(cluster, 1, &["events"]).await, events, "{line}");
        return None;
    };
    assert_eq!(dry_run["would_change"], result.unwrap()["changed"], "{line}");
    for row in dry_run["preview"]["capacities"].as_array().unwrap() {
        let before = expected
            .insert(row["site"].as_str().unwrap().to_owned(), row["after"].as_u64().unwrap());
        assert_eq!(before, row["before"].as_u64(), "{line}");
    }
    wait_for(cluster, &expected, line).await;
    Some(dry_run["preview"].take())
}

async fn wait_for(cluster: &mut Cluster, expected: &BTreeMap<String, u64>, line: &str) {
    let what = format!("after `{line}`, the sites have {expected:?}");
    wait_until(&what, TIMEOUT, async || (capacities(cluster).await == *expected).then_some(()))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_preview_equals_what_happens_and_a_refused_change_alters_nothing() {
    let (mut cluster, dashboard) = start().await;
    let mut random = Xoshiro256PlusPlus::seed_from_u64(SEED);
    let mut refusals = 0;
    for _ in 0..CHANGES {
        let (line, page) = draw_change(&mut random);
        refusals += usize::from(check(&mut cluster, dashboard, &line, page).await.is_none());
    }
    assert!((3..CHANGES / 2).contains(&refusals), "{refusals}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_fence_of_the_last_node_is_previewed_as_the_end_of_service() {
    let (mut cluster, dashboard) = start().await;
    let engine = EngineGroup::new().client(&cluster.engine_config(&[1], ""));
    let _call =
        wait_until("a grant", TIMEOUT, async || engine.checkout(&[("cpa", 4)]).await.ok()).await;
    for node in [3, 2, 1] {
        wait_until("only the last fence denies callers", TIMEOUT, async || {
            let dry_run = ["node", "fence", &node.to_string(), "--dry-run"];
            let verdict = run_cli(&mut cluster, 1, "admin", &dry_run).await.stdout;
            (verdict.contains("no node could grant cpa") == (node == 1)).then_some(())
        })
        .await;
        let page = Some(format!("/change?what=fence&of={node}"));
        let preview =
            check(&mut cluster, dashboard, &format!("node fence {node}"), page).await.unwrap();
        assert_eq!(preview["harmful"], node == 1, "{preview}");
    }
}

/// Opens a preview, and returns the fields with which a browser would confirm it.
fn confirmation(cluster: &Cluster, dashboard: Dashboard, query: &str) -> String {
    let page = dashboard.open(cluster, &format!("/change?{query}"));
    let form = page.rsplit_once("<form").unwrap().1;
    let hidden = form.split("<input type=\"hidden\" name=\"").skip(1).map(|input| {
        let parts = Vec::from_iter(input.splitn(4, '"'));
        format!("&{}={}", parts[0], parts[2])
    });
    format!("reason=test{}", String::from_iter(hidden))
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_preview_confirms_neither_a_new_harm_nor_the_end_of_a_newer_drain() {
    let (mut cluster, dashboard) = start().await;
    let cluster = &mut cluster;
    run(cluster, "site drain site-2 --reason first --for 1h").await.unwrap();
    let resume = confirmation(cluster, dashboard, "what=resume&of=site-2");
    let extended = run(cluster, "site drain site-2 --reason colleague --for 4h").await.unwrap();
    assert_eq!(extended["changed"], true);
    let page = dashboard.post(cluster, "/change", &resume);
    assert!(page.contains("another drain or activation") && page.contains("colleague"), "{page}");
    dashboard.post(cluster, "/change", &confirmation(cluster, dashboard, "what=resume&of=site-2"));
    assert_eq!(run(cluster, "site resume site-2").await.unwrap()["changed"], false);

    let fence = confirmation(cluster, dashboard, "what=fence&of=1");
    for node in [2, 3] {
        run(cluster, &format!("node fence {node}")).await.unwrap();
    }
    assert!(dashboard.post(cluster, "/change", &fence).contains("has become harmful"));
    cluster.draw_units(1, "cpa", 1).await;
    dashboard.post(cluster, "/change", &confirmation(cluster, dashboard, "what=fence&of=1"));
    assert_eq!(run(cluster, "node fence 1").await.unwrap()["changed"], false);
}
