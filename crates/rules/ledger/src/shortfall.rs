//! Finds gaps in license coverage, for expiry warnings: the units that go missing when a license
//! set expires and no other set replaces them.
//!
//! A license set has two *terms* (periods of validity), and `ExpiryKind` says which one is meant.
//! After the end of its contract, it grants nothing. After the end of its maintenance, it grants
//! nothing to an engine (a client program) that was built after that day.

use std::collections::BTreeMap;

use leasehold_types::entitlement::{Date, LicenseSet, SetKind};

use crate::ExpiryKind;
use crate::id::{FeatureId, SetName};

/// Units that are missing after the last day of a contract or of maintenance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortfall {
    pub term: ExpiryKind,
    /// The last day with these units.
    pub last_day: Date,
    /// The sets whose term ends on that day.
    pub sets: Vec<SetName>,
    /// For each feature: (missing units, units on the last day). After the end of maintenance, the
    /// units are missing only for engines that are built later.
    pub missing: BTreeMap<KindAndFeature, (u64, u64)>,
}

/// The key by which units are summed: a feature, over all production sets or all backup sets
/// (standby licenses for outages).
pub type KindAndFeature = (SetKind, FeatureId);

/// The units that all sets have together on a day. With [`ExpiryKind::Maintenance`], these are the
/// units for an engine that was built on that day.
#[must_use]
pub fn units_on(sets: &[LicenseSet], day: Date, term: ExpiryKind) -> BTreeMap<KindAndFeature, u64> {
    let running = sets.iter().filter(|set| {
        let is_maintained = term == ExpiryKind::Contract || day <= set.maintenance_until;
        set.is_in_force(day) && is_maintained
    });
    let mut units: BTreeMap<KindAndFeature, u64> = BTreeMap::new();
    for set in running {
        for entitled in &set.features {
            let sum = units.entry((set.kind, entitled.feature.clone())).or_default();
            *sum = sum.saturating_add(entitled.units);
        }
    }
    units
}

/// The shortfalls that exist `today`, followed by those that begin within the next `days`. Each
/// missing unit is in one shortfall only. A term that ended more than `days` ago is no longer
/// reported, with one exception: an ended contract is reported for as long as no production set is in
/// force. Beside a running contract, it was a trial or an add-on.
///
/// For example, `days` is 30, and a contract for 200 units ends on December 31. If a contract for
/// 150 units follows it, a shortfall of 50 is reported from December 1 to January 30. If none
/// follows, a shortfall of 200 is reported from December 1 on.
#[must_use]
pub fn shortfalls(sets: &[LicenseSet], today: Date, days: u64) -> Vec<Shortfall> {
    let mut ends: Vec<(Date, ExpiryKind)> =
        sets.iter().flat_map(ExpiryKind::end_dates).map(|(term, end)| (end, term)).collect();
    // A missing unit is attributed to the first end that explains it, so the order matters. On the
    // same day, contracts come before maintenance, because they affect all engines.
    ends.sort_unstable_by_key(|(end, term)| (*end, *term == ExpiryKind::Maintenance));
    ends.dedup();
    let (mut past, future): (Vec<_>, Vec<_>) = ends.into_iter().partition(|(end, _)| *end < today);
    // Among past ends, the most recent one comes first.
    past.sort_by_key(|(end, _)| std::cmp::Reverse(*end));

    // The units on a term's last day are compared with those on a later day: today if the term has
    // ended, and otherwise the day after its end.
    let past_comparisons = past.into_iter().map(|(end, term)| (end, term, today));
    let is_near_today =
        |end: Date| today.days_since_epoch().abs_diff(end.days_since_epoch()) <= days;
    let near_future = future.into_iter().filter(|(end, _)| is_near_today(*end));
    let future_comparisons =
        near_future.filter_map(|(end, term)| Some((end, term, end.add_days(1)?)));

    let has_contract =
        sets.iter().any(|set| set.kind == SetKind::Production && set.is_in_force(today));
    // The units that earlier shortfalls already report as missing on `reported_day`. Comparisons
    // with the same `later_day` are adjacent, and could find the same missing units. So the sum
    // is kept until `later_day` changes.
    let mut reported_day = today;
    let mut reported_units: BTreeMap<KindAndFeature, u64> = BTreeMap::new();
    let mut shortfalls = Vec::new();
    for (last_day, term, later_day) in past_comparisons.chain(future_comparisons) {
        let units_before = units_on(sets, last_day, term);
        let units_after = units_on(sets, later_day, term);
        if reported_day != later_day {
            reported_day = later_day;
            reported_units.clear();
        }
        let mut missing = BTreeMap::new();
        for (feature, units) in units_before {
            let remaining = units_after.get(&feature).copied().unwrap_or(0);
            let reported = reported_units.entry(feature.clone()).or_default();
            let missing_units = units.saturating_sub(remaining).saturating_sub(*reported);
            let is_gone =
                term == ExpiryKind::Contract && remaining == 0 && last_day < today && !has_contract;
            if missing_units > 0 && (is_near_today(last_day) || is_gone) {
                *reported += missing_units;
                missing.insert(feature, (missing_units, units));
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fixture::{date, production_set};

    fn between(starts: &str, end: &str, set: LicenseSet) -> LicenseSet {
        let starts = date(starts);
        let end = date(end);
        LicenseSet { starts, contract_end: end, maintenance_until: end, ..set }
    }

    /// The shortfalls of `cpa` on `today`, as (last day, missing units, units on the last day).
    fn missing(sets: &[LicenseSet], today: &str) -> Vec<(String, u64, u64)> {
        let cpa = (SetKind::Production, "cpa".parse().unwrap());
        let to_row = |shortfall: Shortfall| {
            let (missing_units, units_before) = shortfall.missing[&cpa];
            (shortfall.last_day.to_string(), missing_units, units_before)
        };
        shortfalls(sets, date(today), 30).into_iter().map(to_row).collect()
    }

    #[test]
    fn the_end_of_a_contract_is_a_shortfall_unless_another_set_replaces_its_units() {
        let old = between("2026-01-01", "2026-12-31", production_set("main-2026", &[("cpa", 200)]));
        let successor = |units| {
            between("2027-01-01", "2027-12-31", production_set("main-2027", &[("cpa", units)]))
        };
        let only_old = [old.clone()];
        let end = |missing| vec![("2026-12-31".to_owned(), missing, 200)];
        assert_eq!(missing(&only_old, "2026-11-30"), []);
        assert_eq!(missing(&only_old, "2026-12-01"), end(200));
        assert_eq!(missing(&only_old, "2026-12-31"), end(200));
        assert_eq!(missing(&only_old, "2027-06-01"), end(200), "it does not stop once it happened");
        assert_eq!(missing(&[old.clone(), successor(200)], "2026-12-20"), []);
        assert_eq!(missing(&[old.clone(), successor(150)], "2026-12-20"), end(50));
        assert_eq!(missing(&[old.clone(), successor(150)], "2027-01-20"), end(50));
        let renewed = [old, successor(150)];
        assert_eq!(missing(&renewed, "2027-03-01"), [], "a smaller contract is normal then");
        let next = [("2027-12-31".to_owned(), 150, 150)];
        assert_eq!(missing(&renewed, "2027-12-20"), next);
    }

    #[test]
    fn a_trial_that_was_not_bought_is_forgotten() {
        let sets = [
            production_set("main", &[("tts.emma", 200)]),
            between("2026-01-01", "2026-01-31", production_set("trial", &[("cpa", 5)])),
        ];
        assert_eq!(
            [missing(&sets, "2026-02-10").len(), missing(&sets, "2026-05-10").len()],
            [1, 0]
        );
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
        let reported = shortfalls(&sets, date("2026-12-20"), 30);
        assert_eq!(reported.len(), 1);
        assert_eq!(
            (reported[0].term, reported[0].last_day),
            (ExpiryKind::Maintenance, date("2026-12-31"))
        );
        assert_eq!(shortfalls(&sets, date("2027-03-01"), 30), []);
    }
}
