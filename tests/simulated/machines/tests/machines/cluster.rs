//! A test fixture for `scale`, `queues` and `many_tenants`: a [`MemoryCluster`] whose time passes in
//! ticks, and that measures the CPU time of each part.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_grantor::message::{CheckoutItem, EngineUsage, GrantorResponse};
use leasehold_grantor::{EngineSlot, Grantor};
use leasehold_ledger::Ledger;
use leasehold_ledger::command::{AllocationAction, Command, CommandOutcome};
use leasehold_ledger::id::{ClientId, NodeId, PoolId, RequestId};
use leasehold_ledger::time::Now;
use leasehold_messages::{FeatureUnits, PeerRequest, ResponseTicket};
use leasehold_types::entitlement::{FeatureLine, LicenseSet};
use rustix::time::{ClockId, clock_gettime};

use crate::memory_cluster::commands::{node_name, production_set};
use crate::memory_cluster::{ClusterDelays, ClusterDriver, MemoryCluster, tick_if_due};

const TICK_MS: u64 = 50;
/// How many renewals an engine sends in one request.
pub(crate) const RENEWAL_BATCH_SIZE: usize = 512;

/// By default, messages between these nodes arrive at once, and commits take no time.
pub(crate) type MeasuredCluster = MemoryCluster<CostMeter>;

#[derive(Default)]
pub(crate) struct CostMeter {
    features: usize,
    units: u64,
    last_ticket: ResponseTicket,
    /// Responses to engines that no test has taken yet.
    pub(crate) answers: BTreeMap<ResponseTicket, GrantorResponse>,
    /// CPU time of each node's grantor, and of ledger and allocator together.
    pub(crate) grantor_cost: BTreeMap<NodeId, Duration>,
    pub(crate) ledger_cost: Duration,
    /// The most actions that a grantor has sent to the ledger in one operation.
    pub(crate) max_operation_actions: usize,
    /// How often a node was asked to hand over a checkout, and the ledger to reclaim one.
    pub(crate) hand_overs: usize,
    pub(crate) reclaims: usize,
    /// Units that nodes have returned since a test last read this.
    pub(crate) returned_units: Vec<(PoolId, u64)>,
}

pub(crate) fn thread_cpu_time() -> Duration {
    let now = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(now.tv_sec.unsigned_abs(), u32::try_from(now.tv_nsec).unwrap())
}

impl ClusterDriver for CostMeter {
    fn run_grantor<R>(
        &mut self,
        node: NodeId,
        grantor: &mut Grantor,
        now: Now,
        work: impl FnOnce(&mut Grantor, Now) -> R,
    ) -> R {
        let started_at = thread_cpu_time();
        let result = work(grantor, now);
        tick_if_due(grantor, now);
        *self.grantor_cost.entry(node).or_default() += thread_cpu_time() - started_at;
        result
    }

    fn run_leader(&mut self, work: impl FnOnce()) {
        let started_at = thread_cpu_time();
        work();
        self.ledger_cost += thread_cpu_time() - started_at;
    }

    fn on_request(&mut self, _: u64, ledger: &Ledger, request: &mut PeerRequest, _: bool) {
        self.hand_overs += usize::from(matches!(request, PeerRequest::HandOver { .. }));
        let PeerRequest::Operate(operation) = request else { return };
        self.max_operation_actions = self.max_operation_actions.max(operation.actions.len());
        for action in &operation.actions {
            self.reclaims += usize::from(matches!(action, AllocationAction::Reclaim { .. }));
            if let AllocationAction::Return { allocation, units } = action {
                let pool = ledger.allocation(*allocation).unwrap().pool;
                self.returned_units.push((pool, units.get()));
            }
        }
    }
}

impl MeasuredCluster {
    /// Makes a cluster with the nodes 1 to `nodes`. It has `units` units of each feature.
    pub(crate) fn new(nodes: u64, features: usize, units: u64) -> Self {
        Self::with_autonomy(nodes, features, units, None)
    }

    /// With an autonomy, the sets have their home at the site of the nodes.
    pub(crate) fn with_autonomy(
        nodes: u64,
        features: usize,
        units: u64,
        autonomy_s: Option<u64>,
    ) -> Self {
        // Tests use small numbers for tickets of their own.
        let meter = CostMeter { features, units, last_ticket: 1 << 40, ..CostMeter::default() };
        let mut cluster = Self::bootstrap(meter, 1_000, delays(0));
        (1..=nodes).for_each(|node| cluster.add_node(node_name(NodeId(node)), "east"));
        cluster.install_sets("set", autonomy_s);
        cluster.advance(1_000);
        cluster
    }

    /// Lets `ms` pass in ticks, and performs all effects after each tick.
    pub(crate) fn advance(&mut self, ms: u64) {
        let until = self.now_ms + ms;
        while self.now_ms < until {
            self.tick(TICK_MS);
        }
    }

    /// Lets `ms` pass in one step. A machine that has nothing to do costs nothing.
    pub(crate) fn tick(&mut self, ms: u64) {
        self.now_ms += ms;
        while self.handle_due_event() {}
        self.tick_due_machines();
        self.run_until_idle();
    }

    /// Installs an entitlement with other names for the same sets. The old pools are left without
    /// entitled units, although their units are still in use.
    pub(crate) fn rename_sets(&mut self) {
        self.install_sets("other", None);
    }

    pub(crate) fn restore_set_names(&mut self) {
        self.install_sets("set", None);
    }

    /// Installs all features, in sets of at most 250.
    fn install_sets(&mut self, prefix: &str, autonomy_s: Option<u64>) {
        let line = |feature| FeatureLine { feature: feature_id(feature), units: self.driver.units };
        let lines: Vec<FeatureLine> = (0..self.driver.features).map(line).collect();
        let sets = lines.chunks(250).enumerate().map(|(number, lines)| LicenseSet {
            home: autonomy_s.map(|_| "east".parse().unwrap()),
            autonomy_s,
            ..production_set(&format!("{prefix}-{number}"), lines.to_vec())
        });
        self.install(sets.collect());
        self.run_until_idle();
    }

    /// Applies an operator's command, and gives all grantors the new catalog.
    pub(crate) fn change_catalog(&mut self, command: Command) -> CommandOutcome {
        let outcome = self.apply(&[command]).remove(0);
        self.run_until_idle();
        outcome
    }

    pub(crate) fn with_grantor(&mut self, node: NodeId, work: impl FnOnce(&mut Grantor, Now)) {
        self.at_machine(self.connected_machine(node).unwrap(), work);
    }

    /// Performs all effects, until no machine has another one.
    fn run_until_idle(&mut self) {
        self.perform_effects();
        while self.handle_due_event() {
            while self.handle_due_event() {}
            self.perform_effects();
        }
        let answers = self.answers.drain(..).map(|(_, ticket, answer)| (ticket, answer));
        self.driver.answers.extend(answers);
    }

    /// Checks out `count` times at `node`: one unit of each of these features. Returns the
    /// receipts.
    pub(crate) fn check_out(
        &mut self,
        node: u64,
        count: usize,
        features: &[usize],
    ) -> Vec<Vec<u8>> {
        let mut receipts = Vec::with_capacity(count);
        while receipts.len() < count {
            let batch = RENEWAL_BATCH_SIZE.min(count - receipts.len());
            let tickets: Vec<ResponseTicket> =
                (0..batch).map(|_| self.request_checkout(node, features)).collect();
            for _ in 0..20 {
                self.run_until_idle();
                if tickets.iter().all(|ticket| self.driver.answers.contains_key(ticket)) {
                    break;
                }
                self.advance(TICK_MS);
            }
            for ticket in tickets {
                match self.driver.answers.remove(&ticket) {
                    Some(GrantorResponse::Granted { receipt, .. }) => receipts.push(receipt),
                    other => panic!("{other:?}"),
                }
            }
        }
        receipts
    }

    fn request_checkout(&mut self, node: u64, features: &[usize]) -> ResponseTicket {
        self.driver.last_ticket += 1;
        let ticket = self.driver.last_ticket;
        let line = |feature: &usize| FeatureUnits { feature: feature_id(*feature), units: 1 };
        let item = CheckoutItem {
            request: RequestId(u128::from(ticket).to_be_bytes()),
            client: ClientId(1),
            lines: features.iter().map(line).collect(),
            wait_ms: 5_000,
            engine_build: None,
            tenant: None,
            engine: EngineSlot::default(),
        };
        self.with_grantor(NodeId(node), |grantor, now| grantor.handle_checkout(now, item, ticket));
        ticket
    }

    /// Renews the receipts at `node`, and returns how many of them were renewed.
    pub(crate) fn renew(&mut self, node: u64, receipts: &[Vec<u8>]) -> usize {
        let mut renewed = 0;
        for batch in receipts.chunks(RENEWAL_BATCH_SIZE) {
            let first = self.driver.last_ticket + 1;
            self.driver.last_ticket += batch.len() as u64;
            // One measurement for the batch: on some machines, reading the clock takes longer than
            // a renewal.
            self.with_grantor(NodeId(node), |grantor, now| {
                for (ticket, receipt) in (first..).zip(batch) {
                    grantor.handle_renew(
                        now,
                        ClientId::ANYONE,
                        receipt,
                        1,
                        &EngineUsage::default(),
                        ticket,
                    );
                    tick_if_due(grantor, now);
                }
            });
            self.run_until_idle();
            for ticket in (first..).take(batch.len()) {
                let answer = self.driver.answers.remove(&ticket);
                renewed += usize::from(matches!(answer, Some(GrantorResponse::Renewed { .. })));
            }
        }
        renewed
    }

    /// Lets engines move their calls away from a dead node. The calls are due for renewal evenly
    /// over 10 s, a third of a checkout's lifetime. Each engine tries `nodes` round-robin until one
    /// of them renews. Returns how many calls are not renewed after `ms`.
    pub(crate) fn move_calls(&mut self, nodes: &[u64], receipts: &[Vec<u8>], ms: u64) -> usize {
        let started_at = self.now_ms;
        let first_renewal_at = |index: usize| started_at + (10_000 * index / receipts.len()) as u64;
        let mut calls: Vec<MovingCall> = (0..receipts.len())
            .map(|index| MovingCall {
                index,
                attempts: index,
                stage: RenewalStage::SendAt(first_renewal_at(index)),
            })
            .collect();
        while !calls.is_empty() && self.now_ms < started_at + ms {
            calls.retain_mut(|call| !self.poll_renewal(call, nodes.len()));
            for batch in calls.chunks_mut(RENEWAL_BATCH_SIZE) {
                for call in batch {
                    if let RenewalStage::SendAt(at) = call.stage
                        && at <= self.now_ms
                    {
                        self.driver.last_ticket += 1;
                        let ticket = self.driver.last_ticket;
                        let receipt = &receipts[call.index];
                        let node = NodeId(nodes[call.attempts % nodes.len()]);
                        call.attempts += 1;
                        call.stage = RenewalStage::InFlight(ticket);
                        self.with_grantor(node, |grantor, now| {
                            grantor.handle_renew(
                                now,
                                ClientId::ANYONE,
                                receipt,
                                10_000,
                                &EngineUsage::default(),
                                ticket,
                            );
                        });
                    }
                }
                self.run_until_idle();
            }
            self.advance(TICK_MS);
        }
        calls.len()
    }

    /// Takes the response to a renewal, if there is one, and returns whether the call was renewed.
    /// After a denial, the engine tries the next node at once. At the end of a round of nodes, it
    /// waits for the `retry_after_ms` of the last denial.
    fn poll_renewal(&mut self, call: &mut MovingCall, nodes: usize) -> bool {
        let RenewalStage::InFlight(ticket) = call.stage else { return false };
        match self.driver.answers.remove(&ticket) {
            Some(GrantorResponse::Renewed { .. }) => return true,
            Some(GrantorResponse::Denied(denial)) => {
                assert!(denial.retry_after_ms > 0, "a node denied a running call permanently");
                let has_tried_all_nodes = call.attempts.is_multiple_of(nodes);
                let pause_ms = if has_tried_all_nodes { denial.retry_after_ms } else { 0 };
                call.stage = RenewalStage::SendAt(self.now_ms + pause_ms);
            }
            Some(other) => panic!("{other:?}"),
            None => {}
        }
        false
    }

    /// Starts all measurements again from 0.
    pub(crate) fn reset_measurements(&mut self) {
        self.driver.grantor_cost.clear();
        self.driver.ledger_cost = Duration::ZERO;
        self.driver.hand_overs = 0;
        self.driver.reclaims = 0;
    }

    pub(crate) fn cost(&self) -> Duration {
        self.driver.grantor_cost.values().sum::<Duration>() + self.driver.ledger_cost
    }

    pub(crate) fn epoch(&self, node: u64) -> u64 {
        let machine = &self.machines[self.connected_machine(NodeId(node)).unwrap()];
        machine.grantor.as_ref().unwrap().status().epoch.unwrap().0
    }
}

/// A running call that needs a new node.
struct MovingCall {
    index: usize,
    /// Selects the next node. It starts at `index`, so that the calls spread over the nodes.
    attempts: usize,
    stage: RenewalStage,
}

enum RenewalStage {
    /// Its engine sends a renewal at this time.
    SendAt(u64),
    InFlight(ResponseTicket),
}

/// A commit takes as long as two messages.
pub(crate) fn delays(message_ms: u64) -> ClusterDelays {
    ClusterDelays { message_ms, commit_ms: 2 * message_ms, failed_recall_ms: message_ms }
}

pub(crate) fn feature_id(feature: usize) -> leasehold_ledger::id::FeatureId {
    format!("asr.tier{feature}").parse().unwrap()
}
