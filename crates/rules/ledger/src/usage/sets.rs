//! The third tally of usage: work by license set. Like that by tenant, it travels beside the totals, in the same
//! segment or report, so it counts exactly once.

use std::collections::BTreeMap;

use leasehold_types::exchange::{NamedPool, SetCounts};
use serde::{Deserialize, Serialize};

use super::{CounterValues, UsageCounter};

/// Commands contain lists and no maps, because their JSON goes into the ledger's digest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(NamedPool, SetCounts)>", into = "Vec<(NamedPool, SetCounts)>")]
pub struct SetUsage(BTreeMap<NamedPool, SetCounts>);

impl SetUsage {
    /// Leaves out times and denials, which must not reach the vendor.
    pub fn add_work(&mut self, pool: NamedPool, counts: &CounterValues) {
        let work = SetCounts {
            recognitions: counts.get(UsageCounter::Recognitions),
            syntheses: counts.get(UsageCounter::Syntheses),
            cpa_results: counts.get(UsageCounter::CpaResults),
            ..SetCounts::default()
        };
        if work != SetCounts::default() {
            self.0.entry(pool).or_default().add(&work);
        }
    }

    pub fn add_all(&mut self, other: &Self) {
        for (pool, counts) in other.rows() {
            self.0.entry(pool.clone()).or_default().add(counts);
        }
    }

    pub fn rows(&self) -> impl Iterator<Item = (&NamedPool, &SetCounts)> {
        self.0.iter()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn row_count(&self) -> usize {
        self.0.len()
    }

    /// Removes and returns the first `max_rows` rows.
    pub(crate) fn take_rows(&mut self, max_rows: usize) -> Self {
        Self(std::iter::from_fn(|| self.0.pop_first()).take(max_rows).collect())
    }
}

impl From<Vec<(NamedPool, SetCounts)>> for SetUsage {
    fn from(rows: Vec<(NamedPool, SetCounts)>) -> Self {
        Self(rows.into_iter().collect())
    }
}

impl From<SetUsage> for Vec<(NamedPool, SetCounts)> {
    fn from(usage: SetUsage) -> Self {
        usage.0.into_iter().collect()
    }
}
