//! The event loop of the `size` scale simulation, with its fixed schedule of faults. It also runs
//! the leader: the real [`Allocator`], which allocates units to nodes, and a log that commits every
//! entry after a fixed delay. All nodes share one replica of the ledger.

use std::collections::BTreeMap;

use leasehold_core::allocator::Allocator;
use leasehold_core::allocator::message::AllocatorEffect;
use leasehold_core::entitlement::{
    Entitlement, FORMAT, FeatureLine, LicenseSet, SetKind, SigningKey,
};
use leasehold_core::grantor::message::{PeerRequest, PeerRequestKey, PeerResponse};
use leasehold_core::id::{ClusterId, FeatureId, NodeId};
use leasehold_core::ledger::command::{BootstrapConfig, Command};
use leasehold_core::ledger::{Replica, SupportedLevels};
use leasehold_core::time::{Moment, Now, Timings};

use super::engines::{self, CrowdEngine};
use super::nodes::{CrowdNode, CrowdProcessId};
use super::{CrowdReport, CrowdSize};

pub(super) const NODES: usize = 3;
/// How long a message takes.
pub(super) const MESSAGE_MS: u64 = 1;
/// How long a commit takes.
const COMMIT_MS: u64 = 4;
/// The largest log entry that a node accepts, and the largest answer.
const MAX_ENTRY_BYTES: usize = 3 << 20;
const MAX_RESPONSE_BYTES: usize = 4 << 20;
/// The times of all faults. At the first one, all calls have begun. The pause after each fault is
/// long enough for its effects.
const POWER_OFF_AT: u64 = 30_000;
const POWER_ON_AT: u64 = 60_000;
/// From this time on, the calls of the first node's engines should renew at that node again.
pub(super) const BACK_HOME_AT: u64 = POWER_ON_AT + 90_000;
const STOP_AT: u64 = 80_000;
const START_AT: u64 = 90_000;
/// The end of the run. The last calls move after the second node has stopped. After that,
/// forwarding records, merges and old receipts each last for a checkout's lifetime.
const END_AT: u64 = 210_000;
/// The run ends early after this many violations.
const MAX_VIOLATIONS: usize = 10;
const CLUSTER: ClusterId = ClusterId([9; 16]);

#[derive(Debug)]
pub(super) enum CrowdEvent {
    NodeWake(CrowdProcessId),
    EngineWake(usize),
    AllocatorWake,
    AtAllocator(CrowdProcessId, PeerRequest),
    /// The first node asks the second one to hand over the checkout of this receipt.
    HandOverRequest(CrowdProcessId, PeerRequestKey, CrowdProcessId, Vec<u8>),
    PeerResponse(CrowdProcessId, PeerRequestKey, PeerResponse),
    /// The commands of the proposal with this token are committed.
    Committed(u64, Vec<Command>),
    /// The node has applied the newest log entry, and its grantor reads the ledger.
    RefreshView(CrowdProcessId),
    FromEngine(usize, engines::OutgoingRpc),
    ToEngine(usize, engines::CompletedRpc),
    /// The first node's machine is switched off.
    PowerOff,
    /// The second node shuts down cleanly.
    Stop,
    Start(usize),
}

pub(super) struct CrowdWorld {
    pub(super) size: CrowdSize,
    pub(super) now_ms: u64,
    pub(super) replica: Replica,
    pub(super) allocator: Allocator,
    pub(super) nodes: Vec<CrowdNode>,
    pub(super) engines: Vec<CrowdEngine>,
    pub(super) report: CrowdReport,
    /// By ticket: the requests that the allocator has not answered yet.
    pub(super) allocator_requests: BTreeMap<u64, (CrowdProcessId, PeerRequestKey)>,
    pub(super) last_ticket: u64,
    pub(super) partial_responses: BTreeMap<engines::RpcNumber, engines::PartialResponse>,
    pub(super) last_rpc_number: engines::RpcNumber,
    /// The second of the newest hand-over, and how many there were in that second.
    pub(super) hand_overs: (u64, u64),
    next_check_at: u64,
    /// Events by their time, and then by the order in which they were scheduled.
    queue: BTreeMap<(u64, u64), CrowdEvent>,
    last_event_number: u64,
}

impl CrowdWorld {
    pub(super) fn new(size: CrowdSize) -> Self {
        let mut replica = Replica::default();
        replica.apply(Moment(0), &bootstrap_commands(size));
        let now_ms = 1_000;
        let mut world = Self {
            size,
            now_ms,
            allocator: Allocator::new(now(now_ms)),
            replica,
            nodes: (0..NODES).map(|_| CrowdNode::new()).collect(),
            engines: engines::create_engines(size),
            report: CrowdReport::default(),
            allocator_requests: BTreeMap::new(),
            last_ticket: 0,
            partial_responses: BTreeMap::new(),
            last_rpc_number: 0,
            hand_overs: (0, 0),
            next_check_at: 0,
            queue: BTreeMap::new(),
            last_event_number: 0,
        };
        for node in 0..NODES {
            world.schedule(0, CrowdEvent::Start(node));
        }
        for engine in 0..world.engines.len() {
            world.schedule(2_000, CrowdEvent::EngineWake(engine));
        }
        world.schedule(0, CrowdEvent::AllocatorWake);
        for (at, event) in [
            (POWER_OFF_AT, CrowdEvent::PowerOff),
            (POWER_ON_AT, CrowdEvent::Start(0)),
            (STOP_AT, CrowdEvent::Stop),
            (START_AT, CrowdEvent::Start(1)),
        ] {
            world.schedule(at, event);
        }
        world
    }

    pub(super) fn run(mut self) -> CrowdReport {
        while let Some(((at, _), event)) = self.queue.pop_first()
            && at < END_AT
            && self.report.violations.len() < MAX_VIOLATIONS
        {
            self.now_ms = at;
            self.handle(event);
        }
        self.check_end();
        self.report
    }

    fn handle(&mut self, event: CrowdEvent) {
        match event {
            CrowdEvent::NodeWake(process) => self.on_node_wake(process),
            CrowdEvent::EngineWake(engine) => self.on_engine_wake(engine),
            CrowdEvent::AllocatorWake => self.on_allocator_wake(),
            CrowdEvent::AtAllocator(process, request) => {
                self.deliver_to_allocator(process, request)
            }
            CrowdEvent::HandOverRequest(sender, key, process, receipt) => {
                self.on_hand_over_request(sender, key, process, &receipt);
            }
            CrowdEvent::PeerResponse(process, key, response) => {
                self.on_peer_response(process, key, response)
            }
            CrowdEvent::Committed(token, commands) => self.on_committed(token, &commands),
            CrowdEvent::RefreshView(process) => self.refresh_view(process),
            CrowdEvent::FromEngine(engine, rpc) => self.on_engine_rpc(engine, rpc),
            CrowdEvent::ToEngine(engine, completed) => self.on_rpc_completed(engine, completed),
            CrowdEvent::PowerOff => self.power_off(0),
            CrowdEvent::Stop => self.stop(1),
            CrowdEvent::Start(node) => self.start(node),
        }
    }

    pub(super) fn schedule(&mut self, after_ms: u64, event: CrowdEvent) {
        self.last_event_number += 1;
        self.queue.insert((self.now_ms + after_ms, self.last_event_number), event);
    }

    pub(super) fn now(&self) -> Now {
        now(self.now_ms)
    }

    pub(super) fn record_violation(&mut self, violation: String) {
        let at_ms = self.now_ms;
        self.report.violations.push(format!("after {at_ms} ms: {violation}"));
    }

    fn on_allocator_wake(&mut self) {
        let now = self.now();
        if self.allocator.next_wake() <= now.steady {
            self.allocator.on_tick(now, &self.replica);
        }
        self.perform_allocator_effects();
        // The checks run at most once a second.
        if self.next_check_at <= self.now_ms {
            self.next_check_at = self.now_ms + 1_000;
            self.report.max_rows = self.report.max_rows.max(self.ledger_rows());
            self.check_no_over_issue();
        }
        let wait_ms = self.allocator.next_wake().since(now.steady).max(1);
        self.schedule(wait_ms, CrowdEvent::AllocatorWake);
    }

    pub(super) fn perform_allocator_effects(&mut self) {
        for effect in self.allocator.take_effects() {
            match effect {
                AllocatorEffect::Respond { ticket, response } => {
                    self.check_response_size(&response);
                    if let Some((process, key)) = self.allocator_requests.remove(&ticket) {
                        self.schedule(MESSAGE_MS, CrowdEvent::PeerResponse(process, key, response));
                    }
                }
                AllocatorEffect::Propose { token, commands } => {
                    self.schedule(COMMIT_MS, CrowdEvent::Committed(token, commands));
                }
                AllocatorEffect::Recall { node, recalls } => {
                    let returning = self.recall(node, &recalls);
                    let pools: Vec<_> = recalls.iter().map(|recall| recall.pool).collect();
                    self.allocator.on_recall_response(node, &pools, returning.as_deref());
                }
            }
        }
    }

    fn on_committed(&mut self, token: u64, commands: &[Command]) {
        let bytes = encoded_len(&commands);
        self.report.commits += 1;
        self.report.log_bytes += bytes;
        self.report.largest_entry_bytes = self.report.largest_entry_bytes.max(bytes);
        if bytes > MAX_ENTRY_BYTES {
            self.record_violation(format!("an entry of {bytes} bytes"));
        }
        let now = self.now();
        let outcomes = self.replica.apply(now.steady, commands);
        self.allocator.on_proposed(now, &self.replica, token, Some(&outcomes));
        self.perform_allocator_effects();
        for node in 0..NODES {
            let process = self.current_process(node);
            self.schedule(MESSAGE_MS, CrowdEvent::RefreshView(process));
        }
    }

    fn ledger_rows(&self) -> usize {
        self.replica.ledger.allocations().count() + self.replica.ledger.forwarding_records().count()
    }

    /// Checks the size of large answers. Encoding small ones, too, would take too much time.
    fn check_response_size(&mut self, response: &PeerResponse) {
        let Some(view) = response.view() else { return };
        if view.allocations.len() + view.removed.len() < 1_000 {
            return;
        }
        let bytes = encoded_len(view);
        self.report.largest_answer_bytes = self.report.largest_answer_bytes.max(bytes);
        if bytes > MAX_RESPONSE_BYTES {
            self.record_violation(format!("an answer of {bytes} bytes"));
        }
    }

    /// The final checks. The ledger must have shrunk back after the moves.
    fn check_end(&mut self) {
        self.report.final_rows = self.ledger_rows();
        self.check_no_over_issue();
        if let Err(broken) = self.replica.ledger.check_invariants() {
            self.record_violation(broken.to_string());
        }
        // Each node has one open allocation of each pool. The 100 are for calls that moved a moment
        // ago.
        let max_rows = NODES * self.replica.ledger.pools().len() + 100;
        if self.report.final_rows > max_rows {
            let rows = self.report.final_rows;
            self.record_violation(format!(
                "{rows} rows in the ledger, expected {max_rows} at most"
            ));
        }
    }
}

fn encoded_len(value: &impl serde::Serialize) -> usize {
    rmp_serde::to_vec_named(value).map_or(usize::MAX, |bytes| bytes.len())
}

fn now(ms: u64) -> Now {
    // The entitlement is valid on this day.
    Now { steady: Moment(ms), wall_ms: 1_795_564_800_000 + i64::try_from(ms).unwrap_or(0) }
}

pub(super) fn node_id(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

pub(super) fn feature(number: usize) -> FeatureId {
    parse(&format!("asr.tier{number}"))
}

pub(super) fn parse<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().expect("a constant of the simulator is well-formed")
}

/// The first commands of the log. Each feature has exactly as many units as its calls need.
fn bootstrap_commands(size: CrowdSize) -> Vec<Command> {
    let key = SigningKey::from_bytes(&[5; 32]);
    let mut units = vec![0; size.features];
    for number in 0..NODES * size.calls {
        engines::features_of(size, number).into_iter().for_each(|feature| units[feature] += 1);
    }
    let lines: Vec<FeatureLine> = units
        .iter()
        .enumerate()
        .map(|(number, units)| FeatureLine { feature: feature(number), units: *units })
        .collect();
    let sets = lines.chunks(250).enumerate().map(|(number, features)| LicenseSet {
        name: parse(&format!("set-{number}")),
        kind: SetKind::Production,
        home: None,
        covers: Vec::new(),
        starts: parse("2026-01-01"),
        contract_end: parse("2028-12-31"),
        maintenance_until: parse("2028-12-31"),
        autonomy_s: None,
        features: features.to_vec(),
    });
    let entitlement = Entitlement {
        format: FORMAT,
        cluster: CLUSTER,
        serial: 1,
        issued: parse("2026-01-01"),
        customer: "Simulated Carrier".to_owned(),
        contact_days: 60,
        sets: sets.collect(),
    };
    let mut commands = vec![Command::Bootstrap(BootstrapConfig {
        cluster: CLUSTER,
        timings: Timings::default(),
        receipt_key: [1; 32],
        trusted_keys: vec![key.verifying_key().to_bytes()],
        level: SupportedLevels::THIS_BUILD.highest,
        contact_day_ms: leasehold_core::ledger::cloud::DAY_MS,
    })];
    commands.extend((0..NODES).map(|node| Command::Admit {
        node: node_id(node),
        site: parse("east"),
        name: parse(&format!("node-{node}")),
    }));
    commands.push(Command::install_entitlement(entitlement.sign(&key)));
    commands
}
