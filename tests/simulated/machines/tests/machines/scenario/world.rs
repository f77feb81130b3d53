//! Drives a [`MemoryCluster`] for the text scenarios, and plays its engines. `script` calls a method
//! here for each command, and takes the lines of output.
//!
//! Two invariants are checked after every event: the ledger is consistent, and engines hold no more
//! valid units than are entitled.

use std::collections::BTreeMap;

use leasehold_grantor::message::{CheckoutItem, EngineUsage, GrantorResponse};
use leasehold_grantor::receipt::Receipt;
use leasehold_grantor::{EngineSlot, Grantor};
use leasehold_ledger::command::{Command, CommandOutcome};
use leasehold_ledger::id::{
    CheckoutId, ClientId, NodeId, PoolId, RequestId, SetName, SiteName, TenantName,
};
use leasehold_ledger::time::{Moment, Now};
use leasehold_ledger::{HolderStep, Ledger, Placement};
use leasehold_messages::FeatureUnits;
use leasehold_types::entitlement::{Date, FeatureLine, LicenseSet};
use leasehold_types::limits::ELAPSED_MS_MAX;

use super::render;
use crate::memory_cluster::commands::{first_receipt_key, production_set};
use crate::memory_cluster::{
    ClusterDelays, ClusterDriver, ClusterMachine, MachineIndex, MachineLink, MemoryCluster,
    WALL_START_MS, exact_clock, tick_if_due,
};

const DELAYS: ClusterDelays =
    ClusterDelays { message_ms: 5, commit_ms: 5, failed_recall_ms: 1_000 };

/// Enough for a commit and its update, or for two writes to a disk.
const STOP_STEP_MS: u64 = 50;

/// The content of an engine's checkout request.
#[derive(Clone)]
pub(crate) struct CheckoutSpec {
    pub(crate) is_replacement: bool,
    pub(crate) lines: Vec<(String, u64)>,
    pub(crate) wait_ms: u64,
    pub(crate) request: Option<u64>,
    pub(crate) build: Option<Date>,
    pub(crate) tenant: Option<TenantName>,
}

pub(crate) type ScenarioWorld = MemoryCluster<ScenarioDriver>;

#[derive(Default)]
pub(crate) struct ScenarioDriver {
    leader_ahead_ms: i64,
    /// Grantors wake only at multiples of this time. Without a leader, they would retry twice a second.
    pub(super) timer_step_ms: u64,
    /// In the order of the cluster's machines.
    machines: Vec<ScenarioMachine>,
    engines: BTreeMap<String, ScenarioEngine>,
    last_ticket: u64,
    /// By ticket: the engine that waits for an answer, and when it sent its request.
    requests: BTreeMap<u64, (String, u64)>,
    events_shown: u64,
    output: Vec<String>,
}

struct ScenarioMachine {
    name: String,
    /// The ids of the checkouts that were checked in, which the node keeps on disk across a
    /// restart.
    checked_in: Vec<CheckoutId>,
    wall_ahead_ms: i64,
}

#[derive(Default)]
struct ScenarioEngine {
    receipt: Option<Vec<u8>>,
    /// When the engine sent the last request that was granted or renewed, and until when it may use
    /// the units.
    sent_ms: u64,
    valid_until_ms: u64,
}

impl ClusterDriver for ScenarioDriver {
    const READS_EACH_COMMIT: bool = false;

    fn leader_clock(&self, at_ms: u64) -> Now {
        let now = exact_clock(at_ms);
        Now { wall_ms: now.wall_ms + self.leader_ahead_ms, ..now }
    }

    fn machine_clock(&self, machine: MachineIndex, at_ms: u64) -> Now {
        let now = exact_clock(at_ms);
        Now { wall_ms: now.wall_ms + self.machines[machine].wall_ahead_ms, ..now }
    }

    fn time_of(&self, _machine: MachineIndex, moment: Moment) -> u64 {
        moment.0.checked_next_multiple_of(self.timer_step_ms).unwrap_or(moment.0)
    }

    fn on_unfinished_tick(&mut self, node: NodeId) {
        panic!("the grantor of node {node} is in a busy loop");
    }
}

impl ScenarioWorld {
    pub(crate) fn new() -> Self {
        Self::bootstrap(ScenarioDriver::default(), 0, DELAYS)
    }

    pub(crate) fn take_output(&mut self) -> Vec<String> {
        std::mem::take(&mut self.driver.output)
    }

    pub(crate) fn add_named_node(&mut self, name: &str, site: &str) {
        self.name_next_machine(name);
        self.add_node(name.parse().unwrap(), site);
    }

    /// Starts a second machine with the node id and the disk of `original`.
    pub(crate) fn add_duplicate(&mut self, name: &str, original: &str) {
        self.name_next_machine(name);
        let original = self.machine(original);
        let disk = original.disk.clone();
        self.add_machine(original.id, original.site.clone());
        self.machines.last_mut().unwrap().disk = disk;
        self.start(name, false);
    }

    fn name_next_machine(&mut self, name: &str) {
        let wall_ahead_ms = self.driver.leader_ahead_ms;
        let machine = ScenarioMachine { name: name.into(), checked_in: Vec::new(), wall_ahead_ms };
        self.driver.machines.push(machine);
    }

    /// Starts a new process. `is_proven`: it can prove that the machine's previous process has
    /// ended.
    pub(crate) fn start(&mut self, name: &str, is_proven: bool) {
        let index = self.index_of(name);
        self.start_process(index);
        if !is_proven {
            self.machines[index].ended_processes.clear();
        }
        let checked_in = self.driver.machines[index].checked_in.drain(..).collect();
        self.at_machine(index, |grantor, now| grantor.restore_checked_in(now, checked_in));
    }

    pub(crate) fn crash(&mut self, name: &str) {
        let index = self.index_of(name);
        self.driver.machines[index].checked_in =
            self.cut_power(index).map(|mut grantor| grantor.take_checked_in()).unwrap_or_default();
    }

    pub(crate) fn set_link(&mut self, name: &str, link: MachineLink) {
        let index = self.index_of(name);
        self.machines[index].link = link;
    }

    pub(crate) fn step_wall_clock(&mut self, name: &str, by_ms: i64) {
        let index = self.index_of(name);
        self.driver.machines[index].wall_ahead_ms += by_ms;
    }

    /// Sets the leader's wall clock to a time of this day. A grantor whose wall clock jumped would think that its
    /// machine had been paused.
    pub(crate) fn set_time(&mut self, day: &str, after_ms: u64) {
        let day: Date = day.parse().unwrap();
        self.driver.leader_ahead_ms =
            i64::try_from(day.start_ms() + after_ms).unwrap() - WALL_START_MS;
    }

    pub(crate) fn drain(&mut self, name: &str) {
        self.at_node(name, Grantor::drain);
    }

    /// A graceful stop: the grantor gives up its lease, and then the ledger closes the lease.
    pub(crate) fn retire(&mut self, name: &str) {
        let commands = self.at_node(name, Grantor::retire);
        assert_eq!(self.apply(&commands)[0], CommandOutcome::Done);
    }

    /// All steps of a planned stop, which these nodes take at the same time. It needs no leader.
    pub(crate) fn stop(&mut self, names: &[&str]) {
        for name in names {
            let node = self.machine(name).id;
            if self.ledger().holds_unlimited(node) {
                let step =
                    HolderStep::AnnounceStop { epoch: self.ledger().view(node).newest_epoch };
                self.propose_from(name, vec![Command::Holder { node, step }]);
            }
        }
        self.run_for(STOP_STEP_MS);
        let waits =
            names.iter().map(|name| self.ledger().wait_before_stop_ms(self.machine(name).id));
        self.run_for(waits.max().unwrap_or(0));
        let commands: Vec<_> =
            names.iter().map(|name| self.at_node(name, Grantor::retire)).collect();
        self.run_for(STOP_STEP_MS);
        for (name, commands) in names.iter().zip(commands) {
            assert!(self.at_node(name, |grantor, _| grantor.is_record_saved()));
            self.propose_from(name, commands);
            self.crash(name);
        }
    }

    fn propose_from(&mut self, name: &str, commands: Vec<Command>) {
        if self.machine(name).is_connected() {
            self.propose(commands);
        }
    }

    /// Advances only the ledger's clock, which is much cheaper than days of heartbeats.
    pub(crate) fn age_ledger(&mut self, by_ms: u64) {
        let Now { steady, wall_ms } = self.now();
        for _ in 0..by_ms / ELAPSED_MS_MAX {
            let tick =
                Command::Heartbeat { heartbeats: Vec::new(), wall_ms, elapsed_ms: ELAPSED_MS_MAX };
            self.replica.apply(steady, &[tick]);
        }
    }

    /// Lets time pass while these engines renew. Prints only the answers that are not plain renewals.
    pub(crate) fn keep_renewing(&mut self, engines: &[String], at: &str, for_ms: u64) {
        let interval_ms = self.ledger().timings().unwrap().checkout_ttl_ms / 3;
        let end_ms = self.now_ms + for_ms;
        while self.now_ms < end_ms {
            engines.iter().for_each(|engine| self.renew(engine, at, None, false));
            self.run_for(interval_ms.min(end_ms - self.now_ms));
        }
        self.driver.output.retain(|line| !line.contains("renewed, valid"));
    }

    pub(crate) fn fence(&mut self, name: &str, powered_off: bool) {
        let node = self.machine(name).id;
        let epoch = self.replica.ledger.view(node).newest_epoch;
        let fence = Command::Fence { node, epoch, powered_off };
        assert_eq!(self.apply(&[fence]), [CommandOutcome::Done]);
    }

    pub(crate) fn unfence(&mut self, name: &str) {
        let node = self.machine(name).id;
        assert_eq!(self.apply(&[Command::Unfence { node }]), [CommandOutcome::Done]);
    }

    pub(crate) fn apply_operator_command(&mut self, command: Command) {
        if let CommandOutcome::Refused(refusal) = self.apply(&[command]).remove(0) {
            self.log(&format!("refused: {refusal}"));
        }
    }

    pub(crate) fn place(&mut self, set: &SetName, placement: Placement) {
        let after = self.replica.ledger.placement_number(set);
        self.apply_operator_command(Command::Place { set: set.clone(), after, placement });
    }

    pub(crate) fn resume_site(&mut self, site: &SiteName) {
        let entry = self.replica.ledger.sites().find(|(name, _)| *name == site);
        let drain = entry
            .and_then(|(_, record)| record.drain.as_ref())
            .map_or(0, |drain| drain.operator_override.number);
        self.apply_operator_command(Command::ResumeSite { site: site.clone(), drain });
    }

    pub(crate) fn checkout(&mut self, engine: &str, at: &str, spec: &CheckoutSpec) {
        let ticket = self.new_ticket(engine);
        let line = |(feature, units): &(String, u64)| FeatureUnits {
            feature: feature.parse().unwrap(),
            units: *units,
        };
        let item = CheckoutItem {
            request: RequestId(u128::from(spec.request.unwrap_or(1_000 + ticket)).to_be_bytes()),
            client: ClientId::from_name(engine),
            lines: spec.lines.iter().map(line).collect(),
            wait_ms: spec.wait_ms,
            engine_build: spec.build,
            engine: EngineSlot::default(),
            tenant: spec.tenant.clone(),
        };
        let held = self.driver.engines.get(engine).and_then(|engine| engine.receipt.clone());
        self.at_node(at, |grantor, now| match held.filter(|_| spec.is_replacement) {
            Some(lapsed) => grantor.handle_replacement(now, item, &lapsed, ticket),
            None => grantor.handle_checkout(now, item, ticket),
        });
    }

    /// Renews the engine's checkout at a node. With `age_ms`, the engine reports a wrong age. With
    /// `is_forged`, one bit of its receipt is flipped.
    pub(crate) fn renew(&mut self, name: &str, at: &str, age_ms: Option<u64>, is_forged: bool) {
        let ticket = self.new_ticket(name);
        let engine = &self.driver.engines[name];
        let mut receipt = engine.receipt.clone().expect("the engine holds a receipt");
        let age_ms = age_ms.unwrap_or(self.now_ms - engine.sent_ms);
        if is_forged {
            *receipt.last_mut().unwrap() ^= 1;
        }
        let usage = EngineUsage { uncounted_ms: age_ms, ..EngineUsage::default() };
        self.at_node(at, |grantor, now| {
            grantor.handle_renew(now, ClientId::ANYONE, &receipt, age_ms, &usage, ticket)
        });
    }

    /// The renewal of a call that has just ended.
    pub(crate) fn renew_last(&mut self, name: &str, at: &str) {
        let ticket = self.new_ticket(name);
        let receipt =
            self.driver.engines[name].receipt.clone().expect("the engine holds a receipt");
        let age_ms = self.now_ms - self.driver.engines[name].sent_ms;
        self.at_node(at, |grantor, now| {
            grantor.handle_last_renewal(now, ClientId::ANYONE, &receipt, age_ms, 0, ticket)
        });
    }

    pub(crate) fn checkin(&mut self, name: &str, at: &str, is_unbroken: bool) {
        let ticket = self.new_ticket(name);
        let engine = self.driver.engines.get_mut(name).expect("an engine that holds something");
        engine.valid_until_ms = 0;
        let receipt = engine.receipt.clone().expect("the engine holds a receipt");
        let check_in =
            if is_unbroken { Grantor::handle_unbroken_checkin } else { Grantor::handle_checkin };
        self.at_node(at, |grantor, now| {
            check_in(grantor, now, ClientId::ANYONE, &receipt, &EngineUsage::default(), ticket);
            tick_if_due(grantor, now);
        });
    }

    pub(crate) fn ledger(&self) -> &Ledger {
        &self.replica.ledger
    }

    pub(crate) fn show_tenants(&mut self) {
        self.driver.output.extend(super::tenants::render(&self.replica.ledger));
    }

    pub(crate) fn show_pools(&mut self) {
        self.driver.output.extend(render::pools(&self.replica.ledger));
    }

    pub(crate) fn show_activations(&mut self) {
        self.driver.output.extend(render::activations(&self.replica.ledger));
    }

    pub(crate) fn show_grantor(&mut self, name: &str) {
        let now = self.now();
        let status = self.machine(name).grantor.as_ref().map(Grantor::status);
        self.driver.output.push(render::grantor(name, now.steady, status));
    }

    pub(crate) fn show_events(&mut self) {
        let (shown, events) = render::events(&self.replica.ledger, self.driver.events_shown);
        self.driver.events_shown = shown;
        self.driver.output.extend(events);
    }

    /// Lets `ms` pass, by jumping from each due event or timer to the next.
    pub(crate) fn run_for(&mut self, ms: u64) {
        let end_ms = self.now_ms + ms;
        self.run_until_idle();
        while self.step(end_ms) {
            self.run_until_idle();
        }
    }

    /// Performs the effects of all machines, and turns their answers to engines into output.
    pub(crate) fn run_until_idle(&mut self) {
        self.perform_effects();
        while let Some((machine, ticket, answer)) = self.answers.pop_front() {
            self.on_answer(machine, ticket, &answer);
        }
        self.check_invariants();
    }

    fn on_answer(&mut self, machine: MachineIndex, ticket: u64, answer: &GrantorResponse) {
        let (name, sent_ms) =
            self.driver.requests.remove(&ticket).expect("one answer to a request");
        let now_ms = self.now_ms;
        let engine = self.driver.engines.entry(name.clone()).or_default();
        let is_late = engine.valid_until_ms <= now_ms;
        let text = match answer {
            GrantorResponse::Granted { receipt, lifetime } => {
                engine.receipt = Some(receipt.clone());
                engine.sent_ms = sent_ms;
                engine.valid_until_ms = sent_ms + lifetime.valid_for_ms(Moment(now_ms));
                let lines = render::receipt(&self.replica.ledger, &open_receipt(receipt));
                format!("granted {lines}, valid {} ms", lifetime.valid_for_ms(Moment(now_ms)))
            }
            GrantorResponse::Renewed { .. } if is_late => "renewed too late".into(),
            GrantorResponse::Renewed { receipt, lifetime } => {
                engine.sent_ms = sent_ms;
                engine.valid_until_ms = sent_ms + lifetime.valid_for_ms(Moment(now_ms));
                let valid_for_ms = lifetime.valid_for_ms(Moment(now_ms));
                match receipt {
                    None => format!("renewed, valid {valid_for_ms} ms"),
                    Some(receipt) => {
                        engine.receipt = Some(receipt.clone());
                        let lines = render::receipt(&self.replica.ledger, &open_receipt(receipt));
                        format!("renewed with a new receipt {lines}, valid {valid_for_ms} ms")
                    }
                }
            }
            GrantorResponse::Accepted => "accepted".into(),
            GrantorResponse::Denied(denial) => render::denial(denial),
            GrantorResponse::HandOver(_) => panic!("a hand-over was answered to an engine"),
        };
        self.log(&format!("{name} at {}: {text}", self.driver.machines[machine].name));
    }

    fn check_invariants(&self) {
        let ledger = &self.replica.ledger;
        assert_eq!(ledger.check_invariants(), Ok(()), "at {} ms", self.now_ms);
        let mut in_use: BTreeMap<PoolId, u64> = BTreeMap::new();
        let valid =
            self.driver.engines.values().filter(|engine| engine.valid_until_ms > self.now_ms);
        let valid_receipts = valid.filter_map(|engine| engine.receipt.as_ref());
        for line in valid_receipts.flat_map(|receipt| open_receipt(receipt).lines.to_vec()) {
            *in_use.entry(line.pool.whole()).or_default() += line.units.get();
        }
        for (pool, total) in ledger.all_pool_totals() {
            let in_use = in_use.get(&pool).copied().unwrap_or(0);
            // If the entitlement shrinks, running checkouts keep their units, so more may be in use
            // than are entitled.
            let is_overdrawn = total.reserve < 0;
            assert!(
                in_use <= total.entitled.get() || is_overdrawn,
                "pool {pool} at {} ms: engines hold {in_use} of {total:?}",
                self.now_ms
            );
        }
    }

    fn log(&mut self, text: &str) {
        self.driver.output.push(format!("{} {text}", render::time(self.now_ms)));
    }

    fn new_ticket(&mut self, engine: &str) -> u64 {
        self.driver.last_ticket += 1;
        self.driver.requests.insert(self.driver.last_ticket, (engine.into(), self.now_ms));
        self.driver.last_ticket
    }

    fn index_of(&self, name: &str) -> MachineIndex {
        let index = self.driver.machines.iter().position(|machine| machine.name == name);
        index.unwrap_or_else(|| panic!("no node {name}"))
    }

    pub(super) fn machine(&self, name: &str) -> &ClusterMachine {
        &self.machines[self.index_of(name)]
    }

    pub(super) fn at_node<R>(
        &mut self,
        name: &str,
        work: impl FnOnce(&mut Grantor, Now) -> R,
    ) -> R {
        self.at_machine(self.index_of(name), work).unwrap_or_else(|| panic!("{name} does not run"))
    }
}

/// A production set without a home. Its contract ends long after every scenario.
pub(crate) fn license_set(name: &str, features: &[(&str, u64)]) -> LicenseSet {
    let line = |(feature, units): &(&str, u64)| FeatureLine {
        feature: feature.parse().unwrap(),
        units: *units,
    };
    LicenseSet {
        contract_end: "2099-12-31".parse().unwrap(),
        maintenance_until: "2099-12-31".parse().unwrap(),
        ..production_set(name, features.iter().map(line).collect())
    }
}

fn open_receipt(receipt: &[u8]) -> Receipt {
    Receipt::open(receipt, &first_receipt_key()).unwrap()
}
