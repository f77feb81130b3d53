//! Settings that silently keep units from callers: names of sites that no node has, autonomies that
//! nobody has asked for or that no backup set makes up for, and delays of backup sets.

use std::collections::BTreeSet;

use leasehold_analysis::loss::is_activated_manually;
use leasehold_display::format_duration;
use leasehold_health::{Kind, Problem};
use leasehold_ledger::id::{FeatureId, SetName, SiteName};
use leasehold_ledger::{ContractPhase, Ledger, SetRecord};
use leasehold_types::entitlement::{ANY_SITE, SetKind};

pub(super) fn collect(ledger: &Ledger) -> impl Iterator<Item = Problem> {
    let implied = ledger.sets_with_implied_autonomy().map(|set| {
        let cause = format!(
            "set {set} has an autonomy of 15 minutes that nobody has asked for, so a dead node's calls can't take \
             their units along"
        );
        let advice = format!("Run `leasehold set place {set} --autonomy 0s --reason TEXT`, or keep it with `--autonomy 15m`");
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
    let uncovered =
        ledger.sets().iter().filter_map(|(name, set)| uncovered_autonomy(ledger, name, set));
    unknown_sites(ledger)
        .into_iter()
        .chain(implied)
        .chain(uncovered)
        .chain(delayed)
        .chain(of_tenants)
}

/// Any node may hold all units of a set without a home. If it dies, only backup sets serve until the autonomy ends.
fn uncovered_autonomy(ledger: &Ledger, name: &SetName, set: &SetRecord) -> Option<Problem> {
    if set.home.is_some() || set.autonomy_ms == 0 || set.contract != ContractPhase::Running {
        return None;
    }
    let pools = || ledger.pools().values().map(|pool| &pool.spec);
    let backup_units = |site: &SiteName, feature: &FeatureId| -> u64 {
        let starts = |backup: &SetName| {
            !is_activated_manually(ledger, backup)
                && ledger.sets().get(backup).is_some_and(|backup| {
                    backup.is_backup_for(site) && backup.contract == ContractPhase::Running
                })
        };
        let backups = pools().filter(|pool| pool.feature == *feature && starts(&pool.set));
        backups.map(|pool| pool.entitled.get()).sum()
    };
    let (site, feature) = pools().filter(|pool| pool.set == *name).find_map(|pool| {
        let mut sites = ledger.sites().map(|(site, _)| site);
        let site = sites.find(|site| backup_units(site, &pool.feature) < pool.entitled.get())?;
        Some((site, &pool.feature))
    })?;
    let cause = format!(
        "if a node of site {site} dies, its units of set {name} are missing for {}, and the backup sets can't replace \
         all of {feature}",
        format_duration(set.autonomy_ms)
    );
    let advice = format!(
        "Ask the vendor for backup units, or run `leasehold set place {name} --autonomy 0s --reason TEXT`"
    );
    Some(Problem::new(Kind::SetNotPlaced, cause, advice).of_set(name))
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
    use leasehold_ledger::Placement;
    use leasehold_ledger::command::Command;
    use leasehold_ledger::testing::fixture;
    use leasehold_node::testing::ledgers::{
        apply, cluster_ledger, install_command, production_set,
    };
    use leasehold_types::entitlement::LicenseSet;

    use super::*;

    #[test]
    fn an_autonomy_without_a_home_needs_a_backup_set_as_large() {
        for (backup_units, expected) in [(200, 0), (199, 1)] {
            let set = |name, units| production_set(name, "2026-01-01", "2099-12-31", units);
            let spare = fixture::backup_for("east", set("spare", backup_units));
            let mut ledger =
                fixture::bootstrapped_ledger(&[(1, "east")], vec![set("main", 200), spare]);
            fixture::open_next_lease(&mut ledger, 1, 1);
            let placement = Placement { autonomy_ms: Some(900_000), ..Placement::default() };
            let place = Command::Place { set: "main".parse().unwrap(), after: 0, placement };
            apply(&mut ledger, &fixture::as_order(place));
            assert_eq!(collect(&ledger).count(), expected);
        }
    }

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
