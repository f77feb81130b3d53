//! Whether the backup sets are *large enough*: after a failure, the other nodes can still grant as many units as
//! the production sets have. Then no caller is denied, however busy the hour is.

use std::collections::BTreeMap;

use leasehold_ledger::ContractPhase;
use leasehold_ledger::id::FeatureId;
use leasehold_types::entitlement::SetKind;

use crate::loss::{LossScenario, remaining_sites};

/// The units of each feature that would be lacking at full use. Features that lack none are left out.
///
/// With a quorum, that is what the lost nodes hold, in use or idle, less the backup units. Without one, the
/// other nodes have only the units that they hold with an autonomy.
#[must_use]
pub fn lacking_units(scenario: LossScenario<'_>) -> BTreeMap<FeatureId, u64> {
    let LossScenario { ledger, lost, keeps_quorum, .. } = scenario;
    let sets = scenario.sets_afterwards();
    let sites = remaining_sites(ledger, lost);
    let survivors = ledger.connected_leases().filter(|(node, _)| !lost.contains(ledger, *node));
    let mut held = BTreeMap::new();
    for holding in survivors.flat_map(|(node, _)| ledger.holdings_of(node)) {
        if keeps_quorum || holding.autonomy_ms > 0 {
            *held.entry(holding.pool).or_insert(0) += holding.units.get();
        }
    }
    let mut bought_and_left: BTreeMap<&FeatureId, (u64, u64)> = BTreeMap::new();
    for (id, pool) in ledger.pools() {
        let Some(set) = sets.get(&pool.spec.set).filter(|set| !set.is_burst()) else { continue };
        let (bought, left) = bought_and_left.entry(&pool.spec.feature).or_default();
        if set.kind == SetKind::Production && set.contract == ContractPhase::Running {
            *bought += pool.spec.entitled.get();
        }
        if sites.iter().any(|site| sets.check_draw(&pool.spec, site).is_ok()) {
            let reserve = u64::try_from(pool.reserve).ok().filter(|_| keeps_quorum);
            *left += held.get(id).unwrap_or(&0) + reserve.unwrap_or(0);
        }
    }
    let lacking = bought_and_left.into_iter().filter(|(_, (bought, left))| bought > left);
    lacking.map(|(feature, (bought, left))| (feature.clone(), bought - left)).collect()
}

#[cfg(test)]
mod tests {
    use leasehold_ledger::id::NodeId;
    use leasehold_ledger::testing::fixture::*;

    use super::*;
    use crate::loss::FailureDomain;

    #[test]
    fn a_backup_set_is_large_enough_if_it_replaces_all_that_the_lost_node_holds() {
        for (held, lacking) in [(4, None), (7, Some(3))] {
            let spare = backup_for("east", production_set("spare", &[("cpa", 4)]));
            let sets = vec![production_set("all", &[("cpa", 10)]), spare];
            let mut ledger = bootstrapped_ledger(&[(1, "east"), (2, "east")], sets);
            open_next_lease(&mut ledger, 1, 1);
            open_next_lease(&mut ledger, 2, 2);
            draw_allocation(&mut ledger, 1, FIRST_POOL, held);
            let lost = &FailureDomain::Node(NodeId(1));
            let scenario =
                LossScenario { ledger: &ledger, lost, keeps_quorum: true, is_orderly: false };
            assert_eq!(lacking_units(scenario).get("cpa").copied(), lacking);
        }
    }
}
