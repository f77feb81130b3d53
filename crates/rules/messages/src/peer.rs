//! A grantor's requests to other nodes, and their responses.
//!
//! * The allocator runs on the Raft leader and divides units among nodes. It gets heartbeats and
//!   [`LedgerOperation`]s. Its responses carry a *view*: what this node holds according to the ledger.
//! * If an engine has switched to this node, the grantor asks the engine's former node to *hand
//!   over* (transfer) the checkout, or to end it.
//!
//! Units are counted by *pool*: one feature of one license set. A node's lease is identified by its
//! *epoch*, which rises with each new lease.

use leasehold_ledger::command::{ActionOutcome, AllocationAction};
use leasehold_ledger::id::{CheckoutId, Epoch, NodeId, PoolId};
use leasehold_ledger::{NodeView, is_default};
use serde::{Deserialize, Serialize};

use crate::GrantorReport;

/// A correlation id that matches a deferred response to its request. The caller chooses it.
pub type ResponseTicket = u64;

/// A [`LedgerOperation`] with this number or a higher one is an inquiry: a read-only request. The
/// numbers of real operations start at 1, and never get this high.
pub const FIRST_INQUIRY_NUMBER: u64 = 1 << 63;

/// An *operation*: one batch of ledger actions and requests for units, which a grantor sends to the
/// allocator. For each request, the allocator appends *draws* to the actions. A draw allocates
/// units to the node out of the *reserve*, the units that no node holds.
///
/// An inquiry (see [`FIRST_INQUIRY_NUMBER`]) only asks whether units that were scarce recently are
/// still unavailable. It costs no commit, because nothing is applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerOperation {
    pub epoch: Epoch,
    /// The sequence number within the epoch. It makes retries idempotent.
    pub number: u64,
    /// The ledger version of the last view that the grantor has applied. The response lists only
    /// later changes. This field is updated each time the operation is sent.
    pub since: u64,
    pub actions: Vec<AllocationAction>,
    #[serde(rename = "wants")]
    pub requests: Vec<AllocationRequest>,
}

/// Units that a grantor asks for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllocationRequest {
    /// The pools that can supply the units, the preferred one first. The request lists pools and
    /// not a feature, because engines of different builds may use different pools of one feature.
    pub pools: Vec<PoolId>,
    /// Units for requests that wait now.
    #[serde(rename = "need")]
    pub needed_units: u64,
    /// Units for requests that are likely to come.
    #[serde(rename = "spare")]
    pub headroom_units: u64,
    /// How long the first request that needs these units has waited.
    pub waited_ms: u64,
}

/// Units that a node is asked to return because another node needs them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recall {
    pub pool: PoolId,
    pub units: u64,
    /// How long the first request at the other node has waited for these units.
    pub waited_ms: u64,
}

/// Whether a request that has waited for `waited_ms` has priority over a request at another node
/// that has waited for `other_waited_ms`. That requires a wait more than twice as long, plus
/// 500 ms. Otherwise units would move back and forth between requests that have waited about
/// equally long. For example, it takes more than 2.5 s to overtake a request that has waited for
/// 1 s.
#[must_use]
pub fn has_priority_over(waited_ms: u64, other_waited_ms: u64) -> bool {
    waited_ms > other_waited_ms.saturating_mul(2).saturating_add(500)
}

/// The response to a [`LedgerOperation`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperationResponse {
    Applied {
        /// One outcome for each action of the operation.
        outcomes: Vec<ActionOutcome>,
        /// One result for each allocation request of the operation.
        #[serde(rename = "supplies")]
        results: Vec<AllocationResult>,
        view: NodeView,
    },
    /// The response to an inquiry. Here, [`AllocationResult::Fulfilled`] means that an operation
    /// can draw units now.
    #[serde(rename = "Unapplied")]
    InquiryAnswered {
        #[serde(rename = "supplies")]
        results: Vec<AllocationResult>,
        view: NodeView,
    },
    /// The ledger has ended the epoch, or expects an operation with another number.
    Refused { view: NodeView },
}

/// The allocator's result for one [`AllocationRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AllocationResult {
    /// The node got all units that it needed.
    #[serde(rename = "Met")]
    Fulfilled,
    /// Other nodes were asked to return idle units. Retry shortly.
    Recalling(UnitBreakdown),
    /// No unit is free anywhere.
    Exhausted(UnitBreakdown),
    /// None of the pools serves this node at the moment, or a backup set is about to open others.
    NotServed,
}

/// Where the units of some pools are, as far as the leader knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitBreakdown {
    /// Units allocated to nodes with a live lease, and not known to be idle there.
    pub in_use: u64,
    /// Units of leases that have ended. They are unavailable until every checkout under these
    /// leases must have ended.
    pub frozen: u64,
    /// Units that the customer has licensed.
    pub entitled: u64,
    /// Time until a backup set adds units, unless the site that is down recovers first. 0: no
    /// backup set is about to add any.
    #[serde(rename = "more_in_ms")]
    pub backup_activates_in_ms: u64,
    /// A node whose heartbeats have stopped holds some of `in_use`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_silent_holder: bool,
}

/// The response to [`PeerRequest::OpenLease`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenLeaseResponse {
    #[serde(rename = "opening")]
    pub outcome: OpenLeaseOutcome,
    pub view: NodeView,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpenLeaseOutcome {
    Opened(Epoch),
    /// No lease was opened, for example because the request did not name the newest epoch. Retry
    /// with the newest epoch of the view.
    Outdated,
    /// Another process of this node has a live lease, and may still run. Retry once that lease has
    /// ended.
    #[serde(rename = "Held")]
    HeldByOtherProcess,
    /// The holder of the lease has unlimited units, and has run beside this process, which therefore never gets them.
    Clone,
}

/// The response to a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatAck {
    /// Whether the lease of the heartbeat's epoch is live.
    pub live: bool,
    /// Whether this heartbeat renews the lease. `false` after a one-way partition, in which the
    /// leader's responses have not reached the node for a long time. The leader then commits none
    /// of the node's heartbeats until one of them confirms that a response arrived.
    pub is_renewed: bool,
    pub view: NodeView,
}

/// The response to another node that asks for one of this grantor's checkouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HandOverOutcome {
    /// The ledger has moved the checkout. The next view contains it.
    #[serde(rename = "Coming")]
    Moved,
    /// The checkout has ended here.
    Ended,
    /// The checkout can't be moved now.
    NotNow,
    /// The checkout's units are available in a moment: the node is closing its lease, or waits for
    /// the commit of the hand-over, or for the engine.
    #[serde(rename = "Stopping")]
    Soon,
}

/// A request that a grantor sends. `HandOver` and `ForwardCheckin` go to the node that has the
/// checkout, and the others go to the allocator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerRequest {
    /// Open a lease, which replaces the one with epoch `after`.
    OpenLease { after: Epoch },
    /// Renew the lease with heartbeat number `seq`. `last_answered_seq` is the number of the newest
    /// heartbeat that was answered. `since` is the ledger version of the last view that the grantor
    /// has applied.
    Heartbeat {
        epoch: Epoch,
        seq: u64,
        last_answered_seq: u64,
        since: u64,
        report: Box<GrantorReport>,
    },
    /// Change what this node holds, or ask whether units are available.
    Operate(LedgerOperation),
    /// Move a checkout here, because its engine presents the receipt here.
    HandOver { from: NodeId, checkout: CheckoutId, receipt: Vec<u8> },
    /// End a checkout of the other node, because its engine checks it in here.
    ForwardCheckin { to: NodeId, checkout: CheckoutId, receipt: Vec<u8> },
}

/// Identifies a [`PeerRequest`], so that its response can be matched to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PeerRequestKey {
    OpenLease,
    Heartbeat { epoch: Epoch, seq: u64 },
    Operate { epoch: Epoch, number: u64 },
    HandOver(CheckoutId),
    ForwardCheckin(CheckoutId),
}

impl PeerRequest {
    #[must_use]
    pub fn key(&self) -> PeerRequestKey {
        match self {
            PeerRequest::OpenLease { .. } => PeerRequestKey::OpenLease,
            PeerRequest::Heartbeat { epoch, seq, .. } => {
                PeerRequestKey::Heartbeat { epoch: *epoch, seq: *seq }
            }
            PeerRequest::Operate(operation) => {
                PeerRequestKey::Operate { epoch: operation.epoch, number: operation.number }
            }
            PeerRequest::HandOver { checkout, .. } => PeerRequestKey::HandOver(*checkout),
            PeerRequest::ForwardCheckin { checkout, .. } => {
                PeerRequestKey::ForwardCheckin(*checkout)
            }
        }
    }
}

/// The response to a [`PeerRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerResponse {
    OpenLease(OpenLeaseResponse),
    Heartbeat(HeartbeatAck),
    Operated(OperationResponse),
    HandOver(HandOverOutcome),
    /// Whether the checkout has ended at the other node, now or earlier.
    ForwardCheckin(bool),
    /// No response arrived. The request may or may not have taken effect, so the grantor retries.
    NoResponse,
}

impl PeerResponse {
    /// The view of the ledger that the response contains, if any.
    #[must_use]
    pub fn view(&self) -> Option<&NodeView> {
        match self {
            PeerResponse::OpenLease(OpenLeaseResponse { view, .. })
            | PeerResponse::Heartbeat(HeartbeatAck { view, .. })
            | PeerResponse::Operated(
                OperationResponse::Applied { view, .. }
                | OperationResponse::InquiryAnswered { view, .. }
                | OperationResponse::Refused { view },
            ) => Some(view),
            PeerResponse::HandOver(_)
            | PeerResponse::ForwardCheckin(_)
            | PeerResponse::NoResponse => None,
        }
    }
}
