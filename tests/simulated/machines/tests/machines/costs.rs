//! Microbenchmarks: the CPU time of the state machines at several sizes. `make bench` runs the
//! ignored tests in a release build, and copies their tables into `docs/internals/results/bench.txt`. A test
//! fails if a cost is above its limit.
//!
//! A node's *grantor* grants license units to engines. It *draws* them from the reserve of the
//! replicated *ledger*, through the leader's *allocator*. `CostWorld` has a ledger and grantors,
//! and answers their requests itself, in place of an allocator. `MeasuredLeader` adds a real
//! allocator. Commits take no time here, and the reserve always has the units that a grantor asks
//! for.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_grantor::message::{CheckoutItem, EngineUsage, GrantorEffect, GrantorResponse};
use leasehold_grantor::{EngineSlot, Grantor, GrantorConfig};
use leasehold_leader::allocator::Allocator;
use leasehold_leader::allocator::message::{AllocatorEffect, HeartbeatRequest};
use leasehold_ledger::command::{
    AllocationAction, BootstrapConfig, Command, CommandOutcome, Heartbeat,
};
use leasehold_ledger::id::{
    ClientId, ClusterId, Epoch, FeatureId, NodeId, PoolId, RequestId, SiteName,
};
use leasehold_ledger::time::{Moment, Now, Timings};
use leasehold_ledger::units::Units;
use leasehold_ledger::usage::{CounterValues, Segment, UsageCounter, UsageCounts};
use leasehold_ledger::{HomeSetting, NodeView, Placement, Replica, SetState, SupportedLevels};
use leasehold_messages::{
    AllocationRequest, AllocationResult, FeatureUnits, GrantorReport, HeartbeatAck,
    LedgerOperation, OpenLeaseOutcome, OpenLeaseResponse, OperationResponse, PeerRequest,
    PeerResponse, PoolUse,
};
use leasehold_types::entitlement::{
    Entitlement, FORMAT, FeatureLine, LicenseSet, SetKind, SigningKey,
};
use leasehold_types::limits::ACTIONS_PER_OPERATION_MAX;

use crate::cluster::thread_cpu_time;
use crate::cost_table::{CostTable, kilobytes};
use crate::scale::RENEWAL_US_MAX;

const CLUSTER: ClusterId = ClusterId([7; 16]);
/// How many renewals an engine sends in one request.
const RENEWAL_BATCH_SIZE: usize = 512;
/// The lifetime of checkouts. It is so long that none ends during a measurement.
const TTL_MS: u64 = 3_600_000;
/// One such step a second for each of 100 nodes takes 1 % of a core.
const LEADER_STEP_US_MAX: f64 = 100.0;
/// Usage may delay a caller's draw for as long as the grantor's longest step delays a checkout.
const SEGMENT_US_MAX: f64 = 10_000.0;

/// A ledger, and the grantors of some of its nodes.
struct CostWorld {
    now_ms: u64,
    replica: Replica,
    grantors: BTreeMap<NodeId, Grantor>,
    answers: Vec<GrantorResponse>,
    last_ticket: u64,
}

fn now(ms: u64) -> Now {
    // The entitlement is valid on this day.
    Now { steady: Moment(ms), wall_ms: 1_795_564_800_000 + i64::try_from(ms).unwrap() }
}

impl CostWorld {
    /// Makes a cluster of `nodes` nodes with `units` units of each feature. Only the first
    /// `grantors` nodes have a grantor.
    fn new(nodes: u64, grantors: u64, features: usize, units: u64) -> Self {
        Self::with_entitlement(nodes, grantors, &floating_entitlement(features, units))
    }

    /// If sets have homes, each site has three nodes. Otherwise, all nodes are at one site.
    fn with_entitlement(nodes: u64, grantors: u64, entitlement: &Entitlement) -> Self {
        let has_sites = entitlement.sets.iter().any(|set| set.home == Some(site(1)));
        let site_of = |node: u64| site(if has_sites { (node - 1) / 3 } else { 0 });
        let key = SigningKey::from_bytes(&[3; 32]);
        let config = BootstrapConfig {
            cluster: CLUSTER,
            timings: Timings { checkout_ttl_ms: TTL_MS, ..Timings::default() },
            receipt_key: [1; 32],
            trusted_keys: vec![key.verifying_key().to_bytes()],
            level: SupportedLevels::THIS_BUILD.highest,
            contact_day_ms: leasehold_ledger::cloud::DAY_MS,
        };
        let mut commands = vec![Command::Bootstrap(config)];
        commands.extend((1..=nodes).map(|node| Command::Admit {
            node: NodeId(node),
            site: site_of(node),
            name: format!("node-{node}").parse().unwrap(),
        }));
        commands.push(Command::install_entitlement(entitlement.sign(&key)));
        let now_ms = 1_000;
        let mut replica = Replica::default();
        replica.apply(Moment(now_ms), &commands);
        let grantor = |node| {
            Grantor::new(GrantorConfig {
                node: NodeId(node),
                site: site_of(node),
                max_units_per_client: None,
            })
        };
        let grantors = (1..=grantors).map(|node| (NodeId(node), grantor(node))).collect();
        let mut world = Self { now_ms, replica, grantors, answers: Vec::new(), last_ticket: 0 };
        // Two rounds: the first lease at a site opens the license sets of this site, and the
        // grantors learn that from a second catalog.
        for _ in 0..2 {
            world.now_ms += 1_000;
            let now = now(world.now_ms);
            let catalog = world.replica.ledger.catalog();
            world
                .grantors
                .values_mut()
                .for_each(|grantor| grantor.on_catalog(now, catalog.clone()));
            world.run_until_idle();
        }
        world
    }

    fn apply(&mut self, command: Command) -> CommandOutcome {
        self.replica.apply(Moment(self.now_ms), &[command]).remove(0)
    }

    fn open_lease(&mut self, node: NodeId, after: Epoch) -> Epoch {
        let process = leasehold_ledger::id::ProcessId(u128::from(node.0).to_be_bytes());
        let open = Command::OpenLease {
            node,
            process,
            after,
            dead_processes: Vec::new(),
            takeover_seq: None,
        };
        let outcome = self.apply(open);
        let CommandOutcome::Opened { epoch } = outcome else { panic!("{outcome:?}") };
        epoch
    }

    /// Performs the effects of all grantors until there are none left. Returns the CPU time of the
    /// grantors.
    fn run_until_idle(&mut self) -> Duration {
        let mut cost = Duration::ZERO;
        let nodes: Vec<NodeId> = self.grantors.keys().copied().collect();
        loop {
            let mut is_idle = true;
            for node in &nodes {
                let effects = self.grantors.get_mut(node).unwrap().take_effects();
                for effect in effects {
                    is_idle = false;
                    cost += self.perform(*node, effect);
                }
            }
            if is_idle {
                return cost;
            }
        }
    }

    fn perform(&mut self, node: NodeId, effect: GrantorEffect) -> Duration {
        match effect {
            GrantorEffect::Answer { answer, .. } => {
                self.answers.push(answer);
                Duration::ZERO
            }
            GrantorEffect::SaveRecord(_) => unreachable!("no set has an unlimited autonomy"),
            GrantorEffect::SendRequest(request) => {
                let key = request.key();
                let response = self.respond(node, request);
                self.time_grantor(node, |grantor, now| grantor.on_peer_response(now, key, response))
            }
        }
    }

    /// Answers a grantor's request as the leader would, but at once.
    fn respond(&mut self, node: NodeId, request: PeerRequest) -> PeerResponse {
        match request {
            PeerRequest::OpenLease { after } => {
                let outcome = OpenLeaseOutcome::Opened(self.open_lease(node, after));
                PeerResponse::OpenLease(OpenLeaseResponse {
                    outcome,
                    view: self.replica.ledger.view(node),
                })
            }
            PeerRequest::Heartbeat { epoch, seq, since, .. } => {
                let heartbeat = Heartbeat { node, epoch, seq, view_version: 0, applied: None };
                self.apply(Command::Heartbeat {
                    heartbeats: vec![heartbeat],
                    wall_ms: 0,
                    elapsed_ms: 0,
                });
                let view = self.replica.ledger.view_since(node, since);
                PeerResponse::Heartbeat(HeartbeatAck { live: true, is_renewed: true, view })
            }
            PeerRequest::Operate(operation) => {
                PeerResponse::Operated(self.operate(node, operation))
            }
            PeerRequest::HandOver { .. } | PeerRequest::ForwardCheckin { .. } => {
                panic!("{request:?}")
            }
        }
    }

    /// Applies a grantor's operation, with a draw from the first pool of each allocation request.
    fn operate(&mut self, node: NodeId, operation: LedgerOperation) -> OperationResponse {
        let LedgerOperation { epoch, number, since, mut actions, requests } = operation;
        let own_actions = actions.len();
        let ledger = &self.replica.ledger;
        let draw = |request: &AllocationRequest| {
            let pool = request.pools[0];
            let units =
                (request.needed_units + request.headroom_units).min(ledger.reserve(pool).get());
            AllocationAction::Draw { pool, units: Units::new(units).unwrap() }
        };
        actions.extend(requests.iter().map(draw));
        let outcome = self.apply(Command::Operate { node, epoch, operation: number, actions });
        let CommandOutcome::Operated(mut outcomes) = outcome else { panic!("{outcome:?}") };
        // The grantor expects outcomes only for the actions that it sent.
        outcomes.truncate(own_actions);
        let results = vec![AllocationResult::Fulfilled; requests.len()];
        let view = self.replica.ledger.view_since(node, since);
        OperationResponse::Applied { outcomes, results, view }
    }

    fn time_grantor(&mut self, node: NodeId, work: impl FnOnce(&mut Grantor, Now)) -> Duration {
        let grantor = self.grantors.get_mut(&node).unwrap();
        let started_at = thread_cpu_time();
        work(grantor, now(self.now_ms));
        thread_cpu_time() - started_at
    }

    /// Checks out `count` times: one unit of each of these features. Returns the receipts, and the
    /// CPU time of the grantor.
    fn check_out(
        &mut self,
        node: NodeId,
        count: usize,
        features: &[usize],
    ) -> (Vec<Vec<u8>>, Duration) {
        let mut receipts = Vec::with_capacity(count);
        let mut cost = Duration::ZERO;
        while receipts.len() < count {
            let batch = RENEWAL_BATCH_SIZE.min(count - receipts.len());
            let items: Vec<CheckoutItem> =
                (0..batch).map(|_| self.checkout_item(features)).collect();
            cost += self.time_grantor(node, |grantor, now| {
                items.into_iter().for_each(|item| grantor.handle_checkout(now, item, 0));
            });
            cost += self.run_until_idle();
            while self.answers.len() < batch {
                self.now_ms += 50;
                cost += self.time_grantor(node, Grantor::on_tick);
                cost += self.run_until_idle();
            }
            receipts.extend(self.answers.drain(..).map(|answer| {
                let GrantorResponse::Granted { receipt, .. } = answer else { panic!("{answer:?}") };
                receipt
            }));
        }
        (receipts, cost)
    }

    fn checkout_item(&mut self, features: &[usize]) -> CheckoutItem {
        self.last_ticket += 1;
        let line = |feature: &usize| FeatureUnits { feature: feature_id(*feature), units: 1 };
        CheckoutItem {
            request: RequestId(u128::from(self.last_ticket).to_be_bytes()),
            client: ClientId(1),
            lines: features.iter().map(line).collect(),
            wait_ms: 60_000,
            engine_build: None,
            tenant: None,
            engine: EngineSlot::default(),
        }
    }

    /// Renews all receipts at `node`, in batches. Returns the CPU time of its grantor.
    fn renew(&mut self, node: NodeId, receipts: &[Vec<u8>]) -> Duration {
        let mut cost = Duration::ZERO;
        for batch in receipts.chunks(RENEWAL_BATCH_SIZE) {
            cost += self.time_grantor(node, |grantor, now| {
                let usage = EngineUsage::default();
                batch.iter().for_each(|receipt| {
                    grantor.handle_renew(now, ClientId::ANYONE, receipt, 1, &usage, 0)
                });
            });
            cost += self.run_until_idle();
        }
        let renewed = self
            .answers
            .drain(..)
            .filter(|answer| matches!(answer, GrantorResponse::Renewed { .. }));
        assert_eq!(renewed.count(), receipts.len());
        cost
    }

    /// Draws two units of every pool for each of these nodes, which have no grantor.
    fn draw_from_all_pools(&mut self, nodes: std::ops::RangeInclusive<u64>) {
        let pools: Vec<PoolId> = self.replica.ledger.pools().keys().copied().collect();
        for node in nodes.map(NodeId) {
            let epoch = self.open_lease(node, Epoch::default());
            for (number, pools) in (1..).zip(pools.chunks(ACTIONS_PER_OPERATION_MAX)) {
                let draw = |pool: &PoolId| AllocationAction::Draw {
                    pool: *pool,
                    units: Units::new(2).unwrap(),
                };
                let actions = pools.iter().map(draw).collect();
                self.apply(Command::Operate { node, epoch, operation: number, actions });
            }
        }
    }
}

fn feature_id(feature: usize) -> FeatureId {
    format!("asr.tier{feature}").parse().unwrap()
}

fn site(number: u64) -> SiteName {
    format!("site-{number}").parse().unwrap()
}

/// An entitlement with these features, in sets of at most 250. The sets have no home.
fn floating_entitlement(features: usize, units: u64) -> Entitlement {
    homed_entitlement(&[None], features, units)
}

/// An entitlement with `features` features for each home site. A set with a home also has an
/// autonomy: its site may keep granting it for 15 minutes while isolated.
fn homed_entitlement(homes: &[Option<u64>], features: usize, units: u64) -> Entitlement {
    let all_features: Vec<usize> = (0..features * homes.len()).collect();
    let features_by_home = homes.iter().zip(all_features.chunks(features));
    let set_contents = features_by_home
        .flat_map(|(home, features)| features.chunks(250).map(move |chunk| (*home, chunk)));
    let sets = set_contents.enumerate().map(|(number, (home, features))| LicenseSet {
        name: format!("set-{number}").parse().unwrap(),
        kind: SetKind::Production,
        home: home.map(site),
        covers: Vec::new(),
        starts: "2026-01-01".parse().unwrap(),
        contract_end: "2028-12-31".parse().unwrap(),
        maintenance_until: "2028-12-31".parse().unwrap(),
        autonomy_s: home.map(|_| 900),
        features: features
            .iter()
            .map(|feature| FeatureLine { feature: feature_id(*feature), units })
            .collect(),
    });
    Entitlement {
        format: FORMAT,
        cluster: CLUSTER,
        serial: 1,
        issued: "2026-01-01".parse().unwrap(),
        customer: "Scale".to_owned(),
        contact_days: 60,
        sets: sets.collect(),
    }
}

/// The leader's machines: an allocator, and the ledger that its proposals go to.
struct MeasuredLeader<'a> {
    allocator: Allocator,
    world: &'a mut CostWorld,
}

impl MeasuredLeader<'_> {
    /// Performs the allocator's effects. Returns the number of commands in each log entry, and the
    /// number of recalls.
    fn run_until_idle(&mut self) -> (Vec<usize>, usize) {
        let now = now(self.world.now_ms);
        let replica = &mut self.world.replica;
        let mut entries = Vec::new();
        let mut recalls = 0;
        loop {
            let effects = self.allocator.take_effects();
            if effects.is_empty() {
                return (entries, recalls);
            }
            for effect in effects {
                match effect {
                    AllocatorEffect::Propose { token, commands } => {
                        entries.push(commands.len());
                        let outcomes = replica.apply(now.steady, &commands);
                        self.allocator.on_proposed(now, replica, token, Some(&outcomes));
                    }
                    AllocatorEffect::Recall { .. } => recalls += 1,
                    AllocatorEffect::Respond { .. } => {}
                }
            }
        }
    }

    /// The CPU time of one node's heartbeat, if the heartbeats of all nodes share a log entry.
    fn heartbeat(&mut self, seq: u64) -> Duration {
        let usage = PoolUse { in_use: 1, free: 1 };
        let pools = self.world.replica.ledger.pools().keys().map(|pool| (*pool, usage));
        let pools: BTreeMap<PoolId, PoolUse> = pools.collect();
        self.heartbeat_with(seq, |_| pools.clone())
    }

    fn heartbeat_with(
        &mut self,
        seq: u64,
        pools: impl Fn(NodeId) -> BTreeMap<PoolId, PoolUse>,
    ) -> Duration {
        self.world.now_ms += 1_000;
        let now = now(self.world.now_ms);
        let ledger = &self.world.replica.ledger;
        let applied = Some(ledger.checkpoint());
        let since = ledger.version();
        let heartbeat = |(node, lease): (NodeId, &leasehold_ledger::LeaseRecord)| {
            let report = GrantorReport { pools: pools(node), ..GrantorReport::default() };
            HeartbeatRequest {
                node,
                epoch: lease.epoch,
                seq,
                last_answered_seq: seq - 1,
                since,
                applied,
                report,
            }
        };
        let heartbeats: Vec<HeartbeatRequest> = ledger.leases().map(heartbeat).collect();
        let count = u32::try_from(heartbeats.len()).unwrap();
        let started_at = thread_cpu_time();
        for heartbeat in heartbeats {
            self.allocator.handle_heartbeat(now, &self.world.replica, heartbeat, 0);
        }
        self.run_until_idle();
        (thread_cpu_time() - started_at) / count
    }

    fn draw(&mut self, node: NodeId, pool: PoolId) -> Duration {
        let ledger = &self.world.replica.ledger;
        let lease = ledger.node(node).and_then(|node| node.lease.as_ref()).unwrap();
        let requests = vec![AllocationRequest {
            pools: vec![pool],
            needed_units: 1,
            headroom_units: 0,
            waited_ms: 0,
        }];
        let operation = LedgerOperation {
            epoch: lease.epoch,
            number: lease.operation + 1,
            since: ledger.version(),
            actions: Vec::new(),
            requests,
        };
        let started_at = thread_cpu_time();
        self.allocator.handle_operate(&self.world.replica, node, operation, 0);
        self.run_until_idle();
        thread_cpu_time() - started_at
    }

    fn tick(&mut self) -> Duration {
        self.world.now_ms += 100;
        let started_at = thread_cpu_time();
        self.allocator.on_tick(now(self.world.now_ms), &self.world.replica);
        let elapsed = thread_cpu_time() - started_at;
        self.run_until_idle();
        elapsed
    }
}

/// The median of several measurements, because other programs use the same core and its caches.
fn median_us(tries: usize, mut measure: impl FnMut() -> Duration) -> f64 {
    let mut samples: Vec<Duration> = (0..tries).map(|_| measure()).collect();
    samples.sort_unstable();
    as_micros(samples[tries / 2])
}

fn as_micros(elapsed: Duration) -> f64 {
    elapsed.as_secs_f64() * 1e6
}

const FIRST_NODE: NodeId = NodeId(1);
const SECOND_NODE: NodeId = NodeId(2);

impl CostWorld {
    /// Gives every set a home site that was down and is healthy again, while nodes elsewhere still
    /// hold units of each pool. The backup set stays active until these units are back.
    fn keep_backup_set_active(&mut self, features: usize, units: u64) {
        let mut entitlement = floating_entitlement(features, units);
        let home = "north";
        let home_node = NodeId(100_000);
        let production_sets: Vec<_> = entitlement.sets.iter().map(|set| set.name.clone()).collect();
        let spare = LicenseSet {
            name: "spare".parse().unwrap(),
            kind: SetKind::Backup,
            covers: vec![home.parse().unwrap()],
            features: vec![FeatureLine { feature: feature_id(0), units }],
            ..entitlement.sets[0].clone()
        };
        entitlement.serial = 2;
        entitlement.sets.push(spare);
        self.apply(Command::install_entitlement(
            entitlement.sign(&SigningKey::from_bytes(&[3; 32])),
        ));
        let name = "lost".parse().unwrap();
        self.apply(Command::Admit { node: home_node, site: home.parse().unwrap(), name });
        for set in production_sets {
            let home = Some(HomeSetting::At(home.parse().unwrap()));
            let placement = Placement { home, ..Placement::default() };
            assert_eq!(
                self.apply(Command::Place { set, after: 0, placement }),
                CommandOutcome::Done
            );
        }
        // The only node of the home site loses its lease, which activates the backup set.
        let epoch = self.open_lease(home_node, Epoch::default());
        assert_eq!(
            self.apply(Command::Freeze { node: home_node, epoch, seq: 0, silent_ms: 0 }),
            CommandOutcome::Done
        );
        self.advance_ledger_clock(60_000);
        // The node returns, and stays healthy for a checkout's lifetime. That ends the outage.
        self.open_lease(home_node, epoch);
        (0..=TTL_MS / 60_000).for_each(|_| self.advance_ledger_clock(60_000));
        let spare = self.replica.ledger.sets().get(&"spare".parse().unwrap()).unwrap();
        assert_eq!(spare.state, SetState::Active);
        assert!(self.replica.ledger.sites().all(|(_, site)| site.outage.is_none()));
    }

    fn lease_of(&self, node: NodeId) -> (Epoch, u64) {
        let lease = self.replica.ledger.node(node).and_then(|node| node.lease.as_ref()).unwrap();
        (lease.epoch, lease.seq)
    }

    fn heartbeat(&mut self, node: NodeId, epoch: Epoch, seq: u64) -> Duration {
        let heartbeats = vec![Heartbeat { node, epoch, seq, view_version: 0, applied: None }];
        let started_at = thread_cpu_time();
        self.apply(Command::Heartbeat { heartbeats, wall_ms: 0, elapsed_ms: 0 });
        thread_cpu_time() - started_at
    }

    fn advance_ledger_clock(&mut self, elapsed_ms: u64) {
        self.apply(Command::Heartbeat { heartbeats: Vec::new(), wall_ms: 0, elapsed_ms });
    }
}

/// Regression: with 10,000 waiting requests for different numbers of units, the grantor took 7 ms
/// to reject an invalid receipt, and 1.4 ms for the checkout of another engine. A flood of such
/// requests ended running calls.
#[test]
fn thousands_of_different_queue_keys_do_not_slow_the_grantor() {
    let node = NodeId(1);
    let units = 20_000;
    let mut world = CostWorld::new(1, 1, 2, units);
    let mut item_for = |client, units| {
        let lines = vec![FeatureUnits { feature: feature_id(0), units }];
        CheckoutItem { client: ClientId(client), lines, ..world.checkout_item(&[0]) }
    };
    let all_units = item_for(1, units);
    let waiting: Vec<_> =
        (1..=5_000).flat_map(|units| [item_for(2, units), item_for(3, units)]).collect();
    let other_feature: Vec<_> = (0..2_000).map(|_| world.checkout_item(&[1])).collect();
    world.time_grantor(node, |grantor, now| grantor.handle_checkout(now, all_units, 0));
    world.run_until_idle();
    let mut cost = world.time_grantor(node, |grantor, now| {
        waiting.into_iter().for_each(|item| grantor.handle_checkout(now, item, 0));
    });
    cost += world.time_grantor(node, |grantor, now| {
        for item in other_feature {
            grantor.handle_checkin(now, ClientId::ANYONE, b"", &EngineUsage::default(), 0);
            grantor.handle_checkout(now, item, 0);
        }
    });
    cost += world.run_until_idle();
    // With the regression, this takes 20 s.
    assert!(cost < Duration::from_secs(1), "{cost:?}");
}

#[test]
#[ignore = "measures a release build: make bench"]
fn cost_of_heartbeats_with_and_without_an_active_backup_set() {
    let header = "| µs of CPU | 3 nodes, 10 pools | 10, 100 | 100, 1,000".to_owned();
    let mut table = CostTable::new("by sites", header);
    for (nodes, pools) in [(3, 10), (10, 100), (100, 1_000)] {
        let mut world = CostWorld::new(nodes, 0, pools, 10_000);
        world.draw_from_all_pools(1..=nodes);
        let heartbeats = |world: &mut CostWorld| {
            let started_at = thread_cpu_time();
            (0..20).for_each(|_| world.advance_ledger_clock(50));
            (thread_cpu_time() - started_at) / 20
        };
        table.add(
            "entry of heartbeats, no outage",
            Some(20.0),
            median_us(21, || heartbeats(&mut world)),
        );
        world.keep_backup_set_active(pools, 10_000);
        let label = "entry of heartbeats, a backup set is active";
        table.add(label, Some(20.0), median_us(21, || heartbeats(&mut world)));
    }
    table.print_and_check();
}

/// Half of the first node's pools have an autonomy, so it keeps their units when it is isolated.
/// The units of the other half freeze, and their checkouts need other units when the node is back.
#[test]
#[ignore = "measures a release build: make bench"]
fn cost_of_a_node_that_becomes_isolated_and_returns() {
    let header = "| µs of CPU, pools with and without an autonomy, each | 5 | 50 | 500".to_owned();
    let mut table = CostTable::new("by autonomy", header);
    for pools in [5, 50, 500] {
        let mut world =
            CostWorld::with_entitlement(3, 1, &homed_entitlement(&[Some(0), None], pools, 1_000));
        let mut check_out_each = |features: std::ops::Range<usize>| -> Vec<Vec<u8>> {
            features.flat_map(|feature| world.check_out(FIRST_NODE, 10, &[feature]).0).collect()
        };
        let home_receipts = check_out_each(0..pools);
        let floating_receipts = check_out_each(pools..2 * pools);
        let renewal = median_us(21, || world.renew(FIRST_NODE, &floating_receipts))
            / floating_receipts.len() as f64;
        let (epoch, mut seq) = world.lease_of(FIRST_NODE);
        table.add("entry of a heartbeat", Some(20.0), {
            median_us(201, || {
                seq += 1;
                world.heartbeat(FIRST_NODE, epoch, seq)
            })
        });
        let silent_ms = Timings::default().lease_ms;
        let started_at = thread_cpu_time();
        world.apply(Command::Freeze { node: FIRST_NODE, epoch, seq, silent_ms });
        table.add(
            "entry that marks the node as isolated",
            None,
            as_micros(thread_cpu_time() - started_at),
        );
        let reconnection = world.heartbeat(FIRST_NODE, epoch, seq + 1);
        table.add("entry when the node is back", None, as_micros(reconnection));
        world.now_ms += Timings::default().heartbeat_ms;
        world.time_grantor(FIRST_NODE, Grantor::on_tick);
        world.run_until_idle();
        let renewal_after_freeze =
            as_micros(world.renew(FIRST_NODE, &floating_receipts)) / floating_receipts.len() as f64;
        world.renew(FIRST_NODE, &home_receipts);
        table.add("renewal, at the grantor", None, renewal);
        table.add("renewal that replaces frozen units", None, renewal_after_freeze);
    }
    table.print_and_check();
}

/// Makes ten sites of three nodes. The reserve has the units of each site's pools, and the
/// allocator has to spread them evenly over the nodes at home. Returns the number of commands in
/// each log entry, and the CPU time of the allocator's longest tick.
fn preallocate_at_home_sites(pools: usize) -> (Vec<usize>, Duration) {
    let homes: Vec<Option<u64>> = (0..10).map(Some).collect();
    let mut world = CostWorld::with_entitlement(30, 0, &homed_entitlement(&homes, pools, 300));
    for node in 1..=30 {
        world.open_lease(NodeId(node), Epoch::default());
    }
    let allocator = Allocator::new(now(world.now_ms));
    let mut leader = MeasuredLeader { allocator, world: &mut world };
    let mut seq = 0;
    let mut entries = Vec::new();
    let mut longest = Duration::ZERO;
    let mut idle_rounds = 0;
    while idle_rounds < 5 {
        seq += 1;
        let ledger = leader.world.replica.ledger.clone();
        leader.heartbeat_with(seq, |node| {
            let allocations = ledger.view(node).allocations;
            let free = |units| PoolUse { in_use: 0, free: units };
            allocations
                .iter()
                .map(|allocation| (allocation.pool, free(allocation.units.get())))
                .collect()
        });
        leader.world.now_ms += 1_000;
        let started_at = thread_cpu_time();
        leader.allocator.on_tick(now(leader.world.now_ms), &leader.world.replica);
        longest = longest.max(thread_cpu_time() - started_at);
        let (proposed, recalls) = leader.run_until_idle();
        assert_eq!(recalls, 0, "the allocator moves units that are spread evenly");
        idle_rounds = if proposed.is_empty() { idle_rounds + 1 } else { 0 };
        entries.extend(proposed);
    }
    let ledger = &leader.world.replica.ledger;
    let allocated_units: Vec<u64> = (1..=30)
        .flat_map(|node| ledger.view(NodeId(node)).allocations)
        .map(|allocation| allocation.units.get())
        .collect();
    assert_eq!(allocated_units, vec![100; 30 * pools], "units for each node and pool");
    (entries, longest)
}

#[test]
fn the_units_of_a_thousand_pools_move_home_in_a_few_small_log_entries() {
    let (entries, _) = preallocate_at_home_sites(100);
    assert!(entries.len() <= 5 && entries.iter().all(|commands| *commands < 1_100), "{entries:?}");
}

#[test]
#[ignore = "measures a release build: make bench"]
fn cost_of_moving_all_units_to_their_home_sites() {
    let header = "| ten sites of three nodes, pools of each site | 10 | 100".to_owned();
    let mut table = CostTable::new("by homes", header);
    for pools in [10, 100] {
        let (entries, longest) = preallocate_at_home_sites(pools);
        table.add("entries until all units are at home", Some(10.0), entries.len() as f64);
        table.add("commands in these entries", None, entries.iter().sum::<usize>() as f64);
        table.add("ms of CPU of the leader's longest tick", Some(20.0), as_micros(longest) / 1e3);
    }
    table.print_and_check();
}

#[test]
#[ignore = "measures a release build: make bench"]
fn cost_of_each_step_by_number_of_nodes_and_pools() {
    let header = "| µs of CPU | 3 nodes, 10 pools | 10, 100 | 100, 1,000".to_owned();
    let mut table = CostTable::new("by size", header);
    for (nodes, pools) in [(3, 10), (10, 100), (100, 1_000)] {
        let mut world = CostWorld::new(nodes, 1, pools, 10_000);
        world.draw_from_all_pools(2..=nodes);
        let mut receipts = Vec::new();
        for feature in 0..pools {
            receipts.extend(world.check_out(FIRST_NODE, 1, &[feature]).0);
        }
        let renewals = receipts.len() as f64;
        table.add(
            "renewal, at the grantor",
            Some(RENEWAL_US_MAX),
            median_us(21, || world.renew(FIRST_NODE, &receipts)) / renewals,
        );
        table.add(
            "checkout, at the grantor",
            None,
            median_us(21, || world.check_out(FIRST_NODE, 64, &[0]).1) / 64.0,
        );
        let pool_ids: Vec<PoolId> = world.replica.ledger.pools().keys().copied().collect();
        let allocator = Allocator::new(now(world.now_ms));
        let mut leader = MeasuredLeader { allocator, world: &mut world };
        let mut seq = 1_000;
        table.add("heartbeat, at the leader", Some(LEADER_STEP_US_MAX), {
            median_us(21, || {
                seq += 1;
                leader.heartbeat(seq)
            })
        });
        let mut next_pool = pool_ids.iter().cycle();
        table.add(
            "draw, at the leader",
            Some(LEADER_STEP_US_MAX),
            median_us(201, || leader.draw(SECOND_NODE, *next_pool.next().unwrap())),
        );
        table.add("tick of the leader", None, median_us(201, || leader.tick()));
        table.add("view of an entry, at each node", Some(20.0), {
            median_us(201, || {
                leader.draw(SECOND_NODE, *next_pool.next().unwrap());
                let started_at = thread_cpu_time();
                let synced_version = leader.world.grantors[&FIRST_NODE].synced_version();
                let view = leader.world.replica.ledger.view_since(FIRST_NODE, synced_version);
                leader.world.time_grantor(FIRST_NODE, |grantor, now| grantor.on_view(now, &view));
                let elapsed = thread_cpu_time() - started_at;
                leader.world.run_until_idle();
                elapsed
            })
        });
        table.add(
            "tick of a grantor",
            None,
            median_us(201, || world.time_grantor(FIRST_NODE, Grantor::on_tick)),
        );
        table.add("snapshot: copied while nothing is applied", None, {
            median_us(11, || {
                let started_at = thread_cpu_time();
                let copy = world.replica.ledger.clone();
                let elapsed = thread_cpu_time() - started_at;
                drop(copy);
                elapsed
            })
        });
    }
    table.print_and_check();
}

#[test]
#[ignore = "measures a release build: make bench"]
fn cost_of_requests_by_number_of_outstanding_checkouts() {
    let header = "| µs of the grantor's CPU | 100 outstanding | 10,000 | 1,000,000".to_owned();
    let mut table = CostTable::new("by checkouts", header);
    for outstanding in [100, 10_000, 1_000_000] {
        let mut world = CostWorld::new(1, 1, 1, 2_000_000);
        let (receipts, _) = world.check_out(FIRST_NODE, outstanding, &[0]);
        let sample: Vec<Vec<u8>> =
            receipts.iter().step_by(outstanding.div_ceil(5_000)).cloned().collect();
        let renewals = sample.len() as f64;
        table.add(
            "renewal",
            Some(RENEWAL_US_MAX),
            median_us(21, || world.renew(FIRST_NODE, &sample)) / renewals,
        );
        let mut granted_batches = Vec::new();
        table.add("checkout", None, {
            median_us(21, || {
                let (receipts, elapsed) = world.check_out(FIRST_NODE, 512, &[0]);
                granted_batches.push(receipts);
                elapsed
            }) / 512.0
        });
        let mut granted_batches = granted_batches.into_iter();
        table.add("check-in", None, {
            median_us(21, || {
                let receipts = granted_batches.next().unwrap();
                let elapsed = world.time_grantor(FIRST_NODE, |grantor, now| {
                    let usage = EngineUsage::default();
                    receipts.iter().for_each(|receipt| {
                        grantor.handle_checkin(now, ClientId::ANYONE, receipt, &usage, 0)
                    });
                });
                let elapsed = elapsed + world.run_until_idle();
                world.answers.clear();
                elapsed
            }) / 512.0
        });
        table.add(
            "tick",
            None,
            median_us(201, || world.time_grantor(FIRST_NODE, Grantor::on_tick)),
        );
    }
    table.print_and_check();
}

/// Measures the worst-case pause: while the grantor takes a step, no engine gets a response. A step
/// that serves engines has 64 items.
#[test]
#[ignore = "measures a release build: make bench"]
fn longest_steps_of_the_grantor() {
    let header = "| ms of CPU of the grantor's longest step | 1,000,000 known requests | 2,000,000"
        .to_owned();
    let mut table = CostTable::new("by steps", header);
    for checkouts in [1_000_000, 2_000_000] {
        let runs: Vec<_> = (0..5).map(|_| longest_steps(checkouts)).collect();
        for (row, (name, _)) in runs[0].iter().enumerate() {
            let mut runs = runs.iter();
            table.add(name, Some(10.0), median_us(5, || runs.next().unwrap()[row].1) / 1_000.0);
        }
    }
    table.print_and_check();
}

/// Takes a grantor with this many checkouts through all its steps. Returns the longest step of each
/// kind.
fn longest_steps(checkouts: usize) -> Vec<(&'static str, Duration)> {
    let mut world = CostWorld::new(1, 1, 1, 4_000_000);
    let usage = EngineUsage::default();
    let mut receipts = Vec::new();
    let growing = max_duration(checkouts / 64, |_| {
        let (granted, elapsed) = world.check_out(FIRST_NODE, 64, &[0]);
        receipts.extend(granted);
        elapsed
    });
    let batch = |round: usize| &receipts[round * 640..][..64];
    let mut steps = vec![("checkouts, while the tables grow", growing)];
    steps.push(("renewals", max_duration(1_000, |round| world.renew(FIRST_NODE, batch(round)))));
    steps.push((
        "check-ins",
        max_duration(1_000, |round| {
            world.time_grantor(FIRST_NODE, |grantor, now| {
                batch(round).iter().for_each(|receipt| {
                    grantor.handle_checkin(now, ClientId::ANYONE, receipt, &usage, 0)
                });
            }) + world.run_until_idle()
        }),
    ));
    let mut next_position = Some(0);
    let page_reads = std::iter::from_fn(|| {
        let position = next_position?;
        Some(world.time_grantor(FIRST_NODE, |grantor, now| {
            next_position = grantor.read_checkout_page(now.steady, position).next
        }))
    });
    steps.push(("a page of `leasehold who`", page_reads.max().unwrap()));
    let catalog = world.replica.ledger.catalog();
    let view = world.replica.ledger.view(FIRST_NODE);
    steps.push((
        "status, usage, and a view of the ledger",
        world.time_grantor(FIRST_NODE, |grantor, now| {
            drop((grantor.status(), grantor.take_usage(), grantor.take_checked_in()));
            grantor.on_catalog(now, catalog);
            grantor.on_view(now, &view);
        }),
    ));
    steps.push((
        "tick with a heartbeat",
        max_duration(10, |_| {
            world.now_ms += 1_000;
            world.time_grantor(FIRST_NODE, Grantor::on_tick) + world.run_until_idle()
        }),
    ));
    world.now_ms += 2 * TTL_MS;
    steps.push((
        "tick after a pause in which all expired",
        max_duration(500, |_| world.time_grantor(FIRST_NODE, Grantor::on_tick)),
    ));
    let mut discarded = None;
    steps.push((
        "end of the node's lease",
        world.time_grantor(FIRST_NODE, |grantor, now| {
            grantor.on_view(now, &NodeView { version: u64::MAX, live: false, ..view });
            discarded = grantor.take_discarded();
        }),
    ));
    assert!(discarded.is_some(), "the lease has not ended");
    steps
}

fn max_duration(times: usize, step: impl FnMut(usize) -> Duration) -> Duration {
    (0..times).map(step).max().unwrap()
}

/// A hundred nodes have used all features. Each adds its usage to the ledger's totals.
#[test]
#[ignore = "measures a release build: make bench"]
fn cost_of_usage_by_number_of_features() {
    let header = "| 100 nodes, features in use | 20 | 200 | 1,000".to_owned();
    let mut table = CostTable::new("by features used", header);
    for features in [20, 200, 1_000] {
        let mut world = CostWorld::new(100, 0, features, 1_000);
        let mut counted = UsageCounts::default();
        for feature in 0..features {
            let mut counts = CounterValues::single(UsageCounter::Checkouts, 90);
            counts.increment(UsageCounter::UnitMilliseconds, 2_700_000);
            counts.increment(UsageCounter::Recognitions, 800);
            counted.add(&feature_id(feature), SetKind::Production, &counts);
        }
        let kb_before = kilobytes(&world.replica.ledger);
        let series = world.replica.ledger.usage().totals.series;
        let mut nodes = (1..=100).map(NodeId);
        let mut log_kb = 0.0;
        table.add("µs of CPU to add a segment", Some(SEGMENT_US_MAX), {
            median_us(100, || {
                let segment =
                    Segment { series, number: 1, counted: counted.clone(), ..Segment::default() };
                let aggregate = Command::AggregateUsage { node: nodes.next().unwrap(), segment };
                log_kb = kilobytes(&aggregate);
                let started_at = thread_cpu_time();
                assert_eq!(world.apply(aggregate), CommandOutcome::Done);
                thread_cpu_time() - started_at
            })
        });
        table.add("kB of the log for a segment", Some(64.0), log_kb);
        let stored_kb = kilobytes(&world.replica.ledger) - kb_before;
        table.add("kB that the ledger stores", Some(800.0), stored_kb);
    }
    table.print_and_check();
}

/// The first node dies and its lease ends. Then all its calls renew at the second node.
#[test]
#[ignore = "measures a release build: make bench"]
fn cost_of_a_takeover_by_number_of_calls() {
    let header = "| s of CPU, calls of two features | 100 calls | 10,000 | 100,000".to_owned();
    let mut table = CostTable::new("by calls", header);
    for calls in [100, 10_000, 100_000] {
        let mut world = CostWorld::new(2, 2, 2, calls as u64 + 1_000);
        let (receipts, _) = world.check_out(FIRST_NODE, calls, &[0, 1]);
        let epoch = world.grantors.remove(&FIRST_NODE).unwrap().status().epoch.unwrap();
        let (seq, _) = world.replica.applied_times.last_heartbeat(FIRST_NODE, epoch).unwrap();
        assert_eq!(
            world.apply(Command::Freeze { node: FIRST_NODE, epoch, seq, silent_ms: 0 }),
            CommandOutcome::Done
        );
        let view = world.replica.ledger.view(SECOND_NODE);
        world.time_grantor(SECOND_NODE, |grantor, now| grantor.on_view(now, &view));
        let started_at = thread_cpu_time();
        let at_grantor = world.renew(SECOND_NODE, &receipts);
        let total = thread_cpu_time() - started_at;
        table.add("takeover, at the grantor that takes over", Some(3.0), at_grantor.as_secs_f64());
        table.add("takeover, with the ledger", None, total.as_secs_f64());
    }
    table.print_and_check();
}
