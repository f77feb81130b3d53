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
}

impl ModelMutation {
    pub const ALL: [ModelMutation; 12] = [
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
    ];

    /// The bounds within which the checker can refute the mutation.
    pub(crate) fn bounds(self) -> ModelBounds {
        match self {
            ModelMutation::HolderWithoutDrift
            | ModelMutation::HolderWithoutMargin
            | ModelMutation::HolderCountsFromResponse
            | ModelMutation::FreezeWithoutCompare
            | ModelMutation::UnfreezeWithoutWait
            | ModelMutation::EngineCountsFromResponse => ModelBounds::SILENCE,
            ModelMutation::AcknowledgeFromMemory => ModelBounds::PARTITION,
            ModelMutation::ConfirmLeaseEndWithoutWait => ModelBounds::FENCE,
            ModelMutation::SubstituteKeepsForwardingRecord => ModelBounds::HAND_OVER,
            ModelMutation::ReclaimTwice => ModelBounds::CRASH,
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
            ModelMutation::ReclaimTwice => "one checkout is reclaimed twice",
            ModelMutation::AutonomyEndsWithLease => "an autonomy ends with the lease",
            ModelMutation::FrozenUnitsGranted => {
                "a reconnected node grants units that were frozen meanwhile"
            }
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
