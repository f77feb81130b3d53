//! The grantor actor: feeds the node's [`Grantor`] and performs its effects.
//!
//! ```text
//!  engine's thread ── mailbox ──▶ Workplace ◀── own thread: timers, the ledger's news, heartbeats
//!        └── works one turn there, if it is free          └──▶ other threads: all other requests
//! ```
//!
//! Requests are handled in the `GrantorState`, in turns of some items. The actor's own thread gets the
//! workplace after the current turn, however many engines ask.

mod client_names;
pub mod handle;
pub(crate) mod peer_calls;
mod pending_responses;
mod scheduler;
mod state;
#[cfg(test)]
mod tests;

use std::iter::repeat;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
pub use client_names::ClientName;
pub use handle::{Checkin, GrantorHandle, GrantorInbox, NamedClient, Renewal, grantor_mailbox};
use leasehold_actor::{BoxError, CancellationToken};
use leasehold_clock::Clock;
use leasehold_core::allocator::message::{HeartbeatRequest, OpenLeaseRequest};
use leasehold_core::grantor::message::{
    ConnectionUse, GrantorReport, OpenLeaseOutcome, OpenLeaseResponse, PeerRequest, PeerRequestKey,
    PeerResponse,
};
use leasehold_core::grantor::{Grantor, GrantorConfig, GrantorStatus};
use leasehold_core::id::{NodeId, ProcessId};
use leasehold_core::time::{Moment, Now};
use leasehold_transport::FairSemaphore;
use peer_calls::{PeerCallBatcher, PeerCallKind};
use state::GrantorState;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{JoinSet, yield_now};

use crate::actors::node_context::NodeContext;
use crate::actors::{now, wake_at};

/// Writes down that this process has opened a lease.
pub type RecordLeaseOpened =
    Arc<dyn Fn(ProcessId) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>;

/// Who this grantor's process is.
#[derive(Clone)]
pub struct GrantorIdentity {
    pub config: GrantorConfig,
    pub process: ProcessId,
    /// The processes before this one that are certainly gone.
    pub former_processes: Vec<ProcessId>,
    /// Set if its ledger was set back to an earlier state: the longest lifetime of the checkouts
    /// that were granted after that state.
    pub lost_checkout_ttl_ms: Option<u64>,
    pub record_lease_opened: RecordLeaseOpened,
}

pub struct GrantorTask {
    inbox: GrantorInbox,
    grantor: Grantor,
    actor_thread: GrantorThread,
}

/// What only the actor's own thread needs.
struct GrantorThread {
    identity: GrantorIdentity,
    clock: Clock,
    context: NodeContext,
    /// Does what must not keep the lease waiting.
    main_runtime: Handle,
    peer_calls: PeerCallBatcher<(PeerRequestKey, Bytes)>,
    completions: JoinSet<GrantorCompletion>,
    status_due: Moment,
    /// The places for engines' connections. `None` in simulations, which have no listener.
    connection_budget: Option<FairSemaphore>,
}

/// What came of an effect.
enum GrantorCompletion {
    Responded(PeerRequestKey, PeerResponse),
    PeerCallEnded {
        to: (NodeId, PeerCallKind),
        requests: Vec<PeerRequestKey>,
        responses: Option<Vec<PeerResponse>>,
    },
    LeaseRecorded,
}

/// The observable state is published this often; making it visits every pool.
const STATUS_INTERVAL_MS: u64 = 500;

impl GrantorTask {
    /// To be made in the runtime that does the node's other work.
    #[must_use]
    pub fn new(
        inbox: GrantorInbox,
        identity: GrantorIdentity,
        clock: Clock,
        reach: NodeContext,
    ) -> Self {
        let mut grantor = Grantor::new(identity.config.clone());
        if let Some(longest_ttl_ms) = identity.lost_checkout_ttl_ms {
            grantor.on_restored(now(&clock), longest_ttl_ms);
        }
        let own = GrantorThread {
            identity,
            clock,
            context: reach,
            main_runtime: Handle::current(),
            peer_calls: PeerCallBatcher::new(),
            completions: JoinSet::new(),
            status_due: Moment::default(),
            connection_budget: None,
        };
        Self { inbox, grantor, actor_thread: own }
    }

    /// Has the grantor report how many connections of engines there are, and how many more can be
    /// accepted.
    pub fn report_connections(&mut self, places: FairSemaphore) {
        self.actor_thread.connection_budget = Some(places);
    }

    /// # Errors
    /// If a task of an effect has panicked, or a caller while it worked at the grantor.
    pub async fn run(self, stop: CancellationToken) -> Result<(), BoxError> {
        let Self {
            inbox: GrantorInbox { inbox, combining_lock: seat, mailbox, status },
            grantor,
            actor_thread: mut own,
        } = self;
        let mut applied = own.context.consensus.subscribe_applied();
        let mut workplace = GrantorState::new(grantor, inbox, own.clock.clone(), applied.clone());
        workplace.applied.mark_changed();
        let seated = seat.install(workplace);
        let mut completion = None;
        loop {
            let (wakes_at, has_work) = seated.with_state(|workplace| {
                own.run_batch(workplace, completion.take(), &status);
                let has_due_checkouts = workplace.grantor.has_due_checkouts(now(&own.clock));
                (workplace.wakes_at, workplace.has_work() || has_due_checkouts)
            })?;
            // Heartbeats travel on this thread. They go on here, even if the next turn is due at once.
            yield_now().await;
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                Some(done) = own.completions.join_next() => completion = Some(done?),
                changed = applied.changed() => changed?,
                () = std::future::ready(()), if has_work || !mailbox.is_empty() => {}
                () = seated.wait_for_wakeup() => {}
                () = tokio::time::sleep_until(wake_at(now(&own.clock), wakes_at)) => {}
            }
        }
    }
}

impl GrantorThread {
    /// Timers come in every turn, and not only when no request waits: a lease must not end because
    /// engines ask without a pause.
    fn run_batch(
        &mut self,
        workplace: &mut GrantorState,
        completion: Option<GrantorCompletion>,
        status: &watch::Sender<GrantorStatus>,
    ) {
        if let Some(completion) = completion {
            self.on_completion(workplace, completion);
        }
        if workplace.applied.has_changed().unwrap_or(false) {
            workplace.applied.mark_unchanged();
            self.on_applied(&mut workplace.grantor);
        }
        workplace.run_on_actor_thread();
        let now = now(&self.clock);
        if workplace.grantor.next_wake().min(self.status_due) <= now.steady {
            workplace.grantor.on_tick(now);
            self.publish_status(workplace, now, status);
            workplace.perform_effects();
        }
        for question in std::mem::take(&mut workplace.peer_requests) {
            self.send_peer_request(workplace, question);
        }
        self.send_peer_calls();
        if let Some(discarded) = workplace.grantor.take_discarded() {
            self.main_runtime.spawn_blocking(move || drop(discarded));
        }
        workplace.wakes_at = workplace.grantor.next_wake().min(self.status_due);
    }

    fn send_peer_request(&mut self, workplace: &mut GrantorState, question: PeerRequest) {
        let (node, reach) = (self.identity.config.node, self.context.clone());
        let asked = question.key();
        match question {
            PeerRequest::OpenLease { after } => {
                let GrantorIdentity { process, former_processes: gone, .. } = self.identity.clone();
                let request = OpenLeaseRequest { node, process, after, ended_processes: gone };
                self.completions.spawn(async move {
                    let answer = reach.open_lease(request).await;
                    GrantorCompletion::Responded(
                        asked,
                        answer.map_or(PeerResponse::NoResponse, PeerResponse::OpenLease),
                    )
                });
            }
            PeerRequest::Heartbeat { epoch, seq, last_answered_seq: heard, since, mut report } => {
                reach.observations.add_to_report(now(&self.clock).steady, &mut report);
                // Of this very node's ledger, not of a view that the leader sent.
                let applied =
                    Some(self.context.consensus.read(|replica| replica.ledger.checkpoint()));
                let connections = self.connection_budget.as_ref().map(|places| {
                    let (open, room) = places.usage();
                    ConnectionUse { open: open as u64, available: room as u64 }
                });
                let report = GrantorReport { connections, ..*report };
                let request = HeartbeatRequest {
                    node,
                    epoch,
                    seq,
                    last_answered_seq: heard,
                    since,
                    applied,
                    report,
                };
                self.completions.spawn(async move {
                    let answer = reach.heartbeat(request).await;
                    GrantorCompletion::Responded(
                        asked,
                        answer.map_or(PeerResponse::NoResponse, PeerResponse::Heartbeat),
                    )
                });
            }
            PeerRequest::Operate(operation) => {
                let operated = async move {
                    let answer = reach.operate(operation).await;
                    GrantorCompletion::Responded(
                        asked,
                        answer.map_or(PeerResponse::NoResponse, PeerResponse::Operated),
                    )
                };
                self.completions.spawn_on(operated, &self.main_runtime);
            }
            PeerRequest::HandOver { from, receipt, .. } => {
                self.add_peer_call(workplace, (from, PeerCallKind::HandOver), asked, receipt);
            }
            PeerRequest::ForwardCheckin { to, receipt, .. } => {
                self.add_peer_call(workplace, (to, PeerCallKind::Checkin), asked, receipt);
            }
        }
    }

    fn add_peer_call(
        &mut self,
        workplace: &mut GrantorState,
        to: (NodeId, PeerCallKind),
        asked: PeerRequestKey,
        receipt: Vec<u8>,
    ) {
        let refused = self.peer_calls.add(to, (asked, receipt.into()));
        if refused.is_some() {
            workplace.push_peer_response(asked, PeerResponse::NoResponse);
        }
    }

    fn send_peer_calls(&mut self) {
        while let Some((to, peer_calls)) = self.peer_calls.next_call() {
            let reach = self.context.clone();
            let (asked, receipts) = peer_calls.into_iter().unzip();
            let called = async move {
                let replies = reach.send_peer_call(to, receipts).await;
                GrantorCompletion::PeerCallEnded { to, requests: asked, responses: replies }
            };
            self.completions.spawn_on(called, &self.main_runtime);
        }
    }

    fn on_completion(&mut self, workplace: &mut GrantorState, completion: GrantorCompletion) {
        let now = now(&self.clock);
        match completion {
            GrantorCompletion::Responded(asked, reply) => {
                if let PeerResponse::OpenLease(OpenLeaseResponse { outcome: opening, .. }) = &reply
                {
                    self.on_lease_opening(&workplace.grantor, *opening);
                }
                workplace.grantor.on_peer_response(now, asked, reply);
            }
            GrantorCompletion::PeerCallEnded { to, requests: asked, responses: replies } => {
                let given_up = self.peer_calls.on_call_ended(to, replies.is_some());
                let replies = replies.into_iter().flatten().chain(repeat(PeerResponse::NoResponse));
                let given_up =
                    given_up.into_iter().map(|(asked, _)| (asked, PeerResponse::NoResponse));
                for (asked, reply) in asked.into_iter().zip(replies).chain(given_up) {
                    workplace.push_peer_response(asked, reply);
                }
            }
            GrantorCompletion::LeaseRecorded => {}
        }
    }

    fn on_lease_opening(&mut self, grantor: &Grantor, opening: OpenLeaseOutcome) {
        match opening {
            OpenLeaseOutcome::Opened(epoch) => {
                tracing::info!(%epoch, "this node has a new lease, and may grant units");
                let recorded = (self.identity.record_lease_opened)(self.identity.process);
                let recorded = async move {
                    recorded.await;
                    GrantorCompletion::LeaseRecorded
                };
                self.completions.spawn_on(recorded, &self.main_runtime);
            }
            OpenLeaseOutcome::HeldByOtherProcess
                if !grantor.status().is_blocked_by_other_process =>
            {
                tracing::warn!(
                    "another process of this node has a lease, and may still run. This process waits until \
                 that lease ends. If it never ends, two processes use this node's id: stop one of them"
                )
            }
            OpenLeaseOutcome::HeldByOtherProcess | OpenLeaseOutcome::Outdated => {}
        }
    }

    /// The local ledger has moved on: what it says this node holds is looked at afresh.
    fn on_applied(&self, grantor: &mut Grantor) {
        let (known, covered) = (grantor.catalog_version(), grantor.synced_version());
        let node = self.identity.config.node;
        let (view, catalog, is_odd) = self.context.consensus.read(|replica| {
            let view = replica.ledger.view_since(node, covered);
            let is_newer = replica.ledger.catalog_version() > known;
            let is_odd = replica.divergence_detector.is_diverged(node);
            (view, is_newer.then(|| replica.ledger.catalog()), is_odd)
        });
        if self.context.consensus.has_left(node) {
            self.context.removal_signal.notify("this node was removed from the cluster");
        }
        let now = now(&self.clock);
        grantor.on_ledger_compared(now, is_odd);
        if let Some(catalog) = catalog {
            grantor.on_catalog(now, catalog);
        }
        grantor.on_view(now, &view);
    }

    fn publish_status(
        &mut self,
        workplace: &mut GrantorState,
        now: Now,
        published: &watch::Sender<GrantorStatus>,
    ) {
        if self.status_due > now.steady {
            return;
        }
        self.status_due = now.steady + STATUS_INTERVAL_MS;
        workplace.client_names.prune_some(|client| workplace.grantor.knows_client(client));
        let status = workplace.grantor.status();
        debug_assert_eq!(status.invariant_violation, None);
        if let Some(discrepancy) = &status.invariant_violation
            && published.borrow().invariant_violation.is_none()
        {
            tracing::error!(
                %discrepancy,
                "this node's counts of its units contradict each other: report this bug"
            );
        }
        published.send_replace(status);
    }
}
