//! The mutations for tenants. Like all others, they change only what the state machines receive and
//! send. The functions serve the cluster simulation and the testbed.

use std::sync::Arc;

use leasehold_grantor::receipt::Receipt;
use leasehold_ledger::command::{AllocationAction, Command};
use leasehold_ledger::id::{NodeId, TenantId};
use leasehold_ledger::policy::Tenant;
use leasehold_ledger::units::Units;
use leasehold_ledger::{AllocationState, Catalog, FrozenLease, Ledger, NodeView, TenantCommand};
use leasehold_machines::commands::first_receipt_key;
use leasehold_messages::{AllocationRequest, DenialKind};

use crate::event::ProcessIndex;
use crate::mutation::Mutation;
use crate::world::SimWorld;

/// With this bit, the ledger does not recognize a tenant.
const DISGUISE_BIT: u32 = 1 << 30;

pub(crate) fn mutate_catalog(mutation: Option<Mutation>, catalog: &mut Catalog) {
    match mutation {
        Some(Mutation::CheckoutNeedsNoPermit) => {
            change_tenants(catalog, |tenant| tenant.permit_pools.clear());
        }
        // The ledger still has the true caps, so only the nodes' own limits change.
        Some(Mutation::PermitQueueUnbounded) => change_tenants(catalog, |tenant| {
            tenant.rules.cap.values_mut().for_each(|cap| *cap = Units::MAX);
        }),
        Some(Mutation::SharedUnitsFirst | Mutation::ReservedUnitsNotBorrowed) => {
            catalog.reserved_parts.clear();
        }
        Some(Mutation::ReservedUnitsBorrowedFirst) => {
            catalog.reserved_parts.values_mut().for_each(|part| part.tenant = TenantId::DEFAULT);
        }
        Some(Mutation::EvictionIgnored) => catalog.evictions.clear(),
        Some(Mutation::EvictionIgnoresAge) => {
            catalog.evictions.iter_mut().for_each(|order| order.started_by_s = u32::MAX);
        }
        Some(_) | None => {}
    }
}

fn change_tenants(catalog: &mut Catalog, change: impl Fn(&mut Tenant)) {
    let mut tenants = catalog.policy.tenants().clone();
    tenants.values_mut().for_each(change);
    catalog.policy = Arc::new((catalog.policy.revision(), tenants).into());
}

pub(crate) fn mutate_view(mutation: Option<Mutation>, view: &mut NodeView) {
    let permits = view.allocations.iter_mut().filter(|held| held.pool.is_permits());
    match mutation {
        Some(Mutation::PermitsWithoutAutonomy) => permits.for_each(|held| held.autonomy_ms = 0),
        // A node keeps idle permits that have any autonomy.
        Some(Mutation::IdlePermitsKept) => permits.for_each(|held| held.autonomy_ms = 1),
        Some(Mutation::MoveLeavesPermits) => {
            view.allocations.iter_mut().for_each(|held| held.tag.tenant.0 &= !DISGUISE_BIT);
        }
        Some(Mutation::LoweredCapIgnored) => view.overdrawn.retain(|pool| !pool.is_permits()),
        Some(Mutation::SharedUnitsNotReduced) => {
            view.overdrawn.retain(|pool| !pool.is_whole());
            view.excess.retain(|pool, _| !pool.is_whole());
        }
        Some(_) | None => {}
    }
}

pub(crate) fn mutate_requests(
    mutation: Option<Mutation>,
    ledger: &Ledger,
    requests: &mut Vec<AllocationRequest>,
) {
    let for_permits =
        requests.iter().find(|request| request.pools.iter().any(|pool| pool.is_permits()));
    if mutation == Some(Mutation::LicensesBeforePermit)
        && let Some(for_permits) = for_permits.cloned()
    {
        let pools = ledger.pools().keys().copied().collect();
        requests.push(AllocationRequest { pools, ..for_permits });
    }
}

pub(crate) fn mutate_command(mutation: Option<Mutation>, ledger: &Ledger, command: &mut Command) {
    let Some(mutation) = mutation else { return };
    if let Command::Operate { actions, .. } = command {
        actions.iter_mut().for_each(|action| mutate_action(mutation, ledger, action));
    }
    if let Command::Tenants(TenantCommand::RecordBorrowed { parts, .. }) = command
        && mutation == Mutation::BorrowedUnitsNotReplaced
    {
        parts.clear();
    }
}

fn mutate_action(mutation: Mutation, ledger: &Ledger, action: &mut AllocationAction) {
    if let AllocationAction::Overdraw { units, .. } = action
        && mutation == Mutation::PermitsNotOverdrawn
    {
        *units = Units::ZERO;
    }
    if let AllocationAction::Reclaim { tag, .. } | AllocationAction::HandOver { tag, .. } = action
        && mutation == Mutation::MoveLeavesPermits
        && tag.tenant != TenantId::NONE
    {
        tag.tenant.0 |= DISGUISE_BIT;
    }
    if let AllocationAction::Draw { pool, units } = action
        && mutation == Mutation::CapIgnoresBackup
    {
        let reserve = ledger.reserve(*pool).checked_sub(ledger.permits_under_backup(*pool));
        *units = reserve.unwrap_or_default().min(*units);
    }
}

/// Releases the permits of ended leases without a wait.
pub(crate) fn early_permit_release(ledger: &Ledger) -> Option<Command> {
    let frozen = ledger.allocations().filter(|(_, held)| {
        held.pool.is_permits() && held.state == AllocationState::Frozen(FrozenLease::Ended)
    });
    let allocations: Vec<_> = frozen.map(|(id, _)| *id).collect();
    (!allocations.is_empty()).then_some(Command::Unfreeze { allocations })
}

/// Confirms the policy in the name of the nodes that have not done so.
pub(crate) fn forged_confirmations(ledger: &Ledger) -> Vec<Command> {
    let unconfirmed = ledger.unconfirmed_nodes();
    let revision = ledger.policy().revision();
    let view_version = u64::MAX;
    ledger
        .leases()
        .filter(|(node, _)| unconfirmed.contains(node))
        .map(|(_, lease)| TenantCommand::ConfirmPolicy {
            epoch: lease.epoch,
            revision,
            view_version,
        })
        .map(Command::Tenants)
        .collect()
}

/// The receipt of a renewal, as `node` gets it.
pub(crate) fn mutated_receipt(mutation: Option<Mutation>, node: NodeId, bytes: &[u8]) -> Vec<u8> {
    let key = first_receipt_key();
    let moving = Receipt::open(bytes, &key).ok().filter(|receipt| receipt.node != node);
    let Some(mut receipt) = moving else { return bytes.to_vec() };
    match mutation {
        Some(Mutation::MoveRestartsAge) => receipt.tag.started_s = 0,
        Some(Mutation::MoveDropsTenant) => receipt.tag.tenant = TenantId::NONE,
        Some(_) | None => {}
    }
    receipt.seal(&key)
}

impl SimWorld {
    /// Why a renewal is denied before it reaches the grantor.
    pub(crate) fn early_denial(&self, process: ProcessIndex, bytes: &[u8]) -> Option<DenialKind> {
        let state = &self.processes[process];
        let ledger = &self.raft.ledger;
        if self.refuses_while_isolated(process) {
            return Some(DenialKind::CutOff);
        }
        if self.mutation != Some(Mutation::RunningCallNeedsPermit) {
            return None;
        }
        let receipt =
            self.receipt_keys.open(bytes).ok().filter(|receipt| receipt.node != state.node)?;
        let free = state.grantor.status().report.policy.free;
        let mut caps = receipt.lines.iter().filter_map(|line| {
            let feature = &ledger.pools().get(&line.pool.whole())?.spec.feature;
            ledger.policy().permit_pool(receipt.tag.tenant, feature)
        });
        let is_full = caps.any(|cap| ledger.reserve(cap).is_zero() && !free.contains_key(&cap));
        is_full.then_some(DenialKind::Quota)
    }
}
