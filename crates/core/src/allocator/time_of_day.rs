//! What the leader tells the ledger about time: the time of day, and how much time has passed.
//!
//! The time of day is that of the majority of the cluster's clocks. Events are dated by it, and
//! contracts start and end by it. One wrong clock changes nothing, whichever node has it.

use std::collections::BTreeMap;

use super::NodeReport;
use crate::clocks::{self, ClockReading};
use crate::id::NodeId;
use crate::ledger::Replica;
use crate::ledger::command::{Command, MemberChange};
use crate::ledger::event::EventKind;
use crate::limits::ELAPSED_MS_MAX;
use crate::time::{Moment, Now};

/// After this many heartbeat intervals, all nodes that are up have reported their clocks.
const CLOCK_WINDOW_HEARTBEATS: u64 = 3;

/// A clock must be wrong for this long before it is reported. If all clocks are set at the same
/// time, some nodes report their new time earlier than others.
const WRONG_CLOCK_GRACE_MS: u64 = 10_000;

#[derive(Debug, Default)]
pub(super) struct ClusterWallClock {
    leader_since: Moment,
    /// The time of day that the ledger had before this leader, as a *zero*: see `clock_offset`.
    inherited_offset: Option<i64>,
    /// The time of day that this leader has decided, as a zero.
    agreed_offset: Option<i64>,
    /// The nodes whose clock is wrong, and since when this leader has known it.
    wrong_since: BTreeMap<NodeId, Moment>,
}

impl ClusterWallClock {
    pub(super) fn new(began: Moment) -> Self {
        Self { leader_since: began, ..Self::default() }
    }

    /// The time of day now, in Unix time: the middle one of the clocks that nodes have reported
    /// recently.
    pub(super) fn wall_ms(
        &mut self,
        now: Now,
        replica: &Replica,
        nodes: &BTreeMap<NodeId, NodeReport>,
    ) -> i64 {
        let own = clock_offset(now.steady, now.wall_ms);
        let before = *self
            .inherited_offset
            .get_or_insert_with(|| ledger_clock_offset(replica).unwrap_or(own));
        let within_ms = CLOCK_WINDOW_HEARTBEATS * heartbeat_ms(replica);
        let said = nodes.values().filter(|node| now.steady.since(node.received_at) <= within_ms);
        let said = said.filter(|node| node.report.clock.ms != 0);
        let mut clocks: Vec<i64> =
            said.map(|node| clock_offset(node.received_at, node.report.clock.ms)).collect();
        clocks.sort_unstable();
        let decided = match clocks.len() {
            0 | 1 => own,
            odd if odd % 2 == 1 => clocks[odd / 2],
            // With an even number, either of the middle two may be wrong. The one that is closer to
            // the time of day so far counts.
            even => {
                let expected = self.agreed_offset.unwrap_or(before);
                let middle = [clocks[even / 2 - 1], clocks[even / 2]];
                middle.into_iter().min_by_key(|clock| clock.abs_diff(expected)).unwrap_or(own)
            }
        };
        if clocks.len() > 1 || self.is_settled(now, replica) {
            self.agreed_offset = Some(decided);
        }
        wall_ms_at(decided, now.steady)
    }

    /// Whether this leader has had enough time to receive the clocks of other nodes, if there are
    /// any.
    pub(super) fn is_settled(&self, now: Now, replica: &Replica) -> bool {
        now.steady.since(self.leader_since) >= CLOCK_WINDOW_HEARTBEATS * heartbeat_ms(replica)
    }

    /// Commands that record two kinds of events: a clock has been wrong for some time, or a clock
    /// is right again.
    pub(super) fn clock_events(
        &mut self,
        now: Now,
        replica: &Replica,
        nodes: &BTreeMap<NodeId, NodeReport>,
    ) -> Vec<Command> {
        let Some(decided) = self.agreed_offset else { return Vec::new() };
        let said = nodes.iter().filter(|(node, _)| replica.ledger.is_live_and_connected(**node));
        let said = said.map(|(node, known)| {
            ClockReading::from_report(
                *node,
                now.steady.since(known.received_at),
                known.report.clock,
            )
        });
        let wrong = clocks::find_wrong_clocks(wall_ms_at(decided, now.steady), said);
        let mut known = std::mem::take(&mut self.wrong_since);
        self.wrong_since = wrong
            .iter()
            .map(|it| (it.node, known.remove(&it.node).unwrap_or(now.steady)))
            .collect();
        let lasts =
            |node: &NodeId| now.steady.since(self.wrong_since[node]) >= WRONG_CLOCK_GRACE_MS;
        // An event says what most other clocks show. With too few clocks, only `status` warns.
        let begun = wrong.iter().filter(|it| it.is_certain);
        let begun = begun.filter(|it| lasts(&it.node) && !was_reported_wrong(replica, it.node));
        let begun = begun.map(|it| {
            let change = MemberChange::ClockWrong { ahead_s: it.ahead_ms / 1_000 };
            Command::RecordMemberChange { node: it.node, change }
        });
        let is_right = |node: &&NodeId| {
            replica.ledger.is_live_and_connected(**node) && nodes[*node].report.clock.ms != 0
        };
        let over = nodes.keys().filter(|node| !self.wrong_since.contains_key(node));
        let over = over.filter(is_right).filter(|node| was_reported_wrong(replica, **node));
        let over = over.map(|node| Command::RecordMemberChange {
            node: *node,
            change: MemberChange::ClockRight,
        });
        begun.chain(over).filter(|it| replica.ledger.check_command_level(it).is_ok()).collect()
    }
}

fn heartbeat_ms(replica: &Replica) -> u64 {
    replica.ledger.timings().map_or(0, |timings| timings.heartbeat_ms)
}

/// The time of day in the ledger, as a zero. `None`: the ledger has none yet.
fn ledger_clock_offset(replica: &Replica) -> Option<i64> {
    let wall_ms = replica.ledger.wall_ms();
    (wall_ms != 0).then(|| clock_offset(replica.applied_times.clock_advanced_at(), wall_ms))
}

/// The *zero* of a wall clock: the time that it showed when this process's steady clock was at 0.
/// It stays the same as time passes, so clocks that were read at different moments can be compared.
fn clock_offset(steady: Moment, wall_ms: i64) -> i64 {
    wall_ms.saturating_sub(i64::try_from(steady.0).unwrap_or(i64::MAX))
}

/// What a wall clock with this zero shows at the moment `steady`.
fn wall_ms_at(zero: i64, steady: Moment) -> i64 {
    zero.saturating_add(i64::try_from(steady.0).unwrap_or(i64::MAX))
}

/// Whether the newest event about this node's clock says that it is wrong.
fn was_reported_wrong(replica: &Replica, of: NodeId) -> bool {
    let newest = replica.ledger.events().rev().find_map(|event| {
        let EventKind::MemberChanged { node, change } = &event.kind else { return None };
        let is_wrong = matches!(change, MemberChange::ClockWrong { .. });
        let is_told = is_wrong || *change == MemberChange::ClockRight;
        (*node == of && is_told).then_some(is_wrong)
    });
    newest.unwrap_or(false)
}

/// How much time this leader has reported to the ledger's clock. Each span of time counts once.
/// Each leader begins with a new `ElapsedTimeTracker`.
#[derive(Debug, Default)]
pub struct ElapsedTimeTracker {
    reported: Option<ReportedSpan>,
}

/// Of the time since `since`, the leader has reported `ms` milliseconds to the ledger.
#[derive(Clone, Copy, Debug)]
struct ReportedSpan {
    since: Moment,
    ms: u64,
}

impl ElapsedTimeTracker {
    /// Returns the time to add to the ledger's clock with the next log entry. That is at most a
    /// minute, even if there was no entry for longer.
    pub fn take_elapsed_ms(&mut self, now: Now, replica: &Replica) -> u64 {
        let elapsed_ms = self.unreported_ms(now, replica);
        if elapsed_ms > ELAPSED_MS_MAX {
            self.reported = Some(ReportedSpan { since: now.steady, ms: 0 });
        } else if let Some(reported) = &mut self.reported {
            reported.ms += elapsed_ms;
        }
        elapsed_ms.min(ELAPSED_MS_MAX)
    }

    /// Whether something in the ledger is due by now, though not yet by the ledger's own clock.
    pub(super) fn is_due(&mut self, now: Now, replica: &Replica) -> bool {
        let clock_ms = replica.ledger.clock_ms();
        let due_ms = replica.ledger.next_deadline_ms().filter(|due_ms| *due_ms > clock_ms);
        due_ms.is_some_and(|due_ms| due_ms <= clock_ms + self.unreported_ms(now, replica))
    }

    /// The time that has passed and was not reported to the ledger's clock yet. It is shortened,
    /// because this process's clock may be fast.
    fn unreported_ms(&mut self, now: Now, replica: &Replica) -> u64 {
        // A new leader counts from when the ledger's clock last advanced.
        let since = replica.applied_times.clock_advanced_at();
        let ReportedSpan { since, ms } =
            *self.reported.get_or_insert(ReportedSpan { since, ms: 0 });
        let passed_ms = now.steady.since(since);
        let passed_ms =
            replica.ledger.timings().map_or(0, |timings| timings.shorten_for_drift(passed_ms));
        passed_ms.saturating_sub(ms)
    }
}
