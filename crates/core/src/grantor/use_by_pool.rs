//! The part of a grantor's report that says how many units of each pool it has.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize, Serializer};

use crate::id::PoolId;

/// A node's units of one pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolUse {
    pub in_use: u64,
    pub free: u64,
}

/// A map that is one sorted list. The leader copies and reads 100,000 entries for each status of a large
/// cluster, which takes several times as long with a tree.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "BTreeMap<PoolId, PoolUse>")]
pub struct UseByPool(Vec<(PoolId, PoolUse)>);

impl UseByPool {
    /// No units, if the node has not reported the pool.
    #[must_use]
    pub fn get_or_default(&self, pool: PoolId) -> PoolUse {
        self.position(pool).map_or_else(PoolUse::default, |index| self.0[index].1)
    }

    pub fn get_mut(&mut self, pool: PoolId) -> Option<&mut PoolUse> {
        self.position(pool).map(|index| &mut self.0[index].1)
    }

    /// In the order of the pools.
    pub fn iter(&self) -> impl Iterator<Item = (&PoolId, &PoolUse)> + Clone {
        self.0.iter().map(|(pool, used)| (pool, used))
    }

    fn position(&self, pool: PoolId) -> Option<usize> {
        self.0.binary_search_by_key(&pool, |(pool, _)| *pool).ok()
    }
}

impl FromIterator<(PoolId, PoolUse)> for UseByPool {
    fn from_iter<All: IntoIterator<Item = (PoolId, PoolUse)>>(all: All) -> Self {
        let mut all = Vec::from_iter(all);
        all.sort_by_key(|(pool, _)| *pool);
        all.dedup_by_key(|(pool, _)| *pool);
        Self(all)
    }
}

impl From<BTreeMap<PoolId, PoolUse>> for UseByPool {
    fn from(all: BTreeMap<PoolId, PoolUse>) -> Self {
        Self(all.into_iter().collect())
    }
}

impl Serialize for UseByPool {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}
