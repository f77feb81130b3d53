//! The SDKs of all languages at real nodes. `make slow T=sdk` runs these tests with the
//! installed packages.

#![allow(clippy::print_stdout)] // Figures for people.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leasehold_cluster_tests::{Cluster, ClusterSettings, sleep_checkout_ttl, sleep_for};
use leasehold_conformance::SdkRunner;
use leasehold_local_cluster::ca::{CertificateSubject, DevelopmentCa, ValidityPeriod};
use leasehold_transport::{Identity, Role};
use tokio::runtime::Handle;

use crate::renewed_certificates::write_certificate;
use crate::usage::wait_until_billed_once;

const RUNNERS: [&str; 7] =
    ["rust", "c", "c-event-loop", "python", "python-asyncio", "java", "node"];
/// Running calls of each runner. In each round, all of them work, and the oldest one makes room for a new one.
const CALLS: u64 = 100;
const ROUND_INTERVAL: Duration = Duration::from_millis(500);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the packages: make slow T=sdk"]
async fn each_sdk_keeps_its_calls_and_its_bill_through_restarts_faults_and_new_certificates() {
    let shape = ClusterSettings::quick();
    let mut cluster =
        Cluster::start(shape, 3, &[("asr.tier1", 3 * CALLS * RUNNERS.len() as u64)]).await;
    static IS_OVER: AtomicBool = AtomicBool::new(false);
    let engines = RUNNERS.map(|name| {
        let mut runner = open_runner(name, &mut cluster, &[1, 2, 3]);
        (0..CALLS).for_each(|call| {
            expect_response(&mut runner, &format!("checkout {call} asr.tier1=1"), "granted")
        });
        tokio::task::spawn_blocking(|| call_until(&IS_OVER, runner))
    });
    rolling_restart(&mut cluster).await;
    let leader = cluster.leader(1).await;
    cluster.kill_9(leader);
    sleep_checkout_ttl(&shape).await;
    cluster.start_node(leader);
    cluster.wait_until_ready(leader).await;
    for id in 1..=3 {
        cluster.process(id).pause();
        sleep_checkout_ttl(&shape).await;
        cluster.process(id).resume();
        cluster.wait_until_ready(id).await;
        sleep_checkout_ttl(&shape).await;
    }
    replace_all_certificates(&mut cluster).await;
    // No connection with an old certificate is left after this.
    rolling_restart(&mut cluster).await;
    sleep_checkout_ttl(&shape).await;

    IS_OVER.store(true, Ordering::Relaxed);
    let mut done = 0;
    for (name, engine) in RUNNERS.into_iter().zip(engines) {
        let (calls, recognitions) = engine.await.unwrap();
        println!("{name}: {calls} calls, none lost, {recognitions} recognitions");
        done += recognitions;
    }
    wait_until_billed_once(&mut cluster, done).await;
    println!("all {done} recognitions are billed once");
}

/// Returns the number of calls, and of recognitions. No license may lapse.
fn call_until(is_over: &AtomicBool, mut runner: SdkRunner) -> (u64, u64) {
    let (mut oldest, mut recognitions) = (0, 0);
    while !is_over.load(Ordering::Relaxed) {
        for call in oldest..oldest + CALLS {
            expect_response(&mut runner, &format!("valid {call}"), "yes");
            expect_response(&mut runner, &format!("changes {call}"), "valid");
            expect_response(&mut runner, &format!("report {call} asr.tier1 1 0 0"), "ok");
        }
        expect_response(
            &mut runner,
            &format!("checkout {} asr.tier1=1", oldest + CALLS),
            "granted",
        );
        expect_response(&mut runner, &format!("checkin {oldest}"), "ok");
        (oldest, recognitions) = (oldest + 1, recognitions + CALLS);
        Handle::current().block_on(sleep_for(ROUND_INTERVAL));
    }
    expect_response(&mut runner, "close", "ok");
    runner.finish().unwrap();
    (oldest + CALLS, recognitions)
}

async fn rolling_restart(cluster: &mut Cluster) {
    for id in 1..=3 {
        cluster.stop(id).await;
        cluster.start_node(id);
        cluster.wait_until_ready(id).await;
    }
}

/// As in production: all trust both authorities, then all get new certificates, then the old one goes.
async fn replace_all_certificates(cluster: &mut Cluster) {
    let validity = ValidityPeriod::days(30);
    let (renewed, certs) =
        (DevelopmentCa::create("Renewed", validity).unwrap(), cluster.path("certs"));
    let reload = async |cluster: &mut Cluster| {
        (1..=3).for_each(|id| cluster.process(id).send_sighup());
        sleep_for(2 * ROUND_INTERVAL).await;
    };
    cluster.trust_ca(&renewed);
    reload(cluster).await;
    (1..=3).for_each(|id| write_certificate(cluster, id, &renewed));
    for (role, name) in [(Role::Engine, "engine"), (Role::Admin, "admin")] {
        let subject =
            CertificateSubject { identity: Identity::new(role, name), hosts: Vec::new(), validity };
        let issued = renewed.issue(&subject).unwrap();
        std::fs::write(certs.join(format!("{name}-key.pem")), issued.key).unwrap();
        std::fs::write(certs.join(format!("{name}.pem")), issued.certificate).unwrap();
    }
    reload(cluster).await;
    rolling_restart(cluster).await;
    std::fs::write(certs.join("ca.pem"), renewed.pem()).unwrap();
    reload(cluster).await;
}

/// The runners take turns, so that a machine that becomes slower meanwhile slows all of them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures the packages: make slow T=sdk"]
async fn what_each_sdk_costs() {
    const HELD: u64 = 5_000;
    let mut cluster =
        Cluster::start(ClusterSettings::standard(), 1, &[("asr.tier1", 2 * HELD)]).await;
    let mut runners = RUNNERS.map(|name| open_runner(name, &mut cluster, &[1]));
    let mut rounds = RUNNERS.map(|_| (Vec::new(), Vec::new()));
    for _ in 0..7 {
        for (runner, (calls, checks)) in runners.iter_mut().zip(&mut rounds) {
            expect_response(runner, "checkout timed asr.tier1=1", "granted");
            let mut ns = |command: &str| runner.execute(command).unwrap().parse::<u64>().unwrap();
            calls.push(ns("time-calls 500") / 500_000);
            checks.push(ns("time-valid timed 1000000") / 1_000_000);
            expect_response(runner, "checkin-wait timed", "ok");
        }
    }
    println!(
        "| SDK | checkout, report and check-in | is the license valid? | memory of the process | more for each license |"
    );
    println!("|---|--:|--:|--:|--:|");
    for ((name, mut runner), (mut calls, mut checks)) in
        RUNNERS.into_iter().zip(runners).zip(rounds)
    {
        let before = runner.resident_kib().unwrap();
        (0..HELD).for_each(|call| {
            expect_response(&mut runner, &format!("checkout {call} asr.tier1=1"), "granted")
        });
        let each = runner.resident_kib().unwrap().saturating_sub(before) * 1_024 / HELD;
        calls.sort_unstable();
        checks.sort_unstable();
        println!(
            "| {name} | {} µs | {} ns | {} MiB | {each} bytes |",
            calls[3],
            checks[3],
            before / 1_024
        );
        expect_response(&mut runner, "close", "ok");
    }
}

fn open_runner(name: &str, cluster: &mut Cluster, nodes: &[u64]) -> SdkRunner {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../conformance/runner");
    let mut runner = SdkRunner::start(Command::new(script).arg(name)).unwrap();
    let nodes = cluster.engine_config(nodes, "").endpoints.into_iter();
    let nodes: Vec<String> = nodes.map(|node| format!("{}@{}", node.address, node.site)).collect();
    let files = ["ca.pem", "engine.pem", "engine-key.pem"]
        .map(|it| cluster.path("certs").join(it).display().to_string());
    expect_response(
        &mut runner,
        &format!("open {} anywhere 2000 15000 {}", nodes.join(","), files.join(" ")),
        "ok",
    );
    runner
}

fn expect_response(runner: &mut SdkRunner, command: &str, expected: &str) {
    assert_eq!(runner.execute(command).unwrap(), expected, "{command}");
}
