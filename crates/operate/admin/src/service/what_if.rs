//! Impact analysis for the `WhatIf` request: what would be left if a site or a node stopped. All
//! commands that stop a site or a node use this analysis.
//!
//! It covers the Raft quorum, the license units of each feature, the connections that engines (the
//! licensed programs) would open to other nodes, and access to the vendor. `leasehold_analysis::loss`
//! computes the numbers, and this module turns them into a response with warnings.
//!
//! A `Departure` says how the site or node stops. It fails (`Unspecified`), is removed from the
//! cluster, or is fenced. A fenced node grants nothing, but keeps running and voting.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_analysis::full_use;
use leasehold_analysis::loss::{
    self, DisplacedConnections, FailureDomain, LossImpact, LossScenario, VoterHealth,
};
use leasehold_display::{format_duration, format_list};
use leasehold_ledger::id::{FeatureId, NodeId};
use leasehold_ledger::time::Timings;
use leasehold_ledger::{Ledger, Replica, SetRecord, UNLIMITED_AUTONOMY_MS};
use leasehold_node::peers::NodeReports;
use leasehold_wire::v1;
use tonic::Status;

use crate::service::not_bootstrapped;
use crate::service::policy::strictly_capped_tenants;
use crate::service::preview::describe_suspended_drains;
use crate::service::status::LiveReports;

/// Answers what would be left without `lost`. `voters` says which voters are reachable now,
/// and `reports` are what the nodes last reported to the leader.
pub(crate) fn what_if(
    ledger: &Ledger,
    lost: &FailureDomain,
    departure: v1::Departure,
    voters: &VoterHealth,
    reports: &NodeReports,
) -> Result<v1::WhatIfResponse, Status> {
    let timings = ledger.timings().ok_or_else(not_bootstrapped)?;
    let live = LiveReports::new(ledger, reports);
    let remaining = votes_left(ledger, lost, departure, voters);
    let displaced = loss::displaced_connections(ledger, lost, &live.reports);
    let keeps_quorum = remaining.has_quorum();
    let is_orderly = departure != v1::Departure::Unspecified;
    let scenario = LossScenario { ledger, lost, keeps_quorum, is_orderly };
    let impacts = scenario.impact_by_feature(&live.reports);
    let losses = impacts.iter().map(|(feature, loss)| wire_loss(feature.to_string(), *loss));
    // The lost nodes' units stay frozen until all of their checkouts must have expired.
    let lease_end_ms = timings.end_lease_after_ms();
    let lost_features = scenario.lost_features();
    let name = lost.name(ledger);
    let mut warnings = Vec::new();
    if keeps_quorum {
        if !lost_features.is_empty() {
            warnings.push(format!(
                "Without {name}, no node can grant {}.",
                format_list(&lost_features)
            ));
        }
        if departure == v1::Departure::Unspecified {
            warnings.extend(describe_suspended_drains(scenario.suspended_drains()));
        }
        warnings.extend(fault_tolerance_warning(&name, departure, voters, &remaining));
    } else {
        let down =
            voters.0.iter().filter(|(node, is_up)| !**is_up && !lost.contains(ledger, **node));
        let down = down.map(|(node, _)| {
            format!("Node {} is out of service already.", ledger.node_name(*node))
        });
        warnings
            .push(down.fold(no_quorum_warning(scenario), |text, down| format!("{text} {down}")));
        warnings.extend(recovery_advice(scenario, &remaining));
        warnings.extend(stranded_warning(&impacts));
    }
    if !is_orderly {
        warnings.extend(withheld_warnings(scenario, &timings));
        warnings.extend(late_backup_warning(scenario));
        warnings.extend(small_backup_warning(scenario));
        warnings.extend(caps_warning(scenario));
    }
    warnings.extend(connections_warning(&name, &displaced));
    warnings.extend(vendor_contact_warning(ledger, lost, departure));
    Ok(v1::WhatIfResponse {
        losses: losses.collect(),
        backup_in_ms: backup_in_ms(scenario, &timings),
        frozen_for_ms: lease_end_ms + timings.unfreeze_after_ms(),
        complete: live.is_complete,
        warnings,
        votes_left: to_u32(remaining.reachable_count()),
        votes_needed: to_u32(remaining.quorum_size()),
        connections_moving: displaced.connections,
        connections_free: displaced.is_complete.then(|| displaced.total_spare()),
        lost_features: lost_features.into_iter().map(ToString::to_string).collect(),
        stopping_nodes: Vec::new(),
        waiting_features: Vec::new(),
        is_silent: false,
        has_autonomy: !scenario.autonomous_sets().is_empty(),
    })
}

/// See `WhatIfResponse.waiting_features`.
pub(crate) fn waiting_features(
    replica: &Replica,
    lost: &FailureDomain,
    losses: &[v1::Loss],
) -> Vec<String> {
    let ledger = &replica.ledger;
    let frozen = replica.releases().filter(|(held, _)| !lost.contains(ledger, held.node));
    let frozen = BTreeSet::from_iter(
        frozen.filter_map(|(held, _)| Some(ledger.pools().get(&held.pool)?.spec.feature.as_str())),
    );
    let full = losses.iter().filter(|loss| loss.free == 0 && loss.backup == 0);
    full.filter(|loss| frozen.contains(&*loss.feature)).map(|loss| loss.feature.clone()).collect()
}

/// The warning that a new node gives its site half of the votes.
pub(crate) fn half_of_votes_warning(ledger: &Ledger, new_node: NodeId) -> Option<String> {
    let (site, site_votes, total_votes) = loss::site_with_half_of_votes(ledger, new_node)?;
    if ledger.sets().iter().any(|(_, set)| set.is_unlimited() && set.home.as_ref() != Some(site)) {
        return None;
    }
    let name = ledger.node_name(new_node);
    Some(format!(
        "with node {name}, site {site} has {site_votes} of {total_votes} votes: if that site fails, no majority is left, and \
         nodes grant no licenses. Add a node in another site, too. With only two sites, run \
         `leasehold cluster two-sites` instead: see docs/operate/two-data-centers.md"
    ))
}

/// The voters that would remain. A failed voter still counts toward the size of the quorum, and a
/// removed one does not.
fn votes_left(
    ledger: &Ledger,
    lost: &FailureDomain,
    departure: v1::Departure,
    voters: &VoterHealth,
) -> VoterHealth {
    let is_lost = |node| lost.contains(ledger, node);
    match departure {
        v1::Departure::Unspecified => voters.clone().after_failure(is_lost),
        v1::Departure::Removed => voters.clone().after_removal(is_lost),
        v1::Departure::Fenced => voters.clone(),
    }
}

/// Without a quorum, only sets with an autonomy are granted.
fn no_quorum_warning(scenario: LossScenario<'_>) -> String {
    let lost = scenario.lost.name(scenario.ledger);
    let autonomous = scenario.autonomous_sets().into_iter().map(|(name, set)| match &set.home {
        Some(home) if set.is_unlimited() => format!("set {name} at {home} without a time limit"),
        Some(home) => format!("set {name} at {home} for {}", format_duration(set.autonomy_ms)),
        None => format!(
            "the units of set {name} that they hold, for {}",
            format_duration(set.autonomy_ms)
        ),
    });
    let autonomous: Vec<String> = autonomous.collect();
    if autonomous.is_empty() {
        return format!("Without {lost} no majority is left: nodes grant no licenses.");
    }
    format!("Without {lost} no majority is left: nodes grant only {}.", autonomous.join(", and "))
}

fn recovery_advice(scenario: LossScenario<'_>, remaining: &VoterHealth) -> Option<String> {
    if scenario.autonomous_sets().iter().any(|(_, set)| set.is_unlimited()) {
        return Some(format!(
            "That needs no command. Changes and reports to the vendor wait until {} returns, or you run `leasehold recover`.",
            scenario.lost.name(scenario.ledger)
        ));
    }
    let advice = match remaining.reachable_count() {
        0 => return None,
        survivors if 2 * survivors == remaining.0.len() => {
            "Half of the voters are left, so `leasehold recover` can take over."
        }
        _ => {
            "Fewer than half of the voters are left, so `leasehold recover` has to rebuild the cluster, which ends all running calls."
        }
    };
    Some(advice.to_owned())
}

fn stranded_warning(impacts: &BTreeMap<FeatureId, LossImpact>) -> Option<String> {
    let stranded = impacts.iter().filter(|(_, impact)| impact.stranded > 0);
    let units = stranded.map(|(feature, impact)| format!("{} of {feature}", impact.stranded));
    let units: Vec<String> = units.collect();
    (!units.is_empty()).then(|| {
        format!(
            "Calls at the other nodes lose their units without an autonomy, too: {}.",
            format_list(units)
        )
    })
}

/// Without a quorum, no units are released anyway.
fn withheld_warnings(scenario: LossScenario<'_>, timings: &Timings) -> Vec<String> {
    let lost = scenario.lost.name(scenario.ledger);
    let withheld = scenario.withheld_sets().into_iter().filter(|_| scenario.keeps_quorum);
    let warnings = withheld.map(|(autonomy_ms, sets)| {
        let end = if autonomy_ms == UNLIMITED_AUTONOMY_MS {
            "until it returns, or you run `leasehold node fence --gone`".to_owned()
        } else {
            let wait_ms =
                timings.extend_for_drift(autonomy_ms).saturating_add(timings.unfreeze_after_ms());
            format!(
                "for {}, unless it returns without a reboot, or you run `leasehold node fence --powered-off`",
                format_duration(wait_ms)
            )
        };
        format!("If {lost} fails, its units of set {} stay unavailable {end}.", format_list(sets))
    });
    warnings.collect()
}

/// How long after the failure the last backup set starts.
fn backup_in_ms(scenario: LossScenario<'_>, timings: &Timings) -> u64 {
    let LossScenario { ledger, keeps_quorum, .. } = scenario;
    let outage_ms = timings.suspicion_ms();
    let resident = ledger.unlimited_sets();
    let start_ms = |set| {
        if keeps_quorum {
            Some(outage_ms + ledger.activation_delay_ms(set))
        } else {
            resident.get(set)?.activation_silence_ms(timings)
        }
    };
    scenario.activated_sets().into_iter().filter_map(start_ms).max().unwrap_or(outage_ms)
}

fn small_backup_warning(scenario: LossScenario<'_>) -> Option<String> {
    let lacking = full_use::lacking_units(scenario);
    (!lacking.is_empty() && !scenario.activated_sets().is_empty()).then(|| {
        let units = lacking.iter().map(|(feature, units)| format!("{units} of {feature}"));
        format!(
            "The backup sets are not large enough: at full use, callers would lack {}.{}",
            format_list(units),
            if scenario.keeps_quorum {
                ""
            } else {
                " If you have just placed a set, ask again in some seconds."
            }
        )
    })
}

fn late_backup_warning(scenario: LossScenario<'_>) -> Option<String> {
    let mut late = scenario.activated_sets();
    late.retain(|set| !scenario.ledger.can_save_running_calls(set));
    (!late.is_empty())
        .then(|| format!("Set {} becomes active too late for running calls.", format_list(late)))
}

/// A backup set that takes over needs none of the permits that are out of reach.
fn caps_warning(scenario: LossScenario<'_>) -> Option<String> {
    let LossScenario { ledger, lost, keeps_quorum, .. } = scenario;
    if !scenario.activated_sets().is_empty() {
        return None;
    }
    let autonomous = scenario.autonomous_sets();
    let is_granted =
        |set: &SetRecord| keeps_quorum || autonomous.iter().any(|(_, other)| *other == set);
    let tenants = strictly_capped_tenants(ledger, is_granted)?;
    let lost = lost.name(ledger);
    let end = if keeps_quorum { "its units are free" } else { "there is a leader" };
    Some(format!(
        "Without {lost}, {tenants} can be denied below the cap until {end}. `soft_caps = true` in the policy prevents that."
    ))
}

fn fault_tolerance_warning(
    lost: &str,
    departure: v1::Departure,
    before: &VoterHealth,
    remaining: &VoterHealth,
) -> Option<String> {
    let tolerates_failure = |voters: &VoterHealth| voters.reachable_count() > voters.quorum_size();
    let loses_fault_tolerance = tolerates_failure(before) && !tolerates_failure(remaining);
    (departure == v1::Departure::Removed && loses_fault_tolerance).then(|| {
        format!("Without {lost}, nodes grant no licenses as soon as one of the other voters fails.")
    })
}

fn connections_warning(lost: &str, displaced: &DisplacedConnections) -> Option<String> {
    if !displaced.exceeds_capacity() || displaced.spare_by_site.is_empty() {
        return None;
    }
    let spare = displaced.spare_by_site.iter().map(|(site, spare)| format!("{spare} at {site}"));
    let spare = spare.collect::<Vec<_>>().join(", ");
    Some(format!(
        "Without {lost}, engines open {} connections to other nodes, which have too few free ones: {spare}. Raise \
         `connections_max` in their [engines] section.",
        displaced.connections
    ))
}

/// Warns if only the lost nodes have been able to reach the vendor.
fn vendor_contact_warning(
    ledger: &Ledger,
    lost: &FailureDomain,
    departure: v1::Departure,
) -> Option<String> {
    let stops_running = departure != v1::Departure::Fenced;
    (stops_running && loss::would_lose_vendor_access(ledger, lost)).then(|| {
        let lost = lost.name(ledger);
        let days = ledger.contact_age(ledger.clock_ms()).limit_ms / ledger.day_ms();
        format!(
            "Without {lost}, only nodes are left that have failed to reach the vendor: run `leasehold doctor --all`. After {days} days \
             without contact, no new licenses are granted."
        )
    })
}

fn wire_loss(feature: String, loss: LossImpact) -> v1::Loss {
    let uncovered = loss.unreplaced_units();
    let LossImpact { in_use: running, free, backup, frozen, withheld, .. } = loss;
    v1::Loss { feature, running, free, backup, frozen, uncovered, withheld }
}

fn to_u32(votes: usize) -> u32 {
    u32::try_from(votes).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use leasehold_ledger::TenantCommand;
    use leasehold_ledger::command::Command;
    use leasehold_ledger::id::Epoch;
    use leasehold_ledger::policy::{Policy, TenantRules};
    use leasehold_ledger::testing::fixture;
    use leasehold_ledger::time::Moment;
    use leasehold_ledger::units::Units;
    use leasehold_messages::{ConnectionUse, GrantorReport, PoolUse};
    use leasehold_node::peers::AgedReport;
    use leasehold_node::testing::ledgers::{
        apply, cluster_ledger, ledger_with_backup, place_at_home,
    };

    use super::*;
    use crate::service::policy::strict_caps_warning;

    /// The answer for a cluster with a node in each site. `reachable` says which nodes answer, and
    /// each node has 40 connections, and room for 10 more.
    fn what_if_without(
        lost: FailureDomain,
        departure: v1::Departure,
        reachable: [bool; 3],
    ) -> v1::WhatIfResponse {
        let ledger = cluster_ledger(&["east", "west", "central"]);
        let votes = VoterHealth((1..).map(NodeId).zip(reachable).collect());
        let reports = ledger.leases().map(|(node, lease)| {
            let connections = Some(ConnectionUse { open: 40, available: 10 });
            let report = GrantorReport { connections, ..GrantorReport::default() };
            (node, AgedReport { epoch: lease.epoch, age_ms: 0, report })
        });
        let reports: NodeReports = reports.collect();
        assert!(reports.values().all(|aged| aged.epoch > Epoch::default()));
        what_if(&ledger, &lost, departure, &votes, &reports).unwrap()
    }

    #[test]
    fn the_answer_begins_with_the_majority() {
        let central = || FailureDomain::Site("central".parse().unwrap());
        let fails = v1::Departure::Unspecified;
        let response = what_if_without(central(), fails, [true, false, true]);
        assert_eq!(
            response.warnings[0],
            "Without central no majority is left: nodes grant no licenses. Node 2 is out of service already."
        );
        assert_eq!((response.votes_left, response.votes_needed), (1, 2));
        let response = what_if_without(central(), fails, [true; 3]);
        assert!(!response.warnings[0].contains("majority"), "{:?}", response.warnings);
        assert_eq!((response.votes_left, response.votes_needed), (2, 2));
    }

    #[test]
    fn the_answer_names_the_sites_whose_nodes_have_too_few_free_connections() {
        let response =
            what_if_without(FailureDomain::Node(NodeId(1)), v1::Departure::Unspecified, [true; 3]);
        assert_eq!((response.connections_moving, response.connections_free), (40, Some(20)));
        let warning = &response.warnings[0];
        assert!(
            warning.contains("open 40 connections") && warning.contains("10 at west"),
            "{warning}"
        );
    }

    #[test]
    fn a_removal_that_leaves_no_vote_to_spare_is_reported_and_a_fence_costs_no_vote() {
        let node = || FailureDomain::Node(NodeId(3));
        let removed = what_if_without(node(), v1::Departure::Removed, [true; 3]).warnings;
        assert!(removed[0].contains("as soon as one of the other voters fails"), "{removed:?}");
        let fenced = what_if_without(node(), v1::Departure::Fenced, [true, true, true]);
        assert_eq!((fenced.votes_left, fenced.votes_needed), (3, 2));
        assert!(
            fenced.warnings.iter().all(|warning| warning.contains("connections")),
            "{fenced:?}"
        );
    }

    /// The answer if `lost` fails. Each node at east uses 4 of its units.
    fn what_if_fails(ledger: &Ledger, lost: u64) -> v1::WhatIfResponse {
        let votes = VoterHealth(ledger.leases().map(|(node, _)| (node, true)).collect());
        let reports = ledger.leases().map(|(node, lease)| {
            let in_use = if ledger.site_of(node).unwrap().as_str() == "east" { 4 } else { 0 };
            let own = ledger.allocations().filter(|(_, held)| held.node == node);
            let pools = own
                .map(|(_, held)| (held.pool, PoolUse { in_use, free: held.units.get() - in_use }));
            let report = GrantorReport { pools: pools.collect(), ..GrantorReport::default() };
            (node, AgedReport { epoch: lease.epoch, age_ms: 0, report })
        });
        let lost = FailureDomain::Node(NodeId(lost));
        what_if(ledger, &lost, v1::Departure::Unspecified, &votes, &reports.collect()).unwrap()
    }

    #[test]
    fn without_a_quorum_only_a_backup_set_with_an_unlimited_autonomy_covers_a_site() {
        let mut ledger = ledger_with_backup(&["east", "west"]);
        place_at_home(&mut ledger, "main", "east", UNLIMITED_AUTONOMY_MS);
        assert_eq!(what_if_fails(&ledger, 1).losses[0].uncovered, 4);
        place_at_home(&mut ledger, "spare", "west", UNLIMITED_AUTONOMY_MS);
        let v1::WhatIfResponse { losses, backup_in_ms, warnings, .. } = what_if_fails(&ledger, 1);
        assert_eq!((losses[0].backup, losses[0].uncovered, backup_in_ms), (10, 0, 3_000));
        assert!(warnings[0].ends_with("set spare at west without a time limit."), "{warnings:?}");
    }

    #[test]
    fn one_dead_node_withholds_its_units_for_their_autonomy_which_activates_the_backup_set() {
        for (autonomy_ms, end) in [(14_400_000, "for 4h 2m 55s"), (UNLIMITED_AUTONOMY_MS, "--gone")]
        {
            let mut ledger = ledger_with_backup(&["east", "east", "west"]);
            place_at_home(&mut ledger, "main", "east", autonomy_ms);
            let v1::WhatIfResponse { losses, warnings, .. } = what_if_fails(&ledger, 1);
            let v1::Loss { free, backup, frozen, withheld, .. } = losses[0];
            assert_eq!((free, backup, frozen, withheld), (1, 10, 0, 5));
            assert!(warnings[0].contains(end), "{warnings:?}");
        }
    }

    #[test]
    fn a_drained_site_stands_in_for_the_last_other_one() {
        let mut ledger = ledger_with_backup(&["east", "west", "west"]);
        apply(&mut ledger, &Command::DrainSite { site: "west".parse().unwrap(), for_ms: None });
        let v1::WhatIfResponse { lost_features, warnings, .. } = what_if_fails(&ledger, 1);
        assert!(lost_features.is_empty() && warnings[0].contains("drain of west"), "{warnings:?}");
    }

    #[test]
    fn only_strict_caps_get_a_warning_under_an_autonomy() {
        for has_soft_caps in [false, true] {
            let mut ledger = ledger_with_backup(&["east", "west"]);
            let cap = [("cpa".parse().unwrap(), Units::new(5).unwrap())].into();
            let rules = TenantRules { cap, has_soft_caps, ..TenantRules::default() };
            let policy = Policy { tenants: [("acme".parse().unwrap(), rules)].into() };
            apply(&mut ledger, &Command::Tenants(TenantCommand::SetPolicy { after: 0, policy }));
            assert_eq!(strict_caps_warning(&ledger), None);
            place_at_home(&mut ledger, "main", "east", UNLIMITED_AUTONOMY_MS);
            assert_eq!(strict_caps_warning(&ledger).is_none(), has_soft_caps);
            let warnings = what_if_fails(&ledger, 2).warnings.concat();
            assert_eq!(warnings.contains("tenant acme can be denied"), !has_soft_caps);
        }
    }

    #[test]
    fn callers_wait_for_the_frozen_units_of_another_node_only_if_no_other_unit_is_free() {
        let mut ledger = fixture::two_node_ledger();
        let (pool, spec) =
            ledger.pools().first_key_value().map(|(id, it)| (*id, it.spec.clone())).unwrap();
        fixture::draw_allocation(&mut ledger, 1, pool, 5);
        fixture::freeze(&mut ledger, 1);
        let mut replica = Replica::default();
        replica.install(ledger, Moment(0));
        for (stopped, free, waiting) in [(2, 0, 1), (2, 1, 0), (1, 0, 0)] {
            let losses =
                [v1::Loss { feature: spec.feature.to_string(), free, ..Default::default() }];
            let stopped = FailureDomain::Node(NodeId(stopped));
            assert_eq!(waiting_features(&replica, &stopped, &losses).len(), waiting);
        }
    }
}
