//! The promise of caps: once all nodes have confirmed a cap, no new checkout takes its tenant above
//! it. The check counts the calls of engines at each grant, and never looks at permits. While a
//! change of a cap is unconfirmed, the higher value is promised.
//!
//! There are two exceptions, each for single calls:
//!
//! * The call has left an isolated node, or has continued on other licenses because its former node
//!   or the leader could not be reached. Or its node has restarted, and renews it on unlimited units
//!   without a lease. This lasts until the call's node has told the leader.
//! * The call runs under a failed lease of a site whose backup set is active, and that set has a
//!   feature of the cap. If the node's next lease inherits the call, this lasts until it has told the leader.
//!
//! Both end for a granting node when it receives a later state of the ledger. A call that needs no permits is checked
//! only against the others of its node.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_grantor::receipt::Receipt;
use leasehold_ledger::id::{AllocationId, CheckoutId, Epoch, PoolId};
use leasehold_ledger::policy::Cap;
use leasehold_ledger::{AllocationState, SetRecord};
use leasehold_machines::clock::MS;
use leasehold_messages::FeatureUnits;

use super::calls::CallFacts;
use crate::engine::EngineStage;
use crate::event::ProcessIndex;
use crate::world::SimWorld;

#[derive(Debug, Default)]
pub(super) struct CapPromises {
    caps: BTreeMap<PoolId, Cap>,
    /// For each lease: the last version of the ledger in which a backup set stood in for it.
    covered_until: BTreeMap<Epoch, u64>,
}

/// Why a call may be uncounted. The numbers are the last versions of the ledger with that reason.
#[derive(Debug, Default)]
pub(super) struct CapExceptions {
    /// The lease under which the call has got other licenses, until the leader knows of that.
    unreported_in: Option<Epoch>,
    unreported_until: Option<u64>,
    covered_until: Option<u64>,
}

impl SimWorld {
    /// Call this after each command.
    pub(crate) fn update_cap_promises(&mut self) {
        if !self.tenants.is_enabled {
            return;
        }
        let ledger = &self.raft.ledger;
        let caps = ledger.policy().caps();
        let promised = &mut self.tenants.promises.caps;
        if !ledger.unconfirmed_nodes().is_empty() {
            promised.retain(|pool, _| caps.contains_key(pool));
            for (pool, promise) in promised {
                promise.units = promise.units.max(caps[pool].units);
            }
        } else if promised != caps {
            self.event_counts.count("caps confirmed by all nodes");
            promised.clone_from(caps);
        }
        if self.is_backup_active() {
            self.record_covered_leases();
        }
    }

    fn record_covered_leases(&mut self) {
        let ledger = &self.raft.ledger;
        let covered_site = self.entitlements.site(0);
        // A suspicion excuses nothing unless the simulator has given the node a fault.
        let ready = (0..self.machines.len()).filter(|machine| self.ready_since(*machine).is_some());
        let ready: BTreeSet<_> = ready.map(|machine| self.machines[machine].node).collect();
        let covered_until = &mut self.tenants.promises.covered_until;
        let mut failed_nodes = BTreeSet::new();
        for (_, allocation) in ledger.allocations() {
            let Some(node) = ledger.node(allocation.node) else { continue };
            // A node with an autonomy may be back while its other units are still frozen.
            let works = allocation.state == AllocationState::Live
                && node.lease.as_ref().is_some_and(|lease| {
                    lease.epoch == allocation.epoch
                        && lease.is_live_and_connected()
                        && (!lease.is_suspected || ready.contains(&allocation.node))
                });
            if node.site != covered_site || works {
                continue;
            }
            covered_until.insert(allocation.epoch, ledger.version());
            failed_nodes.insert(allocation.node);
        }
        // A call may have moved to a failed lease although its engine has not got the new receipt.
        // The node's next lease inherits the call's unlimited units, but not its permits.
        for (_, held) in ledger.allocations().filter(|(_, held)| failed_nodes.contains(&held.node))
        {
            let moved = held.bound.filter(|_| !held.units.is_zero());
            if let Some(call) = moved.and_then(|moved| self.tenants.calls.get_mut(&moved.checkout))
                && (call.epoch != held.epoch || covered_until.contains_key(&held.epoch))
            {
                call.exceptions.covered_until = Some(ledger.version());
            }
        }
        for call in self.tenants.calls.values_mut() {
            let version = covered_until.get(&call.epoch).copied();
            call.exceptions.covered_until = call.exceptions.covered_until.max(version);
        }
    }

    /// Records a renewal that has moved a call to another lease without its licenses, or has let the
    /// next lease of a failed node inherit a call whose permits do not count.
    pub(super) fn record_substitution(&mut self, presented: &[u8], new: &Receipt) {
        let Ok(old) = self.receipt_keys.open(presented) else { return };
        let covered_until = self.tenants.promises.covered_until.get(&old.epoch);
        let is_inherited_uncounted =
            old.node == new.node && covered_until == Some(&self.raft.ledger.version());
        let has_other_licenses = new.lines.iter().any(|line| {
            self.raft.ledger.allocation(line.allocation).is_some_and(|held| held.bound.is_none())
        });
        if old.epoch != new.epoch
            && (has_other_licenses || is_inherited_uncounted)
            && let Some(call) = self.tenants.calls.get_mut(&new.checkout)
        {
            call.exceptions.unreported_in = Some(new.epoch);
        }
    }

    /// Records a renewal by a restarted node whose request for a lease has let the call's permits expire.
    pub(super) fn record_inherited_call(&mut self, process: ProcessIndex, presented: &[u8]) {
        if self.plan.has_unlimited_sets
            && self.processes[process].grantor.status().epoch.is_none()
            && let Ok(receipt) = self.receipt_keys.open(presented)
            && self.leases.ended_epochs.contains(&receipt.epoch)
            && let Some(call) = self.tenants.calls.get_mut(&receipt.checkout)
        {
            call.exceptions.unreported_in = Some(receipt.epoch);
        }
    }

    /// Records a reclaim from `source`. If that node is isolated, it keeps the call's permits.
    pub(crate) fn record_reclaimed_call(&mut self, checkout: CheckoutId, source: AllocationId) {
        let ledger = &self.raft.ledger;
        if let Some(call) = self.tenants.calls.get_mut(&checkout)
            && ledger
                .allocation(source)
                .is_some_and(|held| !self.leases.ended_epochs.contains(&held.epoch))
        {
            call.exceptions.unreported_until = ledger.version().checked_sub(1);
        }
    }

    /// Ends the first exception for the calls of a process that has nothing more to tell the leader.
    pub(crate) fn record_reported_calls(&mut self, process: ProcessIndex) {
        let state = &self.cluster.processes[process];
        let mut calls = self.tenants.calls.values();
        if self.observed[process].operation_in_flight.is_some()
            || !calls.any(|call| call.exceptions.unreported_in.is_some())
            || self.ready_since(state.machine).is_none()
            || state.grantor.next_wake() <= self.clock_of(process).steady
        {
            return;
        }
        let Some(epoch) = state.grantor.status().epoch else { return };
        for call in self.tenants.calls.values_mut() {
            // If that lease has ended first, the call's next node reports it.
            let is_reported = |unreported_in: &mut Epoch| {
                *unreported_in == epoch
                    || (call.epoch == epoch
                        && (self.plan.has_unlimited_sets
                            || self.leases.ended_epochs.contains(unreported_in)))
            };
            if call.exceptions.unreported_in.take_if(is_reported).is_some() {
                call.exceptions.unreported_until = state.grantor.synced_version().checked_sub(1);
            }
        }
    }

    /// Checks the caps of a call that was just granted, and is among the running ones.
    pub(super) fn check_caps(
        &mut self,
        process: ProcessIndex,
        receipt: &Receipt,
        lines: &[FeatureUnits],
    ) {
        let tenant = receipt.tag.tenant;
        if self.may_need_no_permits(process, receipt) {
            return self.check_local_caps(process, receipt, lines);
        }
        let caps = self.tenants.promises.caps.values();
        let caps = caps.filter(|cap| cap.tenant == tenant && units_under(cap, lines) > 0);
        for verdict in caps.map(|cap| self.check_cap(process, cap)).collect::<Vec<_>>() {
            match verdict {
                Ok(kind) => self.event_counts.count(kind),
                Err(violation) => self.record_violation(violation),
            }
        }
    }

    /// Whether the tenant's caps are soft, or the call has only resident backup units of a node that is not ready.
    fn may_need_no_permits(&self, process: ProcessIndex, receipt: &Receipt) -> bool {
        let catalog = &self.observed[process].catalog;
        let mut sets =
            receipt.lines.iter().map(|line| catalog.sets.get(&catalog.pools.get(&line.pool)?.set));
        catalog.policy.rules(receipt.tag.tenant).is_some_and(|rules| rules.has_soft_caps)
            || (sets.all(|set| set.is_some_and(SetRecord::is_resident_backup))
                && self.ready_since(self.processes[process].machine).is_none())
    }

    /// Without permits, the calls that a process has granted, and that have stayed there, still fit into the cap.
    fn check_local_caps(
        &mut self,
        process: ProcessIndex,
        receipt: &Receipt,
        lines: &[FeatureUnits],
    ) {
        let Some(call) = self.tenants.calls.get_mut(&receipt.checkout) else { return };
        call.exceptions.unreported_in = Some(receipt.epoch);
        let calls = self.tenants.granted_without_permits.entry(process).or_default();
        calls.insert(receipt.checkout);
        let calls = &self.tenants.granted_without_permits[&process];
        // By a node's fast clock, a license that is about to expire is over, and a soft cap stops counting it.
        let ttl_ms = self.plan.timings.checkout_ttl_ms;
        let counted_until = self.now + self.at_most(ttl_ms) - ttl_ms * MS;
        let counted = self.engines.iter().filter_map(|engine| {
            let EngineStage::Licensed(call) = &engine.stage else { return None };
            (call.valid_until_true > counted_until).then_some(&call.content)
        });
        let local = counted.filter(|other| {
            calls.contains(&other.checkout)
                && other.epoch == receipt.epoch
                && other.tag.tenant == receipt.tag.tenant
                && !self.was_renewed_elsewhere(other.checkout, self.processes[process].machine)
                && !self.leases.moved_at.contains_key(&other.checkout)
        });
        let all_lines: Vec<FeatureUnits> = local
            .flat_map(|other| &self.tenants.calls[&other.checkout].lines)
            .chain(lines)
            .cloned()
            .collect();
        let mut caps = self.tenants.promises.caps.values();
        let exceeded = caps.find(|cap| {
            cap.tenant == receipt.tag.tenant
                && units_under(cap, lines) > 0
                && units_under(cap, &all_lines) > cap.units.get()
        });
        if let Some(cap) = exceeded {
            self.record_violation(format!(
                "process {process} alone took a tenant above its cap: {cap:?}"
            ));
        }
    }

    fn check_cap(&self, process: ProcessIndex, cap: &Cap) -> Result<&'static str, String> {
        let ledger = &self.raft.ledger;
        let known_version = Some(self.processes[process].grantor.synced_version());
        let units = |calls: &[&CallFacts]| -> u64 {
            calls.iter().map(|call| units_under(cap, &call.lines)).sum()
        };
        let limit = cap.units.get();
        let mut calls = self.running_calls();
        calls.retain(|call| call.tenant(ledger.policy()) == cap.tenant);
        if units(&calls) <= limit {
            return Ok(if units(&calls) == limit { "cap filled" } else { "grant below a cap" });
        }
        calls.retain(|CallFacts { exceptions, .. }| {
            exceptions.unreported_in.is_none() && exceptions.unreported_until < known_version
        });
        if units(&calls) <= limit {
            return Ok("cap exceeded by a call that moved across a partition");
        }
        let backup_set = self.entitlements.backup_set();
        let mut specs = ledger.pools().values().map(|pool| &pool.spec);
        if specs.any(|spec| spec.set == backup_set && cap.features.matches(&spec.feature)) {
            calls.retain(|call| {
                let of_lease = self.tenants.promises.covered_until.get(&call.epoch).copied();
                call.exceptions.covered_until.max(of_lease) < known_version
            });
        }
        if units(&calls) <= limit {
            return Ok("cap exceeded by a call of a site with an active backup set");
        }
        let units = units(&calls);
        Err(format!(
            "process {process} took a tenant above its cap, to {units} of {cap:?}: {calls:?}"
        ))
    }
}

pub(super) fn units_under(cap: &Cap, lines: &[FeatureUnits]) -> u64 {
    lines.iter().filter(|line| cap.features.matches(&line.feature)).map(|line| line.units).sum()
}
