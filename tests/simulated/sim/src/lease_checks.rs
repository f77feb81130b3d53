//! Safety checks of leases, in true time. No node grants under a lease that the ledger knows to be
//! over, and no frozen units are unfrozen while a checkout may still use them. These checks find
//! more than adding up the units in use (see `checks`), because idle units can hide a bug there.
//!
//! The simulator calls `record_command` after commits, and `check_answer` for each answer of a
//! grantor, the part of a node that grants units to engines. An allocation is a node's share of a
//! pool for one epoch of its lease. It is frozen when that lease ends.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use leasehold_analysis::explain::check_denial;
use leasehold_grantor::message::{CheckoutLifetime, GrantorEffect, GrantorResponse};
use leasehold_ledger::command::{
    ActionOutcome, AllocationAction, AllocationLine, Command, CommandOutcome,
};
use leasehold_ledger::id::{AllocationId, CheckoutId, Epoch, FeatureId, PoolId};
use leasehold_ledger::{AllocationState, FrozenLease, Ledger, NotServedReason, Pool};
use leasehold_machines::clock::{MS, SECOND, TrueTime};
use leasehold_messages::{Denial, DenialKind, FeatureUnits};

use crate::engine::EngineStage;
use crate::event::ProcessIndex;
use crate::process::ReceivedRequest;
use crate::tenants::free_at_node;
use crate::world::SimWorld;

/// How long a healthy node may take to learn that a pool may not be granted from any more. A
/// heartbeat tells it.
const POOL_CLOSE_DELAY: TrueTime = 3 * SECOND;

/// What the checks remember of leases, pools and moves.
#[derive(Debug, Default)]
pub(crate) struct LeaseHistory {
    /// When the ledger last moved each checkout.
    pub(crate) moved_at: BTreeMap<CheckoutId, TrueTime>,
    /// The checkouts that were reclaimed, with the allocations that their units came from.
    reclaimed: BTreeSet<(CheckoutId, AllocationId)>,
    /// Allocations that no node may grant from any more.
    pub(crate) ended_allocations: BTreeSet<AllocationId>,
    /// Epochs in which this is true for all allocations.
    pub(crate) ended_epochs: BTreeSet<Epoch>,
    /// Since when a pool has had more units allocated than entitled, or has been closed.
    pool_closed_since: BTreeMap<PoolId, TrueTime>,
    /// The ledger's version at which that was last so, or ended.
    pool_closed_until: BTreeMap<PoolId, u64>,
}

impl SimWorld {
    /// Records what a committed command has changed, for later checks, and checks its effects.
    pub(crate) fn record_command(
        &mut self,
        command: &Command,
        outcome: &CommandOutcome,
        before: &Ledger,
    ) {
        self.record_moves(command, outcome, before);
        match command {
            Command::Operate { .. } => self.check_freed_units(before),
            Command::Heartbeat { .. }
            | Command::AggregateUsage { .. }
            | Command::CountReports { .. }
            | Command::Reopen { .. }
            | Command::RecordOutage(_)
            | Command::AcknowledgeOutages { .. }
            | Command::SignIn(_)
            | Command::Cloud(_) => {}
            Command::Tenants(_) => {
                if before.policy().revision() != self.raft.ledger.policy().revision() {
                    self.fairness.policy_changed_at = self.now;
                }
                let ids = before.allocations().map(|(id, _)| *id);
                self.tenants
                    .removed_permits
                    .extend(ids.filter(|id| self.raft.ledger.allocation(*id).is_none()));
            }
            Command::Unfreeze { allocations } => self.check_unfreeze(allocations, before),
            Command::Bootstrap(_)
            | Command::Admit { .. }
            | Command::InstallEntitlement { .. }
            | Command::OpenLease { .. }
            | Command::Freeze { .. }
            | Command::Allocate { .. }
            | Command::Fence { .. }
            | Command::Unfence { .. }
            | Command::RecordConfiguration { .. }
            | Command::ConfirmStopped { .. }
            | Command::RecordBackup
            | Command::Suspect { .. }
            | Command::CountActivation { .. }
            | Command::SetTwoSites(_)
            | Command::CountBurstUse { .. }
            | Command::RevokeCertificate { .. }
            | Command::Holder { .. }
            | Command::RecordMemberChange { .. }
            | Command::SetTimings { .. }
            | Command::FinishTimingsChange { .. }
            | Command::ConfirmLeaseEnd { .. }
            | Command::Remove { .. }
            | Command::RotateReceiptKey { .. }
            | Command::RetireKeys { .. }
            | Command::Ordered { .. }
            | Command::Announce { .. }
            | Command::SetDay { .. }
            | Command::SetMorning { .. }
            | Command::RaiseLevel { .. }
            | Command::Place { .. }
            | Command::Activate { .. }
            | Command::StandDown { .. }
            | Command::DrainSite { .. }
            | Command::ResumeSite { .. }
            | Command::ListCalls { .. }
            | Command::CloseLease { .. } => self.record_ended_leases(),
        }
        self.count_entitlement_changes(before);
        self.record_closed_pools();
    }

    /// Tracks since when each pool may not be granted from: it is overdrawn after a reduction, or
    /// its license set is not grantable.
    fn record_closed_pools(&mut self) {
        let ledger = &self.raft.ledger;
        let is_grantable = |pool: &Pool| ledger.sets().check_grantable(&pool.spec).is_ok();
        let closed =
            ledger.pools().iter().filter(|(_, pool)| pool.reserve < 0 || !is_grantable(pool));
        let closed: Vec<PoolId> = closed.map(|(id, _)| *id).collect();
        for pool in self.leases.pool_closed_since.keys().chain(&closed) {
            self.leases.pool_closed_until.insert(*pool, ledger.version());
        }
        self.leases.pool_closed_since.retain(|pool, _| closed.contains(pool));
        for pool in closed {
            self.leases.pool_closed_since.entry(pool).or_insert(self.cluster.now);
        }
    }

    /// Counts changes of the entitled units.
    fn count_entitlement_changes(&mut self, before: &Ledger) {
        let mut kinds = Vec::new();
        for (id, new_pool) in self.raft.ledger.pools() {
            let Some(old_pool) = before.pools().get(id) else { continue };
            match new_pool.spec.entitled.cmp(&old_pool.spec.entitled) {
                Ordering::Less => kinds.push("fault entitled units became fewer"),
                Ordering::Greater => kinds.push("fault entitled units became more"),
                Ordering::Equal => {}
            }
            if new_pool.reserve < 0 && old_pool.reserve >= 0 {
                kinds.push("fault entitled units became fewer than were allocated");
            }
            let has_allocated_units =
                i128::from(old_pool.reserve) < i128::from(old_pool.spec.entitled.get());
            let was_grantable = before.sets().check_grantable(&old_pool.spec).is_ok();
            if !was_grantable {
                continue;
            }
            match self.raft.ledger.sets().check_grantable(&new_pool.spec).err() {
                Some(NotServedReason::ContractEnded) if has_allocated_units => {
                    kinds.push("fault contract ended while units were allocated");
                }
                Some(NotServedReason::NotEntitled) => kinds.push("fault set no longer entitled"),
                Some(
                    NotServedReason::OtherSites
                    | NotServedReason::AwayFromHome
                    | NotServedReason::SiteDrained
                    | NotServedReason::Draining
                    | NotServedReason::ContractEnded
                    | NotServedReason::NotStarted
                    | NotServedReason::Standby,
                )
                | None => {}
            }
        }
        for kind in kinds {
            self.event_counts.count(kind);
        }
    }

    /// Records the allocations whose lease has just ended, and checks that their nodes have stopped
    /// granting from them.
    fn record_ended_leases(&mut self) {
        let ended_state = AllocationState::Frozen(FrozenLease::Ended);
        let maybe_live_state = AllocationState::Frozen(FrozenLease::MaybeLive);
        let ended: Vec<_> = self
            .raft
            .ledger
            .allocations()
            .filter(|(_, allocation)| allocation.state == ended_state)
            .map(|(id, allocation)| (*id, allocation.node, allocation.epoch, allocation.units))
            .collect();
        for (id, node, epoch, units) in ended {
            if !self.leases.ended_allocations.insert(id) {
                continue;
            }
            // The epoch is over only when the node may grant none of its units any more. It may
            // keep some for longer, because of an autonomy.
            let ledger = &self.raft.ledger;
            let lease = ledger.node(node).and_then(|node| node.lease.as_ref());
            let is_epoch_live = lease.is_some_and(|lease| lease.live && lease.epoch == epoch);
            let may_still_grant = ledger
                .allocations()
                .any(|(_, other)| other.epoch == epoch && other.state == maybe_live_state);
            if !may_still_grant && !is_epoch_live {
                self.leases.ended_epochs.insert(epoch);
            }
            // An allocation without units has no holder that could grant from it.
            if !units.is_zero() {
                self.check_holders(id, epoch);
            }
        }
    }

    /// Checks that a node which is back from isolation would not grant units that were frozen meanwhile.
    pub(crate) fn check_frozen_units_dropped(&mut self, process: ProcessIndex) {
        let now = self.clock_of(process);
        let state = &self.processes[process];
        let revived = self.raft.ledger.allocations().find(|(id, allocation)| {
            allocation.state == AllocationState::Frozen(FrozenLease::Ended)
                && !allocation.units.is_zero()
                && state.grantor.would_grant_from(now, **id)
        });
        if let Some(id) = revived.map(|(id, _)| *id) {
            let node = state.node;
            self.record_violation(format!(
                "node {node} would grant although its lease of {id} is over"
            ));
        }
    }

    /// Checks that no grantor would grant from this allocation if an engine asked now.
    fn check_holders(&mut self, allocation: AllocationId, epoch: Epoch) {
        let is_epoch_over = self.leases.ended_epochs.contains(&epoch);
        for process in 0..self.processes.len() {
            let now = self.clock_of(process);
            let state = &self.processes[process];
            let is_awake = state.is_running && !self.is_paused(process);
            let would_grant = || {
                state.grantor.would_grant_from(now, allocation)
                    || (is_epoch_over && state.grantor.would_grant(now))
            };
            if is_awake && state.grantor.status().epoch == Some(epoch) && would_grant() {
                let node = state.node;
                let status = state.grantor.status();
                self.record_violation(format!(
                    "node {node} would grant although its lease, epoch {epoch}, is over for \
                     {allocation}: its clock shows {:?}, and it grants until {:?}, or until {:?} \
                     if isolated",
                    now.steady, status.grant_until, status.grant_isolated_until
                ));
                return;
            }
        }
    }

    /// Records the checkouts that a command has moved to another node: by a hand-over from a live
    /// node, or by a reclaim from one whose lease has ended.
    fn record_moves(&mut self, command: &Command, outcome: &CommandOutcome, before: &Ledger) {
        let Command::Operate { actions, .. } = command else { return };
        let CommandOutcome::Operated(outcomes) = outcome else { return };
        // How many units the reclaims may take out of each allocation. A repeated reclaim may take
        // none.
        let mut reclaimable: BTreeMap<AllocationId, u64> = BTreeMap::new();
        for (action, outcome) in actions.iter().zip(outcomes) {
            if let AllocationAction::Reclaim { checkout, .. }
            | AllocationAction::HandOver { checkout, .. } = action
                && *outcome == ActionOutcome::Done
            {
                let checkout = self.forged.aliases.get(checkout).copied().unwrap_or(*checkout);
                self.leases.moved_at.insert(checkout, self.now);
            }
            if let AllocationAction::Reclaim { checkout, lines, .. } = action
                && *outcome == ActionOutcome::Done
            {
                let real_id = self.forged.aliases.get(checkout).copied().unwrap_or(*checkout);
                // After a merge, two lines of a receipt may lead to one allocation.
                let mut by_source: BTreeMap<AllocationId, u64> = BTreeMap::new();
                for AllocationLine { allocation, units } in lines {
                    let source = merged_into(before, *checkout, *allocation).unwrap_or(*allocation);
                    *by_source.entry(source).or_default() += units.get();
                }
                for (source, units) in by_source {
                    self.record_reclaimed_call(real_id, source);
                    // A reclaim that names a live allocation takes nothing, so a later one is the first.
                    let is_first = self.leases.ended_allocations.contains(&source)
                        && self.leases.reclaimed.insert((real_id, source));
                    let units = if is_first { units } else { 0 };
                    *reclaimable.entry(source).or_default() += units;
                }
            }
            // A call that has returned to a node may bring units to an allocation that it once left.
            if let AllocationAction::Merge { checkout, .. } = action
                && let ActionOutcome::Merged { into } = outcome
            {
                let real_id = self.forged.aliases.get(checkout).copied().unwrap_or(*checkout);
                for allocation in into {
                    self.leases.reclaimed.remove(&(real_id, *allocation));
                }
            }
        }
        self.check_reclaims(&reclaimable, before);
    }

    /// Checks that a checkout takes its units out of an allocation only once.
    fn check_reclaims(&mut self, reclaimable: &BTreeMap<AllocationId, u64>, before: &Ledger) {
        for (allocation, max_units) in reclaimable {
            let units = |ledger: &Ledger| {
                ledger.allocation(*allocation).map_or(0, |source| source.units.get())
            };
            let taken = units(before).saturating_sub(units(&self.raft.ledger));
            // The same operation may return units of an allocation that is still live.
            let is_frozen = self.leases.ended_allocations.contains(allocation);
            if is_frozen && taken > *max_units {
                self.record_violation(format!(
                    "double use: {taken} units were reclaimed from allocation {allocation}, \
                     {max_units} of them for the first time"
                ));
            }
        }
    }

    /// Checks that every checkout that used the unfrozen units has ended.
    fn check_unfreeze(&mut self, unfrozen: &[AllocationId], before: &Ledger) {
        let is_unfrozen = |id: &AllocationId| {
            unfrozen.contains(id)
                && before.allocation(*id).is_some()
                && self.raft.ledger.allocation(*id).is_none()
        };
        for (engine, state) in self.engines.iter().enumerate() {
            let EngineStage::Licensed(licensed) = &state.stage else { continue };
            if licensed.valid_until_true <= self.now {
                continue;
            }
            let receipt = &licensed.content;
            if let Some(line) = receipt.lines.iter().find(|line| is_unfrozen(&line.allocation)) {
                let left_ms = (licensed.valid_until_true - self.now) / MS;
                let pool = line.pool;
                self.record_violation(format!(
                    "units of pool {pool} were unfrozen while engine {engine} may use them for \
                     {left_ms} ms"
                ));
                return;
            }
        }
    }

    /// Whether an answer grants or renews units now. The answer to a repeated request does not, and
    /// neither does one whose checkout has ended.
    pub(crate) fn is_new_grant(&self, process: ProcessIndex, lifetime: CheckoutLifetime) -> bool {
        lifetime.ttl_ms > 0 && lifetime.starts_at >= self.clock_of(process).steady
    }

    /// Checks that a grantor which grants or renews has a lease, and that the pool may be granted
    /// from.
    pub(crate) fn check_answer(&mut self, process: ProcessIndex, effect: &GrantorEffect) {
        let GrantorEffect::Answer { answer, .. } = effect else { return };
        let lifetime = match answer {
            GrantorResponse::Granted { lifetime, .. }
            | GrantorResponse::Renewed { lifetime, .. } => lifetime,
            GrantorResponse::Accepted
            | GrantorResponse::Denied(_)
            | GrantorResponse::HandOver(_) => return,
        };
        if !self.is_new_grant(process, *lifetime) {
            return;
        }
        let epoch = self.processes[process].grantor.status().epoch;
        if let Some(epoch) = epoch.filter(|epoch| self.leases.ended_epochs.contains(epoch)) {
            let node = self.processes[process].node;
            self.record_violation(format!(
                "node {node} grants although its lease, epoch {epoch}, is over"
            ));
        }
        if let GrantorResponse::Granted { receipt, .. }
        | GrantorResponse::Renewed { receipt: Some(receipt), .. } = answer
        {
            self.check_frozen_lines(process, receipt);
        }
        if let GrantorResponse::Granted { receipt, .. } = answer {
            self.check_pool_open(process, receipt);
        }
    }

    /// Checks that the reason of a denial agrees with the license sets in the node's ledger.
    pub(crate) fn check_denial_reason(
        &mut self,
        process: ProcessIndex,
        received: &ReceivedRequest,
        denial: &Denial,
    ) {
        let state = &self.processes[process];
        let ledger = &self.raft.nodes[process].replica.ledger;
        let site = &self.machines[state.machine].site;
        // The grantor has not received the newest license sets yet, so its reason may differ.
        if state.grantor.catalog_version() < ledger.catalog_version() {
            return;
        }
        // The ledger does not show a backup set that the node has activated itself, and that only a drain closes.
        if denial.reason == DenialKind::Draining
            && ledger.sites().any(|(name, health)| name == site && health.is_drained())
            && !state.grantor.status().local_decisions.activated.is_empty()
        {
            return;
        }
        let verdict = check_denial(ledger, site, &received.lines, received.engine_build, denial);
        if let Err(difference) = verdict {
            self.record_violation(format!("a denial is not true: {difference}"));
        }
    }

    /// Checks a `CutOff` denial. An isolated grantor must keep granting the free units that an
    /// autonomy still allows it to grant.
    pub(crate) fn check_isolated_denial(
        &mut self,
        process: ProcessIndex,
        received: &ReceivedRequest,
    ) {
        let now = self.clock_of(process);
        let state = &self.processes[process];
        let ledger = &self.raft.nodes[process].replica.ledger;
        let site = &self.machines[state.machine].site;
        let is_in_sync = state.grantor.catalog_version() >= ledger.catalog_version()
            && state.grantor.synced_version() <= ledger.version();
        // If its clock stood still, the grantor can't tell how long the first answer to a repeated
        // request is still valid. Then it may deny the repeat.
        let is_repeat = self.health[state.machine].has_jumped
            && received
                .request
                .is_some_and(|request| self.observed[process].granted.contains(&request));
        // A request that waits when the isolation begins is told to ask again.
        let has_waited = received.received_at < self.now;
        if received.lines.is_empty() || !is_in_sync || is_repeat || has_waited {
            return;
        }
        let status = state.grantor.status();
        let view = ledger.view(state.node);
        if !status.is_isolated(now.steady)
            || !self.may_grant_isolated(process, received, &status.report)
        {
            return;
        }
        let mut free: BTreeMap<&FeatureId, u64> = BTreeMap::new();
        // Bound units belong to a checkout that moved here, so no other engine can get them.
        for allocation in view.allocations.iter().filter(|allocation| allocation.bound.is_none()) {
            let Some(pool) = ledger.pools().get(&allocation.pool.whole()) else { continue };
            let owner = ledger.reserved_parts().get(&allocation.pool).map(|part| part.tenant);
            if allocation.pool.is_part() && owner != Some(received.tenant) {
                continue;
            }
            // A reservation may have closed the pool in an earlier version of the ledger.
            let is_divided =
                ledger.reserved_parts().range(allocation.pool.whole().parts()).next().is_some();
            let is_open = (!is_divided || state.grantor.synced_version() == ledger.version())
                && ledger.sets().check_draw(&pool.spec, site).is_ok()
                && !view.overdrawn.contains(&allocation.pool)
                && self.leases.pool_closed_until.get(&allocation.pool.whole())
                    <= Some(&state.grantor.synced_version());
            // An isolated node answers `CutOff` even if the engine is too new for its sets.
            let set = ledger.sets().get(&pool.spec.set);
            let is_maintained =
                set.is_some_and(|set| received.engine_build <= Some(set.maintenance_until));
            if is_open
                && is_maintained
                && state.grantor.would_grant_from(now, allocation.allocation)
            {
                let units = free_at_node(&status.report, allocation.pool);
                *free.entry(&pool.spec.feature).or_default() += units;
            }
        }
        let is_available =
            |line: &FeatureUnits| free.get(&line.feature).is_some_and(|units| *units >= line.units);
        if received.lines.iter().all(is_available) {
            let node = state.node;
            let lines = &received.lines;
            self.record_violation(format!(
                "node {node} is isolated, and denied {lines:?} although it has these units"
            ));
        }
    }

    /// Checks that a grantor grants no units that the ledger has frozen for good.
    fn check_frozen_lines(&mut self, process: ProcessIndex, receipt: &[u8]) {
        let Ok(receipt) = self.receipt_keys.open(receipt) else { return };
        if let Some(line) = receipt
            .lines
            .iter()
            .find(|line| self.leases.ended_allocations.contains(&line.allocation))
        {
            let node = self.processes[process].node;
            let allocation = line.allocation;
            self.record_violation(format!(
                "node {node} grants although its lease of {allocation} is over"
            ));
        }
    }

    /// Checks that a healthy node makes no new grant from a pool that was closed some time ago.
    fn check_pool_open(&mut self, process: ProcessIndex, receipt: &[u8]) {
        let Ok(receipt) = self.receipt_keys.open(receipt) else { return };
        let machine = self.processes[process].machine;
        let Some(ready_since) = self.ready_since(machine) else { return };
        // A heartbeat, which is not recorded, may have activated a backup set.
        self.record_closed_pools();
        for line in receipt.lines.iter() {
            let Some(closed_since) = self.leases.pool_closed_since.get(&line.pool.whole()).copied()
            else {
                continue;
            };
            if ready_since <= closed_since && closed_since + POOL_CLOSE_DELAY < self.now {
                let node = self.processes[process].node;
                let pool = line.pool;
                let ago_ms = (self.now - closed_since) / MS;
                self.record_violation(format!(
                    "node {node} granted units of pool {pool}, which was closed or overdrawn \
                     {ago_ms} ms ago"
                ));
                return;
            }
        }
    }
}

/// The allocation that now has the units of a moved checkout, if they were merged.
fn merged_into(ledger: &Ledger, checkout: CheckoutId, from: AllocationId) -> Option<AllocationId> {
    let (_, to) = ledger.forwarding_records().find(|(key, _)| **key == (from, checkout))?;
    ledger.allocation(*to).is_some_and(|target| target.bound.is_none()).then_some(*to)
}
