//! A small cluster in simulated time, for simulations whose engines speak the gRPC API. It has three
//! real grantors, the real allocator, and a log that commits every entry after a fixed delay. All
//! nodes share one replica of the ledger. Time is in milliseconds.
//!
//! A driver (`crowd`, `service`, `witness`, a scene) owns the engines and injects the faults. It calls
//! [`Testbed::next_event`] in a loop.
//!
//! | file | contents |
//! |---|---|
//! | `leader` | elections, the log and the allocator |
//! | `nodes` | grantors, and the messages between them |
//! | `service`, `wire` | the nodes' gRPC service for engines |
//! | `client`, `stage` | engines for drivers: the SDK, and one that follows a script |

pub(crate) mod client;
mod leader;
mod nodes;
mod service;
pub(crate) mod stage;
pub(crate) mod wire;

use std::collections::{BTreeMap, BTreeSet};

use leader::TestbedLeader;
use leasehold_client::state_machine::{MachineTimeouts, NodeIndex, OutgoingRpc, RpcId};
use leasehold_core::entitlement::{LicenseSet, SigningKey};
use leasehold_core::grantor::message::{PeerRequest, PeerRequestKey, PeerResponse};
use leasehold_core::id::NodeId;
use leasehold_core::ledger::command::Command;
use leasehold_core::ledger::{NodeView, Replica, SupportedLevels, TenantCommand};
use leasehold_core::tenants::{Policy, TenantRules};
use leasehold_core::time::{Moment, Now, Timings};
use nodes::{NodeProcess, TestbedNode};
use service::PartialResponse;
pub(crate) use service::{CompletedRpc, engine_address};

use crate::clock::{LocalClock, MS};
use crate::entitlements::{bootstrap_command, install_command, parse};
use crate::event::EngineIndex;
use crate::message_mutations::map_view;
use crate::mutation::Mutation;
use crate::service::tampering as service_tampering;
use crate::tenants::tampering;

pub(crate) const NODES: usize = 3;
/// The SDK's default deadlines.
pub(crate) const SDK_TIMEOUTS: MachineTimeouts =
    MachineTimeouts { call_ms: 2_000, checkout_ms: 5_000 };
/// How long a message takes.
const MESSAGE_MS: u64 = 1;
const VENDOR_KEY: [u8; 32] = [5; 32];

/// `Timer` is the type of the driver's own events.
pub(crate) struct Testbed<Timer> {
    pub(crate) now_ms: u64,
    pub(crate) replica: Replica,
    pub(crate) nodes: Vec<TestbedNode>,
    /// Requests of these engines to these nodes are lost.
    pub(crate) cut_links: BTreeSet<(EngineIndex, NodeIndex)>,
    /// The renewals of this engine's running calls are lost.
    pub(crate) engine_without_renewals: Option<EngineIndex>,
    /// This node's answers to engines are lost.
    pub(crate) mute_node: Option<NodeIndex>,
    /// Only the mutations for tenants and of `service` have an effect.
    pub(crate) mutation: Option<Mutation>,
    pub(crate) traffic: ClusterTraffic,
    pub(crate) violations: Vec<String>,
    /// The clock of the replica and the allocator. It has no drift.
    clock: LocalClock,
    leader: Option<TestbedLeader>,
    last_term: u64,
    last_ticket: u64,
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
    /// Each RPC completes exactly once.
    RpcCompleted(EngineIndex, CompletedRpc),
}

enum TestbedEvent<Timer> {
    Timer(Timer),
    NodeWake(NodeProcess),
    Exit(NodeProcess),
    Election,
    AllocatorWake {
        term: u64,
    },
    AtAllocator(NodeProcess, PeerRequest),
    /// The first node asks the second one to hand over the checkout of this receipt.
    HandOverRequest(NodeProcess, PeerRequestKey, NodeProcess, Vec<u8>),
    PeerResponse(NodeProcess, PeerRequestKey, PeerResponse),
    /// `token` is that of the allocator's proposal.
    Committed {
        term: u64,
        token: Option<u64>,
        commands: Vec<Command>,
    },
    /// The node has applied the newest log entry, and its grantor reads the ledger.
    RefreshView(NodeProcess),
    FromEngine(EngineIndex, OutgoingRpc),
    ToEngine(EngineIndex, CompletedRpc),
}

impl<Timer> Testbed<Timer> {
    /// Starts a node for each site and clock. The last one leads.
    pub(crate) fn new(
        clock: LocalClock,
        machines: [(&str, LocalClock); NODES],
        sets: Vec<LicenseSet>,
    ) -> Self {
        let nodes = machines.into_iter().zip(1..);
        let nodes: Vec<TestbedNode> = nodes
            .map(|((site, clock), id)| TestbedNode::new(NodeId(id), parse(site), clock))
            .collect();
        let key = SigningKey::from_bytes(&VENDOR_KEY);
        let level = SupportedLevels::THIS_BUILD.highest;
        let mut commands = vec![bootstrap_command(&key, Timings::default(), level)];
        commands.extend(nodes.iter().map(TestbedNode::admission));
        commands.push(install_command(&key, 1, sets));
        let mut replica = Replica::default();
        replica.apply(Moment(0), &commands);
        let mut testbed = Self {
            now_ms: 1_000,
            replica,
            nodes,
            cut_links: BTreeSet::new(),
            engine_without_renewals: None,
            mute_node: None,
            mutation: None,
            traffic: ClusterTraffic::default(),
            violations: Vec::new(),
            clock,
            leader: None,
            last_term: 0,
            last_ticket: 0,
            partial_responses: BTreeMap::new(),
            awaited_rpcs: BTreeSet::new(),
            queue: BTreeMap::new(),
            last_event_number: 0,
        };
        (0..NODES).for_each(|node| testbed.start(node));
        testbed.elect();
        testbed
    }

    /// Runs the cluster until there is an event for the driver.
    pub(crate) fn next_event(&mut self) -> Option<DriverEvent<Timer>> {
        loop {
            let ((at_ms, _), event) = self.queue.pop_first()?;
            self.now_ms = at_ms;
            match event {
                TestbedEvent::Timer(timer) => return Some(DriverEvent::Timer(timer)),
                TestbedEvent::ToEngine(engine, completed) => {
                    if self.awaited_rpcs.remove(&(engine, completed.id)) {
                        self.cancel_at_node(engine, completed.id);
                        return Some(DriverEvent::RpcCompleted(engine, completed));
                    }
                }
                TestbedEvent::FromEngine(engine, rpc) => self.on_engine_rpc(engine, rpc),
                TestbedEvent::NodeWake(process) => self.on_node_wake(process),
                TestbedEvent::Exit(process) => self.exit(process),
                TestbedEvent::Election => self.elect(),
                TestbedEvent::AllocatorWake { term } => self.on_allocator_wake(term),
                TestbedEvent::AtAllocator(process, request) => {
                    self.deliver_to_allocator(process, request);
                }
                TestbedEvent::HandOverRequest(sender, key, process, receipt) => {
                    self.on_hand_over_request(sender, key, process, &receipt);
                }
                TestbedEvent::PeerResponse(process, key, response) => {
                    let response = map_view(response, |view| self.mutated_view(view));
                    self.with_grantor(process, |grantor, now| {
                        grantor.on_peer_response(now, key, response);
                    });
                }
                TestbedEvent::Committed { term, token, mut commands } => {
                    for command in &mut commands {
                        tampering::mutate_command(self.mutation, &self.replica.ledger, command);
                        service_tampering::mutate_command(self.mutation, command);
                    }
                    self.on_committed(term, token, &commands);
                }
                TestbedEvent::RefreshView(process) => self.refresh_view(process),
            }
        }
    }

    /// Proposes the next entitlement.
    pub(crate) fn install(&mut self, sets: Vec<LicenseSet>) {
        let serial = self.replica.ledger.entitlement_serial().unwrap_or(0) + 1;
        self.propose(vec![install_command(&SigningKey::from_bytes(&VENDOR_KEY), serial, sets)]);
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

    pub(crate) fn set_timer(&mut self, after_ms: u64, timer: Timer) {
        self.schedule(after_ms, TestbedEvent::Timer(timer));
    }

    /// The present, with the cluster's time of day.
    pub(crate) fn now(&self) -> Now {
        self.clock.now(self.now_ms * MS)
    }

    pub(crate) fn record_violation(&mut self, violation: &str) {
        self.violations.push(format!("after {} ms: {violation}", self.now_ms));
    }

    fn mutated_view(&self, mut view: NodeView) -> NodeView {
        tampering::mutate_view(self.mutation, &self.replica.ledger, &mut view);
        service_tampering::mutate_view(self.mutation, &mut view);
        view
    }

    fn schedule(&mut self, after_ms: u64, event: TestbedEvent<Timer>) {
        self.last_event_number += 1;
        self.queue.insert((self.now_ms + after_ms, self.last_event_number), event);
    }
}
