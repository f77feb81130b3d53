//! Runs the script of a scenario on the testbed. One engine makes all calls. It renews each after
//! 10 s, and turns to the next node if that fails. It ignores an eviction, as if the denial were
//! lost.

use std::collections::BTreeMap;

use leasehold_client::state_machine::{NodeIndex, OutgoingRpc, RpcAnswers, RpcId, RpcItems};
use leasehold_grantor::receipt::Receipt;
use leasehold_ledger::policy::TenantRules;
use leasehold_machines::commands::first_receipt_key;
use leasehold_types::entitlement::LicenseSet;
use leasehold_wire::v1;

use crate::mutation::Mutation;
use crate::tenants::mutations::mutated_receipt;
use crate::testbed::{CompletedRpc, DriverEvent, NODES, Testbed};

pub(crate) const FEATURE: &str = "asr.tier1";
const RENEW_AFTER_MS: u64 = 10_000;
const RETRY_MS: u64 = 500;
const RPC_TIMEOUT_MS: u64 = 2_000;
/// After this time, all nodes have confirmed a change, and returned the units that it takes.
pub(crate) const SETTLE_MS: u64 = 4_000;
/// How many different requests of one client the queue for licenses has room for.
pub(crate) const QUEUE_KEYS_PER_CLIENT: u64 = 128;

pub(crate) struct ScenarioStage {
    /// A timer names the call whose renewal is due.
    pub(crate) cluster: Testbed<RpcId>,
    /// By the RPC that began them.
    calls: BTreeMap<RpcId, StageCall>,
    /// The checkouts that have no answer yet.
    requested: BTreeMap<RpcId, StageCall>,
    /// The call of each renewal in flight.
    renewals: BTreeMap<RpcId, RpcId>,
    last_rpc: RpcId,
}

#[derive(Default)]
struct StageCall {
    tenant: String,
    node: NodeIndex,
    receipt: Vec<u8>,
    renewed_ms: u64,
    valid_for_ms: u64,
}

impl ScenarioStage {
    /// Node 0 is at the site `east`, and the others are at `west`.
    pub(crate) fn new(mutation: Option<Mutation>, sets: Vec<LicenseSet>) -> Self {
        let mut cluster = Testbed::new(&["east", "west", "west"], sets);
        cluster.hooks.mutation = mutation;
        let mut stage = Self {
            cluster,
            calls: BTreeMap::new(),
            requested: BTreeMap::new(),
            renewals: BTreeMap::new(),
            last_rpc: 0,
        };
        stage.wait(SETTLE_MS);
        stage
    }

    pub(crate) fn set_policy<'a>(
        &mut self,
        tenants: impl IntoIterator<Item = (&'a str, TenantRules)>,
    ) {
        self.cluster.set_policy(tenants);
        self.wait(SETTLE_MS);
    }

    /// Sends a checkout, and does not wait for the answer.
    pub(crate) fn request(&mut self, node: NodeIndex, tenant: &str, units: u64, wait_ms: u64) {
        let has_one_queue = matches!(
            self.cluster.hooks.mutation,
            Some(Mutation::CapsShareOneQueue | Mutation::ReservationWithoutRoom)
        );
        if has_one_queue && self.unanswered() >= QUEUE_KEYS_PER_CLIENT {
            return;
        }
        self.send_checkout(node, self.checkout_item(tenant, units, wait_ms));
    }

    /// Like [`ScenarioStage::request`], for a call whose license has lapsed.
    pub(crate) fn request_replacement(&mut self, node: NodeIndex, tenant: &str, receipt: Vec<u8>) {
        let item = self.checkout_item(tenant, 1, 0);
        self.send_checkout(node, v1::CheckoutItem { replaced_receipt: receipt.into(), ..item });
    }

    /// Leaves the renewals and the check-in of the oldest call to the script.
    pub(crate) fn take_receipt(&mut self) -> Option<Vec<u8>> {
        self.calls.pop_first().map(|(_, call)| call.receipt)
    }

    fn checkout_item(&self, tenant: &str, units: u64, wait_ms: u64) -> v1::CheckoutItem {
        v1::CheckoutItem {
            request_id: u128::from(self.last_rpc + 1).to_be_bytes().to_vec().into(),
            lines: vec![v1::CheckoutLine { feature: FEATURE.to_owned(), units }],
            wait_ms,
            tenant: tenant.to_owned(),
            ..Default::default()
        }
    }

    fn send_checkout(&mut self, node: NodeIndex, item: v1::CheckoutItem) {
        let call = StageCall { tenant: item.tenant.clone(), node, ..StageCall::default() };
        let id = self.send(node, item.wait_ms, RpcItems::Checkout(vec![item]));
        self.requested.insert(id, call);
    }

    /// Tries to begin calls of one unit, one after the other. Returns how many were granted.
    pub(crate) fn begin_calls(&mut self, node: NodeIndex, tenant: &str, count: u64) -> u64 {
        let mut granted = 0;
        for _ in 0..count {
            let id = self.last_rpc + 1;
            self.request(node, tenant, 1, 0);
            while self.requested.contains_key(&id) {
                self.wait(1);
            }
            granted += u64::from(self.calls.contains_key(&id));
        }
        granted
    }

    /// Checks in the oldest calls of a tenant.
    pub(crate) fn end_calls(&mut self, tenant: &str, count: u64) {
        for _ in 0..count {
            let oldest = self.calls.extract_if(.., |_, call| call.tenant == tenant).next();
            let Some((_, call)) = oldest else { return };
            self.check_in(call.node, call.receipt);
        }
    }

    pub(crate) fn running(&self) -> u64 {
        self.calls.len() as u64
    }

    pub(crate) fn running_on_reserved_units(&self) -> u64 {
        let key = first_receipt_key();
        let receipts =
            self.calls.values().filter_map(|call| Receipt::open(&call.receipt, &key).ok());
        receipts.filter(|receipt| receipt.lines.iter().any(|line| line.pool.is_part())).count()
            as u64
    }

    pub(crate) fn unanswered(&self) -> u64 {
        self.requested.len() as u64
    }

    pub(crate) fn wait(&mut self, duration_ms: u64) {
        self.cluster.set_deadline(duration_ms);
        while let Some(event) = self.cluster.next_event() {
            match event {
                DriverEvent::Timer(call) => self.renew(call),
                DriverEvent::RpcCompleted(_, rpc) => self.on_rpc_completed(rpc),
                DriverEvent::Call(..) => unreachable!("a scenario has no license client"),
            }
        }
    }

    /// Compares what the engine has seen with what the script expects.
    pub(crate) fn require(&self, subject: &str, seen: u64, expected: u64) -> Result<(), String> {
        self.cluster.verdict()?;
        if seen == expected { Ok(()) } else { Err(format!("{subject}: {seen}, not {expected}")) }
    }

    pub(crate) fn send(&mut self, node: NodeIndex, wait_ms: u64, items: RpcItems) -> RpcId {
        self.last_rpc += 1;
        let deadline_ms = wait_ms + RPC_TIMEOUT_MS;
        self.cluster.send_rpc(0, OutgoingRpc { id: self.last_rpc, node, deadline_ms, items });
        self.last_rpc
    }

    pub(crate) fn check_in(&mut self, node: NodeIndex, receipt: Vec<u8>) {
        let item = v1::CheckinItem { receipt: receipt.into(), ..Default::default() };
        self.send(node, 0, RpcItems::Checkin(vec![item]));
    }

    fn renew(&mut self, id: RpcId) {
        let Some(call) = self.calls.get(&id) else { return };
        let age_ms = self.cluster.now_ms() - call.renewed_ms;
        if age_ms >= call.valid_for_ms {
            self.calls.remove(&id);
            return;
        }
        let node = self.cluster.machines[call.node].node;
        let receipt = mutated_receipt(self.cluster.hooks.mutation, node, &call.receipt).into();
        let item = v1::RenewItem { receipt, age_ms, ..Default::default() };
        let rpc = self.send(call.node, 0, RpcItems::Renew(vec![item]));
        self.renewals.insert(rpc, id);
    }

    fn on_rpc_completed(&mut self, rpc: CompletedRpc) {
        if let Some(call) = self.requested.remove(&rpc.id)
            && let Ok(RpcAnswers::Checkout(answers)) = &rpc.result
            && let Some(v1::checkout_answer::Answer::Granted(granted)) = &answers[0].answer
        {
            self.calls.insert(rpc.id, call);
            self.extend(rpc.id, &granted.receipt, granted.valid_for_ms);
        }
        let Some(id) = self.renewals.remove(&rpc.id) else { return };
        if let Ok(RpcAnswers::Renew(answers)) = &rpc.result
            && let Some(v1::renew_answer::Answer::Renewed(renewed)) = &answers[0].answer
        {
            self.extend(id, &renewed.receipt, renewed.valid_for_ms);
        } else if let Some(call) = self.calls.get_mut(&id) {
            let node = call.node;
            call.node = (node + 1) % NODES;
            if self.cluster.hooks.mutation == Some(Mutation::EvictionFreesAtOnce) {
                let receipt = call.receipt.clone();
                self.check_in(node, receipt);
            }
            self.cluster.set_timer(RETRY_MS, id);
        }
    }

    fn extend(&mut self, id: RpcId, new_receipt: &[u8], valid_for_ms: u64) {
        let Some(call) = self.calls.get_mut(&id) else { return };
        if !new_receipt.is_empty() {
            call.receipt = new_receipt.to_vec();
        }
        call.renewed_ms = self.cluster.now_ms();
        call.valid_for_ms = valid_for_ms;
        self.cluster.set_timer(RENEW_AFTER_MS, id);
    }
}
