//! What engines send to the grantor, what it answers, and the I/O that it asks for. A *receipt* is the token by
//! which an engine proves that it holds a checkout. `leasehold_messages` has what goes to other nodes.

use leasehold_ledger::id::{ClientId, Epoch, FeatureId, RequestId, TenantId, TenantName};
use leasehold_ledger::time::{Moment, Timings};
use leasehold_ledger::usage::{SetUsage, UsageCounts};
use leasehold_messages::{
    Denial, FeatureUnits, HandOverOutcome, PeerRequest, PeerResponse, ResponseTicket,
};
use leasehold_types::entitlement::Date;

use crate::{AutonomyRecord, EngineSlot};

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
    /// The engine has a fallback, so a denial harms no caller.
    pub is_optional: bool,
}

/// The times in use that a renewal or check-in states.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EngineUsage {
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
    /// The epoch in which the receipt was made.
    pub epoch: Epoch,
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

impl GrantorResponse {
    /// The response for another node, to its `HandOver` or `ForwardCheckin` request.
    #[must_use]
    pub fn for_peer(&self) -> PeerResponse {
        match self {
            Self::HandOver(outcome) => PeerResponse::HandOver(*outcome),
            Self::Accepted => PeerResponse::ForwardCheckin(true),
            Self::Granted { .. } | Self::Renewed { .. } | Self::Denied(_) => {
                PeerResponse::ForwardCheckin(false)
            }
        }
    }
}
