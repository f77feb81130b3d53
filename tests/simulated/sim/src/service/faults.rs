//! The faults of the service simulation, and what each may cost. Each run must be back to normal in
//! time. A run has only some hundred callers, so the share of denied ones is checked over all runs.

use leasehold_client::state_machine::NodeIndex;

use super::LOADS;
use super::layout::SiteLayout;
use super::world::UNITS;
use crate::event_counts::EventCounts;
use crate::runner::SeedsSummary;
use crate::testbed::{NODES, STOP_MS, TestbedFault};

/// This many consecutive seeds have each layout and fault, with and without a cap, and the further cases.
pub const CASES: u64 = (REGULAR_CASES + FURTHER_CASES.len()) as u64;
const REGULAR_CASES: usize = 2 * (ServiceFault::WITHOUT_BACKUP.len() + COVERED_CASES);
const COVERED_CASES: usize = SiteLayout::WITH_BACKUP.len() * ServiceFault::SINGLE.len();
/// A cut line costs calls in the other layouts, because the nodes behind it have no autonomy.
const FURTHER_CASES: [(SiteLayout, ServiceFault); 4] = [
    (SiteLayout::WitnessAtHome, ServiceFault::PowerOff),
    (SiteLayout::ThreeAutonomousSites, ServiceFault::CutLine),
    (SiteLayout::OneAndOne, ServiceFault::CutLine),
    (SiteLayout::TwoAndTwo, ServiceFault::CutLine),
];

const RECALL_TIMEOUT_MS: u64 = 1_000;
/// A node of a rolling restart is down for half of this time.
const RESTART_INTERVAL_MS: u64 = 6_000;
/// Longer than a lease, and shorter than any running call's license lasts.
const PARTITION_MS: u64 = 15_000;
/// Longer than a lease and a checkout together.
const OUTAGE_MS: u64 = 45_000;
/// How soon after an outage all callers must be served. The election takes half of it.
const RECOVERY_MS: u64 = 3_000;
/// A dead node's idle units are frozen for a lease and a checkout, with their allowances for drift.
const FROZEN_MS: u64 = 42_000;
/// A checkout's lifetime, with its allowance for drift.
const HELD_MS: u64 = 31_000;
/// The leader recalls only the units that callers wait for, and only every 250 ms. So a burst of
/// callers at a node without units can time out, even while no node fails.
const STRAY_DENIALS: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ServiceFault {
    RollingRestart,
    /// A node's process dies, and its machine refuses connections.
    Kill,
    /// A node's machine answers nothing.
    PowerOff,
    /// All nodes are cut off from each other.
    Partition,
    /// Two nodes are dead until all licenses have expired.
    LongOutage,
    /// A node's process dies, and starts again after half of [`RESTART_INTERVAL_MS`].
    Crash,
    /// A node is cut off from the others, but not from engines.
    Isolation,
    SiteKill,
    SitePowerOff,
    /// A site and its engines are cut off from all others until all licenses would have expired.
    CutLine,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct ServiceCase {
    pub(super) layout: SiteLayout,
    fault: ServiceFault,
    pub(super) is_capped: bool,
    victim: NodeIndex,
}

/// What the engines saw of one feature. Times are arrivals of callers, from the start of the fault.
#[derive(Debug, Default)]
pub(super) struct CallerRecord {
    pub(super) served_ms: Vec<u64>,
    pub(super) denied_ms: Vec<u64>,
    pub(super) lost_calls: u64,
}

/// The cases and loads in which too many callers were denied.
#[must_use]
pub fn missed_goals(summary: &SeedsSummary) -> Vec<String> {
    let mut missed = Vec::new();
    for case in (0..CASES).map(ServiceCase::of_seed) {
        for (lines, max_per_mille) in LOADS.into_iter().zip(case.max_denied_per_mille()) {
            let name = case.name(lines);
            let callers = summary.event_counts.get(&format!("{name}: callers"));
            let denied = summary.event_counts.get(&format!("{name}: denied"));
            if denied * 1_000 > callers * max_per_mille {
                missed.push(format!("{name}: {denied} of {callers} callers denied"));
            }
        }
    }
    missed
}

impl ServiceFault {
    const WITHOUT_BACKUP: [Self; 5] =
        [Self::RollingRestart, Self::Kill, Self::PowerOff, Self::Partition, Self::LongOutage];
    const SINGLE: [Self; 6] = [
        Self::Kill,
        Self::PowerOff,
        Self::Crash,
        Self::Isolation,
        Self::SiteKill,
        Self::SitePowerOff,
    ];
}

impl ServiceCase {
    pub(super) fn of_seed(seed: u64) -> Self {
        let [round, number] =
            [seed / CASES, seed % CASES].map(|it| usize::try_from(it).unwrap_or(0));
        let faults = ServiceFault::WITHOUT_BACKUP;
        let (layout, fault, is_capped) = match number.checked_sub(2 * faults.len()) {
            None => {
                (SiteLayout::WithoutBackup, faults[number % faults.len()], number >= faults.len())
            }
            Some(number) if number >= 2 * COVERED_CASES => {
                let (layout, fault) = FURTHER_CASES[number - 2 * COVERED_CASES];
                (layout, fault, false)
            }
            Some(number) => {
                let (layouts, faults) = (SiteLayout::WITH_BACKUP, ServiceFault::SINGLE);
                let layout = layouts[number % COVERED_CASES / faults.len()];
                (layout, faults[number % faults.len()], number >= COVERED_CASES)
            }
        };
        Self { layout, fault, is_capped, victim: (round + number) % layout.sites().len() }
    }

    /// A machine that is on refuses the connection at once.
    pub(super) fn failed_recall_ms(self) -> u64 {
        let is_refused =
            matches!(self.fault, ServiceFault::Kill | ServiceFault::Crash | ServiceFault::SiteKill);
        if is_refused || self.layout == SiteLayout::WithoutBackup { 0 } else { RECALL_TIMEOUT_MS }
    }

    /// The loss of the only site is no single fault, so there it is that of one node.
    fn site_nodes(self) -> Vec<NodeIndex> {
        let sites = self.layout.sites();
        let is_lost = |node: &NodeIndex| {
            *node == self.victim
                || (self.layout != SiteLayout::OneSite && sites[*node] == sites[self.victim])
        };
        (0..sites.len()).filter(is_lost).collect()
    }

    /// What happens, and how long after the start of the fault.
    pub(super) fn steps(self) -> Vec<(u64, TestbedFault)> {
        use TestbedFault::{Kill, PowerOff, SetIsolated, SetLineCut, Start, Stop};
        let victim = self.victim;
        let nodes = (0..NODES).map(|offset| (victim + offset) % NODES);
        let isolate =
            |node| [(0, SetIsolated(node, true)), (PARTITION_MS, SetIsolated(node, false))];
        let site_nodes = self.site_nodes().into_iter();
        match self.fault {
            ServiceFault::RollingRestart => nodes
                .zip((0..).map(|turn| turn * RESTART_INTERVAL_MS))
                .flat_map(|(node, at_ms)| {
                    [(at_ms, Stop(node, STOP_MS)), (at_ms + RESTART_INTERVAL_MS / 2, Start(node))]
                })
                .collect(),
            ServiceFault::Kill => vec![(0, Kill(victim))],
            ServiceFault::Crash => {
                vec![(0, Kill(victim)), (RESTART_INTERVAL_MS / 2, Start(victim))]
            }
            ServiceFault::Isolation => isolate(victim).into(),
            ServiceFault::SiteKill => site_nodes.map(|node| (0, Kill(node))).collect(),
            ServiceFault::SitePowerOff => site_nodes.map(|node| (0, PowerOff(node))).collect(),
            ServiceFault::PowerOff => vec![(0, PowerOff(victim))],
            ServiceFault::Partition => nodes.flat_map(isolate).collect(),
            ServiceFault::LongOutage => {
                nodes.take(2).flat_map(|node| [(0, Kill(node)), (OUTAGE_MS, Start(node))]).collect()
            }
            ServiceFault::CutLine => {
                let site = self.layout.sites()[victim];
                let engines =
                    (0..NODES).filter(|engine| self.layout.site_of_engine(*engine) == site);
                let set_cut =
                    |is_cut| SetLineCut(self.site_nodes(), engines.clone().collect(), is_cut);
                vec![(0, set_cut(true)), (OUTAGE_MS, set_cut(false))]
            }
        }
    }

    /// From when on no caller may be denied.
    pub(super) fn normal_after_ms(self) -> u64 {
        match self.fault {
            ServiceFault::RollingRestart => NODES as u64 * RESTART_INTERVAL_MS,
            ServiceFault::Kill
            | ServiceFault::PowerOff
            | ServiceFault::Crash
            | ServiceFault::Isolation
            | ServiceFault::SiteKill
            | ServiceFault::SitePowerOff => FROZEN_MS,
            ServiceFault::Partition => PARTITION_MS + RECOVERY_MS,
            ServiceFault::LongOutage | ServiceFault::CutLine => OUTAGE_MS + RECOVERY_MS,
        }
    }

    /// How much longer a tenant at its cap may be denied. Calls of the dead nodes that are checked in
    /// just as the leader returns count against the cap for one more lifetime.
    fn permits_held_ms(self, lines: u64) -> u64 {
        let is_at_cap = self.is_capped && lines == UNITS;
        if is_at_cap && self.fault == ServiceFault::LongOutage { HELD_MS } else { 0 }
    }

    pub(super) fn count(self, records: &[CallerRecord], counts: &mut EventCounts) {
        for (lines, record) in LOADS.into_iter().zip(records) {
            let name = self.name(lines);
            counts.add(&format!("{name}: callers"), self.callers(record));
            counts.add(&format!("{name}: denied"), record.denied_ms.len() as u64);
            counts.add(&format!("{name}: lost calls"), record.lost_calls);
        }
    }

    pub(super) fn check(self, records: &[CallerRecord]) -> Result<(), String> {
        let goals = LOADS.into_iter().zip(self.max_denied_per_mille());
        for ((lines, max_per_mille), record) in goals.zip(records) {
            let name = self.name(lines);
            if record.lost_calls > 0 && self.fault != ServiceFault::LongOutage {
                return Err(format!("{} calls lost in {name}", record.lost_calls));
            }
            let tolerance = if max_per_mille == 0 { 0 } else { STRAY_DENIALS };
            let normal_ms = self.normal_after_ms() + self.permits_held_ms(lines);
            let late = record.denied_ms.iter().filter(|at_ms| **at_ms >= normal_ms).count() as u64;
            // After a rolling restart, callers return to nodes that have no units.
            if late > if self.fault == ServiceFault::RollingRestart { tolerance } else { 0 } {
                return Err(format!("late denial in {name}: {late} callers"));
            }
            let denied = record.denied_ms.len() as u64;
            let callers = self.callers(record);
            if denied > callers * max_per_mille / 1_000 + tolerance {
                return Err(format!(
                    "too many denials in {name}: {denied} of {callers}, at {:?} ms after the fault of node {}",
                    &record.denied_ms[..record.denied_ms.len().min(5)],
                    self.victim
                ));
            }
        }
        Ok(())
    }

    /// For each of [`LOADS`]: the share of the callers until normal service that may be denied.
    fn max_denied_per_mille(self) -> [u64; 3] {
        match self.fault {
            ServiceFault::RollingRestart => [0, 0, 10],
            ServiceFault::Kill | ServiceFault::PowerOff
                if self.layout == SiteLayout::WithoutBackup =>
            {
                [0, 150, 200]
            }
            ServiceFault::Kill
            | ServiceFault::PowerOff
            | ServiceFault::Crash
            | ServiceFault::Isolation
            | ServiceFault::SiteKill
            | ServiceFault::SitePowerOff
            | ServiceFault::CutLine => [0; 3],
            // Without a quorum, safety forbids grants.
            ServiceFault::Partition | ServiceFault::LongOutage => [1_000; 3],
        }
    }

    /// Callers who were served after the fault don't count, because they would dilute the share.
    fn callers(self, record: &CallerRecord) -> u64 {
        let served = record.served_ms.iter().filter(|at_ms| **at_ms < self.normal_after_ms());
        (served.count() + record.denied_ms.len()) as u64
    }

    fn name(self, lines: u64) -> String {
        let cap = if self.is_capped { " under a cap" } else { "" };
        format!("{:?}{cap} in {:?}, {lines} lines", self.fault, self.layout)
    }
}
