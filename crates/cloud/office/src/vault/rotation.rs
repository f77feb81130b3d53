//! Key rotation in three steps, so that the root key can stay on a machine without a network:
//!
//! 1. [`prepare`] makes new keys beside the active ones, and a request with their public halves.
//! 2. [`KeyRequest::sign`] needs only the request and the root key.
//! 3. [`activate`] checks the result and stores it. That commit changes the keys of all servers.
//!
//! Clusters would reject a key set from another root, or with a version that they know, and then
//! every reply. So steps 2 and 3 check the root, and step 3 checks the version.

use std::path::Path;

use anyhow::{Context, ensure};
use ed25519_dalek::SigningKey;
use leasehold_types::entitlement::key_id;
use leasehold_types::exchange::{KeySet, PublicKey};
use leasehold_types::limits::KEY_SETS_SKIPPED_MAX;
use serde::{Deserialize, Serialize};

use super::{SignedKeySet, Vault, files};
use crate::event::Activity;
use crate::store::{VendorDatabase, events, key_sets};

/// How many versions are skipped if this database may have lost some key sets.
const LOST_VERSIONS_MAX: u64 = 20;
/// A reported version that is further ahead is ignored. Otherwise, one cluster could push the next
/// version beyond what the others accept.
const REPORTED_LEAD_MAX: u64 = KEY_SETS_SKIPPED_MAX / 10;

/// The file that goes to the offline machine. It has no secret.
#[derive(Serialize, Deserialize)]
pub struct KeyRequest {
    pub key_set: KeySet,
    root: ExpectedRoot,
}

/// The file that comes back.
#[derive(Serialize, Deserialize)]
pub struct SignedKeyRequest {
    signed_key_set: String,
    root: PublicKey,
}

/// How to recognize the key that clusters trust.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum ExpectedRoot {
    Key(PublicKey),
    /// Without `root.public.pem`, the root is the key that has signed this key set.
    SignerOf(String),
}

impl ExpectedRoot {
    fn read(folder: &Path, active: &SignedKeySet) -> anyhow::Result<Self> {
        let root = files::read_root(folder)?;
        Ok(root.map_or_else(|| Self::SignerOf(active.envelope.clone()), Self::Key))
    }

    fn check(&self, key: PublicKey) -> anyhow::Result<()> {
        let given = key_id(&key.0);
        match self {
            Self::Key(root) => ensure!(
                *root == key,
                "key {given} is not the root key: clusters trust key {}, as root.public.pem says",
                key_id(&root.0)
            ),
            Self::SignerOf(envelope) => ensure!(
                KeySet::open(envelope.as_bytes(), &[key.0], 0).is_ok(),
                "key {given} is not the root key, which has signed the active key set. If clusters \
                 do trust it, copy its public key to keys/root.public.pem, and begin again"
            ),
        }
        Ok(())
    }
}

impl KeyRequest {
    pub fn sign(&self, root_key: &SigningKey) -> anyhow::Result<SignedKeyRequest> {
        let root = PublicKey(root_key.verifying_key().to_bytes());
        self.root.check(root)?;
        let signed_key_set = String::from_utf8(self.key_set.sign(root_key))?;
        Ok(SignedKeyRequest { signed_key_set, root })
    }
}

/// Makes a new key for reports and, with `replaces_signing_keys`, new keys for entitlements and
/// replies. The keys of an earlier request that was never activated are deleted.
pub async fn prepare(
    folder: &Path,
    store: &VendorDatabase,
    replaces_signing_keys: bool,
) -> anyhow::Result<KeyRequest> {
    let (active, _) = SignedKeySet::active(folder, store).await?;
    let mut snapshot = store.read().await?;
    let max = active.keys.version + REPORTED_LEAD_MAX;
    let known = key_sets::highest_known_version(&mut snapshot, max).await?;
    let may_be_incomplete = key_sets::may_be_incomplete(&mut snapshot).await?;
    drop(snapshot);
    let version = known + 1 + if may_be_incomplete { LOST_VERSIONS_MAX } else { 0 };

    let _lock = files::lock(folder)?;
    files::promote_staged_keys(folder, &active.keys)?;
    let signing_keys = if replaces_signing_keys {
        files::stage_signing_keys(folder)?
    } else {
        // A later key set may have replaced these keys because they were stolen.
        ensure!(
            known == active.keys.version && files::read_signing_keys(folder, &active.keys).is_ok(),
            "{} lacks the signing keys of key set {known}: copy the newest keys there, or replace \
             them with --signing",
            folder.display()
        );
        active.keys.signing.clone()
    };
    let exchange_key = files::generate_exchange_key(folder, version)?;
    files::commit_new_files(folder)?;
    let key_set = KeySet::new(version, signing_keys, vec![exchange_key]);
    Ok(KeyRequest { key_set, root: ExpectedRoot::read(folder, &active)? })
}

/// Makes a signed key set the active one, and returns its version. Repeating this is harmless.
pub async fn activate(
    folder: &Path,
    store: &VendorDatabase,
    signed: &SignedKeyRequest,
    actor: &str,
) -> anyhow::Result<u64> {
    let SignedKeyRequest { signed_key_set: envelope, root } = signed;
    let (active, _) = SignedKeySet::active(folder, store).await?;
    ExpectedRoot::read(folder, &active)?.check(*root)?;
    let keys = KeySet::open(envelope.as_bytes(), &[root.0], 0)?;
    let version = keys.version;
    if *envelope != active.envelope {
        let _lock = files::lock(folder)?;
        let has_keys = files::has_private_keys(folder, &keys)?;
        let mut transaction = store.write(actor).await?;
        let max = active.keys.version + REPORTED_LEAD_MAX;
        let known = key_sets::highest_known_version(&mut transaction, max).await?;
        ensure!(
            version > known,
            "key set {version} is too old, because clusters may have key set {known}: begin again \
             with `license-node keys prepare`"
        );
        ensure!(
            has_keys,
            "{} lacks the private keys of key set {version}: sign the request of the last \
             `license-node keys prepare` in this folder",
            folder.display()
        );
        key_sets::add(&mut transaction, version, envelope).await?;
        events::record(&mut transaction, None, &Activity::KeysActivated { version }).await?;
        transaction.commit().await?;
    }
    // Gives the new keys their final names, and writes `key-set.json`.
    Vault::open(folder, store)
        .await
        .context("the key set is active, but its files are not ready")?;
    Ok(version)
}

/// Does all three steps on one machine. A wrong root changes no file.
pub async fn rotate(
    folder: &Path,
    store: &VendorDatabase,
    root: &SigningKey,
    replaces_signing_keys: bool,
    actor: &str,
) -> anyhow::Result<u64> {
    let (active, _) = SignedKeySet::active(folder, store).await?;
    ExpectedRoot::read(folder, &active)?.check(PublicKey(root.verifying_key().to_bytes()))?;
    let request = prepare(folder, store, replaces_signing_keys).await?;
    activate(folder, store, &request.sign(root)?, actor).await
}
