//! A node's process: a desk, a replica of the ledger and, at the leader, a steward. This file
//! handles the messages that arrive at a process, and performs the effects of its desk, as the
//! actors of a real node do.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_core::desk::message::{
    Answer, Asked, Effect, FeatureUnits, Life, OpenAnswer, Opening, Question, Reason, Reply,
    Ticket, Usage,
};
use leasehold_core::desk::{Desk, DeskConfig};
use leasehold_core::entitlement::Date;
use leasehold_core::id::{ClientId, Epoch, NodeId, PoolId, ProcessId, RequestId};
use leasehold_core::ledger::Replica;
use leasehold_core::steward::message::{BeatRequest, OpenRequest};
use leasehold_core::time::{Moment, Now, Timings};

use crate::clock::{MS, Time};
use crate::event::{
    CallId, EngineIndex, EngineQuestion, EngineReply, Event, FromEngine, FromPeer, MachineIndex,
    PeerAnswer, PeerQuestion, ProcessIndex,
};
use crate::leader::Lead;
use crate::mutation::Mutation;
use crate::trace::shown;
use crate::world::World;

#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) machine: MachineIndex,
    pub(crate) node: NodeId,
    pub(crate) id: ProcessId,
    pub(crate) gone: Vec<ProcessId>,
    pub(crate) is_running: bool,
    pub(crate) paused_until: Time,
    /// What arrived during the pause.
    pub(crate) backlog: Vec<Event>,
    /// Effects that were not performed yet when the process was paused.
    pub(crate) unfinished: Vec<Effect>,
    pub(crate) is_draining: bool,
    pub(crate) replica: Replica,
    /// The number of log entries that the process has applied.
    pub(crate) applied: usize,
    pub(crate) is_following: bool,
    pub(crate) desk: Desk,
    /// Set when the process has been elected: the term, and how many log entries it must apply
    /// first.
    pub(crate) elected: Option<(u64, usize)>,
    pub(crate) lead: Option<Lead>,
    /// The process that this one takes for the leader.
    pub(crate) leader: Option<ProcessIndex>,
    pub(crate) calls: BTreeMap<CallId, Awaited>,
    pub(crate) tickets: BTreeMap<Ticket, Asker>,
    pub(crate) granted: BTreeSet<RequestId>,
    last_ticket: Ticket,
    pub(crate) wake_at: Option<Time>,
    /// How often in a row the desk asked to be woken again at once.
    pub(crate) idle_wakes: u32,
    /// The operation whose answer the desk waits for.
    pub(crate) in_flight: Option<(Epoch, u64)>,
}

/// The sender of a request to the desk, who gets the answer.
#[derive(Clone, Debug)]
pub(crate) struct Asker {
    reply_to: ReplyTo,
    pub(crate) asked_at: Time,
    /// Only for a checkout: the requested features, the request id, and when the engine was built.
    pub(crate) lines: Vec<FeatureUnits>,
    pub(crate) request: Option<RequestId>,
    pub(crate) engine_build: Option<Date>,
    /// When the desk must have answered, on its own clock.
    pub(crate) due: Moment,
}

#[derive(Clone, Copy, Debug)]
enum ReplyTo {
    Engine { engine: EngineIndex, call: CallId },
    Peer { process: ProcessIndex, call: CallId },
}

/// The purpose of a request to another process.
#[derive(Clone, Debug)]
pub(crate) enum Awaited {
    ByDesk(Asked),
    Recalled { term: u64, node: NodeId, pools: Vec<PoolId> },
}

/// How long a desk may take to answer. These are `DECIDE_MS_MAX` and `CLAIM_MS_MAX` of the desk.
const DECIDE_MS: u64 = 450;
const CLAIM_MS: u64 = 1_000;

impl Process {
    pub(crate) fn new(machine: MachineIndex, config: DeskConfig, id: ProcessId) -> Self {
        Self {
            machine,
            node: config.node,
            id,
            gone: Vec::new(),
            is_running: true,
            paused_until: 0,
            backlog: Vec::new(),
            unfinished: Vec::new(),
            is_draining: false,
            replica: Replica::default(),
            applied: 0,
            is_following: false,
            desk: Desk::new(config),
            elected: None,
            lead: None,
            leader: None,
            calls: BTreeMap::new(),
            tickets: BTreeMap::new(),
            granted: BTreeSet::new(),
            last_ticket: 0,
            wake_at: None,
            idle_wakes: 0,
            in_flight: None,
        }
    }
}

impl World {
    pub(crate) fn clock_of(&self, process: ProcessIndex) -> Now {
        self.machines[self.processes[process].machine].clock.now(self.now)
    }

    fn ticket(&mut self, process: ProcessIndex, reply_to: ReplyTo, wait_ms: u64) -> Ticket {
        let due = self.clock_of(process).steady + wait_ms;
        let asked_at = self.now;
        let asked = &mut self.processes[process];
        asked.last_ticket += 1;
        let ticket = asked.last_ticket;
        let (lines, request, engine_build) = (Vec::new(), None, None);
        let asker = Asker { reply_to, asked_at, lines, request, engine_build, due };
        asked.tickets.insert(ticket, asker);
        ticket
    }

    pub(crate) fn on_from_engine(
        &mut self,
        process: ProcessIndex,
        engine: EngineIndex,
        message: FromEngine,
    ) {
        let (now, by, none) = (self.clock_of(process), ClientId::ANYONE, Usage::default());
        let reply_to = ReplyTo::Engine { engine, call: message.call };
        match message.asked {
            EngineQuestion::Checkout(item) => {
                let ticket = self.ticket(process, reply_to, item.wait_ms.max(DECIDE_MS));
                if let Some(asker) = self.processes[process].tickets.get_mut(&ticket) {
                    asker.lines.clone_from(&item.lines);
                    asker.request = Some(item.request);
                    asker.engine_build = item.engine_build;
                }
                self.processes[process].desk.handle_checkout(now, item, ticket);
            }
            EngineQuestion::Renew { receipt, age_ms } => {
                let ticket = self.ticket(process, reply_to, CLAIM_MS);
                self.processes[process].desk.handle_renew(now, by, &receipt, age_ms, &none, ticket);
            }
            EngineQuestion::Checkin { receipt } => {
                let ticket = self.ticket(process, reply_to, CLAIM_MS);
                self.processes[process].desk.handle_checkin(now, by, &receipt, &none, ticket);
            }
        }
        self.settle(process);
    }

    pub(crate) fn on_from_peer(&mut self, process: ProcessIndex, message: FromPeer) {
        match message {
            FromPeer::Question { from, call, question } => {
                self.on_question(process, from, call, question);
            }
            FromPeer::Answer { call, answer } => {
                // This message may have been sent before the connection was cut. So the node is not
                // deaf yet.
                let machine = self.processes[process].machine;
                self.machines[machine].health.deaf = None;
                if let Some(awaited) = self.processes[process].calls.remove(&call) {
                    self.on_answer(process, awaited, Some(answer));
                }
            }
        }
        self.settle(process);
    }

    fn on_question(
        &mut self,
        process: ProcessIndex,
        from: ProcessIndex,
        call: CallId,
        question: PeerQuestion,
    ) {
        let now = self.clock_of(process);
        match question {
            PeerQuestion::Open(_) | PeerQuestion::Beat(_) | PeerQuestion::Operate { .. } => {
                self.on_steward_question(process, from, call, question);
            }
            PeerQuestion::HandOver { receipt, to } => {
                let reply_to = ReplyTo::Peer { process: from, call };
                let ticket = self.ticket(process, reply_to, u64::MAX);
                self.processes[process].desk.handle_hand_over(now, &receipt, to, ticket);
            }
            PeerQuestion::Recall { recalls } => {
                let is_heard = self.mutation != Some(Mutation::RecallsIgnored);
                let recalls = if is_heard { recalls } else { Vec::new() };
                let returning = self.processes[process].desk.handle_recall(now, &recalls);
                let answer = PeerAnswer::Recalled(returning);
                self.send_to_process(process, from, FromPeer::Answer { call, answer });
            }
            PeerQuestion::Checkin { receipt } => {
                let reply_to = ReplyTo::Peer { process: from, call };
                let ticket = self.ticket(process, reply_to, 0);
                self.processes[process].desk.handle_passed_checkin(now, &receipt, ticket);
            }
        }
    }

    /// Handles the answer to a request. `None`: none arrived in time.
    fn on_answer(&mut self, process: ProcessIndex, awaited: Awaited, answer: Option<PeerAnswer>) {
        match (awaited, answer) {
            (Awaited::ByDesk(asked), Some(PeerAnswer::ToDesk(reply))) => {
                self.on_desk_reply(process, asked, reply);
            }
            (Awaited::ByDesk(asked), _) => self.on_desk_reply(process, asked, Reply::Unknown),
            (Awaited::Recalled { term, node, pools }, answer) => {
                let returning = match answer {
                    Some(PeerAnswer::Recalled(returning)) => Some(returning),
                    Some(_) | None => None,
                };
                self.on_recalled(process, term, node, &pools, returning.as_deref());
            }
        }
    }

    fn on_desk_reply(&mut self, process: ProcessIndex, asked: Asked, reply: Reply) {
        let now = self.clock_of(process);
        if matches!(reply, Reply::Operated(_)) {
            let in_flight = &mut self.processes[process].in_flight;
            *in_flight = in_flight.filter(|(epoch, number)| {
                asked != Asked::Operate { epoch: *epoch, number: *number }
            });
        }
        let asked = self.mutated_beat(process, asked);
        let reply = self.mutated_reply(reply);
        if let Reply::Open(OpenAnswer { opening: Opening::Opened(_), .. }) = &reply {
            // A real node records the new lease in its data directory, and forgets the processes
            // before it.
            let Process { machine, id, .. } = self.processes[process];
            self.machines[machine].predecessors = vec![id];
        }
        self.processes[process].desk.on_reply(now, asked, reply);
    }

    pub(crate) fn on_call_over(&mut self, process: ProcessIndex, call: CallId) {
        if let Some(awaited) = self.processes[process].calls.remove(&call) {
            self.on_answer(process, awaited, None);
            self.settle(process);
        }
    }

    /// Sends a request to another process. If `to` is `None`, the request fails soon.
    pub(crate) fn ask(
        &mut self,
        process: ProcessIndex,
        to: Option<ProcessIndex>,
        question: PeerQuestion,
        awaited: Awaited,
    ) {
        let call = self.new_call();
        self.processes[process].calls.insert(call, awaited);
        let deadline = if to.is_some() { question.deadline() } else { 10 * MS };
        self.queue.push(self.now + deadline, Event::CallOver { process, call });
        if let Some(to) = to {
            let question = FromPeer::Question { from: process, call, question };
            self.send_to_process(process, to, question);
        }
    }

    /// Performs all effects, sets the time of the next wake, and checks the desk.
    pub(crate) fn settle(&mut self, process: ProcessIndex) {
        loop {
            let effects = self.processes[process].desk.take_effects();
            let is_done = effects.is_empty()
                && (self.is_paused(process) || !self.perform_steward_effects(process));
            for effect in effects {
                self.check_answer(process, &effect);
                self.pause_midway(process);
                if self.is_paused(process) {
                    self.processes[process].unfinished.push(effect);
                } else {
                    self.perform(process, effect);
                }
            }
            if is_done {
                break;
            }
        }
        if let Err(broken) = self.processes[process].desk.check() {
            self.violate(format!("the books of process {process} are wrong: {broken}"));
        }
        self.check_desk(process);
        self.set_wake(process);
    }

    pub(crate) fn is_paused(&self, process: ProcessIndex) -> bool {
        self.processes[process].paused_until > self.now
    }

    pub(crate) fn perform(&mut self, process: ProcessIndex, effect: Effect) {
        let Process { node, id, leader, .. } = self.processes[process];
        if let Effect::Ask(question) = &effect
            && !matches!(question, Question::Beat { .. })
        {
            self.trace(|| format!("process {process}: {}", shown(question)));
        }
        let question = match effect {
            Effect::Answer { ticket, answer } => return self.answer(process, ticket, answer),
            Effect::Ask(question) => question,
        };
        let asked = question.asked();
        let (to, question) = match question {
            Question::Open { after } => {
                let gone = self.mutated_gone(process, self.processes[process].gone.clone());
                (leader, PeerQuestion::Open(OpenRequest { node, process: id, after, gone }))
            }
            Question::Beat { epoch, seq, heard, since, report } => {
                let applied = Some(self.processes[process].replica.ledger.checkpoint());
                let request =
                    BeatRequest { node, epoch, seq, heard, since, applied, report: *report };
                (leader, PeerQuestion::Beat(Box::new(request)))
            }
            Question::Operate(operation) => {
                let operation = self.mutated_operation(operation);
                self.processes[process].in_flight = Some((operation.epoch, operation.number));
                (leader, PeerQuestion::Operate { node, operation })
            }
            Question::HandOver { from, receipt, .. } => {
                (self.process_of(from), PeerQuestion::HandOver { receipt, to: node })
            }
            Question::PassCheckin { to, receipt, .. } => {
                self.tally.count("check-in passed on");
                (self.process_of(to), PeerQuestion::Checkin { receipt })
            }
        };
        self.ask(process, to, question, Awaited::ByDesk(asked));
    }

    fn answer(&mut self, process: ProcessIndex, ticket: Ticket, answer: Answer) {
        let Some(asker) = self.processes[process].tickets.remove(&ticket) else {
            self.violate(format!("process {process} answered ticket {ticket} twice"));
            return;
        };
        match asker.reply_to {
            ReplyTo::Peer { process: peer, call } => {
                let answer = PeerAnswer::ToDesk(Reply::of_desk(&answer));
                self.send_to_process(process, peer, FromPeer::Answer { call, answer });
            }
            ReplyTo::Engine { engine, call } => {
                if let Answer::Denied(denial) = &answer {
                    if denial.reason == Reason::CutOff {
                        self.check_denied_alone(process, &asker);
                    }
                    self.check_reason(process, &asker, denial);
                }
                if let Answer::Granted { receipt, life } = &answer {
                    self.processes[process].granted.extend(asker.request);
                    if self.now - asker.asked_at > MS {
                        self.tally.count("granted after waiting");
                    }
                    if self.lends_anew(process, *life) {
                        let pools: Vec<_> = self.units_of(receipt).into_keys().collect();
                        self.note_served(process, &asker, &pools);
                    }
                }
                let reply = self.written(process, answer);
                let machine = self.processes[process].machine;
                self.send_to_engine(machine, engine, call, reply);
            }
        }
    }

    /// The answer as it is sent to the engine. The remaining lifetime is computed at this moment.
    fn written(&self, process: ProcessIndex, answer: Answer) -> EngineReply {
        let now = self.clock_of(process).steady;
        let valid_for_ms = |life: Life| match self.mutation {
            Some(Mutation::PromiseIgnoresDrift) => {
                let stretched =
                    Timings { clock_drift_ppm: life.clock_drift_ppm, ..Timings::default() };
                life.ttl_ms.saturating_sub(stretched.stretch(now.since(life.from)))
            }
            Some(_) | None => life.valid_for_ms(now),
        };
        match answer {
            Answer::Granted { receipt, life }
                if self.mutation == Some(Mutation::RetryCountsAnew) && life.ttl_ms > 0 =>
            {
                EngineReply::Granted { receipt, valid_for_ms: life.ttl_ms }
            }
            Answer::Granted { receipt, life } => {
                EngineReply::Granted { receipt, valid_for_ms: valid_for_ms(life) }
            }
            Answer::Renewed { receipt, life } => {
                EngineReply::Renewed { receipt, valid_for_ms: valid_for_ms(life) }
            }
            Answer::Accepted | Answer::HandOver(_) => EngineReply::Accepted,
            Answer::Denied(denial) => EngineReply::Denied(denial),
        }
    }
}
