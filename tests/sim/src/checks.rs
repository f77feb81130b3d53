//! Rules that must hold at any time. They are checked after every event that could break them.

use std::collections::BTreeMap;

use leasehold_core::id::PoolId;
use leasehold_core::ledger::command::{ActionOutcome, AllocationAction, Command, CommandOutcome};
use leasehold_core::ledger::{AllocationState, Ledger};

use crate::clock::MS;
use crate::engine::EngineStage;
use crate::event::ProcessIndex;
use crate::world::SimWorld;

impl SimWorld {
    /// Units in checkouts that their engines may still use, at this moment in true time.
    pub(crate) fn units_in_use(&self) -> BTreeMap<PoolId, u64> {
        let mut in_use: BTreeMap<PoolId, u64> = BTreeMap::new();
        for engine in &self.engines {
            let EngineStage::Licensed(held) = &engine.stage else { continue };
            if held.valid_until_true > self.now {
                for (pool, units) in &held.units {
                    *in_use.entry(*pool).or_default() += units;
                }
            }
        }
        in_use
    }

    /// Safety: engines never use more units of a pool than the ledger has allocated to nodes. That
    /// is the number of entitled units without the reserve. It can be higher only after a
    /// reduction.
    pub(crate) fn check_units(&mut self) {
        let totals = self.raft.ledger.all_pool_totals();
        for (pool, in_use) in self.units_in_use() {
            let total = totals.get(&pool).copied().unwrap_or_default();
            let lent = total.live.get() + total.frozen.get();
            if in_use > lent {
                let entitled = total.entitled;
                self.over_issued = self.over_issued.max(in_use - lent);
                self.record_violation(format!(
                    "over-issue: engines use {in_use} units of pool {pool}, {lent} of {entitled} \
                     are lent out"
                ));
            }
        }
    }

    /// Checks that only a new entitlement makes a reserve negative.
    pub(crate) fn check_reserves(&mut self, before: &Ledger, command: &Command) {
        if matches!(command, Command::InstallEntitlement { .. }) {
            return;
        }
        for (id, pool) in self.raft.ledger.pools() {
            let was = before.pools().get(id).map_or(0, |pool| pool.reserve);
            if pool.reserve < was.min(0) {
                let reserve = pool.reserve;
                self.record_violation(format!(
                    "{command:?} lowered the reserve of pool {id} to {reserve}"
                ));
                return;
            }
        }
    }

    /// Checks that a grantor counts all units as in use that engines may still use. So it ends no
    /// checkout before the engine must have stopped.
    pub(crate) fn check_checkout_table(&mut self, process: ProcessIndex) {
        let status = self.processes[process].grantor.status();
        let node = self.processes[process].node;
        // For this long after a move, an engine may hold a receipt from before the move. A receipt
        // that is valid for longer is a newer one.
        let timings = self.plan.timings;
        let old = timings.extend_for_drift(timings.extend_for_drift(timings.checkout_ttl_ms)) * MS;
        let mut in_use: BTreeMap<PoolId, u64> = BTreeMap::new();
        for engine in &self.engines {
            let EngineStage::Licensed(held) = &engine.stage else { continue };
            if held.valid_until_true <= self.now {
                continue;
            }
            let Ok(receipt) = self.receipt_keys.open(&held.receipt) else { continue };
            let is_here = receipt.node == node && Some(receipt.epoch) == status.epoch;
            let moved_at = self.moved_at.get(&receipt.checkout);
            if is_here && moved_at.is_none_or(|at| at + old < self.now) {
                // Allocations that were frozen meanwhile are left out. The grantor stops counting them
                // when it learns of the freeze.
                let lines = receipt
                    .lines
                    .iter()
                    .filter(|it| !self.ended_allocations.contains(&it.allocation));
                for line in lines {
                    *in_use.entry(line.pool).or_default() += line.units.get();
                }
            }
        }
        for (pool, units) in in_use {
            let lent = status.report.pools.get_or_default(pool).in_use;
            if lent < units {
                self.record_violation(format!(
                    "engines may use {units} units of pool {pool} lent by node {node}, which \
                     counts {lent} as lent"
                ));
                return;
            }
        }
    }

    /// Checks that a grantor has granted no more units than the ledger has allocated to its node.
    pub(crate) fn check_grantor(&mut self, process: ProcessIndex) {
        let checked = &self.processes[process];
        let is_settled =
            checked.operation_in_flight.is_none() && checked.applied == self.raft.committed;
        // This check takes longer than most events, so only some events are checked.
        if !is_settled || !self.rng.chance(100) {
            return;
        }
        let status = checked.grantor.status();
        let view = self.raft.ledger.view(checked.node);
        // If units were frozen while the node was isolated, the grantor learns that from its next
        // view.
        let is_known = view.partial_freeze_version <= checked.grantor.synced_version();
        if !view.live || !is_known || status.epoch != Some(view.newest_epoch) {
            return;
        }
        for (pool, pool_use) in status.report.pools.iter() {
            let held = view.allocations.iter().filter(|held| held.pool == *pool);
            let units: u64 = held.map(|held| held.units.get()).sum();
            if pool_use.in_use > units {
                let lent = pool_use.in_use;
                self.record_violation(format!(
                    "process {process} has lent {lent} units of pool {pool}, but holds only {units}"
                ));
                return;
            }
        }
    }

    /// Liveness: no units are frozen any more.
    pub(crate) fn check_nothing_frozen(&mut self) {
        let frozen: u64 =
            self.raft.ledger.all_pool_totals().values().map(|total| total.frozen.get()).sum();
        if frozen > 0 {
            self.record_violation(format!(
                "{frozen} units are still frozen long after the last fault"
            ));
        }
    }

    /// Liveness: no promise from before a change of the timings is still waited for.
    pub(crate) fn check_timings_settled(&mut self) {
        if let Some((_, promised)) = self.raft.ledger.pending_timings_change() {
            self.record_violation(format!(
                "still waiting for {promised:?} long after the last fault"
            ));
        }
    }

    /// Liveness: the grantors count exactly the units as in use that engines use, and hold all units
    /// that the ledger has allocated to them.
    pub(crate) fn check_no_leaks(&mut self) {
        let in_use = self.units_in_use();
        let mut lent: BTreeMap<PoolId, u64> = BTreeMap::new();
        let mut allocated: BTreeMap<PoolId, u64> = BTreeMap::new();
        for machine in self.members() {
            let Some(process) = self.machines[machine].process else { continue };
            let status = self.processes[process].grantor.status();
            for (pool, pool_use) in status.report.pools.iter() {
                *lent.entry(*pool).or_default() += pool_use.in_use;
                *allocated.entry(*pool).or_default() += pool_use.in_use + pool_use.free;
            }
        }
        for (pool, total) in self.raft.ledger.all_pool_totals() {
            let of = |units: &BTreeMap<PoolId, u64>| units.get(&pool).copied().unwrap_or(0);
            if of(&lent) != of(&in_use) {
                let (lent, in_use) = (of(&lent), of(&in_use));
                self.record_violation(format!(
                    "leak: desks count {lent} units of pool {pool} as lent, engines use {in_use}"
                ));
                return;
            }
            if of(&allocated) != total.live.get() && total.reserve >= 0 {
                let (allocated, live) = (of(&allocated), total.live);
                self.record_violation(format!(
                    "leak: desks know of {allocated} units of pool {pool}, {live} are lent to them"
                ));
                return;
            }
        }
    }

    pub(crate) fn count_command(&mut self, command: &Command, outcome: &CommandOutcome) {
        match (command, outcome) {
            (Command::Freeze { node, .. }, CommandOutcome::Done) => {
                let lease = self.raft.ledger.node(*node).and_then(|node| node.lease.as_ref());
                let is_isolated = lease.is_some_and(|lease| lease.is_isolated);
                self.usage_counts.count(if is_isolated {
                    "node left alone"
                } else {
                    "lease ended"
                });
            }
            (Command::Allocate { .. }, _) => {
                self.usage_counts.count("units put where their home is")
            }
            (Command::Freeze { .. }, _) => {
                self.usage_counts.count("freeze refused, a beat came first")
            }
            (Command::OpenLease { after, .. }, CommandOutcome::Opened { .. }) => {
                let is_first = after.0 == 0;
                self.usage_counts.count(if is_first {
                    "epoch opened"
                } else {
                    "epoch opened anew"
                });
            }
            (Command::OpenLease { .. }, CommandOutcome::LeaseHeld { .. }) => {
                self.usage_counts.count("opening held off by another process of the node");
            }
            (Command::OpenLease { .. }, _) => self.usage_counts.count("opening refused"),
            (Command::SetTimings { .. }, CommandOutcome::Done) => {
                self.usage_counts.count("fault timings changed")
            }
            (Command::FinishTimingsChange { .. }, _) => {
                self.usage_counts.count("earlier promises over")
            }
            (Command::ConfirmLeaseEnd { .. }, _) => self.usage_counts.count("allotments lapsed"),
            (Command::Unfreeze { .. }, _) => self.usage_counts.count("allotments thawed"),
            (Command::Heartbeat { .. }, CommandOutcome::LeasesRenewed(live)) => {
                let dead = live.iter().filter(|live| !**live).count();
                self.usage_counts.add("beat of an ended lease", dead as u64);
            }
            (Command::Operate { actions, .. }, CommandOutcome::Operated(outcomes)) => {
                for (action, outcome) in actions.iter().zip(outcomes) {
                    self.count_action(action, outcome);
                }
            }
            (Command::Operate { .. }, _) => self.usage_counts.count("operation refused"),
            (
                Command::Bootstrap(_)
                | Command::Admit { .. }
                | Command::InstallEntitlement { .. }
                | Command::Heartbeat { .. }
                | Command::Remove { .. }
                | Command::RotateReceiptKey { .. }
                | Command::RetireKeys { .. }
                | Command::Ordered { .. }
                | Command::Announce { .. }
                | Command::Fence { .. }
                | Command::Unfence { .. }
                | Command::RecordMemberChange { .. }
                | Command::SetTimings { .. }
                | Command::CloseLease { .. }
                | Command::RaiseLevel { .. }
                | Command::Place { .. }
                | Command::Activate { .. }
                | Command::StandDown { .. }
                | Command::DrainSite { .. }
                | Command::ResumeSite { .. }
                | Command::AggregateUsage { .. }
                | Command::CountReports { .. }
                | Command::Cloud(_)
                | Command::SetDay { .. },
                _,
            ) => {}
        }
    }

    fn count_action(&mut self, action: &AllocationAction, outcome: &ActionOutcome) {
        let what = match (action, outcome) {
            (AllocationAction::Draw { .. }, ActionOutcome::Drawn { units }) if !units.is_zero() => {
                "units drawn"
            }
            (AllocationAction::Draw { .. }, _) => "nothing to draw",
            (AllocationAction::Return { .. }, ActionOutcome::Done) => "units returned",
            (AllocationAction::Return { allocation, .. }, _)
                if self.ended_allocations.contains(allocation) =>
            {
                "units returned that were frozen meanwhile"
            }
            (AllocationAction::Return { .. }, _) => {
                self.record_violation(format!(
                    "a desk returned units that it did not hold: {action:?}"
                ));
                return;
            }
            (AllocationAction::Reclaim { .. }, ActionOutcome::Done) => "checkout reclaimed",
            (AllocationAction::Reclaim { .. }, ActionOutcome::LiveAt { .. }) => {
                "reclaim while it lives"
            }
            (AllocationAction::Reclaim { .. }, ActionOutcome::Withheld { allocations }) => {
                let lines = if let AllocationAction::Reclaim { lines, .. } = action {
                    lines.len()
                } else {
                    0
                };
                if allocations.len() < lines {
                    "reclaim of a call of which a lone node may lend a part"
                } else {
                    "reclaim of what a lone node may lend"
                }
            }
            (AllocationAction::Reclaim { .. }, ActionOutcome::Refused(refusal)) => {
                self.usage_counts.count(&format!("reclaim refused: {refusal}"));
                return;
            }
            (
                AllocationAction::Reclaim { .. },
                ActionOutcome::Drawn { .. } | ActionOutcome::Merged { .. },
            ) => {
                self.record_violation(format!(
                    "{action:?} got the outcome of another kind of action"
                ));
                return;
            }
            (AllocationAction::HandOver { .. }, ActionOutcome::Done) => "checkout handed over",
            (AllocationAction::HandOver { .. }, _) => "hand-over refused",
            (AllocationAction::Forget { .. }, _) => "moves forgotten",
            (AllocationAction::Merge { .. }, ActionOutcome::Merged { .. }) => "moved units merged",
            (AllocationAction::Merge { .. }, _) => "merge refused",
        };
        self.usage_counts.count(what);
    }

    /// Adds a grantor's counters to the tally when its process ends.
    pub(crate) fn collect_grantor_counters(&mut self, process: ProcessIndex) {
        let counters = self.processes[process].grantor.status().counters;
        for (reason, times) in &counters.denied {
            self.usage_counts.add(&format!("denied {}", reason.as_str()), *times);
        }
        self.usage_counts.add("desk granted", counters.granted);
        self.usage_counts.add("desk renewed", counters.renewed);
        self.usage_counts.add("desk let expire", counters.expired);
        self.usage_counts.add("desk took in a moved checkout", counters.reclaimed);
        self.usage_counts.add("desk covered", counters.substituted);
        self.usage_counts.add("desk handed over", counters.handed_over);
    }

    /// Units of a pool that no engine uses. After the last fault, a node can draw them.
    pub(crate) fn free_units(&self, pool: PoolId) -> u64 {
        let reference = &self.raft.ledger;
        let Some(total) = reference.all_pool_totals().get(&pool).copied() else { return 0 };
        let Ok(reserve) = u64::try_from(total.reserve) else { return 0 };
        let in_use = self.units_in_use().get(&pool).copied().unwrap_or(0);
        debug_assert!(
            reference.allocations().all(|(_, it)| it.state == AllocationState::Live),
            "the accounts are checked before this"
        );
        (reserve + total.live.get()).saturating_sub(in_use)
    }
}
