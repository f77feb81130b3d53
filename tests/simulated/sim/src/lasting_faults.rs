//! Faults that stay. In these runs, only a *core* of the machines is healed at the end: a quorum, or
//! one of two data centers. The others keep their faults for good, or get one. So nothing can wait
//! for them to return. `checkers` says which calls and callers the core must serve.

use leasehold_ledger::id::NodeId;
use leasehold_machines::clock::{MS, TrueTime};

use crate::engine::EngineStage;
use crate::event::{FinalCheckStep, MachineIndex};
use crate::fault::{FaultTarget, SimFault};
use crate::final_check::WAIT_MS;
use crate::network::NetworkPeer;
use crate::world::SimWorld;

/// Longer than any run.
const FOR_GOOD: TrueTime = TrueTime::MAX / 4;

impl SimWorld {
    /// Chooses the members that are not healed, and makes their faults permanent. Call this before the
    /// other faults end.
    pub(crate) fn leave_faults_in_place(&mut self) {
        let outsiders = self.choose_outsiders();
        for &machine in &outsiders {
            self.event_counts.count("fault left in place");
            if !self.has_fault(machine) {
                let fault = self.lasting_fault(machine, &outsiders);
                self.on_fault(&fault);
            }
            if let Some(process) = self.machines[machine].process
                && self.is_paused(process)
            {
                self.interruptions[process].paused_until = FOR_GOOD;
            }
        }
        // Engines that are cut off together with a machine stay there in half of the runs.
        let heals_engines = self.rng.chance_per_mille(500);
        let prober = NetworkPeer::Engine(self.plan.engines);
        let stays = |peer: NetworkPeer| match peer {
            NetworkPeer::Machine(machine) => outsiders.contains(&machine),
            NetworkPeer::Engine(_) => !heals_engines && !outsiders.is_empty() && peer != prober,
        };
        self.network.partitions.prolong(self.now, FOR_GOOD, |from, to| stays(from) || stays(to));
        if self.leader_machine().is_some_and(|leader| outsiders.contains(&leader)) {
            self.become_leaderless();
        }
        self.outsiders = outsiders;
    }

    /// A minority of the members, or a whole site.
    fn choose_outsiders(&mut self) -> Vec<MachineIndex> {
        let mut members = self.members();
        let may_lose_quorum = self.plan.has_unlimited_sets && !self.plan.has_one_fault_at_a_time();
        if self.plan.loses_site || (may_lose_quorum && self.rng.chance_per_mille(500)) {
            let site = self.entitlements.site(self.rng.index(2));
            self.event_counts.count("fault site lost for good");
            members.retain(|machine| self.machines[*machine].site == site);
            return members;
        }
        let minority = (members.len() - 1) / 2;
        while members.len() > minority {
            // Machines that have a fault are the last to join the core.
            let healthy = members.iter().position(|machine| !self.has_fault(*machine));
            members.remove(healthy.unwrap_or_else(|| self.rng.index(members.len())));
        }
        members
    }

    fn has_fault(&self, machine: MachineIndex) -> bool {
        self.machines[machine].process.is_none_or(|process| self.is_paused(process))
            || self.members().iter().any(|other| !self.is_connected(machine, *other))
    }

    fn lasting_fault(&mut self, machine: MachineIndex, outsiders: &[MachineIndex]) -> SimFault {
        let (victim, lasts) = (FaultTarget::Machine(machine), FOR_GOOD);
        let is_site = outsiders.len() * 2 >= self.members().len();
        match self.rng.below(5) {
            0 => SimFault::Crash { victim, downtime: lasts, is_proven: true },
            1 => SimFault::Pause { victim, lasts },
            2 if !is_site => SimFault::PartitionSite { victim, lasts },
            // A node that can still send keeps its lease for longer than the timings allow for.
            3 if !is_site && !self.plan.has_one_fault_at_a_time() => {
                SimFault::Isolate { victim, lasts, with_engines: true, is_one_way: true }
            }
            _ => {
                let group_mask = outsiders.iter().map(|machine| 1 << machine).sum();
                SimFault::Split { group_mask, lasts }
            }
        }
    }

    /// Makes the prober ask a node of the core for all units that it must have.
    pub(crate) fn request_at_core(&mut self, attempt: usize) {
        let prober = self.plan.engines;
        let mut core = self.core();
        core.retain(|machine| !self.machines[*machine].is_witness());
        let Some(first) = core.first() else { return self.finish() };
        let site = self.machines[*first].site.clone();
        let nodes = core.iter().map(|machine| &self.machines[*machine]);
        let nodes: Vec<NodeId> =
            nodes.filter(|machine| machine.site == site).map(|machine| machine.node).collect();
        let lines = self.promised_at_core(&site);
        if lines.is_empty() {
            return self.finish();
        }
        self.trace(|| format!("somebody asks the core for {lines:?}"));
        self.engines[prober].nodes = nodes;
        let item = self.probe(0, lines);
        self.start_checkout(prober, item, 0);
        self.set_engine_wake(prober);
        let step = FinalCheckStep::CheckServedAtCore { attempt };
        self.schedule_final_check(self.now + (WAIT_MS + 4_000) * MS, step);
    }

    pub(crate) fn check_served_at_core(&mut self, attempt: usize) {
        if matches!(self.engines[self.plan.engines].stage, EngineStage::Licensed(_)) {
            let has_quorum = self.raft.leader.is_some();
            let core = if has_quorum { "a quorum" } else { "a site without a quorum" };
            self.event_counts.count(&format!("callers served by {core} while faults stayed"));
        } else if attempt == 0 {
            // A call that has changed to other units, or has lapsed, keeps the old ones for a lifetime.
            let step = FinalCheckStep::RequestAtCore { attempt: 1 };
            return self.schedule_final_check(self.now + self.plan.recovery_time(), step);
        } else {
            self.record_violation("the core denies units that it must grant".to_owned());
        }
        self.finish();
    }

    /// The members that are healed.
    pub(crate) fn core(&self) -> Vec<MachineIndex> {
        self.members().into_iter().filter(|machine| !self.outsiders.contains(machine)).collect()
    }
}
