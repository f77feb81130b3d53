//! The grantor actor: drives the node's [`Grantor`] state machine and performs its effects.
//!
//! The grantor grants license units to engines (the clients), out of the units that the ledger has
//! allocated to this node. It may do so only while the node has a lease, which it renews by
//! heartbeats to the leader. A grant is called a *checkout*, and the engine gets a *receipt* as its
//! proof. If an engine presents a receipt from another node, the grantor sends the receipt to that
//! node, to take over the checkout or to end it.
//!
//! ```text
//!  engine's thread ── mailbox ──▶ GrantorState ◀── actor's thread: timers, ledger, heartbeats
//!     └── runs a batch there, if the lock is free     └──▶ main runtime: all other peer requests
//! ```
//!
//! `GrantorState` is behind a combining lock, and processes requests in small batches. The actor's
//! thread gets the lock after the current batch, however many engines compete for it. This file is
//! the loop of that thread.

pub mod handle;
pub(crate) mod peer_calls;
mod pending_responses;
mod record_disk;
mod scheduler;
mod state;
#[cfg(test)]
mod tests;

use std::iter::repeat;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use leasehold_actor::{BoxError, CancellationToken};
use leasehold_clock::Clock;
use leasehold_grantor::{Grantor, GrantorConfig, GrantorStatus};
use leasehold_leader::allocator::message::{HeartbeatRequest, OpenLeaseRequest};
use leasehold_ledger::id::{NodeId, ProcessId};
use leasehold_ledger::time::{Moment, Now};
use leasehold_messages::{
    OpenLeaseOutcome, OpenLeaseResponse, PeerRequest, PeerRequestKey, PeerResponse,
};
use peer_calls::{PeerCallBatcher, PeerCallKind};
use state::GrantorState;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{JoinSet, yield_now};

use crate::actors::node_context::NodeContext;
use crate::actors::{now, wake_at};
use crate::dependencies::Dependency;
use crate::removal_signal::Removal;

pub use handle::{
    Checkin, EngineDetails, GrantorHandle, GrantorInbox, NamedClient, NewCheckout, ReceiptUsage,
    Renewal, grantor_mailbox,
};
pub use record_disk::RecordDisk;

/// A callback that records on disk that this process has opened a lease.
pub type RecordLeaseOpened =
    Arc<dyn Fn(ProcessId) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>;

/// Identifies the node and the process that a grantor runs in.
#[derive(Clone)]
pub struct GrantorIdentity {
    pub config: GrantorConfig,
    /// A witness takes only calls that find no other node, and no new ones.
    pub is_witness: bool,
    pub process: ProcessId,
    /// Earlier processes of this node that have certainly ended.
    pub former_processes: Vec<ProcessId>,
    /// Set if the node was restored from a backup. The ledger has then lost the checkouts that were
    /// granted after the backup. This is their longest TTL, which the grantor must wait out before
    /// it grants units again.
    pub lost_checkout_ttl_ms: Option<u64>,
    pub record_lease_opened: RecordLeaseOpened,
    pub record_disk: RecordDisk,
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
    /// Runs the work that must not delay lease renewals on the actor's thread.
    main_runtime: Handle,
    /// Receipts that wait to be sent to other nodes.
    peer_calls: PeerCallBatcher<(PeerRequestKey, Bytes)>,
    completions: JoinSet<GrantorCompletion>,
    status_due: Moment,
}

/// The result of a task that the actor has spawned.
enum GrantorCompletion {
    /// A request to the leader has ended.
    Responded(PeerRequestKey, Box<PeerResponse>),
    /// An RPC with a batch of receipts has ended. If it failed, `responses` is `None`.
    PeerCallEnded {
        to: (NodeId, PeerCallKind),
        requests: Vec<PeerRequestKey>,
        responses: Option<Vec<PeerResponse>>,
    },
    LeaseRecorded,
    RecordSaved,
}

/// How often the grantor's status is published. Computing it iterates over every feature of every
/// license set.
const STATUS_INTERVAL_MS: u64 = 500;

impl GrantorTask {
    /// Call this on the node's main runtime, because the actor spawns its slow work on the current
    /// one.
    #[must_use]
    pub fn new(
        inbox: GrantorInbox,
        mut identity: GrantorIdentity,
        clock: Clock,
        context: NodeContext,
    ) -> Self {
        let mut grantor = Grantor::new(identity.config.clone());
        context.observations.dependencies.add(Dependency::Autonomy, &identity.record_disk.health);
        if let Some(record) = identity.record_disk.found.take() {
            grantor.load_record(record, identity.process);
        }
        if let Some(longest_ttl_ms) = identity.lost_checkout_ttl_ms {
            grantor.on_restored(now(&clock), longest_ttl_ms);
        }
        if identity.is_witness {
            grantor.refuse_new_checkouts();
        }
        let actor_thread = GrantorThread {
            identity,
            clock,
            context,
            main_runtime: Handle::current(),
            peer_calls: PeerCallBatcher::new(),
            completions: JoinSet::new(),
            status_due: Moment::default(),
        };
        Self { inbox, grantor, actor_thread }
    }

    /// # Errors
    /// A spawned task panicked, or a caller panicked while it held the grantor's state.
    pub async fn run(self, stop: CancellationToken) -> Result<(), BoxError> {
        let Self {
            inbox: GrantorInbox { inbox, combining_lock, mailbox, status },
            grantor,
            mut actor_thread,
        } = self;
        let mut applied = actor_thread.context.consensus.subscribe_applied();
        let mut state = GrantorState::new(
            grantor,
            actor_thread.identity.process,
            inbox,
            actor_thread.clock.clone(),
            applied.clone(),
        );
        // The first batch then reads the ledger, without waiting for a change.
        state.applied.mark_changed();
        let lock_owner = combining_lock.install(state);
        let mut completion = None;
        loop {
            let (wakes_at, has_work) = lock_owner.with_state(|state| {
                actor_thread.run_batch(state, completion.take(), &status);
                let has_expiries_to_check =
                    state.grantor.has_due_checkouts(now(&actor_thread.clock));
                (state.wakes_at, state.has_work() || has_expiries_to_check)
            })?;
            // Heartbeat tasks run on this thread. Let them make progress, even if the next batch is
            // due at once.
            yield_now().await;
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                Some(joined) = actor_thread.completions.join_next() => completion = Some(joined?),
                changed = applied.changed() => changed?,
                () = std::future::ready(()), if has_work || !mailbox.is_empty() => {}
                () = lock_owner.wait_for_wakeup() => {}
                () = tokio::time::sleep_until(wake_at(now(&actor_thread.clock), wakes_at)) => {}
            }
        }
    }
}

impl GrantorThread {
    /// One iteration of the actor: applies a finished task and ledger changes, processes a batch of
    /// requests, runs timers, and sends the grantor's peer requests.
    ///
    /// Timers are checked in every iteration, not only when the mailbox is empty, so that the lease
    /// does not expire under constant load.
    fn run_batch(
        &mut self,
        state: &mut GrantorState,
        completion: Option<GrantorCompletion>,
        status: &watch::Sender<GrantorStatus>,
    ) {
        if let Some(completion) = completion {
            self.on_completion(state, completion);
        }
        if state.applied.has_changed().unwrap_or(false) {
            state.applied.mark_unchanged();
            self.on_applied(&mut state.grantor);
        }
        state.run_on_actor_thread();
        let now = now(&self.clock);
        if state.grantor.next_wake().min(self.status_due) <= now.steady {
            state.grantor.on_tick(now);
            self.publish_status(state, now, status);
            state.perform_effects();
        }
        for request in std::mem::take(&mut state.peer_requests) {
            self.send_peer_request(state, request);
        }
        self.send_receipt_batches();
        if let Some(record) = state.record_to_save.take() {
            let saved = (self.identity.record_disk.save)(record);
            self.completions
                .spawn_on(saved.map(|()| GrantorCompletion::RecordSaved), &self.main_runtime);
        }
        // Freeing the checkouts of an ended lease can take tens of milliseconds, so do it
        // elsewhere.
        if let Some(discarded) = state.grantor.take_discarded() {
            self.main_runtime.spawn_blocking(move || drop(discarded));
        }
        state.wakes_at = state.grantor.next_wake().min(self.status_due);
    }

    /// Starts a request to the leader, or queues a receipt for another node's grantor. Lease
    /// requests run on this thread, so that the node's other work can't delay them.
    fn send_peer_request(&mut self, state: &mut GrantorState, request: PeerRequest) {
        let node = self.identity.config.node;
        let context = self.context.clone();
        let key = request.key();
        match request {
            PeerRequest::OpenLease { after } => {
                // `after` is the number of the node's last known lease. The leader refuses the
                // request if there is a newer lease, so a late duplicate opens nothing.
                let GrantorIdentity { process, former_processes, .. } = self.identity.clone();
                let request = OpenLeaseRequest {
                    node,
                    process,
                    after,
                    ended_processes: former_processes,
                    has_surrendered: state.grantor.has_surrendered(),
                };
                self.completions.spawn(async move {
                    let answer = context.open_lease(request).await;
                    let response = answer.map_or(PeerResponse::NoResponse, PeerResponse::OpenLease);
                    GrantorCompletion::Responded(key, Box::new(response))
                });
            }
            PeerRequest::Heartbeat { epoch, seq, last_answered_seq, since, mut report } => {
                context.complete_report(&mut report);
                // The checkpoint (version and digest) lets the cluster detect a diverged replica.
                // So it must come from this node's own replica, not from data that the leader sent.
                let applied =
                    Some(self.context.consensus.read(|replica| replica.ledger.checkpoint()));
                let request = HeartbeatRequest {
                    node,
                    epoch,
                    seq,
                    last_answered_seq,
                    since,
                    applied,
                    report: *report,
                };
                self.completions.spawn(async move {
                    let answer = context.heartbeat(request).await;
                    let response = answer.map_or(PeerResponse::NoResponse, PeerResponse::Heartbeat);
                    GrantorCompletion::Responded(key, Box::new(response))
                });
            }
            // A request to take, return or move units in the ledger.
            PeerRequest::Operate(operation) => {
                let task = async move {
                    let answer = context.operate(operation).await;
                    let response = answer.map_or(PeerResponse::NoResponse, PeerResponse::Operated);
                    GrantorCompletion::Responded(key, Box::new(response))
                };
                self.completions.spawn_on(task, &self.main_runtime);
            }
            PeerRequest::HandOver { from, receipt, .. } => {
                self.queue_receipt(state, (from, PeerCallKind::HandOver), key, receipt);
            }
            PeerRequest::ForwardCheckin { to, receipt, .. } => {
                self.queue_receipt(state, (to, PeerCallKind::Checkin), key, receipt);
            }
        }
    }

    /// Queues a receipt for another node. If that queue is full, the request fails at once.
    fn queue_receipt(
        &mut self,
        state: &mut GrantorState,
        to: (NodeId, PeerCallKind),
        key: PeerRequestKey,
        receipt: Vec<u8>,
    ) {
        let overflow = self.peer_calls.add(to, (key, receipt.into()));
        if overflow.is_some() {
            state.push_peer_response(key, PeerResponse::NoResponse);
        }
    }

    fn send_receipt_batches(&mut self) {
        while let Some((to, batch)) = self.peer_calls.next_call() {
            let context = self.context.clone();
            let (requests, receipts) = batch.into_iter().unzip();
            let task = async move {
                let responses = context.send_receipts(to, receipts).await;
                GrantorCompletion::PeerCallEnded { to, requests, responses }
            };
            self.completions.spawn_on(task, &self.main_runtime);
        }
    }

    fn on_completion(&mut self, state: &mut GrantorState, completion: GrantorCompletion) {
        let now = now(&self.clock);
        match completion {
            GrantorCompletion::Responded(key, response) => {
                let response = *response;
                let PeerResponse::OpenLease(OpenLeaseResponse { outcome, .. }) = &response else {
                    return state.grantor.on_peer_response(now, key, response);
                };
                self.on_lease_opening(&state.grantor, *outcome);
                let old_epoch = state.grantor.status().epoch;
                state.grantor.on_peer_response(now, key, response);
                // The grantor ignores a lease that is outdated, or whose catalog it still lacks.
                if let Some(epoch) = state.grantor.status().epoch
                    && Some(epoch) != old_epoch
                {
                    tracing::info!(%epoch, "this node has a new lease, and may grant units");
                }
            }
            GrantorCompletion::PeerCallEnded { to, requests, responses } => {
                let abandoned = self.peer_calls.on_call_ended(to, responses.is_some());
                // Every request gets a response. If the RPC failed, its receipts get `NoResponse`,
                // and so do the receipts that were still queued for the same node.
                let responses =
                    responses.into_iter().flatten().chain(repeat(PeerResponse::NoResponse));
                let abandoned =
                    abandoned.into_iter().map(|(key, _)| (key, PeerResponse::NoResponse));
                for (key, response) in requests.into_iter().zip(responses).chain(abandoned) {
                    state.push_peer_response(key, response);
                }
            }
            GrantorCompletion::LeaseRecorded => {}
            GrantorCompletion::RecordSaved => state.grantor.on_record_saved(now),
        }
    }

    fn on_lease_opening(&mut self, grantor: &Grantor, outcome: OpenLeaseOutcome) {
        match outcome {
            OpenLeaseOutcome::Opened(_) => {
                let recorded = (self.identity.record_lease_opened)(self.identity.process);
                let recorded = async move {
                    recorded.await;
                    GrantorCompletion::LeaseRecorded
                };
                self.completions.spawn_on(recorded, &self.main_runtime);
            }
            OpenLeaseOutcome::HeldByOtherProcess | OpenLeaseOutcome::Clone
                if !grantor.status().is_blocked_by_other_process =>
            {
                tracing::warn!(
                    "another process of this node has a lease, and may still run. This process waits until \
                 that lease ends. If it never ends, two processes use this node's id: stop one of them"
                )
            }
            OpenLeaseOutcome::HeldByOtherProcess
            | OpenLeaseOutcome::Clone
            | OpenLeaseOutcome::Outdated => {}
        }
    }

    /// Passes changes of the local ledger replica to the grantor: the catalog (license sets, their
    /// features, timings) and the view (the units allocated to this node).
    fn on_applied(&self, grantor: &mut Grantor) {
        let catalog_version = grantor.catalog_version();
        let synced_version = grantor.synced_version();
        let node = self.identity.config.node;
        let (view, catalog, is_diverged) = self.context.consensus.read(|replica| {
            let view = replica.ledger.view_since(node, synced_version);
            let is_newer = replica.ledger.catalog_version() > catalog_version;
            let is_diverged = replica.divergence_detector.is_diverged(node);
            (view, is_newer.then(|| replica.ledger.catalog()), is_diverged)
        });
        if self.context.consensus.has_left(node) {
            self.context.removal_signal.notify(Removal::WhileRunning);
        }
        let now = now(&self.clock);
        grantor.on_ledger_compared(now, is_diverged);
        if let Some(catalog) = catalog {
            grantor.on_catalog(now, catalog);
        }
        grantor.on_view(now, &view);
    }

    fn publish_status(
        &mut self,
        state: &mut GrantorState,
        now: Now,
        published: &watch::Sender<GrantorStatus>,
    ) {
        if self.status_due > now.steady {
            return;
        }
        self.status_due = now.steady + STATUS_INTERVAL_MS;
        state.grantor.forget_idle_engines(now.steady);
        let status = state.grantor.status();
        debug_assert_eq!(status.invariant_violation, None);
        // Log a violation only when it first appears.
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
