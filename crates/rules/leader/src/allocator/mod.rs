//! The allocator: the lease manager at the Raft leader. It opens, renews and expires the leases of
//! nodes, and allocates license units to them. Each node's *grantor* then grants these units to
//! clients. The ledger records which node holds which units.
//!
//! This is a state machine without I/O. Its caller passes in requests, ticks and the outcomes of
//! proposals, and performs the [`AllocatorEffect`]s. An allocator exists only at a leader that has
//! applied an entry of its own term, and it starts empty. All that it needs for safety is in the
//! ledger and in [`Replica::applied_times`], the local times at which this process applied entries.
//! Nodes also report their idle units, but only for operators and as a hint for *recalls*, the
//! leader's requests to return idle units.
//!
//! The safety rules follow. T is the duration of a node lease, TTL that of a client's checkout, ρ
//! the maximum clock drift, and m a margin.
//!
//! * A lease is ended T(1+ρ) after this process applied its newest heartbeat. The command names
//!   that heartbeat, and does nothing if a newer one was applied. The node's units are then
//!   *frozen*: no node grants them, because clients may still use them. Some units have an
//!   *autonomy*, a grace period in which an isolated node may keep granting them. They are frozen
//!   when it is over.
//! * Frozen units are released TTL(1+ρ) + m after the last moment at which their node may have granted
//!   them, or got them with a checkout.
//! * Operators can change these timings. The allocator then waits by the longer of the old and the
//!   new value (`wait_timings`), until every lease and checkout from before the change has expired.
//! * Heartbeats are acknowledged only once they are committed and applied. If a node receives no
//!   acknowledgements (a one-way partition), its heartbeats are not committed. Otherwise its lease
//!   would hold units that it can't grant.

mod allocation;
mod due_commands;
mod listening;
pub mod message;
mod opening;
mod preallocation;
mod recent_requests;
mod suspicion;
mod tenants;
#[cfg(test)]
mod tests;
mod time_of_day;

use std::collections::{BTreeMap, VecDeque};

use allocation::{RecentRecalls, drawn_units_by_request};
use due_commands::{
    CompletedRollout, change_day_if_due, confirm_lease_end_if_due, freeze_expired_leases,
    raise_level_if_due, reopen_if_due, unfreeze_if_due,
};
use leasehold_ledger::command::{Command, CommandOutcome, Heartbeat};
use leasehold_ledger::id::{Epoch, NodeId, PoolId};
use leasehold_ledger::time::{Moment, Now};
use leasehold_ledger::{HolderStep, Replica};
use leasehold_messages::{
    AllocationRequest, FIRST_INQUIRY_NUMBER, GrantorReport, HeartbeatAck, LedgerOperation,
    OperationResponse, PeerResponse, ResponseTicket,
};
use leasehold_types::limits::ACTIONS_PER_OPERATION_MAX;
use message::{AllocatorEffect, HeartbeatRequest};
use recent_requests::RecentAllocationRequests;
use time_of_day::ClusterWallClock;

pub use due_commands::RAISE_LEVEL_AFTER_MS;
pub use time_of_day::ElapsedTimeTracker;

/// For this long, heartbeats are batched into one log entry. That is short compared with a lease,
/// and long compared with a disk sync.
const HEARTBEAT_BATCH_WINDOW_MS: u64 = 50;
/// How often leases and freezes are checked. The delay is small compared with a lease.
const TICK_INTERVAL_MS: u64 = 100;
/// How long the allocator waits for the outcome of a tick's proposal before it proposes again.
const TICK_PROPOSAL_TIMEOUT_MS: u64 = 2_000;

#[derive(Debug, Default)]
pub struct Allocator {
    /// The token of the newest proposal. Tokens count up, and match outcomes to proposals.
    last_token: u64,
    pending_proposals: BTreeMap<u64, AllocatorProposal>,
    heartbeat_batch: Vec<BatchedHeartbeat>,
    flush_heartbeats_at: Option<Moment>,
    node_reports: BTreeMap<NodeId, NodeReport>,
    recalls: RecentRecalls,
    recent_requests: RecentAllocationRequests,
    /// The token and the deadline of the tick proposal in flight. There is at most one.
    tick_proposal: Option<(u64, Moment)>,
    /// Whether this leader has reported the time to the ledger.
    has_reported_time: bool,
    elapsed_time: ElapsedTimeTracker,
    time_of_day: ClusterWallClock,
    /// When to run the next round of preallocation, which pushes idle units to nodes that may keep
    /// granting them during a partition.
    next_preallocation_at: Moment,
    /// Since when every node with a lease has had the newest key for receipts, the clients' proofs
    /// of their checkouts.
    key_rollout: Option<CompletedRollout>,
    /// Since when every node with a lease has used the newest timings.
    timings_rollout: Option<CompletedRollout>,
    next_tick_at: Moment,
    last_tick: LastTick,
    /// A time at which this process was certainly the leader, because a proposal that it made later
    /// was committed.
    leadership_confirmed_at: Moment,
    commit_streak: Option<listening::CommitStreak>,
    failure_signs: suspicion::FailureSigns,
    effects: VecDeque<AllocatorEffect>,
}

#[derive(Debug, Default)]
struct LastTick {
    time: Now,
    /// The token of the newest proposal at that time.
    newest_token: u64,
}

/// What the leader knows about a node from its last heartbeat.
#[derive(Clone, Debug)]
pub struct NodeReport {
    /// Identifies the lease under which the node reported. Each new lease has a higher epoch.
    pub epoch: Epoch,
    pub received_at: Moment,
    pub report: GrantorReport,
    /// The number of the newest heartbeat for which the node has received a response.
    last_answered_seq: u64,
    /// The length of a one-way partition: for how long heartbeats have arrived while
    /// `last_answered_seq` did not rise.
    one_way_ms: u64,
    /// The version of the ledger that the node had applied.
    applied_version: u64,
    /// See [`Allocator::stalled_ms`].
    stalled_ms: u64,
}

/// A heartbeat that waits for its commit. The response will list what has changed for its node
/// after version `since` of the ledger.
#[derive(Debug)]
struct BatchedHeartbeat {
    heartbeat: Heartbeat,
    since: u64,
    ticket: ResponseTicket,
    /// What its report tells the ledger.
    commands: Vec<Command>,
}

/// A proposal in flight, with all that is needed to respond once it is applied.
#[derive(Debug)]
enum AllocatorProposal {
    OpenLease { node: NodeId, ticket: ResponseTicket },
    Heartbeats(Vec<BatchedHeartbeat>),
    Operate(ProposedOperation),
    Tick,
}

/// An *operation* in flight: one node's batch of ledger actions and requests for units.
#[derive(Debug)]
struct ProposedOperation {
    node: NodeId,
    since: u64,
    ticket: ResponseTicket,
    /// How many of the actions came from the node itself. They are followed by the *draws*: the
    /// actions that the allocator has added to give the node the requested units.
    grantor_action_count: usize,
    returned_pools: Vec<PoolId>,
    requests: Vec<AllocationRequest>,
    /// For each draw, the index of the request that it is for.
    request_index_by_draw: Vec<usize>,
}

impl NodeReport {
    /// Units of a pool (one feature of one license set) that were free at the node. For a whole pool,
    /// these are its shared units.
    fn free_units(&self, pool: PoolId) -> u64 {
        if pool.is_whole() {
            self.report.pool_use(pool).free.saturating_sub(self.free_reserved_units(pool))
        } else {
            self.report.policy.free.get(&pool).copied().unwrap_or(0)
        }
    }

    fn free_reserved_units(&self, whole: PoolId) -> u64 {
        let parts = self.report.policy.free.range(whole.parts());
        parts.map(|(_, free)| *free).fold(0, u64::saturating_add)
    }

    /// Assumes that the node has at most `units` free units of the pool, until its next report.
    fn limit_free_units(&mut self, pool: PoolId, units: u64) {
        let excess = self.free_units(pool).saturating_sub(units);
        if let Some(pool_use) = self.report.pools.get_mut(&pool.whole()) {
            pool_use.free = pool_use.free.saturating_sub(excess);
        }
        if let Some(free) = self.report.policy.free.get_mut(&pool) {
            *free = free.saturating_sub(excess);
        }
    }
}

impl Allocator {
    #[must_use]
    pub fn new(now: Now) -> Self {
        let time_of_day = ClusterWallClock::new(now.steady);
        Self { next_tick_at: now.steady, time_of_day, ..Self::default() }
    }

    /// Returns the effects since the last call, for the caller to perform.
    pub fn take_effects(&mut self) -> VecDeque<AllocatorEffect> {
        std::mem::take(&mut self.effects)
    }

    /// What each node last reported, for operators.
    #[must_use]
    pub fn reports(&self) -> &BTreeMap<NodeId, NodeReport> {
        &self.node_reports
    }

    /// The node's last report under the lease `epoch`. `None` if this leader has received none.
    fn report_in_epoch(&self, node: NodeId, epoch: Epoch) -> Option<&NodeReport> {
        self.node_reports.get(&node).filter(|report| report.epoch == epoch)
    }

    /// When [`Allocator::on_tick`] has something to do.
    #[must_use]
    pub fn next_wake(&self) -> Moment {
        self.flush_heartbeats_at
            .map_or(self.next_tick_at, |flush_at| flush_at.min(self.next_tick_at))
    }

    /// Handles a node's heartbeat. It is acknowledged only once it is committed.
    pub fn handle_heartbeat(
        &mut self,
        now: Now,
        replica: &Replica,
        request: HeartbeatRequest,
        ticket: ResponseTicket,
    ) {
        let HeartbeatRequest { node, epoch, seq, last_answered_seq, since, applied, report } =
            request;
        let timings = replica.ledger.wait_timings();
        let lease_ms = timings.map_or(0, |timings| timings.lease_ms);
        let heartbeat_ms = timings.map_or(0, |timings| timings.heartbeat_ms);
        // Detect a one-way partition: heartbeats arrive, but `last_answered_seq` does not rise.
        let previous = self.report_in_epoch(node, epoch);
        let one_way_ms = match previous {
            // Add at most two heartbeat intervals for each gap. A long gap means a full partition:
            // the node got no responses because its heartbeats did not arrive. That must not be
            // mistaken for a one-way partition.
            Some(previous) if previous.last_answered_seq >= last_answered_seq => {
                previous.one_way_ms + now.steady.since(previous.received_at).min(2 * heartbeat_ms)
            }
            Some(_) | None => 0,
        };
        // Heartbeats may arrive out of order. If a late one lowered `last_answered_seq`, the next
        // one would look as if the node had received another response.
        let last_answered_seq = previous.map_or(last_answered_seq, |previous| {
            previous.last_answered_seq.max(last_answered_seq)
        });
        let heartbeat = Heartbeat { node, epoch, seq, view_version: since, applied };
        let mut commands = tenants::policy_commands(&replica.ledger, heartbeat, &report.policy);
        if !replica.ledger.knows_autonomy_report(node, &report.autonomy) {
            let step = HolderStep::Report { epoch, seq, report: report.autonomy.clone() };
            commands.push(Command::Holder { node, step });
        }
        let stalled_ms = self.stalled_ms(now.steady, &replica.ledger, heartbeat);
        commands.extend(suspicion::commands_after(&replica.ledger, heartbeat, &report, stalled_ms));
        let node_report = NodeReport {
            epoch,
            received_at: now.steady,
            report,
            last_answered_seq,
            one_way_ms,
            stalled_ms,
            applied_version: applied.map_or(0, |checkpoint| checkpoint.version),
        };
        self.node_reports.insert(node, node_report);
        self.failure_signs.on_heard(node);
        if one_way_ms > lease_ms {
            // Don't commit, so that the node's lease expires. But respond: if the node receives
            // this response, its next heartbeat shows that, and is committed again.
            let view = replica.ledger.view_since(node, since);
            let live = view.live && view.newest_epoch == epoch;
            let ack = HeartbeatAck { live, is_renewed: false, view };
            self.respond(ticket, PeerResponse::Heartbeat(ack));
            return;
        }
        self.heartbeat_batch.push(BatchedHeartbeat { heartbeat, since, ticket, commands });
        let live_node_count = replica.ledger.connected_leases().count();
        // If all nodes with a lease have sent a heartbeat, there is nothing more to wait for.
        if self.heartbeat_batch.len() >= live_node_count {
            self.flush_heartbeats(now, replica);
        } else {
            self.flush_heartbeats_at.get_or_insert(now.steady + HEARTBEAT_BATCH_WINDOW_MS);
        }
    }

    /// Proposes the batched heartbeats as one command.
    fn flush_heartbeats(&mut self, now: Now, replica: &Replica) {
        self.flush_heartbeats_at = None;
        if self.heartbeat_batch.is_empty() {
            return;
        }
        let mut batch = std::mem::take(&mut self.heartbeat_batch);
        let heartbeats = batch.iter().map(|batched| batched.heartbeat).collect();
        let mut commands = vec![self.heartbeat_command(now, replica, heartbeats)];
        for batched in &mut batch {
            commands.append(&mut batched.commands);
        }
        let token = self.propose(commands);
        self.pending_proposals.insert(token, AllocatorProposal::Heartbeats(batch));
    }

    /// A command with these heartbeats, the time of day, and the time that has passed since the
    /// ledger's clock last advanced.
    fn heartbeat_command(
        &mut self,
        now: Now,
        replica: &Replica,
        heartbeats: Vec<Heartbeat>,
    ) -> Command {
        let elapsed_ms = self.elapsed_time.take_elapsed_ms(now, replica);
        let wall_ms = self.time_of_day.wall_ms(now, replica, &self.node_reports);
        Command::Heartbeat { heartbeats, wall_ms, elapsed_ms }
    }

    /// Handles an operation: a grantor's numbered batch of ledger actions and requests for units.
    /// The allocator turns the requests into draws (actions that allocate units to the node), and
    /// proposes all actions together.
    pub fn handle_operate(
        &mut self,
        replica: &Replica,
        node: NodeId,
        operation: LedgerOperation,
        ticket: ResponseTicket,
    ) {
        let LedgerOperation { epoch, number, since, mut actions, requests } = operation;
        self.recent_requests.record(self.last_tick.time.steady, node, &requests);
        // An inquiry only asks whether units are still short, so it needs no commit.
        let is_inquiry = number >= FIRST_INQUIRY_NUMBER && actions.is_empty();
        if is_inquiry {
            let results = self.answer_inquiry(&replica.ledger, node, &requests);
            let view = replica.ledger.view_since(node, since);
            let response = OperationResponse::InquiryAnswered { results, view };
            self.respond(ticket, PeerResponse::Operated(response));
            return;
        }
        let grantor_action_count = actions.len();
        let returned_pools = allocation::returned_pools(&replica.ledger, &actions);
        let max_draws = ACTIONS_PER_OPERATION_MAX.saturating_sub(grantor_action_count);
        let mut request_index_by_draw = Vec::new();
        for (index, request) in requests.iter().enumerate() {
            for draw in self.plan_draws(&replica.ledger, node, request) {
                if request_index_by_draw.len() < max_draws {
                    actions.push(draw);
                    request_index_by_draw.push(index);
                }
            }
        }
        let token =
            self.propose(vec![Command::Operate { node, epoch, operation: number, actions }]);
        let proposed = ProposedOperation {
            node,
            since,
            ticket,
            grantor_action_count,
            returned_pools,
            requests,
            request_index_by_draw,
        };
        self.pending_proposals.insert(token, AllocatorProposal::Operate(proposed));
    }

    /// Handles the result of a proposal: one outcome for each of its commands, or `None` if it is
    /// unknown whether the proposal was applied.
    pub fn on_proposed(
        &mut self,
        now: Now,
        replica: &Replica,
        token: u64,
        outcomes: Option<&[CommandOutcome]>,
    ) {
        // If a proposal made after the last tick was committed, this process was still the leader
        // at that tick.
        if outcomes.is_some() && token > self.last_tick.newest_token {
            self.leadership_confirmed_at = self.last_tick.time.steady;
        }
        if outcomes.is_some() {
            self.record_commit(now.steady, replica);
        }
        let Some(proposal) = self.pending_proposals.remove(&token) else { return };
        // Responses depend only on the first command of a proposal.
        let outcome = outcomes.and_then(<[CommandOutcome]>::first);
        match proposal {
            AllocatorProposal::Tick => {
                self.tick_proposal = None;
                self.has_reported_time |= outcome.is_some();
            }
            AllocatorProposal::OpenLease { node, ticket } => {
                self.respond(ticket, opening::open_lease_response(replica, node, outcome));
            }
            AllocatorProposal::Heartbeats(batch) => {
                self.respond_to_heartbeats(replica, &batch, outcome);
            }
            AllocatorProposal::Operate(operation) => {
                self.respond_to_operation(now, replica, &operation, outcome);
            }
        }
    }

    fn respond_to_operation(
        &mut self,
        now: Now,
        replica: &Replica,
        operation: &ProposedOperation,
        outcome: Option<&CommandOutcome>,
    ) {
        let ledger = &replica.ledger;
        let node = operation.node;
        let response = match outcome {
            Some(CommandOutcome::Operated(outcomes)) => {
                self.finish_recalls(node, &operation.returned_pools);
                // The grantor gets the outcomes of its own actions. The outcomes of the draws are
                // summarized as one result for each of its requests.
                let (grantor_outcomes, draw_outcomes) =
                    outcomes.split_at(operation.grantor_action_count.min(outcomes.len()));
                let drawn = drawn_units_by_request(draw_outcomes, &operation.request_index_by_draw);
                let results =
                    self.resolve_requests(now, ledger, node, &operation.requests, drawn.as_ref());
                PeerResponse::Operated(OperationResponse::Applied {
                    outcomes: grantor_outcomes.to_vec(),
                    results,
                    view: ledger.view_since(node, operation.since),
                })
            }
            Some(_) => {
                PeerResponse::Operated(OperationResponse::Refused { view: ledger.view(node) })
            }
            None => PeerResponse::NoResponse,
        };
        self.respond(operation.ticket, response);
    }

    fn respond_to_heartbeats(
        &mut self,
        replica: &Replica,
        batch: &[BatchedHeartbeat],
        outcome: Option<&CommandOutcome>,
    ) {
        for (index, BatchedHeartbeat { heartbeat, since, ticket, .. }) in batch.iter().enumerate() {
            let response = match outcome {
                Some(CommandOutcome::LeasesRenewed(is_live_by_index)) => {
                    PeerResponse::Heartbeat(HeartbeatAck {
                        is_renewed: true,
                        live: is_live_by_index.get(index).copied().unwrap_or(false),
                        view: replica.ledger.view_since(heartbeat.node, *since),
                    })
                }
                Some(_) | None => PeerResponse::NoResponse,
            };
            self.respond(*ticket, response);
        }
    }

    /// Proposes the batched heartbeats and everything else that is due, such as the expiry of
    /// leases and the release of frozen units.
    pub fn on_tick(&mut self, now: Now, replica: &Replica) {
        if self.flush_heartbeats_at.is_some_and(|flush_at| flush_at <= now.steady) {
            self.flush_heartbeats(now, replica);
        }
        if self.next_tick_at > now.steady {
            return;
        }
        self.next_tick_at = now.steady + TICK_INTERVAL_MS;
        self.failure_signs.on_tick(now.steady, self.last_tick.time.steady);
        self.last_tick = LastTick { time: now, newest_token: self.last_token };
        self.prune_recalls_and_requests(now);
        // Wait for the previous tick's proposal: until it is applied, its commands are still due.
        if let Some((token, deadline)) = self.tick_proposal {
            if deadline > now.steady {
                return;
            }
            self.pending_proposals.remove(&token);
            self.tick_proposal = None;
        }
        let mut commands = self.suspect_silent_nodes(now.steady, replica);
        if self.has_listened(now.steady, replica) {
            commands.extend(freeze_expired_leases(now, replica));
        }
        commands.extend(confirm_lease_end_if_due(now, replica));
        commands.extend(unfreeze_if_due(now, replica));
        commands.extend(reopen_if_due(now, replica));
        commands.extend(self.retire_keys_if_due(now, replica));
        commands.extend(self.finish_timings_change_if_due(now, replica));
        commands.extend(self.preallocate(now, replica));
        let wall_ms = self.time_of_day.wall_ms(now, replica, &self.node_reports);
        // At first, a new leader knows only its own clock. So it does not change the day before it
        // knows other clocks, unless the ledger has no day yet.
        if self.time_of_day.is_settled(now, replica) || replica.ledger.today().is_none() {
            commands.extend(change_day_if_due(wall_ms, replica));
        }
        commands.extend(self.time_of_day.clock_events(now, replica, &self.node_reports));
        commands.extend(raise_level_if_due(now, replica));
        let is_anything_due = !commands.is_empty()
            || self.elapsed_time.is_ledger_deadline_due(now, replica)
            || self.needs_trial_commit(now, replica);
        // Even if nothing is due, each new leader reports the time to the ledger once.
        let is_bootstrapped = replica.ledger.bootstrap_config().is_some();
        let must_report_time = is_bootstrapped && !self.has_reported_time;
        if !is_anything_due && !must_report_time {
            return;
        }
        debug_assert!(
            self.tick_proposal.is_none(),
            "the allocator has at most one tick proposal in flight"
        );
        // Report the time first, with an empty batch of heartbeats. The ledger dates the events of
        // the other commands by the last time that was reported to it, which may otherwise be old.
        commands.insert(0, self.heartbeat_command(now, replica, Vec::new()));
        let token = self.propose(commands);
        self.pending_proposals.insert(token, AllocatorProposal::Tick);
        self.tick_proposal = Some((token, now.steady + TICK_PROPOSAL_TIMEOUT_MS));
    }

    fn propose(&mut self, commands: Vec<Command>) -> u64 {
        self.last_token += 1;
        let token = self.last_token;
        self.effects.push_back(AllocatorEffect::Propose { token, commands });
        token
    }

    fn respond(&mut self, ticket: ResponseTicket, response: PeerResponse) {
        self.effects.push_back(AllocatorEffect::Respond { ticket, response });
    }
}
