//! Checksummed framing for every value of the Raft log, and for the files that record how far the
//! log is synced. A frame is `version u8 | crc32c u32 little-endian | content`.
//!
//! The checksum covers the key too, so that a value under the wrong key is noticed.

const VERSION: u8 = 1;
const HEADER_BYTES: usize = 5;

pub(super) fn encode(key: &[u8], content: &[u8]) -> Vec<u8> {
    let mut value = Vec::with_capacity(HEADER_BYTES + content.len());
    value.push(VERSION);
    value.extend_from_slice(&checksum(key, content).to_le_bytes());
    value.extend_from_slice(content);
    value
}

/// Verifies a framed value. Returns its content, or a description of the damage.
pub(super) fn decode<'a>(key: &[u8], value: &'a [u8]) -> Result<&'a [u8], String> {
    let Some((header, content)) = value.split_first_chunk::<HEADER_BYTES>() else {
        return Err(format!("the value of {} is cut short", describe_key(key)));
    };
    let [version, checksum_bytes @ ..] = *header;
    if version != VERSION {
        return Err(format!(
            "the value of {} has the unknown version {version}",
            describe_key(key)
        ));
    }
    if u32::from_le_bytes(checksum_bytes) != checksum(key, content) {
        return Err(format!("the checksum of {} does not match", describe_key(key)));
    }
    Ok(content)
}

fn checksum(key: &[u8], content: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(key), content)
}

/// Names a key in an error message, such as "entry 7".
fn describe_key(key: &[u8]) -> String {
    match <[u8; 8]>::try_from(key) {
        // The key of an entry is its index in 8 bytes. The first byte is 0 in every real log.
        Ok(index) if key.first() == Some(&0) => format!("entry {}", u64::from_be_bytes(index)),
        _ => format!("`{}`", key.escape_ascii()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_of_a_value_never_change() {
        assert_eq!(encode(b"vote", b"abc"), b"\x01\xe9\x6d\x85\xb7abc");
    }

    #[test]
    fn a_damaged_value_or_a_wrong_key_is_noticed() {
        let key = 7_u64.to_be_bytes();
        let valid = encode(&key, b"entry");
        assert_eq!(decode(&key, &valid), Ok(&b"entry"[..]));
        for position in 0..valid.len() {
            let mut corrupted = valid.clone();
            corrupted[position] ^= 0x80;
            let message = decode(&key, &corrupted).unwrap_err();
            assert!(message.contains("entry 7"), "{message}");
        }
        decode(&8_u64.to_be_bytes(), &valid).unwrap_err();
        decode(&key, &valid[..3]).unwrap_err();
    }
}
