//! Packs the records of an hour, or of a day, so that they take little room on the disk.
//!
//! A block has a fixed number of slots, one for each record. Its parts are stored one by one: the
//! times that are known, and the use of each feature. So a question about one feature reads little.
//!
//! ```text
//! part = version u8, then for each place: length of the name u8, name, columns
//! ```
//!
//! The whole cluster is the first place, and has an empty name.

use std::collections::BTreeMap;

use super::column::{self, Column};
use super::recorder::SAMPLE_INTERVAL_S;
use super::{HistoryLocation, UseRecord, UsedUnits};
use crate::id::FeatureId;

/// The most slots of a block: the quarters of an hour of a day.
pub const MAX_SLOTS: usize = 96;

const VERSION: u8 = 1;

/// The places to read from a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocationFilter {
    WholeCluster,
    All,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryBlock {
    slots: usize,
    coverage_s: BTreeMap<HistoryLocation, Column>,
    used: BTreeMap<FeatureId, BTreeMap<HistoryLocation, [Column; 4]>>,
}

/// The use of one feature at one place, slot by slot.
#[derive(Clone, Copy, Debug)]
pub struct UseBySlot<'a>(&'a [Column; 4]);

/// A part of a block that can't be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the stored history is malformed")]
pub struct MalformedHistory;

impl HistoryBlock {
    /// An empty block.
    #[must_use]
    pub fn new(slots: usize) -> Self {
        let slots = slots.min(MAX_SLOTS);
        Self { slots, coverage_s: BTreeMap::new(), used: BTreeMap::new() }
    }

    /// Reads the part with the known times, and the parts of some features.
    ///
    /// # Errors
    /// A part is malformed.
    pub fn unpack<'a>(
        slots: usize,
        places: LocationFilter,
        known: &[u8],
        features: impl IntoIterator<Item = (FeatureId, &'a [u8])>,
    ) -> Result<Self, MalformedHistory> {
        let mut block = Self::new(slots);
        let known = unpack_part::<1>(known, block.slots, places)?.into_iter();
        block.coverage_s = known.map(|(place, [known_s])| (place, known_s)).collect();
        for (feature, part) in features {
            block.used.insert(feature, unpack_part(part, block.slots, places)?);
        }
        Ok(block)
    }

    #[must_use]
    pub fn pack_coverage(&self) -> Vec<u8> {
        pack_part(
            self.coverage_s.iter().map(|(place, known_s)| (place, std::slice::from_ref(known_s))),
        )
    }

    /// The part of each feature.
    pub fn pack_features(&self) -> impl Iterator<Item = (&FeatureId, Vec<u8>)> {
        self.used.iter().map(|(feature, places)| {
            (feature, pack_part(places.iter().map(|(place, columns)| (place, &columns[..]))))
        })
    }

    /// For how many seconds of each slot the use at each place is known.
    pub fn coverage_s(&self) -> impl Iterator<Item = (&HistoryLocation, &[u64])> {
        self.coverage_s.iter().map(|(place, column)| (place, &column[..]))
    }

    /// For how many seconds of a slot the use is known, added up over all places.
    #[must_use]
    pub fn total_coverage_s(&self, slot: usize) -> u64 {
        self.coverage_s.values().map(|column| value_at(column, slot)).fold(0, u64::saturating_add)
    }

    /// The use of each feature at each place.
    pub fn series(&self) -> impl Iterator<Item = (&FeatureId, &HistoryLocation, UseBySlot<'_>)> {
        self.used.iter().flat_map(|(feature, places)| {
            places.iter().map(move |(place, columns)| (feature, place, UseBySlot(columns)))
        })
    }

    /// The record in a slot. `None`: nothing is known of that time.
    #[must_use]
    pub fn get(&self, slot: usize) -> Option<UseRecord> {
        let known_s =
            self.coverage_s.iter().map(|(place, column)| (place.clone(), value_at(column, slot)));
        let known_s: BTreeMap<HistoryLocation, u64> =
            known_s.filter(|(_, known_s)| *known_s > 0).collect();
        let used = self.used.iter().filter_map(|(feature, places)| {
            let of_places =
                places.iter().map(|(place, columns)| (place.clone(), UseBySlot(columns).at(slot)));
            let of_places: BTreeMap<HistoryLocation, UsedUnits> =
                of_places.filter(|(_, used)| *used != UsedUnits::default()).collect();
            (!of_places.is_empty()).then(|| (feature.clone(), of_places))
        });
        let used = used.collect();
        (!known_s.is_empty()).then_some(UseRecord { coverage_s: known_s, used })
    }

    /// Replaces the record in a slot.
    pub fn set(&mut self, slot: usize, record: &UseRecord) {
        if slot >= self.slots {
            return;
        }
        let slots = self.slots;
        let empty = || vec![0; slots];
        self.coverage_s.values_mut().for_each(|column| column[slot] = 0);
        for (place, known_s) in &record.coverage_s {
            self.coverage_s.entry(place.clone()).or_insert_with(empty)[slot] = *known_s;
        }
        let columns = self.used.values_mut().flat_map(BTreeMap::values_mut).flatten();
        columns.for_each(|column| column[slot] = 0);
        for (feature, places) in &record.used {
            let used = self.used.entry(feature.clone()).or_default();
            for (place, UsedUnits { unit_s, peak, waiting, unlicensed_callers: without }) in places
            {
                let columns =
                    used.entry(place.clone()).or_insert_with(|| [(); 4].map(|()| empty()));
                let numbers = [unit_s / SAMPLE_INTERVAL_S, *peak, *waiting, *without];
                columns.iter_mut().zip(numbers).for_each(|(column, number)| column[slot] = number);
            }
        }
    }
}

impl UseBySlot<'_> {
    #[must_use]
    pub fn at(self, slot: usize) -> UsedUnits {
        // The first column has the sum of the samples, because smaller numbers take less room.
        let [sampled, peak, waiting, without] =
            self.0.each_ref().map(|column| value_at(column, slot));
        UsedUnits {
            unit_s: sampled.saturating_mul(SAMPLE_INTERVAL_S),
            peak,
            waiting,
            unlicensed_callers: without,
        }
    }
}

fn value_at(column: &Column, slot: usize) -> u64 {
    column.get(slot).copied().unwrap_or(0)
}

fn pack_part<'a>(places: impl Iterator<Item = (&'a HistoryLocation, &'a [Column])>) -> Vec<u8> {
    let mut part = vec![VERSION];
    for (place, columns) in places {
        let name = place.as_ref().map_or("", |site| site.as_str());
        // The name of a site is far shorter.
        part.push(u8::try_from(name.len()).unwrap_or(u8::MAX));
        part.extend(name.as_bytes());
        columns.iter().for_each(|column| column::encode(&mut part, column));
    }
    part
}

fn unpack_part<const N: usize>(
    part: &[u8],
    slots: usize,
    wanted: LocationFilter,
) -> Result<BTreeMap<HistoryLocation, [Column; N]>, MalformedHistory> {
    let mut rest = match part {
        [] => return Ok(BTreeMap::new()),
        [VERSION, rest @ ..] => rest,
        [..] => return Err(MalformedHistory),
    };
    let mut places = BTreeMap::new();
    while let Some(&length) = rest.split_off_first() {
        if length > 0 && wanted == LocationFilter::WholeCluster {
            break;
        }
        let name = rest.split_off(..usize::from(length)).ok_or(MalformedHistory)?;
        let name = std::str::from_utf8(name).map_err(|_| MalformedHistory)?;
        let place =
            (!name.is_empty()).then(|| name.parse()).transpose().map_err(|_| MalformedHistory)?;
        let mut columns = [(); N].map(|()| Column::new());
        for column in &mut columns {
            *column = column::decode(&mut rest, slots)?;
        }
        places.insert(place, columns);
    }
    Ok(places)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn record(number: u64) -> UseRecord {
        let used = UsedUnits {
            unit_s: 6 * number,
            peak: number,
            waiting: number % 3,
            unlicensed_callers: 1,
        };
        let places = BTreeMap::from([(None, used), (Some("east".parse().unwrap()), used)]);
        UseRecord {
            coverage_s: places.keys().map(|place| (place.clone(), 60)).collect(),
            used: BTreeMap::from([("cpa".parse().unwrap(), places)]),
        }
    }

    fn packed_and_unpacked(block: &HistoryBlock) -> HistoryBlock {
        let features: Vec<_> = block.pack_features().map(|(it, part)| (it.clone(), part)).collect();
        let features = features.iter().map(|(feature, part)| (feature.clone(), &part[..]));
        HistoryBlock::unpack(block.slots, LocationFilter::All, &block.pack_coverage(), features)
            .unwrap()
    }

    #[test]
    fn a_block_keeps_each_record_in_its_slot_and_gaps_stay_gaps() {
        let mut block = HistoryBlock::new(60);
        (0..60).filter(|slot| slot % 7 != 3).for_each(|slot| block.set(slot, &record(slot as u64)));
        block.set(4, &record(1_000_000));
        assert_eq!(packed_and_unpacked(&block), block);
        for slot in 0..60 {
            let expected = match slot {
                4 => Some(record(1_000_000)),
                _ => (slot % 7 != 3).then(|| record(slot as u64)),
            };
            assert_eq!(block.get(slot), expected, "slot {slot}");
        }
        assert_eq!(block.get(60), None);
    }

    #[test]
    fn the_bytes_of_a_block_never_change() {
        let mut block = HistoryBlock::new(4);
        block.set(1, &record(50));
        let known = b"\x03\x04\x80\x88\x10\xe0";
        assert_eq!(block.pack_coverage(), [&b"\x01\0"[..], known, b"\x04east", known].concat());
        let columns = b"\x03\x06\x80\x5b\x0b\x58\x03\x04\x81\xd0\xe6\x03\x01\x99\x40\x03\x01\x93";
        let (_, part) = block.pack_features().next().unwrap();
        assert_eq!(part, [&b"\x01\0"[..], columns, b"\x04east", columns].concat());
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_or_refused(part in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = unpack_part::<4>(&part, MAX_SLOTS, LocationFilter::All);
        }
    }
}
