//! Diffs the license sets of a customer before and after an order. A license set is a named bundle
//! of features, each with a number of units (concurrent uses), that is valid between two dates.
//!
//! `license-node order place` shows the diff before it stores the order: which units are gained or
//! lost on which days, which other terms change, and which feature names look like typos.
//! [`crate::contracts::issuer`] computes the new sets. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use leasehold_types::entitlement::{Date, LicenseSet, SetKind};
use leasehold_types::names::{FeatureId, SetName};

use crate::contracts::written_sets::AutonomySeconds;
use crate::text::join;
use leasehold_types::entitlement::calendar::{FeatureKey, UnitCalendar};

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
        let kind = if *kind == SetKind::Production { String::new() } else { format!("{kind} ") };
        write!(f, "{verb}  {kind}{feature}: {before} → {after} units, {from} to {to}")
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
    let [old, new] = [sets_before, sets_after].map(UnitCalendar::new);
    let mut changes: Vec<UnitChange> = Vec::new();
    for key @ (kind, feature) in BTreeSet::from_iter(old.features().chain(new.features())) {
        for (from, to) in old.periods(&new, key, today) {
            let [before, after] = [&old, &new].map(|calendar| calendar.units(key, from));
            if before == after {
                continue;
            }
            if let Some(previous) = changes.last_mut()
                && (previous.kind, &previous.feature) == (kind, feature)
                && (previous.before, previous.after) == (before, after)
                && previous.to.add_days(1) == Some(from)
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

/// Returns one line for each feature of which newer engines lose units, because maintenance ends earlier.
pub(crate) fn maintenance_losses(
    before: &[LicenseSet],
    after: &[LicenseSet],
    today: Date,
) -> Vec<String> {
    let [old, new] = [before, after].map(UnitCalendar::new);
    let first_loss = |key @ (kind, feature)| {
        let ends: BTreeSet<Date> =
            new.terms(key).iter().map(|(set, _)| set.maintenance_until).collect();
        old.periods(&new, key, today).into_iter().find_map(|(from, to)| {
            ends.range(..to).find_map(|last_build| {
                let built = last_build.add_days(1)?;
                let [before, after] =
                    [&old, &new].map(|calendar| calendar.maintained_units(key, from, built));
                (after < before.min(new.units(key, from))).then(|| {
                    let change = UnitChange {
                        kind,
                        feature: FeatureId::clone(feature),
                        before,
                        after,
                        from: from.max(built),
                        to,
                    };
                    format!("{change}, for engines built after {last_build}")
                })
            })
        })
    };
    old.features().filter_map(first_loss).collect()
}

/// Returns one line for each thing that the customer loses from one term to the next, and did not before the order:
/// units, or the days between. [`unit_changes`] can't show that, because nothing more was sold for those days.
pub(crate) fn renewal_losses(
    before: &[LicenseSet],
    after: &[LicenseSet],
    today: Date,
) -> Vec<String> {
    let [old, new] = [before, after].map(UnitCalendar::new);
    let agreed = renewal_steps(&old, &old, today);
    let mut lines = BTreeSet::new();
    for (seam @ (name, key), step) in renewal_steps(&old, &new, today) {
        let RenewalStep { last_day, change, lost_units, gap_days } = step;
        let agreed = agreed.get(&seam);
        let is_listed = old.units(key, change.from) >= change.before;
        if lost_units > agreed.map_or(0, |step| step.lost_units) && !is_listed {
            lines.insert(format!("{change}, compared with {last_day}"));
        }
        if gap_days > agreed.map_or(0, |step| step.gap_days) {
            lines.insert(format!(
                "gap    {name} ends on {last_day}, and its renewal starts on {}",
                change.from
            ));
        }
    }
    lines.into_iter().collect()
}

/// What happens to a feature between the last day of a term and the first day of the next.
struct RenewalStep {
    last_day: Date,
    change: UnitChange,
    /// Leaves out the units of other sets that end, too.
    lost_units: u64,
    gap_days: i64,
}

/// The steps of the calendar `new`, by the earlier term and the feature. An order may replace a term that is over,
/// so the past is that of `old`.
fn renewal_steps<'a>(
    old: &UnitCalendar<'a>,
    new: &UnitCalendar<'a>,
    today: Date,
) -> BTreeMap<(&'a SetName, FeatureKey<'a>), RenewalStep> {
    let open = || new.sets.iter().filter(|set| set.contract_end >= today);
    let mut steps = BTreeMap::new();
    for next in open() {
        let from = next.starts.max(today);
        let ended = old.sets.iter().filter(|set| set.contract_end < today);
        let earlier =
            ended.chain(open()).filter(|set| set.kind == next.kind && set.contract_end < from);
        let same_contract = earlier
            .clone()
            .filter(|set| set.contract_name() == next.contract_name())
            .max_by_key(|set| set.contract_end);
        let next_units: BTreeMap<_, _> =
            next.features.iter().map(|line| (&line.feature, line.units)).collect();
        // A set with another name is the next term if a feature has no other units in between.
        let is_continued = |set: &&'a LicenseSet| {
            let stands_alone = |key| {
                new.terms(key).iter().all(|(other, _)| {
                    other.name == next.name
                        || other.contract_end <= set.contract_end
                        || other.starts > from
                })
            };
            set.contract_end.days_until(today) <= 1
                && set.feature_keys().any(|key| next_units.contains_key(key.1) && stands_alone(key))
        };
        let Some(term) = same_contract
            .or_else(|| earlier.filter(is_continued).max_by_key(|set| set.contract_end))
        else {
            continue;
        };
        let last_day = term.contract_end;
        for (key @ (kind, feature), line) in term.feature_keys().zip(&term.features) {
            let before = if last_day < today { old } else { new }.units(key, last_day);
            let after = new.units(key, from);
            let own_loss = line.units.saturating_sub(next_units.get(feature).copied().unwrap_or(0));
            let step = RenewalStep {
                last_day,
                change: UnitChange {
                    kind,
                    feature: feature.clone(),
                    before,
                    after,
                    from,
                    to: next.contract_end,
                },
                lost_units: own_loss.min(before.saturating_sub(after)),
                gap_days: if last_day < today { 0 } else { last_day.days_until(from) - 1 },
            };
            steps.insert((&term.name, key), step);
        }
    }
    steps
}

/// Returns one line for each change, other than units, of a set that the order changes or
/// renews. These terms are compared:
///
/// * its last day, unless it is a new term,
/// * the home site that the set is for ("floating" if the set is for all sites),
/// * for a backup set, the sites whose outage activates it (`covers`),
/// * the autonomy, which is how long an isolated site may keep granting the set's units,
/// * the last day of software maintenance.
pub(crate) fn describe_other_changes(before: &[LicenseSet], after: &[LicenseSet]) -> Vec<String> {
    let mut changes = Vec::new();
    for new in after {
        let is_renewed = |old: &&LicenseSet| {
            old.starts < new.starts && old.contract_name() == new.contract_name()
        };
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
        let last_day =
            |set: &LicenseSet| same.map(|_| set.contract_end.to_string()).unwrap_or_default();
        let terms = [
            ("last day ", last_day(old), last_day(new)),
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
fn new_features(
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

/// Names the ordered features that no customer has yet, and likely typos among them.
pub(crate) fn describe_new_features(
    existing: &BTreeSet<FeatureId>,
    ordered: &[LicenseSet],
) -> Vec<String> {
    let (likely_typos, new): (Vec<_>, Vec<_>) =
        new_features(existing, ordered).into_iter().partition(|(_, similar)| !similar.is_empty());
    let typos = likely_typos.iter().map(|(feature, similar)| {
        format!("no customer has the feature {feature} yet. Similar: {}", join(similar))
    });
    let others = (!new.is_empty()).then(|| {
        format!(
            "features that no customer has yet: {}",
            join(new.iter().map(|(feature, _)| feature))
        )
    });
    typos.chain(others).collect()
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
pub mod tests {
    use leasehold_types::entitlement::FeatureLine;

    use super::*;
    use crate::contracts::issuer::{OrderChange, apply_order};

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
    fn only_what_an_order_newly_takes_away_at_a_renewal_is_a_loss() {
        let (this_year, today) = (("2026-01-01", "2026-12-31"), "2026-09-01".parse().unwrap());
        let before = [
            license_set("trial", ("2026-06-01", "2026-06-30"), &[("asr", 10), ("tts", 10)]),
            license_set("all", this_year, &[("asr", 200), ("cpa", 5)]),
            license_set(
                "all-2027-01-01",
                ("2027-01-01", "9999-12-31"),
                &[("asr", 150), ("cpa", 5)],
            ),
        ];
        let more = OrderChange::Units {
            set: "all".parse().unwrap(),
            feature: "asr".parse().unwrap(),
            delta: 5,
        };
        let put = |name, features| OrderChange::Put(license_set(name, this_year, features));
        for (change, expected) in [
            (more, ""),
            (put("extra", &[("asr", 50)][..]), ""),
            (
                put("all", &[("asr", 200), ("cpa", 5), ("tts", 9)]),
                "loses  tts: 9 → 0 units, 2027-01-01 to 9999-12-31, compared with 2026-12-31",
            ),
        ] {
            let after = apply_order(&before, &[change], today).unwrap();
            assert_eq!(renewal_losses(&before, &after, today).concat(), expected);
        }
        assert!(unit_changes(&[], &before, today)[1].to_string().ends_with("to 9999-12-31"));
    }

    #[test]
    fn the_effects_of_random_orders_equal_a_count_day_by_day() {
        const DAYS: i64 = 24;
        let days = Vec::from_iter((0..DAYS).filter_map(|day| Date::new(2026, 1, 1)?.add_days(day)));
        let today = days[5];
        let count = |sets: &[LicenseSet], day: Date, built: Date| -> u64 {
            let usable = sets.iter().filter(|set| {
                set.starts <= day && day <= set.contract_end && built <= set.maintenance_until
            });
            usable.map(|set| set.features[0].units).sum()
        };
        let mut before = Vec::new();
        let mut shortened = 0;
        for seed in 0..1_000_u32 {
            let dice = <sha2::Sha256 as sha2::Digest>::digest(seed.to_be_bytes());
            let [one, other, maintenance_until] =
                [0, 1, 2].map(|die| days[usize::from(dice[die]) % days.len()]);
            let set = license_set(
                ["a", "b", "c"][usize::from(dice[3]) % 3],
                ("2026-01-01", "2026-01-01"),
                &[("cpa", u64::from(dice[4] % 4) + 1)],
            );
            let change = match dice[5] % 5 {
                0 => OrderChange::Remove(set.name),
                1 => OrderChange::Renew {
                    set: set.name,
                    contract_end: None,
                    maintenance_until: Some(maintenance_until),
                },
                _ => OrderChange::Put(LicenseSet {
                    starts: one.min(other),
                    contract_end: one.max(other),
                    maintenance_until,
                    ..set
                }),
            };
            let Ok(after) = apply_order(&before, &[change], today) else { continue };
            let changes = unit_changes(&before, &after, today);
            let mut engine_loses = false;
            for (index, day) in days.iter().copied().enumerate().filter(|(_, day)| *day >= today) {
                let units = (count(&before, day, days[0]), count(&after, day, days[0]));
                let listed = changes.iter().find(|change| (change.from..=change.to).contains(&day));
                assert_eq!(
                    listed.map(|change| (change.before, change.after)),
                    (units.0 != units.1).then_some(units),
                    "seed {seed}"
                );
                engine_loses |= days[..=index].iter().any(|built| {
                    count(&after, day, *built) < count(&before, day, *built).min(units.1)
                });
            }
            assert_eq!(
                !maintenance_losses(&before, &after, today).is_empty(),
                engine_loses,
                "seed {seed}"
            );
            assert_eq!(renewal_losses(&after, &after, today), [""; 0], "seed {seed}");
            shortened += u32::from(engine_loses);
            before = after;
        }
        assert!(shortened > 50, "{shortened}");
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
