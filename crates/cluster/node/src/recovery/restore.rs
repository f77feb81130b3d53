//! Restores a backup: a rebuild whose only survivor is a node with an empty data directory.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_consensus::{Backup, Peer, RaftStores};
use leasehold_ledger::command::OperatorOrder;
use leasehold_ledger::id::{Address, Generation, LogPosition, NodeId};
use leasehold_ledger::usage::Series;
use leasehold_ledger::{RecoveryEdit, RecoveryMode};
use leasehold_storage::{MembershipState, MembershipStore};

use super::RecoveryError;
use crate::peers::Dialer;
use crate::random::random;

#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The node that the cluster continues with.
    pub peer: Peer,
    pub longest_checkout_ms: u64,
    /// The original still runs elsewhere, so the copy never reports to the vendor.
    pub is_rehearsal: bool,
    pub order: OperatorOrder,
    pub wall_ms: i64,
}

/// Checks the operator's statement that all other nodes are off. `node` asks the addresses in its
/// `cluster.members`, and those of the backup's members. Returns the addresses that gave no answer,
/// which a node with another secret wouldn't either.
///
/// # Errors
/// A node of the backup's cluster answers.
pub async fn require_cluster_gone(
    backup: &Backup,
    node: NodeId,
    listed: &[Address],
    dialer: &Dialer,
) -> Result<Vec<String>, RecoveryError> {
    let members = backup.ledger.nodes().filter(|(_, record)| !record.removed);
    let recorded = members.filter_map(|(id, _)| backup.ledger.configured_address(id));
    let addresses: BTreeSet<String> = recorded.chain(listed).map(ToString::to_string).collect();
    let mut answers = dialer.describe_all(node, addresses.iter().cloned().collect()).await;
    let mut unanswered = addresses;
    unanswered.retain(|address| answers.iter().all(|(answered, _)| answered != address));
    answers.retain(|(_, answer)| answer.cluster_id == backup.header.cluster.0[..]);
    match answers.into_iter().max_by_key(|(_, answer)| answer.leader != 0) {
        Some((address, answer)) if answer.leader != 0 => {
            Err(RecoveryError::ClusterLives { address })
        }
        Some((address, _)) => Err(RecoveryError::NodeSurvives { address }),
        None => Ok(unanswered.into_iter().collect()),
    }
}

/// Whether a restore would free units with an unlimited autonomy. The operator must then state that
/// no other data directory will ever run again.
#[must_use]
pub fn frees_unlimited(Backup { ledger, .. }: &Backup) -> bool {
    // A backup has no live allocations, and a silent holder may not know that its autonomy has ended.
    ledger.has_unlimited_autonomy() || ledger.holders().iter().any(|holder| holder.silent_ms > 0)
}

/// Writes the cluster of `backup` into a directory whose node does not run. The snapshot is written
/// last, so a restore that was interrupted can be repeated.
///
/// # Errors
/// The directory is not empty or can't be written, or the node's id must not be used again.
pub async fn restore(
    backup: Backup,
    directory: &mut dyn MembershipStore,
    stores: &RaftStores,
    options: RestoreOptions,
) -> Result<(), RecoveryError> {
    let Backup { header, mut ledger, .. } = backup;
    let RestoreOptions { peer, longest_checkout_ms, is_rehearsal, order, wall_ms } = options;
    let node = directory.node();
    let has_entries = stores.log.last().map_err(std::io::Error::from)?.is_some();
    if has_entries || stores.snapshot_position()?.is_some() {
        return Err(RecoveryError::NotEmpty);
    }
    if ledger.node(node).is_some_and(|member| member.removed) {
        return Err(RecoveryError::RemovedNode { node });
    }
    ledger.recover(&RecoveryEdit {
        mode: RecoveryMode::Rebuild { longest_checkout_ms },
        survivors: BTreeMap::from([(node, (peer.site.clone(), peer.name.clone()))]),
        closed_leases: Vec::new(),
        order,
        wall_ms,
        next_series: Series::from_random_bytes(random()?),
    });
    directory.set_rehearsal(is_rehearsal)?;
    let generation = Generation(random()?);
    directory
        .set_membership_state(MembershipState::Member { cluster: header.cluster, generation })?;
    let position = LogPosition { term: header.term + 1, leader: node.0, index: header.index + 1 };
    Ok(stores.force_state(position, BTreeMap::from([(node, peer)]), &ledger).await?)
}
