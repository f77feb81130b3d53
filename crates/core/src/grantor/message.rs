//! The message types of the grantor, the part of a node that grants license units to engines.
//!
//! The grantor is a state machine without I/O. It talks to three parties:
//!
//! * Engines send a [`CheckoutItem`], a renewal or a check-in, and get a [`GrantorResponse`]. A
//!   *receipt* is the token by which an engine proves that it holds a checkout.
//! * The allocator runs on the Raft leader and divides units among nodes. It gets heartbeats and
//!   [`LedgerOperation`]s. Its responses carry a *view*: what this node holds according to the
//!   ledger, the replicated state machine.
//! * If an engine has switched to this node, the grantor asks the engine's former node to *hand
//!   over* (transfer) the checkout, or to end it.
//!
//! The last two use [`PeerRequest`] and [`PeerResponse`]. Units are counted by *pool*: one feature
//! of one license set. A node's lease is identified by its *epoch*, which rises with each new
//! lease.

use std::collections::BTreeMap;
use std::sync::Arc;

use leasehold_types::certificate::CertificateExpiry;
use leasehold_types::client_certificate::AccessReport;
use serde::{Deserialize, Serialize};

use super::AutonomyRecord;
use super::EngineSlot;
pub use super::queue::denial::{Denial, DenialKind, InvalidRequestField};
pub use super::use_by_pool::{PoolUse, UseByPool};
use crate::entitlement::Date;
use crate::grantor::RequestKind;
use crate::id::{
    CheckoutId, ClientId, Epoch, FeatureId, NodeId, PoolId, RequestId, ShortText, SiteName,
    TenantId, TenantName,
};
use crate::ledger::AutonomyReport;
use crate::ledger::command::{ActionOutcome, AllocationAction};
use crate::ledger::{NodeView, is_default};
use crate::time::{Moment, Timings};
use crate::units::Units;
use crate::usage::SetUsage;
use crate::usage::UsageCounts;

/// A correlation id that matches a deferred response to its request. The caller chooses it.
pub type ResponseTicket = u64;

/// One all-or-nothing request for units of several features.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CheckoutItem {
    /// The idempotency key: a retry with the same id gets the same grant.
    pub request: RequestId,
    pub client: ClientId,
    /// The process that asks, for operators.
    pub engine: EngineSlot,
    /// One entry for each requested feature.
    pub lines: Vec<FeatureUnits>,
    /// How long the engine is willing to wait for units. 0: it expects an answer at once.
    pub wait_ms: u64,
    /// When the engine's software was built. License sets whose maintenance ended before that day
    /// don't serve the engine. `None`: not checked.
    pub engine_build: Option<Date>,
    /// Whose call it is. `None`, or a name that the policy lacks: that of the client's default tenant.
    pub tenant: Option<TenantName>,
}

/// One line of a request: a number of units of one feature.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FeatureUnits {
    pub feature: FeatureId,
    pub units: u64,
}

/// An engine's usage under a checkout since its last report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EngineUsage {
    pub work: Vec<FeatureWork>,
    /// Milliseconds that the engine worked without a valid checkout.
    pub overrun_ms: u64,
    /// With a renewal: the time in use that the receipt's node has certainly not counted.
    pub uncounted_ms: u64,
}

/// The *work* done with one feature: how many results of each kind the engine has produced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeatureWork {
    pub feature: FeatureId,
    pub recognitions: u64,
    pub syntheses: u64,
    /// Results of call progress analysis.
    pub cpa_results: u64,
}

/// An engine's usage report, attributed to the features of its checkout.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AttributedUsage {
    pub tenant: TenantId,
    pub counted: UsageCounts,
    pub by_set: SetUsage,
    /// Features in the report that the checkout does not have. Their work is not counted.
    pub unknown_features: Vec<FeatureId>,
}

/// The grantor's response to a request from an engine or another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GrantorResponse {
    /// A new checkout. The engine presents `receipt` to renew it or to check it in, at any node.
    Granted {
        receipt: Vec<u8>,
        lifetime: CheckoutLifetime,
    },
    /// The checkout has a new deadline. `receipt` is set only if it differs from the one that the
    /// engine presented.
    Renewed {
        receipt: Option<Vec<u8>>,
        lifetime: CheckoutLifetime,
    },
    /// The check-in succeeded: the checkout has ended.
    Accepted,
    Denied(Denial),
    /// The response to another node that asked for a checkout.
    HandOver(HandOverOutcome),
}

/// The lifetime of a checkout, on the grantor's clock. It begins when the checkout is granted or
/// renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckoutLifetime {
    pub starts_at: Moment,
    pub ttl_ms: u64,
    pub clock_drift_ppm: u64,
}

impl CheckoutLifetime {
    /// The remaining lifetime to tell the engine at `now`, reduced for clock drift and rounded
    /// down. Call this when the response is written, because the request may have waited. The
    /// engine measures this time from when it sent the request, which is earlier and thus safe.
    #[must_use]
    pub fn valid_for_ms(&self, now: Moment) -> u64 {
        // `ttl_for_engine` and `extend_for_drift` depend on no other value of the timings.
        let timings = Timings { clock_drift_ppm: self.clock_drift_ppm, ..Timings::default() };
        timings.ttl_for_engine(
            self.ttl_ms.saturating_sub(timings.extend_for_drift(now.since(self.starts_at))),
        )
    }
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
    /// The node is closing its lease, so the checkout can be reclaimed in a moment. Needs format
    /// level 4.
    Stopping,
}

/// What a node uses and needs. The node sends a report with every heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrantorReport {
    /// Whole pools, including their reserved parts.
    pub pools: UseByPool,
    /// Units that waiting requests need, by feature.
    pub waiting: BTreeMap<FeatureId, u64>,
    /// The sequence number of the newest change of the cluster's timings (lease duration, checkout
    /// TTL) that the grantor knows. The grantor bases no new lease renewal or checkout on older
    /// timings.
    #[serde(rename = "lives_by", default)]
    pub timings_change: u64,
    /// Running checkouts. Like `denied` and `overrun_ms`, this number is only for operators.
    #[serde(default)]
    pub running: u64,
    /// Denials since the node's process started, by feature.
    #[serde(default)]
    pub denied: BTreeMap<FeatureId, u64>,
    /// Only nodes of release 0.2.0 count their unserved callers here, and only its leaders read them.
    #[serde(rename = "went_without", default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unserved_callers: BTreeMap<FeatureId, u64>,
    /// Units that are neither in use nor free, because an old receipt may still name them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub held_back: BTreeMap<PoolId, u64>,
    /// Milliseconds of overrun (work without a valid checkout) since the node's process started, by
    /// pool.
    #[serde(default)]
    pub overrun_ms: BTreeMap<PoolId, u64>,
    #[serde(default)]
    pub clock: WallClockReport,
    /// Peak units in use during the last few seconds, for pools that are below their peak now.
    #[serde(default)]
    pub peaks: BTreeMap<PoolId, u64>,
    /// An engine may state its site in a request. For each such site: the milliseconds since the
    /// last request from there. The grantor does not know this, so the node fills in this field and
    /// the next one.
    #[serde(default)]
    pub engine_sites: BTreeMap<SiteName, u64>,
    /// The earliest expiry among the node's certificates, as Unix time. 0: it has none, or runs
    /// older software, which does not report it.
    #[serde(default)]
    pub certificate_ends_s: u64,
    /// The certificate that the node must renew first: its expiry warning is active or comes next.
    /// `None`: the node has none, or runs older software. Read it with
    /// [`GrantorReport::certificate_to_renew`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub urgent_certificate: Option<CertificateExpiry>,
    /// One message for each address that the node announces but can't be reached at. The node adds
    /// them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub wrong_addresses: Vec<ShortText>,
    /// Connections of engines. The grantor does not know them: the node adds them. `None`: the node
    /// runs older software, which does not report them.
    #[serde(default)]
    pub connections: Option<ConnectionUse>,
    /// The 90th percentile of the latency of recent disk syncs, in microseconds. The node fills in
    /// this field and the next one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_sync_us: Option<u64>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rejected_engines: Vec<RejectedEngines>,
    /// The node's failing dependencies, such as its DNS resolver, each with the cause. The node
    /// adds them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub failing_dependencies: BTreeMap<ShortText, ShortText>,
    /// Of `running`, the checkouts whose engines state another site than the node's, by that site.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub guest_checkouts: BTreeMap<SiteName, u64>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub policy: PolicyReport,
    #[serde(default, skip_serializing_if = "is_default")]
    pub autonomy: AutonomyReport,
    /// The node adds this.
    #[serde(default, skip_serializing_if = "is_default")]
    pub access: Box<AccessReport>,
}

/// What a node reports about tenants. It has its default without a policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PolicyReport {
    /// The revision that the node follows. 0 while it lacks permits for running calls.
    pub confirmed_revision: u64,
    /// Free permits, and free units of reserved parts.
    pub free: BTreeMap<PoolId, u64>,
    /// The units of each reserved part that calls of other tenants use.
    pub borrowed: BTreeMap<PoolId, Units>,
    /// Units in running calls, for operators. A pool is a reserved part, or stands for shared units.
    pub in_use: Vec<(TenantId, PoolId, u64)>,
    /// Some recent requests that named an undeclared tenant.
    #[serde(skip_serializing_if = "is_default")]
    pub undeclared: Vec<Arc<RequestKind>>,
}

/// Connections of engines from one address that a node has rejected lately.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RejectedEngines {
    pub address: ShortText,
    /// The latest reason, in machine-readable form.
    pub reason: ShortText,
    /// The same reason, explained for people.
    pub why: ShortText,
    /// How many connections were rejected.
    pub times: u64,
}

impl GrantorReport {
    /// The certificate that the node must renew first: its expiry warning is active or comes next.
    /// Older software reports only the expiry. Its certificates are treated as long-lived: valid
    /// since Unix time 0.
    #[must_use]
    pub fn certificate_to_renew(&self) -> Option<CertificateExpiry> {
        let ends_s = self.certificate_ends_s;
        self.urgent_certificate
            .or_else(|| (ends_s > 0).then(|| CertificateExpiry::from_validity(0, ends_s)))
    }

    /// A pool's peak units in use during the last few seconds.
    #[must_use]
    pub fn peak(&self, pool: PoolId) -> u64 {
        let in_use = self.pools.get_or_default(pool).in_use;
        self.peaks.get(&pool).map_or(in_use, |peak| in_use.max(*peak))
    }

    /// A copy without the use of each pool and tenant, which is nearly all of a large report.
    #[must_use]
    pub fn without_pool_use(&self) -> Self {
        Self {
            pools: UseByPool::default(),
            held_back: BTreeMap::new(),
            peaks: BTreeMap::new(),
            policy: self.policy.for_status(),
            autonomy: AutonomyReport::default(),
            waiting: self.waiting.clone(),
            denied: self.denied.clone(),
            unserved_callers: self.unserved_callers.clone(),
            overrun_ms: self.overrun_ms.clone(),
            engine_sites: self.engine_sites.clone(),
            wrong_addresses: self.wrong_addresses.clone(),
            rejected_engines: self.rejected_engines.clone(),
            failing_dependencies: self.failing_dependencies.clone(),
            guest_checkouts: self.guest_checkouts.clone(),
            access: self.access.clone(),
            ..*self
        }
    }
}

impl PolicyReport {
    /// A copy with only what the status shows. The rest grows with the tenants.
    #[must_use]
    pub fn for_status(&self) -> Self {
        let free = self.free.range(PoolId::ALL_PARTS).map(|(part, units)| (*part, *units));
        Self { free: free.collect(), undeclared: self.undeclared.clone(), ..Self::default() }
    }
}

/// A node's connections to engines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionUse {
    pub open: u64,
    /// How many more the node can accept.
    #[serde(rename = "room")]
    pub available: u64,
}

/// What a node's wall clock shows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WallClockReport {
    /// Unix time of this report. 0: the node runs older software, which does not report it.
    pub ms: i64,
    /// How far the wall clock has jumped within the last day, compared with the steady clock.
    pub jumped_ms: i64,
}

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
    /// None of the pools serves this node at the moment.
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

/// The I/O that a grantor asks its caller to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GrantorEffect {
    /// Send the response to the request with this ticket.
    Answer { ticket: ResponseTicket, answer: GrantorResponse },
    /// Send a request, and pass the response to [`super::Grantor::on_peer_response`].
    SendRequest(PeerRequest),
    /// Replace the record on the disk, sync it, and call [`super::Grantor::on_record_saved`].
    SaveRecord(Box<AutonomyRecord>),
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
    /// Converts another grantor's response to a `HandOver` or `ForwardCheckin` request.
    #[must_use]
    pub fn from_grantor_response(response: &GrantorResponse) -> Self {
        match response {
            GrantorResponse::HandOver(outcome) => Self::HandOver(*outcome),
            GrantorResponse::Accepted => Self::ForwardCheckin(true),
            GrantorResponse::Granted { .. }
            | GrantorResponse::Renewed { .. }
            | GrantorResponse::Denied(_) => Self::ForwardCheckin(false),
        }
    }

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
