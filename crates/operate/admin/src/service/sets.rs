//! The license sets, as the operators' API shows them.

use leasehold_ledger::{ContractPhase, Ledger, SetRecord, SetState};
use leasehold_types::entitlement::calendar::UnitCalendar;
use leasehold_types::entitlement::{Date, LicenseSet, SetKind};
use leasehold_types::exchange::{NamedPool, SetCounts};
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
        contract_phase: match record.map(|record| record.contract) {
            None => v1::ContractPhase::Unspecified,
            Some(ContractPhase::NotStarted) => v1::ContractPhase::NotStarted,
            Some(ContractPhase::Running) => v1::ContractPhase::Running,
            Some(ContractPhase::Ended) => v1::ContractPhase::Ended,
        }
        .into(),
    }
}

pub(crate) fn wire_set_kind(kind: SetKind) -> v1::SetKind {
    match kind {
        SetKind::Production => v1::SetKind::Production,
        SetKind::Backup => v1::SetKind::Backup,
        SetKind::Burst => v1::SetKind::Burst,
    }
}

/// The answer to `ListSets`. Each burst set gets one row for each feature, with its use in the month of `local_day`.
pub(crate) fn list_sets(ledger: &Ledger, local_day: Option<Date>) -> v1::ListSetsResponse {
    let mut sets = wire_sets(ledger);
    let month = local_day.map(month_name).unwrap_or_default();
    let mut this_month = burst_months(ledger);
    this_month.retain(|row| row.period == month);
    for set in sets.iter_mut().filter(|set| set.kind() == v1::SetKind::Burst) {
        let rows = set.features.iter().map(|line| {
            let used =
                this_month.iter().find(|row| row.set == set.name && row.feature == line.feature);
            used.cloned().unwrap_or_else(|| v1::BurstUse {
                period: month.clone(),
                set: set.name.clone(),
                feature: line.feature.clone(),
                ..v1::BurstUse::default()
            })
        });
        set.burst_use = rows.collect();
    }
    let calendar = UnitCalendar::new(ledger.entitled_sets());
    let text = |day: Option<Date>| day.map(|day| day.to_string()).unwrap_or_default();
    let today = ledger.today().or(local_day);
    v1::ListSetsResponse {
        sets,
        next_contract_end: text(today.and_then(|today| calendar.next_contract_end(today))),
        next_maintenance_end: text(today.and_then(|today| calendar.next_maintenance_end(today))),
    }
}

pub(crate) fn burst_months(ledger: &Ledger) -> Vec<v1::BurstUse> {
    let months =
        ledger.set_months().into_iter().filter(|(_, (counts, _))| counts.burst_seconds > 0);
    let rows = months.map(|((month, pool), (counts, peak_sum))| v1::BurstUse {
        peak_sum,
        ..wire_burst_use(month.map(month_name).unwrap_or_default(), pool, counts)
    });
    rows.collect()
}

pub(crate) fn wire_burst_use(period: String, pool: &NamedPool, counts: SetCounts) -> v1::BurstUse {
    v1::BurstUse {
        period,
        set: pool.set.to_string(),
        feature: pool.feature.to_string(),
        unit_seconds: counts.burst_seconds,
        peak: counts.burst_peak,
        peak_sum: counts.burst_peak,
    }
}

pub(crate) fn month_name(day: Date) -> String {
    day.to_string()[.."2026-12".len()].to_owned()
}

/// What to say after a feature, if its units are not those of production sets.
pub(crate) fn kind_suffix(kind: SetKind) -> String {
    if kind == SetKind::Production { String::new() } else { format!(" in {kind} sets") }
}
