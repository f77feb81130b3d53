//! Extends the [`FixedDelayDriver`] for simulations whose engines speak the gRPC API.
//!
//! A simulation (`crowd`, `service`, `history_check`, a scenario) makes the calls and injects the faults. It
//! calls [`Testbed::next_event`] in a loop.
//!
//! | file | contents |
//! |---|---|
//! | `faults` | faults of nodes and links, and elections |
//! | `hooks` | mutations, and checks of sizes |
//! | `service`, `wire` | the nodes' gRPC service for engines |
//! | `engines`, `client`, `plain_client` | engines with the SDK, and without it |
//! | `stage` | single requests, for scripts |

pub(crate) mod client;
mod engines;
mod faults;
mod hooks;
pub(crate) mod plain_client;
mod service;
pub(crate) mod stage;
pub(crate) mod wire;

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Deref, DerefMut};

use client::CallNews;
use engines::HostedClient;
use faults::EngineLinks;
use hooks::TestbedHooks;
use leasehold_client::state_machine::{CheckoutKey, MachineTimeouts, NodeIndex, OutgoingRpc};

use leasehold_ledger::policy::TenantRules;
use leasehold_machines::clock::LocalClock;
use leasehold_machines::commands::policy_command;
use leasehold_machines::{
    ClusterDelays, ClusterSetup, EventQueue, FixedDelayDriver, NodeRole, ProcessIndex,
};
use leasehold_types::entitlement::LicenseSet;
use service::OpenRpcs;

use crate::event::EngineIndex;

pub(crate) use faults::{STOP_MS, TestbedFault};
pub use hooks::ClusterTraffic;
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
pub(crate) struct Testbed<Timer> {
    cluster: FixedDelayDriver<TestbedHooks>,
    pub(crate) links: EngineLinks,
    rpcs: OpenRpcs,
    engines: BTreeMap<EngineIndex, HostedClient<Timer>>,
    news: VecDeque<(EngineIndex, CheckoutKey, CallNews)>,
    last_leader: NodeIndex,
    queue: EventQueue<TestbedEvent<Timer>>,
}

pub(crate) enum DriverEvent<Timer> {
    Timer(Timer),
    Call(EngineIndex, CheckoutKey, CallNews),
    /// Each RPC completes exactly once. If the engine has a client, that has handled the result.
    RpcCompleted(EngineIndex, CompletedRpc),
}

enum TestbedEvent<Timer> {
    Timer(Timer),
    Fault(TestbedFault),
    Deadline,
    Exit(NodeIndex, Option<ProcessIndex>),
    Election,
    EngineWake(EngineIndex),
    FromEngine(EngineIndex, OutgoingRpc),
    ToEngine(EngineIndex, CompletedRpc),
}

impl<Timer> Deref for Testbed<Timer> {
    type Target = FixedDelayDriver<TestbedHooks>;

    fn deref(&self) -> &Self::Target {
        &self.cluster
    }
}

impl<Timer> DerefMut for Testbed<Timer> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.cluster
    }
}

impl<Timer> Testbed<Timer> {
    /// Starts a granting node at each of these sites. The last one leads.
    pub(crate) fn new(sites: &[&str], sets: Vec<LicenseSet>) -> Self {
        Self::with_clock(LocalClock::default(), sites, sets)
    }

    pub(crate) fn with_clock(clock: LocalClock, sites: &[&str], sets: Vec<LicenseSet>) -> Self {
        let setup =
            ClusterSetup { start_ms: 1_000, delays: DELAYS, clock, ..ClusterSetup::default() };
        let mut cluster = FixedDelayDriver::bootstrap(setup);
        sites.iter().for_each(|site| cluster.add_node(None, site, NodeRole::Granting));
        cluster.install(sets);
        Self {
            cluster,
            links: EngineLinks::default(),
            rpcs: OpenRpcs::default(),
            engines: BTreeMap::new(),
            news: VecDeque::new(),
            last_leader: sites.len() - 1,
            queue: EventQueue::default(),
        }
    }

    /// Runs the cluster until there is an event for the simulation. `None`: a deadline has come.
    pub(crate) fn next_event(&mut self) -> Option<DriverEvent<Timer>> {
        loop {
            if let Some((engine, key, news)) = self.news.pop_front() {
                return Some(DriverEvent::Call(engine, key, news));
            }
            self.perform_effects();
            while let Some((_, ticket, answer)) = self.answers.pop_front() {
                self.answer_engine(ticket, answer);
            }
            let at_ms = self.queue.next_time()?;
            if self.step(at_ms) {
                continue;
            }
            let (_, event) = self.queue.pop()?;
            match event {
                TestbedEvent::Timer(timer) => return Some(DriverEvent::Timer(timer)),
                TestbedEvent::ToEngine(engine, completed) => {
                    if self.rpcs.awaited.remove(&(engine, completed.id)) {
                        self.cancel_at_node(engine, completed.id);
                        self.complete_at_engine(engine, &completed);
                        return Some(DriverEvent::RpcCompleted(engine, completed));
                    }
                }
                TestbedEvent::Deadline => return None,
                TestbedEvent::Fault(fault) => self.inject(fault),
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
        let command = policy_command(self.ledger(), tenants);
        self.propose(vec![command]);
    }

    pub(crate) fn set_deadline(&mut self, after_ms: u64) {
        self.enqueue(after_ms, TestbedEvent::Deadline);
    }

    /// `at_ms` counts from the start of the run.
    pub(crate) fn plan_fault(&mut self, at_ms: u64, fault: TestbedFault) {
        self.queue.push(at_ms, TestbedEvent::Fault(fault));
    }

    pub(crate) fn set_timer(&mut self, after_ms: u64, timer: Timer) {
        self.enqueue(after_ms, TestbedEvent::Timer(timer));
    }

    /// The first broken rule.
    pub(crate) fn verdict(&self) -> Result<(), String> {
        self.hooks.violations.first().cloned().map_or(Ok(()), Err)
    }

    pub(crate) fn record_violation(&mut self, violation: &str) {
        let violation = format!("after {} ms: {violation}", self.now_ms());
        self.hooks.violations.push(violation);
    }

    fn enqueue(&mut self, after_ms: u64, event: TestbedEvent<Timer>) {
        self.queue.push(self.cluster.now_ms() + after_ms, event);
    }
}
