//! A test fixture for `scale`, `queues` and `many_tenants`: a whole cluster in one thread, on a
//! manual clock, that measures the CPU time of each part.
//!
//! Each node has a *grantor*, which grants license units to engines. The leader's *allocator* gives
//! units to the nodes, through commands to the *ledger*. All three are state machines without I/O:
//! they return *effects*, which this fixture performs. A *ticket* matches a response to its
//! request.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use leasehold_core::allocator::Allocator;
use leasehold_core::allocator::message::{AllocatorEffect, HeartbeatRequest, OpenLeaseRequest};
use leasehold_core::entitlement::{
    Entitlement, FORMAT, FeatureLine, LicenseSet, SetKind, SigningKey,
};
use leasehold_core::grantor::EngineSlot;
use leasehold_core::grantor::message::{
    CheckoutItem, EngineUsage, FeatureUnits, GrantorEffect, GrantorResponse, PeerRequest,
    PeerRequestKey, PeerResponse, ResponseTicket,
};
use leasehold_core::grantor::{Grantor, GrantorConfig};
use leasehold_core::id::{CheckoutId, ClientId, ClusterId, NodeId, PoolId, ProcessId, RequestId};
use leasehold_core::ledger::command::{AllocationAction, BootstrapConfig, Command, CommandOutcome};
use leasehold_core::ledger::{Replica, SupportedLevels};
use leasehold_core::time::{Moment, Now, Timings};
use rustix::time::{ClockId, clock_gettime};

const CLUSTER: ClusterId = ClusterId([7; 16]);
const TICK_MS: u64 = 50;
/// How long a node waits for the response of another node.
const PEER_TIMEOUT_MS: u64 = 700;
/// How many renewals an engine sends in one request.
pub(crate) const RENEWAL_BATCH_SIZE: usize = 512;

/// What happens when a delayed message arrives.
type Delivery = Box<dyn FnOnce(&mut MeasuredCluster)>;

/// By default, messages between these nodes arrive at once, and commits take no time.
pub(crate) struct MeasuredCluster {
    /// How long a message between nodes takes. A commit takes twice as long.
    pub(crate) delay_ms: u64,
    deliveries: BTreeMap<u64, Vec<Delivery>>,
    now_ms: u64,
    features: usize,
    units: u64,
    serial: u64,
    pub(crate) replica: Replica,
    allocator: Allocator,
    pub(crate) grantors: BTreeMap<NodeId, Grantor>,
    /// Nodes that don't answer other nodes, as if their machine were off. A node that asks one of
    /// them waits until its deadline.
    pub(crate) unresponsive: BTreeSet<NodeId>,
    /// Hand-over requests to such nodes: when the requesting node gives up, that node, and the
    /// checkout.
    pending_timeouts: VecDeque<(u64, NodeId, CheckoutId)>,
    /// Requests between nodes that have no response yet, with the node that sent each.
    in_flight: BTreeMap<ResponseTicket, (NodeId, PeerRequestKey)>,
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

/// Work that is due now must not wait for the next tick.
fn tick_if_due(grantor: &mut Grantor, now: Now) {
    if grantor.next_wake() <= now.steady {
        grantor.on_tick(now);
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
        let key = SigningKey::from_bytes(&[3; 32]);
        let config = BootstrapConfig {
            cluster: CLUSTER,
            timings: Timings::default(),
            receipt_key: [1; 32],
            trusted_keys: vec![key.verifying_key().to_bytes()],
            level: SupportedLevels::THIS_BUILD.highest,
            contact_day_ms: leasehold_core::ledger::cloud::DAY_MS,
        };
        let mut commands = vec![Command::Bootstrap(config)];
        commands.extend((1..=nodes).map(|node| Command::Admit {
            node: NodeId(node),
            site: "east".parse().unwrap(),
            name: format!("node-{node}").parse().unwrap(),
        }));
        commands.push(install_command(1, "set", features, units, autonomy_s));
        let now_ms = 1_000;
        let mut replica = Replica::default();
        replica.apply(Moment(now_ms), &commands);
        let mut cluster = Self {
            delay_ms: 0,
            deliveries: BTreeMap::new(),
            now_ms,
            features,
            units,
            serial: 1,
            replica,
            allocator: Allocator::new(now(now_ms)),
            grantors: BTreeMap::new(),
            unresponsive: BTreeSet::new(),
            pending_timeouts: VecDeque::new(),
            in_flight: BTreeMap::new(),
            // Tests use small numbers for tickets of their own.
            last_ticket: 1 << 40,
            answers: BTreeMap::new(),
            grantor_cost: BTreeMap::new(),
            ledger_cost: Duration::ZERO,
            max_operation_actions: 0,
            hand_overs: 0,
            reclaims: 0,
            returned_units: Vec::new(),
        };
        for node in (1..=nodes).map(NodeId) {
            let mut grantor = Grantor::new(GrantorConfig {
                node,
                site: "east".parse().unwrap(),
                max_units_per_client: None,
            });
            grantor.on_catalog(now(now_ms), cluster.replica.ledger.catalog());
            cluster.grantors.insert(node, grantor);
        }
        cluster.advance(1_000);
        cluster
    }

    fn now(&self) -> Now {
        now(self.now_ms)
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
        self.time_out_hand_overs();
        while let Some(due) = self.deliveries.first_entry()
            && *due.key() <= self.now_ms
        {
            due.remove().into_iter().for_each(|deliver| deliver(self));
        }
        for node in self.grantors.keys().copied().collect::<Vec<_>>() {
            if self.grantors[&node].next_wake() <= self.now().steady {
                self.with_grantor(node, Grantor::on_tick);
            }
        }
        if self.allocator.next_wake() <= self.now().steady {
            self.with_allocator(|allocator, now, replica| allocator.on_tick(now, replica));
        }
        self.run_until_idle();
    }

    /// Runs `deliver` after the time that so many messages take, one after the other.
    fn after_hops(&mut self, hops: u64, deliver: impl FnOnce(&mut Self) + 'static) {
        if self.delay_ms == 0 {
            return deliver(self);
        }
        let due_ms = self.now_ms + hops * self.delay_ms;
        self.deliveries.entry(due_ms).or_default().push(Box::new(deliver));
    }

    fn time_out_hand_overs(&mut self) {
        while let Some((at, node, checkout)) = self.pending_timeouts.front().copied()
            && at <= self.now_ms
        {
            self.pending_timeouts.pop_front();
            if self.grantors.contains_key(&node) {
                let key = PeerRequestKey::HandOver(checkout);
                self.with_grantor(node, |grantor, now| {
                    grantor.on_peer_response(now, key, PeerResponse::NoResponse)
                });
            }
        }
    }

    /// Installs an entitlement with other names for the same sets. The old pools are left without
    /// entitled units, although their units are still in use.
    pub(crate) fn rename_sets(&mut self) {
        self.reinstall_entitlement("other");
    }

    pub(crate) fn restore_set_names(&mut self) {
        self.reinstall_entitlement("set");
    }

    fn reinstall_entitlement(&mut self, name: &str) {
        self.serial += 1;
        let command = install_command(self.serial, name, self.features, self.units, None);
        let outcome = self.change_catalog(command);
        assert!(matches!(outcome, CommandOutcome::Installed { .. }), "{outcome:?}");
    }

    /// Applies an operator's command, and gives all grantors the new catalog.
    pub(crate) fn change_catalog(&mut self, command: Command) -> CommandOutcome {
        let outcome = self.replica.apply(Moment(self.now_ms), &[command]).remove(0);
        let catalog = self.replica.ledger.catalog();
        for node in self.grantors.keys().copied().collect::<Vec<_>>() {
            self.with_grantor(node, |grantor, now| grantor.on_catalog(now, catalog.clone()));
        }
        self.run_until_idle();
        outcome
    }

    /// Runs `work` on a node's grantor, and adds its CPU time to that node's cost.
    pub(crate) fn with_grantor<R>(
        &mut self,
        node: NodeId,
        work: impl FnOnce(&mut Grantor, Now) -> R,
    ) -> R {
        let now = self.now();
        let grantor = self.grantors.get_mut(&node).unwrap();
        let started_at = thread_cpu_time();
        let result = work(grantor, now);
        tick_if_due(grantor, now);
        *self.grantor_cost.entry(node).or_default() += thread_cpu_time() - started_at;
        result
    }

    fn with_allocator(&mut self, work: impl FnOnce(&mut Allocator, Now, &mut Replica)) {
        let now = self.now();
        let started_at = thread_cpu_time();
        work(&mut self.allocator, now, &mut self.replica);
        self.ledger_cost += thread_cpu_time() - started_at;
    }

    /// Performs all effects, until no machine has another one.
    fn run_until_idle(&mut self) {
        loop {
            let mut is_idle = true;
            for node in self.grantors.keys().copied().collect::<Vec<_>>() {
                for effect in self.grantors.get_mut(&node).unwrap().take_effects() {
                    is_idle = false;
                    self.perform_grantor_effect(node, effect);
                }
            }
            for effect in self.allocator.take_effects() {
                is_idle = false;
                let hops = if matches!(effect, AllocatorEffect::Propose { .. }) { 2 } else { 1 };
                self.after_hops(hops, |cluster| cluster.perform_allocator_effect(effect));
            }
            if is_idle {
                return;
            }
        }
    }

    fn perform_grantor_effect(&mut self, node: NodeId, effect: GrantorEffect) {
        match effect {
            GrantorEffect::Answer { ticket, answer } => {
                if self.in_flight.contains_key(&ticket) {
                    self.deliver_response(ticket, PeerResponse::from_grantor_response(&answer));
                } else {
                    self.answers.insert(ticket, answer);
                }
            }
            GrantorEffect::SendRequest(request) => {
                self.after_hops(1, move |cluster| cluster.send_peer_request(node, request));
            }
        }
    }

    fn send_peer_request(&mut self, node: NodeId, request: PeerRequest) {
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        self.in_flight.insert(ticket, (node, request.key()));
        match request {
            PeerRequest::OpenLease { after } => {
                let process = ProcessId(u128::from(node.0).to_be_bytes());
                let request =
                    OpenLeaseRequest { node, process, after, ended_processes: Vec::new() };
                self.with_allocator(|allocator, now, replica| {
                    allocator.handle_open(now, replica, request, ticket)
                });
            }
            PeerRequest::Heartbeat { epoch, seq, last_answered_seq, since, report } => {
                let applied = Some(self.replica.ledger.checkpoint());
                let request = HeartbeatRequest {
                    node,
                    epoch,
                    seq,
                    last_answered_seq,
                    since,
                    applied,
                    report: *report,
                };
                self.with_allocator(|allocator, now, replica| {
                    allocator.handle_heartbeat(now, replica, request, ticket)
                });
            }
            PeerRequest::Operate(operation) => {
                self.max_operation_actions =
                    self.max_operation_actions.max(operation.actions.len());
                let is_reclaim =
                    |action: &&AllocationAction| matches!(action, AllocationAction::Reclaim { .. });
                self.reclaims += operation.actions.iter().filter(is_reclaim).count();
                for action in &operation.actions {
                    if let AllocationAction::Return { allocation, units } = action {
                        let pool = self.replica.ledger.allocation(*allocation).unwrap().pool;
                        self.returned_units.push((pool, units.get()));
                    }
                }
                self.with_allocator(|allocator, _, replica| {
                    allocator.handle_operate(replica, node, operation, ticket);
                });
            }
            PeerRequest::HandOver { from, checkout, receipt } => {
                self.hand_overs += 1;
                if self.unresponsive.contains(&from) || !self.grantors.contains_key(&from) {
                    let give_up_at = self.now_ms + PEER_TIMEOUT_MS;
                    self.pending_timeouts.push_back((give_up_at, node, checkout));
                    return;
                }
                self.with_grantor(from, |grantor, now| {
                    grantor.handle_hand_over(now, &receipt, node, ticket)
                });
            }
            PeerRequest::ForwardCheckin { to, receipt, .. } => {
                if !self.unresponsive.contains(&to) && self.grantors.contains_key(&to) {
                    self.with_grantor(to, |grantor, now| {
                        grantor.handle_forwarded_checkin(now, &receipt, ticket)
                    });
                }
            }
        }
    }

    fn deliver_response(&mut self, ticket: ResponseTicket, response: PeerResponse) {
        let Some((node, key)) = self.in_flight.remove(&ticket) else { return };
        if self.grantors.contains_key(&node) {
            self.with_grantor(node, |grantor, now| grantor.on_peer_response(now, key, response));
        }
    }

    fn perform_allocator_effect(&mut self, effect: AllocatorEffect) {
        match effect {
            AllocatorEffect::Propose { token, commands } => {
                self.with_allocator(|allocator, now, replica| {
                    let outcomes = replica.apply(now.steady, &commands);
                    allocator.on_proposed(now, replica, token, Some(&outcomes));
                });
                for node in self.grantors.keys().copied().collect::<Vec<_>>() {
                    // After each commit, every grantor learns what has changed in its allocations.
                    let synced_version = self.grantors[&node].synced_version();
                    let view = self.replica.ledger.view_since(node, synced_version);
                    self.after_hops(1, move |cluster| {
                        cluster.with_grantor(node, |grantor, now| grantor.on_view(now, &view));
                    });
                }
            }
            AllocatorEffect::Recall { node, recalls } => {
                let returning = self.grantors.contains_key(&node).then(|| {
                    self.with_grantor(node, |grantor, now| grantor.handle_recall(now, &recalls))
                });
                let pools: Vec<_> = recalls.iter().map(|recall| recall.pool).collect();
                self.after_hops(1, move |cluster| {
                    cluster.with_allocator(|allocator, _, _| {
                        allocator.on_recall_response(node, &pools, returning.as_deref())
                    });
                });
            }
            AllocatorEffect::Respond { ticket, response } => {
                self.deliver_response(ticket, response)
            }
        }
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
                if tickets.iter().all(|ticket| self.answers.contains_key(ticket)) {
                    break;
                }
                self.advance(TICK_MS);
            }
            for ticket in tickets {
                match self.answers.remove(&ticket) {
                    Some(GrantorResponse::Granted { receipt, .. }) => receipts.push(receipt),
                    other => panic!("{other:?}"),
                }
            }
        }
        receipts
    }

    fn request_checkout(&mut self, node: u64, features: &[usize]) -> ResponseTicket {
        self.last_ticket += 1;
        let ticket = self.last_ticket;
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
            let first = self.last_ticket + 1;
            self.last_ticket += batch.len() as u64;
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
                let answer = self.answers.remove(&ticket);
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
                        self.last_ticket += 1;
                        let ticket = self.last_ticket;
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
        match self.answers.remove(&ticket) {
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
        self.grantor_cost.clear();
        self.ledger_cost = Duration::ZERO;
        self.hand_overs = 0;
        self.reclaims = 0;
    }

    pub(crate) fn cost(&self) -> Duration {
        self.grantor_cost.values().sum::<Duration>() + self.ledger_cost
    }

    pub(crate) fn epoch(&self, node: u64) -> u64 {
        self.grantors[&NodeId(node)].status().epoch.unwrap().0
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

fn now(ms: u64) -> Now {
    // The entitlement is valid on this day.
    Now { steady: Moment(ms), wall_ms: 1_795_564_800_000 + i64::try_from(ms).unwrap() }
}

pub(crate) fn feature_id(feature: usize) -> leasehold_core::id::FeatureId {
    format!("asr.tier{feature}").parse().unwrap()
}

/// An entitlement with these features, in sets of at most 250.
fn install_command(
    serial: u64,
    set_prefix: &str,
    features: usize,
    units: u64,
    autonomy_s: Option<u64>,
) -> Command {
    let all_features: Vec<usize> = (0..features).collect();
    let sets = all_features.chunks(250).enumerate().map(|(number, features)| LicenseSet {
        name: format!("{set_prefix}-{number}").parse().unwrap(),
        kind: SetKind::Production,
        home: autonomy_s.map(|_| "east".parse().unwrap()),
        covers: Vec::new(),
        starts: "2026-01-01".parse().unwrap(),
        contract_end: "2028-12-31".parse().unwrap(),
        maintenance_until: "2028-12-31".parse().unwrap(),
        autonomy_s,
        features: features
            .iter()
            .map(|feature| FeatureLine { feature: feature_id(*feature), units })
            .collect(),
    });
    let entitlement = Entitlement {
        format: FORMAT,
        cluster: CLUSTER,
        serial,
        issued: "2026-01-01".parse().unwrap(),
        customer: "Scale".to_owned(),
        contact_days: 60,
        sets: sets.collect(),
    };
    let envelope = entitlement.sign(&SigningKey::from_bytes(&[3; 32]));
    Command::install_entitlement(envelope)
}
