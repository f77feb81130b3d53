//! The engines of the scale simulation. Each engine licenses hundreds of calls through the SDK's real
//! [`ClientMachine`].

use std::collections::BTreeMap;

use leasehold_client::state_machine::{
    CheckoutKey, CheckoutTerms, ClientMachine, ClientNotice, OutgoingRpc, Router, RpcItems,
};
use leasehold_wire::v1;

use super::CrowdSize;
use super::world::{BACK_HOME_AT, CrowdTimer, CrowdWorld, feature};
use crate::testbed::{CompletedRpc, NODES, SDK_TIMEOUTS};

/// The number of calls of one engine. Their renewals fit into one request.
const CALLS_PER_ENGINE: usize = 500;
/// When the first call of each engine begins.
const FIRST_CALL_AT: u64 = 3_000;
/// All calls of an engine begin within this time.
const RAMP_UP_MS: u64 = 15_000;
/// How often an engine ends a call and begins another one.
const CHURN_INTERVAL_MS: u64 = 1_000;
/// How long a checkout may wait for units.
const WAIT_MS: u64 = 10_000;

pub(super) struct CrowdEngine {
    client: ClientMachine,
    /// Calls that have not begun yet: when each begins, and its number. The next one is last in the
    /// list.
    pending_calls: Vec<(u64, usize)>,
    /// The numbers of the calls that have requested their units or have got them.
    calls: BTreeMap<CheckoutKey, usize>,
    /// Calls that have a valid license now.
    licensed: BTreeMap<CheckoutKey, usize>,
    next_churn_at: u64,
    next_wake: u64,
}

/// The two features that a call needs. They are chosen so that all features are used by equally
/// many calls.
pub(super) fn features_of(size: CrowdSize, number: usize) -> [usize; 2] {
    [number % size.features, (number + 1) % size.features]
}

pub(super) fn create_engines(size: CrowdSize) -> Vec<CrowdEngine> {
    let numbers: Vec<usize> = (0..NODES * size.calls).collect();
    let engines = numbers.chunks(CALLS_PER_ENGINE).enumerate();
    engines.map(|(engine, numbers)| CrowdEngine::new(engine, numbers)).collect()
}

impl CrowdEngine {
    fn new(engine: usize, numbers: &[usize]) -> Self {
        // Each engine prefers one node, so the engines are spread evenly over the nodes.
        let is_near: Vec<bool> = (0..NODES).map(|node| node == engine % NODES).collect();
        let router = Router::new(&is_near, SDK_TIMEOUTS.call_ms, engine as u64);
        // Each engine has a range of request ids of its own.
        let first_request = (engine as u128 + 1) << 64;
        let step_ms = RAMP_UP_MS / numbers.len() as u64;
        let start_times = numbers
            .iter()
            .zip(0..)
            .map(|(call, position)| (FIRST_CALL_AT + position * step_ms, *call));
        let mut pending_calls: Vec<(u64, usize)> = start_times.collect();
        pending_calls.reverse();
        Self {
            client: ClientMachine::new(SDK_TIMEOUTS, router, first_request),
            pending_calls,
            calls: BTreeMap::new(),
            licensed: BTreeMap::new(),
            next_churn_at: FIRST_CALL_AT + RAMP_UP_MS,
            next_wake: 0,
        }
    }

    fn next_due_at(&self) -> u64 {
        let begin = self.pending_calls.last().map_or(u64::MAX, |(at, _)| *at);
        self.client.next_wake().unwrap_or(u64::MAX).min(begin).min(self.next_churn_at)
    }

    /// Begins the calls that are due. Once a second, one call ends, and another begins in its
    /// place.
    fn tick(&mut self, now_ms: u64, size: CrowdSize) {
        while let Some((_, number)) = self.pending_calls.pop_if(|(at, _)| *at <= now_ms) {
            let line = |index| v1::CheckoutLine { feature: feature(index).into(), units: 1 };
            let lines = features_of(size, number).map(line).to_vec();
            let terms = CheckoutTerms { lines, wait_ms: WAIT_MS, build_date: String::new() };
            if let Some(key) = self.client.checkout(now_ms, terms) {
                self.calls.insert(key, number);
            }
        }
        if self.next_churn_at <= now_ms {
            self.next_churn_at = now_ms + CHURN_INTERVAL_MS;
            if let Some((key, number)) = self.licensed.pop_first() {
                self.calls.remove(&key);
                self.client.depart(now_ms, key);
                self.pending_calls.push((now_ms, number));
            }
        }
        self.client.tick(now_ms);
    }
}

impl CrowdWorld {
    pub(super) fn on_engine_wake(&mut self, engine: usize) {
        let now_ms = self.cluster.now_ms;
        let size = self.size;
        if self.engines[engine].next_wake <= now_ms {
            self.engines[engine].tick(now_ms, size);
            self.perform_engine_effects(engine);
        }
    }

    /// Handles the SDK's notices, sends its RPCs, and sets the engine's timer.
    fn perform_engine_effects(&mut self, engine: usize) {
        for notice in self.engines[engine].client.take_notices() {
            self.on_notice(engine, &notice);
        }
        for rpc in self.engines[engine].client.take_calls() {
            self.count_renewals(engine, &rpc);
            self.cluster.send_rpc(engine, rpc);
        }
        let now_ms = self.cluster.now_ms;
        let state = &mut self.engines[engine];
        let wake = state.next_due_at().max(now_ms + 1);
        if state.next_wake <= now_ms || wake < state.next_wake {
            state.next_wake = wake;
            self.cluster.set_timer(wake - now_ms, CrowdTimer::EngineWake(engine));
        }
    }

    fn on_notice(&mut self, engine: usize, notice: &ClientNotice) {
        let now_ms = self.cluster.now_ms;
        let state = &mut self.engines[engine];
        match notice {
            ClientNotice::Granted { key, .. } => {
                if let Some(number) = state.calls.get(key) {
                    state.licensed.insert(*key, *number);
                }
            }
            ClientNotice::Extended { .. } => self.report.renewed += 1,
            ClientNotice::Lapsed { key, denied: None, .. } => {
                state.licensed.remove(key);
                self.cluster.record_violation(&format!("engine {engine} lost a running call"));
            }
            ClientNotice::Lapsed { .. }
            | ClientNotice::Ended { .. }
            | ClientNotice::CheckedIn { .. }
            | ClientNotice::Uncounted { .. } => {}
            // After a node has died, the units of its ended calls are free only once they are
            // unfrozen. Until then, new calls may be denied.
            ClientNotice::Refused { key, .. } => {
                if let Some(number) = state.calls.remove(key) {
                    state.pending_calls.push((now_ms + CHURN_INTERVAL_MS, number));
                }
            }
        }
    }

    pub(super) fn on_rpc_completed(&mut self, engine: usize, completed: CompletedRpc) {
        let now_ms = self.cluster.now_ms;
        self.engines[engine].client.on_call_ended(now_ms, completed.id, completed.result);
        self.perform_engine_effects(engine);
    }

    /// Counts where the calls of the first node's engines renew, a while after that node returned.
    fn count_renewals(&mut self, engine: usize, rpc: &OutgoingRpc) {
        if let RpcItems::Renew(items) = &rpc.items
            && engine.is_multiple_of(NODES)
            && BACK_HOME_AT <= self.cluster.now_ms
        {
            let report = &mut self.report;
            let count =
                if rpc.node == 0 { &mut report.home_renewals } else { &mut report.away_renewals };
            *count += items.len();
        }
    }

    /// Checks that no feature has more units in use than are entitled.
    pub(super) fn check_no_over_issue(&mut self) {
        let mut in_use = vec![0_u64; self.size.features];
        for number in self.engines.iter().flat_map(|engine| engine.licensed.values()) {
            features_of(self.size, *number).into_iter().for_each(|feature| in_use[feature] += 1);
        }
        let pools = self.cluster.replica.ledger.pools().values();
        let entitled: BTreeMap<_, _> =
            pools.map(|pool| (pool.spec.feature.clone(), pool.spec.entitled.get())).collect();
        for (number, units) in in_use.into_iter().enumerate() {
            let name = feature(number);
            if units > entitled.get(&name).copied().unwrap_or(0) {
                self.cluster.record_violation(&format!(
                    "{units} units of {name} are in use, more than there are"
                ));
            }
        }
    }
}
