//! Remembers that an entitlement has taken units away. That may be a mistake which the vendor soon undoes, so the
//! leader asks again long before its daily report.

use leasehold_types::entitlement::LicenseSet;
use leasehold_types::entitlement::calendar::UnitCalendar;

use crate::Ledger;

impl Ledger {
    /// The time since the vendor took units away, unless it has added some since.
    #[must_use]
    pub fn since_withdrawal_ms(&self) -> Option<u64> {
        self.cloud.withdrawn_at_ms.map(|at_ms| self.clock_ms().saturating_sub(at_ms))
    }

    /// Call this before `sets` replace those in force.
    pub(crate) fn note_withdrawal(&mut self, sets: &[LicenseSet]) {
        let Some(today) = self.today() else { return };
        let [old, new] = [self.entitled_sets(), sets].map(UnitCalendar::new);
        // An engine that was built today also loses units if their maintenance is shortened.
        let exceeds = |more: &UnitCalendar<'_>, fewer: &UnitCalendar<'_>| {
            more.features().any(|key| {
                more.units(key, today) > fewer.units(key, today)
                    || more.maintained_units(key, today, today)
                        > fewer.maintained_units(key, today, today)
            })
        };
        if exceeds(&old, &new) {
            self.cloud.withdrawn_at_ms = Some(self.clock_ms());
        } else if exceeds(&new, &old) {
            self.cloud.withdrawn_at_ms = None;
        }
    }
}
