//! Activation codes: one-time secrets with which a cluster enrolls at the vendor. The vendor reads
//! a code to a customer and an operator types it, so the format tolerates and detects human errors.
//!
//! A code has 120 random bits in Crockford's base 32 (<https://www.crockford.com/base32.html>),
//! which has no letters that look like digits. Two more symbols are a checksum against typing
//! errors. The checksum is the 120-bit number modulo the prime 1021.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// A code for one cluster and one use.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ActivationCode([u8; RANDOM_BYTES]);

/// Text that is not an activation code. The error does not repeat the text, which may be a code
/// with a typing error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidCode {
    #[error(
        "the activation code has {symbols} letters and digits: expected {SYMBOLS}, as the vendor gave it"
    )]
    Length { symbols: usize },
    #[error(
        "the activation code has a `{symbol}`: expected letters and digits, as the vendor gave it"
    )]
    Symbol { symbol: char },
    #[error("the activation code has a typing error: compare it with what the vendor gave you")]
    WrongCheckSymbols,
}

const RANDOM_BYTES: usize = 15;
const RANDOM_SYMBOLS: usize = 24;
/// Includes the two symbols that check the others.
const SYMBOLS: usize = RANDOM_SYMBOLS + 2;
const ALPHABET: &[u8; 32] = b"0123456789ABCDEFGHJKMNPQRSTVWXYZ";
const CHECK_MODULUS: u128 = 1021;
/// Symbols between two dashes.
const SYMBOLS_PER_GROUP: usize = 6;

impl ActivationCode {
    #[must_use]
    pub fn from_random_bytes(random: [u8; RANDOM_BYTES]) -> Self {
        Self(random)
    }

    /// The digest by which the vendor knows a code. The vendor does not keep the code itself.
    #[must_use]
    pub fn digest(&self) -> [u8; 32] {
        Sha256::digest(self.0).into()
    }

    fn number(&self) -> u128 {
        self.0.iter().fold(0, |number, byte| number << 8 | u128::from(*byte))
    }
}

impl fmt::Display for ActivationCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let number = self.number();
        let checksum = number % CHECK_MODULUS;
        // Each symbol holds 5 bits, the most significant ones first. The checksum takes two
        // symbols. Only the lowest 5 bits of each value are used below.
        let values = (0..RANDOM_SYMBOLS).rev().map(|position| number >> (5 * position));
        for (index, value) in values.chain([checksum >> 5, checksum]).enumerate() {
            if index > 0 && index % SYMBOLS_PER_GROUP == 0 {
                f.write_str("-")?;
            }
            // `value & 31` is below 32, so there always is a symbol.
            let symbol = usize::try_from(value & 31).ok().and_then(|digit| ALPHABET.get(digit));
            write!(f, "{}", char::from(*symbol.unwrap_or(&b'0')))?;
        }
        Ok(())
    }
}

/// The code is a secret until it is used.
impl fmt::Debug for ActivationCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ActivationCode(***)")
    }
}

impl FromStr for ActivationCode {
    type Err = InvalidCode;

    fn from_str(text: &str) -> Result<Self, InvalidCode> {
        let symbols = text.chars().filter(|symbol| *symbol != '-' && !symbol.is_whitespace());
        let values = symbols.map(symbol_value).collect::<Result<Vec<u128>, _>>()?;
        if values.len() != SYMBOLS {
            return Err(InvalidCode::Length { symbols: values.len() });
        }
        let number_of =
            |values: &[u128]| values.iter().fold(0, |number, value| number << 5 | value);
        let (random_values, checksum_values) = values.split_at(RANDOM_SYMBOLS);
        let number = number_of(random_values);
        if number % CHECK_MODULUS != number_of(checksum_values) {
            return Err(InvalidCode::WrongCheckSymbols);
        }
        let mut random = [0; RANDOM_BYTES];
        random.copy_from_slice(&number.to_be_bytes()[16 - RANDOM_BYTES..]);
        Ok(Self(random))
    }
}

/// The value of a symbol. People read O as 0, and I and L as 1.
fn symbol_value(symbol: char) -> Result<u128, InvalidCode> {
    let upper = match symbol.to_ascii_uppercase() {
        'O' => '0',
        'I' | 'L' => '1',
        other => other,
    };
    let position = ALPHABET.iter().position(|byte| char::from(*byte) == upper);
    position
        .and_then(|position| u128::try_from(position).ok())
        .ok_or(InvalidCode::Symbol { symbol })
}

impl TryFrom<String> for ActivationCode {
    type Error = InvalidCode;

    fn try_from(text: String) -> Result<Self, InvalidCode> {
        text.parse()
    }
}

impl From<ActivationCode> for String {
    fn from(code: ActivationCode) -> String {
        code.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_is_read_as_people_write_it() {
        let code = ActivationCode::from_random_bytes([7; RANDOM_BYTES]);
        let text = code.to_string();
        assert_eq!(text.len(), SYMBOLS + 4, "{text}");
        let sloppy = text.to_lowercase().replace('-', " ").replace('0', "o").replace('1', "l");
        for written in [text.clone(), sloppy, text.replace('-', "")] {
            assert_eq!(written.parse(), Ok(code), "{written}");
        }
        assert_eq!(format!("{code:?}"), "ActivationCode(***)");
        for byte in [0, 0x5a, 0xff] {
            let code = ActivationCode::from_random_bytes([byte; RANDOM_BYTES]);
            assert_eq!(code.to_string().parse(), Ok(code));
        }
    }

    #[test]
    fn each_typing_error_is_noticed() {
        let text = ActivationCode::from_random_bytes([0x5a; RANDOM_BYTES]).to_string();
        let read = |text: &str| text.parse::<ActivationCode>();
        assert_eq!(read(&text[1..]), Err(InvalidCode::Length { symbols: SYMBOLS - 1 }));
        assert_eq!(read(&text.replace('-', "?")), Err(InvalidCode::Symbol { symbol: '?' }));
        let symbols: Vec<char> = text.chars().collect();
        for index in (0..symbols.len()).filter(|index| symbols[*index] != '-') {
            for other in ALPHABET
                .iter()
                .map(|byte| char::from(*byte))
                .filter(|other| *other != symbols[index])
            {
                let mut wrong = symbols.clone();
                wrong[index] = other;
                let wrong: String = wrong.into_iter().collect();
                assert_eq!(read(&wrong), Err(InvalidCode::WrongCheckSymbols), "{wrong}");
            }
        }
    }
}
