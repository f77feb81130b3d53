//! Finds out why a renewal failed and why a call was lost. The rule: an engine that renews in time
//! never loses a running call while a majority of nodes is alive and the units of the call can be
//! recovered.
//!
//! Each failed attempt must have an excuse: a fault in true time that explains it. For example, a
//! message was lost, the node could not grant, or no node could provide the units. A call may only
//! be lost if no node could have renewed it for long enough.

use leasehold_core::id::NodeId;
use leasehold_core::ledger::Pool;
use leasehold_core::ledger::command::{
    ActionOutcome, ActionRefusal, AllocationAction, AllocationLine, Command, CommandOutcome,
};
use leasehold_core::receipt::Receipt;

use crate::clock::{MS, SECOND, TrueTime};
use crate::engine::{EngineCall, EngineStage, LicensedCall};
use crate::event::{EngineIndex, MachineIndex};
use crate::network::{DeliveryOutcome, NetworkPeer};
use crate::plan::REQUEST_TIMEOUT;
use crate::world::SimWorld;

/// A failed attempt to renew.
#[derive(Clone, Debug)]
pub(crate) struct FailedRenewal {
    pub(crate) response: String,
    pub(crate) node: NodeId,
    pub(crate) explanation: &'static str,
    elapsed: TrueTime,
}

/// A running call that has ended.
#[derive(Clone, Debug)]
pub(crate) struct LostCall {
    pub(crate) description: String,
    /// The call's units belong to a set with an autonomy, and its node can't be reached. The node
    /// may still grant these units, so no other node may use them. Operators accept that when they
    /// configure an autonomy.
    pub(crate) is_due_to_autonomy: bool,
}

/// A grantor answers a claim within this time, whatever the result is.
const MOVE_TIMEOUT: TrueTime = SECOND;
/// How long a claim waits for a node that does not answer.
const HAND_OVER_TIMEOUT: TrueTime = 700 * MS;
/// How long units that were handed over take to arrive. They come with the next heartbeat.
const ARRIVAL_DELAY: TrueTime = 80 * MS;
/// How long nodes take to learn that a lease has ended.
const PROPAGATION_DELAY: TrueTime = 300 * MS;
/// The beginning of the violation for a single running call that was lost without an excuse.
pub(crate) const LOST_CALL_PREFIX: &str = "a running call was lost";
const NOT_ATTEMPTED: &str = "nothing was tried";
const UNANSWERED: &str = "there was no time left for an answer";
const MOVING: &str = "the checkout was moving between nodes";
const FORWARDED_ELSEWHERE: &str = "its old receipts led from that node to another";
const NETWORK_TOO_SLOW: &str = "the network was slower than a claim allows";
const WITHHELD_FOR_AUTONOMY: &str =
    "its node may lend alone for as long as its autonomy, and no unit was free";
const WITHHELD: &str = "a node that nobody could ask might lend its units, and no unit was free";

impl SimWorld {
    /// Records a failed renewal, and checks that a fault explains it.
    pub(crate) fn check_failed_renewal(
        &mut self,
        engine: EngineIndex,
        ended: &EngineCall,
        said: &str,
    ) {
        self.update_health();
        let excuse = self.explain_failure(engine, ended);
        let node = self.machines[ended.machine].node;
        if excuse.is_none() {
            let took_ms = (self.now - ended.sent_at) / MS;
            self.record_violation(format!(
                "engine {engine} was not renewed by node {node}: {said} after {took_ms} ms, and \
                 nothing stood in the way"
            ));
        }
        let excuse = excuse.unwrap_or("none");
        self.usage_counts.count(&format!("renewal failed: {excuse}"));
        let took = self.now - ended.sent_at;
        if let EngineStage::Licensed(held) = &mut self.engines[engine].stage {
            held.failed_renewals.push(FailedRenewal {
                response: said.to_owned(),
                node,
                explanation: excuse,
                elapsed: took,
            });
        }
    }

    fn explain_failure(&self, engine: EngineIndex, ended: &EngineCall) -> Option<&'static str> {
        if ended.is_forged {
            return Some("the engine showed a forged receipt");
        }
        match ended.delivery {
            DeliveryOutcome::Lost => return Some("its message was lost"),
            DeliveryOutcome::Late => return Some("its message was late"),
            DeliveryOutcome::Partitioned => return Some("the engine was cut off from the node"),
            DeliveryOutcome::Delivered => {}
        }
        let (machine, from) = (ended.machine, ended.sent_at);
        let is_old = self.is_healed && from < self.plan.heal_at + SECOND;
        self.unready_reason_since(machine, from)
            .or_else(|| self.explain_move_failure(engine, machine, from))
            .or_else(|| is_old.then_some("messages of before the healing were still on their way"))
    }

    /// Why a healthy node could not get the units of an engine's checkout.
    fn explain_move_failure(
        &self,
        engine: EngineIndex,
        machine: MachineIndex,
        from: TrueTime,
    ) -> Option<&'static str> {
        let EngineStage::Licensed(held) = &self.engines[engine].stage else { return None };
        let receipt = self.receipt_keys.open(&held.receipt).ok()?;
        let moved_at = self.moved_at.get(&receipt.checkout).copied();
        if moved_at.is_some_and(|at| at + MOVE_TIMEOUT > from) {
            return Some(MOVING);
        }
        match self.dry_run_reclaim(self.machines[machine].node, &receipt)? {
            ActionOutcome::Done if self.lease_ended_at + PROPAGATION_DELAY > from => {
                Some("the lease of its node had just ended")
            }
            ActionOutcome::Done if self.is_too_slow(2, 0) => Some(NETWORK_TOO_SLOW),
            ActionOutcome::LiveAt { node } => {
                self.explain_hand_over_failure(node, machine, from, &receipt)
            }
            ActionOutcome::Withheld { allocations } if !self.can_substitute(machine, &receipt) => {
                let ledger = &self.raft.ledger;
                let mut withheld = allocations.iter().filter_map(|id| ledger.allocation(*id));
                let is_for_autonomy = withheld.any(|it| it.autonomy_ms > 0);
                Some(if is_for_autonomy { WITHHELD_FOR_AUTONOMY } else { WITHHELD })
            }
            ActionOutcome::Withheld { .. } if self.freed_at >= from => {
                Some("units became free while it was asked")
            }
            ActionOutcome::Withheld { .. } if self.has_moved_away(machine, &receipt) => {
                Some(FORWARDED_ELSEWHERE)
            }
            ActionOutcome::Withheld { .. } => self.is_too_slow(4, 0).then_some(NETWORK_TOO_SLOW),
            // An older receipt of the same checkout, in a late copy of a renewal, has already moved
            // these units.
            ActionOutcome::Refused(ActionRefusal::TooFewUnits)
                if !self.can_substitute(machine, &receipt) =>
            {
                Some("its units had moved with an older receipt, and no unit was free")
            }
            ActionOutcome::Done
            | ActionOutcome::Drawn { .. }
            | ActionOutcome::Merged { .. }
            | ActionOutcome::Refused(_) => None,
        }
    }

    fn explain_hand_over_failure(
        &self,
        holder: NodeId,
        machine: MachineIndex,
        from: TrueTime,
        receipt: &Receipt,
    ) -> Option<&'static str> {
        let at = self.machines.iter().rposition(|it| it.node == holder);
        if at == Some(machine) {
            // The checkout runs here, but may be about to move to another node.
            return self.is_too_slow(3, 0).then_some(NETWORK_TOO_SLOW);
        }
        let is_reached = at.is_some_and(|at| {
            let (here, there) = (NetworkPeer::Machine(machine), NetworkPeer::Machine(at));
            self.unready_reason_since(at, from).is_none()
                && self.partitions.partitioned_until(here, there) < from
        });
        if is_reached && !self.is_too_slow(5, ARRIVAL_DELAY) {
            return None;
        }
        if is_reached || self.is_too_slow(3, HAND_OVER_TIMEOUT) {
            return Some(NETWORK_TOO_SLOW);
        }
        if self.has_moved_away(machine, receipt) {
            return Some(FORWARDED_ELSEWHERE);
        }
        if self.can_substitute(machine, receipt) {
            return (self.freed_at >= from).then_some("units became free while it was asked");
        }
        Some("its node lived, could not be reached, and no unit was free")
    }

    /// Whether the checkout has run at this machine's node before, and moved on from there. Then
    /// this node must not cover it: its old receipts lead to another node.
    fn has_moved_away(&self, machine: MachineIndex, receipt: &Receipt) -> bool {
        let (ledger, node) = (&self.raft.ledger, self.machines[machine].node);
        let mut moves =
            ledger.forwarding_records().filter(|((_, checkout), _)| *checkout == receipt.checkout);
        moves.any(|((from, _), _)| ledger.allocation(*from).is_some_and(|it| it.node == node))
    }

    /// Whether the network is too slow for a claim. A claim may need several operations, one after
    /// the other, and the time `more`. All of that must fit into the time in which a grantor answers.
    fn is_too_slow(&self, operations: u64, more: TrueTime) -> bool {
        let network = &self.plan.network;
        let operation = 2 * network.peer_delay.1 + network.commit_delay.1 + 10 * MS;
        let longest = operations * operation + more + 2 * network.peer_delay.1;
        self.plan.timings.extend_for_drift(longest) > MOVE_TIMEOUT
    }

    /// The ledger's answer if this node asked to reclaim the checkout now.
    fn dry_run_reclaim(&self, node: NodeId, receipt: &Receipt) -> Option<ActionOutcome> {
        let mut ledger = self.raft.ledger.clone();
        let lease = ledger.node(node)?.lease.as_ref().filter(|lease| lease.live)?;
        let (epoch, operation) = (lease.epoch, lease.operation + 1);
        let lines = receipt.lines.iter();
        let lines =
            lines.map(|it| AllocationLine { allocation: it.allocation, units: it.units }).collect();
        let actions = vec![AllocationAction::Reclaim { checkout: receipt.checkout, lines }];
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

    /// Whether this node could cover the checkout with free units.
    fn can_substitute(&self, machine: MachineIndex, receipt: &Receipt) -> bool {
        let ledger = &self.raft.ledger;
        let site = &self.machines[machine].site;
        receipt.lines.iter().all(|line| {
            let Some(pool) = ledger.pools().get(&line.pool) else { return false };
            let may_draw = |pool: &Pool| ledger.sets().check_draw(&pool.spec, site).is_ok();
            let serving = ledger
                .pools()
                .iter()
                .filter(|(_, other)| other.spec.feature == pool.spec.feature && may_draw(other));
            let free: u64 = serving.map(|(id, _)| ledger.reserve(*id).get()).sum();
            let same = receipt.lines.iter().filter(|it| it.pool == line.pool);
            free >= same.map(|it| it.units.get()).sum()
        })
    }

    /// Records a lost call with its excuse. Reports a violation if no fault explains the loss.
    pub(crate) fn record_lost_call(
        &mut self,
        engine: EngineIndex,
        held: &LicensedCall,
        cause: &str,
    ) {
        self.usage_counts.count("call lost");
        self.update_health();
        let outstanding = held.call.and_then(|call| self.engines[engine].calls.get(&call)).cloned();
        if let Some(call) = outstanding {
            let excuse = self.explain_failure(engine, &call).unwrap_or(UNANSWERED);
            let node = self.machines[call.machine].node;
            let took = self.now - call.sent_at;
            let trouble = FailedRenewal {
                response: "nothing yet".to_owned(),
                node,
                explanation: excuse,
                elapsed: took,
            };
            if let EngineStage::Licensed(held) = &mut self.engines[engine].stage {
                held.failed_renewals.push(trouble);
            }
        }
        let EngineStage::Licensed(held) = &self.engines[engine].stage else { return };
        let excuse = held.failed_renewals.iter().max_by_key(|trouble| trouble.elapsed);
        let is_late = held.is_late;
        let untried = if is_late { "the engine renewed late" } else { NOT_ATTEMPTED };
        let excuse = excuse.map_or(untried, |trouble| trouble.explanation);
        let excuse = if excuse == UNANSWERED { untried } else { excuse };
        let tried = held
            .failed_renewals
            .iter()
            .map(|it| format!("{} from node {} ({})", it.response, it.node, it.explanation));
        let tried: Vec<String> = tried.collect();
        let at_ms = self.now / MS;
        let story = format!("engine {engine} at {at_ms} ms, {cause}: {}", tried.join(", "));
        let is_for_autonomy =
            held.failed_renewals.iter().any(|trouble| trouble.explanation == WITHHELD_FOR_AUTONOMY);
        self.usage_counts.count(&format!("call lost: {excuse}"));
        if excuse == NOT_ATTEMPTED {
            self.record_violation(format!(
                "{LOST_CALL_PREFIX}, and nothing stood in the way of a renewal: {story}"
            ));
        }
        if let Some((node, ms)) = self.find_capable_node(engine).filter(|_| !is_late) {
            self.record_violation(format!(
                "{LOST_CALL_PREFIX}, although node {node} could have renewed it for {ms} ms: {story}"
            ));
        }
        self.lost_calls.push(LostCall { description: story, is_due_to_autonomy: is_for_autonomy });
    }

    /// A node that could have renewed the engine's checkout, and for how long. `None`: no node
    /// could for long enough, so that the engine might not have asked it in time.
    fn find_capable_node(&self, engine: EngineIndex) -> Option<(NodeId, TrueTime)> {
        let nodes = self.engines[engine].nodes.len();
        // The engine may wait for the full deadline at each node, and then for a claim at this one.
        let needed = nodes as TrueTime * (REQUEST_TIMEOUT + 100 * MS) + MOVE_TIMEOUT;
        (0..nodes).find_map(|slot| {
            let machine = self.machine_for(engine, slot);
            let (fit, _) = self.ready_since(machine).ok()?;
            let cut = self
                .partitions
                .partitioned_until(NetworkPeer::Engine(engine), NetworkPeer::Machine(machine));
            let mishap = self.engines[engine].last_message_fault_at.unwrap_or(0);
            let since = fit.max(cut).max(mishap).max(self.lease_ended_at);
            let is_long = since + needed <= self.now;
            let is_possible =
                is_long && self.explain_move_failure(engine, machine, since).is_none();
            is_possible.then(|| (self.machines[machine].node, (self.now - since) / MS))
        })
    }
}
