//! The demo's fixture data: the licenses that its customer has bought, and the mix of features that
//! phone calls need.
//!
//! A *unit* is one concurrent use of a feature. The customer has three license sets: a floating
//! production set for all sites, a production set for one home site, and a backup set that is
//! active only while a site has an outage. Most numbers of units scale with the number of
//! engines, the simulated speech servers that handle the calls.

use std::collections::BTreeMap;
use std::iter::{once, repeat, repeat_n};

use leasehold_local_cluster::loads::LOAD_PERCENTS;
use leasehold_local_cluster::rng::SeededRng;
use leasehold_local_cluster::vendor::{backup_set, production_set};
use leasehold_types::entitlement::LicenseSet;

use super::SITES;

/// One feature: how many units are bought, and how many of 100 calls need it.
struct FeatureProfile {
    feature: &'static str,
    /// Units for each 1000 engines, which have 1000 calls at a time on average.
    units_per_1000_engines: u64,
    percent_of_calls: u32,
}

/// The site that has its own production set, besides the floating set that all sites share.
pub(super) const HOME_SITE: &str = "west";
/// The production set of [`HOME_SITE`]: `(feature, units for each 1000 engines)`. If the engines
/// there need more units, they get them from the floating set.
const HOME_SET_UNITS: (&str, u64) = (WALK_IN_FEATURE, 30);
/// A recognizer whose calls arrive at random, and overlap. It has units to spare.
pub(super) const WALK_IN_FEATURE: &str = "asr.tier4";
/// The name of the backup set.
pub(super) const BACKUP_SET_NAME: &str = "spare";
/// The name of the floating set.
const FLOATING_SET_NAME: &str = "production";
/// The feature and the units that are ordered later, while calls run.
pub(super) const LATER_ORDER: (&str, u64) = ("cpa", 20);
/// Features that are used only to measure how long a node needs to get units from the leader. The
/// first is used while all nodes are healthy, the second right after the demo kills a node. One
/// feature would not do: a node keeps some units after each measurement, so after the kill it might
/// not need to ask the leader at all.
pub(super) const PROBE_FEATURES: [&str; 2] = ["asr.batch", "tts.batch"];
const PROBE_FEATURE_UNITS: u64 = 40;

const fn feature_profile(
    feature: &'static str,
    units_per_1000_engines: u64,
    percent_of_calls: u32,
) -> FeatureProfile {
    FeatureProfile { feature, units_per_1000_engines, percent_of_calls }
}

/// The recognizers that are loaded to 70, 90 and 100 % of their units.
pub(super) const LINE_FEATURES: [&str; 3] = ["asr.tier1", "asr.tier2", "asr.tier3"];
/// The floating units of that recognizer, for each 1000 engines. 133 of those use it.
const WALK_IN_UNITS: (&str, u64) = (WALK_IN_FEATURE, 500);
/// A phone call needs a recognizer, and one of these. The two numbers are the units for each 1000
/// engines, and the percentage of calls. Each voice has more than twice the units that are in use on
/// average, so that only the recognizer decides whether a caller is served.
const VOICES: [FeatureProfile; 3] = [
    feature_profile("tts.chris", 1_100, 45),
    feature_profile("tts.emma", 900, 35),
    feature_profile("tts.lena", 550, 20),
];
/// Some phone calls also need this: call progress analysis.
const CALL_PROGRESS_ANALYSIS: FeatureProfile = feature_profile("cpa", 750, 30);

fn all_profiles() -> impl Iterator<Item = &'static FeatureProfile> {
    VOICES.iter().chain(once(&CALL_PROGRESS_ANALYSIS))
}

/// Returns the units of each of the [`LINE_FEATURES`].
fn line_feature_units(engines: usize) -> usize {
    (engines / LINE_FEATURES.len()).max(1)
}

/// Returns the recognizer of each engine. Of 300 engines, 70, 90 and 100 have one of the
/// [`LINE_FEATURES`], and the other 40 the walk-in one.
pub(super) fn recognizers(engines: usize) -> impl Iterator<Item = &'static str> {
    let units = line_feature_units(engines);
    let loads = LINE_FEATURES.into_iter().zip(LOAD_PERCENTS);
    let lines = loads.flat_map(move |(feature, percent)| repeat_n(feature, units * percent / 100));
    lines.chain(repeat(WALK_IN_FEATURE)).take(engines)
}

/// Returns the later order in the form in which the vendor's staff enters it.
pub(super) fn later_order_argument() -> String {
    let (feature, units) = LATER_ORDER;
    format!("{FLOATING_SET_NAME}:{feature}=+{units}")
}

/// Returns orders for the fullest recognizers. They get so few spare units that the loss of a site needs the
/// backup set.
pub(super) fn spare_order_arguments(engines: usize) -> impl Iterator<Item = String> {
    let [_, at_90_percent, at_100_percent] = LINE_FEATURES;
    [(at_90_percent, 20), (at_100_percent, 50)].into_iter().map(move |units| {
        let (feature, units) = scale_to_engines(units, engines);
        format!("{FLOATING_SET_NAME}:{feature}=+{units}")
    })
}

/// Returns the units of the production sets after all orders, by feature. Unlike the backup set's
/// units, they are available without an outage.
pub(super) fn entitled_after_all_orders(engines: usize) -> BTreeMap<String, u64> {
    with_later_order(entitled(engines))
}

fn with_later_order(mut entitled: BTreeMap<String, u64>) -> BTreeMap<String, u64> {
    let (feature, units) = LATER_ORDER;
    *entitled.entry(feature.to_owned()).or_default() += units;
    entitled
}

/// Returns the units of the production sets after the first order, by feature.
#[must_use]
pub fn entitled(engines: usize) -> BTreeMap<String, u64> {
    let mut entitled = floating_set_units(engines);
    let (feature, units) = scale_to_engines(HOME_SET_UNITS, engines);
    *entitled.entry(feature).or_default() += units;
    entitled
}

/// Returns the units after all orders, including the backup set. The units in use must never exceed
/// these.
pub(super) fn entitled_with_backup(engines: usize) -> BTreeMap<String, u64> {
    let mut entitled = entitled_after_all_orders(engines);
    for (feature, units) in backup_set_units(engines) {
        *entitled.entry(feature.to_owned()).or_default() += units;
    }
    entitled
}

/// The backup set has all units of each recognizer once more. The other features have enough to spare.
fn backup_set_units(engines: usize) -> impl Iterator<Item = (&'static str, u64)> {
    let entitled = entitled(engines);
    let recognizers = LINE_FEATURES.into_iter().chain([WALK_IN_FEATURE]);
    recognizers.map(move |feature| (feature, entitled[feature]))
}

/// Returns the units that all sites may use from the start, by feature.
pub(super) fn floating_set_units(engines: usize) -> BTreeMap<String, u64> {
    let units =
        |profile: &FeatureProfile| (engines as u64 * profile.units_per_1000_engines / 1_000).max(1);
    let floating_units = all_profiles().map(|profile| (profile.feature.to_owned(), units(profile)));
    floating_units
        .chain(
            LINE_FEATURES.map(|feature| (feature.to_owned(), line_feature_units(engines) as u64)),
        )
        .chain([scale_to_engines(WALK_IN_UNITS, engines)])
        .chain(PROBE_FEATURES.map(|feature| (feature.to_owned(), PROBE_FEATURE_UNITS)))
        .collect()
}

fn scale_to_engines(
    (feature, units_per_1000_engines): (&str, u64),
    engines: usize,
) -> (String, u64) {
    (feature.to_owned(), (engines as u64 * units_per_1000_engines / 1_000).max(1))
}

/// Returns the features of the next phone call: a recognizer and a voice, and sometimes call
/// progress analysis.
pub(super) fn next_call_features(
    recognizer: &'static str,
    rng: &mut SeededRng,
) -> Vec<(&'static str, u64)> {
    let mut features = vec![(recognizer, 1), (pick_feature(&VOICES, rng), 1)];
    if rng.below(100) < u64::from(CALL_PROGRESS_ANALYSIS.percent_of_calls) {
        features.push((CALL_PROGRESS_ANALYSIS.feature, 1));
    }
    features
}

/// Picks a feature at random, weighted by `percent_of_calls`.
fn pick_feature(profiles: &'static [FeatureProfile], rng: &mut SeededRng) -> &'static str {
    let mut roll = rng.below(100);
    for profile in profiles {
        let share = u64::from(profile.percent_of_calls);
        if roll < share {
            return profile.feature;
        }
        roll -= share;
    }
    profiles[0].feature
}

/// Returns the first order: a floating production set, one for `west`, and a backup set for all sites.
///
/// # Errors
/// If this machine's date is out of range.
pub fn sets(engines: usize) -> anyhow::Result<Vec<LicenseSet>> {
    let floating = floating_set_units(engines);
    let (home_feature, home_units) = scale_to_engines(HOME_SET_UNITS, engines);

    let floating_units = floating.iter().map(|(feature, units)| (feature.as_str(), *units));
    Ok(vec![
        production_set(FLOATING_SET_NAME, None, floating_units)?,
        production_set(HOME_SITE, Some(HOME_SITE), [(home_feature.as_str(), home_units)])?,
        backup_set(BACKUP_SET_NAME, &SITES, backup_set_units(engines))?,
    ])
}

#[cfg(test)]
mod tests {
    use leasehold_local_cluster::vendor::entitlement;
    use leasehold_types::names::ClusterId;

    use super::*;

    #[test]
    fn a_cluster_accepts_the_entitlement_of_the_demo() {
        for engines in [1, 200, 5_000] {
            let ordered = entitlement(ClusterId([3; 16]), 1, sets(engines).unwrap()).unwrap();
            let mut units: BTreeMap<String, u64> = BTreeMap::new();
            for line in ordered.sets.iter().flat_map(|set| &set.features) {
                *units.entry(line.feature.to_string()).or_default() += line.units;
            }
            assert_eq!(
                with_later_order(units),
                entitled_with_backup(engines),
                "the verdict uses the units that were bought"
            );
        }
    }

    #[test]
    fn three_recognizers_are_loaded_to_70_90_and_100_percent() {
        let units = entitled(300);
        let lines = |feature| recognizers(300).filter(|used| *used == feature).count();
        let loads = LINE_FEATURES.map(|feature| (lines(feature), units[feature]));
        assert_eq!(loads, [(70, 100), (90, 100), (100, 100)]);
        assert_eq!((lines(WALK_IN_FEATURE), recognizers(1).count()), (40, 1));
    }

    #[test]
    fn each_call_needs_a_recognizer_and_a_voice_in_the_configured_proportions() {
        let mut rng = SeededRng::new(1);
        let mut requested_units: BTreeMap<&str, u64> = BTreeMap::new();
        for _ in 0..10_000 {
            let lines = next_call_features("asr.tier1", &mut rng);
            assert!(lines[0].0.starts_with("asr.") && lines[1].0.starts_with("tts."));
            lines
                .iter()
                .for_each(|(feature, units)| *requested_units.entry(feature).or_default() += units);
        }
        assert_eq!(requested_units.len(), 5);
        assert!((4_200..4_800).contains(&requested_units["tts.chris"]), "{requested_units:?}");
        assert!((2_700..3_300).contains(&requested_units["cpa"]), "{requested_units:?}");
    }
}
