//! A benchmark of the staff's lists and statements with 10,000 installations and a year of usage,
//! while a cluster sends reports to the server. `docs/performance.md` quotes the results.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use leasehold_cluster_tests::leasehold_program;

use crate::license_node::{LedgerOnlyCluster, VendorFixture, post_report};

const SECONDS_MAX: f64 = 5.0;
const MEGABYTES_MAX: f64 = 200.0;
/// A tenth of the time for which a report waits for the write lock.
const REPORT_TIME_MAX: Duration = Duration::from_millis(500);
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// Its 14.6 million rows are 3 GB of text, so only its memory has a limit.
const WHOLE_YEAR: &str = "usage --by-day --json";
const COMMANDS: [&str; 17] = [
    "customer list",
    "installation list",
    "installation show 'Customer 5000'",
    "order list 5000",
    "order place 5000 --reference more --units all:cpa=+1",
    "cluster list",
    "silent || test $? = 3",
    "event list --after 0 --json",
    "usage",
    "usage --backup-sets",
    "usage --by-day --customer 'Customer 5000'",
    "usage --by-day --month 2025-12 --json",
    "statement close 2025-11",
    "statement close 2025-12 --json",
    "statement show 2025-12 --csv",
    "statement list",
    WHOLE_YEAR,
];

/// Runs a shell command, and prints its seconds and its peak memory in MB.
const MEASURE: &str = "import resource, subprocess, sys, time
start = time.monotonic()
subprocess.run(sys.argv[1], shell=True, check=True, stdout=subprocess.DEVNULL)
print([time.monotonic() - start, resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss * 1024e-6])";

#[tokio::test]
#[ignore = "takes some minutes: make slow T=office"]
async fn lists_and_statements_of_a_large_vendor_are_quick_and_delay_no_report() {
    let mut vendor = VendorFixture::in_folder(tempfile::tempdir().unwrap());
    let mut cluster = LedgerOnlyCluster::enrolled(1, &vendor);
    vendor.execute_sql(include_str!("scale.sql"));
    vendor.license_node.start(&[]).await.unwrap();
    let program = leasehold_program().with_file_name("license-node");
    let mut above_limits = Vec::new();
    println!("| command | s | MB | slowest report, ms |");
    for line in COMMANDS {
        let mut command = Command::new("python3");
        command.args(["-c", MEASURE, &format!("'{}' {line}", program.display())]);
        command.env("LICENSE_NODE_DIR", vendor.license_node.directory());
        let mut running = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
        let mut slowest = Duration::ZERO;
        let mut reports = tokio::time::interval(REPORT_INTERVAL);
        while running.try_wait().unwrap().is_none() {
            reports.tick().await;
            let report = cluster.export_report();
            let sent_at = Instant::now();
            let reply = post_report(&vendor, vendor.license_node.address(), &report);
            slowest = slowest.max(sent_at.elapsed());
            cluster.import_reply(&reply.expect(line));
        }
        let measured = running.wait_with_output().unwrap().stdout;
        let [seconds, megabytes]: [f64; 2] = serde_json::from_slice(&measured).expect(line);
        println!("| `{line}` | {seconds:.1} | {megabytes:.0} | {} |", slowest.as_millis());
        let is_slow = seconds > SECONDS_MAX && line != WHOLE_YEAR;
        if is_slow || megabytes > MEGABYTES_MAX || slowest > REPORT_TIME_MAX {
            above_limits.push(line);
        }
    }
    assert!(above_limits.is_empty(), "{above_limits:?}");
}
