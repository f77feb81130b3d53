//! A flat map (a sorted vector) from each pool to a node's used and free license units. A pool is
//! one feature of one license set. Nodes send this map to the leader with every heartbeat, as part
//! of their `GrantorReport`. It is serialized as an ordinary map.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize, Serializer};

use crate::id::PoolId;

/// A node's units of one pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolUse {
    /// Units in running calls. Older software includes the units that it only holds back.
    pub in_use: u64,
    pub free: u64,
}

/// Sorted by pool, without duplicates. In a large cluster, the leader adds up 100,000
/// entries for each status request. That would take several times as long with a `BTreeMap`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "BTreeMap<PoolId, PoolUse>")]
pub struct UseByPool(Vec<(PoolId, PoolUse)>);

impl UseByPool {
    /// The units of a pool. Both counts are 0 if the node has not reported the pool.
    #[must_use]
    pub fn get_or_default(&self, pool: PoolId) -> PoolUse {
        self.position(pool).map_or_else(PoolUse::default, |index| self.0[index].1)
    }

    pub fn get_mut(&mut self, pool: PoolId) -> Option<&mut PoolUse> {
        self.position(pool).map(|index| &mut self.0[index].1)
    }

    /// Iterates in the order of pool ids.
    pub fn iter(&self) -> impl Iterator<Item = (&PoolId, &PoolUse)> + Clone {
        self.0.iter().map(|(pool, pool_use)| (pool, pool_use))
    }

    fn position(&self, pool: PoolId) -> Option<usize> {
        self.0.binary_search_by_key(&pool, |(pool, _)| *pool).ok()
    }
}

impl FromIterator<(PoolId, PoolUse)> for UseByPool {
    fn from_iter<I: IntoIterator<Item = (PoolId, PoolUse)>>(entries: I) -> Self {
        let mut entries = Vec::from_iter(entries);
        entries.sort_by_key(|(pool, _)| *pool);
        entries.dedup_by_key(|(pool, _)| *pool);
        Self(entries)
    }
}

impl From<BTreeMap<PoolId, PoolUse>> for UseByPool {
    fn from(entries: BTreeMap<PoolId, PoolUse>) -> Self {
        Self(entries.into_iter().collect())
    }
}

impl Serialize for UseByPool {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}
