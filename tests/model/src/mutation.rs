//! Rules of the design that are removed one at a time, to test the model: the checker must refute
//! each mutation.

use crate::bounds::ModelBounds;
use crate::clocks::{Age, TIMINGS, slowest_clock_ms};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModelMutation {
    /// Rule 1: the holder of a lease ignores that its clock may be slow.
    HolderWithoutDrift,
    /// Rule 1: the holder of a lease keeps no margin.
    HolderWithoutMargin,
    /// Rule 1: the holder of a lease counts from the answer to its heartbeat, and not from when it
    /// sent the heartbeat.
    HolderCountsFromAnswer,
    /// Rule 2: a node that believes to be the leader acknowledges heartbeats at once.
    AcknowledgeFromMemory,
    /// Rule 3: a freeze does not check that it names the newest heartbeat.
    FreezeWithoutCompare,
    /// Rule 4: frozen units are released at once.
    UnfreezeWithoutWait,
    /// Rule 5: the engine counts from the answer, and not from when it sent the request.
    EngineCountsFromAnswer,
    /// Rule 6: the leader does not wait for the end of a lease that may still run.
    LapseAtOnce,
    /// Rule 7: a grantor covers a checkout with units of the allocation that the checkout has left by a
    /// hand-over, and does not have the trace of that move forgotten first.
    SubstituteKeepsForwardingRecord,
    /// Rule 7: each time a receipt is shown, it moves units.
    ReclaimTwice,
    /// Units with an autonomy freeze together with the others.
    AutonomyEndsWithLease,
    /// After a node was isolated, it grants the units that were frozen meanwhile.
    FrozenRenewed,
}

impl ModelMutation {
    pub const ALL: [ModelMutation; 12] = [
        ModelMutation::HolderWithoutDrift,
        ModelMutation::HolderWithoutMargin,
        ModelMutation::HolderCountsFromAnswer,
        ModelMutation::AcknowledgeFromMemory,
        ModelMutation::FreezeWithoutCompare,
        ModelMutation::UnfreezeWithoutWait,
        ModelMutation::EngineCountsFromAnswer,
        ModelMutation::LapseAtOnce,
        ModelMutation::SubstituteKeepsForwardingRecord,
        ModelMutation::ReclaimTwice,
        ModelMutation::AutonomyEndsWithLease,
        ModelMutation::FrozenRenewed,
    ];

    /// The bounds within which the checker can refute the mutation.
    pub(crate) fn bounds(self) -> ModelBounds {
        match self {
            ModelMutation::HolderWithoutDrift
            | ModelMutation::HolderWithoutMargin
            | ModelMutation::HolderCountsFromAnswer
            | ModelMutation::FreezeWithoutCompare
            | ModelMutation::UnfreezeWithoutWait
            | ModelMutation::EngineCountsFromAnswer => ModelBounds::SILENCE,
            ModelMutation::AcknowledgeFromMemory => ModelBounds::PARTITION,
            ModelMutation::LapseAtOnce => ModelBounds::FENCE,
            ModelMutation::SubstituteKeepsForwardingRecord => ModelBounds::HAND_OVER,
            ModelMutation::ReclaimTwice => ModelBounds::CRASH,
            ModelMutation::AutonomyEndsWithLease | ModelMutation::FrozenRenewed => {
                ModelBounds::ISOLATED
            }
        }
    }

    /// The mutation in a few words.
    #[must_use]
    pub fn title(self) -> &'static str {
        match self {
            ModelMutation::HolderWithoutDrift => "the holder takes no account of clock rates",
            ModelMutation::HolderWithoutMargin => "the holder keeps no margin",
            ModelMutation::HolderCountsFromAnswer => {
                "the holder counts from the answer to its beat"
            }
            ModelMutation::AcknowledgeFromMemory => "a beat is acknowledged from memory",
            ModelMutation::FreezeWithoutCompare => "freeze without compare-and-set",
            ModelMutation::UnfreezeWithoutWait => "thaw without waiting for TTL",
            ModelMutation::EngineCountsFromAnswer => "the engine counts from the answer",
            ModelMutation::LapseAtOnce => "a lease that may still run is not waited for",
            ModelMutation::SubstituteKeepsForwardingRecord => {
                "a checkout is covered where it left, its trace kept"
            }
            ModelMutation::ReclaimTwice => "one checkout is reclaimed twice",
            ModelMutation::AutonomyEndsWithLease => "promises for longer than a lease end with it",
            ModelMutation::FrozenRenewed => {
                "a node that is heard again lends what was frozen meanwhile"
            }
        }
    }
}

/// Whether a grantor may grant units that it was promised for `promised_ms`, `age` ticks after it sent
/// the newest heartbeat that was acknowledged.
pub(crate) fn may_grant(age: Age, promised_ms: u64, mutation: Option<ModelMutation>) -> bool {
    let lend_for_ms = match mutation {
        Some(ModelMutation::HolderWithoutDrift) => promised_ms - TIMINGS.margin_ms,
        Some(ModelMutation::HolderWithoutMargin) => TIMINGS.shorten_for_drift(promised_ms),
        Some(_) | None => TIMINGS.isolated_grant_window_ms(promised_ms),
    };
    // The grantor may read its clock early by m.
    slowest_clock_ms(age).saturating_sub(TIMINGS.margin_ms) < lend_for_ms
}
