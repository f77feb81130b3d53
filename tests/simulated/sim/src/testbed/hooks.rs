//! What the testbed does whenever the cluster calls a state machine: it supplies the clocks, applies
//! the mutation, counts the traffic, and checks sizes and invariants.

use leasehold_grantor::Grantor;
use leasehold_ledger::command::{AllocationAction, Command};
use leasehold_ledger::id::NodeId;
use leasehold_ledger::time::{Moment, Now};
use leasehold_ledger::{Catalog, Ledger, NodeView};
use leasehold_messages::{PeerRequest, PeerResponse};

use super::{ClusterTraffic, TestbedDriver};
use crate::clock::MS;
use crate::memory_cluster::{ClusterDriver, MachineIndex};
use crate::message_mutations::map_view;
use crate::service::tampering as service_tampering;
use crate::tenants::tampering;

/// The largest log entry that a node accepts, and the largest answer.
const MAX_ENTRY_BYTES: usize = 3 << 20;
const MAX_RESPONSE_BYTES: usize = 4 << 20;
/// A retired grantor never wants to be woken. This moment is after every run, and overflows no clock.
const NEVER: Moment = Moment(1 << 40);

impl<Timer> ClusterDriver for TestbedDriver<Timer> {
    fn leader_clock(&self, at_ms: u64) -> Now {
        self.leader_clock.now(at_ms * MS)
    }

    fn machine_clock(&self, machine: MachineIndex, at_ms: u64) -> Now {
        self.clocks[machine].now(at_ms * MS)
    }

    fn time_of(&self, machine: MachineIndex, moment: Moment) -> u64 {
        self.clocks[machine].true_time_of(moment.min(NEVER), 0).div_ceil(MS)
    }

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
        request: &mut PeerRequest,
        is_received: bool,
    ) {
        if is_received && let PeerRequest::HandOver { .. } = request {
            self.traffic.count_hand_over(at_ms / 1_000);
        }
        if is_received && let PeerRequest::Operate(operation) = request {
            tampering::mutate_requests(self.mutation, ledger, &mut operation.requests);
            service_tampering::mutate_operation(self.mutation, operation);
            let is_reclaim =
                |action: &&AllocationAction| matches!(action, AllocationAction::Reclaim { .. });
            self.traffic.reclaims += operation.actions.iter().filter(is_reclaim).count() as u64;
        }
    }

    fn on_entry(&mut self, ledger: &Ledger, commands: &mut [Command]) {
        for command in commands.iter_mut() {
            tampering::mutate_command(self.mutation, ledger, command);
            service_tampering::mutate_command(self.mutation, command);
            service_tampering::mutate_suspicion(self.mutation, ledger, command);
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
        tampering::mutate_catalog(self.mutation, catalog);
        service_tampering::mutate_catalog(self.mutation, catalog);
    }

    fn on_view(&self, mut view: NodeView) -> NodeView {
        tampering::mutate_view(self.mutation, &mut view);
        service_tampering::mutate_view(self.mutation, &mut view);
        view
    }

    fn on_response(&mut self, mut response: PeerResponse) -> PeerResponse {
        service_tampering::mutate_response(self.mutation, &mut response);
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
