//! The state behind the grantor actor's combining lock: the [`Grantor`] state machine, which grants
//! license units to engines, with its mailbox and its request scheduler.
//!
//! One thread at a time holds the lock and processes a batch of items (checkouts, renewals,
//! check-ins). Usually that is the thread that received an engine's request. It leaves timers,
//! changes of the ledger and requests to other nodes to the actor's own thread.
//!
//! A *receipt* is an engine's proof of a checkout. For the scheduler, a checkout belongs to a *new
//! call*, and renewals and check-ins belong to *running calls*. These are the phone calls that
//! engines handle. A *caller*, in contrast, is a task that sends a request to the grantor.

use leasehold_actor::{Inbox, ReplyTo};
use leasehold_clock::Clock;
use leasehold_grantor::message::{CheckoutItem, GrantorEffect, GrantorResponse};
use leasehold_grantor::{AutonomyRecord, Bearer, EngineKey, EngineSlot, Grantor};
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{ClientId, ProcessId};
use leasehold_ledger::time::{Moment, Now};
use leasehold_messages::{DenialKind, PeerRequest, PeerRequestKey, PeerResponse, ResponseTicket};
use tokio::sync::watch;

use super::handle::{
    Checkin, EngineDetails, GrantorItem, GrantorRequest, MAILBOX_CAPACITY, NamedClient,
    ReceiptUsage, Renewal,
};
use super::pending_responses::PendingResponses;
use super::scheduler::RequestScheduler;
use crate::actors::now;

/// The size of a batch: about 0.1 ms of work. The actor's thread waits for at most one batch.
const MAX_ITEMS_PER_BATCH: usize = 64;
/// How often to check whether callers still wait. Units that become free in between may go to a
/// caller that has disconnected.
const ABANDONED_CHECK_INTERVAL_MS: u64 = 20;

pub(crate) struct GrantorState {
    pub(super) grantor: Grantor,
    process: ProcessId,
    /// The grantor's requests to the leader and to other nodes. The actor's thread sends them.
    pub(super) peer_requests: Vec<PeerRequest>,
    pub(super) record_to_save: Option<AutonomyRecord>,
    /// Answers to `Retire` that wait for the disk.
    retirements: Vec<(ReplyTo<Vec<Command>>, Vec<Command>)>,
    /// When the actor's own thread will wake by itself.
    pub(super) wakes_at: Moment,
    /// Marked as changed if the ledger has applied entries that the grantor has not seen.
    pub(super) applied: watch::Receiver<u64>,
    inbox: Inbox<GrantorRequest>,
    clock: Clock,
    pending_responses: PendingResponses,
    scheduler: RequestScheduler<ScheduledWork>,
    abandoned_check_due: Moment,
    /// Requests that a caller's thread has left to the actor's thread, which are all requests but
    /// `Items`. Some are slow, and would delay the caller's own response.
    deferred: Vec<GrantorRequest>,
}

enum ScheduledWork {
    /// The ticket says to which request, and to which item in it, the answer belongs.
    Item(ResponseTicket, EngineSlot, GrantorItem),
    /// Another node's response, after this node asked it to hand over a checkout or to end one.
    PeerResponse(PeerRequestKey, PeerResponse),
}

impl GrantorState {
    pub(super) fn new(
        grantor: Grantor,
        process: ProcessId,
        inbox: Inbox<GrantorRequest>,
        clock: Clock,
        applied: watch::Receiver<u64>,
    ) -> Self {
        Self {
            grantor,
            process,
            peer_requests: Vec::new(),
            record_to_save: None,
            retirements: Vec::new(),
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

    /// Processes one batch on a caller's thread. Returns whether the actor's thread must be woken.
    pub(super) fn run_on_caller_thread(&mut self) -> bool {
        // Leave the work to the actor's thread if the ledger has changed, because an engine must
        // not get an outdated answer. Also leave it if there is a backlog. The gRPC server measures
        // the CPU time of each client's requests, to share it fairly. If this thread worked off the
        // backlog, its client would be charged for the requests of others.
        if self.applied.has_changed().unwrap_or(true) || self.has_work() {
            return true;
        }
        self.run_batch(|request| matches!(request, GrantorRequest::Items { .. }));
        // Only the actor's thread works off a backlog, sends peer requests and sets its timer.
        self.has_work()
            || !self.peer_requests.is_empty()
            || self.record_to_save.is_some()
            || self.grantor.next_wake() < self.wakes_at
    }

    pub(super) fn has_work(&self) -> bool {
        !self.scheduler.is_empty() || !self.deferred.is_empty()
    }

    /// Queues another node's response. It belongs to no client, so it is scheduled under the
    /// placeholder id `ClientId::ANYONE`.
    pub(super) fn push_peer_response(&mut self, key: PeerRequestKey, response: PeerResponse) {
        self.scheduler
            .push_running_call(ClientId::ANYONE, ScheduledWork::PeerResponse(key, response));
    }

    /// Processes the deferred requests and one batch on the actor's thread.
    pub(super) fn run_on_actor_thread(&mut self) {
        for request in std::mem::take(&mut self.deferred) {
            self.handle(request);
        }
        self.run_batch(|_| true);
    }

    /// Drains the mailbox, and processes up to [`MAX_ITEMS_PER_BATCH`] items. If `may_handle`
    /// returns `false` for a request, that request is deferred.
    fn run_batch(&mut self, may_handle: fn(&GrantorRequest) -> bool) {
        // Move all requests to the scheduler first, so that it can order them fairly. The loop is
        // bounded, because other threads may refill the mailbox meanwhile.
        for _ in 0..MAILBOX_CAPACITY {
            let Some(request) = self.inbox.try_next() else { break };
            if may_handle(&request) { self.handle(request) } else { self.deferred.push(request) }
        }
        let now = now(&self.clock);
        self.prune_abandoned_if_due(now);
        for _ in 0..MAX_ITEMS_PER_BATCH {
            let Some(work) = self.scheduler.pop() else { break };
            let is_peer_response = matches!(work, ScheduledWork::PeerResponse(..));
            self.process(now, work);
            // With each peer response, the grantor also checks up to a thousand checkouts for
            // expiry. If more are due, end the batch, so that the lock is not held for long.
            if is_peer_response && self.grantor.has_due_checkouts(now) {
                break;
            }
        }
        self.perform_effects();
    }

    /// Removes checkouts from the grantor's wait queue if their callers have stopped waiting.
    fn prune_abandoned_if_due(&mut self, now: Now) {
        // `steady` is the monotonic clock.
        if self.abandoned_check_due <= now.steady {
            self.abandoned_check_due = now.steady + ABANDONED_CHECK_INTERVAL_MS;
            if self.pending_responses.has_abandoned() {
                self.grantor.remove_disconnected_waiters(now, |ticket| {
                    self.pending_responses.is_abandoned(ticket)
                });
            }
        }
    }

    /// Puts the items of a request into the scheduler. Other requests are answered at once.
    fn handle(&mut self, request: GrantorRequest) {
        match request {
            // `permit` counts the items against the client's limit until all are answered.
            GrantorRequest::Items { client, items, permit, reply } => {
                let first_ticket = self.pending_responses.open(items.len(), permit, reply);
                self.schedule_items(&client, items, first_ticket);
            }
            // The leader wants idle units back, for other nodes.
            GrantorRequest::Recall { recalls, reply } => {
                reply.send(self.grantor.handle_recall(now(&self.clock), &recalls));
            }
            // The node is stopping, and gives up its lease.
            GrantorRequest::Retire { reply } => {
                self.retirements.push((reply, self.grantor.retire(now(&self.clock))))
            }
            GrantorRequest::Renounce { reply } => {
                self.grantor.renounce(now(&self.clock));
                self.retirements.push((reply, Vec::new()));
            }
            GrantorRequest::Status { reply } => reply.send(self.grantor.status()),
            GrantorRequest::ReadCheckouts { from, reply } => {
                reply.send(self.grantor.read_checkout_page(now(&self.clock).steady, from))
            }
            GrantorRequest::RecentCalls { reply } => reply.send(self.grantor.recent_calls()),
            GrantorRequest::RecentRequests { reply } => {
                reply.send(self.grantor.recent_requests(now(&self.clock).steady))
            }
            GrantorRequest::Engines { slots, reply } => {
                reply.send(
                    slots.into_iter().map(|slot| self.grantor.engine(slot).cloned()).collect(),
                );
            }
            GrantorRequest::ReadActivity { request, reply } => {
                reply.send(self.grantor.read_activity(now(&self.clock), self.process, request));
            }
            GrantorRequest::StartCheck { client, build, permit, reply } => {
                reply.send(self.grantor.start_check(now(&self.clock), client, build));
                drop(permit);
            }
            GrantorRequest::DryRun { requested, build, client, tenant, reply } => {
                let now = now(&self.clock);
                reply.send(self.grantor.dry_run(now, &requested, build, client, tenant.as_ref()));
            }
            GrantorRequest::AttributeUsage { reports, permit, reply } => {
                let now = now(&self.clock);
                // `bearer` is the client that presents the receipt.
                let attributed = reports.into_iter().map(
                    |ReceiptUsage { bearer, receipt, work, overrun_ms }| {
                        self.grantor.attribute_usage(now, bearer, &receipt, &work, overrun_ms)
                    },
                );
                reply.send(attributed.collect());
                drop(permit);
            }
            GrantorRequest::TakeUsage { reply } => {
                let taken = (self.grantor.take_usage(), self.grantor.take_checked_in());
                // If the caller has stopped waiting, keep both for the next request.
                if let Err((usage, checked_in)) = reply.try_send(taken) {
                    self.grantor.put_back_usage(&usage);
                    self.grantor.put_back_checked_in(checked_in);
                }
            }
            GrantorRequest::RestoreCheckedIn(checkouts) => {
                self.grantor.restore_checked_in(now(&self.clock), checkouts);
            }
        }
    }

    fn schedule_items(
        &mut self,
        client: &NamedClient,
        items: Vec<GrantorItem>,
        first_ticket: ResponseTicket,
    ) {
        let engine = self.register_engine(client);
        for (item, ticket) in items.into_iter().zip(first_ticket..) {
            let is_new_call = matches!(
                item,
                GrantorItem::Checkout(_) | GrantorItem::Malformed(_) | GrantorItem::Failure(_)
            );
            let work = ScheduledWork::Item(ticket, engine, item);
            if is_new_call {
                self.scheduler.push_new_call(client.id, work);
            } else {
                self.scheduler.push_running_call(client.id, work);
            }
        }
    }

    fn register_engine(&mut self, client: &NamedClient) -> EngineSlot {
        let Some(EngineDetails { identity, address, instance, sdk_version, site }) = &client.engine
        else {
            return EngineSlot::default();
        };
        let key = EngineKey { client: client.id, address: *address, instance: *instance };
        let name = identity.as_ref().and_then(|identity| identity.name.as_deref());
        let slot = self.grantor.register_engine(Moment(self.clock.now()), key, name, sdk_version);
        if let Some(site) = site {
            self.grantor.set_engine_site(slot, site);
        }
        slot
    }

    fn process(&mut self, now: Now, work: ScheduledWork) {
        match work {
            // Skip checkouts and renewals whose caller has stopped waiting. Check-ins still run.
            ScheduledWork::Item(ticket, _, GrantorItem::Checkout(_) | GrantorItem::Renew(_))
                if self.pending_responses.is_abandoned(ticket) =>
            {
                self.pending_responses
                    .record_answer(ticket, GrantorResponse::Denied(DenialKind::NotReady.into()));
            }
            ScheduledWork::Item(ticket, engine, GrantorItem::Checkout(checkout)) => {
                let item = CheckoutItem { engine, ..checkout.item };
                match &checkout.replaced_receipt[..] {
                    [] => self.grantor.handle_checkout(now, item, ticket),
                    receipt => self.grantor.handle_replacement(now, item, receipt, ticket),
                }
            }
            ScheduledWork::Item(ticket, _, GrantorItem::Malformed(denial)) => {
                self.grantor.handle_malformed(denial, ticket);
            }
            ScheduledWork::Item(
                ticket,
                engine,
                GrantorItem::Renew(Renewal { bearer, receipt, age_ms, is_last, usage }),
            ) => {
                let bearer = Bearer { client: bearer, engine };
                if is_last {
                    self.grantor.handle_last_renewal(
                        now,
                        bearer,
                        &receipt,
                        age_ms,
                        usage.uncounted_ms,
                        ticket,
                    );
                } else {
                    self.grantor.handle_renew(now, bearer, &receipt, age_ms, &usage, ticket);
                }
            }
            ScheduledWork::Item(
                ticket,
                _,
                GrantorItem::Checkin(Checkin::Receipt { bearer, receipt, usage, is_unbroken }),
            ) => {
                if is_unbroken {
                    self.grantor.handle_unbroken_checkin(now, bearer, &receipt, &usage, ticket);
                } else {
                    self.grantor.handle_checkin(now, bearer, &receipt, &usage, ticket);
                }
            }
            ScheduledWork::Item(
                ticket,
                _,
                GrantorItem::Checkin(Checkin::Unanswered { bearer, request, kept_receipt }),
            ) => self.grantor.handle_unanswered(now, bearer, request, &kept_receipt, ticket),
            ScheduledWork::Item(ticket, _, GrantorItem::ForwardedCheckin { receipt }) => {
                self.grantor.handle_forwarded_checkin(now, &receipt, ticket);
            }
            ScheduledWork::Item(ticket, _, GrantorItem::HandOver { receipt, to }) => {
                self.grantor.handle_hand_over(now, &receipt, to, ticket);
            }
            ScheduledWork::Item(ticket, engine, GrantorItem::Failure(failure)) => {
                self.grantor.record_failure(now, engine, failure);
                self.send_answer(ticket, GrantorResponse::Accepted);
            }
            ScheduledWork::PeerResponse(key, response) => {
                self.grantor.on_peer_response(now, key, response)
            }
        }
    }

    /// Sends the grantor's answers, and queues its peer requests for the actor's thread.
    pub(super) fn perform_effects(&mut self) {
        while let Some(effect) = self.grantor.next_effect() {
            match effect {
                GrantorEffect::Answer { ticket, answer } => self.send_answer(ticket, answer),
                GrantorEffect::SendRequest(request) => self.peer_requests.push(request),
                GrantorEffect::SaveRecord(record) => self.record_to_save = Some(*record),
            }
        }
        if self.grantor.is_record_saved() {
            self.retirements.drain(..).for_each(|(reply, commands)| reply.send(commands));
        }
    }

    /// Delivers an answer. If the caller has stopped waiting, the grantor takes back what it
    /// granted.
    fn send_answer(&mut self, ticket: ResponseTicket, answer: GrantorResponse) {
        for undelivered in self.pending_responses.record_answer(ticket, answer) {
            if let GrantorResponse::Granted { receipt, .. } = undelivered {
                self.grantor.on_grant_undelivered(now(&self.clock), &receipt);
            }
        }
    }
}
