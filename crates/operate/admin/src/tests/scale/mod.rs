//! A benchmark of the usage history and the dashboard at scale: 1,000 features, all in use at seven
//! nodes in five sites. It prints CPU times and sizes (`make bench T=scale`).
//!
//! This file simulates the cluster and its history, and `pages` measures the dashboard.

#![allow(clippy::print_stdout)] // Figures for people.

mod follower;
mod pages;
mod tenants;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use leasehold_consensus::{Backup, BackupHeader};
use leasehold_history::archive::HistoryArchive;
use leasehold_history::calendar::Calendar;
use leasehold_history::{ClusterRoster, HistoryRecorder, MinuteRecord, query};
use leasehold_ledger::command::{AllocationAction, Command, OperatorOrder};
use leasehold_ledger::id::{Incarnation, NodeId, ProcessId};
use leasehold_ledger::time::{Moment, Now};
use leasehold_ledger::units::Units;
use leasehold_ledger::usage::{CounterValues, Segment, Series, UsageCounter, UsageCounts};
use leasehold_ledger::{Ledger, RecoveryEdit, RecoveryMode};
use leasehold_local_cluster::rng::SeededRng;
use leasehold_messages::activity::{
    Activity, ActivityCursor, ActivityPage, ActivityRequest, ActivitySnapshot, NodeStanding,
};
use leasehold_messages::{GrantorReport, PoolUse};
use leasehold_node::peers::{AgedReport, NodeReports};
use leasehold_node::testing::ledgers;
use leasehold_storage::{DataDirectory, DirectoryOpenOptions, HistoryStore};
use leasehold_types::entitlement::{Date, FeatureLine, LicenseSet, SetKind};
use leasehold_wire::v1;
use rustix::time::{ClockId, clock_gettime};
use tempfile::TempDir;

/// The site of each node, in the largest cluster that the manual recommends.
const NODE_SITES: [&str; 7] = ["a", "b", "c", "d", "e", "a", "b"];
/// The start of the simulated day as Unix time: 2026-12-20, midnight.
const DAY_START_S: u64 = 1_797_724_800;

#[test]
#[ignore = "measures a release build: make bench T=scale"]
fn a_day_of_a_large_cluster() {
    let home = tempfile::tempdir().unwrap();
    let mut archive = HistoryArchive::open(open_store(&home)).unwrap();
    let mut storing = Duration::ZERO;
    record_hours(&large_ledger(), 0..24, |minute| {
        let began = thread_cpu_time();
        archive.store_minute(&minute).unwrap();
        storing += thread_cpu_time() - began;
    });
    println!("a node takes {:?} to keep a minute", storing / 1_440);
    drop(archive);
    let files = std::fs::read_dir(home.path().join("history")).unwrap();
    let bytes: u64 = files.map(|file| file.unwrap().metadata().unwrap().len()).sum();
    println!("a day of history takes {} kB on the disk of each node", bytes / 1_000);

    let archive = HistoryArchive::open(open_store(&home)).unwrap();
    let request = v1::ShowHistoryRequest { last_s: 86_400, ..Default::default() };
    let began = thread_cpu_time();
    query::run_query(&archive, None, &Calendar::default(), DAY_START_S + 86_400, &request).unwrap();
    println!("the peaks of all features in that day take {:?}", thread_cpu_time() - began);
}

/// A backup delays a checkout only while it copies the ledger, because no entry is applied then.
#[test]
#[ignore = "measures a release build: make bench T=scale"]
fn a_backup_of_a_large_cluster() {
    let mut ledger = large_ledger();
    ledger.recover(&keep_all_members(&ledger));
    let mut counted = UsageCounts::default();
    for pool in ledger.pools().values() {
        counted.add(
            &pool.spec.feature,
            SetKind::Production,
            &CounterValues::single(UsageCounter::Recognitions, 9),
        );
    }
    let series = ledger.usage().totals.series;
    for number in 1..=400 {
        let day = Date::from_unix_ms(1_000 * (DAY_START_S + number * 86_400).cast_signed());
        let segment =
            Segment { series, number, counted: counted.clone(), day, ..Segment::default() };
        ledgers::apply(&mut ledger, &Command::AggregateUsage { node: NodeId(1), segment });
    }
    let (cluster, node, level) = (ledgers::CLUSTER, NodeId(1), ledger.level());
    let header = BackupHeader { cluster, node, term: 1, index: 1, saved_unix_ms: 0, level };
    for _ in 0..5 {
        let began = thread_cpu_time();
        let backup = Backup { header, ledger: ledger.without_allocations(), authorities: None };
        let copy_time = thread_cpu_time() - began;
        let bytes = backup.to_bytes().unwrap();
        Backup::from_bytes(&bytes).unwrap();
        let whole_time = thread_cpu_time() - began;
        println!(
            "a backup of {} kB: {copy_time:?} to copy, {whole_time:?} with its check",
            bytes.len() / 1_000
        );
        assert!(copy_time < Duration::from_millis(10) && whole_time < Duration::from_secs(1));
    }
}

/// A recovery that only raises the format level, so that the ledger stores usage by day.
fn keep_all_members(ledger: &Ledger) -> RecoveryEdit {
    RecoveryEdit {
        mode: RecoveryMode::Takeover,
        survivors: ledger
            .nodes()
            .map(|(id, node)| (id, (node.site.clone(), node.name.clone())))
            .collect(),
        closed_leases: Vec::new(),
        order: OperatorOrder::default(),
        wall_ms: 0,
        next_series: Series::default(),
    }
}

fn open_store(home: &TempDir) -> HistoryStore {
    let options = DirectoryOpenOptions {
        node: NodeId(1),
        incarnation: Incarnation([1; 16]),
        was_moved: false,
        was_restored: false,
        is_rehearsal: false,
    };
    let directory = DataDirectory::open(home.path(), options).unwrap();
    directory.history().open().unwrap()
}

/// The processor time of this thread, which does all the work.
fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap()
}

/// A ledger with 50 license sets of 20 features each, in which every node holds 300 units of every
/// feature.
fn large_ledger() -> Ledger {
    let mut ledger = ledgers::cluster_ledger(&NODE_SITES);
    let sets = (0..50).map(|set| {
        let feature = |number| format!("engine.voice-{}", 20 * set + number).parse().unwrap();
        let features =
            (0..20).map(|number| FeatureLine { feature: feature(number), units: 30_000 }).collect();
        LicenseSet {
            features,
            ..ledgers::production_set(&format!("set-{set}"), "2026-01-01", "2028-01-01", 1)
        }
    });
    ledgers::apply(&mut ledger, &ledgers::install_command(1, sets.collect()));
    let units = Units::new(300).unwrap();
    let draws: Vec<AllocationAction> =
        ledger.pools().keys().map(|pool| AllocationAction::Draw { pool: *pool, units }).collect();
    for (node, epoch) in
        ledger.leases().map(|(node, lease)| (node, lease.epoch)).collect::<Vec<_>>()
    {
        for (operation, actions) in (1..).zip(draws.chunks(500).map(<[_]>::to_vec)) {
            ledgers::apply(&mut ledger, &Command::Operate { node, epoch, operation, actions });
        }
    }
    ledger
}

/// Records hours of a day with few calls at night. Returns the last reports.
fn record_hours(
    ledger: &Ledger,
    hours: Range<u64>,
    mut on_minute: impl FnMut(MinuteRecord),
) -> NodeReports {
    let roster = ClusterRoster::from_ledger(ledger);
    let at = |second: u64| Now {
        steady: Moment(second * 1_000),
        wall_ms: (second * 1_000).cast_signed(),
    };
    let mut recorder =
        HistoryRecorder::resume(MinuteRecord::default(), at(DAY_START_S + 3_600 * hours.start));
    let mut rng = SeededRng::new(7);
    let report = |epoch| AgedReport { epoch, age_ms: 0, report: GrantorReport::default() };
    let mut reports: NodeReports =
        ledger.leases().map(|(node, lease)| (node, report(lease.epoch))).collect();
    let mut recording = Duration::ZERO;
    for half_minute in 120 * hours.start..=120 * hours.end {
        let is_day = (8..20).contains(&(half_minute / 120));
        let now = at(DAY_START_S + 30 * (half_minute + 1));
        for (node, request) in recorder.requests(now, &roster) {
            let report = &mut reports.get_mut(&node).unwrap().report;
            let entries = change_use(report, ledger, is_day, &mut rng);
            recorder.add_page(node, page(&request, entries, now), now.steady.0..now.steady.0);
        }
        let began = thread_cpu_time();
        let finished_minutes = recorder.advance(now, &roster, &BTreeMap::new());
        recording += thread_cpu_time() - began;
        finished_minutes.into_iter().for_each(&mut on_minute);
    }
    let seconds = u32::try_from(3_600 * hours.count()).unwrap();
    println!("the leader takes {:?} to record a second", recording / seconds);
    reports
}

/// Simulates 30 s of calls at one node, and returns the changes.
fn change_use(
    report: &mut GrantorReport,
    ledger: &Ledger,
    is_day: bool,
    rng: &mut SeededRng,
) -> Vec<Activity> {
    let mut changes = Vec::new();
    let pool_uses = (1..).zip(ledger.pools().keys()).map(|(rank, pool)| {
        // Popularity follows Zipf's law: the first feature has 200 calls per node by day, the second
        // 100, and so on.
        let mean_milli_calls = if is_day { 200_000 } else { 20_000 } / rank;
        let before = report.pool_use(*pool).in_use;
        let in_use = in_use_after_half_a_minute(rng, before, mean_milli_calls);
        changes
            .extend((in_use != before).then_some(Activity::InUse { pool: *pool, units: in_use }));
        (*pool, PoolUse { in_use, free: 0 })
    });
    report.pools = pool_uses.collect();
    changes
}

/// A page whose entries are spread over the last 30 s.
fn page(request: &ActivityRequest, entries: Vec<Activity>, now: Now) -> ActivityPage {
    let standing = NodeStanding { is_serving: true, is_leased: true };
    let count = entries.len() as u64;
    let times_ms = (0..).map(|index| now.steady.0 - 30_000 + 30_000 * index / count.max(1));
    ActivityPage {
        served_before_seal: None,
        served_before_restart: Vec::new(),
        first: request.cursor.unwrap_or(ActivityCursor { process: ProcessId::default(), next: 0 }),
        snapshot: request
            .needs_snapshot
            .then(|| ActivitySnapshot { standing, ..Default::default() }),
        entries: times_ms.zip(entries).collect(),
        complete_until_ms: now.steady.0,
        read_at_ms: now.steady.0,
        process_started_ms: 0,
    }
}

/// Simulates 30 s of calls, which last three minutes on average. `mean_milli_calls` is the average
/// number of concurrent calls, in thousandths.
fn in_use_after_half_a_minute(rng: &mut SeededRng, in_use: u64, mean_milli_calls: u64) -> u64 {
    // Each running call ends with a probability of a sixth.
    let ended: u64 = (0..in_use).map(|_| u64::from(rng.below(6) == 0)).sum();
    // A sixth of the calls begin in that time. Thousandths are rounded up or down by chance.
    let begun = (rng.below(mean_milli_calls / 3 + 1) + rng.below(1_000)) / 1_000;
    in_use - ended + begun
}
