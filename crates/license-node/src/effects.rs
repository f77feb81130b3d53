//! Diffs the license sets of a customer before and after an order. A license set is a named bundle
//! of features, each with a number of units (concurrent uses), that is valid between two dates.
//!
//! `license-node order place` shows the diff before it stores the order: which units are gained or
//! lost on which days, which other terms change, and which feature names look like typos.
//! [`crate::issuer`] computes the new sets. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use leasehold_types::entitlement::{Date, LicenseSet, SetKind};
use leasehold_types::names::FeatureId;

use crate::calendar::{add_days, days_between};
use crate::issuer::{are_related, order_name};
use crate::written_sets::AutonomySeconds;

/// A gain or loss of units of one feature, on the days `from` to `to` (both inclusive).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnitChange {
    kind: SetKind,
    feature: FeatureId,
    before: u64,
    after: u64,
    from: Date,
    to: Date,
}

impl UnitChange {
    pub(crate) fn is_loss(&self) -> bool {
        self.after < self.before
    }
}

impl fmt::Display for UnitChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, feature, before, after, from, to } = self;
        let verb = if after > before { "gains" } else { "loses" };
        let backup = if *kind == SetKind::Backup { "backup " } else { "" };
        write!(f, "{verb}  {backup}{feature}: {before} → {after} units, {from} to {to}")
    }
}

/// Returns the gains and losses from `today` on, sorted by kind of set, feature and date.
///
/// The calendar is cut into periods in which no set starts or ends, and the units before and after
/// the order are compared once for each period. Adjacent periods with the same change are merged.
///
/// For example, on 2026-06-30 an order replaces 200 units that end on 2026-12-31 by 500 units that
/// end on 2027-12-31:
///
/// | period | before | after | result |
/// |---|--:|--:|---|
/// | 2026-06-30 to 2026-12-31 | 200 | 500 | gains 200 → 500 |
/// | 2027-01-01 to 2027-12-31 | 0 | 500 | gains 0 → 500 |
/// | from 2028-01-01 | 0 | 0 | not listed |
pub(crate) fn unit_changes(
    sets_before: &[LicenseSet],
    sets_after: &[LicenseSet],
    today: Date,
) -> Vec<UnitChange> {
    let all_sets = || sets_before.iter().chain(sets_after);
    let [units_before, units_after] = [sets_before, sets_after].map(UnitIndex::new);
    let features: BTreeSet<_> =
        units_before.0.keys().chain(units_after.0.keys()).copied().collect();
    // Units only change on the first day of a set, or on the day after its last day.
    let boundaries = all_sets().flat_map(|set| [Some(set.starts), add_days(set.contract_end, 1)]);
    let future_boundaries: BTreeSet<Date> =
        boundaries.flatten().filter(|day| *day > today).collect();
    let period_starts: Vec<Date> = std::iter::once(today).chain(future_boundaries).collect();

    let mut changes: Vec<UnitChange> = Vec::new();
    for (kind, feature) in features {
        for (index, from) in period_starts.iter().copied().enumerate() {
            let before = units_before.on_day(kind, feature, from);
            let after = units_after.on_day(kind, feature, from);
            if before == after {
                continue;
            }
            let next_start = period_starts.get(index + 1);
            let to = next_start.and_then(|next| add_days(*next, -1)).unwrap_or(from);
            if let Some(previous) = changes.last_mut()
                && (previous.kind, &previous.feature) == (kind, feature)
                && (previous.before, previous.after) == (before, after)
                && add_days(previous.to, 1) == Some(from)
            {
                // The previous period has the same change, so one line describes both.
                previous.to = to;
            } else {
                let feature = feature.clone();
                changes.push(UnitChange { kind, feature, before, after, from, to });
            }
        }
    }
    changes
}

/// Returns one line for each thing that the customer loses at a renewal: units, or the days between
/// the two terms. [`unit_changes`] shows only gains there, because nothing was sold for those days.
pub(crate) fn renewal_losses(
    before: &[LicenseSet],
    after: &[LicenseSet],
    today: Date,
) -> Vec<String> {
    let [units_before, units_after] = [before, after].map(UnitIndex::new);
    let mut lines = BTreeSet::new();
    for renewal in after.iter().filter(|set| !before.contains(set)) {
        let first_day = renewal.starts.max(today);
        let is_running = |old: &LicenseSet| {
            old.name == renewal.name && (old.starts..=old.contract_end).contains(&today)
        };
        if before.iter().any(is_running) {
            continue;
        }
        // The order may have replaced a set that has ended, so those are taken from `before`.
        let ended =
            before.iter().filter(|set| set.contract_end < today).map(|set| (set, &units_before));
        let open =
            after.iter().filter(|set| set.contract_end >= today).map(|set| (set, &units_after));
        let previous = ended
            .chain(open)
            .filter(|(set, _)| set.contract_end < first_day && are_related(set, renewal))
            .max_by_key(|(set, _)| (order_name(set) == order_name(renewal), set.contract_end));
        let Some((previous, previous_units)) = previous else { continue };
        let LicenseSet { name, kind, contract_end: last_day, .. } = previous;
        for feature in previous.features.iter().map(|line| &line.feature) {
            let change = UnitChange {
                kind: *kind,
                feature: feature.clone(),
                before: previous_units.on_day(*kind, feature, *last_day),
                after: units_after.on_day(*kind, feature, first_day),
                from: first_day,
                to: renewal.contract_end,
            };
            let is_listed = units_before.on_day(*kind, feature, first_day) >= change.before;
            if change.is_loss() && !is_listed {
                lines.insert(format!("{change}, compared with {last_day}"));
            }
        }
        if *last_day >= today && days_between(*last_day, first_day) > 1 {
            lines.insert(format!(
                "gap    {name} ends on {last_day}, and its renewal starts on {first_day}"
            ));
        }
    }
    lines.into_iter().collect()
}

/// The sets that have each feature, with their units. Losses are computed under the write lock,
/// which a scan of all sets for each feature and period would hold for too long.
struct UnitIndex<'a>(BTreeMap<(SetKind, &'a FeatureId), Vec<(&'a LicenseSet, u64)>>);

impl<'a> UnitIndex<'a> {
    fn new(sets: &'a [LicenseSet]) -> Self {
        let mut index = BTreeMap::<_, Vec<_>>::new();
        for set in sets {
            for line in &set.features {
                index.entry((set.kind, &line.feature)).or_default().push((set, line.units));
            }
        }
        Self(index)
    }

    /// Sums the units of a feature over all sets of this kind that are in force on `day`.
    fn on_day(&self, kind: SetKind, feature: &'a FeatureId, day: Date) -> u64 {
        let sets = self.0.get(&(kind, feature)).into_iter().flatten();
        let in_force = sets.filter(|(set, _)| set.starts <= day && day <= set.contract_end);
        in_force.map(|(_, units)| units).sum()
    }
}

/// Returns one line for each change, other than units, of a set that the order changes or
/// renews. These terms are compared:
///
/// * the home site that the set is for ("floating" if the set is for all sites),
/// * for a backup set, the sites whose outage activates it (`covers`),
/// * the autonomy, which is how long an isolated site may keep granting the set's units,
/// * the last day of software maintenance.
pub(crate) fn describe_other_changes(before: &[LicenseSet], after: &[LicenseSet]) -> Vec<String> {
    let mut changes = Vec::new();
    for new in after {
        let is_renewed =
            |old: &&LicenseSet| old.starts < new.starts && order_name(old) == order_name(new);
        let renewed = || before.iter().filter(is_renewed).max_by_key(|old| old.starts);
        let same = before.iter().find(|old| old.name == new.name);
        let Some(old) = same.or_else(renewed) else { continue };
        let home = |set: &LicenseSet| match &set.home {
            Some(site) => format!("at home in {site}"),
            None => "floating".to_owned(),
        };
        let covers = |set: &LicenseSet| {
            set.covers.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
        };
        let autonomy = |set: &LicenseSet| AutonomySeconds(set.autonomy_s.unwrap_or(0)).to_string();
        let terms = [
            ("", home(old), home(new)),
            ("covers ", covers(old), covers(new)),
            ("autonomy in seconds ", autonomy(old), autonomy(new)),
            (
                "maintenance until ",
                old.maintenance_until.to_string(),
                new.maintenance_until.to_string(),
            ),
        ];
        for (label, old_value, new_value) in terms {
            if old_value != new_value {
                changes.push(format!("{}: {label}{old_value} → {new_value}", new.name));
            }
        }
    }
    changes
}

/// Returns the ordered features that no customer has yet, each with the closest names among
/// `existing_features`. If a name is close, the new feature is probably a typo.
pub(crate) fn new_features(
    existing_features: &BTreeSet<FeatureId>,
    ordered_sets: &[LicenseSet],
) -> Vec<(FeatureId, Vec<FeatureId>)> {
    let ordered_features =
        ordered_sets.iter().flat_map(|set| set.features.iter().map(|entry| &entry.feature));
    let new_features: BTreeSet<&FeatureId> =
        ordered_features.filter(|feature| !existing_features.contains(*feature)).collect();
    let hints = new_features.iter().take(TYPO_SEARCHES_MAX);
    let mut hints = hints.map(|feature| closest_features(existing_features, feature));
    new_features
        .iter()
        .map(|&feature| (feature.clone(), hints.next().unwrap_or_default()))
        .collect()
}

/// Further new features are listed without similar names. To compare 1,000 new features with 1,000
/// existing ones would block a thread of the server for seconds.
const TYPO_SEARCHES_MAX: usize = 32;

/// Returns the candidates with the smallest edit distance to `feature`, or none if that distance
/// exceeds [`MAX_EDIT_DISTANCE`].
fn closest_features(candidates: &BTreeSet<FeatureId>, feature: &FeatureId) -> Vec<FeatureId> {
    let distance =
        |candidate: &FeatureId| strsim::damerau_levenshtein(candidate.as_str(), feature.as_str());
    let min_distance = candidates.iter().map(distance).min().unwrap_or(usize::MAX);
    if min_distance > MAX_EDIT_DISTANCE {
        return Vec::new();
    }
    candidates.iter().filter(|candidate| distance(candidate) == min_distance).cloned().collect()
}

/// The maximum number of typos between two similar names. A typo is a wrong, missing or extra
/// letter, or two swapped letters.
const MAX_EDIT_DISTANCE: usize = 2;

#[cfg(test)]
pub(crate) mod tests {
    use leasehold_types::entitlement::FeatureLine;

    use super::*;
    use crate::issuer::{OrderChange, apply_order};

    pub(crate) fn license_set(
        name: &str,
        (first_day, last_day): (&str, &str),
        features: &[(&str, u64)],
    ) -> LicenseSet {
        let line = |(feature, units): &(&str, u64)| FeatureLine {
            feature: feature.parse().unwrap(),
            units: *units,
        };
        LicenseSet {
            name: name.parse().unwrap(),
            kind: SetKind::Production,
            home: None,
            covers: Vec::new(),
            starts: first_day.parse().unwrap(),
            contract_end: last_day.parse().unwrap(),
            maintenance_until: last_day.parse().unwrap(),
            autonomy_s: None,
            features: features.iter().map(line).collect(),
        }
    }

    #[test]
    fn gains_and_losses_have_their_first_and_last_day() {
        let current =
            license_set("all", ("2026-01-01", "2026-12-31"), &[("cpa", 20), ("asr", 200)]);
        let next = license_set("next", ("2027-02-01", "2027-12-31"), &[("asr", 250)]);
        let renewed =
            license_set("all", ("2026-01-01", "2027-12-31"), &[("cpa", 20), ("asr", 500)]);
        // The sets before the order, the sets after it, and the expected lines.
        let rows: [(Vec<LicenseSet>, Vec<LicenseSet>, &[&str]); 4] = [
            (vec![current.clone()], vec![current.clone()], &[]),
            (
                vec![current.clone()],
                vec![current.clone(), next.clone()],
                &["gains  asr: 0 → 250 units, 2027-02-01 to 2027-12-31"],
            ),
            (
                vec![current.clone()],
                vec![renewed],
                &[
                    "gains  asr: 200 → 500 units, 2026-06-30 to 2026-12-31",
                    "gains  asr: 0 → 500 units, 2027-01-01 to 2027-12-31",
                    "gains  cpa: 0 → 20 units, 2027-01-01 to 2027-12-31",
                ],
            ),
            (
                vec![current, next],
                Vec::new(),
                &[
                    "loses  asr: 200 → 0 units, 2026-06-30 to 2026-12-31",
                    "loses  asr: 250 → 0 units, 2027-02-01 to 2027-12-31",
                    "loses  cpa: 20 → 0 units, 2026-06-30 to 2026-12-31",
                ],
            ),
        ];
        for (before, after, expected) in rows {
            let actual = unit_changes(&before, &after, "2026-06-30".parse().unwrap());
            let actual: Vec<String> = actual.iter().map(ToString::to_string).collect();
            assert_eq!(actual, expected);
        }
    }

    #[test]
    fn a_renewal_is_compared_with_the_term_before_it() {
        let old = license_set("all", ("2026-01-01", "2026-12-31"), &[("cpa", 20), ("asr", 200)]);
        let losses = |today: &str, starts, features| {
            let (before, today) = ([old.clone()], today.parse().unwrap());
            let order = [OrderChange::Put(license_set("all", (starts, "2027-12-31"), features))];
            renewal_losses(&before, &apply_order(&before, &order, today).unwrap(), today)
        };
        let expected = [
            "loses  asr: 200 → 150 units, 2027-01-01 to 2027-12-31, compared with 2026-12-31",
            "loses  cpa: 20 → 0 units, 2027-01-01 to 2027-12-31, compared with 2026-12-31",
        ];
        for today in ["2026-12-01", "2027-01-01"] {
            assert_eq!(losses(today, "2027-01-01", &[("asr", 150)]), expected, "{today}");
        }
        let more = &[("asr", 250), ("cpa", 20)];
        assert!(losses("2026-12-01", "2027-01-01", more).is_empty());
        let gap = "gap    all ends on 2026-12-31, and its renewal starts on 2027-01-04";
        assert_eq!(losses("2026-12-01", "2027-01-04", more), [gap]);
    }

    #[test]
    fn a_misspelled_feature_is_reported_with_the_closest_existing_name() {
        let existing = ["asr.tier1", "asr.tier2", "cpa"].map(|name| name.parse().unwrap());
        let ordered =
            license_set("all", ("2026-01-01", "2026-12-31"), &[("asr.teir1", 1), ("cpa", 1)]);
        let [(feature, similar)] = &new_features(&existing.into(), &[ordered])[..] else {
            panic!()
        };
        assert_eq!(feature.as_str(), "asr.teir1");
        assert!(similar.iter().map(FeatureId::as_str).eq(["asr.tier1"]), "{similar:?}");
    }
}
