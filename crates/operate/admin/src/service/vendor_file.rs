//! Reads the vendor's signed documents as operators send them, by command, dashboard or API. This
//! comes before the check of their signatures.

use leasehold_types::file_text;
use leasehold_types::limits::ENTITLEMENT_BYTES_MAX;
use tonic::Status;

/// Checks the size and the kind of an entitlement's file, and returns its envelope.
pub(super) fn parse_envelope(file: &[u8]) -> Result<Vec<u8>, Status> {
    let envelope = to_utf8(file);
    if envelope.is_empty() || envelope.len() > ENTITLEMENT_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "entitlement: {} bytes, expected 1 to {ENTITLEMENT_BYTES_MAX}; send the vendor's file as \
             it is",
            envelope.len()
        )));
    }
    if is_foreign(&envelope) {
        return Err(Status::invalid_argument(
            "this file is not an entitlement: expected the JSON file that the vendor has signed. If \
             it is a license of an older system, ask the vendor for an activation code: see \
             docs/start/migration.md",
        ));
    }
    Ok(envelope)
}

/// An editor may have saved the file with a byte order mark, or in UTF-16. Other encodings stay as
/// they are, and the envelope's parser rejects them.
pub(super) fn to_utf8(file: &[u8]) -> Vec<u8> {
    file_text::decode(file).map_or_else(|_| file.to_vec(), String::into_bytes)
}

/// Whether a file has no trace of an envelope. A damaged entitlement has one of the envelope's
/// fields, or ends before the first.
fn is_foreign(file: &[u8]) -> bool {
    // A crash leaves zeros in place of data.
    let is_filler = |character: char| character == '\0' || character.is_whitespace();
    let text = String::from_utf8_lossy(file).replace(is_filler, "");
    let has_field =
        ["payloadType", "\"payload\"", "\"keyid\""].iter().any(|field| text.contains(field));
    !has_field && !"{\"payloadType".starts_with(&text)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENVELOPE: &str = r#"{"payloadType":"a","payload":"","signatures":[{"keyid":"b"}]}"#;

    #[test]
    fn a_license_of_another_system_gets_a_pointer_to_the_migration() {
        for file in [
            &b"SERVER a 0011aabbccdd 27000\nFEATURE asr acme 1.0 permanent 8 SIGN=0A1B\n"[..],
            b"HOST a 0011aabbccdd 5053\r\nLICENSE acme asr 1.0 permanent 8 sig=\"60P0\"\r\n",
            b"<?xml version=\"1.0\"?><license><Signature/></license>",
            b"{\"license\": \"asr\"}",
            b"\x89\x00\xFF\x17",
        ] {
            let status = parse_envelope(file).unwrap_err();
            assert!(status.message().contains("docs/start/migration.md"), "{status}");
        }
    }

    #[test]
    fn a_damaged_entitlement_is_left_to_the_parser() {
        let whole = ENVELOPE.as_bytes();
        let beginnings = (1..whole.len()).map(|length| &whole[..length]);
        for file in beginnings.chain([&whole[30..], &[0; 64]]) {
            assert_eq!(parse_envelope(file).unwrap(), file);
        }
    }

    #[test]
    fn an_entitlement_may_have_a_byte_order_mark_or_be_in_utf16() {
        let marked = format!("\u{FEFF}{ENVELOPE}");
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for file in [marked.as_bytes(), &utf16] {
            assert_eq!(parse_envelope(file).unwrap(), ENVELOPE.as_bytes());
        }
    }
}
