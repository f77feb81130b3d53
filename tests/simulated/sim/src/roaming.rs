//! In dense seeds, independent engines change nodes without need, and aim at the worst moment for it.

use crate::engine::{EngineRpc, EngineStage, NodeSlot};
use crate::event::EngineIndex;
use crate::world::SimWorld;

impl SimWorld {
    /// Sometimes another node than `usual`, which the engine does not avoid.
    pub(crate) fn roam(&mut self, engine: EngineIndex, usual: NodeSlot) -> NodeSlot {
        let per_mille = self.plan.roaming_per_mille;
        if per_mille == 0 || self.is_healed || !self.rng.chance_per_mille(per_mille) {
            return usual;
        }
        let state = &self.engines[engine];
        let slot = self.rng.index(state.nodes.len());
        state.node_after(slot, self.engine_moment(engine))
    }

    /// Call this before a renewal's success is recorded. If the call has left a node, the engine may
    /// return just before the checkout expires there, so that it expires during the move.
    pub(crate) fn plan_return(&mut self, engine: EngineIndex, rpc: &EngineRpc) {
        let EngineStage::Licensed(call) = &self.engines[engine].stage else { return };
        if !self.plan.is_dense || call.machine == rpc.machine || self.rng.chance_per_mille(300) {
            return;
        }
        let state = &self.engines[engine];
        let slot =
            (0..state.nodes.len()).find(|slot| self.machine_for(engine, *slot) == call.machine);
        let (timings, delay) = (self.plan.timings, self.plan.network.engine_delay.max);
        let clock = &self.machines[call.machine].clock;
        let held_ms = timings.extend_for_drift(timings.checkout_ttl_ms);
        let expires_at = clock.true_time_of(clock.moment(call.renewed_at) + held_ms, 0);
        let early = delay + self.rng.below(self.plan.network.commit_delay.max);
        let planned_return = slot.zip(Some(state.clock.moment(expires_at.saturating_sub(early))));
        if let EngineStage::Licensed(call) = &mut self.engines[engine].stage {
            call.planned_return = planned_return;
        }
    }

    /// Chooses where a call is renewed next. A planned return may bring that renewal forward.
    pub(crate) fn choose_next_node(&mut self, engine: EngineIndex) {
        let EngineStage::Licensed(call) = &self.engines[engine].stage else { return };
        let node = self.roam(engine, call.node);
        let moment = self.engine_moment(engine);
        let EngineStage::Licensed(call) = &mut self.engines[engine].stage else { return };
        call.node = node;
        if let Some((node, at)) = call.planned_return.take_if(|(_, at)| *at <= call.renew_at)
            && moment < at
            && !self.is_healed
        {
            (call.node, call.renew_at) = (node, at);
            self.event_counts.count("call returned as its old checkout expired");
        }
    }
}
