//! Routes an operator's membership change to the Raft leader, which may be this node, and retries
//! it during an election. Which errors are retried depends on whether the change is idempotent.

use leasehold_ledger::command::OperatorOrder;
use leasehold_ledger::id::NodeId;
use leasehold_wire::v1;
use tonic::Status;

use super::{Membership, MembershipChange};
use crate::actors::node_context::LeaderLocation;
use crate::retry::{ORDER_TIMEOUT, is_unavailable, retry_during_election, was_not_executed};

impl Membership {
    /// Changes a member here, or at the leader if that is another node. Returns `false` if
    /// there was nothing to change.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION`: refused permanently. `UNAVAILABLE`: the caller may retry.
    pub async fn change(
        &self,
        member: NodeId,
        change: MembershipChange,
        order: OperatorOrder,
    ) -> Result<bool, Status> {
        self.change_with_audit_entry(member, change, order, None).await
    }

    /// Like [`Membership::change`]. The leader stores `audit_entry` if the change removes this node.
    pub(super) async fn change_with_audit_entry(
        &self,
        member: NodeId,
        change: MembershipChange,
        order: OperatorOrder,
        audit_entry: Option<v1::AuditEntry>,
    ) -> Result<bool, Status> {
        let attempt =
            || self.try_change(member, change.clone(), order.clone(), audit_entry.clone());
        retry_during_election(ORDER_TIMEOUT, retry_predicate(&change), attempt).await
    }

    async fn try_change(
        &self,
        member: NodeId,
        change: MembershipChange,
        order: OperatorOrder,
        audit_entry: Option<v1::AuditEntry>,
    ) -> Result<bool, Status> {
        match self.context.require_answering_leader().await? {
            LeaderLocation::Local => Ok(self.change_as_leader(member, change, order).await?),
            LeaderLocation::Remote(node) => Ok(self
                .context
                .peers
                .change_member(node, member, change, &order, audit_entry)
                .await?),
        }
    }
}

/// Returns the predicate that decides after which errors a change is retried automatically.
fn retry_predicate(change: &MembershipChange) -> fn(&Status) -> bool {
    match change {
        // These changes are idempotent, so they are retried even if they may have been executed.
        MembershipChange::Remove | MembershipChange::StepDown => is_unavailable,
        // A fence ends a node's lease. With `powered_off`, the operator also confirms that the node
        // is off, so other nodes may take over its licenses at once. This is never retried, because
        // the node may have started and granted licenses since the operator confirmed that.
        MembershipChange::Fence { powered_off: true } | MembershipChange::DeclareGone => |_| false,
        MembershipChange::Promote
        | MembershipChange::Unfence
        | MembershipChange::Fence { powered_off: false }
        | MembershipChange::SetAddress { .. } => was_not_executed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::retry::not_executed;

    #[test]
    fn a_fence_of_a_powered_off_node_is_never_retried() {
        let should_retry = retry_predicate(&MembershipChange::Fence { powered_off: true });
        assert!(
            !should_retry(&not_executed("no leader"))
                && !should_retry(&Status::unavailable("no answer"))
        );
        // Any other fence is retried if it was certainly not executed.
        let should_retry = retry_predicate(&MembershipChange::Fence { powered_off: false });
        assert!(
            should_retry(&not_executed("no leader"))
                && !should_retry(&Status::unavailable("no answer"))
        );
    }
}
