//! The inputs and outputs of the released state machine that contain gRPC messages.

use leasehold_proto::v1;
use leasehold_wire::{transcode, transcode_all};

use crate::state_machine::{
    CheckoutTerms, FailureReport, NodeIndex, OutgoingRpc, ReportAnswer, RpcAnswers, RpcId, RpcItems,
};

/// What an engine asks for in a checkout. It is the same in each attempt.
#[derive(Clone, Debug)]
pub struct ReleasedCheckoutTerms {
    /// The requested features, each with its number of units.
    pub lines: Vec<v1::CheckoutLine>,
    /// How long the request may wait in a node's queue for units to become free.
    pub wait_ms: u64,
    /// When the engine's software was built: `YYYY-MM-DD`, or empty.
    pub build_date: String,
}

/// A gRPC request to a node.
#[derive(Clone, Debug, PartialEq)]
pub struct ReleasedOutgoingRpc {
    pub id: RpcId,
    pub node: NodeIndex,
    /// The timeout of the request. This is a duration, not a point in time.
    pub deadline_ms: u64,
    pub items: ReleasedRpcItems,
}

/// The payload of an RPC. Checkouts, renewals and check-ins have one item for each session.
#[derive(Clone, Debug, PartialEq)]
pub enum ReleasedRpcItems {
    Checkout(Vec<v1::CheckoutItem>),
    Renew(Vec<v1::RenewItem>),
    Checkin(Vec<v1::CheckinItem>),
    /// Asks whether the node grants licenses. This needs no checkout.
    Health,
    /// Reports the usage of checkouts.
    Report {
        number: u64,
        items: Vec<v1::ReportItem>,
        /// The age of the oldest usage in this report.
        age_ms: u64,
    },
}

/// The answers of a node, in the order of the items.
#[derive(Clone, Debug)]
pub enum ReleasedRpcAnswers {
    Checkout(Vec<v1::CheckoutAnswer>),
    Renew(Vec<v1::RenewAnswer>),
    Checkin(Vec<v1::CheckinAnswer>),
    Health { is_serving: bool },
    Report(ReleasedReportAnswer),
}

/// The answer to a report.
#[derive(Clone, Debug)]
pub enum ReleasedReportAnswer {
    Counted(v1::ReportResponse),
    /// The report is invalid, so no node would accept it.
    Refused {
        detail: String,
    },
}

/// The oldest failures that no node has confirmed.
#[derive(Clone, Debug, PartialEq)]
pub struct ReleasedFailureReport {
    pub failures: Vec<v1::EngineFailure>,
    /// The outbox was full, so later failures were dropped.
    pub has_omissions: bool,
    /// The node that answered last, which is the first to try.
    pub node: NodeIndex,
}

impl From<ReleasedCheckoutTerms> for CheckoutTerms {
    fn from(ReleasedCheckoutTerms { lines, wait_ms, build_date }: ReleasedCheckoutTerms) -> Self {
        Self { lines: transcode_all(&lines), wait_ms, build_date }
    }
}

impl From<OutgoingRpc> for ReleasedOutgoingRpc {
    fn from(OutgoingRpc { id, node, deadline_ms, items }: OutgoingRpc) -> Self {
        let items = match items {
            RpcItems::Checkout(items) => ReleasedRpcItems::Checkout(transcode_all(&items)),
            RpcItems::Renew(items) => ReleasedRpcItems::Renew(transcode_all(&items)),
            RpcItems::Checkin(items) => ReleasedRpcItems::Checkin(transcode_all(&items)),
            RpcItems::Health => ReleasedRpcItems::Health,
            RpcItems::Report { number, items, age_ms } => {
                ReleasedRpcItems::Report { number, items: transcode_all(&items), age_ms }
            }
        };
        Self { id, node, deadline_ms, items }
    }
}

impl From<ReleasedRpcAnswers> for RpcAnswers {
    fn from(answers: ReleasedRpcAnswers) -> Self {
        match answers {
            ReleasedRpcAnswers::Checkout(answers) => Self::Checkout(transcode_all(&answers)),
            ReleasedRpcAnswers::Renew(answers) => Self::Renew(transcode_all(&answers)),
            ReleasedRpcAnswers::Checkin(answers) => Self::Checkin(transcode_all(&answers)),
            ReleasedRpcAnswers::Health { is_serving } => Self::Health { is_serving },
            ReleasedRpcAnswers::Report(answer) => Self::Report(match answer {
                ReleasedReportAnswer::Counted(response) => {
                    ReportAnswer::Counted(transcode(&response))
                }
                ReleasedReportAnswer::Refused { detail } => ReportAnswer::Refused { detail },
            }),
        }
    }
}

impl From<FailureReport> for ReleasedFailureReport {
    fn from(FailureReport { failures, has_omissions, node }: FailureReport) -> Self {
        Self { failures: transcode_all(&failures), has_omissions, node }
    }
}

impl From<&ReleasedFailureReport> for FailureReport {
    fn from(report: &ReleasedFailureReport) -> Self {
        let failures = transcode_all(&report.failures);
        Self { failures, has_omissions: report.has_omissions, node: report.node }
    }
}
