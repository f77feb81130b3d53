//! Replaces a member that has lost its disk. The machine returns under a new id, and the leader
//! removes its *predecessor*, the member with the same name and address, before it admits the new id.
//! So the predecessor's vote is never counted on beside the newcomer's.
//!
//! Silence alone removes no member, because a cut link would then expel a whole site. And the
//! removal is an ordinary one, which assumes that the predecessor still grants licenses: its machine
//! may only be unreachable, while its name points to another.

use std::time::Duration;

use leasehold_consensus::Peer;
use leasehold_ledger::Ledger;
use leasehold_ledger::command::OperatorOrder;
use leasehold_ledger::event::{EventKind, LedgerEvent};
use leasehold_ledger::id::{NodeId, NodeName, ShortText};

use super::{Membership, MembershipError, refused};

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
        listed_members: &[String],
    ) -> Result<(), MembershipError> {
        // A leader that has lost its quorum still has followers, which send newcomers to it.
        if !self.consensus.has_live_leader().await {
            let reason = "the cluster has no quorum: start its other nodes. If half of them or more have \
                          lost their data, run `leasehold recover`";
            return Err(MembershipError::NotExecuted { reason: reason.to_owned() });
        }
        let Some(predecessor) = self.find_predecessor(newcomer, peer)? else {
            return self.require_silent_voters_listed(listed_members);
        };
        // An interrupted removal is completed without another check.
        if !self.is_removed(predecessor) {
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

    /// Fails if a member has only the name or only the address of the newcomer.
    fn find_predecessor(
        &self,
        newcomer: NodeId,
        peer: &Peer,
    ) -> Result<Option<NodeId>, MembershipError> {
        let status = self.consensus.committed_status();
        let has_address = |member: &Peer| member.address.eq_ignore_ascii_case(&peer.address);
        let mut others =
            status.voters.iter().chain(&status.learners).filter(|(node, _)| **node != newcomer);
        match others.find(|(_, member)| has_address(member) || member.name == peer.name) {
            Some((node, member)) if has_address(member) && member.name == peer.name => {
                Ok(Some(*node))
            }
            Some((node, Peer { name, address, .. })) => Err(refused(format!(
                "node {node} is {name} at {address}, and this node is {} at {}. If it takes that node's \
                 place, run `leasehold node remove {node}`. Otherwise it needs its own name and address",
                peer.name, peer.address
            ))),
            // The disk may have been lost in the middle of an admission, which only the ledger knows of.
            None => Ok(self.consensus.read(|replica| {
                let mut others = replica.ledger.nodes().filter(|(node, _)| *node != newcomer);
                others
                    .find(|(_, record)| !record.removed && record.name == peer.name)
                    .map(|(node, _)| node)
            })),
        }
    }

    /// A silent voter outside the list may be the newcomer's former self under another address. Beside
    /// it, the newcomer would look like a repair, while the cluster survives no further failure.
    fn require_silent_voters_listed(
        &self,
        listed_members: &[String],
    ) -> Result<(), MembershipError> {
        let reachable = self.consensus.reachable_nodes();
        let is_listed = |voter: &Peer| {
            listed_members.iter().any(|entry| entry.eq_ignore_ascii_case(&voter.address))
        };
        let mut voters = self.consensus.committed_status().voters.into_iter();
        match voters.find(|(node, voter)| !reachable.contains(node) && !is_listed(voter)) {
            Some((node, Peer { address, .. })) => Err(MembershipError::NotExecuted {
                reason: format!(
                    "node {} at {address} does not answer, and is not in cluster.members: start it, or \
                     run `leasehold node remove {node}`",
                    self.consensus.node_name(node)
                ),
            }),
            None => Ok(()),
        }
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
