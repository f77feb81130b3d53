//! Newtypes for the ids of a cluster. Input is parsed once, when it arrives, into these types,
//! which can't hold an invalid value. The ids that are also used without this crate are defined in
//! [`leasehold_types`] and re-exported here.
//!
//! Counters (`number!`) are assigned by the *ledger*, the Raft state machine that records which
//! node may grant how many license units. The other ids (`bytes16!`) are 16 bytes long. An
//! *engine* is a client program that checks out licenses.

use std::ops::Range;

use leasehold_types::{bytes16, number};
use serde::{Deserialize, Serialize};

pub use leasehold_types::names::{
    Address, ClientId, ClusterId, FeatureId, Generation, Incarnation, InvalidId, NodeId, NodeName,
    ProcessId, SetName, ShortText, SiteName, TenantName, Url,
};

number! {
    /// Identifies one lease of a node, and serves as its fencing token. The ledger assigns a higher
    /// number each time that a lease is opened, and never reuses one.
    Epoch(u64)
}
number! {
    /// An *allocation*: units of one pool that the ledger has given to one node. The ledger assigns
    /// the number and never reuses it.
    AllocationId(u64)
}
number! {
    /// A *pool*: the units of one feature of one license set. The ledger assigns the number when an
    /// entitlement (the vendor's signed list of licenses) first lists this feature in this set, and
    /// never reuses it.
    ///
    /// The two highest bits mark pools that come from the [policy](crate::policy):
    ///
    /// ```text
    /// 0 0 number                            a whole license pool; in a draw, its shared units
    /// 0 1 whole pool (22 bits) slot (8)     a reserved part of a license pool
    /// 1 number                              the permits of a cap
    /// ```
    PoolId(u32)
}
number! {
    /// A tenant. The ledger assigns the number, and never gives it to another name.
    TenantId(u32)
}

bytes16! {
    /// A checkout's id. It consists of the epoch in which the checkout was granted, and a counter,
    /// so it is unique in the cluster.
    CheckoutId
}
bytes16! {
    /// A hash of every command that a ledger has applied and of the outcomes: equal at all replicas
    /// that have applied the same number of commands.
    Digest
}
bytes16! {
    /// One run of an engine's program. The engine generates the id at random when it starts.
    EngineId
}
bytes16! {
    /// The idempotency key of a checkout request. The engine chooses it, and a retry with the same
    /// id gets the same response.
    RequestId
}

/// 32 secret random bytes. `Debug` redacts them, so that they can't end up in a log.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(pub [u8; 32]);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret(***)")
    }
}

/// The id of a Raft log entry, in openraft's order. One term can have several leaders, and the one
/// with the higher id deposes the other. So term and index alone don't say which log is newer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPosition {
    pub term: u64,
    pub leader: u64,
    pub index: u64,
}

impl TenantId {
    /// The call began without a policy.
    pub const NONE: Self = Self(0);
    /// The tenant `default`.
    pub const DEFAULT: Self = Self(1);
    const UNDECLARED_BIT: u32 = 1 << 31;

    /// The account for this tenant's usage by calls that named an undeclared tenant.
    #[must_use]
    pub fn undeclared_account(self) -> Self {
        Self(self.0 | Self::UNDECLARED_BIT)
    }

    /// The tenant to which this account belongs.
    #[must_use]
    pub fn owner(self) -> Self {
        Self(self.0 & !Self::UNDECLARED_BIT)
    }
}

impl PoolId {
    const PERMITS_BIT: u32 = 1 << 31;
    const PART_BIT: u32 = 1 << 30;
    const SLOT_BITS: u32 = 8;
    /// The ids that the reserved parts of all pools may have.
    pub const ALL_PARTS: Range<Self> = Self(Self::PART_BIT)..Self(Self::PERMITS_BIT);
    pub(crate) const PERMIT_NUMBER_MAX: u32 = Self::PERMITS_BIT - 1;

    pub fn of_permits(number: u32) -> Self {
        Self(Self::PERMITS_BIT | number)
    }

    #[must_use]
    pub fn is_permits(self) -> bool {
        self.0 & Self::PERMITS_BIT != 0
    }

    #[must_use]
    pub fn is_part(self) -> bool {
        self.0 & (Self::PERMITS_BIT | Self::PART_BIT) == Self::PART_BIT
    }

    /// Whether the pool is one of the entitlement, and not of the policy.
    #[must_use]
    pub fn is_whole(self) -> bool {
        self.0 < Self::PART_BIT
    }

    /// The pool that a reserved part belongs to. Any other pool is returned as it is.
    #[must_use]
    pub fn whole(self) -> Self {
        if self.is_part() { Self((self.0 ^ Self::PART_BIT) >> Self::SLOT_BITS) } else { self }
    }

    /// The ids that parts of this pool may have. There are none if its number exceeds 22 bits.
    #[must_use]
    pub fn parts(self) -> Range<Self> {
        if self.0 >= Self::PART_BIT >> Self::SLOT_BITS {
            return self..self;
        }
        let first = Self::PART_BIT | self.0 << Self::SLOT_BITS;
        Self(first)..Self(first + (1 << Self::SLOT_BITS))
    }
}

impl CheckoutId {
    /// The id of the checkout with the number `counter` in `epoch`.
    #[must_use]
    pub fn new(epoch: Epoch, counter: u64) -> Self {
        Self((u128::from(epoch.0) << 64 | u128::from(counter)).to_be_bytes())
    }

    /// The id of the checkout that the same node grants `count` checkouts later, in the same epoch.
    pub fn after(self, count: usize) -> Self {
        Self(u128::from_be_bytes(self.0).wrapping_add(count as u128).to_be_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_read_back_from_its_text() {
        let id = CheckoutId::new(Epoch(7), 9);
        assert_eq!(id.to_string().parse::<CheckoutId>().unwrap(), id);
        for bad in ["", "12", &"g".repeat(32), &"+".repeat(32)] {
            assert!(bad.parse::<CheckoutId>().is_err(), "{bad}");
        }
    }
}
