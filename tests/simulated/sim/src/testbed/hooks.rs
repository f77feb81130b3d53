//! What the testbed does whenever the cluster calls a state machine: it applies
//! the mutation, counts the traffic, and checks sizes and invariants.

use leasehold_grantor::Grantor;
use leasehold_ledger::command::{AllocationAction, Command};
use leasehold_ledger::id::NodeId;
use leasehold_ledger::time::Now;
use leasehold_ledger::{Catalog, Ledger, NodeView};
use leasehold_machines::{ClusterHooks, LeaderRequest, NodeRequest};
use leasehold_messages::PeerResponse;

use crate::message_mutations::map_view;
use crate::mutation::Mutation;
use crate::service::mutations as service_mutations;
use crate::tenants::mutations;

/// The largest log entry that a node accepts, and the largest answer.
const MAX_ENTRY_BYTES: usize = 3 << 20;
const MAX_RESPONSE_BYTES: usize = 4 << 20;

#[derive(Default)]
pub(crate) struct TestbedHooks {
    /// Only the mutations for tenants and of `service` have an effect.
    pub(crate) mutation: Option<Mutation>,
    pub(crate) traffic: ClusterTraffic,
    pub(crate) violations: Vec<String>,
}

/// What the nodes have sent to each other.
#[derive(Clone, Debug, Default)]
pub struct ClusterTraffic {
    /// How often a running node was asked to hand over a checkout.
    pub hand_overs: u64,
    /// The highest number of hand-overs in one second.
    pub max_hand_overs_per_second: u64,
    /// How often the ledger was asked to reclaim a checkout.
    pub reclaims: u64,
    pub commits: u64,
    pub log_bytes: usize,
    pub largest_entry_bytes: usize,
    pub largest_answer_bytes: usize,
    /// The second of the newest hand-over, and how many there were in that second.
    recent_hand_overs: (u64, u64),
}

impl ClusterHooks for TestbedHooks {
    fn run_grantor<R>(
        &mut self,
        node: NodeId,
        grantor: &mut Grantor,
        now: Now,
        work: impl FnOnce(&mut Grantor, Now) -> R,
    ) -> R {
        let result = work(grantor, now);
        if let Err(broken) = grantor.check_invariants() {
            self.violations.push(format!("node {node} is inconsistent at {now:?}: {broken}"));
        }
        result
    }

    fn on_request(
        &mut self,
        at_ms: u64,
        ledger: &Ledger,
        request: &mut NodeRequest,
        is_received: bool,
    ) {
        if is_received && request.is_hand_over() {
            self.traffic.count_hand_over(at_ms / 1_000);
        }
        if is_received
            && let NodeRequest::ToLeader(LeaderRequest::Operate { operation, .. }) = request
        {
            mutations::mutate_requests(self.mutation, ledger, &mut operation.requests);
            service_mutations::mutate_operation(self.mutation, operation);
            let is_reclaim =
                |action: &&AllocationAction| matches!(action, AllocationAction::Reclaim { .. });
            self.traffic.reclaims += operation.actions.iter().filter(is_reclaim).count() as u64;
        }
    }

    fn on_entry(&mut self, ledger: &Ledger, commands: &mut [Command]) {
        for command in commands.iter_mut() {
            mutations::mutate_command(self.mutation, ledger, command);
            service_mutations::mutate_command(self.mutation, command);
            service_mutations::mutate_suspicion(self.mutation, ledger, command);
        }
        let bytes = encoded_len(&commands);
        self.traffic.commits += 1;
        self.traffic.log_bytes += bytes;
        self.traffic.largest_entry_bytes = self.traffic.largest_entry_bytes.max(bytes);
        if bytes > MAX_ENTRY_BYTES {
            self.violations.push(format!("an entry of {bytes} bytes"));
        }
    }

    fn on_catalog(&mut self, catalog: &mut Catalog) {
        mutations::mutate_catalog(self.mutation, catalog);
        service_mutations::mutate_catalog(self.mutation, catalog);
    }

    fn on_view(&self, mut view: NodeView) -> NodeView {
        mutations::mutate_view(self.mutation, &mut view);
        service_mutations::mutate_view(self.mutation, &mut view);
        view
    }

    fn on_response(&mut self, mut response: PeerResponse) -> PeerResponse {
        service_mutations::mutate_response(self.mutation, &mut response);
        // Encoding small answers, too, would take too much time.
        if let Some(view) = response.view()
            && view.allocations.len() + view.removed.len() >= 1_000
        {
            let bytes = encoded_len(view);
            self.traffic.largest_answer_bytes = self.traffic.largest_answer_bytes.max(bytes);
            if bytes > MAX_RESPONSE_BYTES {
                self.violations.push(format!("an answer of {bytes} bytes"));
            }
        }
        map_view(response, |view| self.on_view(view))
    }
}

impl ClusterTraffic {
    fn count_hand_over(&mut self, second: u64) {
        let (last_second, count) = self.recent_hand_overs;
        let count = if last_second == second { count + 1 } else { 1 };
        self.recent_hand_overs = (second, count);
        self.hand_overs += 1;
        self.max_hand_overs_per_second = self.max_hand_overs_per_second.max(count);
    }
}

fn encoded_len(value: &impl serde::Serialize) -> usize {
    rmp_serde::to_vec_named(value).map_or(usize::MAX, |bytes| bytes.len())
}
