//! The event loop of the service simulation. The phone lines are spread over three engines, each of
//! which prefers another node. Callers don't wait for units.

use std::collections::BTreeMap;

use leasehold_client::state_machine::{CheckoutKey, RpcAnswers};
use leasehold_grantor::receipt::Receipt;
use leasehold_machines::commands::first_receipt_key;
use leasehold_wire::v1::{checkout_answer, renew_answer};

use super::LOADS;
use super::faults::{CallerRecord, ServiceCase};
use super::layout::{BACKUP_SET, SiteLayout};
use super::mutations::mutate_witness;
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
/// By then, all units are at home, and few callers have come. Many would recall the units from a witness.
const IDLE_FAULT_AT_MS: u64 = 4_000;
/// This long after a fault, a dead node has lost its lease, and its units are still frozen.
const FROZEN_AT_MS: u64 = 14_000;
/// A node reports the use with its next heartbeat, which a new leader may have to wait for.
const COUNTED_AFTER_MS: u64 = 2_000;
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
    CheckOutage,
    CheckActivationCounts,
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
    /// Whether an engine may yet get its first backup unit, with a leader that can count it.
    awaits_backup_use: bool,
    records: [CallerRecord; 3],
}

impl ServiceWorld {
    pub(super) fn new(seed: u64, case: ServiceCase, mutation: Option<Mutation>) -> Self {
        let mut rng = SeededRng::new(seed);
        let mut cluster = case.layout.start(case.is_capped);
        cluster.delays.failed_recall_ms = case.failed_recall_ms();
        cluster.hooks.mutation = mutation;
        // The fault may come at any time between two heartbeats or renewals.
        let fault_at_ms = rng.below(10_000)
            + if case.layout == SiteLayout::WitnessAtHome { IDLE_FAULT_AT_MS } else { FAULT_AT_MS };
        mutate_witness(&mut cluster, fault_at_ms - 100);
        for (after_ms, fault) in case.steps() {
            cluster.plan_fault(fault_at_ms + after_ms, fault);
        }
        let start_ms = cluster.now_ms();
        cluster.set_deadline(fault_at_ms + case.normal_after_ms() + AFTERMATH_MS - start_ms);
        if case.layout.has_quorum_after_each_fault() {
            cluster.set_timer(fault_at_ms + FROZEN_AT_MS - start_ms, ServiceTimer::CheckOutage);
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
        let awaits_backup_use = case.layout.has_quorum_after_each_fault();
        Self { rng, cluster, engines, fault_at_ms, awaits_backup_use, records: Default::default() }
    }

    /// Returns a record for each feature, or the first broken rule of the testbed.
    pub(super) fn run(mut self) -> Result<[CallerRecord; 3], String> {
        while let Some(event) = self.cluster.next_event() {
            match event {
                DriverEvent::Timer(timer) => self.on_timer(&timer),
                DriverEvent::Call(engine, key, news) => self.note_news(engine, key, news),
                DriverEvent::RpcCompleted(_, rpc) => {
                    rpc.result.iter().for_each(|answers| self.note_answers(answers))
                }
            }
        }
        self.cluster.verdict().map(|()| self.records)
    }

    fn on_timer(&mut self, timer: &ServiceTimer) {
        let now_ms = self.cluster.now_ms();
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
            ServiceTimer::CheckOutage => self.check_outage(),
            ServiceTimer::CheckActivationCounts => {
                if self.cluster.ledger().episodes().all(|episode| episode.is_unused) {
                    let violation = "backup units are in use, and their activation does not count";
                    self.cluster.hooks.violations.push(violation.to_owned());
                }
            }
        }
    }

    fn check_outage(&mut self) {
        let ledger = self.cluster.ledger();
        let has_frozen = ledger.all_pool_totals().values().any(|totals| !totals.frozen.is_zero());
        if has_frozen && ledger.sites().all(|(_, site)| site.is_healthy) {
            let violation = "a site is healthy while units are frozen after a failure";
            self.cluster.hooks.violations.push(violation.to_owned());
        }
    }

    /// Looks for the first receipt with a backup unit.
    fn note_answers(&mut self, answers: &RpcAnswers) {
        if self.awaits_backup_use
            && receipts(answers).into_iter().any(|receipt| self.has_backup_unit(receipt))
        {
            self.awaits_backup_use = false;
            self.cluster.set_timer(COUNTED_AFTER_MS, ServiceTimer::CheckActivationCounts);
        }
    }

    fn has_backup_unit(&self, receipt: &[u8]) -> bool {
        let pools = self.cluster.ledger().pools();
        Receipt::open(receipt, &first_receipt_key()).is_ok_and(|receipt| {
            receipt
                .lines
                .iter()
                .any(|line| pools[&line.pool.whole()].spec.set.as_str() == BACKUP_SET)
        })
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

/// A renewal that keeps its receipt has an empty one.
fn receipts(answers: &RpcAnswers) -> Vec<&[u8]> {
    let mut receipts = Vec::new();
    if let RpcAnswers::Checkout(items) = answers {
        receipts.extend(items.iter().filter_map(|item| match item.answer.as_ref()? {
            checkout_answer::Answer::Granted(granted) => Some(&granted.receipt[..]),
            checkout_answer::Answer::Denied(_) => None,
        }));
    } else if let RpcAnswers::Renew(items) = answers {
        receipts.extend(items.iter().filter_map(|item| match item.answer.as_ref()? {
            renew_answer::Answer::Renewed(renewed) => Some(&renewed.receipt[..]),
            renew_answer::Answer::Denied(_) => None,
        }));
    }
    receipts
}
