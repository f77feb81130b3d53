//! What an engine asks for, and the reasons why a node rejects that.

use leasehold_ledger::id::{FeatureId, TenantId};
use leasehold_ledger::policy::PolicyRule;
use leasehold_ledger::usage::UsageCounter;
use serde::{Deserialize, Serialize};

/// One line of a request: a number of units of one feature.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct FeatureUnits {
    pub feature: FeatureId,
    pub units: u64,
}

/// A definite "no" to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    pub reason: DenialKind,
    /// After how many milliseconds a retry at this node may succeed. 0: a retry does not help.
    pub retry_after_ms: u64,
    /// The feature that can't be granted, if it is the cause.
    pub feature: Option<FeatureId>,
    /// Units of that feature in use. 0 if this node does not know the number.
    pub units_in_use: u64,
    /// Units that no node can grant yet, because their node became silent or stopped. They are
    /// released when every checkout of that node must have ended.
    pub units_frozen: u64,
    pub units_entitled: u64,
    /// With [`DenialKind::BadRequest`]: what is wrong.
    pub invalid_field: Option<InvalidRequestField>,
    /// Set if the policy is the cause. At a cap, the numbers of units are those of the tenant.
    pub rule: Option<PolicyRule>,
    /// The tenant of the request, for operators.
    pub tenant: TenantId,
    /// `None`: the reason or the rule says all that is known.
    pub cause: Option<Cause>,
}

/// What is behind a denial. The denying node decides it, and all else only passes it on.
///
/// Nodes store and exchange it, so a new variant needs a format level. Each refines the reason, and the
/// API has one `DenialCause` for each pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Cause {
    /// All units are taken. `Exhausted`: by running calls. `NotEntitled`: by another site, or for an outage.
    AllInUse,
    /// The request wants more units than are unused (`Exhausted`), than the site's license sets have
    /// (`NotEntitled`), or than the whole cap (`Quota`).
    TooFew,
    /// A failed node holds the missing units, or that part of the cap. Its calls may have ended, so the denial
    /// does not show that the licenses are too few.
    Frozen,
    Cap,
    ContractEnded,
    NoLeader,
}

impl Cause {
    /// Why a request can't get `wanted` units. `None`: enough are idle, but not at this node.
    #[must_use]
    pub fn of_shortage(wanted: u64, in_use: u64, frozen: u64, entitled: u64) -> Option<Self> {
        match entitled.saturating_sub(in_use) {
            unused if unused >= wanted => (frozen > 0).then_some(Self::Frozen),
            0 => (in_use > 0).then_some(Self::AllInUse),
            _ => Some(Self::TooFew),
        }
    }
}

/// A field of a request that is outside its limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidRequestField {
    /// A request has one *line* for each feature. This is the index of the line that contains the
    /// field. `None`: the field belongs to the request as a whole.
    pub line: Option<usize>,
    pub field: &'static str,
    pub expected: &'static str,
}

/// Why a request is denied. The API's documentation tells engines what to do for each reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DenialKind {
    /// Too few units are free, or the wait queue is full.
    Exhausted,
    /// The client would exceed its limit of units at this node, or the tenant its cap.
    Quota,
    /// The cluster has no entitlement (the vendor's signed list of license sets).
    NoEntitlement,
    /// No license set offers that many units of the feature at this site now.
    NotEntitled,
    ContractEnded,
    /// The engine was built after the license set's maintenance ended.
    MaintenanceEnded,
    /// The cluster has not reached the vendor for too long.
    ContactLapsed,
    /// This node can't reach a leader.
    CutOff,
    /// This node is stopping, or an operator has drained its site.
    Draining,
    /// An operator has fenced this node.
    Quarantined,
    /// This node can't decide yet, for example because it has just started.
    NotReady,
    /// The receipt (the engine's proof of a checkout) is malformed, forged or another client's.
    ReceiptInvalid,
    /// The receipt's checkout has ended.
    ReceiptExpired,
    /// The request id was already used for a different request.
    RequestReused,
    BadRequest,
}

/// The fixed properties of a [`DenialKind`].
struct DenialKindProperties {
    name: &'static str,
    retry_after_ms: u64,
    /// The usage counter for denials with this reason. `None`: the denial shows no unmet demand for
    /// licenses. That is so if the engine retries here or elsewhere, if its request is faulty, or
    /// if nothing is licensed yet.
    counter: Option<UsageCounter>,
}

impl DenialKind {
    /// One row for each reason.
    fn properties(self) -> DenialKindProperties {
        let (name, retry_after_ms, counter) = match self {
            Self::Exhausted => ("exhausted", 1_000, Some(UsageCounter::DeniedExhausted)),
            Self::Quota => ("quota", 1_000, None),
            Self::NoEntitlement => ("no_entitlement", 0, None),
            Self::NotEntitled => ("not_entitled", 0, Some(UsageCounter::DeniedNotEntitled)),
            Self::ContractEnded => ("contract_ended", 0, Some(UsageCounter::DeniedContractEnded)),
            Self::MaintenanceEnded => {
                ("maintenance_ended", 0, Some(UsageCounter::DeniedMaintenanceEnded))
            }
            Self::ContactLapsed => ("contact_lapsed", 0, None),
            Self::CutOff => ("cut_off", 250, None),
            Self::Draining => ("draining", 5_000, None),
            Self::Quarantined => ("quarantined", 5_000, None),
            Self::NotReady => ("not_ready", 250, None),
            Self::ReceiptInvalid => ("receipt_invalid", 0, None),
            Self::ReceiptExpired => ("receipt_expired", 0, None),
            Self::RequestReused => ("request_reused", 0, None),
            Self::BadRequest => ("bad_request", 0, None),
        };
        DenialKindProperties { name, retry_after_ms, counter }
    }

    /// After how many milliseconds a retry at the same node may succeed. 0: never.
    #[must_use]
    pub fn retry_after_ms(self) -> u64 {
        self.properties().retry_after_ms
    }

    /// The reason's name in metrics and logs.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.properties().name
    }

    /// Whether another node may give another answer, so that clients fail over at once.
    #[must_use]
    pub fn is_node_specific(self) -> bool {
        matches!(self, Self::CutOff | Self::Draining | Self::Quarantined | Self::NotReady)
    }

    /// The cause that the reason shows by itself.
    #[must_use]
    pub fn cause(self) -> Option<Cause> {
        let ended = (self == Self::ContractEnded).then_some(Cause::ContractEnded);
        ended.or((self == Self::CutOff).then_some(Cause::NoLeader))
    }

    /// The usage counter for denials with this reason, if they show demand.
    pub fn usage_counter(self) -> Option<UsageCounter> {
        self.properties().counter
    }
}

impl Denial {
    #[must_use]
    pub fn is_by_failure(&self) -> bool {
        self.cause == Some(Cause::Frozen)
    }

    #[must_use]
    pub fn idle_units(&self) -> u64 {
        self.units_entitled.saturating_sub(self.units_in_use.saturating_add(self.units_frozen))
    }
}

impl InvalidRequestField {
    #[must_use]
    pub fn new(field: &'static str, expected: &'static str) -> Self {
        Self { line: None, field, expected }
    }

    #[must_use]
    pub fn in_line(self, line: usize) -> Self {
        Self { line: Some(line), ..self }
    }

    /// The field's name in the API, such as `lines[0].units`.
    #[must_use]
    pub fn path(&self) -> String {
        self.line.map_or(self.field.to_owned(), |line| format!("lines[{line}].{}", self.field))
    }
}

impl From<DenialKind> for Denial {
    fn from(reason: DenialKind) -> Self {
        Self {
            reason,
            retry_after_ms: reason.retry_after_ms(),
            feature: None,
            units_in_use: 0,
            units_frozen: 0,
            units_entitled: 0,
            invalid_field: None,
            rule: None,
            tenant: TenantId::NONE,
            cause: reason.cause(),
        }
    }
}

impl From<PolicyRule> for Denial {
    fn from(rule: PolicyRule) -> Self {
        // Released clients would retry a new reason, so each rule has one that they know.
        let reason = match rule {
            PolicyRule::CapReached => DenialKind::Quota,
            PolicyRule::TenantNotAllowed | PolicyRule::FeatureNotAllowed => DenialKind::NotEntitled,
            PolicyRule::ReservedForOthers => DenialKind::Exhausted,
            PolicyRule::Evicted | PolicyRule::TooOld => DenialKind::ReceiptExpired,
        };
        let cause = (rule == PolicyRule::CapReached).then_some(Cause::Cap);
        Self { rule: Some(rule), cause, ..reason.into() }
    }
}

impl From<InvalidRequestField> for Denial {
    fn from(invalid_field: InvalidRequestField) -> Self {
        Self { invalid_field: Some(invalid_field), ..DenialKind::BadRequest.into() }
    }
}
