//! Opening, renewing and ending node leases, and what that does to their allotments.

use std::collections::BTreeMap;

use crate::id::{AllotmentId, Epoch, NodeId, ProcessId};
use crate::ledger::command::{Beat, LoanLine, Outcome, Refusal};
use crate::ledger::event::EventKind;
use crate::ledger::units::operate::Holder;
use crate::ledger::{AllotmentState, FrozenLease, Lease, Ledger, Level, Rival};
use crate::limits::{ELAPSED_MS_MAX, PREDECESSORS_MAX};

/// A rival is reported after this many more heartbeats of the holder, because then both processes
/// certainly run at the same time. One heartbeat proves nothing: the holder may have sent it and
/// then ended, before its successor asked without proof of that end.
const RIVAL_TOLD_AFTER_BEATS: u64 = 2;

impl Lease {
    /// Whether a second process has asked for a lease while this one was renewed.
    #[must_use]
    pub fn is_contested(&self) -> bool {
        self.live && self.rival.as_ref().is_some_and(|rival| rival.is_told)
    }

    fn new(epoch: Epoch, process: ProcessId) -> Self {
        let (seq, operation, answer) = (0, 0, Vec::new());
        let (live, is_alone, cut_at, rival) = (true, false, 0, None);
        Self { epoch, process, seq, live, is_alone, cut_at, operation, answer, rival }
    }

    /// Whether `process` may open the next lease. The processes in `gone` have certainly ended.
    pub(crate) fn is_free_for(&self, process: ProcessId, gone: &[ProcessId]) -> bool {
        !self.live || self.process == process || gone.contains(&self.process)
    }
}

impl Ledger {
    /// Opens a new epoch for `process`, unless another process may still use the live lease. See
    /// `Command::Open` for the arguments.
    pub(crate) fn open(
        &mut self,
        node: NodeId,
        process: ProcessId,
        expected_epoch: Epoch,
        gone: &[ProcessId],
        contest: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        if gone.len() > PREDECESSORS_MAX {
            return Err(Refusal::TooManyGone { most: PREDECESSORS_MAX });
        }
        let member = self.member_mut(node)?;
        if member.fence.is_some() {
            return Err(Refusal::Fenced { node });
        }
        if let Some(lease) = &member.lease {
            if lease.live && lease.process == process && lease.epoch != expected_epoch {
                // The same process asks again: its first answer was lost.
                return Ok(Outcome::Opened { epoch: lease.epoch });
            }
            if lease.epoch != expected_epoch {
                return Err(Refusal::EpochIs { epoch: lease.epoch, process: lease.process });
            }
        } else if expected_epoch != Epoch::default() {
            return Err(Refusal::EpochIs {
                epoch: Epoch::default(),
                process: ProcessId::default(),
            });
        }
        let mut old_lease = FrozenLease::Ended;
        if let Some(lease) = &mut member.lease
            && !lease.is_free_for(process, gone)
        {
            // The holder may still run. Only `contest` takes the lease from it: see
            // `Command::Open`.
            if contest != Some(lease.seq) {
                lease.rival.get_or_insert(Rival { process, seq: lease.seq, is_told: false });
                return Ok(Outcome::Held { by: lease.process });
            }
            old_lease = FrozenLease::MayRun;
        }
        // If `process` held the old lease itself, it has dropped its allotments, and grants nothing
        // of the old epoch. So `Ended` holds for that case, too.
        let frozen = self.end_lease(node, old_lease);
        let epoch = Epoch(self.next_number());
        debug_assert!(self.leases().all(|(_, it)| it.epoch < epoch), "{epoch} is not the newest");
        self.member_mut(node)?.lease = Some(Lease::new(epoch, process));
        self.usage.totals.is_unused = false;
        self.record(EventKind::LeaseOpened { node, epoch, frozen });
        Ok(Outcome::Opened { epoch })
    }

    /// Sets the time, and renews the leases that the heartbeats belong to.
    pub(crate) fn beat(&mut self, beats: &[Beat], wall_ms: i64, elapsed_ms: u64) -> Outcome {
        if let Some(for_ms) = self.leaderless_ms(beats, wall_ms, elapsed_ms) {
            self.events.tell_time(self.events.renewed_ms);
            self.record(EventKind::Leaderless { for_ms });
        }
        self.events.tell_time(wall_ms);
        if self.level >= Level(2) && !beats.is_empty() {
            self.events.renewed_ms = wall_ms;
        }
        self.clock_ms = self.clock_ms.saturating_add(elapsed_ms.min(ELAPSED_MS_MAX));
        let count_isolated =
            |ledger: &Self| ledger.leases().filter(|(_, lease)| lease.is_alone).count();
        let were_alone = count_isolated(self);
        let beaten = beats.iter().map(|beat| self.renew(*beat)).collect();
        // `Ledger::update_derived_state` does not update the sites after heartbeats. That is
        // necessary only when an isolated node is back.
        if were_alone > 0 && count_isolated(self) < were_alone {
            self.update_sites();
        }
        Outcome::Beaten(beaten)
    }

    /// For how long there was no leader before these heartbeats, if leases ended meanwhile. The time
    /// of day alone does not show that, because a clock may have been set. So either the leader has
    /// measured the time, or each of these nodes has restarted or sent heartbeats in vain.
    fn leaderless_ms(&self, beats: &[Beat], wall_ms: i64, elapsed_ms: u64) -> Option<u64> {
        let (before_ms, timings) = (self.events.renewed_ms, self.timings()?);
        let by_wall_clock = u64::try_from(wall_ms.saturating_sub(before_ms)).unwrap_or(0);
        // Nodes may take a little longer than an interval from one heartbeat to the next.
        let in_vain = timings.lease_ms / timings.heartbeat_ms / 2;
        let was_cut_off = |beat: &Beat| {
            let lease = self.lease(beat.node);
            lease.is_some_and(|it| it.seq == 0 || beat.seq.saturating_sub(it.seq) > in_vain.max(1))
        };
        let was_measured = elapsed_ms >= timings.lease_ms.min(ELAPSED_MS_MAX);
        let were_cut_off = was_measured || beats.iter().all(was_cut_off);
        let was_leaderless = by_wall_clock >= timings.lease_ms && !beats.is_empty() && were_cut_off;
        (before_ms > 0 && was_leaderless).then_some(by_wall_clock)
    }

    /// Renews one lease. Returns whether the lease is live.
    fn renew(&mut self, beat: Beat) -> bool {
        let Ok(lease) = self.lease_mut(beat.node, beat.epoch) else {
            return false;
        };
        lease.seq = lease.seq.max(beat.seq);
        let was_alone = std::mem::take(&mut lease.is_alone);
        if let Some(rival) = &mut lease.rival
            && !rival.is_told
            && lease.seq >= rival.seq.saturating_add(RIVAL_TOLD_AFTER_BEATS)
        {
            rival.is_told = true;
            let process = rival.process;
            self.record(EventKind::NodeIdContested { node: beat.node, process });
        }
        if was_alone {
            self.record(EventKind::HeardAgain { node: beat.node, epoch: beat.epoch });
        }
        self.shorten_promises(beat.node, beat.knows);
        true
    }

    /// Ends the lease of a silent node, or isolates the node if it may still grant some units.
    pub(crate) fn freeze(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        seq: u64,
        silent_ms: u64,
    ) -> Result<(), Refusal> {
        let lease = self.lease_mut(node, epoch)?;
        if lease.seq != seq {
            return Err(Refusal::Renewed { seq });
        }
        if self.isolate(node, epoch, silent_ms) {
            return Ok(());
        }
        let units = self.end_lease(node, FrozenLease::Ended);
        self.record(EventKind::LeaseEnded { node, epoch, units });
        Ok(())
    }

    /// Ends a lease because its node is stopping. Units that the node does not use return to the
    /// reserve.
    pub(crate) fn close(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        used: &[LoanLine],
    ) -> Result<(), Refusal> {
        self.lease_mut(node, epoch)?;
        self.give_back_idle(Holder { node, epoch }, used);
        let units = self.end_lease(node, FrozenLease::Ended);
        self.record(EventKind::LeaseClosed { node, epoch, units });
        Ok(())
    }

    /// Ends a lease by an operator's order, and keeps the node from opening another one.
    pub(crate) fn fence(
        &mut self,
        node: NodeId,
        epoch: Epoch,
        powered_off: bool,
    ) -> Result<(), Refusal> {
        let fence = self.current_override();
        let member = self.member_mut(node)?;
        let (newest, process) = member
            .lease
            .as_ref()
            .map_or_else(Default::default, |lease| (lease.epoch, lease.process));
        if newest != epoch {
            return Err(Refusal::EpochIs { epoch: newest, process });
        }
        let is_new = member.fence.is_none();
        member.fence.get_or_insert(fence);
        let state = if powered_off { FrozenLease::Ended } else { FrozenLease::MayRun };
        let units = self.end_lease(node, state);
        let may_move = powered_off && self.lapse_all_of(node);
        if is_new || may_move {
            self.record(EventKind::Fenced { node, epoch, units, powered_off });
        }
        Ok(())
    }

    pub(crate) fn unfence(&mut self, node: NodeId) -> Result<(), Refusal> {
        let member = self.member_mut(node)?;
        if member.fence.take().is_some() {
            self.record(EventKind::Unfenced { node });
        }
        Ok(())
    }

    /// Ends the node's lease, if it is live, and freezes its allotments. Returns the units frozen.
    pub(crate) fn end_lease(&mut self, node: NodeId, lease_state: FrozenLease) -> u64 {
        let Some(lease) = self.nodes.get_mut(&node).and_then(|member| member.lease.as_mut()) else {
            return 0;
        };
        if !lease.live {
            return 0;
        }
        (lease.live, lease.is_alone) = (false, false);
        lease.answer.clear();
        let live: Vec<AllotmentId> = self.allotments.live_of(node).collect();
        // The sum over all pools, for the event log. It can't overflow, because POOLS_MAX ×
        // UNITS_PER_POOL_MAX is below `u64::MAX`.
        live.into_iter()
            .filter_map(|id| {
                self.allotments.update(id, |allotment| {
                    allotment.state = AllotmentState::Frozen(lease_state);
                    allotment.units.get()
                })
            })
            .sum()
    }

    /// Notes that the leases of these frozen allotments have ended. The leader has waited until
    /// that is certain. From then on, the checkouts of these allotments may move.
    pub(crate) fn lapse(&mut self, allotments: &[AllotmentId]) {
        let may_run = AllotmentState::Frozen(FrozenLease::MayRun);
        for id in allotments {
            if self.allotments.get(*id).is_some_and(|allotment| allotment.state == may_run) {
                self.let_lapse(*id);
            }
        }
    }

    fn let_lapse(&mut self, id: AllotmentId) {
        let ended = AllotmentState::Frozen(FrozenLease::Ended);
        self.allotments.update(id, |allotment| allotment.state = ended);
    }

    /// Ends the wait for the leases of a node whose machine is off. Returns whether there was such
    /// a wait.
    fn lapse_all_of(&mut self, node: NodeId) -> bool {
        let may_run = AllotmentState::Frozen(FrozenLease::MayRun);
        let of_node = self.allotments.frozen().filter(|id| {
            let allotment = self.allotments.get(*id);
            allotment.is_some_and(|it| it.node == node && it.state == may_run)
        });
        let of_node: Vec<AllotmentId> = of_node.collect();
        of_node.iter().for_each(|id| self.let_lapse(*id));
        !of_node.is_empty()
    }

    /// Returns frozen units to the reserve. Allotments whose lease may still run stay frozen.
    pub(crate) fn thaw(&mut self, allotments: &[AllotmentId]) {
        let mut thawed: BTreeMap<NodeId, u64> = BTreeMap::new();
        for id in allotments {
            let frozen = self
                .allotments
                .get(*id)
                .is_some_and(|it| it.state == AllotmentState::Frozen(FrozenLease::Ended));
            if !frozen {
                continue;
            }
            let Some(allotment) = self.allotments.remove(*id) else { continue };
            self.moved.forget_all_from(*id);
            self.add_to_reserve(allotment.pool, allotment.units);
            *thawed.entry(allotment.node).or_default() += allotment.units.get();
        }
        // One event for each node, however many pools there were.
        for (node, units) in thawed.into_iter().filter(|(_, units)| *units > 0) {
            self.record(EventKind::Thawed { node, units });
        }
    }
}
