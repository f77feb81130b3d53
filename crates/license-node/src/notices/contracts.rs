//! Finds contracts that end without a successor. This module does no I/O.

use std::collections::BTreeMap;

use leasehold_types::entitlement::{Date, LicenseSet};
use leasehold_types::names::SetName;

use super::DueNotice;
use crate::calendar::days_between;
use crate::event::Notice;
use crate::issuer::{RENEWAL_OVERLAP_DAYS_MAX, are_related};

/// How many days before a contract's last day its first notice is due.
pub(crate) const FIRST_NOTICE_DAYS: i64 = 90;
const NOTICE_DAYS: [i64; 3] = [7, 30, FIRST_NOTICE_DAYS];

/// Returns the sets that no other set continues on the next day, by their last day.
pub(crate) fn without_successor(sets: &[LicenseSet]) -> BTreeMap<Date, Vec<SetName>> {
    let mut ending = BTreeMap::<_, Vec<_>>::new();
    for set in sets {
        let continues = |next: &LicenseSet| {
            let overlap_days = days_between(next.starts, set.contract_end) + 1;
            (0..=RENEWAL_OVERLAP_DAYS_MAX).contains(&overlap_days)
                && next.starts > set.starts
                && next.contract_end > set.contract_end
                && are_related(set, next)
                && (overlap_days == 0 || has_all_units(next, set))
        };
        if !sets.iter().any(continues) {
            ending.entry(set.contract_end).or_default().push(set.name.clone());
        }
    }
    ending
}

fn has_all_units(next: &LicenseSet, set: &LicenseSet) -> bool {
    let units: BTreeMap<_, _> =
        next.features.iter().map(|line| (&line.feature, line.units)).collect();
    set.features.iter().all(|line| units.get(&line.feature) >= Some(&line.units))
}

/// Returns only the latest stage of each notice, so a short trial doesn't get three at once.
pub(super) fn due_notices(installation: i64, sets: &[LicenseSet], today: Date) -> Vec<DueNotice> {
    let due = without_successor(sets).into_iter().filter_map(|(last_day, sets)| {
        let left_days = days_between(today, last_day);
        let stage = NOTICE_DAYS.into_iter().find(|stage| (0..=*stage).contains(&left_days))?;
        let key = format!("contract_ends/{installation}/{last_day}/{stage}");
        Some(DueNotice {
            key,
            installation: Some(installation),
            notice: Notice::ContractEnds { sets, last_day },
        })
    });
    due.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::effects::tests::license_set;

    #[test]
    fn only_a_set_that_continues_the_contract_is_a_successor() {
        let ending = license_set("main", ("2026-01-01", "2026-12-31"), &[("cpa", 9)]);
        for (name, starts, feature, is_successor) in [
            ("main-2027-01-01", "2027-01-01", "asr", true),
            ("next", "2027-01-01", "cpa", true),
            ("next", "2026-12-15", "cpa", true),
            ("small", "2026-12-15", "cpa", false),
            ("late", "2027-01-02", "cpa", false),
            ("addition", "2026-06-01", "cpa", false),
            ("other", "2027-01-01", "asr", false),
        ] {
            let units = if name == "small" { 1 } else { 9 };
            let sets =
                [ending.clone(), license_set(name, (starts, "2027-12-31"), &[(feature, units)])];
            let due = due_notices(1, &sets, "2026-12-10".parse().unwrap());
            let keys: Vec<&str> = due.iter().map(|notice| notice.key.as_str()).collect();
            let expected =
                if is_successor { vec![] } else { vec!["contract_ends/1/2026-12-31/30"] };
            assert_eq!(keys, expected, "{name} from {starts}");
        }
    }
}
