//! Node leases in the ledger: opening, renewing, ending and fencing. A node may grant license units
//! only while it has a lease. Each opening gets a higher *epoch*, which works as a fencing token:
//! commands that name an older epoch are refused.
//!
//! When a lease ends, the node's *allocations* (the units that it holds) *freeze*: no node may
//! grant them, because engines (the client programs) may still be using them. Later they return to
//! the *reserve*, the units that no node holds. If the old process may still run, they freeze as
//! `MaybeLive` first. The ledger has no timers, so the leader waits and proposes each further step:
//!
//! ```text
//! Live ──▶ Frozen(MaybeLive) ──ConfirmLeaseEnd──▶ Frozen(Ended) ──Unfreeze──▶ the pool's reserve
//!   └── the old process has certainly stopped granting ──▲
//! ```

use std::collections::BTreeMap;

use leasehold_types::limits::{ELAPSED_MS_MAX, PREDECESSORS_MAX};

use crate::accounting::operate::LeaseHolder;
use crate::command::{AllocationLine, CommandOutcome, CommandRefusal, Heartbeat, MemberChange};
use crate::event::EventKind;
use crate::id::{AllocationId, Epoch, NodeId, ProcessId};
use crate::replay::OldRule;
use crate::{AllocationState, CompetingProcess, FrozenLease, LeaseRecord, Ledger, Level};

/// From this format level on, heartbeats that were under way when a successor asked don't make it a clone.
const PROVEN_CLONES_LEVEL: Level = Level(5);

/// A second process may ask for a lease under the same node id. It is reported only after the
/// lease's holder has sent this many more heartbeats, which proves that both run at the same time.
///
/// One heartbeat is no proof. The holder may have sent it just before it exited, and that heartbeat
/// may be applied after the request of the restarted process.
const HEARTBEATS_TO_CONFIRM_COMPETITOR: u64 = 2;

impl LeaseRecord {
    /// Whether a second process has asked for a lease while this one was renewed.
    #[must_use]
    pub fn is_contested(&self) -> bool {
        self.live && self.competing_process.is_some_and(|competitor| competitor.is_reported)
    }

    fn note_competitor(&mut self, process: ProcessId, asked_in_version: u64) {
        let competitor =
            CompetingProcess { process, seq: self.seq, is_reported: false, asked_in_version };
        self.competing_process.get_or_insert(competitor);
    }

    fn new(epoch: Epoch, process: ProcessId) -> Self {
        Self {
            epoch,
            process,
            seq: 0,
            live: true,
            is_isolated: false,
            is_suspected: false,
            partial_freeze_version: 0,
            operation: 0,
            operation_outcomes: Vec::new(),
            competing_process: None,
        }
    }

    /// Whether `process` may open the next lease. The `dead_processes` have certainly ended.
    pub fn can_be_replaced_by(&self, process: ProcessId, dead_processes: &[ProcessId]) -> bool {
        !self.live || self.process == process || dead_processes.contains(&self.process)
    }
}

impl Ledger {
    /// Opens a new epoch for `process`, unless another process may still use the live lease. See
    /// `Command::OpenLease` for the arguments.
    pub(crate) fn open_lease(
        &mut self,
        node: NodeId,
        process: ProcessId,
        expected_epoch: Epoch,
        dead_processes: &[ProcessId],
        takeover_seq: Option<u64>,
    ) -> Result<CommandOutcome, CommandRefusal> {
        if dead_processes.len() > PREDECESSORS_MAX {
            return Err(CommandRefusal::TooManyDeadProcesses { max: PREDECESSORS_MAX });
        }
        self.require_open()?;
        if self.clone_of_holder(node) == Some(process)
            && let Some(lease) = self.lease(node)
        {
            return Ok(CommandOutcome::LeaseHeld { by: lease.process });
        }
        let asked_in_version = if self.level >= PROVEN_CLONES_LEVEL { self.version() } else { 0 };
        let member = self.member_mut(node)?;
        if member.fence.is_some() {
            return Err(CommandRefusal::Fenced { node });
        }
        if let Some(lease) = &member.lease {
            if lease.live && lease.process == process && lease.epoch != expected_epoch {
                // A retry by the same process, whose first response was lost.
                return Ok(CommandOutcome::Opened { epoch: lease.epoch });
            }
            if lease.epoch != expected_epoch {
                return Err(CommandRefusal::EpochMismatch {
                    epoch: lease.epoch,
                    process: lease.process,
                });
            }
        } else if expected_epoch != Epoch::default() {
            return Err(CommandRefusal::EpochMismatch {
                epoch: Epoch::default(),
                process: ProcessId::default(),
            });
        }
        let mut old_lease_state = FrozenLease::Ended;
        if let Some(lease) = &mut member.lease
            && !lease.can_be_replaced_by(process, dead_processes)
        {
            // The holder may still run. Its lease is taken over only if it has sent no heartbeat
            // since the one that `takeover_seq` names.
            if takeover_seq != Some(lease.seq) {
                lease.note_competitor(process, asked_in_version);
                return Ok(CommandOutcome::LeaseHeld { by: lease.process });
            }
            old_lease_state = FrozenLease::MaybeLive;
        }
        // The state is `Ended` even if `process` held the old lease itself and still runs: before it opens a
        // new lease, it drops all allocations that it won't inherit.
        let frozen = self.end_lease(node, old_lease_state);
        let epoch = Epoch(self.next_number());
        debug_assert!(
            self.leases().all(|(_, lease)| lease.epoch < epoch),
            "{epoch} is not the newest"
        );
        self.member_mut(node)?.lease = Some(LeaseRecord::new(epoch, process));
        let frozen = frozen.saturating_sub(self.inherit(node, epoch));
        // The node may grant from here on, so it may record usage for the current usage totals.
        // They must no longer be deleted as unused.
        self.usage.totals.is_unused = false;
        self.record_event(EventKind::LeaseOpened { node, epoch, frozen });
        Ok(CommandOutcome::Opened { epoch })
    }

    /// Advances the ledger's clock and time of day, and renews the leases of these heartbeats.
    pub(crate) fn apply_heartbeats(
        &mut self,
        heartbeats: &[Heartbeat],
        wall_ms: i64,
        elapsed_ms: u64,
    ) -> CommandOutcome {
        if let Some(for_ms) = self.leaderless_ms(heartbeats, wall_ms, elapsed_ms) {
            // The event gets the time at which the gap began.
            self.events.set_wall_time(self.events.renewed_ms);
            self.record_event(EventKind::Leaderless { for_ms });
        }
        self.events.set_wall_time(wall_ms);
        if !self.replays(OldRule::NoRenewalTime) && !heartbeats.is_empty() {
            self.events.renewed_ms = wall_ms;
        }
        self.clock_ms = self.clock_ms.saturating_add(elapsed_ms.min(ELAPSED_MS_MAX));
        self.expire_evictions();
        self.expire_retired_keys();
        if elapsed_ms > 0 {
            self.expire_reports();
        }
        let is_any_back = heartbeats.iter().any(|heartbeat| {
            self.is_out_of_reach(heartbeat.node)
                && self.lease(heartbeat.node).is_some_and(|lease| lease.epoch == heartbeat.epoch)
        });
        let renewed = heartbeats.iter().map(|heartbeat| self.renew_lease(*heartbeat)).collect();
        // `Ledger::update_derived_state` does not update the sites after each batch of heartbeats.
        if is_any_back {
            self.update_sites();
        }
        CommandOutcome::LeasesRenewed(renewed)
    }

    /// For how long there was no leader before these heartbeats, if that was long enough for leases
    /// to expire.
    ///
    /// A gap on the wall clock is not enough, because the clock may have been stepped. One of two
    /// facts must confirm it. Either the leader has also measured the gap on its monotonic clock
    /// (`elapsed_ms`). Or every sender was cut off: its lease is new, or its heartbeat number has
    /// jumped because many heartbeats were never applied.
    fn leaderless_ms(
        &self,
        heartbeats: &[Heartbeat],
        wall_ms: i64,
        elapsed_ms: u64,
    ) -> Option<u64> {
        let last_renewal_ms = self.events.renewed_ms;
        let timings = self.timings()?;
        let gap_ms = u64::try_from(wall_ms.saturating_sub(last_renewal_ms)).unwrap_or(0);
        // A sender was cut off if it skipped more than half of the heartbeats that fit into a
        // lease. Only half, because a node may send them a little less often than `heartbeat_ms`.
        let max_seq_step = (timings.lease_ms / timings.heartbeat_ms / 2).max(1);
        let was_cut_off = |heartbeat: &Heartbeat| {
            self.lease(heartbeat.node).is_some_and(|lease| {
                let is_new_lease = lease.seq == 0;
                is_new_lease || heartbeat.seq.saturating_sub(lease.seq) > max_seq_step
            })
        };
        let was_measured = elapsed_ms >= timings.lease_ms.min(ELAPSED_MS_MAX);
        let is_gap_confirmed = was_measured || heartbeats.iter().all(was_cut_off);
        let was_leaderless =
            gap_ms >= timings.lease_ms && !heartbeats.is_empty() && is_gap_confirmed;
        (last_renewal_ms > 0 && was_leaderless).then_some(gap_ms)
    }

    /// Renews one lease. Returns whether the lease is live.
    fn renew_lease(&mut self, heartbeat: Heartbeat) -> bool {
        let counts_applied_only = self.holds_unlimited(heartbeat.node);
        let Ok(lease) = self.live_lease_mut(heartbeat.node, heartbeat.epoch) else {
            return false;
        };
        if counts_applied_only && let Some(competitor) = &mut lease.competing_process {
            // Otherwise one late heartbeat after some lost ones would make a true successor look like a clone.
            let lost = heartbeat.seq.saturating_sub(lease.seq).saturating_sub(1);
            competitor.seq = competitor.seq.saturating_add(lost);
            // Only a heartbeat that has seen a later view was certainly sent after the request.
            if heartbeat.view_version < competitor.asked_in_version {
                competitor.seq = competitor.seq.max(heartbeat.seq);
            }
        }
        lease.seq = lease.seq.max(heartbeat.seq);
        lease.is_suspected = false;
        let was_isolated = std::mem::take(&mut lease.is_isolated);
        if let Some(competitor) = &mut lease.competing_process
            && !competitor.is_reported
            && lease.seq >= competitor.seq.saturating_add(HEARTBEATS_TO_CONFIRM_COMPETITOR)
        {
            competitor.is_reported = true;
            let process = competitor.process;
            self.record_event(EventKind::NodeIdContested { node: heartbeat.node, process });
        }
        if was_isolated {
            self.record_event(EventKind::NodeReconnected {
                node: heartbeat.node,
                epoch: heartbeat.epoch,
            });
        }
        self.confirm_autonomy_reductions(heartbeat.node, heartbeat.view_version);
        self.end_silence(heartbeat.node);
        true
    }

    /// Ends the lease of a silent node. Some license sets let a node keep granting for longer than
    /// a lease. If the node still has such units, it is only marked as *isolated*.
    pub(crate) fn freeze(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        seq: u64,
        silent_ms: u64,
    ) -> Result<(), CommandRefusal> {
        let lease = self.live_lease_mut(node, epoch)?;
        // Refuse if a heartbeat was applied after the leader had decided on the freeze.
        if lease.seq != seq {
            return Err(CommandRefusal::Renewed { seq });
        }
        self.record_failure(node);
        if self.try_isolate(node, epoch, silent_ms) {
            return Ok(());
        }
        let units = self.end_lease(node, FrozenLease::Ended);
        self.record_event(EventKind::LeaseEnded { node, epoch, units });
        Ok(())
    }

    /// Ends a lease because its node is stopping. Units that the node does not use return to the
    /// reserve.
    pub(crate) fn close_lease(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        used: &[AllocationLine],
    ) -> Result<(), CommandRefusal> {
        self.announce_stop(node, epoch)?;
        self.return_idle_units(LeaseHolder { node, epoch }, used);
        let units = self.freeze_allocations(node, FrozenLease::Ended);
        self.record_event(EventKind::LeaseClosed { node, epoch, units });
        Ok(())
    }

    /// Ends a lease by an operator's order, and keeps the node from opening another one.
    pub(crate) fn fence(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        powered_off: bool,
    ) -> Result<(), CommandRefusal> {
        // The units of a removed node wait for its autonomy, too, unless its machine is off.
        let is_removed = self.node(node).is_some_and(|member| member.removed);
        if is_removed && powered_off && !self.replays(OldRule::RemovedNodeNotFenced) {
            if self.confirm_leases_ended(node, |_| true) {
                self.record_event(EventKind::Fenced { node, epoch, units: 0, powered_off });
            }
            return Ok(());
        }
        let fence = self.current_override();
        let member = self.member_mut(node)?;
        let (newest_epoch, process) = member
            .lease
            .as_ref()
            .map_or_else(Default::default, |lease| (lease.epoch, lease.process));
        if newest_epoch != epoch {
            return Err(CommandRefusal::EpochMismatch { epoch: newest_epoch, process });
        }
        let is_new_fence = member.fence.is_none();
        member.fence.get_or_insert(fence);
        let state = if powered_off { FrozenLease::Ended } else { FrozenLease::MaybeLive };
        let units = self.end_lease(node, state);
        // An operator may fence a node again to confirm that it is off. Other nodes may then take
        // over its checkouts at once, instead of waiting for the end of its lease.
        let had_maybe_live_units = powered_off && self.confirm_leases_ended(node, |_| true);
        if is_new_fence || had_maybe_live_units {
            self.record_event(EventKind::Fenced { node, epoch, units, powered_off });
        }
        Ok(())
    }

    pub(crate) fn unfence(&mut self, node: NodeId) -> Result<(), CommandRefusal> {
        let member = self.member_mut(node)?;
        if member.fence.take().is_some() {
            self.record_event(EventKind::Unfenced { node });
        }
        Ok(())
    }

    /// Ends a lease without a planned stop. Returns the units frozen.
    pub(crate) fn end_lease(&mut self, node: NodeId, lease_state: FrozenLease) -> u64 {
        self.record_failure(node);
        self.freeze_allocations(node, lease_state)
    }

    /// Ends the node's lease, if it is live, and freezes its allocations. Returns the units frozen.
    fn freeze_allocations(&mut self, node: NodeId, lease_state: FrozenLease) -> u64 {
        let Some(lease) = self.nodes.get_mut(&node).and_then(|member| member.lease.as_mut()) else {
            return 0;
        };
        if !lease.live {
            return 0;
        }
        lease.live = false;
        lease.is_isolated = false;
        lease.is_suspected = false;
        lease.operation_outcomes.clear();
        let licenses = self.live_allocations_of(node).filter(|held| held.license_units() > 0);
        let longest_autonomy_ms = licenses.map(|held| held.autonomy_ms).max().unwrap_or(0);
        // The sum over all pools, for the event log. It can't overflow, because POOLS_MAX ×
        // UNITS_PER_POOL_MAX is below `u64::MAX`.
        let mut frozen_units = 0;
        for id in self.allocations.live_of(node).collect::<Vec<_>>() {
            self.allocations.update(id, |allocation| {
                allocation.freeze(lease_state, longest_autonomy_ms);
                frozen_units += allocation.license_units();
            });
        }
        self.forget_borrowed(node);
        self.prune_rollout();
        frozen_units
    }

    /// Records that the leases of these frozen allocations have ended. The leader has waited until
    /// that is certain. From then on, other nodes may take over the checkouts that use them.
    pub(crate) fn confirm_lease_end(&mut self, allocations: &[AllocationId]) {
        let maybe_live = AllocationState::Frozen(FrozenLease::MaybeLive);
        for id in allocations {
            if self.allocations.get(*id).is_some_and(|allocation| {
                allocation.state == maybe_live && !allocation.is_unlimited()
            }) {
                self.mark_lease_ended(*id);
            }
        }
    }

    pub(super) fn mark_lease_ended(&mut self, id: AllocationId) {
        let ended = AllocationState::Frozen(FrozenLease::Ended);
        self.allocations.update(id, |allocation| allocation.state = ended);
    }

    /// Units of the node's earlier leases keep waiting, because another process may hold them.
    pub(crate) fn confirm_stopped(&mut self, node: NodeId, epoch: Epoch) {
        let is_removed = self.node(node).is_some_and(|member| member.removed);
        if is_removed && self.confirm_leases_ended(node, |other| other == epoch) {
            self.record_event(EventKind::MemberChanged { node, change: MemberChange::Stopped });
        }
    }

    /// Changes a node's `MaybeLive` allocations to `Ended`, if their lease `has_ended`. Returns
    /// whether it had any.
    fn confirm_leases_ended(&mut self, node: NodeId, has_ended: impl Fn(Epoch) -> bool) -> bool {
        let maybe_live = AllocationState::Frozen(FrozenLease::MaybeLive);
        let maybe_live_ids = self.allocations.frozen().filter(|id| {
            let allocation = self.allocations.get(*id);
            allocation.is_some_and(|frozen| {
                frozen.node == node
                    && frozen.state == maybe_live
                    && !frozen.is_unlimited()
                    && has_ended(frozen.epoch)
            })
        });
        let maybe_live_ids: Vec<AllocationId> = maybe_live_ids.collect();
        for id in &maybe_live_ids {
            self.mark_lease_ended(*id);
        }
        !maybe_live_ids.is_empty()
    }

    /// Returns frozen units to the reserve. Allocations whose lease may still be live stay frozen.
    pub(crate) fn unfreeze(&mut self, allocations: &[AllocationId]) {
        let mut unfrozen: BTreeMap<NodeId, u64> = BTreeMap::new();
        for id in allocations {
            let has_lease_ended = self.allocations.get(*id).is_some_and(|allocation| {
                allocation.state == AllocationState::Frozen(FrozenLease::Ended)
            });
            if !has_lease_ended {
                continue;
            }
            self.expire_records_leading_to(*id);
            let Some(allocation) = self.allocations.remove(*id) else { continue };
            self.forwarding.remove_all_from(*id);
            self.add_to_reserve(allocation.pool, allocation.units);
            *unfrozen.entry(allocation.node).or_default() += allocation.license_units();
        }
        self.prune_rollout();
        // One event for each node, however many pools there were.
        for (node, units) in unfrozen.into_iter().filter(|(_, units)| *units > 0) {
            self.record_event(EventKind::Unfrozen { node, units });
        }
    }
}
