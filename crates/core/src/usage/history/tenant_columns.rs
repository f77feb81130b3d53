//! The tenants' parts of a [`HistoryBlock`](super::HistoryBlock). The part `~` has the known seconds.
//! `~7/cpa` has the two numbers of [`TenantUse`] for tenant 7 and the feature `cpa`.

use std::collections::BTreeMap;

use super::block::{pack_cluster, set_slot, unpack_cluster, value_at, zero_columns};
use super::column::Column;
use super::tenants::MAX_TENANT_SERIES;
use super::{MalformedHistory, TenantRecord, TenantUse};
use crate::id::{FeatureId, TenantId};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TenantColumns {
    known_s: Option<[Column; 1]>,
    used: BTreeMap<(TenantId, FeatureId), [Column; 2]>,
}

impl TenantColumns {
    /// It sorts after the names of all other parts, so a scan for those can stop here.
    pub const PREFIX: &str = "~";

    /// How the names of one tenant's parts begin.
    #[must_use]
    pub fn prefix_of(tenant: TenantId) -> String {
        format!("{}{}/", Self::PREFIX, tenant.0)
    }

    /// The names of the parts that a query for these features of a tenant needs.
    pub fn part_names(tenant: TenantId, features: &[FeatureId]) -> impl Iterator<Item = String> {
        let names = features.iter().map(move |feature| Self::prefix_of(tenant) + feature.as_str());
        std::iter::once(Self::PREFIX.to_owned()).chain(names)
    }

    #[must_use]
    pub fn known_s(&self, slot: usize) -> u64 {
        self.known_s.as_ref().map_or(0, |[column]| value_at(column, slot))
    }

    /// Each tenant and feature, with a function that returns the use in a slot.
    pub fn series(
        &self,
    ) -> impl Iterator<Item = (TenantId, &FeatureId, impl Fn(usize) -> TenantUse)> {
        self.used.iter().map(|((tenant, feature), [peak, others])| {
            (*tenant, feature, move |slot| [value_at(peak, slot), value_at(others, slot)].into())
        })
    }

    /// Decodes the part whose name is the prefix followed by `name`. An unknown name is skipped.
    pub(super) fn unpack(
        &mut self,
        name: &str,
        part: &[u8],
        slots: usize,
    ) -> Result<(), MalformedHistory> {
        if name.is_empty() {
            self.known_s = Some(unpack_cluster(part, slots)?);
        } else if let Some((tenant, feature)) = name.split_once('/')
            && let (Ok(tenant), Ok(feature)) = (tenant.parse(), feature.parse())
        {
            self.used.insert((TenantId(tenant), feature), unpack_cluster(part, slots)?);
        }
        Ok(())
    }

    pub(super) fn pack(&self) -> impl Iterator<Item = (String, Vec<u8>)> {
        let known_s =
            self.known_s.iter().map(|columns| (Self::PREFIX.to_owned(), pack_cluster(columns)));
        known_s.chain(self.used.iter().map(|((tenant, feature), columns)| {
            (Self::prefix_of(*tenant) + feature.as_str(), pack_cluster(columns))
        }))
    }

    pub(super) fn get(&self, slot: usize) -> TenantRecord {
        let mut record = TenantRecord { known_s: self.known_s(slot), ..TenantRecord::default() };
        for (tenant, feature, use_at) in self.series() {
            if use_at(slot).unit_s > 0 {
                *record.used_mut(tenant, feature) = use_at(slot);
            }
        }
        record
    }

    pub(super) fn set(&mut self, slot: usize, slots: usize, record: &TenantRecord) {
        let columns = self.known_s.iter_mut().flatten().chain(self.used.values_mut().flatten());
        columns.for_each(|column| column[slot] = 0);
        let rows = record.used.iter().flat_map(|(feature, tenants)| {
            tenants.iter().map(move |(tenant, used)| ((*tenant, feature.clone()), *used))
        });
        let new_count = rows.clone().filter(|(key, _)| !self.used.contains_key(key)).count();
        if record.known_s == 0 || self.used.len() + new_count > MAX_TENANT_SERIES {
            return;
        }
        set_slot(self.known_s.get_or_insert_with(|| zero_columns(slots)), slot, [record.known_s]);
        for (key, used) in rows {
            set_slot(
                self.used.entry(key).or_insert_with(|| zero_columns(slots)),
                slot,
                used.into(),
            );
        }
    }
}
