//! Forces a new membership on a Raft log, like etcd's `--force-new-cluster`. openraft can't change
//! the members without a quorum, so the node writes a snapshot before Raft starts.
//!
//! That snapshot has the index after the end of the log, a term above every survivor's, and this
//! node as the only voter. openraft then purges the old log. The other survivors keep theirs until
//! this node sends them the snapshot, so they can be recovered again if this node dies before that.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use leasehold_clock::Clock;
use leasehold_ledger::Ledger;
use leasehold_ledger::id::{LogPosition, NodeId};
use openraft::impls::leader_id_adv::LeaderId;
use openraft::storage::RaftLogStorage;
use openraft::vote::RaftLeaderId;
use tokio_util::task::TaskTracker;

use crate::codec;
use crate::config::ConsensusConfig;
use crate::consensus::Consensus;
use crate::disk::{LogStorage, RaftStores};
use crate::log::LogAdapter;
use crate::state_machine::{LedgerStateMachine, save_snapshot, unpack_snapshot};
use crate::types::{LogId, Membership, Peer, SnapshotMeta, Vote};

/// How a recovery limits a node's part in Raft.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Participation {
    #[default]
    Full,
    /// The node sends and accepts no messages, and starts no election. So its log stays as it is.
    Sealed,
    /// The node starts no election until it has applied an entry of this term. Its old log names
    /// voters that are gone.
    FromTerm(u64),
}

/// The state at the end of a node's log, as a new leader would commit it.
#[derive(Clone, Debug)]
pub struct LogEnd {
    pub ledger: Ledger,
    pub last_entry: LogPosition,
    /// The highest term that the node has seen.
    pub term: u64,
    /// Each set of voters, from the last applied one on.
    pub voter_sets: Vec<BTreeSet<NodeId>>,
    /// The voters and learners.
    pub members: BTreeMap<NodeId, Peer>,
}

impl Consensus {
    /// Applies the rest of the log to a copy of the ledger. This blocks, because it reads the disk.
    ///
    /// # Errors
    /// The log can't be read, or has changed meanwhile.
    pub fn read_log_end(&self) -> io::Result<LogEnd> {
        let log = self.inner.log.upgrade().ok_or_else(|| io::Error::other("the log is closed"))?;
        LogEnd::replay(&self.inner.machine.fork(), &*log)
    }

    /// Whether this node is sealed for a recovery.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        self.inner.participation == Participation::Sealed
    }
}

impl LogEnd {
    /// Reads the stores of a node whose Raft does not run.
    ///
    /// # Errors
    /// They can't be read.
    pub fn read(stores: &RaftStores, config: &ConsensusConfig, clock: Clock) -> io::Result<Self> {
        let machine = LedgerStateMachine::new(clock, config.skip, config.levels);
        if let Some((meta, data)) = stores.newest_snapshot()? {
            machine.install(&meta, machine.decode_snapshot(&data)?);
        }
        Self::replay(&machine, &*stores.log)
    }

    fn replay(machine: &LedgerStateMachine, log: &dyn LogStorage) -> io::Result<Self> {
        let mut memberships = vec![machine.membership()];
        let first_index = *machine.applied.borrow();
        for (index, bytes) in log.read(first_index..u64::MAX, usize::MAX)? {
            if index != *machine.applied.borrow() {
                return Err(io::Error::other(format!("the log has a gap before entry {index}")));
            }
            let (entry, _) = codec::decode_stored_entry(&bytes)?;
            let changes_members = matches!(entry.payload, openraft::EntryPayload::Membership(_));
            machine.apply(entry);
            memberships.extend(changes_members.then(|| machine.membership()));
        }
        let (meta, ledger) = machine.capture_snapshot();
        let last_entry = meta.last_log_id.map(position_of).unwrap_or_default();
        let vote =
            log.vote()?.map(|bytes| codec::decode::<Vote>(&bytes, "the vote")).transpose()?;
        let voter_sets =
            memberships.iter().flat_map(|stored| stored.membership().get_joint_config());
        let members = meta.last_membership.membership().nodes();
        Ok(Self {
            ledger,
            last_entry,
            term: vote.map_or(0, |vote| vote.leader_id.term).max(last_entry.term),
            voter_sets: voter_sets.map(|set| set.iter().copied().map(NodeId).collect()).collect(),
            members: members.map(|(id, peer)| (NodeId(*id), peer.clone())).collect(),
        })
    }
}

impl RaftStores {
    /// Makes `ledger` the state at `position`, with `position.leader` as the only voter among
    /// `members`. The vote is written first, so the snapshot alone shows that this is done.
    ///
    /// # Errors
    /// The stores can't be written.
    pub async fn force_state(
        &self,
        position: LogPosition,
        members: BTreeMap<NodeId, Peer>,
        ledger: &Ledger,
    ) -> io::Result<()> {
        let LogPosition { term, leader, index } = position;
        let writes = TaskTracker::new();
        // Without the vote, the next election could have a lower term than the snapshot.
        let mut log = LogAdapter::new(Arc::clone(&self.log), writes.token());
        log.save_vote(&Vote::new(term, leader)).await?;
        let log_id = Some(LogId::new(LeaderId { term, node_id: leader }.to_committed(), index));
        let members: BTreeMap<u64, Peer> =
            members.into_iter().map(|(node, peer)| (node.0, peer)).collect();
        let membership = openraft::Membership::new(vec![BTreeSet::from([leader])], members)
            .map_err(io::Error::other)?;
        let meta = SnapshotMeta {
            last_log_id: log_id,
            last_membership: Membership::new(log_id, membership),
        };
        save_snapshot(&*self.snapshots, writes.token(), &meta, &codec::encode(ledger)?).await
    }

    /// The last entry in the newest snapshot. `None` if there is no snapshot.
    ///
    /// # Errors
    /// The snapshot can't be read.
    pub fn snapshot_position(&self) -> io::Result<Option<LogPosition>> {
        Ok(self.newest_snapshot()?.and_then(|(meta, _)| meta.last_log_id).map(position_of))
    }

    fn newest_snapshot(&self) -> io::Result<Option<(SnapshotMeta, Vec<u8>)>> {
        let purged = self.log.purged()?.map(|purged| purged.index);
        self.snapshots.newest(purged)?.map(|stored| unpack_snapshot(stored.content)).transpose()
    }
}

pub(crate) fn position_of(id: LogId) -> LogPosition {
    let leader = id.committed_leader_id();
    LogPosition { term: leader.term, leader: leader.node_id, index: id.index() }
}
