//! The *terms* of a contract: license sets that follow each other. Operators place one term, and mean all.
//!
//! The License Node calls a term that is ordered in advance by its first day, such as `main-2028-01-01`, and
//! truncates a long name for that. A late renewal is called `main` again, and replaces all earlier terms.

use leasehold_types::entitlement::{Date, LicenseSet, SetKind};
use leasehold_types::limits::NAME_BYTES_MAX;

use crate::id::SetName;
use crate::{Ledger, Level, SetRecord, UNLIMITED_AUTONOMY_MS};

/// From this format level on, a new term gets the placement of the last one.
pub(crate) const TERMS_LEVEL: Level = Level(5);

/// From this format level on, only a set of the same kind continues a contract.
const SAME_KIND_LEVEL: Level = Level(7);

const DAY_SUFFIX_BYTES: usize = "-2028-01-01".len();

/// A set's name, split into that of its contract and its first day.
#[derive(Clone, Copy)]
pub(super) struct TermName<'a> {
    pub(super) contract: &'a str,
    day: Option<Date>,
}

impl<'a> TermName<'a> {
    pub(super) fn of(set: &'a SetName) -> Self {
        let name = set.as_str();
        let (contract, suffix) = name.split_at(name.len().saturating_sub(DAY_SUFFIX_BYTES));
        let day = suffix.strip_prefix('-').and_then(|day| day.parse().ok());
        Self { contract: if day.is_some() { contract } else { name }, day }
    }

    pub(super) fn precedes(self, other: Self) -> bool {
        self.day < other.day && self.has_same_contract(other)
    }

    fn has_same_contract(self, other: Self) -> bool {
        self.contract == other.contract
            || (self.day.is_some() && self.contract == other.truncated_contract())
            || (other.day.is_some() && other.contract == self.truncated_contract())
    }

    fn truncated_contract(self) -> &'a str {
        let end = self.contract.len().min(NAME_BYTES_MAX - DAY_SUFFIX_BYTES);
        self.contract[..end].trim_end_matches('.')
    }
}

/// Whether one of `sets` continues `set` on the day after its end. Hand-signed names may differ in any way, so a set that
/// starts on that day with one of its features counts, too, unless it continues another contract.
pub(super) fn has_successor(set: &LicenseSet, sets: &[LicenseSet], level: Level) -> bool {
    let Some(next_day) = set.contract_end.add_days(1) else { return false };
    let is_same_contract = |a: &LicenseSet, b: &LicenseSet| {
        TermName::of(&a.name).has_same_contract(TermName::of(&b.name))
    };
    let mut next_sets = sets.iter().filter(|next| {
        next.is_in_force(next_day) && (next.kind == set.kind || level < SAME_KIND_LEVEL)
    });
    next_sets.clone().any(|next| is_same_contract(set, next))
        || next_sets.any(|next| {
            next.starts == next_day
                && !sets.iter().any(|old| old.starts < next_day && is_same_contract(old, next))
                && set.feature_keys().any(|key| next.feature_keys().any(|other| other == key))
        })
}

impl Ledger {
    /// Finds renewed sets that may be missing a placement. Returns pairs `(old, new)`, where `new` follows
    /// `old`, and has no placement, or has not started and lacks a later change of it.
    ///
    /// Hand-signed names may differ in any digits, such as `main-2026` and `main-2027`. A set that started more
    /// than `days` before `today` is left out, unless it has lost an unlimited autonomy.
    #[must_use]
    pub fn unplaced_successors(&self, today: Date, days: u64) -> Vec<(&SetName, &SetName)> {
        let sets = self.entitled_sets().iter();
        let pairs = sets.filter(|new| today <= new.contract_end).filter_map(|new| {
            let old = self.placed_predecessor(new)?;
            let (old_order, old_placement) = self.placement(old)?;
            let age_days = today.days_since_epoch().saturating_sub(new.starts.days_since_epoch());
            let is_missing = match self.placement(&new.name) {
                _ if new.kind == SetKind::Burst && self.burst_limit(new).is_some() => false,
                Some((order, placement)) => {
                    today < new.starts
                        && order.number < old_order.number
                        && placement != old_placement
                }
                None => {
                    age_days <= days
                        || (old_placement.autonomy_ms == Some(UNLIMITED_AUTONOMY_MS)
                            && !self.sets.get(&new.name).is_some_and(SetRecord::is_unlimited))
                }
            };
            is_missing.then_some((old, &new.name))
        });
        pairs.collect()
    }

    /// The last placed set before `new` whose name suggests the same contract. It may have left the entitlement.
    fn placed_predecessor(&self, new: &LicenseSet) -> Option<&SetName> {
        let term = TermName::of(&new.name);
        let letters =
            |term: TermName<'_>| term.contract.replace(|it: char| it.is_ascii_digit(), "");
        let candidates = self.placements.keys().filter(|name| {
            let other = TermName::of(name);
            let old = self.entitled_sets().iter().find(|set| set.name == **name);
            (other.has_same_contract(term) || letters(other) == letters(term))
                && other.day < Some(new.starts)
                && old.is_none_or(|old| old.kind == new.kind && old.starts < new.starts)
        });
        candidates.max_by_key(|name| {
            let other = TermName::of(name);
            (other.has_same_contract(term), other.day, *name)
        })
    }

    /// Gives each term that appears in `next` the placement of the last one. Call this while the
    /// entitlement before `next` is still installed.
    pub(super) fn carry_placements_over(&mut self, next: &[LicenseSet]) {
        let previous = self.entitled_sets().to_vec();
        let mut new_terms: Vec<&LicenseSet> = next.iter().collect();
        new_terms.retain(|new| {
            !previous.iter().any(|old| (&old.name, old.starts) == (&new.name, new.starts))
        });
        new_terms.sort_by_key(|new| new.starts);
        for new in new_terms {
            let known: Vec<&LicenseSet> = previous.iter().chain(next).collect();
            self.carry_placement_over(new, &known);
            if TermName::of(&new.name).day.is_none() {
                // The name without a day sorts first, so no older placement may stay behind it.
                let mut replaced = self.placed_terms_before(new);
                replaced.retain(|name| next.iter().all(|set| set.name != *name));
                self.placements.retain(|name, _| !replaced.contains(name));
            }
        }
    }

    /// `known`: the sets of both entitlements, the old ones first.
    fn carry_placement_over(&mut self, new: &LicenseSet, known: &[&LicenseSet]) {
        let term = TermName::of(&new.name);
        let earlier = known.iter().filter(|old| {
            old.starts < new.starts && TermName::of(&old.name).has_same_contract(term)
        });
        let names = earlier.clone().map(|old| &old.name).chain(self.placements.keys());
        // Long names of two contracts may be truncated to the same one.
        let mut contracts = names
            .map(TermName::of)
            .filter(|other| other.day.is_none() && other.has_same_contract(term));
        let first = contracts.next();
        if contracts.any(|other| Some(other.contract) != first.map(|first| first.contract)) {
            return;
        }
        let last = earlier.max_by_key(|old| old.starts);
        let source = match last {
            // `burst_limit` finds an earlier limit itself, and so follows its later changes.
            _ if new.kind == SetKind::Burst && term.day.is_some() => return,
            Some(last) if last.kind != new.kind || last.home != new.home => return,
            Some(last) if new.kind != SetKind::Burst => Some(last.name.clone()),
            Some(_) | None => self.placed_terms_before(new).pop(),
        };
        match source.and_then(|source| self.placements.get(&source)).cloned() {
            Some(entry) if entry.1.fits_kind(new.kind, self.level) => {
                self.placements.insert(new.name.clone(), entry);
            }
            // A name that is used again must not bring back what operators have undone since.
            None if last.is_some() && term.day.is_none() => drop(self.placements.remove(&new.name)),
            Some(_) | None => {}
        }
    }

    /// The placed terms of the set's contract whose names allow an earlier start, the first one first.
    fn placed_terms_before(&self, set: &LicenseSet) -> Vec<SetName> {
        let mut terms = self.placed_terms(&set.name);
        terms.retain(|name| TermName::of(name).day < Some(set.starts));
        terms.into_iter().cloned().collect()
    }

    /// The placed terms of the set's contract up to this one, the first one first.
    pub(super) fn placed_terms_until(&self, set: &SetName) -> Vec<&SetName> {
        let term = TermName::of(set);
        let mut terms = self.placed_terms(set);
        terms.retain(|name| TermName::of(name).day <= term.day);
        terms
    }

    fn placed_terms(&self, set: &SetName) -> Vec<&SetName> {
        let term = TermName::of(set);
        let is_same = |name: &&SetName| {
            let other = TermName::of(name);
            other.contract == term.contract
                || (self.level >= TERMS_LEVEL && other.has_same_contract(term))
        };
        let mut terms: Vec<&SetName> = self.placements.keys().filter(is_same).collect();
        terms.sort_by_key(|name| TermName::of(name).day);
        terms
    }

    #[must_use]
    pub fn entitled_sets(&self) -> &[LicenseSet] {
        self.entitlement.as_ref().map_or(&[], |installed| &installed.entitlement.sets)
    }
}
