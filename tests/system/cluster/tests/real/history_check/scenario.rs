//! The fixture of these tests: three sites with one node each, and at each site one engine
//! with the SDK and one without. The nodes' clocks start at 23:58 UTC, so that each scenario meets the
//! minutes of the history in the same way in every run.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use leasehold_client::Client;
use leasehold_clock::Clock;
use leasehold_cluster_tests::history_check::{EngineHolding, HistoryCheck, Verdict};
use leasehold_cluster_tests::{
    Cluster, ClusterSettings, NetworkMode, run_admin, sleep_for, wait_until,
};
use leasehold_ledger::time::Timings;
use leasehold_local_cluster::use_log::{FailedCall, UseLog};
use leasehold_local_cluster::vendor::production_set;
use leasehold_types::entitlement::{Date, LicenseSet};
use tokio::task::JoinSet;

use super::plain_engine::{self, PlainEngine};
use crate::wrong_clock::faketime_launcher;

/// Long calls hold 60 units of this feature, so the units in force would not hide a double count.
pub(super) const PLENTIFUL: &str = "asr.tier1";
pub(super) const PLENTIFUL_UNITS: u64 = 150;
const SCARCE: &str = "asr.tier4";
const ENTITLED: [(&str, u64); 2] = [(PLENTIFUL, PLENTIFUL_UNITS), (SCARCE, 4)];
/// The long calls of each engine. The numbers differ, so that `who` can't mix engines up.
const LONG_CALLS: [usize; 6] = [5, 7, 9, 11, 13, 15];
/// The short calls of each engine in a rush, with their lengths in ms. Scarce units become free in
/// time for some retries. The other calls all overlap, even on a busy machine.
pub(super) const RUSH: [(&str, u64); 5] =
    [(PLENTIFUL, 6_000), (PLENTIFUL, 6_000), (SCARCE, 1_500), (SCARCE, 1_500), (SCARCE, 1_500)];
/// If the SDK gives up while a busy node grants, that node can't know what became of the call.
const CHECKOUT_DEADLINE_MS: u64 = 15_000;
pub(super) const SITES: [u64; 3] = [1, 2, 3];
pub(super) const TIMEOUT: Duration = Duration::from_secs(90);
/// Three times the quick timings, because all scenarios run side by side.
pub(super) const TIMINGS: Timings = Timings {
    lease_ms: 9_600,
    heartbeat_ms: 900,
    checkout_ttl_ms: 24_000,
    clock_drift_ppm: 10_000,
    margin_ms: 300,
    election_max_ms: 1_800,
};

pub(super) struct Scenario {
    pub(super) cluster: Cluster,
    pub(super) history_check: HistoryCheck,
    pub(super) use_log: Arc<UseLog>,
    /// An engine's index is its number in the use log.
    pub(super) engines: Vec<Engine>,
    long_calls: JoinSet<()>,
    long_calls_began_ms: Range<u64>,
}

#[derive(Clone)]
pub(super) enum Engine {
    Sdk(Client),
    Plain(Arc<PlainEngine>),
}

impl Scenario {
    /// A scenario with one production set and running calls, at the start of a calm minute.
    pub(super) async fn start() -> Self {
        let mut scenario = Self::form(today(), vec![production("production")], &SITES).await;
        scenario.start_long_calls().await;
        scenario.open().await;
        scenario
    }

    /// Forms the cluster at the end of `day`. Engines know `node_ids`, which may include later nodes.
    pub(super) async fn form(day: Date, sets: Vec<LicenseSet>, node_ids: &[u64]) -> Self {
        let mut cluster = Cluster::prepare(ClusterSettings {
            timings: TIMINGS,
            network_mode: NetworkMode::Mesh,
            max_node_id: node_ids.len() as u64,
            certificate_years: 1,
            ..ClusterSettings::standard()
        });
        let shift_s =
            (day.end_ms().cast_signed() - Clock::Steady.wall_ms()) / 1_000 - seconds_to_midnight();
        let shift_file = cluster.path("date");
        std::fs::write(&shift_file, format!("{shift_s:+}")).unwrap();
        let mut launcher = faketime_launcher(&shift_file.display().to_string());
        // The shift never changes, so nodes need not read the file each time they read the clock.
        launcher.retain(|variable| !variable.starts_with("FAKETIME_NO_CACHE"));
        node_ids.iter().for_each(|id| cluster.set_launcher(*id, launcher.clone()));
        cluster.form_with_sets(3, sets).await;

        let use_log = Arc::new(UseLog::default());
        let mut history_check = HistoryCheck::new(&cluster, &use_log, shift_s * 1_000);
        history_check.note_units_in_force(&ENTITLED, 0..u64::MAX);
        let mut engines = Vec::new();
        for site in SITES {
            let name = format!("site-{site}");
            let mut config =
                cluster.engine_config_for_party(engines_at(site), node_ids, &name).await;
            config.deadlines.checkout_ms = CHECKOUT_DEADLINE_MS;
            let observer = use_log.observer(engines.len());
            let client = Client::connect_with(&config, Clock::Steady, Some(observer)).unwrap();
            engines.push(Engine::Sdk(client));
            let observer = use_log.observer(engines.len());
            let plain = PlainEngine::new(&config, &cluster.client_tls("engine"), observer);
            engines.push(Engine::Plain(Arc::new(plain)));
        }
        let long_calls = JoinSet::new();
        Self { cluster, history_check, use_log, engines, long_calls, long_calls_began_ms: 0..0 }
    }

    /// Starts calls that last until the scenario ends, one after the other.
    pub(super) async fn start_long_calls(&mut self) {
        let from_ms = Clock::Steady.now();
        let callers = || self.use_log.calls_started() + self.use_log.refused_callers().len();
        for (number, engine) in self.engines.iter().enumerate() {
            while running_calls(&self.use_log, number) < LONG_CALLS[number] {
                assert!(self.use_log.refused_callers().len() < 20, "the long calls are denied");
                let before = callers();
                let use_log = Arc::clone(&self.use_log);
                self.long_calls.spawn(engine.clone().call(use_log, PLENTIFUL, Duration::MAX));
                wait_until("an answer", TIMEOUT, async || (callers() > before).then_some(())).await;
            }
        }
        self.long_calls_began_ms = from_ms..Clock::Steady.now();
    }

    /// Waits for the first calm minute. No call has moved yet, so their ages are known.
    pub(super) async fn open(&mut self) {
        self.history_check.wait_for_calm_minute().await;
        self.check_holders().await;
        self.long_calls_began_ms.end = u64::MAX;
    }

    /// Each engine gets five short calls at once. Most callers of the scarce feature go without.
    pub(super) async fn rush(&self) {
        let mut calls = JoinSet::new();
        for (feature, length_ms) in RUSH {
            let length = Duration::from_millis(length_ms);
            for engine in &self.engines {
                calls.spawn(engine.clone().call(Arc::clone(&self.use_log), feature, length));
            }
        }
        calls.join_all().await;
    }

    /// Waits until each call was due for a renewal, at which it may change its node or its set.
    pub(super) async fn wait_for_renewals(&self) {
        sleep_for(Duration::from_millis(TIMINGS.checkout_ttl_ms / 2)).await;
    }

    pub(super) async fn wait_for_lost_calls(&self, count: usize) {
        let are_lost = async || (self.use_log.calls_lost() >= count).then_some(());
        wait_until("calls lose their license", TIMEOUT, are_lost).await;
    }

    pub(super) async fn restart(&mut self, ids: &[u64]) {
        ids.iter().for_each(|id| self.cluster.start_node(*id));
        for id in SITES {
            self.cluster.wait_until_ready(id).await;
        }
    }

    pub(super) async fn order(&mut self, command: &str) {
        let arguments: Vec<&str> = command.split(' ').chain(["--reason", "a test"]).collect();
        run_admin(&mut self.cluster, 1, &arguments).await;
    }

    pub(super) async fn check_holders(&mut self) {
        let holdings = self.engines.iter().enumerate().map(|(number, engine)| EngineHolding {
            sdk_version: match engine {
                Engine::Sdk(_) => env!("CARGO_PKG_VERSION").to_owned(),
                Engine::Plain(_) => plain_engine::VERSION.to_owned(),
            },
            units: running_calls(&self.use_log, number) as u64,
            arrival_ms: self.long_calls_began_ms.clone(),
        });
        let holdings: Vec<_> = holdings.filter(|holding| holding.units > 0).collect();
        let via = self.cluster.started_nodes()[0];
        self.history_check.check_holders(&mut self.cluster, via, &holdings).await;
    }

    /// Adds a calm minute with a rush, and fails the test if any number of the scenario is wrong.
    pub(super) async fn close(&mut self) -> Verdict {
        self.history_check.wait_for_calm_minute().await;
        self.check_holders().await;
        self.rush().await;
        let via = self.cluster.started_nodes()[2];
        let verdict = self.history_check.check(&mut self.cluster, via).await;
        println!("{verdict}");
        verdict.assert_no_objection();
        assert!(verdict.went_without.observed > 0, "no caller went without");
        verdict
    }
}

impl Engine {
    /// One caller, who needs one unit.
    pub(super) async fn call(self, use_log: Arc<UseLog>, feature: &'static str, length: Duration) {
        let from_ms = Clock::Steady.now();
        match self {
            Self::Sdk(client) => {
                if let Ok(_guard) = client.checkout(&[(feature, 1)]).await {
                    return tokio::time::sleep(length).await;
                }
            }
            Self::Plain(engine) => {
                if let Some(license) = engine.checkout(feature).await {
                    return engine.hold(license, tokio::time::sleep(length)).await;
                }
            }
        }
        let until_ms = Clock::Steady.now();
        use_log.add_refused_caller(FailedCall { feature: feature.to_owned(), from_ms, until_ms });
    }
}

/// The party under which the network knows both engines of a site.
pub(super) fn engines_at(site: u64) -> u64 {
    1_000 + site
}

pub(super) fn production(name: &str) -> LicenseSet {
    production_set(name, None, ENTITLED).unwrap()
}

pub(super) fn today() -> Date {
    Date::from_unix_ms(Clock::Steady.wall_ms()).unwrap()
}

/// Scenarios that run side by side are 3 s apart, so that they don't all need the processor at once.
fn seconds_to_midnight() -> i64 {
    let slot: i64 =
        std::env::var("NEXTEST_TEST_GLOBAL_SLOT").map_or(0, |slot| slot.parse().unwrap());
    119 - 3 * (slot % 8)
}

fn running_calls(use_log: &UseLog, number: usize) -> usize {
    use_log.calls_running_where(Clock::Steady.now(), |engine| engine == number)
}
