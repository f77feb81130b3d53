//! How many licenses of a feature are free.
//!
//! The admin API counts units by *pool*, which is one feature of one license set. Operators think in
//! features, so [`FeatureAvailability`] adds up the pools of each feature.

use std::cmp::Reverse;

use leasehold_wire::v1;

/// The units of a feature in all license sets.
#[derive(Clone, Debug, Default)]
pub struct FeatureAvailability {
    /// The licensed units of all sets that are active now.
    pub entitled: u64,
    pub in_use: u64,
    pub free: u64,
    /// The free units that only one tenant may use.
    pub free_reserved: u64,
    /// Units that a node held when its lease ended. They can't be granted again yet, because
    /// clients may still use them.
    pub frozen: u64,
    /// Units that are neither in use nor free: their calls have moved to other units, but an old
    /// receipt may still name them.
    pub held_back: u64,
    /// Units that queued requests wait for.
    pub waiting: u64,
    /// The sites (data centers) where the feature has run out: no pool that the site may use has a
    /// free unit. Pools for other sites may still have some.
    pub exhausted_sites: Vec<String>,
    /// The contracts of all sets that could grant the feature have ended.
    pub has_ended: bool,
    /// The sites for which that is so.
    pub ended_sites: Vec<String>,
    /// Units of backup sets (spare licenses for the outage of a site) that are not active.
    pub on_standby: u64,
    /// The part of `entitled` that active backup sets add.
    pub from_backup_sets: u64,
    /// The part of `in_use` that is outside `entitled`: its sets grant nothing new, but their calls still run.
    pub in_use_on_closed_sets: u64,
    /// The part of `entitled` that is not bought, but billed by use.
    pub from_burst_sets: u64,
}

fn free_units(pool: &v1::PoolStatus, status: &v1::StatusResponse) -> u64 {
    let reported = [pool.in_use, pool.held_back, pool.free_at_nodes];
    // If all connected nodes have reported, isolated ones hold the rest.
    let isolated = if status.cluster_wide {
        reported.into_iter().fold(pool.lent, u64::saturating_sub)
    } else {
        0
    };
    [pool.in_use, pool.held_back, pool.frozen, isolated]
        .into_iter()
        .fold(pool.entitled, u64::saturating_sub)
}

/// Whether some site can grant a unit of the pool now.
pub(crate) fn can_grant(pool: &v1::PoolStatus, status: &v1::StatusResponse) -> bool {
    !pool.usable_at.is_empty() && free_units(pool, status) > 0
}

impl FeatureAvailability {
    pub(crate) fn from_pools(pools: &[&v1::PoolStatus], status: &v1::StatusResponse) -> Self {
        let granting_sites =
            status.sites.iter().filter(|site| site.live_nodes > 0 && !site.drained);
        let mut availability = Self::default();
        let has_ended =
            |pool: &v1::PoolStatus| pool.withheld_reason == v1::Reason::ContractEnded as u32;
        // A brief status names no sites if all pools have free units, so none is exhausted then.
        for site in granting_sites.map(|site| &site.name) {
            let mut usable = pools.iter().filter(|pool| pool.usable_at.contains(site));
            let in_force = usable.clone().filter(|pool| pool.withheld_reason == 0);
            match in_force.map(|pool| free_units(pool, status)).max() {
                Some(0) => availability.exhausted_sites.push(site.clone()),
                None if usable.any(|pool| has_ended(pool)) => {
                    availability.ended_sites.push(site.clone())
                }
                Some(_) | None => {}
            }
        }
        pools.iter().for_each(|pool| availability.add_pool(pool, free_units(pool, status)));
        availability.has_ended =
            availability.entitled == 0 && pools.iter().any(|pool| has_ended(pool));
        availability
    }

    fn add_pool(&mut self, pool: &v1::PoolStatus, free: u64) {
        self.in_use = self.in_use.saturating_add(pool.in_use);
        self.frozen = self.frozen.saturating_add(pool.frozen);
        self.held_back = self.held_back.saturating_add(pool.held_back);
        // Don't add this one: each pool already carries the total for the whole feature.
        self.waiting = pool.waiting;
        // A `withheld_reason` other than 0 means that the pool grants nothing, for example because
        // its contract has ended.
        match (pool.withheld_reason, pool.state()) {
            (0, v1::SetState::Active) => {
                self.entitled += pool.entitled;
                match pool.kind() {
                    v1::SetKind::Backup => self.from_backup_sets += pool.entitled,
                    v1::SetKind::Burst => self.from_burst_sets += pool.entitled,
                    v1::SetKind::Production | v1::SetKind::Unspecified => {}
                }
                self.free += free;
                self.free_reserved = self.free_reserved.saturating_add(pool.free_reserved);
            }
            (withheld_reason, _) => {
                self.in_use_on_closed_sets = self.in_use_on_closed_sets.saturating_add(pool.in_use);
                self.on_standby += if withheld_reason == 0 { pool.entitled } else { 0 };
            }
        }
    }

    pub fn is_exhausted(&self) -> bool {
        self.entitled > 0 && self.free == 0
    }

    /// How much of the feature is not free, in thousandths.
    pub fn utilization_per_mille(&self) -> u64 {
        ((self.entitled - self.free) * 1_000).checked_div(self.entitled).unwrap_or(0)
    }

    /// Sorts the features of which callers get the least first.
    pub fn scarcity(&self) -> Reverse<(bool, u64)> {
        let is_out = self.has_ended
            || self.is_exhausted()
            || !self.ended_sites.is_empty()
            || !self.exhausted_sites.is_empty();
        Reverse((is_out, self.utilization_per_mille()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_that_are_held_back_are_neither_in_use_nor_free() {
        let state = v1::SetState::Active.into();
        let pool =
            v1::PoolStatus { entitled: 5, in_use: 1, held_back: 3, state, ..Default::default() };
        let feature = FeatureAvailability::from_pools(&[&pool], &v1::StatusResponse::default());
        assert_eq!((feature.in_use, feature.held_back, feature.free), (1, 3, 1));
        let ended = FeatureAvailability { has_ended: true, ..Default::default() };
        assert!(ended.scarcity() < feature.scarcity());
    }

    #[test]
    fn calls_on_a_backup_set_that_has_ended_take_no_free_unit() {
        let pool = |state: v1::SetState, in_use| v1::PoolStatus {
            entitled: 6,
            in_use,
            state: state.into(),
            ..Default::default()
        };
        let pools = [&pool(v1::SetState::Active, 4), &pool(v1::SetState::Draining, 2)];
        let it = FeatureAvailability::from_pools(&pools, &v1::StatusResponse::default());
        assert_eq!((it.entitled, it.in_use, it.free, it.in_use_on_closed_sets), (6, 6, 2, 2));
    }
}
