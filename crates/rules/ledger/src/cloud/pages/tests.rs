//! Tests that everything reaches the vendor, after restores and through a proxy with a body limit.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_types::entitlement::{LicenseSet, SetKind, UNLIMITED_AUTONOMY_S};
use leasehold_types::exchange::{NamedPool, ReportVerdict};
use leasehold_types::limits::ENGINE_VERSIONS_MAX;

use super::*;
use crate::cloud::command::CloudCommand;
use crate::command::Command;
use crate::id::NodeId;
use crate::testing::fixture::*;
use crate::testing::vendor::{StubVendor, enroll_command, install_keys};
use crate::usage::{CounterValues, Segment, Series, SetUsage, UsageCounter, UsageCounts};
use crate::{AutonomyReport, HolderStep, LocalActivation};

/// Only the smallest sealed message is below this limit.
const PROXY_LIMIT_BYTES: usize = 8 << 10;
const NO_LIMIT: usize = usize::MAX;

#[test]
fn days_add_up_to_the_totals_after_many_restores_and_after_the_vendor_has_lost_them() {
    let mut ledger = cluster(1, 0);
    for series in 1..=20 {
        use_features(&mut ledger, 3, "2026-12-01");
        ledger.usage.begin_series(Series(series), NEWEST_LEVEL);
    }
    assert_eq!(sums(&run_round(&mut ledger, &StubVendor::default(), NO_LIMIT)), (60, 60));
    assert_eq!(sums(&run_round(&mut ledger, &forgetful_vendor(), NO_LIMIT)), (0, 0));
    assert_eq!(sums(&run_round(&mut ledger, &StubVendor::default(), NO_LIMIT)), (60, 60));
}

#[test]
fn days_of_earlier_series_wait_for_a_license_node_that_stores_them() {
    let mut ledger = cluster(1, 0);
    use_features(&mut ledger, 60, "2026-12-01");
    ledger.usage.begin_series(Series(1), NEWEST_LEVEL);
    let old_vendor = StubVendor { knows_earlier_days: false, ..StubVendor::default() };
    assert_eq!(sums(&run_round(&mut ledger, &old_vendor, PROXY_LIMIT_BYTES)).0, 60);
    assert_eq!(sums(&run_round(&mut ledger, &StubVendor::default(), PROXY_LIMIT_BYTES)), (0, 60));
}

#[test]
fn usage_by_set_passes_a_proxy_waits_for_a_vendor_that_stores_it_and_is_repeated_after_a_loss() {
    let mut ledger = cluster(1, 0);
    use_features(&mut ledger, 60, "2026-12-01");
    let mut sent_to = |vendor: StubVendor| -> u64 {
        run_round(&mut ledger, &vendor, PROXY_LIMIT_BYTES)
            .iter()
            .flat_map(|report| &report.sets)
            .map(|row| row.counts.recognitions)
            .sum()
    };
    sent_to(StubVendor { knows_sets: false, ..StubVendor::default() });
    assert_eq!(
        [StubVendor::default(), forgetful_vendor(), StubVendor::default(), StubVendor::default()]
            .map(sent_to),
        [60, 0, 60, 0]
    );
}

#[test]
fn an_unnumbered_report_has_the_days_of_earlier_series() {
    let mut ledger = cluster(1, 0);
    run_round(&mut ledger, &StubVendor::default(), NO_LIMIT);
    use_features(&mut ledger, 3, "2026-12-01");
    ledger.usage.begin_series(Series(1), NEWEST_LEVEL);
    let sealed = ledger.unnumbered_report(ReportSeed::default()).unwrap();
    assert_eq!(sums(&[StubVendor::decrypt_report(&sealed.bytes)]), (3, 3));
}

#[test]
fn a_day_that_fits_into_no_report_arrives_in_spite_of_late_usage_and_a_fork() {
    let mut ledger = cluster(1, 0);
    use_features(&mut ledger, 60, "2026-12-01");
    let mut reports = vec![exchange(&mut ledger, &StubVendor::default(), PROXY_LIMIT_BYTES)];
    use_features(&mut ledger, 1, "2026-12-01");
    let fork = StubVendor { verdict: ReportVerdict::Fork, ..StubVendor::default() };
    reports.push(exchange(&mut ledger, &fork, PROXY_LIMIT_BYTES));
    reports.extend(run_round(&mut ledger, &StubVendor::default(), PROXY_LIMIT_BYTES));
    assert_eq!(sums(&reports), (61, 61));
}

#[test]
fn a_round_ends_although_all_totals_keep_rising() {
    let mut ledger = cluster(1, 0);
    use_features(&mut ledger, 60, "2026-12-01");
    let has_ended = (0..60).any(|_| {
        use_features(&mut ledger, 60, "2026-12-02");
        exchange(&mut ledger, &StubVendor::default(), PROXY_LIMIT_BYTES);
        !ledger.has_report_backlog()
    });
    assert!(has_ended);
    assert!(ledger.usage().totals.days.iter().next().unwrap().1.is_acknowledged);
}

#[test]
fn each_round_takes_all_backup_sets_and_engine_versions_through_a_proxy() {
    for (set_count, version_count) in [(50, 0), (30, ENGINE_VERSIONS_MAX)] {
        let mut ledger = cluster(1, set_count);
        apply_ok(&mut ledger, &record_versions(0..version_count));
        for _ in 0..2 {
            let reports = run_round(&mut ledger, &StubVendor::default(), PROXY_LIMIT_BYTES);
            let backups = reports.iter().flat_map(|report| &report.backup);
            let sets: BTreeSet<_> = backups.map(|backup| &backup.set).collect();
            assert!(reports.len() > 1);
            assert_eq!((sets.len(), versions(&reports).len()), (set_count, version_count));
        }
    }
}

#[test]
fn the_vendor_learns_of_a_week_of_isolation_and_of_each_holder_even_in_short_reports() {
    const WEEK_S: u32 = 7 * 86_400;
    let mut ledger = cluster(3, 0);
    let spare = with_home("east", backup_for("west", production_set("spare", &[("cpa", 9)])));
    let spare = LicenseSet { autonomy_s: Some(UNLIMITED_AUTONOMY_S), ..spare };
    let entitlement = Some(entitlement(2, vec![spare.clone()]));
    exchange(&mut ledger, &StubVendor { entitlement, ..StubVendor::default() }, NO_LIMIT);
    assert!(ledger.has_unlimited_autonomy());
    let pool = *ledger.pools.keys().next_back().unwrap();
    for node in 1..=3 {
        let epoch = newest_epoch(&ledger, node);
        ledger.apply(&Command::Allocate { node: NodeId(node), epoch, pool, units: unit_count(3) });
        ledger.apply(&heartbeat(node, epoch, 1));
    }
    assert_eq!(ledger.next_report(ReportSeed::default()).holders, []);

    let wall_ms = 1_000 + i64::from(WEEK_S) * 1_000;
    ledger.apply(&Command::Heartbeat { heartbeats: Vec::new(), wall_ms, elapsed_ms: 0 });
    let active_ms = u64::from(WEEK_S) * 1_000;
    let activations =
        [(spare.name, LocalActivation { active_ms, peaks: [(pool, 1)].into(), continues: None })]
            .into();
    let report = AutonomyReport { activations, ..Default::default() };
    for node in [1, 2, 1] {
        let epoch = newest_epoch(&ledger, node);
        let step = HolderStep::Report { epoch, seq: 1, report: report.clone() };
        apply_ok(&mut ledger, &Command::Holder { node: NodeId(node), step });
    }
    apply_ok(&mut ledger, &remove(NodeId(3)));
    apply_ok(&mut ledger, &Command::Holder { node: NodeId(3), step: HolderStep::DeclareGone });

    ledger.cloud.reports.rows_max = Some(ROWS_PER_LIST_ENTRY);
    let reports = run_round(&mut ledger, &StubVendor::default(), NO_LIMIT);
    let backup = &reports[0].backup[0];
    assert_eq!((backup.activations, backup.drills, backup.active_seconds), (1, 0, WEEK_S.into()));
    let holders = reports.iter().map(|report| report.holders[0]);
    let holders: Vec<_> =
        holders.map(|holder| (holder.node, holder.silent_seconds, holder.gone)).collect();
    assert_eq!(holders, [1, 2, 3].map(|node| (node, WEEK_S.into(), node == 3)));
}

#[test]
fn shortening_ends_at_a_report_with_one_node() {
    let mut ledger = cluster(5, 0);
    let mut node_counts = Vec::new();
    let mut command = Some(ledger.next_report_command(ReportSeed::default()));
    while let Some(prepare) = command {
        apply_ok(&mut ledger, &Command::Cloud(prepare));
        node_counts.push(ledger.cloud().pending_report().unwrap().parse().unwrap().nodes.len());
        command = ledger.shorter_report_command(ReportSeed::default());
    }
    assert_eq!(node_counts, [5, 2, 1]);
}

#[test]
fn the_entitlement_passes_a_proxy_in_parts_even_if_every_reply_asks_for_it() {
    for vendor in [forgetful_vendor(), StubVendor::default()] {
        let mut ledger = cluster(1, 20);
        use_features(&mut ledger, 60, "2026-12-01");
        run_round(&mut ledger, &forgetful_vendor(), NO_LIMIT);
        let mut reports = run_round(&mut ledger, &vendor, PROXY_LIMIT_BYTES);
        reports.retain(|report| report.entitlement_part.is_some());
        let whole = reports.pop().unwrap().whole_entitlement(reports.into_iter().rev()).unwrap();
        assert_eq!(whole.as_bytes(), ledger.installed_entitlement().unwrap().envelope);
        let next = ledger.next_report(ReportSeed::default());
        assert_eq!(next.entitlement.is_some(), vendor.has_forgotten);
    }
}

#[test]
fn an_engine_version_that_is_out_of_use_is_reported_one_last_time() {
    let mut ledger = cluster(1, 0);
    apply_ok(&mut ledger, &record_versions(0..2));
    advance_clock(&mut ledger, 2 * 3_600_000);
    apply_ok(&mut ledger, &record_versions(1..2));
    assert_eq!([0, 1].map(|patch| ledger.has_recent_engine_version(version(patch))), [false, true]);
    for expected in [0..2, 1..2] {
        let reports = run_round(&mut ledger, &StubVendor::default(), NO_LIMIT);
        assert_eq!(versions(&reports), expected.map(version).collect());
    }
}

#[test]
fn engine_versions_are_limited() {
    let mut ledger = cluster(1, 0);
    apply_ok(&mut ledger, &record_versions(999..1_000));
    advance_clock(&mut ledger, 1);
    apply_ok(&mut ledger, &record_versions(0..100));
    let reported = versions(&[ledger.next_report(ReportSeed::default())]);
    assert_eq!(reported, (0..ENGINE_VERSIONS_MAX).map(version).collect());
}

/// An enrolled cluster on 2026-12-02, with 60 features, and backup sets that are all active.
fn cluster(node_count: u64, backup_set_count: usize) -> Ledger {
    let features: Vec<String> = (0..60).map(|index| format!("f{index:02}")).collect();
    let lines: Vec<(&str, u64)> = features.iter().map(|name| (name.as_str(), 1)).collect();
    let names: Vec<String> = (0..backup_set_count).map(|index| format!("b{index:040}")).collect();
    let mut sets = vec![production_set("all", &lines)];
    sets.extend(names.iter().map(|name| backup_for("east", production_set(name, &lines[..1]))));
    let nodes: Vec<(u64, &str)> = (1..=node_count).map(|node| (node, "east")).collect();
    let mut ledger = bootstrapped_ledger(&nodes, sets);
    for node in 1..=node_count {
        apply_ok(&mut ledger, &announce(node, NEWEST_LEVEL.0));
        open_next_lease(&mut ledger, node, 1);
    }
    apply_ok(&mut ledger, &Command::SetDay { day: date("2026-12-02") });
    for name in &names {
        let set = name.parse().unwrap();
        apply_ok(&mut ledger, &Command::Activate { set, for_ms: None, is_drill: false });
    }
    apply_ok(&mut ledger, &Command::Cloud(enroll_command(1)));
    apply_ok(&mut ledger, &Command::Cloud(install_keys(1)));
    ledger
}

fn forgetful_vendor() -> StubVendor {
    StubVendor { has_forgotten: true, ..StubVendor::default() }
}

/// Counts one recognition for each of the first `count` features.
fn use_features(ledger: &mut Ledger, count: usize, day: &str) {
    let mut counted = UsageCounts::default();
    let one = CounterValues::single(UsageCounter::Recognitions, 1);
    for index in 0..count {
        counted.add(&format!("f{index:02}").parse().unwrap(), SetKind::Production, &one);
    }
    let series = ledger.usage().totals.series;
    let number = ledger.usage().last_segment_number(NodeId(1)) + 1;
    let mut by_set = SetUsage::default();
    for (feature, kind, counts) in counted.rows() {
        by_set.add_work(
            NamedPool { set: "all".parse().unwrap(), kind, feature: feature.clone() },
            counts,
        );
    }
    let segment =
        Segment { series, number, counted, by_set, day: Some(date(day)), ..Segment::default() };
    apply_ok(ledger, &Command::AggregateUsage { node: NodeId(1), segment });
}

fn version(patch: usize) -> BuildVersion {
    format!("14.1.{patch}").into()
}

fn record_versions(patches: std::ops::Range<usize>) -> Command {
    Command::Cloud(CloudCommand::RecordEngineVersions { versions: patches.map(version).collect() })
}

/// Shortens the next report until it passes the proxy, and applies the reply.
fn exchange(ledger: &mut Ledger, vendor: &StubVendor, limit_bytes: usize) -> Report {
    let mut prepare = ledger.next_report_command(ReportSeed([1; 32]));
    loop {
        apply_ok(ledger, &Command::Cloud(prepare));
        let sealed = ledger.sealed_report(ReportSeed([2; 32])).unwrap().bytes;
        if sealed.len() <= limit_bytes {
            let reply = ledger.apply_reply_command(&vendor.reply_to(&sealed), Series(99)).unwrap();
            apply_ok(ledger, &Command::Cloud(reply));
            return StubVendor::decrypt_report(&sealed);
        }
        prepare = ledger.shorter_report_command(ReportSeed([1; 32])).expect("a shorter report");
    }
}

fn run_round(ledger: &mut Ledger, vendor: &StubVendor, limit_bytes: usize) -> Vec<Report> {
    let mut reports = vec![exchange(ledger, vendor, limit_bytes)];
    while ledger.has_report_backlog() {
        assert!(reports.len() < 100, "the round does not end");
        reports.push(exchange(ledger, vendor, limit_bytes));
    }
    reports
}

/// The recognitions that a vendor has from these reports: in total, and by day.
fn sums(reports: &[Report]) -> (u64, u64) {
    let mut totals = BTreeMap::new();
    let mut days = BTreeMap::new();
    for (series, rows) in reports.iter().flat_map(Report::usage_by_series) {
        totals.extend(rows.iter().map(|row| ((series, &row.feature), row.recognitions)));
    }
    for (series, ReportedDay { day, usage }) in reports.iter().flat_map(Report::days_by_series) {
        days.extend(usage.iter().map(|row| ((series, day, &row.feature), row.recognitions)));
    }
    (totals.values().sum(), days.values().sum())
}

fn versions(reports: &[Report]) -> BTreeSet<BuildVersion> {
    reports.iter().flat_map(|report| &report.engines).map(|engine| engine.version).collect()
}
