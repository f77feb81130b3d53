//! The history of use. At the leader, this actor records what all nodes use, and sends each minute's
//! record to all nodes. At every node, it keeps the records and answers operators.
//!
//! A node that was down gets the records that it lacks from others, block by block. If that fails, it tries
//! again a minute later.
//!
//! This actor waits for others, such as the allocator. Nothing but operators waits for it. While
//! its disk is full or damaged, it keeps recording for the other nodes. A disk that hangs stops it.

pub mod archive;
pub mod query;
mod recovery;

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use archive::Resolution;
use futures::future::join_all;
use leasehold_actor::{BoxError, CancellationToken, Inbox, Mailbox, ReplyTo, mailbox};
use leasehold_core::id::NodeId;
use leasehold_core::time::Moment;
use leasehold_core::usage::history::{
    ClusterRoster, HistoryBlock, HistoryRecorder, LatestNodeReport, LocationFilter, MinuteRecord,
    SAMPLE_INTERVAL_MS,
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

/// Requests of operators and of other nodes, which ask one after the other.
const MAILBOX_CAPACITY: usize = 64;
/// A question about 400 days takes some seconds if there are a thousand features.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(9);
/// Questions that are answered at the same time. Each takes a thread.
const MAX_CONCURRENT_QUERIES: usize = 8;

/// The leader sends the minute that is not over yet after each sample, but no more than this on average.
/// Only large clusters reach it.
const MAX_OPEN_MINUTE_BYTES_PER_MS: u64 = 100;
/// How many nodes the leader asks for what it lacks. Nearly every node has all of it.
const MAX_BACKFILL_SOURCES: usize = 2;

#[derive(Debug)]
enum HistoryRequest {
    StoreMinute {
        from: NodeId,
        minute: MinuteRecord,
        is_complete: bool,
    },
    FetchBlock(wire::FetchRequest, ReplyTo<Option<wire::FetchResponse>>),
    CurrentMinute(ReplyTo<Option<MinuteRecord>>),
    Query {
        request: v1::ShowHistoryRequest,
        /// What the leader has recorded of the current minute.
        current: Option<MinuteRecord>,
        reply: ReplyTo<Result<v1::ShowHistoryResponse, Status>>,
    },
}

#[derive(Clone, Debug)]
pub struct HistoryHandle(Mailbox<HistoryRequest>);

impl HistoryHandle {
    /// Keeps a minute that the leader `from` has sent. If it is not over, the leader sends it again.
    pub(crate) fn store_minute(&self, from: NodeId, minute: MinuteRecord, is_over: bool) {
        if let Err(error) =
            self.0.try_send(HistoryRequest::StoreMinute { from, minute, is_complete: is_over })
        {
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

    /// What this node has recorded of the current minute. `None`: it does not lead.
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
        let show = |reply| HistoryRequest::Query { request, current, reply };
        let asked = self.0.ask(REQUEST_TIMEOUT, show).await;
        asked.unwrap_or_else(|error| Err(Status::unavailable(error.to_string())))
    }
}

/// The history's mailbox. It is made before the actor, because services need the handle.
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
    /// At the leader: when to send the begun minute again.
    next_broadcast_at: Instant,
    /// Blocks that this node lacks or has only in part, and the node to ask for them.
    missing_blocks: VecDeque<(NodeId, Resolution, u64)>,
    /// Returns a block, or the node that did not answer.
    fetches: JoinSet<Result<(Resolution, u64, HistoryBlock), NodeId>>,
    /// Answers questions on other threads, so that no question delays a sample.
    queries: JoinSet<()>,
    /// Talks to other nodes, because this actor's thread may be busy with the disk for seconds.
    main_runtime: Handle,
}

impl HistoryTask {
    /// To be made in the runtime that does the node's other work.
    pub fn new(
        HistoryInbox(inbox): HistoryInbox,
        reach: NodeContext,
        directory: HistoryDirectory,
    ) -> Self {
        let health = reach.observations.dependencies.track(Dependency::History);
        let archive = RecoveringArchive::new(directory, health);
        let (recorder, lacking, fetching, answering) = Default::default();
        let (next_sent, others) = (Instant::now(), Handle::current());
        Self {
            inbox,
            context: reach,
            archive,
            recorder,
            next_broadcast_at: next_sent,
            missing_blocks: lacking,
            fetches: fetching,
            queries: answering,
            main_runtime: others,
        }
    }

    /// # Errors
    /// None. This runs until `stop`.
    pub async fn run(mut self, stop: CancellationToken) -> Result<(), BoxError> {
        let mut samples = tokio::time::interval(Duration::from_millis(SAMPLE_INTERVAL_MS));
        // A sample that was not taken in time is not known, so it is not made up for.
        samples.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            // A question in flight keeps the database open.
            if self.queries.is_empty() && self.archive.recover() {
                // These blocks were for the gap of the history that was open before.
                self.missing_blocks.clear();
                self.fetches = JoinSet::new();
            }
            self.fetch_next_block();
            tokio::select! {
                biased;
                () = stop.cancelled() => {
                    self.stop_recording();
                    return Ok(());
                }
                Some(_) = self.queries.join_next() => {}
                _ = samples.tick() => self.sample().await,
                Some(fetched) = self.fetches.join_next() => {
                    match fetched {
                        Ok(Ok((length, number, block))) => self.backfill(length, number, &block),
                        Ok(Err(silent)) => self.missing_blocks.retain(|(node, ..)| *node != silent),
                        Err(_is_stopping) => {}
                    }
                }
                Some(request) = self.inbox.next() => self.handle(request),
            }
        }
    }

    fn handle(&mut self, request: HistoryRequest) {
        match request {
            HistoryRequest::StoreMinute { minute, is_complete: false, .. } => {
                self.archive.with_archive(|archive| archive.set_open_minute(&minute));
            }
            HistoryRequest::StoreMinute { from, minute, is_complete: true } => {
                self.store_minute(&minute, &[from])
            }
            HistoryRequest::FetchBlock(request, reply) => {
                let length =
                    if request.quarters { Resolution::Quarter } else { Resolution::Minute };
                let parts = self
                    .archive
                    .with_archive(|archive| archive.read_packed_parts(length, request.block, &[]));
                reply.send(parts.map(|(known, features)| wire::FetchResponse {
                    known: known.into(),
                    features:
                        features.into_iter().map(|(it, part)| (it.into(), part.into())).collect(),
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
        let (calendar, now_s) = (self.context.calendar.clone(), cluster_time_s(&self.context));
        let answer = run_on_new_thread("history-read", move || {
            // Without a leader, this node's own copy has the minute up to the last sample.
            let current = current.or_else(|| archive.open_minute().ok());
            query::run_query(&archive, current, &calendar, now_s, &request)
        });
        self.queries.spawn(async move {
            reply.send(answer.await.unwrap_or_else(|error| Err(unavailable(error.to_string()))));
        });
    }

    /// Keeps the minute that is not over, so that this node can go on with it if it leads again.
    fn stop_recording(&mut self) {
        if let Some(recorder) = self.recorder.take() {
            self.archive.with_archive(|archive| archive.set_open_minute(recorder.current()));
        }
    }

    /// At the leader, records what is in use now.
    async fn sample(&mut self) {
        let Some(reports) = self.context.allocator.node_reports().await else {
            return self.stop_recording();
        };
        let reports: BTreeMap<NodeId, LatestNodeReport<'_>> = reports
            .iter()
            .map(|(node, it)| {
                (*node, LatestNodeReport { report: &it.report, epoch: it.epoch, age_ms: it.age_ms })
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
        if let Some(minute) = recorder.sample(now_s, &roster, &reports) {
            broadcast_minute(&self.context, &self.main_runtime, &minute, true);
            // A node may lead soon after it was down.
            let others =
                self.context.members().into_iter().filter(|node| *node != self.context.node);
            self.store_minute(&minute, &others.take(MAX_BACKFILL_SOURCES).collect::<Vec<_>>());
        } else if self.next_broadcast_at <= Instant::now() {
            self.archive.with_archive(|archive| archive.set_open_minute(recorder.current()));
            let bytes =
                broadcast_minute(&self.context, &self.main_runtime, recorder.current(), false);
            self.next_broadcast_at =
                Instant::now() + Duration::from_millis(bytes / MAX_OPEN_MINUTE_BYTES_PER_MS);
        }
    }

    /// Keeps a minute. If records before it are missing, asks these nodes for their blocks.
    fn store_minute(&mut self, minute: &MinuteRecord, from: &[NodeId]) {
        let gap = self
            .archive
            .with_archive(|archive| archive.store_minute(minute).map(|()| archive.gap()));
        let Some(gap) = gap.flatten().filter(|_| self.missing_blocks.is_empty()) else { return };
        for length in [Resolution::Minute, Resolution::Quarter] {
            let number = |minute: u64| minute * 60 / length.seconds() / length.slots_per_block();
            let newest = number(minute.number);
            let oldest = newest.saturating_sub(length.retained_blocks());
            // The newest blocks first, because operators ask for them most.
            let blocks = (number(gap).max(oldest)..=newest).rev();
            let asked =
                blocks.flat_map(|number| from.iter().map(move |node| (*node, length, number)));
            self.missing_blocks.extend(asked);
        }
    }

    /// Adds another node's block. After the last one, nothing is missing.
    fn backfill(&mut self, length: Resolution, number: u64, block: &HistoryBlock) {
        self.archive.with_archive(|archive| {
            archive.backfill(length, number, block)?;
            if self.missing_blocks.is_empty() { archive.set_gap(None) } else { Ok(()) }
        });
    }

    /// Fetches one block at a time, so that no node is busy with it.
    fn fetch_next_block(&mut self) {
        if !self.fetches.is_empty() {
            return;
        }
        let Some((from, length, number)) = self.missing_blocks.pop_front() else { return };
        let peers = self.context.peers.clone();
        let fetched = async move {
            let quarters = length == Resolution::Quarter;
            let fetched = peers.fetch_history(from, quarters, number).await;
            let wire::FetchResponse { known, features } = fetched
                .inspect_err(|error| tracing::debug!(%error, "a block of the history is missing"))
                .map_err(|_| from)?;
            let parts = features.iter();
            let parts = parts.filter_map(|(it, part)| Some((it.parse().ok()?, &part[..])));
            let slots = usize::try_from(length.slots_per_block()).map_err(|_| from)?;
            let block = HistoryBlock::unpack(slots, LocationFilter::All, &known, parts)
                .map_err(|_| from)?;
            Ok((length, number, block))
        };
        self.fetches.spawn_on(fetched, &self.main_runtime);
    }
}

/// Sends a minute to all other members. Returns the bytes of all copies, with this node's own.
fn broadcast_minute(
    reach: &NodeContext,
    runtime: &Handle,
    minute: &MinuteRecord,
    is_over: bool,
) -> u64 {
    let Ok(payload) = encode(minute) else { return 0 };
    let others: Vec<NodeId> =
        reach.members().into_iter().filter(|node| *node != reach.node).collect();
    let bytes = payload.len().saturating_mul(others.len() + 1) as u64;
    let peers = reach.peers.clone();
    runtime.spawn(async move {
        let sent =
            others.iter().map(|node| peers.send_history_minute(*node, payload.clone(), is_over));
        for error in join_all(sent).await.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, "a node fetches a minute of the history later");
        }
    });
    bytes
}

/// The cluster's time of day, so that one wrong clock does not move records to another time.
fn cluster_time_s(reach: &NodeContext) -> u64 {
    let now = Moment(reach.clock.now());
    let agreed = reach.consensus.read(|replica| time_of_day_ms(replica, now));
    u64::try_from(agreed.unwrap_or_else(|| reach.clock.wall_ms()) / 1_000).unwrap_or(0)
}
