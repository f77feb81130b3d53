//! The history actor: a replicated time series of license usage, kept outside the Raft log.
//!
//! The leader's [`recorder`] broadcasts each minute's record. On every node, this actor stores the
//! records (see `archive`) and answers operators' queries. A node that is new or was down copies
//! its missing records from other nodes (see `backfill`).
//!
//! A *block* is an hour of one-minute records, or a day of quarter-hour records. The *open minute*
//! is the one that the leader is still recording.
//!
//! No other actor waits for this one, so a disk that hangs blocks only this one. The open minute is
//! also in the handle, where the recorder and `leasehold status` read it.

mod backfill;
pub mod capacity;
pub mod denial_log;
pub mod recorder;
pub mod tenants;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use backfill::{Backfill, BackfillEvent};
use leasehold_actor::{BoxError, CancellationToken, Inbox, Mailbox, ReplyTo, mailbox};
use leasehold_history::archive::recovery::RecoveringArchive;
use leasehold_history::archive::{HistoryArchive, Resolution};
use leasehold_history::denial_log::DenialLog;
use leasehold_history::{CallerHealth, MinuteRecord, query};
use leasehold_host::run_on_new_thread;
use leasehold_ledger::ServiceOutage;
use leasehold_ledger::id::{Epoch, NodeId, PoolId};
use leasehold_ledger::time::{Moment, Now};
use leasehold_messages::activity::MIN_OUTAGE_S;
use leasehold_storage::HistoryDirectory;
use leasehold_wire::internal::v1 as wire;
use leasehold_wire::v1;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use tonic::Status;

use crate::actors::node_context::NodeContext;
use crate::actors::time_of_day_ms;
use crate::dependencies::Dependency;

pub(crate) use backfill::describe_gap;

/// A small mailbox is enough, because operators and other nodes send one request at a time.
const MAILBOX_CAPACITY: usize = 64;
/// A query over 400 days takes some seconds if there are a thousand features.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(9);
/// A removal waits for an inventory, and must go on if the disk of the history hangs.
const INVENTORY_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The maximum number of queries that run at the same time. Each takes a thread.
const MAX_CONCURRENT_QUERIES: usize = 8;

/// How often the actor checks whether a failed archive can be reopened.
const RECOVERY_CHECK_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug)]
enum HistoryRequest {
    StoreMinute {
        minute: MinuteRecord,
        is_complete: bool,
    },
    FetchBlock(wire::FetchRequest, ReplyTo<Option<wire::FetchResponse>>),
    Inventory(wire::InventoryRequest, ReplyTo<Option<wire::InventoryResponse>>),
    CurrentMinute(ReplyTo<Option<MinuteRecord>>),
    Lend(ReplyTo<Result<LentArchive, Status>>),
    Query {
        request: v1::ShowHistoryRequest,
        /// The open minute, as the leader has it.
        current: Option<MinuteRecord>,
        reply: ReplyTo<Result<v1::ShowHistoryResponse, Status>>,
    },
}

/// The archive, for a query that the caller runs. It counts as in flight until this is dropped.
struct LentArchive {
    archive: HistoryArchive,
    _in_flight: oneshot::Sender<()>,
}

impl std::fmt::Debug for LentArchive {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LentArchive").finish_non_exhaustive()
    }
}

#[derive(Clone, Debug)]
pub struct HistoryHandle {
    mailbox: Mailbox<HistoryRequest>,
    /// The open minute, as a leader has last sent it to this process.
    open_minute: watch::Sender<Option<Arc<MinuteRecord>>>,
    /// At the leader: the cluster's peak of each pool in the last seconds.
    pool_peaks: watch::Sender<BTreeMap<PoolId, u64>>,
    /// The lines that [`denial_log`] has not written yet.
    denial_log: watch::Sender<DenialLog>,
}

impl HistoryHandle {
    /// Stores a minute that the leader has sent. If the minute is still open, the leader
    /// will send a newer version of it.
    pub(crate) fn store_minute(&self, minute: MinuteRecord, is_complete: bool) {
        let open = if is_complete { minute.checkpoint() } else { minute.clone() };

        if let Err(error) =
            self.mailbox.try_send(HistoryRequest::StoreMinute { minute, is_complete })
        {
            tracing::debug!(%error, "a record of the history is fetched later");
        }
        self.set_open_minute(open);
    }

    /// Only in memory.
    pub(crate) fn set_open_minute(&self, minute: MinuteRecord) {
        self.open_minute.send_replace(Some(Arc::new(minute)));
    }

    /// Returns a block for another node. `None`: there is no answer.
    pub(crate) async fn fetch_block(
        &self,
        request: wire::FetchRequest,
    ) -> Option<wire::FetchResponse> {
        self.mailbox
            .ask(REQUEST_TIMEOUT, |reply| HistoryRequest::FetchBlock(request, reply))
            .await
            .ok()
            .flatten()
    }

    /// Which blocks this node has. `None`: it can't read its history.
    pub(crate) async fn inventory(
        &self,
        request: wire::InventoryRequest,
    ) -> Option<wire::InventoryResponse> {
        let into_request = |reply| HistoryRequest::Inventory(request, reply);
        self.mailbox.ask(INVENTORY_TIMEOUT, into_request).await.ok().flatten()
    }

    /// This node's copy of the open minute. After a start, it comes from the disk.
    pub(crate) async fn current_minute(&self) -> Option<MinuteRecord> {
        let received = self.open_minute.borrow().clone();
        match received {
            Some(minute) => Some(Arc::unwrap_or_clone(minute)),
            None => self
                .mailbox
                .ask(REQUEST_TIMEOUT, HistoryRequest::CurrentMinute)
                .await
                .ok()
                .flatten(),
        }
    }

    /// Waits until the leader has recorded the planned stop of this node, and this node has stored that.
    pub async fn wait_until_stop_is_recorded(&self, node: NodeId, epoch: Epoch) {
        let has_stop = |minute: &Option<Arc<MinuteRecord>>| {
            minute.iter().flat_map(|minute| &minute.state).any(|state| state.has_stop(node, epoch))
        };
        if self.open_minute.subscribe().wait_for(has_stop).await.is_ok() {
            // The actor answers in order, so the minute is on disk afterwards.
            let _ = self.mailbox.ask(REQUEST_TIMEOUT, HistoryRequest::CurrentMinute).await;
        }
    }

    /// What callers were told lately. `None`: no leader has said so since this process started.
    #[must_use]
    pub fn caller_health(&self) -> Option<CallerHealth> {
        let minute = self.open_minute.borrow().clone()?;
        minute.state.as_ref().map(|state| state.health.clone())
    }

    /// The cluster's peak of each pool in the last seconds. It is current only at the leader.
    #[must_use]
    pub fn pool_peaks(&self) -> BTreeMap<PoolId, u64> {
        self.pool_peaks.borrow().clone()
    }

    fn set_pool_peaks(&self, peaks: BTreeMap<PoolId, u64>) {
        self.pool_peaks.send_replace(peaks);
    }

    /// Runs a query on a thread of its own.
    async fn read<T: Send + 'static>(
        &self,
        query: impl FnOnce(&HistoryArchive) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let lent = self.mailbox.ask(REQUEST_TIMEOUT, HistoryRequest::Lend).await;
        let lent = lent.map_err(unavailable)??;
        let answer = run_on_new_thread("history-read", move || {
            let answer = query(&lent.archive);
            drop(lent);
            answer
        });
        let answer = tokio::time::timeout(REQUEST_TIMEOUT, answer).await.map_err(|_| {
            Status::deadline_exceeded(
                "reading the history takes too long: ask for one feature or tenant, or a shorter time",
            )
        })?;
        answer.map_err(unavailable)?
    }

    /// # Errors
    /// The request is not valid, or this node has no history.
    pub async fn query(
        &self,
        request: v1::ShowHistoryRequest,
        current: Option<MinuteRecord>,
    ) -> Result<v1::ShowHistoryResponse, Status> {
        let into_request = |reply| HistoryRequest::Query { request, current, reply };
        let response = self.mailbox.ask(REQUEST_TIMEOUT, into_request).await;
        response.unwrap_or_else(|error| Err(Status::unavailable(error.to_string())))
    }
}

/// The history's mailbox. It is created before the actor, because services need the handle.
pub struct HistoryInbox(Inbox<HistoryRequest>);

#[must_use]
pub fn history_mailbox() -> (HistoryHandle, HistoryInbox) {
    let (mailbox, inbox) = mailbox("history", MAILBOX_CAPACITY);
    let handle = HistoryHandle {
        mailbox,
        open_minute: watch::Sender::default(),
        pool_peaks: watch::Sender::default(),
        denial_log: watch::Sender::default(),
    };
    (handle, HistoryInbox(inbox))
}

pub struct HistoryTask {
    inbox: Inbox<HistoryRequest>,
    context: NodeContext,
    archive: RecoveringArchive,
    backfill: Backfill,
    /// Queries in flight. They run on other threads, so that they delay no record.
    queries: JoinSet<()>,
}

impl HistoryTask {
    /// Call this on the node's main runtime, because the actor spawns its RPCs on the current one.
    pub fn new(
        HistoryInbox(inbox): HistoryInbox,
        context: NodeContext,
        directory: HistoryDirectory,
    ) -> Self {
        let health = context.observations.dependencies.track(Dependency::History);
        let archive = RecoveringArchive::new(directory, health);
        let backfill = Backfill::new(context.clone(), Handle::current());
        Self { inbox, context, archive, backfill, queries: JoinSet::new() }
    }

    /// # Errors
    /// None. This runs until `stop`.
    pub async fn run(mut self, stop: CancellationToken) -> Result<(), BoxError> {
        let mut checks = tokio::time::interval(RECOVERY_CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            // A query in flight keeps the database open, so it can't be reopened until all have
            // ended.
            if self.queries.is_empty() && self.archive.recover() {
                self.archive.with_archive(|archive| self.backfill.restart(archive));
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                Some(_) = self.queries.join_next() => {}
                _ = checks.tick() => {}
                // Requests come first, so that a long backfill does not delay them.
                Some(request) = self.inbox.next() => self.handle(request),
                event = self.backfill.next_event() => self.handle_backfill_event(event),
            }
        }
    }

    fn handle(&mut self, request: HistoryRequest) {
        match request {
            HistoryRequest::StoreMinute { minute, is_complete: false } => {
                self.store_open_minute(&minute)
            }
            HistoryRequest::StoreMinute { minute, is_complete: true } => self.store_minute(&minute),
            HistoryRequest::Inventory(request, reply) => {
                let inventory =
                    self.archive.with_archive(|archive| self.backfill.inventory(archive, &request));
                // After a failed write, the archive has less than its gap says.
                reply.send(inventory.filter(|_| self.archive.get().is_some()));
            }
            HistoryRequest::FetchBlock(request, reply) => {
                let resolution =
                    if request.quarters { Resolution::Quarter } else { Resolution::Minute };
                let parts = self
                    .archive
                    .with_archive(|archive| archive.read_packed_parts(resolution, request.block));
                reply.send(parts.map(pack_fetch_response));
            }
            HistoryRequest::CurrentMinute(reply) => {
                reply.send(self.archive.with_archive(|archive| archive.open_minute()));
            }
            HistoryRequest::Lend(reply) => reply.send(self.lend_archive()),
            HistoryRequest::Query { request, current, reply } => {
                self.spawn_query(request, current, reply)
            }
        }
    }

    fn archive_for_query(&self) -> Result<HistoryArchive, Status> {
        if self.queries.len() >= MAX_CONCURRENT_QUERIES {
            let text = "this node is busy with other questions about the history: ask again";
            return Err(Status::resource_exhausted(text));
        }
        let failure = || unavailable(self.archive.health.failure().unwrap_or_default());
        self.archive.get().cloned().ok_or_else(failure)
    }

    fn lend_archive(&mut self) -> Result<LentArchive, Status> {
        let archive = self.archive_for_query()?;
        let (in_flight, dropped) = oneshot::channel();
        self.queries.spawn(async move { dropped.await.unwrap_or_default() });
        Ok(LentArchive { archive, _in_flight: in_flight })
    }

    fn spawn_query(
        &mut self,
        request: v1::ShowHistoryRequest,
        current: Option<MinuteRecord>,
        reply: ReplyTo<Result<v1::ShowHistoryResponse, Status>>,
    ) {
        let archive = match self.archive_for_query() {
            Ok(archive) => archive,
            Err(status) => return reply.send(Err(status)),
        };
        let calendar = self.context.calendar.clone();
        let now_s = cluster_time_s(&self.context);
        let outages = self.outages(current.as_ref());
        let answer = run_on_new_thread("history-read", move || {
            let mut response = query::run_query(&archive, current, &calendar, now_s, &request)?;
            let range_s = query::requested_range_s(&calendar, now_s, &request)?;
            query::add_outages(&mut response, &outages, &range_s);
            Ok(response)
        });
        self.queries.spawn(async move {
            reply.send(answer.await.unwrap_or_else(|error| Err(unavailable(error))));
        });
    }

    /// The outages in the ledger, and the one that lasts.
    fn outages(&self, current: Option<&MinuteRecord>) -> Vec<ServiceOutage> {
        let state = current.and_then(|minute| minute.state.as_ref());
        let lasting = state.and_then(|state| {
            let (from_s, until_s) = (state.health.without_service_from_s?, state.health.as_of_s);
            (from_s + MIN_OUTAGE_S <= until_s).then_some(ServiceOutage { from_s, until_s })
        });
        self.context.consensus.read(|replica| {
            let ledger = &replica.ledger;
            let ended = ledger.outages().map(|recorded| recorded.outage);
            let lasting = lasting.filter(|outage| !ledger.has_outage(*outage));
            ended.chain(lasting).collect()
        })
    }

    fn store_open_minute(&mut self, minute: &MinuteRecord) {
        self.archive.with_archive(|archive| {
            let (present_minute, _) = minute.progress();
            if (1..archive.newest_minute()).contains(&present_minute) {
                archive.rewind_to(present_minute)?;
                self.backfill.restart(archive)?;
            }
            archive.set_open_minute(minute)
        });
    }

    /// Stores a complete minute. If earlier records are missing, starts a backfill.
    fn store_minute(&mut self, minute: &MinuteRecord) {
        self.archive.with_archive(|archive| archive.store_minute(minute));
        self.backfill.wake();
    }

    fn handle_backfill_event(&mut self, event: BackfillEvent) {
        // After a failed write, the gap must stay open. Reopening the archive restarts the backfill.
        if self.archive.get().is_none() {
            return self.backfill.cancel();
        }
        self.archive.with_archive(|archive| self.backfill.handle(archive, event));
    }
}

fn unavailable(cause: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("this node can't read its history, so ask another one: {cause}"))
}

/// The part without a name, the coverage, has a field of its own.
fn pack_fetch_response(parts: Vec<(String, Vec<u8>)>) -> wire::FetchResponse {
    let features = parts.into_iter().map(|(name, part)| (name, part.into())).collect();
    let mut response = wire::FetchResponse { features, ..wire::FetchResponse::default() };
    response.known = response.features.remove("").unwrap_or_default();
    response
}

/// The present, with the cluster's time of day. So one wrong clock moves no record to another time.
fn cluster_now(context: &NodeContext) -> Now {
    let steady = Moment(context.clock.now());
    let cluster_ms = context.consensus.read(|replica| time_of_day_ms(replica, steady));
    Now { steady, wall_ms: cluster_ms.unwrap_or_else(|| context.clock.wall_ms()) }
}

pub fn cluster_time_ms(context: &NodeContext) -> u64 {
    cluster_now(context).wall_ms.max(0).cast_unsigned()
}

/// The cluster's time of day, by which the history is recorded.
#[must_use]
pub fn cluster_time_s(context: &NodeContext) -> u64 {
    cluster_time_ms(context) / 1_000
}
