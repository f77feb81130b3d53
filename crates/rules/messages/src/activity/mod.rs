//! The activity stream: what each node has seen of calls, as a log that the leader tails.
//!
//! No node alone knows what happened to a call. A caller that one node denies may get its license at
//! the next, and a running call moves between nodes. So each grantor only logs what it sees, and
//! the leader's recorder merges the logs by time.
//!
//! ```text
//!  grantor ─▶ ActivityLog ──ActivityPage──▶ recorder ─▶ history, health, outages
//!     ▲                                        │
//!     └──── ActivityRequest: cursor, verdicts ─┘
//! ```
//!
//! The log is in memory, and granting never waits for it. Times are on the node's steady clock.

mod recent_calls;

use core::net::IpAddr;
use std::collections::BTreeMap;
use std::sync::Arc;

use leasehold_ledger::id::{
    CheckoutId, Epoch, FeatureId, NodeId, PoolId, ProcessId, RequestId, ShortText, SiteName,
    TenantId,
};
use leasehold_ledger::is_default;
use leasehold_ledger::policy::PolicyRule;
use leasehold_types::limits::WAIT_MS_MAX;
use serde::{Deserialize, Serialize};

use crate::{Cause, DenialKind, FeatureUnits};

pub use recent_calls::{CallQueue, RecentCalls};

/// A denied caller went without a license if no node grants its request id within this time after
/// its last denial. Clients retry after 5 s at the latest.
pub const RETRY_WINDOW_MS: u64 = 10_000;
/// A caller waits for a minute at most. If no verdict has come in twice that time, none will come
/// until there is a leader.
pub const MAX_UNDECIDED_MS: u64 = 2 * WAIT_MS_MAX;
/// If a hedged request waits at two nodes and both grant it, the engine returns the *surplus* grant within this time.
pub const SURPLUS_GRANT_MS: u64 = 250;
/// Grants are logged in batches, and the clocks of nodes are aligned only within a round trip.
pub const GRANT_TIME_PRECISION_MS: u64 = 100;

/// The length of the window. It moves in whole minutes, so it is up to a minute longer.
pub const HEALTH_WINDOW_S: u64 = 600;

/// A shorter time without service is not recorded, because the last seconds of a process that is
/// killed are not known.
pub const MIN_OUTAGE_S: u64 = 5;

/// A 64-bit fingerprint of a request id or of a checkout id. The log has one for each grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct CallKey(pub u64);

impl CallKey {
    /// Fibonacci hashing of the upper half. Ids that count up in the lower half never collide.
    #[must_use]
    pub fn from_bytes(id: [u8; 16]) -> Self {
        let halves = id.as_chunks::<8>().0.iter().map(|half| u64::from_be_bytes(*half));
        Self(halves.fold(0, |key, half| key.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ half))
    }
}

impl From<RequestId> for CallKey {
    fn from(request: RequestId) -> Self {
        Self::from_bytes(request.0)
    }
}

impl From<CheckoutId> for CallKey {
    fn from(checkout: CheckoutId) -> Self {
        Self::from_bytes(checkout.0)
    }
}

/// The two ways in which licensing fails a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CallFailure {
    /// A running call lost its license. Its key is that of the checkout.
    LostLicense,
    /// A caller was denied. Its key is that of the request.
    Denied,
}

/// A denied caller, or a call that lost its license.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallRecord {
    pub failure: CallFailure,
    pub key: CallKey,
    /// Where and when it was first seen. The time is on that node's wall clock.
    pub node: NodeId,
    pub site: SiteName,
    pub unix_ms: i64,
    /// The name in the engine's certificate, or else its address. Empty if it is not known.
    pub client: ShortText,
    pub address: Option<IpAddr>,
    pub lines: Vec<FeatureUnits>,
    /// What the engine was told last. `None`: no request reached a node.
    pub reason: Option<DenialKind>,
    /// The feature that the reason is about, and its units at that moment.
    pub feature: Option<FeatureId>,
    pub units_in_use: u64,
    pub units_frozen: u64,
    pub units_entitled: u64,
    pub denial_count: u32,
    pub outcome: CallOutcome,
    #[serde(default, skip_serializing_if = "is_default")]
    pub tenant: TenantId,
    /// Set if the policy or an eviction is the cause. At a cap, the units are those of the tenant.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rule: Option<PolicyRule>,
    /// The cap or reservation in `rule` was not really full: a failed node held a part of it, or the policy
    /// leaves the tenant no unit at all.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_below_limit: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub cause: Option<Cause>,
    /// The checkout expired at a healthy node, and no engine has missed it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_abandoned: bool,
    /// The engine had a fallback for this checkout. Its denial shows a lack of units, but no caller went without.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_optional: bool,
    /// For an expiry: a fingerprint of the engine process, if the node has stopped hearing from it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent_process: Option<CallKey>,
}

impl CallRecord {
    /// Whether operators have asked for this failure, by a full cap, a reservation or an eviction, or the engine
    /// has allowed for it. A denial by an access rule is not intended: either the policy or the engine has a mistake.
    #[must_use]
    pub fn is_intended(&self) -> bool {
        match self.rule {
            _ if self.is_optional => true,
            Some(PolicyRule::CapReached | PolicyRule::ReservedForOthers) => !self.is_below_limit,
            Some(PolicyRule::Evicted | PolicyRule::TooOld) => true,
            Some(PolicyRule::TenantNotAllowed | PolicyRule::FeatureNotAllowed) | None => false,
        }
    }

    /// Whether the call is only listed, and does not count as harm.
    #[must_use]
    pub fn is_harmless(&self) -> bool {
        self.is_intended() || self.is_abandoned
    }

    /// The feature under which the call is counted, so that a sum over features has it once.
    #[must_use]
    pub fn counted_feature(&self) -> Option<&FeatureId> {
        self.feature.as_ref().or(self.lines.first().map(|line| &line.feature))
    }
}

/// The verdict on a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CallOutcome {
    Undecided,
    WentWithout,
    /// A node granted the request this many milliseconds after its first denial.
    GrantedAfterMs(u64),
    /// The call was running, and lost its license. A denial of its new checkout gets this, too.
    LostLicense,
    /// The nodes can't tell.
    Unknown,
}

/// How a node knows of a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Evidence {
    /// The node denied a checkout. Another node, or a retry, may still grant it.
    // Stored checkpoints of the recorder may have the other name.
    #[serde(alias = "RetryableUnderNewId")]
    Retryable,
    /// The node denied a checkout or a renewal for a reason that no retry changes.
    Final,
    /// The node can't tell whether a call was running: the checkout has expired, which it also does
    /// if only its check-in was lost, or its receipt is not from this cluster.
    Unconfirmed,
    /// The engine has reported a failure that happened so long ago.
    Reported { age_ms: u64 },
}

/// What a node may do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStanding {
    /// It can grant new checkouts of some feature, if units are free.
    pub is_serving: bool,
    /// Its lease is valid. Otherwise other nodes may have taken over its checkouts.
    pub is_leased: bool,
}

/// An entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Activity {
    /// The node's calls use this many units of the pool from now on.
    InUse {
        pool: PoolId,
        units: u64,
    },
    Standing(NodeStanding),
    /// The lease has ended, and the node has forgotten its checkouts. They may continue anywhere.
    CallsDropped,
    /// Calls may have failed in this way, but the node can't tell which.
    Uncertain(CallFailure),
    /// The node granted these requests. Their checkouts have consecutive ids.
    Granted {
        first_checkout: CheckoutId,
        requests: Vec<CallKey>,
    },
    /// The request waits in the node's queue, for at most `wait_ms`.
    Waiting {
        request: CallKey,
        wait_ms: u64,
    },
    Failed {
        call: Arc<CallRecord>,
        evidence: Evidence,
    },
    /// The request was denied again, so many times, for the same reason as in the last second.
    DeniedAgain {
        request: CallKey,
        times: u32,
    },
    /// The request replaces a lost license, so it stands for no new caller.
    Replacement {
        request: CallKey,
    },
    /// The checkout continues here, for a receipt of node `from`.
    TakenOver {
        checkout: CheckoutId,
        from: NodeId,
    },
    /// The checkout continues here, and node `at` still has a stale copy of it.
    Duplicated {
        checkout: CheckoutId,
        at: NodeId,
    },
    /// The node has stopped as planned, and this lease was its last.
    Stopped {
        epoch: Epoch,
        /// Empty if there were too many. [`Activity::CallsDropped`] comes first then.
        calls: Vec<LeftCall>,
    },
    /// An engine has checked in a call that did not run here, or a surplus grant, with a receipt of node `from`.
    CheckedIn {
        checkout: CheckoutId,
        from: NodeId,
    },
    /// Follows `TakenOver` in a cluster with burst sets.
    RanElsewhere(Box<MovedCall>),
}

/// What a call has used at its former node, and when.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedCall {
    pub key: CallKey,
    pub from: NodeId,
    pub units: Vec<(PoolId, u64)>,
    pub began_ago_ms: u64,
    pub ended_ago_ms: u64,
}

/// A running call of a node that has stopped. It is in use until it moves, ends or expires.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeftCall {
    pub key: CallKey,
    pub tenant: TenantId,
    pub units: Vec<(PoolId, u64)>,
    /// The rest of its lifetime at the stop.
    pub left_ms: u64,
}

/// A position in the log of one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActivityCursor {
    pub process: ProcessId,
    /// The number of the next entry.
    pub next: u64,
}

/// The leader's poll.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActivityRequest {
    /// `None`: from the oldest entry.
    pub cursor: Option<ActivityCursor>,
    /// The leader does not know the node's state at the cursor.
    pub needs_snapshot: bool,
    /// Calls that were decided since the last poll.
    pub verdicts: Vec<CallRecord>,
    pub stale_copies: Vec<StaleCopy>,
}

/// A checkout of the polled node that another node has continued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StaleCopy {
    pub checkout: CheckoutId,
    pub continued_at: NodeId,
    pub ago_ms: u64,
}

/// A part of a node's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActivityPage {
    /// The position of the first entry.
    pub first: ActivityCursor,
    /// The state before the first entry, if it was asked for or the cursor is not in the log. The
    /// page may then begin before the cursor.
    pub snapshot: Option<ActivitySnapshot>,
    pub entries: Vec<(u64, Activity)>,
    /// No entry before this time is missing. It is `read_at_ms`, unless the page is full.
    pub complete_until_ms: u64,
    pub read_at_ms: u64,
    pub process_started_ms: u64,
    /// See `Seal::served_unix_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub served_before_seal: Option<std::ops::Range<u64>>,
    /// When earlier processes of the node served while they were isolated, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub served_before_restart: Vec<std::ops::Range<u64>>,
}

/// A node's state at one position of its log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActivitySnapshot {
    pub at_ms: u64,
    pub in_use: BTreeMap<PoolId, u64>,
    pub standing: NodeStanding,
    /// Since when `standing.is_serving` has been as it is.
    pub service_changed_ms: u64,
}
