//! The event loop of the scale simulation, with its fixed schedule of faults.

use std::collections::BTreeMap;

use leasehold_client::state_machine::{CheckoutKey, RpcAnswers};
use leasehold_ledger::id::FeatureId;
use leasehold_machines::commands::{parse, production_sets};
use leasehold_types::entitlement::LicenseSet;
use leasehold_wire::v1::renew_answer::Answer;

use super::{CrowdReport, CrowdSize};
use crate::event::EngineIndex;
use crate::testbed::client::{CallNews, SdkClient};
use crate::testbed::{DriverEvent, NODES, STOP_MS, Testbed, TestbedFault};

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

/// The times of all faults. At the first one, all calls have begun. The pause after each fault is
/// long enough for its effects.
const POWER_OFF_AT: u64 = 30_000;
const POWER_ON_AT: u64 = 60_000;
/// From this time on, the calls of the first node's engines should renew at that node again.
const BACK_HOME_AT: u64 = POWER_ON_AT + 90_000;
const STOP_AT: u64 = 80_000;
const START_AT: u64 = 90_000;
/// The end of the run. The last calls move after the second node has stopped. After that,
/// forwarding records, merges and old receipts each last for a checkout's lifetime.
const END_AT: u64 = 210_000;
/// The run ends early after this many violations.
const MAX_VIOLATIONS: usize = 10;
const CHECK_INTERVAL_MS: u64 = 1_000;

#[derive(Debug)]
enum CrowdTimer {
    /// The call with this number begins.
    BeginCall(usize),
    /// The engine's oldest call ends, and another begins in its place.
    Churn(EngineIndex),
    CountRenewalsFromNow,
    Check,
}

pub(super) struct CrowdWorld {
    size: CrowdSize,
    cluster: Testbed<CrowdTimer>,
    engines: Vec<CrowdEngine>,
    report: CrowdReport,
}

/// The numbers of an engine's calls.
#[derive(Default)]
struct CrowdEngine {
    calls: BTreeMap<CheckoutKey, usize>,
    /// Those that have a valid license now.
    licensed: BTreeMap<CheckoutKey, usize>,
}

impl CrowdWorld {
    pub(super) fn new(size: CrowdSize) -> Self {
        let mut cluster = Testbed::new(&["east"; NODES], license_sets(size));
        let start_ms = cluster.now_ms();
        let mut engines = Vec::new();
        let numbers: Vec<usize> = (0..NODES * size.calls).collect();
        let first_call_ms = FIRST_CALL_AT - start_ms;
        for (engine, numbers) in numbers.chunks(CALLS_PER_ENGINE).enumerate() {
            engines.push(CrowdEngine::default());
            // Each engine has a range of request ids of its own.
            cluster.add_engine(engine, SdkClient::new(engine, (engine as u128 + 1) << 64));
            let step_ms = RAMP_UP_MS / numbers.len() as u64;
            for (number, position) in numbers.iter().zip(0..) {
                cluster
                    .set_timer(first_call_ms + position * step_ms, CrowdTimer::BeginCall(*number));
            }
            cluster.set_timer(first_call_ms + RAMP_UP_MS, CrowdTimer::Churn(engine));
        }
        cluster.set_timer(0, CrowdTimer::Check);
        cluster.plan_fault(start_ms + POWER_OFF_AT, TestbedFault::PowerOff(0));
        cluster.plan_fault(start_ms + POWER_ON_AT, TestbedFault::Start(0));
        cluster.plan_fault(start_ms + STOP_AT, TestbedFault::Stop(1, STOP_MS));
        cluster.plan_fault(start_ms + START_AT, TestbedFault::Start(1));
        cluster.set_timer(BACK_HOME_AT - start_ms, CrowdTimer::CountRenewalsFromNow);
        cluster.set_deadline(END_AT - start_ms);
        Self { size, cluster, engines, report: CrowdReport::default() }
    }

    pub(super) fn run(mut self) -> CrowdReport {
        while let Some(event) = self.cluster.next_event()
            && self.cluster.hooks.violations.len() < MAX_VIOLATIONS
        {
            match event {
                DriverEvent::Timer(timer) => self.on_timer(&timer),
                DriverEvent::Call(engine, key, news) => self.on_news(engine, key, news),
                DriverEvent::RpcCompleted(_, rpc) => {
                    let Ok(RpcAnswers::Renew(items)) = rpc.result else { continue };
                    let renewed =
                        items.iter().filter(|item| matches!(item.answer, Some(Answer::Renewed(_))));
                    self.report.renewed += renewed.count() as u64;
                }
            }
        }
        self.check_end();
        for ((engine, node), count) in &self.cluster.links.renewals {
            if engine.is_multiple_of(NODES) && *node == 0 {
                self.report.home_renewals += count;
            } else if engine.is_multiple_of(NODES) {
                self.report.away_renewals += count;
            }
        }
        let hooks = &self.cluster.hooks;
        CrowdReport {
            violations: hooks.violations.clone(),
            traffic: hooks.traffic.clone(),
            ..self.report
        }
    }

    fn on_timer(&mut self, timer: &CrowdTimer) {
        match *timer {
            CrowdTimer::BeginCall(number) => {
                let engine = number / CALLS_PER_ENGINE;
                let features = features_of(self.size, number).map(feature);
                let key = self.cluster.begin_call(engine, &features, WAIT_MS);
                self.engines[engine].calls.insert(key, number);
            }
            CrowdTimer::Churn(engine) => {
                if let Some((key, number)) = self.engines[engine].licensed.pop_first() {
                    self.engines[engine].calls.remove(&key);
                    self.cluster.end_call(engine, key);
                    self.cluster.set_timer(1, CrowdTimer::BeginCall(number));
                }
                self.cluster.set_timer(CHURN_INTERVAL_MS, CrowdTimer::Churn(engine));
            }
            CrowdTimer::CountRenewalsFromNow => self.cluster.links.renewals.clear(),
            CrowdTimer::Check => {
                self.report.max_rows = self.report.max_rows.max(self.ledger_rows());
                self.check_no_over_issue();
                self.cluster.set_timer(CHECK_INTERVAL_MS, CrowdTimer::Check);
            }
        }
    }

    fn on_news(&mut self, engine: EngineIndex, key: CheckoutKey, news: CallNews) {
        let CrowdEngine { calls, licensed } = &mut self.engines[engine];
        match news {
            CallNews::Licensed => licensed.extend(calls.get_key_value(&key)),
            CallNews::LostLicense => {
                licensed.remove(&key);
                self.cluster.record_violation(&format!("engine {engine} lost a running call"));
            }
            // After a node has died, the units of its ended calls are free only once they are
            // unfrozen. Until then, new calls may be denied.
            CallNews::WentWithout => {
                if let Some(number) = calls.remove(&key) {
                    self.cluster.set_timer(CHURN_INTERVAL_MS, CrowdTimer::BeginCall(number));
                }
            }
            CallNews::CheckedIn => {}
        }
    }

    /// Checks that no feature has more units in use than are entitled.
    fn check_no_over_issue(&mut self) {
        let mut in_use = vec![0_u64; self.size.features];
        for number in self.engines.iter().flat_map(|engine| engine.licensed.values()) {
            features_of(self.size, *number).into_iter().for_each(|feature| in_use[feature] += 1);
        }
        for (number, (units, entitled)) in
            in_use.into_iter().zip(needed_units(self.size)).enumerate()
        {
            if units > entitled {
                let name = feature(number);
                self.cluster.record_violation(&format!(
                    "{units} units of {name} are in use, more than there are"
                ));
            }
        }
    }

    fn ledger_rows(&self) -> usize {
        self.cluster.ledger().allocations().count()
            + self.cluster.ledger().forwarding_records().count()
    }

    /// The final checks. The ledger must have shrunk back after the moves.
    fn check_end(&mut self) {
        self.report.final_rows = self.ledger_rows();
        self.check_no_over_issue();
        if let Err(broken) = self.cluster.ledger().check_invariants() {
            self.cluster.record_violation(&broken.to_string());
        }
        // Each node has one open allocation of each pool. The 100 are for calls that moved a moment
        // ago.
        let max_rows = NODES * self.cluster.ledger().pools().len() + 100;
        if self.report.final_rows > max_rows {
            let rows = self.report.final_rows;
            self.cluster.record_violation(&format!(
                "{rows} rows in the ledger, expected {max_rows} at most"
            ));
        }
    }
}

/// The two features that a call needs. They are chosen so that all features are used by equally
/// many calls.
fn features_of(size: CrowdSize, number: usize) -> [usize; 2] {
    [number % size.features, (number + 1) % size.features]
}

fn feature(number: usize) -> FeatureId {
    parse(&format!("asr.tier{number}"))
}

/// Each feature has exactly as many units as its calls need.
fn license_sets(size: CrowdSize) -> Vec<LicenseSet> {
    production_sets("set", &(0..).map(feature).zip(needed_units(size)).collect::<Vec<_>>())
}

fn needed_units(size: CrowdSize) -> Vec<u64> {
    let mut units = vec![0; size.features];
    for number in 0..NODES * size.calls {
        features_of(size, number).into_iter().for_each(|feature| units[feature] += 1);
    }
    units
}
