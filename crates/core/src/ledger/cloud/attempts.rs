//! Which nodes could not reach the vendor, and which node tries next. Only the leader reports, so
//! leadership moves from a node without a way to the vendor to another one.
//!
//! After a node has failed, its next turn comes after a day, and then after longer and longer times.
//! So the cluster finds a way that opens later, and leadership seldom moves while there is none.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{ExchangeOutcome, ExchangeRecord};
use crate::id::NodeId;
use crate::ledger::{Ledger, Level};

/// After so many rounds in a row without an answer of the vendor, another node leads. That is after
/// one to two hours, because the pauses between the rounds grow. A report is due each day.
const MAX_FAILED_ROUNDS_PER_LEADER: usize = 8;

/// The failed attempts since the vendor's last answer. Empty before format level 2.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FailedAttemptTimes {
    /// When the first of them failed, on the ledger's clock.
    since_ms: u64,
    /// When each node failed last.
    failed_ms: BTreeMap<NodeId, u64>,
}

impl ExchangeRecord {
    /// The node that could not reach the vendor.
    fn failed_node(&self) -> Option<NodeId> {
        match &self.outcome {
            ExchangeOutcome::Answered(_) => None,
            ExchangeOutcome::Failed(failures) => failures.first().map(|failure| failure.node),
        }
    }
}

impl Ledger {
    /// Whether the leader `node` has failed so often in a row that another node should try.
    #[must_use]
    pub fn has_exhausted_report_attempts(&self, node: NodeId) -> bool {
        let newest = self.cloud.exchanges().rev().take(MAX_FAILED_ROUNDS_PER_LEADER);
        newest.filter(|it| it.failed_node() == Some(node)).count() == MAX_FAILED_ROUNDS_PER_LEADER
    }

    /// When `node` last failed to reach the vendor, on the ledger's clock. `None`: it has not failed
    /// since the vendor's last answer.
    #[must_use]
    pub fn last_report_failure_ms(&self, node: NodeId) -> Option<u64> {
        if self.level >= Level(2) {
            return self.cloud.attempts.failed_ms.get(&node).copied();
        }
        // Level 1 has no times. A node gets its next turn when its failures are forgotten.
        let mut failed = self.cloud.exchanges().rev().map_while(ExchangeRecord::failed_node);
        failed.any(|it| it == node).then_some(self.clock_ms)
    }

    /// Whether it is the turn of `node`, if the leader can't reach the vendor.
    #[must_use]
    pub fn is_report_backoff_over(&self, node: NodeId) -> bool {
        let Some(failed_ms) = self.last_report_failure_ms(node) else { return true };
        let tried_for_ms = failed_ms.saturating_sub(self.cloud.attempts.since_ms);
        self.clock_ms >= failed_ms.saturating_add(tried_for_ms.max(self.day_ms()))
    }

    pub(super) fn record_failed_attempt(&mut self, node: NodeId) {
        if self.level < Level(2) || !self.nodes.contains_key(&node) {
            return;
        }
        let attempts = &mut self.cloud.attempts;
        if attempts.failed_ms.is_empty() {
            attempts.since_ms = self.clock_ms;
        }
        attempts.failed_ms.insert(node, self.clock_ms);
    }
}
