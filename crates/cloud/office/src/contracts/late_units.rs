//! Finds the times for which a customer has ordered units that its cluster did not have. A cluster counts burst use
//! above the units that it has, so the customer may pay twice for those times. This module does no I/O.
//!
//! An order counts from the moment it is placed. It is *backdated* if it begins a term in the past, or extends one
//! that had ended. More units for a running term are not.

use std::collections::BTreeSet;
use std::ops::Range;

use leasehold_types::entitlement::calendar::UnitCalendar;
use leasehold_types::entitlement::{Date, LicenseSet, SetKind};
use leasehold_types::names::FeatureId;

use crate::calendar::DAY_S;
use crate::store::usage::UsageRow;

/// Burst use has the days of the customer's calendar, which begin from 14 hours before those of UTC to 12 after.
const MOST_AHEAD_S: i64 = 14 * 3_600;
const MOST_BEHIND_S: i64 = 12 * 3_600;

/// The spans of Unix time in which a feature had fewer units than an order gives it, and a burst set.
pub(crate) struct LateUnits(Vec<(FeatureId, Range<i64>)>);

impl LateUnits {
    /// The order has changed `before` to `after`. It was `on_its_way` from its placement to its delivery.
    pub(crate) fn of_order(
        before: &[LicenseSet],
        after: &[LicenseSet],
        on_its_way: Range<i64>,
    ) -> Self {
        let [old, new] = [before, after].map(UnitCalendar::new);
        let mut spans = Vec::new();
        for key @ (_, feature) in new.features().filter(|(kind, _)| *kind == SetKind::Production) {
            let Some(first_day) = new.terms(key).iter().map(|(set, _)| set.starts).min() else {
                continue;
            };
            for (from, to) in old.periods(&new, key, first_day) {
                let running = |set: &LicenseSet| {
                    old.terms(key).iter().find(|(known, _)| {
                        (&known.name, known.starts) == (&set.name, set.starts)
                            && known.is_in_force(from)
                    })
                };
                let in_force = new.terms(key).iter().filter(|(set, _)| set.is_in_force(from));
                let backdated: u64 = in_force.map(|term| running(term.0).unwrap_or(term).1).sum();
                let had = old.units(key, from);
                let (start, end) = (start_s(from), start_s(to) + DAY_S);
                if backdated > had {
                    spans.push((feature.clone(), start..end.min(on_its_way.start)));
                }
                if new.units(key, from) > had {
                    spans.push((
                        feature.clone(),
                        start.max(on_its_way.start)..end.min(on_its_way.end),
                    ));
                }
            }
        }
        spans.retain(|(feature, span)| {
            let burst_terms = old.terms((SetKind::Burst, feature)).iter();
            let mut terms =
                burst_terms.map(|(set, _)| start_s(set.starts)..start_s(set.contract_end) + DAY_S);
            !span.is_empty() && terms.any(|term| overlap(span, &term))
        });
        Self(spans)
    }

    /// The days of burst use that may fall into these times.
    pub(crate) fn burst_days<'a>(
        &self,
        days: &'a [UsageRow],
    ) -> impl Iterator<Item = (Date, &'a UsageRow)> {
        let burst = days.iter().filter(|row| row.burst_seconds > 0);
        burst.filter_map(|row| Some((row.day.parse().ok()?, row))).filter(|(day, row)| {
            let anywhere = start_s(*day) - MOST_AHEAD_S..start_s(*day) + DAY_S + MOST_BEHIND_S;
            self.0
                .iter()
                .any(|(feature, span)| *feature == row.usage.feature && overlap(span, &anywhere))
        })
    }

    /// The features with such a time that begins at `start` or later.
    pub(crate) fn features_since(&self, start: i64) -> BTreeSet<&FeatureId> {
        self.0.iter().filter(|(_, span)| span.start >= start).map(|(feature, _)| feature).collect()
    }
}

fn start_s(day: Date) -> i64 {
    day.days_since_epoch().cast_signed() * DAY_S
}

fn overlap(one: &Range<i64>, other: &Range<i64>) -> bool {
    one.start < other.end && other.start < one.end
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contracts::effects::tests::license_set;

    #[test]
    fn units_are_late_from_the_order_on_and_for_the_days_that_it_adds_to_the_past() {
        let at = |day: &str| start_s(format!("2027-01-{day}").parse().unwrap());
        let term = |starts, ends, units| license_set("all", (starts, ends), &[("cpa", units)]);
        let running = term("2026-01-01", "2027-12-31", 20);
        let ended = term("2026-01-01", "2027-01-02", 20);
        let on_its_way = at("05") + 60..at("07");
        let backdated = vec![at("03")..on_its_way.start, on_its_way.clone()];
        for (before, after, expected) in [
            (&running, term("2026-01-01", "2027-12-31", 30), vec![on_its_way.clone()]),
            (&running, term("2026-01-01", "2027-12-31", 10), vec![]),
            (&running, term("2026-01-01", "2028-12-31", 20), vec![]),
            (&running, term("2027-01-03", "2027-12-31", 30), backdated.clone()),
            (&ended, running.clone(), backdated),
        ] {
            for (kind, expected) in [(SetKind::Burst, expected), (SetKind::Backup, Vec::new())] {
                let extra = LicenseSet { name: "extra".parse().unwrap(), kind, ..running.clone() };
                let [before, after] = [before, &after].map(|set| [set.clone(), extra.clone()]);
                let LateUnits(spans) = LateUnits::of_order(&before, &after, on_its_way.clone());
                assert_eq!(Vec::from_iter(spans.into_iter().map(|(_, span)| span)), expected);
            }
        }
    }
}
