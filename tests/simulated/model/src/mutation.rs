//! Mutation testing for the model checker. Each mutation removes one safety rule of the lease
//! protocol, and the checker must then find a state that violates an invariant. That shows that the
//! invariants and the bounds are strong enough to catch such a bug.
//!
//! The steps of the model look at `LeaseModel::mutation` where the rule applies. When a node's
//! lease ends, the ledger *freezes* its license units until no engine can still use them.

use crate::bounds::ModelBounds;
use crate::clocks::{Age, TIMINGS, slowest_clock_ms};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModelMutation {
    /// The holder of a lease ignores that its clock may be slow.
    HolderWithoutDrift,
    /// The holder of a lease keeps no safety margin.
    HolderWithoutMargin,
    /// The holder of a lease counts from the response to its heartbeat, and not from when it sent
    /// the heartbeat.
    HolderCountsFromResponse,
    /// A deposed leader acknowledges heartbeats without committing them.
    AcknowledgeFromMemory,
    /// A freeze does not check that it names the newest heartbeat.
    FreezeWithoutCompare,
    /// Frozen units are released at once, although checkouts may still use them.
    UnfreezeWithoutWait,
    /// The engine counts from the response, and not from when it sent the request.
    EngineCountsFromResponse,
    /// The leader does not wait for the end of a lease that may still run.
    ConfirmLeaseEndWithoutWait,
    /// A checkout returns to a node that had handed it over, and gets a substitute unit of the
    /// allocation that it left. The node does not first drop the ledger's record of that move.
    SubstituteKeepsForwardingRecord,
    /// Each time a receipt is presented, it moves units.
    ReclaimTwice,
    /// Units with an autonomy, which an isolated site may keep granting for longer than a lease,
    /// freeze together with the others.
    AutonomyEndsWithLease,
    /// After a node was isolated, it grants the units that were frozen meanwhile.
    FrozenUnitsGranted,
    /// The wait for frozen units counts from the last heartbeat, and not from the end of the lease.
    WaitFromHeartbeat,
    /// The wait counts from the end of the lease, even if a checkout moved to the node later.
    WaitIgnoresMove,
    /// The wait counts from the end of the lease, even for units with an autonomy.
    WaitIgnoresAutonomy,
    /// A node that stops also lists calls that have checked in.
    StopListsEndedCalls,
    /// A node that stops also lists reclaimed calls whose claim is not proven.
    StopListsUnprovenCalls,
    /// Each check-in frees a frozen unit.
    AnyCheckinFrees,
    /// An engine's first attempt to check in frees a frozen unit.
    FirstCheckinFrees,
    /// The end of a reclaimed checkout frees its unit without a proof.
    AnyMovedCallFrees,
    /// An engine states `is_unbroken` for a receipt that came after its license had ended.
    LateAnswerProves,
    /// A call is renewed on a unit that its late renewal has reclaimed in error.
    RenewalWithoutGuard,
    /// A move is answered with a unit that a late renewal has reclaimed in error.
    MoveWithoutGuard,
    /// Each receipt that the node has issued gets such a unit, even if it names another one.
    GuardTrustsOwnReceipts,
    /// Each receipt gets such a unit once a second late renewal has moved it on.
    SecondMoveEndsDoubt,
}

impl ModelMutation {
    pub const ALL: [ModelMutation; 25] = [
        ModelMutation::HolderWithoutDrift,
        ModelMutation::HolderWithoutMargin,
        ModelMutation::HolderCountsFromResponse,
        ModelMutation::AcknowledgeFromMemory,
        ModelMutation::FreezeWithoutCompare,
        ModelMutation::UnfreezeWithoutWait,
        ModelMutation::EngineCountsFromResponse,
        ModelMutation::ConfirmLeaseEndWithoutWait,
        ModelMutation::SubstituteKeepsForwardingRecord,
        ModelMutation::ReclaimTwice,
        ModelMutation::AutonomyEndsWithLease,
        ModelMutation::FrozenUnitsGranted,
        ModelMutation::WaitFromHeartbeat,
        ModelMutation::WaitIgnoresMove,
        ModelMutation::WaitIgnoresAutonomy,
        ModelMutation::StopListsEndedCalls,
        ModelMutation::StopListsUnprovenCalls,
        ModelMutation::AnyCheckinFrees,
        ModelMutation::FirstCheckinFrees,
        ModelMutation::AnyMovedCallFrees,
        ModelMutation::LateAnswerProves,
        ModelMutation::RenewalWithoutGuard,
        ModelMutation::MoveWithoutGuard,
        ModelMutation::GuardTrustsOwnReceipts,
        ModelMutation::SecondMoveEndsDoubt,
    ];

    /// The bounds within which the checker can refute the mutation.
    pub(crate) fn bounds(self) -> ModelBounds {
        match self {
            ModelMutation::HolderWithoutDrift
            | ModelMutation::HolderWithoutMargin
            | ModelMutation::HolderCountsFromResponse
            | ModelMutation::FreezeWithoutCompare
            | ModelMutation::UnfreezeWithoutWait
            | ModelMutation::WaitFromHeartbeat
            | ModelMutation::EngineCountsFromResponse => ModelBounds::SILENCE,
            ModelMutation::AcknowledgeFromMemory => ModelBounds::PARTITION,
            ModelMutation::ConfirmLeaseEndWithoutWait => ModelBounds::FENCE,
            ModelMutation::SubstituteKeepsForwardingRecord => ModelBounds::HAND_OVER,
            ModelMutation::ReclaimTwice => ModelBounds::CRASH,
            ModelMutation::WaitIgnoresMove => ModelBounds::LATE_ARRIVAL,
            ModelMutation::WaitIgnoresAutonomy => ModelBounds::LONG_AUTONOMY,
            ModelMutation::StopListsEndedCalls => ModelBounds::STOP,
            ModelMutation::StopListsUnprovenCalls
            | ModelMutation::AnyMovedCallFrees
            | ModelMutation::LateAnswerProves => ModelBounds::SECOND_FAILURE,
            ModelMutation::AnyCheckinFrees | ModelMutation::FirstCheckinFrees => {
                ModelBounds::LATE_CHECKIN
            }
            ModelMutation::RenewalWithoutGuard
            | ModelMutation::MoveWithoutGuard
            | ModelMutation::GuardTrustsOwnReceipts => ModelBounds::LATE_RENEWAL,
            ModelMutation::SecondMoveEndsDoubt => ModelBounds::TWO_LATE_RENEWALS,
            ModelMutation::AutonomyEndsWithLease | ModelMutation::FrozenUnitsGranted => {
                ModelBounds::ISOLATED
            }
        }
    }

    /// The mutation in a few words.
    #[must_use]
    pub fn title(self) -> &'static str {
        match self {
            ModelMutation::HolderWithoutDrift => "the holder ignores clock drift",
            ModelMutation::HolderWithoutMargin => "the holder keeps no margin",
            ModelMutation::HolderCountsFromResponse => {
                "the holder counts from the response to its heartbeat"
            }
            ModelMutation::AcknowledgeFromMemory => "a heartbeat is acknowledged from memory",
            ModelMutation::FreezeWithoutCompare => "freeze without compare-and-set",
            ModelMutation::UnfreezeWithoutWait => "unfreeze without waiting for TTL",
            ModelMutation::EngineCountsFromResponse => "the engine counts from the response",
            ModelMutation::ConfirmLeaseEndWithoutWait => {
                "a lease that may still run is not waited for"
            }
            ModelMutation::SubstituteKeepsForwardingRecord => {
                "a substitution at the source node keeps the forwarding record"
            }
            ModelMutation::GuardTrustsOwnReceipts => {
                "a node's own old receipt gets a unit that was reclaimed in error"
            }
            ModelMutation::SecondMoveEndsDoubt => "a second move ends the doubt about a unit",
            ModelMutation::ReclaimTwice => "one checkout is reclaimed twice",
            ModelMutation::AutonomyEndsWithLease => "an autonomy ends with the lease",
            ModelMutation::FrozenUnitsGranted => {
                "a reconnected node grants units that were frozen meanwhile"
            }
            ModelMutation::WaitFromHeartbeat => "the wait counts from the last heartbeat",
            ModelMutation::WaitIgnoresMove => "the wait ignores a later move",
            ModelMutation::WaitIgnoresAutonomy => "the wait ignores an autonomy",
            ModelMutation::StopListsEndedCalls => "a stop lists ended calls",
            ModelMutation::StopListsUnprovenCalls => "a stop lists calls with unproven claims",
            ModelMutation::AnyCheckinFrees => "any check-in frees a frozen unit",
            ModelMutation::FirstCheckinFrees => "a first attempt to check in frees a frozen unit",
            ModelMutation::AnyMovedCallFrees => "any moved call frees its unit",
            ModelMutation::LateAnswerProves => "a late receipt counts as unbroken",
            ModelMutation::RenewalWithoutGuard => {
                "a renewal gets a unit that was reclaimed in error"
            }
            ModelMutation::MoveWithoutGuard => "a move gets a unit that was reclaimed in error",
        }
    }
}

/// Whether a node may grant units `age` ticks after it sent the newest heartbeat that was
/// acknowledged. `window_ms` is the length of its lease, or the autonomy of these units.
pub(crate) fn may_grant(age: Age, window_ms: u64, mutation: Option<ModelMutation>) -> bool {
    let safe_window_ms = match mutation {
        Some(ModelMutation::HolderWithoutDrift) => window_ms - TIMINGS.margin_ms,
        Some(ModelMutation::HolderWithoutMargin) => TIMINGS.shorten_for_drift(window_ms),
        Some(_) | None => TIMINGS.isolated_grant_window_ms(window_ms),
    };
    // The node's clock reading may be early by the safety margin.
    slowest_clock_ms(age).saturating_sub(TIMINGS.margin_ms) < safe_window_ms
}
