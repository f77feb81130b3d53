//! An outbox for the failures that only the engine can know for sure: checkouts that it has given up
//! without a definite answer, and licenses that have lapsed. Operators see them in the cluster's
//! numbers. Nodes recognize a repeated failure, so the driver sends each until one has it.

use std::collections::VecDeque;

use leasehold_types::limits::ITEMS_PER_REQUEST_MAX;
use leasehold_wire::v1::{EngineFailure, Reason};

use super::session::AskingStage;
use super::verdict::{self, CheckoutVerdict};
use super::{CheckoutTerms, ClientMachine};
use crate::router::NodeIndex;

/// A failure takes about 300 bytes.
const MAX_FAILURES: usize = 20_000;
/// A report to an overloaded node has only enough for an alert. The others follow afterwards.
const FAILURES_DURING_OVERLOAD: usize = 2;

#[derive(Debug, Default)]
pub(super) struct FailureOutbox {
    /// Each failure, and when it happened. Oldest first.
    failures: VecDeque<(u64, EngineFailure)>,
    has_omissions: bool,
}

/// The oldest failures that no node has confirmed.
#[derive(Clone, Debug, PartialEq)]
pub struct FailureReport {
    pub failures: Vec<EngineFailure>,
    /// The outbox was full, so later failures were dropped.
    pub has_omissions: bool,
    /// The first node to try.
    pub node: NodeIndex,
}

impl ClientMachine {
    #[must_use]
    pub fn has_failures(&self) -> bool {
        !self.failures.failures.is_empty()
    }

    /// The next request for `Failures.ReportFailures`, if there is something to report.
    #[must_use]
    pub fn failure_report(&self, now_ms: u64) -> Option<FailureReport> {
        let outbox = &self.failures;
        let node = self.router.best_answering().unwrap_or_default();
        let count = self
            .overload_of(now_ms, node)
            .map_or(ITEMS_PER_REQUEST_MAX, |_| FAILURES_DURING_OVERLOAD);
        let oldest = outbox.failures.iter().take(count);
        let aged = oldest.map(|(at_ms, failure)| EngineFailure {
            age_ms: now_ms.saturating_sub(*at_ms),
            ..failure.clone()
        });
        self.has_failures().then(|| FailureReport {
            failures: aged.collect(),
            has_omissions: outbox.has_omissions,
            node,
        })
    }

    /// Forgets the failures of a report that a node has answered.
    pub fn on_failures_reported(&mut self, report: &FailureReport) {
        let outbox = &mut self.failures;
        outbox.failures.drain(..report.failures.len().min(outbox.failures.len()));
        outbox.has_omissions &= !report.has_omissions;
    }
}

impl FailureOutbox {
    /// Records a checkout that ends without a license, unless it is optional, or a node's denial says that already.
    /// A request in flight may still be granted, which the nodes would take for a served caller.
    pub(super) fn add_given_up(
        &mut self,
        now_ms: u64,
        asking: &AskingStage,
        terms: &CheckoutTerms,
        is_in_flight: bool,
    ) {
        let reason = asking.last_denial.as_ref().map(|denial| denial.reason);
        let is_final = |reason| verdict::for_checkout(reason) == CheckoutVerdict::DeniedEverywhere;
        if terms.is_optional || (!is_in_flight && reason.is_some_and(is_final)) {
            return;
        }
        let failure = EngineFailure {
            request_id: asking.request_id.to_vec().into(),
            lines: terms.lines.to_vec(),
            reason: reason.unwrap_or(Reason::Unspecified).into(),
            ..EngineFailure::default()
        };
        self.add(now_ms, failure);
    }

    /// Records a lapse. `replacement` is the request id of the new checkout.
    pub(super) fn add_lapse(
        &mut self,
        since_ms: u64,
        receipt: &[u8],
        replacement: [u8; 16],
        reason: Reason,
    ) {
        let failure = EngineFailure {
            request_id: replacement.to_vec().into(),
            lapsed_receipt: receipt.to_vec().into(),
            reason: reason.into(),
            ..EngineFailure::default()
        };
        self.add(since_ms, failure);
    }

    fn add(&mut self, at_ms: u64, failure: EngineFailure) {
        if self.failures.len() < MAX_FAILURES {
            self.failures.push_back((at_ms, failure));
        } else {
            self.has_omissions = true;
        }
    }
}
