//! A test oracle for denials: derives from the ledger why a site gets no units of a feature.
//!
//! In production, each node decides this from its cached summary of the ledger. The simulator and
//! the tests compare each denial with the answer of this module, which evaluates the same facts
//! independently.

use leasehold_ledger::id::{FeatureId, SiteName};
use leasehold_ledger::policy::PolicyRule;
use leasehold_ledger::{AwayPolicy, ContractPhase, Ledger, SetRecord, SetState};
use leasehold_messages::{Denial, DenialKind, FeatureUnits};
use leasehold_types::entitlement::{Date, SetKind};

/// Why no unit of the feature is granted at `site`, however many are free. `None` if the site may
/// get units, although there may be too few for the request.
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
    // The cluster has had no contact with the vendor for too long.
    if ledger.has_contact_lapsed() {
        return Some(DenialKind::ContactLapsed);
    }
    let sets = candidate_sets(ledger, site, feature);
    let running: Vec<&SetRecord> =
        sets.iter().copied().filter(|set| set.contract == ContractPhase::Running).collect();
    let is_build_maintained =
        |set: &&SetRecord| engine_build.is_none_or(|build| build <= set.maintenance_until);
    let usable: Vec<&SetRecord> = running.iter().copied().filter(is_build_maintained).collect();
    if usable.is_empty() {
        return Some(if !running.is_empty() {
            DenialKind::MaintenanceEnded
        } else if sets.iter().any(|set| set.contract == ContractPhase::Ended) {
            DenialKind::ContractEnded
        } else {
            DenialKind::NotEntitled
        });
    }
    let is_open = |set: &&SetRecord| set.state == SetState::Active && is_open_to(set, site);
    if !usable.iter().any(is_open) {
        return Some(DenialKind::NotEntitled);
    }
    let is_drained = ledger.sites().any(|(name, record)| name == site && record.is_drained());
    is_drained.then_some(DenialKind::Draining)
}

/// Checks that the ledger justifies the denial of a request. `lines` has the requested units of
/// each feature. A denial that names none of the requested features is not checked.
///
/// # Errors
/// The denial has the wrong reason. The message names the expected one.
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
    // A request for more units than are entitled can never succeed, so it must not invite a retry.
    let exceeds_entitlement = || denial.retry_after_ms == 0 && denial.units_entitled < line.units;
    let rules = ledger.policy().rules(denial.tenant);
    let is_justified = match (expected, denial.reason) {
        // A request that waits for permits is denied at its cap, even if its license set has gone.
        _ if denial.rule == Some(PolicyRule::CapReached) => {
            rules.is_some_and(|rules| rules.cap_for(&line.feature).is_some())
        }
        (None, _) if denial.rule == Some(PolicyRule::FeatureNotAllowed) => {
            rules.is_some_and(|rules| !rules.allows(&line.feature))
        }
        (Some(expected), reason) => expected == reason,
        (None, DenialKind::NotEntitled) => exceeds_entitlement(),
        (None, reason) => reason == DenialKind::Exhausted,
    };
    if is_justified {
        return Ok(());
    }
    let FeatureUnits { feature, units } = line;
    Err(format!("{units} of {feature} at {site}: denied with {denial:?}, expected {expected:?}"))
}

/// The license sets with the feature that `site` may use now or later. Inactive backup sets
/// (standby licenses for outages) are included only if there is no other set.
fn candidate_sets<'a>(
    ledger: &'a Ledger,
    site: &SiteName,
    feature: &FeatureId,
) -> Vec<&'a SetRecord> {
    let pools = ledger.pools().values().map(|pool| &pool.spec);
    let entitled = pools.filter(|spec| spec.feature == *feature && !spec.entitled.is_zero());
    let sets = entitled.filter_map(|spec| ledger.sets().get(&spec.set));
    let is_for_other_sites = |set: &SetRecord| {
        !set.serves_at(site) || (set.away == AwayPolicy::Never && is_home_elsewhere(set, site))
    };
    let sets: Vec<&SetRecord> = sets.filter(|set| !is_for_other_sites(set)).collect();
    let in_use: Vec<&SetRecord> = sets
        .iter()
        .copied()
        .filter(|set| set.kind == SetKind::Production || set.state == SetState::Active)
        .collect();
    if in_use.is_empty() { sets } else { in_use }
}

/// Whether the set has a *home*, the site that it is meant for, and that is another site.
fn is_home_elsewhere(set: &SetRecord, site: &SiteName) -> bool {
    set.home.as_ref().is_some_and(|home| home != site)
}

/// Whether `site` may use a candidate set at present. A set with its home elsewhere is open only if
/// it shares its idle units, or while its home is down.
fn is_open_to(set: &SetRecord, site: &SiteName) -> bool {
    !is_home_elsewhere(set, site) || set.away == AwayPolicy::Idle || !set.is_home_up
}
