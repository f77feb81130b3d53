//! When contracts start and end, by the calendar day that the leader reports.
//!
//! Days are those of UTC, but a customer has paid for the last day wherever it is. So a term without a successor
//! lasts until noon of the next day, when its last day is over in all time zones. A term with a successor ends at
//! midnight, because the two must never be in force together.

use leasehold_types::entitlement::{Date, LicenseSet};
use serde::{Deserialize, Serialize};

use super::terms::has_successor;
use crate::event::EventKind;
use crate::replay::OldRule;
use crate::shortfall::{Shortfall, shortfalls};
use crate::{ContractPhase, Ledger, Level};

/// From this format level on, a term without a successor ends at noon.
pub(crate) const NOON_LEVEL: Level = Level(6);

/// The westernmost time zone is so far behind UTC.
pub const HALF_DAY_MS: u64 = 12 * 3_600_000;

/// A day, and the half of it. Later ones are greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ContractDay {
    pub date: Date,
    /// The day before is over everywhere.
    pub is_past_noon: bool,
}

impl ContractDay {
    pub(crate) fn morning(date: Date) -> Self {
        Self { date, is_past_noon: false }
    }

    pub(crate) fn afternoon(date: Date) -> Self {
        Self { date, is_past_noon: true }
    }

    #[must_use]
    pub fn from_unix_ms(unix_ms: i64) -> Option<Self> {
        let date = Date::from_unix_ms(unix_ms)?;
        Some(Self { date, is_past_noon: unix_ms.unsigned_abs() >= date.start_ms() + HALF_DAY_MS })
    }

    #[must_use]
    pub fn start_ms(self) -> u64 {
        self.date.start_ms() + u64::from(self.is_past_noon) * HALF_DAY_MS
    }

    /// Whether a term with this last day has ended.
    #[must_use]
    pub fn is_after(self, last_day: Date, ends_at_noon: bool) -> bool {
        self.start_ms() >= end_ms(last_day, ends_at_noon)
    }
}

fn end_ms(last_day: Date, ends_at_noon: bool) -> u64 {
    last_day.end_ms() + u64::from(ends_at_noon) * HALF_DAY_MS
}

/// What expires on a certain day: a set's contract, or its maintenance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExpiryKind {
    Contract,
    /// Engines built after the last day of the maintenance get no licenses.
    Maintenance,
}

impl ExpiryKind {
    /// The last day of the set's contract, and that of its maintenance.
    #[must_use]
    pub fn end_dates(set: &LicenseSet) -> [(Self, Date); 2] {
        [(Self::Contract, set.contract_end), (Self::Maintenance, set.maintenance_until)]
    }

    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Contract => "contract",
            Self::Maintenance => "maintenance",
        }
    }
}

/// The event log warns of an expiry this many days before. The longest time comes first.
const EXPIRY_WARNING_DAYS: [u64; 3] = [30, 7, 1];

impl Ledger {
    #[must_use]
    pub fn contract_day(&self) -> Option<ContractDay> {
        self.today.map(|date| ContractDay { date, is_past_noon: !self.is_morning })
    }

    /// Whether the contract of `set`, which is one of `sets`, lasts until noon after its last day.
    #[must_use]
    pub fn ends_at_noon(&self, set: &LicenseSet, sets: &[LicenseSet]) -> bool {
        self.level >= NOON_LEVEL && !has_successor(set, sets, self.level)
    }

    /// The Unix time from which units are missing. That is noon if terms that last so long have all of them.
    #[must_use]
    pub fn shortfall_begins_ms(&self, shortfall: &Shortfall) -> u64 {
        let sets = self.entitled_sets();
        let mut lasting: Vec<&LicenseSet> = sets.iter().collect();
        lasting
            .retain(|set| set.contract_end == shortfall.last_day && self.ends_at_noon(set, sets));
        let is_at_noon = shortfall.term == ExpiryKind::Contract
            && shortfall.missing.iter().all(|((kind, feature), (missing, _))| {
                let lines =
                    lasting.iter().filter(|set| set.kind == *kind).flat_map(|set| &set.features);
                lines.filter(|line| line.feature == *feature).map(|line| line.units).sum::<u64>()
                    >= *missing
            });
        end_ms(shortfall.last_day, is_at_noon)
    }

    /// Until a leader has reported the day, every contract is treated as running.
    pub(super) fn contract_phase(&self, set: &LicenseSet, sets: &[LicenseSet]) -> ContractPhase {
        let Some(today) = self.contract_day() else { return ContractPhase::Running };
        let phase = set.phase_on(today.date);
        let has_morning_left =
            || !today.is_after(set.contract_end, true) && self.ends_at_noon(set, sets);
        if phase == ContractPhase::Ended && has_morning_left() {
            ContractPhase::Running
        } else {
            phase
        }
    }

    /// The day may also go back, so a wrong clock does not end a contract permanently.
    pub(crate) fn set_day(&mut self, ContractDay { date, is_past_noon }: ContractDay) {
        let previous_day = self.today.replace(date);
        self.is_morning = !is_past_noon;
        self.record_expiry_warnings(previous_day, date);
        if previous_day.is_some_and(|previous_day| previous_day < date) {
            self.record_override_reminders();
        }
        self.update_contract_phases();
    }

    /// Records a warning for each contract or maintenance that ends soon. A warning is due if one
    /// of [`EXPIRY_WARNING_DAYS`] was reached when the ledger's day changed from `previous_day` to
    /// `day`: for example, if 9 days were left before and 6 are left on `day`.
    fn record_expiry_warnings(&mut self, previous_day: Option<Date>, day: Date) {
        let days_left =
            |end: Date, day: Date| end.days_since_epoch().checked_sub(day.days_since_epoch());
        let is_due = |end: Date| {
            let left_before = previous_day
                .map_or(u64::MAX, |previous_day| days_left(end, previous_day).unwrap_or(0));
            let Some(left) = days_left(end, day) else { return false };
            EXPIRY_WARNING_DAYS
                .iter()
                .any(|threshold| left <= *threshold && *threshold < left_before)
        };
        let sets = self.entitled_sets();
        // If other sets replace the units, nothing ends for engines, so no warning is needed.
        let upcoming_shortfalls = (!self.replays(OldRule::EveryExpiryAnnounced))
            .then(|| shortfalls(sets, day, EXPIRY_WARNING_DAYS[0]));
        let needs_warning = |term: ExpiryKind, end: Date| {
            let Some(upcoming) = &upcoming_shortfalls else { return true };
            upcoming.iter().any(|shortfall| shortfall.term == term && shortfall.last_day == end)
        };
        let mut warnings = Vec::new();
        for set in sets {
            for (term, end) in ExpiryKind::end_dates(set) {
                if is_due(end) && needs_warning(term, end) {
                    warnings.push(EventKind::SetEnds { set: set.name.clone(), term, on: end });
                }
            }
        }
        for warning in warnings {
            self.record_event(warning);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;
    use crate::testing::fixture::*;

    fn term(name: &str, starts: &str, ends: &str) -> LicenseSet {
        let set = production_set(name, &[("cpa", 5)]);
        LicenseSet { starts: date(starts), contract_end: date(ends), ..set }
    }

    fn running(ledger: &Ledger) -> Vec<&str> {
        let sets = ledger.sets().iter().filter(|(_, set)| set.contract == ContractPhase::Running);
        sets.map(|(name, _)| name.as_str()).collect()
    }

    #[test]
    fn a_term_lasts_until_noon_unless_another_follows_it() {
        let old = |name| term(name, "2026-01-01", "2026-12-31");
        let new = |name| term(name, "2027-01-01", "2027-12-31");
        let long = |name| term(name, "2026-06-01", "2027-12-31");
        let day = date("2027-01-01");
        for (sets, in_the_morning, at_noon) in [
            (vec![old("main")], &["main"][..], &[][..]),
            (vec![old("main"), new("main-2027-01-01")], &["main-2027-01-01"], &["main-2027-01-01"]),
            (vec![old("y2026"), new("y2027")], &["y2027"], &["y2027"]),
            (vec![old("main"), backup_for("east", new("spare"))], &["main", "spare"], &["spare"]),
            (vec![old("main"), long("more")], &["main", "more"], &["more"]),
            (
                vec![old("main"), old("more"), new("more-2027-01-01")],
                &["main", "more-2027-01-01"],
                &["more-2027-01-01"],
            ),
        ] {
            let mut ledger = bootstrapped_ledger(&[(1, "east")], sets);
            apply_ok(&mut ledger, &Command::SetMorning { day });
            assert_eq!(running(&ledger), in_the_morning);
            apply_ok(&mut ledger, &Command::SetDay { day });
            assert_eq!(running(&ledger), at_noon);
        }
    }

    #[test]
    fn units_are_missing_from_noon_on_unless_a_smaller_term_follows() {
        let old = term("main", "2026-01-01", "2026-12-31");
        let mut smaller = term("main-2027-01-01", "2027-01-01", "2027-12-31");
        smaller.features[0].units = 3;
        let midnight_ms = smaller.starts.start_ms();
        for (sets, begins_ms) in
            [(vec![old.clone()], midnight_ms + HALF_DAY_MS), (vec![old, smaller], midnight_ms)]
        {
            let shortfall = &shortfalls(&sets, date("2026-12-31"), 30)[0];
            let ledger = bootstrapped_ledger(&[(1, "east")], sets);
            assert_eq!(ledger.shortfall_begins_ms(shortfall), begins_ms);
        }
    }
}
