//! The desks of all nodes, and the messages between them.

use std::collections::BTreeMap;

use leasehold_core::desk::message::{
    Answer as DeskAnswer, Asked, Effect, Operation, Question, Recall, Reply, Ticket,
};
use leasehold_core::desk::{Desk, DeskConfig};
use leasehold_core::id::{NodeId, PoolId, ProcessId};
use leasehold_core::steward::message::{BeatRequest, OpenRequest};

use super::engines::CallNumber;
use super::world::{Event, MESSAGE_MS, World, node_id, parsed};

/// How long a node waits for the answer of another node whose machine is off.
const PEER_CALL_MS: u64 = 700;

/// One process of a node. Messages for an earlier process of this node are lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) node: usize,
    run: u8,
}

pub(super) struct Node {
    /// `None` while the node does not run.
    pub(super) desk: Option<Desk>,
    run: u8,
    /// Whether the machine is off. Then requests get no answer at all, instead of a refused
    /// connection.
    pub(super) is_off: bool,
    pub(super) tickets: BTreeMap<Ticket, ReplyTo>,
    next_wake: u64,
}

/// The sender of a request to a desk, who gets the answer.
#[derive(Clone, Debug)]
pub(super) enum ReplyTo {
    Engine(CallNumber, usize),
    Peer(Place, Asked),
}

impl Node {
    pub(super) fn new(_: usize) -> Self {
        Self { desk: None, run: 0, is_off: false, tickets: BTreeMap::new(), next_wake: 0 }
    }
}

impl World {
    pub(super) fn place(&self, node: usize) -> Place {
        Place { node, run: self.nodes[node].run }
    }

    fn is_there(&self, place: Place) -> bool {
        self.place(place.node) == place && self.nodes[place.node].desk.is_some()
    }

    /// Switches off the machine of a node.
    pub(super) fn die(&mut self, node: usize) {
        self.nodes[node].desk = None;
        self.nodes[node].is_off = true;
        self.nodes[node].tickets.clear();
    }

    /// Stops a node in order: it gives up its lease and ends. Requests of engines are refused from
    /// then on.
    pub(super) fn stop(&mut self, node: usize) {
        let (now, place) = (self.now(), self.place(node));
        let close = self.nodes[node].desk.as_mut().and_then(|desk| desk.retire(now));
        self.settle(place);
        self.nodes[node].desk = None;
        self.nodes[node].tickets.clear();
        if let Some(close) = close {
            self.push(5, Event::Committed(u64::MAX, vec![close]));
        }
    }

    pub(super) fn start(&mut self, node: usize) {
        let now = self.now();
        let at = &mut self.nodes[node];
        (at.run, at.is_off) = (at.run + 1, false);
        let mut desk =
            Desk::new(DeskConfig { node: node_id(node), site: parsed("east"), units_max: None });
        desk.on_catalog(now, self.replica.ledger.catalog());
        at.desk = Some(desk);
        at.next_wake = 0;
        let place = self.place(node);
        self.settle(place);
    }

    pub(super) fn with_desk<R>(
        &mut self,
        place: Place,
        work: impl FnOnce(&mut Desk) -> R,
    ) -> Option<R> {
        if !self.is_there(place) {
            return None;
        }
        let result = self.nodes[place.node].desk.as_mut().map(work);
        self.settle(place);
        result
    }

    pub(super) fn ticket(&mut self, node: usize, reply_to: ReplyTo) -> Ticket {
        self.last_ticket += 1;
        self.nodes[node].tickets.insert(self.last_ticket, reply_to);
        self.last_ticket
    }

    /// Performs what the desk wants done, and sets its next wake.
    pub(super) fn settle(&mut self, place: Place) {
        loop {
            let Some(desk) = &mut self.nodes[place.node].desk else { return };
            let effects = desk.take_effects();
            if effects.is_empty() {
                break;
            }
            for effect in effects {
                self.perform(place, effect);
            }
        }
        let now_ms = self.now_ms;
        let node = &mut self.nodes[place.node];
        let Some(desk) = &node.desk else { return };
        let broken = desk.check().err();
        let wake = desk.next_wake().0.max(now_ms + 1);
        if node.next_wake <= now_ms || wake < node.next_wake {
            node.next_wake = wake;
            self.push(wake.saturating_sub(now_ms).min(1_000_000), Event::NodeWakes(place));
        }
        if let Some(broken) = broken {
            self.violate(format!("the books of node {}: {broken}", place.node));
        }
    }

    pub(super) fn on_node_wake(&mut self, place: Place) {
        let now = self.now();
        self.with_desk(place, |desk| {
            if desk.next_wake() <= now.steady {
                desk.on_tick(now);
            }
        });
    }

    fn perform(&mut self, place: Place, effect: Effect) {
        match effect {
            Effect::Answer { ticket, answer } => self.on_desk_answer(place, ticket, answer),
            Effect::Ask(question) => self.ask(place, question),
        }
    }

    fn ask(&mut self, place: Place, question: Question) {
        let asked = question.asked();
        match question {
            Question::Open { .. } | Question::Beat { .. } | Question::Operate(_) => {
                self.push(MESSAGE_MS, Event::AtSteward(place, question));
            }
            Question::HandOver { from, receipt, .. } => {
                self.count_hand_over();
                let to = self.place(index_of(from));
                match &self.nodes[to.node] {
                    Node { desk: Some(_), .. } => {
                        self.push(MESSAGE_MS, Event::AtPeer(place, asked, to, receipt));
                    }
                    Node { is_off: true, .. } => {
                        self.push(PEER_CALL_MS, Event::Replied(place, asked, Reply::Unknown));
                    }
                    Node { .. } => {
                        self.push(MESSAGE_MS, Event::Replied(place, asked, Reply::Unknown));
                    }
                }
            }
            Question::PassCheckin { to, receipt, .. } => {
                let (now, to) = (self.now(), self.place(index_of(to)));
                if !self.is_there(to) {
                    self.push(PEER_CALL_MS, Event::Replied(place, asked, Reply::Unknown));
                    return;
                }
                let ticket = self.ticket(to.node, ReplyTo::Peer(place, asked));
                self.with_desk(to, |desk| desk.handle_passed_checkin(now, &receipt, ticket));
            }
        }
    }

    fn on_desk_answer(&mut self, place: Place, ticket: Ticket, answer: DeskAnswer) {
        match self.nodes[place.node].tickets.remove(&ticket) {
            Some(ReplyTo::Engine(call, item)) => self.answer_engine(call, item, answer),
            Some(ReplyTo::Peer(asker, asked)) => {
                self.push(MESSAGE_MS, Event::Replied(asker, asked, Reply::of_desk(&answer)));
            }
            None => {}
        }
    }

    pub(super) fn ask_steward(&mut self, place: Place, question: Question) {
        let (now, node) = (self.now(), node_id(place.node));
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        self.waiting.insert(ticket, (place, question.asked()));
        match question {
            Question::Open { after } => {
                let process =
                    |run: u8| ProcessId((u128::from(node.0) << 8 | u128::from(run)).to_be_bytes());
                let gone = (1..place.run).map(process).collect();
                let request = OpenRequest { node, process: process(place.run), after, gone };
                self.steward.handle_open(now, &self.replica, request, ticket);
            }
            Question::Beat { epoch, seq, heard, since, report } => {
                let applied = Some(self.replica.ledger.checkpoint());
                let request =
                    BeatRequest { node, epoch, seq, heard, since, applied, report: *report };
                self.steward.handle_beat(now, &self.replica, request, ticket);
            }
            Question::Operate(operation) => {
                self.count_reclaims(&operation);
                self.steward.handle_operate(&self.replica, node, operation, ticket);
            }
            Question::HandOver { .. } | Question::PassCheckin { .. } => {}
        }
        self.perform_for_steward();
    }

    fn count_hand_over(&mut self) {
        let second = self.now_ms / 1_000;
        let (last, count) = self.hand_overs;
        let count = if last == second { count + 1 } else { 1 };
        self.hand_overs = (second, count);
        self.shown.hand_overs += 1;
        self.shown.most_hand_overs = self.shown.most_hand_overs.max(count);
    }

    fn count_reclaims(&mut self, operation: &Operation) {
        use leasehold_core::ledger::command::Action;
        let is_reclaim = |it: &&Action| matches!(it, Action::Reclaim { .. });
        self.shown.reclaims += operation.actions.iter().filter(is_reclaim).count() as u64;
    }

    pub(super) fn on_reply(&mut self, place: Place, asked: Asked, reply: Reply) {
        let now = self.now();
        self.with_desk(place, |desk| desk.on_reply(now, asked, reply));
    }

    pub(super) fn recall(
        &mut self,
        node: NodeId,
        recalls: &[Recall],
    ) -> Option<Vec<(PoolId, u64)>> {
        let (now, place) = (self.now(), self.place(index_of(node)));
        self.with_desk(place, |desk| desk.handle_recall(now, recalls))
    }

    pub(super) fn on_asked_by_peer(
        &mut self,
        asker: Place,
        asked: Asked,
        place: Place,
        receipt: &[u8],
    ) {
        let now = self.now();
        if !self.is_there(place) {
            self.push(MESSAGE_MS, Event::Replied(asker, asked, Reply::Unknown));
            return;
        }
        let ticket = self.ticket(place.node, ReplyTo::Peer(asker, asked));
        self.with_desk(place, |desk| {
            desk.handle_hand_over(now, receipt, node_id(asker.node), ticket);
        });
    }

    pub(super) fn look_at_ledger(&mut self, place: Place) {
        let now = self.now();
        if !self.is_there(place) {
            return;
        }
        let Some(covered) = self.nodes[place.node].desk.as_ref().map(Desk::covered_version) else {
            return;
        };
        let view = self.replica.ledger.view_since(node_id(place.node), covered);
        self.with_desk(place, |desk| desk.on_view(now, &view));
    }
}

fn index_of(node: NodeId) -> usize {
    usize::try_from(node.0).unwrap_or(1) - 1
}
