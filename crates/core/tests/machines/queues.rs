//! Engines at three nodes wait for the same few units. Whatever they ask for, and however long
//! their calls last, two rules must hold: equal requests at one node are served in turn, and no
//! unit stays idle for long while a request waits for it.

use std::collections::BTreeMap;

use crate::cluster::{self, Cluster};
use leasehold_core::desk::Desk;
use leasehold_core::desk::message::{Answer, CheckoutItem, FeatureUnits, Reason, Ticket, Usage};
use leasehold_core::id::{ClientId, NodeId, PoolId, RequestId};
use proptest::collection::vec;
use proptest::prelude::*;

const NODES: u64 = 3;
const FEATURES: usize = 2;
const UNITS: u64 = 3;
const TICK_MS: u64 = 50;
/// If there have been enough units for all requests for longer than this, no request may be denied
/// or still wait. The time is 8 round trips, each of which takes a tick here, and 0.3 s.
const IDLE_MS_MAX: u64 = 300 + 8 * TICK_MS;
/// A request may overtake one at another node if that one has waited at most twice as long, plus
/// this time.
const AHEAD_MS_MAX: u64 = 2_000;

#[derive(Clone, Debug)]
struct Call {
    node: u64,
    /// One unit of each of these features.
    features: Vec<usize>,
    comes_at: u64,
    wait_ms: u64,
    lasts_ms: u64,
}

#[derive(Debug)]
enum Stage {
    Coming,
    Waiting,
    Running { receipt: Vec<u8>, until: u64 },
    Over,
}

struct Market {
    cluster: Cluster,
    now: u64,
    calls: Vec<(Call, Stage)>,
    /// For each feature: when the requests last needed more units than there are.
    short_at: [u64; FEATURES],
    /// By feature and node: since when a unit has been free there. Node 0 is the reserve.
    free_since: BTreeMap<(usize, u64), u64>,
    /// Returns to the reserve in the last second: when, the pool, and the units.
    returns: Vec<(u64, PoolId, u64)>,
    /// By node: since when a request there has waited too long compared with a request that another
    /// node served. It ends when this node serves a request.
    passed_at: BTreeMap<u64, u64>,
}

fn mixed_calls() -> impl Strategy<Value = Vec<Call>> {
    calls(prop_oneof![
        4 => Just(vec![0]),
        1 => Just(vec![1]),
        1 => Just(vec![0, 1]),
    ])
}

fn calls(features: impl Strategy<Value = Vec<usize>>) -> impl Strategy<Value = Vec<Call>> {
    // Two of the three nodes get more requests than the third.
    let node = prop_oneof![3 => Just(1), 3 => Just(2), 1 => Just(3)];
    let wait_ms = prop_oneof![1 => Just(0), 3 => 1_000_u64..14_000];
    let call = (node, features, 0_u64..12_000, wait_ms, 100_u64..2_500);
    let call = call.prop_map(|(node, features, comes_at, wait_ms, lasts_ms)| Call {
        node,
        features,
        comes_at,
        wait_ms,
        lasts_ms,
    });
    vec(call, 1..90)
}

impl Market {
    fn new(calls: Vec<Call>) -> Self {
        let calls = calls.into_iter().map(|call| (call, Stage::Coming)).collect();
        let cluster = Cluster::new(NODES, FEATURES, UNITS);
        Self {
            cluster,
            now: 0,
            calls,
            short_at: [0; FEATURES],
            free_since: BTreeMap::new(),
            returns: Vec::new(),
            passed_at: BTreeMap::new(),
        }
    }

    fn run(&mut self) -> Result<(), TestCaseError> {
        while self.calls.iter().any(|(_, stage)| !matches!(stage, Stage::Over)) {
            self.start_and_end_calls();
            self.note_free();
            self.note_shortage();
            self.cluster.pass(TICK_MS);
            self.now += TICK_MS;
            // A unit that a request has got in this tick was not there for the others.
            self.note_free();
            self.take_answers()?;
            self.check_idle()?;
            self.check_passed()?;
            self.check_returns()?;
        }
        Ok(())
    }

    fn start_and_end_calls(&mut self) {
        for (ticket, (call, stage)) in (1..).zip(&mut self.calls) {
            let node = NodeId(call.node);
            match stage {
                Stage::Coming if call.comes_at <= self.now => {
                    let item = item(ticket, call);
                    self.cluster.at_desk(node, |desk, now| desk.handle_checkout(now, item, ticket));
                    *stage = Stage::Waiting;
                }
                Stage::Running { receipt, until } if *until <= self.now => {
                    self.cluster.at_desk(node, |desk, now| {
                        desk.handle_checkin(now, ClientId::ANYONE, receipt, &Usage::default(), 0);
                    });
                    *stage = Stage::Over;
                }
                Stage::Coming | Stage::Waiting | Stage::Running { .. } | Stage::Over => {}
            }
        }
    }

    fn note_free(&mut self) {
        for feature in 0..FEATURES {
            let pool = PoolId(u32::try_from(feature).unwrap());
            let at_desk =
                |(node, desk): (&NodeId, &Desk)| (node.0, desk.status().report.pools.of(pool).free);
            let reserve = self.cluster.replica.ledger.reserve(pool).get();
            for (place, free) in self.cluster.desks.iter().map(at_desk).chain([(0, reserve)]) {
                if free == 0 {
                    self.free_since.remove(&(feature, place));
                } else {
                    self.free_since.entry((feature, place)).or_insert(self.now);
                }
            }
        }
    }

    fn note_shortage(&mut self) {
        for feature in 0..FEATURES {
            let is_wanted = |(call, stage): &&(Call, Stage)| {
                matches!(stage, Stage::Waiting | Stage::Running { .. })
                    && call.features.contains(&feature)
            };
            if self.calls.iter().filter(is_wanted).count() as u64 > UNITS {
                self.short_at[feature] = self.now;
            }
        }
    }

    fn had_enough(&self, call: &Call) -> bool {
        call.features.iter().all(|feature| {
            let places = self.free_since.range((*feature, 0)..=(*feature, NODES));
            let since = places.map(|(_, since)| *since).min().unwrap_or(self.now);
            since.max(self.short_at[*feature]) + IDLE_MS_MAX < self.now
        })
    }

    fn take_answers(&mut self) -> Result<(), TestCaseError> {
        let (mut granted, oldest_ms) = (Vec::new(), self.oldest_ms());
        for index in 0..self.calls.len() {
            let Some(answer) = self.cluster.answers.remove(&(index as Ticket + 1)) else {
                continue;
            };
            let (call, now) = (&self.calls[index].0, self.now);
            let stage = match answer {
                Answer::Granted { receipt, .. } => {
                    granted.push(index);
                    Stage::Running { receipt, until: now + call.lasts_ms }
                }
                Answer::Denied(denial) => {
                    prop_assert_eq!(denial.reason, Reason::Exhausted);
                    prop_assert!(!self.had_enough(call), "{now}: {call:?} was denied needlessly");
                    Stage::Over
                }
                Answer::Renewed { .. } | Answer::Accepted | Answer::HandOver(_) => {
                    unreachable!("no request asks for this")
                }
            };
            self.calls[index].1 = stage;
        }
        let is_alike = self.calls.iter().all(|(call, _)| call.features == [0]);
        for index in &granted {
            self.check_turn(&self.calls[*index].0)?;
            if is_alike {
                self.note_passed(*index, &oldest_ms);
            }
        }
        for index in granted {
            self.passed_at.remove(&self.calls[index].0.node);
        }
        Ok(())
    }

    /// Notes the nodes whose first request has waited much longer than all requests at the node
    /// that has served one now. That is only compared if all requests ask for the same feature.
    fn note_passed(&mut self, served: usize, oldest_ms: &BTreeMap<u64, u64>) {
        let there_ms = oldest_ms.get(&self.calls[served].0.node).copied().unwrap_or(0);
        for (node, _) in oldest_ms.iter().filter(|(_, ms)| **ms > 2 * there_ms + AHEAD_MS_MAX) {
            self.passed_at.entry(*node).or_insert(self.now);
        }
    }

    /// A request that another node's request has overtaken must get its unit soon.
    fn check_passed(&mut self) -> Result<(), TestCaseError> {
        let oldest_ms = self.oldest_ms();
        self.passed_at.retain(|node, _| oldest_ms.contains_key(node));
        let late = self.passed_at.iter().find(|(_, at)| **at + IDLE_MS_MAX < self.now);
        prop_assert_eq!(late, None, "{}: a request was overtaken at (node, time)", self.now);
        Ok(())
    }

    /// By node: the longest time that a request has waited there.
    fn oldest_ms(&self) -> BTreeMap<u64, u64> {
        let mut oldest_ms = BTreeMap::new();
        for (call, _) in self.calls.iter().filter(|(_, stage)| matches!(stage, Stage::Waiting)) {
            let oldest = oldest_ms.entry(call.node).or_default();
            *oldest = (self.now - call.comes_at).max(*oldest);
        }
        oldest_ms
    }

    /// A node serves equal requests in the order in which they came.
    fn check_turn(&self, served: &Call) -> Result<(), TestCaseError> {
        let waiting = self.calls.iter().filter(|(_, stage)| matches!(stage, Stage::Waiting));
        let like = |call: &Call| call.node == served.node && call.features == served.features;
        for (call, _) in waiting.filter(|(call, _)| like(call)) {
            let is_first = served.comes_at <= call.comes_at + TICK_MS;
            prop_assert!(is_first, "{}: {served:?} was served before {call:?}", self.now);
        }
        Ok(())
    }

    /// Units must not move back and forth between the nodes all the time.
    fn check_returns(&mut self) -> Result<(), TestCaseError> {
        let now = self.now;
        let returned = std::mem::take(&mut self.cluster.returned);
        self.returns.extend(returned.into_iter().map(|(pool, units)| (now, pool, units)));
        self.returns.retain(|(at, ..)| at + 1_000 > now);
        for pool in (0..FEATURES).map(|feature| PoolId(u32::try_from(feature).unwrap())) {
            let returns = self.returns.iter().filter(|(_, of, _)| *of == pool);
            let units: u64 = returns.map(|(.., units)| units).sum();
            prop_assert!(units <= 4 * UNITS, "{now}: {units} units were returned within a second");
        }
        Ok(())
    }

    fn check_idle(&self) -> Result<(), TestCaseError> {
        for (call, stage) in &self.calls {
            let is_left = matches!(stage, Stage::Waiting)
                && call.comes_at + IDLE_MS_MAX < self.now
                && self.had_enough(call);
            prop_assert!(!is_left, "{}: {call:?} waits although units are idle", self.now);
        }
        Ok(())
    }
}

fn item(ticket: Ticket, call: &Call) -> CheckoutItem {
    let line = |it: &usize| FeatureUnits { feature: cluster::name(*it), units: 1 };
    CheckoutItem {
        request: RequestId(u128::from(ticket).to_be_bytes()),
        client: ClientId(ticket),
        lines: call.features.iter().map(line).collect(),
        wait_ms: call.wait_ms,
        engine_build: None,
    }
}

/// The reserve has had one unit all the time, and the last two calls both need it. The other idle unit is
/// at node 3, whose report of a moment ago still has it in use. So one of the calls may be denied.
#[test]
fn a_unit_counts_as_idle_for_only_one_request() {
    let calls = [(1, 0, 1_101), (3, 451, 451), (1, 1_101, 100), (1, 1_101, 100)];
    let call = |(node, comes_at, lasts_ms)| Call {
        node,
        features: vec![0],
        comes_at,
        wait_ms: 0,
        lasts_ms,
    };
    Market::new(calls.map(call).into()).run().unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_request_waits_for_idle_units_and_equal_ones_are_served_in_turn(calls in mixed_calls()) {
        Market::new(calls).run()?;
    }

    #[test]
    fn no_request_waits_much_longer_than_those_at_other_nodes(calls in calls(Just(vec![0]))) {
        Market::new(calls).run()?;
    }
}
