//! The files in the folder `keys`.
//!
//! Each key has its own file. Only the system account that runs this program can read the private
//! keys.
//!
//! | file | key |
//! |---|---|
//! | `root.private.pem` | signs key sets and nothing else: keep it on a machine without a network |
//! | `root.public.pem` | the key that clusters trust: `leasehold cluster init --trust` |
//! | `issuer.private.pem` | signs entitlements |
//! | `reply.private.pem` | signs replies |
//! | `issuer.public.pem`, `reply.public.pem` | their public keys, also in `key-set.json` |
//! | `exchange-N.seed` | decrypts reports that were encrypted while key set N was the newest |
//! | `key-set.json` | a copy of the active key set, for clusters without a connection |
//! | `NAME-new.*.pem` | a *staged* signing key, which no active key set lists yet |

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use ed25519_dalek::SigningKey;
use leasehold_types::exchange::sealed::DecryptionKey;
use leasehold_types::exchange::{KeySet, KeyUse, NamedKey, PublicKey};
use rustix::fs::Access;

use crate::{file, keys};

const SEED_FILE_BYTES_MAX: usize = 1_024;
const ROOT_KEY_NAME: &str = "root";
const SIGNING_KEYS: [(&str, KeyUse); 2] =
    [("issuer", KeyUse::Entitlement), ("reply", KeyUse::Reply)];

pub fn key_set_path(folder: &Path) -> PathBuf {
    folder.join("key-set.json")
}

/// Returns the paths of the root key: `[private, public]`.
pub fn root_paths(folder: &Path) -> [PathBuf; 2] {
    keys::pair_paths(folder, ROOT_KEY_NAME)
}

pub fn has_signing_key(folder: &Path) -> bool {
    SIGNING_KEYS.iter().any(|(name, _)| private_path(folder, name).exists())
}

/// Generates all keys and the first key set. If `root` is given, it is used as the root key.
pub fn create(folder: &Path, root: Option<SigningKey>) -> anyhow::Result<()> {
    const VERSION: u64 = 1;
    if !folder.exists() {
        file::make_private_folder(folder)?;
        file::give_to_folder_owner(folder)?;
    }
    let root = match root {
        Some(root) => root,
        None => keys::generate_pair(folder, ROOT_KEY_NAME)?,
    };
    let signing_keys = generate_signing_keys(folder, str::to_owned)?;
    let key_set = KeySet::new(VERSION, signing_keys, vec![generate_exchange_key(folder, VERSION)?]);
    file::replace(&key_set_path(folder), &key_set.sign(&root))?;
    commit_new_files(folder)
}

/// Fails if a file that the server needs belongs to another user, and would seem to be missing.
pub fn check_ownership(folder: &Path) -> anyhow::Result<()> {
    let mut paths = vec![folder.to_owned(), key_set_path(folder)];
    paths.extend(SIGNING_KEYS.map(|(name, _)| private_path(folder, name)));
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    paths.extend(entries.map(|entry| entry.path()).filter(|path| is_seed(path)));
    file::check_ownership(folder, &paths, Access::READ_OK)
}

/// Keeps other processes from making or renaming keys, until the returned file is closed.
pub(super) fn lock(folder: &Path) -> anyhow::Result<File> {
    let lock = file::open_parent_folder(&key_set_path(folder))?;
    // Some network file systems have no locks.
    let _ = lock.lock();
    Ok(lock)
}

pub(super) fn is_writable(folder: &Path) -> bool {
    rustix::fs::access(folder, Access::WRITE_OK).is_ok()
}

/// Returns `None` if the vendor keeps the root's public key elsewhere.
pub(super) fn read_root(folder: &Path) -> anyhow::Result<Option<PublicKey>> {
    let [_, path] = root_paths(folder);
    path.exists().then(|| Ok(PublicKey(keys::read_public(&path)?.to_bytes()))).transpose()
}

/// Generates new signing keys, in place of any that were staged before.
pub(super) fn stage_signing_keys(folder: &Path) -> anyhow::Result<Vec<NamedKey>> {
    for (name, _) in SIGNING_KEYS {
        for path in keys::pair_paths(folder, &staged_key_name(name)) {
            file::remove_best_effort(&path);
        }
    }
    generate_signing_keys(folder, staged_key_name)
}

fn generate_signing_keys(
    folder: &Path,
    file_name: fn(&str) -> String,
) -> anyhow::Result<Vec<NamedKey>> {
    let keys = SIGNING_KEYS.into_iter().map(|(name, used_for)| {
        let key = keys::generate_pair(folder, &file_name(name))?;
        Ok(NamedKey { public: PublicKey(key.verifying_key().to_bytes()), used_for })
    });
    keys.collect()
}

/// Generates the key that decrypts the reports for a key set that is not active yet.
pub(super) fn generate_exchange_key(folder: &Path, version: u64) -> anyhow::Result<PublicKey> {
    let seed = keys::random_bytes()?;
    // The seed is a secret. `PublicKey` is only used here for its text format.
    let text = PublicKey(seed).to_string();
    let path = folder.join(format!("exchange-{version}.seed"));
    file::replace_with_mode(&path, text.as_bytes(), 0o600)?;
    Ok(DecryptionKey::from_seed(&seed).public())
}

/// Makes new files durable and readable for the server, which may run as another user.
pub(super) fn commit_new_files(folder: &Path) -> anyhow::Result<()> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        // The root key stays with its creator, because the server doesn't use it.
        if path != private_path(folder, ROOT_KEY_NAME) {
            file::give_to_folder_owner(&path)?;
        }
    }
    file::sync_parent_folder(&key_set_path(folder))
}

/// Returns the keys that sign entitlements and replies. In a read-only folder, they stay staged.
pub(super) fn read_signing_keys(
    folder: &Path,
    key_set: &KeySet,
) -> anyhow::Result<[SigningKey; 2]> {
    let [issuer, reply] = SIGNING_KEYS.map(|(name, used_for)| {
        read_listed_key(folder, &staged_key_name(name), used_for, key_set)
            .or_else(|_| read_listed_key(folder, name, used_for, key_set))
    });
    Ok([issuer?, reply?])
}

/// Whether the folder has all private keys of a key set, staged or not.
pub(super) fn has_private_keys(folder: &Path, key_set: &KeySet) -> anyhow::Result<bool> {
    let has_signing_keys = read_signing_keys(folder, key_set).is_ok();
    let is_exchange_key = |key: &DecryptionKey| Some(key.public()) == key_set.exchange_key();
    Ok(has_signing_keys && read_decryption_keys(folder)?.iter().any(is_exchange_key))
}

fn read_listed_key(
    folder: &Path,
    name: &str,
    used_for: KeyUse,
    key_set: &KeySet,
) -> anyhow::Result<SigningKey> {
    let path = private_path(folder, name);
    let key = keys::read_private(&path)?;
    let is_listed = key_set.signers(used_for).contains(&key.verifying_key().to_bytes());
    ensure!(is_listed, "{} is another key", path.display());
    Ok(key)
}

/// Gives staged signing keys their final names, if the key set lists them. The keys that they
/// replace are archived as `NAME-before-VERSION`. This is idempotent, so it can resume after a
/// crash.
pub(super) fn promote_staged_keys(folder: &Path, key_set: &KeySet) -> anyhow::Result<()> {
    for (name, used_for) in SIGNING_KEYS {
        let staged_name = staged_key_name(name);
        if read_listed_key(folder, &staged_name, used_for, key_set).is_err() {
            continue;
        }
        let archived_name = format!("{name}-before-{}", key_set.version);
        let [staged_private, staged_public] = keys::pair_paths(folder, &staged_name);
        let [current_private, current_public] = keys::pair_paths(folder, name);
        let [archived_private, archived_public] = keys::pair_paths(folder, &archived_name);
        // The private key is renamed last. After a crash, this loop only resumes the promotion if
        // it still finds the staged private key.
        promote_file(&staged_public, &current_public, &archived_public)?;
        promote_file(&staged_private, &current_private, &archived_private)?;
    }
    Ok(())
}

/// Renames `current` to `archived`, and then `staged` to `current`. Skips what is already done.
fn promote_file(staged: &Path, current: &Path, archived: &Path) -> anyhow::Result<()> {
    for (from, to) in [(current, archived), (staged, current)] {
        if staged.exists() && from.exists() {
            fs::rename(from, to).with_context(|| format!("{} can't be renamed", from.display()))?;
        }
    }
    Ok(())
}

/// Returns the name that a new signing key has until it is promoted.
fn staged_key_name(name: &str) -> String {
    format!("{name}-new")
}

fn private_path(folder: &Path, name: &str) -> PathBuf {
    folder.join(format!("{name}.private.pem"))
}

pub(super) fn read_decryption_keys(folder: &Path) -> anyhow::Result<Vec<DecryptionKey>> {
    let mut keys = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if is_seed(&path) {
            let text = file::read_text(&path, SEED_FILE_BYTES_MAX)?;
            // The seed is a secret. `PublicKey` is only used here for its text format.
            let seed: PublicKey =
                text.trim().parse().with_context(|| path.display().to_string())?;
            keys.push(DecryptionKey::from_seed(&seed.0));
        }
    }
    Ok(keys)
}

fn is_seed(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "seed")
}
