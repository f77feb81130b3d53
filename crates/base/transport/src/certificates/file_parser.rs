//! A strict parser for files with certificates, keys and revocation lists. It splits a file into
//! items: PEM blocks, DER objects and lines of text, in any order. [`pem`](super::pem) and
//! [`revocation`](super::revocation) pick the items that they need.
//!
//! Each byte must belong to an item, or the file is rejected. Ordinary PEM parsers skip what they
//! don't know, and a skipped revocation list would leave its certificates in use.
//!
//! Text may be in UTF-16 and have byte order marks anywhere, because people concatenate files, and
//! Windows' PowerShell appends UTF-16 to any file.

use std::path::Path;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::revocation_list::CertificateRevocationList;

use crate::certificates::files::TlsError;

#[derive(Debug)]
pub(super) enum CredentialFileItem {
    Certificate(CertificateDer<'static>),
    RevocationList(CertificateRevocationListDer<'static>),
    Key(PrivateKeyDer<'static>),
    EncryptedKey,
    /// A certificate signing request (CSR).
    SigningRequest,
    /// A public key or parameters, which tools write next to keys and certificates.
    Ignored,
    /// A line outside of all blocks: its line number, and its text without the line ending.
    Text(usize, String),
}

/// Returns the items of a file, in order. `expected` names what the file should contain, for error
/// messages.
pub(super) fn parse_items(
    file: &Path,
    contents: &[u8],
    expected: &'static str,
) -> Result<Vec<CredentialFileItem>, TlsError> {
    let is_utf_16 = contents.starts_with(b"\xFF\xFE") || contents.starts_with(b"\xFE\xFF");
    let mut parser = CredentialFileParser {
        file,
        expected,
        is_utf_16,
        remaining: contents,
        line: 1,
        block_count: 0,
    };
    let mut items = Vec::new();
    while let Some(item) = parser.next_item()? {
        items.push(item);
    }
    Ok(items)
}

/// Whether a line of text is a comment.
pub(super) fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with('#')
}

struct CredentialFileParser<'a> {
    file: &'a Path,
    expected: &'static str,
    is_utf_16: bool,
    remaining: &'a [u8],
    /// The number of the line in which `remaining` begins.
    line: usize,
    /// How many PEM blocks and DER objects have begun, so that an error can name the block.
    block_count: usize,
}

impl<'a> CredentialFileParser<'a> {
    /// Parses the next item. Returns `None` at the end of the file.
    fn next_item(&mut self) -> Result<Option<CredentialFileItem>, TlsError> {
        if self.remaining.is_empty() {
            return Ok(None);
        }
        // In UTF-16, the line feed before a DER object leaves a zero byte, which is skipped.
        let after_text = self.remaining.strip_prefix(b"\0").unwrap_or(self.remaining);
        if let Some(length) = der_length(after_text) {
            self.remaining = after_text;
            return self.read_der(length).map(Some);
        }
        let line_number = self.line;
        let line_start = self.remaining;
        let bytes = self.take_line();
        if self.is_binary(bytes) {
            return Err(self.unknown_item_error(
                line_number,
                line_start,
                "bytes that are neither text nor DER",
            ));
        }
        let text = decode_line(bytes);
        if let Some(label) = text.trim().strip_prefix("-----BEGIN ") {
            return self.read_pem_block(line_number, label).map(Some);
        }
        if !is_comment(&text) && is_pem_fragment(text.trim()) {
            let found = "a part of a block whose line `-----BEGIN …-----` is missing, or is not a \
                         line of its own";
            return Err(self.unknown_item_error(line_number, &[], found));
        }
        Ok(Some(CredentialFileItem::Text(line_number, text)))
    }

    /// Reads a DER object of `length` bytes. DER has no label, so each known type is tried.
    fn read_der(&mut self, length: usize) -> Result<CredentialFileItem, TlsError> {
        let line_number = self.line;
        if length > self.remaining.len() {
            self.block_count += 1;
            return Err(self.damaged_block_error("it is DER, and is cut short"));
        }
        let der = self.take(length);
        let item = if X509Certificate::from_der(der).is_ok() {
            CredentialFileItem::Certificate(der.to_vec().into())
        } else if CertificateRevocationList::from_der(der).is_ok() {
            CredentialFileItem::RevocationList(der.to_vec().into())
        } else if let Some(key) = parse_der_key(der) {
            CredentialFileItem::Key(key)
        } else {
            let found = "DER that is no certificate, revocation list or key without a password";
            return Err(self.unknown_item_error(line_number, der, found));
        };
        self.block_count += 1;
        Ok(item)
    }

    /// Reads the PEM block whose `-----BEGIN ` line is `line_number`. `label` is the rest of that
    /// line.
    fn read_pem_block(
        &mut self,
        line_number: usize,
        label: &str,
    ) -> Result<CredentialFileItem, TlsError> {
        let body = self.read_pem_body(label);
        let label = label.trim_end_matches('-');
        let Some(decode) = decoder_for_label(label) else {
            let found = "a kind of block that can't be used: remove it";
            return Err(self.unknown_item_error(
                line_number,
                format!("BEGIN {label}").as_bytes(),
                found,
            ));
        };
        self.block_count += 1;
        let body = body.map_err(|reason| self.damaged_block_error(reason))?;
        // This header marks an encrypted key in OpenSSL's traditional format.
        if body.contains("Proc-Type: 4,ENCRYPTED") {
            return Ok(CredentialFileItem::EncryptedKey);
        }
        let pem = format!("-----BEGIN {label}-----\n{body}-----END {label}-----\n");
        let item = decode(pem.as_bytes());
        let item = item
            .ok_or_else(|| self.damaged_block_error("it holds characters that are not base64"))?;
        let der: &[u8] = match &item {
            CredentialFileItem::Certificate(der) => der,
            CredentialFileItem::RevocationList(der) => der,
            CredentialFileItem::Key(key) => key.secret_der(),
            CredentialFileItem::EncryptedKey
            | CredentialFileItem::SigningRequest
            | CredentialFileItem::Ignored
            | CredentialFileItem::Text(..) => return Ok(item),
        };
        // Bytes after the DER object could be a second object, which would be skipped silently.
        if der_length(der).is_some_and(|length| length < der.len()) {
            return Err(self.damaged_block_error("it has further bytes after its content"));
        }
        Ok(item)
    }

    /// Reads up to the `-----END` line of a block. Returns the lines before it, or why the block is
    /// damaged.
    fn read_pem_body(&mut self, label: &str) -> Result<String, &'static str> {
        let label = label
            .strip_suffix("-----")
            .filter(|label| !label.ends_with('-'))
            .ok_or("its line `-----BEGIN …-----` is malformed")?;
        let end_marker = format!("-----END {label}-----");
        let mut body = String::new();
        while !self.remaining.is_empty() {
            let line_start = (self.remaining, self.line);
            let bytes = self.take_line();
            let text = decode_line(bytes);
            if text.trim_start().starts_with(&end_marker) {
                if text.trim() != end_marker {
                    // A file without a final newline was concatenated with another. Rewind, and
                    // consume only the marker, so that the rest of the line is the next item.
                    (self.remaining, self.line) = line_start;
                    self.take(offset_after_dashes(bytes, end_marker.matches('-').count()));
                }
                return Ok(body);
            }
            // Another marker came before this block's end.
            if text.contains("-----") {
                break;
            }
            body += text.trim();
            body.push('\n');
        }
        Err("its line `-----END …-----` is missing")
    }

    /// Consumes a line with its ending, which is LF, CR or CRLF.
    fn take_line(&mut self) -> &'a [u8] {
        let end = self.remaining.iter().position(|byte| b"\r\n".contains(byte));
        let length = end.map_or(self.remaining.len(), |end| {
            end + if self.remaining[end..].starts_with(b"\r\n") { 2 } else { 1 }
        });
        self.take(length)
    }

    fn take(&mut self, length: usize) -> &'a [u8] {
        let (taken, rest) = self.remaining.split_at(length);
        self.line += taken.iter().filter(|byte| **byte == b'\n').count();
        self.remaining = rest;
        taken
    }

    /// Whether a line is binary data, and not text in UTF-8 or UTF-16.
    fn is_binary(&self, line: &[u8]) -> bool {
        /// How DER begins each attribute of an X.509 name. Certificates and revocation lists
        /// contain the name of their issuer.
        const NAME_OID_PREFIX: &[u8] = b"\x06\x03\x55\x04";
        /// A crash leaves zeros in place of data. UTF-16 never has so many in a row.
        const ZEROS: &[u8] = &[0; 4];
        /// The control bytes that text may have: zeros in UTF-16, white space, and the 0x1A that
        /// Windows' `copy` appends.
        const ALLOWED_IN_TEXT: &[u8] = b"\0\t\n\x0B\x0C\r\x1A";
        let is_control = |byte: &u8| *byte < b' ' && !ALLOWED_IN_TEXT.contains(byte);
        // In UTF-16, a non-ASCII letter may contain any byte, so control bytes prove nothing.
        let has_control = !self.is_utf_16 && line.iter().any(is_control);
        has_control || contains_bytes(line, NAME_OID_PREFIX) || contains_bytes(line, ZEROS)
    }

    fn damaged_block_error(&self, reason: &'static str) -> TlsError {
        TlsError::DamagedPem { file: self.file.to_owned(), block: self.block_count, reason }
    }

    /// The error for unusable `bytes` that begin in `line`. It names their format if that is one of
    /// [`UNSUPPORTED_FORMATS`]. Otherwise `found` describes them.
    fn unknown_item_error(&self, line: usize, bytes: &[u8], found: &'static str) -> TlsError {
        let file = self.file.to_owned();
        let expected = self.expected;
        let known_format = UNSUPPORTED_FORMATS
            .iter()
            .find(|(signature, _)| contains_bytes(bytes, signature))
            .map(|(_, description)| *description);
        match known_format {
            // Nothing usable came before, so the whole file is in the wrong format.
            Some(found) if self.block_count == 0 => TlsError::AnotherFile { file, expected, found },
            Some(found) => TlsError::UnknownPart { file, line, found },
            None => TlsError::UnknownPart { file, line, found },
        }
    }
}

/// Formats that can't be used: bytes that identify each, and its name with advice for the operator.
const UNSUPPORTED_FORMATS: [(&[u8], &str); 5] = [
    (
        b"BEGIN PKCS7",
        "PKCS #7: convert it with `openssl pkcs7 -print_certs -in FILE -out NEW-FILE`",
    ),
    (
        b"\x06\x09\x2A\x86\x48\x86\xF7\x0D\x01\x07\x02",
        "PKCS #7: convert it with `openssl pkcs7 -inform DER -print_certs -in FILE -out NEW-FILE`",
    ),
    (
        b"\x02\x01\x03\x30",
        "PKCS #12: convert it with `openssl pkcs12 -nodes -in FILE -out NEW-FILE`",
    ),
    (b"BEGIN OPENSSH", "a key for SSH: use the key that the certificate was issued for"),
    (
        b"BEGIN TRUSTED CERTIFICATE",
        "a certificate with trust settings: convert it with `openssl x509 -in FILE -out NEW-FILE`",
    ),
];

/// Decodes one PEM block. Returns `None` if it is not base64.
type PemBlockDecoder = fn(&[u8]) -> Option<CredentialFileItem>;

/// Returns the decoder for a PEM label, or `None` if the label is unknown.
fn decoder_for_label(label: &str) -> Option<PemBlockDecoder> {
    Some(match label {
        "CERTIFICATE" => {
            |pem| PemObject::from_pem_slice(pem).ok().map(CredentialFileItem::Certificate)
        }
        "X509 CRL" => {
            |pem| PemObject::from_pem_slice(pem).ok().map(CredentialFileItem::RevocationList)
        }
        "PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY" => {
            |pem| PemObject::from_pem_slice(pem).ok().map(CredentialFileItem::Key)
        }
        "ENCRYPTED PRIVATE KEY" => |_| Some(CredentialFileItem::EncryptedKey),
        "CERTIFICATE REQUEST" | "NEW CERTIFICATE REQUEST" => {
            |_| Some(CredentialFileItem::SigningRequest)
        }
        _ if label.ends_with("PUBLIC KEY") || label.ends_with("PARAMETERS") => {
            |_| Some(CredentialFileItem::Ignored)
        }
        _ => return None,
    })
}

/// If `bytes` begin like a certificate, revocation list or key in DER, returns the total length of
/// that object. Each is a SEQUENCE, whose tag 0x30 is also the ASCII digit `0`. So the bytes after
/// the tag must distinguish it from text.
fn der_length(bytes: &[u8]) -> Option<usize> {
    const SEQUENCE: u8 = 0x30;
    const INTEGER: u8 = 0x02;
    match bytes {
        // Short form: the length is in one byte. Only a key is so short, and it begins with its
        // version, a one-byte INTEGER.
        [SEQUENCE, length @ 0..=0x7F, INTEGER, 1, ..] => Some(2 + usize::from(*length)),
        // Long form: 0x81 to 0x84 announce 1 to 4 length bytes. For example, `30 82 01 F4` begins
        // an object of 4 + 500 bytes.
        [SEQUENCE, long_form @ 0x81..=0x84, rest @ ..] => {
            let length_bytes = rest.get(..usize::from(long_form & 0x7F))?;
            let length = length_bytes.iter().fold(0, |high, low| high << 8 | usize::from(*low));
            Some(length.saturating_add(2 + length_bytes.len()))
        }
        _ => None,
    }
}

/// Parses a DER object as a private key. A key begins with version 0 or 1. rustls doesn't check
/// that, and would mistake PKCS #12 for a key.
fn parse_der_key(der: &[u8]) -> Option<PrivateKeyDer<'static>> {
    // Skip the tag and the length. A second byte of 0x80 + n means that n length bytes follow.
    let length_bytes = der.get(1)?.saturating_sub(0x80);
    let content = der.get(2 + usize::from(length_bytes)..)?;
    // An INTEGER (tag 0x02) of one byte, with the value 0 or 1.
    let has_key_version = matches!(content, [0x02, 1, 0 | 1, ..]);
    if !has_key_version {
        return None;
    }
    PrivateKeyDer::try_from(der.to_vec()).ok()
}

/// Decodes a line. It drops byte order marks, the line ending, 0x1A and zero bytes. Without its
/// zeros, ASCII text in UTF-16 is plain ASCII.
fn decode_line(mut line: &[u8]) -> String {
    let mut text = Vec::with_capacity(line.len());
    loop {
        line = match line {
            [] => return String::from_utf8_lossy(&text).into_owned(),
            [0xEF, 0xBB, 0xBF, rest @ ..]
            | [0xFF, 0xFE, rest @ ..]
            | [0xFE, 0xFF, rest @ ..]
            | [0 | 0x1A | b'\r' | b'\n', rest @ ..] => rest,
            [byte, rest @ ..] => {
                text.push(*byte);
                rest
            }
        };
    }
}

/// Whether a line outside of all blocks looks like the marker or the content of a PEM block.
fn is_pem_fragment(line: &str) -> bool {
    /// Full lines of a block have 64 or 76 characters. No word is so long.
    const BASE64_MIN: usize = 64;
    let is_base64 = line.len() >= BASE64_MIN
        && line.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+/".contains(&byte))
        // A fingerprint (only hex digits) or a row of slashes is not base64.
        && line.bytes().any(|byte| byte.is_ascii_alphabetic() && !byte.is_ascii_hexdigit());
    is_base64 || line.contains("-----BEGIN ") || line.contains("-----END ")
}

/// Returns the offset in `line` just after the first `dashes` dashes. Counting dashes works in both
/// UTF-8 and UTF-16.
fn offset_after_dashes(line: &[u8], dashes: usize) -> usize {
    let mut ends = (1..).zip(line).filter(|(_, byte)| **byte == b'-');
    ends.nth(dashes - 1).map_or(line.len(), |(end, _)| end)
}

fn contains_bytes(bytes: &[u8], needle: &[u8]) -> bool {
    bytes.windows(needle.len()).any(|window| window == needle)
}
