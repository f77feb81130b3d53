//! Mutation testing of the simulator. A mutation removes one rule of the design, and some check
//! must then report a violation. If the simulator does not detect a missing rule, it proves nothing
//! about that rule.
//!
//! The state machines of `crates/rules` (the ledger, each node's grantor and the leader's allocator) stay
//! unchanged. The simulator changes their inputs and outputs instead. This file lists all
//! mutations. The files `*_mutations`, `tenants`, `two_sites` and `service` implement them.
//!
//! T is the duration of a node's lease, TTL the lifetime of a checkout without a renewal, and ρ the
//! largest error of a clock's rate. An autonomy is how long an isolated site may keep granting.

use crate::checkers::LOST_CALL_PREFIX;
use crate::service::SERVICE_PREFIX;
use crate::tenants::FIRST_TENANT_SEED;
use crate::tenants::scenarios::SCENARIO_PREFIX;

/// Defines [`Mutation`] from rows of `Variant = (name, known seed) => [symptoms]`. The doc comment
/// of a row is also its description.
macro_rules! mutations {
    ($(
        $(#[doc = $description:literal])+
        $mutation:ident = ($name:literal, $seed:literal) => $symptoms:expr,
    )+) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Mutation {
            $($(#[doc = $description])+ $mutation,)+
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
            pub fn description(self) -> &'static str {
                match self {
                    $(Mutation::$mutation => concat!($($description),+).trim_ascii(),)+
                }
            }

            /// A seed that detects the missing rule, so that the tests need not search for one. The
            /// seed changes when the simulator or a rule does.
            #[must_use]
            pub fn known_seed(self) -> u64 {
                match self {
                    $(Mutation::$mutation => $seed,)+
                }
            }

            /// Parts of the texts of the violations that the missing rule causes.
            fn symptoms(self) -> &'static [&'static str] {
                match self {
                    $(Mutation::$mutation => &$symptoms,)+
                }
            }
        }
    };
}

mutations! {
    /// Leases: the holder of a lease ignores that its clock may be slow.
    HolderIgnoresDrift = ("a node ignores that its clock may be slow", 415)
        => ["although its lease"],
    /// Leases: the holder of a lease keeps no margin.
    HolderKeepsNoMargin = ("a node keeps no margin before its lease ends", 259)
        => ["although its lease"],
    /// Leases: the holder of a lease counts from its newest heartbeat, even if an older one
    /// was acknowledged.
    HolderCountsFromAnswer = ("a node counts its lease from a later heartbeat", 40_001_326)
        => ["although its lease"],
    /// Leases: the holder of a lease keeps granting and renewing after the end of the lease.
    HolderKeepsGranting = ("a node grants and renews after its lease has ended", 3)
        => ["although its lease"],
    /// Heartbeats: a process that believes it is the leader acknowledges heartbeats at once.
    HeartbeatsAcknowledgedFromMemory = ("a leader confirms uncommitted heartbeats", 0)
        => ["although its lease"],
    /// Lease end: the leader ends leases after half of their time.
    LeaseEndedEarly = ("the leader ends a lease after half its time", 5)
        => ["although its lease"],
    /// Lease end: a freeze does not check that it names the newest heartbeat.
    FreezeWithoutCompare = ("a freeze ignores a newer heartbeat", 40_000_122)
        => ["although its lease"],
    /// Lease end: a leader counts from its election, and not from the heartbeats that it has
    /// applied.
    TimersFromElection = ("a leader counts leases from its election", 0)
        => ["although its lease"],
    /// Unfreezing: frozen units are released although checkouts may still use them.
    UnfreezeAtOnce = ("frozen units are released without waiting for TTL", 16)
        => ["unfrozen while"],
    /// Checkout lifetime: the engine counts from the answer, and not from when it sent the request.
    EngineCountsFromAnswer = ("an engine counts its license from the answer", 151)
        => ["engines may use"],
    /// Checkout lifetime: the engine uses a checkout again if an answer arrives after the deadline.
    EngineResurrects = ("a late answer revives an expired license", 199)
        => ["engines may use"],
    /// Checkout lifetime (ADR 7): the grantor grants the units of an expired checkout again after
    /// exactly one TTL.
    GrantorHoldsForTtlOnly = ("a node ignores that an engine's clock may be slow", 27)
        => ["engines may use"],
    /// Checkout lifetime: if ρ is above the 1 % that engines subtract, the grantor does not
    /// subtract the rest.
    PromiseIgnoresDrift = ("a node promises too much time if ρ is above 1 %", 27)
        => ["engines may use"],
    /// Checkout lifetime: the answer to a repeated request promises a full lifetime again.
    RetryGetsFullTtl = ("a repeated request gets a full TTL again", 203)
        => ["engines may use"],
    /// Restarts: a process says that its predecessor has ended, although it still runs.
    PredecessorDeclaredEnded = ("a process reports a running predecessor as ended", 5)
        => ["although its lease"],
    /// Restarts: the leader does not wait for the end of a lease that may still run.
    LapseAtOnce = ("the leader does not wait for a lease that may still run", 5)
        => ["although its lease"],
    /// Restarts: a new process continues the epoch of its predecessor.
    SameEpochAfterRestart = ("a restarted node keeps its epoch", 27)
        => ["engines may use"],
    /// Checkout moves: each time a receipt is shown, it moves units.
    ReclaimedTwice = ("one receipt moves units twice", 66)
        => ["double use"],
    /// Checkout moves: units that moved with a checkout may be granted to other engines.
    ReclaimedUnitsAreFree = ("units that moved with a call go to another engine", 25)
        => ["engines may use"],
    /// Checkout moves (ADR 6): the ledger forgets where a checkout went while engines may still
    /// show its old receipt.
    ForwardingRecordDroppedAtOnce = ("the ledger forgets where a checkout has moved", 40_000_022)
        => [LOST_CALL_PREFIX, "engines may use"],
    /// Checkout moves (ADR 12): the ledger forgets where merged units were while receipts still
    /// name that place.
    MergeRecordDroppedAtOnce = ("the ledger forgets where merged units were", 2366)
        => [LOST_CALL_PREFIX, "engines may use"],
    /// Reductions: a grantor keeps granting from a pool that has lost units in a reduction.
    ReductionIgnored = ("a node ignores a reduction", 28)
        => ["which was closed or overdrawn"],
    /// Heartbeats of a node that receives no answers are committed.
    OneWayHeartbeatsCommitted = ("a node that receives no answers keeps its lease", 1738)
        => ["receives no messages"],
    /// Conservation: a grantor takes more units than the ledger has allocated to its node.
    DrawnBeyondReserve = ("a node takes more units than it was allocated", 0)
        => ["has granted"],
    /// After a recall, a grantor returns units in use, too.
    UsedUnitsReturned = ("a node returns units in use after a recall", 0)
        => ["has granted"],
    /// A grantor that gives up its lease returns units in use, too.
    UsedUnitsClosed = ("a stopping node returns units in use", 40_000_001)
        => ["engines may use"],
    /// Changed timings: frozen units are released by the new timings, although earlier promises
    /// were made by the old ones.
    UnfreezeByNewTimings = ("frozen units are released by a changed TTL", 1099)
        => ["unfrozen while"],
    /// Changed timings: the lease of a silent node ends by the new timings, although its node may
    /// follow the old ones.
    LeaseEndedByNewTimings = ("an older lease is ended by a changed T", 22)
        => ["although its lease"],
    /// Changed timings: a grantor ends all checkouts by the new timings.
    GrantorHoldsByNewTimings = ("older checkouts are ended by a changed TTL", 787)
        => ["engines may use"],
    /// Changed timings: earlier promises count as expired at once.
    PromisesForgottenAtOnce = ("the old timings end at once after a change", 1438)
        => ["although its lease", "unfrozen while", "engines may use"],
    /// Waiting requests (ADR 14): a node ignores recalls of its idle units.
    RecallsIgnored = ("a node ignores recalls of idle units", 440)
        => ["the units had been idle"],
    /// Waiting requests (ADR 14): no node learns how long requests at other nodes have waited.
    WaitTimesNotReported = ("a node ignores requests that wait at other nodes", 5)
        => ["service: longest waiters served first"],
    /// Failover: no leader reports the time to the ledger's clock.
    LedgerClockStopped = ("the ledger's clock stops", 21)
        => ["a backup set is active long after the last fault"],
    /// Failover: grantors keep granting from a backup set that is not needed any more.
    DrainingSetGranted = ("a node keeps granting from a draining backup set", 3)
        => ["which was closed or overdrawn"],
    /// Failover: an outage also activates a backup set after the site has become healthy.
    ActiveForHealthySite = ("a backup set is activated for a healthy site", 78)
        => ["for a healthy site"],
    /// Denials: a grantor takes its reasons from the license sets of the first entitlement.
    DenialsByOldSets = ("denials give the reasons of old license sets", 1)
        => ["a denial is not true"],
    /// Autonomy: the units with an autonomy freeze together with the others when a node is
    /// isolated.
    AutonomyEndsWithLease = ("an isolated node's autonomy ends with its lease", 23)
        => ["although its lease"],
    /// Autonomy: the ledger shortens a promise before the node has confirmed that it knows.
    AutonomyShortenedUnconfirmed = ("an autonomy is shortened before the node knows", 79)
        => ["although its lease"],
    /// Autonomy: nodes learn the promise that the ledger still waits for, and not the new, shorter
    /// one.
    OldAutonomySent = ("a node learns the old autonomy, not the shorter one", 1619)
        => ["although its lease"],
    /// Autonomy: after a node was isolated, its next heartbeat also renews the units that were
    /// frozen.
    FrozenRenewed = ("a heartbeat renews units that were frozen", 194)
        => ["although its lease"],
    /// Replication: a node installs an old snapshot as the newest state.
    StaleSnapshotRestored = ("an old snapshot is installed as the newest", 21)
        => ["applied entry", "differs from its peers'"],
    /// Metering: a repeated segment counts again, because the ledger does not check its number.
    UsageWithoutCursor = ("a repeated segment of usage counts again", 0)
        => ["metering"],
    /// Metering: a node sends a segment before it has saved it as sealed.
    UsageSentUnsaved = ("usage is sent before it is saved", 33)
        => ["metering"],
    /// Metering: a new process continues the open segment of its predecessor.
    UsageContinued = ("a new process continues an open segment of usage", 0)
        => ["metering"],
    /// Metering: a node sends refused segments again with new numbers.
    UsageRenumbered = ("refused usage is sent again under new numbers", 1)
        => ["metering"],
    /// Metering: usage from before a restore is added to the totals that began after it.
    UsageOfAnotherSeries = ("usage from before a restore joins the new totals", 2)
        => ["metering"],
    /// Metering: the ledger does not look at the numbers of engines' reports.
    ReportNumbersIgnored = ("the numbers of engines' reports are ignored", 0)
        => ["metering"],
    /// Metering: a node acknowledges a report that is not on its disk yet.
    ReportAnsweredUnsaved = ("an engine's report is confirmed before it is saved", 0)
        => ["metering"],
    /// Metering: an engine gives a report a new number when it sends it again.
    ReportRenumbered = ("an engine repeats a report under a new number", 0)
        => ["metering"],
    /// Metering: an engine that reports without numbers repeats its work if a renewal was not
    /// answered.
    UnansweredWorkRepeated = ("an engine repeats unanswered work without a number", 0)
        => ["metering"],
    /// Caps: nodes grant new checkouts without permits.
    CheckoutNeedsNoPermit = ("a new checkout needs no permit", 1_000_000_006)
        => ["above its cap"],
    /// Caps: a node takes a call over only if a permit is free.
    RunningCallNeedsPermit = ("a running call needs a permit", 1_040_000_032)
        => ["quota from node", "QUOTA from node"],
    /// Caps: the ledger gives no permits for running calls that lack them.
    PermitsNotOverdrawn = ("missing permits are not overdrawn", 1_000_000_011)
        => ["scenario: calls above a new cap"],
    /// Caps: reclaims and hand-overs move only licenses.
    MoveLeavesPermits = ("a call moves without its permits", 1_000_000_014)
        => ["scenario: calls after a restart"],
    /// Caps: the permits of an ended lease are released at once.
    PermitsNotFrozen = ("permits do not freeze", 1_000_000_013)
        => ["scenario: calls beside those of a dead node"],
    /// Caps: a cap with too many permits allocated is no reduction.
    LoweredCapIgnored = ("a node reuses the permits of an exceeded cap", 1_000_000_011)
        => ["scenario: calls under a lowered cap"],
    /// Caps: the leader confirms a policy in the name of all nodes.
    PolicyConfirmedEarly = ("a policy is confirmed without the nodes", 1_000_000_012)
        => ["scenario: calls above a confirmed cap"],
    /// Caps: an isolated site can't use its permits.
    PermitsWithoutAutonomy = ("permits have no autonomy", 1_000_000_003)
        => ["scenario: calls at the isolated site"],
    /// Caps: the permits of a failed site count while its backup set is active.
    CapIgnoresBackup = ("a cap does not grow for a backup set", 1_000_000_004)
        => ["scenario: calls on the backup set"],
    /// Caps: requests for permits have only the client's room in the queue for licenses.
    CapsShareOneQueue = ("all caps share one queue", 1_000_000_000)
        => ["scenario: idle tenants served"],
    /// Caps: a request that waits for a permit asks for its licenses, too.
    LicensesBeforePermit = ("a request draws licenses before its permit", 1_000_000_017)
        => ["scenario: licenses drawn for a full tenant"],
    /// Caps: the queue of a cap is not limited to its size.
    PermitQueueUnbounded = ("any number of requests wait at a cap", 1_000_000_001)
        => ["scenario: requests that wait at a full cap"],
    /// Caps: a node returns idle permits only after a recall.
    IdlePermitsKept = ("a node keeps all idle permits", 1_000_000_002)
        => ["scenario: calls served without a recall"],
    /// Reservations: the units are taken from each license set.
    ReservedInEachSet = ("two sets double a reservation", 1_000_000_005)
        => ["scenario: calls on shared units"],
    /// Reservations: the pools of a new entitlement are not divided.
    ReservationEndsWithSet = ("a renamed set voids a reservation", 1_000_000_006)
        => ["scenario: calls on reserved units"],
    /// Reservations: nodes keep granting shared units that are owed to a tenant.
    SharedUnitsNotReduced = ("a reservation does not reduce shared units", 1_000_000_007)
        => ["scenario: calls on reserved units"],
    /// Reservations: a part may be drawn although all units of its pool are in use.
    PartsHaveOwnReserves = ("reserved units are added to a full pool", 1_000_000_007)
        => ["scenario: calls above the signed units"],
    /// Reservations: if the entitlement is too small, the first tenant gets all of it.
    FirstReservationWins = ("reservations do not shrink in proportion", 1_000_000_008)
        => ["scenario: calls on reserved units"],
    /// Reservations: a tenant gets shared units while its own are idle.
    SharedUnitsFirst = ("a tenant takes shared units before its own", 1_000_000_005)
        => ["scenario: calls on shared units"],
    /// Reservations: the requests of other tenants can fill the whole queue.
    ReservationWithoutRoom = ("a reservation has no room in a full queue", 1_000_000_009)
        => ["scenario: calls on reserved units"],
    /// Reservations: a call whose units are withheld may use no foreign part.
    ReservedUnitsNotBorrowed = ("a running call can't borrow reserved units", 1_000_000_010)
        => ["scenario: calls that survive"],
    /// Reservations: a running call takes another tenant's part while shared units are free.
    ReservedUnitsBorrowedFirst = ("a running call borrows reserved units first", 1_000_000_018)
        => ["scenario: calls on borrowed units"],
    /// Reservations: a part does not grow by the units that other tenants have borrowed.
    BorrowedUnitsNotReplaced = ("borrowed units are not replaced", 1_000_000_010)
        => ["scenario: calls on reserved units"],
    /// Evictions: a call gets a new start at another node.
    MoveRestartsAge = ("a move restarts the age of a call", 1_000_000_015)
        => ["scenario: calls beyond their longest duration"],
    /// Evictions: the units are granted again although the denial may be lost.
    EvictionFreesAtOnce = ("an eviction frees units at once", 1_000_000_016)
        => ["scenario: units granted twice"],
    /// Evictions: nodes renew calls without a look at the orders.
    EvictionIgnored = ("a node ignores an eviction", 1_000_000_011)
        => ["an evicted call was renewed"],
    /// Evictions: an order has no fixed start time.
    EvictionIgnoresAge = ("an eviction also hits younger calls", 1_000_000_003)
        => ["that was not evicted"],
    /// Tenants: at another node, a call belongs to its client's default tenant.
    MoveDropsTenant = ("a move drops the tenant", 1_000_000_014)
        => ["scenario: calls above the cap"],
    /// Metering: a segment reaches the ledger without its tally by tenant.
    UsageWithoutTenant = ("usage loses its tenant", 1_000_000_002)
        => ["usage by tenant"],
    /// Lease end: a new leader ends overdue leases before their nodes could renew them.
    FreezeWithoutListening = ("a leader ends leases without listening first", 3)
        => ["service: late denial in Partition"],
    /// Unfreezing: the wait begins with the freeze, even if the lease ended long before it.
    WaitCountedFromFreeze = ("frozen units wait from the freeze", 9)
        => ["service: late denial in LongOutage"],
    /// Unfreezing: the wait begins with the last heartbeat, although the node granted after it.
    WaitCountedFromHeartbeat = ("frozen units wait from the last heartbeat", 40_000_027)
        => ["unfrozen while"],
    /// Planned stops: the ledger does not learn which calls were running.
    CallsNotListed = ("a stopping node lists no calls", 0)
        => ["service: calls on a stopped node's unit"],
    /// Crashes: a call's units stay frozen although it has renewed, and then checked in.
    UnbrokenCheckinIgnored = ("a check-in after a last renewal frees nothing", 1)
        => ["service: too many denials in Kill"],
    /// Lost answers: a grant that its engine never got stays in use until it expires.
    UnansweredGrantExpires = ("an unanswered grant is not freed", 0)
        => ["service: calls on the unit of an unanswered grant"],
    /// Lost answers: a node ends the request's checkout even if the engine uses that very one.
    KeptReceiptIgnored = ("an unanswered grant is freed although it is used", 0)
        => ["service: units granted twice"],
    /// Crashes: each check-in frees frozen units, even a repeated one.
    AnyCheckinFrees = ("any check-in frees a dead node's units", 1)
        => ["service: units granted twice"],
    /// Crashes: the first attempt of a check-in frees frozen units, even if its retry came first.
    FirstCheckinFrees = ("a first check-in frees a dead node's units", 2)
        => ["service: units granted twice"],
    /// Crashes: reclaimed units are free when their call ends, even if a late renewal moved them.
    AnyMovedCallFrees = ("any moved call frees a dead node's units", 3)
        => ["service: units granted twice"],
    /// Outages: a call whose license has lapsed competes with new callers.
    LapsedCallsNotFirst = ("new callers go before lapsed calls", 4)
        => ["service: lapsed calls served first"],
    /// Checkout moves: a call takes a substitute at a busy node, and leaves its own units frozen.
    OwnUnitsNotAwaited = ("a moving call does not wait for its own units", 1)
        => ["service: too many denials in Kill"],
    /// Unfreezing: the wait begins with the lease's end, although a call moved to the node after it.
    WaitIgnoresLaterMove = ("frozen units don't wait for a call that came late", 6)
        => ["service: units granted twice"],
    /// Unlimited autonomy: the ledger frees the standby units of a silent node when its lease is over.
    StandbyUnitsFreed = ("standby units are freed after one lease", 2_000_000_008)
        => ["a disk records"],
    /// Unlimited autonomy: a fence frees the units of a machine that is off, although it may boot again.
    PoweredOffFrees = ("a powered-off node loses its unlimited units", 2_040_000_394)
        => ["a disk records"],
    /// Unlimited autonomy: the removal of a node frees its units.
    RemovalFrees = ("a removal frees unlimited units", 2_040_000_042)
        => ["a disk records"],
    /// Unlimited autonomy: a new lease frees the units of the old one.
    OpenLeaseFrees = ("a new lease frees unlimited units", 2_000_000_005)
        => ["a disk records"],
    /// Unlimited autonomy: a node gives units away before its record has shrunk.
    RecordShrinksLate = ("the record shrinks after a return", 2_000_000_001)
        => ["a disk records"],
    /// Unlimited autonomy: after a crash, all recorded units are free.
    CrashedNodeGrantsAtOnce = ("a crashed node grants at once", 2_000_000_002)
        => ["engines may use"],
    /// Unlimited autonomy: a restarted node returns units that earlier calls may use.
    UnclaimedUnitsReturned = ("a crashed node returns unclaimed units", 2_000_000_009)
        => ["engines may use"],
    /// Unlimited autonomy: the record lacks the checkouts that have left with their units.
    HandedOverCallRenewed = ("a crashed node renews a call that it has handed over", 2_000_000_018)
        => ["was handed over has claimed"],
    /// Unlimited autonomy: the list of a planned stop stays on the disk.
    StopListUsedTwice = ("the list of a planned stop is used twice", 2_000_000_074)
        => ["engines may use"],
    /// Unlimited autonomy: the ledger does not adopt what an isolated node has activated.
    ActivationNotReported = ("an activation is never reported", 2_000_000_003)
        => ["never counts"],
    /// Unlimited autonomy: an adopted activation stays on the disk.
    ActivationReportedTwice = ("an activation is reported twice", 2_000_001_041)
        => ["counts twice"],
    /// Checkout moves: a checkout expires while its node reclaims some of its units, and is renewed with
    /// those alone.
    ReturningCallShrinks = ("a renewal shrinks a returning call", 40_000_247)
        => ["licenses a call that uses"],
    /// Checkout moves: each renewal begins a slow move from the start.
    SlowMoveStartsOver = ("a slow move starts over", 40_000_024)
        => [LOST_CALL_PREFIX],
    /// Autonomy: a node without a lease renews none of its calls.
    IsolatedHolderRefuses = ("isolated holders refuse renewals", 2_010_000_000)
        => [LOST_CALL_PREFIX],
    /// Backup sets: they start only when the lease of a silent node has ended.
    NoSuspicion = ("no node is suspected", 10)
        => ["service: too many denials"],
    /// Backup sets: a site is healthy although units of its dead node are frozen.
    FrozenUnitsNoOutage = ("frozen units are no outage", 10)
        => ["service: a site is healthy"],
    /// Backup sets: callers get a final denial in the seconds before a suspicion.
    RequestsNotHeld = ("requests don't wait for a backup set", 10)
        => ["service: too many denials"],
    /// Backup sets: a node without a leader starts its set only when its lease has ended.
    ActivationWaitsForLease = ("a resident set waits for the lease's end", 29)
        => ["service: too many denials"],
    /// Backup sets: an activation does not count although calls have used it.
    UseNotCounted = ("a used activation does not count", 10)
        => ["service: backup units are in use"],
    /// Caps: a tenant can't use a backup set, because a suspected node has its permits.
    SuspectedPermitsNotLocked = ("permits of a suspected node deny callers", 40)
        => ["service: too many denials"],
    /// Caps: the leader suspects nodes that have no fault, so that caps grow by their permits.
    HealthyNodeSuspected = ("a cap grows for a healthy node", 1_000_000_020)
        => ["above its cap"],
    /// Contracts: the ledger does not learn of midnight.
    MidnightMissed = ("a term goes on after midnight", 33)
        => ["long after its term"],
    /// Contracts: a term begins before its first day.
    TermBeginsEarly = ("a term begins before its day", 33)
        => ["long before its term"],
    /// Witnesses: the leader preallocates units to a witness at their home.
    WitnessGetsShare = ("a witness gets a share of a set", 17)
        => ["a witness was given a share"],
    /// Witnesses: the units of calls that have moved to a witness have an autonomy there.
    WitnessHasAutonomy = ("a witness has an autonomy", 405)
        => ["a witness keeps units"],
    /// Witnesses: one that holds units dies, and its site counts as healthy.
    WitnessUnitsNoOutage = ("a dead witness's units start no backup set", 144)
        => ["service: late denial", "service: too many denials"],
    /// Autonomy: nodes have none for a set without a home.
    AutonomyNeedsHome = ("a set without a home has no autonomy", 71)
        => ["service: late denial in CutLine", "calls lost in CutLine"],
    /// Autonomy: the ledger does not wait for that of a set without a home.
    FloatingAutonomyNotAwaited = ("the ledger ignores an autonomy without a home", 731)
        => ["although its lease"],
}

impl Mutation {
    /// The position in [`Mutation::ALL`], counted from 1.
    #[must_use]
    pub fn number(self) -> usize {
        self as usize + 1
    }

    /// Whether this violation shows the missing rule itself, and not only a side effect of how it
    /// was removed. The violation is recognized by a part of its text, so keep the symptoms in
    /// step with the texts of the checks.
    pub(crate) fn is_detected_by(self, violation: &str) -> bool {
        // Over-issue, more units in use than are allocated, detects any mutation.
        self.symptoms().iter().chain(&["over-issue"]).any(|symptom| violation.contains(symptom))
    }

    /// Whether a scenario shows the missing rule, and not the simulation of the cluster.
    pub(crate) fn affects_scenario(self) -> bool {
        self.symptoms().iter().any(|symptom| symptom.starts_with(SCENARIO_PREFIX))
    }

    /// Whether the mutation belongs to the service simulation.
    pub(crate) fn affects_service(self) -> bool {
        self.symptoms().iter().any(|symptom| symptom.starts_with(SERVICE_PREFIX))
    }

    /// The first seed of the mutation's mode: plain, with tenants, or with two sites.
    pub(crate) fn first_seed(self) -> u64 {
        self.known_seed() / FIRST_TENANT_SEED * FIRST_TENANT_SEED
    }

    /// Whether the mutation belongs to the metering simulation, and not to that of the cluster.
    pub(crate) fn affects_metering(self) -> bool {
        self.is_detected_by("metering")
    }
}
