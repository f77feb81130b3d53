//! Checks waiting requests while there is a leader. No request may be denied units that are idle,
//! and none may wait much longer than requests that other nodes serve.

use std::collections::BTreeMap;

use leasehold_core::grantor::message::{FeatureUnits, ResponseTicket};
use leasehold_core::id::{FeatureId, PoolId, SiteName};

use crate::clock::{MS, SECOND, TrueTime};
use crate::engine::{EngineCall, EngineStage};
use crate::event::{CallId, EngineIndex, ProcessIndex};
use crate::network::DeliveryOutcome;
use crate::process::ReceivedRequest;
use crate::world::SimWorld;

/// The most units of one feature that a request may take, even one of a careless engine.
const MAX_REQUEST_UNITS: u64 = 3;
/// A request may overtake one at another node if that one has waited at most twice as long, plus
/// this time.
const OVERTAKE_MARGIN: TrueTime = 2 * SECOND;
/// A request with `wait_ms = 0` is answered within this time.
const DECISION_TIMEOUT: TrueTime = 450 * MS;

/// What the simulator knows about waiting requests.
#[derive(Clone, Debug, Default)]
pub(crate) struct FairnessTracker {
    /// By site and feature: since when there have been enough units for all requests, and some
    /// more.
    surplus_since: BTreeMap<(SiteName, FeatureId), TrueTime>,
    /// When the first request in a node's queue was overtaken by a request at another node.
    overtaken_at: BTreeMap<(ProcessIndex, ResponseTicket), TrueTime>,
    /// For each node and feature: when a request was last served, and since when the one had waited
    /// that had then waited longest.
    last_served: BTreeMap<(ProcessIndex, FeatureId), (TrueTime, TrueTime)>,
}

impl SimWorld {
    /// How long it takes at most to get a unit that is idle anywhere.
    fn max_delivery_time(&self) -> TrueTime {
        8 * self.round_trip_time() + 300 * MS
    }

    /// The time for a request to the leader, its commit and the answer.
    fn round_trip_time(&self) -> TrueTime {
        let network = &self.plan.network;
        2 * network.peer_delay.1 + network.commit_delay.1 + 10 * MS
    }

    pub(crate) fn check_waiters(&mut self) {
        self.update_surplus();
        self.check_overtaken();
    }

    fn update_surplus(&mut self) {
        let idle = self.idle_units();
        let needed = self.needed_units();
        let ledger = &self.raft.ledger;
        let mut plenty = BTreeMap::new();
        for site in (0..self.plan.sites).map(|index| self.entitlements.site(index)) {
            let mut free: BTreeMap<&FeatureId, u64> = BTreeMap::new();
            for (id, pool) in ledger.pools().iter().filter(|(_, it)| it.reserve >= 0) {
                if ledger.sets().check_draw(&pool.spec, &site).is_ok() {
                    *free.entry(&pool.spec.feature).or_default() +=
                        idle.get(id).copied().unwrap_or(0);
                }
            }
            for (feature, free) in free {
                if free >= needed.get(feature).copied().unwrap_or(0) + MAX_REQUEST_UNITS {
                    let key = (site.clone(), feature.clone());
                    let since = self.fairness.surplus_since.get(&key).copied().unwrap_or(self.now);
                    plenty.insert(key, since);
                }
            }
        }
        self.fairness.surplus_since = plenty;
    }

    /// By pool: the units in the reserve, and free units at healthy nodes.
    fn idle_units(&self) -> BTreeMap<PoolId, u64> {
        let ledger = &self.raft.ledger;
        let reserve = |id: &PoolId| ledger.reserve(*id).get();
        let mut idle: BTreeMap<PoolId, u64> =
            ledger.pools().keys().map(|id| (*id, reserve(id))).collect();
        for machine in self.members() {
            let Some(process) = self.machines[machine].process else { continue };
            if self.ready_since(machine).is_err() {
                continue;
            }
            for (&pool, pool_use) in self.processes[process].grantor.status().report.pools.iter() {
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
                EngineStage::Requesting(asking) => {
                    for line in &asking.item.lines {
                        *needed.entry(line.feature.clone()).or_default() += line.units;
                    }
                }
                EngineStage::Licensed(held) if !held.failed_renewals.is_empty() => {
                    for (pool, units) in &held.units {
                        let Some(pool) = self.raft.ledger.pools().get(pool) else { continue };
                        *needed.entry(pool.spec.feature.clone()).or_default() += units;
                    }
                }
                EngineStage::Licensed(_) | EngineStage::Idle { .. } => {}
            }
        }
        needed
    }

    /// Checks a denial with the reason that no unit is free.
    pub(crate) fn check_exhausted_denial(
        &mut self,
        engine: EngineIndex,
        call: CallId,
        ended: &EngineCall,
    ) {
        // Units that were idle at the last check may be in use by now.
        self.update_surplus();
        let EngineStage::Requesting(asking) = &self.engines[engine].stage else { return };
        if asking.call != Some(call) {
            return;
        }
        let took = self.now - ended.sent_at;
        let wait = DECISION_TIMEOUT.max(asking.item.wait_ms * MS);
        // At its deadline, a request is denied even if units are on their way.
        let is_late = took >= wait && wait < self.max_delivery_time();
        if is_late
            || ended.delivery != DeliveryOutcome::Delivered
            || asking.item.engine_build.is_some()
        {
            return;
        }
        let (site, since) = (&self.machines[ended.machine].site, self.max_delivery_time());
        let is_plenty = |line: &FeatureUnits| {
            let key = (site.clone(), line.feature.clone());
            self.fairness.surplus_since.get(&key).is_some_and(|at| at + since < self.now)
        };
        let is_idle = asking.item.lines.iter().all(is_plenty);
        let is_fit =
            self.unready_reason_since(ended.machine, self.now.saturating_sub(since)).is_none();
        if is_idle && is_fit {
            let (lines, node) = (&asking.item.lines, self.machines[ended.machine].node);
            self.record_violation(format!(
                "node {node} denied {lines:?} though it had been idle for more than {} ms",
                since / MS
            ));
        }
    }

    /// Notes that a node has served a request. If the first request in another node's queue needs
    /// the same feature and has waited much longer, it must be served soon.
    pub(crate) fn record_served(
        &mut self,
        process: ProcessIndex,
        served: &ReceivedRequest,
        pools: &[PoolId],
    ) {
        let [line] = &served.lines[..] else { return };
        // A node that was isolated lately can't know which requests wait at other nodes.
        let lately = self.now.saturating_sub(self.max_delivery_time());
        if self.unready_reason_since(self.processes[process].machine, lately).is_some() {
            return;
        }
        self.fairness.overtaken_at.retain(|(at, _), _| *at != process);
        let needs_it =
            |it: &&ReceivedRequest| it.lines.iter().any(|other| other.feature == line.feature);
        let there = self.processes[process].requests.values().filter(needs_it);
        // If several units come free at the same time, the node may have served the request that
        // had waited longest a moment ago.
        let together = self.fairness.last_served.get(&(process, line.feature.clone()));
        let together = together.filter(|(at, _)| *at == self.now).map(|(_, first)| *first);
        let first =
            there.map(|it| it.received_at).chain(together).fold(served.received_at, TrueTime::min);
        self.fairness.last_served.insert((process, line.feature.clone()), (self.now, first));
        for other in 0..self.processes.len() {
            if other == process || !self.processes[other].is_running {
                continue;
            }
            let Some((ticket, waited)) = self.longest_waiter(other, line) else { continue };
            if waited > 2 * (self.now - first) + OVERTAKE_MARGIN && self.could_serve(other, pools) {
                self.usage_counts.count("somebody passed over by one at another node");
                self.fairness.overtaken_at.entry((other, ticket)).or_insert(self.now);
            }
        }
    }

    /// Whether a new request at this node could have got these units: its site may draw them, and
    /// no running call waits there.
    fn could_serve(&self, process: ProcessIndex, pools: &[PoolId]) -> bool {
        let (ledger, it) = (&self.raft.ledger, &self.processes[process]);
        let may_draw = |id: &PoolId| {
            let site = &self.machines[it.machine].site;
            let pool = ledger.pools().get(id);
            pool.is_some_and(|pool| ledger.sets().check_draw(&pool.spec, site).is_ok())
        };
        pools.iter().all(may_draw) && it.grantor.status().moves == 0
    }

    /// The request that has waited longest at a node, and for how long. `None` if that request
    /// needs anything other than this line.
    fn longest_waiter(
        &self,
        process: ProcessIndex,
        line: &FeatureUnits,
    ) -> Option<(ResponseTicket, TrueTime)> {
        let waiting =
            self.processes[process].requests.iter().filter(|(_, it)| !it.lines.is_empty());
        let (ticket, first) = waiting.min_by_key(|(_, it)| it.received_at)?;
        (first.lines == [line.clone()]).then(|| (*ticket, self.now - first.received_at))
    }

    fn check_overtaken(&mut self) {
        let mut passed = std::mem::take(&mut self.fairness.overtaken_at);
        passed.retain(|(process, ticket), at| {
            let it = &self.processes[*process];
            let is_fit = self.unready_reason_since(it.machine, *at).is_none();
            it.is_running && is_fit && it.requests.contains_key(ticket)
        });
        let late = passed.iter().find(|(_, at)| **at + self.max_delivery_time() < self.now);
        let late = late.map(|((process, _), at)| (self.processes[*process].node, *at / MS));
        self.fairness.overtaken_at = passed;
        if let Some((node, at_ms)) = late {
            self.record_violation(format!(
                "the first request at node {node} was passed over at {at_ms} ms, and still waits"
            ));
        }
    }
}
