//! The steward: the leader's allocator. It gives nodes the units that they need, and ends the
//! leases of silent nodes.
//!
//! A steward exists only at a leader that has applied an entry of its own term. It starts empty.
//! All that it needs for safety is in the ledger and in this process's own
//! [`Notes`](crate::ledger::Notes). Nodes also report their idle units, but these numbers are only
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

mod home_stock;
pub mod message;
mod overdue;
mod supply;
#[cfg(test)]
mod tests;
mod time_of_day;

use std::collections::{BTreeMap, VecDeque};

use crate::desk::message::{
    BeatAnswer, DeskReport, INQUIRIES, OpenAnswer, Opening, Operated, Operation, Reply, Ticket,
    Want,
};
use crate::id::{Epoch, NodeId, PoolId};
use crate::ledger::Replica;
use crate::ledger::command::{Beat, Command, Outcome};
use crate::limits::ACTIONS_PER_OPERATION_MAX;
use crate::time::{Moment, Now};
use message::{BeatRequest, Effect, OpenRequest};
pub use overdue::RAISE_LEVEL_AFTER_MS;
use overdue::{dropped, higher_level, new_day, overdue_lapse, overdue_leases, overdue_thaw};
use supply::{Recalls, Waits};
use time_of_day::TimeOfDay;
pub use time_of_day::Timekeeper;

/// For this long, heartbeats are gathered into one log entry. That is short compared with a lease,
/// and long compared with a disk sync.
const BEAT_GATHER_MS: u64 = 50;
/// How often leases and freezes are checked. The delay is small compared with a lease.
const TICK_MS: u64 = 100;
/// How long the steward waits for the result of its own proposal before it gives that up.
const OWN_PROPOSAL_MS: u64 = 2_000;

#[derive(Debug, Default)]
pub struct Steward {
    last_token: u64,
    pending: BTreeMap<u64, Pending>,
    beats: Vec<GatheredBeat>,
    send_beats_at: Option<Moment>,
    nodes: BTreeMap<NodeId, NodeReport>,
    recalls: Recalls,
    waits: Waits,
    /// The token of the steward's own proposal in progress, and when the steward gives that up.
    own: Option<(u64, Moment)>,
    /// Whether this leader has reported the time to the ledger.
    has_told_time: bool,
    timekeeper: Timekeeper,
    time_of_day: TimeOfDay,
    /// When to check next whether idle units lie at their home sites.
    next_stock: Moment,
    /// The newest receipt key, and since when every node with a lease has had it.
    newest_key_everywhere: Option<(u64, Moment)>,
    /// The newest change of the timings, and since when every node with a lease has followed it.
    timings_everywhere: Option<(u64, Moment)>,
    next_tick: Moment,
    /// The time of the last tick, and the token of the newest proposal at that time.
    ticked: (Now, u64),
    /// A time at which this process certainly led, because a proposal that it made later was
    /// committed.
    led_at: Moment,
    effects: VecDeque<Effect>,
}

/// A node's last report about itself.
#[derive(Clone, Debug)]
pub struct NodeReport {
    pub epoch: Epoch,
    pub at: Moment,
    pub report: DeskReport,
    /// The number of the newest heartbeat for which the node has received an answer.
    heard: u64,
    /// For how long heartbeats have come from the node without a sign that it receives answers.
    deaf_ms: u64,
    /// The version of the ledger that the node had applied.
    applied: u64,
}

/// A heartbeat that waits for its commit. The answer will list what has changed for its node since
/// version `since` of the ledger.
#[derive(Debug)]
struct GatheredBeat {
    beat: Beat,
    since: u64,
    ticket: Ticket,
}

#[derive(Debug)]
enum Pending {
    Open {
        node: NodeId,
        ticket: Ticket,
    },
    Beats(Vec<GatheredBeat>),
    Operate {
        node: NodeId,
        since: u64,
        ticket: Ticket,
        /// How many of the actions the node itself asked for. The steward's draws follow them.
        own_actions: usize,
        wants: Vec<Want>,
        /// For each draw, the index of the want that it is for.
        draws: Vec<usize>,
    },
    Own,
}

impl NodeReport {
    /// Units of a pool that were free at the node.
    fn free(&self, pool: PoolId) -> u64 {
        self.report.pools.of(pool).free
    }
}

impl Steward {
    #[must_use]
    pub fn new(now: Now) -> Self {
        let time_of_day = TimeOfDay::new(now.steady);
        Self { next_tick: now.steady, time_of_day, ..Self::default() }
    }

    /// Returns the effects since the last call, for the caller to perform.
    pub fn take_effects(&mut self) -> VecDeque<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// What each node last reported, for operators.
    #[must_use]
    pub fn reports(&self) -> &BTreeMap<NodeId, NodeReport> {
        &self.nodes
    }

    /// When [`Steward::on_tick`] has something to do.
    #[must_use]
    pub fn next_wake(&self) -> Moment {
        self.send_beats_at.map_or(self.next_tick, |at| at.min(self.next_tick))
    }

    /// Handles a node's request for a lease.
    pub fn handle_open(
        &mut self,
        now: Now,
        replica: &Replica,
        request: OpenRequest,
        ticket: Ticket,
    ) {
        let dropped = dropped(replica, &request);
        let OpenRequest { node, process, after, gone } = request;
        let lease = replica.ledger.lease(node);
        let held = lease.filter(|lease| !lease.is_free_for(process, &gone));
        // If the lease's holder has been silent for long, the asking process may replace it: see
        // `contest` in `Command::Open`.
        let contest = held.and_then(|lease| last_beat_if_silent(now, replica, node, lease.epoch));
        if contest.is_none() && held.is_some_and(|lease| lease.rival.is_some()) {
            // The ledger has already recorded that a second process of this node (a rival) asks for
            // the lease. Answer without a command, so that the log does not grow however often the
            // rival asks.
            let view = replica.ledger.view(node);
            self.reply(ticket, Reply::Open(OpenAnswer { opening: Opening::Held, view }));
            return;
        }
        let open = Command::Open { node, process, after, gone, contest };
        let token = self.propose([open].into_iter().chain(dropped).collect());
        self.pending.insert(token, Pending::Open { node, ticket });
    }

    /// Handles a node's heartbeat. It is acknowledged only once it is committed.
    pub fn handle_beat(
        &mut self,
        now: Now,
        replica: &Replica,
        request: BeatRequest,
        ticket: Ticket,
    ) {
        let BeatRequest { node, epoch, seq, heard, since, applied, report } = request;
        let (lease_ms, heartbeat_ms) =
            replica.ledger.promised().map_or((0, 0), |it| (it.lease_ms, it.heartbeat_ms));
        let known = self.nodes.get(&node).filter(|known| known.epoch == epoch);
        let deaf_ms = match known {
            // However long the gap between two heartbeats is, it counts as two intervals at most. A
            // node that was cut off for long got no answers because none of its heartbeats arrived,
            // not because it can't receive.
            Some(known) if known.heard >= heard => {
                known.deaf_ms + now.steady.since(known.at).min(2 * heartbeat_ms)
            }
            Some(_) | None => 0,
        };
        let is_deaf = deaf_ms > lease_ms;
        // Heartbeats may overtake each other. If a late one lowered `heard`, the next one would
        // look as if the node had received another answer.
        let heard = known.map_or(heard, |known| known.heard.max(heard));
        let applied_version = applied.map_or(0, |checkpoint| checkpoint.version);
        let at = now.steady;
        let noted = NodeReport { epoch, at, report, heard, deaf_ms, applied: applied_version };
        self.nodes.insert(node, noted);
        if is_deaf {
            // Let the node's lease expire. But if the node receives this answer, its next heartbeat
            // shows that, and is committed again.
            let view = replica.ledger.view_since(node, since);
            let live = view.live && view.newest_epoch == epoch;
            self.reply(ticket, Reply::Beat(BeatAnswer { live, is_renewed: false, view }));
            return;
        }
        let beat = Beat { node, epoch, seq, knows: since, applied };
        self.beats.push(GatheredBeat { beat, since, ticket });
        let live =
            replica.ledger.leases().filter(|(_, lease)| lease.is_live_and_connected()).count();
        // If all nodes with a lease have sent a heartbeat, there is nothing more to wait for.
        if self.beats.len() >= live {
            self.send_beats(now, replica);
        } else {
            self.send_beats_at.get_or_insert(now.steady + BEAT_GATHER_MS);
        }
    }

    fn send_beats(&mut self, now: Now, replica: &Replica) {
        self.send_beats_at = None;
        if self.beats.is_empty() {
            return;
        }
        let beats = std::mem::take(&mut self.beats);
        let entry = beats.iter().map(|gathered| gathered.beat).collect();
        let beat = self.beat(now, replica, entry);
        let token = self.propose(vec![beat]);
        self.pending.insert(token, Pending::Beats(beats));
    }

    /// A command with these heartbeats, the time of day, and the time that has passed since the
    /// ledger's clock last advanced.
    fn beat(&mut self, now: Now, replica: &Replica, beats: Vec<Beat>) -> Command {
        let elapsed_ms = self.timekeeper.take_elapsed_ms(now, replica);
        let wall_ms = self.time_of_day.wall_ms(now, replica, &self.nodes);
        Command::Beat { beats, wall_ms, elapsed_ms }
    }

    /// Handles an operation of a desk. Adds draws for the units that the desk wants, and proposes
    /// all actions together. An inquiry is answered at once.
    pub fn handle_operate(
        &mut self,
        replica: &Replica,
        node: NodeId,
        asked: Operation,
        ticket: Ticket,
    ) {
        let Operation { epoch, number, since, mut actions, wants } = asked;
        self.waits.note(self.ticked.0.steady, node, &wants);
        if number >= INQUIRIES && actions.is_empty() {
            let supplies = self.inquire(&replica.ledger, node, &wants);
            let view = replica.ledger.view_since(node, since);
            self.reply(ticket, Reply::Operated(Operated::Unapplied { supplies, view }));
            return;
        }
        let own_actions = actions.len();
        let room = ACTIONS_PER_OPERATION_MAX.saturating_sub(own_actions);
        let mut draws = Vec::new();
        for (index, want) in wants.iter().enumerate() {
            for draw in self.plan(&replica.ledger, node, want) {
                if draws.len() < room {
                    actions.push(draw);
                    draws.push(index);
                }
            }
        }
        let token =
            self.propose(vec![Command::Operate { node, epoch, operation: number, actions }]);
        let pending = Pending::Operate { node, since, ticket, own_actions, wants, draws };
        self.pending.insert(token, pending);
    }

    /// Takes the outcomes of a proposal that was applied. `None`: it is unknown whether it was
    /// applied.
    pub fn on_proposed(
        &mut self,
        now: Now,
        replica: &Replica,
        token: u64,
        outcomes: Option<&[Outcome]>,
    ) {
        // This proposal was made after the last tick, so this process certainly led at that tick.
        if outcomes.is_some() && token > self.ticked.1 {
            self.led_at = self.ticked.0.steady;
        }
        let Some(pending) = self.pending.remove(&token) else { return };
        let outcome = outcomes.and_then(<[Outcome]>::first);
        match pending {
            Pending::Own => {
                self.own = None;
                self.has_told_time |= outcome.is_some();
            }
            Pending::Open { node, ticket } => {
                let reply = open_reply(replica, node, outcome);
                self.reply(ticket, reply);
            }
            Pending::Beats(beats) => self.answer_beats(replica, &beats, outcome),
            Pending::Operate { node, since, ticket, own_actions, wants, draws } => {
                let reply = match outcome {
                    Some(Outcome::Operated(outcomes)) => {
                        let drawn =
                            supply::drawn(&outcomes[own_actions.min(outcomes.len())..], &draws);
                        let supplies =
                            self.supplies(now, &replica.ledger, node, &wants, drawn.as_ref());
                        let own = outcomes[..own_actions.min(outcomes.len())].to_vec();
                        let view = replica.ledger.view_since(node, since);
                        Reply::Operated(Operated::Applied { outcomes: own, supplies, view })
                    }
                    Some(_) => {
                        Reply::Operated(Operated::Refused { view: replica.ledger.view(node) })
                    }
                    None => Reply::Unknown,
                };
                self.reply(ticket, reply);
            }
        }
    }

    fn answer_beats(
        &mut self,
        replica: &Replica,
        beats: &[GatheredBeat],
        outcome: Option<&Outcome>,
    ) {
        for (index, GatheredBeat { beat, since, ticket }) in beats.iter().enumerate() {
            let reply = match outcome {
                Some(Outcome::Beaten(live)) => Reply::Beat(BeatAnswer {
                    is_renewed: true,
                    live: live.get(index).copied().unwrap_or(false),
                    view: replica.ledger.view_since(beat.node, *since),
                }),
                Some(_) | None => Reply::Unknown,
            };
            self.reply(*ticket, reply);
        }
    }

    /// Commits the gathered heartbeats, and proposes everything that is due, such as the end of
    /// leases and the release of frozen units.
    pub fn on_tick(&mut self, now: Now, replica: &Replica) {
        if self.send_beats_at.is_some_and(|at| at <= now.steady) {
            self.send_beats(now, replica);
        }
        if self.next_tick > now.steady {
            return;
        }
        self.next_tick = now.steady + TICK_MS;
        self.ticked = (now, self.last_token);
        self.forget_recalls(now);
        if let Some((token, give_up_at)) = self.own {
            if give_up_at > now.steady {
                return;
            }
            self.pending.remove(&token);
            self.own = None;
        }
        let mut commands = overdue_leases(now, replica);
        commands.extend(overdue_lapse(now, replica));
        commands.extend(overdue_thaw(now, replica));
        commands.extend(self.overdue_keys(now, replica));
        commands.extend(self.overdue_promises(now, replica));
        commands.extend(self.home_stock(now, replica));
        let wall_ms = self.time_of_day.wall_ms(now, replica, &self.nodes);
        // At first, a new leader knows only its own clock. So it does not change the day before it
        // knows other clocks, unless the ledger has no day yet.
        if self.time_of_day.is_settled(now, replica) || replica.ledger.today().is_none() {
            commands.extend(new_day(wall_ms, replica));
        }
        commands.extend(self.time_of_day.clock_events(now, replica, &self.nodes));
        commands.extend(higher_level(now, replica));
        let is_founded = replica.ledger.founding().is_some();
        let is_news = !commands.is_empty() || self.timekeeper.is_due(now, replica);
        // Even without news, each new leader reports the time to the ledger once.
        if !is_news && (self.has_told_time || !is_founded) {
            return;
        }
        debug_assert!(self.own.is_none(), "the steward has at most one proposal of its own");
        // Report the time first, with a `Beat` without heartbeats. The other commands record
        // events, which are dated by it, and the last heartbeat may be old.
        commands.insert(0, self.beat(now, replica, Vec::new()));
        let token = self.propose(commands);
        self.pending.insert(token, Pending::Own);
        self.own = Some((token, now.steady + OWN_PROPOSAL_MS));
    }

    fn propose(&mut self, commands: Vec<Command>) -> u64 {
        self.last_token += 1;
        let token = self.last_token;
        self.effects.push_back(Effect::Propose { token, commands });
        token
    }

    fn reply(&mut self, ticket: Ticket, reply: Reply) {
        self.effects.push_back(Effect::Reply { ticket, reply });
    }
}

fn open_reply(replica: &Replica, node: NodeId, outcome: Option<&Outcome>) -> Reply {
    let view = replica.ledger.view(node);
    let opening = match outcome {
        Some(Outcome::Opened { epoch }) => Opening::Opened(*epoch),
        Some(Outcome::Held { .. }) => Opening::Held,
        Some(_) => Opening::Outdated,
        None => return Reply::Unknown,
    };
    Reply::Open(OpenAnswer { opening, view })
}

/// The newest heartbeat of a lease whose holder has been silent for longer than an election takes.
/// In that case, a second process of the same node is probably the holder's successor. `None`: the
/// holder is not silent.
fn last_beat_if_silent(now: Now, replica: &Replica, node: NodeId, epoch: Epoch) -> Option<u64> {
    let wait_ms = replica.ledger.promised()?.silent_after_ms();
    let (seq, at) = replica.notes.beat(node, epoch)?;
    (at + wait_ms <= now.steady).then_some(seq)
}
