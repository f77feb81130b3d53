//! Where the nodes and engines of a run are, and which license sets it has.

use leasehold_ledger::command::Command;
use leasehold_ledger::policy::TenantRules;
use leasehold_ledger::testing::fixture::{backup_for, unit_count};
use leasehold_ledger::{HomeSetting, Placement, TwoSites};
use leasehold_machines::NodeRole;
use leasehold_machines::commands::{parse, place_command, production_set};

use super::world::{FEATURES, UNITS};
use crate::event::EngineIndex;
use crate::testbed::Testbed;

pub(super) const BACKUP_SET: &str = "spare";
/// As in `leasehold set place main --autonomy 15m`.
const AUTONOMY_MS: u64 = 900_000;

/// All layouts but the first have a backup set of the same size as the production set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SiteLayout {
    WithoutBackup,
    OneSite,
    ThreeSites,
    /// Two nodes at each of two sites, and a witness at a third.
    WithWitness,
    OneAndOne,
    TwoAndTwo,
    /// The production set has its home and an autonomy at east, which has a node, the witness and all engines.
    WitnessAtHome,
    /// The production set has an autonomy, and no home.
    ThreeAutonomousSites,
}

impl SiteLayout {
    pub(super) const WITH_BACKUP: [Self; 5] =
        [Self::OneSite, Self::ThreeSites, Self::WithWitness, Self::OneAndOne, Self::TwoAndTwo];

    /// The site of each node. A witness comes last, and the last other node leads at first.
    pub(super) fn sites(self) -> Vec<&'static str> {
        self.granting_sites().iter().copied().chain(self.witness_site()).collect()
    }

    fn granting_sites(self) -> &'static [&'static str] {
        match self {
            Self::WithoutBackup | Self::OneSite => &["east"; 3],
            Self::ThreeSites | Self::ThreeAutonomousSites => &["east", "west", "north"],
            Self::OneAndOne | Self::WitnessAtHome => &["west", "east"],
            Self::TwoAndTwo | Self::WithWitness => &["east", "west", "west", "east"],
        }
    }

    fn witness_site(self) -> Option<&'static str> {
        (self == Self::WithWitness)
            .then_some("north")
            .or((self == Self::WitnessAtHome).then_some("east"))
    }

    /// Whether a backup set exists, and a leader can count its activation.
    pub(super) fn has_quorum_after_each_fault(self) -> bool {
        !matches!(self, Self::WithoutBackup | Self::OneAndOne | Self::TwoAndTwo)
    }

    pub(super) fn site_of_engine(self, engine: EngineIndex) -> &'static str {
        let sites = self.granting_sites();
        if self == Self::WitnessAtHome {
            "east"
        } else {
            sites[engine % if sites.len() == 3 { 3 } else { 2 }]
        }
    }

    /// For each granting node: whether this engine prefers it. At a single site, each prefers another.
    pub(super) fn near_nodes(self, engine: EngineIndex) -> Vec<bool> {
        let has_one_site = matches!(self, Self::WithoutBackup | Self::OneSite);
        let sites = self.granting_sites().iter().enumerate();
        sites
            .map(
                |(node, site)| {
                    if has_one_site { node == engine } else { *site == self.site_of_engine(engine) }
                },
            )
            .collect()
    }

    /// Under a cap, the licenses are plenty, so that only the permits can run out.
    pub(super) fn start<Timer>(self, is_capped: bool) -> Testbed<Timer> {
        let lines = FEATURES.map(|feature| (feature, if is_capped { 10 * UNITS } else { UNITS }));
        let mut sets = vec![production_set("main", lines)];
        if self != Self::WithoutBackup {
            sets.push(backup_for("any", production_set(BACKUP_SET, lines)));
        }
        let mut cluster = Testbed::new(self.granting_sites(), sets);
        if let Some(site) = self.witness_site() {
            cluster.add_node(None, site, NodeRole::Witness);
        }
        if matches!(self, Self::OneAndOne | Self::TwoAndTwo) {
            let decision = TwoSites::FailOver { production: parse("east"), standby: parse("west") };
            cluster.apply(&[Command::SetTwoSites(decision)]);
        }
        if matches!(self, Self::WitnessAtHome | Self::ThreeAutonomousSites) {
            let home = self.witness_site().map(|site| HomeSetting::At(parse(site)));
            let placement =
                Placement { home, autonomy_ms: Some(AUTONOMY_MS), ..Placement::default() };
            let place = place_command(cluster.ledger(), "main", placement);
            cluster.apply(&[place]);
        }
        if is_capped {
            let cap = FEATURES.map(|feature| (parse(feature), unit_count(UNITS))).into();
            cluster.set_policy([("default", TenantRules { cap, ..Default::default() })]);
        }
        cluster
    }
}
