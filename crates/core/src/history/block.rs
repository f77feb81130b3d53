//! Packs the records of an hour, or of a day, so that they take little room on the disk.
//!
//! A block has a fixed number of slots, one for each record. Its parts are stored one by one: the
//! times that are known, and the use of each feature. So a question about one feature reads little.
//!
//! ```text
//! part    = version, then for each place: name, columns
//! column  = one number for each slot, each as the difference to the one before
//! numbers = varint; after a 0 follows how many more 0 there are
//! ```

use std::collections::BTreeMap;

use super::recorder::SAMPLE_S;
use super::{Place, UseRecord, UsedUnits};
use crate::id::FeatureId;

/// The most slots of a block: the quarters of an hour of a day.
pub const SLOTS_MAX: usize = 96;

const VERSION: u8 = 1;

/// One number for each slot.
type Column = Vec<u64>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    slots: usize,
    known_s: BTreeMap<Place, Column>,
    used: BTreeMap<FeatureId, BTreeMap<Place, [Column; 4]>>,
}

/// The use of one feature at one place, slot by slot.
#[derive(Clone, Copy, Debug)]
pub struct UseBySlot<'a>(&'a [Column; 4]);

/// A part of a block that can't be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the stored history is malformed")]
pub struct Malformed;

impl Block {
    /// An empty block.
    #[must_use]
    pub fn new(slots: usize) -> Self {
        let slots = slots.min(SLOTS_MAX);
        Self { slots, known_s: BTreeMap::new(), used: BTreeMap::new() }
    }

    /// Reads the part with the known times, and the parts of some features.
    ///
    /// # Errors
    /// A part is malformed.
    pub fn unpack<'a>(
        slots: usize,
        known: &[u8],
        features: impl IntoIterator<Item = (FeatureId, &'a [u8])>,
    ) -> Result<Self, Malformed> {
        let mut block = Self::new(slots);
        let known = unpack_part::<1>(known, block.slots)?.into_iter();
        block.known_s = known.map(|(place, [known_s])| (place, known_s)).collect();
        for (feature, part) in features {
            block.used.insert(feature, unpack_part(part, block.slots)?);
        }
        Ok(block)
    }

    #[must_use]
    pub fn pack_known(&self) -> Vec<u8> {
        pack_part(
            self.known_s.iter().map(|(place, known_s)| (place, std::slice::from_ref(known_s))),
        )
    }

    /// The part of each feature.
    pub fn pack_features(&self) -> impl Iterator<Item = (&FeatureId, Vec<u8>)> {
        self.used.iter().map(|(feature, places)| {
            (feature, pack_part(places.iter().map(|(place, columns)| (place, &columns[..]))))
        })
    }

    /// For how many seconds of each slot the use at each place is known.
    pub fn known_s(&self) -> impl Iterator<Item = (&Place, &[u64])> {
        self.known_s.iter().map(|(place, column)| (place, &column[..]))
    }

    /// For how many seconds of a slot the use is known, added up over all places.
    #[must_use]
    pub fn known_in(&self, slot: usize) -> u64 {
        self.known_s.values().map(|column| at(column, slot)).fold(0, u64::saturating_add)
    }

    /// The use of each feature at each place.
    pub fn series(&self) -> impl Iterator<Item = (&FeatureId, &Place, UseBySlot<'_>)> {
        self.used.iter().flat_map(|(feature, places)| {
            places.iter().map(move |(place, columns)| (feature, place, UseBySlot(columns)))
        })
    }

    /// The record in a slot. `None`: nothing is known of that time.
    #[must_use]
    pub fn get(&self, slot: usize) -> Option<UseRecord> {
        let known_s = self.known_s.iter().map(|(place, column)| (place.clone(), at(column, slot)));
        let known_s: BTreeMap<Place, u64> = known_s.filter(|(_, known_s)| *known_s > 0).collect();
        let used = self.used.iter().filter_map(|(feature, places)| {
            let of_places =
                places.iter().map(|(place, columns)| (place.clone(), UseBySlot(columns).at(slot)));
            let of_places: BTreeMap<Place, UsedUnits> =
                of_places.filter(|(_, used)| *used != UsedUnits::default()).collect();
            (!of_places.is_empty()).then(|| (feature.clone(), of_places))
        });
        let used = used.collect();
        (!known_s.is_empty()).then_some(UseRecord { known_s, used })
    }

    /// Replaces the record in a slot.
    pub fn set(&mut self, slot: usize, record: &UseRecord) {
        if slot >= self.slots {
            return;
        }
        let slots = self.slots;
        let empty = || vec![0; slots];
        self.known_s.values_mut().for_each(|column| column[slot] = 0);
        for (place, known_s) in &record.known_s {
            self.known_s.entry(place.clone()).or_insert_with(empty)[slot] = *known_s;
        }
        let columns = self.used.values_mut().flat_map(BTreeMap::values_mut).flatten();
        columns.for_each(|column| column[slot] = 0);
        for (feature, places) in &record.used {
            let used = self.used.entry(feature.clone()).or_default();
            for (place, UsedUnits { unit_s, peak, waiting, without }) in places {
                let columns =
                    used.entry(place.clone()).or_insert_with(|| [(); 4].map(|()| empty()));
                let numbers = [unit_s / SAMPLE_S, *peak, *waiting, *without];
                columns.iter_mut().zip(numbers).for_each(|(column, number)| column[slot] = number);
            }
        }
    }
}

impl UseBySlot<'_> {
    #[must_use]
    pub fn at(self, slot: usize) -> UsedUnits {
        // The first column has the sum of the samples, because smaller numbers take less room.
        let [sampled, peak, waiting, without] = self.0.each_ref().map(|column| at(column, slot));
        UsedUnits { unit_s: sampled.saturating_mul(SAMPLE_S), peak, waiting, without }
    }
}

fn at(column: &Column, slot: usize) -> u64 {
    column.get(slot).copied().unwrap_or(0)
}

fn pack_part<'a>(places: impl Iterator<Item = (&'a Place, &'a [Column])>) -> Vec<u8> {
    let mut part = vec![VERSION];
    for (place, columns) in places {
        let name = place.as_ref().map_or("", |site| site.as_str());
        put(&mut part, name.len() as u64);
        part.extend(name.as_bytes());
        columns.iter().for_each(|column| put_column(&mut part, column));
    }
    part
}

fn unpack_part<const N: usize>(
    part: &[u8],
    slots: usize,
) -> Result<BTreeMap<Place, [Column; N]>, Malformed> {
    let mut rest = match part {
        [] => return Ok(BTreeMap::new()),
        [VERSION, rest @ ..] => rest,
        [..] => return Err(Malformed),
    };
    let mut places = BTreeMap::new();
    while !rest.is_empty() {
        let length = usize::try_from(take(&mut rest)?).map_err(|_| Malformed)?;
        let (name, after) = rest.split_at_checked(length).ok_or(Malformed)?;
        rest = after;
        let name = std::str::from_utf8(name).map_err(|_| Malformed)?;
        let place = (!name.is_empty()).then(|| name.parse()).transpose().map_err(|_| Malformed)?;
        let mut columns = [(); N].map(|()| Column::new());
        for column in &mut columns {
            *column = take_column(&mut rest, slots)?;
        }
        places.insert(place, columns);
    }
    Ok(places)
}

fn put_column(part: &mut Vec<u8>, column: &Column) {
    let before = std::iter::once(0).chain(column.iter().copied());
    let mut zeros = 0;
    for (before, number) in before.zip(column) {
        let difference = number.wrapping_sub(before).cast_signed();
        if difference == 0 {
            zeros += 1;
            continue;
        }
        put_zeros(part, &mut zeros);
        // Small differences of either sign become small numbers.
        put(part, (difference << 1 ^ difference >> 63).cast_unsigned());
    }
    put_zeros(part, &mut zeros);
}

fn put_zeros(part: &mut Vec<u8>, zeros: &mut u64) {
    if *zeros > 0 {
        put(part, 0);
        put(part, *zeros - 1);
    }
    *zeros = 0;
}

fn take_column(rest: &mut &[u8], slots: usize) -> Result<Column, Malformed> {
    let mut column = Column::with_capacity(slots);
    let mut last = 0_u64;
    while column.len() < slots {
        let number = take(rest)?;
        let mut times = 1;
        if number == 0 {
            times = usize::try_from(take(rest)?).map_err(|_| Malformed)?.saturating_add(1);
        }
        if times > slots - column.len() {
            return Err(Malformed);
        }
        let difference = (number >> 1).cast_signed() ^ -(number & 1).cast_signed();
        last = last.wrapping_add_signed(difference);
        column.extend(std::iter::repeat_n(last, times));
    }
    Ok(column)
}

/// Writes seven bits in each byte, the lowest first. The highest bit says that more follow.
fn put(part: &mut Vec<u8>, mut number: u64) {
    loop {
        let [low, ..] = number.to_le_bytes();
        number >>= 7;
        if number == 0 {
            part.push(low & 0x7f);
            return;
        }
        part.push(low | 0x80);
    }
}

fn take(rest: &mut &[u8]) -> Result<u64, Malformed> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let (byte, after) = rest.split_first().ok_or(Malformed)?;
        *rest = after;
        number |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(number);
        }
    }
    Err(Malformed)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn record(number: u64) -> UseRecord {
        let used = UsedUnits { unit_s: 6 * number, peak: number, waiting: number % 3, without: 1 };
        let places = BTreeMap::from([(None, used), (Some("east".parse().unwrap()), used)]);
        UseRecord {
            known_s: places.keys().map(|place| (place.clone(), 60)).collect(),
            used: BTreeMap::from([("cpa".parse().unwrap(), places)]),
        }
    }

    fn packed_and_unpacked(block: &Block) -> Block {
        let features: Vec<_> = block.pack_features().map(|(it, part)| (it.clone(), part)).collect();
        let features = features.iter().map(|(feature, part)| (feature.clone(), &part[..]));
        Block::unpack(block.slots, &block.pack_known(), features).unwrap()
    }

    #[test]
    fn a_block_keeps_each_record_in_its_slot_and_gaps_stay_gaps() {
        let mut block = Block::new(60);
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
        let mut block = Block::new(4);
        block.set(1, &record(50));
        assert_eq!(block.pack_known(), b"\x01\0\0\0\x78\x77\0\0\x04east\0\0\x78\x77\0\0");
        let columns = b"\0\0\xac\x02\xab\x02\0\0\0\0\x64\x63\0\0\0\0\x04\x03\0\0\0\0\x02\x01\0\0";
        let (_, part) = block.pack_features().next().unwrap();
        assert_eq!(part, [&b"\x01\0"[..], columns, b"\x04east", columns].concat());
    }

    proptest! {
        #[test]
        fn any_numbers_are_read_back(column in prop::collection::vec(any::<u64>(), 0..SLOTS_MAX)) {
            let mut part = Vec::new();
            put_column(&mut part, &column);
            let mut rest = &part[..];
            prop_assert_eq!(take_column(&mut rest, column.len()), Ok(column));
            prop_assert!(rest.is_empty());
        }

        #[test]
        fn any_bytes_are_read_or_refused(part in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = unpack_part::<4>(&part, SLOTS_MAX);
        }
    }
}
