//! Edits the stores of a stopped node. A simulation uses this to begin at a state that Raft can
//! reach, but that random faults rarely produce, such as two leaders in one term.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use leasehold_ledger::command::Command;
use leasehold_ledger::id::{LogPosition, NodeId};
use openraft::EntryPayload;
use openraft::impls::leader_id_adv::LeaderId;
use openraft::vote::RaftLeaderId;
use tokio::sync::oneshot;

use crate::codec;
use crate::disk::RaftStores;
use crate::types::{CommandBatch, Entry, LogId, Peer, Vote};

#[derive(Clone, Debug)]
pub enum ForgedEntry {
    Commands(Vec<Command>),
    /// A joint membership has two sets of voters.
    Members {
        voters: Vec<BTreeSet<u64>>,
        members: BTreeMap<NodeId, Peer>,
    },
}

/// Appends entries as if the leader of `first` had sent them, and accepts that leader. The node
/// does not learn that they are committed.
///
/// # Errors
/// `first` does not follow the end of the log.
pub async fn append_entries(
    stores: &RaftStores,
    first: LogPosition,
    entries: &[ForgedEntry],
) -> io::Result<()> {
    let leader = LeaderId { term: first.term, node_id: first.leader }.to_committed();
    let mut encoded = Vec::new();
    for (index, entry) in (first.index..).zip(entries.iter().cloned()) {
        let payload = match entry {
            ForgedEntry::Commands(commands) => EntryPayload::Normal(CommandBatch(commands)),
            ForgedEntry::Members { voters, members } => {
                let members: BTreeMap<u64, Peer> =
                    members.into_iter().map(|(node, peer)| (node.0, peer)).collect();
                let membership = openraft::Membership::new(voters, members);
                EntryPayload::Membership(membership.map_err(io::Error::other)?)
            }
        };
        encoded
            .push((index, codec::encode(&Entry { log_id: LogId::new(leader, index), payload })?));
    }
    stores.log.append(&encoded, Box::new(drop))?;
    save_vote(stores, first.term, first.leader).await
}

/// Replaces the vote, and waits until it and all earlier writes are on the disk.
///
/// # Errors
/// The log can't be written.
pub async fn save_vote(stores: &RaftStores, term: u64, leader: u64) -> io::Result<()> {
    let (sender, receiver) = oneshot::channel();
    let vote = codec::encode(&Vote::new_committed(term, leader))?;
    stores.log.save_vote(&vote, Box::new(move |result| drop(sender.send(result))))?;
    Ok(receiver.await.map_err(io::Error::other)??)
}

/// Deletes the entries that the node does not know to be committed. This is a bug that a simulation
/// has to find.
///
/// # Errors
/// The log can't be read or written.
pub fn drop_uncommitted(stores: &RaftStores) -> io::Result<()> {
    let Some(bytes) = stores.log.committed()? else { return Ok(()) };
    let committed: Option<LogId> = codec::decode(&bytes, "the committed id")?;
    Ok(stores.log.truncate_from(committed.map_or(0, |id| id.index() + 1))?)
}
