//! A burst set at three nodes and a License Node, from the order to the statement, through the death of the leader.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

use futures::future::join_all;
use leasehold_client::{Client, Usage};
use leasehold_cluster_tests::{
    Cluster, ClusterSettings, EngineGroup, SOLD_UNITS, run_admin, run_cli, start_enrolled,
    wait_until,
};
use leasehold_local_cluster::vendor::production_set;
use leasehold_types::entitlement::{LicenseSet, SetKind};
use serde_json::Value;

use crate::node_ids::next_node;

const FEATURE: &str = SOLD_UNITS.0;
const BOUGHT: u64 = SOLD_UNITS.1;
const RUSH: u64 = BOUGHT + 45;
const TIMEOUT: Duration = Duration::from_mins(1);
/// Between two calls of a line. A call counts until its check-in arrives, so without a pause a line could count twice.
const PAUSE: Duration = Duration::from_secs(1);

/// When a call had its license.
struct Call {
    /// From the grant to the call's end.
    certainly: Range<Instant>,
    /// From the request until the check-in is answered, or the pause is over.
    possibly: Range<Instant>,
}

#[tokio::test(flavor = "multi_thread")]
async fn the_statement_has_the_time_above_the_bought_units_and_no_caller_is_denied() {
    let (mut cluster, license_node) = start_enrolled(ClusterSettings::quick(), 3, &[]).await;
    let extra = LicenseSet {
        kind: SetKind::Burst,
        ..production_set("extra", None, [(FEATURE, 500)]).unwrap()
    };
    license_node.order_sets("season", &[extra]).unwrap();
    let leader = cluster.leader(1).await;
    let node = next_node(leader);
    run_admin(&mut cluster, node, &["cloud", "sync"]).await;
    let engines = [[1, 2, 3], [2, 3, 1], [3, 1, 2]]
        .map(|nodes| EngineGroup::new().client(&cluster.engine_config(&nodes, "")));

    let mut calls = keep_lines_busy(&engines, BOUGHT - 3, 2).await;
    assert_eq!(month_so_far(&mut cluster, node).await["unit_seconds"], 0);
    let failover = async {
        wait_until("operators see burst use", TIMEOUT, async || {
            (month_so_far(&mut cluster, node).await["unit_seconds"] != 0).then_some(())
        })
        .await;
        cluster.kill_9(leader);
    };
    calls.extend(tokio::join!(keep_lines_busy(&engines, RUSH, 5), failover).0);
    join_all(engines.iter().map(Client::flush)).await;

    // The leader bills a second at most one checkout's lifetime later.
    let complete_at = Instant::now() + Duration::from_secs(12);
    let month = month_so_far(&mut cluster, node).await["period"].as_str().unwrap().to_owned();
    let rows = wait_until("the vendor has all usage", TIMEOUT, async || {
        (complete_at <= Instant::now()).then_some(())?;
        run_cli(&mut cluster, node, "admin", &["cloud", "sync"]).await;
        let statement: Value = license_node
            .run(&["statement", "close", &month, "--dry-run", "--json"])
            .unwrap()
            .parse()
            .unwrap();
        statement["sets"].as_array().cloned()
    })
    .await;
    let sum = |kind: &str, field: &str| -> f64 {
        rows.iter().filter(|row| row["kind"] == kind).map(|row| row[field].as_f64().unwrap()).sum()
    };
    let billed = sum("burst", "burst_seconds");
    let least = unit_seconds_above_bought(calls.iter().map(|call| &call.certainly));
    let most = unit_seconds_above_bought(calls.iter().map(|call| &call.possibly));
    println!("billed {billed} unit-seconds, and the engines have recorded {least:.0} to {most:.0}");
    // The rush begins at any moment between two samples, which gains or loses up to half of one.
    let margin = 0.05 * least + (RUSH - BOUGHT) as f64 / 2.0;
    assert!((least - margin..=most + margin).contains(&billed), "{rows:?}");
    let peaks =
        rows.iter().filter_map(|row| row["burst_peaks"].as_object()).flat_map(|days| days.values());
    let peak = peaks.filter_map(Value::as_u64).max().unwrap();
    println!("the billed peak is {peak}, and {} lines are above the bought units", RUSH - BOUGHT);
    assert!(peak.abs_diff(RUSH - BOUGHT) <= 2, "{rows:?}");
    assert!(rows.iter().all(|row| row["set"].is_string()), "{rows:?}");
    assert!(
        sum("production", "burst_seconds") == 0.0 && sum("burst", "recognitions") > 0.0,
        "{rows:?}"
    );

    let bill = license_node.run(&["statement", "close", &month, "--dry-run", "--csv", "--by-set"]);
    assert_cluster_shows(&mut cluster, node, &bill.unwrap()).await;

    let turn_off = ["set", "place", "extra", "--limit", "0", "--reason", "budget"];
    println!("{}", run_admin(&mut cluster, node, &turn_off).await);
    wait_until("the burst set is off", TIMEOUT, async || {
        engines[0].checkout(&[(FEATURE, BOUGHT + 1)]).await.err()
    })
    .await;
}

async fn assert_cluster_shows(cluster: &mut Cluster, node: u64, bill: &str) {
    let months = run_admin(cluster, node, &["usage", "months", "--csv", "--by-set"]).await;
    assert_eq!(billed_lines(&months), billed_lines(bill));
    let file = cluster.path("statement.csv").display().to_string();
    std::fs::write(&file, bill).unwrap();
    run_cli(cluster, node, "admin", &["usage", "reconcile", &file])
        .await
        .assert_exit(0, "Each line matches");
    for command in ["totals", "days", "months"] {
        let csv = run_admin(cluster, node, &["usage", command, "--csv"]).await;
        assert!(csv.contains(&format!("{FEATURE},burst,burst_peak_sum,")), "{csv}");
    }
}

/// The columns that the cluster's CSV by set shares with the vendor's.
fn billed_lines(csv: &str) -> BTreeSet<Vec<&str>> {
    let header: Vec<&str> = csv.lines().next().unwrap().split(',').collect();
    let columns =
        ["set", "feature", "kind", "recognitions", "burst_seconds", "burst_peak", "burst_peak_sum"]
            .map(|name| header.iter().position(|column| *column == name).unwrap());
    let rows = csv.lines().skip(1).map(|line| line.split(',').collect::<Vec<_>>());
    let lines = rows.map(|cells| columns.iter().map(|column| cells[*column]).collect::<Vec<_>>());
    // A cluster that has not reported since the month ended has a row without a set.
    lines.filter(|line| !line[0].is_empty()).collect()
}

/// Each line makes calls of 3 to 6 s, one after the other. The first calls of all lines overlap.
async fn keep_lines_busy(engines: &[Client], lines: u64, calls_each: u64) -> Vec<Call> {
    let lines = (0..lines).zip(engines.iter().cycle()).map(async |(line, engine)| {
        let mut calls = Vec::new();
        for call in 0..calls_each {
            let asked = Instant::now();
            let guard = engine.checkout(&[(FEATURE, 1)]).await.expect("no caller is denied");
            let began = Instant::now();
            tokio::time::sleep(Duration::from_millis(3_000 + (line * 977 + call * 1_301) % 3_000))
                .await;
            guard.usage(FEATURE, Usage { recognitions: 1, ..Usage::default() });
            let ended = Instant::now();
            // The check-in of a dead node's call takes seconds, and the line goes on meanwhile.
            let _ = tokio::time::timeout(PAUSE, guard.checkin()).await;
            calls.push(Call { certainly: began..ended, possibly: asked..Instant::now() });
            tokio::time::sleep_until((ended + PAUSE).into()).await;
        }
        calls
    });
    join_all(lines).await.into_iter().flatten().collect()
}

fn unit_seconds_above_bought<'a>(calls: impl Iterator<Item = &'a Range<Instant>>) -> f64 {
    let calls = Vec::from_iter(calls);
    let mut changes: Vec<Instant> = calls.iter().flat_map(|call| [call.start, call.end]).collect();
    changes.sort();
    let above = changes.windows(2).flat_map(|span| {
        calls
            .iter()
            .filter(|call| call.contains(&span[0]))
            .skip(BOUGHT.try_into().unwrap())
            .map(|_| span[1] - span[0])
    });
    above.sum::<Duration>().as_secs_f64()
}

async fn month_so_far(cluster: &mut Cluster, node: u64) -> Value {
    let shown: Value = run_admin(cluster, node, &["set", "show", "extra", "--output", "json"])
        .await
        .parse()
        .unwrap();
    shown["set"]["burst_use"][0].clone()
}
