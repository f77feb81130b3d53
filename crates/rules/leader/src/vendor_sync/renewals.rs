//! When a cluster asks for a renewal between its daily reports: once in the last minutes of a contract, and with a
//! growing pause while its units are missing, also if the vendor has taken them away. Many contracts end at the same midnight, so all times have jitter.

use std::collections::BTreeSet;

use leasehold_ledger::shortfall::units_on;
use leasehold_ledger::{ExpiryKind, HALF_DAY_MS};
use leasehold_types::entitlement::{Date, LicenseSet};

use super::{DAY_MS, HOUR_MS};

/// The last check comes 1 to 10 minutes before the end.
const MIN_LEAD_MS: u64 = 60_000;
const LEAD_JITTER_MS: u64 = 540_000;
/// Afterwards, the pause is a tenth of the time since the end, within these bounds. Jitter can double it.
const MIN_PAUSE_MS: u64 = 20_000;
const MAX_PAUSE_MS: u64 = HOUR_MS / 2;
/// After this time, the end was probably meant, and the daily report is enough.
const CHECK_FOR_MS: u64 = 7 * DAY_MS;

/// `silent_ms` is the time since the vendor's last reply. `random` must stay the same until the next one.
pub(super) fn is_check_due(sets: &[LicenseSet], wall_ms: i64, silent_ms: u64, random: u64) -> bool {
    let Some(today) = Date::from_unix_ms(wall_ms) else { return false };
    let now_ms = wall_ms.unsigned_abs();
    let is_time_for = |end_ms: u64| {
        let Some(since_ms) = now_ms.checked_sub(end_ms) else {
            let left_ms = end_ms - now_ms;
            return left_ms <= MIN_LEAD_MS + random % LEAD_JITTER_MS
                && left_ms + silent_ms > MIN_LEAD_MS + LEAD_JITTER_MS;
        };
        is_pause_over(since_ms, silent_ms, random)
    };
    // A renewal starts at midnight. Without one, the units end at noon.
    let is_time = |day: &Date| is_time_for(day.end_ms()) || is_time_for(day.end_ms() + HALF_DAY_MS);
    let last_days: BTreeSet<Date> =
        sets.iter().map(|set| set.contract_end).filter(is_time).collect();
    last_days.into_iter().any(|last_day| {
        let later_day = last_day.add_days(1).map_or(today, |day| day.max(today));
        let [before, after] =
            [last_day, later_day].map(|day| units_on(sets, day, ExpiryKind::Contract));
        before.iter().any(|(feature, units)| after.get(feature) < Some(units))
    })
}

/// Whether to ask again for units that went missing `since_ms` ago.
pub(super) fn is_pause_over(since_ms: u64, silent_ms: u64, random: u64) -> bool {
    let pause_ms = (since_ms / 10).clamp(MIN_PAUSE_MS, MAX_PAUSE_MS);
    since_ms <= CHECK_FOR_MS
        && silent_ms.min(since_ms + MIN_PAUSE_MS) >= pause_ms + pause_ms * (random % 100) / 100
}

#[cfg(test)]
mod tests {
    use super::*;
    use leasehold_ledger::testing::fixture::{date, production_set};

    #[test]
    fn a_cluster_asks_just_before_its_units_end_and_while_they_are_missing() {
        let set = production_set("main", &[("cpa", 5)]);
        let renewal = LicenseSet {
            starts: date("2028-01-01"),
            contract_end: date("2028-12-31"),
            ..set.clone()
        };
        let end_ms = (renewal.starts.days_since_epoch() * DAY_MS).cast_signed();
        let sets = [set, renewal];
        // Seconds after the end, and since the last reply.
        for (after_s, silent_s, is_due) in [
            (-601, 9_000, false),
            (-60, 9_000, true),
            (-30, 30, false),
            (40, 40, true),
            (43_140, 700, true),
            (43_240, 40, true),
            (86_400, 1_000, false),
            (86_400, 3_600, true),
            (700_000, 9_000, false),
        ] {
            for random in [0, 99, LEAD_JITTER_MS - 1] {
                let is_due_for =
                    |sets| is_check_due(sets, end_ms + after_s * 1_000, silent_s * 1_000, random);
                assert_eq!(
                    (is_due_for(&sets[..1]), is_due_for(&sets)),
                    (is_due, false),
                    "{after_s}"
                );
            }
        }
    }
}
