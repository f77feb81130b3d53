//! The simulator's unreliable network, between nodes and between engines and nodes. It delays,
//! loses, duplicates and reorders messages, and can be partitioned in one direction or both. To
//! send a message is to schedule its arrival in the event queue.
//!
//! Each message fault is recorded, because the checks later need to know whether a fault has hit a
//! request.

use std::collections::BTreeMap;

use leasehold_machines::EngineRequest;
use leasehold_machines::clock::{MS, SECOND, TrueTime};

use crate::event::{
    EngineIndex, MachineIndex, ProcessEvent, ProcessIndex, RpcId, SimEngineResponse, SimEvent,
};
use crate::plan::DelayRange;
use crate::world::SimWorld;

/// A sender or receiver of messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NetworkPeer {
    Machine(MachineIndex),
    Engine(EngineIndex),
}

/// What happened to a message, ordered from best to worst. An RPC has the worse outcome of its
/// request and its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DeliveryOutcome {
    Delivered,
    Partitioned,
    Late,
    Lost,
}

impl DeliveryOutcome {
    fn is_late_or_lost(self) -> bool {
        matches!(self, Self::Late | Self::Lost)
    }
}

/// The state of all links.
#[derive(Debug, Default)]
pub(crate) struct SimNetwork {
    pub(crate) partitions: PartitionTable,
    /// For each sender and receiver: the latest arrival of a message so far. It shows reordering.
    pub(crate) last_arrival: BTreeMap<(NetworkPeer, NetworkPeer), TrueTime>,
}

/// For each pair of sender and receiver: until when their link is partitioned.
#[derive(Clone, Debug, Default)]
pub(crate) struct PartitionTable(BTreeMap<(NetworkPeer, NetworkPeer), TrueTime>);

impl PartitionTable {
    pub(crate) fn partition(&mut self, from: NetworkPeer, to: NetworkPeer, until: TrueTime) {
        let partitioned_until = self.0.entry((from, to)).or_default();
        *partitioned_until = (*partitioned_until).max(until);
    }

    pub(crate) fn is_partitioned(&self, from: NetworkPeer, to: NetworkPeer, now: TrueTime) -> bool {
        from != to && self.0.get(&(from, to)).is_some_and(|until| *until > now)
    }

    /// When the last partition between two peers ended or will end, in either direction.
    pub(crate) fn partitioned_until(&self, first: NetworkPeer, second: NetworkPeer) -> TrueTime {
        let until = |link| self.0.get(&link).copied().unwrap_or(0);
        until((first, second)).max(until((second, first)))
    }

    /// Ends all partitions.
    pub(crate) fn heal(&mut self, now: TrueTime) {
        self.prolong(now, now, |_, _| false);
    }

    /// Lets the present partitions of some links last until `end`, and ends all others.
    pub(crate) fn prolong(
        &mut self,
        now: TrueTime,
        end: TrueTime,
        stays: impl Fn(NetworkPeer, NetworkPeer) -> bool,
    ) {
        for ((from, to), until) in self.0.iter_mut().filter(|(_, until)| **until > now) {
            *until = if stays(*from, *to) { end } else { now };
        }
    }
}

impl SimWorld {
    pub(crate) fn send_to_process(
        &mut self,
        from: ProcessIndex,
        to: ProcessIndex,
        message: ProcessEvent,
    ) {
        let from_machine = self.processes[from].machine;
        let to_machine = self.processes[to].machine;
        let event = SimEvent::AtProcess(to, message);
        if from_machine == to_machine {
            // Messages within a machine are never lost, but they take some time.
            let at = self.now + self.rng.below(MS);
            self.queue.push(at, event);
            return;
        }
        let delay = self.plan.network.peer_delay;
        let outcome = self.send(
            NetworkPeer::Machine(from_machine),
            NetworkPeer::Machine(to_machine),
            delay,
            &event,
        );
        if outcome.is_late_or_lost() {
            for machine in [from_machine, to_machine] {
                self.health[machine].last_message_fault_at = Some(self.now);
            }
        }
    }

    pub(crate) fn send_to_machine(
        &mut self,
        from: EngineIndex,
        to: MachineIndex,
        rpc_id: RpcId,
        request: EngineRequest,
    ) {
        let event = SimEvent::AtMachine { machine: to, from, rpc_id, request };
        let delay = self.plan.network.engine_delay;
        let outcome = self.send(NetworkPeer::Engine(from), NetworkPeer::Machine(to), delay, &event);
        self.record_delivery(from, rpc_id, outcome);
    }

    pub(crate) fn send_to_engine(
        &mut self,
        from: MachineIndex,
        to: EngineIndex,
        rpc_id: RpcId,
        response: SimEngineResponse,
    ) {
        let event = SimEvent::AtEngine { engine: to, rpc_id, response };
        let delay = self.plan.network.engine_delay;
        let outcome = self.send(NetworkPeer::Machine(from), NetworkPeer::Engine(to), delay, &event);
        self.record_delivery(to, rpc_id, outcome);
    }

    /// Records what happened to the request or the response of an engine's RPC.
    pub(crate) fn record_delivery(
        &mut self,
        engine: EngineIndex,
        rpc_id: RpcId,
        outcome: DeliveryOutcome,
    ) {
        if outcome.is_late_or_lost() {
            self.engines[engine].last_message_fault_at = Some(self.now);
        }
        if let Some(rpc) = self.engines[engine].rpcs_in_flight.get_mut(&rpc_id) {
            rpc.delivery = rpc.delivery.max(outcome);
        }
    }

    /// Schedules `event`, the arrival of a message: never, once or twice.
    pub(crate) fn send(
        &mut self,
        from: NetworkPeer,
        to: NetworkPeer,
        delay: DelayRange,
        event: &SimEvent,
    ) -> DeliveryOutcome {
        if self.network.partitions.is_partitioned(from, to, self.now) {
            self.event_counts.count("fault message cut off");
            return DeliveryOutcome::Partitioned;
        }
        let mut outcome = DeliveryOutcome::Delivered;
        let copies = if self.is_healed {
            1
        } else if self.rng.chance_per_mille(self.plan.network.loss_per_mille) {
            self.event_counts.count("fault message lost");
            outcome = DeliveryOutcome::Lost;
            0
        } else if self.rng.chance_per_mille(self.plan.network.duplicate_per_mille) {
            self.event_counts.count("fault message sent twice");
            2
        } else {
            1
        };
        for _ in 0..copies {
            let mut at = self.now + self.rng.between(delay.min, delay.max);
            if !self.is_healed && self.rng.chance_per_mille(self.plan.network.late_per_mille) {
                self.event_counts.count("fault message late by seconds");
                outcome = DeliveryOutcome::Late;
                at += self.rng.below(12 * SECOND);
                // A long delay is a fault, too, so it ends when all faults are healed.
                at = at.min(self.plan.heal_at.max(self.now + delay.max));
            }
            let latest_arrival = self.network.last_arrival.entry((from, to)).or_default();
            if at < *latest_arrival {
                self.event_counts.count("fault message overtook another");
            }
            *latest_arrival = at.max(*latest_arrival);
            self.queue.push(at, event.clone());
        }
        outcome
    }
}
