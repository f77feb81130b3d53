//! The event loop of the scale simulation, with its fixed schedule of faults.

use leasehold_core::entitlement::{FeatureLine, LicenseSet};
use leasehold_core::id::FeatureId;

use super::engines::{self, CrowdEngine};
use super::{CrowdReport, CrowdSize};
use crate::clock::LocalClock;
use crate::entitlements::{parse, production_set};
use crate::testbed::{DriverEvent, NODES, Testbed, TestbedDriver};

/// The times of all faults. At the first one, all calls have begun. The pause after each fault is
/// long enough for its effects.
const POWER_OFF_AT: u64 = 30_000;
const POWER_ON_AT: u64 = 60_000;
/// From this time on, the calls of the first node's engines should renew at that node again.
pub(super) const BACK_HOME_AT: u64 = POWER_ON_AT + 90_000;
const STOP_AT: u64 = 80_000;
const START_AT: u64 = 90_000;
/// The end of the run. The last calls move after the second node has stopped. After that,
/// forwarding records, merges and old receipts each last for a checkout's lifetime.
const END_AT: u64 = 210_000;
/// The run ends early after this many violations.
const MAX_VIOLATIONS: usize = 10;
const CHECK_INTERVAL_MS: u64 = 1_000;

#[derive(Debug)]
pub(super) enum CrowdTimer {
    EngineWake(usize),
    Check,
    /// The first node's machine is switched off.
    PowerOff,
    /// The second node shuts down cleanly.
    Stop,
    Start(usize),
}

pub(super) struct CrowdWorld {
    pub(super) size: CrowdSize,
    pub(super) cluster: Testbed<CrowdTimer>,
    pub(super) engines: Vec<CrowdEngine>,
    pub(super) report: CrowdReport,
}

impl CrowdWorld {
    pub(super) fn new(size: CrowdSize) -> Self {
        let clock = LocalClock::new(0, 0);
        let machines = [(); NODES].map(|()| ("east", clock.clone()));
        let mut cluster = Testbed::new(clock, machines, license_sets(size));
        let engines = engines::create_engines(size);
        for engine in 0..engines.len() {
            cluster.set_timer(2_000, CrowdTimer::EngineWake(engine));
        }
        for (at, timer) in [
            (0, CrowdTimer::Check),
            (POWER_OFF_AT, CrowdTimer::PowerOff),
            (POWER_ON_AT, CrowdTimer::Start(0)),
            (STOP_AT, CrowdTimer::Stop),
            (START_AT, CrowdTimer::Start(1)),
        ] {
            cluster.set_timer(at, timer);
        }
        Self { size, cluster, engines, report: CrowdReport::default() }
    }

    pub(super) fn run(mut self) -> CrowdReport {
        while let Some(event) = self.cluster.next_event()
            && self.cluster.now_ms < END_AT
            && self.cluster.driver.violations.len() < MAX_VIOLATIONS
        {
            match event {
                DriverEvent::Timer(timer) => self.on_timer(&timer),
                DriverEvent::RpcCompleted(engine, rpc) => self.on_rpc_completed(engine, rpc),
            }
        }
        self.check_end();
        let TestbedDriver { violations, traffic, .. } = self.cluster.driver;
        CrowdReport { violations, traffic, ..self.report }
    }

    fn on_timer(&mut self, timer: &CrowdTimer) {
        match *timer {
            CrowdTimer::EngineWake(engine) => self.on_engine_wake(engine),
            CrowdTimer::Check => {
                self.report.max_rows = self.report.max_rows.max(self.ledger_rows());
                self.check_no_over_issue();
                self.cluster.set_timer(CHECK_INTERVAL_MS, CrowdTimer::Check);
            }
            CrowdTimer::PowerOff => self.cluster.power_off(0),
            CrowdTimer::Stop => self.cluster.stop(1),
            CrowdTimer::Start(node) => self.cluster.start(node),
        }
    }

    fn ledger_rows(&self) -> usize {
        self.cluster.replica.ledger.allocations().count()
            + self.cluster.replica.ledger.forwarding_records().count()
    }

    /// The final checks. The ledger must have shrunk back after the moves.
    fn check_end(&mut self) {
        self.report.final_rows = self.ledger_rows();
        self.check_no_over_issue();
        if let Err(broken) = self.cluster.replica.ledger.check_invariants() {
            self.cluster.record_violation(&broken.to_string());
        }
        // Each node has one open allocation of each pool. The 100 are for calls that moved a moment
        // ago.
        let max_rows = NODES * self.cluster.replica.ledger.pools().len() + 100;
        if self.report.final_rows > max_rows {
            let rows = self.report.final_rows;
            self.cluster.record_violation(&format!(
                "{rows} rows in the ledger, expected {max_rows} at most"
            ));
        }
    }
}

pub(super) fn feature(number: usize) -> FeatureId {
    parse(&format!("asr.tier{number}"))
}

/// Each feature has exactly as many units as its calls need.
fn license_sets(size: CrowdSize) -> Vec<LicenseSet> {
    let mut units = vec![0; size.features];
    for number in 0..NODES * size.calls {
        engines::features_of(size, number).into_iter().for_each(|feature| units[feature] += 1);
    }
    let lines: Vec<FeatureLine> = units
        .iter()
        .enumerate()
        .map(|(number, units)| FeatureLine { feature: feature(number), units: *units })
        .collect();
    let sets = lines.chunks(250).enumerate();
    sets.map(|(number, lines)| production_set(&format!("set-{number}"), lines.to_vec())).collect()
}
