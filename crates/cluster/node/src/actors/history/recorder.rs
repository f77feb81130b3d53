//! The recorder actor: at the leader, it polls the activity logs of all nodes, drives the
//! [`HistoryRecorder`], and sends each record to the history actor of every node. It also proposes
//! the outages and the burst use that it finds to the ledger.
//!
//! It never touches a disk, so the other nodes get their records whatever the leader's disk does.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use leasehold_actor::{BoxError, CancellationToken};
use leasehold_history::{
    ClusterRoster, HistoryRecorder, LatestNodeReport, MinuteRecord, POLL_INTERVAL_MS,
};
use leasehold_ledger::command::Command;
use leasehold_ledger::id::NodeId;
use leasehold_ledger::time::Moment;
use leasehold_ledger::usage::BurstSecond;
use leasehold_messages::activity::{ActivityPage, ActivityRequest};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{cluster_now, cluster_time_ms};
use crate::actors::node_context::{LeaderLocation, NodeContext};
use crate::peers::{PeerError, Peers, encode};
use crate::purpose::Purpose;

/// The pause between polls while nodes have more entries, or the recorder catches up.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(100);
const PROBE_PAUSE: Duration = Duration::from_millis(250);
const LEADERSHIP_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The open minute is stored and broadcast after each poll, unless that would exceed this rate. Only large
/// clusters reach the limit.
const MAX_OPEN_MINUTE_BYTES_PER_MS: u64 = 100;

pub struct RecorderTask {
    context: NodeContext,
    next_broadcast_at: Instant,
    /// The nodes that have let a poll time out. They get none until they answer a probe, so that the
    /// others' entries don't wait for them.
    silent: BTreeSet<NodeId>,
    /// One task for each of them, which ends with its id.
    probes: JoinSet<NodeId>,
}

enum Phase {
    Following,
    /// The time since the checkpoint may be an outage, so recording needs the right time of day.
    AwaitingTime {
        elected_at: Moment,
        checkpoint: Box<MinuteRecord>,
    },
    Recording(Box<HistoryRecorder>),
}

/// What a poll brings.
enum PollResult {
    Page(ActivityPage),
    NoAnswer,
    TimedOut,
}

impl RecorderTask {
    #[must_use]
    pub fn new(context: NodeContext) -> Self {
        let (silent, probes) = Default::default();
        Self { context, next_broadcast_at: Instant::now(), silent, probes }
    }

    /// # Errors
    /// None. This runs until `stop`.
    pub async fn run(mut self, stop: CancellationToken) -> Result<(), BoxError> {
        stop.run_until_cancelled(Box::pin(self.record_while_leading())).await;
        Ok(())
    }

    async fn record_while_leading(&mut self) {
        let mut phase = Phase::Following;
        loop {
            phase = self.step(phase).await;
        }
    }

    async fn step(&mut self, phase: Phase) -> Phase {
        let waiting = match phase {
            _ if !self.is_leading().await => Phase::Following,
            Phase::Following => {
                (self.silent, self.probes) = Default::default();
                let checkpoint = Box::new(self.newest_checkpoint().await);
                return Phase::AwaitingTime {
                    elected_at: Moment(self.context.clock.now()),
                    checkpoint,
                };
            }
            Phase::AwaitingTime { elected_at, checkpoint }
                if checkpoint.state.is_none() || self.has_agreed_on_time_since(elected_at) =>
            {
                let recorder = HistoryRecorder::resume(*checkpoint, cluster_now(&self.context));
                return Phase::Recording(Box::new(recorder));
            }
            Phase::AwaitingTime { .. } => phase,
            Phase::Recording(mut recorder) => {
                self.record_and_pause(&mut recorder).await;
                return Phase::Recording(recorder);
            }
        };
        tokio::time::sleep(LEADERSHIP_CHECK_INTERVAL).await;
        waiting
    }

    async fn record_and_pause(&mut self, recording: &mut HistoryRecorder) {
        let began_at = Instant::now();
        let leases = self.connected_leases();
        self.record(recording).await;
        let next_at =
            if recording.has_unrecorded_stop() || recording.is_behind(cluster_now(&self.context)) {
                Instant::now() + CATCH_UP_INTERVAL
            } else {
                began_at + Duration::from_millis(POLL_INTERVAL_MS)
            };
        // A node that has closed its lease waits for the next poll before it exits.
        let mut applied = self.context.consensus.subscribe_applied();
        let leases_changed = async {
            while self.connected_leases() == leases {
                if applied.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        let _ = tokio::time::timeout_at(next_at, leases_changed).await;
    }

    fn connected_leases(&self) -> usize {
        self.context.consensus.read(|replica| {
            replica
                .ledger
                .nodes()
                .filter_map(|(node, _)| replica.ledger.connected_epoch(node))
                .count()
        })
    }

    /// A leader without a quorum can't tell which nodes serve. The next one catches up.
    async fn is_leading(&self) -> bool {
        self.context.leader().await == Some(LeaderLocation::Local)
    }

    /// Asks all nodes, because this one may have been down.
    async fn newest_checkpoint(&self) -> MinuteRecord {
        let copies = self.context.fan_out(|node| self.context.fetch_open_minute(node)).await;
        copies.into_values().flatten().max_by_key(MinuteRecord::progress).unwrap_or_default()
    }

    /// Whether the ledger's time of day comes from heartbeats that all nodes have sent after `moment`.
    fn has_agreed_on_time_since(&self, moment: Moment) -> bool {
        self.context.consensus.read(|replica| {
            let heartbeat_ms = replica.ledger.timings().map_or(0, |timings| timings.heartbeat_ms);
            replica.applied_times.clock_advanced_at().since(moment) >= 2 * heartbeat_ms
        })
    }

    async fn record(&mut self, recorder: &mut HistoryRecorder) {
        let roster =
            self.context.consensus.read(|replica| ClusterRoster::from_ledger(&replica.ledger));
        self.poll_all(recorder, &roster).await;
        let context = &self.context;
        let heartbeats = context.allocator.node_reports().await.unwrap_or_default();
        let reports: BTreeMap<NodeId, LatestNodeReport<'_>> = heartbeats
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
        if recorder.has_unrecorded_stop() {
            self.next_broadcast_at = Instant::now();
        }
        let completed = recorder.advance(cluster_now(context), &roster, &reports);
        context.history.set_pool_peaks(recorder.pool_peaks());
        self.propose_outages(recorder);
        self.propose_burst_use(recorder);
        self.publish(completed, recorder.current());
    }

    /// Gives the recorder a page of each node that answers.
    async fn poll_all(&mut self, recorder: &mut HistoryRecorder, roster: &ClusterRoster) {
        while let Some(Ok(node)) = self.probes.try_join_next() {
            self.silent.remove(&node);
        }
        let context = &self.context;
        let mut requests = recorder.requests(cluster_now(context), roster);
        requests.retain(|node, _| !self.silent.contains(node));
        let polls = requests.into_iter().map(async |(node, request)| {
            let sent_ms = cluster_time_ms(context);
            let result = self.poll(node, request).await;
            (node, result, sent_ms..cluster_time_ms(context))
        });
        for (node, result, round_trip_ms) in join_all(polls).await {
            match result {
                PollResult::Page(page) => recorder.add_page(node, page, round_trip_ms),
                PollResult::NoAnswer => {}
                PollResult::TimedOut => {
                    self.silent.insert(node);
                    self.probes.spawn(wait_for_answer(self.context.peers.clone(), node));
                }
            }
        }
    }

    async fn poll(&self, node: NodeId, request: ActivityRequest) -> PollResult {
        if node == self.context.node {
            let page = self.context.read_activity(request).await;
            return page.map_or(PollResult::NoAnswer, PollResult::Page);
        }
        match self.context.peers.activity(node, &request).await {
            Ok(page) => PollResult::Page(page),
            Err(error) => {
                tracing::debug!(%error, "a node's activity is read later");
                if error.is_timeout() { PollResult::TimedOut } else { PollResult::NoAnswer }
            }
        }
    }

    /// Proposes each outage after each poll, until the ledger has it.
    fn propose_outages(&self, recorder: &mut HistoryRecorder) {
        let context = self.context.clone();
        let commands: Vec<Command> = context.consensus.read(|replica| {
            // A development node is off whenever its developer is.
            let is_unwanted = context.purpose == Purpose::Development;
            let outages = recorder
                .unstored_outages(|outage| is_unwanted || replica.ledger.has_outage(outage));
            outages.iter().copied().map(Command::RecordOutage).collect()
        });
        if !commands.is_empty() {
            tokio::spawn(async move { context.propose(commands).await.ok() });
        }
    }

    fn propose_burst_use(&self, recorder: &mut HistoryRecorder) {
        let context = self.context.clone();
        let with_day = |second: &BurstSecond| {
            let time = Timestamp::from_second(second.unix_s.cast_signed()).ok()?;
            Some((context.calendar.day_at(time)?, second.clone()))
        };
        let seconds: Vec<_> = context.consensus.read(|replica| {
            recorder.unstored_burst_use(&replica.ledger).iter().filter_map(with_day).collect()
        });
        if !seconds.is_empty() {
            tokio::spawn(async move {
                context.propose(vec![Command::CountBurstUse { seconds }]).await.ok()
            });
        }
    }

    /// Sends the minutes that are over, and then the open one, to all nodes.
    fn publish(&mut self, completed: Vec<MinuteRecord>, open: MinuteRecord) {
        let context = &self.context;
        if completed.is_empty() && Instant::now() < self.next_broadcast_at {
            return context.history.set_open_minute(open);
        }
        let minutes = completed.into_iter().map(|minute| (minute, true)).chain([(open, false)]);
        let mut payloads = Vec::new();
        for (minute, is_complete) in minutes {
            if let Ok(payload) = encode(&minute) {
                payloads.push((payload, is_complete));
            }
            context.history.store_minute(minute, is_complete);
        }
        let Some((open_payload, _)) = payloads.last() else { return };
        let members = context.members();
        let bytes = open_payload.len().saturating_mul(members.len()) as u64;
        self.next_broadcast_at =
            Instant::now() + Duration::from_millis(bytes / MAX_OPEN_MINUTE_BYTES_PER_MS);
        for node in members.into_iter().filter(|node| *node != context.node) {
            let peers = context.peers.clone();
            let payloads = payloads.clone();
            tokio::spawn(async move {
                for (payload, is_complete) in payloads {
                    if let Err(error) = peers.send_history_minute(node, payload, is_complete).await
                    {
                        tracing::debug!(%error, "a node fetches a minute of the history later");
                        return;
                    }
                }
            });
        }
    }
}

/// Also ends if the node is no longer a member.
async fn wait_for_answer(peers: Peers, node: NodeId) -> NodeId {
    while matches!(peers.probe(node).await, Err(PeerError::Call { .. })) {
        tokio::time::sleep(PROBE_PAUSE).await;
    }
    node
}
