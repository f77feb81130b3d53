//! What an engine needs from its license client, and the SDK's [`ClientMachine`] as one.

use leasehold_client::state_machine::{
    CheckoutKey, CheckoutTerms, ClientMachine, ClientNotice, Router,
};

use crate::event::EngineIndex;
use crate::testbed::{CompletedRpc, NODES, SDK_TIMEOUTS, Testbed};

/// The pause after a report of failures, as in the SDK's task.
const REPORT_INTERVAL_MS: u64 = 500;

pub(crate) trait LicenseClient<Timer> {
    fn begin_call(&mut self, now_ms: u64, terms: CheckoutTerms) -> CheckoutKey;
    fn end_call(&mut self, now_ms: u64, key: CheckoutKey);
    fn on_rpc_completed(&mut self, now_ms: u64, rpc: CompletedRpc);
    /// Sends what is due, and returns what has happened to calls.
    fn poll(&mut self, cluster: &mut Testbed<Timer>) -> Vec<(CheckoutKey, CallNews)>;
    fn next_wake(&self) -> Option<u64>;
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum CallNews {
    Licensed,
    WentWithout,
    LostLicense,
    /// The call has ended, and a node has confirmed that, or the client has given up.
    CheckedIn,
}

pub(crate) struct SdkClient {
    engine: EngineIndex,
    machine: ClientMachine,
    nodes: usize,
    next_report_ms: u64,
    failed_reports: usize,
}

impl SdkClient {
    pub(crate) fn new(engine: EngineIndex, first_request_id: u128) -> Self {
        let is_near: Vec<bool> = (0..NODES).map(|node| node == engine % NODES).collect();
        Self::near(engine, &is_near, first_request_id)
    }

    /// `is_near` says for each node whether it is at the engine's site. Discovery lists no witness, so
    /// those come after these nodes.
    pub(crate) fn near(engine: EngineIndex, is_near: &[bool], first_request_id: u128) -> Self {
        let router = Router::new(is_near, SDK_TIMEOUTS.call_ms, engine as u64);
        let machine = ClientMachine::new(SDK_TIMEOUTS, router, first_request_id);
        Self { engine, machine, nodes: is_near.len(), next_report_ms: 0, failed_reports: 0 }
    }

    fn report_failures<Timer>(&mut self, cluster: &mut Testbed<Timer>) {
        let Some(report) = self.machine.failure_report(cluster.now_ms()) else { return };
        self.next_report_ms = cluster.now_ms() + REPORT_INTERVAL_MS;
        let node = (report.node + self.failed_reports) % self.nodes;
        if cluster.report_failures(self.engine, node, &report) {
            self.machine.on_failures_reported(&report);
            self.failed_reports = 0;
        } else {
            self.next_report_ms += SDK_TIMEOUTS.call_ms;
            self.failed_reports += 1;
        }
    }
}

impl<Timer> LicenseClient<Timer> for SdkClient {
    fn begin_call(&mut self, now_ms: u64, terms: CheckoutTerms) -> CheckoutKey {
        self.machine.checkout(now_ms, terms).expect("only some hundred callers wait")
    }

    fn end_call(&mut self, now_ms: u64, key: CheckoutKey) {
        self.machine.depart(now_ms, key);
    }

    fn on_rpc_completed(&mut self, now_ms: u64, rpc: CompletedRpc) {
        self.machine.on_call_ended(now_ms, rpc.id, rpc.result);
    }

    fn poll(&mut self, cluster: &mut Testbed<Timer>) -> Vec<(CheckoutKey, CallNews)> {
        self.machine.tick(cluster.now_ms());
        self.machine.take_calls().into_iter().for_each(|rpc| cluster.send_rpc(self.engine, rpc));
        self.machine.take_calls_to_abort().for_each(|id| cluster.abort_rpc(self.engine, id));
        if self.next_report_ms <= cluster.now_ms() {
            self.report_failures(cluster);
        }
        let news = self.machine.take_notices().into_iter().filter_map(|notice| match notice {
            ClientNotice::Granted { key, .. } => Some((key, CallNews::Licensed)),
            ClientNotice::Refused { key, .. } => Some((key, CallNews::WentWithout)),
            ClientNotice::Lapsed { key, denied: None, .. } => Some((key, CallNews::LostLicense)),
            ClientNotice::CheckedIn { key, .. } => Some((key, CallNews::CheckedIn)),
            ClientNotice::Extended { .. }
            | ClientNotice::Lapsed { .. }
            | ClientNotice::Ended { .. }
            | ClientNotice::Uncounted { .. } => None,
        });
        news.collect()
    }

    fn next_wake(&self) -> Option<u64> {
        let report_ms = self.machine.has_failures().then_some(self.next_report_ms);
        self.machine.next_wake().into_iter().chain(report_ms).min()
    }
}
