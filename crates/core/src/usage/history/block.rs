//! A compressed, columnar block of the usage time series: the records of one hour, or of one day.
//! The node's history archive stores these blocks on disk.
//!
//! A block has a fixed number of *slots*, one for each record. It is stored as separate *parts*,
//! so that a query for one feature reads little:
//!
//! * The coverage part has one column for each location: for how many seconds of each slot the
//!   usage is known.
//! * Each feature's part has four columns for each location: the fields of [`UsedUnits`].
//!
//! ```text
//! part = version u8, then for each location: length of the name u8, name, columns
//! ```
//!
//! A *location* is a site or the whole cluster. The whole cluster comes first, and has an empty
//! name. The `column` module defines how a column is encoded.

use std::collections::BTreeMap;

use super::column::{self, Column};
use super::recorder::SAMPLE_INTERVAL_S;
use super::{HistoryLocation, UseRecord, UsedUnits};
use crate::id::FeatureId;

/// The maximum number of slots in a block: one for each 15 minutes of a day.
pub const MAX_SLOTS: usize = 96;

/// The format version, which is the first byte of each part.
const VERSION: u8 = 1;

/// The columns of one feature at one location, in the order of the fields of [`UsedUnits`].
type UsageColumns = [Column; 4];

/// Which locations to decode from a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocationFilter {
    WholeCluster,
    All,
}

/// A block in memory, with its columns decoded. Each column has `slots` numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryBlock {
    slots: usize,
    coverage_s: BTreeMap<HistoryLocation, Column>,
    used: BTreeMap<FeatureId, BTreeMap<HistoryLocation, UsageColumns>>,
}

/// The usage of one feature at one location, slot by slot.
#[derive(Clone, Copy, Debug)]
pub struct UseBySlot<'a>(&'a UsageColumns);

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

    /// Decodes a block from its coverage part and the parts of the features that the caller needs.
    ///
    /// # Errors
    /// A part is malformed.
    pub fn unpack<'a>(
        slots: usize,
        filter: LocationFilter,
        coverage_part: &[u8],
        features: impl IntoIterator<Item = (FeatureId, &'a [u8])>,
    ) -> Result<Self, MalformedHistory> {
        let mut block = Self::new(slots);
        let coverage = unpack_part::<1>(coverage_part, block.slots, filter)?.into_iter();
        block.coverage_s = coverage.map(|(location, [column])| (location, column)).collect();
        for (feature, part) in features {
            block.used.insert(feature, unpack_part(part, block.slots, filter)?);
        }
        Ok(block)
    }

    /// Encodes the coverage part.
    #[must_use]
    pub fn pack_coverage(&self) -> Vec<u8> {
        pack_part(
            self.coverage_s
                .iter()
                .map(|(location, column)| (location, std::slice::from_ref(column))),
        )
    }

    /// Encodes the part of each feature.
    pub fn pack_features(&self) -> impl Iterator<Item = (&FeatureId, Vec<u8>)> {
        self.used.iter().map(|(feature, locations)| {
            let columns = locations.iter().map(|(location, columns)| (location, &columns[..]));
            (feature, pack_part(columns))
        })
    }

    /// For how many seconds of each slot the usage at each location is known.
    pub fn coverage_s(&self) -> impl Iterator<Item = (&HistoryLocation, &[u64])> {
        self.coverage_s.iter().map(|(location, column)| (location, &column[..]))
    }

    /// For how many seconds of a slot the usage is known, summed over all locations.
    #[must_use]
    pub fn total_coverage_s(&self, slot: usize) -> u64 {
        self.coverage_s.values().map(|column| value_at(column, slot)).fold(0, u64::saturating_add)
    }

    /// The time series of each feature at each location.
    pub fn series(&self) -> impl Iterator<Item = (&FeatureId, &HistoryLocation, UseBySlot<'_>)> {
        self.used.iter().flat_map(|(feature, locations)| {
            locations.iter().map(move |(location, columns)| (feature, location, UseBySlot(columns)))
        })
    }

    /// The record in a slot, without its zero entries. `None` if the slot has no coverage.
    #[must_use]
    pub fn get(&self, slot: usize) -> Option<UseRecord> {
        let coverage_s: BTreeMap<HistoryLocation, u64> = self
            .coverage_s
            .iter()
            .map(|(location, column)| (location.clone(), value_at(column, slot)))
            .filter(|(_, seconds)| *seconds > 0)
            .collect();
        let used = self.used.iter().filter_map(|(feature, locations)| {
            let by_location: BTreeMap<HistoryLocation, UsedUnits> = locations
                .iter()
                .map(|(location, columns)| (location.clone(), UseBySlot(columns).at(slot)))
                .filter(|(_, used)| *used != UsedUnits::default())
                .collect();
            (!by_location.is_empty()).then(|| (feature.clone(), by_location))
        });
        let used = used.collect();
        (!coverage_s.is_empty()).then_some(UseRecord { coverage_s, used })
    }

    /// Replaces the record in a slot. Does nothing if the slot is out of range.
    pub fn set(&mut self, slot: usize, record: &UseRecord) {
        if slot >= self.slots {
            return;
        }
        let slots = self.slots;
        let zero_column = || vec![0; slots];
        // Clear the slot in all columns first, because the old record may have had other locations
        // or features.
        self.coverage_s.values_mut().for_each(|column| column[slot] = 0);
        for (location, seconds) in &record.coverage_s {
            self.coverage_s.entry(location.clone()).or_insert_with(zero_column)[slot] = *seconds;
        }
        let columns = self.used.values_mut().flat_map(BTreeMap::values_mut).flatten();
        columns.for_each(|column| column[slot] = 0);
        for (feature, locations) in &record.used {
            let used = self.used.entry(feature.clone()).or_default();
            for (location, UsedUnits { unit_s, peak, waiting, unlicensed_callers }) in locations {
                let columns =
                    used.entry(location.clone()).or_insert_with(|| [(); 4].map(|()| zero_column()));
                let numbers = [unit_s / SAMPLE_INTERVAL_S, *peak, *waiting, *unlicensed_callers];
                columns.iter_mut().zip(numbers).for_each(|(column, number)| column[slot] = number);
            }
        }
    }
}

impl UseBySlot<'_> {
    #[must_use]
    pub fn at(self, slot: usize) -> UsedUnits {
        // The first column stores `unit_s` divided by the sample interval, because smaller numbers
        // take less space.
        let [sample_sum, peak, waiting, unlicensed_callers] =
            self.0.each_ref().map(|column| value_at(column, slot));
        UsedUnits {
            unit_s: sample_sum.saturating_mul(SAMPLE_INTERVAL_S),
            peak,
            waiting,
            unlicensed_callers,
        }
    }
}

fn value_at(column: &Column, slot: usize) -> u64 {
    column.get(slot).copied().unwrap_or(0)
}

fn pack_part<'a>(locations: impl Iterator<Item = (&'a HistoryLocation, &'a [Column])>) -> Vec<u8> {
    let mut part = vec![VERSION];
    for (location, columns) in locations {
        let name = location.as_ref().map_or("", |site| site.as_str());
        // A site name is far shorter than 255 bytes.
        part.push(u8::try_from(name.len()).unwrap_or(u8::MAX));
        part.extend(name.as_bytes());
        columns.iter().for_each(|column| column::encode(&mut part, column));
    }
    part
}

/// Decodes a part that has `N` columns for each location.
fn unpack_part<const N: usize>(
    part: &[u8],
    slots: usize,
    filter: LocationFilter,
) -> Result<BTreeMap<HistoryLocation, [Column; N]>, MalformedHistory> {
    let mut rest = match part {
        [] => return Ok(BTreeMap::new()),
        [VERSION, rest @ ..] => rest,
        [..] => return Err(MalformedHistory),
    };
    let mut locations = BTreeMap::new();
    while let Some(&name_length) = rest.split_off_first() {
        // The whole cluster comes first, so only sites follow once there is a name.
        if name_length > 0 && filter == LocationFilter::WholeCluster {
            break;
        }
        let name = rest.split_off(..usize::from(name_length)).ok_or(MalformedHistory)?;
        let name = std::str::from_utf8(name).map_err(|_| MalformedHistory)?;
        let location =
            if name.is_empty() { None } else { Some(name.parse().map_err(|_| MalformedHistory)?) };
        let mut columns = [(); N].map(|()| Column::new());
        for column in &mut columns {
            *column = column::decode(&mut rest, slots)?;
        }
        locations.insert(location, columns);
    }
    Ok(locations)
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
        let locations = BTreeMap::from([(None, used), (Some("east".parse().unwrap()), used)]);
        UseRecord {
            coverage_s: locations.keys().map(|location| (location.clone(), 60)).collect(),
            used: BTreeMap::from([("cpa".parse().unwrap(), locations)]),
        }
    }

    fn packed_and_unpacked(block: &HistoryBlock) -> HistoryBlock {
        let features: Vec<_> =
            block.pack_features().map(|(feature, part)| (feature.clone(), part)).collect();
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
        let coverage = b"\x03\x04\x80\x88\x10\xe0";
        assert_eq!(
            block.pack_coverage(),
            [&b"\x01\0"[..], coverage, b"\x04east", coverage].concat()
        );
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
