//! Checks leases in true time. No node grants under a lease that the ledger knows to be over, and
//! no units are released while a checkout may still use them. These checks find more than adding up
//! the units in use, because idle units can hide a fault there.

use std::collections::BTreeMap;

use leasehold_core::desk::message::{Answer, Denial, Effect, FeatureUnits, Life};
use leasehold_core::explain::check_denial;
use leasehold_core::id::{AllotmentId, CheckoutId, Epoch, FeatureId, PoolId};
use leasehold_core::ledger::command::{Action, ActionOutcome, Command, LoanLine, Outcome};
use leasehold_core::ledger::{AllotmentState, FrozenLease, Ledger, NotServed, Pool};

use crate::clock::{MS, SECOND, Time};
use crate::engine::Stage;
use crate::event::ProcessIndex;
use crate::process::Asker;
use crate::world::World;

/// How long a healthy node may take to learn that a pool may not be granted from any more. A
/// heartbeat tells it.
const CUT_KNOWN: Time = 3 * SECOND;

impl World {
    /// Records the effects of a command, and checks them.
    pub(crate) fn note_command(&mut self, command: &Command, outcome: &Outcome, before: &Ledger) {
        self.note_moves(command, outcome, before);
        let reserve = |id| before.pools().get(id).map_or(0, |pool| pool.reserve);
        if self.raft.reference.pools().iter().any(|(id, pool)| pool.reserve > reserve(id)) {
            self.freed_at = self.now;
        }
        match command {
            Command::Beat { .. }
            | Command::Operate { .. }
            | Command::Fold { .. }
            | Command::CountReports { .. }
            | Command::Cloud(_) => {}
            Command::Thaw { allotments } => self.check_thaw(allotments, before),
            Command::Found(_)
            | Command::Admit { .. }
            | Command::InstallEntitlement { .. }
            | Command::Open { .. }
            | Command::Freeze { .. }
            | Command::Allot { .. }
            | Command::Fence { .. }
            | Command::Unfence { .. }
            | Command::Note { .. }
            | Command::SetTimings { .. }
            | Command::Settle { .. }
            | Command::Lapse { .. }
            | Command::Remove { .. }
            | Command::DrawReceiptKey { .. }
            | Command::RetireKeys { .. }
            | Command::Ordered { .. }
            | Command::Announce { .. }
            | Command::Day { .. }
            | Command::RaiseLevel { .. }
            | Command::Place { .. }
            | Command::Activate { .. }
            | Command::StandDown { .. }
            | Command::DrainSite { .. }
            | Command::ResumeSite { .. }
            | Command::Close { .. } => self.note_ended_leases(),
        }
        self.note_terms(before);
        let ledger = &self.raft.reference;
        let lends = |it: &Pool| ledger.sets().lends(&it.terms).is_ok();
        let cut = ledger.pools().iter().filter(|(_, it)| it.reserve < 0 || !lends(it));
        let cut: Vec<PoolId> = cut.map(|(id, _)| *id).collect();
        self.cut_since.retain(|pool, _| cut.contains(pool));
        for pool in cut {
            self.cut_since.entry(pool).or_insert(self.now);
        }
    }

    /// Counts changes of the entitled units.
    fn note_terms(&mut self, before: &Ledger) {
        let mut seen = Vec::new();
        for (id, now) in self.raft.reference.pools() {
            let Some(was) = before.pools().get(id) else { continue };
            match (was.terms.entitled, now.terms.entitled) {
                (more, less) if more > less => seen.push("fault entitled units became fewer"),
                (less, more) if more > less => seen.push("fault entitled units became more"),
                _ => {}
            }
            if now.reserve < 0 && was.reserve >= 0 {
                seen.push("fault entitled units became fewer than were lent");
            }
            let is_lent = i128::from(was.reserve) < i128::from(was.terms.entitled.get());
            let lent_before = before.sets().lends(&was.terms).is_ok();
            match self.raft.reference.sets().lends(&now.terms).err().filter(|_| lent_before) {
                Some(NotServed::ContractEnded) if is_lent => {
                    seen.push("fault contract ended while units were lent");
                }
                Some(NotServed::NotEntitled) => seen.push("fault set no longer entitled"),
                Some(
                    NotServed::OtherSites
                    | NotServed::AwayFromHome
                    | NotServed::SiteDrained
                    | NotServed::Draining
                    | NotServed::ContractEnded
                    | NotServed::NotStarted
                    | NotServed::Standby,
                )
                | None => {}
            }
        }
        seen.into_iter().for_each(|what| self.tally.count(what));
    }

    fn note_ended_leases(&mut self) {
        let ended = AllotmentState::Frozen(FrozenLease::Ended);
        let over = self.raft.reference.allotments().filter(|(_, it)| it.state == ended);
        let over: Vec<_> = over.map(|(id, it)| (*id, it.node, it.epoch, it.units)).collect();
        let mut is_any = false;
        for (allotment, node, epoch, units) in over {
            if !self.over.insert(allotment) {
                continue;
            }
            is_any = true;
            let lease = self.raft.reference.node(node).and_then(|node| node.lease.as_ref());
            // The epoch is over only when the node may grant none of its units any more. It may
            // keep some for longer, because of an autonomy.
            let may_run = AllotmentState::Frozen(FrozenLease::MayRun);
            let mut rest = self.raft.reference.allotments();
            let is_any_left = rest.any(|(_, it)| it.epoch == epoch && it.state == may_run);
            drop(rest);
            if !is_any_left && !lease.is_some_and(|it| it.live && it.epoch == epoch) {
                self.over_epochs.insert(epoch);
            }
            // An allotment without units has no holder that could grant from it.
            if !units.is_zero() {
                self.check_holders(allotment, epoch);
            }
        }
        if is_any {
            self.settled_at = self.now;
        }
    }

    /// Checks that no desk would grant from this allotment if an engine asked now.
    fn check_holders(&mut self, allotment: AllotmentId, epoch: Epoch) {
        let is_over = self.over_epochs.contains(&epoch);
        for process in 0..self.processes.len() {
            let now = self.clock_of(process);
            let it = &self.processes[process];
            let is_awake = it.is_running && it.paused_until <= self.now;
            let would_lend =
                || it.desk.would_lend_from(now, allotment) || (is_over && it.desk.would_lend(now));
            if is_awake && it.desk.status().epoch == Some(epoch) && would_lend() {
                let (node, status) = (it.node, it.desk.status());
                self.violate(format!(
                    "node {node} would lend though its lease, epoch {epoch}, is over for \
                     {allotment}: its clock shows {:?}, and it lends until {:?}, alone until {:?}",
                    now.steady, status.lend_until, status.lend_alone_until
                ));
                return;
            }
        }
    }

    fn note_moves(&mut self, command: &Command, outcome: &Outcome, before: &Ledger) {
        let Command::Operate { actions, .. } = command else { return };
        let Outcome::Operated(outcomes) = outcome else { return };
        let mut due: BTreeMap<AllotmentId, u64> = BTreeMap::new();
        for (action, outcome) in actions.iter().zip(outcomes) {
            if let Action::Reclaim { checkout, .. } | Action::HandOver { checkout, .. } = action
                && *outcome == ActionOutcome::Done
            {
                let checkout = self.aliases.get(checkout).copied().unwrap_or(*checkout);
                self.moved_at.insert(checkout, self.now);
            }
            if let Action::Reclaim { checkout, lines } = action
                && *outcome == ActionOutcome::Done
            {
                let own_name = self.aliases.get(checkout).copied().unwrap_or(*checkout);
                for LoanLine { allotment, units } in lines {
                    let place = merged_into(before, *checkout, *allotment).unwrap_or(*allotment);
                    let is_first = self.reclaimed.insert((own_name, place));
                    let units = if is_first { units.get() } else { 0 };
                    *due.entry(place).or_default() += units;
                }
            }
        }
        self.check_reclaims(&due, before);
    }

    /// Checks that a checkout takes its units out of an allotment only once.
    fn check_reclaims(&mut self, due: &BTreeMap<AllotmentId, u64>, before: &Ledger) {
        for (allotment, due) in due {
            let units =
                |ledger: &Ledger| ledger.allotment(*allotment).map_or(0, |it| it.units.get());
            let taken = units(before).saturating_sub(units(&self.raft.reference));
            if taken > *due {
                self.violate(format!(
                    "double use: {taken} units were reclaimed from allotment {allotment}, {due} \
                     of them for the first time"
                ));
            }
        }
    }

    /// Checks that every checkout that uses released units has ended.
    fn check_thaw(&mut self, thawed: &[AllotmentId], before: &Ledger) {
        let is_thawed = |id: &AllotmentId| {
            thawed.contains(id)
                && before.allotment(*id).is_some()
                && self.raft.reference.allotment(*id).is_none()
        };
        for (engine, it) in self.engines.iter().enumerate() {
            let Stage::Held(held) = &it.stage else { continue };
            if held.valid_until_true <= self.now {
                continue;
            }
            let Ok(receipt) = self.receipt_keys.open(&held.receipt) else { continue };
            if let Some(line) = receipt.lines.iter().find(|line| is_thawed(&line.allotment)) {
                let left_ms = (held.valid_until_true - self.now) / MS;
                let pool = line.pool;
                self.violate(format!(
                    "units of pool {pool} thawed that engine {engine} may use for {left_ms} ms"
                ));
                return;
            }
        }
    }

    /// Whether an answer grants or renews units now. The answer to a repeated request does not, and
    /// neither does one whose checkout has ended.
    pub(crate) fn lends_anew(&self, process: ProcessIndex, life: Life) -> bool {
        life.ttl_ms > 0 && life.from >= self.clock_of(process).steady
    }

    /// Checks that a desk which grants or renews has a lease, and that the pool may be granted
    /// from.
    pub(crate) fn check_answer(&mut self, process: ProcessIndex, effect: &Effect) {
        let Effect::Answer { answer, .. } = effect else { return };
        let life = match answer {
            Answer::Granted { life, .. } | Answer::Renewed { life, .. } => life,
            Answer::Accepted | Answer::Denied(_) | Answer::HandOver(_) => return,
        };
        if !self.lends_anew(process, *life) {
            return;
        }
        let epoch = self.processes[process].desk.status().epoch;
        if let Some(epoch) = epoch.filter(|epoch| self.over_epochs.contains(epoch)) {
            let node = self.processes[process].node;
            self.violate(format!("node {node} lends though its lease, epoch {epoch}, is over"));
        }
        if let Answer::Granted { receipt, .. } | Answer::Renewed { receipt: Some(receipt), .. } =
            answer
        {
            self.check_frozen_lines(process, receipt);
        }
        if let Answer::Granted { receipt, .. } = answer {
            self.check_cut(process, receipt);
        }
    }

    /// Checks that a denial agrees with what the node's ledger says of the sets.
    pub(crate) fn check_reason(&mut self, process: ProcessIndex, asker: &Asker, denial: &Denial) {
        let it = &self.processes[process];
        let (ledger, site) = (&it.replica.ledger, &self.machines[it.machine].site);
        if it.desk.catalog_version() < ledger.catalog_version() {
            return;
        }
        let agrees = check_denial(ledger, site, &asker.lines, asker.engine_build, denial);
        if let Err(difference) = agrees {
            self.violate(format!("a denial is not true: {difference}"));
        }
    }

    /// Checks that an isolated desk grants the units of its own site's sets that it may still
    /// grant.
    pub(crate) fn check_denied_alone(&mut self, process: ProcessIndex, asker: &Asker) {
        let (now, it) = (self.clock_of(process), &self.processes[process]);
        let (ledger, site) = (&it.replica.ledger, &self.machines[it.machine].site);
        let knows_as_much = it.desk.catalog_version() >= ledger.catalog_version()
            && it.desk.covered_version() <= ledger.version();
        // If its clock stood still, the desk can't tell how long the first answer to a repeated
        // request is still valid. Then it may deny the repeat.
        let is_repeat = self.machines[it.machine].has_jumped
            && asker.request.is_some_and(|request| it.granted.contains(&request));
        if asker.lines.is_empty() || !knows_as_much || is_repeat {
            return;
        }
        let (status, view) = (it.desk.status(), ledger.view(it.node));
        if !status.is_alone(now.steady) {
            return;
        }
        let mut free: BTreeMap<&FeatureId, u64> = BTreeMap::new();
        for held in view.held.iter().filter(|held| held.bound.is_none()) {
            let Some(pool) = ledger.pools().get(&held.pool) else { continue };
            let is_open = ledger.sets().may_draw(&pool.terms, site).is_ok() && pool.reserve >= 0;
            // An isolated node answers `CutOff` also to an engine that is too new for its sets.
            let set = ledger.sets().get(&pool.terms.set);
            let is_maintained =
                set.is_some_and(|set| asker.engine_build <= Some(set.maintenance_until));
            if is_open && is_maintained && it.desk.would_lend_from(now, held.allotment) {
                let units = status.report.pools.of(held.pool).free;
                *free.entry(&pool.terms.feature).or_default() += units;
            }
        }
        let has = |line: &FeatureUnits| free.get(&line.feature).is_some_and(|it| *it >= line.units);
        if asker.lines.iter().all(has) {
            let (node, lines) = (it.node, &asker.lines);
            self.violate(format!(
                "node {node} is cut off, and denied {lines:?} though it has that"
            ));
        }
    }

    /// Checks that a desk grants no units that the ledger has frozen for good.
    fn check_frozen_lines(&mut self, process: ProcessIndex, receipt: &[u8]) {
        let Ok(receipt) = self.receipt_keys.open(receipt) else { return };
        if let Some(line) = receipt.lines.iter().find(|line| self.over.contains(&line.allotment)) {
            let (node, allotment) = (self.processes[process].node, line.allotment);
            self.violate(format!("node {node} lends though its lease of {allotment} is over"));
        }
    }

    fn check_cut(&mut self, process: ProcessIndex, receipt: &[u8]) {
        let Ok(receipt) = self.receipt_keys.open(receipt) else { return };
        let machine = self.processes[process].machine;
        let Ok((fit, _)) = self.fit_since(machine) else { return };
        for line in receipt.lines.iter() {
            let Some(since) = self.cut_since.get(&line.pool).copied() else { continue };
            if fit <= since && since + CUT_KNOWN < self.now {
                let (node, pool) = (self.processes[process].node, line.pool);
                let ago_ms = (self.now - since) / MS;
                self.violate(format!(
                    "node {node} lent units of pool {pool} anew, which ended or was cut below what \
                     is lent {ago_ms} ms ago"
                ));
                return;
            }
        }
    }
}

/// The allotment that now has the units of a moved checkout, if they were merged.
fn merged_into(ledger: &Ledger, checkout: CheckoutId, from: AllotmentId) -> Option<AllotmentId> {
    let (_, to) = ledger.moves().find(|(key, _)| **key == (from, checkout))?;
    ledger.allotment(*to).is_some_and(|it| it.bound.is_none()).then_some(*to)
}
