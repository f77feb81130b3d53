//! The concerns about features that have run out of units, or are about to.

use std::cmp::Reverse;

use leasehold_display::{EXHAUSTED_ADVICE, format_list};
use leasehold_wire::v1;

use crate::{ClusterOverview, Concern, FeatureAvailability, Grade, NextStep, Subject};

/// At or above this utilization, a feature is about to run out.
const HIGH_UTILIZATION_PER_MILLE: u64 = 900;

pub(super) fn feature_concerns(overview: &ClusterOverview) -> Vec<(Subject, Concern)> {
    let features = overview.features.iter();
    let may_run_out = |feature: &FeatureAvailability| {
        feature.utilization_per_mille() >= HIGH_UTILIZATION_PER_MILLE
            || !feature.exhausted_sites.is_empty()
    };
    let mut scarce_features: Vec<_> =
        features.filter(|(_, feature)| may_run_out(feature)).collect();
    scarce_features.sort_by_key(|(_, feature)| {
        Reverse((feature.exhausted_sites.len(), feature.utilization_per_mille()))
    });
    let concerns = scarce_features.into_iter().map(|(name, availability)| {
        let concern = feature_concern(overview, name, availability).with_steps([
            NextStep::SeeHolders { feature: name.clone() },
            NextStep::Explain { feature: name.clone() },
        ]);
        (Subject::Feature(name.clone()), concern)
    });
    concerns.collect()
}

/// The concern about a feature that has run out, or is nearly full.
fn feature_concern(
    overview: &ClusterOverview,
    name: &str,
    availability: &FeatureAvailability,
) -> Concern {
    let FeatureAvailability { entitled, in_use, frozen, held_back, free, .. } = *availability;
    let exhausted_sites = &availability.exhausted_sites;
    if availability.is_exhausted() || !exhausted_sites.is_empty() {
        let others = match (frozen, held_back) {
            (0, 0) => String::new(),
            (_, 0) => format!(", and {frozen} frozen"),
            (0, _) => format!(", and {held_back} held back"),
            (_, _) => format!(", {frozen} frozen, and {held_back} held back"),
        };
        let what = if availability.is_exhausted() {
            format!("No unit of {name} is free: {in_use} of {entitled} are in use{others}.")
        } else {
            format!(
                "No unit of {name} is free at {}: the free ones are for other sites.",
                format_list(exhausted_sites)
            )
        };
        // Offer to activate a backup set with this feature. A pool is one feature of one set.
        let pools = overview.status.pools.iter();
        let mut standby =
            pools.filter(|pool| pool.feature == name && pool.state() == v1::SetState::Standby);
        let activate = standby.next().map(|pool| NextStep::ActivateSet(pool.set.clone()));
        Concern::new("feature_exhausted", Grade::Bad, what, EXHAUSTED_ADVICE).with_steps(activate)
    } else {
        let what = format!("Only {free} of {entitled} units of {name} are free.");
        Concern::new("feature_nearly_full", Grade::Warn, what, "Compare this with its usual peak.")
    }
}
