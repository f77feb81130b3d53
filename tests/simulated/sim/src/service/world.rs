//! The event loop of the service simulation. The phone lines are spread over three engines, each of
//! which prefers another node. Callers don't wait for units.

use std::collections::BTreeMap;

use leasehold_client::state_machine::CheckoutKey;
use leasehold_ledger::id::PoolId;

use super::LOADS;
use super::faults::{CallerRecord, ServiceCase};
use crate::event::EngineIndex;
use crate::mutation::Mutation;
use crate::rng::SeededRng;
use crate::testbed::client::{CallNews, SdkClient};
use crate::testbed::{DriverEvent, NODES, Testbed};

/// One for each of [`LOADS`].
pub(super) const FEATURES: [&str; 3] = ["asr.tier1", "asr.tier2", "asr.tier3"];
pub(super) const UNITS: u64 = 100;
/// By then, the first long calls end.
const FAULT_AT_MS: u64 = 80_000;
/// This long after a fault, a dead node has lost its lease, and its units are still frozen.
const FROZEN_AT_MS: u64 = 14_000;
/// How long a run continues after service must be normal. It covers one more freeze.
const AFTERMATH_MS: u64 = 35_000;
/// The time between two calls of a line. Even without a fault, the leader may not know for 250 ms that
/// a unit has become free at another node.
const GAP_MS: u64 = 300;

#[derive(Clone, Copy)]
struct PhoneLine {
    engine: EngineIndex,
    feature: usize,
    has_long_calls: bool,
}

enum ServiceTimer {
    CallerArrives(PhoneLine),
    CallEnds(PhoneLine, CheckoutKey),
    CheckBackupSet,
}

#[derive(Default)]
struct ServiceEngine {
    /// The callers without an answer, and when they arrived.
    asking: BTreeMap<CheckoutKey, (PhoneLine, u64)>,
    running: BTreeMap<CheckoutKey, PhoneLine>,
}

pub(super) struct ServiceWorld {
    rng: SeededRng,
    cluster: Testbed<ServiceTimer>,
    engines: [ServiceEngine; NODES],
    fault_at_ms: u64,
    records: [CallerRecord; 3],
}

impl ServiceWorld {
    pub(super) fn new(seed: u64, case: ServiceCase, mutation: Option<Mutation>) -> Self {
        let mut rng = SeededRng::new(seed);
        let mut cluster = case.layout.start(case.is_capped);
        cluster.delays.failed_recall_ms = case.failed_recall_ms();
        cluster.hooks.mutation = mutation;
        // The fault may come at any time between two heartbeats or renewals.
        let fault_at_ms = FAULT_AT_MS + rng.below(10_000);
        for (after_ms, fault) in case.steps() {
            cluster.plan_fault(fault_at_ms + after_ms, fault);
        }
        let start_ms = cluster.now_ms;
        cluster.set_deadline(fault_at_ms + case.normal_after_ms() + AFTERMATH_MS - start_ms);
        if case.layout.has_quorum_after_each_fault() {
            cluster.set_timer(fault_at_ms + FROZEN_AT_MS - start_ms, ServiceTimer::CheckBackupSet);
        }
        for (feature, lines) in LOADS.into_iter().enumerate() {
            for (number, engine) in (0..lines).zip((0..NODES).cycle()) {
                let line = PhoneLine { engine, feature, has_long_calls: number < lines / 3 };
                cluster.set_timer(rng.between(4_000, 20_000), ServiceTimer::CallerArrives(line));
            }
        }
        for engine in 0..NODES {
            let first_request_id = u128::from_be_bytes(rng.bytes16());
            let client = SdkClient::near(engine, &case.layout.near_nodes(engine), first_request_id);
            cluster.add_engine(engine, client);
        }
        let engines = Default::default();
        Self { rng, cluster, engines, fault_at_ms, records: Default::default() }
    }

    /// Returns a record for each feature, or the first broken rule of the testbed.
    pub(super) fn run(mut self) -> Result<[CallerRecord; 3], String> {
        while let Some(event) = self.cluster.next_event() {
            match event {
                DriverEvent::Timer(timer) => self.on_timer(&timer),
                DriverEvent::Call(engine, key, news) => self.note_news(engine, key, news),
                DriverEvent::RpcCompleted(..) => {}
            }
        }
        self.cluster.verdict().map(|()| self.records)
    }

    fn on_timer(&mut self, timer: &ServiceTimer) {
        let now_ms = self.cluster.now_ms;
        match *timer {
            ServiceTimer::CallerArrives(line) => {
                let key = self.cluster.begin_call(line.engine, &[FEATURES[line.feature]], 0);
                self.engines[line.engine].asking.insert(key, (line, now_ms));
            }
            ServiceTimer::CallEnds(line, key) => {
                self.engines[line.engine].running.remove(&key);
                self.cluster.end_call(line.engine, key);
                self.cluster.set_timer(GAP_MS, ServiceTimer::CallerArrives(line));
            }
            ServiceTimer::CheckBackupSet => self.check_backup_set(),
        }
    }

    fn check_backup_set(&mut self) {
        let ledger = self.cluster.ledger();
        let has_frozen = ledger.all_pool_totals().values().any(|totals| !totals.frozen.is_zero());
        let is_unused = |pool: &PoolId| ledger.unused_backup_of(*pool).is_some();
        let connected = self.cluster.machines.iter().filter(|machine| machine.is_connected());
        let reports =
            connected.filter_map(|machine| Some(machine.grantor.as_ref()?.status().report));
        // A few calls may have begun since the last heartbeats.
        let uncounted: u64 = reports
            .flat_map(|report| report.pools)
            .filter(|(pool, _)| is_unused(pool))
            .map(|(_, used)| used.in_use)
            .sum();
        let violation = if has_frozen && ledger.sites().all(|(_, site)| site.is_healthy) {
            "a site is healthy while units are frozen after a failure"
        } else if uncounted > UNITS / 10 {
            "backup units are in use, and their activation does not count"
        } else {
            return;
        };
        self.cluster.hooks.violations.push(violation.to_owned());
    }

    fn note_news(&mut self, engine: EngineIndex, key: CheckoutKey, news: CallNews) {
        let state = &mut self.engines[engine];
        if let (CallNews::LostLicense, Some(line)) = (news, state.running.get(&key)) {
            self.records[line.feature].lost_calls += 1;
        }
        let Some((line, arrived_ms)) = state.asking.remove(&key) else { return };
        let duration_ms = if line.has_long_calls {
            self.rng.between(60_000, 120_000)
        } else {
            self.rng.between(5_000, 25_000)
        };
        let record = &mut self.records[line.feature];
        if let CallNews::Licensed = news {
            record.served_ms.extend(arrived_ms.checked_sub(self.fault_at_ms));
            state.running.insert(key, line);
            self.cluster.set_timer(duration_ms, ServiceTimer::CallEnds(line, key));
        } else {
            // A denial before the fault is just as needless.
            record.denied_ms.push(arrived_ms.saturating_sub(self.fault_at_ms));
            // The line stays idle instead, so that callers arrive at the same rate during a fault.
            self.cluster.set_timer(duration_ms, ServiceTimer::CallerArrives(line));
        }
    }
}
