//! Mutations that falsify timings or forge the leader's proposals. A mutation removes one rule of the
//! design, to test that the simulator detects that. `mutation` lists and describes them all.

use leasehold_ledger::command::Command;
use leasehold_ledger::id::AllocationId;
use leasehold_ledger::time::{Moment, Timings};
use leasehold_ledger::{AllocationState, Catalog, FrozenLease, Replica, SetState};
use leasehold_machines::AwaitedResponse;
use leasehold_messages::PeerRequestKey;

use crate::event::ProcessIndex;
use crate::mutation::Mutation;
use crate::tenants::mutations;
use crate::world::SimWorld;

/// The token of forged proposals. No allocator uses it.
const FORGED_TOKEN: u64 = u64::MAX;

impl SimWorld {
    /// The catalog (timings, pools and license sets) as grantors get it under this run's mutation.
    pub(crate) fn mutated_catalog(&self, mut catalog: Catalog) -> Catalog {
        mutations::mutate_catalog(self.mutation, &mut catalog);
        let timings = catalog.timings;
        match self.mutation {
            Some(Mutation::HolderIgnoresDrift) => {
                let clock_drift_ppm = timings.clock_drift_ppm;
                // `Timings::grant_window_ms` subtracts the drift, so adding it here cancels that.
                let lease_ms = undo_drift_allowance(timings.lease_ms, clock_drift_ppm);
                catalog.timings = Timings { lease_ms, ..timings };
            }
            Some(Mutation::HolderKeepsNoMargin) => {
                // Likewise, a longer lease cancels the margin.
                let margin_ms = undo_drift_allowance(timings.margin_ms, timings.clock_drift_ppm);
                catalog.timings = Timings { lease_ms: timings.lease_ms + margin_ms, ..timings };
            }
            Some(Mutation::HolderKeepsGranting) => {
                catalog.timings = Timings { lease_ms: 2 * timings.lease_ms, ..timings };
            }
            Some(Mutation::GrantorHoldsForTtlOnly) => {
                // The grantor ignores drift. Its lease is shortened to make up for that, so that
                // only checkouts are affected.
                catalog.timings = Timings {
                    clock_drift_ppm: 0,
                    lease_ms: timings.shorten_for_drift(timings.lease_ms),
                    ..timings
                };
            }
            Some(Mutation::GrantorHoldsByNewTimings) => catalog.wait_timings = None,
            Some(Mutation::DrainingSetGranted) => {
                let backup = catalog.sets.get(&self.entitlements.backup_set());
                let is_draining = backup.is_some_and(|set| set.state == SetState::Draining);
                if is_draining && let Some(sets) = &self.forged.stale_sets {
                    catalog.sets = sets.clone();
                }
            }
            Some(Mutation::DenialsByOldSets) => {
                if let Some(sets) = &self.forged.stale_sets {
                    catalog.sets = sets.clone();
                }
            }
            Some(_) | None => {}
        }
        catalog
    }

    /// Under the mutation `HolderCountsFromAnswer`, the answer to any heartbeat counts as the
    /// answer to the newest one.
    pub(crate) fn mutated_heartbeat(
        &self,
        process: ProcessIndex,
        key: PeerRequestKey,
    ) -> PeerRequestKey {
        let PeerRequestKey::Heartbeat { epoch, seq } = key else { return key };
        if self.mutation != Some(Mutation::HolderCountsFromAnswer) {
            return key;
        }
        let mut newest_seq = seq;
        for (_, awaited) in self.awaited.iter().filter(|(rpc, _)| rpc.sender == process) {
            if let AwaitedResponse::ByGrantor(sent) = awaited
                && let PeerRequestKey::Heartbeat { epoch: sent_epoch, seq: sent_seq } = *sent
                && sent_epoch == epoch
            {
                newest_seq = newest_seq.max(sent_seq);
            }
        }
        PeerRequestKey::Heartbeat { epoch, seq: newest_seq }
    }

    /// Proposes commands in the leader's name that its allocator would propose only later, or
    /// never.
    pub(crate) fn mutate_after_allocator_tick(&mut self, process: ProcessIndex) {
        let commands = match self.mutation {
            Some(Mutation::LeaseEndedEarly) => {
                self.freezes_after(process, self.plan.initial_timings.lease_ms / 2)
            }
            Some(Mutation::TimersFromElection) => self.freezes_since_election(process),
            Some(Mutation::UnfreezeAtOnce) => {
                match self.frozen_allocations(process, FrozenLease::Ended) {
                    allocations if allocations.is_empty() => return,
                    allocations => vec![Command::Unfreeze { allocations }],
                }
            }
            Some(Mutation::LapseAtOnce) => {
                match self.frozen_allocations(process, FrozenLease::MaybeLive) {
                    allocations if allocations.is_empty() => return,
                    allocations => vec![Command::ConfirmLeaseEnd { allocations }],
                }
            }
            Some(Mutation::UnfreezeByNewTimings) => self.early_unfreezes(process, 0),
            Some(Mutation::WaitCountedFromHeartbeat) => {
                self.early_unfreezes(process, self.plan.min_lease_ms())
            }
            Some(Mutation::LeaseEndedByNewTimings) => {
                let ledger = &self.raft.nodes[process].replica.ledger;
                if ledger.pending_timings_change().is_none() {
                    return;
                }
                let Some(new_timings) = ledger.timings() else { return };
                self.freezes_after(process, new_timings.end_lease_after_ms())
            }
            Some(Mutation::PromisesForgottenAtOnce) => {
                let pending_change =
                    self.raft.nodes[process].replica.ledger.pending_timings_change();
                let finish =
                    pending_change.map(|(change, _)| Command::FinishTimingsChange { change });
                finish.into_iter().collect()
            }
            Some(Mutation::HealthyNodeSuspected) => {
                let leases = self.raft.nodes[process].replica.ledger.connected_leases();
                let trusted = leases.filter(|(_, lease)| !lease.is_suspected);
                trusted
                    .map(|(node, lease)| Command::Suspect {
                        node,
                        epoch: lease.epoch,
                        seq: lease.seq,
                    })
                    .collect()
            }
            Some(_) | None => return,
        };
        if commands.is_empty() {
            return;
        }
        if let Some(term) = self.raft.nodes[process].term() {
            self.propose(process, term, FORGED_TOKEN, commands);
        }
    }

    /// Releases frozen allocations as if all of their checkouts had been granted under the new
    /// timings, and another `early_ms` before that.
    fn early_unfreezes(&self, process: ProcessIndex, early_ms: u64) -> Vec<Command> {
        let now = self.clock_of(process).steady;
        let replica = &self.raft.nodes[process].replica;
        let Some(timings) = replica.ledger.timings() else { return Vec::new() };
        let is_due =
            |frozen_since: Moment| frozen_since + timings.unfreeze_after_ms() <= now + early_ms;
        let mut allocations = self.frozen_allocations(process, FrozenLease::Ended);
        allocations.retain(|id| replica.applied_times.frozen_since(*id).is_some_and(is_due));
        if allocations.is_empty() { Vec::new() } else { vec![Command::Unfreeze { allocations }] }
    }

    fn freezes_after(&self, process: ProcessIndex, after_ms: u64) -> Vec<Command> {
        let now = self.clock_of(process).steady;
        let replica = &self.raft.nodes[process].replica;
        forged_freezes(replica, now, after_ms, self.plan.timings.lease_ms)
    }

    /// Commands that end all live leases once the leader has led for as long as a lease lasts,
    /// however recent their heartbeats are.
    fn freezes_since_election(&self, process: ProcessIndex) -> Vec<Command> {
        let now = self.clock_of(process).steady;
        let leader = &self.raft.nodes[process];
        let wait_ms = self.plan.timings.end_lease_after_ms();
        if leader
            .leader_state
            .as_ref()
            .is_none_or(|leader_state| leader_state.started_at + wait_ms > now)
        {
            return Vec::new();
        }
        let live_leases = leader.replica.ledger.leases().filter(|(_, lease)| lease.live);
        let silent_ms = self.plan.timings.lease_ms;
        live_leases
            .map(|(node, lease)| Command::Freeze {
                node,
                epoch: lease.epoch,
                seq: lease.seq,
                silent_ms,
            })
            .collect()
    }

    fn frozen_allocations(&self, process: ProcessIndex, state: FrozenLease) -> Vec<AllocationId> {
        let ledger = &self.raft.nodes[process].replica.ledger;
        let frozen = ledger
            .allocations()
            .filter(|(_, allocation)| allocation.state == AllocationState::Frozen(state));
        frozen.map(|(id, _)| *id).collect()
    }
}

/// The inverse of `shorten_for_drift`, except for rounding.
fn undo_drift_allowance(ms: u64, drift_ppm: u64) -> u64 {
    ms * 1_000_000 / (1_000_000 - drift_ppm)
}

/// Commands that end every live lease whose last heartbeat was applied at least `after_ms` ago.
pub(crate) fn forged_freezes(
    replica: &Replica,
    now: Moment,
    after_ms: u64,
    silent_ms: u64,
) -> Vec<Command> {
    let live_leases = replica.ledger.leases().filter(|(_, lease)| lease.live);
    live_leases
        .filter_map(|(node, lease)| {
            let (seq, applied_at) = replica.applied_times.last_heartbeat(node, lease.epoch)?;
            let freeze = Command::Freeze { node, epoch: lease.epoch, seq, silent_ms };
            (applied_at + after_ms <= now).then_some(freeze)
        })
        .collect()
}
