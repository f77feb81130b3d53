//! The history actor: a replicated time series of license usage, kept outside the Raft log.
//!
//! On the leader, it samples what all nodes use, and broadcasts each minute's record. On every
//! node, it stores the records (see [`archive`]) and answers operators' queries. A node that is
//! new or was down copies its missing records from other nodes (see [`backfill`]).
//!
//! A *block* is an hour of one-minute records, or a day of quarter-hour records. The *open minute*
//! is the one that the leader is still recording.
//!
//! No other actor waits for this one, so it may wait for other actors without risk of a deadlock.
//! While the leader's disk is full or damaged, this actor keeps sampling and broadcasting, so the
//! other nodes still store the records. A disk that hangs blocks this actor.

pub mod archive;
mod backfill;
pub mod query;
mod recovery;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use archive::Resolution;
pub(crate) use backfill::describe_gap;
use backfill::{Backfill, BackfillEvent};
use futures::future::join_all;
use leasehold_actor::{BoxError, CancellationToken, Inbox, Mailbox, ReplyTo, mailbox};
use leasehold_core::id::NodeId;
use leasehold_core::time::Moment;
use leasehold_core::usage::history::{
    ClusterRoster, HistoryRecorder, LatestNodeReport, MinuteRecord, SAMPLE_INTERVAL_MS,
};
use leasehold_host::run_on_new_thread;
use leasehold_proto::internal::v1 as wire;
use leasehold_proto::v1;
use leasehold_storage::HistoryDirectory;
use recovery::RecoveringArchive;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use tonic::Status;

use crate::actors::node_context::NodeContext;
use crate::actors::time_of_day_ms;
use crate::dependencies::Dependency;
use crate::peers::encode;

/// A small mailbox is enough, because operators and other nodes send one request at a time.
const MAILBOX_CAPACITY: usize = 64;
/// A query over 400 days takes some seconds if there are a thousand features.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(9);
/// A removal waits for an inventory, and must go on if the disk of the history hangs.
const INVENTORY_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The maximum number of queries that run at the same time. Each takes a thread.
const MAX_CONCURRENT_QUERIES: usize = 8;

/// The leader broadcasts the open minute after each sample, unless that would exceed this rate.
/// Only large clusters reach the limit.
const MAX_OPEN_MINUTE_BYTES_PER_MS: u64 = 100;

#[derive(Debug)]
enum HistoryRequest {
    StoreMinute {
        minute: MinuteRecord,
        is_complete: bool,
    },
    FetchBlock(wire::FetchRequest, ReplyTo<Option<wire::FetchResponse>>),
    Inventory(wire::InventoryRequest, ReplyTo<Option<wire::InventoryResponse>>),
    CurrentMinute(ReplyTo<Option<MinuteRecord>>),
    Query {
        request: v1::ShowHistoryRequest,
        /// The open minute, as the leader has it.
        current: Option<MinuteRecord>,
        reply: ReplyTo<Result<v1::ShowHistoryResponse, Status>>,
    },
}

#[derive(Clone, Debug)]
pub struct HistoryHandle(Mailbox<HistoryRequest>);

impl HistoryHandle {
    /// Stores a minute that the leader has sent. If the minute is still open, the leader
    /// will send a newer version of it.
    pub(crate) fn store_minute(&self, minute: MinuteRecord, is_complete: bool) {
        if let Err(error) = self.0.try_send(HistoryRequest::StoreMinute { minute, is_complete }) {
            tracing::debug!(%error, "a record of the history is fetched later");
        }
    }

    /// Returns a block for another node. `None`: there is no answer.
    pub(crate) async fn fetch_block(
        &self,
        request: wire::FetchRequest,
    ) -> Option<wire::FetchResponse> {
        self.0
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
        self.0.ask(INVENTORY_TIMEOUT, into_request).await.ok().flatten()
    }

    /// The license usage that this node has sampled in the open minute. `None`: it does not lead.
    pub(crate) async fn current_minute(&self) -> Option<MinuteRecord> {
        self.0.ask(REQUEST_TIMEOUT, HistoryRequest::CurrentMinute).await.ok().flatten()
    }

    /// # Errors
    /// The request is not valid, or this node has no history.
    pub async fn query(
        &self,
        request: v1::ShowHistoryRequest,
        current: Option<MinuteRecord>,
    ) -> Result<v1::ShowHistoryResponse, Status> {
        let into_request = |reply| HistoryRequest::Query { request, current, reply };
        let response = self.0.ask(REQUEST_TIMEOUT, into_request).await;
        response.unwrap_or_else(|error| Err(Status::unavailable(error.to_string())))
    }
}

/// The history's mailbox. It is created before the actor, because services need the handle.
pub struct HistoryInbox(Inbox<HistoryRequest>);

#[must_use]
pub fn history_mailbox() -> (HistoryHandle, HistoryInbox) {
    let (mailbox, inbox) = mailbox("history", MAILBOX_CAPACITY);
    (HistoryHandle(mailbox), HistoryInbox(inbox))
}

pub struct HistoryTask {
    inbox: Inbox<HistoryRequest>,
    context: NodeContext,
    archive: RecoveringArchive,
    /// `None`: this node does not lead.
    recorder: Option<HistoryRecorder>,
    /// At the leader: when to send the open minute again.
    next_broadcast_at: Instant,
    backfill: Backfill,
    /// Queries in flight. They run on other threads, so that they don't delay a sample.
    queries: JoinSet<()>,
    /// Runs the RPCs to other nodes, because this actor's thread may be busy with the disk for
    /// seconds.
    main_runtime: Handle,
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
        Self {
            inbox,
            context,
            archive,
            recorder: None,
            next_broadcast_at: Instant::now(),
            backfill,
            queries: JoinSet::new(),
            main_runtime: Handle::current(),
        }
    }

    /// # Errors
    /// None. This runs until `stop`.
    pub async fn run(mut self, stop: CancellationToken) -> Result<(), BoxError> {
        let mut samples = tokio::time::interval(Duration::from_millis(SAMPLE_INTERVAL_MS));
        // The usage at a missed tick is unknown, so there is no point in catching up.
        samples.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            // A query in flight keeps the database open, so it can't be reopened until all have
            // ended.
            if self.queries.is_empty() && self.archive.recover() {
                self.archive.with_archive(|archive| self.backfill.restart(archive));
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => {
                    self.stop_recording();
                    return Ok(());
                }
                Some(_) = self.queries.join_next() => {}
                _ = samples.tick() => self.sample().await,
                // Requests come first, so that a long backfill does not delay them.
                Some(request) = self.inbox.next() => self.handle(request),
                event = self.backfill.next_event() => self.handle_backfill_event(event),
            }
        }
    }

    fn handle(&mut self, request: HistoryRequest) {
        match request {
            HistoryRequest::StoreMinute { minute, is_complete: false, .. } => {
                self.archive.with_archive(|archive| archive.set_open_minute(&minute));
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
                let parts = self.archive.with_archive(|archive| {
                    archive.read_packed_parts(resolution, request.block, &[])
                });
                reply.send(parts.map(|(coverage, features)| {
                    let features =
                        features.into_iter().map(|(feature, part)| (feature.into(), part.into()));
                    // `known` is the coverage: for how many seconds of each record the usage is
                    // known.
                    wire::FetchResponse { known: coverage.into(), features: features.collect() }
                }));
            }
            HistoryRequest::CurrentMinute(reply) => {
                reply.send(self.recorder.as_ref().map(|recorder| recorder.current().clone()));
            }
            HistoryRequest::Query { reply, .. } if self.queries.len() >= MAX_CONCURRENT_QUERIES => {
                let text = "this node is busy with other questions about the history: ask again";
                reply.send(Err(Status::resource_exhausted(text)));
            }
            HistoryRequest::Query { request, current, reply } => {
                self.spawn_query(request, current, reply)
            }
        }
    }

    fn spawn_query(
        &mut self,
        request: v1::ShowHistoryRequest,
        current: Option<MinuteRecord>,
        reply: ReplyTo<Result<v1::ShowHistoryResponse, Status>>,
    ) {
        let unavailable = |cause: String| {
            Status::unavailable(format!(
                "this node can't read its history, so ask another one: {cause}"
            ))
        };
        let Some(archive) = self.archive.get().cloned() else {
            return reply.send(Err(unavailable(self.archive.health.failure().unwrap_or_default())));
        };
        let calendar = self.context.calendar.clone();
        let now_s = cluster_time_s(&self.context);
        let answer = run_on_new_thread("history-read", move || {
            // Without a leader, this node's own copy has the minute up to the last sample.
            let current = current.or_else(|| archive.open_minute().ok());
            query::run_query(&archive, current, &calendar, now_s, &request)
        });
        self.queries.spawn(async move {
            reply.send(answer.await.unwrap_or_else(|error| Err(unavailable(error.to_string()))));
        });
    }

    /// Stores the open minute, so that this node can resume it if it leads again.
    fn stop_recording(&mut self) {
        if let Some(recorder) = self.recorder.take() {
            self.archive.with_archive(|archive| archive.set_open_minute(recorder.current()));
        }
    }

    /// At the leader, records what is in use now.
    async fn sample(&mut self) {
        // The nodes report their usage in heartbeats to the leader's allocator actor. So there are
        // no reports if this node does not lead.
        let Some(reports) = self.context.allocator.node_reports().await else {
            return self.stop_recording();
        };
        let reports: BTreeMap<NodeId, LatestNodeReport<'_>> = reports
            .iter()
            .map(|(node, aged)| {
                (
                    *node,
                    LatestNodeReport {
                        report: &aged.report,
                        epoch: aged.epoch,
                        age_ms: aged.age_ms,
                    },
                )
            })
            .collect();
        let recorder = self.recorder.get_or_insert_with(|| {
            HistoryRecorder::resume(
                self.archive.with_archive(|archive| archive.open_minute()).unwrap_or_default(),
            )
        });
        let now_s = cluster_time_s(&self.context);
        let roster =
            self.context.consensus.read(|replica| ClusterRoster::from_ledger(&replica.ledger));
        // The recorder returns a minute when it is complete. Until then, the open minute is stored
        // and broadcast, so that the next leader can resume it.
        if let Some(minute) = recorder.sample(now_s, &roster, &reports) {
            broadcast_minute(&self.context, &self.main_runtime, &minute, true);
            self.store_minute(&minute);
        } else if self.next_broadcast_at <= Instant::now() {
            self.archive.with_archive(|archive| archive.set_open_minute(recorder.current()));
            let bytes =
                broadcast_minute(&self.context, &self.main_runtime, recorder.current(), false);
            self.next_broadcast_at =
                Instant::now() + Duration::from_millis(bytes / MAX_OPEN_MINUTE_BYTES_PER_MS);
        }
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

/// Sends a minute to all other members. Returns the size of the record, multiplied by the number of
/// members including this node.
fn broadcast_minute(
    context: &NodeContext,
    runtime: &Handle,
    minute: &MinuteRecord,
    is_complete: bool,
) -> u64 {
    let Ok(payload) = encode(minute) else { return 0 };
    let others: Vec<NodeId> =
        context.members().into_iter().filter(|node| *node != context.node).collect();
    let bytes = payload.len().saturating_mul(others.len() + 1) as u64;
    let peers = context.peers.clone();
    runtime.spawn(async move {
        let sent = others
            .iter()
            .map(|node| peers.send_history_minute(*node, payload.clone(), is_complete));
        for error in join_all(sent).await.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, "a node fetches a minute of the history later");
        }
    });
    bytes
}

/// The cluster's time of day, so that one wrong clock does not move records to another time.
fn cluster_time_s(context: &NodeContext) -> u64 {
    let now = Moment(context.clock.now());
    let cluster_ms = context.consensus.read(|replica| time_of_day_ms(replica, now));
    u64::try_from(cluster_ms.unwrap_or_else(|| context.clock.wall_ms()) / 1_000).unwrap_or(0)
}
