//! Checks waiting requests while there is a leader. No request may be denied units that are idle,
//! and none may wait much longer than requests that other nodes serve.

use std::collections::BTreeMap;

use leasehold_core::desk::message::{FeatureUnits, Ticket};
use leasehold_core::id::{FeatureId, PoolId, SiteName};

use crate::clock::{MS, SECOND, Time};
use crate::engine::{EngineCall, Stage};
use crate::event::{CallId, EngineIndex, ProcessIndex};
use crate::network::Fate;
use crate::process::Asker;
use crate::world::World;

/// The most units of one feature that a request may take, even one of a careless engine.
const UNITS_MOST: u64 = 3;
/// A request may overtake one at another node if that one has waited at most twice as long, plus
/// this time.
const AHEAD: Time = 2 * SECOND;
/// A request with `wait_ms = 0` is answered within this time.
const DECIDE: Time = 450 * MS;

/// What the simulator knows about waiting requests.
#[derive(Clone, Debug, Default)]
pub(crate) struct Waiters {
    /// By site and feature: since when there have been enough units for all requests, and some
    /// more.
    plenty: BTreeMap<(SiteName, FeatureId), Time>,
    /// When the first request in a node's queue was overtaken by a request at another node.
    passed: BTreeMap<(ProcessIndex, Ticket), Time>,
    /// For each node and feature: when a request was last served, and since when the one had waited
    /// that had then waited longest.
    served: BTreeMap<(ProcessIndex, FeatureId), (Time, Time)>,
}

impl World {
    /// How long it takes at most to get a unit that is idle anywhere.
    fn delivery(&self) -> Time {
        8 * self.trip() + 300 * MS
    }

    /// The time for a request to the leader, its commit and the answer.
    fn trip(&self) -> Time {
        let network = &self.plan.network;
        2 * network.peer_delay.1 + network.commit_delay.1 + 10 * MS
    }

    pub(crate) fn look_at_waiters(&mut self) {
        self.look_at_supply();
        self.check_passed();
    }

    fn look_at_supply(&mut self) {
        let idle = self.idle_units();
        let needed = self.needed_units();
        let ledger = &self.raft.reference;
        let mut plenty = BTreeMap::new();
        for site in (0..self.plan.sites).map(|index| self.market.site(index)) {
            let mut free: BTreeMap<&FeatureId, u64> = BTreeMap::new();
            for (id, pool) in ledger.pools().iter().filter(|(_, it)| it.reserve >= 0) {
                if ledger.sets().may_draw(&pool.terms, &site).is_ok() {
                    *free.entry(&pool.terms.feature).or_default() +=
                        idle.get(id).copied().unwrap_or(0);
                }
            }
            for (feature, free) in free {
                if free >= needed.get(feature).copied().unwrap_or(0) + UNITS_MOST {
                    let key = (site.clone(), feature.clone());
                    let since = self.waiters.plenty.get(&key).copied().unwrap_or(self.now);
                    plenty.insert(key, since);
                }
            }
        }
        self.waiters.plenty = plenty;
    }

    /// By pool: the units in the reserve, and free units at healthy nodes.
    fn idle_units(&self) -> BTreeMap<PoolId, u64> {
        let ledger = &self.raft.reference;
        let reserve = |id: &PoolId| ledger.reserve(*id).get();
        let mut idle: BTreeMap<PoolId, u64> =
            ledger.pools().keys().map(|id| (*id, reserve(id))).collect();
        for machine in self.members() {
            let Some(process) = self.machines[machine].process else { continue };
            if self.fit_since(machine).is_err() {
                continue;
            }
            for (&pool, pool_use) in self.processes[process].desk.status().report.pools.iter() {
                *idle.entry(pool).or_default() += pool_use.free;
            }
        }
        idle
    }

    /// By feature: the units that engines ask for, and those of calls whose node has failed. They
    /// may need other units.
    fn needed_units(&self) -> BTreeMap<FeatureId, u64> {
        let mut needed: BTreeMap<FeatureId, u64> = BTreeMap::new();
        for engine in &self.engines {
            match &engine.stage {
                Stage::Asking(asking) => {
                    for line in &asking.item.lines {
                        *needed.entry(line.feature.clone()).or_default() += line.units;
                    }
                }
                Stage::Held(held) if !held.troubles.is_empty() => {
                    for (pool, units) in &held.units {
                        let Some(pool) = self.raft.reference.pools().get(pool) else { continue };
                        *needed.entry(pool.terms.feature.clone()).or_default() += units;
                    }
                }
                Stage::Held(_) | Stage::Idle { .. } => {}
            }
        }
        needed
    }

    /// Checks a denial with the reason that no unit is free.
    pub(crate) fn judge_denial(&mut self, engine: EngineIndex, call: CallId, ended: &EngineCall) {
        // Units that were idle at the last check may be in use by now.
        self.look_at_supply();
        let Stage::Asking(asking) = &self.engines[engine].stage else { return };
        if asking.call != Some(call) {
            return;
        }
        let took = self.now - ended.sent_at;
        let wait = DECIDE.max(asking.item.wait_ms * MS);
        // At its deadline, a request is denied even if units are on their way.
        let is_late = took >= wait && wait < self.delivery();
        if is_late || ended.fate != Fate::Delivered || asking.item.engine_build.is_some() {
            return;
        }
        let (site, since) = (&self.machines[ended.machine].site, self.delivery());
        let is_plenty = |line: &FeatureUnits| {
            let key = (site.clone(), line.feature.clone());
            self.waiters.plenty.get(&key).is_some_and(|at| at + since < self.now)
        };
        let is_idle = asking.item.lines.iter().all(is_plenty);
        let is_fit = self.unfit_since(ended.machine, self.now.saturating_sub(since)).is_none();
        if is_idle && is_fit {
            let (lines, node) = (&asking.item.lines, self.machines[ended.machine].node);
            self.violate(format!(
                "node {node} denied {lines:?} though it had been idle for more than {} ms",
                since / MS
            ));
        }
    }

    /// Notes that a node has served a request. If the first request in another node's queue needs
    /// the same feature and has waited much longer, it must be served soon.
    pub(crate) fn note_served(&mut self, process: ProcessIndex, served: &Asker, pools: &[PoolId]) {
        let [line] = &served.lines[..] else { return };
        // A node that was isolated lately can't know which requests wait at other nodes.
        let lately = self.now.saturating_sub(self.delivery());
        if self.unfit_since(self.processes[process].machine, lately).is_some() {
            return;
        }
        self.waiters.passed.retain(|(at, _), _| *at != process);
        let needs_it = |it: &&Asker| it.lines.iter().any(|other| other.feature == line.feature);
        let there = self.processes[process].tickets.values().filter(needs_it);
        // If several units come free at the same time, the node may have served the request that
        // had waited longest a moment ago.
        let together = self.waiters.served.get(&(process, line.feature.clone()));
        let together = together.filter(|(at, _)| *at == self.now).map(|(_, first)| *first);
        let first = there.map(|it| it.asked_at).chain(together).fold(served.asked_at, Time::min);
        self.waiters.served.insert((process, line.feature.clone()), (self.now, first));
        for other in 0..self.processes.len() {
            if other == process || !self.processes[other].is_running {
                continue;
            }
            let Some((ticket, waited)) = self.first_in_line(other, line) else { continue };
            if waited > 2 * (self.now - first) + AHEAD && self.could_serve(other, pools) {
                self.tally.count("somebody passed over by one at another node");
                self.waiters.passed.entry((other, ticket)).or_insert(self.now);
            }
        }
    }

    /// Whether a new request at this node could have got these units: its site may draw them, and
    /// no running call waits there.
    fn could_serve(&self, process: ProcessIndex, pools: &[PoolId]) -> bool {
        let (ledger, it) = (&self.raft.reference, &self.processes[process]);
        let may_draw = |id: &PoolId| {
            let site = &self.machines[it.machine].site;
            let pool = ledger.pools().get(id);
            pool.is_some_and(|pool| ledger.sets().may_draw(&pool.terms, site).is_ok())
        };
        pools.iter().all(may_draw) && it.desk.status().claims == 0
    }

    /// The request that has waited longest at a node, and for how long. `None` if that request
    /// needs anything other than this line.
    fn first_in_line(&self, process: ProcessIndex, line: &FeatureUnits) -> Option<(Ticket, Time)> {
        let waiting = self.processes[process].tickets.iter().filter(|(_, it)| !it.lines.is_empty());
        let (ticket, first) = waiting.min_by_key(|(_, it)| it.asked_at)?;
        (first.lines == [line.clone()]).then(|| (*ticket, self.now - first.asked_at))
    }

    fn check_passed(&mut self) {
        let mut passed = std::mem::take(&mut self.waiters.passed);
        passed.retain(|(process, ticket), at| {
            let it = &self.processes[*process];
            let is_fit = self.unfit_since(it.machine, *at).is_none();
            it.is_running && is_fit && it.tickets.contains_key(ticket)
        });
        let late = passed.iter().find(|(_, at)| **at + self.delivery() < self.now);
        let late = late.map(|((process, _), at)| (self.processes[*process].node, *at / MS));
        self.waiters.passed = passed;
        if let Some((node, at_ms)) = late {
            self.violate(format!(
                "the first request at node {node} was passed over at {at_ms} ms, and still waits"
            ));
        }
    }
}
