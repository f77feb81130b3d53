//! Where a certificate or key comes from: a file, or bytes that the program has in memory.
//!
//! Programs sometimes pass a key itself where its path is expected. So a path is printed only
//! through [`redacted`], until a file has been read from it.

use std::path::{Path, PathBuf};
use std::{fmt, io};

/// The source of certificates or of a key, in PEM or DER. Its `Debug` text has no secret.
#[derive(Clone, PartialEq, Eq)]
pub enum PemSource {
    /// A file. It is read for each new connection, so a renewed certificate needs no restart.
    File(PathBuf),
    /// What such a file would contain.
    Bytes(Vec<u8>),
}

impl fmt::Debug for PemSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => f.debug_tuple("File").field(&redacted(path)).finish(),
            Self::Bytes(_) => f.debug_tuple("Bytes").finish_non_exhaustive(),
        }
    }
}

/// Returns `path`, or a placeholder if it may be a key and not the name of a file.
#[must_use]
pub fn redacted(path: &Path) -> &Path {
    if may_be_secret(path) { Path::new("<redacted>") } else { path }
}

/// Adds a hint to the `error` of reading `path`, if the cause is a `~` that no shell has expanded. A
/// folder may come before the `~`, because programs resolve relative paths.
#[must_use]
pub fn explain_tilde(path: &Path, error: io::Error) -> io::Error {
    let has_tilde = path.iter().any(|part| part.to_string_lossy().starts_with('~'));
    if !has_tilde || error.kind() != io::ErrorKind::NotFound {
        return error;
    }
    io::Error::new(
        error.kind(),
        format!("{error}; ~ is not expanded here, so write the whole path"),
    )
}

/// Parts of a key in PEM, as a JSON Web Key, and as a byte string that a program has printed.
const SECRET_MARKERS: [&str; 4] = ["-----", "PRIVATE KEY", "\"kty\"", "\\x"];
/// The shortest key, Ed25519 in PKCS #8, has 48 bytes. That is 64 characters in base64, of which
/// a path may lose some, because it drops repeated slashes.
const BASE64_KEY_LENGTH_MIN: usize = 60;
/// The same key in hexadecimal. The ids of containers, which occur in paths, have 64 digits.
const HEX_KEY_LENGTH_MIN: usize = 96;

/// Whether `path` looks like the contents of a key file, in any common encoding. A folder may come
/// before them, because programs resolve relative paths.
pub(super) fn may_be_secret(path: &Path) -> bool {
    // DER is rarely UTF-8, and always has control characters.
    let text = path.to_string_lossy();
    let is_base64 =
        |character: char| character.is_ascii_alphanumeric() || "+/-_".contains(character);
    let is_number_list =
        |character: char| character.is_ascii_hexdigit() || ":, -".contains(character);
    text.contains(char::is_control)
        || SECRET_MARKERS.iter().any(|marker| text.contains(marker))
        || text.split(|character| !is_base64(character)).any(has_base64_key)
        || text
            .split(|character| !is_number_list(character))
            .any(|run| run.len() >= HEX_KEY_LENGTH_MIN)
}

/// A path may consist of the same characters as base64. But in base64, 40 % of them are capitals.
fn has_base64_key(run: &str) -> bool {
    run.as_bytes().windows(BASE64_KEY_LENGTH_MIN).any(|window| {
        let capitals = window.iter().filter(|byte| byte.is_ascii_uppercase()).count();
        capitals >= BASE64_KEY_LENGTH_MIN / 4
    })
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;

    use super::*;

    const BASE64: &str = "MC4CAQAwBQYDK2VwBCIEINTuctv5E1hK1bbY8fdp+K06/nwoy/HU++CXqI9EdVhC";

    #[test]
    fn a_key_in_place_of_a_path_is_redacted_in_each_encoding() {
        let der =
            [&b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20"[..], &[0xd4; 32]]
                .concat();
        let texts = [
            format!("-----BEGIN PRIVATE KEY-----\n{BASE64}\n-----END PRIVATE KEY-----\n"),
            format!("-----BEGIN PRIVATE KEY----- {BASE64} -----END PRIVATE KEY-----"),
            BASE64.to_owned(),
            format!("/etc/leasehold/{BASE64}"),
            r#"{"kty":"OKP","d":"nWGxne_9WmC6hEr0kuwsxERJxWl7MmkZcDusAxyuf2A"}"#.to_owned(),
            hex::encode(&der),
            der.escape_ascii().to_string(),
            format!("{der:?}"),
        ];
        for key in texts.iter().map(String::as_bytes).chain([&der[..]]) {
            let source = PemSource::File(OsStr::from_bytes(key).into());
            assert_eq!(format!("{source:?}"), r#"File("<redacted>")"#);
        }
        assert_eq!(format!("{:?}", PemSource::Bytes(der)), "Bytes(..)");
    }

    #[test]
    fn an_ordinary_path_is_shown() {
        for path in [
            "engine-key.pem",
            "/home/Jürgen/My Keys/Engine.key",
            "/etc/leasehold/certificates/production/east/engines/speech/private/key",
            "/var/lib/kubelet/pods/0b5c7e52-6f0e-4f0b-9d53-1c2a7c1f8e11/volumes/secret/tls.key",
            &format!("/var/lib/docker/overlay2/{}/merged/key.pem", "5f".repeat(32)),
        ] {
            assert_eq!(redacted(Path::new(path)), Path::new(path));
        }
    }
}
