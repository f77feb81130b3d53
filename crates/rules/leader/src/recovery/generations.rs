//! Ends a split brain. After a false statement at a recovery or restore, two *generations* of one
//! cluster run, and each grants all units. When two of their nodes meet, both apply the same rule, so
//! only one side stops.
//!
//! The later recovery wins, because it is the operator's last decision. But a side that serves
//! callers never stops for one that doesn't: a rebuild that is still waiting stops instead. Wrong clocks
//! can give two recoveries the same time. Then their hashes decide.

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
    /// Whether a recovery has separated the two. A survivor that waits for the recovered ledger has a new
    /// generation, too, but still the same time as the others, and no leader.
    #[must_use]
    pub fn competes_with(&self, other: &Self) -> bool {
        self.hash != other.hash
            && (self.recovered_unix_ms != other.recovered_unix_ms
                || (self.has_leader && other.has_leader))
    }

    /// Whether this node must stop, because a node of this competing generation runs.
    #[must_use]
    pub fn yields_to(&self, other: &Self) -> bool {
        if (self.recovered_unix_ms, self.hash.0) > (other.recovered_unix_ms, other.hash.0) {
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
    fn of_two_recoveries_with_the_same_time_exactly_one_stops_once_both_have_a_leader() {
        let at_same_time = |number| {
            standings(number).map(|side| GenerationStanding { recovered_unix_ms: 7, ..side })
        };
        let stops =
            |own: &GenerationStanding, other| own.competes_with(other) && own.yields_to(other);
        let (first, second) = (at_same_time(1), at_same_time(2));
        for one in &first {
            for other in &second {
                let stopped = u8::from(stops(one, other)) + u8::from(stops(other, one));
                assert_eq!(
                    stopped,
                    u8::from(one.has_leader && other.has_leader),
                    "{one:?} {other:?}"
                );
            }
        }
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
