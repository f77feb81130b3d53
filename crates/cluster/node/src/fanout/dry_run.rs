//! A scatter-gather query for `leasehold explain`: would a license checkout succeed now at each
//! site, and if not, why, and when is a unit likely to be free?
//!
//! Each node asks its grantor (the actor that grants license units) for a dry run. A node knows
//! only its own units, so it may be undecided. [`merge_responses`] takes the best response of each
//! site, and resolves undecided ones with the cluster-wide totals of the pools. A *pool* is one
//! feature of one license set, and *frozen* units are blocked for a while because their node lost
//! its lease. In the protobuf types, an *outlook* is the result of a dry run.

use std::collections::BTreeMap;

use leasehold_analysis::loss::ReportsByNode;
use leasehold_grantor::{DryRun, DryRunVerdict, SetUnavailableReason};
use leasehold_ledger::id::{FeatureId, SiteName};
use leasehold_ledger::usage::UsageCounter;
use leasehold_ledger::{Ledger, SetState};
use leasehold_messages::{Cause, DenialKind, FeatureUnits};
use leasehold_types::entitlement::{Date, SetKind};
use leasehold_wire::{parse_field, v1};
use tonic::Status;

use super::holders::parse_client_id;
use super::tenant_limits::TenantLimits;
use super::{NodeResponses, silent_node_ids, site_of};
use crate::actors::node_context::NodeContext;
use crate::services::licensing::{wire_cause, wire_reason, wire_rule};

/// The response that this node would give to a checkout. "Not granted" with an unspecified reason
/// means that it depends on the units of other nodes. `None`: the grantor is too busy, or the
/// request is not valid. Nodes of all sites answer, because each may hold permits of the cap.
pub(crate) async fn local_response(
    context: &NodeContext,
    request: &v1::ExplainRequest,
) -> Option<v1::ExplainResponse> {
    let site = site_of(context, context.node)?;
    let feature = request.feature.parse().ok()?;
    let requested = FeatureUnits { feature, units: request.units.max(1) };
    let build = Some(&request.engine_build_date).filter(|date| !date.is_empty());
    let build = build.map(|date| date.parse()).transpose().ok()?;
    let client = (!request.client.is_empty()).then(|| parse_client_id(&request.client));
    let DryRun { verdict: answer, sets, idle_permits } = context
        .grantor
        .dry_run(requested, build, client, request.tenant.parse().ok())
        .await
        .ok()?;
    let (granted, denial) = match answer {
        DryRunVerdict::Granted => (true, None),
        DryRunVerdict::DependsOnOtherNodes => (false, None),
        DryRunVerdict::Denied(denial) => (false, Some(denial)),
    };
    let denial = denial.as_ref();
    let sets = sets.into_iter().map(|set| v1::SetOutlook {
        set: set.set.into(),
        units_free: set.free,
        obstacle: wire_obstacle(set.unavailable_reason).into(),
        ..v1::SetOutlook::default()
    });
    let site = v1::SiteOutlook {
        site: site.into(),
        node_id: context.node.0,
        granted,
        reason: denial.map_or_default(|denial| wire_reason(denial.reason)).into(),
        rule: wire_rule(denial.and_then(|denial| denial.rule)).into(),
        cause: denial.map_or_default(|denial| wire_cause(Some(denial.reason), denial.cause)).into(),
        cap: Some(v1::CapOutlook { units_free: idle_permits, ..v1::CapOutlook::default() }),
        sets: sets.collect(),
        ..v1::SiteOutlook::default()
    };
    Some(v1::ExplainResponse { sites: vec![site], silent_nodes: Vec::new() })
}

/// Merges the responses of all nodes into one result per site. `pools` has the totals of the whole
/// cluster, and `reports` are those of the live nodes.
///
/// # Errors
/// `INVALID_ARGUMENT`: a field is malformed. `NOT_FOUND`: the site or the tenant is unknown.
pub fn merge_responses(
    responses: NodeResponses<v1::ExplainResponse>,
    request: &v1::ExplainRequest,
    ledger: &Ledger,
    pools: &[v1::PoolStatus],
    reports: &ReportsByNode<'_>,
) -> Result<v1::ExplainResponse, Status> {
    let feature: FeatureId = parse_field("feature", &request.feature)?;
    if !request.engine_build_date.is_empty() {
        parse_field::<Date>("engine_build_date", &request.engine_build_date)?;
    }
    let limits = TenantLimits::of_request(request, ledger, reports)?;
    let silent_nodes = silent_node_ids(&responses);
    let members = ledger.nodes().filter(|(_, node)| !node.removed);
    let sites = members.map(|(_, node)| node.site.clone());
    let is_requested = |site: &SiteName| request.site.is_empty() || request.site == site.as_str();
    // Start with an empty result (`node_id` 0) for each site, so that a site is shown even if none
    // of its nodes responded.
    let mut sites: BTreeMap<SiteName, v1::SiteOutlook> =
        sites.filter(is_requested).map(|site| (site, v1::SiteOutlook::default())).collect();
    if sites.is_empty() {
        return Err(Status::not_found(format!("no node is at the site `{}`", request.site)));
    }
    let mut idle_permits: u64 = 0;
    for site_result in responses.into_values().flatten().flat_map(|answer| answer.sites) {
        idle_permits =
            idle_permits.saturating_add(site_result.cap.as_ref().map_or(0, |cap| cap.units_free));
        let Some(best) = sites.get_mut(site_result.site.as_str()) else { continue };
        // Keep the site's best response, because a client fails over to another node if one node
        // can't serve it.
        if best.node_id == 0 || rank(&site_result) > rank(best) {
            *best = site_result;
        }
    }
    let sites = sites.into_iter().map(|(site, mut site_result)| {
        site.as_str().clone_into(&mut site_result.site);
        limits.name().clone_into(&mut site_result.tenant);
        site_result.cap = limits.cap(&feature, idle_permits);
        add_cluster_totals(&mut site_result, &feature, pools, &limits);
        resolve_undecided(&mut site_result, request.units.max(1));
        if site_result.reason() == v1::Reason::Exhausted {
            let expected = estimate_next_free(ledger, &site, &feature, &site_result);
            site_result.expected_in_ms = expected.map(|(in_ms, _)| in_ms);
            let unspecified = v1::Expectation::Unspecified;
            site_result.expectation = expected.map_or(unspecified, |(_, kind)| kind).into();
        }
        site_result
    });
    Ok(v1::ExplainResponse { sites: sites.collect(), silent_nodes })
}

/// Orders results: granted is better than undecided, which is better than denied. `Quota` wins over
/// all of them: each node has its own limit, and a client asks no other node after this denial.
fn rank(site_result: &v1::SiteOutlook) -> u8 {
    match (site_result.granted, site_result.reason()) {
        (false, v1::Reason::Quota) => 3,
        (true, _) => 2,
        (false, v1::Reason::Unspecified) => 1,
        (false, _) => 0,
    }
}

/// Adds the cluster-wide unit counts to each license set of a result.
fn add_cluster_totals(
    site_result: &mut v1::SiteOutlook,
    feature: &FeatureId,
    pools: &[v1::PoolStatus],
    limits: &TenantLimits<'_>,
) {
    let of_feature = pools.iter().filter(|pool| pool.feature == feature.as_str());
    for pool in of_feature {
        site_result.units_waiting = pool.waiting;
        let Some(set) = site_result.sets.iter_mut().find(|set| set.set == pool.set) else {
            continue;
        };
        set.kind = pool.kind;
        set.units_entitled = pool.entitled;
        set.units_in_use = pool.in_use;
        set.units_frozen = pool.frozen;
        if set.obstacle() == v1::SetObstacle::None {
            // The reserve (units that no node holds) can be negative after the vendor has reduced
            // the number of licensed units.
            let reserve = u64::try_from(pool.reserve).unwrap_or(0);
            let free = reserve.saturating_add(pool.free_at_nodes);
            set.units_reserved_for_others = limits.reserved_for_others(pool);
            set.units_free = set.units_free.max(free.saturating_sub(set.units_reserved_for_others));
        }
    }
}

/// Decides a result that depended on the units of other nodes: first by the tenant's cap, as in a
/// checkout, and then by the free units of all sets.
fn resolve_undecided(site_result: &mut v1::SiteOutlook, requested: u64) {
    let has_response = site_result.node_id > 0;
    let is_undecided = !site_result.granted && site_result.reason() == v1::Reason::Unspecified;
    if !has_response || !is_undecided {
        return;
    }
    let usable = || site_result.sets.iter().filter(|set| set.obstacle() == v1::SetObstacle::None);
    let sum = |units: fn(&v1::SetOutlook) -> u64| usable().map(units).fold(0, u64::saturating_add);
    let (in_use, entitled) = (sum(|set| set.units_in_use), sum(|set| set.units_entitled));
    let free = sum(|set| set.units_free);
    let reserved = sum(|set| set.units_reserved_for_others);
    if let Some(cap) = site_result.cap.as_ref().filter(|cap| cap.units_free < requested) {
        let is_full = cap.units_in_use.saturating_add(requested) > cap.units;
        site_result.set_cause(if is_full { v1::DenialCause::Cap } else { v1::DenialCause::Frozen });
        site_result.set_reason(v1::Reason::Quota);
        site_result.set_rule(v1::PolicyRule::CapReached);
    } else if free < requested {
        site_result.set_reason(v1::Reason::Exhausted);
        if free.saturating_add(reserved) >= requested {
            site_result.set_rule(v1::PolicyRule::ReservedForOthers);
        } else {
            // This includes the units of a silent node, whose lease has not ended yet.
            let frozen = [in_use, free, reserved].into_iter().fold(entitled, u64::saturating_sub);
            let cause = Cause::of_shortage(requested, in_use, frozen, entitled);
            site_result.set_cause(wire_cause(Some(DenialKind::Exhausted), cause));
        }
    } else {
        site_result.granted = true;
    }
}

/// In how many milliseconds the next unit is expected to be free, and why. It is the earliest of
/// three events: a phone call ends and returns its unit, frozen units are released, or a backup set
/// (licenses for use during an outage) becomes active.
fn estimate_next_free(
    ledger: &Ledger,
    site: &SiteName,
    feature: &FeatureId,
    site_result: &v1::SiteOutlook,
) -> Option<(u64, v1::Expectation)> {
    let usable_sets =
        || site_result.sets.iter().filter(|set| set.obstacle() == v1::SetObstacle::None);
    let in_use = usable_sets().map(|set| set.units_in_use).fold(0, u64::saturating_add);
    let is_frozen = usable_sets().any(|set| set.units_frozen > 0);
    let frozen_released_in_ms = if is_frozen {
        ledger.wait_timings().map(|timings| timings.unfreeze_after_ms())
    } else {
        None
    };
    // If calls last 60 s on average and 100 units are in use, one becomes free every 600 ms.
    let call_ends_in_ms = average_use_ms(ledger, feature).and_then(|ms| ms.checked_div(in_use));
    let events = [
        (call_ends_in_ms, v1::Expectation::CallsEnd),
        (frozen_released_in_ms, v1::Expectation::UnitsReleased),
        (backup_activation_in_ms(ledger, site, feature), v1::Expectation::BackupActivated),
    ];
    let estimates = events.into_iter().filter_map(|(in_ms, kind)| Some((in_ms?, kind)));
    estimates.min_by_key(|(in_ms, _)| *in_ms)
}

/// An average over fewer checkouts would be meaningless.
const MIN_CHECKOUTS_FOR_AVERAGE: u64 = 10;

/// For how long a checkout uses its units on average.
fn average_use_ms(ledger: &Ledger, feature: &FeatureId) -> Option<u64> {
    let counted = &ledger.usage().totals.counted;
    let kinds = [SetKind::Production, SetKind::Backup].map(|kind| counted.get(feature, kind));
    let sum = |counter| kinds.iter().map(|counts| counts.get(counter)).fold(0, u64::saturating_add);
    let checkouts = sum(UsageCounter::Checkouts);
    if checkouts < MIN_CHECKOUTS_FOR_AVERAGE {
        return None;
    }
    Some(sum(UsageCounter::UnitMilliseconds) / checkouts)
}

/// In how many milliseconds an outage activates a backup set that serves the site.
fn backup_activation_in_ms(ledger: &Ledger, site: &SiteName, feature: &FeatureId) -> Option<u64> {
    let pools = ledger.pools().values().filter(|pool| pool.spec.feature == *feature);
    let due = pools.filter_map(|pool| {
        let set = ledger.sets().get(&pool.spec.set)?;
        if set.state != SetState::Standby || !set.serves_at(site) {
            return None;
        }
        let (_, due_ms) = ledger.next_activation(&pool.spec.set)?;
        Some(due_ms)
    });
    due.min().map(|due_ms| due_ms.saturating_sub(ledger.clock_ms()))
}

fn wire_obstacle(obstacle: Option<SetUnavailableReason>) -> v1::SetObstacle {
    match obstacle {
        None => v1::SetObstacle::None,
        Some(SetUnavailableReason::NotEntitled) => v1::SetObstacle::NotEntitled,
        Some(SetUnavailableReason::NotStarted) => v1::SetObstacle::NotStarted,
        Some(SetUnavailableReason::ContractEnded) => v1::SetObstacle::ContractEnded,
        Some(SetUnavailableReason::MaintenanceEnded) => v1::SetObstacle::MaintenanceEnded,
        Some(SetUnavailableReason::Standby) => v1::SetObstacle::Standby,
        Some(SetUnavailableReason::AwayFromHome) => v1::SetObstacle::AwayFromHome,
        Some(SetUnavailableReason::SiteDrained) => v1::SetObstacle::SiteDrained,
    }
}

#[cfg(test)]
mod tests {
    use leasehold_ledger::id::NodeId;

    use super::*;
    use crate::testing::ledgers::cluster_ledger;

    fn answer(node_id: u64, site: &str, reason: v1::Reason) -> Option<v1::ExplainResponse> {
        let set = v1::SetOutlook {
            set: "main".to_owned(),
            obstacle: v1::SetObstacle::None.into(),
            ..v1::SetOutlook::default()
        };
        let site = v1::SiteOutlook {
            site: site.to_owned(),
            node_id,
            reason: reason.into(),
            sets: vec![set],
            ..v1::SiteOutlook::default()
        };
        Some(v1::ExplainResponse { sites: vec![site], silent_nodes: Vec::new() })
    }

    #[test]
    fn a_site_denies_a_client_that_is_at_its_limit_at_one_of_the_nodes() {
        let mut granted = answer(1, "east", v1::Reason::Unspecified).unwrap();
        granted.sites[0].granted = true;
        let responses =
            [(NodeId(1), Some(granted)), (NodeId(2), answer(2, "east", v1::Reason::Quota))];
        let request = v1::ExplainRequest { feature: "cpa".to_owned(), ..Default::default() };
        let ledger = cluster_ledger(&["east", "east"]);
        let site = &merge_responses(responses.into(), &request, &ledger, &[], &BTreeMap::new())
            .unwrap()
            .sites[0];
        assert_eq!((site.node_id, site.granted, site.reason()), (2, false, v1::Reason::Quota));
    }

    /// One of two nodes in the east is draining, and the only node in the west is silent.
    #[test]
    fn a_site_gets_the_answer_of_its_best_node_and_a_silent_site_is_shown_too() {
        let ledger = cluster_ledger(&["east", "east", "west"]);
        let responses: NodeResponses<_> = [
            (1, answer(1, "east", v1::Reason::Draining)),
            (2, answer(2, "east", v1::Reason::Unspecified)),
            (3, None),
        ]
        .map(|(node, answer)| (NodeId(node), answer))
        .into();
        let explain = |site: &str, free: i64| {
            let feature = "cpa".to_owned();
            let set = "main".to_owned();
            let pool = v1::PoolStatus { set, feature, reserve: free, ..v1::PoolStatus::default() };
            let request = v1::ExplainRequest {
                feature: "cpa".to_owned(),
                site: site.to_owned(),
                units: 2,
                ..v1::ExplainRequest::default()
            };
            let merged =
                merge_responses(responses.clone(), &request, &ledger, &[pool], &BTreeMap::new())?;
            assert_eq!(merged.silent_nodes, [3]);
            let sites = merged.sites.into_iter();
            Ok::<_, Status>(
                sites.map(|site| (site.node_id, site.granted, site.reason())).collect::<Vec<_>>(),
            )
        };
        let unknown = (0, false, v1::Reason::Unspecified);
        let granted = (2, true, v1::Reason::Unspecified);
        assert_eq!(explain("", 2).unwrap(), [granted, unknown]);
        assert_eq!(explain("east", 1).unwrap(), [(2, false, v1::Reason::Exhausted)]);
        assert_eq!(explain("north", 1).unwrap_err().code(), tonic::Code::NotFound);
    }
}
