//! The event loop of the history check: callers arrive at engines, scenarios disturb the cluster,
//! and the engines write their [`EngineObservations`].

use std::collections::BTreeMap;

use leasehold_client::state_machine::{CheckoutKey, RpcAnswers};
use leasehold_history::POLL_INTERVAL_MS;
use leasehold_history_check::{FailedCall, Failure};
use leasehold_ledger::time::Timings;
use leasehold_machines::clock::{LocalClock, NOON_TO_MIDNIGHT_MS, SECOND};
use leasehold_messages::activity::RETRY_WINDOW_MS;
use leasehold_wire::v1::{self, checkout_answer};

use super::CountingMutation;
use super::checker::HistoryChecker;
use super::observations::EngineObservations;
use super::reports::{ClusterReports, MAX_POLL_DELAY_MS};
use super::scenarios::{self, ENGINES, EXIT_AFTER_MS, FEATURE, SITES, Scenario, ScenarioKind};
use crate::event::EngineIndex;
use crate::event_counts::EventCounts;
use crate::rng::SeededRng;
use crate::testbed::client::{CallNews, SdkClient};
use crate::testbed::plain_client::PlainClient;
use crate::testbed::{CompletedRpc, DriverEvent, NODES, SDK_TIMEOUTS, Testbed};

/// With these, about 60 of the 100 units are in use. In a rush, callers want 250.
const MAX_CALL_MS: u64 = 60_000;
const MAX_ARRIVAL_GAP_MS: u64 = 1_000;
const MAX_ARRIVAL_GAP_IN_RUSH_MS: u64 = 240;
const SURVEY_INTERVAL_MS: u64 = 5_000;
/// How long after a failure the cluster must have counted it.
const VERDICT_DELAY_MS: u64 = RETRY_WINDOW_MS + 3_000;
/// Ordinary quartz clocks are within this error.
const MAX_DRIFT_PPM: u64 = 200;

pub(super) type HistoryCluster = Testbed<HistoryTimer>;

pub(super) enum HistoryTimer {
    CallerArrives,
    CallEnds(EngineIndex, CheckoutKey),
    SetRush(bool),
    CrashEngine(EngineIndex),
    Record,
    RecordOnce,
    Survey,
}

pub(super) struct HistoryWorld {
    rng: SeededRng,
    scenarios: Vec<Scenario>,
    cluster: HistoryCluster,
    /// A crashed engine is `None`, and stays down.
    engines: Vec<Option<HistoryEngine>>,
    is_rush: bool,
    has_burst_set: bool,
    observations: EngineObservations,
    reports: ClusterReports,
}

struct HistoryEngine {
    calls: BTreeMap<CheckoutKey, CallStage>,
    takes_callers: bool,
}

#[derive(Clone, Copy)]
enum CallStage {
    Asking {
        since_ms: u64,
    },
    /// `license` is an index into the observations.
    Licensed {
        license: usize,
    },
    Unlicensed,
}

impl HistoryWorld {
    pub(super) fn new(seed: u64, mutation: Option<CountingMutation>) -> Self {
        let mut rng = SeededRng::new(seed);
        let scenarios = scenarios::plan_scenarios(seed, &mut rng);
        let new_clock = |rate_ppm, offset| {
            let mut clock = LocalClock::new(rate_ppm, offset);
            clock.step_wall(
                (NOON_TO_MIDNIGHT_MS - scenarios::midnight_ms(&scenarios)).cast_signed(),
            );
            clock
        };
        let clocks = SITES.map(|_| {
            let rate_ppm = rng.below(2 * MAX_DRIFT_PPM).cast_signed() - MAX_DRIFT_PPM.cast_signed();
            new_clock(rate_ppm, rng.below(1_000_000 * SECOND))
        });
        let has_burst_set = seed >= super::FIRST_BURST_SEED;
        let sets =
            if has_burst_set { super::burst::license_sets() } else { scenarios::license_sets() };
        let mut cluster = Testbed::with_clock(new_clock(0, 0), &SITES, sets);
        cluster.machines.iter_mut().zip(clocks).for_each(|(machine, clock)| machine.clock = clock);
        scenarios.iter().for_each(|scenario| schedule(&mut cluster, scenario));
        for timer in [HistoryTimer::CallerArrives, HistoryTimer::Record, HistoryTimer::Survey] {
            cluster.set_timer(rng.between(3_000, 5_000), timer);
        }
        let mut engines = Vec::new();
        for engine in 0..ENGINES {
            let first_request_id = u128::from_be_bytes(rng.bytes16());
            if engine < NODES {
                cluster.add_engine(engine, SdkClient::new(engine, first_request_id));
            } else {
                cluster.add_engine(engine, PlainClient::new(engine, first_request_id));
            }
            engines.push(Some(HistoryEngine { calls: BTreeMap::new(), takes_callers: true }));
        }
        let reports = ClusterReports::new(mutation);
        Self {
            rng,
            scenarios,
            cluster,
            engines,
            is_rush: false,
            has_burst_set,
            observations: EngineObservations::default(),
            reports,
        }
    }

    /// Returns the first broken rule, and what was checked.
    pub(super) fn run(mut self) -> (Option<String>, EventCounts) {
        let end_ms =
            self.scenarios.last().map_or(0, |scenario| scenario.span_ms.end) + VERDICT_DELAY_MS;
        let left_ms = end_ms - self.cluster.now_ms();
        self.cluster.set_deadline(left_ms);
        while let Some(event) = self.cluster.next_event() {
            match event {
                DriverEvent::Timer(timer) => self.on_timer(timer),
                DriverEvent::RpcCompleted(engine, rpc) => self.note_answers(engine, &rpc),
                DriverEvent::Call(engine, key, news) => self.on_news(engine, key, news),
            }
        }
        self.observations.lost_grants = std::mem::take(&mut self.cluster.links.lost_grants);
        let counts = EventCounts::default();
        let mut checker =
            HistoryChecker { truth: &self.observations, reports: &self.reports, counts };
        let verdict = self.scenarios.iter().try_for_each(|scenario| {
            if self.has_burst_set {
                checker.check_burst_bill(scenario)
            } else {
                checker.check_scenario(scenario)
            }
        });
        (self.cluster.verdict().and(verdict).err(), checker.counts)
    }

    fn on_timer(&mut self, timer: HistoryTimer) {
        match timer {
            HistoryTimer::CallerArrives => {
                self.begin_call();
                let max_gap_ms =
                    if self.is_rush { MAX_ARRIVAL_GAP_IN_RUSH_MS } else { MAX_ARRIVAL_GAP_MS };
                self.cluster.set_timer(self.rng.below(max_gap_ms), timer);
            }
            HistoryTimer::CallEnds(engine, key) => self.end_call(engine, key),
            HistoryTimer::SetRush(is_rush) => self.is_rush = is_rush,
            HistoryTimer::CrashEngine(engine) => self.crash_engine(engine),
            HistoryTimer::Record => {
                self.reports.record(&mut self.cluster, &mut self.rng);
                self.cluster.set_timer(POLL_INTERVAL_MS, timer);
            }
            HistoryTimer::RecordOnce => self.reports.record(&mut self.cluster, &mut self.rng),
            HistoryTimer::Survey => {
                self.reports.survey(&self.cluster);
                self.cluster.set_timer(SURVEY_INTERVAL_MS, timer);
            }
        }
    }

    /// During a disturbance, a few callers want a feature that was not bought.
    fn begin_call(&mut self) {
        let now_ms = self.cluster.now_ms();
        let is_unlicensed = self.disturbed_scenario().is_some() && self.rng.chance_per_mille(30);
        let feature = if is_unlicensed { "tts.unsold" } else { FEATURE };
        let wait_ms = [0, 0, 3_000, 20_000][self.rng.index(4)];
        let engine = self.rng.index(ENGINES);
        let Some(state) = self.engines[engine].as_mut().filter(|state| state.takes_callers) else {
            return;
        };
        let key = self.cluster.begin_call(engine, &[feature], wait_ms);
        state.calls.insert(key, CallStage::Asking { since_ms: now_ms });
    }

    fn end_call(&mut self, engine: EngineIndex, key: CheckoutKey) {
        let Some(state) = &mut self.engines[engine] else { return };
        if let Some(CallStage::Licensed { license }) = state.calls.get(&key) {
            self.observations.all.licenses[*license].used_ms.end = self.cluster.now_ms();
        }
        self.cluster.end_call(engine, key);
    }

    /// The engine crashes as soon as no caller waits there. Its licenses expire within their lifetime.
    fn crash_engine(&mut self, engine: EngineIndex) {
        let now_ms = self.cluster.now_ms();
        let Some(state) = &mut self.engines[engine] else { return };
        state.takes_callers = false;
        if state.calls.values().any(|stage| matches!(stage, CallStage::Asking { .. })) {
            return self.cluster.set_timer(100, HistoryTimer::CrashEngine(engine));
        }
        let expired_ms = now_ms + Timings::default().unfreeze_after_ms();
        for stage in std::mem::take(&mut state.calls).into_values() {
            if let CallStage::Licensed { license } = stage {
                self.note_end(license, expired_ms);
            }
        }
        self.engines[engine] = None;
        self.cluster.crash_engine(engine);
    }

    fn note_answers(&mut self, engine: EngineIndex, rpc: &CompletedRpc) {
        let (Some(_), Ok(RpcAnswers::Checkout(items))) = (&self.engines[engine], &rpc.result)
        else {
            return;
        };
        let answers = || items.iter().filter_map(|item| item.answer.as_ref());
        let is_granted =
            answers().any(|answer| matches!(answer, checkout_answer::Answer::Granted(_)));
        let is_exhausted = answers().any(|answer| {
            matches!(answer, checkout_answer::Answer::Denied(denied) if denied.reason() == v1::Reason::Exhausted)
        });
        if is_granted || is_exhausted {
            self.observations.all.served_at_ms.push(self.cluster.now_ms());
        }
        if is_granted && self.cluster.links.lost_requests.iter().any(|(from, _)| *from == engine) {
            self.observations.grants_during_cuts.push((engine, self.cluster.now_ms()));
        }
    }

    fn on_news(&mut self, engine: EngineIndex, key: CheckoutKey, news: CallNews) {
        let Some(mut state) = self.engines[engine].take() else { return };
        let next =
            state.calls.remove(&key).and_then(|stage| self.note_news(engine, key, stage, news));
        state.calls.extend(next.map(|stage| (key, stage)));
        self.engines[engine] = Some(state);
    }

    /// Returns the call's next stage, or `None` if it is over.
    fn note_news(
        &mut self,
        engine: EngineIndex,
        key: CheckoutKey,
        stage: CallStage,
        news: CallNews,
    ) -> Option<CallStage> {
        let now_ms = self.cluster.now_ms();
        match (stage, news) {
            (_, CallNews::Licensed) => {
                let mut issued_ms = now_ms;
                if let CallStage::Asking { since_ms } = stage {
                    if !self.cluster.links.lost_answers.is_empty() {
                        issued_ms = since_ms.max(now_ms - SDK_TIMEOUTS.call_ms);
                    }
                    let ends = HistoryTimer::CallEnds(engine, key);
                    self.cluster.set_timer(self.rng.between(1_000, MAX_CALL_MS), ends);
                }
                let license =
                    self.observations.add_license(engine, now_ms..u64::MAX, issued_ms..u64::MAX);
                return Some(CallStage::Licensed { license });
            }
            (CallStage::Asking { since_ms }, _) => {
                self.note_failure(engine, Failure::WentWithout, since_ms, now_ms);
                self.note_abandoned_grant(engine);
            }
            (CallStage::Licensed { license }, CallNews::LostLicense) => {
                // An engine stops using a license 1 % before its end.
                self.note_end(license, now_ms + Timings::default().checkout_ttl_ms / 100);
                self.note_failure(engine, Failure::LostLicense, now_ms, now_ms);
                return Some(CallStage::Unlicensed);
            }
            (CallStage::Licensed { license }, _) => self.note_end(license, now_ms),
            (CallStage::Unlicensed, _) => {}
        }
        None
    }

    /// If a caller without the SDK gives up just after a lost grant, that is in use until it expires.
    fn note_abandoned_grant(&mut self, engine: EngineIndex) {
        let now_ms = self.cluster.now_ms();
        let lost = self.cluster.links.lost_grants.iter().rfind(|(by, _)| *by == engine);
        if let Some(&(_, lost_ms)) = lost
            && engine >= NODES
            && now_ms <= lost_ms + SDK_TIMEOUTS.call_ms
        {
            let expired_ms = lost_ms + Timings::default().unfreeze_after_ms();
            let held_ms = now_ms - SDK_TIMEOUTS.call_ms..expired_ms;
            self.observations.add_license(engine, now_ms..now_ms, held_ms);
        }
    }

    fn note_end(&mut self, license: usize, released_ms: u64) {
        let license = &mut self.observations.all.licenses[license];
        license.used_ms.end = license.used_ms.end.min(self.cluster.now_ms());
        license.held_ms.end = released_ms;
    }

    /// Notes a failure that happened between two times.
    fn note_failure(&mut self, engine: EngineIndex, failure: Failure, from_ms: u64, until_ms: u64) {
        // What happens behind a partition, or while nodes are down, is learned when that ends.
        let hiding =
            self.disturbed_scenario().filter(|scenario| !scenario.kind.is_fully_observable());
        let learned_ms = hiding.map_or(0, |scenario| scenario.disturbance_ms.end).max(until_ms);
        let countable_ms = from_ms - MAX_POLL_DELAY_MS..learned_ms + VERDICT_DELAY_MS;
        self.observations.all.failures.push(FailedCall { failure, countable_ms });
        self.observations.failed_engines.push(engine);
    }

    fn disturbed_scenario(&self) -> Option<&Scenario> {
        self.scenarios
            .iter()
            .find(|scenario| scenario.disturbance_ms.contains(&self.cluster.now_ms()))
    }
}

fn schedule(cluster: &mut HistoryCluster, scenario: &Scenario) {
    scenario.faults().into_iter().for_each(|(at_ms, fault)| cluster.plan_fault(at_ms, fault));
    let [start, end] = [scenario.disturbance_ms.start, scenario.disturbance_ms.end]
        .map(|at_ms| at_ms - cluster.now_ms());
    if scenario.kind == ScenarioKind::EngineCrash {
        cluster.set_timer(start, HistoryTimer::CrashEngine(scenario.victim));
    } else if scenario.kind == ScenarioKind::NodeStop {
        cluster.set_timer(start + EXIT_AFTER_MS - 100, HistoryTimer::RecordOnce);
    }
    if scenario.has_rush() {
        cluster.set_timer(start - 10_000, HistoryTimer::SetRush(true));
        cluster.set_timer(end, HistoryTimer::SetRush(false));
    }
}
