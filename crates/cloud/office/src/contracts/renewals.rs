//! Renews all contracts of an installation at once. This module does no I/O.
//!
//! Sets don't say whether they are trials, or replace each other. So wherever that matters, the order must say it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use leasehold_types::entitlement::calendar::RENEWAL_OVERLAP_DAYS_MAX;
use leasehold_types::entitlement::{Date, LicenseSet};
use leasehold_types::names::SetName;
use serde::{Deserialize, Serialize};

use super::issuer::matches_order_name;
use crate::rejection::RejectionKind::{Conflict, Invalid};
use crate::rejection::{Rejection, TermConflict};
use crate::text::join;

/// A date that is `None` stays as it is, and no date moves back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with the new dates")]
pub struct RenewalOfAll {
    pub contract_end: Option<Date>,
    pub maintenance_until: Option<Date>,
    /// The contracts that are renewed although there is a [`Doubt`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub also: BTreeSet<SetName>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub except: BTreeSet<SetName>,
}

/// A set and its successors.
pub struct Contract<'a> {
    pub name: SetName,
    /// The earliest comes first.
    terms: Vec<&'a LicenseSet>,
}

/// Why a contract may not be meant by a renewal of all.
pub enum Doubt {
    Ended(Date),
    /// A term ends on this day, and the next one starts later than the day after.
    Gap(Date),
    /// This set of another contract has one of its features, and begins when it ends, or later.
    FollowedBy(SetName),
}

impl fmt::Display for Doubt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ended(day) => write!(f, "ended on {day}"),
            Self::Gap(day) => write!(f, "has a gap after {day}"),
            Self::FollowedBy(set) => write!(f, "is followed by {set}"),
        }
    }
}

impl RenewalOfAll {
    pub(super) fn apply(
        &self,
        sets: &[LicenseSet],
        today: Date,
    ) -> Result<Vec<LicenseSet>, Rejection> {
        if sets.is_empty() {
            return Err(Conflict.of("renew_all", "there is no set to renew"));
        }
        let contracts = Contract::all(sets);
        let [also, except] = [&self.also, &self.except].map(|names| resolve(&contracts, names));
        let (also, except) = (also?, except?);
        if let Some(name) = also.intersection(&except).next() {
            let message = format!("{name} can't be both renewed and excepted");
            return Err(Invalid.of("renew_all", message));
        }
        let chosen = || contracts.iter().filter(|contract| !except.contains(&contract.name));
        let undecided =
            Vec::from_iter(chosen().filter(|it| !also.contains(&it.name)).filter_map(|contract| {
                Some((&contract.name, contract.doubt(sets, today, self.contract_end?)?))
            }));
        if let Some((first, _)) = undecided.first() {
            let doubts = join(undecided.iter().map(|(name, doubt)| format!("{name} {doubt}")));
            return Err(Conflict
                .of("renew_all", format!("say whether to renew these contracts, too: {doubts}"))
                .in_term(TermConflict::Undecided(SetName::clone(first)))
                .hint("add --also SET to extend one, or --except SET to leave it"));
        }
        let mut renewed = BTreeMap::new();
        for contract in chosen() {
            for (term, new_end) in contract.new_ends(today, self.contract_end) {
                let mut term = LicenseSet { contract_end: new_end, ..term.clone() };
                if let Some(day) = self.maintenance_until.filter(|_| new_end >= today) {
                    term.maintenance_until = term.maintenance_until.max(day);
                }
                renewed.insert(term.name.clone(), term);
            }
        }
        Ok(sets
            .iter()
            .map(|set| renewed.remove(&set.name).unwrap_or_else(|| set.clone()))
            .collect())
    }
}

/// The contracts with these names, or with terms of these names.
fn resolve<'a>(
    contracts: &'a [Contract<'_>],
    names: &BTreeSet<SetName>,
) -> Result<BTreeSet<&'a SetName>, Rejection> {
    let find = |name: &SetName| {
        let is_named = |contract: &&Contract<'_>| {
            contract.name == *name || contract.terms.iter().any(|term| term.name == *name)
        };
        contracts.iter().find(is_named).map(|contract| &contract.name).ok_or_else(|| {
            let names = join(contracts.iter().map(|contract| &contract.name));
            Conflict.of("renew_all", format!("there is no set {name}: there are [{names}]"))
        })
    };
    names.iter().map(find).collect()
}

impl<'a> Contract<'a> {
    pub fn all(sets: &'a [LicenseSet]) -> Vec<Self> {
        let mut contracts = BTreeMap::<SetName, Vec<_>>::new();
        for set in sets {
            // A successor has only the start of a long name.
            let is_first_term = |first: &&LicenseSet| {
                first.name != set.name && matches_order_name(set, &first.name)
            };
            let name = match Vec::from_iter(sets.iter().filter(is_first_term))[..] {
                [first] => first.name.clone(),
                _ => set.contract_name(),
            };
            contracts.entry(name).or_default().push(set);
        }
        contracts.values_mut().for_each(|terms| terms.sort_by_key(|term| term.starts));
        contracts.into_iter().map(|(name, terms)| Self { name, terms }).collect()
    }

    /// What stands against a renewal until `day`, among all `sets` of the installation.
    pub fn doubt(&self, sets: &[LicenseSet], today: Date, day: Date) -> Option<Doubt> {
        let last = *self.terms.last()?;
        let (first, _) =
            self.new_ends(today, Some(day)).find(|(it, end)| *end > it.contract_end)?;
        if last.contract_end < today {
            return Some(Doubt::Ended(last.contract_end));
        }
        if first.name != last.name {
            return Some(Doubt::Gap(first.contract_end));
        }
        let features = BTreeSet::from_iter(last.feature_keys());
        let follows = |other: &&LicenseSet| {
            other.contract_end > last.contract_end
                && other.starts.days_until(last.contract_end) < RENEWAL_OVERLAP_DAYS_MAX
                && other.feature_keys().any(|key| features.contains(&key))
        };
        sets.iter().find(follows).map(|other| Doubt::FollowedBy(other.name.clone()))
    }

    /// Each term with its last day after a renewal until `day`. No term reaches into the next one.
    fn new_ends(
        &self,
        today: Date,
        day: Option<Date>,
    ) -> impl Iterator<Item = (&'a LicenseSet, Date)> {
        self.terms.iter().enumerate().map(move |(index, term)| {
            let room = self.terms.get(index + 1).and_then(|next| next.starts.add_days(-1));
            let end = day.map(|day| room.map_or(day, |room| room.min(day)));
            let end = end.filter(|end| *end >= today && *end > term.contract_end);
            (*term, end.unwrap_or(term.contract_end))
        })
    }
}

#[cfg(test)]
mod tests {
    use sha2::{Digest as _, Sha256};

    use super::*;
    use crate::contracts::effects::tests::license_set;
    use crate::contracts::issuer::{OrderChange, apply_order};

    fn day(offset: i64) -> Date {
        Date::new(2027, 1, 1).unwrap().add_days(offset).unwrap()
    }

    fn term(name: &str, [first, last]: [i64; 2], features: &[(&str, u64)]) -> LicenseSet {
        license_set(name, (&day(first).to_string(), &day(last).to_string()), features)
    }

    fn renewal(until: i64, also: &[&str], except: &[&str]) -> [OrderChange; 1] {
        let [also, except] =
            [also, except].map(|names| names.iter().map(|name| name.parse().unwrap()).collect());
        let until = Some(day(until));
        [OrderChange::RenewAll(RenewalOfAll {
            contract_end: until,
            maintenance_until: until,
            also,
            except,
        })]
    }

    #[test]
    fn a_renewal_is_refused_with_the_cause() {
        let sets = [
            term("main", [-370, -5], &[("asr", 90)]),
            term("extra", [-100, 30], &[("tts", 5)]),
            term("voices", [31, 400], &[("tts", 50)]),
        ];
        for (order, expected) in [
            (renewal(365, &[], &[]), "extra is followed by voices, main ended on 2026-12-27"),
            (renewal(365, &["mian"], &[]), "there is no set mian"),
            (renewal(365, &["main"], &["main"]), "both"),
            (renewal(365, &[], &["main", "extra"]), "changes nothing"),
            (renewal(-1, &["main"], &["extra"]), "changes nothing"),
        ] {
            let error = apply_order(&sets, &order, day(0)).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    /// Each contract has a feature of its own, by which the checker counts its units. All share `asr`.
    #[test]
    fn chosen_contracts_last_until_the_new_day_and_the_others_stay() {
        let long = "x".repeat(leasehold_types::limits::NAME_BYTES_MAX);
        let contracts = [("main", "a"), ("extra", "b"), ("trial", "c"), (long.as_str(), "d")];
        let (mut accepted, mut refused) = (0, 0);
        for seed in 0..1_000_u32 {
            let dice = Sha256::digest(seed.to_be_bytes());
            let roll = |index: usize, sides: u8| i64::from(dice[index] % sides);
            let (mut before, mut also, mut except) = (Vec::new(), Vec::new(), Vec::new());
            for (index, (name, own)) in contracts.into_iter().enumerate() {
                let mut first = roll(index, 8) * 10 - 50;
                for number in 0..roll(4 + index, 3) {
                    let last = first + [9, 29, 69][usize::from(dice[8 + index] % 3)];
                    let set = term(name, [first, last], &[("asr", 1), (own, 1 << number)]);
                    before = apply_order(&before, &[OrderChange::Put(set)], day(-50)).unwrap();
                    first = last + 1 + roll(12 + index, 2) * 15;
                }
                match roll(16 + index, 4) * roll(4 + index, 3).min(1) {
                    1 => also.push(name),
                    2 => except.push(name),
                    _ => {}
                }
            }
            let until = roll(20, 200);
            let Ok(after) = apply_order(&before, &renewal(until, &also, &except), day(0)) else {
                refused += 1;
                continue;
            };
            accepted += 1;
            for (name, own) in contracts {
                let running = |sets: &[LicenseSet], offset| {
                    let sets = sets.iter().filter(|set| set.is_in_force(day(offset)));
                    let lines = sets.filter(|set| set.features[1].feature.as_str() == own);
                    Vec::from_iter(lines.map(|set| (set.features[1].units, set.maintenance_until)))
                };
                let mut newest = None;
                for offset in -50..220 {
                    let [old, new] = [&before, &after].map(|sets| running(sets, offset));
                    newest = old.first().copied().or(newest);
                    let is_chosen = !except.contains(&name);
                    let expected =
                        if is_chosen && offset <= until { newest } else { old.first().copied() };
                    let expected = expected.map(|(units, maintained)| {
                        (units, if is_chosen { maintained.max(day(until)) } else { maintained })
                    });
                    assert!(
                        offset < 0 || new == Vec::from_iter(expected),
                        "seed {seed}, {name}, day {offset}"
                    );
                    let is_revived = offset == 0 && old.is_empty() && !new.is_empty();
                    assert!(!is_revived || also.contains(&name), "seed {seed}, {name}");
                }
            }
            // Unless the order says so, no set grows into one that was sold to follow it.
            for (old, new) in before
                .iter()
                .filter_map(|old| Some((old, after.iter().find(|new| new.name == old.name)?)))
            {
                let meets = |next: &LicenseSet| {
                    old.contract_end < next.starts && next.starts <= new.contract_end
                };
                let is_named =
                    also.iter().any(|name| matches_order_name(old, &name.parse().unwrap()));
                assert!(is_named || !before.iter().any(meets), "seed {seed}, {}", old.name);
            }
        }
        assert!(accepted > 200 && refused > 200, "{accepted} accepted, {refused} refused");
    }
}
