//! Fuzz test of the grantor, the part of a node that serves checkouts to engines (the clients).
//!
//! [`GrantorFuzzer`] plays the leader, other nodes and engines, and feeds one grantor a random
//! sequence of [`GrantorStep`]s. The grantor must not panic, must answer no request twice, must
//! issue only receipts (checkout tokens) that verify, and must bill reported work or refuse it.
//!
//! A *view* is the leader's statement of the node's lease and units. The grantor ignores stale
//! views, so most steps are *steered*: the fuzzer gives them the current epoch and a newer version.

use std::collections::BTreeSet;

use leasehold_grantor::message::{
    CheckoutItem, EngineUsage, FeatureWork, GrantorEffect, GrantorResponse,
};
use leasehold_grantor::receipt::{Receipt, ReceiptKey, ReceiptLine, ReceiptLines};
use leasehold_grantor::{EngineSlot, Grantor, GrantorConfig};
use leasehold_ledger::NodeView;
use leasehold_ledger::id::{CheckoutId, ClientId, Epoch, NodeId, RequestId};
use leasehold_ledger::policy::Policy;
use leasehold_ledger::testing::fixture::{CLUSTER, bootstrapped_ledger};
use leasehold_ledger::time::{Moment, Now, Timings};
use leasehold_ledger::usage::UsageCounter;
use leasehold_messages::{
    FIRST_INQUIRY_NUMBER, FeatureUnits, HandOverOutcome, HeartbeatAck, LedgerOperation,
    OpenLeaseOutcome, OpenLeaseResponse, OperationResponse, PeerRequest, PeerRequestKey,
    PeerResponse, Recall,
};
use leasehold_types::entitlement::LicenseSet;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use super::arbitrary::{
    allocation, checkout, epoch, feature, hand_over, node, number, operation_response, pool,
    recall, sets, timings, units, view,
};
use super::ledger::{ledger_with_leases, with_policy};
use super::{proptest_config, tenants};

/// One input for the grantor. Where a response is an `Option`, `None` means that it was lost.
#[derive(Clone, Debug)]
enum GrantorStep {
    /// The cluster's license sets and timings change.
    Catalog(Vec<LicenseSet>, Timings),
    View(NodeView),
    /// The answer to a request for a lease. With `None`, the view in it is empty.
    Opened(Option<NodeView>),
    /// The answer to the last heartbeat: whether the lease is live, and the view.
    HeartbeatAnswered(Option<(bool, NodeView)>),
    /// The response to the grantor's last request to change its allocations.
    OperationAnswered(Option<OperationResponse>),
    /// Another node's response to the request to hand a checkout over to this one.
    HandedOver(CheckoutId, Option<HandOverOutcome>),
    Checkout(CheckoutItem),
    /// The number is the receipt's age in milliseconds.
    Renew(FuzzedReceipt, u64, EngineUsage),
    /// With usage, the check-in comes from an engine. Without, another node has forwarded it.
    Checkin(FuzzedReceipt, Option<EngineUsage>),
    /// An engine reports its work, and an overrun in milliseconds.
    Report(FuzzedReceipt, Vec<FeatureWork>, u64),
    /// The given node asks to take over the checkout of the receipt.
    HandOver(FuzzedReceipt, NodeId),
    /// The leader asks for idle units back.
    Recall(Vec<Recall>),
    /// Both clocks advance by `ms`, and the wall clock also jumps by `wall_jump_ms`.
    AdvanceTime {
        ms: u64,
        wall_jump_ms: i64,
    },
    Drain,
    Retire,
    /// The flag says whether the node's replica has diverged from those of a majority.
    LedgerCompared(bool),
}

/// A receipt that an engine or a node presents.
#[derive(Clone, Debug)]
enum FuzzedReceipt {
    Garbage(Vec<u8>),
    /// A receipt with any content, signed with the cluster's key.
    Synthetic(Receipt),
    /// A receipt that this grantor has issued.
    Issued(Index),
}

fn fuzzed_receipt() -> impl Strategy<Value = FuzzedReceipt> {
    let line = (pool(), allocation(), units().prop_filter("some units", |units| !units.is_zero()))
        .prop_map(|(pool, allocation, units)| ReceiptLine { pool, allocation, units });
    let header = (checkout(), node(), epoch(), number(), number().prop_map(ClientId));
    let synthetic = (header, vec(line, 1..=8), tenants::tag()).prop_map(
        |((checkout, node, epoch, issued_ms, client), lines, tag)| {
            let lines = ReceiptLines::new(lines).unwrap();
            FuzzedReceipt::Synthetic(Receipt {
                checkout,
                node,
                epoch,
                issued_ms,
                client,
                lines,
                tag,
            })
        },
    );
    prop_oneof![
        1 => vec(any::<u8>(), 0..260).prop_map(FuzzedReceipt::Garbage),
        3 => synthetic,
        4 => any::<Index>().prop_map(FuzzedReceipt::Issued),
    ]
}

fn checkout_item() -> impl Strategy<Value = CheckoutItem> {
    let line = (feature(), prop_oneof![4 => 1..3_u64, 1 => number()])
        .prop_map(|(feature, units)| FeatureUnits { feature, units });
    let wait_ms = prop_oneof![2 => Just(0), 1 => 0..60_000_u64, 1 => number()];
    (0..40_u8, vec(line, 0..4), wait_ms, prop::option::of(tenants::name())).prop_map(
        |(request, lines, wait_ms, tenant)| CheckoutItem {
            request: RequestId([request; 16]),
            client: ClientId(u64::from(request % 3)),
            lines,
            wait_ms,
            engine_build: None,
            is_optional: false,
            engine: EngineSlot::default(),
            tenant,
        },
    )
}

fn usage() -> impl Strategy<Value = EngineUsage> {
    (number(), number())
        .prop_map(|(overrun_ms, uncounted_ms)| EngineUsage { overrun_ms, uncounted_ms })
}

fn work() -> impl Strategy<Value = FeatureWork> {
    (feature(), number(), number(), number()).prop_map(
        |(feature, recognitions, syntheses, cpa_results)| FeatureWork {
            feature,
            recognitions,
            syntheses,
            cpa_results,
        },
    )
}

fn step() -> impl Strategy<Value = GrantorStep> {
    let ms = prop_oneof![12 => 0..2_000_u64, 4 => 0..40_000_u64, 1 => number()];
    let wall_jump_ms = prop_oneof![8 => Just(0), 1 => any::<i64>()];
    let checkouts = (checkout(), prop::option::of(hand_over()));
    prop_oneof![
        1 => (sets(), timings()).prop_map(|(sets, timings)| GrantorStep::Catalog(sets, timings)),
        4 => view().prop_map(GrantorStep::View),
        4 => prop::option::of(view()).prop_map(GrantorStep::Opened),
        6 => prop::option::of((prop::bool::weighted(0.9), view()))
            .prop_map(GrantorStep::HeartbeatAnswered),
        8 => prop::option::weighted(0.9, operation_response())
            .prop_map(GrantorStep::OperationAnswered),
        2 => checkouts.prop_map(|(checkout, answer)| GrantorStep::HandedOver(checkout, answer)),
        8 => checkout_item().prop_map(GrantorStep::Checkout),
        6 => (fuzzed_receipt(), prop_oneof![4 => 0..20_000_u64, 1 => number()], usage())
            .prop_map(|(receipt, age_ms, usage)| GrantorStep::Renew(receipt, age_ms, usage)),
        2 => (fuzzed_receipt(), prop::option::of(usage()))
            .prop_map(|(receipt, usage)| GrantorStep::Checkin(receipt, usage)),
        2 => (fuzzed_receipt(), vec(work(), 0..4), number())
            .prop_map(|(receipt, work, overrun_ms)| GrantorStep::Report(receipt, work, overrun_ms)),
        2 => (fuzzed_receipt(), node())
            .prop_map(|(receipt, to)| GrantorStep::HandOver(receipt, to)),
        1 => vec(recall(), 0..3).prop_map(GrantorStep::Recall),
        6 => (ms, wall_jump_ms)
            .prop_map(|(ms, wall_jump_ms)| GrantorStep::AdvanceTime { ms, wall_jump_ms }),
        1 => prop::sample::select(vec![
            GrantorStep::Drain,
            GrantorStep::Drain,
            GrantorStep::Retire,
            GrantorStep::LedgerCompared(true),
        ]),
    ]
}

proptest! {
    #![proptest_config(proptest_config(800))]

    #[test]
    fn no_messages_break_a_grantor(
        policy in prop::option::of(tenants::policy()),
        steps in vec((step(), prop::bool::weighted(0.8)), 1..100),
    ) {
        let mut fuzzer = GrantorFuzzer::new(policy);
        for (step, is_steered) in steps {
            fuzzer.apply_step(step, is_steered);
            fuzzer.check_effects();
        }
    }
}

/// The grantor under test, and what the fuzzer needs to play its peers.
struct GrantorFuzzer {
    grantor: Grantor,
    now: Now,
    key: ReceiptKey,
    catalog_version: u64,
    /// The version of the last steered view.
    version: u64,
    last_epoch: u64,
    /// The number of the last operation that the fuzzer has reported as applied.
    applied_operation: u64,
    /// The last operation that the grantor has sent.
    last_operation: Option<LedgerOperation>,
    /// The epoch and the number of the grantor's last heartbeat.
    last_heartbeat: Option<(Epoch, u64)>,
    /// The receipts that the grantor has issued.
    issued_receipts: Vec<Vec<u8>>,
    last_ticket: u64,
    /// The tickets (correlation ids) of the requests that the grantor has not answered yet.
    unanswered_tickets: BTreeSet<u64>,
}

impl GrantorFuzzer {
    fn new(policy: Option<Policy>) -> Self {
        let config = GrantorConfig {
            node: NodeId(1),
            site: "east".parse().unwrap(),
            max_units_per_client: None,
        };
        let mut grantor = Grantor::new(config);
        let now = Now { steady: Moment(1_000), wall_ms: 1_795_608_000_000 };
        let catalog = with_policy(ledger_with_leases(), policy).catalog();
        let key = ReceiptKey::new(CLUSTER, &catalog.receipt_keys[0]);
        let catalog_version = catalog.version;
        grantor.on_catalog(now, catalog);
        Self {
            grantor,
            now,
            key,
            catalog_version,
            version: 1,
            last_epoch: 0,
            applied_operation: 0,
            last_operation: None,
            last_heartbeat: None,
            issued_receipts: Vec::new(),
            last_ticket: 0,
            unanswered_tickets: BTreeSet::new(),
        }
    }

    /// If `is_steered`, makes the view the newest one of the grantor's current lease.
    fn steer_view(&mut self, view: NodeView, is_steered: bool) -> NodeView {
        let Some(epoch) = self.grantor.status().epoch else { return view };
        if !is_steered {
            return view;
        }
        self.version += 1;
        let version = self.version;
        let operation = self.applied_operation;
        NodeView { version, newest_epoch: epoch, live: true, operation, ..view }
    }

    fn receipt_bytes(&self, receipt: &FuzzedReceipt) -> Vec<u8> {
        match receipt {
            FuzzedReceipt::Garbage(bytes) => bytes.clone(),
            FuzzedReceipt::Synthetic(receipt) => receipt.seal(&self.key),
            FuzzedReceipt::Issued(_) if self.issued_receipts.is_empty() => Vec::new(),
            FuzzedReceipt::Issued(index) => {
                self.issued_receipts[index.index(self.issued_receipts.len())].clone()
            }
        }
    }

    fn next_ticket(&mut self) -> u64 {
        self.last_ticket += 1;
        self.unanswered_tickets.insert(self.last_ticket);
        self.last_ticket
    }

    fn apply_step(&mut self, step: GrantorStep, is_steered: bool) {
        let now = self.now;
        match step {
            GrantorStep::Catalog(sets, timings) => {
                self.catalog_version += 1;
                let mut catalog = bootstrapped_ledger(&[(1, "east")], sets).catalog();
                catalog.version = self.catalog_version;
                catalog.timings = timings;
                self.grantor.on_catalog(now, catalog);
            }
            GrantorStep::View(view) => {
                let view = self.steer_view(view, is_steered);
                self.grantor.on_view(now, &view);
            }
            GrantorStep::Opened(view) => {
                self.last_epoch += 1;
                let mut view = view.unwrap_or_default();
                if is_steered {
                    self.version += 1;
                    view = NodeView {
                        version: self.version,
                        newest_epoch: Epoch(self.last_epoch),
                        live: true,
                        operation: 0,
                        catalog_version: self.catalog_version,
                        ..view
                    };
                }
                let previous_epoch = self.grantor.status().epoch;
                let outcome = OpenLeaseOutcome::Opened(Epoch(self.last_epoch));
                self.grantor.on_peer_response(
                    now,
                    PeerRequestKey::OpenLease,
                    PeerResponse::OpenLease(OpenLeaseResponse { outcome, view }),
                );
                // Operation numbers restart with each lease.
                if self.grantor.status().epoch != previous_epoch {
                    self.applied_operation = 0;
                }
            }
            GrantorStep::HeartbeatAnswered(answer) => {
                let Some((epoch, seq)) = self.last_heartbeat else { return };
                let response = answer.map_or(PeerResponse::NoResponse, |(live, view)| {
                    let view = self.steer_view(view, is_steered);
                    PeerResponse::Heartbeat(HeartbeatAck {
                        live,
                        // An arbitrary way to leave a quarter of the heartbeats without a renewal.
                        is_renewed: !view.version.is_multiple_of(4),
                        view,
                    })
                });
                let key = PeerRequestKey::Heartbeat { epoch, seq };
                self.grantor.on_peer_response(now, key, response);
            }
            GrantorStep::OperationAnswered(answer) => self.answer_operation(answer, is_steered),
            other @ (GrantorStep::HandedOver(..)
            | GrantorStep::Checkout(_)
            | GrantorStep::Renew(..)
            | GrantorStep::Checkin(..)
            | GrantorStep::Report(..)
            | GrantorStep::HandOver(..)
            | GrantorStep::Recall(_)
            | GrantorStep::AdvanceTime { .. }
            | GrantorStep::Drain
            | GrantorStep::Retire
            | GrantorStep::LedgerCompared(_)) => self.apply_other_step(other),
        }
    }

    fn answer_operation(&mut self, answer: Option<OperationResponse>, is_steered: bool) {
        let Some(operation) = self.last_operation.clone() else { return };
        let is_applied = matches!(answer, Some(OperationResponse::Applied { .. }));
        // An inquiry changes nothing, so it does not advance the operation number.
        if is_applied && operation.number < FIRST_INQUIRY_NUMBER {
            self.applied_operation = operation.number;
        }
        let answer = answer.map(|answer| match answer {
            OperationResponse::Applied { outcomes, results, view } => {
                let view = self.steer_view(view, is_steered);
                OperationResponse::Applied { outcomes, results, view }
            }
            OperationResponse::InquiryAnswered { results, view } => {
                OperationResponse::InquiryAnswered {
                    results,
                    view: self.steer_view(view, is_steered),
                }
            }
            OperationResponse::Refused { view } => OperationResponse::Refused { view },
        });
        let request_key =
            PeerRequestKey::Operate { epoch: operation.epoch, number: operation.number };
        self.grantor.on_peer_response(
            self.now,
            request_key,
            answer.map_or(PeerResponse::NoResponse, PeerResponse::Operated),
        );
    }

    /// Applies a step that has no view to steer.
    fn apply_other_step(&mut self, step: GrantorStep) {
        let now = self.now;
        match step {
            GrantorStep::HandedOver(checkout, answer) => {
                let response = answer.map_or(PeerResponse::NoResponse, PeerResponse::HandOver);
                self.grantor.on_peer_response(now, PeerRequestKey::HandOver(checkout), response);
            }
            GrantorStep::Checkout(item) => {
                let ticket = self.next_ticket();
                self.grantor.handle_checkout(now, item, ticket);
            }
            GrantorStep::Renew(receipt, age_ms, usage) => {
                let receipt = self.receipt_bytes(&receipt);
                let ticket = self.next_ticket();
                self.grantor.handle_renew(now, ClientId::ANYONE, &receipt, age_ms, &usage, ticket);
            }
            GrantorStep::Checkin(receipt, usage) => {
                let receipt = self.receipt_bytes(&receipt);
                let ticket = self.next_ticket();
                match usage {
                    Some(usage) => {
                        self.grantor.handle_checkin(now, ClientId::ANYONE, &receipt, &usage, ticket)
                    }
                    None => self.grantor.handle_forwarded_checkin(now, &receipt, ticket),
                }
            }
            GrantorStep::Report(receipt, work, overrun_ms) => {
                self.report(&receipt, &work, overrun_ms)
            }
            GrantorStep::HandOver(receipt, to) => {
                let receipt = self.receipt_bytes(&receipt);
                let ticket = self.next_ticket();
                self.grantor.handle_hand_over(now, &receipt, to, ticket);
            }
            GrantorStep::Recall(pools) => {
                self.grantor.handle_recall(now, &pools);
            }
            GrantorStep::AdvanceTime { ms, wall_jump_ms } => {
                let passed_ms = i64::try_from(ms).unwrap_or(i64::MAX);
                let wall_ms = now.wall_ms.saturating_add(passed_ms).saturating_add(wall_jump_ms);
                self.now = Now { steady: now.steady + ms, wall_ms };
                self.grantor.on_tick(self.now);
            }
            GrantorStep::Drain => self.grantor.drain(now),
            GrantorStep::LedgerCompared(has_diverged) => {
                self.grantor.on_ledger_compared(now, has_diverged)
            }
            GrantorStep::Retire => {
                self.grantor.retire(now);
            }
            GrantorStep::Catalog(..)
            | GrantorStep::View(_)
            | GrantorStep::Opened(_)
            | GrantorStep::HeartbeatAnswered(_)
            | GrantorStep::OperationAnswered(_) => unreachable!("handled in `apply_step`"),
        }
    }

    /// All work counts, except that of the features which the answer names.
    fn report(&mut self, receipt: &FuzzedReceipt, work: &[FeatureWork], overrun_ms: u64) {
        let receipt = self.receipt_bytes(receipt);
        let answer =
            self.grantor.attribute_usage(self.now, ClientId::ANYONE, &receipt, work, overrun_ms);
        let Ok(usage) = answer else { return };
        let known = work.iter().filter(|work| !usage.unknown_features.contains(&work.feature));
        let reported = known.map(|work| [work.recognitions, work.syntheses, work.cpa_results]);
        let counters =
            [UsageCounter::Recognitions, UsageCounter::Syntheses, UsageCounter::CpaResults];
        for (index, counter) in counters.into_iter().enumerate() {
            let sum = reported.clone().map(|counts| counts[index]).fold(0, u64::saturating_add);
            assert_eq!(usage.counted.sum().get(counter), sum, "{counter:?} of {work:?}");
        }
        // The journal collects what renewals and check-ins have counted.
        self.grantor.take_usage();
    }

    /// Checks the grantor's responses, and records its requests for later steps to answer.
    fn check_effects(&mut self) {
        for effect in self.grantor.take_effects() {
            match effect {
                GrantorEffect::Answer { ticket, answer } => {
                    assert!(
                        self.unanswered_tickets.remove(&ticket),
                        "{ticket} was answered twice: {answer:?}"
                    );
                    if let GrantorResponse::Granted { receipt, .. }
                    | GrantorResponse::Renewed { receipt: Some(receipt), .. } = answer
                    {
                        Receipt::open(&receipt, &self.key).expect("a grantor's own receipt");
                        self.issued_receipts.push(receipt);
                    }
                }
                GrantorEffect::SendRequest(PeerRequest::Heartbeat { epoch, seq, .. }) => {
                    self.last_heartbeat = Some((epoch, seq))
                }
                GrantorEffect::SendRequest(PeerRequest::Operate(operation)) => {
                    self.last_operation = Some(operation)
                }
                GrantorEffect::SendRequest(_) | GrantorEffect::SaveRecord(_) => {}
            }
        }
        // The getters must not panic either.
        let _ =
            (self.grantor.next_wake(), self.grantor.status(), self.grantor.would_grant(self.now));
    }
}
