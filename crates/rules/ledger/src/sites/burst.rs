//! The operators' limits for burst sets. A limit shrinks the set's pools, as a smaller entitlement would, so no running
//! call loses its units. A limit of 0 puts the set on standby.

use leasehold_types::entitlement::{LicenseSet, SetKind};

use super::terms::{TERMS_LEVEL, TermName};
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
        let mut newest_first = self.placed_terms_until(&set.name).into_iter().rev();
        newest_first.find_map(|name| self.placement(name)?.1.limit)
    }

    /// Operators can't name terms that have left the entitlement. So they remove their limit at the first one in it.
    pub(super) fn forget_ended_terms(&mut self, set: &SetName) {
        let term = TermName::of(set);
        let is_earlier_term = |name: &SetName| {
            let other = TermName::of(name);
            if self.level >= TERMS_LEVEL {
                other.precedes(term)
            } else {
                name < set && other.contract == term.contract
            }
        };
        if !self.entitled_sets().iter().any(|entitled| is_earlier_term(&entitled.name)) {
            let ended: Vec<SetName> =
                self.placements.keys().filter(|name| is_earlier_term(name)).cloned().collect();
            self.placements.retain(|name, _| !ended.contains(name));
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
