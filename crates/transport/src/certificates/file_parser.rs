//! Splits a file into its parts: blocks in PEM, objects in DER, and lines of text, in any order.
//!
//! Each byte belongs to a part, or the file is rejected. Parsers of PEM skip what they don't know, and
//! a skipped revocation list leaves its certificates in use.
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
    /// A request for a certificate.
    SigningRequest,
    /// A public key or parameters, which tools write next to keys and certificates.
    Ignored,
    /// A line outside of all blocks, without its end, and its number.
    Text(usize, String),
}

/// Returns the parts of a file, in their order. `expected` names what the file is for.
pub(super) fn parse_items(
    file: &Path,
    contents: &[u8],
    expected: &'static str,
) -> Result<Vec<CredentialFileItem>, TlsError> {
    let is_utf_16 = contents.starts_with(b"\xFF\xFE") || contents.starts_with(b"\xFE\xFF");
    let mut reader = CredentialFileParser {
        file,
        expected,
        is_utf_16,
        remaining: contents,
        line: 1,
        block_count: 0,
    };
    let mut parts = Vec::new();
    while let Some(part) = reader.next_item()? {
        parts.push(part);
    }
    Ok(parts)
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
    /// The number of the line in which `rest` begins.
    line: usize,
    /// How many blocks in PEM and objects in DER have begun.
    block_count: usize,
}

impl<'a> CredentialFileParser<'a> {
    fn next_item(&mut self) -> Result<Option<CredentialFileItem>, TlsError> {
        if self.remaining.is_empty() {
            return Ok(None);
        }
        // In UTF-16, a line's end has a second byte.
        let after_text = self.remaining.strip_prefix(b"\0").unwrap_or(self.remaining);
        if let Some(length) = der_length(after_text) {
            self.remaining = after_text;
            return self.read_der(length).map(Some);
        }
        let (number, start) = (self.line, self.remaining);
        let bytes = self.take_line();
        if self.is_binary(bytes) {
            return Err(self.unknown_item_error(
                number,
                start,
                "bytes that are neither text nor DER",
            ));
        }
        let text = decode_line(bytes);
        if let Some(label) = text.trim().strip_prefix("-----BEGIN ") {
            return self.read_pem_block(number, label).map(Some);
        }
        if !is_comment(&text) && is_pem_fragment(text.trim()) {
            let found = "a part of a block whose line `-----BEGIN …-----` is missing, or is not a \
                         line of its own";
            return Err(self.unknown_item_error(number, &[], found));
        }
        Ok(Some(CredentialFileItem::Text(number, text)))
    }

    fn read_der(&mut self, length: usize) -> Result<CredentialFileItem, TlsError> {
        let number = self.line;
        if length > self.remaining.len() {
            self.block_count += 1;
            return Err(self.damaged_block_error("it is DER, and is cut short"));
        }
        let der = self.take(length);
        let part = if X509Certificate::from_der(der).is_ok() {
            CredentialFileItem::Certificate(der.to_vec().into())
        } else if CertificateRevocationList::from_der(der).is_ok() {
            CredentialFileItem::RevocationList(der.to_vec().into())
        } else if let Some(key) = parse_der_key(der) {
            CredentialFileItem::Key(key)
        } else {
            let found = "DER that is no certificate, revocation list or key without a password";
            return Err(self.unknown_item_error(number, der, found));
        };
        self.block_count += 1;
        Ok(part)
    }

    /// Reads the block that has begun in line `number`. `label` is the rest of that line.
    fn read_pem_block(
        &mut self,
        number: usize,
        label: &str,
    ) -> Result<CredentialFileItem, TlsError> {
        let body = self.read_pem_body(label);
        let label = label.trim_end_matches('-');
        let Some(read) = decoder_for_label(label) else {
            let found = "a kind of block that can't be used: remove it";
            return Err(self.unknown_item_error(
                number,
                format!("BEGIN {label}").as_bytes(),
                found,
            ));
        };
        self.block_count += 1;
        let body = body.map_err(|reason| self.damaged_block_error(reason))?;
        if body.contains("Proc-Type: 4,ENCRYPTED") {
            return Ok(CredentialFileItem::EncryptedKey);
        }
        let pem = format!("-----BEGIN {label}-----\n{body}-----END {label}-----\n");
        let part = read(pem.as_bytes());
        let part = part
            .ok_or_else(|| self.damaged_block_error("it holds characters that are not base64"))?;
        let der: &[u8] = match &part {
            CredentialFileItem::Certificate(der) => der,
            CredentialFileItem::RevocationList(der) => der,
            CredentialFileItem::Key(key) => key.secret_der(),
            CredentialFileItem::EncryptedKey
            | CredentialFileItem::SigningRequest
            | CredentialFileItem::Ignored
            | CredentialFileItem::Text(..) => return Ok(part),
        };
        if der_length(der).is_some_and(|length| length < der.len()) {
            return Err(self.damaged_block_error("it has further bytes after its content"));
        }
        Ok(part)
    }

    /// Returns the lines up to the end of a block, or why there is no block.
    fn read_pem_body(&mut self, label: &str) -> Result<String, &'static str> {
        let label = label.strip_suffix("-----").filter(|label| !label.ends_with('-'));
        let end =
            format!("-----END {}-----", label.ok_or("its line `-----BEGIN …-----` is malformed")?);
        let mut body = String::new();
        while !self.remaining.is_empty() {
            let before = (self.remaining, self.line);
            let bytes = self.take_line();
            let text = decode_line(bytes);
            if text.trim_start().starts_with(&end) {
                if text.trim() != end {
                    // A file without a last line end was concatenated with another.
                    (self.remaining, self.line) = before;
                    self.take(offset_after_dashes(bytes, end.matches('-').count()));
                }
                return Ok(body);
            }
            if text.contains("-----") {
                break;
            }
            body += text.trim();
            body.push('\n');
        }
        Err("its line `-----END …-----` is missing")
    }

    /// Takes a line with its end, which is a line feed, a carriage return, or both.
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

    fn is_binary(&self, line: &[u8]) -> bool {
        /// How DER begins each part of a name. Certificates and lists name their authority.
        const NAME: &[u8] = b"\x06\x03\x55\x04";
        /// A crash leaves zeros in place of data. UTF-16 never has so many in a row.
        const ZEROS: &[u8] = &[0; 4];
        /// Text has zeros in UTF-16, white space, and 0x1A at the end if Windows' `copy` has made it.
        const IN_TEXT: &[u8] = b"\0\t\n\x0B\x0C\r\x1A";
        let is_control = |byte: &u8| *byte < b' ' && !IN_TEXT.contains(byte);
        // In UTF-16, the letters of other scripts consist of any bytes.
        let has_control = !self.is_utf_16 && line.iter().any(is_control);
        has_control || contains_bytes(line, NAME) || contains_bytes(line, ZEROS)
    }

    fn damaged_block_error(&self, reason: &'static str) -> TlsError {
        TlsError::DamagedPem { file: self.file.to_owned(), block: self.block_count, reason }
    }

    /// The error for `bytes` that begin in `line`. If they have none of [`UNSUPPORTED_FORMATS`], `found` says what
    /// they are.
    fn unknown_item_error(&self, line: usize, bytes: &[u8], found: &'static str) -> TlsError {
        let (file, expected) = (self.file.to_owned(), self.expected);
        let form = UNSUPPORTED_FORMATS
            .iter()
            .find(|(mark, _)| contains_bytes(bytes, mark))
            .map(|(_, form)| *form);
        match form {
            Some(found) if self.block_count == 0 => TlsError::AnotherFile { file, expected, found },
            Some(_) | None => TlsError::UnknownPart { file, line, found: form.unwrap_or(found) },
        }
    }
}

/// Forms that can't be used: bytes that they have, their name, and what to do.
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

/// Reads one block in PEM. Returns `None` if it is not base64.
type PemBlockDecoder = fn(&[u8]) -> Option<CredentialFileItem>;

/// Returns how to read a block with this label, if it is a known one.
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

/// If `bytes` begin as certificates, lists and keys do in DER, returns the length of that object. It
/// is a sequence, whose first byte is also the digit `0`. The bytes after it tell it from text.
fn der_length(bytes: &[u8]) -> Option<usize> {
    const SEQUENCE: u8 = 0x30;
    const INTEGER: u8 = 0x02;
    match bytes {
        // A short key, which begins with its version.
        [SEQUENCE, length @ 0..=0x7F, INTEGER, 1, ..] => Some(2 + usize::from(*length)),
        [SEQUENCE, form @ 0x81..=0x84, rest @ ..] => {
            let digits = rest.get(..usize::from(form & 0x7F))?;
            let length = digits.iter().fold(0, |high, low| high << 8 | usize::from(*low));
            Some(length.saturating_add(2 + digits.len()))
        }
        _ => None,
    }
}

/// Returns the key that a whole object in DER is. Keys have version 0 or 1. rustls doesn't check that,
/// and takes PKCS #12 for a key.
fn parse_der_key(der: &[u8]) -> Option<PrivateKeyDer<'static>> {
    let digits = der.get(1)?.saturating_sub(0x80);
    let has_version = matches!(der.get(2 + usize::from(digits)..)?, [0x02, 1, 0 | 1, ..]);
    PrivateKeyDer::try_from(der.to_vec()).ok().filter(|_| has_version)
}

/// Returns a line without its end, without byte order marks, and with ASCII in place of UTF-16.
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

/// Whether a line outside of all blocks is the beginning, the content or the end of one.
fn is_pem_fragment(line: &str) -> bool {
    /// Full lines of a block have 64 or 76 characters. No word is so long.
    const BASE64_MIN: usize = 64;
    let is_base64 = line.len() >= BASE64_MIN
        && line.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+/".contains(&byte))
        // Neither a fingerprint nor a row of slashes.
        && line.bytes().any(|byte| byte.is_ascii_alphabetic() && !byte.is_ascii_hexdigit());
    is_base64 || line.contains("-----BEGIN ") || line.contains("-----END ")
}

/// Returns how many bytes of `line` hold its first `dashes` dashes.
fn offset_after_dashes(line: &[u8], dashes: usize) -> usize {
    let mut ends = (1..).zip(line).filter(|(_, byte)| **byte == b'-');
    ends.nth(dashes - 1).map_or(line.len(), |(end, _)| end)
}

fn contains_bytes(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}
