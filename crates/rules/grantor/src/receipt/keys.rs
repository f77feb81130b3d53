//! HMAC keys for receipts, and a keyring for key rotation. A *receipt* is the token that an engine
//! (a client program) holds as proof of its checkout.
//!
//! The secrets are replicated to all nodes, so any node can verify any receipt. New receipts use
//! the newest key. Older keys remain for the receipts that were issued with them.

use std::fmt;

use hmac::{Hmac, KeyInit, Mac};
use leasehold_ledger::id::ClusterId;
use leasehold_ledger::time::Moment;
use sha2::Sha256;

use super::{Receipt, ReceiptError};

/// A key that signs and verifies the receipts of one cluster. Build it once and reuse it: it caches
/// the HMAC state after the prefix that all receipts share. The MAC of the shortest receipt, for a
/// single feature, then costs only three SHA-256 blocks.
#[derive(Clone)]
pub struct ReceiptKey {
    pub(super) id: u8,
    pub(super) prefixed_mac: Hmac<Sha256>,
}

/// All keys that may have signed a cluster's valid receipts. After a node is removed, the cluster
/// rotates the key, so that the removed node can't forge receipts. An old key stays until the last
/// receipt signed with it has expired.
#[derive(Clone, Debug, Default)]
pub struct ReceiptKeyring {
    /// Oldest first.
    entries: Vec<KeyringEntry>,
}

#[derive(Clone)]
struct KeyringEntry {
    key: ReceiptKey,
    secret: [u8; 32],
    /// Receipts issued from this moment on are signed with this key, or with a later one.
    since: Moment,
}

impl ReceiptKey {
    /// The key of `cluster`, whose `secret` is stored in the replicated ledger.
    #[must_use]
    pub fn new(cluster: ClusterId, secret: &[u8; 32]) -> Self {
        let mut prefixed_mac =
            Hmac::new_from_slice(secret).expect("HMAC takes a key of any length");
        // The prefix is exactly one SHA-256 block. So it is hashed here, and not again for each
        // receipt.
        let mut prefix = [0; SHA256_BLOCK_BYTES];
        prefix[..DOMAIN_SEPARATOR.len()].copy_from_slice(DOMAIN_SEPARATOR);
        prefix[SHA256_BLOCK_BYTES - cluster.0.len()..].copy_from_slice(&cluster.0);
        prefixed_mac.update(&prefix);
        let mut key = Self { id: 0, prefixed_mac };
        // The key's id is the first byte of a MAC over `key id`. That can't be the MAC of a
        // receipt, because a receipt begins with its version.
        key.id = key.mac_over(b"key id").finalize().into_bytes()[0];
        key
    }

    /// A byte that is derived from the secret and is part of each receipt. With it, a receipt that
    /// was signed with another key can be distinguished from a forged one.
    #[must_use]
    pub fn id(&self) -> u8 {
        self.id
    }

    pub(super) fn mac_over(&self, body: &[u8]) -> Hmac<Sha256> {
        let mut mac = self.prefixed_mac.clone();
        mac.update(body);
        mac
    }
}

const SHA256_BLOCK_BYTES: usize = 64;

/// The start of each MAC's input, so that a MAC that is computed for another purpose with the same
/// secret is never valid here.
const DOMAIN_SEPARATOR: &[u8; 20] = b"leasehold receipt v1";

impl fmt::Debug for ReceiptKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReceiptKey").field("id", &self.id).finish_non_exhaustive()
    }
}

impl ReceiptKeyring {
    /// Replaces the keys by those of `cluster` with these `secrets`, oldest first. A key that is
    /// already in the keyring keeps its `since` time.
    pub fn update(&mut self, cluster: ClusterId, secrets: &[[u8; 32]], now: Moment) {
        let old_entries = std::mem::take(&mut self.entries);
        self.entries.extend(secrets.iter().map(|secret| {
            let existing = old_entries.iter().find(|entry| entry.secret == *secret);
            existing.cloned().unwrap_or_else(|| KeyringEntry {
                key: ReceiptKey::new(cluster, secret),
                secret: *secret,
                // The first keys apply from the beginning. A later key applies from the next
                // millisecond, because some receipts of this one may already be signed with the
                // previous key.
                since: if old_entries.is_empty() { Moment::default() } else { now + 1 },
            })
        }));
    }

    /// The key that signs new receipts. `None` while the keyring is empty.
    #[must_use]
    pub fn newest(&self) -> Option<&ReceiptKey> {
        self.entries.last().map(|entry| &entry.key)
    }

    /// The key for a receipt that was issued at this moment. If an engine retries its request, the
    /// node rebuilds the receipt with this key, so that the bytes are the same. If that key has
    /// been retired, this returns the oldest remaining one.
    #[must_use]
    pub fn key_at(&self, issued: Moment) -> Option<&ReceiptKey> {
        let entry = self.entries.iter().rev().find(|entry| entry.since <= issued);
        entry.or(self.entries.first()).map(|entry| &entry.key)
    }

    /// Whether this receipt, which [`ReceiptKeyring::open`] has accepted, uses the newest key.
    #[must_use]
    pub fn uses_newest_key(&self, bytes: &[u8]) -> bool {
        self.entries.len() == 1
            || self.newest().is_some_and(|key| Receipt::open(bytes, key).is_ok())
    }

    /// Verifies and parses a receipt that an engine presents. Tries each key, newest first.
    ///
    /// # Errors
    /// If no key verifies the receipt: the error of [`Receipt::open`] with the newest key.
    pub fn open(&self, bytes: &[u8]) -> Result<Receipt, ReceiptError> {
        let mut newest_key_error = ReceiptError::Forged;
        for (index, entry) in self.entries.iter().rev().enumerate() {
            match Receipt::open(bytes, &entry.key) {
                Ok(receipt) => return Ok(receipt),
                Err(error) if index == 0 => newest_key_error = error,
                Err(_) => {}
            }
        }
        Err(newest_key_error)
    }
}

impl fmt::Debug for KeyringEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyringEntry").field("key", &self.key).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::receipt::{ReceiptLine, ReceiptLines};
    use leasehold_ledger::id::{AllocationId, CheckoutId, ClientId, Epoch, NodeId, PoolId};
    use leasehold_ledger::units::Units;

    #[test]
    fn all_keys_verify_receipts_and_the_newest_one_signs_them() {
        let cluster = ClusterId([1; 16]);
        let secrets = [[7; 32], [8; 32], [9; 32]];
        let line =
            ReceiptLine { pool: PoolId(1), allocation: AllocationId(2), units: Units::from(3_u32) };
        let receipt = Receipt {
            checkout: CheckoutId::new(Epoch(3), 4),
            node: NodeId(5),
            epoch: Epoch(3),
            issued_ms: 6,
            client: ClientId(7),
            lines: ReceiptLines::new(vec![line]).unwrap(),
            tag: Default::default(),
        };
        let keys = |secrets: &[[u8; 32]]| {
            let mut keys = ReceiptKeyring::default();
            keys.update(cluster, secrets, Moment(5));
            keys
        };
        for secret in &secrets {
            let sealed = receipt.seal(&ReceiptKey::new(cluster, secret));
            assert_eq!(keys(&secrets).open(&sealed).as_ref(), Ok(&receipt), "{secret:?}");
        }
        let sealed = receipt.seal(keys(&secrets).newest().unwrap());
        assert_eq!(keys(&secrets[2..]).open(&sealed).as_ref(), Ok(&receipt));
        assert!(keys(&secrets[..2]).open(&sealed).is_err());
        assert!(keys(&[]).open(&sealed).is_err());
    }

    /// The response to a retry must be byte-identical. Otherwise the engine would take it for a
    /// second checkout, and would check that in.
    #[test]
    fn a_rebuilt_receipt_keeps_its_key_after_a_key_rotation() {
        let cluster = ClusterId([1; 16]);
        let mut keys = ReceiptKeyring::default();
        keys.update(cluster, &[[7; 32]], Moment(100));
        let first = keys.key_at(Moment(0)).unwrap().id();
        keys.update(cluster, &[[7; 32], [8; 32]], Moment(200));
        let second = keys.newest().unwrap().id();
        assert_ne!(first, second);
        for (issued, expected) in [(0, first), (200, first), (201, second)] {
            assert_eq!(keys.key_at(Moment(issued)).unwrap().id(), expected, "{issued}");
        }
        keys.update(cluster, &[[8; 32]], Moment(300));
        assert_eq!(keys.key_at(Moment(0)).unwrap().id(), second, "the first one is retired");
    }
}
