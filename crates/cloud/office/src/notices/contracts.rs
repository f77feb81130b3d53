//! Finds contracts and maintenance that end soon. This module does no I/O.

use leasehold_types::entitlement::{Date, LicenseSet};

use super::DueNotice;
use crate::event::Notice;
use leasehold_types::entitlement::calendar::UnitCalendar;

/// How many days before a contract's last day its first notice is due.
pub const FIRST_NOTICE_DAYS: i64 = 90;
const NOTICE_DAYS: [i64; 3] = [7, 30, FIRST_NOTICE_DAYS];

/// Returns only the latest stage of each notice, so a short trial doesn't get three at once.
pub(super) fn due_notices(installation: i64, sets: &[LicenseSet], today: Date) -> Vec<DueNotice> {
    let calendar = UnitCalendar::new(sets);
    let contracts = calendar.contract_ends(today).into_iter().map(|(last_day, sets)| {
        ("contract_ends", last_day, Notice::ContractEnds { sets, last_day })
    });
    let maintenance = calendar.maintenance_ends().into_iter().map(|(last_day, sets)| {
        ("maintenance_ends", last_day, Notice::MaintenanceEnds { sets, last_day })
    });
    let due = contracts.chain(maintenance).filter_map(|(kind, last_day, notice)| {
        let left_days = today.days_until(last_day);
        let stage = NOTICE_DAYS.into_iter().find(|stage| (0..=*stage).contains(&left_days))?;
        Some(DueNotice {
            key: format!("{kind}/{installation}/{last_day}/{stage}"),
            installation: Some(installation),
            notice,
        })
    });
    due.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contracts::effects::tests::license_set;

    #[test]
    fn the_end_of_maintenance_has_its_own_notice() {
        let set = license_set("main", ("2026-01-01", "2030-12-31"), &[("cpa", 9)]);
        let sets = [LicenseSet { maintenance_until: "2026-12-31".parse().unwrap(), ..set }];
        assert_eq!(
            due_notices(1, &sets, "2026-12-10".parse().unwrap())[0].key,
            "maintenance_ends/1/2026-12-31/30"
        );
    }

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
