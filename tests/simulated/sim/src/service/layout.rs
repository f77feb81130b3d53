//! Where the nodes and engines of a run are, and which license sets it has.

use leasehold_ledger::TwoSites;
use leasehold_ledger::command::Command;
use leasehold_ledger::policy::TenantRules;
use leasehold_ledger::units::Units;
use leasehold_types::entitlement::{FeatureLine, LicenseSet, SetKind};

use super::world::{FEATURES, UNITS};
use crate::clock::LocalClock;
use crate::entitlements::{parse, production_set};
use crate::testbed::Testbed;

/// All layouts but the first have a backup set of the same size as the production set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SiteLayout {
    WithoutBackup,
    OneSite,
    ThreeSites,
    WithWitness,
    OneAndOne,
    TwoAndTwo,
}

impl SiteLayout {
    pub(super) const WITH_BACKUP: [Self; 5] =
        [Self::OneSite, Self::ThreeSites, Self::WithWitness, Self::OneAndOne, Self::TwoAndTwo];

    /// The site of each node. The last node leads at first.
    pub(super) fn sites(self) -> &'static [&'static str] {
        match self {
            Self::WithoutBackup | Self::OneSite => &["east"; 3],
            Self::ThreeSites => &["east", "west", "north"],
            Self::WithWitness => &["east", "west", "witness", "west", "east"],
            Self::OneAndOne => &["west", "east"],
            Self::TwoAndTwo => &["east", "west", "west", "east"],
        }
    }

    pub(super) fn has_quorum_after_each_fault(self) -> bool {
        matches!(self, Self::OneSite | Self::ThreeSites | Self::WithWitness)
    }

    /// For each node: whether this engine prefers it.
    pub(super) fn near_nodes(self, engine: usize) -> Vec<bool> {
        let sites = self.sites();
        let is_near = |node: usize| match self {
            Self::WithoutBackup | Self::OneSite | Self::ThreeSites => node == engine,
            Self::WithWitness | Self::OneAndOne | Self::TwoAndTwo => {
                sites[node] == sites[engine % 2]
            }
        };
        (0..sites.len()).map(is_near).collect()
    }

    /// Under a cap, the licenses are plenty, so that only the permits can run out.
    pub(super) fn start<Timer>(self, is_capped: bool) -> Testbed<Timer> {
        let units = if is_capped { 10 * UNITS } else { UNITS };
        let lines = FEATURES.map(|feature| FeatureLine { feature: parse(feature), units });
        let mut sets = vec![production_set("main", lines.to_vec())];
        if self != Self::WithoutBackup {
            let spare = production_set("spare", lines.to_vec());
            sets.push(LicenseSet { kind: SetKind::Backup, covers: vec![parse("any")], ..spare });
        }
        let clock = LocalClock::new(0, 0);
        let machines = self.sites().iter().map(|site| (*site, clock.clone()));
        let mut cluster = Testbed::new(clock.clone(), machines, sets);
        if matches!(self, Self::OneAndOne | Self::TwoAndTwo) {
            let decision = TwoSites::FailOver { production: parse("east"), standby: parse("west") };
            cluster.apply(&[Command::SetTwoSites(decision)]);
        }
        if is_capped {
            let cap =
                FEATURES.map(|feature| (parse(feature), Units::new(UNITS).unwrap_or_default()));
            cluster
                .set_policy([("default", TenantRules { cap: cap.into(), ..Default::default() })]);
        }
        cluster
    }
}
