//! Short jobs, each an engine with one report, against a small table of the ledger's deduplicator.
//!
//! Nodes lose their leases for hours, the clock stands without a leader, and a job that misses its
//! answer retries at another node, at once or after a long cut. No report may count twice. All work
//! that a node had at once must be counted if the table was never full. Other work must be counted
//! or recorded as possibly unbilled.

use std::collections::{BTreeSet, VecDeque};

use leasehold_ledger::Ledger;
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{EngineId, NodeId};
use leasehold_ledger::testing::fixture;
use leasehold_ledger::usage::{CounterValues, EngineReport, UsageCounter, UsageCounts};
use leasehold_machines::commands::parse;
use leasehold_types::entitlement::SetKind;

use crate::event_counts::EventCounts;
use crate::rng::SeededRng;

const STEPS: usize = 60;
const USUAL_ENGINES: usize = 4;
/// "jobs" in ASCII.
const SEED_SALT: u64 = 0x6a6f_6273;

#[derive(Default)]
struct JobsWorld {
    ledger: Ledger,
    /// The reports that wait at nodes 1 and 2.
    queues: [VecDeque<EngineReport>; 2],
    is_second_node_away: bool,
    /// The reports of jobs that are cut off, each with the clock from before its first attempt.
    unanswered: Vec<EngineReport>,
    jobs: u64,
    /// The jobs whose first attempt has reached no node.
    late_jobs: u64,
    counted: BTreeSet<EngineId>,
}

/// Runs one seed.
pub(super) fn run(seed: u64, event_counts: &mut EventCounts) -> Result<(), String> {
    let mut rng = SeededRng::new(seed ^ SEED_SALT);
    let can_be_full = rng.chance_per_mille(500);
    let mut world = JobsWorld::new(if can_be_full { 2 * USUAL_ENGINES } else { usize::MAX });
    for _ in 0..STEPS {
        match rng.below(11) {
            // There is no leader, so the reports of these jobs all have one time.
            0..=3 => (0..rng.between(1, 8)).for_each(|_| world.run_job(&mut rng)),
            4..=5 => world.deliver()?,
            6..=7 => world.pass_minutes(rng.below(50))?,
            8 => world.end_cut(&mut rng),
            _ => world.toggle_second_node(),
        }
    }
    if world.is_second_node_away {
        world.toggle_second_node();
    }
    world.end_cut(&mut rng);
    world.deliver()?;
    let missing = world.jobs - world.total();
    let recorded = world.ledger.possibly_unbilled_work();
    let recorded = recorded.map_or(0, |work| work.get(UsageCounter::Recognitions));
    if recorded > 0 {
        event_counts.count("fault metering table full");
    }
    if missing > recorded || (missing > world.late_jobs && !can_be_full) {
        return Err(format!("metering: {missing} jobs are not counted, and {recorded} recorded"));
    }
    Ok(())
}

impl JobsWorld {
    fn new(engines_max: usize) -> Self {
        let mut ledger = fixture::two_node_ledger();
        fixture::set_reporting_engines(&mut ledger, USUAL_ENGINES, engines_max);
        Self { ledger, ..Self::default() }
    }

    fn run_job(&mut self, rng: &mut SeededRng) {
        self.jobs += 1;
        let mut counted = UsageCounts::default();
        let work = CounterValues::single(UsageCounter::Recognitions, 1);
        counted.add(&parse("cpa"), SetKind::Production, &work);
        let report = EngineReport {
            engine: EngineId(rng.bytes16()),
            number: 1,
            received_ms: self.ledger.clock_ms(),
            series: self.ledger.usage().totals.series,
            counted,
            day: None,
            by_tenant: Default::default(),
            by_set: Default::default(),
        };
        let first = rng.index(2);
        match rng.below(10) {
            0..=2 => self.queues[1 - first].push_back(report.clone()),
            3 => self.unanswered.push(report.clone()),
            4 => {
                self.late_jobs += 1;
                return self.unanswered.push(report);
            }
            _ => {}
        }
        self.queues[first].push_back(report);
    }

    /// The jobs that were cut off, or later ones with their files, reach a node.
    fn end_cut(&mut self, rng: &mut SeededRng) {
        for report in self.unanswered.drain(..) {
            let received_ms = self.ledger.report_received_ms(Some(report.received_ms));
            self.queues[rng.index(2)].push_back(EngineReport { received_ms, ..report });
        }
    }

    /// The connected nodes bring their reports to the ledger.
    fn deliver(&mut self) -> Result<(), String> {
        let connected = if self.is_second_node_away { 1 } else { 2 };
        for (index, node) in [NodeId(1), NodeId(2)].into_iter().enumerate().take(connected) {
            while let Some(report) = self.queues[index].pop_front() {
                let engine = report.engine;
                let before = self.total();
                self.ledger.apply(&Command::CountReports { node, reports: vec![report] });
                if self.total() > before && !self.counted.insert(engine) {
                    return Err("metering: a job was counted twice".to_owned());
                }
            }
        }
        Ok(())
    }

    /// Connected nodes may need all this time to deliver, which is less than an hour.
    fn pass_minutes(&mut self, minutes: u64) -> Result<(), String> {
        let minute = Command::Heartbeat { heartbeats: Vec::new(), wall_ms: 0, elapsed_ms: 60_000 };
        for _ in 0..minutes {
            self.ledger.apply(&minute);
        }
        self.deliver()
    }

    fn toggle_second_node(&mut self) {
        if self.is_second_node_away {
            fixture::open_next_lease(&mut self.ledger, 2, 2);
        } else {
            fixture::freeze(&mut self.ledger, 2);
        }
        self.is_second_node_away = !self.is_second_node_away;
    }

    fn total(&self) -> u64 {
        self.ledger.usage().totals.counted.sum().get(UsageCounter::Recognitions)
    }
}
