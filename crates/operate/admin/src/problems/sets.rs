//! Settings that silently keep units from callers: names of sites that no node has, autonomies that
//! nobody has asked for, and delays of backup sets.

use std::collections::BTreeSet;

use leasehold_display::format_duration;
use leasehold_health::{Kind, Problem};
use leasehold_ledger::id::SiteName;
use leasehold_ledger::{ContractPhase, Ledger, SetRecord};
use leasehold_types::entitlement::{ANY_SITE, SetKind};

pub(super) fn collect(ledger: &Ledger) -> impl Iterator<Item = Problem> {
    let implied = ledger.sets_with_implied_autonomy().map(|set| {
        let cause = format!(
            "set {set} has an autonomy of 15 minutes that nobody has asked for, so a dead node's calls can't take \
             their units along"
        );
        let advice = format!("Run `leasehold set place {set} --autonomy 0 --reason TEXT`, or keep it with `--autonomy 15m`");
        Problem::new(Kind::SetNotPlaced, cause, advice).of_set(set)
    });
    let delayed = ledger.sets().iter().filter_map(|(set, _)| {
        let delay = format_duration(ledger.placement(set)?.1.activate_after_ms.filter(|ms| *ms > 0)?);
        let cause = format!("backup set {set} starts only after an outage of {delay}, and callers may be denied meanwhile");
        let advice = format!("To start it at once, run `leasehold set place {set} --activate auto --reason TEXT`");
        Some(Problem::new(Kind::SetNotPlaced, cause, advice).of_set(set))
    });
    let of_tenants = ledger.policy().tenants().values().filter_map(|tenant| {
        let site = tenant.rules.reserve_site.as_ref().filter(|site| is_unknown(ledger, site))?;
        let cause =
            format!("tenant {} has the `reserve_site` {site}, which has no nodes", tenant.name);
        Some(Problem::new(Kind::ReservationShort, cause, "Correct it in the policy"))
    });
    unknown_sites(ledger).into_iter().chain(implied).chain(delayed).chain(of_tenants)
}

/// A set whose home or covered site is a typo serves nobody, or never becomes active.
pub(crate) fn unknown_sites(ledger: &Ledger) -> Vec<Problem> {
    let known = Vec::from_iter(ledger.member_sites().iter().map(|site| site.as_str())).join(", ");
    let mut problems = Vec::new();
    for name in ledger.entitled_sets().iter().map(|set| &set.name) {
        let Some(set) = ledger.sets().get(name).filter(|set| set.contract != ContractPhase::Ended)
        else {
            continue;
        };
        for site in sites_without_nodes(ledger, set).filter(|site| is_unknown(ledger, site)) {
            let (purpose, option) = match set.kind {
                _ if set.home.as_ref() == Some(site) => ("give it another home", "--home"),
                SetKind::Backup if set.covers.contains(site) => {
                    ("cover another site instead", "--covers")
                }
                SetKind::Backup | SetKind::Production | SetKind::Burst => {
                    ("use it elsewhere", "--serve-at")
                }
            };
            let cause = format!(
                "set {name} names site {site}, which has no nodes. The sites with nodes are: {known}"
            );
            let advice = format!(
                "To {purpose}, run `leasehold set place {name} {option} SITE --reason TEXT`"
            );
            problems.push(Problem::new(Kind::SetNotPlaced, cause, advice).of_set(name));
        }
    }
    problems
}

pub(crate) fn sites_without_nodes<'a>(
    ledger: &Ledger,
    set: &'a SetRecord,
) -> impl Iterator<Item = &'a SiteName> {
    let named: BTreeSet<&SiteName> =
        set.home.iter().chain(&set.covers).chain(&set.serves_sites).collect();
    named.into_iter().filter(|site| site.as_str() != ANY_SITE && !ledger.has_nodes_at(site))
}

/// A site that a recovery has left without nodes counts as down, and has its own warning.
fn is_unknown(ledger: &Ledger, site: &SiteName) -> bool {
    !ledger.has_nodes_at(site)
        && !ledger.unreplaced_nodes().any(|node| ledger.site_of(node) == Some(site))
}

#[cfg(test)]
mod tests {
    use leasehold_node::testing::ledgers::{
        apply, cluster_ledger, install_command, production_set,
    };
    use leasehold_types::entitlement::LicenseSet;

    use super::*;

    #[test]
    fn a_home_without_nodes_is_a_standing_warning() {
        for (home, expected) in [("east", 0), ("frankfurt", 1)] {
            let mut ledger = cluster_ledger(&["east"]);
            let set = production_set("main", "2026-01-01", "2099-12-31", 200);
            let set = LicenseSet { home: Some(home.parse().unwrap()), ..set };
            apply(&mut ledger, &install_command(1, vec![set]));
            assert_eq!(collect(&ledger).count(), expected, "{home}");
        }
    }
}
