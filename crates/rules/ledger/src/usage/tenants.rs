//! The second tally of usage: by tenant. It travels beside the counts that the vendor bills, in the
//! same segment or report, so both count exactly once. Without a policy it is empty.

use std::collections::BTreeMap;

use leasehold_types::entitlement::SetKind;
use serde::{Deserialize, Serialize, Serializer};

use super::{CounterValues, SetUsage, UsageCounts};
use crate::id::{FeatureId, TenantId};

/// Counts by feature, kind of set and tenant. One such combination is a *row*.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "Vec<SerializedTenantRows>")]
pub struct TenantUsage(BTreeMap<(FeatureId, SetKind), BTreeMap<TenantId, CounterValues>>);

/// Commands contain lists and no maps, because their JSON goes into the ledger's digest.
type SerializedTenantRows = (FeatureId, SetKind, Vec<(TenantId, CounterValues)>);

/// All tallies of some usage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeteredUsage {
    pub counted: UsageCounts,
    /// The part of `counted` that has a tenant.
    pub by_tenant: TenantUsage,
    pub by_set: SetUsage,
}

impl TenantUsage {
    pub fn add(
        &mut self,
        tenant: TenantId,
        feature: &FeatureId,
        kind: SetKind,
        counts: &CounterValues,
    ) {
        if !counts.is_zero() {
            let tenants = self.0.entry((feature.clone(), kind)).or_default();
            tenants.entry(tenant).or_default().add(counts);
        }
    }

    pub fn add_usage(&mut self, tenant: TenantId, usage: &UsageCounts) {
        usage.rows().for_each(|(feature, kind, counts)| self.add(tenant, feature, kind, counts));
    }

    pub fn add_all(&mut self, other: &Self) {
        for (tenant, feature, kind, counts) in other.rows() {
            self.add(tenant, feature, kind, counts);
        }
    }

    pub fn rows(&self) -> impl Iterator<Item = (TenantId, &FeatureId, SetKind, &CounterValues)> {
        self.0.iter().flat_map(|((feature, kind), tenants)| {
            tenants.iter().map(move |(tenant, counts)| (*tenant, feature, *kind, counts))
        })
    }

    /// The usage of one tenant, including its [undeclared account](TenantId::undeclared_account).
    #[must_use]
    pub fn of(&self, tenant: TenantId) -> UsageCounts {
        let mut usage = UsageCounts::default();
        for ((feature, kind), tenants) in &self.0 {
            for account in [tenant, tenant.undeclared_account()] {
                usage.add(feature, *kind, &tenants.get(&account).copied().unwrap_or_default());
            }
        }
        usage
    }

    /// The usage of the calls that named an undeclared tenant.
    #[must_use]
    pub fn undeclared(&self) -> Self {
        let mut undeclared = Self::default();
        for (account, feature, kind, counts) in self.rows().filter(|(id, ..)| *id != id.owner()) {
            undeclared.add(account, feature, kind, counts);
        }
        undeclared
    }

    /// The usage of all tenants together.
    #[must_use]
    pub fn sum(&self) -> UsageCounts {
        let mut sum = UsageCounts::default();
        self.rows().for_each(|(_, feature, kind, counts)| sum.add(feature, kind, counts));
        sum
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[must_use]
    pub fn row_count(&self) -> usize {
        self.0.values().map(BTreeMap::len).sum()
    }

    pub(crate) fn has_row(&self, tenant: TenantId, feature: &FeatureId, kind: SetKind) -> bool {
        self.0.get(&(feature.clone(), kind)).is_some_and(|tenants| tenants.contains_key(&tenant))
    }

    /// Removes and returns the first `max_rows` rows.
    pub(crate) fn take_rows(&mut self, max_rows: usize) -> Self {
        let mut taken = Self::default();
        let mut room = max_rows;
        while room > 0
            && let Some((key, mut tenants)) = self.0.pop_first()
        {
            if let Some(first_remaining) = tenants.keys().nth(room).copied() {
                self.0.insert(key.clone(), tenants.split_off(&first_remaining));
            }
            room -= tenants.len();
            taken.0.insert(key, tenants);
        }
        taken
    }
}

impl From<Vec<SerializedTenantRows>> for TenantUsage {
    fn from(features: Vec<SerializedTenantRows>) -> Self {
        let mut usage = Self::default();
        for (feature, kind, tenants) in &features {
            tenants.iter().for_each(|(tenant, counts)| usage.add(*tenant, feature, *kind, counts));
        }
        usage
    }
}

impl Serialize for TenantUsage {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let features = self.0.iter();
        serializer.collect_seq(
            features.map(|((feature, kind), tenants)| (feature, kind, Vec::from_iter(tenants))),
        )
    }
}

impl MeteredUsage {
    pub fn add(
        &mut self,
        tenant: TenantId,
        feature: &FeatureId,
        kind: SetKind,
        counts: &CounterValues,
    ) {
        self.counted.add(feature, kind, counts);
        if tenant != TenantId::NONE {
            self.by_tenant.add(tenant, feature, kind, counts);
        }
    }

    pub fn add_usage(&mut self, tenant: TenantId, usage: &UsageCounts) {
        usage.rows().for_each(|(feature, kind, counts)| self.add(tenant, feature, kind, counts));
    }
}

/// Usage without a tenant.
impl From<UsageCounts> for MeteredUsage {
    fn from(counted: UsageCounts) -> Self {
        Self { counted, ..Self::default() }
    }
}
