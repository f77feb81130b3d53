//! A whole cluster in one thread: desks, a steward and a ledger. It measures the CPU time that each
//! of them takes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use leasehold_core::desk::message::{
    Answer, Asked, CheckoutItem, Effect as DeskEffect, FeatureUnits, Question, Reply, Ticket, Usage,
};
use leasehold_core::desk::{Desk, DeskConfig};
use leasehold_core::entitlement::{
    Entitlement, FORMAT, FeatureLine, LicenseSet, SetKind, SigningKey,
};
use leasehold_core::id::{CheckoutId, ClientId, ClusterId, NodeId, PoolId, ProcessId, RequestId};
use leasehold_core::ledger::command::{Action, Command, Founding, Outcome};
use leasehold_core::ledger::{Levels, Replica};
use leasehold_core::steward::Steward;
use leasehold_core::steward::message::{BeatRequest, Effect as StewardEffect, OpenRequest};
use leasehold_core::time::{Moment, Now, Timings};
use rustix::time::{ClockId, clock_gettime};

const CLUSTER: ClusterId = ClusterId([7; 16]);
const TICK_MS: u64 = 50;
/// How long a node waits for the answer of another node.
const PEER_CALL_MS: u64 = 700;
/// How many renewals an engine sends in one request.
pub(crate) const BATCH: usize = 512;

/// Messages between these nodes arrive at once, and commits take no time.
pub(crate) struct Cluster {
    now_ms: u64,
    features: usize,
    units: u64,
    serial: u64,
    pub(crate) replica: Replica,
    steward: Steward,
    pub(crate) desks: BTreeMap<NodeId, Desk>,
    /// Nodes that don't answer other nodes, as if their machine were off. A node that asks one of
    /// them waits until its deadline.
    pub(crate) mute: BTreeSet<NodeId>,
    /// Requests to such nodes to hand over a checkout: when the asking node gives up, that node,
    /// and the checkout.
    unanswered: VecDeque<(u64, NodeId, CheckoutId)>,
    asked: BTreeMap<Ticket, (NodeId, Asked)>,
    last_ticket: Ticket,
    pub(crate) answers: BTreeMap<Ticket, Answer>,
    /// CPU time of each node's desk, and of ledger and steward together.
    pub(crate) desk_cost: BTreeMap<NodeId, Duration>,
    pub(crate) ledger_cost: Duration,
    pub(crate) largest_operation: usize,
    /// How often a node was asked to hand over a checkout, and the ledger to reclaim one.
    pub(crate) hand_overs: usize,
    pub(crate) reclaims: usize,
    /// Units that nodes have returned since a test last read this.
    pub(crate) returned: Vec<(PoolId, u64)>,
}

pub(crate) fn cpu() -> Duration {
    let now = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(now.tv_sec.unsigned_abs(), u32::try_from(now.tv_nsec).unwrap())
}

/// Work that is due now must not wait for the next tick.
fn tick_if_due(desk: &mut Desk, now: Now) {
    if desk.next_wake() <= now.steady {
        desk.on_tick(now);
    }
}

impl Cluster {
    /// Makes a cluster with the nodes 1 to `nodes`. It has `units` units of each feature.
    pub(crate) fn new(nodes: u64, features: usize, units: u64) -> Self {
        let key = SigningKey::from_bytes(&[3; 32]);
        let founding = Founding {
            cluster: CLUSTER,
            timings: Timings::default(),
            receipt_key: [1; 32],
            trusted_keys: vec![key.verifying_key().to_bytes()],
            level: Levels::OURS.highest,
            contact_day_ms: leasehold_core::ledger::cloud::DAY_MS,
        };
        let mut commands = vec![Command::Found(founding)];
        commands.extend((1..=nodes).map(|node| Command::Admit {
            node: NodeId(node),
            site: "east".parse().unwrap(),
            name: format!("node-{node}").parse().unwrap(),
        }));
        commands.push(entitle(1, "set", features, units));
        let now_ms = 1_000;
        let mut replica = Replica::default();
        replica.apply(Moment(now_ms), &commands);
        let mut cluster = Self {
            now_ms,
            features,
            units,
            serial: 1,
            replica,
            steward: Steward::new(now(now_ms)),
            desks: BTreeMap::new(),
            mute: BTreeSet::new(),
            unanswered: VecDeque::new(),
            asked: BTreeMap::new(),
            last_ticket: 1 << 40,
            answers: BTreeMap::new(),
            desk_cost: BTreeMap::new(),
            ledger_cost: Duration::ZERO,
            largest_operation: 0,
            hand_overs: 0,
            reclaims: 0,
            returned: Vec::new(),
        };
        for node in (1..=nodes).map(NodeId) {
            let mut desk =
                Desk::new(DeskConfig { node, site: "east".parse().unwrap(), units_max: None });
            desk.on_catalog(now(now_ms), cluster.replica.ledger.catalog());
            cluster.desks.insert(node, desk);
        }
        cluster.pass(1_000);
        cluster
    }

    fn now(&self) -> Now {
        now(self.now_ms)
    }

    pub(crate) fn pass(&mut self, ms: u64) {
        let until = self.now_ms + ms;
        while self.now_ms < until {
            self.now_ms += TICK_MS;
            self.give_up_asking();
            for node in self.desks.keys().copied().collect::<Vec<_>>() {
                self.at_desk(node, |desk, now| {
                    if desk.next_wake() <= now.steady {
                        desk.on_tick(now);
                    }
                });
            }
            self.at_steward(|steward, now, replica| {
                if steward.next_wake() <= now.steady {
                    steward.on_tick(now, replica);
                }
            });
            self.settle();
        }
    }

    fn give_up_asking(&mut self) {
        while let Some((at, node, checkout)) = self.unanswered.front().copied()
            && at <= self.now_ms
        {
            self.unanswered.pop_front();
            if self.desks.contains_key(&node) {
                let asked = Asked::HandOver(checkout);
                self.at_desk(node, |desk, now| desk.on_reply(now, asked, Reply::Unknown));
            }
        }
    }

    /// Installs an entitlement with other names for the same sets. The old pools are left without
    /// entitled units, although their units are still in use.
    pub(crate) fn rename_sets(&mut self) {
        self.entitle_anew("other");
    }

    pub(crate) fn name_sets_as_before(&mut self) {
        self.entitle_anew("set");
    }

    fn entitle_anew(&mut self, name: &str) {
        self.serial += 1;
        let command = entitle(self.serial, name, self.features, self.units);
        let outcomes = self.replica.apply(Moment(self.now_ms), &[command]);
        assert!(matches!(outcomes[..], [Outcome::Installed { .. }]), "{outcomes:?}");
        let catalog = self.replica.ledger.catalog();
        for node in self.desks.keys().copied().collect::<Vec<_>>() {
            self.at_desk(node, |desk, now| desk.on_catalog(now, catalog.clone()));
        }
        self.settle();
    }

    pub(crate) fn at_desk<R>(&mut self, node: NodeId, work: impl FnOnce(&mut Desk, Now) -> R) -> R {
        let now = self.now();
        let desk = self.desks.get_mut(&node).unwrap();
        let began = cpu();
        let result = work(desk, now);
        tick_if_due(desk, now);
        *self.desk_cost.entry(node).or_default() += cpu() - began;
        result
    }

    fn at_steward(&mut self, work: impl FnOnce(&mut Steward, Now, &mut Replica)) {
        let now = self.now();
        let began = cpu();
        work(&mut self.steward, now, &mut self.replica);
        self.ledger_cost += cpu() - began;
    }

    /// Performs all effects, until no machine has another one.
    fn settle(&mut self) {
        loop {
            let mut is_idle = true;
            for node in self.desks.keys().copied().collect::<Vec<_>>() {
                for effect in self.at_desk(node, |desk, _| desk.take_effects()) {
                    is_idle = false;
                    self.perform(node, effect);
                }
            }
            let mut effects = VecDeque::new();
            self.at_steward(|steward, _, _| effects = steward.take_effects());
            for effect in effects {
                is_idle = false;
                self.perform_for_steward(effect);
            }
            if is_idle {
                return;
            }
        }
    }

    fn perform(&mut self, node: NodeId, effect: DeskEffect) {
        match effect {
            DeskEffect::Answer { ticket, answer } => {
                if self.asked.contains_key(&ticket) {
                    self.reply(ticket, Reply::of_desk(&answer));
                } else {
                    self.answers.insert(ticket, answer);
                }
            }
            DeskEffect::Ask(question) => self.ask_others(node, question),
        }
    }

    fn ask_others(&mut self, node: NodeId, question: Question) {
        self.last_ticket += 1;
        let (ticket, asked) = (self.last_ticket, question.asked());
        self.asked.insert(ticket, (node, asked));
        match question {
            Question::Open { after } => {
                let process = ProcessId(u128::from(node.0).to_be_bytes());
                let request = OpenRequest { node, process, after, gone: Vec::new() };
                self.at_steward(|it, now, replica| it.handle_open(now, replica, request, ticket));
            }
            Question::Beat { epoch, seq, heard, since, report } => {
                let applied = Some(self.replica.ledger.checkpoint());
                let request =
                    BeatRequest { node, epoch, seq, heard, since, applied, report: *report };
                self.at_steward(|it, now, replica| it.handle_beat(now, replica, request, ticket));
            }
            Question::Operate(operation) => {
                self.largest_operation = self.largest_operation.max(operation.actions.len());
                let is_reclaim = |it: &&Action| matches!(it, Action::Reclaim { .. });
                self.reclaims += operation.actions.iter().filter(is_reclaim).count();
                for action in &operation.actions {
                    if let Action::Return { allotment, units } = action {
                        let pool = self.replica.ledger.allotment(*allotment).unwrap().pool;
                        self.returned.push((pool, units.get()));
                    }
                }
                self.at_steward(|it, _, replica| {
                    it.handle_operate(replica, node, operation, ticket);
                });
            }
            Question::HandOver { from, checkout, receipt } => {
                self.hand_overs += 1;
                if self.mute.contains(&from) || !self.desks.contains_key(&from) {
                    let give_up_at = self.now_ms + PEER_CALL_MS;
                    self.unanswered.push_back((give_up_at, node, checkout));
                    return;
                }
                self.at_desk(from, |desk, now| desk.handle_hand_over(now, &receipt, node, ticket));
            }
            Question::PassCheckin { to, receipt, .. } => {
                if !self.mute.contains(&to) && self.desks.contains_key(&to) {
                    self.at_desk(to, |desk, now| desk.handle_passed_checkin(now, &receipt, ticket));
                }
            }
        }
    }

    fn reply(&mut self, ticket: Ticket, reply: Reply) {
        let Some((node, asked)) = self.asked.remove(&ticket) else { return };
        if self.desks.contains_key(&node) {
            self.at_desk(node, |desk, now| desk.on_reply(now, asked, reply));
        }
    }

    fn perform_for_steward(&mut self, effect: StewardEffect) {
        match effect {
            StewardEffect::Propose { token, commands } => {
                self.at_steward(|steward, now, replica| {
                    let outcomes = replica.apply(now.steady, &commands);
                    steward.on_proposed(now, replica, token, Some(&outcomes));
                });
                for node in self.desks.keys().copied().collect::<Vec<_>>() {
                    let covered = self.desks[&node].covered_version();
                    let view = self.replica.ledger.view_since(node, covered);
                    self.at_desk(node, |desk, now| desk.on_view(now, &view));
                }
            }
            StewardEffect::Recall { node, recalls } => {
                let returning = self
                    .desks
                    .contains_key(&node)
                    .then(|| self.at_desk(node, |desk, now| desk.handle_recall(now, &recalls)));
                let ids: Vec<_> = recalls.iter().map(|recall| recall.pool).collect();
                self.at_steward(|it, _, _| it.on_recalled(node, &ids, returning.as_deref()));
            }
            StewardEffect::Reply { ticket, reply } => self.reply(ticket, reply),
        }
    }

    /// Checks out `count` times at `node`: one unit of each of these features. Returns the
    /// receipts.
    pub(crate) fn lend(&mut self, node: u64, count: usize, features: &[usize]) -> Vec<Vec<u8>> {
        let mut receipts = Vec::with_capacity(count);
        while receipts.len() < count {
            let batch = BATCH.min(count - receipts.len());
            let tickets: Vec<Ticket> = (0..batch).map(|_| self.ask(node, features)).collect();
            for _ in 0..20 {
                self.settle();
                if tickets.iter().all(|ticket| self.answers.contains_key(ticket)) {
                    break;
                }
                self.pass(TICK_MS);
            }
            for ticket in tickets {
                match self.answers.remove(&ticket) {
                    Some(Answer::Granted { receipt, .. }) => receipts.push(receipt),
                    other => panic!("{other:?}"),
                }
            }
        }
        receipts
    }

    fn ask(&mut self, node: u64, features: &[usize]) -> Ticket {
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        let line = |feature: &usize| FeatureUnits { feature: name(*feature), units: 1 };
        let item = CheckoutItem {
            request: RequestId(u128::from(ticket).to_be_bytes()),
            client: ClientId(1),
            lines: features.iter().map(line).collect(),
            wait_ms: 5_000,
            engine_build: None,
        };
        self.at_desk(NodeId(node), |desk, now| desk.handle_checkout(now, item, ticket));
        ticket
    }

    /// Renews the receipts at `node`, and returns how many of them were renewed.
    pub(crate) fn renew(&mut self, node: u64, receipts: &[Vec<u8>]) -> usize {
        let mut renewed = 0;
        for batch in receipts.chunks(BATCH) {
            let first = self.last_ticket + 1;
            self.last_ticket += batch.len() as u64;
            // One measurement for the batch: on some machines, reading the clock takes longer than a
            // renewal.
            self.at_desk(NodeId(node), |desk, now| {
                for (ticket, receipt) in (first..).zip(batch) {
                    desk.handle_renew(now, ClientId::ANYONE, receipt, 1, &Usage::default(), ticket);
                    tick_if_due(desk, now);
                }
            });
            self.settle();
            for ticket in (first..).take(batch.len()) {
                let answer = self.answers.remove(&ticket);
                renewed += usize::from(matches!(answer, Some(Answer::Renewed { .. })));
            }
        }
        renewed
    }

    /// Lets engines move their calls away from a dead node. Within a third of the lifetime, each
    /// call is due for a renewal. Its engine asks these nodes in turn until one of them renews it.
    /// Returns how many calls are not renewed after `ms`.
    pub(crate) fn move_calls(&mut self, nodes: &[u64], receipts: &[Vec<u8>], ms: u64) -> usize {
        let began = self.now_ms;
        let spread = |index: usize| began + (10_000 * index / receipts.len()) as u64;
        let mut calls: Vec<MovingCall> = (0..receipts.len())
            .map(|index| MovingCall { index, tries: index, stage: Stage::AsksAt(spread(index)) })
            .collect();
        while !calls.is_empty() && self.now_ms < began + ms {
            calls.retain_mut(|call| !self.read_renewal(call, nodes.len()));
            for batch in calls.chunks_mut(BATCH) {
                for call in batch {
                    if let Stage::AsksAt(at) = call.stage
                        && at <= self.now_ms
                    {
                        self.last_ticket += 1;
                        let (ticket, receipt) = (self.last_ticket, &receipts[call.index]);
                        let node = NodeId(nodes[call.tries % nodes.len()]);
                        call.tries += 1;
                        call.stage = Stage::Asked(ticket);
                        self.at_desk(node, |desk, now| {
                            desk.handle_renew(
                                now,
                                ClientId::ANYONE,
                                receipt,
                                10_000,
                                &Usage::default(),
                                ticket,
                            );
                        });
                    }
                }
                self.settle();
            }
            self.pass(TICK_MS);
        }
        calls.len()
    }

    /// Reads the answer to a renewal, if there is one. After a denial, the engine asks the next
    /// node at once. When all nodes have denied, it waits for as long as the last one asked.
    fn read_renewal(&mut self, call: &mut MovingCall, nodes: usize) -> bool {
        let Stage::Asked(ticket) = call.stage else { return false };
        match self.answers.remove(&ticket) {
            Some(Answer::Renewed { .. }) => return true,
            Some(Answer::Denied(denial)) => {
                assert!(denial.retry_after_ms > 0, "a node denied a running call for good");
                let has_asked_all = call.tries.is_multiple_of(nodes);
                let pause_ms = if has_asked_all { denial.retry_after_ms } else { 0 };
                call.stage = Stage::AsksAt(self.now_ms + pause_ms);
            }
            Some(other) => panic!("{other:?}"),
            None => {}
        }
        false
    }

    /// Starts all measurements again from 0.
    pub(crate) fn measure_from_here(&mut self) {
        self.desk_cost.clear();
        self.ledger_cost = Duration::ZERO;
        (self.hand_overs, self.reclaims) = (0, 0);
    }

    pub(crate) fn cost(&self) -> Duration {
        self.desk_cost.values().sum::<Duration>() + self.ledger_cost
    }

    pub(crate) fn epoch(&self, node: u64) -> u64 {
        self.desks[&NodeId(node)].status().epoch.unwrap().0
    }
}

/// A running call that needs a new node.
struct MovingCall {
    index: usize,
    tries: usize,
    stage: Stage,
}

enum Stage {
    /// Its engine asks a node at this time.
    AsksAt(u64),
    Asked(Ticket),
}

fn now(ms: u64) -> Now {
    // The entitlement is valid on this day.
    Now { steady: Moment(ms), wall_ms: 1_795_564_800_000 + i64::try_from(ms).unwrap() }
}

pub(crate) fn name(feature: usize) -> leasehold_core::id::FeatureId {
    format!("asr.tier{feature}").parse().unwrap()
}

/// An entitlement with these features, in sets of at most 250.
fn entitle(serial: u64, name_of_sets: &str, features: usize, units: u64) -> Command {
    let all: Vec<usize> = (0..features).collect();
    let sets = all.chunks(250).enumerate().map(|(number, features)| LicenseSet {
        name: format!("{name_of_sets}-{number}").parse().unwrap(),
        kind: SetKind::Production,
        home: None,
        covers: Vec::new(),
        starts: "2026-01-01".parse().unwrap(),
        contract_end: "2028-12-31".parse().unwrap(),
        maintenance_until: "2028-12-31".parse().unwrap(),
        autonomy_s: None,
        features: features.iter().map(|it| FeatureLine { feature: name(*it), units }).collect(),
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
    let envelope = entitlement.seal(&SigningKey::from_bytes(&[3; 32]));
    Command::install(envelope)
}
