//! What has weakened the failover of two data centers since its installation. If a site fails with the
//! quorum, the other has only the units with an autonomy that its nodes hold.

use std::collections::BTreeMap;

use leasehold_ledger::id::{SetName, SiteName};
use leasehold_ledger::{ContractPhase, Ledger};
use leasehold_types::entitlement::SetKind;

use crate::loss::{FailureDomain, VoterHealth};

/// The production sets without an autonomy beside those with an unlimited one, each with a suitable home.
/// A set that operators have placed is as they want it.
#[must_use]
pub fn sets_that_need_quorum<'a>(
    ledger: &'a Ledger,
    voters: &VoterHealth,
) -> Vec<(&'a SetName, &'a SiteName)> {
    let production = || {
        let sets = ledger.sets().iter();
        sets.filter(|(_, set)| {
            set.kind == SetKind::Production && set.contract != ContractPhase::Ended
        })
    };
    let holds_quorum = |site: &SiteName| {
        let lost = FailureDomain::Site(site.clone());
        let others = voters.0.keys().filter(|node| !lost.contains(ledger, **node)).count();
        (1..voters.quorum_size()).contains(&others)
    };
    let home =
        production().filter(|(_, set)| set.is_unlimited()).find_map(|(_, set)| set.home.as_ref());
    let Some(home) = home.filter(|_| ledger.sites().any(|(site, _)| holds_quorum(site))) else {
        return Vec::new();
    };
    let is_entitled = |name: &SetName| {
        ledger.pools().values().any(|pool| pool.spec.set == *name && !pool.spec.entitled.is_zero())
    };
    production()
        .filter(|(name, set)| {
            set.autonomy_ms == 0 && ledger.placement(name).is_none() && is_entitled(name)
        })
        .map(|(name, set)| (name, set.home.as_ref().unwrap_or(home)))
        .collect()
}

/// By set and site: the unlimited production units that calls keep away from a healthy home. There, they have
/// no autonomy.
#[must_use]
pub fn units_away(ledger: &Ledger) -> BTreeMap<(&SetName, &SiteName), u64> {
    let mut away = BTreeMap::new();
    for (node, record) in ledger.nodes() {
        for held in ledger.holdings_of(node) {
            if let Some(pool) = ledger.pools().get(&held.pool)
                && let Some(set) = ledger.sets().get(&pool.spec.set)
                && set.stays_at_home()
                && set.home.as_ref() != Some(&record.site)
                && !held.units.is_zero()
            {
                *away.entry((&pool.spec.set, &record.site)).or_default() += held.units.get();
            }
        }
    }
    away
}
