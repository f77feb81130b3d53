//! Which units go missing when contracts or maintenance end, and no other license set replaces them.

use std::collections::BTreeMap;

use crate::entitlement::{Date, LicenseSet, SetKind};
use crate::id::{FeatureId, SetName};
use crate::ledger::ExpiryKind;

/// Units that are missing after the last day of a contract or of maintenance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortfall {
    pub term: ExpiryKind,
    /// The last day with these units.
    pub last_day: Date,
    /// The sets whose term ends on that day.
    pub sets: Vec<SetName>,
    /// The missing units of each feature, and how many there were on the last day. After the end
    /// of maintenance, only engines that are built later miss them.
    pub missing: BTreeMap<KindAndFeature, (u64, u64)>,
}

/// A feature of all sets of one kind.
pub type KindAndFeature = (SetKind, FeatureId);

/// The units that all sets have together on a day. With [`ExpiryKind::Maintenance`], these are the units
/// for an engine that was built on that day.
#[must_use]
pub fn units_on(sets: &[LicenseSet], day: Date, term: ExpiryKind) -> BTreeMap<KindAndFeature, u64> {
    let running = sets.iter().filter(|set| {
        let is_maintained = term == ExpiryKind::Contract || day <= set.maintenance_until;
        (set.starts..=set.contract_end).contains(&day) && is_maintained
    });
    let mut units: BTreeMap<KindAndFeature, u64> = BTreeMap::new();
    for set in running {
        for line in &set.features {
            let sum = units.entry((set.kind, line.feature.clone())).or_default();
            *sum = sum.saturating_add(line.units);
        }
    }
    units
}

/// The shortfalls of `today`, and those of the next `days`. What has happened comes first, and each
/// missing unit is in one shortfall only. A term that ended more than `days` ago counts only if
/// nothing is left of the feature.
#[must_use]
pub fn shortfalls(sets: &[LicenseSet], today: Date, days: u64) -> Vec<Shortfall> {
    let mut ends: Vec<(Date, ExpiryKind)> =
        sets.iter().flat_map(ExpiryKind::end_dates).map(|(term, end)| (end, term)).collect();
    // Contracts come before maintenance that ends on the same day, and the newest past end before
    // older ones.
    ends.sort_unstable_by_key(|(end, term)| (*end, *term == ExpiryKind::Maintenance));
    ends.dedup();
    let (mut past, future): (Vec<_>, Vec<_>) = ends.into_iter().partition(|(end, _)| *end < today);
    past.sort_by_key(|(end, _)| std::cmp::Reverse(*end));
    // What earlier shortfalls lack on the same day.
    let mut known: (Date, BTreeMap<KindAndFeature, u64>) = (today, BTreeMap::new());
    let past = past.into_iter().map(|(end, term)| (end, term, today));
    let soon = |end: Date| today.days_since_epoch().abs_diff(end.days_since_epoch()) <= days;
    let future = future.into_iter().filter(|(end, _)| soon(*end));
    let future = future.filter_map(|(end, term)| Some((end, term, next_day(end)?)));
    let mut shortfalls = Vec::new();
    for (last_day, term, then) in past.chain(future) {
        let (had, has) = (units_on(sets, last_day, term), units_on(sets, then, term));
        if known.0 != then {
            known = (then, BTreeMap::new());
        }
        let mut missing = BTreeMap::new();
        for (feature, units) in had {
            let left = has.get(&feature).copied().unwrap_or(0);
            let reported = known.1.entry(feature.clone()).or_default();
            let lacks = units.saturating_sub(left).saturating_sub(*reported);
            let is_gone = term == ExpiryKind::Contract && left == 0 && last_day < today;
            if lacks > 0 && (soon(last_day) || is_gone) {
                *reported += lacks;
                missing.insert(feature, (lacks, units));
            }
        }
        if !missing.is_empty() {
            let ending =
                sets.iter().filter(|set| ExpiryKind::end_dates(set).contains(&(term, last_day)));
            let sets = ending.map(|set| set.name.clone()).collect();
            shortfalls.push(Shortfall { term, last_day, sets, missing });
        }
    }
    shortfalls
}

/// The day after `day`, unless the calendar ends.
#[must_use]
pub fn next_day(day: Date) -> Option<Date> {
    Date::from_unix_ms(i64::try_from(day.end_ms()).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ledger::tests::fixture::{date, production_set};

    fn between(starts: &str, end: &str, set: LicenseSet) -> LicenseSet {
        let (starts, end) = (date(starts), date(end));
        LicenseSet { starts, contract_end: end, maintenance_until: end, ..set }
    }

    /// The missing units of `cpa` on `today`, with the last day on which they were there.
    fn missing(sets: &[LicenseSet], today: &str) -> Vec<(String, u64, u64)> {
        let all = shortfalls(sets, date(today), 30).into_iter();
        let cpa = (SetKind::Production, "cpa".parse().unwrap());
        all.map(|it| (it.last_day.to_string(), it.missing[&cpa].0, it.missing[&cpa].1)).collect()
    }

    #[test]
    fn the_end_of_a_contract_is_a_shortfall_unless_another_set_replaces_its_units() {
        let old = between("2026-01-01", "2026-12-31", production_set("main-2026", &[("cpa", 200)]));
        let new = |units| {
            between("2027-01-01", "2027-12-31", production_set("main-2027", &[("cpa", units)]))
        };
        let isolated = [old.clone()];
        let end = |missing| vec![("2026-12-31".to_owned(), missing, 200)];
        assert_eq!(missing(&isolated, "2026-11-30"), []);
        assert_eq!(missing(&isolated, "2026-12-01"), end(200));
        assert_eq!(missing(&isolated, "2026-12-31"), end(200));
        assert_eq!(missing(&isolated, "2027-06-01"), end(200), "it does not stop once it happened");
        assert_eq!(missing(&[old.clone(), new(200)], "2026-12-20"), []);
        assert_eq!(missing(&[old.clone(), new(150)], "2026-12-20"), end(50));
        assert_eq!(missing(&[old.clone(), new(150)], "2027-01-20"), end(50));
        let renewed = [old, new(150)];
        assert_eq!(missing(&renewed, "2027-03-01"), [], "a smaller contract is normal then");
        let next = [("2027-12-31".to_owned(), 150, 150)];
        assert_eq!(missing(&renewed, "2027-12-20"), next);
    }

    #[test]
    fn the_same_missing_units_are_in_one_shortfall_only() {
        let sets = [
            between("2025-01-01", "2025-12-31", production_set("main-2025", &[("cpa", 200)])),
            between("2026-01-01", "2026-12-31", production_set("main-2026", &[("cpa", 200)])),
        ];
        assert_eq!(missing(&sets, "2027-01-10"), [("2026-12-31".to_owned(), 200, 200)]);
    }

    #[test]
    fn after_the_end_of_maintenance_only_later_engines_miss_units() {
        let set = between("2026-01-01", "2027-12-31", production_set("main", &[("cpa", 200)]));
        let sets = [LicenseSet { maintenance_until: date("2026-12-31"), ..set }];
        let all = shortfalls(&sets, date("2026-12-20"), 30);
        assert_eq!(all.len(), 1);
        assert_eq!((all[0].term, all[0].last_day), (ExpiryKind::Maintenance, date("2026-12-31")));
        assert_eq!(shortfalls(&sets, date("2027-03-01"), 30), []);
    }
}
