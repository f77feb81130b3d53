//! The operators' limits for burst sets. A limit shrinks the set's pools, as a smaller entitlement would, so no running
//! call loses its units. A limit of 0 puts the set on standby.

use leasehold_types::entitlement::{Date, LicenseSet, SetKind};

use crate::command::CommandRefusal;
use crate::id::{PoolId, SetName};
use crate::{Ledger, SetRecord};

impl Ledger {
    pub fn is_burst(&self, pool: PoolId) -> bool {
        self.set_of(pool).is_some_and(SetRecord::is_burst)
    }

    /// The most units of each feature that a burst set may grant. A renewal keeps the limit of the term before it,
    /// so that it causes no cost that operators have ruled out.
    #[must_use]
    pub fn burst_limit(&self, set: &LicenseSet) -> Option<u64> {
        if set.kind != SetKind::Burst {
            return None;
        }
        let newest_first = self.placements.range::<SetName, _>(..=&set.name).rev();
        newest_first
            .filter(|(name, _)| contract_name(name) == contract_name(&set.name))
            .find_map(|(_, (_, placement))| placement.limit)
    }

    /// Operators can't name terms that have left the entitlement. So they remove their limit at the first one in it.
    pub(super) fn forget_ended_terms(&mut self, set: &SetName) {
        let mut sets = self.entitlement.iter().flat_map(|installed| &installed.entitlement.sets);
        let is_earlier_term =
            |name: &SetName| name < set && contract_name(name) == contract_name(set);
        if !sets.any(|entitled| is_earlier_term(&entitled.name)) {
            self.placements.retain(|name, _| !is_earlier_term(name));
        }
    }

    pub(super) fn apply_burst_limits(&mut self) -> Result<(), CommandRefusal> {
        let Some(entitlement) =
            self.entitlement.as_ref().map(|installed| installed.entitlement.clone())
        else {
            return Ok(());
        };
        for set in entitlement.sets.iter().filter(|set| set.kind == SetKind::Burst) {
            self.rebuild_set_record(set);
        }
        self.set_pools(&entitlement)
    }
}

/// The License Node calls the later terms of `extra` by their first day, such as `extra-2028-01-01`.
fn contract_name(set: &SetName) -> &str {
    let name = set.as_str();
    let is_date =
        |suffix: &str| suffix.strip_prefix('-').is_some_and(|day| day.parse::<Date>().is_ok());
    let (contract, suffix) = name.split_at(name.len().saturating_sub("-2028-01-01".len()));
    if is_date(suffix) { contract } else { name }
}
