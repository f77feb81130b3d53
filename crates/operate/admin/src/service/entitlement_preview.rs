//! The dry run of an entitlement installation. An entitlement is the vendor's signed list of the
//! cluster's license sets.
//!
//! The `PreviewEntitlement` handler installs it in a copy of the ledger. This module compares the
//! two ledgers. It warns of lost license units, of unknown sites, of the day on which a cluster
//! without contact with its vendor stops granting, and of *placements* that stop applying. A
//! placement is the operators' setting for where a set is granted.

use std::collections::BTreeSet;

use leasehold_display::format_count;
use leasehold_health::Problem;
use leasehold_ledger::cloud::ContactState;
use leasehold_ledger::id::SetName;
use leasehold_ledger::shortfall::units_on;
use leasehold_ledger::{ExpiryKind, Ledger};
use leasehold_types::entitlement::{Date, LicenseSet};
use leasehold_wire::v1;

use crate::problems::licenses::terms;
use crate::problems::sets::unknown_sites;
use crate::service::sets;

/// Compares the ledger before and after an entitlement is installed.
pub(crate) fn build_preview(before: &Ledger, after: &Ledger) -> v1::PreviewEntitlementResponse {
    let old = installed_sets(before);
    let new = installed_sets(after);
    let mut warnings = Vec::new();
    if let Some(today) = after.today() {
        warnings.extend(reduction_warnings(old, new, today));
    }
    warnings.extend(terms(after, None).iter().map(Problem::message));
    warnings.extend(dropped_placement_warnings(before, new));
    warnings.extend(unknown_sites(after).iter().map(Problem::message));
    warnings.extend(no_contact_warning(after));
    v1::PreviewEntitlementResponse {
        serial: after.entitlement_serial().unwrap_or(0),
        before: sets::wire_sets(before),
        after: sets::wire_sets(after),
        warnings,
        preview: None,
    }
}

fn installed_sets(ledger: &Ledger) -> &[LicenseSet] {
    ledger.installed_entitlement().map_or(&[], |installed| &installed.entitlement.sets)
}

/// Warns of features that have fewer units today under the `new` sets than under the `old` ones.
fn reduction_warnings(old: &[LicenseSet], new: &[LicenseSet], today: Date) -> Vec<String> {
    let new_units = units_on(new, today, ExpiryKind::Contract);
    let old_units = units_on(old, today, ExpiryKind::Contract).into_iter();
    let warnings = old_units.filter_map(|((kind, feature), old_count)| {
        let new_count = new_units.get(&(kind, feature.clone())).copied().unwrap_or(0);
        let kind = sets::kind_suffix(kind);
        (new_count < old_count).then(|| {
            format!(
                "from today on, there are {new_count} units of {feature}{kind}, and not {old_count} as before"
            )
        })
    });
    warnings.collect()
}

/// Warns of sets that have a placement, but are missing from the new entitlement.
fn dropped_placement_warnings(before: &Ledger, new: &[LicenseSet]) -> Vec<String> {
    let new_names: BTreeSet<&SetName> = new.iter().map(|set| &set.name).collect();
    let dropped =
        installed_sets(before).iter().map(|set| &set.name).filter(|name| !new_names.contains(name));
    let placed = dropped.filter(|name| before.placement(name).is_some());
    let warnings = placed.map(|name| {
        format!(
            "the entitlement has no set {name}: what operators have set for it no longer applies"
        )
    });
    warnings.collect()
}

/// Says when the cluster stops granting, unless the vendor has answered it recently. The contract's
/// dates don't show that day.
fn no_contact_warning(ledger: &Ledger) -> Option<String> {
    let contact = ledger.contact_age(ledger.clock_ms());
    let has_contact =
        contact.state == ContactState::Current && ledger.cloud().last_reply_ms().is_some();
    if has_contact || contact.state == ContactState::NotCounted {
        return None;
    }
    let left_ms = contact.limit_ms.saturating_sub(contact.age_ms);
    let consequence = if contact.state == ContactState::Lapsed {
        "grants no new licenses, even with this entitlement".to_owned()
    } else {
        let days = format_count(left_ms.div_ceil(ledger.day_ms()), "day");
        let last_day = ledger.today().and_then(|today| {
            Date::from_unix_ms(today.start_ms().saturating_add(left_ms).try_into().ok()?)
        });
        let date = last_day.map(|day| format!(", around {day}")).unwrap_or_default();
        format!("stops granting licenses in {days}{date}")
    };
    let remedy = match ledger.cloud().enrollment() {
        Some(_) => "see `leasehold cloud status`",
        None => "run `leasehold cloud enroll`",
    };
    Some(format!(
        "without contact with its vendor, this cluster {consequence}: {remedy}, or ask the vendor \
         for an entitlement with more `contact_days`"
    ))
}

#[cfg(test)]
mod tests {
    use leasehold_ledger::command::Command;
    use leasehold_ledger::{HomeSetting, Placement};
    use leasehold_node::testing::ledgers::{
        apply, cluster_ledger, install_command, production_set,
    };

    use super::*;

    /// The warnings for an entitlement with these sets. The previous entitlement has one set, which
    /// operators have placed at site east.
    fn warnings(sets: Vec<LicenseSet>) -> String {
        let mut before = cluster_ledger(&["east"]);
        let old = production_set("main-2026", "2026-01-01", "2026-12-31", 200);
        apply(&mut before, &install_command(1, vec![old]));
        let at_east = Some(HomeSetting::At("east".parse().unwrap()));
        let placement = Placement { home: at_east, ..Placement::default() };
        let set = "main-2026".parse().unwrap();
        apply(&mut before, &Command::Place { set, after: 0, placement });
        let mut after = before.clone();
        apply(&mut after, &install_command(2, sets));
        build_preview(&before, &after).warnings.join("\n")
    }

    #[test]
    fn a_cluster_without_contact_learns_when_it_stops_granting() {
        let text = warnings(vec![production_set("main-2026", "2026-01-01", "2099-12-31", 200)]);
        assert!(text.contains("stops granting licenses in 60 days, around 2027-02-18"), "{text}");
    }

    #[test]
    fn a_renewal_shows_what_would_be_missing_and_what_no_longer_applies() {
        let old = || production_set("main-2026", "2026-01-01", "2026-12-31", 200);
        let new = || production_set("main-2027", "2027-01-01", "2027-12-31", 150);
        let text = warnings(vec![new()]);
        assert!(text.contains("there are 0 units of cpa, and not 200 as before"), "{text}");
        assert!(text.contains("no set main-2026: what operators have set for it"), "{text}");
        assert!(text.contains("set place main-2027 --like main-2026"), "{text}");

        let text = warnings(vec![old(), new()]);
        assert!(text.contains("11 days left. From then on, 50 of 200 units of cpa"), "{text}");
        assert!(!text.contains("as before") && !text.contains("no set main-2026"), "{text}");

        let misspelled = LicenseSet {
            kind: leasehold_types::entitlement::SetKind::Backup,
            covers: vec!["esat".parse().unwrap(), "east".parse().unwrap()],
            ..production_set("spare", "2026-01-01", "2027-12-31", 10)
        };
        let text = warnings(vec![
            production_set("main-2026", "2026-01-01", "2027-12-31", 200),
            misspelled,
        ]);
        assert_eq!(
            text.lines().next().unwrap(),
            "set spare names site esat, which has no nodes. The sites with nodes are: east. To cover another \
             site instead, run `leasehold set place spare --covers SITE --reason TEXT`"
        );
    }
}
