//! Liveness and fairness checks for checkout requests that wait for units. While the cluster is
//! healthy, no request may be denied units that have been idle for long enough to reach its node.
//! And no request may starve while other nodes serve requests that have waited much less.
//!
//! For example, a request has waited 5 s at node A, and node B serves one for the same feature
//! after 1 s. 5 s is more than 2 × 1 s + [`OVERTAKE_MARGIN`], so A must answer its request within
//! `max_delivery_time`.

use std::collections::BTreeMap;

use leasehold_grantor::message::CheckoutItem;
use leasehold_ledger::id::{FeatureId, PoolId, SiteName};
use leasehold_machines::clock::{MS, SECOND, TrueTime};
use leasehold_messages::{FeatureUnits, ResponseTicket};

use crate::deadlines::DECISION_TIMEOUT_MS;
use crate::engine::{EngineRpc, EngineStage};
use crate::event::{EngineIndex, ProcessIndex};
use crate::network::DeliveryOutcome;
use crate::process::ReceivedRequest;
use crate::tenants::free_at_node;
use crate::world::SimWorld;

/// A request may overtake one at another node if that one has waited at most twice as long, plus
/// this time.
const OVERTAKE_MARGIN: TrueTime = 2 * SECOND;
/// With slower commits, the leader may forget a waiting request before its node can repeat it.
const MAX_FAIR_COMMIT: TrueTime = 200 * MS;

/// What the simulator knows about waiting requests.
#[derive(Clone, Debug, Default)]
pub(crate) struct FairnessTracker {
    /// By site and feature: since when there have been enough units for all requests.
    surplus_since: BTreeMap<(SiteName, FeatureId), TrueTime>,
    /// By site and feature: the idle units at the last check.
    idle: BTreeMap<(SiteName, FeatureId), u64>,
    /// By site and pool: since when the site may draw from it.
    open_since: BTreeMap<(SiteName, PoolId), TrueTime>,
    pub(crate) policy_changed_at: TrueTime,
    /// When the first request in a node's queue was overtaken by a request at another node.
    overtaken_at: BTreeMap<(ProcessIndex, ResponseTicket), TrueTime>,
    renewal_denied_at: BTreeMap<ProcessIndex, TrueTime>,
    /// For each process and feature: when the oldest request was last denied, and when it had arrived.
    last_denied: BTreeMap<(ProcessIndex, FeatureId), (TrueTime, TrueTime)>,
    /// For each process and feature: when a request was last served, and when the oldest request
    /// for that feature had arrived.
    last_served: BTreeMap<(ProcessIndex, FeatureId), (TrueTime, TrueTime)>,
}

impl SimWorld {
    /// How long it takes at most to get a unit that is idle anywhere.
    fn max_delivery_time(&self) -> TrueTime {
        8 * self.plan.network.round_trip_time() + 300 * MS
    }

    pub(crate) fn check_waiters(&mut self) {
        self.update_surplus();
        if self.plan.network.commit_delay.max <= MAX_FAIR_COMMIT {
            self.check_overtaken();
        }
    }

    /// Finds the sites and features for which the idle units exceed all demand.
    fn update_surplus(&mut self) {
        let idle = self.idle_units();
        let needed = self.needed_units();
        let ledger = &self.raft.ledger;
        let mut surplus_since = BTreeMap::new();
        let mut open_since = BTreeMap::new();
        for site in (0..self.plan.sites).map(|index| self.entitlements.site(index)) {
            let mut free: BTreeMap<&FeatureId, u64> = BTreeMap::new();
            for (id, pool) in ledger.pools().iter().filter(|(_, pool)| pool.reserve >= 0) {
                if ledger.sets().check_draw(&pool.spec, &site).is_ok() {
                    let key = (site.clone(), *id);
                    let since = self.fairness.open_since.get(&key).copied().unwrap_or(self.now);
                    open_since.insert(key, since);
                    *free.entry(&pool.spec.feature).or_default() +=
                        idle.get(id).copied().unwrap_or(0);
                }
            }
            for (feature, free) in free {
                if free > needed.get(feature).copied().unwrap_or(0) {
                    let key = (site.clone(), feature.clone());
                    let since = self.fairness.surplus_since.get(&key).copied().unwrap_or(self.now);
                    surplus_since.insert(key.clone(), since);
                    self.fairness.idle.insert(key, free);
                }
            }
        }
        self.fairness.surplus_since = surplus_since;
        self.fairness.open_since = open_since;
    }

    /// Call this when an engine begins a request. It may end a surplus between two checks.
    pub(crate) fn note_demand(&mut self) {
        let needed = self.needed_units();
        let FairnessTracker { surplus_since, idle, .. } = &mut self.fairness;
        surplus_since.retain(|key, _| idle.get(key) > needed.get(&key.1));
    }

    /// By pool: the shared units in the reserve, and free ones at healthy nodes.
    fn idle_units(&self) -> BTreeMap<PoolId, u64> {
        let ledger = &self.raft.ledger;
        let reserve = |id: &PoolId| ledger.reserve(*id).get();
        let mut idle: BTreeMap<PoolId, u64> =
            ledger.pools().keys().map(|id| (*id, reserve(id))).collect();
        for machine in self.members() {
            let Some(process) = self.machines[machine].process else { continue };
            if self.ready_since(machine).is_none() {
                continue;
            }
            let report = self.processes[process].grantor.status().report;
            for &pool in report.pools.keys() {
                *idle.entry(pool).or_default() += free_at_node(&report, pool);
            }
        }
        idle
    }

    /// By feature: the units that engines request, and those of calls that wait for a renewal,
    /// because these calls may need substitute units.
    fn needed_units(&self) -> BTreeMap<FeatureId, u64> {
        let mut needed: BTreeMap<FeatureId, u64> = BTreeMap::new();
        // A node may have other requests than engines know of: late copies, and careless retries.
        let is_awaited = |request: &ReceivedRequest| {
            self.engines.iter().any(|engine| {
                matches!(&engine.stage, EngineStage::Requesting(attempt)
                    if Some(attempt.item.request) == request.request && attempt.item.lines == request.lines)
            })
        };
        let requests =
            self.running_processes().flat_map(|process| self.observed[process].requests.values());
        for line in
            requests.filter(|request| !is_awaited(request)).flat_map(|request| &request.lines)
        {
            *needed.entry(line.feature.clone()).or_default() += line.units;
        }
        for engine in &self.engines {
            match &engine.stage {
                EngineStage::Requesting(attempt) => {
                    for line in &attempt.item.lines {
                        *needed.entry(line.feature.clone()).or_default() += line.units;
                    }
                }
                EngineStage::Licensed(licensed)
                    if licensed.rpc_id.is_some() || !licensed.failed_renewals.is_empty() =>
                {
                    for line in &licensed.requested {
                        *needed.entry(line.feature.clone()).or_default() += line.units;
                    }
                }
                EngineStage::Licensed(_) | EngineStage::Idle { .. } => {}
            }
        }
        needed
    }

    /// Checks an `Exhausted` denial: the requested units must not have been idle for long.
    pub(crate) fn check_exhausted_denial(&mut self, engine: EngineIndex, rpc: &EngineRpc) {
        // Units that were idle at the last check may be in use by now.
        self.update_surplus();
        let EngineStage::Requesting(attempt) = &self.engines[engine].stage else { return };
        if attempt.rpc_id != Some(rpc.id) {
            return;
        }
        let elapsed = self.now - rpc.sent_at;
        let wait = DECISION_TIMEOUT_MS.max(attempt.item.wait_ms) * MS;
        // The node's clock may be fast.
        let wait = self.plan.timings.shorten_for_drift(wait / MS) * MS;
        // At its deadline, a request is denied even if units are on their way.
        let has_timed_out = elapsed >= wait && wait < self.max_delivery_time();
        let CheckoutItem { client, tenant, lines, .. } = &attempt.item;
        // A request may have spent its time on waiting for a permit.
        let tenant = self.raft.ledger.policy().resolve(*client, tenant.as_ref());
        if has_timed_out
            || (elapsed >= wait && self.is_capped(tenant, lines))
            || rpc.delivery != DeliveryOutcome::Delivered
            || attempt.item.engine_build.is_some()
        {
            return;
        }
        let site = &self.machines[rpc.machine].site;
        let delivery_time = self.max_delivery_time();
        let has_surplus = |line: &FeatureUnits| {
            let key = (site.clone(), line.feature.clone());
            self.fairness
                .surplus_since
                .get(&key)
                .is_some_and(|began| began + delivery_time < self.now)
        };
        let is_idle = attempt.item.lines.iter().all(has_surplus);
        let is_ready = self.was_ready_since(rpc.machine, self.now.saturating_sub(delivery_time));
        if is_idle && is_ready {
            let lines = &attempt.item.lines;
            let node = self.machines[rpc.machine].node;
            self.record_violation(format!(
                "node {node} denied {lines:?} although the units had been idle for more than {} ms",
                delivery_time / MS
            ));
        }
    }

    /// Records that a node has served a request. If the first request in another node's queue needs
    /// the same feature and has waited much longer, it must be served soon.
    pub(crate) fn record_served(
        &mut self,
        process: ProcessIndex,
        served: &ReceivedRequest,
        pools: &[PoolId],
    ) {
        // A node that was recently unhealthy may not know which requests wait at other nodes.
        let window_start = self.now.saturating_sub(self.max_delivery_time());
        if !self.was_ready_since(self.processes[process].machine, window_start) {
            return;
        }
        self.fairness.overtaken_at.retain(|(waiting_at, _), _| *waiting_at != process);
        let oldest = served.lines.iter().map(|line| self.note_oldest_waiter(process, served, line));
        // Only requests for a single feature are compared.
        let (Some(oldest), [line]) = (oldest.min(), &served.lines[..]) else { return };
        for other in 0..self.processes.len() {
            if other == process || !self.processes[other].is_running {
                continue;
            }
            let Some((ticket, waited)) = self.longest_waiter(other, line) else { continue };
            if waited > 2 * (self.now - oldest) + OVERTAKE_MARGIN && self.could_serve(other, pools)
            {
                self.event_counts.count("request overtaken by one at another node");
                self.fairness.overtaken_at.entry((other, ticket)).or_insert(self.cluster.now);
            }
        }
    }

    /// When the node's oldest request for the feature of a served line has arrived.
    fn note_oldest_waiter(
        &mut self,
        process: ProcessIndex,
        served: &ReceivedRequest,
        line: &FeatureUnits,
    ) -> TrueTime {
        let mut oldest = served.received_at;
        for waiting in self.observed[process].requests.values() {
            if waiting.lines.iter().any(|other| other.feature == line.feature) {
                oldest = oldest.min(waiting.received_at);
            }
        }
        // If several units come free at the same time, the node may have served its oldest request
        // a moment ago.
        let key = (process, line.feature.clone());
        if let Some(&(served_at, oldest_then)) = self.fairness.last_served.get(&key)
            && served_at == self.now
        {
            oldest = oldest.min(oldest_then);
        }
        // The unit may have been drawn for an older request, or for a running call, whose time has
        // just run out. It takes a while to recall it.
        let renewal = self.fairness.renewal_denied_at.get(&process).map(|at| (*at, 0));
        for (denied_at, received_at) in
            self.fairness.last_denied.get(&key).copied().into_iter().chain(renewal)
        {
            if self.now <= denied_at + self.max_delivery_time() {
                oldest = oldest.min(received_at);
            }
        }
        self.fairness.last_served.insert(key, (self.now, oldest));
        oldest
    }

    pub(crate) fn record_denied(&mut self, process: ProcessIndex, denied: &ReceivedRequest) {
        if denied.lines.is_empty() {
            self.fairness.renewal_denied_at.insert(process, self.now);
        }
        let recently = self.now.saturating_sub(self.max_delivery_time());
        for line in &denied.lines {
            let last =
                self.fairness.last_denied.entry((process, line.feature.clone())).or_default();
            if last.0 < recently || denied.received_at < last.1 {
                *last = (self.cluster.now, denied.received_at);
            }
        }
    }

    /// Whether a new request at this node could have got these units: its site may draw them, a
    /// heartbeat has told it so, and no running call waits there.
    fn could_serve(&self, process: ProcessIndex, pools: &[PoolId]) -> bool {
        let ledger = &self.raft.ledger;
        let state = &self.processes[process];
        let may_draw = |id: &PoolId| {
            let site = &self.machines[state.machine].site;
            let pool = ledger.pools().get(id);
            let news_time = self.plan.timings.heartbeat_ms * MS + self.max_delivery_time();
            let open_since = self.fairness.open_since.get(&(site.clone(), *id));
            open_since.is_some_and(|since| since + news_time <= self.now)
                && pool.is_some_and(|pool| ledger.sets().check_draw(&pool.spec, site).is_ok())
        };
        pools.iter().all(may_draw) && state.grantor.status().moves == 0
    }

    /// The request that has waited longest at a node, and for how long. `None` if that request
    /// needs anything other than this line.
    fn longest_waiter(
        &self,
        process: ProcessIndex,
        line: &FeatureUnits,
    ) -> Option<(ResponseTicket, TrueTime)> {
        let waiting =
            self.observed[process].requests.iter().filter(|(_, request)| !request.lines.is_empty());
        let (ticket, oldest) = waiting.min_by_key(|(_, request)| request.received_at)?;
        // A request queues for licenses only once it has its permits, or a new policy has lifted its cap.
        let competes = oldest.lines == [line.clone()]
            && !self.is_capped(oldest.tenant, &oldest.lines)
            && self.fairness.policy_changed_at <= oldest.received_at;
        competes.then(|| (*ticket, self.now - oldest.received_at))
    }

    /// Checks that each overtaken request is answered soon, unless a fault hits its node.
    fn check_overtaken(&mut self) {
        let mut overtaken = std::mem::take(&mut self.fairness.overtaken_at);
        overtaken.retain(|(process, ticket), at| {
            let state = &self.processes[*process];
            let is_ready = self.was_ready_since(state.machine, *at);
            state.is_running && is_ready && self.observed[*process].requests.contains_key(ticket)
        });
        let starved = overtaken.iter().find(|(_, at)| **at + self.max_delivery_time() < self.now);
        let starved = starved.map(|((process, _), at)| (self.processes[*process].node, *at / MS));
        self.fairness.overtaken_at = overtaken;
        if let Some((node, at_ms)) = starved {
            self.record_violation(format!(
                "the first request at node {node} was overtaken at {at_ms} ms, and still waits"
            ));
        }
    }
}
