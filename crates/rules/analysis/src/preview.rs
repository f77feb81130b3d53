//! What an operator's command would do. [`dry_run`] applies it to a copy of the ledger, so a preview has no rules
//! of its own. [`capacity_changes`] then compares what each site can grant.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_ledger::cloud::command::CloudCommand;
use leasehold_ledger::command::{Command, CommandOutcome, CommandRefusal};
use leasehold_ledger::id::{FeatureId, SetName, SiteName};
use leasehold_ledger::{ActivationCause, Ledger, Placement, SetState};

use crate::loss::{ReportsByNode, VoterHealth};

/// A change in whether the nodes of `site` may draw units from the license set `set`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DrawChange {
    pub site: SiteName,
    pub set: SetName,
    /// Whether they may do so after the command.
    pub may_draw: bool,
}

/// The units of a feature that a site may grant, before and after a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CapacityChange {
    pub site: SiteName,
    pub feature: FeatureId,
    pub before: u64,
    pub after: u64,
}

/// Returns the ledger as the command would leave it.
///
/// # Errors
/// The ledger would refuse the command.
pub fn dry_run(ledger: &Ledger, command: &Command) -> Result<Ledger, CommandRefusal> {
    let mut after = ledger.clone();
    if let CommandOutcome::Refused(refusal) = after.apply(command) {
        return Err(refusal);
    }
    Ok(after)
}

/// A drain for an hour that a script repeats after 10 s would end 10 s later. It is still the same order.
const REPEAT_TOLERANCE_MS: u64 = 60_000;

/// Whether the ledger already has what an operator's command asks for.
#[must_use]
#[allow(clippy::wildcard_enum_match_arm, reason = "few commands come from operators")]
pub fn is_in_force(ledger: &Ledger, command: &Command) -> bool {
    let has_same_end = |until_ms: Option<u64>, for_ms: Option<u64>| {
        let end_ms = |for_ms: u64| ledger.clock_ms().saturating_add(for_ms);
        let [old_ms, new_ms] = [until_ms, for_ms.map(end_ms)].map(|ms| ms.unwrap_or(u64::MAX));
        old_ms.abs_diff(new_ms) <= REPEAT_TOLERANCE_MS
    };
    let site_record = |name| ledger.sites().find(|(site, _)| *site == name).map(|(_, site)| site);
    let last_event = |ledger: &Ledger| ledger.events().next_back().map(|event| event.number);
    let enrollment = ledger.cloud().enrollment();
    match command {
        Command::DrainSite { site, for_ms } => site_record(site)
            .and_then(|site| site.drain.as_ref())
            .is_some_and(|drain| has_same_end(drain.until_ms, *for_ms)),
        Command::ResumeSite { site, .. } => site_record(site).is_some_and(|site| site.drain.is_none()),
        Command::Activate { set, for_ms, .. } => {
            ledger.backup_state(set).iter().flat_map(|backup| &backup.causes).any(|cause| {
                matches!(cause, ActivationCause::Operator { until_ms } if has_same_end(*until_ms, *for_ms))
            })
        }
        Command::StandDown { set } => {
            ledger.sets().get(set).is_some_and(|set| set.state == SetState::Standby)
        }
        Command::Place { set, placement, .. } => {
            let current = ledger.placement(set).map(|(_, current)| current);
            ledger.sets().get(set).is_some() && current.unwrap_or(&Placement::default()) == placement
        }
        Command::SetTwoSites(decision) => ledger.two_sites() == decision,
        Command::SetTimings { timings, .. } => ledger.timings() == Some(*timings),
        Command::Remove { node } => ledger.node(*node).is_some_and(|node| node.removed),
        Command::RevokeCertificate { id, .. } => ledger.revoked_certificates().contains(id),
        Command::InstallEntitlement { envelope, .. } => {
            ledger.installed_entitlement().is_some_and(|installed| installed.envelope == *envelope)
        }
        Command::Cloud(CloudCommand::SetUrls { urls }) => {
            enrollment.is_some_and(|enrollment| enrollment.urls() == urls)
        }
        Command::Cloud(CloudCommand::Enroll { urls, code, .. }) => {
            enrollment.is_some_and(|enrollment| enrollment.has_used(code) && enrollment.urls() == urls)
        }
        // These record an event only if they change something.
        Command::Fence { .. }
        | Command::Unfence { .. }
        | Command::Cloud(CloudCommand::InstallCertificate { .. }) => {
            dry_run(ledger, command).is_ok_and(|after| last_event(&after) == last_event(ledger))
        }
        _ => false,
    }
}

/// The sites that have a node which grants licenses, or will in a moment.
#[must_use]
pub fn granting_sites<'a>(ledger: &'a Ledger, voters: &VoterHealth) -> BTreeSet<&'a SiteName> {
    let granting = ledger.nodes().filter(|(id, node)| {
        let runs = ledger.is_live_and_connected(*id) || voters.0.get(id) == Some(&true);
        runs && !node.removed && node.fence.is_none() && !node.is_witness()
    });
    granting.map(|(_, node)| &node.site).collect()
}

/// The units of each feature in all sets that each site may use. Rows with 0 are left out.
#[must_use]
pub fn capacities<'a>(
    ledger: &'a Ledger,
    voters: &VoterHealth,
) -> BTreeMap<(&'a SiteName, &'a FeatureId), u64> {
    let mut units = BTreeMap::new();
    for site in granting_sites(ledger, voters) {
        let specs = ledger.pools().values().map(|pool| &pool.spec);
        for spec in specs.filter(|spec| ledger.sets().check_draw(spec, site).is_ok()) {
            *units.entry((site, &spec.feature)).or_default() += spec.entitled.get();
        }
    }
    units
}

#[must_use]
pub fn capacity_changes(
    before: &Ledger,
    after: &Ledger,
    voters: &VoterHealth,
) -> Vec<CapacityChange> {
    let [old, new] = [before, after].map(|ledger| capacities(ledger, voters));
    let rows: BTreeSet<_> = old.keys().chain(new.keys()).collect();
    let changes = rows.into_iter().map(|row @ (site, feature)| {
        let [before, after] = [&old, &new].map(|units| units.get(row).copied().unwrap_or(0));
        CapacityChange { site: (*site).clone(), feature: (*feature).clone(), before, after }
    });
    changes.filter(|change| change.before != change.after).collect()
}

/// What a command leaves of a feature, for the calls that run now and those that follow them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Supply {
    /// The units that nodes can grant or have granted. Frozen ones are not among them.
    pub before: u64,
    pub after: u64,
    pub in_use: u64,
}

impl Supply {
    /// How many of the units in use could not be granted again. `None`: some would be free, or the command takes none.
    #[must_use]
    pub fn lacking(&self) -> Option<u64> {
        self.in_use.checked_sub(self.after).filter(|_| self.after < self.before)
    }
}

/// The supply of each feature at one site, or with `None` in the whole cluster.
#[must_use]
pub fn supplies<'a>(
    [before, after]: [&'a Ledger; 2],
    voters: &VoterHealth,
    reports: &ReportsByNode<'_>,
    site: Option<&SiteName>,
) -> BTreeMap<&'a FeatureId, Supply> {
    let [old, new] = [before, after].map(|ledger| usable_units(ledger, voters, reports, site));
    let mut supplies = BTreeMap::from_iter(old.into_iter().map(|(feature, before)| {
        (feature, Supply { before, after: new.get(feature).copied().unwrap_or(0), in_use: 0 })
    }));
    let here = reports.iter().filter(|(node, _)| site.is_none() || before.site_of(**node) == site);
    for (pool, used) in here.flat_map(|(_, report)| &report.pools) {
        let feature = before.pools().get(pool).map(|pool| &pool.spec.feature);
        if let Some(supply) = feature.and_then(|feature| supplies.get_mut(feature)) {
            supply.in_use = supply.in_use.saturating_add(used.in_use);
        }
    }
    supplies
}

fn usable_units<'a>(
    ledger: &'a Ledger,
    voters: &VoterHealth,
    reports: &ReportsByNode<'_>,
    site: Option<&SiteName>,
) -> BTreeMap<&'a FeatureId, u64> {
    let mut sites = granting_sites(ledger, voters);
    sites.retain(|other| site.is_none_or(|site| site == *other));
    let live = reports.iter().filter(|(node, _)| ledger.is_live_and_connected(**node));
    let held_back = live.flat_map(|(_, report)| &report.held_back).map(|(id, units)| (*id, *units));
    let mut out_of_reach = BTreeMap::new();
    for (pool, units) in ledger.isolated_units().map(|(id, it)| (id, it.get())).chain(held_back) {
        let sum: &mut u64 = out_of_reach.entry(pool).or_default();
        *sum = sum.saturating_add(units);
    }
    let mut usable = BTreeMap::new();
    for (id, pool) in ledger.pools() {
        if sites.iter().any(|site| ledger.sets().check_draw(&pool.spec, site).is_ok()) {
            let frozen = ledger.pool_totals(*id).map_or(0, |totals| totals.frozen.get());
            let missing = frozen.saturating_add(out_of_reach.get(id).copied().unwrap_or(0));
            *usable.entry(&pool.spec.feature).or_default() +=
                pool.spec.entitled.get().saturating_sub(missing);
        }
    }
    usable
}

/// The sites whose right to *draw* from a set, to take its free units, differs between the two ledgers.
#[must_use]
pub fn draw_changes(ledger: &Ledger, after: &Ledger) -> Vec<DrawChange> {
    let members = ledger.nodes().filter(|(_, node)| !node.removed);
    let sites: BTreeSet<&SiteName> = members.map(|(_, node)| &node.site).collect();
    let mut changes = Vec::new();
    for (set, _) in after.sets().iter() {
        // A set has one pool for each feature. All of its pools with entitled units follow the same
        // rules, so it is enough to check one.
        let mut pools = after.pools().values().filter(|pool| pool.spec.set == *set);
        let Some(pool) = pools.find(|pool| !pool.spec.entitled.is_zero()) else {
            continue;
        };
        for site in &sites {
            let may_draw = after.sets().check_draw(&pool.spec, site).is_ok();
            let may_draw_before = ledger.sets().check_draw(&pool.spec, site).is_ok();
            if may_draw != may_draw_before {
                changes.push(DrawChange { site: (*site).clone(), set: set.clone(), may_draw });
            }
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;
    use leasehold_ledger::testing::fixture::{
        backup_for, bootstrapped_ledger, open_next_lease, production_set, with_home,
    };

    #[test]
    fn a_preview_of_a_drain_lists_the_sites_whose_right_to_draw_changes() {
        let sets = vec![
            with_home("east", production_set("eastern", &[("cpa", 2)])),
            backup_for("east", production_set("spare", &[("cpa", 3)])),
        ];
        let mut ledger = bootstrapped_ledger(&[(1, "east"), (2, "west")], sets);
        let drain = Command::DrainSite { site: "east".parse().unwrap(), for_ms: None };
        open_next_lease(&mut ledger, 1, 1);
        let refusal = dry_run(&ledger, &drain).unwrap_err();
        assert_eq!(refusal, CommandRefusal::LastSite { site: "east".parse().unwrap() });
        open_next_lease(&mut ledger, 2, 1);
        let after = dry_run(&ledger, &drain).unwrap();
        assert!(is_in_force(&after, &drain) && !is_in_force(&ledger, &drain));
        let changes = draw_changes(&ledger, &after);
        assert_eq!(after.version(), ledger.version() + 1);
        let changed = changes
            .iter()
            .map(|change| (change.site.as_str(), change.set.as_str(), change.may_draw));
        let expected =
            [("east", "eastern", false), ("west", "eastern", true), ("west", "spare", true)];
        assert_eq!(changed.collect::<Vec<_>>(), expected);
    }
}
