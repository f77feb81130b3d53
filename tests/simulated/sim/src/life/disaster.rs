//! The end of each life: a site loses its power, and what follows is compared with the warnings and the forecast.

use std::collections::BTreeMap;

use leasehold_analysis::loss::{FailureDomain, LossImpact, LossScenario, VoterHealth};
use leasehold_analysis::readiness;
use leasehold_ledger::id::{NodeId, SiteName};
use leasehold_machines::commands::parse;
use leasehold_messages::GrantorReport;

use super::Verdict;
use super::contracts::FIRST_UNITS;
use super::site::{FEATURE, SETTLE_MS, SITES, TwoSites};
use crate::event_counts::EventCounts;

/// What `failover what-if` says about the feature.
#[derive(Debug)]
pub(super) struct Forecast {
    impact: LossImpact,
    /// Units that wait for old receipts, or whose call has taken a substitute. They are not counted on, but may
    /// be free in time.
    held_back: u64,
    /// The frozen units that a quorum frees before the simulator counts.
    unfrozen: u64,
}

impl Forecast {
    /// What is left for new callers at once.
    pub(super) fn spare_units(&self) -> u64 {
        self.spare_units_with(0)
    }

    fn spare_units_with(&self, more: u64) -> u64 {
        let LossImpact { in_use, stranded, switching, free, backup, .. } = self.impact;
        (free + backup + more).saturating_sub(in_use + stranded + switching)
    }

    /// A call that switches its units may also lose the race for them, and keep its old ones.
    fn allows(&self, lost_calls: u64, spare_units: u64) -> bool {
        // A call outlasts the wait for its own frozen units.
        let uncovered = self.impact.unreplaced_units().saturating_sub(self.unfrozen);
        let uncertain = self.held_back + self.impact.switching;
        let spare = self.spare_units_with(self.unfrozen);
        (uncovered.saturating_sub(uncertain)..=uncovered).contains(&lost_calls)
            && (spare..=spare + uncertain).contains(&spare_units)
    }
}

impl TwoSites {
    pub(super) fn what_if(&self, site: &SiteName) -> Forecast {
        let running =
            self.cluster.running_processes().map(|process| &self.cluster.processes[process]);
        let reports: BTreeMap<NodeId, GrantorReport> =
            running.map(|process| (process.node, process.grantor.status().report)).collect();
        let lost = FailureDomain::Site(site.clone());
        let scenario = LossScenario::failure(self.cluster.ledger(), &lost, &self.voters());
        let uses = reports.values().flat_map(|report| report.pools.values());
        let superseded =
            uses.map(|pool| pool.in_use).sum::<u64>().saturating_sub(self.running_calls());
        let held_back =
            reports.values().flat_map(|report| report.held_back.values()).sum::<u64>() + superseded;
        let reports = reports.iter().map(|(node, report)| (*node, report)).collect();
        let impact = scenario.impact_by_feature(&reports)[FEATURE];
        let unfrozen = if scenario.keeps_quorum { impact.frozen } else { 0 };
        Forecast { impact, held_back, unfrozen }
    }

    pub(super) fn lose_site(&mut self, event_counts: &mut EventCounts) -> Verdict {
        let lost_site = self.rng.index(SITES.len());
        let site = SITES[lost_site];
        self.hold_still();
        let forecast = self.what_if(&parse(site));
        let ledger = self.cluster.ledger();
        let has_warning = forecast.impact.unreplaced_units() > 0
            || !readiness::sets_that_need_quorum(ledger, &self.voters()).is_empty()
            || !readiness::units_away(ledger).is_empty();
        event_counts
            .count(&format!("{site} lost, {}", if has_warning { "warned" } else { "unwarned" }));

        let lost_before = self.lost_calls;
        self.nodes_at(site).into_iter().for_each(|node| self.cluster.power_off(node));
        self.wait(SETTLE_MS);
        let lost = self.lost_calls - lost_before;
        let spare = self.count_free_units(1 - lost_site);
        event_counts.add("calls lost as predicted", lost);
        if !forecast.allows(lost, spare) {
            return Err(format!(
                "without {site}, {lost} calls are lost and {spare} units are left, despite {forecast:?}"
            ));
        }
        let units = self.running_calls() + spare;
        if units < FIRST_UNITS && !has_warning {
            return Err(format!(
                "without {site}, {units} units are left, and there was no warning"
            ));
        }
        Ok(())
    }

    fn voters(&self) -> VoterHealth {
        VoterHealth(self.cluster.machines.iter().map(|machine| (machine.node, true)).collect())
    }
}
