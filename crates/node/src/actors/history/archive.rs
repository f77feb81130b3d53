//! A node's copy of the history of use: minutes in blocks of an hour, and quarters of an hour in
//! blocks of a day.
//!
//! ```text
//! "m" | hour u32 | feature   a part of a block of minutes
//! "q" | day u32  | feature   a part of a block of quarters
//! "b"                        the minute that the leader has begun to record
//! "g"                        the minute after which this node lacks records that others may have
//! ```
//!
//! The part without a feature has the times that are known.

use std::ops::Range;
use std::sync::Arc;

use leasehold_core::id::FeatureId;
use leasehold_core::usage::history::{HistoryBlock, LocationFilter, MinuteRecord, UseRecord};
use leasehold_storage::{HistoryStore, StorageError};

use crate::peers::{decode, encode};

const MINUTE_S: u64 = 60;
const MINUTES_PER_QUARTER: u64 = 15;
const OPEN_MINUTE_KEY: &[u8] = b"b";
const GAP_KEY: &[u8] = b"g";
/// How long minutes and quarters are kept.
const MINUTE_RETENTION_S: u64 = 48 * 3_600;
const QUARTER_RETENTION_S: u64 = 400 * 86_400;

/// The length of the time of one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resolution {
    Minute,
    Quarter,
}

/// A block, and the times of its slots.
#[derive(Debug)]
pub(crate) struct TimedBlock {
    /// When each slot began, in seconds since 1970. `None`: the slot was not asked for.
    pub(crate) slot_starts_s: Vec<Option<u64>>,
    pub(crate) block: HistoryBlock,
}

/// A clone reads the same database, so that another thread can answer a question.
#[derive(Clone)]
pub struct HistoryArchive {
    store: Arc<HistoryStore>,
    /// The newest minute that is kept. 0: there is none.
    newest_minute: u64,
    /// After this minute, records are missing that other nodes may have.
    gap: Option<u64>,
}

impl Resolution {
    pub(crate) fn seconds(self) -> u64 {
        match self {
            Self::Minute => MINUTE_S,
            Self::Quarter => MINUTE_S * MINUTES_PER_QUARTER,
        }
    }

    /// How many records a block has.
    pub(crate) fn slots_per_block(self) -> u64 {
        match self {
            Self::Minute => 60,
            Self::Quarter => 96,
        }
    }

    fn retention_s(self) -> u64 {
        match self {
            Self::Minute => MINUTE_RETENTION_S,
            Self::Quarter => QUARTER_RETENTION_S,
        }
    }

    /// How many blocks are kept, the newest one not counted.
    pub(crate) fn retained_blocks(self) -> u64 {
        self.retention_s() / self.seconds() / self.slots_per_block()
    }

    fn key_prefix(self) -> u8 {
        match self {
            Self::Minute => b'm',
            Self::Quarter => b'q',
        }
    }

    fn key(self, block: u64, feature: &str) -> Vec<u8> {
        // The number of hours since 1970 fits for half a million years.
        let block = u32::try_from(block).unwrap_or(u32::MAX).to_be_bytes();
        [&[self.key_prefix()], &block[..], feature.as_bytes()].concat()
    }

    /// The number of the block in a key. `None`: the key is for something else.
    fn parse_block_number(self, key: &[u8]) -> Option<u64> {
        let number = key.strip_prefix(&[self.key_prefix()])?.first_chunk()?;
        Some(u32::from_be_bytes(*number).into())
    }
}

impl HistoryArchive {
    pub fn open(store: HistoryStore) -> Result<Self, StorageError> {
        let gap =
            store.get(GAP_KEY)?.and_then(|bytes| bytes.try_into().ok()).map(u64::from_be_bytes);
        let mut archive = Self { store: Arc::new(store), newest_minute: 0, gap };
        if let Some(hour) = archive.block_numbers(Resolution::Minute)?.pop() {
            let (block, slots) = (
                archive.read_whole_block(Resolution::Minute, hour)?,
                Resolution::Minute.slots_per_block(),
            );
            let known = (0..slots).rev().find(|slot| block.get(as_slot(*slot)).is_some());
            archive.newest_minute = hour * slots + known.unwrap_or(0);
        }
        Ok(archive)
    }

    /// An archive that has read nothing yet, and so takes its store for empty.
    #[cfg(test)]
    pub(crate) fn without_loading(store: HistoryStore) -> Self {
        Self { store: Arc::new(store), newest_minute: 0, gap: None }
    }

    /// The first error of any operation, also of a clone.
    pub(crate) fn failure(&self) -> Option<StorageError> {
        self.store.failure().cloned()
    }

    pub(crate) fn newest_minute(&self) -> u64 {
        self.newest_minute
    }

    pub(crate) fn gap(&self) -> Option<u64> {
        self.gap
    }

    /// Notes after which minute records are missing. `None`: other nodes have no more than this one.
    pub(crate) fn set_gap(&mut self, gap: Option<u64>) -> Result<(), StorageError> {
        self.gap = gap;
        let bytes = gap.map(|minute| minute.to_be_bytes().to_vec()).unwrap_or_default();
        self.store.put_batch(&[(GAP_KEY.to_vec(), bytes)])
    }

    /// The minute with which a new leader goes on. It is empty if none was begun after the last one
    /// that is over.
    pub(crate) fn open_minute(&self) -> Result<MinuteRecord, StorageError> {
        let begun = self.store.get(OPEN_MINUTE_KEY)?;
        Ok(begun.and_then(|bytes| decode(&bytes).ok()).unwrap_or_default())
    }

    pub(crate) fn set_open_minute(&self, minute: &MinuteRecord) -> Result<(), StorageError> {
        let bytes = encode(minute).map(Vec::from).unwrap_or_default();
        self.store.put_batch(&[(OPEN_MINUTE_KEY.to_vec(), bytes)])
    }

    /// Keeps the record of a minute that is over. If two leaders have sent one, the longer one counts.
    pub fn store_minute(&mut self, minute: &MinuteRecord) -> Result<(), StorageError> {
        let MinuteRecord { number, ref record, unlicensed_totals: ref counted } = *minute;
        if self.newest_minute + 1 < number && self.gap.is_none() {
            self.set_gap(Some(self.newest_minute))?;
        }
        self.store_record(Resolution::Minute, number, record)?;
        self.set_open_minute(&MinuteRecord {
            unlicensed_totals: counted.clone(),
            ..MinuteRecord::default()
        })?;
        let before = std::mem::replace(&mut self.newest_minute, number);
        if before > 0 && number / MINUTES_PER_QUARTER != before / MINUTES_PER_QUARTER {
            self.downsample(before / MINUTES_PER_QUARTER)?;
            self.prune()?;
        }
        Ok(())
    }

    /// Makes the record of a quarter of an hour from its minutes.
    fn downsample(&self, quarter: u64) -> Result<(), StorageError> {
        let mut sum = UseRecord::default();
        let first = quarter * MINUTES_PER_QUARTER;
        let block = self
            .read_whole_block(Resolution::Minute, first / Resolution::Minute.slots_per_block())?;
        for minute in first..first + MINUTES_PER_QUARTER {
            let record = block.get(as_slot(minute % Resolution::Minute.slots_per_block()));
            record.iter().for_each(|record| sum.add(record));
        }
        self.store_record(Resolution::Quarter, quarter, &sum)
    }

    /// Stores a record, unless the one in its slot is known for a longer time.
    fn store_record(
        &self,
        length: Resolution,
        number: u64,
        record: &UseRecord,
    ) -> Result<(), StorageError> {
        let (number, slot) =
            (number / length.slots_per_block(), as_slot(number % length.slots_per_block()));
        let mut block = self.read_whole_block(length, number)?;
        if block.total_coverage_s(slot) > record.coverage_s.values().sum() {
            return Ok(());
        }
        block.set(slot, record);
        self.store_block(length, number, &block)
    }

    fn store_block(
        &self,
        length: Resolution,
        number: u64,
        block: &HistoryBlock,
    ) -> Result<(), StorageError> {
        let features = block.pack_features();
        let features = features.map(|(it, part)| (length.key(number, it.as_str()), part));
        let known = (length.key(number, ""), block.pack_coverage());
        self.store.put_batch(&features.chain([known]).collect::<Vec<_>>())
    }

    fn read_whole_block(
        &self,
        length: Resolution,
        number: u64,
    ) -> Result<HistoryBlock, StorageError> {
        self.read_block(length, number, &[], LocationFilter::All)
    }

    /// Reads a block with these features, or with all if there are none.
    fn read_block(
        &self,
        length: Resolution,
        number: u64,
        features: &[FeatureId],
        places: LocationFilter,
    ) -> Result<HistoryBlock, StorageError> {
        let (known, features) = self.read_packed_parts(length, number, features)?;
        let parts = features.iter().map(|(feature, part)| (feature.clone(), &part[..]));
        let slots = as_slot(length.slots_per_block());
        Ok(HistoryBlock::unpack(slots, places, &known, parts).unwrap_or_else(|error| {
            tracing::warn!(%error, number, "a part of the history of use is skipped");
            HistoryBlock::new(slots)
        }))
    }

    /// The stored parts of a block: the known times, and the use of features.
    #[allow(clippy::type_complexity, reason = "the parts as they are stored")]
    pub(crate) fn read_packed_parts(
        &self,
        length: Resolution,
        number: u64,
        features: &[FeatureId],
    ) -> Result<(Vec<u8>, Vec<(FeatureId, Vec<u8>)>), StorageError> {
        let prefix = length.key(number, "");
        if features.is_empty() {
            let mut parts = self.store.scan_prefix(&prefix)?.into_iter();
            let known = parts.next().filter(|(key, _)| *key == prefix);
            let feature = |key: &[u8]| std::str::from_utf8(&key[prefix.len()..]).ok()?.parse().ok();
            let features = parts.filter_map(|(key, part)| Some((feature(&key)?, part)));
            return Ok((known.map(|(_, known)| known).unwrap_or_default(), features.collect()));
        }
        let part = |feature: &str| self.store.get(&length.key(number, feature));
        let mut parts = Vec::new();
        for feature in features {
            let found = part(feature.as_str())?.map(|part| (feature.clone(), part));
            parts.extend(found);
        }
        Ok((part("")?.unwrap_or_default(), parts))
    }

    /// Adds the records of another node's block of which this node has less, or nothing.
    pub(crate) fn backfill(
        &mut self,
        length: Resolution,
        number: u64,
        other: &HistoryBlock,
    ) -> Result<(), StorageError> {
        let mut block = self.read_whole_block(length, number)?;
        let mut is_changed = false;
        for slot in 0..length.slots_per_block() {
            if other.total_coverage_s(as_slot(slot)) > block.total_coverage_s(as_slot(slot))
                && let Some(record) = other.get(as_slot(slot))
            {
                block.set(as_slot(slot), &record);
                is_changed = true;
            }
        }
        if is_changed { self.store_block(length, number, &block) } else { Ok(()) }
    }

    /// From when on minutes are kept. Before that, there are only quarters of an hour.
    pub(crate) fn minute_retention_start_s(now_s: u64) -> u64 {
        now_s.saturating_sub(MINUTE_RETENTION_S).next_multiple_of(Resolution::Quarter.seconds())
    }

    /// The blocks of a time, the oldest first. Minutes are used as far back as they are kept.
    pub(crate) fn read<'a>(
        &'a self,
        asked: Range<u64>,
        now_s: u64,
        features: &'a [FeatureId],
        places: LocationFilter,
    ) -> Result<impl Iterator<Item = Result<TimedBlock, StorageError>> + use<'a>, StorageError>
    {
        // The newest quarter is not summed up yet, however old it is.
        let newest_quarter_s =
            self.newest_minute / MINUTES_PER_QUARTER * Resolution::Quarter.seconds();
        let minutes_from = Self::minute_retention_start_s(now_s).min(newest_quarter_s);
        let mut blocks = Vec::new();
        for (length, time) in [
            (Resolution::Quarter, asked.start..asked.end.min(minutes_from)),
            (Resolution::Minute, asked.start.max(minutes_from)..asked.end),
        ] {
            for number in self.block_numbers(length)? {
                let slots =
                    number * length.slots_per_block()..(number + 1) * length.slots_per_block();
                let began = slots.map(|slot| Some(slot * length.seconds()));
                let from_s: Vec<_> = began.map(|it| it.filter(|at| time.contains(at))).collect();
                if from_s.iter().any(Option::is_some) {
                    blocks.push((length, number, from_s));
                }
            }
        }
        Ok(blocks.into_iter().map(move |(length, number, from_s)| {
            Ok(TimedBlock {
                slot_starts_s: from_s,
                block: self.read_block(length, number, features, places)?,
            })
        }))
    }

    /// The numbers of the blocks that are stored, the oldest first.
    fn block_numbers(&self, length: Resolution) -> Result<Vec<u64>, StorageError> {
        let mut numbers: Vec<u64> = Vec::new();
        loop {
            let from = numbers.last().map_or(0, |last| last + 1);
            let key = self.store.next_key(&length.key(from, ""))?;
            match key
                .and_then(|key| length.parse_block_number(&key))
                .filter(|number| *number >= from)
            {
                Some(number) => numbers.push(number),
                None => return Ok(numbers),
            }
        }
    }

    /// Deletes the oldest blocks. They are counted, so that a wrong clock can't delete the history.
    fn prune(&self) -> Result<(), StorageError> {
        for length in [Resolution::Minute, Resolution::Quarter] {
            let numbers = self.block_numbers(length)?;
            let surplus = numbers.len().saturating_sub(as_slot(length.retained_blocks()) + 1);
            if surplus > 0 {
                self.store.delete_range(&length.key(0, ""), &length.key(numbers[surplus], ""))?;
            }
        }
        Ok(())
    }
}

/// Slots and blocks are counted in hundreds at most.
fn as_slot(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;

    use leasehold_core::id::{Incarnation, NodeId};
    use leasehold_core::usage::history::{UnlicensedTotals, UsedUnits};
    use leasehold_storage::{DataDirectory, DirectoryOpenOptions};
    use tempfile::TempDir;

    use super::*;

    /// 2026-12-20, midnight.
    pub(crate) const DAY_S: u64 = 1_797_724_800;
    pub(crate) const FIRST_MINUTE: u64 = DAY_S / MINUTE_S;

    pub(crate) fn open(home: &TempDir) -> HistoryArchive {
        HistoryArchive::open(directory(home).open().unwrap()).unwrap()
    }

    pub(crate) fn directory(home: &TempDir) -> leasehold_storage::HistoryDirectory {
        let by = DirectoryOpenOptions {
            node: NodeId(1),
            incarnation: Incarnation([1; 16]),
            was_moved: false,
            was_restored: false,
            is_rehearsal: false,
        };
        DataDirectory::open(home.path(), by).unwrap().history()
    }

    /// A minute of which `coverage_s` seconds are known. One caller went without a license.
    pub(crate) fn minute(number: u64, known_s: u64, peak: u64) -> MinuteRecord {
        let used = UsedUnits { unit_s: known_s * peak, peak, waiting: 0, unlicensed_callers: 1 };
        let record = UseRecord {
            coverage_s: BTreeMap::from([(None, known_s)]),
            used: BTreeMap::from([("cpa".parse().unwrap(), BTreeMap::from([(None, used)]))]),
        };
        MinuteRecord { number, record, unlicensed_totals: UnlicensedTotals::default() }
    }

    /// The records of the day: when each began, in minutes, for how long it is known, the peak, and how
    /// many callers went without.
    fn read(archive: &HistoryArchive, now_s: u64) -> Vec<[u64; 4]> {
        let mut seen = Vec::new();
        for timed in archive.read(DAY_S..DAY_S + 86_400, now_s, &[], LocationFilter::All).unwrap() {
            let TimedBlock { slot_starts_s: from_s, block } = timed.unwrap();
            for (slot, from_s) in from_s.into_iter().enumerate() {
                let Some((from_s, record)) = from_s.zip(block.get(slot)) else { continue };
                let used = record.used.values().find_map(|places| places.get(&None)).unwrap();
                let began = (from_s - DAY_S) / MINUTE_S;
                seen.push([began, record.coverage_s[&None], used.peak, used.unlicensed_callers]);
            }
        }
        seen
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
    fn a_minute_that_two_leaders_send_counts_once() {
        let home = tempfile::tempdir().unwrap();
        let mut archive = open(&home);
        for known_s in [40, 60, 60, 20] {
            archive.store_minute(&minute(FIRST_MINUTE, known_s, 5)).unwrap();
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
        let kept = [Resolution::Minute, Resolution::Quarter]
            .map(|it| archive.block_numbers(it).unwrap().len());
        assert_eq!(kept, [49, 401]);
    }

    #[test]
    fn a_node_takes_from_others_only_what_it_knows_less_of() {
        let homes = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [mut archive, mut other] = homes.each_ref().map(open);
        for (number, own_s, others_s) in [(0, 60, 30), (1, 30, 60), (2, 0, 60)] {
            for (archive, known_s) in [(&mut archive, own_s), (&mut other, others_s)] {
                if known_s > 0 {
                    archive.store_minute(&minute(FIRST_MINUTE + number, known_s, known_s)).unwrap();
                }
            }
        }
        let block = FIRST_MINUTE / Resolution::Minute.slots_per_block();
        let others = other.read_whole_block(Resolution::Minute, block).unwrap();
        archive.backfill(Resolution::Minute, block, &others).unwrap();
        let known = read(&archive, DAY_S + 86_400);
        assert_eq!(known, [[0, 60, 60, 1], [1, 60, 60, 1], [2, 60, 60, 1]]);
    }
}
