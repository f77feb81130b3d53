//! A simulation of billed usage. Nodes count it in their journals, and the ledger adds it up.
//! Everything must be counted once.
//!
//! Each piece of work has a feature of its own. So a total above 1 shows that a piece was counted
//! twice, even if others were lost. Nodes are killed, or freeze for a while. Disks fail, are set back
//! to an earlier state, and are copied. Segments that are sent to the ledger are lost, delayed and
//! repeated. Usage on the disks of dead nodes is salvaged. How grantors count is not part of this
//! simulation.
//!
//! `engines` has engines of all versions. If they number their reports, everything that a node has
//! acknowledged must be counted, whatever happens to that node's process.

mod engines;

use std::collections::{BTreeMap, BTreeSet};

use leasehold_core::entitlement::{FeatureLine, SetKind, SigningKey};
use leasehold_core::id::{FeatureId, NodeId, ProcessId, ShortText};
use leasehold_core::ledger::command::{
    Announcement, Command, CommandOutcome, CommandRefusal, Provenance,
};
use leasehold_core::ledger::{Ledger, Level, SupportedLevels, check_transition};
use leasehold_core::time::Timings;
use leasehold_core::usage::journal::Journal;
use leasehold_core::usage::{CounterValues, Segment, Series, UsageCounter, UsageCounts};

use self::engines::{DelayedRequest, MeteringEngine};
use crate::entitlements::{bootstrap_command, install_command, node_name, parse, production_set};
use crate::event_counts::EventCounts as Happenings;
use crate::mutation::Mutation;
use crate::rng::SeededRng;

/// The pieces of work in one run, which are as many as the features that a set may have.
const WORK_ITEMS: usize = 100;
const STEPS: usize = 600;
const NODES: u64 = 3;
const ENGINES: u8 = 3;

struct MeteringWorld {
    rng: SeededRng,
    mutation: Option<Mutation>,
    ledger: Ledger,
    nodes: Vec<MeteringNode>,
    engines: Vec<MeteringEngine>,
    /// Work without a number that a node has denied. It is sent again.
    denied_work: UsageCounts,
    /// Requests that may still arrive at a node.
    delayed_requests: Vec<DelayedRequest>,
    /// Segments of which a delayed copy may still arrive.
    delayed_commands: Vec<Command>,
    items_started: usize,
    /// Pieces that a killed process had not saved, or that were lost with a disk or a renewal.
    lost: BTreeSet<FeatureId>,
    /// The series in which nodes have counted each piece. It must be added to the totals of such a
    /// series, because the vendor may have billed them before a new series began.
    series: BTreeMap<FeatureId, BTreeSet<Series>>,
    /// Whether disks are set back and copied in this run. Only then may a node drop usage that it
    /// has counted.
    has_disk_faults: bool,
    violation: Option<String>,
}

/// A process and its disk.
#[derive(Clone)]
struct MeteringNode {
    id: NodeId,
    /// Usage that the grantor has counted and the journal does not have yet.
    counted: UsageCounts,
    journal: Journal,
    is_saved: bool,
    disk: Journal,
    backup: Journal,
    is_frozen: bool,
}

/// Runs one seed. Returns the first broken rule, if any.
pub(crate) fn run(
    seed: u64,
    mutation: Option<Mutation>,
    happenings: &mut Happenings,
) -> Option<String> {
    let mut metering = MeteringWorld::new(seed, mutation);
    for _ in 0..STEPS {
        metering.step(happenings);
        if metering.violation.is_some() {
            return metering.violation;
        }
    }
    metering.drain();
    metering.check_nothing_missing();
    metering.violation
}

impl MeteringWorld {
    fn new(seed: u64, mutation: Option<Mutation>) -> Self {
        let mut rng = SeededRng::new(seed ^ 0x006d_6574_6572);
        let key = SigningKey::from_bytes(&[7; 32]);
        let line = |piece| FeatureLine { feature: feature(piece), units: 1 };
        let set = production_set("pieces", (0..WORK_ITEMS).map(line).collect());
        let mut ledger = Ledger::default();
        let level = if rng.chance(300) { Level(1) } else { SupportedLevels::THIS_BUILD.highest };
        ledger.apply(&bootstrap_command(&key, Timings::default(), level));
        for node in (1..=NODES).map(NodeId) {
            ledger.apply(&Command::Admit { node, site: parse("east"), name: node_name(node) });
            let process = ProcessId(rng.bytes16());
            ledger.apply(&announcement(node, process, Provenance::InPlace));
        }
        let installed = ledger.apply(&install_command(&key, 1, vec![set]));
        debug_assert_eq!(installed, CommandOutcome::Installed { serial: 1 });
        let nodes = (1..=NODES).map(|id| MeteringNode::new(NodeId(id))).collect();
        let is_careless = rng.chance(500);
        Self {
            rng,
            mutation,
            ledger,
            nodes,
            engines: (0..ENGINES).map(MeteringEngine::new).collect(),
            denied_work: UsageCounts::default(),
            delayed_requests: Vec::new(),
            delayed_commands: Vec::new(),
            items_started: 0,
            lost: BTreeSet::new(),
            series: BTreeMap::new(),
            has_disk_faults: is_careless,
            violation: None,
        }
    }

    fn step(&mut self, happenings: &mut Happenings) {
        let at = self.rng.index(self.nodes.len());
        match self.rng.below(1_000) {
            0..=99 | 350..=799 if self.nodes[at].is_frozen => {}
            0..=99 => self.count_work_item(at),
            100..=349 => self.run_engine(happenings),
            350..=549 => self.write_journal(at),
            550..=699 => self.aggregate(at),
            700..=799 => self.count_reports(at),
            800..=849 => self.apply_late_copy(),
            850..=899 => {
                happenings.count("fault metering node killed");
                self.restart(at, false);
            }
            900..=919 => self.nodes[at].backup = self.nodes[at].disk.clone(),
            920..=939 if self.has_disk_faults => {
                happenings.count("fault metering disk set back");
                self.restart(at, true);
            }
            940..=944 if self.has_disk_faults && self.nodes.len() < 5 => {
                happenings.count("fault metering node copied");
                let copy =
                    MeteringNode { counted: UsageCounts::default(), ..self.nodes[at].clone() };
                self.nodes.push(copy);
                self.restart(self.nodes.len() - 1, false);
            }
            945..=959 => self.salvage(at),
            960..=962 => self.begin_series(),
            963..=969 => {
                let (from, to) = (self.ledger.level(), SupportedLevels::THIS_BUILD.highest);
                self.apply(&Command::RaiseLevel { from, to });
            }
            970..=974 => {
                happenings.count("fault metering node frozen");
                self.nodes[at].is_frozen = true;
            }
            975..=989 => self.nodes[at].is_frozen = false,
            _ => {}
        }
    }

    /// The grantor counts one piece of work.
    fn count_work_item(&mut self, at: usize) {
        let piece = self.next_work_item();
        self.nodes[at].counted.add_all(&piece);
    }

    /// A new piece of work, unless all have been done.
    fn next_work_item(&mut self) -> UsageCounts {
        let mut piece = UsageCounts::default();
        if self.items_started < WORK_ITEMS {
            let counts = CounterValues::single(UsageCounter::Recognitions, 1);
            piece.add(&feature(self.items_started), SetKind::Production, &counts);
            self.items_started += 1;
        }
        piece
    }

    fn write_journal(&mut self, at: usize) {
        let series = self.ledger.usage().totals.series;
        let node = &mut self.nodes[at];
        let counted = std::mem::take(&mut node.counted);
        if !counted.is_empty() {
            node.journal.add_usage(series, None, &counted);
            node.is_saved = false;
            self.record_series(&counted);
        }
        self.save(at);
    }

    /// A node has counted these pieces in the current series.
    fn record_series(&mut self, counted: &UsageCounts) {
        let series = self.ledger.usage().totals.series;
        for (piece, ..) in counted.rows() {
            self.series.entry(piece.clone()).or_default().insert(series);
        }
    }

    fn save(&mut self, at: usize) {
        // In some cases, the disk is full.
        if !self.nodes[at].is_saved && !self.rng.chance(100) {
            self.nodes[at].disk = self.nodes[at].journal.clone();
            self.nodes[at].is_saved = true;
        }
    }

    fn aggregate(&mut self, at: usize) {
        if self.nodes[at].journal.seal() {
            self.nodes[at].is_saved = self.mutation == Some(Mutation::UsageSentUnsaved);
        }
        self.save(at);
        let node = &self.nodes[at];
        let Some(segment) = node.journal.oldest_sealed().filter(|_| node.is_saved).cloned() else {
            return;
        };
        let (id, number) = (node.id, segment.number);
        let outcome = match self.rng.below(10) {
            0..=1 => return,
            2 => {
                self.delayed_commands.push(self.aggregate_command(id, segment));
                return;
            }
            3..=4 => {
                // The answer is lost, and a copy of the command arrives later.
                let fold = self.aggregate_command(id, segment);
                self.apply(&fold);
                self.delayed_commands.push(fold);
                return;
            }
            _ => {
                let fold = self.aggregate_command(id, segment);
                self.apply(&fold)
            }
        };
        self.on_aggregated(at, number, &outcome);
    }

    fn aggregate_command(&self, node: NodeId, segment: Segment) -> Command {
        let next = self.ledger.usage().last_segment_number(node) + 1;
        let is_forged = self.mutation == Some(Mutation::UsageWithoutCursor);
        let number = if is_forged { next } else { segment.number };
        let is_misplaced = self.mutation == Some(Mutation::UsageOfAnotherSeries);
        let now = self.ledger.usage().totals.series;
        let series = if is_misplaced { now } else { segment.series };
        Command::AggregateUsage { node, segment: Segment { series, number, ..segment } }
    }

    fn on_aggregated(&mut self, at: usize, number: u64, outcome: &CommandOutcome) {
        let series = self.ledger.usage().totals.series;
        let journal = &mut self.nodes[at].journal;
        if let CommandOutcome::Refused(CommandRefusal::AlreadyAggregated { number: last, digest }) =
            *outcome
        {
            let before = journal.pending_usage();
            let dropped = journal.on_refused(last, digest);
            if dropped.is_some() && self.mutation == Some(Mutation::UsageRenumbered) {
                journal.add_usage(series, None, &before);
            } else if dropped.is_some() && !self.has_disk_faults {
                self.violation = Some("metering: usage was dropped without a reason".to_owned());
            }
            let waiting = journal.pending_usage();
            self.record_lost(&before, &waiting);
        } else {
            debug_assert_eq!(*outcome, CommandOutcome::Done, "there is no other answer");
            journal.on_aggregated(number);
        }
        self.nodes[at].is_saved = false;
        self.save(at);
    }

    fn record_lost(&mut self, before: &UsageCounts, kept: &UsageCounts) {
        let pieces = before.rows().map(|(piece, ..)| piece);
        self.lost.extend(pieces.filter(|piece| !kept.has_feature(piece)).cloned());
    }

    fn apply_late_copy(&mut self) {
        if !self.delayed_commands.is_empty() {
            let fold =
                self.delayed_commands.swap_remove(self.rng.index(self.delayed_commands.len()));
            self.apply(&fold);
        }
    }

    fn restart(&mut self, at: usize, is_set_back: bool) {
        let node = &mut self.nodes[at];
        // Engines repeat the reports that were not saved, because the node has not answered. But an
        // old copy of the disk may lack reports that the node has acknowledged.
        let reports = if is_set_back { node.journal.reports().collect() } else { Vec::new() };
        let segments = node.journal.segments().map(|segment| &segment.counted);
        let counted = segments.chain(reports.into_iter().map(|report| &report.counted));
        let mut memory = counted.fold(UsageCounts::default(), |sum, counted| sum.plus(counted));
        memory.add_all(&std::mem::take(&mut node.counted));
        if is_set_back {
            node.disk = node.backup.clone();
        }
        let found = node.disk.clone();
        let kept = found.pending_usage();
        let goes_on = self.mutation == Some(Mutation::UsageContinued);
        node.journal = if goes_on { found } else { found.with_open_segment_sealed() };
        (node.is_saved, node.is_frozen) = (false, false);
        self.save(at);
        self.record_lost(&memory, &kept);
    }

    /// An operator salvages the usage on a dead node's disk. Then the node comes back.
    fn salvage(&mut self, at: usize) {
        let (id, disk) = (self.nodes[at].id, self.nodes[at].disk.clone());
        let reports = disk.reports().cloned().collect();
        for segment in disk.with_open_segment_sealed().sealed().cloned() {
            self.apply(&Command::AggregateUsage { node: id, segment });
        }
        self.apply(&Command::CountReports { node: id, reports });
        self.restart(at, false);
    }

    /// Begins new series of totals. A restored ledger does that with each start, until its node
    /// opens a lease.
    fn begin_series(&mut self) {
        let mut process = ProcessId::default();
        for _ in 0..=self.rng.below(3) {
            process = ProcessId(self.rng.bytes16());
            self.apply(&announcement(NodeId(1), process, Provenance::Restored));
        }
        let node = NodeId(1);
        let before = self.ledger.leases().find(|(holder, _)| *holder == node);
        let before = before.map(|(_, lease)| (lease.epoch, lease.process));
        let (after, gone) =
            before.map(|(epoch, process)| (epoch, vec![process])).unwrap_or_default();
        let opened = self.apply(&Command::OpenLease {
            node,
            process,
            after,
            dead_processes: gone,
            takeover_seq: None,
        });
        debug_assert!(matches!(opened, CommandOutcome::Opened { .. }), "{opened:?}");
    }

    fn apply(&mut self, command: &Command) -> CommandOutcome {
        let before = self.ledger.clone();
        let outcome = self.ledger.apply(command);
        if let Err(broken) = check_transition(&before, &self.ledger) {
            self.violation = Some(format!("metering: {broken}"));
        }
        let counted = self.ledger_totals();
        let twice = counted.rows().find(|(.., counts)| counts.get(UsageCounter::Recognitions) > 1);
        if let Some((piece, ..)) = twice {
            self.violation = Some(format!("metering: {piece} was counted twice"));
        }
        if let Some(piece) = self.find_misplaced_item() {
            self.violation = Some(format!("metering: {piece} is in the totals of another series"));
        }
        outcome
    }

    fn find_misplaced_item(&self) -> Option<FeatureId> {
        let mut totals = self.ledger.usage().all_totals();
        totals.find_map(|totals| {
            let mut pieces = totals.counted.rows().map(|(piece, ..)| piece);
            pieces.find(|piece| !self.series[*piece].contains(&totals.series)).cloned()
        })
    }

    fn ledger_totals(&self) -> UsageCounts {
        let mut counted = UsageCounts::default();
        self.ledger.usage().all_totals().for_each(|totals| counted.add_all(&totals.counted));
        counted
    }

    /// After the last fault, all usage that is still there is added to the totals.
    fn drain(&mut self) {
        while !self.delayed_commands.is_empty() {
            self.apply_late_copy();
        }
        self.nodes.iter_mut().for_each(|node| node.is_frozen = false);
        self.deliver_all_reports();
        for at in 0..self.nodes.len() {
            self.write_journal(at);
            // Each attempt may be refused or lost.
            for _ in 0..200 {
                self.aggregate(at);
                self.count_reports(at);
            }
        }
    }

    /// Checks that all usage is in the totals, except what was lost with a process, a disk or a renewal.
    fn check_nothing_missing(&mut self) {
        let counted = self.ledger_totals();
        let missing = (0..self.items_started).map(feature);
        let missing =
            missing.filter(|piece| !counted.has_feature(piece) && !self.lost.contains(piece));
        if let Some(piece) = missing.into_iter().next().filter(|_| self.violation.is_none()) {
            self.violation = Some(format!("metering: {piece} is in no total, and was not lost"));
        }
    }
}

impl MeteringNode {
    fn new(id: NodeId) -> Self {
        let journal = Journal::new(id, 0);
        Self {
            id,
            counted: UsageCounts::default(),
            disk: journal.clone(),
            backup: journal.clone(),
            journal,
            is_saved: true,
            is_frozen: false,
        }
    }
}

fn announcement(node: NodeId, process: ProcessId, provenance: Provenance) -> Command {
    let announcement = Announcement {
        build: ShortText::from_text_lossy("0.1.0"),
        level: SupportedLevels::THIS_BUILD.highest,
        engine_address: None,
        admin_address: None,
        grants_licenses: true,
        process,
        provenance,
        host: None,
        has_stale_start_flag: false,
    };
    Command::Announce { node, announcement }
}

fn feature(piece: usize) -> FeatureId {
    parse(&format!("piece.{piece}"))
}
