//! Mutations of the rules for founding and replacing. The simulator fakes each in the network or by
//! a command, so the product has no switches for them.

use std::time::Duration;

use leasehold_ledger::command::{Command, OperatorOrder};
use leasehold_ledger::id::NodeId;
use leasehold_node::membership::MembershipChange;
use leasehold_wire::internal::v1::DescribeResponse;
use tokio::time::timeout;

use super::cluster::{ListedCluster, lease};
use crate::bug::InjectedBug;
use crate::world::{CurrentLeader, MembersWorld, STEP_TIMEOUT};

/// Longer than a removal takes, with its request for the usage of a silent node.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FormationBug {
    /// The first node founds a cluster if a majority of the list answers as fresh.
    MajorityFounds,
    /// The leader removes a member that has been silent for a lease, although it has no successor.
    SilenceRemoves,
    /// A replacement states that the predecessor's machine is off.
    ReplacementSaysPoweredOff,
}

impl MembersWorld {
    pub(super) fn formation_bug(&self) -> Option<FormationBug> {
        let Some(InjectedBug::Formation(bug)) = self.bug else { return None };
        Some(bug)
    }
}

impl ListedCluster<'_> {
    /// Under the bug `MajorityFounds`, silent nodes count as fresh. Call this once a majority is.
    pub(super) fn fake_fresh_minority(&self) {
        if self.world.formation_bug() != Some(FormationBug::MajorityFounds) {
            return;
        }
        for (address, id) in self.members.iter().zip(self.ids.values()) {
            let fresh = DescribeResponse {
                node_id: *id,
                is_fresh: true,
                listed_members: self.members.iter().map(ToString::to_string).collect(),
                first_listed_node: self.ids[&0],
                ..DescribeResponse::default()
            };
            self.world.network.forge_description(address.as_str(), fresh);
        }
    }

    /// Does what a leader with the injected bug would do now.
    pub(super) async fn fake_leader_bug(&self) {
        let (Some(bug), Some(leader)) = (self.world.formation_bug(), self.world.leader()) else {
            return;
        };
        match bug {
            FormationBug::MajorityFounds => {}
            FormationBug::SilenceRemoves => remove_silent_voters(&leader).await,
            FormationBug::ReplacementSaysPoweredOff => declare_removed_nodes_off(&leader).await,
        }
    }
}

async fn remove_silent_voters(leader: &CurrentLeader) {
    let is_silent =
        |node: &NodeId| node.0 != leader.id && leader.member.consensus.silence_of(*node) >= lease();
    for node in leader.status.voters.keys().copied().filter(is_silent) {
        let order = OperatorOrder::default();
        let removal = leader.member.membership.change(node, MembershipChange::Remove, order);
        drop(timeout(REMOVAL_TIMEOUT, Box::pin(removal)).await);
    }
}

async fn declare_removed_nodes_off(leader: &CurrentLeader) {
    let consensus = &leader.member.consensus;
    let fences: Vec<Command> = consensus.read(|replica| {
        let removed = replica.ledger.nodes().filter(|(_, record)| record.removed);
        let fence = |node| {
            let epoch = replica.ledger.view(node).newest_epoch;
            Command::Fence { node, epoch, powered_off: true }
        };
        removed.map(|(node, _)| fence(node)).collect()
    });
    if !fences.is_empty() {
        drop(consensus.propose(fences, STEP_TIMEOUT).await);
    }
}
