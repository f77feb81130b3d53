//! Tells in the customer's terms what an order changes: which units are gained or lost, and from when
//! to when. This module reads and writes no files and no database.

use std::collections::BTreeSet;
use std::fmt;

use leasehold_types::entitlement::{Date, LicenseSet, SetKind};
use leasehold_types::names::FeatureId;

/// How the units of a feature change for some time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnitChange {
    kind: SetKind,
    feature: FeatureId,
    before: u64,
    after: u64,
    from: Date,
    to: Date,
}

impl fmt::Display for UnitChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, feature, before, after, from, to } = self;
        let verb = if after > before { "gains" } else { "loses" };
        let backup = if *kind == SetKind::Backup { "backup " } else { "" };
        write!(f, "{verb}  {backup}{feature}: {before} → {after} units, {from} to {to}")
    }
}

/// Returns what changes from `today` on, sorted by kind, feature and time.
pub(crate) fn unit_changes(
    before: &[LicenseSet],
    after: &[LicenseSet],
    today: Date,
) -> Vec<UnitChange> {
    let sets = || before.iter().chain(after);
    let features: BTreeSet<(SetKind, &FeatureId)> =
        sets().flat_map(|set| set.features.iter().map(|line| (set.kind, &line.feature))).collect();
    // Units only change on a day on which a set starts, or after its last day.
    let changes = sets().flat_map(|set| [Some(set.starts), add_days(set.contract_end, 1)]);
    let days: BTreeSet<Date> = changes.flatten().filter(|day| *day > today).collect();
    let days: Vec<Date> = std::iter::once(today).chain(days).collect();
    let mut effects: Vec<UnitChange> = Vec::new();
    for (kind, feature) in features {
        for (index, from) in days.iter().copied().enumerate() {
            let [before, after] =
                [before, after].map(|sets| units_on_day(sets, kind, feature, from));
            if before == after {
                continue;
            }
            let to = days.get(index + 1).and_then(|next| add_days(*next, -1)).unwrap_or(from);
            let is_continued = |last: &&mut UnitChange| {
                (last.kind, &last.feature, last.before, last.after)
                    == (kind, feature, before, after)
                    && add_days(last.to, 1) == Some(from)
            };
            match effects.last_mut().filter(is_continued) {
                Some(last) => last.to = to,
                None => {
                    effects.push(UnitChange {
                        kind,
                        feature: feature.clone(),
                        before,
                        after,
                        from,
                        to,
                    });
                }
            }
        }
    }
    effects
}

fn units_on_day(sets: &[LicenseSet], kind: SetKind, feature: &FeatureId, at: Date) -> u64 {
    let in_force =
        |set: &&LicenseSet| set.kind == kind && set.starts <= at && at <= set.contract_end;
    let lines = sets.iter().filter(in_force).flat_map(|set| &set.features);
    lines.filter(|line| line.feature == *feature).map(|line| line.units).sum()
}

/// Returns the sets whose other terms change, each with what changes.
pub(crate) fn describe_other_changes(before: &[LicenseSet], after: &[LicenseSet]) -> Vec<String> {
    let mut changes = Vec::new();
    for new in after {
        let Some(old) = before.iter().find(|old| old.name == new.name) else { continue };
        let place = |set: &LicenseSet| match &set.home {
            Some(home) => format!("at home in {home}"),
            None => "floating".to_owned(),
        };
        let covers = |set: &LicenseSet| {
            set.covers.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
        };
        let autonomy = |set: &LicenseSet| set.autonomy_s.unwrap_or(0).to_string();
        let terms = [
            ("", place(old), place(new)),
            ("covers ", covers(old), covers(new)),
            ("autonomy in seconds ", autonomy(old), autonomy(new)),
            (
                "maintenance until ",
                old.maintenance_until.to_string(),
                new.maintenance_until.to_string(),
            ),
        ];
        for (what, old, now) in terms.into_iter().filter(|(_, old, now)| old != now) {
            changes.push(format!("{}: {what}{old} → {now}", new.name));
        }
    }
    changes
}

/// Returns the features that no customer has yet, each with the most similar ones that some have. A misspelt
/// feature is found this way.
pub(crate) fn new_features(
    known: &BTreeSet<FeatureId>,
    ordered: &[LicenseSet],
) -> Vec<(FeatureId, Vec<FeatureId>)> {
    let ordered = ordered.iter().flat_map(|set| set.features.iter().map(|line| &line.feature));
    let new: BTreeSet<&FeatureId> = ordered.filter(|feature| !known.contains(*feature)).collect();
    let similar = |new: &FeatureId| {
        let edits = |known: &&FeatureId| strsim::damerau_levenshtein(known.as_str(), new.as_str());
        let least = known.iter().map(|known| edits(&known)).min().unwrap_or(usize::MAX);
        let is_similar = |known: &&FeatureId| least <= MAX_EDIT_DISTANCE && edits(known) == least;
        known.iter().filter(is_similar).cloned().collect()
    };
    new.into_iter().map(|feature| (feature.clone(), similar(feature))).collect()
}

/// How many typing errors two similar names differ by at most: a letter that is wrong, missing or too
/// much, or two that are swapped.
const MAX_EDIT_DISTANCE: usize = 2;

/// Returns the day that is so many days later.
fn add_days(day: Date, later: i64) -> Option<Date> {
    let days = i64::try_from(day.days_since_epoch()).ok()? + later;
    Date::from_unix_ms(days.checked_mul(86_400_000)?)
}

#[cfg(test)]
pub(crate) mod tests {
    use leasehold_types::entitlement::FeatureLine;

    use super::*;

    pub(crate) fn license_set(
        name: &str,
        dates: (&str, &str),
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
            starts: dates.0.parse().unwrap(),
            contract_end: dates.1.parse().unwrap(),
            maintenance_until: dates.1.parse().unwrap(),
            autonomy_s: None,
            features: features.iter().map(line).collect(),
        }
    }

    #[test]
    fn gains_and_losses_have_their_first_and_last_day() {
        let now = license_set("all", ("2026-01-01", "2026-12-31"), &[("cpa", 20), ("asr", 200)]);
        let next = license_set("next", ("2027-02-01", "2027-12-31"), &[("asr", 250)]);
        let renewed =
            license_set("all", ("2026-01-01", "2027-12-31"), &[("cpa", 20), ("asr", 500)]);
        let rows: [(Vec<LicenseSet>, Vec<LicenseSet>, &[&str]); 4] = [
            (vec![now.clone()], vec![now.clone()], &[]),
            (
                vec![now.clone()],
                vec![now.clone(), next.clone()],
                &["gains  asr: 0 → 250 units, 2027-02-01 to 2027-12-31"],
            ),
            (
                vec![now.clone()],
                vec![renewed],
                &[
                    "gains  asr: 200 → 500 units, 2026-06-30 to 2026-12-31",
                    "gains  asr: 0 → 500 units, 2027-01-01 to 2027-12-31",
                    "gains  cpa: 0 → 20 units, 2027-01-01 to 2027-12-31",
                ],
            ),
            (
                vec![now, next],
                Vec::new(),
                &[
                    "loses  asr: 200 → 0 units, 2026-06-30 to 2026-12-31",
                    "loses  asr: 250 → 0 units, 2027-02-01 to 2027-12-31",
                    "loses  cpa: 20 → 0 units, 2026-06-30 to 2026-12-31",
                ],
            ),
        ];
        for (before, after, expected) in rows {
            let found = unit_changes(&before, &after, "2026-06-30".parse().unwrap());
            let found: Vec<String> = found.iter().map(ToString::to_string).collect();
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn a_misspelt_feature_is_new_and_similar_to_the_right_one() {
        let known = ["asr.tier1", "asr.tier2", "cpa"].map(|name| name.parse().unwrap());
        let ordered =
            license_set("all", ("2026-01-01", "2026-12-31"), &[("asr.teir1", 1), ("cpa", 1)]);
        let [(feature, similar)] = &new_features(&known.into(), &[ordered])[..] else { panic!() };
        assert_eq!(feature.as_str(), "asr.teir1");
        assert!(similar.iter().map(FeatureId::as_str).eq(["asr.tier1"]), "{similar:?}");
    }
}
