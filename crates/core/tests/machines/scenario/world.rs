//! The world of a scenario: one ledger with its steward, desks and engines on one clock, and a
//! network between them.
//!
//! Messages take [`HOP_MS`], log entries [`COMMIT_MS`]. Two rules are checked after every event:
//! the ledger keeps its invariants, and engines hold no more valid units than are entitled.

use std::collections::BTreeMap;

use leasehold_core::desk::message::{
    Answer, Asked, CheckoutItem, Effect, FeatureUnits, Question, Recall, Reply, Usage,
};
use leasehold_core::desk::{Desk, DeskConfig};
use leasehold_core::entitlement::{
    Date, Entitlement, FORMAT, FeatureLine, LicenseSet, SetKind, SigningKey,
};
use leasehold_core::id::{
    CheckoutId, ClientId, ClusterId, NodeId, PoolId, ProcessId, RequestId, SetName, SiteName,
};
use leasehold_core::ledger::command::{Command, Founding, Outcome};
use leasehold_core::ledger::{Levels, Placement, Replica};
use leasehold_core::receipt::{Receipt, ReceiptKey};
use leasehold_core::steward::message::{BeatRequest, OpenRequest};
use leasehold_core::steward::{Steward, message::Effect as StewardEffect};
use leasehold_core::time::{Moment, Now, Timings};

use super::show;

const HOP_MS: u64 = 5;
const COMMIT_MS: u64 = 5;
/// How long a node waits for the answer to a request. For a hand-over, the time is shorter, because
/// an engine waits for its result.
const CALL_MS: u64 = 1_000;
const HAND_OVER_MS: u64 = 700;
/// Noon of 2026-11-25, in Unix time.
const WALL_MS: i64 = 1_795_608_000_000;
const CLUSTER: ClusterId = ClusterId([0x11; 16]);
const RECEIPT_KEY: [u8; 32] = [3; 32];

/// The content of an engine's checkout request.
#[derive(Clone)]
pub(crate) struct Item {
    pub(crate) lines: Vec<(String, u64)>,
    pub(crate) wait_ms: u64,
    pub(crate) request: Option<u64>,
    pub(crate) build: Option<Date>,
}

pub(crate) struct World {
    now_ms: u64,
    wall_ms: i64,
    queue: BTreeMap<(u64, u64), Event>,
    last_number: u64,
    replica: Replica,
    steward: Steward,
    serial: u64,
    machines: BTreeMap<String, Machine>,
    engines: BTreeMap<String, Engine>,
    calls: BTreeMap<u64, Call>,
    /// For each request to a desk: who gets the answer.
    tickets: BTreeMap<u64, Asker>,
    events_shown: u64,
    output: Vec<String>,
}

/// A node's program, running or not.
struct Machine {
    node: NodeId,
    site: String,
    desk: Option<Desk>,
    process: ProcessId,
    gone: Vec<ProcessId>,
    /// What the node has on disk of the checkouts that were given back.
    checked_in: Vec<CheckoutId>,
    is_cut: bool,
    wall_ahead_ms: i64,
}

#[derive(Default)]
struct Engine {
    receipt: Option<Vec<u8>>,
    /// When the engine sent the last request that was granted or renewed, and until when it may use
    /// the units.
    sent_ms: u64,
    until_ms: u64,
}

/// A node's request that has no answer yet.
struct Call {
    machine: String,
    process: ProcessId,
    asked: Asked,
}

enum Asker {
    Checkout { engine: String, sent_ms: u64 },
    Renew { engine: String, sent_ms: u64 },
    Checkin { engine: String },
    Peer { call: u64 },
}

enum Event {
    ToSteward { call: u64, question: Question },
    Replied { call: u64, reply: Reply },
    GiveUp { call: u64 },
    Apply { token: u64, commands: Vec<Command> },
    Catalog { machine: String },
    Recall { node: NodeId, recalls: Vec<Recall> },
    Recalled { node: NodeId, pools: Vec<PoolId>, returning: Option<Vec<(PoolId, u64)>> },
    AskHandOver { call: u64, at: NodeId, by: NodeId, receipt: Vec<u8> },
    PassedCheckin { call: u64, at: NodeId, receipt: Vec<u8> },
}

impl World {
    pub(crate) fn new() -> Self {
        let now = Now { steady: Moment(0), wall_ms: WALL_MS };
        let mut replica = Replica::default();
        let founding = Founding {
            cluster: CLUSTER,
            timings: Timings::default(),
            receipt_key: RECEIPT_KEY,
            trusted_keys: vec![vendor_key().verifying_key().to_bytes()],
            level: Levels::OURS.highest,
            contact_day_ms: leasehold_core::ledger::cloud::DAY_MS,
        };
        replica.apply(now.steady, &[Command::Found(founding)]);
        Self {
            now_ms: 0,
            wall_ms: WALL_MS,
            queue: BTreeMap::new(),
            last_number: 0,
            replica,
            steward: Steward::new(now),
            serial: 0,
            machines: BTreeMap::new(),
            engines: BTreeMap::new(),
            calls: BTreeMap::new(),
            tickets: BTreeMap::new(),
            events_shown: 0,
            output: Vec::new(),
        }
    }

    pub(crate) fn take_output(&mut self) -> Vec<String> {
        std::mem::take(&mut self.output)
    }

    pub(crate) fn install(&mut self, sets: Vec<LicenseSet>) {
        self.serial += 1;
        let entitlement = Entitlement {
            format: FORMAT,
            cluster: CLUSTER,
            serial: self.serial,
            issued: "2026-11-25".parse().unwrap(),
            customer: "Example Bank".into(),
            contact_days: 60,
            sets,
        };
        let envelope = entitlement.seal(&vendor_key());
        let outcome = self.apply(&[Command::install(envelope)]).remove(0);
        assert_eq!(outcome, Outcome::Installed { serial: self.serial });
    }

    pub(crate) fn add_node(&mut self, name: &str, site: &str) {
        let node = NodeId(self.machines.len() as u64 + 1);
        let admit =
            Command::Admit { node, site: site.parse().unwrap(), name: name.parse().unwrap() };
        assert_eq!(self.apply(&[admit]), [Outcome::Done]);
        self.add_machine(name, node, site);
    }

    pub(crate) fn add_twin(&mut self, name: &str, of: &str) {
        let (node, site) = (self.machine(of).node, self.machine(of).site.clone());
        self.add_machine(name, node, &site);
    }

    fn add_machine(&mut self, name: &str, node: NodeId, site: &str) {
        let machine = Machine {
            node,
            site: site.into(),
            desk: None,
            process: ProcessId::default(),
            checked_in: Vec::new(),
            gone: Vec::new(),
            is_cut: false,
            wall_ahead_ms: 0,
        };
        self.machines.insert(name.into(), machine);
        self.start(name, false);
    }

    pub(crate) fn start(&mut self, name: &str, is_proven: bool) {
        let number = self.next_number();
        let machine = self.machine_mut(name);
        let config =
            DeskConfig { node: machine.node, site: machine.site.parse().unwrap(), units_max: None };
        // A real node records when it has opened a lease, and forgets the processes before that.
        // Here, a node remembers all of its processes.
        if is_proven {
            machine.gone.push(machine.process);
        } else {
            machine.gone.clear();
        }
        machine.process = ProcessId(u128::from(number).to_be_bytes());
        let checked_in = std::mem::take(&mut machine.checked_in);
        machine.desk = Some(Desk::new(config));
        let now = self.now_at(name);
        self.desk(name).remember_checked_in(now, checked_in.into_iter().collect());
        self.later(HOP_MS, Event::Catalog { machine: name.into() });
    }

    pub(crate) fn crash(&mut self, name: &str) {
        let machine = self.machine_mut(name);
        let desk = machine.desk.take();
        machine.checked_in = desk.map(|mut desk| desk.take_checked_in()).unwrap_or_default();
    }

    pub(crate) fn set_cut(&mut self, name: &str, is_cut: bool) {
        self.machine_mut(name).is_cut = is_cut;
    }

    pub(crate) fn jump_wall(&mut self, name: &str, by_ms: u64) {
        self.machine_mut(name).wall_ahead_ms += i64::try_from(by_ms).unwrap();
    }

    pub(crate) fn set_day(&mut self, day: &str) {
        let day: Date = day.parse().unwrap();
        // Only the leader's clock jumps. A desk whose wall clock jumped would think that its
        // machine had been paused.
        let ahead_ms = i64::try_from(day.start_ms()).unwrap() - self.wall_ms;
        self.wall_ms += ahead_ms;
        self.machines.values_mut().for_each(|machine| machine.wall_ahead_ms -= ahead_ms);
    }

    pub(crate) fn drain(&mut self, name: &str) {
        let now = self.now_at(name);
        self.desk(name).drain(now);
    }

    /// An ordered stop: the desk gives up its lease, and then the ledger closes the lease.
    pub(crate) fn retire(&mut self, name: &str) {
        let now = self.now_at(name);
        let close = self.desk(name).retire(now).expect("a lease to give up");
        assert_eq!(self.apply(&[close]), [Outcome::Done]);
    }

    pub(crate) fn fence(&mut self, name: &str, powered_off: bool) {
        let node = self.machine(name).node;
        let epoch = self.replica.ledger.view(node).newest_epoch;
        let fence = Command::Fence { node, epoch, powered_off };
        assert_eq!(self.apply(&[fence]), [Outcome::Done]);
    }

    pub(crate) fn unfence(&mut self, name: &str) {
        let node = self.machine(name).node;
        assert_eq!(self.apply(&[Command::Unfence { node }]), [Outcome::Done]);
    }

    pub(crate) fn order(&mut self, command: Command) {
        if let Outcome::Refused(refusal) = self.apply(&[command]).remove(0) {
            self.say(&format!("refused: {refusal}"));
        }
    }

    pub(crate) fn place(&mut self, set: &SetName, placement: Placement) {
        let after = self.replica.ledger.placement_number(set);
        self.order(Command::Place { set: set.clone(), after, placement });
    }

    pub(crate) fn resume_site(&mut self, site: &SiteName) {
        let known = self.replica.ledger.sites().find(|(name, _)| *name == site);
        let drain =
            known.and_then(|(_, it)| it.drain.as_ref()).map_or(0, |drain| drain.word.number);
        self.order(Command::ResumeSite { site: site.clone(), drain });
    }

    pub(crate) fn checkout(&mut self, engine: &str, at: &str, item: &Item) {
        let ticket = self.ask(Asker::Checkout { engine: engine.into(), sent_ms: self.now_ms });
        let line = |(feature, units): &(String, u64)| FeatureUnits {
            feature: feature.parse().unwrap(),
            units: *units,
        };
        let item = CheckoutItem {
            request: RequestId(u128::from(item.request.unwrap_or(1_000 + ticket)).to_be_bytes()),
            client: ClientId::named(engine),
            lines: item.lines.iter().map(line).collect(),
            wait_ms: item.wait_ms,
            engine_build: item.build,
        };
        let now = self.now_at(at);
        self.desk(at).handle_checkout(now, item, ticket);
    }

    /// Renews the engine's checkout at a node. With `age_ms`, the engine reports a wrong age.
    pub(crate) fn renew(&mut self, name: &str, at: &str, age_ms: Option<u64>, is_forged: bool) {
        let ticket = self.ask(Asker::Renew { engine: name.into(), sent_ms: self.now_ms });
        let (mut receipt, age_ms) = {
            let engine = &self.engines[name];
            let receipt = engine.receipt.clone().expect("the engine holds a receipt");
            (receipt, age_ms.unwrap_or(self.now_ms - engine.sent_ms))
        };
        if is_forged {
            *receipt.last_mut().unwrap() ^= 1;
        }
        let now = self.now_at(at);
        self.desk(at).handle_renew(
            now,
            ClientId::ANYONE,
            &receipt,
            age_ms,
            &Usage::default(),
            ticket,
        );
    }

    pub(crate) fn checkin(&mut self, name: &str, at: &str) {
        let ticket = self.ask(Asker::Checkin { engine: name.into() });
        let engine = self.engines.get_mut(name).expect("an engine that holds something");
        engine.until_ms = 0;
        let receipt = engine.receipt.clone().expect("the engine holds a receipt");
        let now = self.now_at(at);
        let desk = self.desk(at);
        desk.handle_checkin(now, ClientId::ANYONE, &receipt, &Usage::default(), ticket);
        // Work that is due now must not wait for the next tick.
        if desk.next_wake() <= now.steady {
            desk.on_tick(now);
        }
    }

    pub(crate) fn show_pools(&mut self) {
        self.output.extend(show::pools(&self.replica.ledger));
    }

    pub(crate) fn show_desk(&mut self, name: &str) {
        let now = self.now();
        let status = self.machine(name).desk.as_ref().map(Desk::status);
        self.output.push(show::desk(name, now.steady, status));
    }

    pub(crate) fn show_events(&mut self) {
        let (shown, events) = show::events(&self.replica.ledger, self.events_shown);
        self.events_shown = shown;
        self.output.extend(events);
    }

    pub(crate) fn run_for(&mut self, ms: u64) {
        let end_ms = self.now_ms + ms;
        self.settle();
        while let Some(at_ms) = self.next_ms().filter(|at_ms| *at_ms <= end_ms) {
            self.now_ms = self.now_ms.max(at_ms);
            self.wake();
            self.settle();
            while let Some(event) = self.due_event() {
                self.on_event(event);
                self.settle();
            }
        }
        self.now_ms = end_ms;
    }

    /// Performs the effects of all machines until there are none left.
    pub(crate) fn settle(&mut self) {
        loop {
            let steward: Vec<_> = self.steward.take_effects().into();
            let names: Vec<String> = self.machines.keys().cloned().collect();
            let mut is_quiet = steward.is_empty();
            steward.into_iter().for_each(|effect| self.do_for_steward(effect));
            for name in names {
                let desk = self.machine_mut(&name).desk.as_mut();
                let effects = desk.map(Desk::take_effects).unwrap_or_default();
                is_quiet &= effects.is_empty();
                effects.into_iter().for_each(|effect| self.do_for_desk(&name, effect));
            }
            if is_quiet {
                break;
            }
        }
        self.check();
    }

    fn next_ms(&self) -> Option<u64> {
        let desks = self.machines.values().filter_map(|machine| machine.desk.as_ref());
        let wakes = desks.map(|desk| desk.next_wake().0).chain([self.steward.next_wake().0]);
        wakes.chain(self.queue.keys().next().map(|(at_ms, _)| *at_ms)).min()
    }

    fn due_event(&mut self) -> Option<Event> {
        let entry = self.queue.first_entry()?;
        (entry.key().0 <= self.now_ms).then(|| entry.remove())
    }

    fn wake(&mut self) {
        let now = self.now();
        if self.steward.next_wake() <= now.steady {
            self.steward.on_tick(now, &self.replica);
            assert!(self.steward.next_wake() > now.steady, "the steward is in a busy loop");
        }
        for (name, machine) in &mut self.machines {
            let now = Now { wall_ms: now.wall_ms + machine.wall_ahead_ms, ..now };
            let Some(desk) = machine.desk.as_mut().filter(|desk| desk.next_wake() <= now.steady)
            else {
                continue;
            };
            desk.on_tick(now);
            assert!(desk.next_wake() > now.steady, "the desk of {name} is in a busy loop");
        }
    }

    fn do_for_steward(&mut self, effect: StewardEffect) {
        match effect {
            StewardEffect::Reply { ticket, reply } => {
                self.later(HOP_MS, Event::Replied { call: ticket, reply });
            }
            StewardEffect::Propose { token, commands } => {
                self.later(COMMIT_MS, Event::Apply { token, commands });
            }
            StewardEffect::Recall { node, recalls } => {
                self.later(HOP_MS, Event::Recall { node, recalls });
            }
        }
    }

    fn do_for_desk(&mut self, name: &str, effect: Effect) {
        match effect {
            Effect::Answer { ticket, answer } => self.on_desk_answer(name, ticket, &answer),
            Effect::Ask(question) => self.send(name, question),
        }
    }

    fn send(&mut self, name: &str, question: Question) {
        let call = self.next_number();
        let (by, is_cut, process) = {
            let machine = self.machine(name);
            (machine.node, machine.is_cut, machine.process)
        };
        let asked = question.asked();
        let wait_ms = if matches!(asked, Asked::HandOver(_)) { HAND_OVER_MS } else { CALL_MS };
        self.calls.insert(call, Call { machine: name.into(), process, asked });
        self.later(wait_ms, Event::GiveUp { call });
        if is_cut {
            return;
        }
        let event = match question {
            Question::HandOver { from, receipt, .. } => {
                Event::AskHandOver { call, at: from, by, receipt }
            }
            Question::PassCheckin { to, receipt, .. } => {
                Event::PassedCheckin { call, at: to, receipt }
            }
            Question::Open { .. } | Question::Beat { .. } | Question::Operate(_) => {
                Event::ToSteward { call, question }
            }
        };
        self.later(HOP_MS, event);
    }

    fn on_desk_answer(&mut self, at: &str, ticket: u64, answer: &Answer) {
        let Some(asker) = self.tickets.remove(&ticket) else { panic!("{ticket} answered twice") };
        let (name, sent_ms) = match asker {
            Asker::Peer { call } => {
                if !self.machine(at).is_cut {
                    self.later(HOP_MS, Event::Replied { call, reply: Reply::of_desk(answer) });
                }
                return;
            }
            Asker::Checkin { engine } => (engine, self.now_ms),
            Asker::Checkout { engine, sent_ms } | Asker::Renew { engine, sent_ms } => {
                (engine, sent_ms)
            }
        };
        let now_ms = self.now_ms;
        let engine = self.engines.entry(name.clone()).or_default();
        let is_late = engine.until_ms <= now_ms;
        let said = match answer {
            Answer::Granted { receipt, life } => {
                engine.receipt = Some(receipt.clone());
                engine.sent_ms = sent_ms;
                engine.until_ms = sent_ms + life.valid_for_ms(Moment(now_ms));
                let lines = show::receipt(&self.replica.ledger, &open(receipt));
                format!("granted {lines}, valid {} ms", life.valid_for_ms(Moment(now_ms)))
            }
            Answer::Renewed { .. } if is_late => "renewed too late".into(),
            Answer::Renewed { receipt, life } => {
                engine.sent_ms = sent_ms;
                engine.until_ms = sent_ms + life.valid_for_ms(Moment(now_ms));
                let left_ms = life.valid_for_ms(Moment(now_ms));
                match receipt {
                    None => format!("renewed, valid {left_ms} ms"),
                    Some(receipt) => {
                        engine.receipt = Some(receipt.clone());
                        let lines = show::receipt(&self.replica.ledger, &open(receipt));
                        format!("renewed with a new receipt {lines}, valid {left_ms} ms")
                    }
                }
            }
            Answer::Accepted => "accepted".into(),
            Answer::Denied(denial) => show::denial(denial),
            Answer::HandOver(_) => panic!("a hand-over was answered to an engine"),
        };
        self.say(&format!("{name} at {at}: {said}"));
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::Apply { token, commands } => {
                let outcomes = self.apply(&commands);
                let now = self.now();
                self.steward.on_proposed(now, &self.replica, token, Some(&outcomes));
            }
            Event::ToSteward { call, question } => self.ask_steward(call, question),
            Event::Replied { call, reply } => {
                let is_cut =
                    self.calls.get(&call).is_none_or(|it| self.machine(&it.machine).is_cut);
                if !is_cut && let Some(call) = self.calls.remove(&call) {
                    self.reply(&call, reply);
                }
            }
            Event::GiveUp { call } => {
                if let Some(call) = self.calls.remove(&call) {
                    self.reply(&call, Reply::Unknown);
                }
            }
            Event::Catalog { machine } => self.give_catalog(&machine),
            Event::Recall { node, recalls } => self.recall(node, &recalls),
            Event::Recalled { node, pools, returning } => {
                self.steward.on_recalled(node, &pools, returning.as_deref());
            }
            Event::AskHandOver { call, at, by, receipt } => {
                let Some(name) = self.reachable(at) else { return };
                let ticket = self.ask(Asker::Peer { call });
                let now = self.now_at(&name);
                self.desk(&name).handle_hand_over(now, &receipt, by, ticket);
            }
            Event::PassedCheckin { call, at, receipt } => {
                let Some(name) = self.reachable(at) else { return };
                let ticket = self.ask(Asker::Peer { call });
                let now = self.now_at(&name);
                self.desk(&name).handle_passed_checkin(now, &receipt, ticket);
            }
        }
    }

    fn ask_steward(&mut self, call: u64, question: Question) {
        let now = self.now();
        let (node, process, gone) = {
            let machine = self.machine(&self.calls[&call].machine);
            (machine.node, machine.process, machine.gone.clone())
        };
        match question {
            Question::Open { after } => {
                let request = OpenRequest { node, process, after, gone };
                self.steward.handle_open(now, &self.replica, request, call);
            }
            Question::Beat { epoch, seq, heard, since, report } => {
                let applied = None;
                let request =
                    BeatRequest { node, epoch, seq, heard, since, applied, report: *report };
                self.steward.handle_beat(now, &self.replica, request, call);
            }
            Question::Operate(operation) => {
                self.steward.handle_operate(&self.replica, node, operation, call);
            }
            Question::HandOver { .. } | Question::PassCheckin { .. } => {
                panic!("not for the steward: {question:?}")
            }
        }
    }

    fn reply(&mut self, call: &Call, reply: Reply) {
        let now = self.now_at(&call.machine);
        if self.machine(&call.machine).process != call.process {
            return;
        }
        if let Some(view) = reply.view() {
            let newest = view.catalog_version;
            let desk = self.machine_mut(&call.machine).desk.as_ref();
            if desk.is_some_and(|desk| desk.catalog_version() < newest) {
                self.give_catalog(&call.machine);
            }
        }
        if let Some(desk) = self.machine_mut(&call.machine).desk.as_mut() {
            desk.on_reply(now, call.asked, reply);
        }
    }

    fn recall(&mut self, node: NodeId, recalls: &[Recall]) {
        let ids = recalls.iter().map(|recall| recall.pool).collect();
        let Some(name) = self.reachable(node) else {
            self.later(CALL_MS, Event::Recalled { node, pools: ids, returning: None });
            return;
        };
        let now = self.now_at(&name);
        let returning = Some(self.desk(&name).handle_recall(now, recalls));
        self.later(HOP_MS, Event::Recalled { node, pools: ids, returning });
    }

    fn give_catalog(&mut self, name: &str) {
        let catalog = self.replica.ledger.catalog();
        let now = self.now_at(name);
        let machine = self.machine_mut(name);
        if let Some(desk) = machine.desk.as_mut().filter(|_| !machine.is_cut) {
            desk.on_catalog(now, catalog);
        }
    }

    fn apply(&mut self, commands: &[Command]) -> Vec<Outcome> {
        let version = self.replica.ledger.catalog().version;
        let outcomes = self.replica.apply(Moment(self.now_ms), commands);
        if self.replica.ledger.catalog().version > version {
            for machine in self.machines.keys().cloned().collect::<Vec<_>>() {
                self.later(HOP_MS, Event::Catalog { machine });
            }
        }
        outcomes
    }

    fn check(&self) {
        let ledger = &self.replica.ledger;
        assert_eq!(ledger.check(), Ok(()), "at {} ms", self.now_ms);
        let mut held: BTreeMap<PoolId, u64> = BTreeMap::new();
        let valid = self.engines.values().filter(|engine| engine.until_ms > self.now_ms);
        for line in valid
            .filter_map(|engine| engine.receipt.as_ref())
            .flat_map(|it| open(it).lines.to_vec())
        {
            *held.entry(line.pool).or_default() += line.units.get();
        }
        for (pool, total) in ledger.totals() {
            let held = held.get(&pool).copied().unwrap_or(0);
            // After a reduction, running checkouts keep their units, so more units may be in use
            // than are entitled.
            let is_cut = total.reserve < 0;
            assert!(
                held <= total.entitled.get() || is_cut,
                "pool {pool} at {} ms: engines hold {held} of {total:?}",
                self.now_ms
            );
        }
    }

    fn say(&mut self, what: &str) {
        self.output.push(format!("{} {what}", show::time(self.now_ms)));
    }

    fn later(&mut self, in_ms: u64, event: Event) {
        let number = self.next_number();
        self.queue.insert((self.now_ms + in_ms, number), event);
    }

    fn ask(&mut self, asker: Asker) -> u64 {
        let ticket = self.next_number();
        self.tickets.insert(ticket, asker);
        ticket
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn now(&self) -> Now {
        let wall_ms = self.wall_ms + i64::try_from(self.now_ms).unwrap();
        Now { steady: Moment(self.now_ms), wall_ms }
    }

    fn now_at(&self, name: &str) -> Now {
        let now = self.now();
        Now { wall_ms: now.wall_ms + self.machine(name).wall_ahead_ms, ..now }
    }

    fn machine(&self, name: &str) -> &Machine {
        self.machines.get(name).unwrap_or_else(|| panic!("no node {name}"))
    }

    fn machine_mut(&mut self, name: &str) -> &mut Machine {
        self.machines.get_mut(name).unwrap_or_else(|| panic!("no node {name}"))
    }

    fn desk(&mut self, name: &str) -> &mut Desk {
        self.machine_mut(name).desk.as_mut().unwrap_or_else(|| panic!("{name} does not run"))
    }

    fn reachable(&self, node: NodeId) -> Option<String> {
        let mut named = self.machines.iter().filter(|(_, machine)| machine.node == node);
        named.find(|(_, it)| it.desk.is_some() && !it.is_cut).map(|(name, _)| name.clone())
    }
}

/// A production set without a home. Its contract ends long after every scenario.
pub(crate) fn license_set(name: &str, features: &[(&str, u64)]) -> LicenseSet {
    let line = |(feature, units): &(&str, u64)| FeatureLine {
        feature: feature.parse().unwrap(),
        units: *units,
    };
    LicenseSet {
        name: name.parse().unwrap(),
        kind: SetKind::Production,
        home: None,
        covers: vec![],
        starts: "2026-01-01".parse().unwrap(),
        contract_end: "2099-12-31".parse().unwrap(),
        maintenance_until: "2099-12-31".parse().unwrap(),
        autonomy_s: None,
        features: features.iter().map(line).collect(),
    }
}

fn open(receipt: &[u8]) -> Receipt {
    Receipt::open(receipt, &ReceiptKey::new(CLUSTER, &RECEIPT_KEY)).unwrap()
}

fn vendor_key() -> SigningKey {
    SigningKey::from_bytes(&[7; 32])
}
