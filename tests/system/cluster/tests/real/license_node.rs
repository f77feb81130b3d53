//! Tests of the License Node, the vendor's server, with copied, restored and replaced clusters,
//! stolen keys, and a restored database. Each unit of usage must be billed exactly once.
//!
//! In an exchange, a cluster sends a report with its usage totals, and the License Node replies
//! with a verdict and the entitlement (the signed list of licenses). Totals belong to a series, and
//! a new series begins when a cluster is restored or found to be copied.
//!
//! The tests run the real `license-node` program. Their clusters are [`LedgerOnlyCluster`]s, so
//! copying or restoring one is a `clone()`.

use std::net::SocketAddr;
use std::path::Path;
use std::process;

use leasehold_cluster_tests::{leasehold_program, vendor_key as signer};
use leasehold_ledger::cloud::command::CloudCommand;
use leasehold_ledger::cloud::{DAY_MS, ExchangeOutcome, ReportSeed};
use leasehold_ledger::command::{
    Announcement, BootstrapConfig, Command, CommandOutcome, Provenance,
};
use leasehold_ledger::id::{ClusterId, NodeId, ProcessId, Secret, ShortText};
use leasehold_ledger::time::Timings;
use leasehold_ledger::usage::{
    CounterValues, Segment, Series, SetUsage, UsageCounter, UsageCounts,
};
use leasehold_ledger::{Ledger, Level, SupportedLevels};
use leasehold_local_cluster::license_node::LicenseNode;
use leasehold_local_cluster::vendor::production_set;
use leasehold_types::entitlement::{Date, LicenseSet, SetKind};
use leasehold_types::exchange::{
    CONTENT_TYPE, EXCHANGE_PATH, NamedPool, PARSER, ReportVerdict, ReportedHolder,
};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const FEATURE: &str = "cpa";

/// A cluster of one node without processes: only its ledger, the state that Raft would replicate.
/// It exchanges reports and replies as files.
#[derive(Clone)]
pub(crate) struct LedgerOnlyCluster {
    pub(crate) ledger: Ledger,
    /// The source of bytes that a real cluster draws at random.
    pub(crate) seed: u8,
}

/// A License Node with an order of 20 units.
pub(crate) struct VendorFixture {
    home: TempDir,
    pub(crate) license_node: LicenseNode,
}

/// Returns the URL of an empty database, under `scripts/tools/with-postgres`.
pub(crate) fn new_postgres_database() -> Option<String> {
    let program = std::env::var("LICENSE_NODE_TEST_NEW_DATABASE").ok()?;
    Some(String::from_utf8(process::Command::new(program).output().unwrap().stdout).unwrap())
}

impl VendorFixture {
    pub(crate) fn home(&self) -> &Path {
        self.home.path()
    }

    pub(crate) fn new() -> Self {
        // In memory, if that is possible: on a disk, most of the time would go into syncs.
        let home = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        Self::in_folder(home, new_postgres_database())
    }

    pub(crate) fn in_folder(home: TempDir, postgres_url: Option<String>) -> Self {
        let directory = home.path().join("license-node");
        if let Some(url) = postgres_url {
            std::fs::create_dir(&directory).unwrap();
            std::fs::write(directory.join("database-url"), url).unwrap();
        }
        let license_node =
            LicenseNode::prepare(&leasehold_program(), directory, Some(&signer())).unwrap();
        let vendor = Self { home, license_node };
        vendor.license_node.order_sets("first", &license_sets(20)).unwrap();
        vendor
    }

    pub(crate) fn run(&self, arguments: &[&str]) -> String {
        self.license_node.run(arguments).unwrap()
    }

    pub(crate) fn json(&self, arguments: &[&str]) -> serde_json::Value {
        serde_json::from_str(&self.run(&[arguments, &["--json"]].concat())).unwrap()
    }

    /// Runs `license-node` in [`Self::home`], with its clock set to noon of `day`.
    pub(crate) fn run_on(&self, day: Date, arguments: &[&str]) -> String {
        let mut command = process::Command::new(leasehold_program().with_file_name("license-node"));
        command.args(arguments).env("LICENSE_NODE_DIR", "license-node").current_dir(self.home());
        command.env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketime.so.1");
        command.env("FAKETIME", format!("{day} 12:00:00")).env("TZ", "UTC");
        let output = command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1").output().unwrap();
        assert!(output.status.success(), "{day}: {arguments:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    pub(crate) fn postgres_url(&self) -> Option<String> {
        let url = std::fs::read_to_string(self.license_node.directory().join("database-url"));
        url.ok().map(|url| url.trim().to_owned())
    }

    /// Uses the database behind the program's back. Only PostgreSQL returns rows.
    pub(crate) fn execute_sql(&self, sql: &str) -> String {
        let script = "import sqlite3, sys; sqlite3.connect(sys.argv[1]).executescript(sys.argv[2])";
        let file = self.license_node.directory().join("license-node.db");
        let output = match self.postgres_url() {
            Some(url) => process::Command::new("psql").args([&url, "-XAtc", sql]).output(),
            None => {
                process::Command::new("python3").args(["-c", script]).arg(file).arg(sql).output()
            }
        };
        let output = output.unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    pub(crate) fn recognitions(&self) -> u64 {
        self.license_node.recognitions().unwrap().values().sum()
    }

    /// The warnings that `cluster list` shows for this cluster, such as `fork`.
    pub(crate) fn flags(&self, cluster: &LedgerOnlyCluster) -> String {
        let listed = self.json(&["cluster", "list"]);
        let clusters = listed.as_array().unwrap().iter();
        let matching = clusters.filter(|row| row["cluster"] == cluster.id().to_string());
        matching.map(|row| row["flags"].as_str().unwrap().to_owned()).collect()
    }

    /// Backs up the License Node's database, and returns the path of the backup.
    pub(crate) fn back_up(&self) -> String {
        let backup = self.home.path().join("last-week.db").display().to_string();
        self.run(&["backup", &backup]);
        backup
    }
}

impl LedgerOnlyCluster {
    pub(crate) fn bootstrap(number: u8) -> Self {
        Self::bootstrap_with_day_length(number, DAY_MS)
    }

    fn bootstrap_with_day_length(number: u8, contact_day_ms: u64) -> Self {
        Self::bootstrap_at(SupportedLevels::THIS_BUILD.highest, number, contact_day_ms)
    }

    fn bootstrap_at(level: Level, number: u8, contact_day_ms: u64) -> Self {
        let config = BootstrapConfig {
            cluster: ClusterId([number; 16]),
            timings: Timings::default(),
            receipt_key: [1; 32],
            trusted_keys: vec![signer().verifying_key().to_bytes()],
            level,
            contact_day_ms,
        };
        let mut cluster = Self { ledger: Ledger::default(), seed: number };
        cluster.apply(Command::Bootstrap(config));
        let node = NodeId(1);
        cluster.apply(Command::Admit { node, site: "east".parse().unwrap(), name: node.into() });
        cluster
    }

    pub(crate) fn id(&self) -> ClusterId {
        self.ledger.bootstrap_config().unwrap().cluster
    }

    pub(crate) fn apply(&mut self, command: Command) {
        let outcome = self.ledger.apply(&command);
        assert_eq!(outcome, CommandOutcome::Done, "{command:?}");
    }

    fn random_bytes(&mut self) -> ReportSeed {
        self.seed = self.seed.wrapping_add(17);
        ReportSeed([self.seed; 32])
    }

    /// A cluster that has enrolled, and has its entitlement.
    pub(crate) fn enrolled(number: u8, vendor: &VendorFixture) -> Self {
        let mut cluster = Self::bootstrap(number);
        cluster.enroll(vendor);
        assert_eq!(cluster.exchange(vendor), ReportVerdict::Accepted);
        cluster
    }

    fn enroll(&mut self, vendor: &VendorFixture) {
        self.enroll_for(vendor, "1");
    }

    /// Enrolls with a new activation code for `installation`, the vendor's record of a cluster.
    pub(crate) fn enroll_for(&mut self, vendor: &VendorFixture, installation: &str) {
        self.enroll_with(vendor, &vendor.run(&["code", installation]));
    }

    pub(crate) fn enroll_with(&mut self, vendor: &VendorFixture, code: &str) {
        let code = code.parse().unwrap();
        let identity = Secret(self.random_bytes().0);
        self.apply(Command::Cloud(CloudCommand::Enroll { urls: Vec::new(), code, identity }));
        self.install_vendor_keys(vendor);
    }

    /// Installs the vendor's newest keys.
    pub(crate) fn install_vendor_keys(&mut self, vendor: &VendorFixture) {
        let envelope = std::fs::read(vendor.license_node.directory().join("keys/key-set.json"));
        let envelope = envelope.unwrap();
        if self.ledger.verify_newer_keys(&envelope, PARSER).is_ok() {
            let install = CloudCommand::InstallKeys { envelope, parser: PARSER };
            self.apply(Command::Cloud(install));
        }
    }

    /// The cluster's only node is restored from a backup, and announces that at its start.
    pub(crate) fn restore(&mut self, backup: Ledger) {
        self.ledger = backup;
        let announcement = Announcement {
            build: ShortText::from_text_lossy("0.1.0"),
            level: SupportedLevels::THIS_BUILD.highest,
            engine_address: None,
            admin_address: None,
            grants_licenses: true,
            process: ProcessId([9; 16]),
            provenance: Provenance::Restored,
            host: None,
            has_stale_start_flag: false,
        };
        self.apply(Command::Announce { node: NodeId(1), announcement });
    }

    /// Adds `count` recognitions to the usage totals.
    pub(crate) fn add_recognitions(&mut self, count: u64) {
        self.add_recognitions_at(NodeId(1), "2026-12-24".parse().unwrap(), count);
    }

    pub(crate) fn add_recognitions_at(&mut self, node: NodeId, day: Date, count: u64) {
        self.add_recognitions_in(None, node, day, count);
    }

    pub(crate) fn add_recognitions_in(
        &mut self,
        set: Option<&str>,
        node: NodeId,
        day: Date,
        count: u64,
    ) {
        let mut counted = UsageCounts::default();
        let counts = CounterValues::single(UsageCounter::Recognitions, count);
        counted.add(&FEATURE.parse().unwrap(), SetKind::Production, &counts);
        let usage = self.ledger.usage();
        let series = usage.totals.series;
        let number = usage.last_segment_number(node) + 1;
        let mut by_set = SetUsage::default();
        if let Some(set) = set {
            by_set.add_work(
                NamedPool {
                    set: set.parse().unwrap(),
                    kind: SetKind::Production,
                    feature: FEATURE.parse().unwrap(),
                },
                &counts,
            );
        }
        let segment =
            Segment { series, number, counted, by_set, day: Some(day), ..Segment::default() };
        self.apply(Command::AggregateUsage { node, segment });
    }

    /// The report as a file. Repeats the report that has no reply yet, if there is one.
    pub(crate) fn export_report(&mut self) -> Vec<u8> {
        if self.ledger.cloud().pending_report().is_none() {
            let seed = self.random_bytes();
            let command = self.ledger.next_report_command(seed);
            self.apply(Command::Cloud(command));
        }
        let seed = self.random_bytes();
        self.ledger.sealed_report(seed).unwrap().bytes
    }

    /// Applies a reply, and returns the vendor's verdict on the report.
    pub(crate) fn import_reply(&mut self, reply: &[u8]) -> ReportVerdict {
        let series = Series(u64::from(self.random_bytes().0[0]) << 32 | 7);
        let command = self.ledger.apply_reply_command(reply, series).unwrap();
        self.apply(Command::Cloud(command));
        let newest = self.ledger.cloud().exchanges().next_back().unwrap();
        let ExchangeOutcome::Answered(verdict) = &newest.outcome else { panic!("{newest:?}") };
        *verdict
    }

    /// Sends a report to the vendor, and applies the reply.
    pub(crate) fn exchange(&mut self, vendor: &VendorFixture) -> ReportVerdict {
        let report = self.export_report();
        let reply = vendor_reply(vendor, &report).unwrap();
        self.import_reply(&reply)
    }
}

/// The License Node's reply to a report.
pub(crate) fn vendor_reply(vendor: &VendorFixture, report: &[u8]) -> Result<Vec<u8>, String> {
    vendor_reply_for("one", vendor, report)
}

/// Like [`vendor_reply`], with separate files for each `sender`, so that several can run at once.
fn vendor_reply_for(
    sender: &str,
    vendor: &VendorFixture,
    report: &[u8],
) -> Result<Vec<u8>, String> {
    let file = |name: &str| vendor.home.path().join(format!("{sender}-{name}"));
    let file = |name: &str| file(name).display().to_string();
    let input = file("report");
    let output = file("reply");
    std::fs::write(&input, report).unwrap();
    let arguments = ["exchange", "--in", &input, "--out", &output];
    vendor.license_node.run(&arguments).map_err(|error| error.to_string())?;
    Ok(std::fs::read(&output).unwrap())
}

/// Sends a report over HTTP. Returns the reply, or `None` if no complete one arrives.
pub(crate) fn post_report(
    vendor: &VendorFixture,
    license_node: SocketAddr,
    report: &[u8],
) -> Option<Vec<u8>> {
    let file = vendor.home.path().join("posted");
    std::fs::write(&file, report).unwrap();
    let mut curl = process::Command::new("curl");
    curl.args(["--silent", "--fail", "--header", &format!("Content-Type: {CONTENT_TYPE}")]);
    curl.args(["--data-binary", &format!("@{}", file.display())]);
    let output = curl.arg(format!("http://{license_node}{EXCHANGE_PATH}")).output().unwrap();
    output.status.success().then_some(output.stdout)
}

fn license_sets(units: u64) -> Vec<LicenseSet> {
    vec![production_set("all", None, [(FEATURE, units)]).unwrap()]
}

#[test]
fn a_report_that_arrives_from_two_leaders_counts_once() {
    let vendor = VendorFixture::new();
    let mut cluster = LedgerOnlyCluster::enrolled(1, &vendor);
    cluster.add_recognitions(7);
    let first = cluster.export_report();
    let second = cluster.export_report();
    assert_ne!(first, second, "each export is encrypted again");
    // Two leaders send the same report at the same time.
    let vendor = &vendor;
    let replies = std::thread::scope(|scope| {
        let threads = [("one", first), ("other", second)]
            .map(|(sender, report)| scope.spawn(move || vendor_reply_for(sender, vendor, &report)));
        threads.map(|thread| thread.join().unwrap().unwrap())
    });
    assert_ne!(replies[0], replies[1]);
    assert_eq!(cluster.import_reply(&replies[1]), ReportVerdict::Accepted);
    assert_eq!((vendor.recognitions(), cluster.ledger.entitlement_serial()), (7, Some(1)));
    let days = vendor.run(&["usage", "--by-day"]);
    assert!(days.lines().any(|row| row.contains("2026-12-24") && row.contains(" 7 ")), "{days}");
    let reports = vendor.run(&["cluster", "reports", &cluster.id().to_string()]);
    assert_eq!(reports.lines().count(), 2, "{reports}");
    assert!(
        cluster.ledger.apply_reply_command(&replies[0], Series(1)).is_err(),
        "a second reply works"
    );
}

/// The cluster and its copy continue from the same state, and then count different usage.
#[test]
fn the_vendor_notices_a_copied_cluster_and_bills_the_later_usage_of_both() {
    let vendor = VendorFixture::new();
    let mut cluster = LedgerOnlyCluster::enrolled(1, &vendor);
    cluster.add_recognitions(10);
    cluster.exchange(&vendor);
    let mut copy = LedgerOnlyCluster { ledger: cluster.ledger.clone(), seed: 99 };
    cluster.add_recognitions(5);
    copy.add_recognitions(3);
    assert_eq!(cluster.exchange(&vendor), ReportVerdict::Accepted);
    assert_eq!(copy.exchange(&vendor), ReportVerdict::Fork);
    assert_eq!(vendor.flags(&cluster), "fork");
    // The vendor has closed the series for the original, too. The original begins a new one.
    cluster.add_recognitions(1);
    assert_eq!(cluster.exchange(&vendor), ReportVerdict::Fork);
    for fork in [&mut cluster, &mut copy] {
        fork.add_recognitions(100);
        assert_eq!(fork.exchange(&vendor), ReportVerdict::Accepted);
    }
    assert_eq!(vendor.recognitions(), 16 + 200, "of the old series, the larger total counts");
    assert_eq!(vendor.flags(&cluster), "clone, fork");
    // The customer says that the copy was a rehearsal.
    let id = copy.id().to_string();
    let series = copy.ledger.usage().totals.series.to_string();
    let listed = vendor.run(&["cluster", "series", &id]);
    assert!(listed.lines().any(|row| row.contains(&series) && row.contains(" 100 ")), "{listed}");
    vendor.run(&["cluster", "rehearsal", &id, &series]);
    assert_eq!(vendor.recognitions(), 16 + 100);
    vendor.run(&["cluster", "rehearsal", "--undo", &id, &series]);
    assert_eq!(vendor.recognitions(), 16 + 200);
    vendor.run(&["cluster", "reconcile", &cluster.id().to_string()]);
    assert_eq!(vendor.flags(&cluster), "");
}

#[test]
fn a_restored_cluster_begins_new_totals_and_pays_for_no_usage_twice() {
    let vendor = VendorFixture::new();
    let mut cluster = LedgerOnlyCluster::enrolled(1, &vendor);
    cluster.add_recognitions(10);
    cluster.exchange(&vendor);
    let backup = cluster.ledger.clone();
    cluster.add_recognitions(5);
    cluster.exchange(&vendor);
    cluster.restore(backup);
    cluster.add_recognitions(4);
    assert_eq!(cluster.exchange(&vendor), ReportVerdict::Accepted);
    assert_eq!(vendor.recognitions(), 19);
}

#[test]
fn a_restored_license_node_loses_no_usage_and_uses_no_serial_twice() {
    let vendor = VendorFixture::new();
    let mut cluster = LedgerOnlyCluster::enrolled(1, &vendor);
    cluster.add_recognitions(10);
    cluster.exchange(&vendor);
    let backup = vendor.back_up();
    vendor.license_node.order_units("second", "all:cpa=+5").unwrap();
    cluster.add_recognitions(5);
    cluster.exchange(&vendor);
    assert_eq!(cluster.ledger.entitlement_serial(), Some(2));

    vendor.run(&["restore", &backup]);
    // The vendor places another order before the cluster has reported.
    vendor.license_node.order_units("unrelated", "all:cpa=+1").unwrap();
    // The License Node learns again from the cluster what its database has lost.
    for _ in 0..2 {
        assert_eq!(cluster.exchange(&vendor), ReportVerdict::Accepted);
    }
    assert_eq!((vendor.recognitions(), cluster.ledger.entitlement_serial()), (15, Some(2)));
    assert_eq!(vendor.flags(&cluster), "set back");
    // The vendor enters the lost order again, here with other units. The new entitlement needs a
    // serial that no cluster has seen.
    vendor.license_node.order_units("second", "all:cpa=+6").unwrap();
    cluster.exchange(&vendor);
    assert_eq!(cluster.ledger.entitlement_serial(), Some(2), "nothing new before `reconcile`");
    vendor.run(&["cluster", "reconcile", &cluster.id().to_string()]);
    cluster.exchange(&vendor);
    assert!(cluster.ledger.entitlement_serial() > Some(2));
    assert_eq!(entitled_units(&cluster), 20 + 1 + 6);
}

#[test]
fn the_end_of_all_contracts_reaches_a_cluster_that_is_set_back() {
    let vendor = VendorFixture::new();
    let mut cluster = LedgerOnlyCluster::enrolled(1, &vendor);
    let backup = vendor.back_up();
    vendor.license_node.order_units("lost", "all:cpa=+5").unwrap();
    cluster.exchange(&vendor);
    vendor.run(&["restore", &backup]);
    vendor.license_node.order_units("unrelated", "all:cpa=+1").unwrap();
    for _ in 0..2 {
        cluster.exchange(&vendor);
    }

    let placed =
        vendor.run(&["order", "place", "1", "--reference", "goodbye", "--end", "--accept-losses"]);
    assert!(placed.contains("reconcile"), "{placed}");
    vendor.run(&["cluster", "reconcile", &cluster.id().to_string()]);
    cluster.exchange(&vendor);
    assert_eq!(entitled_units(&cluster), 0);
}

/// Returns the units in the cluster's entitlement.
pub(crate) fn entitled_units(cluster: &LedgerOnlyCluster) -> u64 {
    let installed = &cluster.ledger.installed_entitlement().unwrap().entitlement;
    installed.sets.iter().flat_map(|set| &set.features).map(|line| line.units).sum()
}

/// Between the backup and the restore, the customer has replaced one cluster by another.
#[test]
fn a_restored_license_node_recognizes_used_codes_and_replaced_and_new_clusters() {
    let vendor = VendorFixture::new();
    let mut old = LedgerOnlyCluster::enrolled(1, &vendor);
    let mut new = LedgerOnlyCluster::bootstrap(2);
    let code = vendor.run(&["code", "1"]).parse().unwrap();
    let backup = vendor.back_up();
    let identity = Secret(new.random_bytes().0);
    new.apply(Command::Cloud(CloudCommand::Enroll { urls: Vec::new(), code, identity }));
    new.install_vendor_keys(&vendor);
    assert_eq!(new.exchange(&vendor), ReportVerdict::Accepted);
    assert_eq!(old.exchange(&vendor), ReportVerdict::Retired);

    let output = vendor.run(&["restore", &backup]);
    assert!(output.contains("the activation code of installation 1 is void"), "{output}");
    assert_eq!(old.exchange(&vendor), ReportVerdict::Retired);
    let mut thief = LedgerOnlyCluster::bootstrap(3);
    thief.apply(Command::Cloud(CloudCommand::Enroll { urls: Vec::new(), code, identity }));
    thief.install_vendor_keys(&vendor);
    assert_eq!(thief.exchange(&vendor), ReportVerdict::ActivationRefused);

    new.add_recognitions(7);
    let report = new.export_report();
    vendor_reply(&vendor, &report).expect_err("nobody knows the new cluster");
    let id = new.id().to_string();
    let unknown = vendor.run(&["cluster", "unknown"]);
    assert!(unknown.lines().count() == 2 && unknown.contains(&id), "{unknown}");
    vendor.run(&["cluster", "adopt", &id, "--installation", "1"]);
    assert_eq!(new.exchange(&vendor), ReportVerdict::Accepted);
    assert_eq!((vendor.recognitions(), entitled_units(&new)), (7, 20));
    assert_eq!(vendor.run(&["cluster", "unknown"]), "none");
}

#[test]
fn an_activation_code_is_for_one_cluster_and_another_code_retires_the_old_cluster() {
    let vendor = VendorFixture::new();
    let mut old = LedgerOnlyCluster::bootstrap(1);
    let mut new = LedgerOnlyCluster::bootstrap(2);
    old.enroll(&vendor);
    let code = old.ledger.cloud().pending_report().map(|pending| pending.parse());
    assert!(code.is_none());
    let report = old.export_report();
    let code = old.ledger.cloud().pending_report().unwrap().parse().unwrap().code.unwrap();
    assert_eq!(old.import_reply(&vendor_reply(&vendor, &report).unwrap()), ReportVerdict::Accepted);

    let identity = Secret([77; 32]);
    new.apply(Command::Cloud(CloudCommand::Enroll { urls: Vec::new(), code, identity }));
    new.install_vendor_keys(&vendor);
    assert_eq!(new.exchange(&vendor), ReportVerdict::ActivationRefused);
    assert!(new.ledger.cloud().enrollment().is_none());

    new.enroll(&vendor);
    assert_eq!(new.exchange(&vendor), ReportVerdict::Accepted);
    assert_eq!(old.exchange(&vendor), ReportVerdict::Retired);
    assert!(old.ledger.cloud().enrollment().unwrap().is_retired());
}

/// After the new enrollment, the vendor rejects the stolen key.
#[test]
fn after_a_theft_of_its_key_a_cluster_enrolls_with_a_new_one() {
    let vendor = VendorFixture::new();
    let mut cluster = LedgerOnlyCluster::enrolled(1, &vendor);
    let mut thief = LedgerOnlyCluster { ledger: cluster.ledger.clone(), seed: 99 };
    cluster.enroll(&vendor);
    assert_eq!(cluster.exchange(&vendor), ReportVerdict::Accepted);
    let report = thief.export_report();
    let refusal = vendor_reply(&vendor, &report).unwrap_err();
    assert!(refusal.contains("signed with unknown key"), "{refusal}");
    let rekey = CloudCommand::Rekey { identity: Secret([55; 32]) };
    cluster.apply(Command::Cloud(rekey));
    for _ in 0..3 {
        assert_eq!(cluster.exchange(&vendor), ReportVerdict::Accepted);
    }
}

#[test]
fn a_report_encrypted_to_a_deleted_key_is_encrypted_again_to_the_newest() {
    let vendor = VendorFixture::new();
    let mut cluster = LedgerOnlyCluster::enrolled(1, &vendor);
    let root = vendor.license_node.directory().join("root.pem").display().to_string();
    vendor.run(&["rotate-keys", "--root", &root]);
    assert_eq!(cluster.exchange(&vendor), ReportVerdict::Accepted, "the older key is still there");
    assert_eq!(cluster.ledger.cloud().keys().unwrap().version, 2, "the reply brought the new set");
    vendor.run(&["rotate-keys", "--root", &root]);
    let keys = vendor.license_node.directory().join("keys");
    std::fs::remove_file(keys.join("exchange-2.seed")).unwrap();
    let report = cluster.export_report();
    let refusal = vendor_reply(&vendor, &report).unwrap_err();
    assert!(
        refusal.contains("encrypted to a key that this License Node does not have"),
        "{refusal}"
    );
    cluster.install_vendor_keys(&vendor);
    assert_eq!(cluster.exchange(&vendor), ReportVerdict::Accepted);
}

#[test]
fn a_rotation_replaces_stolen_signing_keys_of_the_vendor() {
    let vendor = VendorFixture::new();
    let mut cluster = LedgerOnlyCluster::enrolled(1, &vendor);
    let root = vendor.license_node.directory().join("root.pem").display().to_string();
    let keys = vendor.license_node.directory().join("keys");
    let stolen = std::fs::read(keys.join("issuer.private.pem")).unwrap();
    // The reply is lost. The cluster sends the report again after the rotation.
    let report = cluster.export_report();
    vendor_reply(&vendor, &report).unwrap();
    vendor.run(&["rotate-keys", "--signing", "--root", &root]);
    assert_ne!(std::fs::read(keys.join("issuer.private.pem")).unwrap(), stolen);
    // The new reply is signed with a key that the cluster does not know. So it needs the newest
    // keys.
    let reply = vendor_reply(&vendor, &report).unwrap();
    assert!(cluster.ledger.apply_reply_command(&reply, Series(1)).is_err());
    cluster.install_vendor_keys(&vendor);
    assert_eq!(cluster.import_reply(&reply), ReportVerdict::Accepted);
    let signers = cluster.ledger.entitlement_signers();
    vendor.license_node.order_units("second", "all:cpa=+5").unwrap();
    assert_eq!(cluster.exchange(&vendor), ReportVerdict::Accepted);
    assert_eq!((cluster.ledger.entitlement_serial(), signers.len()), (Some(2), 1));
}

#[test]
fn garbage_and_reports_of_unknown_or_test_clusters_are_refused() {
    let vendor = VendorFixture::new();
    let mut cluster = LedgerOnlyCluster::enrolled(1, &vendor);
    let report = cluster.export_report();
    let cases = [
        (Vec::new(), "not a sealed message"),
        (b"garbage".to_vec(), "not a sealed message"),
        (report[..report.len() - 1].to_vec(), "was altered"),
    ];
    for (report, expected) in cases {
        let refusal = vendor_reply(&vendor, &report).unwrap_err();
        assert!(refusal.contains(expected), "{expected}: {refusal}");
    }
    // A cluster that has enrolled with another vendor.
    let other_vendor = VendorFixture::new();
    let mut foreign_cluster = LedgerOnlyCluster::enrolled(2, &other_vendor);
    let refusal = vendor_reply(&vendor, &foreign_cluster.export_report()).unwrap_err();
    assert!(
        refusal.contains("encrypted to a key that this License Node does not have"),
        "{refusal}"
    );
    let mut test_cluster = LedgerOnlyCluster::bootstrap_with_day_length(3, 1_000);
    test_cluster.enroll(&vendor);
    let refusal = vendor_reply(&vendor, &test_cluster.export_report()).unwrap_err();
    assert!(refusal.contains("--accept-test-clusters"), "{refusal}");
}

/// Behind a reverse proxy, all clusters have its address. Only invalid requests are rate limited.
#[tokio::test]
async fn known_clusters_may_send_more_than_sixty_reports_a_minute_from_one_address() {
    let mut vendor = VendorFixture::new();
    vendor.license_node.start(&[]).await.unwrap();
    let mut cluster = LedgerOnlyCluster::enrolled(1, &vendor);
    for report in 1..=70 {
        let reply = post_report(&vendor, vendor.license_node.address(), &cluster.export_report());
        let reply = reply.unwrap_or_else(|| panic!("report {report} was refused"));
        assert_eq!(cluster.import_reply(&reply), ReportVerdict::Accepted);
    }
}

#[tokio::test]
async fn order_checks_from_the_same_address_keep_no_report_out() {
    let mut vendor = VendorFixture::new();
    vendor.license_node.start(&["--behind-proxy", "10.0.8.0/24"]).await.unwrap();
    let mut cluster = LedgerOnlyCluster::enrolled(1, &vendor);
    for _ in 0..70 {
        let mut stream = TcpStream::connect(vendor.license_node.address()).await.unwrap();
        let check = b"POST /v1/order-check HTTP/1.0\r\nContent-Length: 0\r\n\r\n";
        stream.write_all(check).await.unwrap();
        stream.read_to_end(&mut Vec::new()).await.unwrap();
    }
    assert!(
        post_report(&vendor, vendor.license_node.address(), &cluster.export_report()).is_some()
    );
}

/// Different answers would tell unknown clients something about the server.
#[tokio::test]
async fn every_invalid_http_request_gets_the_same_answer() {
    let mut vendor = VendorFixture::new();
    vendor.license_node.start(&[]).await.unwrap();
    let content_type = "Content-Type: application/vnd.leasehold.exchange";
    let requests = [
        "GET / HTTP/1.1\r\nHost: a\r\n\r\n".to_owned(),
        "GET /v1/exchange HTTP/1.1\r\nHost: a\r\n\r\n".to_owned(),
        "DELETE /v1/keys HTTP/1.1\r\nHost: a\r\n\r\n".to_owned(),
        "POST /v1/exchange HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\n{}".to_owned(),
        format!(
            "POST /v1/exchange HTTP/1.1\r\nHost: a\r\n{content_type}\r\nContent-Length: 2\r\n\r\n{{}}"
        ),
        format!(
            "POST /v1/exchange HTTP/1.1\r\nHost: a\r\n{content_type}\r\nContent-Length: 999999999\r\n\r\n"
        ),
    ];
    for request in requests {
        let mut stream = TcpStream::connect(vendor.license_node.address()).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        while !response.ends_with("bad request\n") {
            let mut bytes = [0; 1_024];
            let count = stream.read(&mut bytes).await.unwrap();
            assert!(count > 0, "{request}: {response}");
            response += std::str::from_utf8(&bytes[..count]).unwrap();
        }
        let mut lines: Vec<&str> =
            response.lines().filter(|line| !line.starts_with("date:")).collect();
        lines.retain(|line| !line.starts_with("connection:"));
        let expected = [
            "HTTP/1.1 400 Bad Request",
            "content-type: text/plain; charset=utf-8",
            "content-length: 12",
            "",
            "bad request",
        ];
        assert_eq!(lines, expected, "{request}");
    }
}

#[test]
fn an_order_that_no_cluster_would_accept_is_refused() {
    let vendor = VendorFixture::new();
    let mut cluster = LedgerOnlyCluster::enrolled(1, &vendor);
    let cases = [
        (["--contact-days", "9"], "contact_days"),
        (["--units", "all:cpa=-20"], "units = 0 is out of range"),
        (["--units", "all:asr=+1"], "set all has no asr"),
    ];
    for (arguments, expected) in cases {
        let order = ["order", "place", "1", "--reference", "wrong", arguments[0], arguments[1]];
        let refusal = vendor.license_node.run(&order).unwrap_err().to_string();
        assert!(refusal.contains(expected), "{expected}: {refusal}");
    }
    vendor.run(&["order", "place", "1", "--reference", "longer", "--contact-days", "90"]);
    cluster.exchange(&vendor);
    assert_eq!(cluster.ledger.entitlement_serial(), Some(2));
}

/// An old log still contains the code, and the key with which the cluster used it.
#[test]
fn a_used_activation_code_is_refused() {
    let vendor = VendorFixture::new();
    let mut cluster = LedgerOnlyCluster::bootstrap(1);
    cluster.enroll(&vendor);
    let mut thief = LedgerOnlyCluster { ledger: cluster.ledger.clone(), seed: 50 };
    assert_eq!(cluster.exchange(&vendor), ReportVerdict::Accepted);
    assert_eq!(thief.exchange(&vendor), ReportVerdict::ActivationRefused);
    assert_eq!(cluster.exchange(&vendor), ReportVerdict::Accepted);
}

#[test]
fn an_unlimited_autonomy_reaches_a_new_cluster_and_flags_an_old_one() {
    let vendor = VendorFixture::new();
    let show_sets = || vendor.run(&["installation", "show", "1", "--toml"]);
    let order = |reference: &str, sets: &str| {
        let path = vendor.home().join("sets.toml").display().to_string();
        std::fs::write(&path, sets).unwrap();
        vendor.license_node.run(&["order", "place", "1", "--reference", reference, "--sets", &path])
    };
    let plain = show_sets();
    let unlimited = plain.replace("[[sets]]", "[[sets]]\nhome = 'east'\nautonomy_s = 'unlimited'");
    order("second", &unlimited).unwrap();
    assert!(show_sets().contains("autonomy_s = \"unlimited\""));
    assert_eq!(vendor.json(&["installation", "show", "1"])["sets"][0]["autonomy_s"], "unlimited");
    assert!(LedgerOnlyCluster::enrolled(1, &vendor).ledger.has_unlimited_autonomy());

    let mut old = LedgerOnlyCluster::bootstrap_at(Level(3), 2, DAY_MS);
    old.enroll(&vendor);
    old.exchange(&vendor);
    assert_eq!((old.ledger.entitlement_serial(), &*vendor.flags(&old)), (None, "needs upgrade"));
    let error = order("third", &unlimited).unwrap_err().to_string();
    assert!(error.contains("too old for an unlimited autonomy"), "{error}");
    order("third", &plain).unwrap();
    old.exchange(&vendor);
    assert_eq!((old.ledger.entitlement_serial(), &*vendor.flags(&old)), (Some(3), ""));
}

#[test]
fn the_staff_sees_the_longest_silence_of_a_holder_and_that_it_is_gone() {
    let vendor = VendorFixture::new();
    let mut cluster = LedgerOnlyCluster::enrolled(1, &vendor);
    for (silent_seconds, gone) in [(60, false), (900, true), (70, false)] {
        let seed = cluster.random_bytes();
        let mut report = cluster.ledger.next_report(seed);
        report.holders = vec![ReportedHolder { node: 7, silent_seconds, gone }];
        let prepare = CloudCommand::PrepareReport {
            seq: report.seq,
            body: report.payload(),
            reply_seed: Secret(seed.0),
        };
        cluster.apply(Command::Cloud(prepare));
        assert_eq!(cluster.exchange(&vendor), ReportVerdict::Accepted);
    }
    let listed = vendor.run(&["usage", "--backup-sets"]);
    assert!(
        listed.split_whitespace().collect::<Vec<_>>().ends_with(&["7", "900", "yes"]),
        "{listed}"
    );
}
