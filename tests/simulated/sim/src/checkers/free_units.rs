//! A lower bound for the free units, from engines' records alone. Engines can't see which units are
//! idle at which node. But a unit is free once a healthy node has accepted its check-in, until some
//! call gets it, a fault hits a node, or the terms change.

use std::collections::BTreeMap;

use leasehold_grantor::receipt::Receipt;
use leasehold_ledger::Pool;
use leasehold_ledger::id::{CheckoutId, FeatureId, PoolId, SiteName};
use leasehold_machines::clock::{SECOND, TrueTime};
use leasehold_messages::FeatureUnits;
use leasehold_types::entitlement::SetKind;

use super::core_callers::is_for_site;
use crate::engine::{EngineRpc, LicensedCall};
use crate::event::MachineIndex;
use crate::world::SimWorld;

#[derive(Debug, Default)]
pub(super) struct FreeUnits {
    /// At position n: since when more than n units have been free for the site.
    since: BTreeMap<(SiteName, FeatureId), Vec<TrueTime>>,
    /// The calls that were granted at a healthy machine. `None`: something has happened to them since.
    granted_at: BTreeMap<CheckoutId, Option<MachineIndex>>,
    /// When the license of each ended call would have expired. After that, another call may have its units.
    licensed_until: BTreeMap<CheckoutId, TrueTime>,
    /// The units of each pool in all receipts so far.
    given: BTreeMap<PoolId, u64>,
    /// When a node last issued a receipt with the feature.
    taken_at: BTreeMap<FeatureId, TrueTime>,
    /// After the loss of the quorum: the unlimited units that were checked in at each machine.
    kept: BTreeMap<(MachineIndex, FeatureId), u64>,
}

impl FreeUnits {
    pub(super) fn forget(&mut self) {
        self.since.clear();
        self.granted_at.values_mut().for_each(|machine| *machine = None);
    }

    pub(super) fn kept_at(&self, machine: MachineIndex, feature: &FeatureId) -> u64 {
        self.kept.get(&(machine, feature.clone())).copied().unwrap_or(0)
    }

    /// Since when all these units have been free for a site.
    pub(super) fn since(&self, site: &SiteName, lines: &[FeatureUnits]) -> Option<TrueTime> {
        lines.iter().try_fold(0, |latest, line| {
            let levels = self.since.get(&(site.clone(), line.feature.clone()))?;
            Some(latest.max(*levels.get(usize::try_from(line.units).ok()? - 1)?))
        })
    }
}

impl SimWorld {
    /// Any new receipt may have taken free units.
    pub(super) fn note_taken_units(
        &mut self,
        machine: MachineIndex,
        receipt: &Receipt,
        is_first: bool,
    ) {
        let is_ready = self.ready_since(machine).is_some();
        let free = &mut self.notes.free;
        free.granted_at.insert(receipt.checkout, (is_first && is_ready).then_some(machine));
        for FeatureUnits { feature, units } in &self.notes.requested[&receipt.checkout] {
            for (_, levels) in free.since.iter_mut().filter(|(key, _)| key.1 == *feature) {
                levels.truncate(levels.len().saturating_sub((*units).try_into().unwrap_or(0)));
            }
            free.taken_at.insert(feature.clone(), self.cluster.now);
            let kept = free.kept.entry((machine, feature.clone())).or_default();
            *kept = kept.saturating_sub(*units);
        }
        for line in receipt.lines.iter() {
            *free.given.entry(line.pool.whole()).or_default() += line.units.get();
        }
    }

    pub(crate) fn note_ended_call(&mut self, call: &LicensedCall) {
        self.notes.free.licensed_until.insert(call.content.checkout, call.valid_until_true);
    }

    /// Call this when an engine learns that a machine has accepted its check-in.
    pub(crate) fn note_checkin(&mut self, rpc: &EngineRpc, receipt: &[u8]) {
        let machine = rpc.machine;
        let Ok(receipt) = self.receipt_keys.open(receipt) else { return };
        let Some(granted_at) = self.notes.free.granted_at.remove(&receipt.checkout) else { return };
        let licensed_until = self.notes.free.licensed_until.remove(&receipt.checkout);
        if licensed_until.is_none_or(|until| until <= self.now)
            || receipt.node != self.machines[machine].node
            || self.was_renewed_elsewhere(receipt.checkout, machine)
        {
            return;
        }
        let has_old_terms = self.notes.terms_changed_at + self.license_time() / 2 <= self.now;
        let is_free = granted_at == Some(machine) && has_old_terms;
        // Until its next heartbeat fails, a node may give a unit to a caller who waited at another one.
        let is_isolated = self.plan.loses_site
            && self.plan.heal_at + SECOND <= rpc.sent_at
            && self.raft.leader.is_none();
        let (ledger, site) = (&self.raft.ledger, &self.cluster.machines[machine].site);
        for line in receipt.lines.iter() {
            let Some(Pool { spec, .. }) = ledger.pools().get(&line.pool.whole()) else { continue };
            let Some(set) = ledger.sets().get(&spec.set) else { continue };
            // Another call may have got the units before this answer arrived. A reduction takes them, too.
            if !is_for_site(set, site)
                || self.notes.free.taken_at.get(&spec.feature) >= Some(&rpc.sent_at)
                || spec.entitled.get() < self.notes.most_units[&line.pool.whole()]
            {
                continue;
            }
            let free = &mut self.notes.free;
            if is_free {
                let levels = free.since.entry((site.clone(), spec.feature.clone())).or_default();
                levels.extend((0..line.units.get()).map(|_| self.cluster.now));
            }
            if is_isolated && set.is_unlimited() {
                *free.kept.entry((machine, spec.feature.clone())).or_default() += line.units.get();
            }
        }
    }

    /// The units of a feature in backup sets that no call has ever had.
    pub(super) fn unused_backup_units(&self, feature: &FeatureId) -> u64 {
        let ledger = &self.raft.ledger;
        let pools = ledger.pools().iter().filter(|(_, pool)| {
            let set = ledger.sets().get(&pool.spec.set);
            pool.spec.feature == *feature && set.is_some_and(|set| set.kind == SetKind::Backup)
        });
        let unused = pools.map(|(id, pool)| {
            pool.spec
                .entitled
                .get()
                .saturating_sub(self.notes.free.given.get(id).copied().unwrap_or(0))
        });
        unused.sum()
    }
}
