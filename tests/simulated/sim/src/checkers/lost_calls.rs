//! Guarantee 2: a running call keeps its license, except in the cases that the guarantee lists. This
//! checks whole calls. A node may deny any single renewal, as long as the call survives.
//!
//! `chances` collects the facts about a lost call, and [`LostCall::verdict`] weighs them.

use leasehold_ledger::id::NodeId;
use leasehold_machines::clock::{MS, SECOND, TrueTime};

use crate::engine::{EngineRpc, EngineStage};
use crate::event::{EngineIndex, MachineIndex};
use crate::network::DeliveryOutcome;
use crate::world::SimWorld;

/// The beginning of the violation for a lost call that has no excuse.
pub(crate) const LOST_CALL_PREFIX: &str = "a running call was lost";

/// How long a move may take if network and disks are quick.
pub(super) const QUICK_MOVE: TrueTime = 1_500 * MS;

/// The conditions and exceptions of guarantee 2. There are no others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Excuse {
    RenewedLate,
    NoQuorumReached,
    FaultsOverlap,
    FormerNodeMayGrant,
    UnitsCannotLeave,
    DelayedRenewal,
    QuorumLostDuringMove,
    TooSlow,
}

impl Excuse {
    pub(crate) const ALL: [Self; 8] = [
        Self::RenewedLate,
        Self::NoQuorumReached,
        Self::FaultsOverlap,
        Self::FormerNodeMayGrant,
        Self::UnitsCannotLeave,
        Self::DelayedRenewal,
        Self::QuorumLostDuringMove,
        Self::TooSlow,
    ];

    /// The words of `guarantees.md`.
    fn wording(self) -> &'static str {
        match self {
            Self::RenewedLate => "the engine renews on time",
            Self::NoQuorumReached => "reaches that quorum",
            Self::FaultsOverlap => "Faults overlap",
            Self::FormerNodeMayGrant => "Its former node may still grant its units",
            Self::UnitsCannotLeave => "its units can't leave that node",
            Self::DelayedRenewal => "of another call takes its units",
            Self::QuorumLostDuringMove => {
                "The quorum is lost during the commit that moves the call"
            }
            Self::TooSlow => "are so slow that",
        }
    }

    /// The name under which a run counts the excuse.
    pub(crate) fn kind(self) -> String {
        let case = match self {
            Self::RenewedLate => "its engine renewed late",
            Self::NoQuorumReached => "its engine reached no quorum",
            Self::FaultsOverlap => "faults overlapped",
            Self::FormerNodeMayGrant => "its former node might grant its units",
            Self::UnitsCannotLeave => "its units could not leave their node",
            Self::DelayedRenewal => "a delayed renewal might have taken its units",
            Self::QuorumLostDuringMove => "the quorum was lost during its move",
            Self::TooSlow => "network or disks were too slow",
        };
        format!("call lost: {case}")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LapseCause {
    Expired,
    /// A node said that the checkout had ended, although the license was valid.
    ToldItHasEnded,
}

#[derive(Clone, Debug)]
pub(crate) struct FailedRenewal {
    response: String,
    machine: MachineIndex,
    sent_at: TrueTime,
    /// Whether the request and its answer were intact and on time.
    is_delivered: bool,
}

/// A node that the engine could reach, and that the guarantees let renew the call.
#[derive(Clone, Debug)]
pub(super) struct Chance {
    pub(super) machine: MachineIndex,
    pub(super) node: NodeId,
    pub(super) since: TrueTime,
    /// Since when the call's own units could be at this node. `None`: never.
    pub(super) own_units_since: Option<TrueTime>,
    /// What kept those units away before.
    pub(super) obstacle: Excuse,
    /// Since when enough other units are known to be free.
    pub(super) free_units_since: Option<TrueTime>,
}

#[derive(Clone, Debug)]
pub(super) struct LostCall {
    pub(super) cause: LapseCause,
    /// When the engine began to renew, and whether that was later than it should.
    pub(super) due_at: TrueTime,
    pub(super) is_late: bool,
    pub(super) lost_at: TrueTime,
    pub(super) attempts: Vec<FailedRenewal>,
    pub(super) chances: Vec<Chance>,
    /// How long the engine may take to ask each node once.
    pub(super) round_time: TrueTime,
    /// How long a move may take with the network and the disks of this run.
    pub(super) move_time: TrueTime,
    /// Whether the run has one fault at a time, and keeps its quorum. Then the timings leave enough
    /// time, and the checker grants no margin.
    pub(super) is_single_fault: bool,
    pub(super) has_autonomy: bool,
    /// Whether the leader has changed since the last renewal, with syncs of a second.
    pub(super) had_slow_election: bool,
}

impl LostCall {
    /// The excuse for the loss, or why there is none.
    fn verdict(&self) -> Result<Excuse, String> {
        if self.cause == LapseCause::ToldItHasEnded {
            return Err("a node ended it early".to_owned());
        }
        if self.is_late {
            return Ok(Excuse::RenewedLate);
        }
        let mut excuse = Excuse::NoQuorumReached;
        for chance in &self.chances {
            excuse = excuse.max(self.excuse_at(chance)?);
        }
        if !self.is_single_fault {
            return Ok(excuse);
        }
        if self.had_slow_election {
            return Ok(Excuse::TooSlow);
        }
        let may_stand = |obstacle: &Excuse| {
            *obstacle == Excuse::UnitsCannotLeave
                || (*obstacle == Excuse::FormerNodeMayGrant && self.has_autonomy)
        };
        // A lost message can leave the other nodes without a chance for a moment, and the call's own
        // node may restart too late.
        let is_too_late = |chance: &Chance| !self.had_time(chance, chance.since, QUICK_MOVE);
        let withheld = self.chances.iter().all(is_too_late).then_some(Excuse::FormerNodeMayGrant);
        let mut obstacles = self.chances.iter().map(|chance| chance.obstacle).chain(withheld);
        obstacles.find(may_stand).ok_or_else(|| "there was only one fault".to_owned())
    }

    fn excuse_at(&self, chance: &Chance) -> Result<Excuse, String> {
        if !self.had_time(chance, chance.since, QUICK_MOVE) {
            return Ok(Excuse::FaultsOverlap);
        }
        let units_since = chance.own_units_since.into_iter().chain(chance.free_units_since).min();
        match units_since.map(|since| since.max(chance.since)) {
            Some(since) if self.had_time(chance, since, self.move_time) => {
                let (node, ms) = (chance.node, (self.lost_at - since.max(self.due_at)) / MS);
                Err(format!("node {node} could have renewed it for {ms} ms"))
            }
            Some(since) if self.had_time(chance, since, QUICK_MOVE) => Ok(Excuse::TooSlow),
            Some(_) | None => Ok(chance.obstacle),
        }
    }

    /// Whether there was time for a move after `since`: any engine would have asked the node, or this
    /// one has, and has asked again after `move_time`.
    fn had_time(&self, chance: &Chance, since: TrueTime, move_time: TrueTime) -> bool {
        let since = since.max(self.due_at);
        let mut asked_at = self.attempts.iter().filter_map(|attempt| {
            let counts = attempt.machine == chance.machine && attempt.is_delivered;
            (counts && attempt.sent_at >= since).then_some(attempt.sent_at)
        });
        let first = asked_at.next();
        since.saturating_add(self.round_time + move_time) <= self.lost_at
            || first
                .zip(asked_at.next_back())
                .is_some_and(|(first, last)| first + move_time <= last)
    }
}

impl SimWorld {
    /// Notes the failure of the renewal for which a call waits.
    pub(crate) fn note_failed_renewal(
        &mut self,
        engine: EngineIndex,
        rpc: &EngineRpc,
        response: &str,
    ) {
        self.event_counts.count("renewal failed");
        if let EngineStage::Licensed(call) = &mut self.engines[engine].stage {
            call.failed_renewals.push(FailedRenewal {
                response: response.to_owned(),
                machine: rpc.machine,
                sent_at: rpc.sent_at,
                is_delivered: rpc.delivery == DeliveryOutcome::Delivered && !rpc.is_forged,
            });
        }
    }

    /// Checks the call of an engine whose license has just ended.
    pub(crate) fn check_lost_call(&mut self, engine: EngineIndex, cause: LapseCause) {
        self.update_health();
        let EngineStage::Licensed(call) = &self.engines[engine].stage else { return };
        let lost = self.describe_lost_call(engine, call, cause);
        let attempts = lost.attempts.iter().map(|attempt| {
            let node = self.machines[attempt.machine].node;
            let before = (self.now - attempt.sent_at) as f64 / SECOND as f64;
            format!("{} from node {node} ({before:.1} s before)", attempt.response)
        });
        let attempts = attempts.collect::<Vec<_>>().join(", ");
        let description = format!("engine {engine} at {} ms: {attempts}", self.now / MS);
        self.trace(|| format!("engine {engine} lost its call: {:?}", lost.chances));
        match lost.verdict() {
            Ok(excuse) => {
                self.event_counts.count(&excuse.kind());
                self.lost_calls.push(format!("{description}; {}", excuse.wording()));
            }
            Err(reason) => {
                self.record_violation(format!("{LOST_CALL_PREFIX}, but {reason}: {description}"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_guarantees_list_each_excuse() {
        let page = include_str!("../../../../../docs/reference/guarantees.md");
        let page = page.split_whitespace().collect::<Vec<_>>().join(" ");
        for excuse in Excuse::ALL {
            assert!(page.contains(excuse.wording()), "{excuse:?}");
        }
    }
}
