//! Why a site gets no units of a feature, read from the ledger alone.
//!
//! A grantor decides this from its catalog. The simulator and the tests compare each denial with the
//! answer of this module, which goes through the same facts in another way.

use crate::entitlement::{Date, SetKind};
use crate::grantor::message::{Denial, DenialKind, FeatureUnits};
use crate::id::{FeatureId, SiteName};
use crate::ledger::{AwayPolicy, ContractPhase, Ledger, SetRecord, SetState};

/// Why no unit of the feature is granted at `site`, however many are free. `None`: the site may
/// draw units, but maybe too few for the request.
#[must_use]
pub fn denial_reason(
    ledger: &Ledger,
    site: &SiteName,
    feature: &FeatureId,
    engine_build: Option<Date>,
) -> Option<DenialKind> {
    if ledger.entitlement_serial().is_none() {
        return Some(DenialKind::NoEntitlement);
    }
    if ledger.has_contact_lapsed() {
        return Some(DenialKind::ContactLapsed);
    }
    let sets = candidate_sets(ledger, site, feature);
    let running: Vec<&SetRecord> =
        sets.iter().copied().filter(|set| set.contract == ContractPhase::Running).collect();
    let is_new_enough =
        |set: &&SetRecord| engine_build.is_none_or(|build| build <= set.maintenance_until);
    let usable: Vec<&SetRecord> = running.iter().copied().filter(is_new_enough).collect();
    if usable.is_empty() {
        let is_over = sets.iter().any(|set| set.contract == ContractPhase::Ended);
        return Some(match (running.is_empty(), is_over) {
            (false, _) => DenialKind::MaintenanceEnded,
            (true, true) => DenialKind::ContractEnded,
            (true, false) => DenialKind::NotEntitled,
        });
    }
    let is_open = |set: &&SetRecord| set.state == SetState::Active && is_open_to(set, site);
    let is_drained = ledger.sites().any(|(name, known)| name == site && known.is_drained());
    match usable.iter().any(is_open) {
        false => Some(DenialKind::NotEntitled),
        true => is_drained.then_some(DenialKind::Draining),
    }
}

/// Checks a denial of a checkout that names a feature.
///
/// # Errors
/// What the ledger says instead.
pub fn check_denial(
    ledger: &Ledger,
    site: &SiteName,
    lines: &[FeatureUnits],
    engine_build: Option<Date>,
    denial: &Denial,
) -> Result<(), String> {
    let line = lines.iter().find(|line| Some(&line.feature) == denial.feature.as_ref());
    let Some(line) = line else { return Ok(()) };
    let expected = denial_reason(ledger, site, &line.feature, engine_build);
    let is_too_much = || denial.retry_after_ms == 0 && denial.units_entitled < line.units;
    let is_true = match (expected, denial.reason) {
        (Some(expected), reason) => expected == reason,
        (None, DenialKind::NotEntitled) => is_too_much(),
        (None, reason) => reason == DenialKind::Exhausted,
    };
    is_true.then_some(()).ok_or_else(|| {
        let (units, feature) = (line.units, &line.feature);
        format!("{units} of {feature} at {site}: denied with {denial:?}, expected {expected:?}")
    })
}

/// The sets with the feature that `site` may use now or later. Backup sets that are not active
/// count only if there is no other set.
fn candidate_sets<'a>(
    ledger: &'a Ledger,
    site: &SiteName,
    feature: &FeatureId,
) -> Vec<&'a SetRecord> {
    let pools = ledger.pools().values().map(|pool| &pool.spec);
    let entitled = pools.filter(|it| it.feature == *feature && !it.entitled.is_zero());
    let sets = entitled.filter_map(|terms| ledger.sets().get(&terms.set));
    let is_for_others = |set: &SetRecord| {
        !set.serves_at(site) || (set.away == AwayPolicy::Never && is_home_elsewhere(set, site))
    };
    let sets: Vec<&SetRecord> = sets.filter(|set| !is_for_others(set)).collect();
    let in_use = sets.iter().copied();
    let in_use = in_use.filter(|it| it.kind == SetKind::Production || it.state == SetState::Active);
    let in_use: Vec<&SetRecord> = in_use.collect();
    if in_use.is_empty() { sets } else { in_use }
}

fn is_home_elsewhere(set: &SetRecord, site: &SiteName) -> bool {
    set.home.as_ref().is_some_and(|home| home != site)
}

fn is_open_to(set: &SetRecord, site: &SiteName) -> bool {
    !is_home_elsewhere(set, site) || set.away == AwayPolicy::Idle || !set.is_home_up
}
