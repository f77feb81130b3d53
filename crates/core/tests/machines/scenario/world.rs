//! A discrete-event simulation of one cluster, for the text scenarios. `script` calls a method here
//! for each command, and takes the lines of output.
//!
//! The real state machines of `core` run on one clock: the replicated *ledger* of license units,
//! the leader's *allocator*, and at each node a *grantor*, which grants units to engines. This file
//! performs their effects: it plays the network, the Raft log and the engines.
//!
//! Messages take [`HOP_MS`], log entries [`COMMIT_MS`]. Two invariants are checked after every
//! event: the ledger is consistent, and engines hold no more valid units than are entitled.

use std::collections::BTreeMap;

use leasehold_core::allocator::Allocator;
use leasehold_core::allocator::message::{AllocatorEffect, HeartbeatRequest, OpenLeaseRequest};
use leasehold_core::entitlement::{
    Date, Entitlement, FORMAT, FeatureLine, LicenseSet, SetKind, SigningKey,
};
use leasehold_core::grantor::EngineSlot;
use leasehold_core::grantor::message::{
    CheckoutItem, EngineUsage, FeatureUnits, GrantorEffect, GrantorResponse, PeerRequest,
    PeerRequestKey, PeerResponse, Recall,
};
use leasehold_core::grantor::{Grantor, GrantorConfig};
use leasehold_core::id::{
    CheckoutId, ClientId, ClusterId, NodeId, PoolId, ProcessId, RequestId, SetName, SiteName,
    TenantName,
};
use leasehold_core::ledger::command::{BootstrapConfig, Command, CommandOutcome};
use leasehold_core::ledger::{Ledger, Placement, Replica, SupportedLevels};
use leasehold_core::receipt::{Receipt, ReceiptKey};
use leasehold_core::time::{Moment, Now, Timings};

use super::render;

const HOP_MS: u64 = 5;
const COMMIT_MS: u64 = 5;
/// How long a node waits for the response to a request. For a hand-over, the time is shorter,
/// because an engine waits for its result.
const REQUEST_TIMEOUT_MS: u64 = 1_000;
const HAND_OVER_TIMEOUT_MS: u64 = 700;
/// Noon of 2026-11-25, in Unix time.
const WALL_MS: i64 = 1_795_608_000_000;
const CLUSTER: ClusterId = ClusterId([0x11; 16]);
const RECEIPT_KEY: [u8; 32] = [3; 32];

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

pub(crate) struct ScenarioWorld {
    now_ms: u64,
    wall_ms: i64,
    /// Future events, by their time and then in the order in which they were scheduled.
    queue: BTreeMap<(u64, u64), ScenarioEvent>,
    /// One counter for tickets, calls, processes and the order of events.
    last_number: u64,
    replica: Replica,
    allocator: Allocator,
    /// The serial number of the newest entitlement.
    serial: u64,
    machines: BTreeMap<String, ScenarioMachine>,
    engines: BTreeMap<String, ScenarioEngine>,
    in_flight: BTreeMap<u64, InFlightPeerCall>,
    /// For the ticket of each request to a grantor: who gets the response.
    requesters: BTreeMap<u64, ScenarioRequester>,
    events_shown: u64,
    output: Vec<String>,
}

/// A machine that runs a node's process, or is down. Two machines can have the same node id.
struct ScenarioMachine {
    node: NodeId,
    site: String,
    grantor: Option<Grantor>,
    process: ProcessId,
    ended_processes: Vec<ProcessId>,
    /// The ids of the checkouts that were checked in, which the node keeps on disk across a
    /// restart.
    checked_in: Vec<CheckoutId>,
    is_partitioned: bool,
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

/// A node's request that has no response yet.
struct InFlightPeerCall {
    machine: String,
    process: ProcessId,
    request: PeerRequestKey,
}

enum ScenarioRequester {
    Checkout { engine: String, sent_ms: u64 },
    Renew { engine: String, sent_ms: u64 },
    Checkin { engine: String },
    Peer { call: u64 },
}

enum ScenarioEvent {
    ToAllocator { call: u64, request: PeerRequest },
    Response { call: u64, response: PeerResponse },
    Timeout { call: u64 },
    Apply { token: u64, commands: Vec<Command> },
    Catalog { machine: String },
    Recall { node: NodeId, recalls: Vec<Recall> },
    Recalled { node: NodeId, pools: Vec<PoolId>, returning: Option<Vec<(PoolId, u64)>> },
    HandOverRequest { call: u64, at: NodeId, by: NodeId, receipt: Vec<u8> },
    ForwardedCheckin { call: u64, at: NodeId, receipt: Vec<u8> },
}

impl ScenarioWorld {
    pub(crate) fn new() -> Self {
        let now = Now { steady: Moment(0), wall_ms: WALL_MS };
        let mut replica = Replica::default();
        let config = BootstrapConfig {
            cluster: CLUSTER,
            timings: Timings::default(),
            receipt_key: RECEIPT_KEY,
            trusted_keys: vec![vendor_key().verifying_key().to_bytes()],
            level: SupportedLevels::THIS_BUILD.highest,
            contact_day_ms: leasehold_core::ledger::cloud::DAY_MS,
        };
        replica.apply(now.steady, &[Command::Bootstrap(config)]);
        Self {
            now_ms: 0,
            wall_ms: WALL_MS,
            queue: BTreeMap::new(),
            last_number: 0,
            replica,
            allocator: Allocator::new(now),
            serial: 0,
            machines: BTreeMap::new(),
            engines: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            requesters: BTreeMap::new(),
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
        let envelope = entitlement.sign(&vendor_key());
        let outcome = self.apply(&[Command::install_entitlement(envelope)]).remove(0);
        assert_eq!(outcome, CommandOutcome::Installed { serial: self.serial });
    }

    pub(crate) fn add_node(&mut self, name: &str, site: &str) {
        let node = NodeId(self.machines.len() as u64 + 1);
        let admit =
            Command::Admit { node, site: site.parse().unwrap(), name: name.parse().unwrap() };
        assert_eq!(self.apply(&[admit]), [CommandOutcome::Done]);
        self.add_machine(name, node, site);
    }

    /// Starts a second machine with the node id of `original`.
    pub(crate) fn add_duplicate(&mut self, name: &str, original: &str) {
        let node = self.machine(original).node;
        let site = self.machine(original).site.clone();
        self.add_machine(name, node, &site);
    }

    fn add_machine(&mut self, name: &str, node: NodeId, site: &str) {
        let machine = ScenarioMachine {
            node,
            site: site.into(),
            grantor: None,
            process: ProcessId::default(),
            checked_in: Vec::new(),
            ended_processes: Vec::new(),
            is_partitioned: false,
            wall_ahead_ms: 0,
        };
        self.machines.insert(name.into(), machine);
        self.start(name, false);
    }

    /// Starts a new process. `is_proven`: it can prove that the machine's previous process has
    /// ended.
    pub(crate) fn start(&mut self, name: &str, is_proven: bool) {
        let number = self.next_number();
        let machine = self.machine_mut(name);
        let config = GrantorConfig {
            node: machine.node,
            site: machine.site.parse().unwrap(),
            max_units_per_client: None,
        };
        // A real node records when it has opened a lease, and forgets the processes before that.
        // Here, a node remembers all of its processes.
        if is_proven {
            machine.ended_processes.push(machine.process);
        } else {
            machine.ended_processes.clear();
        }
        machine.process = ProcessId(u128::from(number).to_be_bytes());
        let checked_in = std::mem::take(&mut machine.checked_in);
        machine.grantor = Some(Grantor::new(config));
        let now = self.now_at(name);
        self.grantor(name).restore_checked_in(now, checked_in.into_iter().collect());
        self.schedule(HOP_MS, ScenarioEvent::Catalog { machine: name.into() });
    }

    pub(crate) fn crash(&mut self, name: &str) {
        let machine = self.machine_mut(name);
        let grantor = machine.grantor.take();
        machine.checked_in =
            grantor.map(|mut grantor| grantor.take_checked_in()).unwrap_or_default();
    }

    pub(crate) fn set_partitioned(&mut self, name: &str, is_partitioned: bool) {
        self.machine_mut(name).is_partitioned = is_partitioned;
    }

    pub(crate) fn step_wall_clock(&mut self, name: &str, by_ms: u64) {
        self.machine_mut(name).wall_ahead_ms += i64::try_from(by_ms).unwrap();
    }

    /// Sets the leader's wall clock to this day.
    pub(crate) fn set_day(&mut self, day: &str) {
        let day: Date = day.parse().unwrap();
        // Only the leader's clock jumps. A grantor whose wall clock jumped would think that its
        // machine had been paused.
        let ahead_ms = i64::try_from(day.start_ms()).unwrap() - self.wall_ms;
        self.wall_ms += ahead_ms;
        self.machines.values_mut().for_each(|machine| machine.wall_ahead_ms -= ahead_ms);
    }

    pub(crate) fn drain(&mut self, name: &str) {
        let now = self.now_at(name);
        self.grantor(name).drain(now);
    }

    /// A graceful stop: the grantor gives up its lease, and then the ledger closes the lease.
    pub(crate) fn retire(&mut self, name: &str) {
        let now = self.now_at(name);
        let commands = self.grantor(name).retire(now);
        assert_eq!(self.apply(&commands)[0], CommandOutcome::Done);
    }

    pub(crate) fn fence(&mut self, name: &str, powered_off: bool) {
        let node = self.machine(name).node;
        let epoch = self.replica.ledger.view(node).newest_epoch;
        let fence = Command::Fence { node, epoch, powered_off };
        assert_eq!(self.apply(&[fence]), [CommandOutcome::Done]);
    }

    pub(crate) fn unfence(&mut self, name: &str) {
        let node = self.machine(name).node;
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
        let ticket = self.new_ticket(ScenarioRequester::Checkout {
            engine: engine.into(),
            sent_ms: self.now_ms,
        });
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
        let now = self.now_at(at);
        match self.engines.get(engine).and_then(|engine| engine.receipt.clone()) {
            Some(lapsed) if spec.is_replacement => {
                self.grantor(at).handle_replacement(now, item, &lapsed, ticket)
            }
            Some(_) | None => self.grantor(at).handle_checkout(now, item, ticket),
        }
    }

    /// Renews the engine's checkout at a node. With `age_ms`, the engine reports a wrong age. With
    /// `is_forged`, one bit of its receipt is flipped.
    pub(crate) fn renew(&mut self, name: &str, at: &str, age_ms: Option<u64>, is_forged: bool) {
        let ticket =
            self.new_ticket(ScenarioRequester::Renew { engine: name.into(), sent_ms: self.now_ms });
        let engine = &self.engines[name];
        let mut receipt = engine.receipt.clone().expect("the engine holds a receipt");
        let age_ms = age_ms.unwrap_or(self.now_ms - engine.sent_ms);
        if is_forged {
            *receipt.last_mut().unwrap() ^= 1;
        }
        let now = self.now_at(at);
        self.grantor(at).handle_renew(
            now,
            ClientId::ANYONE,
            &receipt,
            age_ms,
            &EngineUsage::default(),
            ticket,
        );
    }

    /// The renewal of a call that has just ended.
    pub(crate) fn renew_last(&mut self, name: &str, at: &str) {
        let ticket =
            self.new_ticket(ScenarioRequester::Renew { engine: name.into(), sent_ms: self.now_ms });
        let receipt = self.engines[name].receipt.clone().expect("the engine holds a receipt");
        let age_ms = self.now_ms - self.engines[name].sent_ms;
        let now = self.now_at(at);
        self.grantor(at).handle_last_renewal(now, ClientId::ANYONE, &receipt, age_ms, 0, ticket);
    }

    pub(crate) fn checkin(&mut self, name: &str, at: &str, is_unbroken: bool) {
        let ticket = self.new_ticket(ScenarioRequester::Checkin { engine: name.into() });
        let engine = self.engines.get_mut(name).expect("an engine that holds something");
        engine.valid_until_ms = 0;
        let receipt = engine.receipt.clone().expect("the engine holds a receipt");
        let now = self.now_at(at);
        let grantor = self.grantor(at);
        let check_in =
            if is_unbroken { Grantor::handle_unbroken_checkin } else { Grantor::handle_checkin };
        check_in(grantor, now, ClientId::ANYONE, &receipt, &EngineUsage::default(), ticket);
        // Work that is due now must not wait for the next tick.
        if grantor.next_wake() <= now.steady {
            grantor.on_tick(now);
        }
    }

    pub(crate) fn ledger(&self) -> &Ledger {
        &self.replica.ledger
    }

    pub(crate) fn show_tenants(&mut self) {
        self.output.extend(super::tenants::render(&self.replica.ledger));
    }

    pub(crate) fn show_pools(&mut self) {
        self.output.extend(render::pools(&self.replica.ledger));
    }

    pub(crate) fn show_grantor(&mut self, name: &str) {
        let now = self.now();
        let status = self.machine(name).grantor.as_ref().map(Grantor::status);
        self.output.push(render::grantor(name, now.steady, status));
    }

    pub(crate) fn show_events(&mut self) {
        let (shown, events) = render::events(&self.replica.ledger, self.events_shown);
        self.events_shown = shown;
        self.output.extend(events);
    }

    /// Lets `ms` pass, by jumping from each due event or timer to the next.
    pub(crate) fn run_for(&mut self, ms: u64) {
        let end_ms = self.now_ms + ms;
        self.run_until_idle();
        while let Some(at_ms) = self.next_event_ms().filter(|at_ms| *at_ms <= end_ms) {
            self.now_ms = self.now_ms.max(at_ms);
            self.tick_due_machines();
            self.run_until_idle();
            while let Some(event) = self.pop_due_event() {
                self.on_event(event);
                self.run_until_idle();
            }
        }
        self.now_ms = end_ms;
    }

    /// Performs the effects of all machines until there are none left.
    pub(crate) fn run_until_idle(&mut self) {
        loop {
            let allocator_effects: Vec<_> = self.allocator.take_effects().into();
            let names: Vec<String> = self.machines.keys().cloned().collect();
            let mut is_idle = allocator_effects.is_empty();
            allocator_effects.into_iter().for_each(|effect| self.perform_allocator_effect(effect));
            for name in names {
                let grantor = self.machine_mut(&name).grantor.as_mut();
                let effects = grantor.map(Grantor::take_effects).unwrap_or_default();
                is_idle &= effects.is_empty();
                effects.into_iter().for_each(|effect| self.perform_grantor_effect(&name, effect));
            }
            if is_idle {
                break;
            }
        }
        self.check_invariants();
    }

    fn next_event_ms(&self) -> Option<u64> {
        let grantors = self.machines.values().filter_map(|machine| machine.grantor.as_ref());
        let wakes =
            grantors.map(|grantor| grantor.next_wake().0).chain([self.allocator.next_wake().0]);
        wakes.chain(self.queue.keys().next().map(|(at_ms, _)| *at_ms)).min()
    }

    fn pop_due_event(&mut self) -> Option<ScenarioEvent> {
        let entry = self.queue.first_entry()?;
        (entry.key().0 <= self.now_ms).then(|| entry.remove())
    }

    fn tick_due_machines(&mut self) {
        let now = self.now();
        if self.allocator.next_wake() <= now.steady {
            self.allocator.on_tick(now, &self.replica);
            assert!(self.allocator.next_wake() > now.steady, "the allocator is in a busy loop");
        }
        for (name, machine) in &mut self.machines {
            let now = Now { wall_ms: now.wall_ms + machine.wall_ahead_ms, ..now };
            let Some(grantor) =
                machine.grantor.as_mut().filter(|grantor| grantor.next_wake() <= now.steady)
            else {
                continue;
            };
            grantor.on_tick(now);
            assert!(grantor.next_wake() > now.steady, "the grantor of {name} is in a busy loop");
        }
    }

    fn perform_allocator_effect(&mut self, effect: AllocatorEffect) {
        match effect {
            AllocatorEffect::Respond { ticket, response } => {
                self.schedule(HOP_MS, ScenarioEvent::Response { call: ticket, response });
            }
            AllocatorEffect::Propose { token, commands } => {
                self.schedule(COMMIT_MS, ScenarioEvent::Apply { token, commands });
            }
            AllocatorEffect::Recall { node, recalls } => {
                self.schedule(HOP_MS, ScenarioEvent::Recall { node, recalls });
            }
        }
    }

    fn perform_grantor_effect(&mut self, name: &str, effect: GrantorEffect) {
        match effect {
            GrantorEffect::Answer { ticket, answer } => {
                self.on_grantor_answer(name, ticket, &answer)
            }
            GrantorEffect::SendRequest(request) => self.send(name, request),
        }
    }

    /// Sends a grantor's request to the leader or to another node. If the sender is partitioned,
    /// only the timeout happens.
    fn send(&mut self, name: &str, request: PeerRequest) {
        let call = self.next_number();
        let ScenarioMachine { node: by, is_partitioned, process, .. } = *self.machine(name);
        let key = request.key();
        let wait_ms = if matches!(key, PeerRequestKey::HandOver(_)) {
            HAND_OVER_TIMEOUT_MS
        } else {
            REQUEST_TIMEOUT_MS
        };
        self.in_flight
            .insert(call, InFlightPeerCall { machine: name.into(), process, request: key });
        self.schedule(wait_ms, ScenarioEvent::Timeout { call });
        if is_partitioned {
            return;
        }
        let event = match request {
            PeerRequest::HandOver { from, receipt, .. } => {
                ScenarioEvent::HandOverRequest { call, at: from, by, receipt }
            }
            PeerRequest::ForwardCheckin { to, receipt, .. } => {
                ScenarioEvent::ForwardedCheckin { call, at: to, receipt }
            }
            PeerRequest::OpenLease { .. }
            | PeerRequest::Heartbeat { .. }
            | PeerRequest::Operate(_) => ScenarioEvent::ToAllocator { call, request },
        };
        self.schedule(HOP_MS, event);
    }

    /// Passes a grantor's response to the node or engine that sent the request. A response to an
    /// engine also becomes a line of output.
    fn on_grantor_answer(&mut self, at: &str, ticket: u64, answer: &GrantorResponse) {
        let Some(requester) = self.requesters.remove(&ticket) else {
            panic!("{ticket} answered twice")
        };
        let (name, sent_ms) = match requester {
            ScenarioRequester::Peer { call } => {
                if !self.machine(at).is_partitioned {
                    self.schedule(
                        HOP_MS,
                        ScenarioEvent::Response {
                            call,
                            response: PeerResponse::from_grantor_response(answer),
                        },
                    );
                }
                return;
            }
            ScenarioRequester::Checkin { engine } => (engine, self.now_ms),
            ScenarioRequester::Checkout { engine, sent_ms }
            | ScenarioRequester::Renew { engine, sent_ms } => (engine, sent_ms),
        };
        let now_ms = self.now_ms;
        let engine = self.engines.entry(name.clone()).or_default();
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
        self.log(&format!("{name} at {at}: {text}"));
    }

    fn on_event(&mut self, event: ScenarioEvent) {
        match event {
            ScenarioEvent::Apply { token, commands } => {
                let outcomes = self.apply(&commands);
                let now = self.now();
                self.allocator.on_proposed(now, &self.replica, token, Some(&outcomes));
            }
            ScenarioEvent::ToAllocator { call, request } => {
                self.deliver_to_allocator(call, request)
            }
            ScenarioEvent::Response { call, response } => {
                let is_partitioned = self
                    .in_flight
                    .get(&call)
                    .is_none_or(|pending| self.machine(&pending.machine).is_partitioned);
                if !is_partitioned && let Some(call) = self.in_flight.remove(&call) {
                    self.deliver_response(&call, response);
                }
            }
            ScenarioEvent::Timeout { call } => {
                if let Some(call) = self.in_flight.remove(&call) {
                    self.deliver_response(&call, PeerResponse::NoResponse);
                }
            }
            ScenarioEvent::Catalog { machine } => self.deliver_catalog(&machine),
            ScenarioEvent::Recall { node, recalls } => self.recall(node, &recalls),
            ScenarioEvent::Recalled { node, pools, returning } => {
                self.allocator.on_recall_response(node, &pools, returning.as_deref());
            }
            ScenarioEvent::HandOverRequest { call, at, by, receipt } => {
                let Some(name) = self.reachable_machine(at) else { return };
                let ticket = self.new_ticket(ScenarioRequester::Peer { call });
                let now = self.now_at(&name);
                self.grantor(&name).handle_hand_over(now, &receipt, by, ticket);
            }
            ScenarioEvent::ForwardedCheckin { call, at, receipt } => {
                let Some(name) = self.reachable_machine(at) else { return };
                let ticket = self.new_ticket(ScenarioRequester::Peer { call });
                let now = self.now_at(&name);
                self.grantor(&name).handle_forwarded_checkin(now, &receipt, ticket);
            }
        }
    }

    fn deliver_to_allocator(&mut self, call: u64, request: PeerRequest) {
        let now = self.now();
        let machine = self.machine(&self.in_flight[&call].machine);
        let ScenarioMachine { node, process, .. } = *machine;
        let ended_processes = machine.ended_processes.clone();
        match request {
            PeerRequest::OpenLease { after } => {
                let request = OpenLeaseRequest { node, process, after, ended_processes };
                self.allocator.handle_open(now, &self.replica, request, call);
            }
            PeerRequest::Heartbeat { epoch, seq, last_answered_seq, since, report } => {
                let applied = None;
                let request = HeartbeatRequest {
                    node,
                    epoch,
                    seq,
                    last_answered_seq,
                    since,
                    applied,
                    report: *report,
                };
                self.allocator.handle_heartbeat(now, &self.replica, request, call);
            }
            PeerRequest::Operate(operation) => {
                self.allocator.handle_operate(&self.replica, node, operation, call);
            }
            PeerRequest::HandOver { .. } | PeerRequest::ForwardCheckin { .. } => {
                panic!("not for the allocator: {request:?}")
            }
        }
    }

    fn deliver_response(&mut self, call: &InFlightPeerCall, response: PeerResponse) {
        let now = self.now_at(&call.machine);
        // The machine has restarted since it sent the request.
        if self.machine(&call.machine).process != call.process {
            return;
        }
        // The response may refer to a newer catalog (the cluster's pools, sets and timings) than
        // the grantor has, so deliver that first.
        if let Some(view) = response.view() {
            let newest = view.catalog_version;
            let grantor = self.machine_mut(&call.machine).grantor.as_ref();
            if grantor.is_some_and(|grantor| grantor.catalog_version() < newest) {
                self.deliver_catalog(&call.machine);
            }
        }
        if let Some(grantor) = self.machine_mut(&call.machine).grantor.as_mut() {
            grantor.on_peer_response(now, call.request, response);
        }
    }

    fn recall(&mut self, node: NodeId, recalls: &[Recall]) {
        let pools = recalls.iter().map(|recall| recall.pool).collect();
        let Some(name) = self.reachable_machine(node) else {
            self.schedule(
                REQUEST_TIMEOUT_MS,
                ScenarioEvent::Recalled { node, pools, returning: None },
            );
            return;
        };
        let now = self.now_at(&name);
        let returning = Some(self.grantor(&name).handle_recall(now, recalls));
        self.schedule(HOP_MS, ScenarioEvent::Recalled { node, pools, returning });
    }

    fn deliver_catalog(&mut self, name: &str) {
        let catalog = self.replica.ledger.catalog();
        let now = self.now_at(name);
        let machine = self.machine_mut(name);
        if let Some(grantor) = machine.grantor.as_mut()
            && !machine.is_partitioned
        {
            grantor.on_catalog(now, catalog);
        }
    }

    /// Applies commands to the ledger at once, and sends its catalog to all machines if it changed.
    fn apply(&mut self, commands: &[Command]) -> Vec<CommandOutcome> {
        let version = self.replica.ledger.catalog().version;
        let outcomes = self.replica.apply(Moment(self.now_ms), commands);
        if self.replica.ledger.catalog().version > version {
            for machine in self.machines.keys().cloned().collect::<Vec<_>>() {
                self.schedule(HOP_MS, ScenarioEvent::Catalog { machine });
            }
        }
        outcomes
    }

    fn check_invariants(&self) {
        let ledger = &self.replica.ledger;
        assert_eq!(ledger.check_invariants(), Ok(()), "at {} ms", self.now_ms);
        let mut in_use: BTreeMap<PoolId, u64> = BTreeMap::new();
        let valid = self.engines.values().filter(|engine| engine.valid_until_ms > self.now_ms);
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
        self.output.push(format!("{} {text}", render::time(self.now_ms)));
    }

    fn schedule(&mut self, in_ms: u64, event: ScenarioEvent) {
        let number = self.next_number();
        self.queue.insert((self.now_ms + in_ms, number), event);
    }

    fn new_ticket(&mut self, requester: ScenarioRequester) -> u64 {
        let ticket = self.next_number();
        self.requesters.insert(ticket, requester);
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

    fn machine(&self, name: &str) -> &ScenarioMachine {
        self.machines.get(name).unwrap_or_else(|| panic!("no node {name}"))
    }

    fn machine_mut(&mut self, name: &str) -> &mut ScenarioMachine {
        self.machines.get_mut(name).unwrap_or_else(|| panic!("no node {name}"))
    }

    fn grantor(&mut self, name: &str) -> &mut Grantor {
        self.machine_mut(name).grantor.as_mut().unwrap_or_else(|| panic!("{name} does not run"))
    }

    fn reachable_machine(&self, node: NodeId) -> Option<String> {
        let mut machines = self.machines.iter().filter(|(_, machine)| machine.node == node);
        machines
            .find(|(_, machine)| machine.grantor.is_some() && !machine.is_partitioned)
            .map(|(name, _)| name.clone())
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

fn open_receipt(receipt: &[u8]) -> Receipt {
    Receipt::open(receipt, &ReceiptKey::new(CLUSTER, &RECEIPT_KEY)).unwrap()
}

fn vendor_key() -> SigningKey {
    SigningKey::from_bytes(&[7; 32])
}
