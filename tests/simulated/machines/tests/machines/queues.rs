//! Property tests for the fairness of the wait queues. Engines at three nodes compete for the same
//! few license units. Whatever they request, and however long their calls last, equal requests at
//! one node must be served in FIFO order, and no unit may stay idle for long while a request waits
//! for it.
//!
//! `proptest` generates a list of planned calls. `QueueHarness` plays them tick by tick on a
//! cluster in memory, and checks these rules after each tick. A unit is free either at a node's
//! *grantor*, which grants it to engines, or in the ledger's *reserve*, from which nodes draw.

use std::collections::BTreeMap;

use leasehold_grantor::message::{CheckoutItem, GrantorResponse};
use leasehold_ledger::id::{ClientId, PoolId};
use leasehold_machines::{ClusterProcess, EngineRequest};
use leasehold_messages::{DenialKind, ResponseTicket};
use proptest::collection::vec;
use proptest::prelude::*;

use crate::measured_cluster::{MeasuredCluster, checkin, checkout_item};

const NODES: u64 = 3;
const FEATURES: usize = 2;
const UNITS: u64 = 3;
const TICK_MS: u64 = 50;
/// Stands for the reserve, among the ids of nodes.
const RESERVE: u64 = 0;
/// If there have been enough units for all requests for longer than this, no request may be denied
/// or still wait. The time is 8 round trips, each of which takes a tick here, and 0.3 s.
const MAX_IDLE_MS: u64 = 300 + 8 * TICK_MS;
/// A request may overtake one at another node if that one has waited at most twice as long, plus
/// this time.
const OVERTAKE_MARGIN_MS: u64 = 2_000;

#[derive(Clone, Debug)]
struct PlannedCall {
    node: u64,
    /// One unit of each of these features.
    features: Vec<usize>,
    arrives_at: u64,
    wait_ms: u64,
    duration_ms: u64,
}

#[derive(Debug)]
enum CallStage {
    NotStarted,
    Waiting,
    Running { receipt: Vec<u8>, until: u64 },
    Ended,
}

struct QueueHarness {
    cluster: MeasuredCluster,
    now: u64,
    calls: Vec<(PlannedCall, CallStage)>,
    /// For each feature: when the requests last needed more units than there are.
    last_shortage_at: [u64; FEATURES],
    /// By feature and node (or `RESERVE`): since when a unit has been free there.
    free_since: BTreeMap<(usize, u64), u64>,
    /// Returns to the reserve in the last second: when, the pool, and the units.
    returns: Vec<(u64, PoolId, u64)>,
    /// By node: when a request there was overtaken, which means that another node served a request
    /// that had waited much less. The entry is removed when this node serves a request.
    overtaken_at: BTreeMap<u64, u64>,
}

fn mixed_calls() -> impl Strategy<Value = Vec<PlannedCall>> {
    calls(prop_oneof![
        4 => Just(vec![0]),
        1 => Just(vec![1]),
        1 => Just(vec![0, 1]),
    ])
}

fn calls(features: impl Strategy<Value = Vec<usize>>) -> impl Strategy<Value = Vec<PlannedCall>> {
    // Two of the three nodes get more requests than the third.
    let node = prop_oneof![3 => Just(1), 3 => Just(2), 1 => Just(3)];
    let wait_ms = prop_oneof![1 => Just(0), 3 => 1_000_u64..14_000];
    let call = (node, features, 0_u64..12_000, wait_ms, 100_u64..2_500);
    let call = call.prop_map(|(node, features, arrives_at, wait_ms, duration_ms)| PlannedCall {
        node,
        features,
        arrives_at,
        wait_ms,
        duration_ms,
    });
    vec(call, 1..90)
}

impl QueueHarness {
    fn new(calls: Vec<PlannedCall>) -> Self {
        let calls = calls.into_iter().map(|call| (call, CallStage::NotStarted)).collect();
        let cluster = MeasuredCluster::new(NODES, FEATURES, UNITS);
        Self {
            cluster,
            now: 0,
            calls,
            last_shortage_at: [0; FEATURES],
            free_since: BTreeMap::new(),
            returns: Vec::new(),
            overtaken_at: BTreeMap::new(),
        }
    }

    fn run(&mut self) -> Result<(), TestCaseError> {
        while self.calls.iter().any(|(_, stage)| !matches!(stage, CallStage::Ended)) {
            self.start_and_end_calls();
            self.record_free_units();
            self.record_shortage();
            self.cluster.advance(TICK_MS);
            self.now += TICK_MS;
            // A unit that was granted in this tick was not available to the other requests.
            self.record_free_units();
            self.take_answers()?;
            self.check_idle()?;
            self.check_overtaken()?;
            self.check_returns()?;
        }
        Ok(())
    }

    fn start_and_end_calls(&mut self) {
        for (ticket, (call, stage)) in (1..).zip(&mut self.calls) {
            match stage {
                CallStage::NotStarted if call.arrives_at <= self.now => {
                    let item = checkout_item(ticket, &call.features, call.wait_ms);
                    let item = CheckoutItem { client: ClientId(ticket), ..item };
                    self.cluster.send(call.node, EngineRequest::Checkout(item), ticket);
                    *stage = CallStage::Waiting;
                }
                CallStage::Running { receipt, until } if *until <= self.now => {
                    self.cluster.send(call.node, checkin(receipt), 0);
                    *stage = CallStage::Ended;
                }
                CallStage::NotStarted
                | CallStage::Waiting
                | CallStage::Running { .. }
                | CallStage::Ended => {}
            }
        }
    }

    fn record_free_units(&mut self) {
        for feature in 0..FEATURES {
            let pool = PoolId(u32::try_from(feature).unwrap());
            let at_grantor = |process: &ClusterProcess| {
                (process.node.0, process.grantor.status().report.pool_use(pool).free)
            };
            let reserve = self.cluster.ledger().reserve(pool).get();
            for (place, free) in
                self.cluster.processes.iter().map(at_grantor).chain([(RESERVE, reserve)])
            {
                if free == 0 {
                    self.free_since.remove(&(feature, place));
                } else {
                    self.free_since.entry((feature, place)).or_insert(self.now);
                }
            }
        }
    }

    fn record_shortage(&mut self) {
        for feature in 0..FEATURES {
            let needs_feature = |(call, stage): &&(PlannedCall, CallStage)| {
                matches!(stage, CallStage::Waiting | CallStage::Running { .. })
                    && call.features.contains(&feature)
            };
            if self.calls.iter().filter(needs_feature).count() as u64 > UNITS {
                self.last_shortage_at[feature] = self.now;
            }
        }
    }

    /// Whether each feature of `call` has had a free unit, and no shortage, for longer than
    /// `MAX_IDLE_MS`.
    fn had_enough_units(&self, call: &PlannedCall) -> bool {
        call.features.iter().all(|feature| {
            let places = self.free_since.range((*feature, RESERVE)..=(*feature, NODES));
            let since = places.map(|(_, since)| *since).min().unwrap_or(self.now);
            since.max(self.last_shortage_at[*feature]) + MAX_IDLE_MS < self.now
        })
    }

    /// Advances the calls that got a response, and checks that each grant and denial was fair.
    fn take_answers(&mut self) -> Result<(), TestCaseError> {
        let mut granted = Vec::new();
        let longest_waits_ms = self.longest_waits_ms();
        for index in 0..self.calls.len() {
            let Some(answer) = self.cluster.responses.remove(&(index as ResponseTicket + 1)) else {
                continue;
            };
            let call = &self.calls[index].0;
            let now = self.now;
            let stage = match answer {
                GrantorResponse::Granted { receipt, .. } => {
                    granted.push(index);
                    CallStage::Running { receipt, until: now + call.duration_ms }
                }
                GrantorResponse::Denied(denial) => {
                    // A request that does not wait is told to ask again if units are on their way.
                    let may_retry = call.wait_ms == 0 && denial.reason == DenialKind::NotReady;
                    prop_assert!(may_retry || denial.reason == DenialKind::Exhausted, "{denial:?}");
                    prop_assert!(
                        !self.had_enough_units(call),
                        "{now}: {call:?} was denied needlessly"
                    );
                    CallStage::Ended
                }
                GrantorResponse::Renewed { .. }
                | GrantorResponse::Accepted
                | GrantorResponse::HandOver(_) => {
                    unreachable!("no request asks for this")
                }
            };
            self.calls[index].1 = stage;
        }
        let all_are_equal = self.calls.iter().all(|(call, _)| call.features == [0]);
        for index in &granted {
            self.check_fifo_order(&self.calls[*index].0)?;
            if all_are_equal {
                self.record_overtaken(*index, &longest_waits_ms);
            }
        }
        for index in granted {
            self.overtaken_at.remove(&self.calls[index].0.node);
        }
        Ok(())
    }

    /// Records the nodes whose oldest request has waited much longer than all requests at the node
    /// that has just served one. Waits are compared only if all requests ask for the same feature.
    fn record_overtaken(&mut self, served: usize, longest_waits_ms: &BTreeMap<u64, u64>) {
        let serving_node_ms =
            longest_waits_ms.get(&self.calls[served].0.node).copied().unwrap_or(0);
        for (node, _) in longest_waits_ms
            .iter()
            .filter(|(_, ms)| **ms > 2 * serving_node_ms + OVERTAKE_MARGIN_MS)
        {
            self.overtaken_at.entry(*node).or_insert(self.now);
        }
    }

    /// A request that another node's request has overtaken must get its unit soon.
    fn check_overtaken(&mut self) -> Result<(), TestCaseError> {
        let longest_waits_ms = self.longest_waits_ms();
        self.overtaken_at.retain(|node, _| longest_waits_ms.contains_key(node));
        let overdue = self.overtaken_at.iter().find(|(_, at)| **at + MAX_IDLE_MS < self.now);
        prop_assert_eq!(overdue, None, "{}: a request was overtaken at (node, time)", self.now);
        Ok(())
    }

    /// By node: the longest time that a request has waited there.
    fn longest_waits_ms(&self) -> BTreeMap<u64, u64> {
        let mut longest_waits_ms = BTreeMap::new();
        for (call, _) in self.calls.iter().filter(|(_, stage)| matches!(stage, CallStage::Waiting))
        {
            let longest_ms = longest_waits_ms.entry(call.node).or_default();
            *longest_ms = (self.now - call.arrives_at).max(*longest_ms);
        }
        longest_waits_ms
    }

    /// A node serves equal requests in the order in which they came.
    fn check_fifo_order(&self, served: &PlannedCall) -> Result<(), TestCaseError> {
        let waiting = self.calls.iter().filter(|(_, stage)| matches!(stage, CallStage::Waiting));
        let is_equal =
            |call: &PlannedCall| call.node == served.node && call.features == served.features;
        for (call, _) in waiting.filter(|(call, _)| is_equal(call)) {
            let is_first = served.arrives_at <= call.arrives_at + TICK_MS;
            prop_assert!(is_first, "{}: {served:?} was served before {call:?}", self.now);
        }
        Ok(())
    }

    /// Units must not move back and forth between the nodes all the time.
    fn check_returns(&mut self) -> Result<(), TestCaseError> {
        let now = self.now;
        let returned = std::mem::take(&mut self.cluster.hooks.returned_units);
        self.returns.extend(returned.into_iter().map(|(pool, units)| (now, pool, units)));
        self.returns.retain(|(at, ..)| at + 1_000 > now);
        for pool in (0..FEATURES).map(|feature| PoolId(u32::try_from(feature).unwrap())) {
            let returns =
                self.returns.iter().filter(|(_, returned_pool, _)| *returned_pool == pool);
            let units: u64 = returns.map(|(.., units)| units).sum();
            prop_assert!(units <= 4 * UNITS, "{now}: {units} units were returned within a second");
        }
        Ok(())
    }

    /// No request may keep waiting while units for it are idle.
    fn check_idle(&self) -> Result<(), TestCaseError> {
        for (call, stage) in &self.calls {
            let is_starved = matches!(stage, CallStage::Waiting)
                && call.arrives_at + MAX_IDLE_MS < self.now
                && self.had_enough_units(call);
            prop_assert!(!is_starved, "{}: {call:?} waits although units are idle", self.now);
        }
        Ok(())
    }
}

/// The reserve has had one unit all the time, and the last two calls both need it. The other idle
/// unit is at node 3, whose latest report still shows it in use. So one of the calls may be denied.
#[test]
fn a_unit_counts_as_idle_for_only_one_request() {
    let calls = [(1, 0, 1_101), (3, 451, 451), (1, 1_101, 100), (1, 1_101, 100)];
    let call = |(node, arrives_at, duration_ms)| PlannedCall {
        node,
        features: vec![0],
        arrives_at,
        wait_ms: 0,
        duration_ms,
    };
    QueueHarness::new(calls.map(call).into()).run().unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "computes for long: make system-test"]
    fn no_request_waits_for_idle_units_and_equal_ones_are_served_in_order(calls in mixed_calls()) {
        QueueHarness::new(calls).run()?;
    }

    #[test]
    #[ignore = "computes for long: make system-test"]
    fn no_request_waits_much_longer_than_those_at_other_nodes(calls in calls(Just(vec![0]))) {
        QueueHarness::new(calls).run()?;
    }
}
