//! Names and numbers that identify things. Input is parsed once, when it arrives, into these types,
//! which can't hold an invalid value. The ids that are also used outside of nodes are in
//! [`leasehold_types`].

pub use leasehold_types::names::{
    Address, ClientId, ClusterId, FeatureId, InvalidId, NodeId, NodeName, SetName, ShortText,
    SiteName, Url,
};
use leasehold_types::{bytes16, number};
use serde::{Deserialize, Serialize};

number! {
    /// One opening of a node's lease. The ledger assigns the number, which rises and is never
    /// reused.
    Epoch(u64)
}
number! {
    /// Units of one pool that the ledger has given to one node. The ledger assigns the number and
    /// never reuses it.
    AllocationId(u64)
}
number! {
    /// One feature of one license set. The ledger assigns the number when an entitlement first
    /// lists this feature in this set, and never reuses it.
    PoolId(u32)
}

bytes16! {
    /// A cluster's secret id, made at random when the cluster is founded. Every message between its
    /// nodes carries it, and nothing outside of the cluster learns it.
    Generation
}
bytes16! {
    /// A data directory's id, made at random with the directory. A node that lost its disk comes
    /// back with a new id. So the other nodes can tell that it no longer knows its Raft votes.
    Incarnation
}
bytes16! {
    /// One run of a node's program. The id is made at random when the program starts.
    ProcessId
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
    /// One run of an engine's program. The engine makes the id at random when it starts.
    EngineId
}
bytes16! {
    /// An engine's id for one checkout request. A repeated request gets the same answer.
    RequestId
}

/// 32 random bytes that no log may show.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(pub [u8; 32]);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret(***)")
    }
}

impl CheckoutId {
    /// The id of the checkout with the number `counter` in `epoch`.
    #[must_use]
    pub fn new(epoch: Epoch, counter: u64) -> Self {
        Self((u128::from(epoch.0) << 64 | u128::from(counter)).to_be_bytes())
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
