//! Checks that all nodes apply the same entries, and that no acknowledged write is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use leasehold_core::id::{Digest, Generation, NodeId, ProcessId};
use leasehold_core::ledger::Ledger;
use leasehold_core::ledger::command::Command;

use crate::node::MemberProcess;
use crate::upgrades::SoftwareVersion;

/// What nodes have applied, and the first node that did: the entries by generation and index, and
/// the ledger's digests by generation and version.
#[derive(Default)]
pub(crate) struct AppliedHistory {
    entries: BTreeMap<(Generation, u64), (u64, Vec<u8>)>,
    digests: BTreeMap<(Generation, u64), (u64, Digest)>,
}

/// The numbers of writes that were acknowledged to a client. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct AcknowledgedWrites {
    numbers: Arc<Mutex<BTreeSet<u64>>>,
}

impl AppliedHistory {
    /// Compares the entries that a node has applied since the last comparison with those of the
    /// other nodes.
    pub(crate) fn compare(&mut self, node: u64, process: &mut MemberProcess) -> anyhow::Result<()> {
        let applied = *process.member.consensus.subscribe_applied().borrow();
        let Some((_, generation)) = process.directory.membership_state().generation() else {
            anyhow::ensure!(applied == 0, "node {node}, which is no member, has applied entries");
            return Ok(());
        };
        for (index, entry) in process.directory.disk.entries_from(process.next_index_to_compare) {
            if index >= applied {
                break;
            }
            process.next_index_to_compare = index + 1;
            let known = self.entries.entry((generation, index));
            let (first, known) = known.or_insert((node, entry.clone()));
            anyhow::ensure!(
                *known == entry,
                "nodes {first} and {node} have applied different entries {index}"
            );
        }
        let state = process.member.consensus.read(|replica| replica.ledger.checkpoint());
        let known = self.digests.entry((generation, state.version));
        let (first, digest) = known.or_insert((node, state.digest));
        anyhow::ensure!(
            *digest == state.digest,
            "nodes {first} and {node} have different ledgers of version {}",
            state.version
        );
        Ok(())
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }
}

impl AcknowledgedWrites {
    pub(crate) fn add(&self, number: u64) {
        self.numbers.lock().unwrap_or_else(PoisonError::into_inner).insert(number);
    }

    pub(crate) fn len(&self) -> usize {
        self.numbers.lock().unwrap_or_else(PoisonError::into_inner).len()
    }

    /// Checks that the leader's ledger has all acknowledged writes.
    pub(crate) fn check(&self, ledger: &Ledger) -> anyhow::Result<()> {
        for number in self.numbers.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            let is_there = ledger.node(marker_node_id(*number)).is_some();
            anyhow::ensure!(is_there, "the acknowledged write {number} is lost");
        }
        Ok(())
    }
}

/// A write that can be found in the ledger later: it admits a node with an id of its own. This node
/// supports the newest format level, so that it does not hold the level back.
pub(crate) fn marker_write(number: u64) -> Vec<Command> {
    let site = "east".parse().expect("a site's name");
    let name = format!("write-{number}").parse().expect("a node's name");
    let (node, announcement) =
        (marker_node_id(number), SoftwareVersion::new().announcement(ProcessId::default()));
    vec![Command::Admit { node, site, name }, Command::Announce { node, announcement }]
}

/// The node id of a write. No real node of a history has it.
fn marker_node_id(number: u64) -> NodeId {
    NodeId(1_000 + number)
}
