//! The allocator: the leader's allocator. It gives nodes the units that they need, and ends the
//! leases of silent nodes.
//!
//! An allocator exists only at a leader that has applied an entry of its own term. It starts empty.
//! All that it needs for safety is in the ledger and in this process's own
//! [`AppliedTimes`](crate::ledger::Notes). Nodes also report their idle units, but these numbers are only
//! a hint for recalls and for people.
//!
//! * A lease is ended T(1+ρ) after this process applied its newest heartbeat. The command names
//!   that heartbeat, and does nothing if a newer one was applied. Units with an autonomy are frozen
//!   later, when their own time is over.
//! * Frozen units are released TTL(1+ρ) + m after this process noted the freeze.
//! * After a change of the timings, the longer of each old and new value counts until every promise
//!   made under the old values has expired.
//! * Heartbeats are acknowledged only once they are committed and applied. If a node receives no
//!   acknowledgements, its heartbeats are not committed. Otherwise its lease would keep units that
//!   it can't grant.

mod allocation;
mod due_commands;
pub mod message;
mod preallocation;
#[cfg(test)]
mod tests;
mod time_of_day;

use std::collections::{BTreeMap, VecDeque};

use allocation::{RecentAllocationRequests, RecentRecalls};
pub use due_commands::RAISE_LEVEL_AFTER_MS;
use due_commands::{
    change_day_if_due, freeze_expired_leases, lapse_dropped_allocations, lapse_if_due,
    raise_level_if_due, unfreeze_if_due,
};
use message::{AllocatorEffect, HeartbeatRequest, OpenLeaseRequest};
use time_of_day::ClusterWallClock;
pub use time_of_day::ElapsedTimeTracker;

use crate::grantor::message::{
    AllocationRequest, FIRST_INQUIRY_NUMBER, GrantorReport, HeartbeatAck, LedgerOperation,
    OpenLeaseOutcome, OpenLeaseResponse, OperationResponse, PeerResponse, ResponseTicket,
};
use crate::id::{Epoch, NodeId, PoolId};
use crate::ledger::Replica;
use crate::ledger::command::{Command, CommandOutcome, Heartbeat};
use crate::limits::ACTIONS_PER_OPERATION_MAX;
use crate::time::{Moment, Now};

/// For this long, heartbeats are gathered into one log entry. That is short compared with a lease,
/// and long compared with a disk sync.
const HEARTBEAT_BATCH_WINDOW_MS: u64 = 50;
/// How often leases and freezes are checked. The delay is small compared with a lease.
const TICK_INTERVAL_MS: u64 = 100;
/// How long the allocator waits for the result of its own proposal before it gives that up.
const TICK_PROPOSAL_TIMEOUT_MS: u64 = 2_000;

#[derive(Debug, Default)]
pub struct Allocator {
    last_token: u64,
    pending_proposals: BTreeMap<u64, AllocatorProposal>,
    heartbeat_batch: Vec<BatchedHeartbeat>,
    flush_heartbeats_at: Option<Moment>,
    node_reports: BTreeMap<NodeId, NodeReport>,
    recalls: RecentRecalls,
    recent_requests: RecentAllocationRequests,
    /// The token of the allocator's own proposal in progress, and when the allocator gives that up.
    tick_proposal: Option<(u64, Moment)>,
    /// Whether this leader has reported the time to the ledger.
    has_reported_time: bool,
    elapsed_time: ElapsedTimeTracker,
    time_of_day: ClusterWallClock,
    /// When to check next whether idle units lie at their home sites.
    next_preallocation_at: Moment,
    /// The newest receipt key, and since when every node with a lease has had it.
    newest_key_everywhere: Option<(u64, Moment)>,
    /// The newest change of the timings, and since when every node with a lease has followed it.
    timings_everywhere: Option<(u64, Moment)>,
    next_tick_at: Moment,
    /// The time of the last tick, and the token of the newest proposal at that time.
    last_tick: (Now, u64),
    /// A time at which this process certainly led, because a proposal that it made later was
    /// committed.
    leadership_confirmed_at: Moment,
    effects: VecDeque<AllocatorEffect>,
}

/// A node's last report about itself.
#[derive(Clone, Debug)]
pub struct NodeReport {
    pub epoch: Epoch,
    pub received_at: Moment,
    pub report: GrantorReport,
    /// The number of the newest heartbeat for which the node has received an answer.
    last_answered_seq: u64,
    /// For how long heartbeats have come from the node without a sign that it receives answers.
    one_way_ms: u64,
    /// The version of the ledger that the node had applied.
    applied_version: u64,
}

/// A heartbeat that waits for its commit. The answer will list what has changed for its node since
/// version `since` of the ledger.
#[derive(Debug)]
struct BatchedHeartbeat {
    heartbeat: Heartbeat,
    since: u64,
    ticket: ResponseTicket,
}

#[derive(Debug)]
enum AllocatorProposal {
    OpenLease {
        node: NodeId,
        ticket: ResponseTicket,
    },
    Heartbeats(Vec<BatchedHeartbeat>),
    Operate {
        node: NodeId,
        since: u64,
        ticket: ResponseTicket,
        /// How many of the actions the node itself asked for. The allocator's draws follow them.
        grantor_action_count: usize,
        requests: Vec<AllocationRequest>,
        /// For each draw, the index of the want that it is for.
        request_index_by_draw: Vec<usize>,
    },
    Tick,
}

impl NodeReport {
    /// Units of a pool that were free at the node.
    fn free_units(&self, pool: PoolId) -> u64 {
        self.report.pools.get_or_default(pool).free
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

    /// When [`Allocator::on_tick`] has something to do.
    #[must_use]
    pub fn next_wake(&self) -> Moment {
        self.flush_heartbeats_at.map_or(self.next_tick_at, |at| at.min(self.next_tick_at))
    }

    /// Handles a node's request for a lease.
    pub fn handle_open(
        &mut self,
        now: Now,
        replica: &Replica,
        request: OpenLeaseRequest,
        ticket: ResponseTicket,
    ) {
        let dropped = lapse_dropped_allocations(replica, &request);
        let OpenLeaseRequest { node, process, after, ended_processes: gone } = request;
        let lease = replica.ledger.lease(node);
        let held = lease.filter(|lease| !lease.can_be_replaced_by(process, &gone));
        // If the lease's holder has been silent for long, the asking process may replace it: see
        // `contest` in `Command::OpenLease`.
        let contest =
            held.and_then(|lease| last_heartbeat_if_silent(now, replica, node, lease.epoch));
        if contest.is_none() && held.is_some_and(|lease| lease.competing_process.is_some()) {
            // The ledger has already recorded that a second process of this node (a rival) asks for
            // the lease. Answer without a command, so that the log does not grow however often the
            // rival asks.
            let view = replica.ledger.view(node);
            self.respond(
                ticket,
                PeerResponse::OpenLease(OpenLeaseResponse {
                    outcome: OpenLeaseOutcome::HeldByOtherProcess,
                    view,
                }),
            );
            return;
        }
        let open = Command::OpenLease {
            node,
            process,
            after,
            dead_processes: gone,
            takeover_seq: contest,
        };
        let token = self.propose([open].into_iter().chain(dropped).collect());
        self.pending_proposals.insert(token, AllocatorProposal::OpenLease { node, ticket });
    }

    /// Handles a node's heartbeat. It is acknowledged only once it is committed.
    pub fn handle_heartbeat(
        &mut self,
        now: Now,
        replica: &Replica,
        request: HeartbeatRequest,
        ticket: ResponseTicket,
    ) {
        let HeartbeatRequest { node, epoch, seq, last_answered_seq: heard, since, applied, report } =
            request;
        let (lease_ms, heartbeat_ms) =
            replica.ledger.wait_timings().map_or((0, 0), |it| (it.lease_ms, it.heartbeat_ms));
        let known = self.node_reports.get(&node).filter(|known| known.epoch == epoch);
        let deaf_ms = match known {
            // However long the gap between two heartbeats is, it counts as two intervals at most. A
            // node that was cut off for long got no answers because none of its heartbeats arrived,
            // not because it can't receive.
            Some(known) if known.last_answered_seq >= heard => {
                known.one_way_ms + now.steady.since(known.received_at).min(2 * heartbeat_ms)
            }
            Some(_) | None => 0,
        };
        let is_deaf = deaf_ms > lease_ms;
        // Heartbeats may overtake each other. If a late one lowered `heard`, the next one would
        // look as if the node had received another answer.
        let heard = known.map_or(heard, |known| known.last_answered_seq.max(heard));
        let applied_version = applied.map_or(0, |checkpoint| checkpoint.version);
        let at = now.steady;
        let noted = NodeReport {
            epoch,
            received_at: at,
            report,
            last_answered_seq: heard,
            one_way_ms: deaf_ms,
            applied_version,
        };
        self.node_reports.insert(node, noted);
        if is_deaf {
            // Let the node's lease expire. But if the node receives this answer, its next heartbeat
            // shows that, and is committed again.
            let view = replica.ledger.view_since(node, since);
            let live = view.live && view.newest_epoch == epoch;
            self.respond(
                ticket,
                PeerResponse::Heartbeat(HeartbeatAck { live, is_renewed: false, view }),
            );
            return;
        }
        let heartbeat = Heartbeat { node, epoch, seq, view_version: since, applied };
        self.heartbeat_batch.push(BatchedHeartbeat { heartbeat, since, ticket });
        let live =
            replica.ledger.leases().filter(|(_, lease)| lease.is_live_and_connected()).count();
        // If all nodes with a lease have sent a heartbeat, there is nothing more to wait for.
        if self.heartbeat_batch.len() >= live {
            self.flush_heartbeats(now, replica);
        } else {
            self.flush_heartbeats_at.get_or_insert(now.steady + HEARTBEAT_BATCH_WINDOW_MS);
        }
    }

    fn flush_heartbeats(&mut self, now: Now, replica: &Replica) {
        self.flush_heartbeats_at = None;
        if self.heartbeat_batch.is_empty() {
            return;
        }
        let heartbeats = std::mem::take(&mut self.heartbeat_batch);
        let entry = heartbeats.iter().map(|gathered| gathered.heartbeat).collect();
        let heartbeat = self.heartbeat_command(now, replica, entry);
        let token = self.propose(vec![heartbeat]);
        self.pending_proposals.insert(token, AllocatorProposal::Heartbeats(heartbeats));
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

    /// Handles an operation of a grantor. Adds draws for the units that the grantor wants, and proposes
    /// all actions together. An inquiry is answered at once.
    pub fn handle_operate(
        &mut self,
        replica: &Replica,
        node: NodeId,
        asked: LedgerOperation,
        ticket: ResponseTicket,
    ) {
        let LedgerOperation { epoch, number, since, mut actions, requests: wants } = asked;
        self.recent_requests.record(self.last_tick.0.steady, node, &wants);
        if number >= FIRST_INQUIRY_NUMBER && actions.is_empty() {
            let supplies = self.answer_inquiry(&replica.ledger, node, &wants);
            let view = replica.ledger.view_since(node, since);
            self.respond(
                ticket,
                PeerResponse::Operated(OperationResponse::InquiryAnswered {
                    results: supplies,
                    view,
                }),
            );
            return;
        }
        let own_actions = actions.len();
        let room = ACTIONS_PER_OPERATION_MAX.saturating_sub(own_actions);
        let mut draws = Vec::new();
        for (index, want) in wants.iter().enumerate() {
            for draw in self.plan_draws(&replica.ledger, node, want) {
                if draws.len() < room {
                    actions.push(draw);
                    draws.push(index);
                }
            }
        }
        let token =
            self.propose(vec![Command::Operate { node, epoch, operation: number, actions }]);
        let pending = AllocatorProposal::Operate {
            node,
            since,
            ticket,
            grantor_action_count: own_actions,
            requests: wants,
            request_index_by_draw: draws,
        };
        self.pending_proposals.insert(token, pending);
    }

    /// Takes the outcomes of a proposal that was applied. `None`: it is unknown whether it was
    /// applied.
    pub fn on_proposed(
        &mut self,
        now: Now,
        replica: &Replica,
        token: u64,
        outcomes: Option<&[CommandOutcome]>,
    ) {
        // This proposal was made after the last tick, so this process certainly led at that tick.
        if outcomes.is_some() && token > self.last_tick.1 {
            self.leadership_confirmed_at = self.last_tick.0.steady;
        }
        let Some(pending) = self.pending_proposals.remove(&token) else { return };
        let outcome = outcomes.and_then(<[CommandOutcome]>::first);
        match pending {
            AllocatorProposal::Tick => {
                self.tick_proposal = None;
                self.has_reported_time |= outcome.is_some();
            }
            AllocatorProposal::OpenLease { node, ticket } => {
                let reply = open_lease_response(replica, node, outcome);
                self.respond(ticket, reply);
            }
            AllocatorProposal::Heartbeats(heartbeats) => {
                self.respond_to_heartbeats(replica, &heartbeats, outcome)
            }
            AllocatorProposal::Operate {
                node,
                since,
                ticket,
                grantor_action_count: own_actions,
                requests: wants,
                request_index_by_draw: draws,
            } => {
                let reply = match outcome {
                    Some(CommandOutcome::Operated(outcomes)) => {
                        let drawn = allocation::drawn_units_by_request(
                            &outcomes[own_actions.min(outcomes.len())..],
                            &draws,
                        );
                        let supplies = self.resolve_requests(
                            now,
                            &replica.ledger,
                            node,
                            &wants,
                            drawn.as_ref(),
                        );
                        let own = outcomes[..own_actions.min(outcomes.len())].to_vec();
                        let view = replica.ledger.view_since(node, since);
                        PeerResponse::Operated(OperationResponse::Applied {
                            outcomes: own,
                            results: supplies,
                            view,
                        })
                    }
                    Some(_) => PeerResponse::Operated(OperationResponse::Refused {
                        view: replica.ledger.view(node),
                    }),
                    None => PeerResponse::NoResponse,
                };
                self.respond(ticket, reply);
            }
        }
    }

    fn respond_to_heartbeats(
        &mut self,
        replica: &Replica,
        heartbeats: &[BatchedHeartbeat],
        outcome: Option<&CommandOutcome>,
    ) {
        for (index, BatchedHeartbeat { heartbeat, since, ticket }) in heartbeats.iter().enumerate()
        {
            let reply = match outcome {
                Some(CommandOutcome::LeasesRenewed(live)) => {
                    PeerResponse::Heartbeat(HeartbeatAck {
                        is_renewed: true,
                        live: live.get(index).copied().unwrap_or(false),
                        view: replica.ledger.view_since(heartbeat.node, *since),
                    })
                }
                Some(_) | None => PeerResponse::NoResponse,
            };
            self.respond(*ticket, reply);
        }
    }

    /// Commits the gathered heartbeats, and proposes everything that is due, such as the end of
    /// leases and the release of frozen units.
    pub fn on_tick(&mut self, now: Now, replica: &Replica) {
        if self.flush_heartbeats_at.is_some_and(|at| at <= now.steady) {
            self.flush_heartbeats(now, replica);
        }
        if self.next_tick_at > now.steady {
            return;
        }
        self.next_tick_at = now.steady + TICK_INTERVAL_MS;
        self.last_tick = (now, self.last_token);
        self.prune_recalls_and_requests(now);
        if let Some((token, give_up_at)) = self.tick_proposal {
            if give_up_at > now.steady {
                return;
            }
            self.pending_proposals.remove(&token);
            self.tick_proposal = None;
        }
        let mut commands = freeze_expired_leases(now, replica);
        commands.extend(lapse_if_due(now, replica));
        commands.extend(unfreeze_if_due(now, replica));
        commands.extend(self.retire_keys_if_due(now, replica));
        commands.extend(self.settle_timings_if_due(now, replica));
        commands.extend(self.preallocate(now, replica));
        let wall_ms = self.time_of_day.wall_ms(now, replica, &self.node_reports);
        // At first, a new leader knows only its own clock. So it does not change the day before it
        // knows other clocks, unless the ledger has no day yet.
        if self.time_of_day.is_settled(now, replica) || replica.ledger.today().is_none() {
            commands.extend(change_day_if_due(wall_ms, replica));
        }
        commands.extend(self.time_of_day.clock_events(now, replica, &self.node_reports));
        commands.extend(raise_level_if_due(now, replica));
        let is_founded = replica.ledger.bootstrap_config().is_some();
        let is_news = !commands.is_empty() || self.elapsed_time.is_due(now, replica);
        // Even without news, each new leader reports the time to the ledger once.
        if !is_news && (self.has_reported_time || !is_founded) {
            return;
        }
        debug_assert!(
            self.tick_proposal.is_none(),
            "the steward has at most one proposal of its own"
        );
        // Report the time first, with a `Heartbeat` without heartbeats. The other commands record
        // events, which are dated by it, and the last heartbeat may be old.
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

    fn respond(&mut self, ticket: ResponseTicket, reply: PeerResponse) {
        self.effects.push_back(AllocatorEffect::Respond { ticket, response: reply });
    }
}

fn open_lease_response(
    replica: &Replica,
    node: NodeId,
    outcome: Option<&CommandOutcome>,
) -> PeerResponse {
    let view = replica.ledger.view(node);
    let opening = match outcome {
        Some(CommandOutcome::Opened { epoch }) => OpenLeaseOutcome::Opened(*epoch),
        Some(CommandOutcome::LeaseHeld { .. }) => OpenLeaseOutcome::HeldByOtherProcess,
        Some(_) => OpenLeaseOutcome::Outdated,
        None => return PeerResponse::NoResponse,
    };
    PeerResponse::OpenLease(OpenLeaseResponse { outcome: opening, view })
}

/// The newest heartbeat of a lease whose holder has been silent for longer than an election takes.
/// In that case, a second process of the same node is probably the holder's successor. `None`: the
/// holder is not silent.
fn last_heartbeat_if_silent(
    now: Now,
    replica: &Replica,
    node: NodeId,
    epoch: Epoch,
) -> Option<u64> {
    let wait_ms = replica.ledger.wait_timings()?.silence_timeout_ms();
    let (seq, at) = replica.applied_times.last_heartbeat(node, epoch)?;
    (at + wait_ms <= now.steady).then_some(seq)
}
