//! Changes of members, for callers that don't know which node leads.

use leasehold_core::id::NodeId;
use leasehold_core::ledger::command::Order;
use tonic::Status;

use super::{Change, Membership};
use crate::actors::reach::Leader;
use crate::retry::{ORDER_DEADLINE, is_unavailable, is_undone, outlast_elections};

impl Membership {
    /// Changes a member here, or at the leader if that is another node. Returns `false` if
    /// there was nothing to change.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION`: refused for good; `UNAVAILABLE`: ask again.
    pub async fn change(
        &self,
        member: NodeId,
        change: Change,
        order: Order,
    ) -> Result<bool, Status> {
        let ask = || self.change_now(member, change.clone(), order.clone());
        outlast_elections(ORDER_DEADLINE, may_repeat(&change), ask).await
    }

    async fn change_now(
        &self,
        member: NodeId,
        change: Change,
        order: Order,
    ) -> Result<bool, Status> {
        match self.reach.require_leader().await? {
            Leader::Here => Ok(self.change_here(member, change, order).await?),
            Leader::At(node) => Ok(self.reach.peers.change(node, member, change, &order).await?),
        }
    }
}

/// Returns the test that decides whether an order is repeated after an error, without asking the
/// operator again.
fn may_repeat(change: &Change) -> fn(&Status) -> bool {
    match change {
        // These orders change nothing the second time, so they may be repeated in any case.
        Change::Remove | Change::StepDown => is_unavailable,
        // This order is never repeated. The node was off when the operator gave the order, but it
        // may have started since then, and granted units.
        Change::Fence { powered_off: true } => |_| false,
        Change::Promote
        | Change::Unfence
        | Change::Fence { powered_off: false }
        | Change::SetAddress { .. } => is_undone,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::retry::undone;

    #[test]
    fn a_fence_of_a_powered_off_node_is_never_repeated() {
        let repeats = may_repeat(&Change::Fence { powered_off: true });
        assert!(!repeats(&undone("no leader")) && !repeats(&Status::unavailable("no answer")));
        // Any other fence is repeated if it was certainly not carried out.
        let repeats = may_repeat(&Change::Fence { powered_off: false });
        assert!(repeats(&undone("no leader")) && !repeats(&Status::unavailable("no answer")));
    }
}
