//! Ends a split brain. After a false statement at a recovery or restore, two *generations* of one
//! cluster run, and each grants all units. When two of their nodes meet, both apply the same rule, so
//! only one side stops.
//!
//! The later recovery wins, because it is the operator's last decision. But a side that serves
//! callers never stops for one that doesn't: a rebuild that is still waiting stops instead.

use leasehold_ledger::id::Digest;

/// What a node knows about its own generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GenerationStanding {
    pub hash: Digest,
    /// See [`Ledger::recovered_unix_ms`](leasehold_ledger::Ledger::recovered_unix_ms).
    pub recovered_unix_ms: i64,
    pub has_leader: bool,
    /// It was rebuilt, and has granted nothing since.
    pub is_closed: bool,
}

impl GenerationStanding {
    /// Whether a recovery has separated the two. A sealed survivor has a new generation, too, but
    /// still the same ledger as the others.
    #[must_use]
    pub fn competes_with(&self, other: &Self) -> bool {
        self.hash != other.hash && self.recovered_unix_ms != other.recovered_unix_ms
    }

    /// Whether this node must stop, because a node of this competing generation runs.
    #[must_use]
    pub fn yields_to(&self, other: &Self) -> bool {
        if self.recovered_unix_ms > other.recovered_unix_ms {
            self.is_closed && other.is_serving()
        } else {
            other.is_serving() || !self.is_serving()
        }
    }

    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.has_leader && !self.is_closed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn standings(number: u8) -> [GenerationStanding; 4] {
        [(true, false), (true, true), (false, false), (false, true)].map(
            |(has_leader, is_closed)| {
                let hash = Digest([number; 16]);
                GenerationStanding { hash, recovered_unix_ms: number.into(), has_leader, is_closed }
            },
        )
    }

    #[test]
    fn of_two_sides_with_a_leader_exactly_one_stops_and_never_the_only_one_that_serves() {
        for older in standings(1) {
            for newer in standings(2) {
                let stops = [older.yields_to(&newer), newer.yields_to(&older)];
                let case = format!("{older:?} {newer:?}");
                assert_ne!(stops, [true, true], "{case}");
                assert!(stops[0] || stops[1] || !newer.has_leader, "{case}");
                assert!(!(stops[0] && older.is_serving()) || newer.is_serving(), "{case}");
                assert!(!(stops[1] && newer.is_serving()), "{case}");
            }
        }
    }
}
