//! Collects the facts about a lost call: which nodes its engine could reach, and since when each of
//! them could have got units for it. All times follow from the injected faults and the timings, with
//! margins in favor of the cluster.

use leasehold_grantor::receipt::Receipt;
use leasehold_ledger::id::SetName;
use leasehold_ledger::{SetRecord, UNLIMITED_AUTONOMY_MS};
use leasehold_machines::clock::{MS, SECOND, TrueTime};
use leasehold_messages::FeatureUnits;
use leasehold_types::entitlement::SetKind;

use super::lost_calls::{Chance, Excuse, LapseCause, LostCall, QUICK_MOVE};
use crate::engine::LicensedCall;
use crate::event::{EngineIndex, MachineIndex};
use crate::network::NetworkPeer;
use crate::plan::{REQUEST_TIMEOUT, SLOW_SYNCS};
use crate::world::SimWorld;

/// After a timeout, the SDK avoids a node for this long, even if the node has recovered.
const SDK_SLOW_NODE_PENALTY: TrueTime = 5 * SECOND;
/// The commits of the longest move: a reclaim that is refused, a hand-over that fails, and then the
/// request, return and draw of a substitute. One more may be in progress before.
const COMMITS_PER_MOVE: u64 = 6;
/// How long a node with a lease takes to learn of new terms.
const NOTICE_TIME: TrueTime = 2 * SECOND;

impl SimWorld {
    pub(super) fn describe_lost_call(
        &self,
        engine: EngineIndex,
        call: &LicensedCall,
        cause: LapseCause,
    ) -> LostCall {
        let state = &self.engines[engine];
        let lifetime_ms = call.valid_until.since(call.sent);
        let due_at = state.clock.true_time_of(call.sent + lifetime_ms / 3, 0).max(call.renewed_at);
        let penalty = if self.is_sdk_line(engine) { SDK_SLOW_NODE_PENALTY } else { 0 };
        let machines = (0..state.nodes.len()).map(|slot| {
            let machine = self.machine_for(self.link_owner(engine), slot);
            let reached_since = self.reached_since(engine, machine)?;
            let chance = self.chance_at(machine, call)?;
            Some(Chance { since: chance.since.max(reached_since), ..chance })
        });
        LostCall {
            cause,
            due_at,
            is_late: call.is_late,
            lost_at: self.now,
            attempts: call.failed_renewals.clone(),
            chances: machines.flatten().collect(),
            round_time: state.nodes.len() as TrueTime * (REQUEST_TIMEOUT + 100 * MS) + penalty,
            move_time: QUICK_MOVE + COMMITS_PER_MOVE * self.plan.slowest_operation,
            is_single_fault: self.plan.has_one_fault_at_a_time() && self.reaches_core(engine),
            has_autonomy: self.longest_autonomy_ms(&call.content) > 0,
            had_slow_election: self.plan.network.commit_delay == SLOW_SYNCS
                && self.raft.elected_at > call.renewed_at,
        }
    }

    /// Whether the engine is on the side of the quorum, if a partition stays.
    fn reaches_core(&self, engine: EngineIndex) -> bool {
        self.outsiders.is_empty()
            || self.core().iter().any(|machine| self.reached_since(engine, *machine).is_some())
    }

    /// Since when no fault has kept the engine's requests from a running process on this machine.
    fn reached_since(&self, engine: EngineIndex, machine: MachineIndex) -> Option<TrueTime> {
        let link = NetworkPeer::Engine(self.link_owner(engine));
        let since = self.health[machine]
            .awake_since?
            .max(self.network.partitions.partitioned_until(link, NetworkPeer::Machine(machine)))
            .max(self.engines[engine].last_message_fault_at.unwrap_or(0));
        (since <= self.now).then_some(since)
    }

    fn chance_at(&self, machine: MachineIndex, call: &LicensedCall) -> Option<Chance> {
        let with_quorum = self.chance_with_quorum(machine, call);
        let without = self.chance_by_autonomy(machine, call);
        match (with_quorum, without) {
            (Some(_), Some(without)) if without.own_units_since.is_some() => Some(without),
            (with_quorum, without) => {
                with_quorum.or(without).or_else(|| self.chance_at_backup_site(machine, call))
            }
        }
    }

    fn chance_with_quorum(&self, machine: MachineIndex, call: &LicensedCall) -> Option<Chance> {
        let since = self.ready_since(machine)?;
        let mut own_units_since = Some(0);
        let mut obstacle = Excuse::FormerNodeMayGrant;
        for holder in self.possible_holders(call) {
            let released_at = self.units_released_at(holder, machine, &call.content);
            own_units_since = own_units_since.zip(released_at).map(|(a, b)| a.max(b));
            if holder != machine && self.keeps_units(holder, machine, call) {
                (own_units_since, obstacle) = (None, Excuse::UnitsCannotLeave);
            }
        }
        // No delayed renewal can take units that their node still withholds.
        if own_units_since.is_some_and(|since| since <= self.now) && self.may_have_lost_units(call)
        {
            (own_units_since, obstacle) = (None, Excuse::DelayedRenewal);
        }
        let site = &self.machines[machine].site;
        Some(Chance {
            machine,
            node: self.machines[machine].node,
            since,
            own_units_since,
            obstacle,
            free_units_since: self.notes.free.since(site, self.asked_for(call)),
        })
    }

    /// The machine that has last renewed the call, and those to which a renewal without an answer may
    /// have moved it.
    fn possible_holders(&self, call: &LicensedCall) -> Vec<MachineIndex> {
        let arrivals = self.notes.arrivals.get(&call.content.checkout).into_iter().flatten();
        let may_have_moved_from = call.renewed_at.saturating_sub(self.move_margin());
        let asked = arrivals.filter(|(_, arrival)| arrival.at >= may_have_moved_from);
        asked.map(|(machine, _)| *machine).chain([call.machine]).collect()
    }

    /// How long after a renewal its move may still be committed.
    fn move_margin(&self) -> TrueTime {
        REQUEST_TIMEOUT + COMMITS_PER_MOVE * self.plan.slowest_operation
    }

    /// Since when `holder` can give the call's units to `to`, or must have stopped granting them.
    fn units_released_at(
        &self,
        holder: MachineIndex,
        to: MachineIndex,
        receipt: &Receipt,
    ) -> Option<TrueTime> {
        let health = &self.health[holder];
        let autonomy_ms = self.longest_autonomy_ms(receipt);
        // The leader that ends a lease may be new, and listens first.
        let leader_since = self.health[to].healthy_since?;
        let ends_after = |silent_since: TrueTime| {
            let lease_ms = self.plan.timings.lease_ms.max(autonomy_ms);
            let from = silent_since.max(leader_since);
            (autonomy_ms != UNLIMITED_AUTONOMY_MS).then(|| from + self.at_most(lease_ms))
        };
        if let Some(silent_since) = health.silent_since {
            return ends_after(silent_since.max(self.last_message_from(holder)));
        }
        let ready_since = self.ready_since(holder)?;
        let link = (NetworkPeer::Machine(holder), NetworkPeer::Machine(to));
        let since = ready_since.max(self.network.partitions.partitioned_until(link.0, link.1));
        // A process that can't vouch for its predecessor does not get that one's units.
        match health.replaced_at.filter(|at| at + self.license_time() > self.now) {
            Some(at) if autonomy_ms > 0 => Some(since.max(ends_after(at.max(since))?)),
            Some(at) => Some(since.max(ends_after(at)?)),
            None => Some(since),
        }
    }

    /// The latest time at which a message of a silent machine may have arrived.
    fn last_message_from(&self, machine: MachineIndex) -> TrueTime {
        let from_machine = self.network.last_arrival.iter().filter(|((from, to), _)| {
            *from == NetworkPeer::Machine(machine) && matches!(to, NetworkPeer::Machine(_))
        });
        let may_be_late = self.health[machine].last_message_fault_at.is_some();
        from_machine.map(|(_, at)| *at).max().filter(|_| may_be_late).unwrap_or(0)
    }

    /// Whether the call has unlimited units that a running `holder` gives to no other node: those of a
    /// backup set for its own site, or any while it waits for the calls of its crashed predecessor.
    fn keeps_units(&self, holder: MachineIndex, to: MachineIndex, call: &LicensedCall) -> bool {
        let health = &self.health[holder];
        let (holder, to) = (&self.machines[holder], &self.machines[to]);
        let has_just_started =
            health.started_at + self.license_time() + self.move_margin() > call.renewed_at;
        self.sets_of(&call.content).any(|(name, set)| {
            self.notes.longest_autonomy_ms.get(name) == Some(&UNLIMITED_AUTONOMY_MS)
                && health.silent_since.is_none()
                && ((set.kind == SetKind::Backup && holder.site != to.site)
                    || (health.started_at > 0 && has_just_started))
        })
    }

    /// Whether the call's node has failed, and a delayed renewal may have taken units of that node.
    fn may_have_lost_units(&self, call: &LicensedCall) -> bool {
        let has_failed = !self.was_ready_since(call.machine, call.renewed_at);
        let delayed_at = self.notes.delayed_renewal_at.get(&call.content.node);
        has_failed && delayed_at.is_some_and(|at| *at >= call.renewed_at)
    }

    /// The call's own node needs no quorum if all of its units have an autonomy there.
    fn chance_by_autonomy(&self, machine: MachineIndex, call: &LicensedCall) -> Option<Chance> {
        let host = &self.machines[machine];
        let health = &self.health[machine];
        let autonomy_here = |(_, set): (&SetName, &SetRecord)| {
            let applies =
                set.home.as_ref().is_none_or(|home| *home == host.site) && !host.is_witness();
            if applies { set.autonomy_ms } else { 0 }
        };
        let autonomy_ms = self.sets_of(&call.content).map(autonomy_here).min()?;
        let knows_terms = self.notes.terms_changed_at + NOTICE_TIME <= health.last_ready_at?;
        let is_undisturbed = !health.is_removed
            && health
                .replaced_at
                .is_none_or(|at| at < call.renewed_at && Some(at) < health.last_ready_at)
            && health.drained_at.is_none_or(|at| at < call.renewed_at.saturating_sub(SECOND));
        let has_time_left = || {
            let granted_ms = self.plan.timings.isolated_grant_window_ms(autonomy_ms);
            let granted = self.plan.timings.shorten_for_drift(granted_ms) * MS;
            Some(self.now + self.move_margin()) < health.last_ready_at.map(|at| at + granted)
                && health.started_at < call.renewed_at
                && Some(health.started_at) < health.last_ready_at
                && !health.has_jumped
        };
        let lasts = autonomy_ms == UNLIMITED_AUTONOMY_MS || has_time_left();
        if machine != call.machine || !knows_terms || !is_undisturbed || !lasts {
            return None;
        }
        let arrivals = self.notes.arrivals.get(&call.content.checkout).into_iter().flatten();
        let may_have_moved_from = call.renewed_at.saturating_sub(self.move_margin());
        let may_be_moving = arrivals
            .filter(|(other, _)| **other != machine)
            .any(|(_, arrival)| arrival.could_fetch_at >= Some(may_have_moved_from));
        Some(Chance {
            machine,
            node: host.node,
            since: health.awake_since? + SECOND,
            own_units_since: (!may_be_moving).then_some(0),
            obstacle: Excuse::QuorumLostDuringMove,
            free_units_since: None,
        })
    }

    /// Two data centers need enough backup units instead of a quorum.
    fn chance_at_backup_site(&self, machine: MachineIndex, call: &LicensedCall) -> Option<Chance> {
        let host = &self.machines[machine];
        if !self.plan.loses_site
            || !self.core().contains(&machine)
            || !self.is_healed
            || host.site != self.entitlements.site(1)
        {
            return None;
        }
        let timings = self.plan.timings;
        let since = self.plan.heal_at + self.at_most(timings.lease_ms);
        // Each node has a part of the units, and a checkout must fit into one part.
        let nodes = self.machines.iter().filter(|other| other.site == host.site).count() as u64;
        let is_enough = matches!(self.asked_for(call), [line]
            if self.unused_backup_units(&line.feature) > nodes * (line.units - 1));
        Some(Chance {
            machine,
            node: host.node,
            since,
            own_units_since: None,
            obstacle: Excuse::FormerNodeMayGrant,
            free_units_since: is_enough.then_some(0),
        })
    }

    /// The units in the request that was granted. A careless engine asks for more than it means to.
    fn asked_for(&self, call: &LicensedCall) -> &[FeatureUnits] {
        &self.notes.requested[&call.content.checkout]
    }

    fn sets_of(&self, receipt: &Receipt) -> impl Iterator<Item = (&SetName, &SetRecord)> {
        let ledger = &self.raft.ledger;
        receipt.lines.iter().filter_map(|line| {
            let name = &ledger.pools().get(&line.pool.whole())?.spec.set;
            Some((name, ledger.sets().get(name)?))
        })
    }

    fn longest_autonomy_ms(&self, receipt: &Receipt) -> u64 {
        let autonomies =
            self.sets_of(receipt).map(|(name, _)| self.notes.longest_autonomy_ms[name]);
        autonomies.max().unwrap_or(0)
    }

    /// How long a checkout may hold its units without a renewal.
    pub(super) fn license_time(&self) -> TrueTime {
        self.at_most(self.plan.timings.checkout_ttl_ms + self.plan.timings.margin_ms)
    }

    /// How long a node may take to wait for `ms`: it allows for a fast clock, and has a slow one.
    pub(crate) fn at_most(&self, ms: u64) -> TrueTime {
        let timings = &self.plan.timings;
        timings.extend_for_drift(timings.extend_for_drift(ms)) * MS * 51 / 50
    }
}
