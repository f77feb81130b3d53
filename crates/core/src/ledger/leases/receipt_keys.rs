//! Key rotation for receipts. A *receipt* is the token by which a client program proves that it has
//! checked out a license. Any node can verify it, because the keys are in the ledger (the Raft
//! state machine). Nodes cache the keys, and reload them when `catalog_version` rises.
//!
//! The first key comes with the bootstrap of the cluster. After a node is removed, the leader adds
//! a new key, because the removed node knows the earlier ones. It retires the old keys once the
//! receipts made with them have expired.

use serde::{Deserialize, Serialize};

use crate::ledger::{BootstrapConfig, Ledger};
use crate::limits::RECEIPT_KEYS_MAX;

/// The keys with which receipts are verified, in the order in which the keys were made. The last
/// one also authenticates new receipts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredReceiptKeys {
    keys: Vec<NumberedKey>,
    /// A node was removed since the last key was made.
    #[serde(rename = "is_due")]
    is_rotation_due: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct NumberedKey {
    /// The ledger's version that added the key; 0 for the key from the bootstrap.
    number: u64,
    secret: [u8; 32],
}

impl StoredReceiptKeys {
    pub(crate) fn from_bootstrap(config: &BootstrapConfig) -> Self {
        let first_key = NumberedKey { number: 0, secret: config.receipt_key };
        Self { keys: vec![first_key], is_rotation_due: false }
    }

    pub(crate) fn newest_number(&self) -> Option<u64> {
        self.keys.last().map(|key| key.number)
    }

    pub(crate) fn secrets(&self) -> Vec<[u8; 32]> {
        self.keys.iter().map(|key| key.secret).collect()
    }

    /// Asks for a new key, because a removed node knows the newest one.
    pub(crate) fn request_rotation(&mut self) {
        self.is_rotation_due = true;
    }
}

impl Ledger {
    /// Whether a new key is needed, because a removed node knows the newest one, and there is room
    /// for another.
    #[must_use]
    pub fn needs_new_receipt_key(&self) -> bool {
        self.receipt_keys.is_rotation_due && self.receipt_keys.keys.len() < RECEIPT_KEYS_MAX
    }

    pub(crate) fn has_old_receipt_keys(&self) -> bool {
        self.receipt_keys.keys.len() > 1
    }

    /// Adds `secret` as the newest key, if a new key is needed.
    pub(crate) fn rotate_receipt_key(&mut self, secret: [u8; 32]) {
        if self.needs_new_receipt_key() {
            let number = self.version();
            debug_assert!(
                self.receipt_keys.newest_number() < Some(number),
                "key {number} already exists"
            );
            self.receipt_keys.keys.push(NumberedKey { number, secret });
            self.receipt_keys.is_rotation_due = false;
            self.catalog_version += 1;
        }
    }

    /// Deletes the keys whose number is below `before`. The newest key is never deleted.
    pub(crate) fn retire_keys(&mut self, before: u64) {
        let newest = self.receipt_keys.newest_number();
        let keys = &mut self.receipt_keys.keys;
        let count_before = keys.len();
        keys.retain(|key| key.number >= before || Some(key.number) == newest);
        if keys.len() < count_before {
            self.catalog_version += 1;
        }
    }
}
