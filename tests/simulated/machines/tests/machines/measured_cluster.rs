//! A test fixture for `costs`, `scale`, `queues` and `many_tenants`: a [`FixedDelayDriver`] whose time
//! passes in ticks, and that measures the CPU time of each part.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut, Range};
use std::time::Duration;

use leasehold_grantor::message::{CheckoutItem, EngineUsage, GrantorResponse};
use leasehold_grantor::{EngineSlot, Grantor};
use leasehold_ledger::Ledger;
use leasehold_ledger::command::{AllocationAction, Command};
use leasehold_ledger::id::{ClientId, FeatureId, NodeId, PoolId, RequestId};
use leasehold_ledger::time::{Now, Timings};
use leasehold_machines::commands::{parse, production_sets};
use leasehold_machines::{
    ClusterDelays, ClusterHooks, ClusterSetup, EngineRequest, FixedDelayDriver, LeaderRequest,
    NodeRequest, NodeRole, tick_if_due,
};
use leasehold_messages::{FeatureUnits, ResponseTicket};
use leasehold_types::entitlement::LicenseSet;
use rustix::time::{ClockId, clock_gettime};

const TICK_MS: u64 = 50;
/// How many renewals an engine sends in one request.
pub(crate) const RENEWAL_BATCH_SIZE: usize = 512;

/// By default, messages between these nodes arrive at once, and commits take no time.
pub(crate) struct MeasuredCluster {
    cluster: FixedDelayDriver<CostMeter>,
    last_ticket: ResponseTicket,
    /// Responses to engines that no test has taken yet.
    pub(crate) responses: BTreeMap<ResponseTicket, GrantorResponse>,
}

#[derive(Default)]
pub(crate) struct CostMeter {
    /// CPU time of each node's grantor, and of ledger and allocator together.
    pub(crate) grantor_cost: BTreeMap<NodeId, Duration>,
    pub(crate) ledger_cost: Duration,
    /// The most actions that a grantor has sent to the ledger in one operation.
    pub(crate) max_operation_actions: usize,
    /// How often a node was asked to hand over a checkout, and the ledger to reclaim one.
    pub(crate) hand_overs: usize,
    pub(crate) reclaims: usize,
    pub(crate) recalls: usize,
    /// Units that nodes have returned since a test last read this.
    pub(crate) returned_units: Vec<(PoolId, u64)>,
    /// The number of commands in each log entry that preallocates units.
    pub(crate) preallocations: Vec<usize>,
}

fn thread_cpu_time() -> Duration {
    let now = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(now.tv_sec.unsigned_abs(), u32::try_from(now.tv_nsec).unwrap())
}

/// The CPU time that `work` takes.
pub(crate) fn cpu_time_of(work: impl FnOnce()) -> Duration {
    let started_at = thread_cpu_time();
    work();
    thread_cpu_time() - started_at
}

impl ClusterHooks for CostMeter {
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
        self.ledger_cost += cpu_time_of(work);
    }

    fn on_entry(&mut self, _: &Ledger, commands: &mut [Command]) {
        if commands.iter().any(|command| matches!(command, Command::Allocate { .. })) {
            self.preallocations.push(commands.len());
        }
    }

    fn on_request(&mut self, _: u64, ledger: &Ledger, request: &mut NodeRequest, _: bool) {
        self.recalls += usize::from(matches!(request, NodeRequest::Recall(..)));
        self.hand_overs += usize::from(request.is_hand_over());
        let NodeRequest::ToLeader(LeaderRequest::Operate { operation, .. }) = request else {
            return;
        };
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

impl Deref for MeasuredCluster {
    type Target = FixedDelayDriver<CostMeter>;

    fn deref(&self) -> &Self::Target {
        &self.cluster
    }
}

impl DerefMut for MeasuredCluster {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.cluster
    }
}

impl MeasuredCluster {
    /// Makes a cluster with the nodes 1 to `nodes`. It has `units` units of each feature.
    pub(crate) fn new(nodes: u64, features: usize, units: u64) -> Self {
        Self::with_sets(nodes, Timings::default(), floating_sets("set", 0..features, units))
    }

    /// All nodes are at the site `east`, and have their leases.
    pub(crate) fn with_sets(nodes: u64, timings: Timings, sets: Vec<LicenseSet>) -> Self {
        let mut cluster = Self::start((0..nodes).map(|_| "east".to_owned()), timings, sets);
        cluster.advance(1_000);
        cluster
    }

    /// Starts a node for each of these sites. No time has passed yet.
    pub(crate) fn start(
        sites: impl Iterator<Item = String>,
        timings: Timings,
        sets: Vec<LicenseSet>,
    ) -> Self {
        let setup = ClusterSetup { start_ms: 1_000, timings, ..ClusterSetup::default() };
        let mut cluster = FixedDelayDriver::bootstrap(setup);
        sites.for_each(|site| cluster.add_node(None, &site, NodeRole::Granting));
        cluster.install(sets);
        // Tests use small numbers for tickets of their own.
        let mut cluster = Self { cluster, last_ticket: 1 << 40, responses: BTreeMap::new() };
        cluster.run_until_idle();
        cluster
    }

    /// Lets `ms` pass in ticks, and performs all effects after each tick.
    pub(crate) fn advance(&mut self, ms: u64) {
        let until = self.now_ms() + ms;
        while self.now_ms() < until {
            self.tick(TICK_MS);
        }
    }

    /// Lets `ms` pass in one step. A machine that has nothing to do costs nothing.
    pub(crate) fn tick(&mut self, ms: u64) {
        self.skip(ms);
        while self.handle_due_event() {}
        self.tick_due_machines();
        self.run_until_idle();
    }

    /// Installs the same sets under names with another prefix. The old pools are left without
    /// entitled units, although their units are still in use.
    pub(crate) fn rename_sets(&mut self, prefix: &str) {
        let sets = self.ledger().entitled_sets().iter().zip(0..).map(|(set, number)| LicenseSet {
            name: parse(&format!("{prefix}-{number}")),
            ..set.clone()
        });
        let sets = sets.collect();
        self.install(sets);
        self.run_until_idle();
    }

    pub(crate) fn with_grantor<R>(
        &mut self,
        node: u64,
        work: impl FnOnce(&mut Grantor, Now) -> R,
    ) -> R {
        let machine = self.connected_machine(NodeId(node)).unwrap();
        self.at_machine(machine, work).unwrap()
    }

    pub(crate) fn send(&mut self, node: u64, request: EngineRequest, ticket: ResponseTicket) {
        self.with_grantor(node, |grantor, now| {
            request.deliver(grantor, now, ClientId::ANYONE, ticket)
        });
    }

    /// Performs all effects, until no machine has another one.
    pub(crate) fn run_until_idle(&mut self) {
        self.perform_effects();
        while self.handle_due_event() {
            while self.handle_due_event() {}
            self.perform_effects();
        }
        let answers = self.cluster.answers.drain(..).map(|(_, ticket, answer)| (ticket, answer));
        self.responses.extend(answers);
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
            let tickets = self.new_tickets(batch);
            let items: Vec<_> =
                tickets.clone().map(|ticket| checkout_item(ticket, features, 5_000)).collect();
            self.with_grantor(node, |grantor, now| {
                for (ticket, item) in tickets.clone().zip(items) {
                    grantor.handle_checkout(now, item, ticket);
                    tick_if_due(grantor, now);
                }
            });
            for _ in 0..20 {
                self.run_until_idle();
                if tickets.clone().all(|ticket| self.responses.contains_key(&ticket)) {
                    break;
                }
                self.advance(TICK_MS);
            }
            for ticket in tickets {
                match self.responses.remove(&ticket) {
                    Some(GrantorResponse::Granted { receipt, .. }) => receipts.push(receipt),
                    other => panic!("{other:?}"),
                }
            }
        }
        receipts
    }

    pub(crate) fn new_tickets(&mut self, count: usize) -> Range<ResponseTicket> {
        let first = self.last_ticket + 1;
        self.last_ticket += count as u64;
        first..self.last_ticket + 1
    }

    /// Renews the receipts at `node`, and returns how many of them were renewed.
    pub(crate) fn renew(&mut self, node: u64, receipts: &[Vec<u8>]) -> usize {
        let mut renewed = 0;
        for batch in receipts.chunks(RENEWAL_BATCH_SIZE) {
            let tickets = self.new_tickets(batch.len());
            // One measurement for the batch: on some machines, reading the clock takes longer than
            // a renewal.
            self.with_grantor(node, |grantor, now| {
                let usage = EngineUsage::default();
                for (ticket, receipt) in tickets.clone().zip(batch) {
                    grantor.handle_renew(now, ClientId::ANYONE, receipt, 1, &usage, ticket);
                    tick_if_due(grantor, now);
                }
            });
            self.run_until_idle();
            for ticket in tickets {
                let answer = self.responses.remove(&ticket);
                renewed += usize::from(matches!(answer, Some(GrantorResponse::Renewed { .. })));
            }
        }
        renewed
    }

    /// Lets engines move their calls away from a dead node. The calls are due for renewal evenly
    /// over 10 s, a third of a checkout's lifetime. Each engine tries `nodes` round-robin until one
    /// of them renews. Returns how many calls are not renewed after `ms`.
    pub(crate) fn move_calls(&mut self, nodes: &[u64], receipts: &[Vec<u8>], ms: u64) -> usize {
        let started_at = self.now_ms();
        let first_renewal_at = |index: usize| started_at + (10_000 * index / receipts.len()) as u64;
        let mut calls: Vec<MovingCall> = (0..receipts.len())
            .map(|index| MovingCall {
                index,
                attempts: index,
                stage: RenewalStage::SendAt(first_renewal_at(index)),
            })
            .collect();
        while !calls.is_empty() && self.now_ms() < started_at + ms {
            calls.retain_mut(|call| !self.poll_renewal(call, nodes.len()));
            for batch in calls.chunks_mut(RENEWAL_BATCH_SIZE) {
                for call in batch {
                    if let RenewalStage::SendAt(at) = call.stage
                        && at <= self.now_ms()
                    {
                        let ticket = self.new_tickets(1).start;
                        let node = nodes[call.attempts % nodes.len()];
                        call.attempts += 1;
                        call.stage = RenewalStage::InFlight(ticket);
                        self.send(node, renewal(&receipts[call.index], 10_000), ticket);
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
        match self.responses.remove(&ticket) {
            Some(GrantorResponse::Renewed { .. }) => return true,
            Some(GrantorResponse::Denied(denial)) => {
                assert!(denial.retry_after_ms > 0, "a node denied a running call permanently");
                let has_tried_all_nodes = call.attempts.is_multiple_of(nodes);
                let pause_ms = if has_tried_all_nodes { denial.retry_after_ms } else { 0 };
                call.stage = RenewalStage::SendAt(self.now_ms() + pause_ms);
            }
            Some(other) => panic!("{other:?}"),
            None => {}
        }
        false
    }

    /// Starts all measurements again from 0.
    pub(crate) fn reset_measurements(&mut self) {
        self.hooks.grantor_cost.clear();
        self.hooks.ledger_cost = Duration::ZERO;
        self.hooks.hand_overs = 0;
        self.hooks.reclaims = 0;
    }

    pub(crate) fn cost(&self) -> Duration {
        self.hooks.grantor_cost.values().sum::<Duration>() + self.hooks.ledger_cost
    }

    /// The CPU time of one node's grantor during `work`.
    pub(crate) fn cost_at(&mut self, node: u64, work: impl FnOnce(&mut Self)) -> Duration {
        self.reset_measurements();
        work(self);
        self.hooks.grantor_cost.get(&NodeId(node)).copied().unwrap_or_default()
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

pub(crate) fn feature_id(feature: usize) -> FeatureId {
    parse(&format!("asr.tier{feature}"))
}

/// Sets without a home, with `units` units of each of these features.
pub(crate) fn floating_sets(prefix: &str, features: Range<usize>, units: u64) -> Vec<LicenseSet> {
    production_sets(
        prefix,
        &features.map(|feature| (feature_id(feature), units)).collect::<Vec<_>>(),
    )
}

/// Gives the sets a home, which may keep granting them for 15 minutes while it is isolated.
pub(crate) fn with_autonomy(home: &str, sets: Vec<LicenseSet>) -> Vec<LicenseSet> {
    let place = |set| LicenseSet { home: Some(parse(home)), autonomy_s: Some(900), ..set };
    sets.into_iter().map(place).collect()
}

/// Asks for one unit of each of these features. The ticket is also the request id.
pub(crate) fn checkout_item(
    ticket: ResponseTicket,
    features: &[usize],
    wait_ms: u64,
) -> CheckoutItem {
    let line = |feature: &usize| FeatureUnits { feature: feature_id(*feature), units: 1 };
    CheckoutItem {
        request: RequestId(u128::from(ticket).to_be_bytes()),
        client: ClientId(1),
        lines: features.iter().map(line).collect(),
        wait_ms,
        engine_build: None,
        is_optional: false,
        tenant: None,
        engine: EngineSlot::default(),
    }
}

pub(crate) fn renewal(receipt: &[u8], age_ms: u64) -> EngineRequest {
    EngineRequest::Renew { receipt: receipt.to_vec(), age_ms, uncounted_ms: 0 }
}

pub(crate) fn checkin(receipt: &[u8]) -> EngineRequest {
    EngineRequest::Checkin { receipt: receipt.to_vec(), is_unbroken: false }
}
