//! Guarantee 6 at the end of a run whose faults stay: when all waits are over, a new caller gets every
//! unit that the guarantees let the core grant.

use std::collections::BTreeMap;

use leasehold_ledger::id::{FeatureId, PoolId, SiteName};
use leasehold_ledger::{ContractPhase, Pool, SetRecord, UNLIMITED_AUTONOMY_MS};
use leasehold_messages::FeatureUnits;
use leasehold_types::entitlement::SetKind;

use crate::engine::EngineStage;
use crate::world::SimWorld;

impl SimWorld {
    /// The largest request that some node of the core must grant at this site.
    pub(crate) fn promised_at_core(&self, site: &SiteName) -> Vec<FeatureUnits> {
        let has_quorum = self.core().len() * 2 > self.members().len();
        let promised =
            if has_quorum { self.promised_by_quorum(site) } else { self.promised_by_site(site) };
        let tenants = self.raft.ledger.policy().to_policy().tenants;
        let lines = promised.into_iter().map(|(feature, units)| {
            let reserved = tenants.values().filter_map(|rules| rules.reserve.get(&feature));
            let units = units.saturating_sub(reserved.map(|units| units.get()).sum());
            FeatureUnits { feature, units }
        });
        let lines = lines.filter(|line| line.units > 0);
        // Without a quorum, the units of different features may be at different nodes.
        lines.take(if has_quorum { usize::MAX } else { 1 }).collect()
    }

    /// All units of the site's sets that no call has. Unlimited ones may stay with a failed node.
    fn promised_by_quorum(&self, site: &SiteName) -> BTreeMap<FeatureId, u64> {
        let mut promised: BTreeMap<FeatureId, u64> = BTreeMap::new();
        let ledger = &self.raft.ledger;
        for (id, Pool { spec, .. }) in ledger.pools() {
            if ledger.sets().get(&spec.set).is_some_and(|set| is_for_site(set, site))
                && self.notes.longest_autonomy_ms[&spec.set] != UNLIMITED_AUTONOMY_MS
            {
                *promised.entry(spec.feature.clone()).or_default() +=
                    spec.entitled.get().saturating_sub(self.units_of_calls(*id));
            }
        }
        promised
    }

    /// Without a quorum, a node has only what it holds, and a checkout must fit into that. A standby site
    /// holds its backup set, and each node keeps the unlimited units that are checked in there.
    fn promised_by_site(&self, site: &SiteName) -> BTreeMap<FeatureId, u64> {
        let mut promised: BTreeMap<FeatureId, u64> = BTreeMap::new();
        // An earlier fault may have left units anywhere.
        if !self.plan.loses_site {
            return promised;
        }
        let core = self.core();
        let is_standby = *site == self.entitlements.site(1);
        for Pool { spec, .. } in self.raft.ledger.pools().values() {
            let backup = if is_standby { self.unused_backup_units(&spec.feature) } else { 0 };
            let kept = core.iter().map(|machine| self.notes.free.kept_at(*machine, &spec.feature));
            let units = kept.fold(backup.div_ceil(core.len() as u64), u64::max);
            promised.insert(spec.feature.clone(), units);
        }
        promised
    }

    fn units_of_calls(&self, pool: PoolId) -> u64 {
        let calls = self.engines.iter().filter_map(|engine| {
            if let EngineStage::Licensed(call) = &engine.stage { Some(call) } else { None }
        });
        calls.flat_map(|call| call.units()).filter(|line| line.0 == pool).map(|line| line.1).sum()
    }
}

/// Whether the site may use the set, whichever sites are up.
pub(super) fn is_for_site(set: &SetRecord, site: &SiteName) -> bool {
    set.kind == SetKind::Production
        && set.contract == ContractPhase::Running
        && set.home.as_ref().is_none_or(|home| home == site)
}
