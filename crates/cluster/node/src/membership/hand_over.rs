//! An operator's removal of a node, at the node that gets the request. The history of use and the
//! audit trail are not in the Raft log, so this first makes sure that remaining members have them.
//!
//! The removal polls all members, which also makes them backfill at once. It then goes on if they
//! have the history, goes on with a warning if they can't get it, and fails if the copy is still in
//! progress after [`COPY_TIMEOUT`]. A dead node can always be removed.

use std::time::Duration;

use futures::future::{join, join_all};
use leasehold_ledger::command::OperatorOrder;
use leasehold_ledger::id::NodeId;
use leasehold_wire::internal::v1 as wire;
use leasehold_wire::v1;
use tokio::time::Instant;
use tonic::Status;

use super::{Membership, MembershipChange};
use crate::actors::audit::hand_over_audit;
use crate::actors::history::describe_gap;
use crate::retry::not_executed;

/// How long to wait for members that receive no blocks. A new node needs a moment for the ledger,
/// and for the timeout of a request to a dead member.
const START_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for a copy in progress. 400 days take about 12 s at a round trip of 100 ms. The
/// command line waits longer.
const COPY_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A member's answer about its copy of the history. `None`: it is down, or can't read its history.
type CopyState = Option<wire::InventoryResponse>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HistoryVerdict {
    Safe,
    Wait,
    /// No remaining member is known to have the records after this minute, and none can get them.
    MayBeLost {
        gap: u64,
    },
    StillCopying,
}

impl Membership {
    /// Removes a member, and returns whether it was one, and warnings about what may be lost with it. `audit_entry` is this
    /// node's entry for the request.
    ///
    /// # Errors
    /// As [`Membership::change`]. `UNAVAILABLE` also if the history is still being copied.
    pub async fn hand_over_and_remove(
        &self,
        leaving: NodeId,
        order: OperatorOrder,
        audit_entry: Option<v1::AuditEntry>,
    ) -> Result<(bool, Vec<String>), Status> {
        let mut warnings = Vec::new();
        let members = self.context.members();
        // Otherwise the leader refuses the removal, or only completes an earlier one.
        if members.contains(&leaving) && members.len() > 1 {
            let audit = hand_over_audit(&self.context, leaving);
            let (history_warning, is_audit_safe) =
                join(self.hand_over_history(leaving), audit).await;
            warnings.extend(history_warning?);
            // A new member that did not answer at first has had time to start.
            if !is_audit_safe && !hand_over_audit(&self.context, leaving).await {
                let name = self.consensus.node_name(leaving);
                warnings.push(format!(
                    "no remaining node has confirmed a copy of the audit trail of node {name}: keep \
                     the files audit.log and audit-copies.log in its data directory"
                ));
            }
        }
        let audit_entry = audit_entry.filter(|_| leaving == self.node);
        let was_member = self
            .change_with_audit_entry(leaving, MembershipChange::Remove, order, audit_entry)
            .await?;
        for warning in &warnings {
            tracing::warn!("{warning}");
        }
        Ok((was_member, warnings))
    }

    /// At the leader: stores the audit entry with which `node` has asked for its own removal, if the
    /// node is removed. Otherwise the node records the result itself.
    pub(crate) fn audit_own_removal(&self, node: NodeId, entry: v1::AuditEntry) {
        if self.is_removed(node) {
            let result = v1::AuditResult::Done.into();
            let entry = v1::AuditEntry { node_id: node.0, result, ..entry };
            self.context.audit.record_for_removed_node(entry);
        }
    }

    /// Waits until remaining members have the history. Returns a warning if they can't get it.
    async fn hand_over_history(&self, leaving: NodeId) -> Result<Option<String>, Status> {
        let started_at = Instant::now();
        let name = self.consensus.node_name(leaving);
        let mut newest_minute = 0;
        loop {
            let others = self.context.members().into_iter().filter(|node| *node != leaving);
            let remaining = join_all(others.map(|node| self.poll_copy(node, Some(newest_minute))));
            let (source, remaining) = join(self.poll_copy(leaving, None), remaining).await;
            newest_minute = source.as_ref().map_or(0, |inventory| inventory.newest_minute);
            match judge(leaving, &source, &remaining, started_at.elapsed()) {
                HistoryVerdict::Safe => return Ok(None),
                HistoryVerdict::Wait => tokio::time::sleep(POLL_INTERVAL).await,
                HistoryVerdict::MayBeLost { gap } => {
                    return Ok(Some(format!(
                        "{} may be lost with node {name}, because no remaining node has confirmed a \
                         complete copy: check `leasehold history`, and keep that node's data directory",
                        describe_gap(gap)
                    )));
                }
                HistoryVerdict::StillCopying => {
                    return Err(not_executed(format!(
                        "node {name} was not removed, because the remaining nodes are still copying \
                         the history of use: retry in a minute. To remove the node without that copy, \
                         stop it first"
                    )));
                }
            }
        }
    }

    async fn poll_copy(&self, node: NodeId, catch_up_to_minute: Option<u64>) -> CopyState {
        let request = wire::InventoryRequest { catch_up_to_minute, ..Default::default() };
        if node == self.node {
            return self.context.history.inventory(request).await;
        }
        self.context.peers.history_inventory(node, request).await.ok()
    }
}

/// Decides on one poll. `source` is the answer of the node `leaving`.
fn judge(
    leaving: NodeId,
    source: &CopyState,
    remaining: &[CopyState],
    waited: Duration,
) -> HistoryVerdict {
    let newest_minute = source.as_ref().map_or(0, |inventory| inventory.newest_minute);
    let has_copy = |inventory: &&wire::InventoryResponse| {
        let has_older = inventory.gap.is_none() || inventory.copied_from.contains(&leaving.0);
        has_older && inventory.newest_minute >= newest_minute
    };
    let inventories = || remaining.iter().flatten();
    let copies = inventories().filter(has_copy).count();
    let is_start_over = waited >= START_TIMEOUT;
    // One copy is enough, but it may be on the next node that fails or is removed. So the removal
    // gives all members that answer a moment.
    if copies > 0 && (is_start_over || copies == inventories().count()) {
        return HistoryVerdict::Safe;
    }
    let is_copying = source.is_some() && inventories().any(|inventory| inventory.is_copying);
    if !is_start_over || (is_copying && waited < COPY_TIMEOUT) {
        return HistoryVerdict::Wait;
    }
    if is_copying {
        return HistoryVerdict::StillCopying;
    }
    let gaps = inventories().map(|inventory| inventory.gap.unwrap_or(inventory.newest_minute));
    HistoryVerdict::MayBeLost { gap: gaps.max().unwrap_or(0) }
}

#[cfg(test)]
mod tests {
    use HistoryVerdict::{MayBeLost, Safe, StillCopying, Wait};

    use super::*;

    #[test]
    fn a_removal_waits_for_a_copy_and_warns_if_there_can_be_none() {
        let state = |gap, newest_minute, is_copying, copied_from: &[u64]| {
            let copied_from = copied_from.to_vec();
            let empty = wire::InventoryResponse::default();
            Some(wire::InventoryResponse { gap, newest_minute, is_copying, copied_from, ..empty })
        };
        let complete = || state(None, 100, false, &[]);
        let copying = || state(Some(0), 100, true, &[]);
        let lost = MayBeLost { gap: 0 };
        // The leaving node, the remaining ones, and the verdicts at once, after 3 s and after 30 s.
        let cases = [
            (complete(), vec![complete(), None], [Safe; 3]),
            (None, vec![complete()], [Safe; 3]),
            (complete(), vec![complete(), copying()], [Wait, Safe, Safe]),
            (complete(), vec![copying()], [Wait, Wait, StillCopying]),
            (None, vec![copying()], [Wait, lost, lost]),
            (complete(), vec![None], [Wait, lost, lost]),
            (complete(), vec![state(Some(0), 100, false, &[1])], [Safe; 3]),
            (complete(), vec![state(Some(0), 100, false, &[2])], [Wait, lost, lost]),
            (
                complete(),
                vec![state(None, 90, false, &[])],
                [Wait, MayBeLost { gap: 90 }, MayBeLost { gap: 90 }],
            ),
        ];
        for (source, remaining, expected) in cases {
            let verdicts = [Duration::ZERO, START_TIMEOUT, COPY_TIMEOUT]
                .map(|waited| judge(NodeId(1), &source, &remaining, waited));
            assert_eq!(verdicts, expected, "{source:?}, {remaining:?}");
        }
    }
}
