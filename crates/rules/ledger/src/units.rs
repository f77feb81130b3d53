//! [`Units`]: a bounded count of license units, with checked arithmetic. A *unit* is one
//! concurrent use of a feature, and a *pool* holds the units of one feature of one license set.
//!
//! No input can produce more than [`UNITS_PER_POOL_MAX`], because no pool has as many. There is no
//! `+` and no `-`: a sum or difference that is out of range is `None`, and the caller decides what
//! that means. So granted units are never rounded or capped silently.

use std::fmt;

use leasehold_types::limits::UNITS_PER_POOL_MAX;
use serde::{Deserialize, Serialize};

/// A number of units of one pool, at most [`UNITS_PER_POOL_MAX`].
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(try_from = "u64", into = "u64")]
pub struct Units(u64);

/// The error for more units than a pool can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("units = {units} is out of range: expected at most {UNITS_PER_POOL_MAX}")]
pub struct TooManyUnits {
    units: u64,
}

// A pool's *reserve* is an `i64`: its units minus those that are allocated to nodes. With this
// limit, neither a reserve nor a change of it can overflow.
const _: () = assert!(UNITS_PER_POOL_MAX < i64::MAX as u64 / 4);

impl Units {
    pub const ZERO: Self = Self(0);
    pub const ONE: Self = Self(1);
    pub const MAX: Self = Self(UNITS_PER_POOL_MAX);

    /// # Errors
    /// More than [`UNITS_PER_POOL_MAX`].
    pub fn new(units: u64) -> Result<Self, TooManyUnits> {
        if units > UNITS_PER_POOL_MAX {
            return Err(TooManyUnits { units });
        }
        Ok(Self(units))
    }

    #[must_use]
    pub fn get(self) -> u64 {
        self.0
    }

    #[must_use]
    pub fn is_zero(self) -> bool {
        self.0 == 0
    }

    /// Returns `None` if the sum is above [`Units::MAX`].
    #[must_use]
    pub fn checked_add(self, other: Self) -> Option<Self> {
        self.0.checked_add(other.0).and_then(|sum| Self::new(sum).ok())
    }

    /// Returns `None` if the difference would be negative.
    #[must_use]
    pub fn checked_sub(self, other: Self) -> Option<Self> {
        self.0.checked_sub(other.0).map(Self)
    }

    /// How many units can be added before the limit is reached.
    #[must_use]
    pub fn remaining_capacity(self) -> Self {
        Self(UNITS_PER_POOL_MAX.saturating_sub(self.0))
    }

    pub(crate) fn to_signed(self) -> i64 {
        self.0.cast_signed()
    }

    /// How many units can be allocated from a pool's reserve, its unallocated units. If the vendor
    /// reduces a pool, the reserve may be negative until nodes have returned enough. That gives 0.
    pub(crate) fn from_reserve(reserve: i64) -> Self {
        Self(u64::try_from(reserve).unwrap_or(0).min(UNITS_PER_POOL_MAX))
    }
}

impl TryFrom<u64> for Units {
    type Error = TooManyUnits;

    fn try_from(units: u64) -> Result<Self, TooManyUnits> {
        Self::new(units)
    }
}

impl From<u32> for Units {
    fn from(units: u32) -> Self {
        // Every `u32` is far below the limit.
        Self(u64::from(units))
    }
}

const _: () = assert!(u32::MAX as u64 <= UNITS_PER_POOL_MAX);

impl From<Units> for u64 {
    fn from(units: Units) -> u64 {
        units.0
    }
}

impl fmt::Display for Units {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_json_gives_more_units_than_a_pool_can_have() {
        let max = UNITS_PER_POOL_MAX;
        assert_eq!(serde_json::from_str::<Units>(&max.to_string()).unwrap(), Units::MAX);
        assert_eq!(serde_json::to_string(&Units::MAX).unwrap(), max.to_string());
        for bad in [(max + 1).to_string(), u64::MAX.to_string(), "-1".into(), "1.5".into()] {
            assert!(serde_json::from_str::<Units>(&bad).is_err(), "{bad}");
        }
        let error = Units::new(u64::MAX).unwrap_err().to_string();
        assert!(error.contains(&u64::MAX.to_string()) && error.contains(&max.to_string()));
    }

    #[test]
    fn sums_and_differences_out_of_range_are_none() {
        let ten = Units::from(10);
        assert_eq!(ten.checked_add(Units::ONE), Some(Units::from(11)));
        assert_eq!(Units::MAX.checked_add(Units::ONE), None);
        assert_eq!(Units::MAX.checked_add(Units::ZERO), Some(Units::MAX));
        assert_eq!(ten.checked_sub(ten), Some(Units::ZERO));
        assert_eq!(ten.checked_sub(Units::from(11)), None);
        assert_eq!(
            Units::MAX.checked_sub(ten),
            ten.checked_add(ten.remaining_capacity()).unwrap().checked_sub(ten)
        );
    }

    #[test]
    fn a_negative_reserve_has_no_units_to_allocate() {
        let rows = [(-5, 0), (0, 0), (7, 7), (i64::MIN, 0), (i64::MAX, UNITS_PER_POOL_MAX)];
        for (reserve, units) in rows {
            assert_eq!(Units::from_reserve(reserve).get(), units, "{reserve}");
        }
    }
}
