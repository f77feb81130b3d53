//! The desk actor: feeds the node's [`Desk`] and performs its effects.
//!
//! A request of many items is one message; its answers are gathered by ticket and sent together. It is
//! handled in turns of some items: between them leases are renewed. In a node the actor has a thread,
//! on which its beats travel, too; whatever else it asks of others is done by the node's other threads.

mod agenda;
mod batches;
pub mod handle;
mod names;
pub(crate) mod peer_calls;

use std::future::ready;
use std::iter::repeat;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use leasehold_actor::{BoxError, CancellationToken};
use leasehold_clock::Clock;
use leasehold_core::desk::message::{
    Answer, Asked, ConnectionUse, DeskReport, Effect, OpenAnswer, Opening, Question, Reason, Reply,
    Ticket,
};
use leasehold_core::desk::{Desk, DeskConfig};
use leasehold_core::id::{ClientId, NodeId, ProcessId};
use leasehold_core::steward::message::{BeatRequest, OpenRequest};
use leasehold_core::time::{Moment, Now};
use tokio::runtime::Handle;
use tokio::task::{JoinSet, yield_now};

use crate::actors::reach::Reach;
use crate::actors::{now, wake_at};
use crate::tls::Budget;
use agenda::Agenda;
use batches::Batches;
pub use handle::{Checkin, DeskHandle, DeskInbox, NamedClient, Renewal, desk_mailbox};
use handle::{DeskRequest, Item};
pub use names::ClientName;
use names::ClientNames;
use peer_calls::{PeerCall, PeerCalls};

/// Items that are handled before everything else gets its turn: a tenth of a millisecond's work, and
/// the connection on which the lease is renewed is looked at for less than a hundredth of that.
const ITEMS_PER_TURN: usize = 64;

/// Writes down that this process has opened a lease.
pub type RecordOpened =
    Arc<dyn Fn(ProcessId) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>;

/// Who this desk's process is.
#[derive(Clone)]
pub struct DeskIdentity {
    pub desk: DeskConfig,
    pub process: ProcessId,
    /// The processes before this one that are certainly gone.
    pub gone: Vec<ProcessId>,
    /// Its ledger was set back to an earlier state.
    pub was_restored: bool,
    pub record_opened: RecordOpened,
}

pub struct DeskTask {
    inbox: DeskInbox,
    desk: Desk,
    identity: DeskIdentity,
    clock: Clock,
    reach: Reach,
    /// Does what must not keep the lease waiting.
    others: Handle,
    batches: Batches,
    agenda: Agenda<Work>,
    names: ClientNames,
    /// Since everything else had its turn.
    handled: usize,
    peer_calls: PeerCalls<(Asked, Bytes)>,
    completions: JoinSet<Completion>,
    askers_due: Moment,
    status_due: Moment,
    /// The places for engines' connections. `None` in simulations, which have no listener.
    places: Option<Budget>,
}

enum Work {
    Item(Ticket, Item),
    /// What another node said of a checkout.
    Reply(Asked, Reply),
}

/// What came of an effect.
enum Completion {
    Replied(Asked, Reply),
    Called { to: (NodeId, PeerCall), asked: Vec<Asked>, replies: Option<Vec<Reply>> },
    Recorded,
}

/// Whether those who asked are still there is looked at this often: units that come free meanwhile may
/// go to one who has gone.
const ASKERS_MS: u64 = 20;

/// The observable state is published this often; making it visits every pool.
const STATUS_MS: u64 = 500;

impl DeskTask {
    /// To be made in the runtime that does the node's other work.
    #[must_use]
    pub fn new(inbox: DeskInbox, identity: DeskIdentity, clock: Clock, reach: Reach) -> Self {
        let mut desk = Desk::new(identity.desk.clone());
        if identity.was_restored {
            desk.on_restored(now(&clock));
        }
        Self {
            inbox,
            desk,
            identity,
            clock,
            reach,
            others: Handle::current(),
            batches: Batches::default(),
            agenda: Agenda::new(),
            names: ClientNames::default(),
            handled: 0,
            peer_calls: PeerCalls::new(),
            completions: JoinSet::new(),
            askers_due: Moment::default(),
            status_due: Moment::default(),
            places: None,
        }
    }

    /// Has the desk report how many connections of engines there are, and how many more can be
    /// accepted.
    pub fn report_connections(&mut self, places: Budget) {
        self.places = Some(places);
    }

    /// # Errors
    /// If a task of an effect panicked.
    pub async fn run(mut self, stop: CancellationToken) -> Result<(), BoxError> {
        let mut applied = self.reach.consensus.subscribe_applied();
        applied.mark_changed();
        loop {
            self.tick_if_due();
            self.perform_effects();
            // What was done may have made something due.
            let wake = wake_at(now(&self.clock), self.next_wake());
            if self.handled >= ITEMS_PER_TURN {
                self.handled = 0;
                yield_now().await;
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                Some(completion) = self.completions.join_next() => self.on_completion(completion?),
                changed = applied.changed() => {
                    changed?;
                    self.on_applied();
                }
                () = ready(()), if !self.agenda.is_empty() => self.work_one_turn(),
                request = self.inbox.inbox.next() => {
                    let Some(request) = request else {
                        // Everybody who could ask has stopped; this actor's turn comes.
                        stop.cancelled().await;
                        return Ok(());
                    };
                    self.handle(request);
                    self.work_one_turn();
                }
                () = tokio::time::sleep_until(wake) => {}
            }
        }
    }

    /// Between any two requests, and not only when none waits: a lease must not end because engines
    /// ask without a pause.
    fn tick_if_due(&mut self) {
        let now = now(&self.clock);
        if self.askers_due <= now.steady {
            self.askers_due = now.steady + ASKERS_MS;
            if self.batches.are_any_abandoned() {
                self.desk.forget_askers(now, |ticket| self.batches.is_abandoned(ticket));
            }
        }
        if self.next_wake() <= now.steady {
            self.desk.on_tick(now);
            self.publish_status(now);
        }
    }

    fn next_wake(&self) -> Moment {
        self.desk.next_wake().min(self.status_due)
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
                let assigned = reports.into_iter().map(|Checkin { by, receipt, usage }| {
                    self.desk.assign_work(by, &receipt, &usage)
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

    fn work_one_turn(&mut self) {
        // Each has its turn among all that have come, and not behind them.
        while let Some(request) = self.inbox.inbox.try_next() {
            self.handle(request);
        }
        let now = now(&self.clock);
        for _ in 0..ITEMS_PER_TURN {
            let Some(work) = self.agenda.next() else { break };
            self.handled += 1;
            match work {
                // Who asked has gone. A checkout that is given back ends all the same.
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
    }

    fn perform_effects(&mut self) {
        loop {
            let effects = self.desk.take_effects();
            if effects.is_empty() {
                break;
            }
            effects.into_iter().for_each(|effect| self.perform(effect));
        }
        self.send_errands();
        if let Some(discarded) = self.desk.take_discarded() {
            self.others.spawn_blocking(move || drop(discarded));
        }
    }

    fn perform(&mut self, effect: Effect) {
        match effect {
            Effect::Answer { ticket, answer } => {
                for unheard in self.batches.answer(ticket, answer) {
                    if let Answer::Granted { receipt, .. } = unheard {
                        self.desk.on_unheard(now(&self.clock), &receipt);
                    }
                }
            }
            Effect::Ask(question) => self.ask(question),
        }
    }

    fn ask(&mut self, question: Question) {
        let (node, reach) = (self.identity.desk.node, self.reach.clone());
        let asked = question.asked();
        match question {
            Question::Open { after } => {
                let DeskIdentity { process, gone, .. } = self.identity.clone();
                let request = OpenRequest { node, process, after, gone };
                self.completions.spawn(async move {
                    let answer = reach.open(request).await;
                    Completion::Replied(asked, answer.map_or(Reply::Unknown, Reply::Open))
                });
            }
            Question::Beat { epoch, seq, heard, since, mut report } => {
                reach.observations.complete(now(&self.clock).steady, &mut report);
                // Of this very node's ledger, not of a view that the leader sent.
                let applied =
                    Some(self.reach.consensus.read(|replica| replica.ledger.checkpoint()));
                let connections = self.places.as_ref().map(|places| {
                    let (open, room) = places.usage();
                    ConnectionUse { open: open as u64, room: room as u64 }
                });
                let report = DeskReport { connections, ..*report };
                let request = BeatRequest { node, epoch, seq, heard, since, applied, report };
                self.completions.spawn(async move {
                    let answer = reach.beat(request).await;
                    Completion::Replied(asked, answer.map_or(Reply::Unknown, Reply::Beat))
                });
            }
            Question::Operate(operation) => {
                let operated = async move {
                    let answer = reach.operate(operation).await;
                    Completion::Replied(asked, answer.map_or(Reply::Unknown, Reply::Operated))
                };
                self.completions.spawn_on(operated, &self.others);
            }
            Question::HandOver { from, receipt, .. } => {
                self.add_peer_call((from, PeerCall::HandOver), asked, receipt);
            }
            Question::PassCheckin { to, receipt, .. } => {
                self.add_peer_call((to, PeerCall::Checkin), asked, receipt);
            }
        }
    }

    fn add_peer_call(&mut self, to: (NodeId, PeerCall), asked: Asked, receipt: Vec<u8>) {
        let refused = self.peer_calls.add(to, (asked, receipt.into()));
        if refused.is_some() {
            self.agenda.add_running(ClientId::ANYONE, Work::Reply(asked, Reply::Unknown));
        }
    }

    fn send_errands(&mut self) {
        while let Some((to, peer_calls)) = self.peer_calls.next_call() {
            let reach = self.reach.clone();
            let (asked, receipts) = peer_calls.into_iter().unzip();
            let called = async move {
                let replies = reach.run_errand(to, receipts).await;
                Completion::Called { to, asked, replies }
            };
            self.completions.spawn_on(called, &self.others);
        }
    }

    fn on_completion(&mut self, completion: Completion) {
        let now = now(&self.clock);
        match completion {
            Completion::Replied(asked, reply) => {
                if let Reply::Open(OpenAnswer { opening, .. }) = &reply {
                    self.note_opening(*opening);
                }
                self.desk.on_reply(now, asked, reply);
            }
            Completion::Called { to, asked, replies } => {
                let given_up = self.peer_calls.on_call_ended(to, replies.is_some());
                let replies = replies.into_iter().flatten().chain(repeat(Reply::Unknown));
                let given_up = given_up.into_iter().map(|(asked, _)| (asked, Reply::Unknown));
                for (asked, reply) in asked.into_iter().zip(replies).chain(given_up) {
                    self.agenda.add_running(ClientId::ANYONE, Work::Reply(asked, reply));
                }
            }
            Completion::Recorded => {}
        }
    }

    fn note_opening(&mut self, opening: Opening) {
        match opening {
            Opening::Opened(epoch) => {
                tracing::info!(%epoch, "this node has a new lease, and may grant units");
                let recorded = (self.identity.record_opened)(self.identity.process);
                let recorded = async move {
                    recorded.await;
                    Completion::Recorded
                };
                self.completions.spawn_on(recorded, &self.others);
            }
            Opening::Held if !self.desk.status().is_held_off => tracing::warn!(
                "another process of this node has a lease, and may still run. This process waits until \
                 that lease ends. If it never ends, two processes use this node's id: stop one of them"
            ),
            Opening::Held | Opening::Outdated => {}
        }
    }

    /// The local ledger has moved on: what it says this node holds is looked at afresh.
    fn on_applied(&mut self) {
        let (known, covered) = (self.desk.catalog_version(), self.desk.covered_version());
        let node = self.identity.desk.node;
        let (view, catalog, is_odd) = self.reach.consensus.read(|replica| {
            let view = replica.ledger.view_since(node, covered);
            let is_newer = replica.ledger.catalog_version() > known;
            let is_odd = replica.agreement.is_odd(node);
            (view, is_newer.then(|| replica.ledger.catalog()), is_odd)
        });
        if self.reach.consensus.has_left(node) {
            self.reach.expulsion.tell("this node was removed from the cluster");
        }
        let now = now(&self.clock);
        self.desk.on_compared(now, is_odd);
        if let Some(catalog) = catalog {
            self.desk.on_catalog(now, catalog);
        }
        self.desk.on_view(now, &view);
    }

    fn publish_status(&mut self, now: Now) {
        if self.status_due > now.steady {
            return;
        }
        self.status_due = now.steady + STATUS_MS;
        self.names.forget_some(|client| self.desk.knows(client));
        let status = self.desk.status();
        debug_assert_eq!(status.discrepancy, None);
        if let Some(discrepancy) = &status.discrepancy
            && self.inbox.status.borrow().discrepancy.is_none()
        {
            tracing::error!(
                %discrepancy,
                "this node's counts of its units contradict each other: report this bug"
            );
        }
        self.inbox.status.send_replace(status);
    }
}
