//! A node's copy of the history of use: minutes in blocks of an hour, and quarters of an hour in
//! blocks of a day.
//!
//! ```text
//! "m" | hour u32 | feature   a part of a block of minutes
//! "q" | day u32  | feature   a part of a block of quarters
//! "c"                        how many callers are recorded
//! "g"                        the minute after which this node lacks records that others may have
//! ```
//!
//! The part without a feature has the times that are known.

use leasehold_core::history::{Block, Counted, Minute, UseRecord};
use leasehold_core::id::FeatureId;
use leasehold_storage::{HistoryStore, StorageError};

use crate::peers::{decode, encode};

const MINUTE_S: u64 = 60;
const MINUTES_PER_QUARTER: u64 = 15;
const COUNTED: &[u8] = b"c";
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

/// A record, and when its time began, in seconds since 1970.
#[derive(Debug)]
pub(crate) struct Timed {
    pub(crate) from_s: u64,
    pub(crate) record: UseRecord,
}

pub(crate) struct Archive {
    store: HistoryStore,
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

    fn key(self, block: u64, feature: &str) -> Vec<u8> {
        let letter = match self {
            Self::Minute => b'm',
            Self::Quarter => b'q',
        };
        // The number of hours since 1970 fits for half a million years.
        let block = u32::try_from(block).unwrap_or(u32::MAX).to_be_bytes();
        [&[letter], &block[..], feature.as_bytes()].concat()
    }
}

impl Archive {
    pub(crate) fn open(store: HistoryStore, now_s: u64) -> Result<Self, StorageError> {
        let gap = store.get(GAP)?.and_then(|bytes| bytes.try_into().ok()).map(u64::from_be_bytes);
        let mut archive = Self { store, newest: 0, gap };
        let (newest, oldest) = (now_s / MINUTE_S, now_s.saturating_sub(MINUTES_KEPT_S) / MINUTE_S);
        let slots = Length::Minute.slots();
        for hour in (oldest / slots..=newest / slots).rev() {
            let block = archive.block(Length::Minute, hour, Some(&[]))?;
            let known = (0..slots).rev().find(|slot| block.get(as_slot(*slot)).is_some());
            if let Some(slot) = known {
                archive.newest = hour * slots + slot;
                break;
            }
        }
        Ok(archive)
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

    pub(crate) fn counted(&self) -> Result<Counted, StorageError> {
        let counted = self.store.get(COUNTED)?;
        // After a change of the format, callers of one minute may be recorded twice.
        Ok(counted.and_then(|bytes| decode(&bytes).ok()).unwrap_or_default())
    }

    /// Keeps the record of a minute. Two leaders may each have recorded a part of it.
    pub(crate) fn keep(&mut self, minute: &Minute) -> Result<(), StorageError> {
        let Minute { number: minute, ref record, ref counted } = *minute;
        if self.newest + 1 < minute && self.gap.is_none() {
            self.set_gap(Some(self.newest))?;
        }
        let mut whole = self.record(Length::Minute, minute)?.unwrap_or_default();
        whole.add(record);
        self.put(Length::Minute, minute, &whole)?;
        if let Ok(counted) = encode(counted) {
            self.store.put(&[(COUNTED.to_vec(), counted.into())])?;
        }
        let (quarter, newest) = (minute / MINUTES_PER_QUARTER, self.newest / MINUTES_PER_QUARTER);
        if newest > 0 && quarter != newest {
            self.sum_up(quarter.min(newest))?;
        }
        self.newest = self.newest.max(minute);
        if minute.is_multiple_of(Length::Minute.slots()) {
            self.forget_old(minute * MINUTE_S)?;
        }
        Ok(())
    }

    /// Makes the record of a quarter of an hour from its minutes.
    fn sum_up(&self, quarter: u64) -> Result<(), StorageError> {
        let mut sum = UseRecord::default();
        let first = quarter * MINUTES_PER_QUARTER;
        let block = self.block(Length::Minute, first / Length::Minute.slots(), None)?;
        for minute in first..first + MINUTES_PER_QUARTER {
            let record = block.get(as_slot(minute % Length::Minute.slots()));
            record.iter().for_each(|record| sum.add(record));
        }
        self.put(Length::Quarter, quarter, &sum)
    }

    fn record(&self, length: Length, number: u64) -> Result<Option<UseRecord>, StorageError> {
        let block = self.block(length, number / length.slots(), None)?;
        Ok(block.get(as_slot(number % length.slots())))
    }

    fn put(&self, length: Length, number: u64, record: &UseRecord) -> Result<(), StorageError> {
        let mut block = self.block(length, number / length.slots(), None)?;
        block.set(as_slot(number % length.slots()), record);
        self.put_block(length, number / length.slots(), &block)
    }

    fn put_block(&self, length: Length, number: u64, block: &Block) -> Result<(), StorageError> {
        let features = block.pack_features();
        let features = features.map(|(it, part)| (length.key(number, it.as_str()), part));
        let known = (length.key(number, ""), block.pack_known());
        self.store.put(&features.chain([known]).collect::<Vec<_>>())
    }

    /// Reads a block with all features, or only with some.
    fn block(
        &self,
        length: Length,
        number: u64,
        features: Option<&[FeatureId]>,
    ) -> Result<Block, StorageError> {
        let (known, features) = self.parts(length, number, features)?;
        let parts = features.iter().map(|(feature, part)| (feature.clone(), &part[..]));
        let slots = as_slot(length.slots());
        Ok(Block::unpack(slots, &known, parts).unwrap_or_else(|error| {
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
        features: Option<&[FeatureId]>,
    ) -> Result<(Vec<u8>, Vec<(FeatureId, Vec<u8>)>), StorageError> {
        let prefix = length.key(number, "");
        let Some(features) = features else {
            let mut parts = self.store.under(&prefix)?.into_iter();
            let known = parts.next().filter(|(key, _)| *key == prefix);
            let feature = |key: &[u8]| std::str::from_utf8(&key[prefix.len()..]).ok()?.parse().ok();
            let features = parts.filter_map(|(key, part)| Some((feature(&key)?, part)));
            return Ok((known.map(|(_, known)| known).unwrap_or_default(), features.collect()));
        };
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
        let mut block = self.block(length, number, None)?;
        let mut is_changed = false;
        for slot in 0..length.slots() {
            let (own, other) = (block.get(as_slot(slot)), other.get(as_slot(slot)));
            if let Some(record) =
                other.filter(|other| known_s(other) > own.as_ref().map_or(0, known_s))
            {
                block.set(as_slot(slot), &record);
                is_changed = true;
            }
        }
        if is_changed { self.put_block(length, number, &block) } else { Ok(()) }
    }

    /// The records of a time, the oldest first. Minutes are used as far back as they are kept.
    pub(crate) fn read(
        &self,
        from_s: u64,
        until_s: u64,
        now_s: u64,
        features: Option<&[FeatureId]>,
        mut see: impl FnMut(Timed),
    ) -> Result<(), StorageError> {
        let quarter_s = Length::Quarter.seconds();
        let minutes_from = now_s.saturating_sub(MINUTES_KEPT_S).next_multiple_of(quarter_s);
        let parts = [
            (Length::Quarter, from_s, until_s.min(minutes_from)),
            (Length::Minute, from_s.max(minutes_from), until_s),
        ];
        for (length, from_s, until_s) in parts.into_iter().filter(|(_, from, until)| from < until) {
            let (length_s, slots) = (length.seconds(), length.slots());
            let (first, end) = (from_s.div_ceil(length_s), until_s.div_ceil(length_s));
            for number in first / slots..=end.saturating_sub(1) / slots {
                let block = self.block(length, number, features)?;
                for slot in
                    (0..slots).filter(|slot| (first..end).contains(&(number * slots + slot)))
                {
                    if let Some(record) = block.get(as_slot(slot)) {
                        see(Timed { from_s: (number * slots + slot) * length_s, record });
                    }
                }
            }
        }
        Ok(())
    }

    fn forget_old(&self, now_s: u64) -> Result<(), StorageError> {
        for length in [Length::Minute, Length::Quarter] {
            let oldest = now_s.saturating_sub(length.kept_s()) / length.seconds() / length.slots();
            self.store.delete(&length.key(0, ""), &length.key(oldest, ""))?;
        }
        Ok(())
    }
}

/// For how long the use is known, added up over all places.
fn known_s(record: &UseRecord) -> u64 {
    record.known_s.values().sum()
}

/// A block has fewer than a hundred slots.
fn as_slot(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeMap;

    use std::time::{Duration, Instant};

    use leasehold_core::desk::message::DeskReport;
    use leasehold_core::entitlement::{FeatureLine, LicenseSet};
    use leasehold_core::history::{NodeUse, Recorder, Roster, UsedUnits};
    use leasehold_core::id::{Incarnation, NodeId};
    use leasehold_rig::dice::Dice;
    use leasehold_storage::{DataDirectory, Use};
    use tempfile::TempDir;

    use super::*;
    use crate::services::admin::fixture::{self, cluster};

    /// 2026-12-20, midnight.
    pub(in super::super) const DAY_S: u64 = 1_797_724_800;
    pub(in super::super) const FIRST: u64 = DAY_S / MINUTE_S;

    pub(in super::super) fn open(home: &TempDir) -> Archive {
        let by = Use {
            node: NodeId(1),
            incarnation: Incarnation([1; 16]),
            was_moved: false,
            was_restored: false,
            is_rehearsal: false,
        };
        let store = DataDirectory::open(home.path(), by).unwrap().open_history().unwrap();
        Archive::open(store, DAY_S + 3_600).unwrap()
    }

    /// A minute of which `known_s` seconds are known. One caller went without a license.
    pub(in super::super) fn minute(number: u64, known_s: u64, peak: u64) -> Minute {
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
        let see = |Timed { from_s, record }| {
            let used = record.used.values().find_map(|places| places.get(&None)).unwrap();
            let began = (from_s - DAY_S) / MINUTE_S;
            seen.push([began, record.known_s[&None], used.peak, used.without]);
        };
        archive.read(DAY_S, DAY_S + 86_400, now_s, None, see).unwrap();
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
        assert_eq!(quarters, [[0, 600, 9, 10], [15, 780, 29, 13]]);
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
        let others = other.block(Length::Minute, block, None).unwrap();
        archive.fill(Length::Minute, block, &others).unwrap();
        let known = read(&archive, DAY_S + 86_400);
        assert_eq!(known, [[0, 60, 60, 1], [1, 60, 60, 1], [2, 60, 60, 1]]);
    }

    /// 1,000 features are in use at 100 nodes in five sites, with few calls at night.
    #[test]
    #[ignore = "measures a release build: make history"]
    fn a_day_of_a_large_cluster() {
        let home = tempfile::tempdir().unwrap();
        let mut archive = open(&home);
        let sites = ["a", "b", "c", "d", "e"].repeat(20);
        let mut ledger = cluster(&sites);
        let sets = (0..50).map(|set| {
            let feature = |number| format!("engine.voice-{}", 20 * set + number).parse().unwrap();
            let features = (0..20).map(|it| FeatureLine { feature: feature(it), units: 1_000_000 });
            let features = features.collect();
            LicenseSet {
                features,
                ..fixture::set(&format!("set-{set}"), "2026-01-01", "2027-01-01", 1)
            }
        });
        fixture::apply(&mut ledger, &fixture::install(1, sets.collect()));
        let roster = Roster::of(&ledger);
        let mut reports = vec![DeskReport::default(); sites.len()];
        let mut recorder = Recorder::default();
        let mut dice = Dice::new(7);
        let [mut sampling, mut keeping] = [Duration::ZERO; 2];
        for half_minute in 0..=2 * 1_440 {
            let is_day = (8..20).contains(&(half_minute / 120));
            for report in &mut reports {
                for (rank, pool) in (1..).zip(ledger.pools().keys()) {
                    let used = report.pools.entry(*pool).or_default();
                    let calls = if is_day { 200_000 } else { 20_000 } / rank;
                    used.in_use = after_half_a_minute(&mut dice, used.in_use, calls);
                }
            }
            let reports = (1..).map(NodeId).zip(&reports);
            let reports = reports.map(|(id, report)| (id, NodeUse { report, age_ms: 0 })).collect();
            let began = Instant::now();
            let over = recorder.sample(DAY_S + 30 * half_minute, &roster, &reports);
            sampling += began.elapsed();
            if let Some(minute) = over {
                let began = Instant::now();
                archive.keep(&minute).unwrap();
                keeping += began.elapsed();
            }
        }
        drop(archive);
        let files = std::fs::read_dir(home.path().join("history")).unwrap();
        let bytes: u64 = files.map(|file| file.unwrap().metadata().unwrap().len()).sum();
        println!("a day of history takes {} kB on the disk of each node", bytes / 1_000);
        println!("the leader takes {:?} for each sample", sampling / (2 * 1_440));
        println!("a node takes {:?} to keep a minute", keeping / 1_440);
    }

    /// A call takes three minutes on average. `calls` is the average number at a time, in thousandths.
    fn after_half_a_minute(dice: &mut Dice, in_use: u64, calls: u64) -> u64 {
        let ended = (0..in_use).filter(|_| dice.below(6) == 0).count() as u64;
        in_use - ended + dice.below(2 * calls / 6 + 1_000) / 1_000
    }
}
