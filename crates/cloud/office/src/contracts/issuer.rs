//! Applies an order to a customer's license sets. A license set is a named bundle of features, each
//! with a number of units (concurrent uses), that is valid from `starts` to `contract_end`.
//! `license-node order place` calls `apply_order` and stores the result. This module does no I/O.
//!
//! An order may replace a set from a future day on. The current set must stay in force until then,
//! so the customer has both. The later set, the *successor*, gets its start date appended to its
//! name. Orders keep using the plain name, which refers to the set and all its successors.
//!
//! # Example
//!
//! The set `main` has 10 units from 2026-01-01 to 2027-06-30. On 2026-12-10, the vendor places
//! three orders for `main`:
//!
//! ```text
//! order                          resulting sets    units  starts      contract_end
//! 1. Put: 30 units from          main                 10  2026-01-01  2027-01-31 (cut short)
//!    2027-02-01 to 2027-12-31    main-2027-02-01      30  2027-02-01  2027-12-31
//!
//! 2. Units: +5                   main                 15  2026-01-01  2027-01-31
//!    (changes both sets)         main-2027-02-01      35  2027-02-01  2027-12-31
//!
//! 3. Renew: until 2028-12-31     main                 15  2026-01-01  2027-01-31
//!    (extends the last set)      main-2027-02-01      35  2027-02-01  2028-12-31
//! ```
//!
//! Any order from 2027-03-03 on also drops the old set `main`, which by then has been expired for
//! more than `REPLACED_SET_RETENTION_DAYS` (30).

use anyhow::{bail, ensure};
use leasehold_types::entitlement::calendar::RENEWAL_OVERLAP_DAYS_MAX;
use leasehold_types::entitlement::{Date, LicenseSet};
use leasehold_types::limits::{NAME_BYTES_MAX, SETS_MAX};
use leasehold_types::names::{FeatureId, SetName};
use serde::{Deserialize, Serialize};

use super::renewals::RenewalOfAll;
use crate::rejection::RejectionKind::Conflict;
use crate::rejection::{Rejecting as _, TermConflict};

/// One of the changes that an order makes. The database stores them as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OrderChange {
    /// Adds a set, or replaces the one with the same name.
    Put(LicenseSet),
    /// Removes a set and its successors.
    Remove(SetName),
    /// Adds units of a feature, or removes some if `delta` is negative.
    Units {
        set: SetName,
        feature: FeatureId,
        #[serde(rename = "more")]
        delta: i64,
    },
    /// Changes when the contract and the maintenance of a set end. A date that is `None` stays as
    /// it is.
    Renew { set: SetName, contract_end: Option<Date>, maintenance_until: Option<Date> },
    /// Takes back the order with this reference: see [`crate::contracts::undo`].
    Undo(String),
    /// The customer leaves: removes all sets.
    End,
    /// Moves the dates of all sets forward.
    RenewAll(RenewalOfAll),
}

/// How many days an expired set is retained after a successor has replaced it. The licenses are for
/// phone calls, and calls that got their units from the old set may still be running.
const REPLACED_SET_RETENTION_DAYS: u64 = 30;
/// The same for a set without a successor, such as a trial. Until then, it can be renewed.
const ENDED_SET_RETENTION_DAYS: u64 = 90;

/// Returns the license sets after an order. Whole sets are applied first, then the other changes
/// in sequence. Afterwards, replaced sets whose retention period is over are dropped.
pub(crate) fn apply_order(
    before: &[LicenseSet],
    changes: &[OrderChange],
    today: Date,
) -> anyhow::Result<Vec<LicenseSet>> {
    let mut sets = before.to_vec();
    put_sets(&mut sets, changes, today).rejecting("sets")?;
    for change in changes {
        apply_change(&mut sets, change, today)?;
    }
    if sets == before && changes.iter().any(|change| matches!(change, OrderChange::RenewAll(_))) {
        let message =
            "the renewal changes nothing: its days are past, or no chosen set ends earlier";
        bail!(Conflict.of("renew_all", message));
    }
    let has_successor = |old: &LicenseSet| {
        sets.iter().any(|set| set.starts > old.starts && matches_order_name(set, &old.name))
    };
    let is_obsolete = |old: &LicenseSet| {
        let days_since_end =
            today.days_since_epoch().saturating_sub(old.contract_end.days_since_epoch());
        let has_lapsed = days_since_end > ENDED_SET_RETENTION_DAYS
            && before.contains(old)
            && before.iter().any(|set| set.contract_end >= today);
        has_lapsed || (days_since_end > REPLACED_SET_RETENTION_DAYS && has_successor(old))
    };
    Ok(sets.iter().filter(|set| !is_obsolete(set)).cloned().collect())
}

/// Applies the whole sets of an order. Sets with the same name are the periods of one contract.
fn put_sets(
    sets: &mut Vec<LicenseSet>,
    changes: &[OrderChange],
    today: Date,
) -> anyhow::Result<()> {
    let mut ordered: Vec<&LicenseSet> = changes
        .iter()
        .filter_map(|change| if let OrderChange::Put(set) = change { Some(set) } else { None })
        .collect();
    let count = ordered.len();
    ensure!(count <= SETS_MAX, "the order has {count} sets: expected at most {SETS_MAX}");
    ordered.iter().copied().try_for_each(super::written_sets::check_covers)?;
    ordered.sort_by_key(|set| (&set.name, set.starts));
    for periods in ordered.chunk_by(|one, other| one.name == other.name) {
        // A contract's file may still have the periods that are over.
        let first_open = periods.iter().position(|period| period.contract_end >= today);
        let periods = &periods[first_open.unwrap_or(periods.len() - 1)..];
        for period in periods {
            trim_neighbors(sets, period, today);
        }
        upsert_set(sets, periods[0], today);
        for (earlier, later) in periods.iter().zip(&periods[1..]) {
            ensure!(
                later.starts > earlier.starts.max(today),
                "the order has two sets called {} for {}: to add them up, give them different names",
                later.name,
                later.starts
            );
            add_successor(sets, later);
        }
    }
    Ok(())
}

fn apply_change(
    sets: &mut Vec<LicenseSet>,
    change: &OrderChange,
    today: Date,
) -> anyhow::Result<()> {
    match change {
        OrderChange::Put(_) | OrderChange::Undo(_) => {}
        OrderChange::End => sets.clear(),
        OrderChange::RenewAll(renewal) => *sets = renewal.apply(sets, today)?,
        OrderChange::Remove(name) => {
            // Fails if there is no such set.
            find_sets(sets, name, "remove")?;
            sets.retain(|set| !matches_order_name(set, name));
        }
        OrderChange::Units { set: name, feature, delta } => {
            let mut matching_sets = find_sets(sets, name, "units")?;
            // Expired sets stay as they are, unless all sets with this name have expired.
            if matching_sets.iter().any(|set| set.contract_end >= today) {
                matching_sets.retain(|set| set.contract_end >= today);
            }
            matching_sets.retain(|set| set.features.iter().any(|line| line.feature == *feature));
            if matching_sets.is_empty() {
                let message = format!("set {name} has no {feature}, so order the whole set");
                bail!(Conflict.of("units", message).hint("use --sets"));
            }
            for set in matching_sets {
                add_units(set, feature, *delta)?;
            }
        }
        OrderChange::Renew { set: name, contract_end, maintenance_until } => {
            let mut matching_sets = find_sets(sets, name, "renew")?;
            for set in &mut matching_sets {
                set.maintenance_until = maintenance_until.unwrap_or(set.maintenance_until);
            }
            // Only the last set gets the new end. An earlier one would overlap its successor.
            if let Some(last_set) = matching_sets.into_iter().max_by_key(|set| set.starts) {
                last_set.contract_end = contract_end.unwrap_or(last_set.contract_end);
            }
        }
    }
    Ok(())
}

fn add_units(set: &mut LicenseSet, feature: &FeatureId, delta: i64) -> anyhow::Result<()> {
    let term = describe_term(set);
    for line in set.features.iter_mut().filter(|line| line.feature == *feature) {
        let units = line.units;
        line.units = units.checked_add_signed(delta).ok_or_else(|| {
            let message =
                format!("in {term}, {feature} has {units} units, so {delta:+} is impossible");
            Conflict
                .of("units", message)
                .in_term(TermConflict::Units(feature.clone()))
                .hint("to change that term alone, use --sets")
        })?;
    }
    Ok(())
}

/// Names one term of a contract, in an error.
pub(crate) fn describe_term(set: &LicenseSet) -> String {
    format!("the term of {} from {} to {}", set.contract_name(), set.starts, set.contract_end)
}

/// Adds the `ordered` set, and shortens or removes the existing sets that its name refers to.
///
/// * If `ordered` starts in the future, and one of them is in force today or has its whole term
///   until then, `ordered` becomes a successor. See order 1 in the module's example.
/// * Otherwise `ordered` replaces the existing sets at once. Only sets that start after the end of
///   `ordered` are kept. To continue the example: on 2027-03-10, `main` is ordered with 50 units
///   from 2027-03-01. The only set left is `main-2027-02-01`, which has 50 units and still starts
///   on 2027-02-01.
fn upsert_set(sets: &mut Vec<LicenseSet>, ordered: &LicenseSet, today: Date) {
    let has_ordered_name = |set: &LicenseSet| matches_order_name(set, &ordered.name);
    let set_in_force = sets.iter().find(|set| has_ordered_name(set) && set.is_in_force(today));
    let precedes = |set: &LicenseSet| {
        has_ordered_name(set) && today <= set.contract_end && set.contract_end < ordered.starts
    };
    if ordered.starts > today && (set_in_force.is_some() || sets.iter().any(precedes)) {
        return add_successor(sets, ordered);
    }
    let mut new_set = ordered.clone();
    // If the set in force is a successor, the new set takes over its name, so that clusters see a
    // changed set and not a different one. The start date must match that name.
    if let Some(set_in_force) = set_in_force
        && set_in_force.name != ordered.name
    {
        new_set.name = set_in_force.name.clone();
        new_set.starts = set_in_force.starts;
    }
    sets.retain(|set| !has_ordered_name(set) || set.starts > ordered.contract_end.max(today));
    // A later period that was ordered first becomes the successor.
    for later_set in sets.iter_mut().filter(|set| set.name == ordered.name) {
        later_set.name = successor_name(&ordered.name, later_set.starts);
    }
    sets.push(new_set);
}

/// Shortens the future periods that `ordered` overlaps only at their edge, so they aren't replaced.
fn trim_neighbors(sets: &mut [LicenseSet], ordered: &LicenseSet, today: Date) {
    let overlaps = |earlier: &LicenseSet, later: &LicenseSet| {
        (0..RENEWAL_OVERLAP_DAYS_MAX).contains(&later.starts.days_until(earlier.contract_end))
            && earlier.starts < later.starts
            && earlier.contract_end < later.contract_end
    };
    for set in
        sets.iter_mut().filter(|set| set.starts > today && matches_order_name(set, &ordered.name))
    {
        if overlaps(set, ordered) {
            set.contract_end = ordered.starts.add_days(-1).unwrap_or(set.contract_end);
        } else if overlaps(ordered, set) {
            set.starts = ordered.contract_end.add_days(1).unwrap_or(set.starts);
            set.name = successor_name(&ordered.name, set.starts);
        }
    }
}

/// Adds a later period. It supersedes the periods that start during it, and the earlier ones end on
/// the day before at the latest.
fn add_successor(sets: &mut Vec<LicenseSet>, ordered: &LicenseSet) {
    let has_ordered_name = |set: &LicenseSet| matches_order_name(set, &ordered.name);
    let term = ordered.starts..=ordered.contract_end;
    sets.retain(|set| !(has_ordered_name(set) && term.contains(&set.starts)));
    let day_before = ordered.starts.add_days(-1).unwrap_or(ordered.starts);
    for set in sets.iter_mut().filter(|set| has_ordered_name(set) && set.starts < ordered.starts) {
        set.contract_end = set.contract_end.min(day_before);
    }
    let name = successor_name(&ordered.name, ordered.starts);
    sets.push(LicenseSet { name, ..ordered.clone() });
}

/// Whether `name` in an order refers to this set: the set has that name, or is a successor of it.
pub(super) fn matches_order_name(set: &LicenseSet, name: &SetName) -> bool {
    set.name == *name || set.name == successor_name(name, set.starts)
}

/// Returns the name of the successor that replaces the set `name` from the day `starts` on, such as
/// `main-2027-02-01`. A very long name is truncated to make room for the date.
fn successor_name(name: &SetName, starts: Date) -> SetName {
    let suffix = format!("-{starts}");
    let prefix_len = name.as_str().len().min(NAME_BYTES_MAX - suffix.len());
    let prefix = name.as_str()[..prefix_len].trim_end_matches('.');
    format!("{prefix}{suffix}").parse().unwrap_or_else(|_| name.clone())
}

/// Returns the sets that `name` refers to in an order's `field`. Fails if there is none.
fn find_sets<'a>(
    sets: &'a mut [LicenseSet],
    name: &SetName,
    field: &str,
) -> anyhow::Result<Vec<&'a mut LicenseSet>> {
    if !sets.iter().any(|set| matches_order_name(set, name)) {
        let names: Vec<&str> = sets.iter().map(|set| set.name.as_str()).collect();
        let message = format!("there is no set {name}: there are [{}]", names.join(", "));
        bail!(Conflict.of(field, message));
    }
    Ok(sets.iter_mut().filter(|set| matches_order_name(set, name)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contracts::effects;

    fn day(text: &str) -> Date {
        text.parse().unwrap()
    }

    fn set(name: &str, units: u64) -> LicenseSet {
        effects::tests::license_set(name, ("2026-01-01", "2026-12-31"), &[("cpa", units)])
    }

    #[test]
    fn a_backup_set_for_all_sites_must_say_any() {
        for (covers, is_accepted) in [("any", true), ("all", false), ("allentown", true)] {
            let covers = vec![covers.parse().unwrap()];
            let spare = LicenseSet {
                kind: leasehold_types::entitlement::SetKind::Backup,
                covers,
                ..set("spare", 1)
            };
            assert_eq!(
                apply_order(&[], &[OrderChange::Put(spare)], day("2026-02-01")).is_ok(),
                is_accepted
            );
        }
    }

    #[test]
    fn an_order_changes_only_the_sets_that_it_names() {
        let name = |name: &str| name.parse().unwrap();
        let units =
            |delta| OrderChange::Units { set: name("all"), feature: "cpa".parse().unwrap(), delta };
        let today = day("2026-06-30");
        let later = day("2027-12-31");
        let contract_end = Some(later);
        let renew = OrderChange::Renew { set: name("all"), contract_end, maintenance_until: None };
        let rows: Vec<(Vec<OrderChange>, Vec<LicenseSet>)> = vec![
            (vec![units(20)], vec![set("all", 30), set("spare", 1)]),
            (vec![units(-9), units(4)], vec![set("all", 5), set("spare", 1)]),
            (
                vec![OrderChange::Put(set("new", 2))],
                vec![set("all", 10), set("spare", 1), set("new", 2)],
            ),
            (vec![OrderChange::Put(set("all", 2))], vec![set("spare", 1), set("all", 2)]),
            (vec![OrderChange::Remove(name("spare"))], vec![set("all", 10)]),
            (
                vec![renew],
                vec![LicenseSet { contract_end: later, ..set("all", 10) }, set("spare", 1)],
            ),
        ];
        let before = [set("all", 10), set("spare", 1)];
        for (changes, after) in rows {
            assert_eq!(apply_order(&before, &changes, today).unwrap(), after, "{changes:?}");
        }
        let invalid_orders = [
            (
                vec![OrderChange::Remove(name("other"))],
                "there is no set other: there are [all, spare]",
            ),
            (vec![units(-11)], "cpa has 10 units, so -11 is impossible"),
        ];
        for (changes, expected) in invalid_orders {
            let error = apply_order(&before, &changes, today).unwrap_err().to_string();
            assert!(error.contains(expected), "{expected}: {error}");
        }
    }

    #[test]
    fn all_periods_of_a_contract_are_sold_in_whatever_sequence_they_are_ordered() {
        let year = |year: u64| {
            let [starts, contract_end] =
                ["01-01", "12-31"].map(|date| day(&format!("{year}-{date}")));
            OrderChange::Put(LicenseSet { starts, contract_end, ..set("all", year) })
        };
        let sequences = [[2027, 2028, 2029], [2029, 2028, 2027], [2027, 2029, 2028]];
        for today in ["2026-12-10", "2027-03-01"].map(day) {
            for (years, sets_per_order) in
                sequences.iter().flat_map(|years| [(years, 1), (years, 3)])
            {
                let place = |sets: Vec<_>, order| apply_order(&sets, order, today).unwrap();
                let changes = years.map(year);
                let mut sets = changes.chunks(sets_per_order).fold(Vec::new(), place);
                sets.sort_by_key(|set| set.starts);
                let sold = sets.iter().map(|set| format!("{} {}", set.name, set.contract_end));
                let expected =
                    ["all 2027-12-31", "all-2028-01-01 2028-12-31", "all-2029-01-01 2029-12-31"];
                assert_eq!(sold.collect::<Vec<_>>(), expected, "{today}, {years:?}");
            }
            let error = apply_order(&[], &[year(2027), year(2027)], today).unwrap_err();
            assert!(error.to_string().contains("two sets called all"), "{error}");
        }
    }

    #[test]
    fn a_short_overlap_costs_the_other_period_only_those_days() {
        let [first, second] =
            [("2027-02-01", "2028-02-01"), ("2028-02-01", "2029-01-31")].map(|term| {
                [OrderChange::Put(effects::tests::license_set("all", term, &[("cpa", 1)]))]
            });
        for (orders, expected) in [
            ([&first, &second], ["2027-02-01 2028-01-31", "2028-02-01 2029-01-31"]),
            ([&second, &first], ["2028-02-02 2029-01-31", "2027-02-01 2028-02-01"]),
        ] {
            let sets = orders.iter().fold(Vec::new(), |sets, order| {
                apply_order(&sets, *order, day("2026-12-10")).unwrap()
            });
            let terms = sets.iter().map(|set| format!("{} {}", set.starts, set.contract_end));
            assert_eq!(terms.collect::<Vec<_>>(), expected);
        }
    }

    /// A renewal that is entered in December and starts in February.
    #[test]
    fn a_set_stays_in_force_until_its_successor_starts() {
        let today = day("2026-12-10");
        let set_starting = |starts: &str, units| LicenseSet {
            starts: day(starts),
            contract_end: day("2027-12-31"),
            ..set("all", units)
        };
        let units = |sets: &[LicenseSet], at: &str| -> Vec<(String, u64)> {
            let at = day(at);
            let in_force = sets.iter().filter(|set| set.starts <= at && at <= set.contract_end);
            in_force.map(|set| (set.name.to_string(), set.features[0].units)).collect()
        };
        let named = |name: &str, units| vec![(name.to_owned(), units)];
        let current = LicenseSet { contract_end: day("2027-06-30"), ..set("all", 10) };
        let renewed =
            apply_order(&[current], &[OrderChange::Put(set_starting("2027-02-01", 30))], today)
                .unwrap();
        assert_eq!(units(&renewed, "2027-01-31"), named("all", 10));
        assert_eq!(units(&renewed, "2027-02-01"), named("all-2027-02-01", 30));

        // Additional units apply both before and after the renewal.
        let add_five = OrderChange::Units {
            set: "all".parse().unwrap(),
            feature: "cpa".parse().unwrap(),
            delta: 5,
        };
        let increased = apply_order(&renewed, &[add_five], today).unwrap();
        assert_eq!(units(&increased, "2027-01-31"), named("all", 15));
        assert_eq!(units(&increased, "2027-02-01"), named("all-2027-02-01", 35));

        // A corrected renewal replaces the first one, and today's set stays.
        let corrected =
            apply_order(&increased, &[OrderChange::Put(set_starting("2027-01-15", 40))], today)
                .unwrap();
        assert_eq!(units(&corrected, "2027-01-14"), named("all", 15));
        assert_eq!(units(&corrected, "2027-02-01"), named("all-2027-01-15", 40));

        // In March, the set in force changes, and the one that ended long ago is dropped.
        let march = apply_order(
            &increased,
            &[OrderChange::Put(set_starting("2027-02-01", 50))],
            day("2027-03-10"),
        );
        let march = march.unwrap();
        assert_eq!(units(&march, "2027-03-10"), named("all-2027-02-01", 50));
        assert_eq!(march.len(), 1);

        let removed =
            apply_order(&increased, &[OrderChange::Remove("all".parse().unwrap())], today).unwrap();
        assert_eq!(removed, []);
    }
}
