//! MessagePack with field names: the encoding of the log, of snapshots and of messages between nodes.
//!
//! rmp-serde writes it. Its reader is slow to compile, so `decoder.rs` reads the common values.

mod decoder;

pub use rmp_serde::decode::Error as DecodeError;
pub use rmp_serde::encode::Error as EncodeError;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Appends `value` to `output`. There is one type of output, because the encoder is compiled for each.
///
/// # Errors
/// The value's `Serialize` fails.
pub fn encode_into<T: Serialize>(output: &mut Vec<u8>, value: &T) -> Result<(), EncodeError> {
    rmp_serde::encode::write_named(output, value)
}

/// Decodes the first value in `bytes`, and skips fields that `T` doesn't have.
///
/// # Errors
/// The bytes are not what [`encode_into`] writes for a `T`.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    T::deserialize(&mut decoder::Decoder::new(bytes))
}
