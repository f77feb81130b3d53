//! Counts of license units by tenant and pool. They don't depend on the caps, so a new policy
//! needs no recount.

use std::collections::btree_map::{BTreeMap, Entry};

use leasehold_ledger::id::{PoolId, TenantId};

use crate::receipt::ReceiptLine;

/// Calls without a tenant are left out, so they cost nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct TenantUnits(BTreeMap<(TenantId, PoolId), u64>);

impl TenantUnits {
    pub(crate) fn add(&mut self, tenant: TenantId, lines: &[ReceiptLine]) {
        if tenant == TenantId::NONE {
            return;
        }
        for line in lines {
            let units = self.0.entry((tenant, line.pool)).or_default();
            *units = units.saturating_add(line.units.get());
        }
    }

    pub(crate) fn subtract(&mut self, tenant: TenantId, lines: &[ReceiptLine]) {
        if tenant == TenantId::NONE {
            return;
        }
        for line in lines {
            let Entry::Occupied(mut units) = self.0.entry((tenant, line.pool)) else { continue };
            *units.get_mut() = units.get().saturating_sub(line.units.get());
            if *units.get() == 0 {
                units.remove();
            }
        }
    }

    pub(crate) fn of(&self, tenant: TenantId) -> impl Iterator<Item = (PoolId, u64)> {
        let keys = (tenant, PoolId(0))..=(tenant, PoolId(u32::MAX));
        self.0.range(keys).map(|((_, pool), units)| (*pool, *units))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (TenantId, PoolId, u64)> {
        self.0.iter().map(|((tenant, pool), units)| (*tenant, *pool, *units))
    }
}
