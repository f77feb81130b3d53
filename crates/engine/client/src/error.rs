//! The SDK's error types: why a start, a checkout, a check-in or a usage report failed.
//!
//! A [`Denial`] is a definite "no" from a node, with a reason. `Unavailable` means that no node
//! answered in time.

use std::fmt;

use leasehold_wire::cause::describe_denial;
use leasehold_wire::v1::{DenialCause, Denied, PolicyRule, Reason};

use crate::config::InvalidConfig;
use crate::rule::is_eviction;
use crate::saved_report::UnconfirmedWork;

/// A node's definite answer that it granted nothing. With [`PolicyRule::CapReached`], the numbers
/// of units are those of the tenant and its cap.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Denial {
    /// Why the node denied the request. [`Reason::Unspecified`] means that this version of the SDK
    /// does not know the node's reason.
    pub reason: Reason,
    /// How long to wait before a retry at this node. 0 means that a retry there does not help.
    pub retry_after_ms: u64,
    /// The feature that was denied, if the reason concerns one feature.
    pub feature: Option<String>,
    /// Units of the feature that are in use in the cluster, as far as the node knows.
    pub units_in_use: u64,
    /// Units of the feature that no engine can get yet, because the nodes that had granted them
    /// lost contact or restarted.
    pub units_frozen: u64,
    /// Units of the feature that the cluster is entitled to.
    pub units_entitled: u64,
    /// With [`Reason::BadRequest`]: the name of the invalid field, and the values that it may have.
    pub fault: Option<(String, String)>,
    rule: Option<PolicyRule>,
    cause: DenialCause,
}

impl From<Denied> for Denial {
    fn from(denied: Denied) -> Self {
        Self {
            reason: denied.reason(),
            cause: denied.cause(),
            rule: Some(denied.rule()).filter(|rule| *rule != PolicyRule::Unspecified),
            retry_after_ms: denied.retry_after_ms,
            units_in_use: denied.units_in_use,
            units_frozen: denied.units_frozen,
            units_entitled: denied.units_entitled,
            feature: Some(denied.feature).filter(|feature| !feature.is_empty()),
            fault: Some((denied.field, denied.expected)).filter(|(field, _)| !field.is_empty()),
        }
    }
}

impl Denial {
    /// The rule of the operator's policy for tenants that has caused the denial, if any.
    #[must_use]
    pub fn rule(&self) -> Option<PolicyRule> {
        self.rule
    }

    /// What is behind the denial, for people. [`describe_denial`] has its advice.
    #[must_use]
    pub fn cause(&self) -> DenialCause {
        self.cause
    }

    /// The name of the reason as the manual spells it, such as `EXHAUSTED`.
    #[must_use]
    pub fn reason_name(&self) -> &'static str {
        self.reason.as_str_name().trim_prefix("REASON_")
    }

    /// Whether an operator or the tenant's `max_duration` has taken the call's license back.
    #[must_use]
    pub fn is_eviction(&self) -> bool {
        self.rule().is_some_and(is_eviction)
    }

    /// Whether the request can be granted when other calls end, so that it is worth a wait.
    pub(crate) fn is_shortage(&self) -> bool {
        self.reason == Reason::Exhausted
            || (self.rule() == Some(PolicyRule::CapReached) && self.retry_after_ms > 0)
    }

    /// A node sends 0 if it does not know how many units are in use.
    fn is_use_unknown(&self) -> bool {
        let has_figures = self.units_in_use > 0 || self.units_frozen > 0 || self.rule().is_some();
        self.reason == Reason::Exhausted && self.units_entitled > 0 && !has_figures
    }

    /// The placeholder for an answer from a newer node that this version of the SDK can't decode.
    pub(crate) fn unspecified() -> Self {
        Self {
            reason: Reason::Unspecified,
            retry_after_ms: 1_000,
            feature: None,
            units_in_use: 0,
            units_frozen: 0,
            units_entitled: 0,
            fault: None,
            rule: None,
            cause: DenialCause::Unspecified,
        }
    }
}

impl fmt::Display for Denial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rule = self.rule();
        let is_cap = rule == Some(PolicyRule::CapReached);
        let has_cause = self.cause != DenialCause::Unspecified;
        let text = describe_denial(self.reason, rule.unwrap_or_default(), self.cause);
        f.write_str(text.meaning)?;
        let has_idle_units =
            self.units_in_use.saturating_add(self.units_frozen) < self.units_entitled;
        if self.reason == Reason::Exhausted && has_idle_units && !has_cause && rule.is_none() {
            f.write_str(" here")?;
        }
        if let Some(feature) = &self.feature {
            write!(f, ": feature `{feature}`")?;
        }
        if is_cap && self.feature.is_some() {
            write!(f, ", cap {}", self.units_entitled)?;
            if self.units_in_use > 0 {
                write!(f, ", {} in use by the tenant", self.units_in_use)?;
            }
        } else if self.cause == DenialCause::AboveEntitlement {
            write!(f, ", {} units in all", self.units_entitled)?;
        } else if self.is_use_unknown() {
            write!(
                f,
                ", {} units in all, of which too few reached this node in time",
                self.units_entitled
            )?;
        } else if self.units_entitled > 0 {
            write!(f, ", {} of {} units in use", self.units_in_use, self.units_entitled)?;
        }
        if self.units_frozen > 0 {
            let why = if self.cause == DenialCause::Frozen {
                ""
            } else {
                " after nodes failed or restarted"
            };
            write!(f, ", {} frozen{why}", self.units_frozen)?;
        }
        if let Some((field, expected)) = &self.fault {
            write!(f, ": {field}, expected {expected}")?;
        }
        if self.retry_after_ms > 0 {
            write!(f, "; try again in {} ms", self.retry_after_ms)?;
        } else if self.is_eviction() {
            f.write_str("; end the call, and don't check out again for it")?;
        } else if rule.is_some() {
            f.write_str("; `leasehold policy show` prints the policy")?;
        } else if self.reason == Reason::NotEntitled && self.units_entitled == 0 {
            f.write_str("; is its name misspelled? `leasehold set list` shows all features")?;
        }
        if has_cause { write!(f, ". {}", text.advice) } else { Ok(()) }
    }
}

/// Why a client with vendor keys can't start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    #[error(transparent)]
    Config(#[from] InvalidConfig),
    #[error(
        "vendor keys need TLS, because a node can't prove its vendor in plain text: give the \
         client the certificate of the cluster's CA (`ca`)"
    )]
    PlainText,
}

/// Why a start check failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CheckError {
    /// The client reaches the cluster, but every checkout would get this denial now.
    #[error("the cluster would deny every checkout ({}): {}", .0.reason_name(), .0)]
    Denied(Denial),
    /// No node answered before the deadline. `last` describes the last failed attempt, and a failed
    /// proof of the vendor if there was one.
    #[error("no license server gave an answer in {tried_for_ms} ms; the last error: {last}")]
    Unavailable { tried_for_ms: u64, last: String },
    #[error("the client has been stopped")]
    Stopped,
}

/// Why a checkout failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CheckoutError {
    /// A node denied the checkout. If other nodes might grant it, the client has tried them until
    /// its deadline, and this is the last denial.
    #[error("checkout denied ({}): {}", .0.reason_name(), .0)]
    Denied(Denial),
    /// No node answered before the deadline. `last` describes the last failed attempt, and a failed
    /// proof of the vendor if there was one.
    #[error("no license server gave an answer in {tried_for_ms} ms; the last error: {last}")]
    Unavailable { tried_for_ms: u64, last: String },
    /// Too many checkouts of this client are waiting already. `most` is the limit.
    #[error("{most} checkouts of this client wait for an answer already: try again later")]
    Overloaded { most: usize },
    #[error("the client has been stopped")]
    Stopped,
}

/// Why a check-in was not acknowledged. The units then become free after the checkout has expired.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CheckinError {
    #[error("check-in denied: {0}")]
    Denied(Denial),
    #[error("no license server acknowledged the check-in; the last error: {last}")]
    Unavailable { last: String },
    #[error("the client has been stopped")]
    Stopped,
}

/// Why the vendor's bill may lack some work after a flush.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FlushError {
    #[error("a node has refused a report of work, so the vendor's bill lacks it")]
    Refused,
    #[error("no node has confirmed all check-ins and reports of work in time; {work}")]
    Unconfirmed { work: UnconfirmedWork },
    #[error("the client has been stopped")]
    Stopped,
}

/// The engine reported usage of a feature that is not in the checkout, so it can't be billed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this checkout has no feature {feature:?}: it has {known}")]
pub struct UnknownFeature {
    pub feature: String,
    /// The features of the checkout.
    pub known: String,
}
