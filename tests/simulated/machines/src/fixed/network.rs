//! The network and the Raft log of a [`FixedDelayDriver`]. A message is lost only if its receiver does not
//! run, or a link is cut.

use leasehold_grantor::message::GrantorResponse;
use leasehold_grantor::{AutonomyRecord, Grantor};
use leasehold_ledger::command::{Command, CommandOutcome};
use leasehold_ledger::id::NodeId;
use leasehold_ledger::time::{Moment, Now};
use leasehold_ledger::{NodeView, Replica};
use leasehold_messages::{PeerRequestKey, PeerResponse, ResponseTicket};

use super::{ClusterHooks, FixedDelayDriver};
use crate::clock::MS;
use crate::{
    ClusterDriver, LeaderRequest, LeaderTerm, MachineIndex, NodeRequest, NodeResponse, PeerRpc,
    ProcessIndex,
};

/// The address of the leader, which is none of the cluster's processes.
const LEADER: ProcessIndex = ProcessIndex::MAX;
/// A retired grantor never wants to be woken. This moment is after every run, and overflows no clock.
const NEVER: Moment = Moment(1 << 40);
/// How long a node waits for a response. For a hand-over, the time is shorter, because an engine
/// waits for its result.
const REQUEST_TIMEOUT_MS: u64 = 1_000;
const HAND_OVER_TIMEOUT_MS: u64 = 700;

#[derive(Clone, Copy, Default)]
pub struct ClusterDelays {
    pub message_ms: u64,
    /// A write to a disk takes as long.
    pub commit_ms: u64,
    /// How long the leader takes to notice that a recall can't reach its node.
    pub failed_recall_ms: u64,
}

/// Which other machines a machine reaches. Its links to engines are the test's matter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum MachineLink {
    #[default]
    Connected,
    /// Requests of other grantors are lost.
    OnlyToLeader,
    /// It reaches only the other machines behind the cut, and none of them leads.
    BehindCut,
    Isolated,
}

pub(super) enum ClusterEvent {
    Request(PeerRpc, NodeRequest),
    /// The response of this process.
    Response(ProcessIndex, PeerRpc, NodeResponse),
    Timeout(PeerRpc),
    /// An entry of this term, with the token of the allocator's proposal.
    Commit(u64, Option<u64>, Vec<Command>),
    /// A process has applied an entry, and its grantor reads the catalog and this view.
    Update(ProcessIndex, Option<NodeView>),
    RecordSaved(ProcessIndex, Box<AutonomyRecord>),
}

impl<Hooks: ClusterHooks> ClusterDriver for FixedDelayDriver<Hooks> {
    fn send_request(&mut self, rpc: PeerRpc, request: NodeRequest) {
        // A recall fails only if it does not arrive.
        if !matches!(request, NodeRequest::Recall(..)) {
            let timeout_ms =
                if request.is_hand_over() { HAND_OVER_TIMEOUT_MS } else { REQUEST_TIMEOUT_MS };
            self.schedule(timeout_ms, ClusterEvent::Timeout(rpc));
        }
        if self.is_link_up(rpc, matches!(request, NodeRequest::ToLeader(_))) {
            self.schedule(self.delays.message_ms, ClusterEvent::Request(rpc, request));
        }
    }

    fn send_response(&mut self, from: ProcessIndex, rpc: PeerRpc, response: NodeResponse) {
        if from == LEADER
            || (self.link_of(from) != MachineLink::Isolated && self.is_link_up(rpc, false))
        {
            self.schedule(self.delays.message_ms, ClusterEvent::Response(from, rpc, response));
        }
    }

    fn answer_engine(
        &mut self,
        from: ProcessIndex,
        ticket: ResponseTicket,
        answer: GrantorResponse,
    ) {
        self.answers.push_back((self.processes[from].machine, ticket, answer));
    }

    fn write_record(&mut self, process: ProcessIndex, record: Box<AutonomyRecord>) {
        self.schedule(self.delays.commit_ms, ClusterEvent::RecordSaved(process, record));
    }

    fn replicate(&mut self, _: ProcessIndex, term: u64, token: u64, commands: Vec<Command>) {
        self.schedule(self.delays.commit_ms, ClusterEvent::Commit(term, Some(token), commands));
    }

    fn at_allocator(&mut self, _: ProcessIndex, work: impl FnOnce(&mut LeaderTerm, Now, &Replica)) {
        let now = self.leader_now();
        if let Some(leader) = &mut self.leader {
            self.hooks.run_leader(|| work(leader, now, &self.replica));
        }
    }

    fn on_response(
        &mut self,
        process: ProcessIndex,
        _: &mut PeerRequestKey,
        response: PeerResponse,
    ) -> PeerResponse {
        let response = self.hooks.on_response(response);
        if let Some(view) = response.view() {
            self.refresh_catalog(process, view.catalog_version);
        }
        response
    }

    /// Also sets the timer of the process.
    fn at_grantor<R>(
        &mut self,
        process: ProcessIndex,
        work: impl FnOnce(&mut Grantor, Now) -> R,
    ) -> R {
        let now = self.clock_of(process);
        let state = &mut self.cluster.processes[process];
        let result = self.hooks.run_grantor(state.node, &mut state.grantor, now, work);
        let clock = &self.cluster.machines[state.machine].clock;
        let wake_at = clock.true_time_of(state.grantor.next_wake().min(NEVER), 0);
        state.wake_at = Some(wake_at.next_multiple_of(self.timer_step_ms * MS));
        result
    }
}

impl<Hooks: ClusterHooks> FixedDelayDriver<Hooks> {
    /// Appends an entry that does not come from the allocator. It is lost if there is no leader.
    pub fn propose(&mut self, commands: Vec<Command>) {
        self.schedule(self.delays.commit_ms, ClusterEvent::Commit(self.last_term, None, commands));
    }

    /// Like [`Self::propose`]. The entry is also lost if the machine does not reach the leader.
    pub fn propose_from(&mut self, index: MachineIndex, commands: Vec<Command>) {
        if self.is_connected(index) {
            self.propose(commands);
        }
    }

    /// Applies commands to the ledger at once.
    pub fn apply(&mut self, commands: &[Command]) -> Vec<CommandOutcome> {
        let catalog_version = self.replica.ledger.catalog_version();
        let outcomes = self.replica.apply(self.leader_now().steady, commands);
        self.announce_entry(catalog_version);
        outcomes
    }

    /// Sends what the state machines want to send, and collects the answers to engines.
    pub fn perform_effects(&mut self) {
        if let Some(leader) = &mut self.leader {
            let effects = leader.allocator.take_effects();
            self.perform_allocator_effects(LEADER, self.last_term, effects);
        }
        for index in 0..self.machines.len() {
            while let Some(process) = self.machines[index].process
                && let Some(effect) = self.processes[process].grantor.next_effect()
            {
                self.perform_grantor_effect(process, effect);
            }
        }
    }

    /// Returns false if no event is due.
    pub fn handle_due_event(&mut self) -> bool {
        let is_due = self.queue.next_time().is_some_and(|at| at <= self.now);
        let Some((_, event)) = is_due.then(|| self.queue.pop()).flatten() else { return false };
        match event {
            ClusterEvent::Request(rpc, request) => self.route_request(rpc, request),
            ClusterEvent::Response(from, rpc, response) => {
                if self.is_link_up(rpc, from == LEADER) {
                    self.receive_response(rpc, response);
                }
            }
            ClusterEvent::Timeout(rpc) => self.receive_response(rpc, NodeResponse::TimedOut),
            ClusterEvent::Commit(term, token, commands) => self.commit(term, token, commands),
            ClusterEvent::Update(process, view) => self.update(process, view),
            ClusterEvent::RecordSaved(process, record) => {
                if self.processes[process].is_running {
                    let machine = self.processes[process].machine;
                    self.machines[machine].record = Some(*record);
                    self.at_grantor(process, Grantor::on_record_saved);
                }
            }
        }
        true
    }

    fn link_of(&self, process: ProcessIndex) -> MachineLink {
        self.hosts[self.processes[process].machine].link
    }

    /// Whether the sender of a request has a link for it, and for its response.
    fn is_link_up(&self, rpc: PeerRpc, is_to_leader: bool) -> bool {
        rpc.sender == LEADER
            || self.is_connected(self.processes[rpc.sender].machine)
            || (self.link_of(rpc.sender) == MachineLink::BehindCut && !is_to_leader)
    }

    fn route_request(&mut self, rpc: PeerRpc, mut request: NodeRequest) {
        if let NodeRequest::ToLeader(LeaderRequest::Heartbeat(heartbeat)) = &mut request {
            heartbeat.applied = Hooks::READS_EACH_COMMIT.then(|| self.ledger().checkpoint());
        }
        let process_at = |index: MachineIndex| self.machines[index].process;
        let receiver = match request {
            NodeRequest::ToLeader(_) => self.term().map(|_| LEADER),
            NodeRequest::ToGrantor(node, _) => self.peers(rpc.sender, node).find_map(process_at),
            NodeRequest::Recall(node, _) => self.connected_machine(node).and_then(process_at),
        };
        self.hooks.on_request(
            self.now_ms(),
            &self.replica.ledger,
            &mut request,
            receiver.is_some(),
        );
        if let Some(receiver) = receiver {
            self.receive_request(receiver, rpc, request);
        } else if let NodeRequest::Recall(..) = request {
            self.schedule(self.delays.failed_recall_ms, ClusterEvent::Timeout(rpc));
        } else if let NodeRequest::ToGrantor(node, _) = request
            && self.peers(rpc.sender, node).next().is_some()
        {
            // The machine refuses the connection.
            self.receive_response(rpc, NodeResponse::TimedOut);
        }
    }

    /// The machines of `node` that are on, and on the same side of a cut as `process`.
    fn peers(&self, process: ProcessIndex, node: NodeId) -> impl Iterator<Item = MachineIndex> {
        let is_behind = self.link_of(process) == MachineLink::BehindCut;
        let side = if is_behind { MachineLink::BehindCut } else { MachineLink::Connected };
        self.machines_with(node).filter(move |index| {
            let host = &self.hosts[*index];
            host.link == side && !host.is_powered_off
        })
    }

    fn commit(&mut self, term: u64, token: Option<u64>, mut commands: Vec<Command>) {
        if self.term() != Some(term) {
            return;
        }
        self.hooks.on_entry(&self.replica.ledger, &mut commands);
        let catalog_version = self.replica.ledger.catalog_version();
        self.at_leader(|allocator, now, replica| {
            let outcomes = replica.apply(now.steady, &commands);
            if let Some(token) = token {
                allocator.on_proposed(now, replica, token, Some(&outcomes));
            }
        });
        // The leader responds before its followers learn of the commit.
        self.perform_effects();
        self.announce_entry(catalog_version);
    }

    fn announce_entry(&mut self, former_catalog_version: u64) {
        let is_unlimited = self.ledger().has_unlimited_autonomy();
        for index in 0..self.machines.len() {
            let Some(process) = self.machines[index].process else { continue };
            let (ledger, node) = (&self.replica.ledger, self.machines[index].node);
            if is_unlimited && self.is_connected(index) {
                self.hosts[index].last_applied = Some((ledger.catalog(), ledger.view(node)));
            }
            let synced_version = self.processes[process].grantor.synced_version();
            let view = (Hooks::READS_EACH_COMMIT || is_unlimited)
                .then(|| ledger.view_since(node, synced_version));
            if view.is_some() || ledger.catalog_version() > former_catalog_version {
                self.schedule(self.delays.message_ms, ClusterEvent::Update(process, view));
            }
        }
    }

    fn update(&mut self, process: ProcessIndex, view: Option<NodeView>) {
        let state = &self.processes[process];
        if !state.is_running || !self.is_connected(state.machine) {
            return;
        }
        self.refresh_catalog(process, self.ledger().catalog_version());
        if let Some(view) = view {
            let view = self.hooks.on_view(view);
            self.at_grantor(process, |grantor, now| grantor.on_view(now, &view));
        }
    }

    /// Gives a grantor the newest catalog, if its own is older than `version`.
    fn refresh_catalog(&mut self, process: ProcessIndex, version: u64) {
        let state = &self.processes[process];
        if state.is_running && state.grantor.catalog_version() < version {
            let mut catalog = self.ledger().catalog();
            self.hooks.on_catalog(&mut catalog);
            self.at_grantor(process, |grantor, now| grantor.on_catalog(now, catalog));
        }
    }

    pub(super) fn schedule(&mut self, after_ms: u64, event: ClusterEvent) {
        self.queue.push(self.now + after_ms * MS, event);
    }
}
