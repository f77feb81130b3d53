//! Opening, renewing and ending node leases, and what that does to their allocations.

use std::collections::BTreeMap;

use crate::id::{AllocationId, Epoch, NodeId, ProcessId};
use crate::ledger::command::{AllocationLine, CommandOutcome, CommandRefusal, Heartbeat};
use crate::ledger::event::EventKind;
use crate::ledger::units::operate::LeaseHolder;
use crate::ledger::{AllocationState, CompetingProcess, FrozenLease, LeaseRecord, Ledger, Level};
use crate::limits::{ELAPSED_MS_MAX, PREDECESSORS_MAX};

/// A rival is reported after this many more heartbeats of the holder, because then both processes
/// certainly run at the same time. One heartbeat proves nothing: the holder may have sent it and
/// then ended, before its successor asked without proof of that end.
const HEARTBEATS_TO_CONFIRM_COMPETITOR: u64 = 2;

impl LeaseRecord {
    /// Whether a second process has asked for a lease while this one was renewed.
    #[must_use]
    pub fn is_contested(&self) -> bool {
        self.live && self.competing_process.as_ref().is_some_and(|rival| rival.is_reported)
    }

    fn new(epoch: Epoch, process: ProcessId) -> Self {
        let (seq, operation, answer) = (0, 0, Vec::new());
        let (live, is_isolated, cut_at, rival) = (true, false, 0, None);
        Self {
            epoch,
            process,
            seq,
            live,
            is_isolated,
            partial_freeze_version: cut_at,
            operation,
            operation_outcomes: answer,
            competing_process: rival,
        }
    }

    /// Whether `process` may open the next lease. The processes in `gone` have certainly ended.
    pub(crate) fn can_be_replaced_by(&self, process: ProcessId, gone: &[ProcessId]) -> bool {
        !self.live || self.process == process || gone.contains(&self.process)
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
        gone: &[ProcessId],
        contest: Option<u64>,
    ) -> Result<CommandOutcome, CommandRefusal> {
        if gone.len() > PREDECESSORS_MAX {
            return Err(CommandRefusal::TooManyDeadProcesses { most: PREDECESSORS_MAX });
        }
        let member = self.member_mut(node)?;
        if member.fence.is_some() {
            return Err(CommandRefusal::Fenced { node });
        }
        if let Some(lease) = &member.lease {
            if lease.live && lease.process == process && lease.epoch != expected_epoch {
                // The same process asks again: its first answer was lost.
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
        let mut old_lease = FrozenLease::Ended;
        if let Some(lease) = &mut member.lease
            && !lease.can_be_replaced_by(process, gone)
        {
            // The holder may still run. Only `contest` takes the lease from it: see
            // `Command::OpenLease`.
            if contest != Some(lease.seq) {
                lease.competing_process.get_or_insert(CompetingProcess {
                    process,
                    seq: lease.seq,
                    is_reported: false,
                });
                return Ok(CommandOutcome::LeaseHeld { by: lease.process });
            }
            old_lease = FrozenLease::MaybeLive;
        }
        // If `process` held the old lease itself, it has dropped its allocations, and grants nothing
        // of the old epoch. So `Ended` holds for that case, too.
        let frozen = self.end_lease(node, old_lease);
        let epoch = Epoch(self.next_number());
        debug_assert!(self.leases().all(|(_, it)| it.epoch < epoch), "{epoch} is not the newest");
        self.member_mut(node)?.lease = Some(LeaseRecord::new(epoch, process));
        self.usage.totals.is_unused = false;
        self.record_event(EventKind::LeaseOpened { node, epoch, frozen });
        Ok(CommandOutcome::Opened { epoch })
    }

    /// Sets the time, and renews the leases that the heartbeats belong to.
    pub(crate) fn apply_heartbeats(
        &mut self,
        heartbeats: &[Heartbeat],
        wall_ms: i64,
        elapsed_ms: u64,
    ) -> CommandOutcome {
        if let Some(for_ms) = self.leaderless_ms(heartbeats, wall_ms, elapsed_ms) {
            self.events.set_wall_time(self.events.renewed_ms);
            self.record_event(EventKind::Leaderless { for_ms });
        }
        self.events.set_wall_time(wall_ms);
        if self.level >= Level(2) && !heartbeats.is_empty() {
            self.events.renewed_ms = wall_ms;
        }
        self.clock_ms = self.clock_ms.saturating_add(elapsed_ms.min(ELAPSED_MS_MAX));
        let count_isolated =
            |ledger: &Self| ledger.leases().filter(|(_, lease)| lease.is_isolated).count();
        let were_isolated = count_isolated(self);
        let beaten = heartbeats.iter().map(|heartbeat| self.renew_lease(*heartbeat)).collect();
        // `Ledger::update_derived_state` does not update the sites after heartbeats. That is
        // necessary only when an isolated node is back.
        if were_isolated > 0 && count_isolated(self) < were_isolated {
            self.update_sites();
        }
        CommandOutcome::LeasesRenewed(beaten)
    }

    /// For how long there was no leader before these heartbeats, if leases ended meanwhile. The time
    /// of day alone does not show that, because a clock may have been set. So either the leader has
    /// measured the time, or each of these nodes has restarted or sent heartbeats in vain.
    fn leaderless_ms(
        &self,
        heartbeats: &[Heartbeat],
        wall_ms: i64,
        elapsed_ms: u64,
    ) -> Option<u64> {
        let (before_ms, timings) = (self.events.renewed_ms, self.timings()?);
        let by_wall_clock = u64::try_from(wall_ms.saturating_sub(before_ms)).unwrap_or(0);
        // Nodes may take a little longer than an interval from one heartbeat to the next.
        let in_vain = timings.lease_ms / timings.heartbeat_ms / 2;
        let was_cut_off = |heartbeat: &Heartbeat| {
            let lease = self.lease(heartbeat.node);
            lease.is_some_and(|it| {
                it.seq == 0 || heartbeat.seq.saturating_sub(it.seq) > in_vain.max(1)
            })
        };
        let was_measured = elapsed_ms >= timings.lease_ms.min(ELAPSED_MS_MAX);
        let were_cut_off = was_measured || heartbeats.iter().all(was_cut_off);
        let was_leaderless =
            by_wall_clock >= timings.lease_ms && !heartbeats.is_empty() && were_cut_off;
        (before_ms > 0 && was_leaderless).then_some(by_wall_clock)
    }

    /// Renews one lease. Returns whether the lease is live.
    fn renew_lease(&mut self, heartbeat: Heartbeat) -> bool {
        let Ok(lease) = self.live_lease_mut(heartbeat.node, heartbeat.epoch) else {
            return false;
        };
        lease.seq = lease.seq.max(heartbeat.seq);
        let was_isolated = std::mem::take(&mut lease.is_isolated);
        if let Some(rival) = &mut lease.competing_process
            && !rival.is_reported
            && lease.seq >= rival.seq.saturating_add(HEARTBEATS_TO_CONFIRM_COMPETITOR)
        {
            rival.is_reported = true;
            let process = rival.process;
            self.record_event(EventKind::NodeIdContested { node: heartbeat.node, process });
        }
        if was_isolated {
            self.record_event(EventKind::NodeReconnected {
                node: heartbeat.node,
                epoch: heartbeat.epoch,
            });
        }
        self.confirm_autonomy_reductions(heartbeat.node, heartbeat.view_version);
        true
    }

    /// Ends the lease of a silent node, or isolates the node if it may still grant some units.
    pub(crate) fn freeze(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        seq: u64,
        silent_ms: u64,
    ) -> Result<(), CommandRefusal> {
        let lease = self.live_lease_mut(node, epoch)?;
        if lease.seq != seq {
            return Err(CommandRefusal::Renewed { seq });
        }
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
        self.live_lease_mut(node, epoch)?;
        self.return_idle_units(LeaseHolder { node, epoch }, used);
        let units = self.end_lease(node, FrozenLease::Ended);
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
        let fence = self.current_override();
        let member = self.member_mut(node)?;
        let (newest, process) = member
            .lease
            .as_ref()
            .map_or_else(Default::default, |lease| (lease.epoch, lease.process));
        if newest != epoch {
            return Err(CommandRefusal::EpochMismatch { epoch: newest, process });
        }
        let is_new = member.fence.is_none();
        member.fence.get_or_insert(fence);
        let state = if powered_off { FrozenLease::Ended } else { FrozenLease::MaybeLive };
        let units = self.end_lease(node, state);
        let may_move = powered_off && self.confirm_all_leases_ended(node);
        if is_new || may_move {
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

    /// Ends the node's lease, if it is live, and freezes its allocations. Returns the units frozen.
    pub(crate) fn end_lease(&mut self, node: NodeId, lease_state: FrozenLease) -> u64 {
        let Some(lease) = self.nodes.get_mut(&node).and_then(|member| member.lease.as_mut()) else {
            return 0;
        };
        if !lease.live {
            return 0;
        }
        (lease.live, lease.is_isolated) = (false, false);
        lease.operation_outcomes.clear();
        let live: Vec<AllocationId> = self.allocations.live_of(node).collect();
        // The sum over all pools, for the event log. It can't overflow, because POOLS_MAX ×
        // UNITS_PER_POOL_MAX is below `u64::MAX`.
        live.into_iter()
            .filter_map(|id| {
                self.allocations.update(id, |allocation| {
                    allocation.state = AllocationState::Frozen(lease_state);
                    allocation.units.get()
                })
            })
            .sum()
    }

    /// Notes that the leases of these frozen allocations have ended. The leader has waited until
    /// that is certain. From then on, the checkouts of these allocations may move.
    pub(crate) fn confirm_lease_end(&mut self, allocations: &[AllocationId]) {
        let may_run = AllocationState::Frozen(FrozenLease::MaybeLive);
        for id in allocations {
            if self.allocations.get(*id).is_some_and(|allocation| allocation.state == may_run) {
                self.mark_lease_ended(*id);
            }
        }
    }

    fn mark_lease_ended(&mut self, id: AllocationId) {
        let ended = AllocationState::Frozen(FrozenLease::Ended);
        self.allocations.update(id, |allocation| allocation.state = ended);
    }

    /// Ends the wait for the leases of a node whose machine is off. Returns whether there was such
    /// a wait.
    fn confirm_all_leases_ended(&mut self, node: NodeId) -> bool {
        let may_run = AllocationState::Frozen(FrozenLease::MaybeLive);
        let of_node = self.allocations.frozen().filter(|id| {
            let allocation = self.allocations.get(*id);
            allocation.is_some_and(|it| it.node == node && it.state == may_run)
        });
        let of_node: Vec<AllocationId> = of_node.collect();
        of_node.iter().for_each(|id| self.mark_lease_ended(*id));
        !of_node.is_empty()
    }

    /// Returns frozen units to the reserve. Allocations whose lease may still run stay frozen.
    pub(crate) fn unfreeze(&mut self, allocations: &[AllocationId]) {
        let mut unfrozen: BTreeMap<NodeId, u64> = BTreeMap::new();
        for id in allocations {
            let frozen = self
                .allocations
                .get(*id)
                .is_some_and(|it| it.state == AllocationState::Frozen(FrozenLease::Ended));
            if !frozen {
                continue;
            }
            let Some(allocation) = self.allocations.remove(*id) else { continue };
            self.forwarding.remove_all_from(*id);
            self.add_to_reserve(allocation.pool, allocation.units);
            *unfrozen.entry(allocation.node).or_default() += allocation.units.get();
        }
        // One event for each node, however many pools there were.
        for (node, units) in unfrozen.into_iter().filter(|(_, units)| *units > 0) {
            self.record_event(EventKind::Unfrozen { node, units });
        }
    }
}
