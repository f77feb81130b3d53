//! The [`Desk`] with its mailbox and its agenda: all that is needed to answer requests.
//!
//! One thread at a time works here. Mostly that is the thread that has read an engine's request. It
//! leaves timers, the ledger's news and questions to other nodes to the actor's own thread.

use leasehold_actor::Inbox;
use leasehold_clock::Clock;
use leasehold_core::desk::Desk;
use leasehold_core::desk::message::{Answer, Asked, Effect, Question, Reason, Reply, Ticket};
use leasehold_core::id::ClientId;
use leasehold_core::time::{Moment, Now};
use tokio::sync::watch;

use super::agenda::Agenda;
use super::batches::Batches;
use super::handle::{Checkin, DeskRequest, Item, MAILBOX_CAPACITY, Renewal};
use super::names::ClientNames;
use crate::actors::now;

/// The items of one turn: a tenth of a millisecond's work. The actor's own thread waits for one turn.
const ITEMS_PER_TURN: usize = 64;
/// How often to check whether callers still wait. Units that become free in between may go to one that
/// has gone.
const ASKERS_MS: u64 = 20;

pub(crate) struct Workplace {
    pub(super) desk: Desk,
    pub(super) names: ClientNames,
    /// What the desk wants to ask others. The actor's own thread sends it.
    pub(super) questions: Vec<Question>,
    /// When the actor's own thread will wake by itself.
    pub(super) wakes_at: Moment,
    /// Has changed if the ledger has news that the desk has not seen.
    pub(super) applied: watch::Receiver<u64>,
    inbox: Inbox<DeskRequest>,
    clock: Clock,
    batches: Batches,
    agenda: Agenda<Work>,
    askers_due: Moment,
    /// Requests that a caller has found in the mailbox, and that may take long.
    set_aside: Vec<DeskRequest>,
}

enum Work {
    Item(Ticket, Item),
    /// What another node said of a checkout.
    Reply(Asked, Reply),
}

impl Workplace {
    pub(super) fn new(
        desk: Desk,
        inbox: Inbox<DeskRequest>,
        clock: Clock,
        applied: watch::Receiver<u64>,
    ) -> Self {
        Self {
            desk,
            names: ClientNames::default(),
            questions: Vec::new(),
            wakes_at: Moment::default(),
            applied,
            inbox,
            clock,
            batches: Batches::default(),
            agenda: Agenda::new(),
            askers_due: Moment::default(),
            set_aside: Vec::new(),
        }
    }

    /// Works one turn on a caller's thread. Returns whether the actor's own thread has to go on.
    pub(super) fn work_for_caller(&mut self) -> bool {
        // An engine must not be told something that this node's ledger has outdated. And the caller's
        // client is charged for this time, so it does not work off what others have left.
        if self.applied.has_changed().unwrap_or(true) || self.has_work() {
            return true;
        }
        self.work_one_turn(|request| matches!(request, DeskRequest::Items { .. }));
        self.has_work() || !self.questions.is_empty() || self.desk.next_wake() < self.wakes_at
    }

    pub(super) fn has_work(&self) -> bool {
        !self.agenda.is_empty() || !self.set_aside.is_empty()
    }

    pub(super) fn add_reply(&mut self, asked: Asked, reply: Reply) {
        self.agenda.add_running(ClientId::ANYONE, Work::Reply(asked, reply));
    }

    /// Works one turn on the actor's own thread.
    pub(super) fn work_for_all(&mut self) {
        for request in std::mem::take(&mut self.set_aside) {
            self.handle(request);
        }
        self.work_one_turn(|_| true);
    }

    fn work_one_turn(&mut self, takes: fn(&DeskRequest) -> bool) {
        // All requests go on the agenda first, so that each takes turns with the others. Other threads
        // may refill the mailbox meanwhile, so this needs an end.
        for _ in 0..MAILBOX_CAPACITY {
            let Some(request) = self.inbox.try_next() else { break };
            if takes(&request) { self.handle(request) } else { self.set_aside.push(request) }
        }
        let now = now(&self.clock);
        self.forget_askers_if_due(now);
        for _ in 0..ITEMS_PER_TURN {
            let Some(work) = self.agenda.next() else { break };
            let is_reply = matches!(work, Work::Reply(..));
            self.work_on(now, work);
            // With each reply, the desk would check another thousand of them.
            if is_reply && self.desk.has_due_checkouts(now) {
                break;
            }
        }
        self.perform_effects();
    }

    fn forget_askers_if_due(&mut self, now: Now) {
        if self.askers_due <= now.steady {
            self.askers_due = now.steady + ASKERS_MS;
            if self.batches.are_any_abandoned() {
                self.desk.forget_askers(now, |ticket| self.batches.is_abandoned(ticket));
            }
        }
    }

    fn handle(&mut self, request: DeskRequest) {
        match request {
            DeskRequest::Items { client, name, items, share, reply } => {
                name.into_iter().for_each(|name| self.names.note(client, name));
                let first = self.batches.open(items.len(), share, reply);
                for (item, ticket) in items.into_iter().zip(first..) {
                    let is_new = matches!(item, Item::Checkout(_) | Item::Malformed(_));
                    let work = Work::Item(ticket, item);
                    if is_new {
                        self.agenda.add_new(client, work);
                    } else {
                        self.agenda.add_running(client, work);
                    }
                }
            }
            DeskRequest::Recall { recalls, reply } => {
                reply.send(self.desk.handle_recall(now(&self.clock), &recalls));
            }
            DeskRequest::Retire { reply } => reply.send(self.desk.retire(now(&self.clock))),
            DeskRequest::Status { reply } => reply.send(self.desk.status()),
            DeskRequest::ReadBook { from, reply } => reply.send(self.desk.read_book(from)),
            DeskRequest::Denials { reply } => reply.send(self.desk.denied_checkouts()),
            DeskRequest::Names { clients, reply } => {
                reply.send(clients.into_iter().map(|client| self.names.get(client)).collect());
            }
            DeskRequest::Outlook { wanted, build, reply } => {
                reply.send(self.desk.outlook(now(&self.clock), &wanted, build));
            }
            DeskRequest::AssignWork { reports, share, reply } => {
                let now = now(&self.clock);
                let assigned = reports.into_iter().map(|Checkin { by, receipt, usage }| {
                    self.desk.assign_work(now, by, &receipt, &usage)
                });
                reply.send(assigned.collect());
                drop(share);
            }
            DeskRequest::TakeUsage { reply } => {
                let taken = (self.desk.take_usage(), self.desk.take_checked_in());
                if let Err((usage, _)) = reply.try_send(taken) {
                    self.desk.put_back_usage(&usage);
                }
            }
            DeskRequest::RememberCheckedIn(before) => {
                self.desk.remember_checked_in(now(&self.clock), before);
            }
        }
    }

    fn work_on(&mut self, now: Now, work: Work) {
        match work {
            // The caller has gone. A check-in is done anyway.
            Work::Item(ticket, Item::Checkout(_) | Item::Renew(_))
                if self.batches.is_abandoned(ticket) =>
            {
                self.batches.answer(ticket, Answer::Denied(Reason::NotReady.into()));
            }
            Work::Item(ticket, Item::Checkout(item)) => {
                self.desk.handle_checkout(now, item, ticket);
            }
            Work::Item(ticket, Item::Malformed(denial)) => {
                self.desk.handle_malformed(denial, ticket);
            }
            Work::Item(ticket, Item::Renew(Renewal { by, receipt, age_ms, usage })) => {
                self.desk.handle_renew(now, by, &receipt, age_ms, &usage, ticket);
            }
            Work::Item(ticket, Item::Checkin(Checkin { by, receipt, usage })) => {
                self.desk.handle_checkin(now, by, &receipt, &usage, ticket);
            }
            Work::Item(ticket, Item::PassedCheckin { receipt }) => {
                self.desk.handle_passed_checkin(now, &receipt, ticket);
            }
            Work::Item(ticket, Item::HandOver { receipt, to }) => {
                self.desk.handle_hand_over(now, &receipt, to, ticket);
            }
            Work::Reply(asked, reply) => self.desk.on_reply(now, asked, reply),
        }
    }

    /// Sends answers, and keeps questions for the actor's own thread.
    pub(super) fn perform_effects(&mut self) {
        while let Some(effect) = self.desk.next_effect() {
            match effect {
                Effect::Answer { ticket, answer } => self.answer(ticket, answer),
                Effect::Ask(question) => self.questions.push(question),
            }
        }
    }

    fn answer(&mut self, ticket: Ticket, answer: Answer) {
        for unheard in self.batches.answer(ticket, answer) {
            if let Answer::Granted { receipt, .. } = unheard {
                self.desk.on_unheard(now(&self.clock), &receipt);
            }
        }
    }
}
