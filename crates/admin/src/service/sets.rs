//! The license sets, as the operators' API shows them.

use leasehold_core::entitlement::{LicenseSet, SetKind};
use leasehold_core::ledger::{Ledger, SetRecord, SetState};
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
    }
}

pub(crate) fn wire_set_kind(kind: SetKind) -> v1::SetKind {
    match kind {
        SetKind::Production => v1::SetKind::Production,
        SetKind::Backup => v1::SetKind::Backup,
    }
}
