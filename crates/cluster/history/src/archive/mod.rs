//! A small time-series store on RocksDB, with this node's copy of the license usage history. It
//! keeps one-minute samples for 48 hours, and downsamples them to 15 minutes (*quarters*) for 400
//! days. The history actor writes it, and operators' queries read it.
//!
//! Records are grouped in blocks, with one slot per record: 60 minutes in an hour's block, 96
//! quarters in a day's block. A block is stored in the parts of a [`HistoryBlock`]:
//!
//! ```text
//! "m" | hour u32 | name      a part of a block of minutes
//! "q" | day u32  | name      a part of a block of quarters
//! "b"                        the open minute, which the leader is still recording
//! "g"                        the gap: the minute after which this node may have missed records
//! ```
//!
//! Of two records for one slot, the one that knows more seconds wins.

mod header;
pub mod recovery;
mod time_range;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use header::BlockHeader;
use leasehold_codec::{decode, encode_into};
use leasehold_storage::{HistoryCursor, HistoryStore, StorageError};

use crate::{HistoryBlock, LocationFilter, MalformedHistory, MinuteRecord, UseRecord};

pub(crate) use time_range::TimedBlock;

const MINUTE_S: u64 = 60;
const MINUTES_PER_QUARTER: u64 = 15;
const OPEN_MINUTE_KEY: &[u8] = b"b";
const GAP_KEY: &[u8] = b"g";
/// Sorts after each character in the name of a part.
const END_OF_NAMES: char = '\x7f';
/// How long minutes and quarters are kept.
const MINUTE_RETENTION_S: u64 = 48 * 3_600;
const QUARTER_RETENTION_S: u64 = 400 * 86_400;

/// The time span of one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resolution {
    Minute,
    Quarter,
}

type StoredBlocks = BTreeMap<(Resolution, u64), Arc<BlockHeader>>;

/// A clone reads the same database, so that a query can run on another thread.
#[derive(Clone)]
pub struct HistoryArchive {
    store: Arc<HistoryStore>,
    blocks: StoredBlocks,
    /// The newest stored minute, counted since 1970. 0: there is none.
    newest_minute: u64,
    /// The minute after which this node has missed records, for example while it was down. It
    /// backfills them from other nodes.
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
    pub fn slots_per_block(self) -> u64 {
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

    /// How many blocks are kept in addition to the newest one.
    pub fn retained_blocks(self) -> u64 {
        self.retention_s() / self.seconds() / self.slots_per_block()
    }

    /// The number of the block that has this minute, counted since 1970.
    pub fn block_of(self, minute: u64) -> u64 {
        minute / (self.seconds() / MINUTE_S) / self.slots_per_block()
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
        let mut blocks = find_blocks(&store, Resolution::Minute)?;
        blocks.append(&mut find_blocks(&store, Resolution::Quarter)?);
        let mut archive = Self { store: Arc::new(store), blocks, newest_minute: 0, gap };
        // Later minutes are from a time in which the clocks were ahead.
        let (open_number, _) = archive.open_minute()?.progress();
        archive.newest_minute =
            archive.find_minute_before(if open_number > 0 { open_number + 1 } else { u64::MAX })?;
        Ok(archive)
    }

    /// The newest stored minute before this one. 0: there is none.
    fn find_minute_before(&self, minute: u64) -> Result<u64, StorageError> {
        let slots = Resolution::Minute.slots_per_block();
        let Some(hour) = self.block_numbers(Resolution::Minute).rfind(|hour| hour * slots < minute)
        else {
            return Ok(0);
        };
        let block = self.read_whole_block(Resolution::Minute, hour)?;
        let first = hour * slots;
        let newest_slot =
            (0..slots.min(minute - first)).rfind(|slot| block.get(as_slot(*slot)).is_some());
        newest_slot.map_or_else(|| self.find_minute_before(first), |slot| Ok(first + slot))
    }

    /// Opens a gap before `present_minute` if later minutes are stored, which would hide one.
    pub fn rewind_to(&mut self, present_minute: u64) -> Result<(), StorageError> {
        if self.newest_minute <= present_minute {
            return Ok(());
        }
        self.newest_minute = self.find_minute_before(present_minute)?;
        self.set_gap(Some(self.gap.unwrap_or(u64::MAX).min(self.newest_minute)))
    }

    /// Call this after a backfill, which may have stored minutes after the newest one.
    pub fn advance_to_newest_minute(&mut self, present_minute: u64) -> Result<(), StorageError> {
        let previous = self.newest_minute;
        self.newest_minute = previous.max(self.find_minute_before(present_minute + 1)?);
        if previous > 0 && self.newest_minute / MINUTES_PER_QUARTER > previous / MINUTES_PER_QUARTER
        {
            self.downsample(previous / MINUTES_PER_QUARTER)?;
        }
        Ok(())
    }

    /// An archive that has read nothing yet, and so assumes that its store is empty.
    #[cfg(test)]
    pub(crate) fn without_loading(store: HistoryStore) -> Self {
        Self { store: Arc::new(store), blocks: BTreeMap::new(), newest_minute: 0, gap: None }
    }

    /// The first storage error that this archive or one of its clones has had.
    pub(crate) fn failure(&self) -> Option<StorageError> {
        self.store.failure().cloned()
    }

    pub fn newest_minute(&self) -> u64 {
        self.newest_minute
    }

    pub fn gap(&self) -> Option<u64> {
        self.gap
    }

    /// Stores the minute after which this node has missed records. `None`: there is nothing to
    /// backfill.
    pub fn set_gap(&mut self, gap: Option<u64>) -> Result<(), StorageError> {
        self.gap = gap;
        let bytes = gap.map(|minute| minute.to_be_bytes().to_vec()).unwrap_or_default();
        self.store.put_batch(&[(GAP_KEY.to_vec(), bytes)])
    }

    /// The incomplete minute that a new leader resumes. It is empty if no minute was started after
    /// the last complete one.
    pub fn open_minute(&self) -> Result<MinuteRecord, StorageError> {
        let stored = self.store.get(OPEN_MINUTE_KEY)?;
        Ok(stored.and_then(|bytes| decode(&bytes).ok()).unwrap_or_default())
    }

    pub fn set_open_minute(&self, minute: &MinuteRecord) -> Result<(), StorageError> {
        let mut bytes = Vec::new();
        if encode_into(&mut bytes, &minute.clone().without_clients()).is_err() {
            bytes.clear();
        }
        self.store.put_batch(&[(OPEN_MINUTE_KEY.to_vec(), bytes)])
    }

    /// Stores a complete minute. If two leaders have sent it, the record with more coverage wins.
    pub fn store_minute(&mut self, minute: &MinuteRecord) -> Result<(), StorageError> {
        let MinuteRecord { number, ref record, .. } = *minute;
        self.rewind_to(number)?;
        // Minutes were skipped. An older gap stays as it is, because a backfill starts there.
        if self.newest_minute + 1 < number && self.gap.is_none() {
            self.set_gap(Some(self.newest_minute))?;
        }
        self.store_record(Resolution::Minute, number, record)?;
        self.set_open_minute(&minute.checkpoint())?;
        let previous = std::mem::replace(&mut self.newest_minute, number);
        // The first minute of another quarter closes the previous quarter.
        if previous > 0 && number / MINUTES_PER_QUARTER != previous / MINUTES_PER_QUARTER {
            self.downsample(previous / MINUTES_PER_QUARTER)?;
            self.prune()?;
        }
        Ok(())
    }

    /// Adds up the 15 minutes of a quarter, and stores the sum as the quarter's record.
    fn downsample(&mut self, quarter: u64) -> Result<(), StorageError> {
        let mut sum = UseRecord::default();
        let first = quarter * MINUTES_PER_QUARTER;
        let block = self
            .read_whole_block(Resolution::Minute, first / Resolution::Minute.slots_per_block())?;
        for minute in first..first + MINUTES_PER_QUARTER {
            let record = block.get(as_slot(minute % Resolution::Minute.slots_per_block()));
            if let Some(record) = &record {
                sum.add(record);
            }
        }
        self.store_record(Resolution::Quarter, quarter, &sum)
    }

    /// Stores a record, unless the one in its slot has more coverage.
    fn store_record(
        &mut self,
        resolution: Resolution,
        number: u64,
        record: &UseRecord,
    ) -> Result<(), StorageError> {
        let block_number = number / resolution.slots_per_block();
        let slot = as_slot(number % resolution.slots_per_block());
        let mut block = self.read_whole_block(resolution, block_number)?;
        if block.weight(slot) > record.weight() {
            return Ok(());
        }
        block.set(slot, record);
        self.store_block(resolution, block_number, &block)
    }

    fn store_block(
        &mut self,
        resolution: Resolution,
        number: u64,
        block: &HistoryBlock,
    ) -> Result<(), StorageError> {
        let parts = block.pack();
        let header = BlockHeader::new(&parts);
        let values = parts.into_iter().map(|(name, part)| (resolution.key(number, &name), part));
        self.store.put_batch(&values.collect::<Vec<_>>())?;
        self.blocks.insert((resolution, number), Arc::new(header));
        Ok(())
    }

    fn read_whole_block(
        &self,
        resolution: Resolution,
        number: u64,
    ) -> Result<HistoryBlock, StorageError> {
        let parts = self.read_packed_parts(resolution, number)?;
        let parts = parts.iter().map(|(name, part)| (name.as_str(), &part[..]));
        let slots = as_slot(resolution.slots_per_block());
        let block = HistoryBlock::unpack(slots, LocationFilter::All, parts);
        Ok(block.unwrap_or_else(|error| replace_malformed(resolution, number, error)))
    }

    /// All stored parts of a block, each with its name.
    pub fn read_packed_parts(
        &self,
        resolution: Resolution,
        number: u64,
    ) -> Result<Vec<(String, Vec<u8>)>, StorageError> {
        read_parts(&mut self.store.cursor(), resolution, number, &[names_with_prefix("")])
    }

    /// Copies each record of another node's block that has more coverage than the local record.
    pub fn backfill(
        &mut self,
        resolution: Resolution,
        number: u64,
        other: &HistoryBlock,
    ) -> Result<(), StorageError> {
        let mut block = self.read_whole_block(resolution, number)?;
        let mut is_changed = false;
        for slot in 0..resolution.slots_per_block() {
            if other.weight(as_slot(slot)) > block.weight(as_slot(slot))
                && let Some(record) = other.get(as_slot(slot))
            {
                block.set(as_slot(slot), &record);
                is_changed = true;
            }
        }
        if is_changed { self.store_block(resolution, number, &block) } else { Ok(()) }
    }

    /// The numbers of the blocks that are stored, the oldest first.
    pub fn block_numbers(&self, resolution: Resolution) -> impl DoubleEndedIterator<Item = u64> {
        self.headers(resolution).map(|(number, _)| number)
    }

    fn headers(
        &self,
        resolution: Resolution,
    ) -> impl DoubleEndedIterator<Item = (u64, &BlockHeader)> {
        let blocks = self.blocks.range((resolution, 0)..=(resolution, u64::MAX));
        blocks.map(|((_, number), header)| (*number, &**header))
    }

    /// Deletes the oldest blocks. Retention is based on the number of blocks and not on their age,
    /// so that a wrong clock can't delete the history.
    fn prune(&mut self) -> Result<(), StorageError> {
        for resolution in [Resolution::Minute, Resolution::Quarter] {
            let kept_count = as_slot(resolution.retained_blocks()) + 1;
            let Some(newest_surplus) = self.block_numbers(resolution).nth_back(kept_count) else {
                continue;
            };
            let [from, until] = [0, newest_surplus + 1].map(|number| resolution.key(number, ""));
            self.store.delete_range(&from, &until)?;
            self.blocks
                .retain(|&(other, number), _| other != resolution || number > newest_surplus);
        }
        Ok(())
    }
}

fn find_blocks(store: &HistoryStore, resolution: Resolution) -> Result<StoredBlocks, StorageError> {
    let mut blocks = StoredBlocks::new();
    let mut cursor = store.cursor();
    let mut from = 0;
    while let Some(key) = store.next_key(&resolution.key(from, ""))?
        && let Some(number) = resolution.parse_block_number(&key).filter(|number| *number >= from)
    {
        let parts = read_parts(&mut cursor, resolution, number, &BlockHeader::source_names())?;
        blocks.insert((resolution, number), Arc::new(BlockHeader::new(&parts)));
        // The next seek skips the other parts of this block.
        from = number + 1;
    }
    Ok(blocks)
}

fn names_with_prefix(prefix: &str) -> Range<String> {
    prefix.to_owned()..format!("{prefix}{END_OF_NAMES}")
}

fn only_name(name: String) -> Range<String> {
    let next_name = format!("{name}\0");
    name..next_name
}

/// The parts of a block whose names are in one of these ranges, each with its name.
fn read_parts(
    cursor: &mut HistoryCursor<'_>,
    resolution: Resolution,
    number: u64,
    name_ranges: &[Range<String>],
) -> Result<Vec<(String, Vec<u8>)>, StorageError> {
    let mut parts = Vec::new();
    visit_parts(cursor, resolution, number, name_ranges, |name, part| {
        parts.push((name.to_owned(), part.to_vec()));
    })?;
    Ok(parts)
}

/// Like [`read_parts`], without copying them.
fn visit_parts<'a>(
    cursor: &mut HistoryCursor<'_>,
    resolution: Resolution,
    number: u64,
    name_ranges: impl IntoIterator<Item = &'a Range<String>>,
    mut visit: impl FnMut(&str, &[u8]),
) -> Result<(), StorageError> {
    let mut start = resolution.key(number, "");
    let mut end = start.clone();
    let name_start = start.len();
    for names in name_ranges {
        for (key, name) in [(&mut start, &names.start), (&mut end, &names.end)] {
            key.truncate(name_start);
            key.extend(name.as_bytes());
        }
        cursor.scan(&start[..]..&end[..], |key, part| {
            visit(&String::from_utf8_lossy(&key[name_start..]), part);
        })?;
    }
    Ok(())
}

/// A malformed block counts as empty.
fn replace_malformed(resolution: Resolution, number: u64, error: MalformedHistory) -> HistoryBlock {
    tracing::warn!(%error, number, "a part of the history of use is skipped");
    HistoryBlock::new(as_slot(resolution.slots_per_block()))
}

/// Converts a slot number or a count of blocks, which is a few hundred at most.
fn as_slot(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

#[cfg(test)]
pub(crate) mod tests;
