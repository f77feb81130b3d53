//! The client workload of the members simulator, and its check against over-issue.
//!
//! Simulated *engines* check out license units, renew them, and check them in. They can ask the
//! *grantor* (the license service) of any running node, and use a grant until it expires by their
//! own clock. The fleet adds up the units in use, and records a violation if they exceed the
//! entitlement. No partition cuts engines off, so that every grantor which could grant something
//! wrongly is asked. Only a cut line does.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use leasehold_clock::Clock;
use leasehold_grantor::EngineSlot;
use leasehold_grantor::message::{CheckoutItem, EngineUsage, GrantorResponse};
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{ClientId, ClusterId, FeatureId, RequestId};
use leasehold_ledger::testing::fixture;
use leasehold_ledger::time::Moment;
use leasehold_messages::{DenialKind, FeatureUnits};
use leasehold_node::actors::grantor::{Checkin, GrantorHandle, Renewal};
use leasehold_types::entitlement::{Entitlement, FeatureLine, LicenseSet, SetKind};
use tokio::time::{Instant, sleep, timeout};

use crate::network::MemoryNetwork;
use crate::rng::SeededRng;
use crate::trace::HistoryTrace;

const FEATURE: &str = "asr.tier1";
const ENTITLED_UNITS: u64 = 6;
/// Longer than a recovery takes, and a checkout's lifetime after it.
const AUTONOMY_S: u64 = 40;
/// Together, the engines need more units than there are.
const ENGINES: u64 = 5;
const UNITS_PER_CHECKOUT: u64 = 2;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an engine waits after a denial before it retries.
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// The number of renewals in the longest call. Each comes after a third of the checkout's lifetime.
const MAX_RENEWALS: u64 = 8;
/// How often an engine picks a random grantor for its next renewal.
const MOVE_PERCENT: u64 = 15;

/// The engines of one simulated run. Clones share their state.
#[derive(Clone)]
pub(crate) struct EngineFleet {
    state: Arc<Mutex<FleetState>>,
    network: MemoryNetwork,
    trace: HistoryTrace,
}

struct FleetState {
    rng: SeededRng,
    /// The grantors that engines can ask, by process.
    grantors: BTreeMap<u64, GrantorEndpoint>,
    /// For each engine, its units and until when it uses them.
    in_use: BTreeMap<u64, (u64, Instant)>,
    granted: u64,
    /// The number of calls whose checkout has expired, because no grantor renewed it.
    lost_calls: u64,
    units_per_checkout: u64,
    retries_in_turn: bool,
    /// The engines stand beside these processes in turn, and share their cut lines.
    neighbors: Vec<u64>,
    /// The denials by nodes that have lost their lease.
    leaderless_denials: u64,
    /// Describes the first time that engines held more units than are entitled.
    over_issue: Option<String>,
    /// The newest process that has denied a receipt as not authentic; 0 if none has.
    last_rejecting_process: u64,
    overstay: Duration,
}

/// The grantor of a process, and the clock by which it counts lifetimes.
#[derive(Clone)]
pub(crate) struct GrantorEndpoint {
    pub(crate) process: u64,
    pub(crate) handle: GrantorHandle,
    pub(crate) clock: Clock,
}

/// One engine, and the grantor that it asks.
struct FleetEngine {
    number: u64,
    fleet: EngineFleet,
    grantor: Option<GrantorEndpoint>,
}

/// A checkout, as far as its engine knows.
struct EngineCheckout {
    receipt: Bytes,
    /// When the engine sent the request. The checkout is valid for `valid_for` after that.
    sent_at: Instant,
    valid_for: Duration,
}

impl EngineFleet {
    /// `overstay`: how long engines use their units after the checkout has ended. It is 0 except
    /// under the bug `EnginesOverstay`.
    pub(crate) fn new(
        rng: SeededRng,
        network: MemoryNetwork,
        trace: HistoryTrace,
        overstay: Duration,
    ) -> Self {
        let state = FleetState {
            rng,
            grantors: BTreeMap::new(),
            in_use: BTreeMap::new(),
            granted: 0,
            lost_calls: 0,
            units_per_checkout: UNITS_PER_CHECKOUT,
            retries_in_turn: false,
            neighbors: Vec::new(),
            leaderless_denials: 0,
            over_issue: None,
            last_rejecting_process: 0,
            overstay,
        };
        Self { state: Arc::new(Mutex::new(state)), network, trace }
    }

    pub(crate) fn start(&self) {
        self.start_engines(0..ENGINES);
    }

    fn start_engines(&self, numbers: Range<u64>) {
        for number in numbers {
            let engine = FleetEngine { number, fleet: self.clone(), grantor: None };
            tokio::spawn(engine.run_forever());
        }
    }

    /// Lets engines ask this grantor from now on.
    pub(crate) fn add_grantor(&self, grantor: GrantorEndpoint) {
        self.lock().grantors.insert(grantor.process, grantor);
    }

    /// The number of grants so far.
    pub(crate) fn granted(&self) -> u64 {
        self.lock().granted
    }

    pub(crate) fn lost_calls(&self) -> u64 {
        self.lock().lost_calls
    }

    /// Doubles the calls: from now on, twice as many engines ask for one unit each.
    pub(crate) fn double_calls(&self) {
        self.lock().units_per_checkout = 1;
        self.start_engines(ENGINES..2 * ENGINES);
    }

    /// From now on, a renewal is retried at node after node, as the API asks. By chance, an engine that
    /// picks at random would not come back to the node that has its units by now.
    pub(crate) fn retry_in_turn(&self) {
        self.lock().retries_in_turn = true;
    }

    pub(crate) fn place_beside(&self, processes: Vec<u64>) {
        self.lock().neighbors = processes;
    }

    pub(crate) fn take_leaderless_denials(&self) -> u64 {
        std::mem::take(&mut self.lock().leaderless_denials)
    }

    fn is_cut_off(&self, engine: u64, process: u64) -> bool {
        let engine = usize::try_from(engine).unwrap_or_default();
        let neighbor = self.lock().neighbors.iter().cycle().nth(engine).copied();
        neighbor.is_some_and(|neighbor| self.network.is_cut(neighbor, process))
    }

    pub(crate) fn last_process_that_rejected_a_receipt(&self) -> u64 {
        self.lock().last_rejecting_process
    }

    /// Checks that engines never held more units than are entitled.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        match &self.lock().over_issue {
            Some(over_issue) => anyhow::bail!("{over_issue}"),
            None => Ok(()),
        }
    }

    /// Records that `engine` uses `units` until this time, and checks the total of all engines.
    fn record_in_use(&self, engine: u64, units: u64, until: Instant) {
        let mut state = self.lock();
        let until = until + state.overstay;
        state.in_use.insert(engine, (units, until));
        let now = Instant::now();
        state.in_use.retain(|_, (_, until)| *until > now);
        let total_in_use: u64 = state.in_use.values().map(|(units, _)| units).sum();
        if total_in_use > ENTITLED_UNITS {
            let over_issue =
                format!("engines hold {total_in_use} units, but {ENTITLED_UNITS} are entitled");
            self.trace.record(format_args!("{over_issue}"));
            state.over_issue.get_or_insert(over_issue);
        }
    }

    fn record_release(&self, engine: u64) {
        let mut state = self.lock();
        let until = Instant::now() + state.overstay;
        if let Some((_, in_use_until)) = state.in_use.get_mut(&engine) {
            *in_use_until = until;
        }
    }

    fn random_grantor(&self) -> Option<GrantorEndpoint> {
        let mut state = self.lock();
        state.grantors.retain(|process, _| self.network.is_running(*process));
        let running: Vec<u64> = state.grantors.keys().copied().collect();
        let process = state.rng.pick(&running)?;
        state.grantors.get(&process).cloned()
    }

    fn grantor_after(&self, failed: Option<&GrantorEndpoint>) -> Option<GrantorEndpoint> {
        let random = self.random_grantor();
        let state = self.lock();
        let Some(failed) = failed.filter(|_| state.retries_in_turn) else { return random };
        let later = state.grantors.range(failed.process + 1..);
        later.chain(&state.grantors).map(|(_, grantor)| grantor.clone()).next()
    }

    fn random_below(&self, end: u64) -> u64 {
        self.lock().rng.below(end)
    }

    fn lock(&self) -> MutexGuard<'_, FleetState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl FleetEngine {
    async fn run_forever(mut self) {
        loop {
            sleep(RETRY_DELAY).await;
            self.grantor = self.fleet.random_grantor();
            let request_id = u128::from(self.fleet.lock().rng.next_u64());
            let units = self.fleet.lock().units_per_checkout;
            let item = CheckoutItem {
                request: RequestId(request_id.to_be_bytes()),
                client: ClientId(self.number),
                lines: vec![FeatureUnits { feature: parse(FEATURE), units }],
                wait_ms: 0,
                engine_build: None,
                is_optional: false,
                tenant: None,
                engine: EngineSlot::default(),
            };
            let client = item.client;
            let items = vec![Ok(item)];
            let granted =
                self.send_request(None, async |grantor| grantor.checkout(client, items).await.ok());
            let granted = granted.await;
            if let Some(checkout) = granted {
                self.fleet.lock().granted += 1;
                self.run_call(checkout, units).await;
            }
        }
    }

    /// Renews the checkout for a while, then checks in. If no grantor renews it in time, it
    /// expires.
    async fn run_call(&mut self, mut checkout: EngineCheckout, units: u64) {
        self.fleet.record_in_use(self.number, units, checkout.sent_at + checkout.valid_for);
        for _ in 0..self.fleet.random_below(MAX_RENEWALS) {
            let until = checkout.sent_at + checkout.valid_for;
            sleep(checkout.valid_for / 3).await;
            if self.fleet.random_below(100) < MOVE_PERCENT {
                self.grantor = self.fleet.random_grantor();
            }
            // Retry at other grantors until one renews, or the checkout expires.
            checkout = loop {
                if Instant::now() >= until {
                    self.fleet.trace.record(format_args!("engine {} loses its call", self.number));
                    self.fleet.lock().lost_calls += 1;
                    return;
                }
                if let Some(renewed) = self.renew(&checkout).await {
                    break renewed;
                }
                self.grantor = self.fleet.grantor_after(self.grantor.as_ref());
                sleep(RETRY_DELAY).await;
            };
            self.fleet.record_in_use(self.number, units, checkout.sent_at + checkout.valid_for);
        }
        self.fleet.record_release(self.number);
        let checkin = Checkin::Receipt {
            is_unbroken: false,
            bearer: ClientId::ANYONE,
            receipt: checkout.receipt,
            usage: EngineUsage::default(),
        };
        let client = ClientId(self.number);
        self.send_request(None, async |grantor| {
            grantor.checkin(client, vec![Ok(checkin)]).await.ok()
        })
        .await;
    }

    async fn renew(&self, checkout: &EngineCheckout) -> Option<EngineCheckout> {
        let age = Instant::now() - checkout.sent_at;
        let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        let receipt = checkout.receipt.clone();
        let renewal = Renewal {
            is_last: false,
            bearer: ClientId::ANYONE,
            receipt: receipt.clone(),
            age_ms,
            usage: EngineUsage::default(),
        };
        let client = ClientId(self.number);
        let (engine, process) = (self.number, self.grantor.as_ref()?.process);
        self.fleet
            .trace
            .record(format_args!("engine {engine} renews at {process} after {age_ms} ms"));
        self.send_request(Some(receipt), async |grantor| {
            grantor.renew(client, vec![Ok(renewal)]).await.ok()
        })
        .await
    }

    /// Sends a request to the grantor, and returns the new state of the checkout. `None`: the
    /// grantor denied the request or accepted a check-in, a message was lost, or the process has
    /// ended. The engine keeps `current_receipt` if a renewal brings no new one.
    async fn send_request(
        &self,
        current_receipt: Option<Bytes>,
        send: impl AsyncFnOnce(GrantorHandle) -> Option<Vec<GrantorResponse>>,
    ) -> Option<EngineCheckout> {
        let sent_at = Instant::now();
        let GrantorEndpoint { process, handle, clock } = self.grantor.clone()?;
        let network = &self.fleet.network;
        let arrives = network.transmit_engine_message().await;
        if !arrives || !network.is_running(process) || self.fleet.is_cut_off(self.number, process) {
            return None;
        }
        let responses = timeout(RESPONSE_TIMEOUT, send(handle)).await.ok()??;
        // The node computes the remaining lifetime when it writes the response.
        let now = Moment(clock.reading().0);
        if !network.is_running(process) || !network.transmit_engine_message().await {
            return None;
        }
        let (receipt, lifetime) = match responses.into_iter().next()? {
            GrantorResponse::Granted { receipt, lifetime } => (Bytes::from(receipt), lifetime),
            GrantorResponse::Renewed { receipt: Some(receipt), lifetime } => {
                (Bytes::from(receipt), lifetime)
            }
            GrantorResponse::Renewed { receipt: None, lifetime } => (current_receipt?, lifetime),
            GrantorResponse::Denied(denial) if denial.reason == DenialKind::ReceiptInvalid => {
                let mut fleet = self.fleet.lock();
                fleet.last_rejecting_process = fleet.last_rejecting_process.max(process);
                return None;
            }
            GrantorResponse::Denied(denial) if denial.reason == DenialKind::CutOff => {
                self.fleet.lock().leaderless_denials += 1;
                return None;
            }
            GrantorResponse::Accepted
            | GrantorResponse::Denied(_)
            | GrantorResponse::HandOver(_) => return None,
        };
        Some(EngineCheckout {
            receipt,
            sent_at,
            valid_for: Duration::from_millis(lifetime.valid_for_ms(now)),
        })
    }
}

/// The key of the vendor, which the cluster trusts.
pub(crate) fn vendor_key() -> [u8; 32] {
    fixture::vendor_key().verifying_key().to_bytes()
}

pub(crate) fn feature() -> FeatureId {
    parse(FEATURE)
}

/// The command that installs an entitlement whose units all sites share.
pub(crate) fn install_command(cluster: ClusterId) -> Command {
    install_sets(cluster, vec![floating_set()])
}

/// The command that installs an entitlement with a set for each of two sites, and an autonomy.
pub(crate) fn install_by_site(cluster: ClusterId) -> Command {
    let set = |site: &str, units| LicenseSet {
        name: parse(site),
        home: Some(parse(site)),
        autonomy_s: Some(AUTONOMY_S),
        features: vec![FeatureLine { feature: feature(), units }],
        ..floating_set()
    };
    let east = set("east", UNITS_PER_CHECKOUT);
    install_sets(cluster, vec![east, set("west", ENTITLED_UNITS - UNITS_PER_CHECKOUT)])
}

fn floating_set() -> LicenseSet {
    LicenseSet {
        name: parse("floating"),
        kind: SetKind::Production,
        home: None,
        covers: Vec::new(),
        starts: parse("1970-01-01"),
        contract_end: parse("2028-12-31"),
        maintenance_until: parse("2027-06-30"),
        autonomy_s: None,
        features: vec![FeatureLine { feature: parse(FEATURE), units: ENTITLED_UNITS }],
    }
}

fn install_sets(cluster: ClusterId, sets: Vec<LicenseSet>) -> Command {
    let entitlement =
        Entitlement { cluster, issued: parse("1970-01-01"), ..fixture::entitlement(1, sets) };
    Command::install_entitlement(entitlement.sign(&fixture::vendor_key()))
}

/// Parses a constant of the simulator.
fn parse<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().expect("a constant of the simulator is well-formed")
}
