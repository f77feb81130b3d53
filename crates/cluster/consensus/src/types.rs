//! openraft's type configuration: what a log entry holds ([`CommandBatch`]), how a member is
//! described ([`Peer`]), and short aliases for openraft's generic types.

use std::fmt;

use leasehold_ledger::command::{Command, CommandOutcome};
use leasehold_ledger::id::{Incarnation, NodeName, SiteName};
use openraft::alias;
use serde::{Deserialize, Serialize};

use crate::joint::MembershipStep;
use crate::runtime::DeterministicRuntime;

openraft::declare_raft_types!(
    /// Node ids are `u64` here, and not `leasehold_ledger::id::NodeId`, because openraft's own tests
    /// need plain numbers.
    pub TypeConfig:
        D = CommandBatch,
        R = Vec<CommandOutcome>,
        NodeId = u64,
        Node = Peer,
        MembershipEdit = MembershipStep,
        AsyncRuntime = DeterministicRuntime,
);

/// The commands of one log entry. The leader limits the number of uncommitted entries. At the
/// limit, new commands wait, and then go into the next entry together: see
/// `node/src/actors/proposals.rs`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct CommandBatch(pub Vec<Command>);

impl fmt::Display for CommandBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} commands", self.0.len())
    }
}

/// Commands may hold keys, and openraft prints entries in its log and its panics.
impl fmt::Debug for CommandBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A node of the cluster, as the membership in the log describes it. This type is stored: you may
/// add fields, but never change one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// Host and port at which other nodes reach this node. Empty for a node without peers.
    pub address: String,
    pub site: SiteName,
    pub name: NodeName,
    /// The random id of the data directory with which the node was admitted.
    pub incarnation: Incarnation,
}

pub(crate) type Entry = alias::EntryOf<TypeConfig>;
pub(crate) type LogId = alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = alias::VoteOf<TypeConfig>;
pub(crate) type Membership = alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
/// The encoded ledger, which is the whole replicated state.
pub(crate) type SnapshotData = Vec<u8>;
pub(crate) type Snapshot = alias::SnapshotOf<TypeConfig, SnapshotData>;
pub(crate) type Raft = openraft::Raft<TypeConfig, crate::state_machine::StateMachineAdapter>;

/// openraft's own tests need a default node.
#[cfg(test)]
impl Default for Peer {
    fn default() -> Self {
        let site = "nowhere".parse().unwrap();
        let name = "nobody".parse().unwrap();
        Self { address: String::new(), site, name, incarnation: Incarnation::default() }
    }
}

#[cfg(test)]
mod tests {
    use leasehold_ledger::id::NodeId;

    use super::*;

    #[test]
    fn a_batch_does_not_print_its_commands() {
        let batch = CommandBatch(vec![Command::Unfence { node: NodeId(1) }; 2]);
        assert_eq!(format!("{batch:?}"), "2 commands");
    }
}
