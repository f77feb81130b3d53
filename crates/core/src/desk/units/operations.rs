//! What a desk requests from the ledger through the steward, one operation at a time.

use std::collections::BTreeMap;

use crate::desk::Desk;
use crate::desk::calls::hand_over::loan_lines;
use crate::desk::message::{
    DeskReport, Operated, Operation, PoolUse, Question, Recall, Supply, Want, comes_before,
};
use crate::desk::queue::waiting::{Demand, WaiterId};
use crate::id::{CheckoutId, Epoch, PoolId};
use crate::ledger::command::{Action, ActionOutcome};
use crate::limits::{ACTIONS_PER_OPERATION_MAX, WAIT_MS_MAX};
use crate::time::{Moment, Now};

/// A desk's own actions in one operation. The rest of the limit is left for the steward's draws.
const OWN_ACTIONS_MAX: usize = ACTIONS_PER_OPERATION_MAX - 64;
/// The most wants in one operation. Each may need draws from several pools.
pub(crate) const WANTS_MAX: usize = 32;

impl Desk {
    /// Handles a request of the leader, which needs units for other nodes. Returns the units, by
    /// pool, that go back with the next operation.
    pub fn handle_recall(&mut self, now: Now, wanted: &[Recall]) -> Vec<(PoolId, u64)> {
        let mut returning = Vec::new();
        for recall in wanted {
            let free = self.recallable(now.steady, recall.pool).min(recall.units);
            if free > 0 {
                self.headroom.recall(recall.pool, free);
                returning.push((recall.pool, free));
            }
            if free < recall.units {
                self.headroom.note_rival(now.steady, *recall, recall.units - free);
            }
        }
        self.ask_steward(now);
        returning
    }

    /// Free units of the pool, without those that came just now for requests waiting here.
    fn recallable(&self, now: Moment, pool: PoolId) -> u64 {
        let Some(till) = self.tills.till(pool) else { return 0 };
        let feature = self.catalog.directory.open_feature_of(pool).filter(|_| till.is_fresh(now));
        let kept = feature.and_then(|feature| self.wanted().remove(feature)).unwrap_or(0);
        till.free().saturating_sub(kept)
    }

    /// Whether a request at another node goes before all requests that wait here for this pool's
    /// feature.
    pub(crate) fn rival_comes_first(&self, now: Moment, pool: PoolId) -> bool {
        let Some(waited_ms) = self.headroom.rival_waited_ms(now, pool) else { return false };
        // Requests here can't use the units of a closed pool.
        let Some(feature) = self.catalog.directory.open_feature_of(pool) else { return true };
        let since = self.queue.waits_since(feature).unwrap_or(now);
        comes_before(waited_ms, now.since(since))
    }

    /// Sends the next operation, unless one is in progress. If units just became free, the
    /// operation waits for the next tick, which first gives these units to waiting requests.
    pub(crate) fn ask_steward(&mut self, now: Now) {
        let Some(epoch) = self.lease.epoch().filter(|_| !self.queue.must_serve()) else { return };
        let since = self.lease.known_up_to;
        if !self.post.is_idle() {
            if let Some(operation) = self.post.repeat(now.steady, since) {
                self.ask(Question::Operate(operation));
            }
            return;
        }
        // Before its first heartbeat is acknowledged, a desk can't use any units.
        if self.lease.until().is_none() {
            return;
        }
        let (wants, asked) = self.wants(now);
        let actions = self.actions(now);
        if wants.is_empty() && actions.is_empty() {
            return;
        }
        let operation = Operation { epoch, number: 0, since, actions, wants };
        let (operation, question) = self.post.begin(now.steady, operation);
        for id in asked {
            self.queue.mark_asked(id, question);
        }
        self.ask(Question::Operate(operation));
    }

    /// The actions of the next operation. Actions that engines or other nodes wait for come before
    /// merges, which can wait. The cost grows with the size of one operation.
    fn actions(&mut self, now: Now) -> Vec<Action> {
        let mut actions = Vec::new();
        // `Forget` comes before all others. A checkout that left earlier may leave again in this
        // operation, and `Forget` must not remove its new trace.
        let mut checkouts = self.departures.departed.take_due(now.steady, OWN_ACTIONS_MAX);
        checkouts.extend(self.merging.merged.take_due(now.steady, OWN_ACTIONS_MAX));
        if !checkouts.is_empty() {
            actions.push(Action::Forget { checkouts });
        }
        while actions.len() < OWN_ACTIONS_MAX
            && let Some(action) = self.post.pop()
        {
            actions.extend(self.brought_up_to_date(action));
        }
        actions.extend(self.reclaims_to_ask(now, OWN_ACTIONS_MAX - actions.len()));
        actions.extend(self.give_back(now, OWN_ACTIONS_MAX - actions.len()));
        actions.extend(self.merges_to_ask(now, OWN_ACTIONS_MAX - actions.len()));
        actions
    }

    /// Adjusts a queued action to the merges that were answered in the meantime. `None`: the action
    /// is not needed any more.
    fn brought_up_to_date(&self, action: Action) -> Option<Action> {
        match action {
            Action::Return { allotment, .. } if !self.tills.is_bound(allotment) => None,
            Action::HandOver { checkout, to, lines } => {
                let known = self.book.get(checkout);
                let lines = known.map_or(lines, |known| loan_lines(&known.lines));
                Some(Action::HandOver { checkout, to, lines })
            }
            Action::Draw { .. }
            | Action::Return { .. }
            | Action::Reclaim { .. }
            | Action::Forget { .. }
            | Action::Merge { .. } => Some(action),
        }
    }

    /// What to ask the steward for, and for which waiting requests.
    fn wants(&mut self, now: Now) -> (Vec<Want>, Vec<WaiterId>) {
        let is_new = self.queue.has_unasked();
        let (mut wants, mut asked) = (Vec::new(), Vec::new());
        if is_new || (self.queue.len() > 0 && self.post.is_ask_due(now.steady)) {
            (wants, asked) = self.wants_of_queue(now.steady);
            self.post.ask_later(now.steady);
        }
        if wants.is_empty() {
            wants = self.headroom_wants(now);
        }
        (wants, asked)
    }

    /// The wants of waiting requests, as many as fit into one operation. Requests that the steward
    /// does not know yet come first, then those that have waited longest.
    fn wants_of_queue(&self, now: Moment) -> (Vec<Want>, Vec<WaiterId>) {
        let mut wants: BTreeMap<Vec<PoolId>, Want> = BTreeMap::new();
        let mut asked = Vec::new();
        let mut demands: Vec<Demand<'_>> = self.queue.demands().collect();
        demands.sort_by_key(|demand| match demand.unasked.first() {
            Some(first) => (false, *first),
            None => (true, demand.first.id),
        });
        for demand in demands {
            let lines = demand.lines.iter().map(|line| {
                (self.pools_for(&line.feature, demand.engine_build), &line.feature, line.units)
            });
            let lines: Vec<_> = lines.filter(|(pools, ..)| !pools.is_empty()).collect();
            let new = lines.iter().filter(|(pools, ..)| !wants.contains_key(pools)).count();
            if wants.len() + new > WANTS_MAX {
                continue;
            }
            let times = self.checkouts_for(&demand);
            for (pools, feature, units) in lines {
                let want = wants.entry(pools).or_insert_with_key(|pools| {
                    // Headroom is for engines of any build, so only the want with all open pools of
                    // the feature includes it.
                    let is_widest = self.pools_for(feature, None) == *pools;
                    let stock = self.stock_of(now, feature).filter(|_| is_widest);
                    let spare = stock.map_or(0, |stock| stock.headroom);
                    Want { pools: pools.clone(), need: 0, spare, waited_ms: 0 }
                });
                want.need = want.need.saturating_add(units.saturating_mul(times));
                // Running calls count as waiting since time 0. The limit makes them equal to
                // running calls at other nodes.
                let waited_ms = now.since(demand.since).min(WAIT_MS_MAX);
                want.waited_ms = want.waited_ms.max(waited_ms);
            }
            asked.extend(demand.unasked);
        }
        let mut wants: Vec<Want> = wants.into_values().collect();
        for want in &mut wants {
            let free = self.free_of(&want.pools);
            // Free units that are left when all requests are served count as headroom. Otherwise
            // the desk would draw too many units and give them back.
            want.spare = want.spare.saturating_sub(free.saturating_sub(want.need));
            want.need = want.need.saturating_sub(free);
        }
        (wants, asked)
    }

    /// Handles the answer to operation `number` of `epoch`. `None`: no answer came. The operation
    /// may have been applied, so it is sent again unchanged.
    pub(crate) fn on_operated(
        &mut self,
        now: Now,
        epoch: Epoch,
        number: u64,
        answer: Option<Operated>,
    ) {
        if self.lease.epoch() != Some(epoch) || !self.post.awaits(number) {
            return;
        }
        match answer {
            None => self.post.retry_soon(now.steady),
            Some(Operated::Refused { view }) => {
                self.lease.note_epoch(view.newest_epoch);
                self.become_closed(now);
            }
            Some(Operated::Applied { outcomes, supplies, view }) => {
                let Some(operation) = self.post.take_applied() else { return };
                // An outcome may say that a checkout runs at another node. This view contains the
                // current lease of that node, so take it over first.
                self.claims.apply_live_epochs(&view.live_epochs);
                let claimed = self.apply_outcomes(now, &operation.actions, &outcomes);
                self.post.note_supplies(now.steady, &operation.wants, &supplies);
                self.on_view(now, &view);
                self.end_claims_without_units(now, &claimed);
                self.deny_certain(now.steady);
            }
            Some(Operated::Unapplied { supplies, view }) => {
                let Some(operation) = self.post.take_answered() else { return };
                self.post.note_supplies(now.steady, &operation.wants, &supplies);
                if supplies.contains(&Supply::Met) {
                    self.post.ask_at_once(now.steady);
                }
                self.on_view(now, &view);
                self.deny_certain(now.steady);
            }
        }
        self.on_tick(now);
    }

    /// Applies the outcome of each action. Returns the checkouts that the operation was to reclaim.
    fn apply_outcomes(
        &mut self,
        now: Now,
        actions: &[Action],
        outcomes: &[ActionOutcome],
    ) -> Vec<CheckoutId> {
        let mut claimed = Vec::new();
        for (action, outcome) in actions.iter().zip(outcomes) {
            match action {
                Action::Reclaim { checkout, .. } => {
                    self.on_reclaimed(now, *checkout, outcome);
                    claimed.push(*checkout);
                }
                Action::HandOver { checkout, .. } => self.on_handed_over(now, *checkout, outcome),
                Action::Merge { checkout, allotments } => {
                    self.on_merged(now, *checkout, allotments, outcome);
                }
                Action::Draw { .. } | Action::Return { .. } | Action::Forget { .. } => {}
            }
        }
        claimed
    }

    /// What this node uses and needs, for the next heartbeat.
    pub(crate) fn report(&self) -> DeskReport {
        let denied = self.counters.features.iter().filter(|(_, counters)| counters.denied > 0);
        let mut report = DeskReport {
            waiting: self.wanted(),
            lives_by: self.catalog.timings_change(),
            running: self.book.running() as u64,
            denied: denied.map(|(feature, it)| (feature.clone(), it.denied)).collect(),
            went_without: self.went_without(),
            overrun_ms: self.counters.pool_overrun_ms.clone(),
            clock: self.wall_clock.reading(),
            ..DeskReport::default()
        };
        let mut pools = BTreeMap::new();
        for (pool, till) in self.tills.iter() {
            pools.insert(pool, PoolUse { in_use: till.used(), free: till.free() });
        }
        for (pool, units) in self.tills.bound_units() {
            pools.entry(pool).or_default().in_use += units;
        }
        report.pools = pools.into();
        let mut peaks = self.peaks.all();
        peaks.retain(|pool, peak| *peak > report.peak(*pool));
        DeskReport { peaks, ..report }
    }
}
