//! Replaces a member that has lost its disk. The machine returns under a new id, and the leader
//! removes its *predecessor*, the member with the same name and address, before it admits the new id.
//! So the predecessor's vote is never counted on beside the newcomer's.
//!
//! Silence alone removes no member, because a cut link would then expel a whole site. And the
//! removal is an ordinary one, which assumes that the predecessor still grants licenses: its machine
//! may only be unreachable, while its name points to another.

use std::time::Duration;

use leasehold_consensus::Peer;
use leasehold_core::id::{NodeId, NodeName, ShortText};
use leasehold_core::ledger::Ledger;
use leasehold_core::ledger::command::OperatorOrder;
use leasehold_core::ledger::event::{EventKind, LedgerEvent};

use super::{Membership, MembershipError, refused};

/// What a joining node wants done with a member that has its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Predecessor {
    /// An operator decides.
    Keep,
    Replace,
}

/// The ledger keeps every id. So a machine that loses its disk at each start must not get a new id
/// each time.
const MIN_REPLACEMENT_INTERVAL_MS: u64 = 10 * 60_000;
/// Stands for the operator in the event log, where later leaders find earlier replacements.
const REPLACEMENT_AUTHOR: &str = "automatic replacement";

impl Membership {
    /// Removes the predecessor of `newcomer`, if it has one. The caller holds the lock on changes, and
    /// has checked that the newcomer answers at its address.
    pub(super) async fn remove_predecessor(
        &self,
        newcomer: NodeId,
        peer: &Peer,
    ) -> Result<(), MembershipError> {
        let status = self.consensus.committed_status();
        let mut members = status.voters.iter().chain(&status.learners);
        let at_same_address = members.find(|(node, member)| {
            **node != newcomer && member.address.eq_ignore_ascii_case(&peer.address)
        });
        let Some((&predecessor, member)) = at_same_address else { return Ok(()) };
        // An interrupted removal is completed without another check.
        if !self.is_removed(predecessor) {
            if member.name != peer.name {
                return Err(refused(format!(
                    "node {predecessor} has this address under the name {0}: set node.name = \"{0}\" to \
                     replace it, or run `leasehold node remove {predecessor}`",
                    member.name
                )));
            }
            self.require_replaceable(predecessor, &peer.name)?;
        }
        let order = OperatorOrder {
            by: ShortText::from_text_lossy(REPLACEMENT_AUTHOR),
            reason: ShortText::from_text_lossy(&format!(
                "node {newcomer} has its name and address, and an empty data directory"
            )),
        };
        self.remove(predecessor, order).await?;
        tracing::warn!(%predecessor, %newcomer, "a node has lost its data: its new id replaces the old one");
        Ok(())
    }

    fn require_replaceable(&self, node: NodeId, name: &NodeName) -> Result<(), MembershipError> {
        let (lease_ms, sends_heartbeats, was_just_replaced) = self.consensus.read(|replica| {
            let ledger = &replica.ledger;
            let lease_ms = ledger.wait_timings().map_or(0, |timings| timings.lease_ms);
            (lease_ms, ledger.is_live_and_connected(node), was_replaced_recently(ledger, name))
        });
        let wait = |reason| Err(MembershipError::NotExecuted { reason });
        if was_just_replaced {
            return wait(format!(
                "{name} was replaced less than ten minutes ago. Check that its data directory survives a \
                 restart, and wait, or run `leasehold node remove {node}`"
            ));
        }
        if sends_heartbeats || self.consensus.silence_of(node) < Duration::from_millis(lease_ms) {
            return wait(format!(
                "it replaces node {node}, which has its name and address, once that node has been silent \
                 for {} s",
                lease_ms.div_ceil(1_000)
            ));
        }
        Ok(())
    }
}

fn was_replaced_recently(ledger: &Ledger, name: &NodeName) -> bool {
    let is_recent = |event: &&LedgerEvent| {
        ledger.wall_ms().abs_diff(event.wall_ms) < MIN_REPLACEMENT_INTERVAL_MS
    };
    ledger.events().filter(is_recent).any(|event| {
        let EventKind::Removed { node } = event.kind else { return false };
        event.order.as_ref().is_some_and(|order| order.by.as_str() == REPLACEMENT_AUTHOR)
            && ledger.node(node).is_some_and(|record| record.name == *name)
    })
}
