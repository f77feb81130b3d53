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

use leasehold_core::history::{Block, Minute, Places, UseRecord};
use leasehold_core::id::FeatureId;
use leasehold_storage::{HistoryStore, StorageError};

use crate::peers::{decode, encode};

const MINUTE_S: u64 = 60;
const MINUTES_PER_QUARTER: u64 = 15;
const BEGUN: &[u8] = b"b";
const GAP: &[u8] = b"g";
/// How long minutes and quarters are kept.
const MINUTES_KEPT_S: u64 = 48 * 3_600;
const QUARTERS_KEPT_S: u64 = 400 * 86_400;

/// The length of the time of one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Length {
    Minute,
    Quarter,
}

/// A block, and the times of its slots.
#[derive(Debug)]
pub(crate) struct Timed {
    /// When each slot began, in seconds since 1970. `None`: the slot was not asked for.
    pub(crate) from_s: Vec<Option<u64>>,
    pub(crate) block: Block,
}

/// A clone reads the same database, so that another thread can answer a question.
#[derive(Clone)]
pub(crate) struct Archive {
    store: Arc<HistoryStore>,
    /// The newest minute that is kept. 0: there is none.
    newest: u64,
    /// After this minute, records are missing that other nodes may have.
    gap: Option<u64>,
}

impl Length {
    pub(crate) fn seconds(self) -> u64 {
        match self {
            Self::Minute => MINUTE_S,
            Self::Quarter => MINUTE_S * MINUTES_PER_QUARTER,
        }
    }

    /// How many records a block has.
    pub(crate) fn slots(self) -> u64 {
        match self {
            Self::Minute => 60,
            Self::Quarter => 96,
        }
    }

    fn kept_s(self) -> u64 {
        match self {
            Self::Minute => MINUTES_KEPT_S,
            Self::Quarter => QUARTERS_KEPT_S,
        }
    }

    /// How many blocks are kept, the newest one not counted.
    pub(crate) fn blocks_kept(self) -> u64 {
        self.kept_s() / self.seconds() / self.slots()
    }

    fn letter(self) -> u8 {
        match self {
            Self::Minute => b'm',
            Self::Quarter => b'q',
        }
    }

    fn key(self, block: u64, feature: &str) -> Vec<u8> {
        // The number of hours since 1970 fits for half a million years.
        let block = u32::try_from(block).unwrap_or(u32::MAX).to_be_bytes();
        [&[self.letter()], &block[..], feature.as_bytes()].concat()
    }

    /// The number of the block in a key. `None`: the key is for something else.
    fn number_in(self, key: &[u8]) -> Option<u64> {
        let number = key.strip_prefix(&[self.letter()])?.first_chunk()?;
        Some(u32::from_be_bytes(*number).into())
    }
}

impl Archive {
    pub(crate) fn open(store: HistoryStore) -> Result<Self, StorageError> {
        let gap = store.get(GAP)?.and_then(|bytes| bytes.try_into().ok()).map(u64::from_be_bytes);
        let mut archive = Self { store: Arc::new(store), newest: 0, gap };
        if let Some(hour) = archive.numbers(Length::Minute)?.pop() {
            let (block, slots) =
                (archive.whole_block(Length::Minute, hour)?, Length::Minute.slots());
            let known = (0..slots).rev().find(|slot| block.get(as_slot(*slot)).is_some());
            archive.newest = hour * slots + known.unwrap_or(0);
        }
        Ok(archive)
    }

    /// An archive that has read nothing yet, and so takes its store for empty.
    #[cfg(test)]
    pub(crate) fn unread(store: HistoryStore) -> Self {
        Self { store: Arc::new(store), newest: 0, gap: None }
    }

    /// The first error of any operation, also of a clone.
    pub(crate) fn failure(&self) -> Option<StorageError> {
        self.store.failure().cloned()
    }

    pub(crate) fn newest(&self) -> u64 {
        self.newest
    }

    pub(crate) fn gap(&self) -> Option<u64> {
        self.gap
    }

    /// Notes after which minute records are missing. `None`: other nodes have no more than this one.
    pub(crate) fn set_gap(&mut self, gap: Option<u64>) -> Result<(), StorageError> {
        self.gap = gap;
        let bytes = gap.map(|minute| minute.to_be_bytes().to_vec()).unwrap_or_default();
        self.store.put(&[(GAP.to_vec(), bytes)])
    }

    /// The minute with which a new leader goes on. It is empty if none was begun after the last one
    /// that is over.
    pub(crate) fn begun(&self) -> Result<Minute, StorageError> {
        let begun = self.store.get(BEGUN)?;
        Ok(begun.and_then(|bytes| decode(&bytes).ok()).unwrap_or_default())
    }

    pub(crate) fn set_begun(&self, minute: &Minute) -> Result<(), StorageError> {
        let bytes = encode(minute).map(Vec::from).unwrap_or_default();
        self.store.put(&[(BEGUN.to_vec(), bytes)])
    }

    /// Keeps the record of a minute that is over. If two leaders have sent one, the longer one counts.
    pub(crate) fn keep(&mut self, minute: &Minute) -> Result<(), StorageError> {
        let Minute { number, ref record, ref counted } = *minute;
        if self.newest + 1 < number && self.gap.is_none() {
            self.set_gap(Some(self.newest))?;
        }
        self.put(Length::Minute, number, record)?;
        self.set_begun(&Minute { counted: counted.clone(), ..Minute::default() })?;
        let before = std::mem::replace(&mut self.newest, number);
        if before > 0 && number / MINUTES_PER_QUARTER != before / MINUTES_PER_QUARTER {
            self.sum_up(before / MINUTES_PER_QUARTER)?;
            self.forget_old()?;
        }
        Ok(())
    }

    /// Makes the record of a quarter of an hour from its minutes.
    fn sum_up(&self, quarter: u64) -> Result<(), StorageError> {
        let mut sum = UseRecord::default();
        let first = quarter * MINUTES_PER_QUARTER;
        let block = self.whole_block(Length::Minute, first / Length::Minute.slots())?;
        for minute in first..first + MINUTES_PER_QUARTER {
            let record = block.get(as_slot(minute % Length::Minute.slots()));
            record.iter().for_each(|record| sum.add(record));
        }
        self.put(Length::Quarter, quarter, &sum)
    }

    /// Stores a record, unless the one in its slot is known for a longer time.
    fn put(&self, length: Length, number: u64, record: &UseRecord) -> Result<(), StorageError> {
        let (number, slot) = (number / length.slots(), as_slot(number % length.slots()));
        let mut block = self.whole_block(length, number)?;
        if block.known_in(slot) > record.known_s.values().sum() {
            return Ok(());
        }
        block.set(slot, record);
        self.put_block(length, number, &block)
    }

    fn put_block(&self, length: Length, number: u64, block: &Block) -> Result<(), StorageError> {
        let features = block.pack_features();
        let features = features.map(|(it, part)| (length.key(number, it.as_str()), part));
        let known = (length.key(number, ""), block.pack_known());
        self.store.put(&features.chain([known]).collect::<Vec<_>>())
    }

    fn whole_block(&self, length: Length, number: u64) -> Result<Block, StorageError> {
        self.block(length, number, &[], Places::All)
    }

    /// Reads a block with these features, or with all if there are none.
    fn block(
        &self,
        length: Length,
        number: u64,
        features: &[FeatureId],
        places: Places,
    ) -> Result<Block, StorageError> {
        let (known, features) = self.parts(length, number, features)?;
        let parts = features.iter().map(|(feature, part)| (feature.clone(), &part[..]));
        let slots = as_slot(length.slots());
        Ok(Block::unpack(slots, places, &known, parts).unwrap_or_else(|error| {
            tracing::warn!(%error, number, "a part of the history of use is skipped");
            Block::new(slots)
        }))
    }

    /// The stored parts of a block: the known times, and the use of features.
    #[allow(clippy::type_complexity, reason = "the parts as they are stored")]
    pub(crate) fn parts(
        &self,
        length: Length,
        number: u64,
        features: &[FeatureId],
    ) -> Result<(Vec<u8>, Vec<(FeatureId, Vec<u8>)>), StorageError> {
        let prefix = length.key(number, "");
        if features.is_empty() {
            let mut parts = self.store.under(&prefix)?.into_iter();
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
    pub(crate) fn fill(
        &mut self,
        length: Length,
        number: u64,
        other: &Block,
    ) -> Result<(), StorageError> {
        let mut block = self.whole_block(length, number)?;
        let mut is_changed = false;
        for slot in 0..length.slots() {
            if other.known_in(as_slot(slot)) > block.known_in(as_slot(slot))
                && let Some(record) = other.get(as_slot(slot))
            {
                block.set(as_slot(slot), &record);
                is_changed = true;
            }
        }
        if is_changed { self.put_block(length, number, &block) } else { Ok(()) }
    }

    /// From when on minutes are kept. Before that, there are only quarters of an hour.
    pub(crate) fn minutes_from_s(now_s: u64) -> u64 {
        now_s.saturating_sub(MINUTES_KEPT_S).next_multiple_of(Length::Quarter.seconds())
    }

    /// The blocks of a time, the oldest first. Minutes are used as far back as they are kept.
    pub(crate) fn read<'a>(
        &'a self,
        asked: Range<u64>,
        now_s: u64,
        features: &'a [FeatureId],
        places: Places,
    ) -> Result<impl Iterator<Item = Result<Timed, StorageError>> + use<'a>, StorageError> {
        // The newest quarter is not summed up yet, however old it is.
        let newest_quarter_s = self.newest / MINUTES_PER_QUARTER * Length::Quarter.seconds();
        let minutes_from = Self::minutes_from_s(now_s).min(newest_quarter_s);
        let mut blocks = Vec::new();
        for (length, time) in [
            (Length::Quarter, asked.start..asked.end.min(minutes_from)),
            (Length::Minute, asked.start.max(minutes_from)..asked.end),
        ] {
            for number in self.numbers(length)? {
                let slots = number * length.slots()..(number + 1) * length.slots();
                let began = slots.map(|slot| Some(slot * length.seconds()));
                let from_s: Vec<_> = began.map(|it| it.filter(|at| time.contains(at))).collect();
                if from_s.iter().any(Option::is_some) {
                    blocks.push((length, number, from_s));
                }
            }
        }
        Ok(blocks.into_iter().map(move |(length, number, from_s)| {
            Ok(Timed { from_s, block: self.block(length, number, features, places)? })
        }))
    }

    /// The numbers of the blocks that are stored, the oldest first.
    fn numbers(&self, length: Length) -> Result<Vec<u64>, StorageError> {
        let mut numbers: Vec<u64> = Vec::new();
        loop {
            let from = numbers.last().map_or(0, |last| last + 1);
            let key = self.store.next_key(&length.key(from, ""))?;
            match key.and_then(|key| length.number_in(&key)).filter(|number| *number >= from) {
                Some(number) => numbers.push(number),
                None => return Ok(numbers),
            }
        }
    }

    /// Deletes the oldest blocks. They are counted, so that a wrong clock can't delete the history.
    fn forget_old(&self) -> Result<(), StorageError> {
        for length in [Length::Minute, Length::Quarter] {
            let numbers = self.numbers(length)?;
            let surplus = numbers.len().saturating_sub(as_slot(length.blocks_kept()) + 1);
            if surplus > 0 {
                self.store.delete(&length.key(0, ""), &length.key(numbers[surplus], ""))?;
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

    use leasehold_core::history::{Counted, UsedUnits};
    use leasehold_core::id::{Incarnation, NodeId};
    use leasehold_storage::{DataDirectory, Use};
    use tempfile::TempDir;

    use super::*;

    /// 2026-12-20, midnight.
    pub(crate) const DAY_S: u64 = 1_797_724_800;
    pub(crate) const FIRST: u64 = DAY_S / MINUTE_S;

    pub(crate) fn open(home: &TempDir) -> Archive {
        Archive::open(directory(home).open().unwrap()).unwrap()
    }

    pub(crate) fn directory(home: &TempDir) -> leasehold_storage::HistoryDirectory {
        let by = Use {
            node: NodeId(1),
            incarnation: Incarnation([1; 16]),
            was_moved: false,
            was_restored: false,
            is_rehearsal: false,
        };
        DataDirectory::open(home.path(), by).unwrap().history()
    }

    /// A minute of which `known_s` seconds are known. One caller went without a license.
    pub(crate) fn minute(number: u64, known_s: u64, peak: u64) -> Minute {
        let used = UsedUnits { unit_s: known_s * peak, peak, waiting: 0, without: 1 };
        let record = UseRecord {
            known_s: BTreeMap::from([(None, known_s)]),
            used: BTreeMap::from([("cpa".parse().unwrap(), BTreeMap::from([(None, used)]))]),
        };
        Minute { number, record, counted: Counted::default() }
    }

    /// The records of the day: when each began, in minutes, for how long it is known, the peak, and how
    /// many callers went without.
    fn read(archive: &Archive, now_s: u64) -> Vec<[u64; 4]> {
        let mut seen = Vec::new();
        for timed in archive.read(DAY_S..DAY_S + 86_400, now_s, &[], Places::All).unwrap() {
            let Timed { from_s, block } = timed.unwrap();
            for (slot, from_s) in from_s.into_iter().enumerate() {
                let Some((from_s, record)) = from_s.zip(block.get(slot)) else { continue };
                let used = record.used.values().find_map(|places| places.get(&None)).unwrap();
                let began = (from_s - DAY_S) / MINUTE_S;
                seen.push([began, record.known_s[&None], used.peak, used.without]);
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
            archive.keep(&minute(FIRST + number, 60, number)).unwrap();
        }
        drop(archive);
        let archive = open(&home);
        // The first minute came after a gap, so other nodes may have older records.
        assert_eq!((archive.newest(), archive.gap()), (FIRST + 30, Some(0)));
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
            archive.keep(&minute(FIRST, known_s, 5)).unwrap();
        }
        assert_eq!(read(&archive, DAY_S + 60), [[0, 60, 5, 1]]);
    }

    #[test]
    fn old_blocks_are_deleted_by_their_count_and_not_by_a_clock_that_is_years_ahead() {
        let home = tempfile::tempdir().unwrap();
        let mut archive = open(&home);
        let ahead = FIRST + 1_000 * 1_440;
        for number in [FIRST, FIRST + 15, ahead, ahead + 15, ahead + 60] {
            archive.keep(&minute(number, 60, 5)).unwrap();
        }
        assert_eq!(read(&archive, ahead * MINUTE_S).len(), 2);
        for day in 1..500 {
            archive.keep(&minute(ahead + day * 1_440, 60, 5)).unwrap();
        }
        let kept = [Length::Minute, Length::Quarter].map(|it| archive.numbers(it).unwrap().len());
        assert_eq!(kept, [49, 401]);
    }

    #[test]
    fn a_node_takes_from_others_only_what_it_knows_less_of() {
        let homes = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [mut archive, mut other] = homes.each_ref().map(open);
        for (number, own_s, others_s) in [(0, 60, 30), (1, 30, 60), (2, 0, 60)] {
            for (archive, known_s) in [(&mut archive, own_s), (&mut other, others_s)] {
                if known_s > 0 {
                    archive.keep(&minute(FIRST + number, known_s, known_s)).unwrap();
                }
            }
        }
        let block = FIRST / Length::Minute.slots();
        let others = other.whole_block(Length::Minute, block).unwrap();
        archive.fill(Length::Minute, block, &others).unwrap();
        let known = read(&archive, DAY_S + 86_400);
        assert_eq!(known, [[0, 60, 60, 1], [1, 60, 60, 1], [2, 60, 60, 1]]);
    }
}
