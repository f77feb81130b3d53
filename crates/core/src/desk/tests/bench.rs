//! A test bench for a desk. A real ledger and a real steward answer the desk at once, or not at
//! all.

use std::collections::BTreeMap;

use crate::desk::message::{
    Answer, CheckoutItem, Denial, Effect, FeatureUnits, HandOver, Life, Operation, Question,
    Reason, Ticket, Usage,
};
use crate::desk::{Desk, DeskConfig};
use crate::entitlement::{Date, LicenseSet};
use crate::id::{AllotmentId, CheckoutId, ClientId, Epoch, NodeId, PoolId, RequestId};
use crate::ledger::Replica;
use crate::ledger::tests::fixture::{self, CLUSTER, cluster, process};
use crate::receipt::{Receipt, ReceiptKey, ReceiptLine, ReceiptLines};
use crate::steward::Steward;
use crate::steward::message::{BeatRequest, Effect as StewardEffect, OpenRequest};
use crate::time::{Moment, Now, Timings};
use crate::usage::Counts;

/// 2026-11-25, noon. The ledger of the fixture starts on this day.
const WALL_MS: i64 = 1_795_608_000_000;

// Waits, by the default timings.

/// Longer than the pause between two heartbeats.
pub(super) const AFTER_HEARTBEAT_MS: u64 = 1_100;
/// Longer than a lease lasts without an acknowledged heartbeat.
pub(super) const AFTER_LEASE_MS: u64 = 11_000;
/// Longer than a checkout is held without a renewal: TTL(1+ρ), and one step of the expiry check.
pub(super) const AFTER_EXPIRY_MS: u64 = 30_400;

/// The desk of node 1, in the site east. Nodes 2 and 3 are members, in the site west.
pub(super) struct Bench {
    pub(super) desk: Desk,
    pub(super) replica: Replica,
    pub(super) steward: Steward,
    now: Now,
    last_ticket: Ticket,
    answers: BTreeMap<Ticket, Answer>,
    /// Whether the steward gets the desk's questions, and answers them.
    pub(super) is_connected: bool,
    /// Questions that were asked without a connection, and all questions to other nodes.
    pub(super) unanswered: Vec<Question>,
}

impl Bench {
    /// A desk without a catalog and without a lease.
    pub(super) fn unopened(sets: Vec<LicenseSet>) -> Self {
        let ledger = cluster(&[(1, "east"), (2, "west"), (3, "west")], sets);
        let now = Now { steady: Moment(1_000), wall_ms: WALL_MS };
        let mut replica = Replica::default();
        replica.install(ledger, now.steady);
        let config = DeskConfig { node: NodeId(1), site: "east".parse().unwrap(), units_max: None };
        Self {
            desk: Desk::new(config),
            replica,
            steward: Steward::new(now),
            now,
            last_ticket: 0,
            answers: BTreeMap::new(),
            is_connected: true,
            unanswered: Vec::new(),
        }
    }

    /// A desk with a lease, whose first heartbeat was acknowledged.
    pub(super) fn open(sets: Vec<LicenseSet>) -> Self {
        let mut bench = Self::unopened(sets);
        bench.give_catalog();
        bench.pass(20);
        assert!(bench.desk.status().lend_until.is_some(), "the desk may grant units");
        bench
    }

    /// Gives the desk the newest catalog of the ledger.
    pub(super) fn give_catalog(&mut self) {
        self.desk.on_catalog(self.now, self.replica.ledger.catalog());
        self.pump();
    }

    pub(super) fn now(&self) -> Now {
        self.now
    }

    pub(super) fn timings(&self) -> Timings {
        Timings::default()
    }

    /// Lets `ms` pass, and wakes the desk whenever it asks for that.
    pub(super) fn pass(&mut self, ms: u64) {
        let end = self.now.steady + ms;
        while self.desk.next_wake() <= end {
            let wake = self.desk.next_wake().max(self.now.steady + 1).min(end);
            self.set_time(wake);
            self.desk.on_tick(self.now);
            self.pump();
            if wake == end {
                break;
            }
        }
        self.set_time(end);
    }

    fn set_time(&mut self, steady: Moment) {
        let passed_ms = i64::try_from(steady.since(self.now.steady)).unwrap();
        self.now = Now { steady, wall_ms: self.now.wall_ms + passed_ms };
    }

    /// Moves both clocks forward by `ms` without waking the desk, as if its process had been
    /// paused.
    pub(super) fn jump(&mut self, ms: u64) {
        self.set_time(self.now.steady + ms);
    }

    /// Sets the wall clock forward by `ms`. The steady clock stays as it is.
    pub(super) fn jump_wall(&mut self, ms: i64) {
        self.now.wall_ms += ms;
    }

    pub(super) fn ticket(&mut self) -> Ticket {
        self.last_ticket += 1;
        self.last_ticket
    }

    pub(super) fn ask(&mut self, item: CheckoutItem) -> Ticket {
        let ticket = self.ticket();
        self.desk.handle_checkout(self.now, item, ticket);
        self.pump();
        ticket
    }

    pub(super) fn checkout(&mut self, request: u64, lines: &[(&str, u64)]) -> Ticket {
        self.ask(item(request, lines))
    }

    /// Requests a checkout that must be granted at once. Returns its receipt.
    pub(super) fn granted(&mut self, request: u64, lines: &[(&str, u64)]) -> Vec<u8> {
        let ticket = self.checkout(request, lines);
        match self.answer(ticket) {
            Some(Answer::Granted { receipt, .. }) => receipt.clone(),
            other => panic!("request {request}: {other:?}"),
        }
    }

    /// Shows a receipt that is `age_ms` old, to renew its checkout.
    pub(super) fn renew(&mut self, receipt: &[u8], age_ms: u64) -> Ticket {
        self.renew_with(receipt, age_ms, &Usage::default())
    }

    pub(super) fn renew_with(&mut self, receipt: &[u8], age_ms: u64, usage: &Usage) -> Ticket {
        let ticket = self.ticket();
        self.desk.handle_renew(self.now, ClientId::ANYONE, receipt, age_ms, usage, ticket);
        self.pump();
        ticket
    }

    /// All usage of a feature that was counted so far.
    pub(super) fn used(&mut self, feature: &str) -> Counts {
        let taken = self.desk.take_usage();
        self.desk.put_back_usage(&taken);
        taken.of(&feature.parse().unwrap())
    }

    /// A renewal that must succeed at once. Returns the new lifetime.
    pub(super) fn renewed(&mut self, receipt: &[u8]) -> Life {
        let ticket = self.renew(receipt, 1);
        match self.answer(ticket) {
            Some(Answer::Renewed { life, .. }) => *life,
            other => panic!("not renewed: {other:?}"),
        }
    }

    pub(super) fn checkin(&mut self, receipt: &[u8]) -> Ticket {
        self.checkin_with(receipt, &Usage::default())
    }

    pub(super) fn checkin_with(&mut self, receipt: &[u8], usage: &Usage) -> Ticket {
        let ticket = self.ticket();
        self.desk.handle_checkin(self.now, ClientId::ANYONE, receipt, usage, ticket);
        // A check-in can free units. Then a tick is due at once.
        if self.desk.next_wake() <= self.now.steady {
            self.desk.on_tick(self.now);
        }
        self.pump();
        ticket
    }

    /// Node `to` asks for a checkout, because the engine shows the receipt there.
    pub(super) fn hand_over(&mut self, receipt: &[u8], to: u64) -> Ticket {
        let ticket = self.ticket();
        self.desk.handle_hand_over(self.now, receipt, NodeId(to), ticket);
        self.pump();
        ticket
    }

    /// Another node answers the desk's request for a checkout. `None`: it can't be reached.
    pub(super) fn answer_hand_over(&mut self, checkout: CheckoutId, answer: Option<HandOver>) {
        self.desk.on_hand_over(self.now, checkout, answer);
        self.pump();
    }

    pub(super) fn answer(&self, ticket: Ticket) -> Option<&Answer> {
        self.answers.get(&ticket)
    }

    pub(super) fn denial(&self, ticket: Ticket) -> Denial {
        match self.answer(ticket) {
            Some(Answer::Denied(denial)) => denial.clone(),
            other => panic!("not denied: {other:?}"),
        }
    }

    /// Another node opens a lease and draws from a pool.
    pub(super) fn draw_at(&mut self, node: u64, pool: PoolId, units: u64) -> AllotmentId {
        let mut ledger = self.replica.ledger.clone();
        if !ledger.view(NodeId(node)).live {
            fixture::opened(&mut ledger, node, 9);
        }
        let allotment = fixture::drawn(&mut ledger, node, pool, units);
        self.replica.ledger = ledger;
        allotment
    }

    /// Ends the lease of a node in the ledger.
    pub(super) fn freeze(&mut self, node: u64) {
        fixture::freeze(&mut self.replica.ledger, node);
    }

    /// An operation that was not answered reaches the steward after all, and is answered.
    pub(super) fn operation_answered(&mut self, asked: &Operation) {
        self.reach_steward(&Question::Operate(asked.clone()));
    }

    /// A question that was not answered reaches the steward after all, and is answered.
    pub(super) fn reach_steward(&mut self, question: &Question) {
        self.ask_steward(question);
        self.pump();
    }

    /// Performs the desk's effects until none is left, and checks the desk's invariants.
    pub(super) fn pump(&mut self) {
        loop {
            let effects = self.desk.take_effects();
            if effects.is_empty() {
                assert_eq!(self.desk.check(), Ok(()));
                return;
            }
            for effect in effects {
                match effect {
                    Effect::Answer { ticket, answer } => {
                        let before = self.answers.insert(ticket, answer);
                        assert_eq!(before, None, "each request is answered once");
                    }
                    Effect::Ask(question) if self.is_connected && !is_for_a_node(&question) => {
                        self.ask_steward(&question);
                    }
                    Effect::Ask(question) => self.unanswered.push(question),
                }
            }
        }
    }

    fn ask_steward(&mut self, question: &Question) {
        let (now, node) = (self.now, NodeId(1));
        match question {
            Question::Open { after } => {
                let request =
                    OpenRequest { node, process: process(1), after: *after, gone: Vec::new() };
                self.steward.handle_open(now, &self.replica, request, 1);
            }
            Question::Beat { epoch, seq, heard, since, report } => {
                let (epoch, seq, heard, report) = (*epoch, *seq, *heard, report.clone());
                let applied = Some(self.replica.ledger.checkpoint());
                let since = *since;
                let request =
                    BeatRequest { node, epoch, seq, heard, since, applied, report: *report };
                self.steward.handle_beat(now, &self.replica, request, 1);
                let gathered = Now { steady: now.steady + 50, ..now };
                self.steward.on_tick(gathered, &self.replica);
            }
            Question::Operate(operation) => {
                self.steward.handle_operate(&self.replica, node, operation.clone(), 1);
            }
            Question::HandOver { .. } | Question::PassCheckin { .. } => {
                panic!("not for the steward: {question:?}")
            }
        }
        loop {
            let effects = self.steward.take_effects();
            if effects.is_empty() {
                return;
            }
            for answered in effects {
                match answered {
                    StewardEffect::Propose { token, commands } => {
                        let outcomes = self.replica.apply(now.steady, &commands);
                        self.steward.on_proposed(now, &self.replica, token, Some(&outcomes));
                    }
                    StewardEffect::Recall { node, recalls } => {
                        let pools: Vec<PoolId> = recalls.iter().map(|it| it.pool).collect();
                        self.steward.on_recalled(node, &pools, None);
                    }
                    StewardEffect::Reply { reply, .. } => {
                        self.desk.on_reply(self.now, question.asked(), reply);
                    }
                }
            }
        }
    }

    /// The last of the operations that were not answered.
    pub(super) fn unanswered_operation(&self) -> Operation {
        let operations = self.unanswered.iter().rev().find_map(|question| {
            if let Question::Operate(asked) = question { Some(asked.clone()) } else { None }
        });
        operations.expect("an operation was sent")
    }
}

fn is_for_a_node(question: &Question) -> bool {
    matches!(question, Question::HandOver { .. } | Question::PassCheckin { .. })
}

/// A request for units of these features. `request` becomes the request id.
pub(super) fn item(request: u64, lines: &[(&str, u64)]) -> CheckoutItem {
    let line = |(feature, units): &(&str, u64)| FeatureUnits {
        feature: feature.parse().unwrap(),
        units: *units,
    };
    CheckoutItem {
        request: RequestId(u128::from(request).to_be_bytes()),
        client: ClientId(request % 3),
        lines: lines.iter().map(line).collect(),
        wait_ms: 0,
        engine_build: None,
    }
}

/// The same request, but the engine waits for up to `wait_ms`.
pub(super) fn waiting(wait_ms: u64, item: CheckoutItem) -> CheckoutItem {
    CheckoutItem { wait_ms, ..item }
}

/// The same request of an engine that was built on `day`.
pub(super) fn built(day: &str, item: CheckoutItem) -> CheckoutItem {
    CheckoutItem { engine_build: Some(day.parse::<Date>().unwrap()), ..item }
}

/// A denial that names a feature, its units in use and its entitled units.
pub(super) fn denial_of(reason: Reason, feature: &str, in_use: u64, entitled: u64) -> Denial {
    let feature = Some(feature.parse().unwrap());
    Denial { feature, units_in_use: in_use, units_entitled: entitled, ..reason.into() }
}

/// A denial that names only the reason.
pub(super) fn plain(reason: Reason) -> Denial {
    reason.into()
}

/// The client of all receipts that [`receipt_of`] makes.
pub(super) const CLIENT: ClientId = ClientId(77);

/// The receipt of a checkout that node `node` has granted as number `counter` of this epoch.
pub(super) fn receipt_of(node: u64, epoch: Epoch, counter: u64, lines: &[ReceiptLine]) -> Vec<u8> {
    let checkout = CheckoutId::of(epoch, counter);
    let lines = ReceiptLines::new(lines.to_vec()).unwrap();
    let receipt =
        Receipt { checkout, node: NodeId(node), epoch, issued_ms: 5, client: CLIENT, lines };
    receipt.seal(&receipt_key())
}

/// The receipt that another node made when the checkout continued there.
pub(super) fn moved_to(it: &Receipt, node: NodeId, epoch: Epoch, lines: &[ReceiptLine]) -> Vec<u8> {
    let lines = ReceiptLines::new(lines.to_vec()).unwrap();
    Receipt { node, epoch, lines, ..it.clone() }.seal(&receipt_key())
}

pub(super) fn read(receipt: &[u8]) -> Receipt {
    Receipt::open(receipt, &receipt_key()).unwrap()
}

fn receipt_key() -> ReceiptKey {
    ReceiptKey::new(CLUSTER, &[3; 32])
}
