//! A rolling upgrade from the newest release to the current build, with a rollback. It covers a
//! cluster and the vendor's License Node, while engines with the SDKs of both versions make calls.
//! No call may be lost, and no usage billed twice. A restart may
//! deny no caller while a unit is free, at 70, 90 or 100 % load or in an overload.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use leasehold_client::{Observer as _, Use};
use leasehold_clock::Clock;
use leasehold_cluster_tests::phone_lines::{
    self, LINE_COUNT, LINE_UNITS, LONG_CALL_MS, SHORT_CALL_MS, denials_by_load,
};
use leasehold_cluster_tests::{
    CallPattern, Cluster, ClusterSettings, DenialBound, DenialChecker, EngineGroup,
    RecordedRelease, assert_no_loss_or_over_issue, leasehold_program, released_programs, run_admin,
    sleep_checkout_ttl, sleep_for, vendor_key, wait_for_running_calls, wait_for_started_calls,
    wait_until,
};
use leasehold_local_cluster::license_node::LicenseNode;
use leasehold_local_cluster::use_log::UseLog;
use leasehold_local_cluster::vendor::production_set;
use serde_json::Value;

const FEATURE: &str = "asr.tier1";
/// The engines of each version request a few more than half of these units.
const UNITS: u64 = 40;
/// The calls of each engine program at the same time.
const CALLS: &str = "22";
/// The number of new calls between two restarts.
const CALLS_BETWEEN_RESTARTS: usize = 20;
const TIMEOUT: Duration = Duration::from_secs(30);

/// `LEASEHOLD_UPGRADES` is the number of upgrades. If there are several, the cluster goes back to
/// the release between them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "builds an earlier release: make slow T=upgrade"]
async fn an_upgrade_and_a_rollback_lose_no_call_and_bill_nothing_twice() {
    let released = released_programs();
    let rounds = std::env::var("LEASEHOLD_UPGRADES").map_or(1, |rounds| rounds.parse().unwrap());
    let old_program = released.join("leasehold");
    let new_program = leasehold_program();
    let mut cluster = Cluster::prepare(ClusterSettings::quick());
    cluster.set_program(&old_program);
    cluster.form(3, &entitled(UNITS)).await;
    let folder = cluster.path("license-node");
    let mut license_node =
        LicenseNode::prepare(&old_program, folder.clone(), Some(&vendor_key())).unwrap();
    let set = production_set("all", None, entitled(UNITS)).unwrap();
    license_node.order_sets("PO-1", &[set]).unwrap();
    license_node.start(&[]).await.unwrap();
    let address = license_node.address();
    let code = license_node.new_activation_code().unwrap();
    run_admin(&mut cluster, 1, &["cloud", "enrol", "--url", &license_node.url(), &code]).await;

    let mut callers = JudgedCallers::start(&mut cluster, ClusterSettings::quick(), UNITS).await;
    let use_log = Arc::clone(callers.engines.use_log());
    let engines = EngineProgram::start_both(&released, 1, &mut cluster, &use_log);
    for round in 1..=rounds {
        // Node 2 is rolled back once in the middle of the upgrade.
        for (id, version) in [
            (1, &new_program),
            (2, &new_program),
            (2, &old_program),
            (2, &new_program),
            (3, &new_program),
        ] {
            restart(&mut cluster, id, version, &use_log).await;
        }
        // Operators may still have the release's program on their own machines.
        for line in ["status", "set list", "node list", "failover status", "usage totals", "events"]
        {
            expect_success(&old_program, &mut cluster, line);
        }
        license_node.kill();
        license_node = LicenseNode::new(address, &new_program, folder.clone()).unwrap();
        license_node.start(&[]).await.unwrap();
        run_admin(&mut cluster, 1, &["cloud", "sync"]).await;
        if round < rounds {
            for id in 1..=3 {
                restart(&mut cluster, id, &old_program, &use_log).await;
            }
        }
    }
    callers.raise_level(&mut cluster).await;
    for id in 1..=3 {
        restart(&mut cluster, id, &new_program, &use_log).await;
    }
    callers.finish(&cluster).await;
    let performed: u64 = engines.into_iter().map(EngineProgram::stop).sum();
    assert_no_loss_or_over_issue(&use_log, &[(FEATURE, UNITS)]);
    let billed = billed_recognitions(&mut cluster).await;
    println!(
        "{} calls; {performed} recognitions, of which {billed} are billed",
        use_log.calls_started()
    );
    assert!(
        (1..=performed).contains(&billed),
        "{billed} recognitions are billed, {performed} were done"
    );
}

/// The last release leaves the recorded cluster of 0.5.0 at level 5 for a day. If the operator forgets to raise it, the
/// first upgraded node does.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "builds an earlier release: make slow T=upgrade"]
async fn a_cluster_at_level_5_is_upgraded_and_rolled_back() {
    let released = released_programs();
    let (old_program, new_program) = (released.join("leasehold"), leasehold_program());
    for is_raised_first in [true, false] {
        let mut unpacked = RecordedRelease::named("5-be768533").unpack("data.tar.gz");
        let cluster = &mut unpacked.cluster;
        cluster.set_program(&old_program);
        (1..=3).for_each(|id| cluster.start_node_with(id, &["--moved"]));
        cluster.wait_until_ready(1).await;
        expect_success(&old_program, cluster, "site resume site-2");
        wait_until("the units of the killed nodes are free", 2 * TIMEOUT, async || {
            let pools = cluster.status(1).await.pools;
            pools.iter().all(|pool| pool.frozen == 0).then_some(())
        })
        .await;
        let use_log = Arc::new(UseLog::default());
        let engines = EngineProgram::start_both(&released, 0, cluster, &use_log);
        wait_for_started_calls(&use_log, CALLS_BETWEEN_RESTARTS, TIMEOUT).await;
        assert_eq!(cluster.status(1).await.format_level, 5);
        if is_raised_first {
            expect_success(&old_program, cluster, "cluster level --raise");
        }
        for version in [&new_program, &old_program] {
            for id in 1..=3 {
                restart(cluster, id, version, &use_log).await;
            }
        }
        assert_eq!(cluster.status(1).await.format_level, 6);
        assert!(engines.map(EngineProgram::stop).iter().all(|recognitions| *recognitions > 0));
        assert_no_loss_or_over_issue(&use_log, &[(FEATURE, 60)]);
    }
}

/// The units of the phone lines, and `units` for the engine programs.
fn entitled(units: u64) -> Vec<(&'static str, u64)> {
    LINE_UNITS.into_iter().chain([(FEATURE, units)]).collect()
}

/// Callers whose denials are checked, because an [`EngineProgram`] does not print its own.
struct JudgedCallers {
    /// Competes with the programs for their feature. It is engine 0 of their use log.
    engines: EngineGroup,
    phone_lines: EngineGroup,
    /// When the restarts at the present format level began.
    level_from_ms: u64,
    judge: DenialChecker,
    settings: ClusterSettings,
}

impl JudgedCallers {
    async fn start(cluster: &mut Cluster, settings: ClusterSettings, units: u64) -> Self {
        let calls = CallPattern {
            features: &[(FEATURE, 1)],
            concurrent_calls: 2,
            duration_range_ms: (500, 1_500),
            wait_ms: 0,
        };
        let mut engines = EngineGroup::new();
        engines.add(1, &cluster.engine_config(&[1, 2, 3], ""), calls);
        let mut phone_lines = EngineGroup::new();
        phone_lines::add(&mut phone_lines, cluster);
        wait_for_running_calls(phone_lines.use_log(), LINE_COUNT, TIMEOUT).await;
        let mut judge = DenialChecker::new(settings.timings, &entitled(units));
        // All lines have begun at once, and have no new callers until their first calls end.
        judge.note_fault_since(0, DenialBound::WhileItLasts);
        sleep_for(Duration::from_millis(SHORT_CALL_MS.0)).await;
        Self { engines, phone_lines, level_from_ms: Clock::Steady.now(), judge, settings }
    }

    /// Raises the format level, and waits until the earlier restarts excuse no denial.
    async fn raise_level(&mut self, cluster: &mut Cluster) {
        run_admin(cluster, 1, &["cluster", "level", "--raise"]).await;
        self.judge.wait_out_excuses().await;
        let use_log = self.phone_lines.use_log();
        println!("before the level was raised: {}", denials_by_load(use_log, self.level_from_ms..));
        // The load is lower while the lines of denied callers are idle.
        let timeout = Duration::from_millis(LONG_CALL_MS.1) + TIMEOUT;
        wait_for_running_calls(use_log, LINE_COUNT, timeout).await;
        self.level_from_ms = Clock::Steady.now();
    }

    /// Waits for the effects of the last restart, and checks all denials.
    async fn finish(mut self, cluster: &Cluster) {
        sleep_checkout_ttl(&self.settings).await;
        let denials = denials_by_load(self.phone_lines.use_log(), self.level_from_ms..);
        println!("at the raised level: {denials}");
        for (name, group) in [("lines", &mut self.phone_lines), ("engines", &mut self.engines)] {
            // A failed test keeps this file.
            std::fs::write(cluster.path(&format!("denials-of-{name}.txt")), group.errors_since(0))
                .unwrap();
            self.judge.check(group.use_log(), "after the upgrade");
            group.stop().await;
        }
        assert_no_loss_or_over_issue(self.phone_lines.use_log(), &LINE_UNITS);
    }
}

/// Restarts node `id` with this version, once some new calls have begun.
async fn restart(cluster: &mut Cluster, id: u64, version: &Path, use_log: &UseLog) {
    wait_for_started_calls(use_log, use_log.calls_started() + CALLS_BETWEEN_RESTARTS, TIMEOUT)
        .await;
    cluster.stop(id).await;
    cluster.set_program(version);
    cluster.start_node(id);
    cluster.wait_until_ready(id).await;
}

/// Runs a command with a program that may have another version than the nodes.
fn expect_success(program: &Path, cluster: &mut Cluster, line: &str) {
    let mut command = Command::new(program);
    command.args(line.split(' ')).arg("--admin").arg(cluster.layout(1).ports.admin.to_string());
    let output = command.args(cluster.certificate_options("admin")).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
}

/// The recognitions in the cluster's usage totals. Waits until the nodes' journals have none left
/// to add.
async fn billed_recognitions(cluster: &mut Cluster) -> u64 {
    wait_until("all usage is in the totals", TIMEOUT, async || {
        let totals = run_admin(cluster, 1, &["usage", "totals", "--output", "json"]).await;
        let totals: Value = serde_json::from_str(&totals).unwrap();
        let rows = totals["rows"].as_array().unwrap();
        let rows = rows.iter().filter(|row| row["counter"] == "recognitions");
        let mut aggregated = 0;
        let mut waiting = 0;
        for row in rows {
            // The JSON calls the aggregated count "folded".
            aggregated += row["folded"].as_u64().unwrap();
            waiting += row["waiting"].as_u64().unwrap();
        }
        (waiting == 0).then_some(aggregated)
    })
    .await
}

/// A running `crates/engine/client/examples/calls.rs`, built with the SDK of one version.
struct EngineProgram {
    process: Child,
    /// Copies the events that the program prints into the use log. Returns the number of
    /// recognitions.
    reader: JoinHandle<u64>,
}

impl EngineProgram {
    /// One with the SDK of the release, and one with today's.
    fn start_both(
        released: &Path,
        first_index: usize,
        cluster: &mut Cluster,
        use_log: &Arc<UseLog>,
    ) -> [Self; 2] {
        let current = leasehold_program().with_file_name("examples");
        [(released, first_index), (&current, first_index + 1)]
            .map(|(programs, index)| Self::start(programs, index, cluster, use_log))
    }

    fn start(programs: &Path, index: usize, cluster: &mut Cluster, use_log: &Arc<UseLog>) -> Self {
        let addresses = [1, 2, 3].map(|id| cluster.layout(id).ports.engines.to_string());
        let mut command = Command::new(programs.join("calls"));
        command.arg(addresses.join(",")).arg(cluster.path("certs")).args([CALLS, FEATURE]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let observer = use_log.observer(index);
        let reader = std::thread::spawn(move || {
            let mut recognitions = 0;
            for line in lines {
                let line = line.unwrap();
                let (event_kind, numbers) = line.split_once(' ').unwrap();
                let numbers: Vec<u64> =
                    numbers.split(' ').map(|number| number.parse().unwrap()).collect();
                match parse_use_event(event_kind, &numbers) {
                    Some(event) => observer.on_use(&event),
                    None => recognitions = numbers[0],
                }
            }
            recognitions
        });
        Self { process, reader }
    }

    /// Stops the program by closing its input, and returns the number of its recognitions.
    fn stop(mut self) -> u64 {
        drop(self.process.stdin.take());
        let recognitions = self.reader.join().unwrap();
        assert!(self.process.wait().unwrap().success());
        recognitions
    }
}

/// The event in a line of the engine program. `None`: the line has the number of recognitions.
fn parse_use_event(event_kind: &str, numbers: &[u64]) -> Option<Use> {
    Some(match (event_kind, numbers) {
        ("began", &[guard, at_ms, valid_until_ms]) => {
            let lines = vec![(FEATURE.to_owned(), 1)];
            Use::Began { guard, lines, sent_ms: at_ms, at_ms, valid_until_ms }
        }
        ("extended", &[guard, at_ms, valid_until_ms]) => {
            Use::Extended { guard, at_ms, valid_until_ms }
        }
        ("lapsed", &[guard, at_ms]) => Use::Lapsed { guard, at_ms },
        ("ended", &[guard, at_ms]) => Use::Ended { guard, at_ms },
        _ => return None,
    })
}
