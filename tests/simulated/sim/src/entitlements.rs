//! Random entitlements for the simulator, and the commands that bootstrap its cluster. An
//! entitlement is the vendor's signed list of a cluster's license sets. Each new one may have more
//! units, fewer units, or lack a set. They have these sets:
//!
//! | set | kind | home | features |
//! |---|---|---|---|
//! | `floating` | production | – | `asr.tier1`, `tts.chris` |
//! | `second`, whose contract may end in the run | production | – | `asr.tier1` |
//! | `second-2026-11-26`, which may follow it at midnight | production | – | `asr.tier1` |
//! | `eastern`, sometimes with an autonomy | production | `east` | `asr.tier1`, `cpa` |
//! | `backup`, which covers the site `east` | backup | – | `asr.tier1`, `tts.anna` |
//! | `ended`, whose contract has ended | production | – | `asr.tier4` |

use leasehold_ledger::SupportedLevels;
use leasehold_ledger::command::Command;
use leasehold_ledger::id::{SetName, SiteName};
use leasehold_ledger::testing::fixture::backup_for;
use leasehold_machines::ClusterMachine;
use leasehold_machines::commands::{bootstrap_command, install_command, parse, production_set};
use leasehold_types::entitlement::LicenseSet;

use crate::plan::RunPlan;
use crate::rng::SeededRng;

#[derive(Debug)]
pub(crate) struct EntitlementGenerator {
    serial: u64,
    max_units: u64,
    /// The longest autonomy of the set `eastern`. Some entitlements have half of it, or none.
    autonomy_s: Option<u64>,
    /// Whether the contract of the set `second` ends with the day on which the run begins.
    is_last_day: bool,
    has_next_term: bool,
}

/// The features that engines ask for. A feature that is listed more often is requested more often.
pub(crate) const FEATURES: [&str; 6] =
    ["asr.tier1", "asr.tier1", "asr.tier1", "tts.chris", "tts.chris", "cpa"];
/// Features that engines ask for and don't get.
pub(crate) const DENIED_FEATURES: [&str; 3] = ["tts.anna", "asr.tier4", "video"];
/// The build date of an engine that is too new for the maintenance of all sets.
pub(crate) const UNMAINTAINED_BUILD: &str = "2029-01-01";
/// The day on which a run begins, and the next one.
pub(crate) const LAST_DAY: &str = "2026-11-25";
pub(crate) const NEXT_DAY: &str = "2026-11-26";
pub(crate) const ENDING_TERM: &str = "second";
pub(crate) const NEXT_TERM: &str = "second-2026-11-26";
const SITES: [&str; 2] = ["east", "west"];

impl EntitlementGenerator {
    pub(crate) fn new(plan: &RunPlan) -> Self {
        let is_last_day = plan.last_day_ends_at.is_some();
        Self {
            serial: 0,
            max_units: plan.max_units,
            autonomy_s: plan.autonomy_s,
            is_last_day,
            has_next_term: plan.has_next_term,
        }
    }

    pub(crate) fn site(&self, index: usize) -> SiteName {
        parse(SITES[index % SITES.len()])
    }

    /// The name of the backup set.
    pub(crate) fn backup_set(&self) -> SetName {
        parse("backup")
    }

    /// The first log entry: it creates the cluster, admits its nodes, and usually installs an
    /// entitlement.
    pub(crate) fn bootstrap_commands(
        &mut self,
        plan: &RunPlan,
        machines: &[ClusterMachine],
        rng: &mut SeededRng,
    ) -> Vec<Command> {
        let mut commands =
            vec![bootstrap_command(plan.initial_timings, SupportedLevels::THIS_BUILD.highest)];
        commands.extend(machines.iter().flat_map(ClusterMachine::admission_commands));
        // Some clusters start without an entitlement.
        if rng.chance_per_mille(900) {
            commands.push(self.next_entitlement(rng));
        }
        commands
    }

    /// The command that installs an entitlement with the next serial number and random units.
    pub(crate) fn next_entitlement(&mut self, rng: &mut SeededRng) -> Command {
        self.serial += 1;
        let floating = self.random_set("floating", None, &["asr.tier1", "tts.chris"], rng);
        let mut second = self.random_set(ENDING_TERM, None, &["asr.tier1"], rng);
        let mut eastern = self.random_set("eastern", Some("east"), &["asr.tier1", "cpa"], rng);
        // From one entitlement to the next, the autonomy goes from full to half to none.
        eastern.autonomy_s = match self.serial % 3 {
            0 => None,
            1 => self.autonomy_s,
            _ => self.autonomy_s.map(|seconds| seconds.div_ceil(2)),
        };
        let next_term =
            LicenseSet { name: parse(NEXT_TERM), starts: parse(NEXT_DAY), ..second.clone() };
        if self.is_last_day {
            second.contract_end = parse(LAST_DAY);
            second.maintenance_until = parse(LAST_DAY);
        }
        let mut sets = vec![floating, second, eastern];
        // A set may vanish for a while.
        if self.serial > 1 && rng.chance_per_mille(200) {
            sets.remove(rng.index(3));
        }
        let backup = self.random_set("backup", None, &["asr.tier1", "tts.anna"], rng);
        sets.push(backup_for("east", backup));
        let ended = self.random_set("ended", None, &["asr.tier4"], rng);
        let maintenance_until = parse("2026-06-30");
        sets.push(LicenseSet { contract_end: parse("2026-06-30"), maintenance_until, ..ended });
        sets.extend(self.has_next_term.then_some(next_term));
        install_command(self.serial, sets)
    }

    fn random_set(
        &self,
        name: &str,
        home: Option<&str>,
        features: &[&str],
        rng: &mut SeededRng,
    ) -> LicenseSet {
        let lines = features.iter().map(|feature| (feature, rng.between(1, self.max_units)));
        LicenseSet { home: home.map(parse), ..production_set(name, lines) }
    }
}
