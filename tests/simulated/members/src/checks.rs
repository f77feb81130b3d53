//! Safety checks of the members simulator: all nodes apply the same log entries and get the same
//! ledger, and no acknowledged write is lost.
//!
//! `world` compares the nodes after each step, and looks for the writes at the end of a run. Only
//! nodes of the same *generation* (the secret id of a cluster) are compared, because an operator's
//! mistake may bootstrap a second cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use leasehold_ledger::Ledger;
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{Digest, Generation, NodeId, ProcessId};

use crate::node::MemberProcess;
use crate::upgrades::SoftwareVersion;

/// What nodes have applied. Each value has the id of the first node that was seen with it.
#[derive(Default)]
pub(crate) struct AppliedHistory {
    /// Log entries, by generation and index.
    entries: BTreeMap<(Generation, u64), (u64, Vec<u8>)>,
    /// Digests of the ledger, by generation and version.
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
            let entry = leasehold_consensus::testing::uncompressed_entry(&entry)?;
            let (first_node, first_entry) =
                self.entries.entry((generation, index)).or_insert((node, entry.clone()));
            anyhow::ensure!(
                *first_entry == entry,
                "nodes {first_node} and {node} have applied different entries {index}"
            );
        }
        let checkpoint = process.member.consensus.read(|replica| replica.ledger.checkpoint());
        let (first_node, digest) = self
            .digests
            .entry((generation, checkpoint.version))
            .or_insert((node, checkpoint.digest));
        anyhow::ensure!(
            *digest == checkpoint.digest,
            "nodes {first_node} and {node} have different ledgers of version {}",
            checkpoint.version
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
            let is_stored = ledger.node(marker_node_id(*number)).is_some();
            anyhow::ensure!(is_stored, "the acknowledged write {number} is lost");
        }
        Ok(())
    }
}

/// A write that can be found in the ledger later: it admits a node with an id of its own. This node
/// supports the newest format level, so that it does not hold the level back.
pub(crate) fn marker_write(number: u64) -> Vec<Command> {
    let site = "east".parse().expect("a site's name");
    let name = format!("write-{number}").parse().expect("a node's name");
    let node = marker_node_id(number);
    let announcement = SoftwareVersion::current().announcement(ProcessId::default());
    vec![Command::Admit { node, site, name }, Command::Announce { node, announcement }]
}

/// The node id of a write. No real node of a history has it.
fn marker_node_id(number: u64) -> NodeId {
    NodeId(1_000 + number)
}
