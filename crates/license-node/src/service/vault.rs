//! The file-based key store of the vendor's server, with crash-safe key rotation.
//!
//! Customers' clusters trust only the root key. It signs the *key set*, a versioned list of the
//! other public keys. So the other keys can be rotated without reconfiguring any cluster. The
//! server uses them to decrypt usage reports, and to sign replies and entitlements (lists of
//! licenses).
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
//! | `key-set.json` | lists the keys in force, signed by the root key |

use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context, bail};
use ed25519_dalek::SigningKey;
use leasehold_types::entitlement::Entitlement;
use leasehold_types::exchange::sealed::{
    DecryptionKey, RecipientKeyId, SealedMessageKind, recipient_of,
};
use leasehold_types::exchange::{KeySet, KeyUse, NamedKey, PublicKey, VendorReply};
use leasehold_types::names::ClusterId;

use super::exchange::UnknownKey;
use crate::{file, keys};

pub(crate) struct Vault {
    entitlement_key: SigningKey,
    reply_key: SigningKey,
    /// The keys that decrypt reports, one for each key set. Clusters may still use an older key.
    decryption_keys: Vec<DecryptionKey>,
    key_set: KeySet,
    /// The signed text of `key_set`, as clusters get it.
    key_set_envelope: String,
}

const ROOT_KEY_NAME: &str = "root";
const ISSUER_KEY_NAME: &str = "issuer";
const REPLY_KEY_NAME: &str = "reply";
const KEY_SET_FILE: &str = "key-set.json";
const SIGNING_KEYS: [(&str, KeyUse); 2] =
    [(ISSUER_KEY_NAME, KeyUse::Entitlement), (REPLY_KEY_NAME, KeyUse::Reply)];

impl Vault {
    /// Generates all keys and the first key set. If `root` is given, it is used as the root key.
    pub(crate) fn create(folder: &Path, root: Option<&Path>) -> anyhow::Result<()> {
        file::make_private_folder(folder)?;
        let root = match root {
            Some(root) => keys::read_private(root)?,
            None => keys::generate_pair(folder, ROOT_KEY_NAME)?,
        };
        keys::generate_pair(folder, ISSUER_KEY_NAME)?;
        keys::generate_pair(folder, REPLY_KEY_NAME)?;
        let version = 1;
        let use_staged_keys = false;
        Self::write_key_set(folder, &root, version, use_staged_keys)
    }

    /// Generates a new decryption key, and a key set that tells clusters to encrypt to it. With
    /// `rotate_signing_keys`, it also replaces the keys that sign entitlements and replies. Returns
    /// the version of the new key set.
    ///
    /// Reports that were encrypted to older keys can still be read. Delete the file of an older key
    /// once no cluster can still deliver a report that was encrypted to that key.
    ///
    /// New signing keys are first staged as `NAME-new`. Writing the key set is the commit point. If
    /// the program dies before that, the next call generates the keys again. If it dies later, the
    /// next call of `rotate` or `load` gives the staged keys their final names.
    pub(crate) fn rotate(
        folder: &Path,
        root: Option<&Path>,
        rotate_signing_keys: bool,
    ) -> anyhow::Result<u64> {
        let default_root = private_path(folder, ROOT_KEY_NAME);
        let root = keys::read_private(root.unwrap_or(&default_root))?;
        let (old_key_set, _) = read_key_set(folder)?;
        // Completes a rotation that was interrupted after its commit point.
        promote_staged_keys(folder, &old_key_set)?;
        let version = old_key_set.version + 1;
        // The files that are removed below are leftovers of a rotation that was never committed.
        if rotate_signing_keys {
            for name in [ISSUER_KEY_NAME, REPLY_KEY_NAME] {
                let staged_name = staged_key_name(name);
                for path in keys::pair_paths(folder, &staged_name) {
                    file::remove_best_effort(&path);
                }
                keys::generate_pair(folder, &staged_name)?;
            }
        }
        file::remove_best_effort(&seed_path(folder, version));
        Self::write_key_set(folder, &root, version, rotate_signing_keys)?;
        let (new_key_set, _) = read_key_set(folder)?;
        promote_staged_keys(folder, &new_key_set)?;
        // An administrator may run this, and the server may run as another user.
        chown_to_folder_owner(folder)?;
        Ok(version)
    }

    /// Generates a decryption key, and writes a key set with it and the signing keys. With
    /// `use_staged_keys`, the key set lists the staged signing keys instead of the current ones.
    fn write_key_set(
        folder: &Path,
        root: &SigningKey,
        version: u64,
        use_staged_keys: bool,
    ) -> anyhow::Result<()> {
        let seed = keys::random_bytes()?;
        // The seed is a secret. `PublicKey` is only used here for its text format.
        let text = PublicKey(seed).to_string();
        file::write_new(&seed_path(folder, version), text.as_bytes(), 0o600)?;
        let signing_keys = SIGNING_KEYS.map(|(name, used_for)| {
            let name = if use_staged_keys { staged_key_name(name) } else { name.to_owned() };
            let key = keys::read_private(&private_path(folder, &name))?;
            Ok(NamedKey { public: PublicKey(key.verifying_key().to_bytes()), used_for })
        });
        let signing_keys = signing_keys.into_iter().collect::<anyhow::Result<_>>()?;
        let encryption_keys = vec![DecryptionKey::from_seed(&seed).public()];
        let key_set = KeySet::new(version, signing_keys, encryption_keys);
        file::replace(&folder.join(KEY_SET_FILE), &key_set.sign(root))
    }

    /// Reads all keys except the root key.
    pub(crate) fn load(folder: &Path) -> anyhow::Result<Self> {
        let (key_set, key_set_envelope) = read_key_set(folder)?;
        file::restrict_to_owner(folder);
        promote_staged_keys(folder, &key_set)?;
        let load_signing_key = |name: &str, used_for| {
            let path = private_path(folder, name);
            let key = keys::read_private(&path)?;
            if !key_set.signers(used_for).contains(&key.verifying_key().to_bytes()) {
                bail!(
                    "{} is not named by {KEY_SET_FILE}: run `license-node rotate-keys`",
                    path.display()
                );
            }
            Ok(key)
        };
        Ok(Self {
            entitlement_key: load_signing_key(ISSUER_KEY_NAME, KeyUse::Entitlement)?,
            reply_key: load_signing_key(REPLY_KEY_NAME, KeyUse::Reply)?,
            decryption_keys: read_decryption_keys(folder)?,
            key_set,
            key_set_envelope,
        })
    }

    /// Returns the key set that clusters download.
    pub(crate) fn key_set(&self) -> &str {
        &self.key_set_envelope
    }

    /// Returns the key set if its version is above `version`.
    pub(crate) fn key_set_newer_than(&self, version: u64) -> Option<String> {
        (self.key_set.version > version).then(|| self.key_set_envelope.clone())
    }

    /// Decrypts a report.
    ///
    /// # Errors
    /// If the report is not encrypted to one of the vendor's keys, or is damaged.
    pub(crate) fn decrypt_report(&self, sealed: &[u8]) -> anyhow::Result<Vec<u8>> {
        let recipient = recipient_of(sealed)?;
        let key = self
            .decryption_keys
            .iter()
            .find(|key| RecipientKeyId::from_public_key(&key.public()) == recipient);
        let key = key.ok_or(UnknownKey)?;
        Ok(key.open(SealedMessageKind::Report, sealed)?)
    }

    pub(crate) fn sign_reply(&self, reply: &VendorReply) -> Vec<u8> {
        reply.sign(&self.reply_key)
    }

    /// Verifies and decodes an entitlement that this server has signed with its current key.
    ///
    /// # Errors
    /// If this key has not signed it, or it is for another cluster.
    pub(crate) fn verify_own_entitlement(
        &self,
        envelope: &str,
        cluster: ClusterId,
    ) -> anyhow::Result<Entitlement> {
        let issuer = self.entitlement_key.verifying_key().to_bytes();
        // Any serial number is accepted.
        let newer_than = None;
        Ok(Entitlement::open(envelope.as_bytes(), &[issuer], cluster, newer_than)?)
    }

    pub(crate) fn sign_entitlement(&self, entitlement: &Entitlement) -> anyhow::Result<String> {
        entitlement.validate()?;
        Ok(String::from_utf8(entitlement.sign(&self.entitlement_key))?)
    }
}

/// Returns the newest key set, as data and as its signed text.
fn read_key_set(folder: &Path) -> anyhow::Result<(KeySet, String)> {
    let path = folder.join(KEY_SET_FILE);
    let envelope = fs::read_to_string(&path)
        .with_context(|| format!("{} can't be read: run `license-node init`", path.display()))?;
    let key_set = KeySet::decode_unverified(envelope.as_bytes())
        .with_context(|| format!("{} is damaged", path.display()))?;
    Ok((key_set, envelope))
}

/// Gives staged signing keys their final names, if the key set lists them. The keys that they
/// replace are archived as `NAME-before-VERSION`. This is idempotent, so it can resume after a
/// crash.
fn promote_staged_keys(folder: &Path, key_set: &KeySet) -> anyhow::Result<()> {
    for (name, used_for) in SIGNING_KEYS {
        let staged_name = staged_key_name(name);
        let Ok(key) = keys::read_private(&private_path(folder, &staged_name)) else { continue };
        if !key_set.signers(used_for).contains(&key.verifying_key().to_bytes()) {
            // The rotation that staged this key was never committed.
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

fn seed_path(folder: &Path, version: u64) -> PathBuf {
    folder.join(format!("exchange-{version}.seed"))
}

/// Transfers the key files to the owner of `folder`. Only the superuser may do that, so "permission
/// denied" is ignored. The root key stays with its creator, because the server doesn't use it.
fn chown_to_folder_owner(folder: &Path) -> anyhow::Result<()> {
    let error_context = || format!("the keys in {} can't be given to their user", folder.display());
    let owner = fs::metadata(folder).with_context(error_context)?;
    for entry in fs::read_dir(folder).with_context(error_context)? {
        let path = entry.with_context(error_context)?.path();
        if path == private_path(folder, ROOT_KEY_NAME) {
            continue;
        }
        match chown(path, Some(owner.uid()), Some(owner.gid())) {
            Err(error) if error.kind() != io::ErrorKind::PermissionDenied => {
                return Err(error).with_context(error_context);
            }
            Ok(()) | Err(_) => {}
        }
    }
    Ok(())
}

fn private_path(folder: &Path, name: &str) -> PathBuf {
    folder.join(format!("{name}.private.pem"))
}

fn read_decryption_keys(folder: &Path) -> anyhow::Result<Vec<DecryptionKey>> {
    let mut keys = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "seed") {
            let text = fs::read_to_string(&path)?;
            // The seed is a secret. `PublicKey` is only used here for its text format.
            let seed: PublicKey =
                text.trim().parse().with_context(|| path.display().to_string())?;
            keys.push(DecryptionKey::from_seed(&seed.0));
        }
    }
    Ok(keys)
}
