//! An upgrade of a cluster and its License Node from the newest release to today's programs, while
//! engines of both versions make calls.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use leasehold_client::{Observer as _, Use};
use leasehold_cluster_tests::{
    Cluster, ClusterSettings, assert_no_loss_or_over_issue, leasehold_program, run_admin,
    vendor_key, wait_for_started_calls, wait_until,
};
use leasehold_local_cluster::license_node::LicenseNode;
use leasehold_local_cluster::use_log::UseLog;
use leasehold_local_cluster::vendor::production_set;
use serde_json::Value;

const FEATURE: &str = "asr.tier1";
/// The engines of each version want a few more than half of these units.
const UNITS: u64 = 40;
/// The calls of each engine program at the same time.
const CALLS: &str = "22";
/// The number of new calls between two restarts.
const CALLS_BETWEEN_RESTARTS: usize = 20;
const TIMEOUT: Duration = Duration::from_secs(30);

/// `LEASEHOLD_RELEASED` names the folder with the release's programs. `LEASEHOLD_UPGRADES` is the
/// number of upgrades. If there are several, the cluster goes back to the release after each.
#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_and_the_way_back_lose_no_call_and_bill_nothing_twice() {
    let Some(released) = std::env::var_os("LEASEHOLD_RELEASED").map(PathBuf::from) else {
        return println!(
            "skipped: run it by `make test` or `make slow T=upgrade`, in a clone with history"
        );
    };
    let rounds = std::env::var("LEASEHOLD_UPGRADES").map_or(1, |rounds| rounds.parse().unwrap());
    let (old, new) = (released.join("leasehold"), leasehold_program());
    let mut cluster = Cluster::prepare(ClusterSettings::quick());
    cluster.set_program(&old);
    cluster.form(3, &[(FEATURE, UNITS)]).await;
    let folder = cluster.path("license-node");
    let mut license_node = LicenseNode::prepare(&old, folder.clone(), Some(&vendor_key())).unwrap();
    license_node
        .order_sets("PO-1", &[production_set("all", None, [(FEATURE, UNITS)]).unwrap()])
        .unwrap();
    license_node.start(&[]).await.unwrap();
    let (address, code) = (license_node.address(), license_node.new_activation_code().unwrap());
    run_admin(&mut cluster, 1, &["cloud", "enrol", "--url", &license_node.url(), &code]).await;

    let record = Arc::new(UseLog::default());
    let own = new.parent().unwrap().join("examples");
    let engines = [released.as_path(), &own].into_iter().enumerate();
    let engines: Vec<EngineProgram> = engines
        .map(|(index, programs)| EngineProgram::start(programs, index, &mut cluster, &record))
        .collect();
    for _ in 0..rounds {
        for (id, version) in [(1, &new), (2, &new), (2, &old), (2, &new), (3, &new)] {
            restart(&mut cluster, id, version, &record).await;
        }
        // Operators may still have the release's program on their own machines.
        for line in ["status", "set list", "node list", "failover status", "usage totals", "events"]
        {
            expect_success(&old, &mut cluster, line);
        }
        license_node.kill();
        license_node = LicenseNode::new(address, &new, folder.clone()).unwrap();
        license_node.start(&[]).await.unwrap();
        run_admin(&mut cluster, 1, &["cloud", "sync"]).await;
        if rounds > 1 {
            for id in 1..=3 {
                restart(&mut cluster, id, &old, &record).await;
            }
        }
    }
    let done: u64 = engines.into_iter().map(EngineProgram::stop).sum();
    assert_no_loss_or_over_issue(&record, &[(FEATURE, UNITS)]);
    let counted = billed_recognitions(&mut cluster).await;
    println!(
        "{} calls; {done} recognitions, of which {counted} are billed",
        record.calls_started()
    );
    assert!((1..=done).contains(&counted), "{counted} recognitions are billed, {done} were done");
}

/// Restarts node `id` with this version, once some new calls have begun.
async fn restart(cluster: &mut Cluster, id: u64, version: &Path, record: &UseLog) {
    wait_for_started_calls(record, record.calls_started() + CALLS_BETWEEN_RESTARTS, TIMEOUT).await;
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

/// The recognitions in the totals. Waits until no journal has any more.
async fn billed_recognitions(cluster: &mut Cluster) -> u64 {
    wait_until("all usage is in the totals", TIMEOUT, async || {
        let totals = run_admin(cluster, 1, &["usage", "totals", "--output", "json"]).await;
        let totals: Value = serde_json::from_str(&totals).unwrap();
        let rows = totals["rows"].as_array().unwrap();
        let rows = rows.iter().filter(|row| row["counter"] == "recognitions");
        let rows =
            rows.map(|row| (row["folded"].as_u64().unwrap(), row["waiting"].as_u64().unwrap()));
        let (folded, waiting) = rows.fold((0, 0), |sum, row| (sum.0 + row.0, sum.1 + row.1));
        (waiting == 0).then_some(folded)
    })
    .await
}

/// A running `crates/client/examples/calls.rs`, built with the SDK of one version.
struct EngineProgram {
    process: Child,
    /// Ends with the number of recognitions that were made.
    reader: JoinHandle<u64>,
}

impl EngineProgram {
    fn start(programs: &Path, index: usize, cluster: &mut Cluster, record: &Arc<UseLog>) -> Self {
        let addresses = [1, 2, 3].map(|id| cluster.layout(id).ports.engines.to_string());
        let mut command = Command::new(programs.join("calls"));
        command.arg(addresses.join(",")).arg(cluster.path("certs")).args([CALLS, FEATURE]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().unwrap();
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let witness = record.observer(index);
        let reader = std::thread::spawn(move || {
            let mut recognitions = 0;
            for line in lines {
                let line = line.unwrap();
                let (what, numbers) = line.split_once(' ').unwrap();
                let numbers: Vec<u64> = numbers.split(' ').map(|it| it.parse().unwrap()).collect();
                match parse_use_event(what, &numbers) {
                    Some(event) => witness.on_use(&event),
                    None => recognitions = numbers[0],
                }
            }
            recognitions
        });
        Self { process, reader }
    }

    fn stop(mut self) -> u64 {
        drop(self.process.stdin.take());
        let recognitions = self.reader.join().unwrap();
        assert!(self.process.wait().unwrap().success());
        recognitions
    }
}

/// The event in a line of the engine program. `None`: the line has the number of recognitions.
fn parse_use_event(what: &str, numbers: &[u64]) -> Option<Use> {
    Some(match (what, numbers) {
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
