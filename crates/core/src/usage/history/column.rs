//! Packs a series of numbers that change little from one to the next.
//!
//! ```text
//! column = count u8 | if count > 0: order u8, `count` codes, zero bits up to the end of the byte
//! ```
//!
//! Each code has the difference of a number to the one before. After `count` numbers, the last one
//! repeats. The codes are exponential Golomb codes, whose order fits the column's usual difference.

use super::MalformedHistory;

/// One number for each slot of a block.
pub(super) type Column = Vec<u64>;

/// Appends a column of at most 255 numbers.
pub(super) fn encode(part: &mut Vec<u8>, column: &[u64]) {
    let before = std::iter::once(0).chain(column.iter().copied());
    let mut changes: Vec<u64> =
        before.zip(column).map(|(before, it)| encode_zigzag_delta(before, *it)).collect();
    changes.truncate(changes.iter().rposition(|change| *change != 0).map_or(0, |last| last + 1));
    let count = u8::try_from(changes.len()).unwrap_or(u8::MAX);
    part.push(count);
    if count == 0 {
        return;
    }
    let widths: u32 = changes.iter().map(|change| bit_width((*change).into())).sum();
    let order = (widths / u32::from(count)).min(u64::BITS - 1);
    part.push(order.to_le_bytes()[0]);
    let mut bits = BitWriter { bytes: part, free_bits: 0 };
    for change in changes {
        // The zeros before the code say how many bits it has.
        let code = u128::from(change) + (1 << order);
        bits.write_bits(0, bit_width(code) - order - 1);
        bits.write_bits(code, bit_width(code));
    }
}

/// Takes a column from the beginning of `rest`.
pub(super) fn decode(rest: &mut &[u8], slots: usize) -> Result<Column, MalformedHistory> {
    let mut byte = || rest.split_off_first().copied().ok_or(MalformedHistory);
    let count = usize::from(byte()?);
    let order = if count > 0 { u32::from(byte()?) } else { 0 };
    if count > slots || order >= u64::BITS {
        return Err(MalformedHistory);
    }
    let mut bits = BitReader { bytes: rest, position: 0 };
    let (mut column, mut last) = (Column::with_capacity(slots), 0);
    for _ in 0..count {
        let further = order + bits.skip_zeros();
        if further > u64::BITS {
            return Err(MalformedHistory);
        }
        let code = bits.read_bits(further + 1);
        last = apply_zigzag_delta(
            last,
            u64::try_from(code - (1 << order)).map_err(|_| MalformedHistory)?,
        );
        column.push(last);
    }
    *rest = rest.get(bits.position.div_ceil(8)..).ok_or(MalformedHistory)?;
    column.resize(slots, last);
    Ok(column)
}

/// The difference of two numbers. Small differences of either sign become small numbers.
fn encode_zigzag_delta(before: u64, number: u64) -> u64 {
    let difference = number.wrapping_sub(before).cast_signed();
    (difference << 1 ^ difference >> 63).cast_unsigned()
}

fn apply_zigzag_delta(before: u64, change: u64) -> u64 {
    before.wrapping_add_signed((change >> 1).cast_signed() ^ -(change & 1).cast_signed())
}

/// How many bits a number has, without the zeros before it.
fn bit_width(number: u128) -> u32 {
    u128::BITS - number.leading_zeros()
}

/// Fills bytes from their highest bit.
struct BitWriter<'a> {
    bytes: &'a mut Vec<u8>,
    /// The unused bits of the last byte.
    free_bits: u32,
}

impl BitWriter<'_> {
    /// Appends the lowest `width` bits of a number.
    fn write_bits(&mut self, number: u128, width: u32) {
        for bit in (0..width).rev() {
            if self.free_bits == 0 {
                self.bytes.push(0);
                self.free_bits = u8::BITS;
            }
            self.free_bits -= 1;
            if let Some(last) = self.bytes.last_mut() {
                *last |= u8::from(number >> bit & 1 == 1) << self.free_bits;
            }
        }
    }
}

/// After the last byte, it reads zeros.
struct BitReader<'a> {
    bytes: &'a [u8],
    /// How many bits were read.
    position: usize,
}

impl BitReader<'_> {
    /// Returns how many zeros there were before the next one, or more than any code has.
    fn skip_zeros(&mut self) -> u32 {
        let zeros = self.peek().leading_zeros();
        self.position += zeros as usize;
        zeros
    }

    /// Takes a number of 1 to 65 bits.
    fn read_bits(&mut self, width: u32) -> u128 {
        let number = self.peek() >> (u128::BITS - width);
        self.position += width as usize;
        number
    }

    /// The next 121 bits at least, from the highest bit on.
    fn peek(&self) -> u128 {
        let bytes = self.bytes.get(self.position / 8..).unwrap_or_default();
        let window = bytes
            .first_chunk()
            .copied()
            .unwrap_or_else(|| std::array::from_fn(|index| bytes.get(index).copied().unwrap_or(0)));
        u128::from_be_bytes(window) << (self.position % 8)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::MAX_SLOTS;
    use super::*;

    proptest! {
        #[test]
        fn numbers_of_any_size_are_read_back(
            numbers in prop::collection::vec((any::<u64>(), 0..u64::BITS), 0..=MAX_SLOTS),
        ) {
            let column: Column = numbers.iter().map(|(number, shift)| number >> shift).collect();
            let mut part = Vec::new();
            encode(&mut part, &column);
            let mut rest = &part[..];
            prop_assert_eq!(decode(&mut rest, column.len()), Ok(column.clone()));
            prop_assert!(rest.is_empty());
            prop_assert_eq!(decode(&mut &part[..part.len() - 1], column.len()), Err(MalformedHistory));
        }
    }
}
