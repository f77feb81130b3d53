//! The problems about features that have run out of units, or are about to.

use std::cmp::Reverse;

use leasehold_display::{cause_advice, format_list};
use leasehold_wire::v1::{self, DenialCause};

use super::callers::failure_subject;
use crate::{ClusterOverview, FeatureAvailability, Grade, Kind, NextStep, Problem, Subject};

/// At or above this utilization, a feature is about to run out.
const HIGH_UTILIZATION_PER_MILLE: u64 = 900;
const HELD_BACK_ADVICE: &str = "Units are held back after a restart, or after calls have moved. They \
                                become free by themselves, usually within a minute.";

pub(super) fn feature_problems(overview: &ClusterOverview) -> Vec<(Subject, Problem)> {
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
    let problems = scarce_features.into_iter().map(|(name, availability)| {
        let problem = feature_problem(overview, name, availability).with_steps([
            NextStep::SeeHolders { feature: name.clone() },
            NextStep::Explain { feature: name.clone() },
        ]);
        (Subject::Feature(name.clone()), problem)
    });
    let frozen = frozen_problem(&frozen).map(|problem| (failure_subject(overview), problem));
    let ended = ended_problem(overview).map(|problem| (Subject::Vendor, problem));
    ended.into_iter().chain(frozen).chain(problems).collect()
}

/// One problem for all features that a failure has made scarce. It says nothing about the size of the purchase.
fn frozen_problem(features: &[(&String, &FeatureAvailability)]) -> Option<Problem> {
    let is_out = |feature: &FeatureAvailability| {
        feature.is_exhausted() || !feature.exhausted_sites.is_empty()
    };
    let (kind, grade, how_many) = if features.iter().any(|(_, feature)| is_out(feature)) {
        (Kind::FeatureFrozen, Grade::Bad, "No unit")
    } else {
        (Kind::FeatureNearlyFull, Grade::Warn, "Hardly a unit")
    };
    let named = features.iter().filter(|(_, feature)| grade == Grade::Warn || is_out(feature));
    let frozen = named.clone().map(|(_, feature)| feature.frozen).reduce(u64::saturating_add)?;
    let what = format!(
        "{how_many} of {} is free. Units that are frozen, because a node has failed or stopped: {frozen}.",
        format_list(named.map(|(name, _)| name))
    );
    Some(Problem::graded(kind, grade, what, cause_advice(DenialCause::Frozen)))
}

fn ended_problem(overview: &ClusterOverview) -> Option<Problem> {
    let ended =
        overview.features.iter().filter_map(|(name, feature)| match &feature.ended_sites[..] {
            _ if feature.has_ended => Some(name.clone()),
            [] => None,
            sites => Some(format!("{name} at {}", format_list(sites))),
        });
    let features = Some(format_list(ended)).filter(|features| !features.is_empty())?;
    let what = format!("Nobody gets {features}: the contract has ended.");
    let problem = Problem::graded(
        Kind::FeatureEnded,
        Grade::Bad,
        what,
        cause_advice(DenialCause::ContractEnded),
    );
    Some(problem.with_steps([NextStep::SeeEntitlement]))
}

/// The problem about a feature that has run out, or is nearly full.
fn feature_problem(
    overview: &ClusterOverview,
    name: &str,
    availability: &FeatureAvailability,
) -> Problem {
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
        Problem::graded(Kind::FeatureExhausted, Grade::Bad, what, advice).with_steps(activate)
    } else {
        let what = format!("Only {free} of {entitled} units of {name} are free.");
        Problem::new(Kind::FeatureNearlyFull, what, "Compare this with its usual peak.")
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
            feature_problems(&overview).pop().map(|(_, problem)| problem.advice())
        };
        assert_eq!(advice("east", 0), None);
        assert_eq!(advice("east", 9).as_deref(), Some(HELD_BACK_ADVICE));
        assert_eq!(advice("north", 0).as_deref(), Some(HELD_BACK_ADVICE));
    }
}
