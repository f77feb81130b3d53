//! What the microbenchmarks measure. `CostWorld` has a ledger and grantors, and answers their requests
//! itself, in place of an allocator. `MeasuredLeader` adds a real allocator. Commits take no time here, and
//! the reserve always has the units that a grantor asks for.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_grantor::message::{CheckoutItem, EngineUsage, GrantorEffect, GrantorResponse};
use leasehold_grantor::{EngineSlot, Grantor, GrantorConfig};
use leasehold_leader::allocator::Allocator;
use leasehold_leader::allocator::message::{AllocatorEffect, HeartbeatRequest};
use leasehold_ledger::command::{
    AllocationAction, BootstrapConfig, Command, CommandOutcome, Heartbeat,
};
use leasehold_ledger::id::{ClientId, Epoch, FeatureId, NodeId, PoolId, RequestId, SiteName};
use leasehold_ledger::time::{Moment, Now, Timings};
use leasehold_ledger::units::Units;
use leasehold_ledger::{HomeSetting, Placement, Replica, SetState, SupportedLevels};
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

use super::{CLUSTER, RENEWAL_BATCH_SIZE, TTL_MS};

/// A ledger, and the grantors of some of its nodes.
pub(super) struct CostWorld {
    pub(super) now_ms: u64,
    pub(super) replica: Replica,
    pub(super) grantors: BTreeMap<NodeId, Grantor>,
    pub(super) answers: Vec<GrantorResponse>,
    pub(super) last_ticket: u64,
}

pub(super) fn now(ms: u64) -> Now {
    // The entitlement is valid on this day.
    Now { steady: Moment(ms), wall_ms: 1_795_564_800_000 + i64::try_from(ms).unwrap() }
}

impl CostWorld {
    /// Makes a cluster of `nodes` nodes with `units` units of each feature. Only the first
    /// `grantors` nodes have a grantor.
    pub(super) fn new(nodes: u64, grantors: u64, features: usize, units: u64) -> Self {
        Self::with_entitlement(nodes, grantors, &floating_entitlement(features, units))
    }

    /// If sets have homes, each site has three nodes. Otherwise, all nodes are at one site.
    pub(super) fn with_entitlement(nodes: u64, grantors: u64, entitlement: &Entitlement) -> Self {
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

    pub(super) fn apply(&mut self, command: Command) -> CommandOutcome {
        self.replica.apply(Moment(self.now_ms), &[command]).remove(0)
    }

    pub(super) fn open_lease(&mut self, node: NodeId, after: Epoch) -> Epoch {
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
    pub(super) fn run_until_idle(&mut self) -> Duration {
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

    pub(super) fn perform(&mut self, node: NodeId, effect: GrantorEffect) -> Duration {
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
    pub(super) fn respond(&mut self, node: NodeId, request: PeerRequest) -> PeerResponse {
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
    pub(super) fn operate(
        &mut self,
        node: NodeId,
        operation: LedgerOperation,
    ) -> OperationResponse {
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

    pub(super) fn time_grantor(
        &mut self,
        node: NodeId,
        work: impl FnOnce(&mut Grantor, Now),
    ) -> Duration {
        let grantor = self.grantors.get_mut(&node).unwrap();
        let started_at = thread_cpu_time();
        work(grantor, now(self.now_ms));
        thread_cpu_time() - started_at
    }

    /// Checks out `count` times: one unit of each of these features. Returns the receipts, and the
    /// CPU time of the grantor.
    pub(super) fn check_out(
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

    pub(super) fn checkout_item(&mut self, features: &[usize]) -> CheckoutItem {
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
    pub(super) fn renew(&mut self, node: NodeId, receipts: &[Vec<u8>]) -> Duration {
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
    pub(super) fn draw_from_all_pools(&mut self, nodes: std::ops::RangeInclusive<u64>) {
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

pub(super) fn feature_id(feature: usize) -> FeatureId {
    format!("asr.tier{feature}").parse().unwrap()
}

pub(super) fn site(number: u64) -> SiteName {
    format!("site-{number}").parse().unwrap()
}

/// An entitlement with these features, in sets of at most 250. The sets have no home.
pub(super) fn floating_entitlement(features: usize, units: u64) -> Entitlement {
    homed_entitlement(&[None], features, units)
}

/// An entitlement with `features` features for each home site. A set with a home also has an
/// autonomy: its site may keep granting it for 15 minutes while isolated.
pub(super) fn homed_entitlement(homes: &[Option<u64>], features: usize, units: u64) -> Entitlement {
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
pub(super) struct MeasuredLeader<'a> {
    pub(super) allocator: Allocator,
    pub(super) world: &'a mut CostWorld,
}

impl MeasuredLeader<'_> {
    /// Performs the allocator's effects. Returns the number of commands in each log entry, and the
    /// number of recalls.
    pub(super) fn run_until_idle(&mut self) -> (Vec<usize>, usize) {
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
    pub(super) fn heartbeat(&mut self, seq: u64) -> Duration {
        let usage = PoolUse { in_use: 1, free: 1 };
        let pools = self.world.replica.ledger.pools().keys().map(|pool| (*pool, usage));
        let pools: BTreeMap<PoolId, PoolUse> = pools.collect();
        self.heartbeat_with(seq, |_| pools.clone())
    }

    pub(super) fn heartbeat_with(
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

    pub(super) fn draw(&mut self, node: NodeId, pool: PoolId) -> Duration {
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

    pub(super) fn tick(&mut self) -> Duration {
        self.world.now_ms += 100;
        let started_at = thread_cpu_time();
        self.allocator.on_tick(now(self.world.now_ms), &self.world.replica);
        let elapsed = thread_cpu_time() - started_at;
        self.run_until_idle();
        elapsed
    }
}

/// The median of several measurements, because other programs use the same core and its caches.
pub(super) fn median_us(tries: usize, mut measure: impl FnMut() -> Duration) -> f64 {
    let mut samples: Vec<Duration> = (0..tries).map(|_| measure()).collect();
    samples.sort_unstable();
    as_micros(samples[tries / 2])
}

pub(super) fn as_micros(elapsed: Duration) -> f64 {
    elapsed.as_secs_f64() * 1e6
}

pub(super) const FIRST_NODE: NodeId = NodeId(1);
pub(super) const SECOND_NODE: NodeId = NodeId(2);

impl CostWorld {
    /// Gives every set a home site that was down and is healthy again, while nodes elsewhere still
    /// hold units of each pool. The backup set stays active until these units are back.
    pub(super) fn keep_backup_set_active(&mut self, features: usize, units: u64) {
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

    pub(super) fn lease_of(&self, node: NodeId) -> (Epoch, u64) {
        let lease = self.replica.ledger.node(node).and_then(|node| node.lease.as_ref()).unwrap();
        (lease.epoch, lease.seq)
    }

    pub(super) fn heartbeat(&mut self, node: NodeId, epoch: Epoch, seq: u64) -> Duration {
        let heartbeats = vec![Heartbeat { node, epoch, seq, view_version: 0, applied: None }];
        let started_at = thread_cpu_time();
        self.apply(Command::Heartbeat { heartbeats, wall_ms: 0, elapsed_ms: 0 });
        thread_cpu_time() - started_at
    }

    pub(super) fn advance_ledger_clock(&mut self, elapsed_ms: u64) {
        self.apply(Command::Heartbeat { heartbeats: Vec::new(), wall_ms: 0, elapsed_ms });
    }
}
