//! Changes of members, for callers that don't know which node leads.

use leasehold_core::id::NodeId;
use leasehold_core::ledger::command::OperatorOrder;
use tonic::Status;

use super::{Membership, MembershipChange};
use crate::actors::node_context::LeaderLocation;
use crate::retry::{ORDER_TIMEOUT, is_unavailable, retry_during_election, was_not_executed};

impl Membership {
    /// Changes a member here, or at the leader if that is another node. Returns `false` if
    /// there was nothing to change.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION`: refused for good; `UNAVAILABLE`: ask again.
    pub async fn change(
        &self,
        member: NodeId,
        change: MembershipChange,
        order: OperatorOrder,
    ) -> Result<bool, Status> {
        let ask = || self.try_change(member, change.clone(), order.clone());
        retry_during_election(ORDER_TIMEOUT, retry_predicate(&change), ask).await
    }

    async fn try_change(
        &self,
        member: NodeId,
        change: MembershipChange,
        order: OperatorOrder,
    ) -> Result<bool, Status> {
        match self.context.require_leader().await? {
            LeaderLocation::Local => Ok(self.change_as_leader(member, change, order).await?),
            LeaderLocation::Remote(node) => {
                Ok(self.context.peers.change_member(node, member, change, &order).await?)
            }
        }
    }
}

/// Returns the test that decides whether an order is repeated after an error, without asking the
/// operator again.
fn retry_predicate(change: &MembershipChange) -> fn(&Status) -> bool {
    match change {
        // These orders change nothing the second time, so they may be repeated in any case.
        MembershipChange::Remove | MembershipChange::StepDown => is_unavailable,
        // This order is never repeated. The node was off when the operator gave the order, but it
        // may have started since then, and granted units.
        MembershipChange::Fence { powered_off: true } => |_| false,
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
    fn a_fence_of_a_powered_off_node_is_never_repeated() {
        let repeats = retry_predicate(&MembershipChange::Fence { powered_off: true });
        assert!(
            !repeats(&not_executed("no leader")) && !repeats(&Status::unavailable("no answer"))
        );
        // Any other fence is repeated if it was certainly not carried out.
        let repeats = retry_predicate(&MembershipChange::Fence { powered_off: false });
        assert!(repeats(&not_executed("no leader")) && !repeats(&Status::unavailable("no answer")));
    }
}
