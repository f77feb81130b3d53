//! The network. It delays messages, loses and repeats them, changes their order, and can be cut in
//! one direction or both.

use std::collections::BTreeMap;

use crate::clock::{MS, SECOND, TrueTime};
use crate::event::{
    CallId, EngineEnvelope, EngineIndex, MachineIndex, ProcessIndex, SimEngineRequest,
    SimEngineResponse, SimEvent, SimPeerMessage,
};
use crate::world::SimWorld;

/// A sender or receiver of messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NetworkPeer {
    Machine(MachineIndex),
    Engine(EngineIndex),
}

/// What happened to a message. A request and its answer have one fate, the worse one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DeliveryOutcome {
    Delivered,
    Partitioned,
    Late,
    Lost,
}

/// Connections that are cut, by sender and receiver, and until when.
#[derive(Clone, Debug, Default)]
pub(crate) struct PartitionTable(BTreeMap<(NetworkPeer, NetworkPeer), TrueTime>);

impl PartitionTable {
    pub(crate) fn partition(&mut self, from: NetworkPeer, to: NetworkPeer, until: TrueTime) {
        let cut_until = self.0.entry((from, to)).or_default();
        *cut_until = (*cut_until).max(until);
    }

    pub(crate) fn is_partitioned(&self, from: NetworkPeer, to: NetworkPeer, now: TrueTime) -> bool {
        from != to && self.0.get(&(from, to)).is_some_and(|until| *until > now)
    }

    /// When the last cut between two places ended or will end, in either direction.
    pub(crate) fn partitioned_until(&self, one: NetworkPeer, other: NetworkPeer) -> TrueTime {
        let until = |ends| self.0.get(&ends).copied().unwrap_or(0);
        until((one, other)).max(until((other, one)))
    }

    pub(crate) fn heal(&mut self, now: TrueTime) {
        for until in self.0.values_mut() {
            *until = (*until).min(now);
        }
    }
}

impl SimWorld {
    pub(crate) fn send_to_process(
        &mut self,
        from: ProcessIndex,
        to: ProcessIndex,
        message: SimPeerMessage,
    ) {
        let (from, to_machine) = (self.processes[from].machine, self.processes[to].machine);
        let event = SimEvent::AtProcess { process: to, message };
        if from == to_machine {
            // Messages within a machine are never lost, but they take some time.
            let at = self.now + self.rng.below(MS);
            self.queue.push(at, event);
            return;
        }
        let delay = self.plan.network.peer_delay;
        let fate =
            self.send(NetworkPeer::Machine(from), NetworkPeer::Machine(to_machine), delay, &event);
        if fate > DeliveryOutcome::Partitioned {
            for machine in [from, to_machine] {
                self.machines[machine].health.last_message_fault_at = Some(self.now);
            }
        }
    }

    pub(crate) fn send_to_machine(
        &mut self,
        from: EngineIndex,
        to: MachineIndex,
        call: CallId,
        asked: SimEngineRequest,
    ) {
        let message = EngineEnvelope { call, request: asked };
        let event = SimEvent::AtMachine { machine: to, from, message };
        let delay = self.plan.network.engine_delay;
        let fate = self.send(NetworkPeer::Engine(from), NetworkPeer::Machine(to), delay, &event);
        self.record_delivery(from, call, fate);
    }

    pub(crate) fn send_to_engine(
        &mut self,
        from: MachineIndex,
        to: EngineIndex,
        call: CallId,
        reply: SimEngineResponse,
    ) {
        let event = SimEvent::AtEngine { engine: to, call, reply };
        let delay = self.plan.network.engine_delay;
        let fate = self.send(NetworkPeer::Machine(from), NetworkPeer::Engine(to), delay, &event);
        self.record_delivery(to, call, fate);
    }

    fn record_delivery(&mut self, engine: EngineIndex, call: CallId, fate: DeliveryOutcome) {
        if fate > DeliveryOutcome::Partitioned {
            self.engines[engine].last_message_fault_at = Some(self.now);
        }
        if let Some(call) = self.engines[engine].calls.get_mut(&call) {
            call.delivery = call.delivery.max(fate);
        }
    }

    fn send(
        &mut self,
        from: NetworkPeer,
        to: NetworkPeer,
        delay: (TrueTime, TrueTime),
        event: &SimEvent,
    ) -> DeliveryOutcome {
        if self.partitions.is_partitioned(from, to, self.now) {
            self.usage_counts.count("fault message cut off");
            return DeliveryOutcome::Partitioned;
        }
        let mut fate = DeliveryOutcome::Delivered;
        let copies = if self.is_healed {
            1
        } else if self.rng.chance(self.plan.network.loss_per_mille) {
            self.usage_counts.count("fault message lost");
            fate = DeliveryOutcome::Lost;
            0
        } else if self.rng.chance(self.plan.network.duplicate_per_mille) {
            self.usage_counts.count("fault message sent twice");
            2
        } else {
            1
        };
        for _ in 0..copies {
            let mut at = self.now + self.rng.between(delay.0, delay.1);
            if !self.is_healed && self.rng.chance(self.plan.network.late_per_mille) {
                self.usage_counts.count("fault message late by seconds");
                fate = DeliveryOutcome::Late;
                at += self.rng.below(12 * SECOND);
                // Delays are faults, too. When all faults are healed, delayed messages arrive at
                // once.
                at = at.min(self.plan.heal_at.max(self.now + delay.1));
            }
            let newest = self.last_arrival.entry((from, to)).or_default();
            if at < *newest {
                self.usage_counts.count("fault message overtook another");
            }
            *newest = at.max(*newest);
            self.queue.push(at, event.clone());
        }
        fate
    }
}
