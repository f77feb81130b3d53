//! Redoes a recorded recovery step at each start, before Raft runs. Each write is atomic, and is
//! skipped if the disk already shows its effect. So the node may crash at any point.

use leasehold_clock::Clock;
use leasehold_consensus::{ConsensusConfig, LogEnd, Participation, RaftStores};
use leasehold_leader::recovery::{RecoveryChoice, Seal};
use leasehold_ledger::RecoveryEdit;
use leasehold_ledger::id::LogPosition;
use leasehold_ledger::usage::Series;
use leasehold_storage::{MembershipState, MembershipStore};

use super::{RecoveryError, read_seal};
use crate::random::random;

/// Brings the directory in line with its newest recovery, if it had one. Returns how the node may
/// take part in Raft.
///
/// # Errors
/// The directory can't be read or written.
pub async fn prepare_start(
    directory: &mut dyn MembershipStore,
    stores: &RaftStores,
    config: &ConsensusConfig,
    clock: &Clock,
) -> Result<Participation, RecoveryError> {
    let Some(seal) = read_seal(directory)? else { return Ok(Participation::Full) };
    if let Some((cluster, current)) = directory.membership_state().generation()
        && let Some(generation) = seal.recovery.next_generation(current)
    {
        directory.set_membership_state(MembershipState::Member { cluster, generation })?;
    }
    let Some(choice) = &seal.choice else {
        tracing::warn!(
            "this node is sealed, and gets no lease until `leasehold recover` has finished"
        );
        return Ok(Participation::Sealed);
    };
    if choice.chosen == config.node
        && !stores.snapshot_position()?.is_some_and(|position| seal.is_finished(position))
    {
        write_recovered_ledger(&seal, choice, stores, config, clock).await?;
    }
    Ok(Participation::FromTerm(choice.term))
}

async fn write_recovered_ledger(
    seal: &Seal,
    choice: &RecoveryChoice,
    stores: &RaftStores,
    config: &ConsensusConfig,
    clock: &Clock,
) -> Result<(), RecoveryError> {
    // This includes entries that this node does not know to be committed. They may have been.
    let LogEnd { mut ledger, last_entry, mut members, .. } =
        LogEnd::read(stores, config, clock.clone())?;
    for (lost, peer) in members.extract_if(.., |node, _| !seal.recovery.survivors.contains(node)) {
        ledger.keep_address(lost, &peer.address);
    }
    let survivors = members.iter().map(|(id, peer)| (*id, (peer.site.clone(), peer.name.clone())));
    ledger.recover(&RecoveryEdit {
        mode: choice.mode,
        survivors: survivors.collect(),
        closed_leases: choice.closed_leases.clone(),
        order: seal.order.clone(),
        wall_ms: seal.resumed_unix_ms.unwrap_or_else(|| clock.wall_ms()),
        next_series: Series::from_random_bytes(random()?),
    });
    let position =
        LogPosition { term: choice.term, leader: config.node.0, index: last_entry.index + 1 };
    stores.force_state(position, members, &ledger).await?;
    tracing::warn!(mode = ?choice.mode, "the cluster continues from this node's log, without its lost nodes");
    Ok(())
}
