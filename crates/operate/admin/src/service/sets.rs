//! The license sets, as the operators' API shows them.

use std::collections::BTreeMap;

use leasehold_ledger::{Ledger, SetRecord, SetState};
use leasehold_types::entitlement::{Date, LicenseSet, SetKind};
use leasehold_types::exchange::SetCounts;
use leasehold_wire::v1;

use super::placement;

pub(crate) fn wire_set_state(set: Option<&SetRecord>) -> v1::SetState {
    match set.map(|set| set.state) {
        None => v1::SetState::Unspecified,
        Some(SetState::Active) => v1::SetState::Active,
        Some(SetState::Standby) => v1::SetState::Standby,
        Some(SetState::Draining) => v1::SetState::Draining,
    }
}

/// The license sets of the installed entitlement (the vendor's license document), each with its
/// state and its placement (the operators' settings for where it is granted).
pub(crate) fn wire_sets(ledger: &Ledger) -> Vec<v1::LicenseSet> {
    let Some(installed) = ledger.installed_entitlement() else { return Vec::new() };
    installed.entitlement.sets.iter().map(|set| wire_set(ledger, set)).collect()
}

fn wire_set(ledger: &Ledger, set: &LicenseSet) -> v1::LicenseSet {
    let record = ledger.sets().get(&set.name);
    let (placed_by, placement) = placement::wire_set_placement(ledger, &set.name);
    let features = set
        .features
        .iter()
        .map(|entry| v1::SetFeature { feature: entry.feature.to_string(), units: entry.units });
    v1::LicenseSet {
        name: set.name.to_string(),
        kind: wire_set_kind(set.kind).into(),
        state: wire_set_state(record).into(),
        home: record
            .and_then(|record| record.home.as_ref())
            .map(ToString::to_string)
            .unwrap_or_default(),
        covers: record.iter().flat_map(|record| &record.covers).map(ToString::to_string).collect(),
        away: placement::wire_away(record).into(),
        keep: record.map_or(0, |record| record.keep),
        autonomy_ms: record.map_or(0, |record| record.autonomy_ms),
        serve_at: record
            .iter()
            .flat_map(|record| &record.serves_sites)
            .map(ToString::to_string)
            .collect(),
        placed: placed_by,
        placement,
        contract_start: set.starts.to_string(),
        contract_end: set.contract_end.to_string(),
        maintenance_until: set.maintenance_until.to_string(),
        features: features.collect(),
        limit: ledger.burst_limit(set),
        burst_use: Vec::new(),
    }
}

pub(crate) fn wire_set_kind(kind: SetKind) -> v1::SetKind {
    match kind {
        SetKind::Production => v1::SetKind::Production,
        SetKind::Backup => v1::SetKind::Backup,
        SetKind::Burst => v1::SetKind::Burst,
    }
}

/// Gives each burst set one row for each feature, with its use in the month of `today`.
pub(crate) fn add_burst_use(sets: &mut [v1::LicenseSet], ledger: &Ledger, today: Date) {
    let mut sums: BTreeMap<(&str, &str), SetCounts> = BTreeMap::new();
    for ((day, pool), counts) in ledger.burst_days() {
        if day.first_of_month() == today.first_of_month() {
            sums.entry((pool.set.as_str(), pool.feature.as_str())).or_default().add(&counts);
        }
    }
    let month = &today.to_string()[.."2026-12".len()];
    for set in sets.iter_mut().filter(|set| set.kind() == v1::SetKind::Burst) {
        let rows = set.features.iter().map(|line| {
            let counts = sums.get(&(&set.name, &line.feature)).copied().unwrap_or_default();
            wire_burst_use(month, &set.name, &line.feature, counts)
        });
        set.burst_use = rows.collect();
    }
}

pub(crate) fn wire_burst_use(
    period: &str,
    set: &str,
    feature: &str,
    counts: SetCounts,
) -> v1::BurstUse {
    v1::BurstUse {
        period: period.to_owned(),
        set: set.to_owned(),
        feature: feature.to_owned(),
        unit_seconds: counts.burst_seconds,
        peak: counts.burst_peak,
    }
}

/// What to say after a feature, if its units are not those of production sets.
pub(crate) fn kind_suffix(kind: SetKind) -> String {
    if kind == SetKind::Production { String::new() } else { format!(" in {kind} sets") }
}
