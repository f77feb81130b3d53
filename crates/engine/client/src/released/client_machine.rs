//! The state machine with its released signatures.

use std::sync::Arc;

use super::machine_types::{
    ReleasedCheckoutTerms, ReleasedFailureReport, ReleasedOutgoingRpc, ReleasedRpcAnswers,
};
use crate::router::NodeState;
use crate::state_machine::{
    CheckoutKey, ClientMachine, ClientNotice, MachineTimeouts, NodeIndex, Router, RpcFailure,
    RpcId, Unreported,
};

/// The state of all checkouts of one client. Its driver passes events in, takes the requests and
/// notices, and sleeps until [`Self::next_wake`]. In the names of these methods, a *call* is an RPC.
#[derive(Debug)]
pub struct ReleasedMachine(ClientMachine);

impl ReleasedMachine {
    /// `first_request_id` must be random, because the ids of checkout requests count up from it.
    pub fn new(timeouts: MachineTimeouts, router: Router, first_request_id: u128) -> Self {
        let mut machine = ClientMachine::new(timeouts, router, first_request_id);
        machine.forgo_last_renewals();
        Self(machine)
    }

    /// Adds a node and returns its index. `is_same_site` says whether it is in the engine's site.
    pub fn add_node(&mut self, is_same_site: bool) -> NodeIndex {
        // These drivers expect a failover to the new node even before its first ping.
        self.0.add_node(
            is_same_site,
            if is_same_site { NodeState::Unconfirmed } else { NodeState::Up },
        )
    }

    /// Starts a checkout. Returns `None` if too many are already waiting.
    pub fn checkout(&mut self, now_ms: u64, terms: ReleasedCheckoutTerms) -> Option<CheckoutKey> {
        self.0.checkout(now_ms, terms.into())
    }

    /// Like [`Self::checkout`], for a call of this tenant.
    pub fn checkout_for(
        &mut self,
        now_ms: u64,
        tenant: String,
        terms: ReleasedCheckoutTerms,
    ) -> Option<CheckoutKey> {
        self.0.checkout_for(now_ms, tenant, terms.into())
    }

    /// Returns the counters to which the guard adds the usage of its checkout. They hold the usage
    /// that is not reported to a node yet.
    pub fn unreported(&self, key: CheckoutKey) -> Option<Arc<Unreported>> {
        self.0.unreported(key)
    }

    /// Reports that the engine has released a guard, by dropping it or checking it in. The session
    /// starts its check-in as soon as it has no RPC in flight.
    pub fn depart(&mut self, now_ms: u64, key: CheckoutKey) {
        self.0.depart(now_ms, key);
    }

    /// Does everything that is due. Call it at [`Self::next_wake`] at the latest.
    pub fn tick(&mut self, now_ms: u64) {
        self.0.tick(now_ms);
    }

    /// Returns when [`Self::tick`] has something to do next, or `None` if no timer is
    /// pending.
    pub fn next_wake(&self) -> Option<u64> {
        self.0.next_wake()
    }

    /// Takes the requests to send. Until then, further checkouts and check-ins join them. So pass
    /// in all events that are ready, and then send at once: each renewal states how long ago its
    /// license was last extended, and a delay would make that value too low.
    pub fn take_calls(&mut self) -> Vec<ReleasedOutgoingRpc> {
        self.0.take_calls().into_iter().map(Into::into).collect()
    }

    /// Takes the events for guards and observers, oldest first.
    pub fn take_notices(&mut self) -> Vec<ClientNotice> {
        self.0.take_notices()
    }

    /// Whether there are no sessions, and no canceled checkouts that may still be granted. A usage
    /// report may still be pending.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether any session is ending, that is, has a check-in that no node has acknowledged yet.
    pub fn has_endings(&self) -> bool {
        self.0.has_endings()
    }

    /// Returns how many sessions are asking, held, lapsed and ending. A request with canceled
    /// checkouts counts as asking until it ends.
    pub fn counts(&self) -> [usize; 4] {
        self.0.counts()
    }

    /// Handles the completion of an RPC: its answers, or its failure.
    pub fn on_call_ended(
        &mut self,
        now_ms: u64,
        rpc_id: RpcId,
        result: Result<ReleasedRpcAnswers, RpcFailure>,
    ) {
        self.0.on_call_ended(now_ms, rpc_id, result.map(Into::into));
    }

    /// Cancels a checkout that has no answer yet. No notice follows for `key`. If a node grants it
    /// anyway, the machine checks the license in.
    pub fn cancel(&mut self, key: CheckoutKey) {
        self.0.cancel(key);
    }

    /// Takes the RPCs that the driver should abort. It reports each of them as failed, unless its
    /// answer has arrived already.
    pub fn take_calls_to_abort(&mut self) -> impl Iterator<Item = RpcId> + use<> {
        self.0.take_calls_to_abort()
    }

    /// Reports the pending usage now, without waiting for the next interval.
    pub fn hurry_reports(&mut self, now_ms: u64) {
        self.0.hurry_reports(now_ms);
    }

    /// Whether usage is still being reported. Returns `false` once a report has been unacknowledged
    /// for 30 s, so that a flush does not wait forever.
    pub fn is_reporting(&self, now_ms: u64) -> bool {
        self.0.is_reporting(now_ms)
    }

    #[must_use]
    pub fn has_failures(&self) -> bool {
        self.0.has_failures()
    }

    /// The next request for `Failures.ReportFailures`, if there is something to report.
    #[must_use]
    pub fn failure_report(&self, now_ms: u64) -> Option<ReleasedFailureReport> {
        self.0.failure_report(now_ms).map(Into::into)
    }

    /// Forgets the failures of a report that a node has answered.
    pub fn on_failures_reported(&mut self, report: &ReleasedFailureReport) {
        self.0.on_failures_reported(&report.into());
    }
}
