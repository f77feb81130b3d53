//! The history of use. At the leader, this actor records what all nodes use, and sends each minute's
//! record to all nodes. At every node, it keeps the records and answers operators.
//!
//! A node that was down gets the records that it lacks from others, block by block. If that fails, it tries
//! again a minute later.
//!
//! This actor waits for others, such as the steward. Nothing but operators waits for it. While
//! its disk is full or damaged, it keeps recording for the other nodes. A disk that hangs stops it.

pub(crate) mod archive;
pub(crate) mod question;
mod recovery;

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use futures::future::join_all;
use leasehold_actor::{BoxError, CancellationToken, Inbox, Mailbox, ReplyTo, mailbox};
use leasehold_core::history::{Block, Minute, NodeUse, Places, Recorder, Roster, SAMPLE_MS};
use leasehold_core::id::NodeId;
use leasehold_core::time::Moment;
use leasehold_host::on_new_thread;
use leasehold_proto::internal::v1 as wire;
use leasehold_proto::v1;
use leasehold_storage::HistoryDirectory;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use tonic::Status;

use crate::actors::reach::Reach;
use crate::dependencies::Dependency;
use crate::peers::encode;
use crate::services::admin::clocks::time_of_day_ms;
use archive::Length;
use recovery::RecoveringArchive;

/// Requests of operators and of other nodes, which ask one after the other.
const MAILBOX_CAPACITY: usize = 64;
/// A question about 400 days takes some seconds if there are a thousand features.
const DEADLINE: Duration = Duration::from_secs(9);
/// Questions that are answered at the same time. Each takes a thread.
const QUESTIONS_MAX: usize = 8;

/// The leader sends the minute that is not over yet after each sample, but no more than this on average.
/// Only large clusters reach it.
const BEGUN_BYTES_PER_MS: u64 = 100;
/// How many nodes the leader asks for what it lacks. Nearly every node has all of it.
const ASKED_MAX: usize = 2;

#[derive(Debug)]
enum HistoryRequest {
    Keep {
        from: NodeId,
        minute: Minute,
        is_over: bool,
    },
    Fetch(wire::FetchRequest, ReplyTo<Option<wire::FetchResponse>>),
    Current(ReplyTo<Option<Minute>>),
    Show {
        request: v1::ShowHistoryRequest,
        /// What the leader has recorded of the current minute.
        current: Option<Minute>,
        reply: ReplyTo<Result<v1::ShowHistoryResponse, Status>>,
    },
}

#[derive(Clone, Debug)]
pub struct HistoryHandle(Mailbox<HistoryRequest>);

impl HistoryHandle {
    /// Keeps a minute that the leader `from` has sent. If it is not over, the leader sends it again.
    pub(crate) fn keep(&self, from: NodeId, minute: Minute, is_over: bool) {
        if let Err(error) = self.0.try_send(HistoryRequest::Keep { from, minute, is_over }) {
            tracing::debug!(%error, "a record of the history is fetched later");
        }
    }

    /// Returns a block for another node. `None`: there is no answer.
    pub(crate) async fn fetch(&self, request: wire::FetchRequest) -> Option<wire::FetchResponse> {
        self.0.ask(DEADLINE, |reply| HistoryRequest::Fetch(request, reply)).await.ok().flatten()
    }

    /// What this node has recorded of the current minute. `None`: it does not lead.
    pub(crate) async fn current(&self) -> Option<Minute> {
        self.0.ask(DEADLINE, HistoryRequest::Current).await.ok().flatten()
    }

    /// # Errors
    /// The request is not valid, or this node has no history.
    pub(crate) async fn show(
        &self,
        request: v1::ShowHistoryRequest,
        current: Option<Minute>,
    ) -> Result<v1::ShowHistoryResponse, Status> {
        let show = |reply| HistoryRequest::Show { request, current, reply };
        let asked = self.0.ask(DEADLINE, show).await;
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

pub(crate) struct HistoryTask {
    inbox: Inbox<HistoryRequest>,
    reach: Reach,
    archive: RecoveringArchive,
    /// `None`: this node does not lead.
    recorder: Option<Recorder>,
    /// At the leader: when to send the begun minute again.
    next_sent: Instant,
    /// Blocks that this node lacks or has only in part, and the node to ask for them.
    lacking: VecDeque<(NodeId, Length, u64)>,
    /// Returns a block, or the node that did not answer.
    fetching: JoinSet<Result<(Length, u64, Block), NodeId>>,
    /// Answers questions on other threads, so that no question delays a sample.
    answering: JoinSet<()>,
    /// Talks to other nodes, because this actor's thread may be busy with the disk for seconds.
    others: Handle,
}

impl HistoryTask {
    /// To be made in the runtime that does the node's other work.
    pub(crate) fn new(
        HistoryInbox(inbox): HistoryInbox,
        reach: Reach,
        directory: HistoryDirectory,
    ) -> Self {
        let health = reach.observations.dependencies.track(Dependency::History);
        let archive = RecoveringArchive::new(directory, health);
        let (recorder, lacking, fetching, answering) = Default::default();
        let (next_sent, others) = (Instant::now(), Handle::current());
        Self { inbox, reach, archive, recorder, next_sent, lacking, fetching, answering, others }
    }

    /// # Errors
    /// None. This runs until `stop`.
    pub(crate) async fn run(mut self, stop: CancellationToken) -> Result<(), BoxError> {
        let mut samples = tokio::time::interval(Duration::from_millis(SAMPLE_MS));
        // A sample that was not taken in time is not known, so it is not made up for.
        samples.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            // A question in flight keeps the database open.
            if self.answering.is_empty() && self.archive.recover() {
                // These blocks were for the gap of the history that was open before.
                self.lacking.clear();
                self.fetching = JoinSet::new();
            }
            self.fetch_next();
            tokio::select! {
                biased;
                () = stop.cancelled() => {
                    self.stop_recording();
                    return Ok(());
                }
                Some(_) = self.answering.join_next() => {}
                _ = samples.tick() => self.sample().await,
                Some(fetched) = self.fetching.join_next() => {
                    match fetched {
                        Ok(Ok((length, number, block))) => self.fill(length, number, &block),
                        Ok(Err(silent)) => self.lacking.retain(|(node, ..)| *node != silent),
                        Err(_is_stopping) => {}
                    }
                }
                Some(request) = self.inbox.next() => self.handle(request),
            }
        }
    }

    fn handle(&mut self, request: HistoryRequest) {
        match request {
            HistoryRequest::Keep { minute, is_over: false, .. } => {
                self.archive.with(|archive| archive.set_begun(&minute));
            }
            HistoryRequest::Keep { from, minute, is_over: true } => self.keep(&minute, &[from]),
            HistoryRequest::Fetch(request, reply) => {
                let length = if request.quarters { Length::Quarter } else { Length::Minute };
                let parts = self.archive.with(|archive| archive.parts(length, request.block, &[]));
                reply.send(parts.map(|(known, features)| wire::FetchResponse {
                    known: known.into(),
                    features:
                        features.into_iter().map(|(it, part)| (it.into(), part.into())).collect(),
                }));
            }
            HistoryRequest::Current(reply) => {
                reply.send(self.recorder.as_ref().map(|recorder| recorder.current().clone()));
            }
            HistoryRequest::Show { reply, .. } if self.answering.len() >= QUESTIONS_MAX => {
                let text = "this node is busy with other questions about the history: ask again";
                reply.send(Err(Status::resource_exhausted(text)));
            }
            HistoryRequest::Show { request, current, reply } => self.show(request, current, reply),
        }
    }

    fn show(
        &mut self,
        request: v1::ShowHistoryRequest,
        current: Option<Minute>,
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
        let (calendar, now_s) = (self.reach.calendar.clone(), now_s(&self.reach));
        let answer = on_new_thread("history-read", move || {
            // Without a leader, this node's own copy has the minute up to the last sample.
            let current = current.or_else(|| archive.begun().ok());
            question::answer(&archive, current, &calendar, now_s, &request)
        });
        self.answering.spawn(async move {
            reply.send(answer.await.unwrap_or_else(|error| Err(unavailable(error.to_string()))));
        });
    }

    /// Keeps the minute that is not over, so that this node can go on with it if it leads again.
    fn stop_recording(&mut self) {
        if let Some(recorder) = self.recorder.take() {
            self.archive.with(|archive| archive.set_begun(recorder.current()));
        }
    }

    /// At the leader, records what is in use now.
    async fn sample(&mut self) {
        let Some(reports) = self.reach.steward.node_reports().await else {
            return self.stop_recording();
        };
        let reports: BTreeMap<NodeId, NodeUse<'_>> = reports
            .iter()
            .map(|(node, it)| {
                (*node, NodeUse { report: &it.report, epoch: it.epoch, age_ms: it.age_ms })
            })
            .collect();
        let recorder = self.recorder.get_or_insert_with(|| {
            Recorder::with(self.archive.with(|archive| archive.begun()).unwrap_or_default())
        });
        let now_s = now_s(&self.reach);
        let roster = self.reach.consensus.read(|replica| Roster::of(&replica.ledger));
        if let Some(minute) = recorder.sample(now_s, &roster, &reports) {
            send_to_others(&self.reach, &self.others, &minute, true);
            // A node may lead soon after it was down.
            let others = self.reach.members().into_iter().filter(|node| *node != self.reach.node);
            self.keep(&minute, &others.take(ASKED_MAX).collect::<Vec<_>>());
        } else if self.next_sent <= Instant::now() {
            self.archive.with(|archive| archive.set_begun(recorder.current()));
            let bytes = send_to_others(&self.reach, &self.others, recorder.current(), false);
            self.next_sent = Instant::now() + Duration::from_millis(bytes / BEGUN_BYTES_PER_MS);
        }
    }

    /// Keeps a minute. If records before it are missing, asks these nodes for their blocks.
    fn keep(&mut self, minute: &Minute, from: &[NodeId]) {
        let gap = self.archive.with(|archive| archive.keep(minute).map(|()| archive.gap()));
        let Some(gap) = gap.flatten().filter(|_| self.lacking.is_empty()) else { return };
        for length in [Length::Minute, Length::Quarter] {
            let number = |minute: u64| minute * 60 / length.seconds() / length.slots();
            let newest = number(minute.number);
            let oldest = newest.saturating_sub(length.blocks_kept());
            // The newest blocks first, because operators ask for them most.
            let blocks = (number(gap).max(oldest)..=newest).rev();
            let asked =
                blocks.flat_map(|number| from.iter().map(move |node| (*node, length, number)));
            self.lacking.extend(asked);
        }
    }

    /// Adds another node's block. After the last one, nothing is missing.
    fn fill(&mut self, length: Length, number: u64, block: &Block) {
        self.archive.with(|archive| {
            archive.fill(length, number, block)?;
            if self.lacking.is_empty() { archive.set_gap(None) } else { Ok(()) }
        });
    }

    /// Fetches one block at a time, so that no node is busy with it.
    fn fetch_next(&mut self) {
        if !self.fetching.is_empty() {
            return;
        }
        let Some((from, length, number)) = self.lacking.pop_front() else { return };
        let peers = self.reach.peers.clone();
        let fetched = async move {
            let quarters = length == Length::Quarter;
            let fetched = peers.fetch_history(from, quarters, number).await;
            let wire::FetchResponse { known, features } = fetched
                .inspect_err(|error| tracing::debug!(%error, "a block of the history is missing"))
                .map_err(|_| from)?;
            let parts = features.iter();
            let parts = parts.filter_map(|(it, part)| Some((it.parse().ok()?, &part[..])));
            let slots = usize::try_from(length.slots()).map_err(|_| from)?;
            let block = Block::unpack(slots, Places::All, &known, parts).map_err(|_| from)?;
            Ok((length, number, block))
        };
        self.fetching.spawn_on(fetched, &self.others);
    }
}

/// Sends a minute to all other members. Returns the bytes of all copies, with this node's own.
fn send_to_others(reach: &Reach, runtime: &Handle, minute: &Minute, is_over: bool) -> u64 {
    let Ok(payload) = encode(minute) else { return 0 };
    let others: Vec<NodeId> =
        reach.members().into_iter().filter(|node| *node != reach.node).collect();
    let bytes = payload.len().saturating_mul(others.len() + 1) as u64;
    let peers = reach.peers.clone();
    runtime.spawn(async move {
        let sent = others.iter().map(|node| peers.keep_history(*node, payload.clone(), is_over));
        for error in join_all(sent).await.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, "a node fetches a minute of the history later");
        }
    });
    bytes
}

/// The cluster's time of day, so that one wrong clock does not move records to another time.
fn now_s(reach: &Reach) -> u64 {
    let now = Moment(reach.clock.now());
    let agreed = reach.consensus.read(|replica| time_of_day_ms(replica, now));
    u64::try_from(agreed.unwrap_or_else(|| reach.clock.wall_ms()) / 1_000).unwrap_or(0)
}
