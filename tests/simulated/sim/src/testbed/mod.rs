//! A [`MemoryCluster`] for simulations whose engines speak the gRPC API.
//!
//! A simulation (`crowd`, `service`, `witness`, a scene) makes the calls and injects the faults. It
//! calls [`Testbed::next_event`] in a loop.
//!
//! | file | contents |
//! |---|---|
//! | `nodes` | faults of nodes, and elections |
//! | `hooks` | clocks, mutations, and checks of sizes |
//! | `service`, `wire` | the nodes' gRPC service for engines |
//! | `engines`, `client`, `plain_client` | engines with the SDK, and without it |
//! | `stage` | single requests, for scripts |

pub(crate) mod client;
mod engines;
mod hooks;
mod nodes;
pub(crate) mod plain_client;
mod service;
pub(crate) mod stage;
pub(crate) mod wire;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use client::CallNews;
use engines::HostedClient;
use leasehold_client::state_machine::{
    CheckoutKey, MachineTimeouts, NodeIndex, OutgoingRpc, RpcId,
};
use leasehold_ledger::TenantCommand;
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{NodeId, ProcessId};
use leasehold_ledger::policy::{Policy, TenantRules};
use leasehold_messages::ResponseTicket;
use leasehold_types::entitlement::LicenseSet;
use service::PartialResponse;

use crate::clock::LocalClock;
use crate::entitlements::{node_name, parse};
use crate::event::EngineIndex;
use crate::memory_cluster::{ClusterDelays, MemoryCluster};
use crate::mutation::Mutation;

pub(crate) use service::{CompletedRpc, engine_address};

/// The size of most clusters.
pub(crate) const NODES: usize = 3;
/// The SDK's default deadlines.
pub(crate) const SDK_TIMEOUTS: MachineTimeouts =
    MachineTimeouts { call_ms: 2_000, checkout_ms: 5_000 };
/// How long a message takes.
const MESSAGE_MS: u64 = 1;
const DELAYS: ClusterDelays =
    ClusterDelays { message_ms: MESSAGE_MS, commit_ms: 4, failed_recall_ms: 0 };

/// `Timer` is the type of the simulation's own events.
pub(crate) type Testbed<Timer> = MemoryCluster<TestbedDriver<Timer>>;

pub(crate) struct TestbedDriver<Timer> {
    /// Requests of these engines to these nodes are lost.
    pub(crate) cut_links: BTreeSet<(EngineIndex, NodeIndex)>,
    /// The renewals of this engine's running calls are lost.
    pub(crate) engine_without_renewals: Option<EngineIndex>,
    /// This node's answers to engines are lost.
    pub(crate) mute_node: Option<NodeIndex>,
    /// When those answers had a grant, and for which engine.
    pub(crate) lost_grants: Vec<(EngineIndex, u64)>,
    /// Only the mutations for tenants and of `service` have an effect.
    pub(crate) mutation: Option<Mutation>,
    pub(crate) traffic: ClusterTraffic,
    /// How many renewals each engine has sent to each node.
    pub(crate) renewals: BTreeMap<(EngineIndex, NodeIndex), usize>,
    pub(crate) violations: Vec<String>,
    /// The clock of the replica and the allocator. It has no drift.
    leader_clock: LocalClock,
    clocks: Vec<LocalClock>,
    engines: BTreeMap<EngineIndex, HostedClient<Timer>>,
    news: VecDeque<(EngineIndex, CheckoutKey, CallNews)>,
    last_leader: NodeIndex,
    last_ticket: ResponseTicket,
    /// The RPC of each item that a grantor has not answered yet, and the item's position in it.
    tickets: BTreeMap<ResponseTicket, (EngineIndex, RpcId, usize)>,
    partial_responses: BTreeMap<(EngineIndex, RpcId), PartialResponse>,
    /// The RPCs whose engines still wait for the result.
    awaited_rpcs: BTreeSet<(EngineIndex, RpcId)>,
    /// Events by their time, and then by the order in which they were scheduled.
    queue: BTreeMap<(u64, u64), TestbedEvent<Timer>>,
    last_event_number: u64,
}

/// What the nodes have sent to each other.
#[derive(Clone, Debug, Default)]
pub struct ClusterTraffic {
    /// How often a running node was asked to hand over a checkout.
    pub hand_overs: u64,
    /// The highest number of hand-overs in one second.
    pub max_hand_overs_per_second: u64,
    /// How often the ledger was asked to reclaim a checkout.
    pub reclaims: u64,
    pub commits: u64,
    pub log_bytes: usize,
    pub largest_entry_bytes: usize,
    pub largest_answer_bytes: usize,
    /// The second of the newest hand-over, and how many there were in that second.
    recent_hand_overs: (u64, u64),
}

pub(crate) enum DriverEvent<Timer> {
    Timer(Timer),
    Call(EngineIndex, CheckoutKey, CallNews),
    /// Each RPC completes exactly once. If the engine has a client, that has handled the result.
    RpcCompleted(EngineIndex, CompletedRpc),
}

enum TestbedEvent<Timer> {
    Timer(Timer),
    Exit(NodeIndex, ProcessId),
    Election,
    EngineWake(EngineIndex),
    FromEngine(EngineIndex, OutgoingRpc),
    ToEngine(EngineIndex, CompletedRpc),
}

impl<Timer> Testbed<Timer> {
    /// Starts a node for each site and clock. The last one leads.
    pub(crate) fn new<'a>(
        clock: LocalClock,
        machines: impl IntoIterator<Item = (&'a str, LocalClock)>,
        sets: Vec<LicenseSet>,
    ) -> Self {
        let (sites, clocks): (Vec<&str>, Vec<LocalClock>) = machines.into_iter().unzip();
        let driver = TestbedDriver {
            cut_links: BTreeSet::new(),
            engine_without_renewals: None,
            mute_node: None,
            lost_grants: Vec::new(),
            mutation: None,
            traffic: ClusterTraffic::default(),
            violations: Vec::new(),
            leader_clock: clock,
            clocks,
            renewals: BTreeMap::new(),
            engines: BTreeMap::new(),
            news: VecDeque::new(),
            last_leader: sites.len() - 1,
            tickets: BTreeMap::new(),
            last_ticket: 0,
            partial_responses: BTreeMap::new(),
            awaited_rpcs: BTreeSet::new(),
            queue: BTreeMap::new(),
            last_event_number: 0,
        };
        let mut testbed = Self::bootstrap(driver, 1_000, DELAYS);
        for (site, id) in sites.into_iter().zip(1..) {
            testbed.add_node(node_name(NodeId(id)), site);
        }
        testbed.install(sets);
        testbed
    }

    /// Runs the cluster until there is an event for the simulation.
    pub(crate) fn next_event(&mut self) -> Option<DriverEvent<Timer>> {
        loop {
            if let Some((engine, key, news)) = self.driver.news.pop_front() {
                return Some(DriverEvent::Call(engine, key, news));
            }
            self.perform_effects();
            while let Some((_, ticket, answer)) = self.answers.pop_front() {
                self.answer_engine(ticket, answer);
            }
            let (at_ms, _) = *self.driver.queue.first_key_value()?.0;
            if self.step(at_ms) {
                continue;
            }
            let (_, event) = self.driver.queue.pop_first()?;
            match event {
                TestbedEvent::Timer(timer) => return Some(DriverEvent::Timer(timer)),
                TestbedEvent::ToEngine(engine, completed) => {
                    if self.driver.awaited_rpcs.remove(&(engine, completed.id)) {
                        self.cancel_at_node(engine, completed.id);
                        self.complete_at_engine(engine, &completed);
                        return Some(DriverEvent::RpcCompleted(engine, completed));
                    }
                }
                TestbedEvent::FromEngine(engine, rpc) => self.on_engine_rpc(engine, rpc),
                TestbedEvent::Exit(node, process) => self.exit(node, process),
                TestbedEvent::Election => self.elect(),
                TestbedEvent::EngineWake(engine) => self.wake_engine(engine),
            }
        }
    }

    /// Proposes the next policy.
    pub(crate) fn set_policy<'a>(
        &mut self,
        tenants: impl IntoIterator<Item = (&'a str, TenantRules)>,
    ) {
        let tenants = tenants.into_iter().map(|(name, rules)| (parse(name), rules));
        let policy = Policy { tenants: tenants.collect() };
        let after = self.replica.ledger.policy().revision();
        self.propose(vec![Command::Tenants(TenantCommand::SetPolicy { after, policy })]);
    }

    pub(crate) fn step_wall_clocks(&mut self, by_ms: i64) {
        let clocks = self.driver.clocks.iter_mut().chain([&mut self.driver.leader_clock]);
        clocks.for_each(|clock| clock.step_wall(by_ms));
    }

    pub(crate) fn set_timer(&mut self, after_ms: u64, timer: Timer) {
        self.enqueue(after_ms, TestbedEvent::Timer(timer));
    }

    pub(crate) fn record_violation(&mut self, violation: &str) {
        self.driver.violations.push(format!("after {} ms: {violation}", self.now_ms));
    }

    fn enqueue(&mut self, after_ms: u64, event: TestbedEvent<Timer>) {
        self.driver.last_event_number += 1;
        self.driver.queue.insert((self.now_ms + after_ms, self.driver.last_event_number), event);
    }
}
