//! The [`Grantor`] with its mailbox and its agenda: all that is needed to answer requests.
//!
//! One thread at a time works here. Mostly that is the thread that has read an engine's request. It
//! leaves timers, the ledger's news and questions to other nodes to the actor's own thread.

use leasehold_actor::Inbox;
use leasehold_clock::Clock;
use leasehold_core::grantor::Grantor;
use leasehold_core::grantor::message::{
    DenialKind, GrantorEffect, GrantorResponse, PeerRequest, PeerRequestKey, PeerResponse,
    ResponseTicket,
};
use leasehold_core::id::ClientId;
use leasehold_core::time::{Moment, Now};
use tokio::sync::watch;

use super::client_names::ClientNames;
use super::handle::{Checkin, GrantorItem, GrantorRequest, MAILBOX_CAPACITY, Renewal};
use super::pending_responses::PendingResponses;
use super::scheduler::RequestScheduler;
use crate::actors::now;

/// The items of one turn: a tenth of a millisecond's work. The actor's own thread waits for one turn.
const MAX_ITEMS_PER_BATCH: usize = 64;
/// How often to check whether callers still wait. Units that become free in between may go to one that
/// has gone.
const ABANDONED_CHECK_INTERVAL_MS: u64 = 20;

pub(crate) struct GrantorState {
    pub(super) grantor: Grantor,
    pub(super) client_names: ClientNames,
    /// What the grantor wants to ask others. The actor's own thread sends it.
    pub(super) peer_requests: Vec<PeerRequest>,
    /// When the actor's own thread will wake by itself.
    pub(super) wakes_at: Moment,
    /// Has changed if the ledger has news that the grantor has not seen.
    pub(super) applied: watch::Receiver<u64>,
    inbox: Inbox<GrantorRequest>,
    clock: Clock,
    pending_responses: PendingResponses,
    scheduler: RequestScheduler<ScheduledWork>,
    abandoned_check_due: Moment,
    /// Requests that a caller has found in the mailbox, and that may take long.
    deferred: Vec<GrantorRequest>,
}

enum ScheduledWork {
    Item(ResponseTicket, GrantorItem),
    /// What another node said of a checkout.
    PeerResponse(PeerRequestKey, PeerResponse),
}

impl GrantorState {
    pub(super) fn new(
        grantor: Grantor,
        inbox: Inbox<GrantorRequest>,
        clock: Clock,
        applied: watch::Receiver<u64>,
    ) -> Self {
        Self {
            grantor,
            client_names: ClientNames::default(),
            peer_requests: Vec::new(),
            wakes_at: Moment::default(),
            applied,
            inbox,
            clock,
            pending_responses: PendingResponses::default(),
            scheduler: RequestScheduler::new(),
            abandoned_check_due: Moment::default(),
            deferred: Vec::new(),
        }
    }

    /// Works one turn on a caller's thread. Returns whether the actor's own thread has to go on.
    pub(super) fn run_on_caller_thread(&mut self) -> bool {
        // An engine must not be told something that this node's ledger has outdated. And the caller's
        // client is charged for this time, so it does not work off what others have left.
        if self.applied.has_changed().unwrap_or(true) || self.has_work() {
            return true;
        }
        self.run_batch(|request| matches!(request, GrantorRequest::Items { .. }));
        self.has_work()
            || !self.peer_requests.is_empty()
            || self.grantor.next_wake() < self.wakes_at
    }

    pub(super) fn has_work(&self) -> bool {
        !self.scheduler.is_empty() || !self.deferred.is_empty()
    }

    pub(super) fn push_peer_response(&mut self, asked: PeerRequestKey, reply: PeerResponse) {
        self.scheduler
            .push_running_call(ClientId::ANYONE, ScheduledWork::PeerResponse(asked, reply));
    }

    /// Works one turn on the actor's own thread.
    pub(super) fn run_on_actor_thread(&mut self) {
        for request in std::mem::take(&mut self.deferred) {
            self.handle(request);
        }
        self.run_batch(|_| true);
    }

    fn run_batch(&mut self, takes: fn(&GrantorRequest) -> bool) {
        // All requests go on the agenda first, so that each takes turns with the others. Other threads
        // may refill the mailbox meanwhile, so this needs an end.
        for _ in 0..MAILBOX_CAPACITY {
            let Some(request) = self.inbox.try_next() else { break };
            if takes(&request) { self.handle(request) } else { self.deferred.push(request) }
        }
        let now = now(&self.clock);
        self.prune_abandoned_if_due(now);
        for _ in 0..MAX_ITEMS_PER_BATCH {
            let Some(work) = self.scheduler.pop() else { break };
            let is_reply = matches!(work, ScheduledWork::PeerResponse(..));
            self.process(now, work);
            // With each reply, the grantor would check another thousand of them.
            if is_reply && self.grantor.has_due_checkouts(now) {
                break;
            }
        }
        self.perform_effects();
    }

    fn prune_abandoned_if_due(&mut self, now: Now) {
        if self.abandoned_check_due <= now.steady {
            self.abandoned_check_due = now.steady + ABANDONED_CHECK_INTERVAL_MS;
            if self.pending_responses.has_abandoned() {
                self.grantor.remove_disconnected_waiters(now, |ticket| {
                    self.pending_responses.is_abandoned(ticket)
                });
            }
        }
    }

    fn handle(&mut self, request: GrantorRequest) {
        match request {
            GrantorRequest::Items { client, name, items, share, reply } => {
                name.into_iter().for_each(|name| self.client_names.record(client, name));
                let first = self.pending_responses.open(items.len(), share, reply);
                for (item, ticket) in items.into_iter().zip(first..) {
                    let is_new =
                        matches!(item, GrantorItem::Checkout(_) | GrantorItem::Malformed(_));
                    let work = ScheduledWork::Item(ticket, item);
                    if is_new {
                        self.scheduler.push_new_call(client, work);
                    } else {
                        self.scheduler.push_running_call(client, work);
                    }
                }
            }
            GrantorRequest::Recall { recalls, reply } => {
                reply.send(self.grantor.handle_recall(now(&self.clock), &recalls));
            }
            GrantorRequest::Retire { reply } => reply.send(self.grantor.retire(now(&self.clock))),
            GrantorRequest::Status { reply } => reply.send(self.grantor.status()),
            GrantorRequest::ReadCheckouts { from, reply } => {
                reply.send(self.grantor.read_checkout_page(from))
            }
            GrantorRequest::Denials { reply } => reply.send(self.grantor.denied_checkouts()),
            GrantorRequest::ClientNames { clients, reply } => {
                reply.send(
                    clients.into_iter().map(|client| self.client_names.get(client)).collect(),
                );
            }
            GrantorRequest::DryRun { wanted, build, reply } => {
                reply.send(self.grantor.dry_run(now(&self.clock), &wanted, build));
            }
            GrantorRequest::AssignWork { reports, share, reply } => {
                let now = now(&self.clock);
                let assigned = reports.into_iter().map(|Checkin { bearer: by, receipt, usage }| {
                    self.grantor.assign_work(now, by, &receipt, &usage)
                });
                reply.send(assigned.collect());
                drop(share);
            }
            GrantorRequest::TakeUsage { reply } => {
                let taken = (self.grantor.take_usage(), self.grantor.take_checked_in());
                if let Err((usage, _)) = reply.try_send(taken) {
                    self.grantor.put_back_usage(&usage);
                }
            }
            GrantorRequest::RememberCheckedIn(before) => {
                self.grantor.restore_checked_in(now(&self.clock), before);
            }
        }
    }

    fn process(&mut self, now: Now, work: ScheduledWork) {
        match work {
            // The caller has gone. A check-in is done anyway.
            ScheduledWork::Item(ticket, GrantorItem::Checkout(_) | GrantorItem::Renew(_))
                if self.pending_responses.is_abandoned(ticket) =>
            {
                self.pending_responses
                    .record_answer(ticket, GrantorResponse::Denied(DenialKind::NotReady.into()));
            }
            ScheduledWork::Item(ticket, GrantorItem::Checkout(item)) => {
                self.grantor.handle_checkout(now, item, ticket);
            }
            ScheduledWork::Item(ticket, GrantorItem::Malformed(denial)) => {
                self.grantor.handle_malformed(denial, ticket);
            }
            ScheduledWork::Item(
                ticket,
                GrantorItem::Renew(Renewal { bearer: by, receipt, age_ms, usage }),
            ) => {
                self.grantor.handle_renew(now, by, &receipt, age_ms, &usage, ticket);
            }
            ScheduledWork::Item(
                ticket,
                GrantorItem::Checkin(Checkin { bearer: by, receipt, usage }),
            ) => {
                self.grantor.handle_checkin(now, by, &receipt, &usage, ticket);
            }
            ScheduledWork::Item(ticket, GrantorItem::ForwardedCheckin { receipt }) => {
                self.grantor.handle_forwarded_checkin(now, &receipt, ticket);
            }
            ScheduledWork::Item(ticket, GrantorItem::HandOver { receipt, to }) => {
                self.grantor.handle_hand_over(now, &receipt, to, ticket);
            }
            ScheduledWork::PeerResponse(asked, reply) => {
                self.grantor.on_peer_response(now, asked, reply)
            }
        }
    }

    /// Sends answers, and keeps questions for the actor's own thread.
    pub(super) fn perform_effects(&mut self) {
        while let Some(effect) = self.grantor.next_effect() {
            match effect {
                GrantorEffect::Answer { ticket, answer } => self.send_answer(ticket, answer),
                GrantorEffect::SendRequest(question) => self.peer_requests.push(question),
            }
        }
    }

    fn send_answer(&mut self, ticket: ResponseTicket, answer: GrantorResponse) {
        for unheard in self.pending_responses.record_answer(ticket, answer) {
            if let GrantorResponse::Granted { receipt, .. } = unheard {
                self.grantor.on_grant_undelivered(now(&self.clock), &receipt);
            }
        }
    }
}
