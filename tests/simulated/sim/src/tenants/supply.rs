//! Which units a tenant may get, and which it must get. No draw creates a unit, and no new call
//! takes one that is reserved for another tenant. After the last fault, each tenant must get all
//! that its reservation, the shared units and its caps leave it.

use leasehold_grantor::receipt::Receipt;
use leasehold_ledger::Ledger;
use leasehold_ledger::id::{PoolId, TenantId};
use leasehold_messages::{FeatureUnits, GrantorReport};

use super::caps::units_under;
use crate::engine::EngineStage;
use crate::event::ProcessIndex;
use crate::process::ReceivedRequest;
use crate::world::SimWorld;

impl SimWorld {
    /// Checks that no command raises the sum of a pool's parts above the signed units.
    pub(crate) fn check_divided_pools(&mut self, before: &Ledger) {
        let ledger = &self.raft.ledger;
        let mut violation = None;
        for pool in ledger.reserved_parts().keys().map(|part| part.whole()) {
            let allocated = |ledger: &Ledger| -> u64 {
                let of_pool = ledger.allocations().filter(|(_, held)| held.pool.whole() == pool);
                of_pool.map(|(_, held)| held.units.get()).sum()
            };
            let signed = ledger.pools().get(&pool).map_or(0, |pool| pool.spec.entitled.get());
            let sum = allocated(ledger);
            if sum < signed || sum <= allocated(before) {
                continue;
            }
            self.event_counts.count("last unit of a pool with reservations drawn");
            if sum > signed {
                violation =
                    Some(format!("over-issue: {sum} of {signed} units of pool {pool} drawn"));
            }
        }
        if let Some(violation) = violation {
            self.record_violation(violation);
        }
    }

    /// The tenants for which the units of a receipt are reserved, as far as the process knows.
    fn owners(&self, process: ProcessIndex, receipt: &Receipt) -> Vec<TenantId> {
        let parts = &self.observed[process].catalog.reserved_parts;
        receipt.lines.iter().filter_map(|line| Some(parts.get(&line.pool)?.tenant)).collect()
    }

    pub(super) fn check_reserved_lines(&mut self, process: ProcessIndex, receipt: &Receipt) {
        for owner in self.owners(process, receipt) {
            self.event_counts.count("reserved units granted");
            if owner != receipt.tag.tenant {
                self.record_violation(format!("{receipt:?} has units of tenant {owner}"));
            }
        }
    }

    pub(super) fn count_borrowing(&mut self, process: ProcessIndex, receipt: &Receipt) {
        if self.owners(process, receipt).iter().any(|owner| *owner != receipt.tag.tenant) {
            self.event_counts.count("running call renewed on reserved units of another tenant");
        }
    }

    /// The units of a pool that no engine uses, and that are not set aside for other tenants.
    pub(crate) fn free_units_for(&self, tenant: TenantId, pool: PoolId) -> u64 {
        // Until running calls have made room for all reservations, any of them may have the free units.
        let parts = self.raft.ledger.reserved_parts().range(pool.parts());
        let foreign = parts.filter(|(_, part)| part.tenant != tenant);
        let unused = foreign.map(|(id, part)| {
            part.units.get().saturating_sub(self.units_used_by(part.tenant, *id))
        });
        self.free_units(pool).saturating_sub(unused.sum())
    }

    fn units_used_by(&self, tenant: TenantId, part: PoolId) -> u64 {
        let receipts = self.engines.iter().filter_map(|engine| {
            let EngineStage::Licensed(licensed) = &engine.stage else { return None };
            Some(&licensed.content)
        });
        receipts
            .filter(|receipt| receipt.tag.tenant == tenant)
            .flat_map(|receipt| receipt.lines.to_vec())
            .filter(|line| line.pool == part)
            .map(|line| line.units.get())
            .sum()
    }

    /// Cuts a request down to what the policy allows beside the tenant's running calls.
    pub(crate) fn fit_to_policy(&mut self, tenant: TenantId, lines: &mut Vec<FeatureUnits>) {
        let policy = self.raft.ledger.policy();
        let Some(rules) = policy.rules(tenant) else { return };
        lines.retain(|line| rules.allows(&line.feature));
        for cap in policy.caps().values().filter(|cap| cap.tenant == tenant) {
            let calls = self.running_calls().into_iter();
            let calls = calls.filter(|call| call.tenant(policy) == tenant);
            let used: u64 = calls.map(|call| units_under(cap, &call.lines)).sum();
            let mut room = cap.units.get().saturating_sub(used);
            for line in lines.iter_mut().filter(|line| cap.features.matches(&line.feature)) {
                line.units = line.units.min(room);
                room -= line.units;
                if room == 0 && line.units > 0 {
                    self.event_counts.count("rest of a cap requested after the last fault");
                }
            }
        }
        lines.retain(|line| line.units > 0);
        if lines.iter().any(|line| rules.reserve.contains_key(&line.feature)) {
            self.event_counts.count("rest of a reservation requested after the last fault");
        }
    }

    pub(crate) fn check_policy_confirmed(&mut self) {
        let nodes = self.raft.ledger.unconfirmed_nodes();
        if !nodes.is_empty() {
            self.record_violation(format!("{nodes:?} have not confirmed the policy in the end"));
        }
    }

    /// Whether a request must wait for permits before it competes for licenses.
    pub(crate) fn is_capped(&self, tenant: TenantId, lines: &[FeatureUnits]) -> bool {
        let policy = self.raft.ledger.policy();
        lines.iter().any(|line| policy.permit_pool(tenant, &line.feature).is_some())
    }

    /// Whether the policy lets an isolated node grant a request, if it has the licenses.
    pub(crate) fn may_grant_isolated(
        &self,
        process: ProcessIndex,
        request: &ReceivedRequest,
        report: &GrantorReport,
    ) -> bool {
        let policy = &self.observed[process].catalog.policy;
        let Some(rules) = policy.rules(request.tenant) else { return policy.is_empty() };
        let overdrawn =
            self.raft.nodes[process].replica.ledger.view(self.processes[process].node).overdrawn;
        let mut caps = policy.caps().iter().filter(|(_, cap)| cap.tenant == request.tenant);
        let has_permits = caps.all(|(pool, cap)| {
            let free = report.policy.free.get(pool).filter(|_| !overdrawn.contains(pool));
            units_under(cap, &request.lines) <= free.copied().unwrap_or(0).min(cap.units.get())
        });
        has_permits
            && policy.may_act_for(request.client, request.tenant)
            && request.lines.iter().all(|line| rules.allows(&line.feature))
    }
}

/// A node's free units of a reserved part, or its free shared units of a whole pool.
pub(crate) fn free_at_node(report: &GrantorReport, pool: PoolId) -> u64 {
    if !pool.is_whole() {
        return report.policy.free.get(&pool).copied().unwrap_or(0);
    }
    let reserved: u64 = report.policy.free.range(pool.parts()).map(|(_, free)| free).sum();
    report.pool_use(pool).free.saturating_sub(reserved)
}
