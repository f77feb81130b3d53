//! The bounds of the model checker: how often each kind of event may occur in one check. They keep
//! the state space small. Time is not limited.
//!
//! Each named set of bounds spends its budget on one kind of failure, in a cluster of two nodes.
//! `runner` explores all states within it. The license units come from a *production set*, and from
//! a *backup set* that stands in during outages.

use crate::clocks::{AUTONOMY_MS, TIMINGS};
use crate::opening::ModelOpening;

/// The limits of one exhaustive check, and the units that each node has at the start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ModelBounds {
    pub name: &'static str,
    /// The units of the production set that each node has drawn at the start. Together they are all
    /// entitled units.
    pub production_units: [u64; 2],
    /// The units of an active backup set that each node has drawn at the start.
    pub backup_units: [u64; 2],
    /// How long the first node may keep granting production units without contact. 0: it has no
    /// autonomy, so it stops when its lease ends.
    pub autonomy_ms: u64,
    /// Whether the second node never fails, and its heartbeats always arrive. Then its heartbeats
    /// need no steps.
    pub is_second_reliable: bool,
    /// The node that leads at the start.
    pub first_leader: usize,
    pub opening: Option<ModelOpening>,
    /// Whether to skip the states after the last call has ended, in which no unit can be used twice.
    pub ends_with_last_call: bool,
    pub budget: EventBudget,
}

/// How often each kind of event may still occur.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct EventBudget {
    /// Heartbeats that each node may send.
    pub heartbeats: [u8; 2],
    pub grants: u8,
    pub renewals: u8,
    /// Receipts that engines may present at another node.
    pub moves: u8,
    pub checkins: u8,
    /// Calls that end with two delayed attempts to check in.
    pub hang_ups: u8,
    /// Renewals with the first call's first receipt that arrive at any later time.
    pub late_renewals: u8,
    /// Draws and returns of units.
    pub draws: u8,
    pub elections: u8,
    pub crashes: u8,
    pub stops: u8,
    /// How often a node may be cut off from the other node, but not from engines.
    pub partitions: u8,
    pub fences: u8,
    /// How often a node may open another lease.
    pub opens: u8,
}

const EMPTY_BUDGET: EventBudget = EventBudget {
    heartbeats: [0, 0],
    grants: 0,
    renewals: 0,
    moves: 0,
    checkins: 0,
    hang_ups: 0,
    late_renewals: 0,
    draws: 0,
    elections: 0,
    crashes: 0,
    stops: 0,
    partitions: 0,
    fences: 0,
    opens: 0,
};

/// The base of all bounds: the first node has all units, and the second never fails.
const FIRST_FAILS: ModelBounds = ModelBounds {
    name: "",
    production_units: [2, 0],
    backup_units: [0, 0],
    autonomy_ms: 0,
    is_second_reliable: true,
    first_leader: 0,
    opening: None,
    ends_with_last_call: false,
    budget: EMPTY_BUDGET,
};

impl ModelBounds {
    /// All checks. Each has a different subject. Together they take a few minutes.
    pub const ALL: [ModelBounds; 14] = [
        ModelBounds::HAND_OVER,
        ModelBounds::ISOLATED,
        ModelBounds::STOP,
        ModelBounds::SILENCE,
        ModelBounds::PARTITION,
        ModelBounds::CRASH,
        ModelBounds::FENCE,
        ModelBounds::TWO_CRASHES,
        ModelBounds::LATE_ARRIVAL,
        ModelBounds::LONG_AUTONOMY,
        ModelBounds::LATE_CHECKIN,
        ModelBounds::SECOND_FAILURE,
        ModelBounds::TWO_LATE_RENEWALS,
        ModelBounds {
            budget: EventBudget { hang_ups: 1, ..ModelBounds::LATE_RENEWAL.budget },
            ..ModelBounds::LATE_RENEWAL
        },
    ];

    /// The same checks with fewer events of some kinds. Together they take some seconds, so that
    /// every test run can include them.
    pub const QUICK: [ModelBounds; 13] = [
        ModelBounds {
            budget: EventBudget { grants: 1, ..ModelBounds::SILENCE.budget },
            ..ModelBounds::SILENCE
        },
        ModelBounds {
            budget: EventBudget { draws: 0, ..ModelBounds::PARTITION.budget },
            ..ModelBounds::PARTITION
        },
        ModelBounds {
            budget: EventBudget { grants: 1, ..ModelBounds::CRASH.budget },
            ..ModelBounds::CRASH
        },
        // There is only one unit. So a receipt that is presented late can take the unit that the
        // next engine uses.
        ModelBounds { production_units: [1, 0], ..ModelBounds::FENCE },
        ModelBounds {
            budget: EventBudget { moves: 2, ..ModelBounds::HAND_OVER.budget },
            ..ModelBounds::HAND_OVER
        },
        ModelBounds { ends_with_last_call: true, ..ModelBounds::TWO_CRASHES },
        ModelBounds {
            budget: EventBudget { moves: 0, renewals: 0, ..ModelBounds::ISOLATED.budget },
            ..ModelBounds::ISOLATED
        },
        ModelBounds::LATE_ARRIVAL,
        ModelBounds::LONG_AUTONOMY,
        ModelBounds { production_units: [1, 0], ..ModelBounds::STOP },
        ModelBounds {
            budget: EventBudget { draws: 0, ..ModelBounds::LATE_CHECKIN.budget },
            ..ModelBounds::LATE_CHECKIN
        },
        ModelBounds::SECOND_FAILURE,
        ModelBounds::LATE_RENEWAL,
    ];

    pub(crate) const SILENCE: ModelBounds = ModelBounds {
        name: "a leading node falls silent",
        budget: EventBudget {
            heartbeats: [1, 0],
            grants: 2,
            renewals: 1,
            moves: 1,
            draws: 1,
            elections: 1,
            ..EMPTY_BUDGET
        },
        ..FIRST_FAILS
    };
    pub(crate) const PARTITION: ModelBounds = ModelBounds {
        name: "a leading node is cut off from nodes, not from engines",
        budget: EventBudget {
            heartbeats: [1, 0],
            grants: 1,
            renewals: 1,
            moves: 1,
            draws: 1,
            elections: 1,
            partitions: 1,
            ..EMPTY_BUDGET
        },
        ..FIRST_FAILS
    };
    pub(crate) const CRASH: ModelBounds = ModelBounds {
        name: "a node dies and comes back",
        first_leader: 1,
        budget: EventBudget { grants: 2, moves: 2, crashes: 1, opens: 1, ..EMPTY_BUDGET },
        ..FIRST_FAILS
    };
    pub(crate) const FENCE: ModelBounds = ModelBounds {
        name: "a node is fenced while it runs",
        first_leader: 1,
        budget: EventBudget {
            heartbeats: [1, 0],
            grants: 2,
            moves: 1,
            checkins: 1,
            fences: 1,
            opens: 1,
            ..EMPTY_BUDGET
        },
        ..FIRST_FAILS
    };
    pub(crate) const HAND_OVER: ModelBounds = ModelBounds {
        name: "engines move between live nodes",
        production_units: [2, 1],
        first_leader: 1,
        budget: EventBudget { grants: 1, renewals: 1, moves: 3, ..EMPTY_BUDGET },
        ..FIRST_FAILS
    };
    pub(crate) const TWO_CRASHES: ModelBounds = ModelBounds {
        name: "both nodes may die",
        production_units: [1, 0],
        is_second_reliable: false,
        budget: EventBudget {
            grants: 1,
            moves: 2,
            elections: 1,
            crashes: 2,
            opens: 1,
            ..EMPTY_BUDGET
        },
        ..FIRST_FAILS
    };

    /// The node has units with an autonomy, from the production set of its site, and a unit without
    /// one, from the backup set.
    pub(crate) const ISOLATED: ModelBounds = ModelBounds {
        name: "a site with autonomy is cut off",
        production_units: [1, 0],
        backup_units: [1, 0],
        autonomy_ms: AUTONOMY_MS,
        first_leader: 1,
        budget: EventBudget {
            heartbeats: [1, 0],
            grants: 1,
            renewals: 1,
            moves: 1,
            partitions: 1,
            ..EMPTY_BUDGET
        },
        ..FIRST_FAILS
    };

    pub(crate) const LATE_ARRIVAL: ModelBounds = ModelBounds {
        name: "a call moves to a node whose lease is overdue",
        production_units: [0, 1],
        first_leader: 1,
        budget: EventBudget { grants: 1, renewals: 1, moves: 1, late_renewals: 1, ..EMPTY_BUDGET },
        ..FIRST_FAILS
    };
    pub(crate) const LONG_AUTONOMY: ModelBounds = ModelBounds {
        name: "a site grants long after its lease",
        production_units: [1, 0],
        autonomy_ms: 2 * TIMINGS.lease_ms,
        first_leader: 1,
        budget: EventBudget { grants: 1, renewals: 1, ..EMPTY_BUDGET },
        ..FIRST_FAILS
    };
    pub(crate) const STOP: ModelBounds = ModelBounds {
        name: "a node stops and lists its calls",
        ends_with_last_call: true,
        first_leader: 1,
        budget: EventBudget { grants: 2, moves: 1, hang_ups: 1, stops: 1, ..EMPTY_BUDGET },
        ..FIRST_FAILS
    };
    pub(crate) const LATE_CHECKIN: ModelBounds = ModelBounds {
        name: "calls of a silent node renew and check in",
        ends_with_last_call: true,
        production_units: [1, 0],
        first_leader: 1,
        budget: EventBudget {
            grants: 2,
            renewals: 1,
            moves: 1,
            hang_ups: 1,
            late_renewals: 1,
            draws: 1,
            ..EMPTY_BUDGET
        },
        ..FIRST_FAILS
    };
    pub(crate) const SECOND_FAILURE: ModelBounds = ModelBounds {
        name: "a node that has granted a unit again fails twice",
        ends_with_last_call: true,
        production_units: [1, 0],
        first_leader: 1,
        opening: Some(ModelOpening::CheckedIn),
        budget: EventBudget {
            heartbeats: [1, 0],
            grants: 2,
            moves: 1,
            hang_ups: 1,
            late_renewals: 1,
            crashes: 1,
            stops: 1,
            opens: 1,
            ..EMPTY_BUDGET
        },
        ..FIRST_FAILS
    };
    pub(crate) const LATE_RENEWAL: ModelBounds = ModelBounds {
        name: "a late renewal follows a substitution",
        ends_with_last_call: true,
        production_units: [1, 1],
        first_leader: 1,
        opening: Some(ModelOpening::Substituted),
        budget: EventBudget {
            heartbeats: [2, 0],
            grants: 2,
            renewals: 1,
            moves: 2,
            late_renewals: 1,
            crashes: 1,
            opens: 1,
            ..EMPTY_BUDGET
        },
        ..FIRST_FAILS
    };
    pub(crate) const TWO_LATE_RENEWALS: ModelBounds = ModelBounds {
        name: "two late renewals follow a substitution",
        budget: EventBudget {
            heartbeats: [3, 0],
            moves: 1,
            late_renewals: 2,
            crashes: 2,
            opens: 2,
            ..ModelBounds::LATE_RENEWAL.budget
        },
        ..ModelBounds::LATE_RENEWAL
    };

    /// The same check with one more check-in, and one more draw or return. It takes long. Checks with late
    /// requests stay as they are, because each further event multiplies their states.
    #[must_use]
    pub fn larger(self) -> Self {
        if self.budget.hang_ups > 0 || self.budget.late_renewals > 0 {
            return self;
        }
        let budget = EventBudget { checkins: 1, draws: self.budget.draws + 1, ..self.budget };
        Self { budget, ..self }
    }
}
