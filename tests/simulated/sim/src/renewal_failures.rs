//! An availability check of the simulator: it finds out why a renewal failed, and why a call was
//! lost. The rule: an engine that renews in time never loses a running call while a quorum of nodes
//! is alive and the units of the call can be recovered.
//!
//! Each failed renewal needs an explanation: a fault in true time, such as a lost message or an
//! unhealthy node. A failure without one is a violation. A call may only be lost if no node could
//! have renewed it for long enough.
//!
//! If an engine renews at another node than before, its checkout must *move* there. The old node
//! hands it over if it is alive. If its lease has ended, the new node reclaims the units from the
//! ledger. If neither is possible, the new node substitutes free units.

use leasehold_grantor::receipt::Receipt;
use leasehold_ledger::command::{
    ActionOutcome, ActionRefusal, AllocationAction, AllocationLine, Command, CommandOutcome,
};
use leasehold_ledger::id::{AllocationId, NodeId, PoolId};
use leasehold_ledger::{AllocationState, Pool};

use crate::clock::{MS, SECOND, TrueTime};
use crate::engine::{EngineRpc, EngineStage, LicensedCall, NodeSlot};
use crate::event::{EngineIndex, MachineIndex, ProcessIndex};
use crate::network::{DeliveryOutcome, NetworkPeer};
use crate::plan::REQUEST_TIMEOUT;
use crate::two_sites::MAX_WRITE_TIME;
use crate::world::SimWorld;

/// A failed attempt to renew.
#[derive(Clone, Debug)]
pub(crate) struct FailedRenewal {
    pub(crate) response: String,
    pub(crate) node: NodeId,
    pub(crate) explanation: &'static str,
    elapsed: TrueTime,
}

/// A running call whose checkout has ended.
#[derive(Clone, Debug)]
pub(crate) struct LostCall {
    pub(crate) description: String,
    /// The call's units belong to a set with an autonomy, and its node can't be reached. The node
    /// may still grant these units, so no other node may use them. Operators accept that when they
    /// configure an autonomy.
    pub(crate) is_due_to_autonomy: bool,
}

/// A grantor answers a renewal that needs a move within this time, whatever the result is.
const MOVE_TIMEOUT: TrueTime = SECOND;
/// How long a move waits for an old node that does not answer.
const HAND_OVER_TIMEOUT: TrueTime = 700 * MS;
/// How long units that were handed over take to arrive. They come with the next heartbeat.
const ARRIVAL_DELAY: TrueTime = 80 * MS;
/// How long nodes take to learn that a lease has ended.
const PROPAGATION_DELAY: TrueTime = 300 * MS;
/// The beginning of the violation for a single running call that was lost without an explanation.
pub(crate) const LOST_CALL_PREFIX: &str = "a running call was lost";
/// After a timeout, the SDK avoids a node for this long, even if the node has recovered.
const SDK_SLOW_NODE_PENALTY: TrueTime = 5 * SECOND;
/// The SDK sends no renewal to a node that has failed, until that node answers a ping.
const ALL_NODES_AVOIDED: &str = "no node answered the SDK's pings";
const NOT_ATTEMPTED: &str = "nothing was tried";
const UNANSWERED: &str = "there was no time left for an answer";
const MOVING: &str = "the checkout was moving between nodes";
const FORWARDED_ELSEWHERE: &str = "its old receipts led from that node to another";
const JUST_ENDED: &str = "the lease of its node had just ended";
const JUST_FREED: &str = "units became free while it was asked";
const SENT_HOME: &str = "a backup site on standby sent the call home while it had time";
const SECOND_COPY: &str = "a delayed renewal had brought its former units to that node";
const NETWORK_TOO_SLOW: &str = "the network was too slow for a checkout move";
const WITHHELD_FOR_AUTONOMY: &str =
    "its isolated node may grant for as long as its autonomy, and no unit was free";
const TOO_EARLY_TO_BORROW: &str =
    "only reserved units were free, and the call had time to get its own";
const WAITS_FOR_OWN_UNITS: &str = "the node was busy, and the call had time to get its own units";
const WITHHELD: &str = "an unreachable node might grant its units, and no unit was free";

impl SimWorld {
    /// Records a failed renewal, and checks that a fault explains it.
    pub(crate) fn check_failed_renewal(
        &mut self,
        engine: EngineIndex,
        rpc: &EngineRpc,
        response: &str,
    ) {
        self.update_health();
        let explanation = self.explain_failure(engine, rpc);
        let node = self.machines[rpc.machine].node;
        if explanation.is_none() {
            let elapsed_ms = (self.now - rpc.sent_at) / MS;
            self.record_violation(format!(
                "engine {engine} was not renewed by node {node}: {response} after {elapsed_ms} ms, \
                 and no fault explains it"
            ));
        }
        let explanation = explanation.unwrap_or("none");
        self.event_counts.count(&format!("renewal failed: {explanation}"));
        let elapsed = self.now - rpc.sent_at;
        if let EngineStage::Licensed(licensed) = &mut self.engines[engine].stage {
            licensed.failed_renewals.push(FailedRenewal {
                response: response.to_owned(),
                node,
                explanation,
                elapsed,
            });
        }
    }

    /// The fault that explains why this renewal failed, if there is one.
    fn explain_failure(&self, engine: EngineIndex, rpc: &EngineRpc) -> Option<&'static str> {
        if rpc.is_forged {
            return Some("the engine showed a forged receipt");
        }
        match rpc.delivery {
            DeliveryOutcome::Lost => return Some("its message was lost"),
            DeliveryOutcome::Late => return Some("its message was late"),
            DeliveryOutcome::Partitioned => return Some("the engine was cut off from the node"),
            DeliveryOutcome::Delivered => {}
        }
        let machine = rpc.machine;
        let from = rpc.sent_at;
        let was_sent_around_healing = self.is_healed && from < self.plan.heal_at + SECOND;
        self.unready_reason_since(machine, from)
            .or_else(|| self.explain_move_failure(engine, machine, from))
            .or_else(|| {
                was_sent_around_healing
                    .then_some("messages from before the healing were still in flight")
            })
    }

    /// Why a healthy node could not get the units of an engine's checkout, at some time since
    /// `from`. `None`: it should have got them.
    fn explain_move_failure(
        &self,
        engine: EngineIndex,
        machine: MachineIndex,
        from: TrueTime,
    ) -> Option<&'static str> {
        let EngineStage::Licensed(licensed) = &self.engines[engine].stage else { return None };
        let receipt = licensed.content.as_ref()?;
        if self.was_moving(machine, receipt, from) {
            return Some(MOVING);
        }
        let asked_at = from.max(self.now.saturating_sub(REQUEST_TIMEOUT));
        let age_ms = self.engines[engine].clock.moment(asked_at).since(licensed.sent);
        let ttl_ms = self.plan.timings.checkout_ttl_ms;
        // While its former node has a lease, a call borrows, or takes units of a busy node, only in
        // the last quarter of a lifetime.
        let has_time = 4 * age_ms <= 3 * ttl_ms;
        let must_wait = has_time && self.needs_to_borrow(machine, receipt);
        let had_lease = self.had_lease_at(receipt, asked_at);
        if 2 * age_ms < ttl_ms && self.is_on_standby_for(machine, receipt) {
            return Some(SENT_HOME);
        }
        if self.has_outdated_claim(machine, receipt, asked_at) {
            return Some(SECOND_COPY);
        }
        let (here, ended_at) = (self.machines[machine].node, self.lease_ended_at);
        let has_second_copy = self.has_second_copy(here, receipt);
        match self.dry_run_reclaim(here, receipt)? {
            ActionOutcome::Done if ended_at + PROPAGATION_DELAY > from => Some(JUST_ENDED),
            // Some lines run here, and the others were still withheld when this node asked for them.
            ActionOutcome::LiveAt { node } if node == here && ended_at > from => Some(JUST_ENDED),
            ActionOutcome::Done if self.is_too_slow(2, 0) => Some(NETWORK_TOO_SLOW),
            ActionOutcome::Done if has_second_copy => Some(SECOND_COPY),
            // An earlier partition has frozen the units. But a node sends no reclaims for a silent node
            // with a lease, so the call waits as all others of that node do.
            ActionOutcome::Done if had_lease && receipt.node != here => {
                self.explain_hand_over_failure(receipt.node, machine, from, receipt, has_time)
            }
            ActionOutcome::LiveAt { node } if node != here && has_second_copy => Some(SECOND_COPY),
            ActionOutcome::LiveAt { node } => {
                self.explain_hand_over_failure(node, machine, from, receipt, has_time)
            }
            // The old node may still grant the units, so only a substitution can help.
            ActionOutcome::Withheld { allocations } if !self.can_substitute(machine, receipt) => {
                Some(self.why_withheld(&allocations))
            }
            ActionOutcome::Withheld { .. } if must_wait && had_lease => Some(TOO_EARLY_TO_BORROW),
            ActionOutcome::Withheld { .. }
                if has_time && had_lease && self.was_busy(machine, receipt, from) =>
            {
                Some(WAITS_FOR_OWN_UNITS)
            }
            ActionOutcome::Withheld { .. } if self.freed_at >= from => Some(JUST_FREED),
            ActionOutcome::Withheld { .. } if self.has_moved_away(machine, receipt) => {
                Some(FORWARDED_ELSEWHERE)
            }
            ActionOutcome::Withheld { .. } => self.is_too_slow(4, 0).then_some(NETWORK_TOO_SLOW),
            // An older receipt of the same checkout, in a late copy of a renewal, has already moved
            // these units.
            ActionOutcome::Refused(ActionRefusal::TooFewUnits)
                if !self.can_substitute(machine, receipt) =>
            {
                Some("its units had moved with an older receipt, and no unit was free")
            }
            ActionOutcome::Done
            | ActionOutcome::Drawn { .. }
            | ActionOutcome::Merged { .. }
            | ActionOutcome::Refused(_) => None,
        }
    }

    fn had_lease_at(&self, receipt: &Receipt, at: TrueTime) -> bool {
        self.connected_at.get(&receipt.epoch) >= Some(&at)
            || self.raft.ledger.connected_leases().any(|(_, lease)| lease.epoch == receipt.epoch)
    }

    fn why_withheld(&self, allocations: &[AllocationId]) -> &'static str {
        let ledger = &self.raft.ledger;
        let mut withheld = allocations.iter().filter_map(|id| ledger.allocation(*id));
        let is_due_to_autonomy = withheld.any(|allocation| allocation.autonomy_ms > 0);
        if is_due_to_autonomy { WITHHELD_FOR_AUTONOMY } else { WITHHELD }
    }

    fn was_moving(&self, machine: MachineIndex, receipt: &Receipt, from: TrueTime) -> bool {
        let moved_at = self.moved_at.get(&receipt.checkout).copied();
        // A late renewal at another node may have begun a hand-over that is not committed yet.
        let leaving_since = self.machines[machine].process.and_then(|process| {
            self.processes[process].hand_over_asked_at.get(&receipt.checkout).copied()
        });
        moved_at.max(leaving_since).is_some_and(|at| at + MOVE_TIMEOUT > from)
    }

    /// Why `machine` could not get a checkout from `holder`, whose lease is live.
    fn explain_hand_over_failure(
        &self,
        holder: NodeId,
        machine: MachineIndex,
        from: TrueTime,
        receipt: &Receipt,
        has_time: bool,
    ) -> Option<&'static str> {
        let holder_machine = self.machines.iter().rposition(|other| other.node == holder);
        if holder_machine == Some(machine) {
            let mut others = self.machines.iter().filter(|other| other.node != holder);
            if others.any(|other| self.has_second_copy(other.node, receipt)) {
                return Some(FORWARDED_ELSEWHERE);
            }
            // The checkout runs here, but may be about to move to another node.
            return self.is_too_slow(3, 0).then_some(NETWORK_TOO_SLOW);
        }
        let is_reachable = holder_machine.is_some_and(|holder_machine| {
            let here = NetworkPeer::Machine(machine);
            let there = NetworkPeer::Machine(holder_machine);
            self.unready_reason_since(holder_machine, from).is_none()
                && !self.must_stay_at(holder_machine, machine, receipt, from)
                && self.partitions.partitioned_until(here, there) < from
        });
        if is_reachable && !self.is_too_slow(5, ARRIVAL_DELAY) {
            return None;
        }
        if is_reachable || self.is_too_slow(3, HAND_OVER_TIMEOUT) {
            return Some(NETWORK_TOO_SLOW);
        }
        if self.has_moved_away(machine, receipt) {
            return Some(FORWARDED_ELSEWHERE);
        }
        if self.can_substitute(machine, receipt) {
            if has_time && self.needs_to_borrow(machine, receipt) {
                return Some(TOO_EARLY_TO_BORROW);
            }
            if has_time && self.was_busy(machine, receipt, from) {
                return Some(WAITS_FOR_OWN_UNITS);
            }
            return (self.freed_at >= from).then_some(JUST_FREED);
        }
        Some("its node lived, could not be reached, and no unit was free")
    }

    /// While a renewal waits at a node, notes the pools of which it uses more than half of an equal share.
    pub(crate) fn record_busy_pools(&mut self, process: ProcessIndex) {
        let state = &mut self.processes[process];
        if state.requests.values().all(|request| request.receipt.is_empty()) {
            return;
        }
        let ledger = &state.replica.ledger;
        let report = state.grantor.status().report;
        for (id, pool) in ledger.pools() {
            let half_share = pool.spec.entitled.get() / (2 * self.plan.machines as u64);
            if report.pool_use(*id).in_use > half_share {
                state.busy_at.insert(*id, self.now);
            }
        }
    }

    /// Whether the node was busy with a pool of this receipt during a move that lasted until `from` or
    /// later. The caps of these runs are so small that each counts as busy.
    fn was_busy(&self, machine: MachineIndex, receipt: &Receipt, from: TrueTime) -> bool {
        let Some(process) = self.machines[machine].process else { return false };
        let ledger = &self.raft.ledger;
        let is_capped = |pool: &Pool| {
            ledger.policy().permit_pool(receipt.tag.tenant, &pool.spec.feature).is_some()
        };
        receipt.lines.iter().map(|line| line.pool.whole()).any(|pool| {
            let busy_at = self.processes[process].busy_at.get(&pool);
            busy_at.is_some_and(|at| at + MOVE_TIMEOUT >= from)
                || ledger.pools().get(&pool).is_some_and(is_capped)
        })
    }

    /// Whether the node has other units for this checkout than those in its receipt. They may be those
    /// of another call by now, so the node must not renew it.
    fn has_second_copy(&self, node: NodeId, receipt: &Receipt) -> bool {
        self.raft.ledger.allocations().any(|(id, allocation)| {
            allocation.node == node
                && allocation.state == AllocationState::Live
                && !allocation.units.is_zero()
                && allocation.bound.is_some_and(|bound| bound.checkout == receipt.checkout)
                && receipt.lines.iter().all(|line| line.allocation != *id)
        })
    }

    /// Whether the checkout has run at this machine's node before, and moved on from there. Then
    /// this node must not substitute units for it, because its old receipts lead to another node.
    fn has_moved_away(&self, machine: MachineIndex, receipt: &Receipt) -> bool {
        let ledger = &self.raft.ledger;
        let node = self.machines[machine].node;
        let mut moves =
            ledger.forwarding_records().filter(|((_, checkout), _)| *checkout == receipt.checkout);
        moves.any(|((from, _), _)| {
            ledger.allocation(*from).is_some_and(|source| source.node == node)
        })
    }

    /// Whether the network is too slow for a move that needs `operations` ledger operations, one
    /// after the other, and `extra_time`. All of that must fit into [`MOVE_TIMEOUT`].
    fn is_too_slow(&self, operations: u64, extra_time: TrueTime) -> bool {
        let network = &self.plan.network;
        let write = if self.plan.has_unlimited_sets { 2 * MAX_WRITE_TIME } else { 0 };
        let operation = 2 * network.peer_delay.max + network.commit_delay.max + 10 * MS + write;
        let longest = operations * operation + extra_time + 2 * network.peer_delay.max;
        self.plan.timings.extend_for_drift(longest) > MOVE_TIMEOUT
    }

    /// The ledger's answer if this node asked to reclaim the checkout now.
    fn dry_run_reclaim(&self, node: NodeId, receipt: &Receipt) -> Option<ActionOutcome> {
        let mut ledger = self.raft.ledger.clone();
        let lease = ledger.node(node)?.lease.as_ref().filter(|lease| lease.live)?;
        let epoch = lease.epoch;
        let operation = lease.operation + 1;
        let lines = receipt.lines.iter();
        let lines = lines
            .map(|line| AllocationLine { allocation: line.allocation, units: line.units })
            .collect();
        let actions =
            vec![AllocationAction::Reclaim { checkout: receipt.checkout, lines, tag: receipt.tag }];
        match ledger.apply(&Command::Operate { node, epoch, operation, actions }) {
            CommandOutcome::Operated(mut outcomes) => outcomes.pop(),
            CommandOutcome::Done
            | CommandOutcome::Opened { .. }
            | CommandOutcome::LeaseHeld { .. }
            | CommandOutcome::LeasesRenewed(_)
            | CommandOutcome::Installed { .. }
            | CommandOutcome::Refused(_) => None,
        }
    }

    /// Whether the reserve has enough units that this node could substitute for the checkout's own.
    /// Units of all tenants count, because no call may be lost to a reservation.
    fn can_substitute(&self, machine: MachineIndex, receipt: &Receipt) -> bool {
        let pools = self.raft.ledger.pools();
        self.has_substitutes(machine, receipt, |id| u64::try_from(pools[&id].reserve).unwrap_or(0))
    }

    /// Whether the shared units and those of the checkout's tenant are too few for a substitute.
    fn needs_to_borrow(&self, machine: MachineIndex, receipt: &Receipt) -> bool {
        let ledger = &self.raft.ledger;
        !self.has_substitutes(machine, receipt, |whole| {
            let parts = ledger.reserved_parts().range(whole.parts());
            let own = parts.filter(|(_, part)| part.tenant == receipt.tag.tenant);
            own.map(|(id, _)| *id).chain([whole]).map(|id| ledger.reserve(id).get()).sum()
        })
    }

    fn has_substitutes(
        &self,
        machine: MachineIndex,
        receipt: &Receipt,
        free_in: impl Fn(PoolId) -> u64,
    ) -> bool {
        let ledger = &self.raft.ledger;
        let site = &self.machines[machine].site;
        receipt.lines.iter().all(|line| {
            let Some(pool) = ledger.pools().get(&line.pool.whole()) else { return false };
            let may_draw = |pool: &Pool| ledger.sets().check_draw(&pool.spec, site).is_ok();
            let substitutes = ledger
                .pools()
                .iter()
                .filter(|(_, other)| other.spec.feature == pool.spec.feature && may_draw(other));
            let free: u64 = substitutes.map(|(id, _)| free_in(*id)).sum();
            let same_pool =
                receipt.lines.iter().filter(|other| other.pool.whole() == line.pool.whole());
            free >= same_pool.map(|other| other.units.get()).sum()
        })
    }

    /// Records a lost call with its explanation. Reports a violation if no fault explains the loss.
    pub(crate) fn record_lost_call(
        &mut self,
        engine: EngineIndex,
        licensed: &LicensedCall,
        cause: &str,
    ) {
        self.event_counts.count("call lost");
        self.update_health();
        // A renewal that is still in flight counts as failed, too.
        let in_flight = licensed
            .rpc_id
            .and_then(|rpc_id| self.engines[engine].rpcs_in_flight.get(&rpc_id))
            .cloned();
        if let Some(rpc) = in_flight {
            let explanation = self.explain_failure(engine, &rpc).unwrap_or(UNANSWERED);
            let node = self.machines[rpc.machine].node;
            let elapsed = self.now - rpc.sent_at;
            let failure =
                FailedRenewal { response: "nothing yet".to_owned(), node, explanation, elapsed };
            if let EngineStage::Licensed(licensed) = &mut self.engines[engine].stage {
                licensed.failed_renewals.push(failure);
            }
        }
        let EngineStage::Licensed(licensed) = &self.engines[engine].stage else { return };
        let is_late = licensed.is_late;
        // The failure that took the most time explains the loss.
        let slowest = licensed.failed_renewals.iter().max_by_key(|failure| failure.elapsed);
        let explanation = match slowest {
            Some(failure) if failure.explanation != UNANSWERED => failure.explanation,
            _ if is_late => "the engine renewed late",
            _ if self.is_sdk_line(engine) && self.had_faults_at_all_nodes(engine, licensed) => {
                ALL_NODES_AVOIDED
            }
            _ => NOT_ATTEMPTED,
        };
        let attempts = licensed.failed_renewals.iter().map(|failure| {
            format!("{} from node {} ({})", failure.response, failure.node, failure.explanation)
        });
        let attempts: Vec<String> = attempts.collect();
        let at_ms = self.now / MS;
        let description =
            format!("engine {engine} at {at_ms} ms, {cause}: {}", attempts.join(", "));
        // A node's own recovery explains its failures first, so the ledger is asked once more.
        let last_obstacles = (0..self.machines.len())
            .filter_map(|machine| self.explain_move_failure(engine, machine, self.now));
        let failures = licensed.failed_renewals.iter().map(|failure| failure.explanation);
        let is_due_to_autonomy =
            failures.chain(last_obstacles).any(|obstacle| obstacle == WITHHELD_FOR_AUTONOMY);
        self.event_counts.count(&format!("call lost: {explanation}"));
        if explanation == NOT_ATTEMPTED {
            self.record_violation(format!(
                "{LOST_CALL_PREFIX}, and no fault explains why it was not renewed: {description}"
            ));
        }
        if !is_late && let Some((node, ms)) = self.find_capable_node(engine) {
            self.record_violation(format!(
                "{LOST_CALL_PREFIX}, although node {node} could have renewed it for {ms} ms: \
                 {description}"
            ));
        }
        self.lost_calls.push(LostCall { description, is_due_to_autonomy });
    }

    /// Whether a fault has hit each node, or the way to it, since the call's last successful request.
    fn had_faults_at_all_nodes(&self, engine: EngineIndex, licensed: &LicensedCall) -> bool {
        let sent_at = self.engines[engine].clock.true_time_of(licensed.sent, 0);
        (0..self.engines[engine].nodes.len())
            .all(|slot| self.usable_since(engine, slot).is_none_or(|(_, since)| since > sent_at))
    }

    /// The machine of a node that is ready, and since when no fault has kept the engine from it.
    fn usable_since(
        &self,
        engine: EngineIndex,
        slot: NodeSlot,
    ) -> Option<(MachineIndex, TrueTime)> {
        let link = self.link_owner(engine);
        let machine = self.machine_for(link, slot);
        let (ready_since, _) = self.ready_since(machine).ok()?;
        let partitioned_until = self
            .partitions
            .partitioned_until(NetworkPeer::Engine(link), NetworkPeer::Machine(machine));
        let message_fault_at = self.engines[engine].last_message_fault_at.unwrap_or(0);
        Some((machine, ready_since.max(partitioned_until).max(message_fault_at)))
    }

    /// A node that could have renewed the engine's checkout, and for how many milliseconds. `None`:
    /// no node could for so long that the engine must have tried it.
    fn find_capable_node(&self, engine: EngineIndex) -> Option<(NodeId, TrueTime)> {
        let node_count = self.engines[engine].nodes.len();
        // The engine may wait for the full timeout at each node, and then for a move at this one.
        let mut min_duration = node_count as TrueTime * (REQUEST_TIMEOUT + 100 * MS) + MOVE_TIMEOUT;
        if self.is_sdk_line(engine) {
            min_duration += SDK_SLOW_NODE_PENALTY;
        }
        (0..node_count).find_map(|slot| {
            let (machine, since) = self.usable_since(engine, slot)?;
            let since = since.max(self.lease_ended_at);
            let is_long_enough = since + min_duration <= self.now;
            let could_renew =
                is_long_enough && self.explain_move_failure(engine, machine, since).is_none();
            could_renew.then(|| (self.machines[machine].node, (self.now - since) / MS))
        })
    }
}
