//! The keys of the vendor's server.
//!
//! Customers' clusters trust only the root key. It signs the *key set*, a versioned list of the
//! other public keys. So the other keys can be rotated without reconfiguring any cluster. The
//! server uses them to decrypt usage reports, and to sign replies and entitlements (lists of
//! licenses).
//!
//! Private keys are [`files`], so a copy of the database reveals none. The database says which key
//! set is active, so that a [`rotation`] reaches all servers at once.

pub mod files;
pub mod rotation;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use ed25519_dalek::SigningKey;
use leasehold_types::entitlement::Entitlement;
use leasehold_types::exchange::sealed::{
    DecryptionKey, RecipientKeyId, SealedMessageKind, recipient_of,
};
use leasehold_types::exchange::{KeySet, PublicKey, VendorReply};
use leasehold_types::limits::KEY_SET_BYTES_MAX;
use leasehold_types::names::ClusterId;
use leasehold_types::proof::ClusterCertificate;
use tokio::sync::Mutex;

use crate::file;
use crate::store::{SERVER_ACTOR, VendorDatabase, key_sets};

/// The private keys of one key set, except the root key.
pub struct Vault {
    entitlement_key: SigningKey,
    reply_key: SigningKey,
    /// The keys that decrypt reports, one for each key set. Clusters may still use an older key.
    decryption_keys: Vec<DecryptionKey>,
    key_set: SignedKeySet,
}

/// A [`Vault`] that follows the active key set.
pub struct ActiveVault {
    folder: PathBuf,
    loaded: Mutex<Arc<Vault>>,
}

struct SignedKeySet {
    keys: KeySet,
    /// The signed text, as clusters get it.
    envelope: String,
}

/// The report is encrypted to a key that this server does not have. This is the only error whose
/// reason is revealed to the sender, so that the cluster fetches the vendor's current public keys.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("encrypted to a key that this License Node does not have")]
pub struct UnknownKey;

impl SignedKeySet {
    fn decode(envelope: String) -> anyhow::Result<Self> {
        Ok(Self { keys: KeySet::decode_unverified(envelope.as_bytes())?, envelope })
    }

    /// Returns the active key set, and whether `key-set.json` has it. The file is ahead of a
    /// database that is new, upgraded or restored. Its key set is then stored.
    async fn active(folder: &Path, store: &VendorDatabase) -> anyhow::Result<(Self, bool)> {
        files::check_ownership(folder)?;
        let path = files::key_set_path(folder);
        let in_file = path.exists().then(|| {
            let envelope = file::read_text(&path, KEY_SET_BYTES_MAX)?;
            Self::decode(envelope).with_context(|| format!("{} is damaged", path.display()))
        });
        let stored = key_sets::active(&mut *store.read().await?).await?;
        let in_file = in_file.transpose()?;
        if let Some(in_file) = in_file.as_ref().filter(|_| stored.is_some()) {
            let known = key_sets::all(&mut *store.read().await?).await?;
            ensure!(
                known.iter().any(|envelope| signer_id(envelope) == signer_id(&in_file.envelope)),
                "{} has another root key than {}: use the keys that belong to this database",
                folder.display(),
                store.location()
            );
        }
        match (in_file, stored.map(Self::decode).transpose()?) {
            (None, None) => bail!("{} is missing: copy the folder of keys back", path.display()),
            (None, Some(stored)) => Ok((stored, false)),
            (Some(in_file), Some(stored)) if stored.keys.version >= in_file.keys.version => {
                let is_in_file = in_file.keys == stored.keys;
                Ok((stored, is_in_file))
            }
            (Some(in_file), _) => {
                let mut transaction = store.write(SERVER_ACTOR).await?;
                key_sets::add(&mut transaction, in_file.keys.version, &in_file.envelope).await?;
                transaction.commit().await?;
                Ok((in_file, true))
            }
        }
    }
}

/// Whether `folder` belongs to another License Node than a database with these key sets. That is
/// unknown, and so false, if either has no key set.
pub fn has_other_root(folder: &Path, envelopes: &[String]) -> bool {
    let in_file = file::read_text(&files::key_set_path(folder), KEY_SET_BYTES_MAX);
    let root = in_file.ok().and_then(|envelope| signer_id(&envelope));
    root.is_some()
        && !envelopes.is_empty()
        && envelopes.iter().all(|envelope| signer_id(envelope) != root)
}

/// The id of the root key, as an envelope states it. That is enough to notice a mix-up of folders.
fn signer_id(envelope: &str) -> Option<serde_json::Value> {
    envelope.parse::<serde_json::Value>().ok()?.pointer("/signatures/0/keyid").cloned()
}

impl ActiveVault {
    pub async fn open(folder: PathBuf, store: &VendorDatabase) -> anyhow::Result<Self> {
        let loaded = Mutex::new(Arc::new(Vault::open(&folder, store).await?));
        Ok(Self { folder, loaded })
    }

    /// Returns the keys of the active key set. It reads their files only after a rotation.
    pub async fn get(&self, store: &VendorDatabase) -> anyhow::Result<Arc<Vault>> {
        let active = key_sets::active(&mut *store.read().await?).await?;
        let mut loaded = self.loaded.lock().await;
        if active.as_deref() != Some(loaded.key_set()) {
            *loaded = Arc::new(Vault::open(&self.folder, store).await?);
            tracing::info!(version = loaded.key_set.keys.version, "a new key set is active");
        }
        Ok(Arc::clone(&loaded))
    }
}

impl Vault {
    /// Reads the keys of the active key set, and completes a rotation that was interrupted.
    pub async fn open(folder: &Path, store: &VendorDatabase) -> anyhow::Result<Self> {
        let (key_set, is_in_file) = SignedKeySet::active(folder, store).await?;
        let keys = &key_set.keys;
        let keys_missing = || {
            format!(
                "{} lacks the keys of key set {}: copy the newest keys there, or replace them with \
                 `license-node keys prepare --signing`",
                folder.display(),
                keys.version
            )
        };
        let _lock = files::lock(folder).with_context(keys_missing)?;
        file::restrict_to_owner(folder);
        let is_writable = files::is_writable(folder);
        if is_writable {
            files::promote_staged_keys(folder, keys)?;
        }
        let [entitlement_key, reply_key] =
            files::read_signing_keys(folder, keys).with_context(keys_missing)?;
        ensure!(files::has_private_keys(folder, keys)?, keys_missing());
        if is_writable && !is_in_file {
            file::replace(&files::key_set_path(folder), key_set.envelope.as_bytes())?;
            files::commit_new_files(folder)?;
        }
        let decryption_keys = files::read_decryption_keys(folder)?;
        Ok(Self { entitlement_key, reply_key, decryption_keys, key_set })
    }

    /// Returns the key set that clusters download.
    pub fn key_set(&self) -> &str {
        &self.key_set.envelope
    }

    /// Returns the key set if its version is above `version`.
    pub(crate) fn key_set_newer_than(&self, version: u64) -> Option<String> {
        (self.key_set.keys.version > version).then(|| self.key_set.envelope.clone())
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

    pub fn sign_entitlement(&self, entitlement: &Entitlement) -> anyhow::Result<String> {
        entitlement.validate()?;
        Ok(String::from_utf8(entitlement.sign(&self.entitlement_key))?)
    }

    pub fn certify(&self, cluster: ClusterId, proof_key: PublicKey) -> ClusterCertificate {
        let key_set = self.key_set.envelope.as_bytes();
        ClusterCertificate::issue(cluster, proof_key, &self.entitlement_key, Some(key_set))
    }
}
