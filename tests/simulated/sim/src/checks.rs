//! Invariants of the cluster simulation that count units. The main one is that engines never use
//! more units of a pool (one feature of one license set) than the ledger has allocated to nodes.
//! The event handlers call the safety checks after events that could break them, and `final_check`
//! calls the liveness checks at the end.
//!
//! A pool's units are either in its reserve or allocated to a node, whose grantor grants them to
//! engines. They are frozen for a while after that node's lease has ended. This file also counts
//! committed commands for `coverage`.

use std::collections::BTreeMap;

use leasehold_ledger::command::{ActionOutcome, AllocationAction, Command, CommandOutcome};
use leasehold_ledger::id::PoolId;
use leasehold_ledger::{AllocationState, Ledger};
use leasehold_machines::clock::MS;
use leasehold_messages::GrantorReport;

use crate::engine::EngineStage;
use crate::event::ProcessIndex;
use crate::world::SimWorld;

impl SimWorld {
    /// Units in checkouts that their engines may still use, at this moment in true time.
    pub(crate) fn units_in_use(&self) -> BTreeMap<PoolId, u64> {
        let mut in_use: BTreeMap<PoolId, u64> = BTreeMap::new();
        for engine in &self.engines {
            let EngineStage::Licensed(licensed) = &engine.stage else { continue };
            if licensed.valid_until_true > self.now {
                for (pool, units) in licensed.units() {
                    *in_use.entry(pool).or_default() += units;
                }
            }
        }
        in_use
    }

    /// Safety: engines never use more units of a pool than the ledger has allocated to nodes, live
    /// or frozen. That is the entitled units minus the reserve, so it exceeds the entitled units
    /// only after a reduction.
    pub(crate) fn check_units(&mut self) {
        self.check_use_is_entitled();
        let totals = self.raft.ledger.all_pool_totals();
        for (pool, in_use) in self.units_in_use() {
            let total = totals.get(&pool).copied().unwrap_or_default();
            let allocated = total.live.get() + total.frozen.get();
            if in_use > allocated {
                let entitled = total.entitled;
                self.over_issued = self.over_issued.max(in_use - allocated);
                self.record_violation(format!(
                    "over-issue: engines use {in_use} units of pool {pool}, but only {allocated} \
                     of {entitled} are allocated"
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
            let reserve_before = before.pools().get(id).map_or(0, |pool| pool.reserve);
            if pool.reserve < reserve_before.min(0) {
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
        let old_receipt_lifetime =
            timings.extend_for_drift(timings.extend_for_drift(timings.checkout_ttl_ms)) * MS;
        let mut in_use: BTreeMap<PoolId, u64> = BTreeMap::new();
        for engine in &self.engines {
            let EngineStage::Licensed(licensed) = &engine.stage else { continue };
            if licensed.valid_until_true <= self.now {
                continue;
            }
            let receipt = &licensed.content;
            let is_here = receipt.node == node && Some(receipt.epoch) == status.epoch;
            let moved_at = self.leases.moved_at.get(&receipt.checkout);
            if is_here && moved_at.is_none_or(|at| at + old_receipt_lifetime < self.now) {
                // Allocations that were frozen meanwhile are left out. The grantor stops counting
                // them when it learns of the freeze.
                for line in receipt.lines.iter() {
                    if !self.leases.ended_allocations.contains(&line.allocation) {
                        *in_use.entry(line.pool.whole()).or_default() += line.units.get();
                    }
                }
            }
        }
        for (pool, units) in in_use {
            let granted = granted_units(&status.report, pool);
            if granted < units {
                self.record_violation(format!(
                    "engines may use {units} units of pool {pool} granted by node {node}, which \
                     counts {granted} as in use"
                ));
                return;
            }
        }
    }

    /// Checks that a grantor has granted no more units than the ledger has allocated to its node.
    pub(crate) fn check_grantor(&mut self, process: ProcessIndex) {
        let state = &self.cluster.processes[process];
        // Grantor and ledger can be compared only if neither has a change that the other is
        // missing.
        let is_settled = self.observed[process].operation_in_flight.is_none()
            && self.raft.nodes[process].applied == self.raft.committed;
        // This check takes longer than most events, so only some events are checked.
        if !is_settled || !self.rng.chance_per_mille(100) {
            return;
        }
        let status = state.grantor.status();
        let view = self.raft.ledger.view(state.node);
        // If units were frozen while the node was isolated, the grantor learns that from its next
        // view.
        let knows_of_freezes = view.partial_freeze_version <= state.grantor.synced_version();
        if !view.live || !knows_of_freezes || status.epoch != Some(view.newest_epoch) {
            return;
        }
        for pool in status.report.pools.keys() {
            let allocations =
                view.allocations.iter().filter(|allocation| allocation.pool.whole() == *pool);
            let units: u64 = allocations.map(|allocation| allocation.units.get()).sum();
            let granted = granted_units(&status.report, *pool);
            if granted > units {
                self.record_violation(format!(
                    "process {process} has granted {granted} units of pool {pool}, but holds only \
                     {units}"
                ));
                return;
            }
        }
    }

    /// Liveness: no licenses or permits are frozen any more.
    pub(crate) fn check_nothing_frozen(&mut self) {
        let allocations = self.raft.ledger.allocations().map(|(_, allocation)| allocation);
        let frozen = allocations.filter(|allocation| allocation.state != AllocationState::Live);
        let frozen: u64 = frozen.map(|allocation| allocation.units.get()).sum();
        if frozen > 0 {
            self.record_violation(format!(
                "{frozen} units are still frozen long after the last fault"
            ));
        }
    }

    /// Liveness: every change of the timings is complete, so nothing waits by the old timings.
    pub(crate) fn check_timings_settled(&mut self) {
        if let Some((_, old_timings)) = self.raft.ledger.pending_timings_change() {
            self.record_violation(format!(
                "still waiting for {old_timings:?} long after the last fault"
            ));
        }
    }

    /// Liveness: the grantors count exactly the units as in use that engines use, and hold all
    /// units that the ledger has allocated to them.
    pub(crate) fn check_no_leaks(&mut self) {
        let used_by_engines = self.units_in_use();
        let mut granted_by_pool: BTreeMap<PoolId, u64> = BTreeMap::new();
        let mut held_by_pool: BTreeMap<PoolId, u64> = BTreeMap::new();
        for machine in self.members() {
            let Some(process) = self.machines[machine].process else { continue };
            let status = self.processes[process].grantor.status();
            for (pool, pool_use) in status.report.pools.iter() {
                let granted = granted_units(&status.report, *pool);
                *granted_by_pool.entry(*pool).or_default() += granted;
                *held_by_pool.entry(*pool).or_default() += granted + pool_use.free;
            }
        }
        for (pool, total) in self.raft.ledger.all_pool_totals() {
            let granted = granted_by_pool.get(&pool).copied().unwrap_or(0);
            let in_use = used_by_engines.get(&pool).copied().unwrap_or(0);
            if granted != in_use {
                self.record_violation(format!(
                    "leak: grantors count {granted} units of pool {pool} as in use, engines use \
                     {in_use}"
                ));
                return;
            }
            let held = held_by_pool.get(&pool).copied().unwrap_or(0);
            if held != total.live.get() && total.reserve >= 0 {
                let allocated = total.live;
                self.record_violation(format!(
                    "leak: grantors hold {held} units of pool {pool}, {allocated} are allocated to \
                     them"
                ));
                return;
            }
        }
    }

    /// Counts a committed command by its kind and its outcome.
    pub(crate) fn count_command(&mut self, command: &Command, outcome: &CommandOutcome) {
        let kind = match (command, outcome) {
            (Command::Freeze { node, .. }, CommandOutcome::Done) => {
                let is_isolated = self.raft.ledger.is_isolated(*node);
                if is_isolated { "node marked as isolated" } else { "lease ended" }
            }
            (Command::Allocate { .. }, _) => {
                self.final_check.preallocated_at = self.now;
                "units preallocated at their home site"
            }
            (Command::Freeze { .. }, _) => "freeze refused, a heartbeat came first",
            (Command::OpenLease { after, .. }, _) => opening_kind(after.0 == 0, outcome),
            (Command::SetTimings { .. }, CommandOutcome::Done) => "fault timings changed",
            (Command::FinishTimingsChange { .. }, _) => "timings change finished",
            (Command::ConfirmLeaseEnd { .. }, _) => "lease end confirmed for frozen allocations",
            (Command::ListCalls { .. }, _) => "running calls listed",
            (Command::Unfreeze { .. }, _) => "allocations unfrozen",
            (Command::Heartbeat { .. }, CommandOutcome::LeasesRenewed(live)) => {
                let ended = live.iter().filter(|is_live| !**is_live).count();
                self.event_counts.add("heartbeat of an ended lease", ended as u64);
                return;
            }
            (Command::Operate { actions, .. }, CommandOutcome::Operated(outcomes)) => {
                for (action, outcome) in actions.iter().zip(outcomes) {
                    self.count_action(action, outcome);
                }
                return;
            }
            (Command::Operate { .. }, _) => "operation refused",
            _ => return,
        };
        self.event_counts.count(kind);
    }

    /// Counts one action of a grantor's operation. An outcome that must never occur is a violation.
    fn count_action(&mut self, action: &AllocationAction, outcome: &ActionOutcome) {
        let kind = match (action, outcome) {
            (AllocationAction::Draw { .. }, ActionOutcome::Drawn { units }) if !units.is_zero() => {
                "units drawn"
            }
            (AllocationAction::Draw { .. }, _) => "nothing to draw",
            (AllocationAction::Return { .. }, ActionOutcome::Done) => "units returned",
            (AllocationAction::Release { .. }, ActionOutcome::Done) => "moved units released",
            (AllocationAction::EndCall { .. }, _) => "check-in of frozen units reported",
            (
                AllocationAction::Return { allocation, .. }
                | AllocationAction::Release { allocation },
                _,
            ) if self.leases.ended_allocations.contains(allocation) => {
                "units returned that were frozen meanwhile"
            }
            (AllocationAction::Return { allocation, .. }, _)
                if self.tenants.removed_permits.contains(allocation) =>
            {
                "permits returned whose cap was removed meanwhile"
            }
            (AllocationAction::Return { .. } | AllocationAction::Release { .. }, _) => {
                self.record_violation(format!(
                    "a grantor returned units that it did not hold: {action:?}"
                ));
                return;
            }
            (AllocationAction::Reclaim { .. }, ActionOutcome::Done) => "checkout reclaimed",
            (AllocationAction::Reclaim { .. }, ActionOutcome::LiveAt { .. }) => {
                "reclaim from a node with a live lease"
            }
            (AllocationAction::Reclaim { lines, .. }, ActionOutcome::Withheld { allocations }) => {
                if allocations.len() < lines.len() {
                    "reclaim of a checkout whose units are partly withheld"
                } else {
                    "reclaim of a checkout whose units are all withheld"
                }
            }
            (AllocationAction::Reclaim { .. }, ActionOutcome::Refused(refusal)) => {
                self.event_counts.count(&format!("reclaim refused: {refusal}"));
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
            (AllocationAction::Overdraw { .. }, ActionOutcome::Done) => "permits overdrawn",
            (AllocationAction::Overdraw { .. }, _) => "overdraft refused",
        };
        self.event_counts.count(kind);
    }

    /// Adds a grantor's counters to the event counts, when its process or the run ends.
    pub(crate) fn collect_grantor_counters(&mut self, process: ProcessIndex) {
        let counters = self.processes[process].grantor.status().counters;
        for (reason, times) in &counters.denied {
            self.event_counts.add(&format!("denied {}", reason.as_str()), *times);
        }
        self.event_counts.add("grantor granted", counters.granted);
        self.event_counts.add("grantor renewed", counters.renewed);
        self.event_counts.add("grantor expired a checkout", counters.expired);
        self.event_counts.add("grantor accepted a moved checkout", counters.reclaimed);
        self.event_counts.add("grantor substituted units", counters.substituted);
        self.event_counts.add("grantor handed over", counters.handed_over);
    }

    /// Units of a pool that no engine uses. After the last fault, a node can draw them.
    pub(crate) fn free_units(&self, pool: PoolId) -> u64 {
        let ledger = &self.raft.ledger;
        let Some(total) = ledger.all_pool_totals().get(&pool).copied() else { return 0 };
        let Ok(reserve) = u64::try_from(total.reserve) else { return 0 };
        let in_use = self.units_in_use().get(&pool).copied().unwrap_or(0);
        debug_assert!(
            ledger.allocations().all(|(_, allocation)| allocation.state == AllocationState::Live),
            "the accounts are checked before this"
        );
        (reserve + total.live.get()).saturating_sub(in_use)
    }
}

/// The units that a node grants to no other call: those in use, and those that it holds back.
fn granted_units(report: &GrantorReport, pool: PoolId) -> u64 {
    report.pool_use(pool).in_use + report.held_back.get(&pool).copied().unwrap_or(0)
}

fn opening_kind(is_first: bool, outcome: &CommandOutcome) -> &'static str {
    if matches!(outcome, CommandOutcome::Opened { .. }) {
        if is_first { "epoch opened" } else { "epoch reopened" }
    } else if matches!(outcome, CommandOutcome::LeaseHeld { .. }) {
        "lease opening blocked by a competing process"
    } else {
        "lease opening refused"
    }
}
