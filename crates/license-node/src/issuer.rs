//! Computes how orders change license sets. This module reads and writes no files and no database.

use anyhow::{Context, bail};
use leasehold_types::entitlement::{Date, LicenseSet};
use leasehold_types::limits::NAME_BYTES_MAX;
use leasehold_types::names::{FeatureId, SetName};
use serde::{Deserialize, Serialize};

/// One of the changes that an order makes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum OrderChange {
    /// Adds a set, or replaces the one with the same name.
    Put(LicenseSet),
    Remove(SetName),
    /// Adds units of a feature, or removes some if `more` is negative.
    Units {
        set: SetName,
        feature: FeatureId,
        more: i64,
    },
    /// Changes when the contract and the maintenance of a set end. A date that is `None` stays as
    /// it is.
    Renew {
        set: SetName,
        contract_end: Option<Date>,
        maintenance_until: Option<Date>,
    },
}

/// For how many days a set stays after its successor has replaced it, because calls that began under
/// it may still run.
const REPLACED_SET_RETENTION_DAYS: u64 = 30;

/// Returns the license sets after an order with these changes.
///
/// An order may replace a set from a later day on. Until then, the current set stays. So both are in
/// the entitlement, and the later one has the date in its name: `production-2027-02-01`. A change of
/// `production` then applies to both.
pub(crate) fn apply_order(
    before: &[LicenseSet],
    changes: &[OrderChange],
    today: Date,
) -> anyhow::Result<Vec<LicenseSet>> {
    let mut sets = before.to_vec();
    for change in changes {
        apply_change(&mut sets, change, today)?;
    }
    let is_replaced = |old: &LicenseSet| {
        let ended_days =
            today.days_since_epoch().saturating_sub(old.contract_end.days_since_epoch());
        ended_days > REPLACED_SET_RETENTION_DAYS
            && sets.iter().any(|set| set.starts > old.starts && matches_order_name(set, &old.name))
    };
    let kept = sets.iter().filter(|set| !is_replaced(set)).cloned();
    Ok(kept.collect())
}

fn apply_change(
    sets: &mut Vec<LicenseSet>,
    change: &OrderChange,
    today: Date,
) -> anyhow::Result<()> {
    match change {
        OrderChange::Put(set) => upsert_set(sets, set, today),
        OrderChange::Remove(name) => {
            find_sets(sets, name)?;
            sets.retain(|set| !matches_order_name(set, name));
        }
        OrderChange::Units { set: name, feature, more } => {
            let mut found = find_sets(sets, name)?;
            if found.iter().any(|set| set.contract_end >= today) {
                found.retain(|set| set.contract_end >= today);
            }
            let lines = found.into_iter().flat_map(|set| &mut set.features);
            let lines: Vec<_> = lines.filter(|line| line.feature == *feature).collect();
            if lines.is_empty() {
                bail!("set {name} has no {feature}: order the whole set with --sets");
            }
            for line in lines {
                line.units = line.units.checked_add_signed(*more).with_context(|| {
                    format!("{feature} has {} units, so {more:+} is impossible", line.units)
                })?;
            }
        }
        OrderChange::Renew { set, contract_end, maintenance_until } => {
            let mut found = find_sets(sets, set)?;
            for set in &mut found {
                set.maintenance_until = maintenance_until.unwrap_or(set.maintenance_until);
            }
            if let Some(last) = found.into_iter().max_by_key(|set| set.starts) {
                last.contract_end = contract_end.unwrap_or(last.contract_end);
            }
        }
    }
    Ok(())
}

/// Adds a set. It replaces the sets with its name for the time from its first to its last day.
fn upsert_set(sets: &mut Vec<LicenseSet>, set: &LicenseSet, today: Date) {
    let mut new = set.clone();
    let is_same = |known: &LicenseSet| matches_order_name(known, &set.name);
    let current = sets
        .iter()
        .find(|known| is_same(known) && known.starts <= today && today <= known.contract_end);
    let day_before = Date::from_unix_ms(i64::try_from(set.starts.start_ms()).unwrap_or(0) - 1);
    match (current, day_before) {
        (Some(_), Some(day_before)) if set.starts > today => {
            new.name = successor_name(&set.name, set.starts);
            sets.retain(|known| !is_same(known) || known.starts < set.starts);
            for earlier in sets.iter_mut().filter(|known| is_same(known)) {
                earlier.contract_end = earlier.contract_end.min(day_before);
            }
        }
        (current, _) => {
            // The set in force keeps its name, so that clusters see a change and no other set.
            if let Some(current) = current.filter(|current| current.name != set.name) {
                (new.name, new.starts) = (current.name.clone(), current.starts);
            }
            let is_later = |known: &LicenseSet| known.starts > set.contract_end.max(today);
            sets.retain(|known| !is_same(known) || is_later(known));
        }
    }
    sets.push(new);
}

/// Whether orders mean this set when they say `name`.
fn matches_order_name(set: &LicenseSet, name: &SetName) -> bool {
    set.name == *name || set.name == successor_name(name, set.starts)
}

/// Returns the name of a set that replaces the set `name` from this day on. A very long name is cut,
/// so that there is room for the date.
fn successor_name(name: &SetName, starts: Date) -> SetName {
    let ending = format!("-{starts}");
    let room = name.as_str().len().min(NAME_BYTES_MAX - ending.len());
    let head = name.as_str()[..room].trim_end_matches('.');
    format!("{head}{ending}").parse().unwrap_or_else(|_| name.clone())
}

/// Returns the sets that orders mean when they say `name`. There is at least one.
fn find_sets<'a>(
    sets: &'a mut [LicenseSet],
    name: &SetName,
) -> anyhow::Result<Vec<&'a mut LicenseSet>> {
    if !sets.iter().any(|set| matches_order_name(set, name)) {
        let names: Vec<&str> = sets.iter().map(|set| set.name.as_str()).collect();
        bail!("there is no set {name}: there are [{}]", names.join(", "));
    }
    Ok(sets.iter_mut().filter(|set| matches_order_name(set, name)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::effects;

    fn day(text: &str) -> Date {
        text.parse().unwrap()
    }

    fn set(name: &str, units: u64) -> LicenseSet {
        effects::tests::license_set(name, ("2026-01-01", "2026-12-31"), &[("cpa", units)])
    }

    #[test]
    fn an_order_changes_only_the_sets_that_it_names() {
        let name = |name: &str| name.parse().unwrap();
        let units =
            |more| OrderChange::Units { set: name("all"), feature: "cpa".parse().unwrap(), more };
        let (today, later) = (day("2026-06-30"), day("2027-12-31"));
        let contract_end = Some(later);
        let renew = OrderChange::Renew { set: name("all"), contract_end, maintenance_until: None };
        let rows: Vec<(Vec<OrderChange>, Vec<LicenseSet>)> = vec![
            (vec![units(20)], vec![set("all", 30), set("spare", 1)]),
            (vec![units(-9), units(4)], vec![set("all", 5), set("spare", 1)]),
            (
                vec![OrderChange::Put(set("new", 2))],
                vec![set("all", 10), set("spare", 1), set("new", 2)],
            ),
            (vec![OrderChange::Put(set("all", 2))], vec![set("spare", 1), set("all", 2)]),
            (vec![OrderChange::Remove(name("spare"))], vec![set("all", 10)]),
            (
                vec![renew],
                vec![LicenseSet { contract_end: later, ..set("all", 10) }, set("spare", 1)],
            ),
        ];
        let before = [set("all", 10), set("spare", 1)];
        for (changes, after) in rows {
            assert_eq!(apply_order(&before, &changes, today).unwrap(), after, "{changes:?}");
        }
        let wrong = [
            (
                vec![OrderChange::Remove(name("other"))],
                "there is no set other: there are [all, spare]",
            ),
            (vec![units(-11)], "cpa has 10 units, so -11 is impossible"),
        ];
        for (changes, expected) in wrong {
            let error = apply_order(&before, &changes, today).unwrap_err().to_string();
            assert!(error.contains(expected), "{expected}: {error}");
        }
    }

    /// A renewal that is entered in December and starts in February.
    #[test]
    fn a_set_stays_in_force_until_its_successor_starts() {
        let today = day("2026-12-10");
        let from = |starts: &str, units| LicenseSet {
            starts: day(starts),
            contract_end: day("2027-12-31"),
            ..set("all", units)
        };
        let units = |sets: &[LicenseSet], at: &str| -> Vec<(String, u64)> {
            let at = day(at);
            let in_force = sets.iter().filter(|set| set.starts <= at && at <= set.contract_end);
            in_force.map(|set| (set.name.to_string(), set.features[0].units)).collect()
        };
        let named = |name: &str, units| vec![(name.to_owned(), units)];
        let current = LicenseSet { contract_end: day("2027-06-30"), ..set("all", 10) };
        let renewed =
            apply_order(&[current], &[OrderChange::Put(from("2027-02-01", 30))], today).unwrap();
        assert_eq!(units(&renewed, "2027-01-31"), named("all", 10));
        assert_eq!(units(&renewed, "2027-02-01"), named("all-2027-02-01", 30));

        // More units count before and after the renewal.
        let more = OrderChange::Units {
            set: "all".parse().unwrap(),
            feature: "cpa".parse().unwrap(),
            more: 5,
        };
        let more = apply_order(&renewed, &[more], today).unwrap();
        assert_eq!(units(&more, "2027-01-31"), named("all", 15));
        assert_eq!(units(&more, "2027-02-01"), named("all-2027-02-01", 35));

        // A corrected renewal replaces the first one, and today's set stays.
        let corrected =
            apply_order(&more, &[OrderChange::Put(from("2027-01-15", 40))], today).unwrap();
        assert_eq!(units(&corrected, "2027-01-14"), named("all", 15));
        assert_eq!(units(&corrected, "2027-02-01"), named("all-2027-01-15", 40));

        // In March, the set in force changes, and the one that ended long ago goes.
        let march =
            apply_order(&more, &[OrderChange::Put(from("2027-02-01", 50))], day("2027-03-10"));
        let march = march.unwrap();
        assert_eq!(units(&march, "2027-03-10"), named("all-2027-02-01", 50));
        assert_eq!(march.len(), 1);

        let removed =
            apply_order(&more, &[OrderChange::Remove("all".parse().unwrap())], today).unwrap();
        assert_eq!(removed, []);
    }
}
