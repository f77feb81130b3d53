//! Checks leases in true time. No node grants under a lease that the ledger knows to be over, and
//! no units are released while a checkout may still use them. These checks find more than adding up
//! the units in use, because idle units can hide a fault there.

use std::collections::BTreeMap;

use leasehold_core::analysis::explain::check_denial;
use leasehold_core::grantor::message::{
    CheckoutLifetime, Denial, FeatureUnits, GrantorEffect, GrantorResponse,
};
use leasehold_core::id::{AllocationId, CheckoutId, Epoch, FeatureId, PoolId};
use leasehold_core::ledger::command::{
    ActionOutcome, AllocationAction, AllocationLine, Command, CommandOutcome,
};
use leasehold_core::ledger::{AllocationState, FrozenLease, Ledger, NotServedReason, Pool};

use crate::clock::{MS, SECOND, TrueTime};
use crate::engine::EngineStage;
use crate::event::ProcessIndex;
use crate::process::ReceivedRequest;
use crate::world::SimWorld;

/// How long a healthy node may take to learn that a pool may not be granted from any more. A
/// heartbeat tells it.
const POOL_CLOSE_DELAY: TrueTime = 3 * SECOND;

impl SimWorld {
    /// Records the effects of a command, and checks them.
    pub(crate) fn record_command(
        &mut self,
        command: &Command,
        outcome: &CommandOutcome,
        before: &Ledger,
    ) {
        self.record_moves(command, outcome, before);
        let reserve = |id| before.pools().get(id).map_or(0, |pool| pool.reserve);
        if self.raft.ledger.pools().iter().any(|(id, pool)| pool.reserve > reserve(id)) {
            self.freed_at = self.now;
        }
        match command {
            Command::Heartbeat { .. }
            | Command::Operate { .. }
            | Command::AggregateUsage { .. }
            | Command::CountReports { .. }
            | Command::Cloud(_) => {}
            Command::Unfreeze { allocations } => self.check_unfreeze(allocations, before),
            Command::Bootstrap(_)
            | Command::Admit { .. }
            | Command::InstallEntitlement { .. }
            | Command::OpenLease { .. }
            | Command::Freeze { .. }
            | Command::Allocate { .. }
            | Command::Fence { .. }
            | Command::Unfence { .. }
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
            | Command::RaiseLevel { .. }
            | Command::Place { .. }
            | Command::Activate { .. }
            | Command::StandDown { .. }
            | Command::DrainSite { .. }
            | Command::ResumeSite { .. }
            | Command::CloseLease { .. } => self.record_ended_leases(),
        }
        self.count_entitlement_changes(before);
        let ledger = &self.raft.ledger;
        let lends = |it: &Pool| ledger.sets().check_grantable(&it.spec).is_ok();
        let cut = ledger.pools().iter().filter(|(_, it)| it.reserve < 0 || !lends(it));
        let cut: Vec<PoolId> = cut.map(|(id, _)| *id).collect();
        self.pool_closed_since.retain(|pool, _| cut.contains(pool));
        for pool in cut {
            self.pool_closed_since.entry(pool).or_insert(self.now);
        }
    }

    /// Counts changes of the entitled units.
    fn count_entitlement_changes(&mut self, before: &Ledger) {
        let mut seen = Vec::new();
        for (id, now) in self.raft.ledger.pools() {
            let Some(was) = before.pools().get(id) else { continue };
            match (was.spec.entitled, now.spec.entitled) {
                (more, less) if more > less => seen.push("fault entitled units became fewer"),
                (less, more) if more > less => seen.push("fault entitled units became more"),
                _ => {}
            }
            if now.reserve < 0 && was.reserve >= 0 {
                seen.push("fault entitled units became fewer than were lent");
            }
            let is_lent = i128::from(was.reserve) < i128::from(was.spec.entitled.get());
            let lent_before = before.sets().check_grantable(&was.spec).is_ok();
            match self.raft.ledger.sets().check_grantable(&now.spec).err().filter(|_| lent_before) {
                Some(NotServedReason::ContractEnded) if is_lent => {
                    seen.push("fault contract ended while units were lent");
                }
                Some(NotServedReason::NotEntitled) => seen.push("fault set no longer entitled"),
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
        seen.into_iter().for_each(|what| self.usage_counts.count(what));
    }

    fn record_ended_leases(&mut self) {
        let ended = AllocationState::Frozen(FrozenLease::Ended);
        let over = self.raft.ledger.allocations().filter(|(_, it)| it.state == ended);
        let over: Vec<_> = over.map(|(id, it)| (*id, it.node, it.epoch, it.units)).collect();
        let mut is_any = false;
        for (allocation, node, epoch, units) in over {
            if !self.ended_allocations.insert(allocation) {
                continue;
            }
            is_any = true;
            let lease = self.raft.ledger.node(node).and_then(|node| node.lease.as_ref());
            // The epoch is over only when the node may grant none of its units any more. It may
            // keep some for longer, because of an autonomy.
            let may_run = AllocationState::Frozen(FrozenLease::MaybeLive);
            let mut rest = self.raft.ledger.allocations();
            let is_any_left = rest.any(|(_, it)| it.epoch == epoch && it.state == may_run);
            drop(rest);
            if !is_any_left && !lease.is_some_and(|it| it.live && it.epoch == epoch) {
                self.ended_epochs.insert(epoch);
            }
            // An allocation without units has no holder that could grant from it.
            if !units.is_zero() {
                self.check_holders(allocation, epoch);
            }
        }
        if is_any {
            self.lease_ended_at = self.now;
        }
    }

    /// Checks that no grantor would grant from this allocation if an engine asked now.
    fn check_holders(&mut self, allocation: AllocationId, epoch: Epoch) {
        let is_over = self.ended_epochs.contains(&epoch);
        for process in 0..self.processes.len() {
            let now = self.clock_of(process);
            let it = &self.processes[process];
            let is_awake = it.is_running && it.paused_until <= self.now;
            let would_lend = || {
                it.grantor.would_grant_from(now, allocation)
                    || (is_over && it.grantor.would_grant(now))
            };
            if is_awake && it.grantor.status().epoch == Some(epoch) && would_lend() {
                let (node, status) = (it.node, it.grantor.status());
                self.record_violation(format!(
                    "node {node} would lend though its lease, epoch {epoch}, is over for \
                     {allocation}: its clock shows {:?}, and it lends until {:?}, alone until {:?}",
                    now.steady, status.grant_until, status.grant_isolated_until
                ));
                return;
            }
        }
    }

    fn record_moves(&mut self, command: &Command, outcome: &CommandOutcome, before: &Ledger) {
        let Command::Operate { actions, .. } = command else { return };
        let CommandOutcome::Operated(outcomes) = outcome else { return };
        let mut due: BTreeMap<AllocationId, u64> = BTreeMap::new();
        for (action, outcome) in actions.iter().zip(outcomes) {
            if let AllocationAction::Reclaim { checkout, .. }
            | AllocationAction::HandOver { checkout, .. } = action
                && *outcome == ActionOutcome::Done
            {
                let checkout = self.aliases.get(checkout).copied().unwrap_or(*checkout);
                self.moved_at.insert(checkout, self.now);
            }
            if let AllocationAction::Reclaim { checkout, lines } = action
                && *outcome == ActionOutcome::Done
            {
                let own_name = self.aliases.get(checkout).copied().unwrap_or(*checkout);
                for AllocationLine { allocation, units } in lines {
                    let place = merged_into(before, *checkout, *allocation).unwrap_or(*allocation);
                    let is_first = self.reclaimed.insert((own_name, place));
                    let units = if is_first { units.get() } else { 0 };
                    *due.entry(place).or_default() += units;
                }
            }
        }
        self.check_reclaims(&due, before);
    }

    /// Checks that a checkout takes its units out of an allocation only once.
    fn check_reclaims(&mut self, due: &BTreeMap<AllocationId, u64>, before: &Ledger) {
        for (allocation, due) in due {
            let units =
                |ledger: &Ledger| ledger.allocation(*allocation).map_or(0, |it| it.units.get());
            let taken = units(before).saturating_sub(units(&self.raft.ledger));
            if taken > *due {
                self.record_violation(format!(
                    "double use: {taken} units were reclaimed from allotment {allocation}, {due} \
                     of them for the first time"
                ));
            }
        }
    }

    /// Checks that every checkout that uses released units has ended.
    fn check_unfreeze(&mut self, unfrozen: &[AllocationId], before: &Ledger) {
        let is_unfrozen = |id: &AllocationId| {
            unfrozen.contains(id)
                && before.allocation(*id).is_some()
                && self.raft.ledger.allocation(*id).is_none()
        };
        for (engine, it) in self.engines.iter().enumerate() {
            let EngineStage::Licensed(held) = &it.stage else { continue };
            if held.valid_until_true <= self.now {
                continue;
            }
            let Ok(receipt) = self.receipt_keys.open(&held.receipt) else { continue };
            if let Some(line) = receipt.lines.iter().find(|line| is_unfrozen(&line.allocation)) {
                let left_ms = (held.valid_until_true - self.now) / MS;
                let pool = line.pool;
                self.record_violation(format!(
                    "units of pool {pool} thawed that engine {engine} may use for {left_ms} ms"
                ));
                return;
            }
        }
    }

    /// Whether an answer grants or renews units now. The answer to a repeated request does not, and
    /// neither does one whose checkout has ended.
    pub(crate) fn is_new_grant(&self, process: ProcessIndex, life: CheckoutLifetime) -> bool {
        life.ttl_ms > 0 && life.starts_at >= self.clock_of(process).steady
    }

    /// Checks that a grantor which grants or renews has a lease, and that the pool may be granted
    /// from.
    pub(crate) fn check_answer(&mut self, process: ProcessIndex, effect: &GrantorEffect) {
        let GrantorEffect::Answer { answer, .. } = effect else { return };
        let life = match answer {
            GrantorResponse::Granted { lifetime: life, .. }
            | GrantorResponse::Renewed { lifetime: life, .. } => life,
            GrantorResponse::Accepted
            | GrantorResponse::Denied(_)
            | GrantorResponse::HandOver(_) => return,
        };
        if !self.is_new_grant(process, *life) {
            return;
        }
        let epoch = self.processes[process].grantor.status().epoch;
        if let Some(epoch) = epoch.filter(|epoch| self.ended_epochs.contains(epoch)) {
            let node = self.processes[process].node;
            self.record_violation(format!(
                "node {node} lends though its lease, epoch {epoch}, is over"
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

    /// Checks that a denial agrees with what the node's ledger says of the sets.
    pub(crate) fn check_denial_reason(
        &mut self,
        process: ProcessIndex,
        asker: &ReceivedRequest,
        denial: &Denial,
    ) {
        let it = &self.processes[process];
        let (ledger, site) = (&it.replica.ledger, &self.machines[it.machine].site);
        if it.grantor.catalog_version() < ledger.catalog_version() {
            return;
        }
        let agrees = check_denial(ledger, site, &asker.lines, asker.engine_build, denial);
        if let Err(difference) = agrees {
            self.record_violation(format!("a denial is not true: {difference}"));
        }
    }

    /// Checks that an isolated grantor grants the units of its own site's sets that it may still
    /// grant.
    pub(crate) fn check_isolated_denial(&mut self, process: ProcessIndex, asker: &ReceivedRequest) {
        let (now, it) = (self.clock_of(process), &self.processes[process]);
        let (ledger, site) = (&it.replica.ledger, &self.machines[it.machine].site);
        let knows_as_much = it.grantor.catalog_version() >= ledger.catalog_version()
            && it.grantor.synced_version() <= ledger.version();
        // If its clock stood still, the grantor can't tell how long the first answer to a repeated
        // request is still valid. Then it may deny the repeat.
        let is_repeat = self.machines[it.machine].has_jumped
            && asker.request.is_some_and(|request| it.granted.contains(&request));
        if asker.lines.is_empty() || !knows_as_much || is_repeat {
            return;
        }
        let (status, view) = (it.grantor.status(), ledger.view(it.node));
        if !status.is_isolated(now.steady) {
            return;
        }
        let mut free: BTreeMap<&FeatureId, u64> = BTreeMap::new();
        for held in view.allocations.iter().filter(|held| held.bound.is_none()) {
            let Some(pool) = ledger.pools().get(&held.pool) else { continue };
            let is_open = ledger.sets().check_draw(&pool.spec, site).is_ok() && pool.reserve >= 0;
            // An isolated node answers `CutOff` also to an engine that is too new for its sets.
            let set = ledger.sets().get(&pool.spec.set);
            let is_maintained =
                set.is_some_and(|set| asker.engine_build <= Some(set.maintenance_until));
            if is_open && is_maintained && it.grantor.would_grant_from(now, held.allocation) {
                let units = status.report.pools.get_or_default(held.pool).free;
                *free.entry(&pool.spec.feature).or_default() += units;
            }
        }
        let has = |line: &FeatureUnits| free.get(&line.feature).is_some_and(|it| *it >= line.units);
        if asker.lines.iter().all(has) {
            let (node, lines) = (it.node, &asker.lines);
            self.record_violation(format!(
                "node {node} is cut off, and denied {lines:?} though it has that"
            ));
        }
    }

    /// Checks that a grantor grants no units that the ledger has frozen for good.
    fn check_frozen_lines(&mut self, process: ProcessIndex, receipt: &[u8]) {
        let Ok(receipt) = self.receipt_keys.open(receipt) else { return };
        if let Some(line) =
            receipt.lines.iter().find(|line| self.ended_allocations.contains(&line.allocation))
        {
            let (node, allocation) = (self.processes[process].node, line.allocation);
            self.record_violation(format!(
                "node {node} lends though its lease of {allocation} is over"
            ));
        }
    }

    fn check_pool_open(&mut self, process: ProcessIndex, receipt: &[u8]) {
        let Ok(receipt) = self.receipt_keys.open(receipt) else { return };
        let machine = self.processes[process].machine;
        let Ok((fit, _)) = self.ready_since(machine) else { return };
        for line in receipt.lines.iter() {
            let Some(since) = self.pool_closed_since.get(&line.pool).copied() else { continue };
            if fit <= since && since + POOL_CLOSE_DELAY < self.now {
                let (node, pool) = (self.processes[process].node, line.pool);
                let ago_ms = (self.now - since) / MS;
                self.record_violation(format!(
                    "node {node} lent units of pool {pool} anew, which ended or was cut below what \
                     is lent {ago_ms} ms ago"
                ));
                return;
            }
        }
    }
}

/// The allocation that now has the units of a moved checkout, if they were merged.
fn merged_into(ledger: &Ledger, checkout: CheckoutId, from: AllocationId) -> Option<AllocationId> {
    let (_, to) = ledger.forwarding_records().find(|(key, _)| **key == (from, checkout))?;
    ledger.allocation(*to).is_some_and(|it| it.bound.is_none()).then_some(*to)
}
