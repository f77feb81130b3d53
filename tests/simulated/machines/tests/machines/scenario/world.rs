//! Runs the text scenarios on a [`FixedDelayDriver`], and plays the engines. `script` calls it for each
//! command, and takes the lines of output.
//!
//! Two invariants are checked after every event: the ledger is consistent, and engines hold no more
//! valid units than are entitled.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_grantor::Grantor;
use leasehold_grantor::message::{CheckoutItem, GrantorResponse};
use leasehold_grantor::receipt::{Receipt, ReceiptLine};
use leasehold_ledger::command::{Command, CommandOutcome};
use leasehold_ledger::id::{CheckoutId, ClientId, NodeId, PoolId, RequestId};
use leasehold_ledger::time::{Moment, Now};
use leasehold_machines::commands::first_receipt_key;
use leasehold_machines::{
    ClusterDelays, ClusterHooks, ClusterSetup, EngineRequest, FixedDelayDriver, MachineIndex,
    MachineLink, tick_if_due,
};
use leasehold_types::entitlement::Date;
use leasehold_types::limits::ELAPSED_MS_MAX;

use super::render;

const DELAYS: ClusterDelays =
    ClusterDelays { message_ms: 5, commit_ms: 5, failed_recall_ms: 1_000 };

/// Enough for a commit and its update, or for two writes to a disk.
const STOP_STEP_MS: u64 = 50;

pub(super) struct ScenarioWorld {
    pub(super) cluster: FixedDelayDriver<ScenarioHooks>,
    /// The names of the cluster's machines, in their order.
    pub(super) names: Vec<String>,
    /// The ids of the checkouts that were checked in, which a node keeps on disk across a restart.
    checked_in: BTreeMap<MachineIndex, BTreeSet<CheckoutId>>,
    engines: BTreeMap<String, ScenarioEngine>,
    last_ticket: u64,
    /// By ticket: the engine that waits for an answer, and when it sent its request.
    requests: BTreeMap<u64, (String, u64)>,
    pub(super) events_shown: u64,
    pub(super) output: Vec<String>,
}

#[derive(Default)]
pub(super) struct ScenarioHooks;

#[derive(Default)]
struct ScenarioEngine {
    receipt: Option<Vec<u8>>,
    /// What the receipt says.
    lines: Vec<ReceiptLine>,
    /// When the engine sent the last request that was granted or renewed, and until when it may use
    /// the units.
    sent_ms: u64,
    valid_until_ms: u64,
}

impl ClusterHooks for ScenarioHooks {
    const READS_EACH_COMMIT: bool = false;

    fn on_unfinished_tick(&mut self, node: NodeId) {
        panic!("the grantor of node {node} is in a busy loop");
    }
}

impl ScenarioWorld {
    pub(super) fn new() -> Self {
        let setup = ClusterSetup { delays: DELAYS, ..ClusterSetup::default() };
        Self {
            cluster: FixedDelayDriver::bootstrap(setup),
            names: Vec::new(),
            checked_in: BTreeMap::new(),
            engines: BTreeMap::new(),
            last_ticket: 0,
            requests: BTreeMap::new(),
            events_shown: 0,
            output: Vec::new(),
        }
    }

    /// Starts a new process. `is_proven`: it can prove that the machine's previous process has
    /// ended.
    pub(super) fn start(&mut self, name: &str, is_proven: bool) {
        let index = self.index_of(name);
        if !is_proven {
            self.cluster.machines[index].predecessors.clear();
        }
        self.cluster.start_process(index);
        let checked_in = self.checked_in.remove(&index).unwrap_or_default();
        self.at_node(name, |grantor, now| grantor.restore_checked_in(now, checked_in));
    }

    pub(super) fn crash(&mut self, name: &str) {
        let index = self.index_of(name);
        let checked_in = self.cluster.at_machine(index, |grantor, _| grantor.take_checked_in());
        self.cluster.cut_power(index);
        self.checked_in.insert(index, checked_in.into_iter().flatten().collect());
    }

    /// Sets the leader's wall clock to a time of this day. A grantor whose wall clock jumped would think that its
    /// machine had been paused.
    pub(super) fn set_time(&mut self, day: Date, after_ms: u64) {
        let wall_ms = (day.start_ms() + after_ms + self.cluster.now_ms()).cast_signed();
        let by_ms = wall_ms - self.cluster.leader_now().wall_ms;
        self.cluster.leader_clock.step_wall(by_ms);
    }

    /// All steps of a planned stop, which these nodes take at the same time. It needs no leader.
    pub(super) fn stop(&mut self, names: &[&str]) {
        let machines: Vec<_> = names.iter().map(|name| self.index_of(name)).collect();
        machines.iter().for_each(|index| self.cluster.announce_stop(*index));
        self.run_for(STOP_STEP_MS);
        let nodes = machines.iter().map(|index| self.cluster.machines[*index].node);
        let waits = nodes.map(|node| self.cluster.ledger().wait_before_stop_ms(node));
        self.run_for(waits.max().unwrap_or(0));
        let commands: Vec<_> =
            names.iter().map(|name| self.at_node(name, Grantor::retire)).collect();
        self.run_for(STOP_STEP_MS);
        for (name, commands) in names.iter().zip(commands) {
            assert!(self.at_node(name, |grantor, _| grantor.is_record_saved()));
            self.cluster.propose_from(self.index_of(name), commands);
            self.crash(name);
        }
    }

    /// Advances only the ledger's clock, which is much cheaper than days of heartbeats.
    pub(super) fn age_ledger(&mut self, by_ms: u64) {
        let Now { steady, wall_ms } = self.cluster.leader_now();
        for _ in 0..by_ms / ELAPSED_MS_MAX {
            let tick =
                Command::Heartbeat { heartbeats: Vec::new(), wall_ms, elapsed_ms: ELAPSED_MS_MAX };
            self.cluster.replica.apply(steady, &[tick]);
        }
    }

    /// Lets time pass while these engines renew. Prints only the answers that are not plain renewals.
    pub(super) fn keep_renewing(&mut self, engines: &[String], at: &str, for_ms: u64) {
        let interval_ms = self.cluster.ledger().timings().unwrap().checkout_ttl_ms / 3;
        let end_ms = self.cluster.now_ms() + for_ms;
        while self.cluster.now_ms() < end_ms {
            engines.iter().for_each(|engine| self.renew(engine, at, None, false));
            self.run_for(interval_ms.min(end_ms - self.cluster.now_ms()));
        }
        self.output.retain(|line| !line.contains("renewed, valid"));
    }

    pub(super) fn apply_operator_command(&mut self, command: Command) {
        if let CommandOutcome::Refused(refusal) = self.cluster.apply(&[command]).remove(0) {
            self.log(&format!("refused: {refusal}"));
        }
    }

    /// An item without a request id gets a new one. With `is_replacement`, the engine shows its lapsed
    /// receipt.
    pub(super) fn checkout(
        &mut self,
        engine: &str,
        at: &str,
        mut item: CheckoutItem,
        is_replacement: bool,
    ) {
        item.client = ClientId::from_name(engine);
        if item.request == RequestId([0; 16]) {
            item.request = RequestId(u128::from(1_001 + self.last_ticket).to_be_bytes());
        }
        let held = self.engines.get(engine).and_then(|engine| engine.receipt.clone());
        let request = match held.filter(|_| is_replacement) {
            Some(receipt) => EngineRequest::Replace { item, receipt },
            None => EngineRequest::Checkout(item),
        };
        self.send(engine, at, request);
    }

    /// Renews the engine's checkout at a node. With `age_ms`, the engine reports a wrong age. With
    /// `is_forged`, one bit of its receipt is flipped.
    pub(super) fn renew(&mut self, name: &str, at: &str, age_ms: Option<u64>, is_forged: bool) {
        let (mut receipt, true_age_ms) = self.receipt_and_age(name);
        let age_ms = age_ms.unwrap_or(true_age_ms);
        *receipt.last_mut().unwrap() ^= u8::from(is_forged);
        self.send(name, at, EngineRequest::Renew { receipt, age_ms, uncounted_ms: age_ms });
    }

    /// The renewal of a call that has just ended.
    pub(super) fn renew_last(&mut self, name: &str, at: &str) {
        let (receipt, age_ms) = self.receipt_and_age(name);
        self.send(name, at, EngineRequest::LastRenewal { receipt, age_ms, uncounted_ms: 0 });
    }

    pub(super) fn checkin(&mut self, name: &str, at: &str, is_unbroken: bool) {
        let (receipt, _) = self.receipt_and_age(name);
        self.engines.entry(name.into()).and_modify(|engine| engine.valid_until_ms = 0);
        self.send(name, at, EngineRequest::Checkin { receipt, is_unbroken });
        self.at_node(at, tick_if_due);
    }

    fn receipt_and_age(&self, name: &str) -> (Vec<u8>, u64) {
        let engine = &self.engines[name];
        let receipt = engine.receipt.clone().expect("the engine holds a receipt");
        (receipt, self.cluster.now_ms() - engine.sent_ms)
    }

    fn send(&mut self, engine: &str, at: &str, request: EngineRequest) {
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        self.requests.insert(ticket, (engine.into(), self.cluster.now_ms()));
        self.at_node(at, |grantor, now| request.deliver(grantor, now, ClientId::ANYONE, ticket));
    }

    /// Lets `ms` pass, by jumping from each due event or timer to the next.
    pub(super) fn run_for(&mut self, ms: u64) {
        let end_ms = self.cluster.now_ms() + ms;
        self.run_until_idle();
        while self.cluster.step(end_ms) {
            self.run_until_idle();
        }
    }

    /// Performs the effects of all machines, and turns their answers to engines into output.
    pub(super) fn run_until_idle(&mut self) {
        self.cluster.perform_effects();
        while let Some((machine, ticket, answer)) = self.cluster.answers.pop_front() {
            self.on_answer(machine, ticket, &answer);
        }
        self.check_invariants();
    }

    fn on_answer(&mut self, machine: MachineIndex, ticket: u64, answer: &GrantorResponse) {
        let (name, sent_ms) = self.requests.remove(&ticket).expect("one answer to a request");
        let now_ms = self.cluster.now_ms();
        let engine = self.engines.entry(name.clone()).or_default();
        let is_late = engine.valid_until_ms <= now_ms;
        let text = match answer {
            GrantorResponse::Granted { receipt, lifetime } => {
                engine.hold(receipt);
                engine.sent_ms = sent_ms;
                engine.valid_until_ms = sent_ms + lifetime.valid_for_ms(Moment(now_ms));
                let lines = render::receipt(self.cluster.ledger(), &engine.lines);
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
                        engine.hold(receipt);
                        let lines = render::receipt(self.cluster.ledger(), &engine.lines);
                        format!("renewed with a new receipt {lines}, valid {valid_for_ms} ms")
                    }
                }
            }
            GrantorResponse::Accepted => "accepted".into(),
            GrantorResponse::Denied(denial) => render::denial(denial),
            GrantorResponse::HandOver(_) => panic!("a hand-over was answered to an engine"),
        };
        self.log(&format!("{name} at {}: {text}", self.names[machine]));
    }

    fn check_invariants(&self) {
        let ledger = self.cluster.ledger();
        assert_eq!(ledger.check_invariants(), Ok(()), "at {} ms", self.cluster.now_ms());
        let mut in_use: BTreeMap<PoolId, u64> = BTreeMap::new();
        let valid =
            self.engines.values().filter(|engine| engine.valid_until_ms > self.cluster.now_ms());
        for line in valid.flat_map(|engine| &engine.lines) {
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
                self.cluster.now_ms()
            );
        }
    }

    fn log(&mut self, text: &str) {
        self.output.push(format!("{} {text}", render::time(self.cluster.now_ms())));
    }

    pub(super) fn index_of(&self, name: &str) -> MachineIndex {
        let index = self.names.iter().position(|other| other == name);
        index.unwrap_or_else(|| panic!("no node {name}"))
    }

    pub(super) fn set_link(&mut self, name: &str, link: MachineLink) {
        let index = self.index_of(name);
        self.cluster.hosts[index].link = link;
    }

    pub(super) fn at_node<R>(
        &mut self,
        name: &str,
        work: impl FnOnce(&mut Grantor, Now) -> R,
    ) -> R {
        self.cluster
            .at_machine(self.index_of(name), work)
            .unwrap_or_else(|| panic!("{name} does not run"))
    }
}

impl ScenarioEngine {
    fn hold(&mut self, receipt: &[u8]) {
        self.lines = Receipt::open(receipt, &first_receipt_key()).unwrap().lines.to_vec();
        self.receipt = Some(receipt.to_vec());
    }
}
