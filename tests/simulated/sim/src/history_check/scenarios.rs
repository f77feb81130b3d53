//! The plan of a run: its license sets, and the disturbance in each scenario.
//!
//! Three sites have one node and two engines each. Engine N and engine N + 3 prefer node N, and the
//! first of them runs the SDK.

use std::ops::Range;

use leasehold_ledger::command::Command;
use leasehold_ledger::testing::fixture::backup_for;
use leasehold_machines::commands::{parse, production_set};
use leasehold_types::entitlement::LicenseSet;

use crate::event::EngineIndex;
use crate::rng::SeededRng;
use crate::testbed::{NODES, TestbedFault};

pub(super) const SITES: [&str; NODES] = ["east", "west", "north"];
pub(super) const ENGINES: usize = 2 * NODES;
pub(super) const FEATURE: &str = "asr.tier1";
pub(super) const PRODUCTION_UNITS: u64 = 100;
pub(super) const BACKUP_UNITS: u64 = 50;
pub(super) const BACKUP_SET: &str = "backup";
pub(super) const MINUTE_MS: u64 = 60_000;
const SCENARIO_MS: u64 = 4 * MINUTE_MS;
const SCENARIOS_PER_RUN: u64 = 3;
/// A node that stops exits once the leader has recorded the second of its stop.
pub(super) const EXIT_AFTER_MS: u64 = 1_200;

/// Consecutive seeds begin with consecutive kinds, so this many seeds have them all.
pub const SCENARIO_KINDS: u64 = ScenarioKind::ALL.len() as u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ScenarioKind {
    /// One contract ends, and its renewal begins.
    Midnight,
    /// More callers come than there are units.
    Rush,
    /// An operator activates the backup set in a rush, and then stands it down.
    BackupDrill,
    SiteDrained,
    /// The engines of a site can't reach its node, so their calls move.
    NodeUnreachable,
    /// Engines reach a node, but its answers don't reach them.
    AnswersLost,
    /// An engine with the SDK reaches no node.
    EngineCutOff,
    /// An engine with the SDK reaches the nodes, but no renewal of a running call does.
    RenewalsLost,
    EngineCrash,
    /// A node is killed, and starts again at once.
    NodeRestart,
    NodeStop,
    SiteDown,
    /// A site is down, and the answers of a node that takes its calls over are lost.
    TakeoverUnanswered,
    NodeIsolated,
    NodeReplaced,
    QuorumLost,
    /// All nodes are isolated from each other.
    FullPartition,
    TotalOutage,
}

#[derive(Clone, Debug)]
pub(super) struct Scenario {
    pub(super) kind: ScenarioKind,
    pub(super) span_ms: Range<u64>,
    pub(super) disturbance_ms: Range<u64>,
    /// Whether all units are in use during the disturbance, whatever its kind.
    is_busy: bool,
    /// The engine that the disturbance hits, or whose node it hits.
    pub(super) victim: EngineIndex,
}

impl ScenarioKind {
    const ALL: [Self; 18] = [
        Self::Midnight,
        Self::Rush,
        Self::BackupDrill,
        Self::SiteDrained,
        Self::NodeUnreachable,
        Self::AnswersLost,
        Self::EngineCutOff,
        Self::RenewalsLost,
        Self::EngineCrash,
        Self::NodeRestart,
        Self::NodeStop,
        Self::SiteDown,
        Self::TakeoverUnanswered,
        Self::NodeIsolated,
        Self::NodeReplaced,
        Self::QuorumLost,
        Self::FullPartition,
        Self::TotalOutage,
    ];

    /// Whether the nodes see everything that happens, so that no number may be marked as unknown.
    pub(super) fn is_fully_observable(self) -> bool {
        matches!(
            self,
            Self::Midnight
                | Self::Rush
                | Self::BackupDrill
                | Self::SiteDrained
                | Self::NodeUnreachable
                | Self::EngineCrash
                | Self::NodeStop
        )
    }
}

/// The scenarios begin after a minute, in which the cluster starts.
pub(super) fn plan_scenarios(seed: u64, rng: &mut SeededRng) -> Vec<Scenario> {
    let scenarios = (0..SCENARIOS_PER_RUN).map(|number| {
        // Only the first scenario can have a midnight.
        let index =
            if number == 0 { seed % SCENARIO_KINDS } else { rng.between(1, SCENARIO_KINDS - 1) };
        let start_ms = MINUTE_MS + number * SCENARIO_MS;
        let from_ms = start_ms + rng.between(15_000, 45_000);
        Scenario {
            kind: ScenarioKind::ALL[usize::try_from(index).unwrap_or(0)],
            span_ms: start_ms..start_ms + SCENARIO_MS,
            disturbance_ms: from_ms..from_ms + rng.between(5_000, 70_000),
            is_busy: rng.chance_per_mille(300),
            victim: rng.index(ENGINES),
        }
    });
    scenarios.collect()
}

/// When the day ends, counted from the start of the run.
pub(super) fn midnight_ms(scenarios: &[Scenario]) -> u64 {
    let scenario = scenarios.iter().find(|scenario| scenario.kind == ScenarioKind::Midnight);
    scenario.map_or(60 * MINUTE_MS, |scenario| scenario.span_ms.start + MINUTE_MS)
}

pub(super) fn license_sets() -> Vec<LicenseSet> {
    let set = |name, units| production_set(name, [(FEATURE, units)]);
    let today = parse("2026-11-25");
    vec![
        LicenseSet {
            contract_end: today,
            maintenance_until: today,
            ..set("ending", PRODUCTION_UNITS)
        },
        LicenseSet { starts: parse("2026-11-26"), ..set("renewal", PRODUCTION_UNITS) },
        backup_for(SITES[0], set(BACKUP_SET, BACKUP_UNITS)),
        // Callers of a feature that the cluster has never had would count only once they are several.
        LicenseSet {
            starts: parse("2026-12-31"),
            ..production_set("upcoming", [("tts.unsold", 1)])
        },
    ]
}

impl Scenario {
    pub(super) fn has_rush(&self) -> bool {
        self.is_busy || matches!(self.kind, ScenarioKind::Rush | ScenarioKind::BackupDrill)
    }

    /// What happens to nodes and links, and when.
    pub(super) fn faults(&self) -> Vec<(u64, TestbedFault)> {
        use TestbedFault::{
            Kill, LoseRenewalsOf, Order, PowerOff, Replace, SetAnswersLost, SetIsolated,
            SetRequestsLost, Start, Stop,
        };
        let Range { start, end } = self.disturbance_ms;
        let node = self.victim % NODES;
        let during = |begin, undo| vec![(start, begin), (end, undo)];
        let order = |command| Order(Box::new(command));
        let cut = |engine, node| {
            during(SetRequestsLost(engine, node, true), SetRequestsLost(engine, node, false))
        };
        let isolate = |node| during(SetIsolated(node, true), SetIsolated(node, false));
        let mute = |node| during(SetAnswersLost(node, true), SetAnswersLost(node, false));
        let kill = |node| during(Kill(node), Start(node));
        match self.kind {
            ScenarioKind::Midnight | ScenarioKind::Rush | ScenarioKind::EngineCrash => Vec::new(),
            ScenarioKind::BackupDrill => during(
                order(Command::Activate { set: parse(BACKUP_SET), for_ms: None, is_drill: false }),
                order(Command::StandDown { set: parse(BACKUP_SET) }),
            ),
            ScenarioKind::SiteDrained => {
                let site = parse(SITES[node]);
                vec![(start, order(Command::DrainSite { site, for_ms: Some(end - start) }))]
            }
            ScenarioKind::NodeUnreachable => [cut(node, node), cut(node + NODES, node)].concat(),
            ScenarioKind::AnswersLost => mute(node),
            ScenarioKind::EngineCutOff => (0..NODES).flat_map(|other| cut(node, other)).collect(),
            ScenarioKind::RenewalsLost => during(LoseRenewalsOf(Some(node)), LoseRenewalsOf(None)),
            ScenarioKind::NodeRestart => vec![(start, Kill(node)), (start + 300, Start(node))],
            ScenarioKind::NodeStop => during(Stop(node, EXIT_AFTER_MS), Start(node)),
            ScenarioKind::SiteDown => during(PowerOff(node), Start(node)),
            ScenarioKind::TakeoverUnanswered => [kill(node), mute((node + 1) % NODES)].concat(),
            ScenarioKind::NodeIsolated => isolate(node),
            ScenarioKind::NodeReplaced => [kill(node), vec![(end - 500, Replace(node))]].concat(),
            ScenarioKind::QuorumLost => [kill(node), kill((node + 1) % NODES)].concat(),
            ScenarioKind::FullPartition => (0..NODES).flat_map(isolate).collect(),
            ScenarioKind::TotalOutage => (0..NODES).flat_map(kill).collect(),
        }
    }
}
