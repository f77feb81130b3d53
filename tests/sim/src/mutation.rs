//! Rules of the design that are removed one at a time, to test the simulator: if it does not notice
//! a missing rule, it proves nothing about it. The changes are made where machines are connected,
//! so no machine knows of them. The mutations that change messages are in `forgery`.

use leasehold_core::grantor::message::PeerRequestKey;
use leasehold_core::id::ProcessId;
use leasehold_core::ledger::command::Command;
use leasehold_core::ledger::{AllocationState, Catalog, FrozenLease, SetState};
use leasehold_core::time::{Moment, Timings};

use crate::event::ProcessIndex;
use crate::process::AwaitedResponse;
use crate::world::SimWorld;

macro_rules! mutations {
    ($($(#[doc = $story:literal])+ $mutation:ident = ($name:literal, $seed:literal),)+) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Mutation {
            $($(#[doc = $story])+ $mutation,)+
        }

        impl Mutation {
            pub const ALL: &[Mutation] = &[$(Mutation::$mutation),+];

            /// The missing rule in a few words.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Mutation::$mutation => $name,)+
                }
            }

            /// The missing rule in a sentence.
            #[must_use]
            pub fn story(self) -> &'static str {
                match self {
                    $(Mutation::$mutation => concat!($($story),+).trim_ascii(),)+
                }
            }

            /// A seed that notices the missing rule, so that the tests need not search for one. The
            /// seed changes when the simulator or `core` does.
            #[must_use]
            pub fn known_seed(self) -> u64 {
                match self {
                    $(Mutation::$mutation => $seed,)+
                }
            }
        }
    };
}

mutations! {
    /// Rule 1: the holder of a lease ignores that its clock may be slow.
    HolderIgnoresDrift = ("a node ignores that its clock may be slow", 39),
    /// Rule 1: the holder of a lease keeps no margin.
    HolderKeepsNoMargin = ("a node keeps no margin before its lease ends", 259),
    /// Rule 1: the holder of a lease counts from its newest heartbeat, even if an older one was
    /// acknowledged.
    HolderCountsFromAnswer = ("a node counts its lease from a later heartbeat", 194),
    /// Rule 1: the holder of a lease keeps granting and renewing after the end of the lease.
    HolderKeepsGranting = ("a node grants and renews after its lease has ended", 3),
    /// Rule 2: a process that believes to be the leader acknowledges heartbeats at once.
    HeartbeatsAcknowledgedFromMemory = ("a leader confirms uncommitted heartbeats", 0),
    /// Rule 3: the leader ends leases after half of their time.
    LeaseEndedEarly = ("the leader ends a lease after half its time", 5),
    /// Rule 3: a freeze does not check that it names the newest heartbeat.
    FreezeWithoutCompare = ("a freeze ignores a newer heartbeat", 434),
    /// Rule 3: a leader counts from its election, and not from the heartbeats that it has noted.
    TimersFromElection = ("a leader counts leases from its election", 0),
    /// Rule 4: frozen units are released although checkouts may still use them.
    UnfreezeAtOnce = ("frozen units are released without waiting for TTL", 0),
    /// Rule 5: the engine counts from the answer, and not from when it sent the request.
    EngineCountsFromAnswer = ("an engine counts its license from the answer", 151),
    /// Rule 5: the engine uses a checkout again if an answer arrives after the deadline.
    EngineResurrects = ("a late answer revives an expired license", 139),
    /// Rule 5, ADR 7: the grantor grants the units of an expired checkout again after exactly one TTL.
    GrantorHoldsForTtlOnly = ("a node ignores that an engine's clock may be slow", 23),
    /// Rule 5: if ρ is above the 1 % that engines subtract, the grantor does not subtract the rest.
    PromiseIgnoresDrift = ("a node promises too much time if ρ is above 1 %", 23),
    /// Rule 5: the answer to a repeated request promises a full lifetime again.
    RetryGetsFullTtl = ("a repeated request gets a full TTL again", 31),
    /// Rule 6: a process says that its predecessor has ended, although it still runs.
    PredecessorDeclaredEnded = ("a process reports a running predecessor as ended", 5),
    /// Rule 6: the leader does not wait for the end of a lease that may still run.
    LapseAtOnce = ("the leader does not wait for a lease that may still run", 5),
    /// Rule 6: a new process continues the epoch of its predecessor.
    SameEpochAfterRestart = ("a restarted node keeps its epoch", 23),
    /// Rule 7: each time a receipt is shown, it moves units.
    ReclaimedTwice = ("one receipt moves units twice", 78),
    /// Rule 7: units that moved with a checkout may be granted to other engines.
    ReclaimedUnitsAreFree = ("units that moved with a call go to another engine", 5),
    /// ADR 6: the ledger forgets where a checkout went while engines may still show its old
    /// receipt.
    ForwardingRecordDroppedAtOnce = ("the ledger forgets where a checkout has moved", 614),
    /// ADR 12: the ledger forgets where merged units were while receipts still name that place.
    MergeRecordDroppedAtOnce = ("the ledger forgets where merged units were", 115),
    /// Rule 8: a grantor keeps granting from a pool that has lost units in a reduction.
    ReductionIgnored = ("a node ignores a reduction", 28),
    /// Heartbeats of a node that receives no answers are committed.
    OneWayHeartbeatsCommitted = ("a node that receives no answers keeps its lease", 1030),
    /// Conservation: a grantor takes more units than the ledger has allocated to its node.
    DrawnBeyondReserve = ("a node takes more units than it was allotted", 0),
    /// After a recall, a grantor returns units in use, too.
    UsedUnitsReturned = ("a node returns units in use after a recall", 0),
    /// A grantor that gives up its lease returns units in use, too.
    UsedUnitsClosed = ("a stopping node returns units in use", 0),
    /// Changed timings: frozen units are released by the new timings, although earlier promises
    /// were made by the old ones.
    UnfreezeByNewTimings = ("frozen units are released by a changed TTL", 777),
    /// Changed timings: the lease of a silent node ends by the new timings, although its node may
    /// follow the old ones.
    LeaseEndedByNewTimings = ("an older lease is ended by a changed T", 22),
    /// Changed timings: a grantor ends all checkouts by the new timings.
    GrantorHoldsByNewTimings = ("older checkouts are ended by a changed TTL", 467),
    /// Changed timings: earlier promises count as expired at once.
    PromisesForgottenAtOnce = ("the old timings end at once after a change", 194),
    /// ADR 14: a node ignores recalls of its idle units.
    RecallsIgnored = ("a node ignores recalls of idle units", 84),
    /// ADR 14: no node learns how long requests at other nodes have waited.
    WaitTimesNotReported = ("a node ignores requests that wait at other nodes", 792),
    /// Failover: no leader reports the time to the ledger's clock.
    LedgerClockStopped = ("the ledger's clock stops", 37),
    /// Failover: grantors keep granting from a backup set that is not needed any more.
    DrainingSetGranted = ("a node keeps granting from a draining backup set", 37),
    /// Failover: an outage also activates a backup set after the site has become healthy.
    ActiveForHealthySite = ("a backup set is activated for a healthy site", 2),
    /// Denials: a grantor takes its reasons from the license sets of the first entitlement.
    DenialsByOldSets = ("denials give the reasons of old license sets", 1),
    /// Autonomy: the units with an autonomy freeze together with the others when a node is
    /// isolated.
    AutonomyEndsWithLease = ("an isolated node's autonomy ends with its lease", 23),
    /// Autonomy: the ledger shortens a promise before the node has confirmed that it knows.
    AutonomyShortenedUnconfirmed = ("an autonomy is shortened before the node knows", 463),
    /// Autonomy: nodes learn the promise that the ledger still waits for, and not the new, shorter
    /// one.
    OldAutonomySent = ("a node learns the old autonomy, not the shorter one", 311),
    /// Autonomy: after a node was isolated, its next heartbeat also renews the units that were
    /// frozen.
    FrozenRenewed = ("a heartbeat renews units that were frozen", 614),
    /// Replication: a node installs an old snapshot as the newest state.
    StaleSnapshotRestored = ("an old snapshot is installed as the newest", 1),
    /// Metering: a repeated segment counts again, because the ledger does not check its number.
    UsageWithoutCursor = ("a repeated segment of usage counts again", 0),
    /// Metering: a node sends a segment before it has saved it as sealed.
    UsageSentUnsaved = ("usage is sent before it is saved", 21),
    /// Metering: a new process continues the open segment of its predecessor.
    UsageContinued = ("a new process continues an open segment of usage", 0),
    /// Metering: a node sends refused segments again with new numbers.
    UsageRenumbered = ("refused usage is sent again under new numbers", 1),
    /// Metering: usage from before a restore is added to the totals that began after it.
    UsageOfAnotherSeries = ("usage from before a restore joins the new totals", 2),
    /// Metering: the ledger does not look at the numbers of engines' reports.
    ReportNumbersIgnored = ("the numbers of engines' reports are ignored", 0),
    /// Metering: a node acknowledges a report that is not on its disk yet.
    ReportAnsweredUnsaved = ("an engine's report is confirmed before it is saved", 0),
    /// Metering: an engine gives a report a new number when it sends it again.
    ReportRenumbered = ("an engine repeats a report under a new number", 0),
    /// Metering: an engine that reports without numbers repeats its work if a renewal was not answered.
    UnansweredWorkRepeated = ("an engine repeats unanswered work without a number", 0),
}

impl Mutation {
    /// Whether this violation shows the missing rule itself, and not only a consequence of how it
    /// was removed.
    pub(crate) fn is_detected_by(self, violation: &str) -> bool {
        let signs: &[&str] = match self {
            Mutation::HolderIgnoresDrift
            | Mutation::HolderKeepsNoMargin
            | Mutation::HolderCountsFromAnswer
            | Mutation::HolderKeepsGranting
            | Mutation::HeartbeatsAcknowledgedFromMemory
            | Mutation::LeaseEndedEarly
            | Mutation::FreezeWithoutCompare
            | Mutation::TimersFromElection
            | Mutation::PredecessorDeclaredEnded
            | Mutation::LeaseEndedByNewTimings
            | Mutation::AutonomyEndsWithLease
            | Mutation::AutonomyShortenedUnconfirmed
            | Mutation::OldAutonomySent
            | Mutation::FrozenRenewed
            | Mutation::LapseAtOnce => &["though its lease"],
            Mutation::UnfreezeAtOnce | Mutation::UnfreezeByNewTimings => &["thawed that"],
            Mutation::PromisesForgottenAtOnce => {
                &["though its lease", "thawed that", "engines may use"]
            }
            Mutation::EngineCountsFromAnswer
            | Mutation::EngineResurrects
            | Mutation::GrantorHoldsForTtlOnly
            | Mutation::PromiseIgnoresDrift
            | Mutation::RetryGetsFullTtl
            | Mutation::GrantorHoldsByNewTimings
            | Mutation::SameEpochAfterRestart
            | Mutation::ReclaimedUnitsAreFree
            | Mutation::UsedUnitsClosed => &["engines may use"],
            Mutation::ReclaimedTwice => &["double use"],
            Mutation::ForwardingRecordDroppedAtOnce | Mutation::MergeRecordDroppedAtOnce => {
                &["nothing stood in the way", "engines may use"]
            }
            Mutation::ReductionIgnored | Mutation::DrainingSetGranted => {
                &["which ended or was cut"]
            }
            Mutation::LedgerClockStopped => &["its backup set stands by"],
            Mutation::ActiveForHealthySite => &["for a healthy site"],
            Mutation::DenialsByOldSets => &["a denial is not true"],
            Mutation::OneWayHeartbeatsCommitted => &["is deaf"],
            Mutation::DrawnBeyondReserve | Mutation::UsedUnitsReturned => &["has lent"],
            Mutation::RecallsIgnored => &["though it had been idle"],
            Mutation::WaitTimesNotReported => &["was passed over"],
            Mutation::StaleSnapshotRestored => &["applied entry", "differs from its peers'"],
            Mutation::UsageWithoutCursor
            | Mutation::UsageSentUnsaved
            | Mutation::UsageContinued
            | Mutation::UsageRenumbered
            | Mutation::UsageOfAnotherSeries
            | Mutation::ReportNumbersIgnored
            | Mutation::ReportAnsweredUnsaved
            | Mutation::ReportRenumbered
            | Mutation::UnansweredWorkRepeated => &["metering"],
        };
        signs.iter().chain(&["over-issue"]).any(|sign| violation.contains(sign))
    }

    pub(crate) fn affects_metering(self) -> bool {
        self.is_detected_by("metering")
    }
}

/// The token of forged proposals. No allocator uses it.
const FORGED_TOKEN: u64 = u64::MAX;

impl SimWorld {
    /// The catalog that grantors get in this run.
    pub(crate) fn mutated_catalog(&self, mut catalog: Catalog) -> Catalog {
        let timings = catalog.timings;
        match self.mutation {
            Some(Mutation::HolderIgnoresDrift) => {
                let clock_drift_ppm = timings.clock_drift_ppm;
                // `lend_for_ms` subtracts the drift, so this adds it before.
                let lease_ms = undo_shrink(timings.lease_ms, clock_drift_ppm);
                catalog.timings = Timings { lease_ms, ..timings };
            }
            Some(Mutation::HolderKeepsNoMargin) => {
                let unkept_ms = undo_shrink(timings.margin_ms, timings.clock_drift_ppm);
                catalog.timings = Timings { lease_ms: timings.lease_ms + unkept_ms, ..timings };
            }
            Some(Mutation::HolderKeepsGranting) => {
                catalog.timings = Timings { lease_ms: 2 * timings.lease_ms, ..timings };
            }
            Some(Mutation::GrantorHoldsForTtlOnly) => {
                catalog.timings = Timings {
                    clock_drift_ppm: 0,
                    lease_ms: timings.shorten_for_drift(timings.lease_ms),
                    ..timings
                };
            }
            Some(Mutation::GrantorHoldsByNewTimings) => catalog.wait_timings = None,
            Some(Mutation::DrainingSetGranted) => {
                let known = catalog.sets.get(&self.entitlements.backup_set());
                let is_draining = known.is_some_and(|set| set.state == SetState::Draining);
                if let Some(sets) = self.stale_sets.as_ref().filter(|_| is_draining) {
                    catalog.sets = sets.clone();
                }
            }
            Some(Mutation::DenialsByOldSets) => {
                if let Some(sets) = &self.stale_sets {
                    catalog.sets = sets.clone();
                }
            }
            Some(_) | None => {}
        }
        catalog
    }

    /// Under the mutation `HolderCountsFromAnswer`, the answer to any heartbeat counts as the
    /// answer to the newest one.
    pub(crate) fn mutated_heartbeat(
        &self,
        process: ProcessIndex,
        asked: PeerRequestKey,
    ) -> PeerRequestKey {
        let PeerRequestKey::Heartbeat { epoch: its, seq } = asked else { return asked };
        if self.mutation != Some(Mutation::HolderCountsFromAnswer) {
            return asked;
        }
        let sent = self.processes[process].calls.values().filter_map(|call| {
            if let AwaitedResponse::ByGrantor(PeerRequestKey::Heartbeat { epoch, seq }) = call {
                Some((*epoch, *seq))
            } else {
                None
            }
        });
        let newest =
            sent.filter(|(epoch, _)| *epoch == its).map(|(_, seq)| seq).fold(seq, u64::max);
        PeerRequestKey::Heartbeat { epoch: its, seq: newest }
    }

    pub(crate) fn mutated_predecessors(
        &self,
        process: ProcessIndex,
        gone: Vec<ProcessId>,
    ) -> Vec<ProcessId> {
        if self.mutation != Some(Mutation::PredecessorDeclaredEnded) {
            return gone;
        }
        let Some(lease) = self.raft.ledger.node(self.processes[process].node) else {
            return gone;
        };
        lease.lease.iter().map(|lease| lease.process).collect()
    }

    pub(crate) fn mutate_after_allocator_tick(&mut self, process: ProcessIndex) {
        let commands = match self.mutation {
            Some(Mutation::LeaseEndedEarly) => {
                self.freezes_after(process, self.plan.initial_timings.lease_ms / 2)
            }
            Some(Mutation::TimersFromElection) => self.freezes_since_election(process),
            Some(Mutation::UnfreezeAtOnce) => {
                match self.frozen_allocations(process, FrozenLease::Ended) {
                    allocations if allocations.is_empty() => return,
                    allocations => vec![Command::Unfreeze { allocations }],
                }
            }
            Some(Mutation::LapseAtOnce) => {
                match self.frozen_allocations(process, FrozenLease::MaybeLive) {
                    allocations if allocations.is_empty() => return,
                    allocations => vec![Command::ConfirmLeaseEnd { allocations }],
                }
            }
            Some(Mutation::UnfreezeByNewTimings) => self.unfreezes_by_new_timings(process),
            Some(Mutation::LeaseEndedByNewTimings) => {
                let ledger = &self.processes[process].replica.ledger;
                let timings =
                    ledger.timings().filter(|_| ledger.pending_timings_change().is_some());
                timings
                    .map_or(Vec::new(), |it| self.freezes_after(process, it.end_lease_after_ms()))
            }
            Some(Mutation::PromisesForgottenAtOnce) => {
                let unsettled = self.processes[process].replica.ledger.pending_timings_change();
                let settle = unsettled.map(|(change, _)| Command::FinishTimingsChange { change });
                settle.into_iter().collect()
            }
            Some(_) | None => return,
        };
        if commands.is_empty() {
            return;
        }
        if let Some(lead) = &self.processes[process].leader_state {
            let term = lead.term;
            self.propose(process, term, FORGED_TOKEN, commands);
        }
    }

    /// Releases frozen allocations as if all of their checkouts had been granted under the new
    /// timings.
    fn unfreezes_by_new_timings(&self, process: ProcessIndex) -> Vec<Command> {
        let now = self.clock_of(process).steady;
        let replica = &self.processes[process].replica;
        let Some(timings) = replica.ledger.timings() else { return Vec::new() };
        let is_due = |from: Moment| from + timings.unfreeze_after_ms() <= now;
        let mut allocations = self.frozen_allocations(process, FrozenLease::Ended);
        allocations.retain(|id| replica.applied_times.frozen_since(*id).is_some_and(is_due));
        if allocations.is_empty() { Vec::new() } else { vec![Command::Unfreeze { allocations }] }
    }

    fn freezes_after(&self, process: ProcessIndex, after_ms: u64) -> Vec<Command> {
        let now = self.clock_of(process).steady;
        let replica = &self.processes[process].replica;
        let live = replica.ledger.leases().filter(|(_, lease)| lease.live);
        live.filter_map(|(node, lease)| {
            let (seq, at) = replica.applied_times.last_heartbeat(node, lease.epoch)?;
            let silent_ms = self.plan.timings.lease_ms;
            let freeze = Command::Freeze { node, epoch: lease.epoch, seq, silent_ms };
            (at + after_ms <= now).then_some(freeze)
        })
        .collect()
    }

    fn freezes_since_election(&self, process: ProcessIndex) -> Vec<Command> {
        let now = self.clock_of(process).steady;
        let it = &self.processes[process];
        let wait_ms = self.plan.timings.end_lease_after_ms();
        if it.leader_state.as_ref().is_none_or(|lead| lead.started_at + wait_ms > now) {
            return Vec::new();
        }
        let live = it.replica.ledger.leases().filter(|(_, lease)| lease.live);
        let silent_ms = self.plan.timings.lease_ms;
        live.map(|(node, it)| Command::Freeze { node, epoch: it.epoch, seq: it.seq, silent_ms })
            .collect()
    }

    fn frozen_allocations(
        &self,
        process: ProcessIndex,
        state: FrozenLease,
    ) -> Vec<leasehold_core::id::AllocationId> {
        let ledger = &self.processes[process].replica.ledger;
        let frozen =
            ledger.allocations().filter(|(_, it)| it.state == AllocationState::Frozen(state));
        frozen.map(|(id, _)| *id).collect()
    }
}

fn undo_shrink(ms: u64, drift_ppm: u64) -> u64 {
    ms * 1_000_000 / (1_000_000 - drift_ppm)
}
