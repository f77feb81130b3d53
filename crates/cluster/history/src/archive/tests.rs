//! Tests of the stored history.

use crate::UsedUnits;
use leasehold_ledger::id::{FeatureId, Incarnation, NodeId};
use leasehold_storage::{DataDirectory, DirectoryOpenOptions};
use leasehold_wire::v1::HistoryDetail;
use tempfile::TempDir;

use super::*;

/// 2026-12-20, midnight.
pub(crate) const DAY_S: u64 = 1_797_724_800;
pub(crate) const FIRST_MINUTE: u64 = DAY_S / MINUTE_S;

pub(crate) fn open(home: &TempDir) -> HistoryArchive {
    HistoryArchive::open(directory(home).open().unwrap()).unwrap()
}

pub(crate) fn directory(home: &TempDir) -> leasehold_storage::HistoryDirectory {
    let options = DirectoryOpenOptions {
        node: NodeId(1),
        incarnation: Incarnation([1; 16]),
        was_moved: false,
        was_restored: false,
        is_rehearsal: false,
    };
    DataDirectory::open(home.path(), options).unwrap().history()
}

/// A minute of which `coverage_s` seconds are known. One caller went without a license.
pub(crate) fn minute(number: u64, coverage_s: u64, peak: u64) -> MinuteRecord {
    let used = UsedUnits {
        unit_s: coverage_s * peak,
        peak,
        unlicensed_callers: 1,
        ..UsedUnits::default()
    };
    let record = UseRecord {
        coverage_s: BTreeMap::from([(None, coverage_s)]),
        used: BTreeMap::from([("cpa".parse().unwrap(), BTreeMap::from([(None, used)]))]),
        ..UseRecord::default()
    };
    MinuteRecord { number, record, ..MinuteRecord::default() }
}

/// The records of the test day, each as: start in minutes, coverage in seconds, peak, and
/// callers without a license.
fn read(archive: &HistoryArchive, now_s: u64) -> Vec<[u64; 4]> {
    read_features(archive, now_s, &[])
}

/// Like [`read`]. A query that names its features uses the blocks' headers.
fn read_features(archive: &HistoryArchive, now_s: u64, features: &[FeatureId]) -> Vec<[u64; 4]> {
    let mut rows = Vec::new();
    let day_s = DAY_S..DAY_S + 86_400;
    let detail = HistoryDetail::Unspecified;
    for timed in archive.read(day_s, now_s, features, LocationFilter::All, detail) {
        let TimedBlock { slot_starts_s, block, .. } = timed.unwrap();
        for (slot, from_s) in slot_starts_s.into_iter().enumerate() {
            let Some((from_s, record)) = from_s.zip(block.get(slot)) else { continue };
            let used = record.used.values().find_map(|locations| locations.get(&None)).unwrap();
            let start_minute = (from_s - DAY_S) / MINUTE_S;
            rows.push([start_minute, record.coverage_s[&None], used.peak, used.unlicensed_callers]);
        }
    }
    rows
}

#[test]
fn old_minutes_are_read_as_quarters_and_a_restart_loses_nothing() {
    let home = tempfile::tempdir().unwrap();
    let mut archive = open(&home);
    // Nothing is known of the minutes 10 to 16.
    for number in (0..10).chain(17..31) {
        archive.store_minute(&minute(FIRST_MINUTE + number, 60, number)).unwrap();
    }
    drop(archive);
    let archive = open(&home);
    // The first minute came after a gap, so other nodes may have older records.
    assert_eq!((archive.newest_minute(), archive.gap()), (FIRST_MINUTE + 30, Some(0)));
    let minutes = read(&archive, DAY_S + 86_400);
    assert_eq!((minutes.len(), minutes[10]), (24, [17, 60, 17, 1]));
    let quarters = read(&archive, DAY_S + 4 * 86_400);
    assert_eq!(quarters, [[0, 600, 9, 10], [15, 780, 29, 13], [30, 60, 30, 1]]);
}

#[test]
fn a_query_for_a_feature_gets_the_same_records_from_the_headers_also_after_a_restart() {
    let home = tempfile::tempdir().unwrap();
    let mut archive = open(&home);
    let features = ["cpa".parse().unwrap()];
    let mut stored = Vec::new();
    for (hour, lost_calls) in [(0, 0), (1, 3)] {
        let mut minute = minute(FIRST_MINUTE + 60 * hour, 60, 5);
        minute.record.callers.recorded_s = 50 + hour;
        let used = minute.record.used.values_mut().flat_map(BTreeMap::values_mut);
        used.for_each(|used| used.lost_calls = lost_calls);
        archive.store_minute(&minute).unwrap();
        stored.push(minute.record);
    }
    let records = |archive: HistoryArchive| {
        let (all, detail) = (LocationFilter::All, HistoryDetail::Unspecified);
        let blocks = archive.read(DAY_S..u64::MAX, DAY_S + 7_200, &features, all, detail);
        Vec::from_iter(blocks.filter_map(|timed| timed.unwrap().block.get(0)))
    };
    assert_eq!(records(archive), stored);
    assert_eq!(records(open(&home)), stored);
}

#[test]
fn minutes_from_clocks_that_were_ahead_hide_no_gap() {
    let ahead = FIRST_MINUTE + 600;
    // The node stops before the clocks are set right, or afterwards. It may be back only after the wrong minute.
    for (stored, next) in
        [([FIRST_MINUTE, ahead], FIRST_MINUTE + 9), ([ahead, FIRST_MINUTE], ahead + 1)]
    {
        let home = tempfile::tempdir().unwrap();
        let mut archive = open(&home);
        for number in stored {
            archive.store_minute(&minute(number, 60, 5)).unwrap();
            archive.set_open_minute(&minute(number + 1, 1, 5)).unwrap();
        }
        archive.set_gap(None).unwrap();
        drop(archive);
        let mut archive = open(&home);
        archive.store_minute(&minute(next, 60, 5)).unwrap();
        assert_eq!(archive.gap(), Some(FIRST_MINUTE));
    }
}

#[test]
fn a_minute_that_two_leaders_send_counts_once() {
    let home = tempfile::tempdir().unwrap();
    let mut archive = open(&home);
    for coverage_s in [40, 60, 60, 20] {
        archive.store_minute(&minute(FIRST_MINUTE, coverage_s, 5)).unwrap();
    }
    assert_eq!(read(&archive, DAY_S + 60), [[0, 60, 5, 1]]);
}

#[test]
fn old_blocks_are_deleted_by_their_count_and_not_by_a_clock_that_is_years_ahead() {
    let home = tempfile::tempdir().unwrap();
    let mut archive = open(&home);
    let ahead = FIRST_MINUTE + 1_000 * 1_440;
    for number in [FIRST_MINUTE, FIRST_MINUTE + 15, ahead, ahead + 15, ahead + 60] {
        archive.store_minute(&minute(number, 60, 5)).unwrap();
    }
    assert_eq!(read(&archive, ahead * MINUTE_S).len(), 2);
    for day in 1..500 {
        archive.store_minute(&minute(ahead + day * 1_440, 60, 5)).unwrap();
    }
    let block_counts = [Resolution::Minute, Resolution::Quarter]
        .map(|resolution| archive.block_numbers(resolution).count());
    assert_eq!(block_counts, [49, 401]);
    let known_blocks = archive.blocks.clone();
    drop(archive);
    assert_eq!(open(&home).blocks, known_blocks);
}

#[test]
fn a_backfill_copies_only_records_with_more_coverage() {
    let homes = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [mut archive, mut other] = homes.each_ref().map(open);
    for (number, own_s, others_s) in [(0, 60, 30), (1, 30, 60), (2, 0, 60)] {
        for (archive, coverage_s) in [(&mut archive, own_s), (&mut other, others_s)] {
            if coverage_s > 0 {
                archive
                    .store_minute(&minute(FIRST_MINUTE + number, coverage_s, coverage_s))
                    .unwrap();
            }
        }
    }
    let block = FIRST_MINUTE / Resolution::Minute.slots_per_block();
    let others = other.read_whole_block(Resolution::Minute, block).unwrap();
    archive.backfill(Resolution::Minute, block, &others).unwrap();
    let rows = read(&archive, DAY_S + 86_400);
    assert_eq!(rows, [[0, 60, 60, 1], [1, 60, 60, 1], [2, 60, 60, 1]]);
    assert_eq!(read_features(&archive, DAY_S + 86_400, &["cpa".parse().unwrap()]), rows);
}

#[test]
fn a_block_with_a_malformed_header_counts_as_empty_until_it_is_written_again() {
    let home = tempfile::tempdir().unwrap();
    let mut archive = open(&home);
    for number in [FIRST_MINUTE, FIRST_MINUTE + 60] {
        archive.store_minute(&minute(number, 60, 5)).unwrap();
    }
    let key = Resolution::Minute.key(Resolution::Minute.block_of(FIRST_MINUTE + 60), "");
    archive.store.put_batch(&[(key, vec![0xff; 3])]).unwrap();
    drop(archive);
    let mut archive = open(&home);
    let (now_s, features) = (DAY_S + 7_200, ["cpa".parse().unwrap()]);
    assert_eq!(read_features(&archive, now_s, &features), [[0, 60, 5, 1]]);
    archive.store_minute(&minute(FIRST_MINUTE + 61, 60, 7)).unwrap();
    assert_eq!(read_features(&archive, now_s, &features), [[0, 60, 5, 1], [61, 60, 7, 1]]);
}
