//! The pools of `leasehold status`: where the ledger has their units, and what nodes do with them.

use std::hash::Hash;

use foldhash::{HashMap, HashSet};
use leasehold_analysis::idle_units::available_by_tenant;
use leasehold_ledger::id::{FeatureId, PoolId};
use leasehold_ledger::{Ledger, NotServedReason, PoolTotals};
use leasehold_node::peers::NodeReports;
use leasehold_node::peers::pool_use::{ClusterPoolUse, PoolUseSums};
use leasehold_wire::v1;

use crate::service::sets::{wire_set_kind, wire_set_state};
use crate::service::status::LiveReports;

/// One for each pool of the ledger, in its order. [`add_usable_sites`] completes them.
pub(super) fn pool_statuses(
    ledger: &Ledger,
    reports: &NodeReports,
    live: &LiveReports<'_>,
    pool_use: &PoolUseSums,
) -> Vec<v1::PoolStatus> {
    // Current use comes from live nodes only. Cumulative counters come from all reports.
    let live_reports = live.reports.values();
    let all_reports = reports.values().map(|aged| &aged.report);
    let waiting = sum_by_key(live_reports.flat_map(|report| &report.waiting), |units| *units);
    let denied = sum_by_key(all_reports.clone().flat_map(|report| &report.denied), |times| *times);
    // Overrun is the time for which clients kept working after a checkout had expired.
    let overrun_ms = sum_by_key(all_reports.flat_map(|report| &report.overrun_ms), |ms| *ms);
    let mut isolated: HashMap<PoolId, u64> = HashMap::default();
    for (pool, units) in ledger.isolated_units() {
        *isolated.entry(pool).or_default() += units.get();
    }
    let pools = ledger.pools().iter().map(|(id, pool)| {
        let totals = ledger.pool_totals(*id).unwrap_or_default();
        let PoolTotals { entitled, reserve, live: allocated, frozen } = totals;
        let allocated = allocated.get();
        let feature = &pool.spec.feature;
        let set = ledger.sets().get(&pool.spec.set);
        let not_granting = not_granting_reason(ledger.sets().check_grantable(&pool.spec));
        // The leader has added up the use a moment ago. Nodes may have returned units since.
        let ClusterPoolUse { in_use, held_back, free } =
            pool_use.of_pool(*id).limited_to(allocated);
        // If reports are missing, the difference would count the use at silent nodes as free.
        let free_at_nodes = if live.is_complete {
            (allocated - in_use - held_back).saturating_sub(isolated.get(id).copied().unwrap_or(0))
        } else {
            free
        };
        let reserved = available_by_tenant(ledger, &live.reports, *id).map(|(_, units)| units);
        let overrun_ms = overrun_ms.get(id).copied().unwrap_or(0);
        v1::PoolStatus {
            pool_id: id.0,
            set: pool.spec.set.to_string(),
            kind: set.map_or(v1::SetKind::Unspecified, |set| wire_set_kind(set.kind)).into(),
            feature: feature.to_string(),
            entitled: entitled.get(),
            reserve,
            lent: allocated,
            frozen: frozen.get(),
            in_use,
            held_back,
            free_at_nodes,
            free_reserved: saturating_sum(reserved)
                .min(free_at_nodes.saturating_add_signed(reserve)),
            waiting: waiting.get(feature).copied().unwrap_or(0),
            denied: denied.get(feature).copied().unwrap_or(0),
            overrun_ms,
            withheld_reason: u32::try_from(i32::from(not_granting)).unwrap_or(0),
            state: wire_set_state(set).into(),
            usable_at: Vec::new(),
        }
    });
    pools.collect()
}

/// Fills in `usable_at`. If `is_brief`, it skips the features whose pools all have free units.
pub(super) fn add_usable_sites(ledger: &Ledger, pools: &mut [v1::PoolStatus], is_brief: bool) {
    let specs = ledger.pools().values().map(|pool| &pool.spec);
    let used_up = specs.clone().zip(&*pools).filter(|(_, pool)| {
        pool.withheld_reason != 0 || pool.in_use + pool.held_back + pool.frozen >= pool.entitled
    });
    let used_up: HashSet<&FeatureId> = used_up.map(|(spec, _)| &spec.feature).collect();
    for (spec, pool) in specs.zip(pools) {
        if !is_brief || used_up.contains(&spec.feature) {
            let sites = ledger.sites().map(|(site, _)| site);
            let usable = sites.filter(|site| ledger.sets().check_draw(spec, site).is_ok());
            pool.usable_at = usable.map(ToString::to_string).collect();
        }
    }
}

/// Adds up what all nodes report, by pool or by feature.
fn sum_by_key<'a, K: Eq + Hash, V: 'a>(
    entries: impl Iterator<Item = (&'a K, &'a V)>,
    to_number: impl Fn(&V) -> u64,
) -> HashMap<&'a K, u64> {
    let mut sums: HashMap<&K, u64> = HashMap::default();
    for (key, value) in entries {
        let sum = sums.entry(key).or_default();
        *sum = sum.saturating_add(to_number(value));
    }
    sums
}

/// Adds up numbers that nodes report. Nothing limits them, so the sum must not overflow.
fn saturating_sum(numbers: impl Iterator<Item = u64>) -> u64 {
    numbers.fold(0, u64::saturating_add)
}

/// Why a pool grants nothing, if that needs an operator's attention.
fn not_granting_reason(grantable: Result<(), NotServedReason>) -> v1::Reason {
    match grantable {
        // These states are normal, such as a backup set on standby, or a set that
        // serves only its home.
        Ok(())
        | Err(
            NotServedReason::Standby
            | NotServedReason::Draining
            | NotServedReason::OtherSites
            | NotServedReason::AwayFromHome
            | NotServedReason::SiteDrained,
        ) => v1::Reason::Unspecified,
        Err(NotServedReason::ContractEnded) => v1::Reason::ContractEnded,
        Err(NotServedReason::NotStarted | NotServedReason::NotEntitled) => v1::Reason::NotEntitled,
    }
}

#[cfg(test)]
mod tests {
    use leasehold_node::testing::ledgers::{
        apply, cluster_ledger, install_command, production_set,
    };

    use super::*;

    #[test]
    fn a_brief_status_names_the_sites_of_all_pools_of_a_feature_if_one_has_no_free_unit() {
        let mut ledger = cluster_ledger(&["east", "west"]);
        let sets = ["a", "b"].map(|name| production_set(name, "2026-01-01", "2026-12-31", 9));
        apply(&mut ledger, &install_command(1, sets.into()));
        for (in_use, is_brief, site_count) in [(2, false, 2), (2, true, 0), (3, true, 2)] {
            let unused = v1::PoolStatus { entitled: 9, ..v1::PoolStatus::default() };
            let used = v1::PoolStatus { in_use, held_back: 3, frozen: 3, ..unused.clone() };
            let mut pools = [unused, used];
            add_usable_sites(&ledger, &mut pools, is_brief);
            assert_eq!(pools.map(|pool| pool.usable_at.len()), [site_count; 2]);
        }
    }
}
