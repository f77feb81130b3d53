//! The leader's side of a simulated process, and how every process applies the log. A process that
//! believes it is the leader runs an allocator, which renews the leases of nodes and allocates
//! units to them. This file starts and ticks it. It also applies committed entries to each process's
//! replica of the ledger, and checks that all replicas agree.

use leasehold_machines::clock::MS;
use leasehold_machines::{ClusterDriver, LeaderRequest, LeaderTerm};
use leasehold_messages::{HeartbeatAck, PeerResponse};

use crate::event::{ProcessEvent, ProcessIndex};
use crate::mutation::Mutation;
use crate::plan::FaultProfile;
use crate::raft::ProposalOrigin;
use crate::world::SimWorld;

impl SimWorld {
    /// The response of a process that is not the leader, or that of a mutation.
    pub(crate) fn answer_without_allocator(
        &self,
        process: ProcessIndex,
        request: &LeaderRequest,
    ) -> Option<PeerResponse> {
        self.answer_from_memory(process, request)
            .or_else(|| self.reuse_previous_epoch(request))
            .or_else(|| {
                self.raft.nodes[process].term().is_none().then_some(PeerResponse::NoResponse)
            })
    }

    pub(crate) fn tick_allocator(&mut self, process: ProcessIndex) {
        let now = self.clock_of(process);
        let state = &mut self.raft.nodes[process];
        if let Some(leader_state) = &mut state.leader_state {
            leader_state.allocator.on_tick(now, &state.replica);
            self.mutate_after_allocator_tick(process);
        }
    }

    /// Performs the allocator's effects. Returns whether there were any.
    pub(crate) fn run_allocator(&mut self, process: ProcessIndex) -> bool {
        let Some(leader) = &mut self.raft.nodes[process].leader_state else { return false };
        let (term, effects) = (leader.term, leader.allocator.take_effects());
        let has_effects = !effects.is_empty();
        self.perform_allocator_effects(process, term, effects);
        has_effects
    }

    /// Tells the allocator of `term` the outcome of its proposal: that of the log entry `index`, or
    /// none.
    pub(crate) fn on_proposed(
        &mut self,
        process: ProcessIndex,
        term: u64,
        token: u64,
        index: Option<usize>,
    ) {
        let now = self.clock_of(process);
        let proposer = &mut self.raft.nodes[process];
        let Some(leader_state) =
            proposer.leader_state.as_mut().filter(|leader_state| leader_state.term == term)
        else {
            return;
        };
        let outcomes = index.map(|index| self.raft.log[index].outcomes.as_slice());
        leader_state.allocator.on_proposed(now, &proposer.replica, token, outcomes);
        self.run_until_idle(process);
    }

    /// Brings the replica of a process up to the first `up_to` log entries. A snapshot includes all
    /// committed entries.
    pub(crate) fn on_apply(&mut self, process: ProcessIndex, up_to: usize, by_snapshot: bool) {
        let stalled_until = self.applies_at(process);
        if stalled_until > self.now {
            let at = stalled_until.min(self.plan.heal_at.max(self.now));
            self.schedule(at, process, ProcessEvent::Apply { up_to, by_snapshot });
            return;
        }
        self.raft.nodes[process].is_apply_scheduled = false;
        if by_snapshot {
            self.install_snapshot(process);
        }
        while self.raft.nodes[process].applied < up_to {
            self.apply_next(process);
        }
        // If two ledgers differ, they stay different. So it is enough to compare them now and then.
        if self.raft.nodes[process].applied == self.raft.committed && self.rng.chance_per_mille(150)
        {
            self.check_replica(process);
        }
        self.start_allocator_if_ready(process);
        let at = self.now + self.rng.below(3 * MS);
        self.schedule(at, process, ProcessEvent::RefreshView);
        self.run_until_idle(process);
    }

    /// Checks that a process which has applied all committed entries has the same ledger as the
    /// others.
    pub(crate) fn check_replica(&mut self, process: ProcessIndex) {
        if self.raft.nodes[process].replica.ledger != self.raft.ledger {
            self.record_violation(format!(
                "the ledger of process {process} differs from its peers'"
            ));
        }
    }

    fn install_snapshot(&mut self, process: ProcessIndex) {
        let moment = self.clock_of(process).steady;
        let follower = &mut self.raft.nodes[process];
        if follower.applied >= self.raft.committed {
            return;
        }
        self.event_counts.count("snapshot installed");
        follower.applied = self.raft.committed;
        let ledger = self.raft.ledger.clone();
        let ledger = self.mutated_snapshot(ledger);
        self.raft.nodes[process].replica.install(ledger, moment);
    }

    /// Applies one entry to the replica of a process, and checks that the result equals that of the
    /// reference ledger. If the process proposed the entry, schedules the news for its allocator.
    pub(crate) fn apply_next(&mut self, process: ProcessIndex) {
        let moment = self.clock_of(process).steady;
        let state = &mut self.raft.nodes[process];
        let index = state.applied;
        let Some(entry) = self.raft.log.get(index) else { return };
        state.applied += 1;
        let outcomes = state.replica.apply(moment, &entry.commands);
        if outcomes != entry.outcomes {
            self.record_violation(format!("process {process} applied entry {index} differently"));
            return;
        }
        let checkpoint = state.replica.ledger.checkpoint();
        if checkpoint != entry.checkpoint {
            self.record_violation(format!(
                "process {process} has another digest after entry {index}"
            ));
            return;
        }
        let first_divergence = state.replica.divergence_detector.divergences().next();
        if let Some(divergence) = first_divergence {
            let node = divergence.node;
            let version = divergence.version;
            self.record_violation(format!(
                "process {process} reports node {node} as diverged at version {version}, but it \
                 is not"
            ));
            return;
        }
        let Some(ProposalOrigin { process: proposer, term, token }) = entry.origin else { return };
        if proposer != process {
            return;
        }
        // Sometimes the allocator does not learn the outcome of its proposal.
        if self.plan.profile != FaultProfile::SingleFault
            && !self.is_healed
            && self.rng.chance_per_mille(10)
        {
            self.event_counts.count("fault commit whose answer was lost");
            for health in &mut self.health {
                health.last_message_fault_at = Some(self.cluster.now);
            }
            return;
        }
        let at = self.now + self.rng.below(MS);
        self.schedule(at, process, ProcessEvent::Proposed { term, token, index: Some(index) });
    }

    /// An allocator starts once everything before its leader's term has been applied.
    fn start_allocator_if_ready(&mut self, process: ProcessIndex) {
        let now = self.clock_of(process);
        let state = &mut self.raft.nodes[process];
        let Some((term, ready_at)) = state.elected else { return };
        if state.applied < ready_at || state.leader_state.is_some() {
            return;
        }
        state.leader_state = Some(LeaderTerm::new(term, now));
        self.event_counts.count("allocator started");
    }

    /// Gives the grantor what has changed in its node's replica: the view of the node's
    /// allocations, and the catalog of pools, license sets and timings.
    pub(crate) fn on_refresh_view(&mut self, process: ProcessIndex) {
        let now = self.clock_of(process);
        let node = self.processes[process].node;
        let ledger = &self.raft.nodes[process].replica.ledger;
        let synced_version = self.processes[process].grantor.synced_version();
        let view = self.mutated_view(ledger.view_since(node, synced_version));
        let catalog_version = self.processes[process].grantor.catalog_version();
        let mut catalog = None;
        if ledger.catalog_version() > catalog_version {
            catalog = Some(self.mutated_catalog(ledger.catalog()));
            self.observed[process].catalog = ledger.catalog();
        }
        let is_diverged = self.raft.nodes[process].replica.divergence_detector.is_diverged(node);
        let grantor = &mut self.processes[process].grantor;
        grantor.on_ledger_compared(now, is_diverged);
        if let Some(catalog) = catalog {
            grantor.on_catalog(now, catalog);
        }
        grantor.on_view(now, &view);
        self.run_until_idle(process);
    }

    /// Under the mutation `HeartbeatsAcknowledgedFromMemory`, every process that believes it is the
    /// leader acknowledges heartbeats before they are committed.
    fn answer_from_memory(
        &self,
        process: ProcessIndex,
        request: &LeaderRequest,
    ) -> Option<PeerResponse> {
        if self.mutation != Some(Mutation::HeartbeatsAcknowledgedFromMemory) {
            return None;
        }
        self.raft.nodes[process].leader_state.as_ref()?;
        let LeaderRequest::Heartbeat(heartbeat) = request else { return None };
        let view = self.raft.nodes[process].replica.ledger.view(heartbeat.node);
        let live = view.live && view.newest_epoch == heartbeat.epoch;
        Some(PeerResponse::Heartbeat(HeartbeatAck { live, is_renewed: true, view }))
    }
}
