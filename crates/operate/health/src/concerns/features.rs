//! The concerns about features that have run out of units, or are about to.

use std::cmp::Reverse;

use leasehold_display::{cause_advice, format_list, format_some};
use leasehold_wire::v1::{self, DenialCause};

use super::callers::failure_subject;
use crate::{ClusterOverview, Concern, FeatureAvailability, Grade, NextStep, Subject};

/// At or above this utilization, a feature is about to run out.
const HIGH_UTILIZATION_PER_MILLE: u64 = 900;
const HELD_BACK_ADVICE: &str = "Units are held back after a restart, or after calls have moved. They \
                                become free by themselves, usually within a minute.";

pub(super) fn feature_concerns(overview: &ClusterOverview) -> Vec<(Subject, Concern)> {
    let features = overview.features.iter();
    let may_run_out = |feature: &FeatureAvailability| {
        feature.utilization_per_mille() >= HIGH_UTILIZATION_PER_MILLE
            || !feature.exhausted_sites.is_empty()
    };
    let (frozen, mut scarce_features): (Vec<_>, Vec<_>) = features
        .filter(|(_, feature)| may_run_out(feature))
        .partition(|(_, feature)| feature.frozen > 0);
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
    let frozen = frozen_concern(&frozen).map(|concern| (failure_subject(overview), concern));
    let ended = ended_concern(overview).map(|concern| (Subject::Vendor, concern));
    ended.into_iter().chain(frozen).chain(concerns).collect()
}

/// One concern for all features that a failure has made scarce. It says nothing about the size of the purchase.
fn frozen_concern(features: &[(&String, &FeatureAvailability)]) -> Option<Concern> {
    let is_out = |feature: &FeatureAvailability| {
        feature.is_exhausted() || !feature.exhausted_sites.is_empty()
    };
    let (code, grade, how_many) = if features.iter().any(|(_, feature)| is_out(feature)) {
        ("feature_frozen", Grade::Bad, "No unit")
    } else {
        ("feature_nearly_full", Grade::Warn, "Hardly a unit")
    };
    let named = features.iter().filter(|(_, feature)| grade == Grade::Warn || is_out(feature));
    let frozen = named.clone().map(|(_, feature)| feature.frozen).reduce(u64::saturating_add)?;
    let what = format!(
        "{how_many} of {} is free. Units that are frozen, because a node has failed or stopped: {frozen}.",
        format_some(named.map(|(name, _)| name))
    );
    Some(Concern::new(code, grade, what, cause_advice(DenialCause::Frozen)))
}

fn ended_concern(overview: &ClusterOverview) -> Option<Concern> {
    let ended =
        overview.features.iter().filter_map(|(name, feature)| match &feature.ended_sites[..] {
            _ if feature.has_ended => Some(name.clone()),
            [] => None,
            sites => Some(format!("{name} at {}", format_list(sites))),
        });
    let features = Some(format_some(ended)).filter(|features| !features.is_empty())?;
    let what = format!("Nobody gets {features}: the contract has ended.");
    let concern =
        Concern::new("feature_ended", Grade::Bad, what, cause_advice(DenialCause::ContractEnded));
    Some(concern.with_steps([NextStep::SeeEntitlement]))
}

/// The concern about a feature that has run out, or is nearly full.
fn feature_concern(
    overview: &ClusterOverview,
    name: &str,
    availability: &FeatureAvailability,
) -> Concern {
    let FeatureAvailability { entitled, in_use, held_back, free, .. } = *availability;
    let exhausted_sites = &availability.exhausted_sites;
    if availability.is_exhausted() || !exhausted_sites.is_empty() {
        let others =
            if held_back > 0 { format!(", and {held_back} held back") } else { String::new() };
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
        let advice = match held_back {
            0 => cause_advice(DenialCause::AllInUse),
            _ => HELD_BACK_ADVICE,
        };
        Concern::new("feature_exhausted", Grade::Bad, what, advice).with_steps(activate)
    } else {
        let what = format!("Only {free} of {entitled} units of {name} are free.");
        Concern::new("feature_nearly_full", Grade::Warn, what, "Compare this with its usual peak.")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restarted_site_lacks_units_only_if_no_backup_set_stands_in_and_needs_no_purchase() {
        let pool = |set: &str, site: &str, held_back| v1::PoolStatus {
            set: set.to_owned(),
            feature: "asr".to_owned(),
            state: v1::SetState::Active.into(),
            usable_at: vec![site.to_owned()],
            entitled: 9,
            held_back,
            ..Default::default()
        };
        let advice = |backup_is_for: &str, backup_held_back| {
            let east =
                v1::SiteStatus { name: "east".to_owned(), live_nodes: 1, ..Default::default() };
            let pools = vec![pool("main", "east", 9), pool("backup", "west", backup_held_back)];
            let status = v1::StatusResponse { sites: vec![east], pools, ..Default::default() };
            let mut overview = ClusterOverview::from_status(status);
            let causes = vec![v1::Cause { site: backup_is_for.to_owned(), ..Default::default() }];
            let set = v1::BackupSet { name: "backup".to_owned(), causes, ..Default::default() };
            overview
                .set_failover(v1::ShowFailoverResponse { sets: vec![set], ..Default::default() });
            feature_concerns(&overview).pop().map(|(_, concern)| concern.advice)
        };
        assert_eq!(advice("east", 0), None);
        assert_eq!(advice("east", 9).as_deref(), Some(HELD_BACK_ADVICE));
        assert_eq!(advice("north", 0).as_deref(), Some(HELD_BACK_ADVICE));
    }
}
