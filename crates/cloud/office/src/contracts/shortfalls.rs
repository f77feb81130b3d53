//! Finds what an order leaves behind or too small, for its preview. This module does no I/O.

use std::collections::BTreeSet;

use leasehold_types::entitlement::calendar::{RENEWAL_OVERLAP_DAYS_MAX, UnitCalendar};
use leasehold_types::entitlement::{Date, LicenseSet, SetKind};
use leasehold_types::names::SetName;

pub(crate) fn shortfalls(before: &[LicenseSet], after: &[LicenseSet], today: Date) -> Vec<String> {
    [left_behind, smaller_backup, past_maintenance].map(|find| find(before, after, today)).concat()
}

/// Returns one line for each feature whose backup units fall further behind its production units.
fn smaller_backup(before: &[LicenseSet], after: &[LicenseSet], today: Date) -> Vec<String> {
    let [old, new] = [before, after].map(UnitCalendar::new);
    let spares = Vec::from_iter(after.iter().filter(|set| set.kind == SetKind::Backup));
    let bought = new.features().filter(|(kind, _)| *kind == SetKind::Production);
    let first_shortfall = |bought @ (_, feature)| {
        let spare = (SetKind::Backup, feature);
        let missing = |calendar: &UnitCalendar<'_>, day| {
            calendar.units(bought, day).saturating_sub(calendar.units(spare, day))
        };
        let periods = [bought, spare].into_iter().flat_map(|key| old.periods(&new, key, today));
        let day = BTreeSet::from_iter(periods.map(|(from, _)| from)).into_iter().find(|day| {
            spares.iter().any(|set| set.is_in_force(*day))
                && missing(&new, *day) > missing(&old, *day).max(missing(&old, today))
        })?;
        let [bought, spare] = [bought, spare].map(|key| new.units(key, day));
        Some(format!("from {day}, {feature} has {bought} units, but only {spare} backup units"))
    };
    bought.filter_map(first_shortfall).collect()
}

/// Returns one line for each set that the order gives a day of maintenance in the past.
fn past_maintenance(before: &[LicenseSet], after: &[LicenseSet], today: Date) -> Vec<String> {
    let is_new = |set: &&LicenseSet| {
        !before.iter().any(|old| {
            old.maintenance_until == set.maintenance_until
                && old.contract_name() == set.contract_name()
        })
    };
    let past =
        after.iter().filter(|set| set.maintenance_until < today && today <= set.contract_end);
    let describe = |LicenseSet { name, maintenance_until, .. }: &LicenseSet| {
        format!(
            "maintenance of {name} ended on {maintenance_until}: engines built later get no \
             licenses from that set"
        )
    };
    past.filter(is_new).map(describe).collect()
}

/// Returns one line for each set, and each maintenance, that ends before what the order renews.
fn left_behind(before: &[LicenseSet], after: &[LicenseSet], today: Date) -> Vec<String> {
    let [old, new] = [before, after].map(UnitCalendar::new);
    let changed = || after.iter().filter(|set| !before.contains(set));
    let old_ends: BTreeSet<SetName> = old.contract_ends(today).into_values().flatten().collect();
    let was_ending: Vec<_> = before.iter().filter(|set| old_ends.contains(&set.name)).collect();
    let renewed: Vec<_> =
        changed().filter(|set| was_ending.iter().any(|ending| continues(ending, set))).collect();
    let renewed_until = renewed.iter().map(|set| set.contract_end).max();
    let has_longer_maintenance = |set: &&LicenseSet| {
        before
            .iter()
            .any(|old| old.name == set.name && old.maintenance_until < set.maintenance_until)
    };
    let maintained = changed().filter(has_longer_maintenance).map(|set| set.maintenance_until);
    let maintained_until = maintained.max().max(renewed_until);

    // A set that ended well before those that are renewed, such as a trial, is not expected back.
    let renewed_ends = was_ending
        .iter()
        .filter(|ending| renewed.iter().any(|set| continues(ending, set)))
        .map(|ending| ending.contract_end);
    let first_day = renewed_ends.fold(today, Date::min);
    let is_recent = |day: Date| day.days_until(first_day) <= RENEWAL_OVERLAP_DAYS_MAX;
    let mut lines = Vec::new();
    for (last_day, names) in new.contract_ends(today) {
        let Some(until) = renewed_until.filter(|until| last_day < *until) else { break };
        let verb = if last_day < today { "ended" } else { "ends" };
        let is_left = |name: &&SetName| {
            let mut named = after.iter().filter(|set| set.name == **name);
            is_recent(last_day) && named.any(|set| before.contains(set) && !is_renewed(set, after))
        };
        lines.extend(names.iter().filter(is_left).map(|name| {
            format!("set {name} stays behind: it {verb} on {last_day}, and the renewal on {until}")
        }));
    }
    for (last_day, names) in new.maintenance_ends() {
        let open = after.iter().filter(|set| set.contract_end >= today);
        let left =
            open.filter(|set| names.contains(&set.name) && Some(last_day) < maintained_until);
        lines.extend(left.map(|set| {
            format!(
                "maintenance of {} stays behind: engines built after {last_day} get no licenses \
                 from that set",
                set.name
            )
        }));
    }
    lines
}

/// Whether `next` extends `ending`, or follows it under any name.
fn continues(ending: &LicenseSet, next: &LicenseSet) -> bool {
    let follows = || {
        next.starts.days_until(ending.contract_end) < RENEWAL_OVERLAP_DAYS_MAX
            && ending.feature_keys().any(|key| next.feature_keys().any(|other| other == key))
    };
    ending.contract_end < next.contract_end
        && (ending.contract_name() == next.contract_name() || follows())
}

/// Whether the set's contract has a later term, even after a gap.
fn is_renewed(set: &LicenseSet, sets: &[LicenseSet]) -> bool {
    sets.iter()
        .any(|later| later.starts > set.starts && later.contract_name() == set.contract_name())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contracts::effects::tests::license_set;
    use crate::contracts::issuer::{OrderChange, apply_order};

    const THIS_YEAR: (&str, &str) = ("2026-01-01", "2026-12-31");
    const NEXT_YEAR: (&str, &str) = ("2027-01-01", "2027-12-31");

    fn sold_sets() -> Vec<LicenseSet> {
        vec![
            license_set("main", THIS_YEAR, &[("asr", 90)]),
            LicenseSet { kind: SetKind::Backup, ..license_set("spare", THIS_YEAR, &[("asr", 90)]) },
            license_set("trial", ("2026-10-01", "2026-10-15"), &[("tts", 5)]),
            license_set("long", ("2026-01-01", "2030-12-31"), &[("cpa", 5)]),
        ]
    }

    #[test]
    fn a_renewal_names_the_sets_and_the_maintenance_that_stay_behind() {
        let day = NEXT_YEAR.1.parse().ok();
        let main = || "main".parse().unwrap();
        let renew = |contract_end, maintenance_until| OrderChange::Renew {
            set: main(),
            contract_end,
            maintenance_until,
        };
        let put = |name, term| OrderChange::Put(license_set(name, term, &[("asr", 90)]));
        let spare = "set spare stays behind: it ends on 2026-12-31, and the renewal on 2027-12-31";
        let maintenance = "maintenance of main stays behind: engines built after 2026-12-31 get no \
                           licenses from that set";
        let more = OrderChange::Units { set: main(), feature: "asr".parse().unwrap(), delta: 1 };
        for (change, expected) in [
            (renew(day, day), vec![spare]),
            (renew(day, None), vec![spare, maintenance]),
            (put("main", NEXT_YEAR), vec![spare]),
            (put("main", ("2027-01-05", NEXT_YEAR.1)), vec![spare]),
            (put("next", NEXT_YEAR), vec![spare]),
            (put("addition", ("2026-06-01", NEXT_YEAR.1)), vec![]),
            (more, vec![]),
        ] {
            let (before, today) = (sold_sets(), "2026-12-01".parse().unwrap());
            let after = apply_order(&before, std::slice::from_ref(&change), today).unwrap();
            assert_eq!(left_behind(&before, &after, today), expected, "{change:?}");
        }
    }

    #[test]
    fn a_backup_set_that_has_become_too_small_and_past_maintenance_are_named() {
        let units = |set: &str| OrderChange::Units {
            set: set.parse().unwrap(),
            feature: "asr".parse().unwrap(),
            delta: 10,
        };
        let typo = OrderChange::Put(LicenseSet {
            maintenance_until: "2020-12-31".parse().unwrap(),
            ..license_set("long", ("2026-01-01", "2030-12-31"), &[("cpa", 5)])
        });
        for (changes, expected) in [
            (vec![units("main")], "from 2026-12-01, asr has 100 units, but only 90 backup units"),
            (vec![units("main"), units("spare")], ""),
            (
                vec![typo],
                "maintenance of long ended on 2020-12-31: engines built later get no licenses from that set",
            ),
        ] {
            let (before, today) = (sold_sets(), "2026-12-01".parse().unwrap());
            let after = apply_order(&before, &changes, today).unwrap();
            assert_eq!(shortfalls(&before, &after, today).concat(), expected);
        }
    }
}
