//! Count on use: backup sets start at each suspicion, so most activations serve nobody. An automatic one
//! counts, for the vendor and for alerts, only once a node has reported a call on one of its units.

use crate::id::{NodeId, PoolId, SetName};
use crate::{ContractPhase, Ledger, SUSPICION_LEVEL, SetRecord};

impl Ledger {
    /// Whether the set has left standby by itself, and no unit of it was used since.
    #[must_use]
    pub fn is_activation_unused(&self, set: &SetName) -> bool {
        let episode = self.backup_state(set).and_then(|backup| backup.episode.as_ref());
        episode.is_some_and(|episode| episode.is_unused)
    }

    /// The set of this pool, if its activation is unused.
    #[must_use]
    pub fn unused_backup_of(&self, pool: PoolId) -> Option<&SetName> {
        let set = &self.pools.get(&pool.whole())?.spec.set;
        self.is_activation_unused(set).then_some(set)
    }

    pub(crate) fn count_activation(&mut self, set: &SetName) {
        if let Some(episode) = self.episode_mut(set) {
            episode.is_unused = false;
        }
    }

    /// Whether a suspicion of `holder` would at once open more units of this pool's feature, or cap.
    #[must_use]
    pub fn would_back_up(&self, holder: NodeId, pool: PoolId) -> bool {
        let Some(site) = self.site_of(holder).filter(|_| self.level >= SUSPICION_LEVEL) else {
            return false;
        };
        let would_start = |name: &SetName, set: &SetRecord| {
            set.is_backup_for(site)
                && set.contract == ContractPhase::Running
                && self.activation_delay_ms(name) == 0
                && !self.is_manual(name, |placement| placement.activation)
        };
        let cap = self.policy().caps().get(&pool);
        let feature = self.pools.get(&pool.whole()).map(|pool| &pool.spec.feature);
        self.pools.values().map(|other| &other.spec).any(|other| {
            cap.map_or(feature == Some(&other.feature), |cap| cap.features.matches(&other.feature))
                && self.sets.get(&other.set).is_some_and(|set| would_start(&other.set, set))
        })
    }
}
