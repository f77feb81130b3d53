//! The protocol by which the survivors of a lost quorum become a cluster of their own. It is a
//! two-phase protocol, which the operator's command coordinates:
//!
//! ```text
//!            seal: leave the old cluster          resume: learn who has the newest log
//!  running ──────────────────────────────▶ sealed ──────────────────────────────▶ resumed
//!                                                                                    │
//!                                        finished ◀── has the recovered ledger ──────┘
//! ```
//!
//! A sealed node has no lease and takes no part in Raft, so its log stays as it is. It has
//! a new *generation*, the secret that all messages between members carry, so the lost nodes can
//! never count its vote again. A seal is never undone.
//!
//! A sealed node still grants units with an unlimited autonomy. A rebuild forgets who holds them, so
//! all survivors *renounce* theirs before the first one is resumed.
//!
//! The coordinator stores nothing. It inspects all survivors, [`plan`] says what comes next, and it
//! inspects them again. So a recovery continues after any interruption, and two operators who give
//! the same command do the same.

mod generations;
mod planner;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use leasehold_ledger::command::OperatorOrder;
use leasehold_ledger::id::{Address, ClusterId, Digest, Generation, LogPosition, NodeId};
use leasehold_ledger::{ClosedLease, RecoveryMode};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

pub use generations::GenerationStanding;
pub use planner::{RecoveryPlan, RecoveryRefusal, RecoveryRequest, RecoveryStep, plan};

/// Tells one recovery from another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryId {
    /// The [hash](hash_generation) of the generation that the survivors leave.
    pub generation_hash: Digest,
    pub survivors: BTreeSet<NodeId>,
}

/// What a node records on its disk about its newest recovery.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seal {
    pub recovery: RecoveryId,
    /// This recovery has replaced an unfinished one. A survivor of that one may already run alone,
    /// so votes prove nothing.
    pub needs_rebuild: bool,
    pub closed_lease: Option<ClosedLease>,
    /// `None` until the node is resumed.
    pub choice: Option<RecoveryChoice>,
    pub order: OperatorOrder,
    /// When the node has last served, by the cluster's time of day. Its activity log is lost in the
    /// restart, so the history would take the whole time without a leader for an outage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub served_unix_ms: Option<Range<u64>>,
    /// When the operator has resumed the node, which is the date of the recovery. The node may die
    /// before it writes the ledger, and return after a later recovery.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumed_unix_ms: Option<i64>,
}

/// From whose log the cluster continues, and how.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryChoice {
    pub chosen: NodeId,
    /// The Raft term of the recovered ledger, above that of every survivor.
    pub term: u64,
    pub mode: RecoveryMode,
    pub closed_leases: Vec<ClosedLease>,
}

/// What a survivor reports. Everything from its log includes the entries that are not known to be
/// committed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SurvivorState {
    pub cluster: ClusterId,
    pub generation_hash: Digest,
    pub has_leader: bool,
    pub lost_that_answer: BTreeSet<NodeId>,
    pub term: u64,
    pub last_entry: LogPosition,
    /// Each set of voters, from the last committed one to the end of the log. A joint membership
    /// has two.
    pub voter_sets: Vec<BTreeSet<NodeId>>,
    pub raft_members: BTreeSet<NodeId>,
    /// The ledger's members, with the addresses at which they serve operators.
    pub members: BTreeMap<NodeId, Option<Address>>,
    pub removed: BTreeSet<NodeId>,
    pub state_unix_ms: i64,
    pub takeover_wait_ms: u64,
    pub rebuild_wait_ms: u64,
    pub has_unlimited_autonomy: bool,
    pub unlimited_holders: BTreeSet<NodeId>,
    pub seal: Option<Seal>,
}

/// The version of [`Seal::to_bytes`].
const SEAL_FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct StoredSeal {
    format: u32,
    seal: Seal,
}

impl Seal {
    /// Whether a node whose log ends with `last_entry` has the recovered ledger. No earlier log has
    /// an entry of that term.
    #[must_use]
    pub fn is_finished(&self, last_entry: LogPosition) -> bool {
        self.choice.as_ref().is_some_and(|choice| last_entry.term >= choice.term)
    }

    /// The bytes to store on disk: JSON, so that people can read them.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let json = serde_json::to_vec(&StoredSeal { format: SEAL_FORMAT, seal: self.clone() });
        debug_assert!(json.is_ok(), "lists of names and numbers are always JSON");
        json.unwrap_or_default()
    }

    /// Reads what [`Seal::to_bytes`] wrote. `None` if the bytes are damaged, or of a later format.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let StoredSeal { format, seal } = serde_json::from_slice(bytes).ok()?;
        (format == SEAL_FORMAT).then_some(seal)
    }
}

impl RecoveryId {
    /// The generation that follows `current`. Each survivor computes it, so the secret never
    /// travels. `None` if this recovery is for another generation.
    #[must_use]
    pub fn next_generation(&self, current: Generation) -> Option<Generation> {
        let survivors = self.survivors.iter().flat_map(|node| node.0.to_be_bytes());
        let input: Vec<u8> = current.0.into_iter().chain(survivors).collect();
        (hash_generation(current) == self.generation_hash)
            .then(|| Generation(short_hash("next generation", &input)))
    }
}

/// Stands for a generation where the secret must not be shown.
#[must_use]
pub fn hash_generation(generation: Generation) -> Digest {
    Digest(short_hash("hash of a generation", &generation.0))
}

fn short_hash(purpose: &str, input: &[u8]) -> [u8; 16] {
    let hash = Sha256::new().chain_update(purpose).chain_update(input).finalize();
    std::array::from_fn(|index| hash[index])
}
