//! The calendar of an entitlement: for each feature and day, the units in force, and the engines that may use them.
//! The vendor's office and the cluster both ask it what is in force, has ended or was renewed.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Date, LicenseSet, SetKind};
use crate::names::{FeatureId, SetName};

/// Two terms that share at most this many days follow each other.
pub const RENEWAL_OVERLAP_DAYS_MAX: i64 = 31;

/// The state of a set's contract on some day.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContractPhase {
    NotStarted,
    Running,
    Ended,
}

/// Production, backup and burst units of a feature are counted apart.
pub type FeatureKey<'a> = (SetKind, &'a FeatureId);

pub struct UnitCalendar<'a> {
    pub sets: &'a [LicenseSet],
    /// Losses are computed under the write lock, which scans of all sets would hold for too long.
    by_feature: BTreeMap<FeatureKey<'a>, Vec<(&'a LicenseSet, u64)>>,
}

impl<'a> UnitCalendar<'a> {
    #[must_use]
    pub fn new(sets: &'a [LicenseSet]) -> Self {
        let mut by_feature = BTreeMap::<_, Vec<_>>::new();
        for set in sets {
            for line in &set.features {
                by_feature.entry((set.kind, &line.feature)).or_default().push((set, line.units));
            }
        }
        Self { sets, by_feature }
    }

    pub fn features(&self) -> impl Iterator<Item = FeatureKey<'a>> {
        self.by_feature.keys().copied()
    }

    /// The sets that have the feature, each with its units.
    #[must_use]
    pub fn terms(&self, key: FeatureKey<'a>) -> &[(&'a LicenseSet, u64)] {
        self.by_feature.get(&key).map_or(&[], Vec::as_slice)
    }

    #[must_use]
    pub fn units(&self, key: FeatureKey<'a>, day: Date) -> u64 {
        self.in_force(key, day).map(|(_, units)| units).sum()
    }

    /// The units that an engine may use on `day`, if it was built on `built`.
    #[must_use]
    pub fn maintained_units(&self, key: FeatureKey<'a>, day: Date, built: Date) -> u64 {
        self.in_force(key, day)
            .filter(|(set, _)| built <= set.maintenance_until)
            .map(|(_, units)| units)
            .sum()
    }

    /// Cuts the time from `today` on into periods in which neither calendar changes for this feature. Returns the
    /// first and the last day of each.
    #[must_use]
    pub fn periods(&self, other: &Self, key: FeatureKey<'a>, today: Date) -> Vec<(Date, Date)> {
        let sets = self.terms(key).iter().chain(other.terms(key)).map(|(set, _)| set);
        let last_days = sets.flat_map(|set| [set.starts.add_days(-1), Some(set.contract_end)]);
        let last_days: BTreeSet<Date> = last_days.flatten().filter(|day| *day >= today).collect();
        let first_days =
            std::iter::once(today).chain(last_days.iter().filter_map(|day| day.add_days(1)));
        first_days.zip(last_days.iter().copied()).collect()
    }

    /// The sets after whose last day units are missing, unless the next term of their contract is sold. A past end
    /// is left out if `today` has as many units again, or a later term of the contract is in force.
    #[must_use]
    pub fn contract_ends(&self, today: Date) -> BTreeMap<Date, Vec<SetName>> {
        self.ends(|set| {
            let next_day = set.contract_end.add_days(1)?;
            let is_next_term = |next: &LicenseSet| {
                (next.starts == next_day || (next.starts > next_day && next.is_in_force(today)))
                    && next.contract_name() == set.contract_name()
            };
            // A renewal that overlaps the end adds units for some days only.
            let before_overlap = set
                .contract_end
                .add_days(-RENEWAL_OVERLAP_DAYS_MAX)
                .unwrap_or(set.starts)
                .max(set.starts);
            let is_missing = |key| {
                let had = self.units(key, set.contract_end).min(self.units(key, before_overlap));
                self.units(key, next_day) < had && self.units(key, next_day.max(today)) < had
            };
            (!self.sets.iter().any(is_next_term) && set.feature_keys().any(is_missing))
                .then_some(set.contract_end)
        })
    }

    /// The next of the [`Self::contract_ends`]. If no production set is in force or sold for later, the last one.
    #[must_use]
    pub fn next_contract_end(&self, today: Date) -> Option<Date> {
        let ends = self.contract_ends(today);
        let bought = self.sets.iter().filter(|set| set.kind == SetKind::Production);
        let all_ended = bought.map(|set| set.contract_end).max().filter(|last| *last < today);
        all_ended.or_else(|| ends.range(today..).chain(&ends).map(|(day, _)| *day).next())
    }

    /// The first of the [`Self::maintenance_ends`] among the sets that have not ended.
    #[must_use]
    pub fn next_maintenance_end(&self, today: Date) -> Option<Date> {
        let ends = self.maintenance_ends();
        let open = self.sets.iter().filter(|set| set.contract_end >= today);
        open.map(|set| set.maintenance_until).filter(|day| ends.contains_key(day)).min()
    }

    /// The sets whose maintenance ends within their term, so that later engines get fewer units.
    #[must_use]
    pub fn maintenance_ends(&self) -> BTreeMap<Date, Vec<SetName>> {
        self.ends(|set| {
            let last_day = set.maintenance_until;
            let next_day = last_day.add_days(1).filter(|day| *day <= set.contract_end)?;
            let is_missing = |key| {
                self.maintained_units(key, next_day, next_day)
                    < self.maintained_units(key, last_day, last_day)
            };
            set.feature_keys().any(is_missing).then_some(last_day)
        })
    }

    fn ends(
        &self,
        last_day_of: impl Fn(&'a LicenseSet) -> Option<Date>,
    ) -> BTreeMap<Date, Vec<SetName>> {
        let mut ends = BTreeMap::<_, Vec<_>>::new();
        for set in self.sets {
            if let Some(last_day) = last_day_of(set) {
                ends.entry(last_day).or_default().push(set.name.clone());
            }
        }
        ends
    }

    fn in_force(
        &self,
        key: FeatureKey<'a>,
        day: Date,
    ) -> impl Iterator<Item = (&'a LicenseSet, u64)> {
        self.terms(key).iter().copied().filter(move |(set, _)| set.is_in_force(day))
    }
}

impl LicenseSet {
    #[must_use]
    pub fn phase_on(&self, day: Date) -> ContractPhase {
        if day < self.starts {
            ContractPhase::NotStarted
        } else if day > self.contract_end {
            ContractPhase::Ended
        } else {
            ContractPhase::Running
        }
    }

    #[must_use]
    pub fn is_in_force(&self, day: Date) -> bool {
        self.phase_on(day) == ContractPhase::Running
    }

    /// The name that all terms of a contract share, and that orders use: `main` for `main-2028-01-01`.
    #[must_use]
    pub fn contract_name(&self) -> SetName {
        let plain = self.name.as_str().strip_suffix(&format!("-{}", self.starts));
        plain.and_then(|name| name.parse().ok()).unwrap_or_else(|| self.name.clone())
    }

    pub fn feature_keys(&self) -> impl Iterator<Item = FeatureKey<'_>> {
        self.features.iter().map(|line| (self.kind, &line.feature))
    }
}
