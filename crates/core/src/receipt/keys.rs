//! The secret keys of receipts. Receipts are made with the newest key. Older keys are only used to
//! check receipts.

use std::fmt;

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use super::{Receipt, ReceiptError};
use crate::id::ClusterId;
use crate::time::Moment;

/// A key that makes and checks the receipts of one cluster. It is built once and kept, because it
/// holds the part of the HMAC that is the same for all receipts. Then the MAC of a receipt with one
/// line costs only three SHA-256 blocks.
#[derive(Clone)]
pub struct ReceiptKey {
    pub(super) id: u8,
    pub(super) prefixed_mac: Hmac<Sha256>,
}

/// All keys that may have made a cluster's valid receipts. After the removal of a node, the cluster
/// makes a new key, so that the removed node can't make receipts. Older keys check receipts until
/// the last one made with them has expired.
#[derive(Clone, Debug, Default)]
pub struct ReceiptKeyring {
    /// The newest last.
    entries: Vec<KeyringEntry>,
}

#[derive(Clone)]
struct KeyringEntry {
    key: ReceiptKey,
    secret: [u8; 32],
    /// Receipts issued from this moment on are made with this key, or with a later one.
    since: Moment,
}

impl ReceiptKey {
    /// The key of `cluster`, whose `secret` the ledger holds.
    #[must_use]
    pub fn new(cluster: ClusterId, secret: &[u8; 32]) -> Self {
        let mut keyed = Hmac::new_from_slice(secret).expect("HMAC takes a key of any length");
        // The prefix is exactly one SHA-256 block. So it is hashed here, and not again for each
        // receipt.
        let mut prefix = [0; 64];
        prefix[..DOMAIN_SEPARATOR.len()].copy_from_slice(DOMAIN_SEPARATOR);
        prefix[64 - 16..].copy_from_slice(&cluster.0);
        keyed.update(&prefix);
        let mut key = Self { id: 0, prefixed_mac: keyed };
        // The key's id is the first byte of a MAC over `key id`. That can't be the MAC of a
        // receipt, because a receipt begins with its version.
        key.id = key.mac_over(b"key id").finalize().into_bytes()[0];
        key
    }

    /// A byte that is derived from the secret and is part of each receipt. With it, a receipt that
    /// was made with another key can be told from a forged one.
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

/// Begins the text under each MAC, so that a MAC that is made for another purpose with the same
/// secret is never valid here.
const DOMAIN_SEPARATOR: &[u8; 20] = b"leasehold receipt v1";

impl fmt::Debug for ReceiptKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReceiptKey").field("id", &self.id).finish_non_exhaustive()
    }
}

impl ReceiptKeyring {
    /// Replaces the keys by those of `cluster` with these `secrets`, the newest last.
    pub fn update(&mut self, cluster: ClusterId, secrets: &[[u8; 32]], now: Moment) {
        let before = std::mem::take(&mut self.entries);
        self.entries.extend(secrets.iter().map(|secret| {
            let known = before.iter().find(|known| known.secret == *secret);
            known.cloned().unwrap_or_else(|| KeyringEntry {
                key: ReceiptKey::new(cluster, secret),
                secret: *secret,
                // Some receipts of this millisecond may already be under the previous key.
                since: if before.is_empty() { Moment::default() } else { now + 1 },
            })
        }));
    }

    /// The key that makes receipts; `None` before any is known.
    #[must_use]
    pub fn newest(&self) -> Option<&ReceiptKey> {
        self.entries.last().map(|known| &known.key)
    }

    /// The key for a receipt that was issued at this moment. If an engine repeats its request, the
    /// grantor makes the receipt again with this key, so that it is the same.
    #[must_use]
    pub fn key_at(&self, issued: Moment) -> Option<&ReceiptKey> {
        let known = self.entries.iter().rev().find(|known| known.since <= issued);
        known.or(self.entries.first()).map(|known| &known.key)
    }

    /// Whether this receipt, which [`ReceiptKeyring::open`] has accepted, is under the newest key.
    #[must_use]
    pub fn uses_newest_key(&self, bytes: &[u8]) -> bool {
        self.entries.len() == 1
            || self.newest().is_some_and(|key| Receipt::open(bytes, key).is_ok())
    }

    /// Reads a receipt that an engine shows, whichever of the keys it is under.
    ///
    /// # Errors
    /// If the receipt is under none of the keys: the error of [`Receipt::open`] with the newest.
    pub fn open(&self, bytes: &[u8]) -> Result<Receipt, ReceiptError> {
        let mut refusal = ReceiptError::Forged;
        for (age, known) in self.entries.iter().rev().enumerate() {
            match Receipt::open(bytes, &known.key) {
                Ok(receipt) => return Ok(receipt),
                Err(error) if age == 0 => refusal = error,
                Err(_) => {}
            }
        }
        Err(refusal)
    }
}

impl fmt::Debug for KeyringEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Known").field("key", &self.key).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{AllocationId, CheckoutId, ClientId, Epoch, NodeId, PoolId};
    use crate::receipt::{ReceiptLine, ReceiptLines};
    use crate::units::Units;

    #[test]
    fn all_keys_check_receipts_and_the_newest_one_makes_them() {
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

    /// The answer to a repeated request must be the same to the byte. Otherwise the engine would
    /// think that it had got a second checkout, and would give that back.
    #[test]
    fn a_receipt_that_is_made_again_keeps_its_key_after_a_change_of_keys() {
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
