//! The fixture for tests of the grantor (the part of a node that grants license units to clients).
//!
//! [`GrantorFixture`] connects one grantor to a real ledger and a real allocator (the leader's
//! lease manager), with a manual clock. While it is connected, the allocator commits and responds
//! at once. Setting `is_connected` to false simulates a partition: the grantor's requests then
//! collect in `unanswered`, and a test can deliver them late.
//!
//! Each client request returns a *ticket*, by which the test looks up the response. A granted
//! checkout comes with a *receipt*, which the client (an *engine*) presents to renew or check in.
//! The *catalog* is the ledger's list of license sets, pools, timings and keys.

use std::collections::BTreeMap;

use leasehold_leader::allocator::Allocator;
use leasehold_leader::allocator::message::{AllocatorEffect, HeartbeatRequest, OpenLeaseRequest};
use leasehold_ledger::Replica;
use leasehold_ledger::id::{AllocationId, CheckoutId, ClientId, Epoch, NodeId, PoolId, RequestId};
use leasehold_ledger::testing::fixture::{self, CLUSTER, bootstrapped_ledger, process};
use leasehold_ledger::time::{Moment, Now, Timings};
use leasehold_ledger::usage::CounterValues;
use leasehold_messages::{
    Cause, Denial, DenialKind, FeatureUnits, HandOverOutcome, LedgerOperation, PeerRequest,
    ResponseTicket,
};
use leasehold_types::entitlement::{Date, LicenseSet};

use crate::message::{CheckoutItem, CheckoutLifetime, EngineUsage, GrantorEffect, GrantorResponse};
use crate::receipt::{Receipt, ReceiptKey, ReceiptLine, ReceiptLines};
use crate::{AutonomyRecord, EngineSlot, Grantor, GrantorConfig};

/// 2026-11-25, noon. The ledger of the fixture starts on this day.
const WALL_MS: i64 = 1_795_608_000_000;

// Durations for `advance`, based on the default timings.

/// Longer than the pause between two heartbeats.
pub(super) const AFTER_HEARTBEAT_MS: u64 = 1_100;
/// Longer than a lease lasts without an acknowledged heartbeat.
pub(super) const AFTER_LEASE_MS: u64 = 11_000;
/// Longer than a checkout is held without a renewal: its TTL plus clock drift, and one step of the
/// expiry check.
pub(super) const AFTER_EXPIRY_MS: u64 = 30_400;

/// The grantor of node 1, in the site east. Nodes 2 and 3 are members, in the site west.
pub(super) struct GrantorFixture {
    pub(super) grantor: Grantor,
    pub(super) replica: Replica,
    pub(super) allocator: Allocator,
    now: Now,
    /// The number of the grantor's process, and the record on its disk.
    process: u8,
    record: AutonomyRecord,
    last_ticket: ResponseTicket,
    answers: BTreeMap<ResponseTicket, GrantorResponse>,
    /// Whether the allocator receives the grantor's requests and responds to them.
    pub(super) is_connected: bool,
    /// Requests to the allocator that were sent while disconnected, and all requests to other
    /// grantors.
    pub(super) unanswered: Vec<PeerRequest>,
}

impl GrantorFixture {
    /// A grantor without a catalog and without a lease.
    pub(super) fn without_lease(sets: Vec<LicenseSet>) -> Self {
        let ledger = bootstrapped_ledger(&[(1, "east"), (2, "west"), (3, "west")], sets);
        let now = Now { steady: Moment(1_000), wall_ms: WALL_MS };
        let mut replica = Replica::default();
        replica.install(ledger, now.steady);
        let config = GrantorConfig {
            node: NodeId(1),
            site: "east".parse().unwrap(),
            max_units_per_client: None,
        };
        Self {
            grantor: Grantor::new(config),
            replica,
            allocator: Allocator::new(now),
            now,
            process: 1,
            record: AutonomyRecord::default(),
            last_ticket: 0,
            answers: BTreeMap::new(),
            is_connected: true,
            unanswered: Vec::new(),
        }
    }

    /// A grantor with a lease, whose first heartbeat was acknowledged.
    pub(super) fn with_lease(sets: Vec<LicenseSet>) -> Self {
        let mut fixture = Self::without_lease(sets);
        fixture.deliver_catalog();
        fixture.advance(20);
        assert!(fixture.grantor.status().grant_until.is_some(), "the grantor may grant units");
        fixture
    }

    /// Replaces the grantor, as after a crash. The next one reaches the leader.
    pub(super) fn restart(&mut self) {
        self.is_connected = true;
        self.restart_with(|_| {});
    }

    /// Replaces the grantor, whose disk has changed meanwhile.
    pub(super) fn restart_with(&mut self, change: impl FnOnce(&mut AutonomyRecord)) {
        change(&mut self.record);
        self.process += 1;
        self.grantor = Grantor::new(self.grantor.config.clone());
        self.grantor.load_record(self.record.clone(), process(self.process));
        self.deliver_catalog();
    }

    pub(super) fn restart_without_record(&mut self) {
        self.record = AutonomyRecord::default();
        self.restart();
    }

    /// Gives the grantor the newest catalog of the ledger.
    pub(super) fn deliver_catalog(&mut self) {
        self.grantor.on_catalog(self.now, self.replica.ledger.catalog());
        self.run_effects();
    }

    pub(super) fn now(&self) -> Now {
        self.now
    }

    pub(super) fn timings(&self) -> Timings {
        Timings::default()
    }

    /// Lets `ms` pass, and wakes the grantor whenever it asks for that.
    pub(super) fn advance(&mut self, ms: u64) {
        let end = self.now.steady + ms;
        while self.grantor.next_wake() <= end {
            let wake = self.grantor.next_wake().max(self.now.steady + 1).min(end);
            self.set_time(wake);
            self.grantor.on_tick(self.now);
            self.run_effects();
            if wake == end {
                break;
            }
        }
        self.set_time(end);
    }

    fn set_time(&mut self, steady: Moment) {
        let passed_ms = i64::try_from(steady.since(self.now.steady)).unwrap();
        self.now = Now { steady, wall_ms: self.now.wall_ms + passed_ms };
    }

    /// Moves both clocks forward by `ms` without waking the grantor, as if its process had been
    /// paused.
    pub(super) fn advance_without_tick(&mut self, ms: u64) {
        self.set_time(self.now.steady + ms);
    }

    /// Sets the wall clock forward by `ms`. The steady clock stays as it is.
    pub(super) fn jump_wall_clock(&mut self, ms: i64) {
        self.now.wall_ms += ms;
    }

    pub(super) fn next_ticket(&mut self) -> ResponseTicket {
        self.last_ticket += 1;
        self.last_ticket
    }

    pub(super) fn submit(&mut self, item: CheckoutItem) -> ResponseTicket {
        let ticket = self.next_ticket();
        self.grantor.handle_checkout(self.now, item, ticket);
        self.run_effects();
        ticket
    }

    /// Submits a checkout without a wait. `request` is its id, and `lines` are (feature, units).
    pub(super) fn checkout(&mut self, request: u64, lines: &[(&str, u64)]) -> ResponseTicket {
        self.submit(checkout_item(request, lines))
    }

    /// Requests a checkout that must be granted at once. Returns its receipt.
    pub(super) fn expect_granted(&mut self, request: u64, lines: &[(&str, u64)]) -> Vec<u8> {
        let ticket = self.checkout(request, lines);
        match self.answer(ticket) {
            Some(GrantorResponse::Granted { receipt, .. }) => receipt.clone(),
            other => panic!("request {request}: {other:?}"),
        }
    }

    /// Renews a checkout with a receipt that is `age_ms` old.
    pub(super) fn renew(&mut self, receipt: &[u8], age_ms: u64) -> ResponseTicket {
        self.renew_with(receipt, age_ms, &EngineUsage::default())
    }

    pub(super) fn renew_with(
        &mut self,
        receipt: &[u8],
        age_ms: u64,
        usage: &EngineUsage,
    ) -> ResponseTicket {
        let ticket = self.next_ticket();
        self.grantor.handle_renew(self.now, ClientId::ANYONE, receipt, age_ms, usage, ticket);
        self.run_effects();
        ticket
    }

    /// All usage of a feature that was counted so far.
    pub(super) fn counted_usage(&mut self, feature: &str) -> CounterValues {
        let usage = self.grantor.take_usage();
        self.grantor.put_back_usage(&usage);
        usage.counted.feature_total(&feature.parse().unwrap())
    }

    /// Renews a checkout, which must succeed at once. Returns the new lifetime.
    pub(super) fn expect_renewed(&mut self, receipt: &[u8]) -> CheckoutLifetime {
        let ticket = self.renew(receipt, 1);
        match self.answer(ticket) {
            Some(GrantorResponse::Renewed { lifetime, .. }) => *lifetime,
            other => panic!("not renewed: {other:?}"),
        }
    }

    pub(super) fn checkin(&mut self, receipt: &[u8]) -> ResponseTicket {
        self.checkin_with(receipt, &EngineUsage::default())
    }

    pub(super) fn checkin_with(&mut self, receipt: &[u8], usage: &EngineUsage) -> ResponseTicket {
        let ticket = self.next_ticket();
        self.grantor.handle_checkin(self.now, ClientId::ANYONE, receipt, usage, ticket);
        // A check-in can free units. Then a tick is due at once.
        if self.grantor.next_wake() <= self.now.steady {
            self.grantor.on_tick(self.now);
        }
        self.run_effects();
        ticket
    }

    /// Node `to` asks this grantor to hand over a checkout, because the engine renews there.
    pub(super) fn hand_over(&mut self, receipt: &[u8], to: u64) -> ResponseTicket {
        let ticket = self.next_ticket();
        self.grantor.handle_hand_over(self.now, receipt, NodeId(to), ticket);
        self.run_effects();
        ticket
    }

    /// Delivers another node's response to the grantor's request for a hand-over. `None` means that
    /// the node is unreachable.
    pub(super) fn answer_hand_over(
        &mut self,
        checkout: CheckoutId,
        outcome: Option<HandOverOutcome>,
    ) {
        self.grantor.on_hand_over_response(self.now, checkout, outcome);
        self.run_effects();
    }

    /// The response to a request, or `None` while the request still waits.
    pub(super) fn answer(&self, ticket: ResponseTicket) -> Option<&GrantorResponse> {
        self.answers.get(&ticket)
    }

    pub(super) fn expect_denial(&self, ticket: ResponseTicket) -> Denial {
        match self.answer(ticket) {
            Some(GrantorResponse::Denied(denial)) => denial.clone(),
            other => panic!("not denied: {other:?}"),
        }
    }

    /// Allocates units of a pool to another node, which opens a lease first if it has none.
    pub(super) fn draw_at(&mut self, node: u64, pool: PoolId, units: u64) -> AllocationId {
        let mut ledger = self.replica.ledger.clone();
        if !ledger.view(NodeId(node)).live {
            fixture::open_next_lease(&mut ledger, node, 9);
        }
        let allocation = fixture::draw_allocation(&mut ledger, node, pool, units);
        self.replica.ledger = ledger;
        allocation
    }

    /// Ends the lease of a node in the ledger, which freezes its units.
    pub(super) fn freeze(&mut self, node: u64) {
        fixture::freeze(&mut self.replica.ledger, node);
    }

    /// Heartbeats arrive again, while the operation in flight does not.
    pub(super) fn deliver_heartbeats(&mut self) {
        for _ in 0..3 {
            self.advance(AFTER_HEARTBEAT_MS);
            let is_heartbeat = |request: &&_| matches!(request, PeerRequest::Heartbeat { .. });
            let heartbeat = self.unanswered.iter().rfind(is_heartbeat).unwrap().clone();
            self.deliver_to_allocator(&heartbeat);
        }
    }

    /// Delivers an unanswered operation to the allocator late, and the response to the grantor.
    pub(super) fn deliver_operation(&mut self, operation: &LedgerOperation) {
        self.deliver_to_allocator(&PeerRequest::Operate(operation.clone()));
    }

    /// Delivers an unanswered request to the allocator late, and the response to the grantor.
    pub(super) fn deliver_to_allocator(&mut self, request: &PeerRequest) {
        self.run_allocator_request(request);
        self.run_effects();
    }

    /// Performs the grantor's effects until none is left, and checks the grantor's invariants.
    pub(super) fn run_effects(&mut self) {
        loop {
            let effects = self.grantor.take_effects();
            if effects.is_empty() {
                assert_eq!(self.grantor.check_invariants(), Ok(()));
                return;
            }
            for effect in effects {
                match effect {
                    GrantorEffect::Answer { ticket, answer } => {
                        let previous = self.answers.insert(ticket, answer);
                        assert_eq!(previous, None, "each request is answered once");
                    }
                    GrantorEffect::SendRequest(request)
                        if self.is_connected && !is_for_other_grantor(&request) =>
                    {
                        self.run_allocator_request(&request);
                    }
                    GrantorEffect::SaveRecord(record) => {
                        self.record = *record;
                        self.grantor.on_record_saved(self.now);
                    }
                    GrantorEffect::SendRequest(request) => self.unanswered.push(request),
                }
            }
        }
    }

    /// Passes a request to the allocator, and performs the allocator's effects until none is left.
    fn run_allocator_request(&mut self, request: &PeerRequest) {
        let now = self.now;
        let node = NodeId(1);
        match request {
            PeerRequest::OpenLease { after } => {
                let open = OpenLeaseRequest {
                    node,
                    process: process(self.process),
                    after: *after,
                    ended_processes: (1..self.process).map(process).collect(),
                    has_surrendered: self.grantor.has_surrendered(),
                };
                self.allocator.handle_open(now, &self.replica, open, 1);
            }
            PeerRequest::Heartbeat { epoch, seq, last_answered_seq, since, report } => {
                let heartbeat = HeartbeatRequest {
                    node,
                    epoch: *epoch,
                    seq: *seq,
                    last_answered_seq: *last_answered_seq,
                    since: *since,
                    applied: Some(self.replica.ledger.checkpoint()),
                    report: report.as_ref().clone(),
                };
                self.allocator.handle_heartbeat(now, &self.replica, heartbeat, 1);
                // Skip the 50 ms for which the allocator batches heartbeats.
                let after_batch_window = Now { steady: now.steady + 50, ..now };
                self.allocator.on_tick(after_batch_window, &self.replica);
            }
            PeerRequest::Operate(operation) => {
                self.allocator.handle_operate(&self.replica, node, operation.clone(), 1);
            }
            PeerRequest::HandOver { .. } | PeerRequest::ForwardCheckin { .. } => {
                panic!("not for the allocator: {request:?}")
            }
        }
        loop {
            let effects = self.allocator.take_effects();
            if effects.is_empty() {
                return;
            }
            for effect in effects {
                match effect {
                    AllocatorEffect::Propose { token, commands } => {
                        let outcomes = self.replica.apply(now.steady, &commands);
                        self.allocator.on_proposed(now, &self.replica, token, Some(&outcomes));
                    }
                    // No other grantor runs here, so each recall of idle units fails as
                    // unreachable.
                    AllocatorEffect::Recall { node, recalls } => {
                        let pools: Vec<PoolId> = recalls.iter().map(|recall| recall.pool).collect();
                        self.allocator.on_recall_response(node, &pools, None);
                    }
                    AllocatorEffect::Respond { response, .. } => {
                        self.grantor.on_peer_response(self.now, request.key(), response);
                    }
                }
            }
        }
    }

    /// The last unanswered operation: a numbered batch of ledger actions and requests for units.
    pub(super) fn unanswered_operation(&self) -> LedgerOperation {
        let last_operation = self.unanswered.iter().rev().find_map(|request| {
            if let PeerRequest::Operate(operation) = request {
                Some(operation.clone())
            } else {
                None
            }
        });
        last_operation.expect("an operation was sent")
    }
}

fn is_for_other_grantor(request: &PeerRequest) -> bool {
    matches!(request, PeerRequest::HandOver { .. } | PeerRequest::ForwardCheckin { .. })
}

/// A request for units of these features. `request` becomes the request id, and `request % 3` the
/// client id.
pub(super) fn checkout_item(request: u64, lines: &[(&str, u64)]) -> CheckoutItem {
    let line = |(feature, units): &(&str, u64)| FeatureUnits {
        feature: feature.parse().unwrap(),
        units: *units,
    };
    CheckoutItem {
        request: RequestId(u128::from(request).to_be_bytes()),
        client: ClientId(request % 3),
        lines: lines.iter().map(line).collect(),
        wait_ms: 0,
        engine_build: None,
        is_optional: false,
        engine: EngineSlot::default(),
        tenant: None,
    }
}

/// The same request, but the engine waits for up to `wait_ms`.
pub(super) fn with_wait(wait_ms: u64, item: CheckoutItem) -> CheckoutItem {
    CheckoutItem { wait_ms, ..item }
}

/// The same request of an engine that was built on `day`.
pub(super) fn with_engine_build(day: &str, item: CheckoutItem) -> CheckoutItem {
    CheckoutItem { engine_build: Some(day.parse::<Date>().unwrap()), ..item }
}

/// A denial that names a feature, its units in use and its entitled units.
pub(super) fn feature_denial(
    reason: DenialKind,
    feature: &str,
    in_use: u64,
    entitled: u64,
) -> Denial {
    let feature = Some(feature.parse().unwrap());
    let is_full = reason == DenialKind::Exhausted && in_use >= entitled;
    let is_too_large = reason == DenialKind::NotEntitled && entitled > 0;
    let cause = is_full.then_some(Cause::AllInUse).or(is_too_large.then_some(Cause::TooFew));
    let cause = cause.or(reason.cause());
    Denial { feature, units_in_use: in_use, units_entitled: entitled, cause, ..reason.into() }
}

/// A denial that names only the reason.
pub(super) fn plain_denial(reason: DenialKind) -> Denial {
    reason.into()
}

/// The client of all receipts that [`make_receipt`] makes.
pub(super) const CLIENT: ClientId = ClientId(77);

/// The receipt of a checkout that node `node` has granted as number `counter` of this epoch.
pub(super) fn make_receipt(
    node: u64,
    epoch: Epoch,
    counter: u64,
    lines: &[ReceiptLine],
) -> Vec<u8> {
    let checkout = CheckoutId::new(epoch, counter);
    let lines = ReceiptLines::new(lines).unwrap();
    let receipt = Receipt {
        checkout,
        node: NodeId(node),
        epoch,
        issued_ms: 5,
        client: CLIENT,
        lines,
        tag: Default::default(),
    };
    receipt.seal(&receipt_key())
}

/// The receipt that `node` issues after the checkout has moved there.
pub(super) fn receipt_after_move(
    receipt: &Receipt,
    node: NodeId,
    epoch: Epoch,
    lines: &[ReceiptLine],
) -> Vec<u8> {
    let lines = ReceiptLines::new(lines).unwrap();
    Receipt { node, epoch, lines, ..receipt.clone() }.seal(&receipt_key())
}

pub(super) fn decode_receipt(receipt: &[u8]) -> Receipt {
    Receipt::open(receipt, &receipt_key()).unwrap()
}

fn receipt_key() -> ReceiptKey {
    ReceiptKey::new(CLUSTER, &[3; 32])
}

/// All `units` of `cpa` are at another node of the fixture, and those send no heartbeats.
pub(super) fn exhausted_by_silent_node(units: u64) -> Denial {
    Denial {
        cause: Some(Cause::Frozen),
        ..feature_denial(DenialKind::Exhausted, "cpa", units, units)
    }
}
