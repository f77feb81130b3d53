//! Reads and generates the vendor's Ed25519 key files, and implements `license-node keygen`.
//!
//! A key pair is two PEM files: `NAME.private.pem` (PKCS#8) and `NAME.public.pem` (SPKI), as in
//! RFC 8410. openssl can read and write them, too.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::Context;
use ed25519_dalek::pkcs8::spki::der::pem::LineEnding;
use ed25519_dalek::pkcs8::{
    DecodePrivateKey, DecodePublicKey, EncodePrivateKey, EncodePublicKey, KeypairBytes,
};
use ed25519_dalek::{SigningKey, VerifyingKey};
use leasehold_types::entitlement::key_id;
use leasehold_types::file_text;
use leasehold_types::limits::SETTINGS_FILE_BYTES_MAX;

use crate::file;

/// Returns the private key and the public key, both as PEM text.
fn encode_pem_pair(key: &SigningKey) -> anyhow::Result<(impl AsRef<[u8]> + use<>, String)> {
    // The file of the private key leaves out the public key. It is then PKCS#8 version 1, which
    // every version of openssl reads.
    let private = KeypairBytes { secret_key: key.to_bytes(), public_key: None };
    let private = private.to_pkcs8_pem(LineEnding::LF).context("cannot encode the private key")?;
    let public = key
        .verifying_key()
        .to_public_key_pem(LineEnding::LF)
        .context("cannot encode the public key")?;
    Ok((private, public))
}

pub fn read_private(path: &Path) -> anyhow::Result<SigningKey> {
    SigningKey::from_pkcs8_pem(&read_pem(path)?).map_err(|error| {
        anyhow::anyhow!(
            "key file {} is not an Ed25519 private key ({error}): expected `BEGIN PRIVATE KEY` as \
             `license-node keygen` writes it",
            path.display()
        )
    })
}

pub(crate) fn read_public(path: &Path) -> anyhow::Result<VerifyingKey> {
    VerifyingKey::from_public_key_pem(&read_pem(path)?).map_err(|error| {
        anyhow::anyhow!(
            "key file {} is not an Ed25519 public key ({error}): expected `BEGIN PUBLIC KEY` as \
             `license-node keygen` writes it",
            path.display()
        )
    })
}

fn read_pem(path: &Path) -> anyhow::Result<String> {
    let error_context = || format!("cannot read key file {}", path.display());
    let text = file_text::decode(
        &leasehold_host::read_at_most(path, SETTINGS_FILE_BYTES_MAX).with_context(error_context)?,
    );
    text.map(|text| file_text::normalize_pem(&text)).with_context(error_context)
}

/// `license-node keygen`: generates a key pair, and prints its id and the paths of its files.
pub fn keygen(folder: &Path, name: &str, out: &mut impl Write) -> anyhow::Result<()> {
    fs::create_dir_all(folder)
        .with_context(|| format!("cannot make the folder {}", folder.display()))?;
    let key = generate_pair(folder, name)?;
    let [private_path, public_path] = pair_paths(folder, name);
    writeln!(out, "key      {}", key_id(key.verifying_key().as_bytes()))?;
    writeln!(out, "private  {} (keep it secret and backed up)", private_path.display())?;
    writeln!(out, "public   {} (clusters trust this one)", public_path.display())?;
    Ok(())
}

/// Generates a key pair and writes its two files to `folder`. Fails if one of them exists.
pub(crate) fn generate_pair(folder: &Path, name: &str) -> anyhow::Result<SigningKey> {
    let key = SigningKey::from_bytes(&random_bytes()?);
    let (private, public) = encode_pem_pair(&key)?;
    let [private_path, public_path] = pair_paths(folder, name);
    file::write_new(&private_path, private.as_ref(), 0o600)?;
    file::write_new(&public_path, public.as_bytes(), 0o644).inspect_err(|_| {
        // Removes the private key again, because it is useless without its public key.
        file::remove_best_effort(&private_path);
    })?;
    Ok(key)
}

/// Returns the paths of a key pair: `[private, public]`.
pub(crate) fn pair_paths(folder: &Path, name: &str) -> [PathBuf; 2] {
    ["private", "public"].map(|visibility| folder.join(format!("{name}.{visibility}.pem")))
}

/// Returns bytes from the operating system's secure random number generator.
pub(crate) fn random_bytes() -> anyhow::Result<[u8; 32]> {
    let mut random = [0; 32];
    getrandom::fill(&mut random).context("the system gives no random numbers")?;
    Ok(random)
}

/// Checks a key's name. The name becomes part of two file names, so it may hold only harmless
/// characters.
pub fn parse_name(text: &str) -> Result<String, String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    if (1..=64).contains(&text.len()) && text.bytes().all(is_allowed) {
        return Ok(text.to_owned());
    }
    Err("expected 1 to 64 letters, digits, `-` and `_`".to_owned())
}
