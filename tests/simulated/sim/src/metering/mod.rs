//! A randomized test of exactly-once counting of billed usage. Each node writes usage to a journal
//! on its disk, seals it in numbered segments, and sends these to the replicated ledger, which
//! aggregates them into totals. Journal and ledger are the real ones. How grantors count is not
//! part of this simulation.
//!
//! Each work item has a feature of its own. So a total above 1 shows that an item was counted
//! twice, even if others were lost. Nodes are killed, or freeze for a while. Disks fail, are rolled
//! back, and are copied. Segments that are sent to the ledger are lost, delayed and duplicated.
//! Usage on the disks of dead nodes is salvaged. A restore of the cluster begins a new *series* of
//! totals.
//!
//! `engines` has engines of all versions. If they number their reports, everything that a node has
//! acknowledged must be counted, whatever happens to that node's process. `jobs` tests the limits of that.

mod engines;
mod jobs;
mod tenants;

use std::collections::{BTreeMap, BTreeSet};

use leasehold_ledger::command::{
    Announcement, Command, CommandOutcome, CommandRefusal, Provenance,
};
use leasehold_ledger::id::{FeatureId, NodeId, ProcessId};
use leasehold_ledger::time::Timings;
use leasehold_ledger::usage::journal::Journal;
use leasehold_ledger::usage::{CounterValues, Segment, Series, UsageCounter, UsageCounts};
use leasehold_ledger::{FLOOR_LEVEL, Ledger, SupportedLevels, check_transition};
use leasehold_machines::NodeRole;
use leasehold_machines::commands::{
    self, bootstrap_command, install_command, node_name, parse, production_set,
};
use leasehold_types::entitlement::SetKind;

use self::engines::{DelayedRequest, MeteringEngine};
use crate::event_counts::EventCounts;
use crate::mutation::Mutation;
use crate::rng::SeededRng;
use crate::tenants::FIRST_TENANT_SEED;

/// The work items in one run, which are as many as the features that a set may have.
const WORK_ITEMS: usize = 100;
const STEPS: usize = 600;
const NODES: u64 = 3;
const ENGINES: u8 = 3;
/// Mixed into the seed, so that this simulation has a random stream of its own: "meter" in ASCII.
const SEED_SALT: u64 = 0x006d_6574_6572;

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
    /// Commands of which a delayed copy may still reach the ledger.
    delayed_commands: Vec<Command>,
    items_started: usize,
    /// Items that a killed process had not saved, or that were lost with a disk or a renewal.
    lost: BTreeSet<FeatureId>,
    /// The series in which nodes have counted each item. It must be added to the totals of such a
    /// series, because the vendor may have billed them before a new series began.
    series: BTreeMap<FeatureId, BTreeSet<Series>>,
    /// Whether disks are rolled back and copied in this run. Only then may a node drop usage that
    /// it has counted.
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
    /// Whether `disk` has the latest changes of `journal`.
    is_saved: bool,
    disk: Journal,
    /// An earlier copy of `disk`, to which a fault can roll it back.
    backup: Journal,
    is_frozen: bool,
}

/// Runs one seed. Returns the first broken rule, if any.
pub(crate) fn run(
    seed: u64,
    mutation: Option<Mutation>,
    event_counts: &mut EventCounts,
) -> Option<String> {
    let mut metering = MeteringWorld::new(seed, mutation);
    if seed >= FIRST_TENANT_SEED {
        metering.declare_tenants();
    }
    for _ in 0..STEPS {
        metering.step(event_counts);
        if metering.violation.is_some() {
            return metering.violation;
        }
    }
    metering.drain();
    metering.check_nothing_missing();
    let violation = metering.violation.take().or(metering.check_tenants().err());
    violation.or_else(|| jobs::run(seed, event_counts).err())
}

impl MeteringWorld {
    fn new(seed: u64, mutation: Option<Mutation>) -> Self {
        let mut rng = SeededRng::new(seed ^ SEED_SALT);
        let set = production_set("pieces", (0..WORK_ITEMS).map(|item| (feature(item), 1)));
        let mut ledger = Ledger::default();
        let level = if rng.chance_per_mille(300) {
            FLOOR_LEVEL
        } else {
            SupportedLevels::THIS_BUILD.highest
        };
        ledger.apply(&bootstrap_command(Timings::default(), level));
        for node in (1..=NODES).map(NodeId) {
            ledger.apply(&Command::Admit { node, site: parse("east"), name: node_name(node) });
            let process = ProcessId(rng.bytes16());
            ledger.apply(&announcement(node, process, Provenance::InPlace));
        }
        let installed = ledger.apply(&install_command(1, vec![set]));
        debug_assert_eq!(installed, CommandOutcome::Installed { serial: 1 });
        let nodes = (1..=NODES).map(|id| MeteringNode::new(NodeId(id))).collect();
        let has_disk_faults = rng.chance_per_mille(500);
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
            has_disk_faults,
            violation: None,
        }
    }

    /// One random action or fault. The width of each range is its weight, out of 1,000.
    fn step(&mut self, event_counts: &mut EventCounts) {
        let node_index = self.rng.index(self.nodes.len());
        match self.rng.below(1_000) {
            // A frozen node does nothing.
            0..=99 | 350..=799 if self.nodes[node_index].is_frozen => {}
            0..=99 => self.count_work_item(node_index),
            100..=349 => self.run_engine(event_counts),
            350..=549 => self.write_journal(node_index),
            550..=699 => self.aggregate(node_index),
            700..=799 => self.count_reports(node_index),
            800..=849 => self.apply_late_copy(),
            850..=899 => {
                event_counts.count("fault metering node killed");
                self.restart(node_index, false);
            }
            900..=919 => self.nodes[node_index].backup = self.nodes[node_index].disk.clone(),
            920..=939 if self.has_disk_faults => {
                event_counts.count("fault metering disk set back");
                self.restart(node_index, true);
            }
            940..=944 if self.has_disk_faults && self.nodes.len() < 5 => {
                event_counts.count("fault metering node copied");
                let copy = MeteringNode {
                    counted: UsageCounts::default(),
                    ..self.nodes[node_index].clone()
                };
                self.nodes.push(copy);
                self.restart(self.nodes.len() - 1, false);
            }
            945..=959 => self.salvage(node_index),
            960..=962 => self.begin_series(),
            963..=969 => {
                let from = self.ledger.level();
                let to = SupportedLevels::THIS_BUILD.highest;
                self.apply(&Command::RaiseLevel { from, to });
            }
            970..=974 => {
                event_counts.count("fault metering node frozen");
                self.nodes[node_index].is_frozen = true;
            }
            975..=989 => self.nodes[node_index].is_frozen = false,
            _ => {}
        }
    }

    /// The grantor counts one work item.
    fn count_work_item(&mut self, node_index: usize) {
        let item = self.next_work_item();
        self.nodes[node_index].counted.add_all(&item);
    }

    /// The usage of a new work item. It is empty if all items have been done.
    fn next_work_item(&mut self) -> UsageCounts {
        let mut item = UsageCounts::default();
        if self.items_started < WORK_ITEMS {
            let counts = CounterValues::single(UsageCounter::Recognitions, 1);
            item.add(&feature(self.items_started), SetKind::Production, &counts);
            self.items_started += 1;
        }
        item
    }

    /// A node moves the usage that its grantor has counted into its journal.
    fn write_journal(&mut self, node_index: usize) {
        let series = self.ledger.usage().totals.series;
        let usage = self.attribute(&self.nodes[node_index].counted);
        let node = &mut self.nodes[node_index];
        let counted = std::mem::take(&mut node.counted);
        if !counted.is_empty() {
            node.journal.add_usage(series, None, &usage);
            node.is_saved = false;
            self.record_series(&counted);
        }
        self.save(node_index);
    }

    /// Records that a node has counted these items in the current series.
    fn record_series(&mut self, counted: &UsageCounts) {
        let series = self.ledger.usage().totals.series;
        for (item, ..) in counted.rows() {
            self.series.entry(item.clone()).or_default().insert(series);
        }
    }

    fn save(&mut self, node_index: usize) {
        // In some cases, the disk is full.
        if !self.nodes[node_index].is_saved && !self.rng.chance_per_mille(100) {
            self.nodes[node_index].disk = self.nodes[node_index].journal.clone();
            self.nodes[node_index].is_saved = true;
        }
    }

    /// A node seals its open segment, and sends its oldest sealed one to the ledger.
    fn aggregate(&mut self, node_index: usize) {
        if self.nodes[node_index].journal.seal() {
            self.nodes[node_index].is_saved = self.mutation == Some(Mutation::UsageSentUnsaved);
        }
        self.save(node_index);
        let node = &self.nodes[node_index];
        // A segment may be sent only once it is on disk as sealed.
        if !node.is_saved {
            return;
        }
        let Some(segment) = node.journal.oldest_sealed().cloned() else { return };
        let id = node.id;
        let number = segment.number;
        let outcome = match self.rng.below(10) {
            // The command is lost.
            0..=1 => return,
            // The command is delayed.
            2 => {
                self.delayed_commands.push(self.aggregate_command(id, segment));
                return;
            }
            3..=4 => {
                // The answer is lost, and a copy of the command arrives later.
                let command = self.aggregate_command(id, segment);
                self.apply(&command);
                self.delayed_commands.push(command);
                return;
            }
            _ => {
                let command = self.aggregate_command(id, segment);
                self.apply(&command)
            }
        };
        self.on_aggregated(node_index, number, &outcome);
    }

    /// The command that aggregates a segment. Two mutations falsify its number or its series.
    fn aggregate_command(&self, node: NodeId, segment: Segment) -> Command {
        let next_number = self.ledger.usage().last_segment_number(node) + 1;
        let is_renumbered = self.mutation == Some(Mutation::UsageWithoutCursor);
        let number = if is_renumbered { next_number } else { segment.number };
        let is_misplaced = self.mutation == Some(Mutation::UsageOfAnotherSeries);
        let current_series = self.ledger.usage().totals.series;
        let series = if is_misplaced { current_series } else { segment.series };
        Command::AggregateUsage { node, segment: Segment { series, number, ..segment } }
    }

    /// Passes the ledger's outcome for the segment `number` to the node's journal.
    fn on_aggregated(&mut self, node_index: usize, number: u64, outcome: &CommandOutcome) {
        let series = self.ledger.usage().totals.series;
        let journal = &mut self.nodes[node_index].journal;
        if let CommandOutcome::Refused(CommandRefusal::AlreadyAggregated { number: last, digest }) =
            *outcome
        {
            let before = journal.pending_usage();
            let dropped = journal.on_refused(last, digest);
            if dropped.is_some() && self.mutation == Some(Mutation::UsageRenumbered) {
                journal.add_usage(series, None, &before.clone().into());
            } else if dropped.is_some() && !self.has_disk_faults {
                self.violation = Some("metering: usage was dropped without a reason".to_owned());
            }
            let remaining = journal.pending_usage();
            self.record_lost(&before, &remaining);
        } else {
            debug_assert_eq!(*outcome, CommandOutcome::Done, "there is no other answer");
            journal.on_aggregated(number);
        }
        self.nodes[node_index].is_saved = false;
        self.save(node_index);
    }

    /// Records the items as lost that are in `before`, but not in `remaining`.
    fn record_lost(&mut self, before: &UsageCounts, remaining: &UsageCounts) {
        let items = before.rows().map(|(item, ..)| item);
        self.lost.extend(items.filter(|item| !remaining.has_feature(item)).cloned());
    }

    fn apply_late_copy(&mut self) {
        if !self.delayed_commands.is_empty() {
            let command =
                self.delayed_commands.swap_remove(self.rng.index(self.delayed_commands.len()));
            self.apply(&command);
        }
    }

    /// Kills a node's process, and starts a new one from its disk. If `is_rolled_back`, the disk is
    /// rolled back to its backup first.
    fn restart(&mut self, node_index: usize, is_rolled_back: bool) {
        let node = &mut self.nodes[node_index];
        // Engines repeat the reports that were not saved, because the node has not answered. But an
        // old copy of the disk may lack reports that the node has acknowledged.
        let reports = if is_rolled_back { node.journal.reports().collect() } else { Vec::new() };
        let segments = node.journal.segments().map(|segment| &segment.counted);
        let counted = segments.chain(reports.into_iter().map(|report| &report.counted));
        let mut before_crash =
            counted.fold(UsageCounts::default(), |sum, counted| sum.plus(counted));
        before_crash.add_all(&std::mem::take(&mut node.counted));
        if is_rolled_back {
            node.disk = node.backup.clone();
        }
        let on_disk = node.disk.clone();
        let remaining = on_disk.pending_usage();
        let continues_open_segment = self.mutation == Some(Mutation::UsageContinued);
        node.journal =
            if continues_open_segment { on_disk } else { on_disk.with_open_segment_sealed() };
        node.is_saved = false;
        node.is_frozen = false;
        self.save(node_index);
        self.record_lost(&before_crash, &remaining);
    }

    /// An operator salvages the usage on a dead node's disk. Then the node comes back.
    fn salvage(&mut self, node_index: usize) {
        let id = self.nodes[node_index].id;
        let disk = self.nodes[node_index].disk.clone();
        let reports = disk.reports().cloned().collect();
        for segment in disk.with_open_segment_sealed().sealed().cloned() {
            self.apply(&Command::AggregateUsage { node: id, segment });
        }
        self.apply(&Command::CountReports { node: id, reports });
        self.restart(node_index, false);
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
        let previous_lease = self.ledger.leases().find(|(holder, _)| *holder == node);
        let (after, dead_processes) =
            previous_lease.map(|(_, lease)| (lease.epoch, vec![lease.process])).unwrap_or_default();
        let opened = self.apply(&Command::OpenLease {
            node,
            process,
            after,
            dead_processes,
            takeover_seq: None,
        });
        debug_assert!(matches!(opened, CommandOutcome::Opened { .. }), "{opened:?}");
    }

    /// Applies a command to the ledger, and checks the totals.
    fn apply(&mut self, command: &Command) -> CommandOutcome {
        let before = self.ledger.clone();
        let outcome = self.ledger.apply(command);
        if let Err(broken) = check_transition(&before, &self.ledger) {
            self.violation = Some(format!("metering: {broken}"));
        }
        let counted = self.ledger_totals();
        let counted_twice =
            counted.rows().find(|(.., counts)| counts.get(UsageCounter::Recognitions) > 1);
        if let Some((item, ..)) = counted_twice {
            self.violation = Some(format!("metering: {item} was counted twice"));
        }
        if let Some(item) = self.find_misplaced_item() {
            self.violation = Some(format!("metering: {item} is in the totals of another series"));
        }
        outcome
    }

    /// An item in the totals of a series in which no node has counted it.
    fn find_misplaced_item(&self) -> Option<FeatureId> {
        let mut totals = self.ledger.usage().all_totals();
        totals.find_map(|totals| {
            let mut items = totals.counted.rows().map(|(item, ..)| item);
            items.find(|item| !self.series[*item].contains(&totals.series)).cloned()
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
        for node_index in 0..self.nodes.len() {
            self.write_journal(node_index);
            // Each attempt may be refused or lost.
            for _ in 0..200 {
                self.aggregate(node_index);
                self.count_reports(node_index);
            }
        }
    }

    /// Checks that all usage is in the totals, except what was lost with a process, a disk or a
    /// renewal.
    fn check_nothing_missing(&mut self) {
        let counted = self.ledger_totals();
        let mut items = (0..self.items_started).map(feature);
        let missing = items.find(|item| !counted.has_feature(item) && !self.lost.contains(item));
        if self.violation.is_none()
            && let Some(item) = missing
        {
            self.violation = Some(format!("metering: {item} is in no total, and was not lost"));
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
    let announcement =
        Announcement { process, provenance, ..commands::announcement(NodeRole::Granting) };
    Command::Announce { node, announcement }
}

fn feature(item: usize) -> FeatureId {
    parse(&format!("piece.{item}"))
}
