//! What happened to callers, for `leasehold status`, the dashboard and the metrics: the leader's
//! counts of the last minutes, the outages in the ledger, and one judgment of both.

use leasehold_history::{CallerHealth, HarmedCalls};
use leasehold_ledger::command::Command;
use leasehold_ledger::{Ledger, RecordedOutage};
use leasehold_messages::activity::{CallFailure, HEALTH_WINDOW_S, MIN_OUTAGE_S};
use leasehold_node::actors::node_context::NodeContext;
use leasehold_node::services::licensing::{wire_cause, wire_reason, wire_rule};
use leasehold_wire::v1::{self, CallerCondition};
use tonic::{Request, Status};

use super::orders::{commit_order, parse_order, wait_until_applied};

/// The counts are stale after this time. The leader waits up to 7 s for a node that has gone silent.
pub(crate) const MAX_AGE_S: u64 = 20;
/// How many groups of calls, and how many outages, the status lists.
const MAX_LISTED: usize = 20;

/// `now_s` is the cluster's time of day. `health` is `None` if no leader has sent any counts.
pub(crate) fn caller_status(
    ledger: &Ledger,
    health: Option<&CallerHealth>,
    now_s: u64,
) -> v1::CallerStatus {
    let open = ledger.outages().filter(|outage| !outage.is_acknowledged);
    let mut open_outages: Vec<v1::ServiceOutage> = open.rev().map(wire_outage).collect();
    let open_outage_count = open_outages.len() as u64;
    open_outages.truncate(MAX_LISTED);
    let has_no_licenses =
        !ledger.pools().values().any(|pool| ledger.sets().check_grantable(&pool.spec).is_ok());
    let mut status = v1::CallerStatus {
        condition: CallerCondition::Unknown.into(),
        window_s: HEALTH_WINDOW_S,
        open_outages,
        open_outage_count,
        ..v1::CallerStatus::default()
    };
    let Some(health) = health else { return status };
    let harmed = health.harmed_calls();
    let age_s = now_s.saturating_sub(health.as_of_s);
    let is_fresh = age_s <= MAX_AGE_S;
    let count = |failure| {
        let groups = harmed.iter().filter(|group| group.failure == failure);
        let count = groups.map(|group| group.count).fold(0, u64::saturating_add);
        Some(v1::CallCount { count, is_exact: is_fresh && health.is_exact(failure) })
    };
    let without_service_s =
        health.without_service_from_s.map(|from_s| health.as_of_s.saturating_sub(from_s));
    status.without_service_for_s = without_service_s.filter(|for_s| *for_s >= MIN_OUTAGE_S);
    status.engines_silent_for_s =
        health.engines_silent_from_s.map(|from_s| health.as_of_s.saturating_sub(from_s));

    status.set_condition(match harmed.first() {
        _ if !is_fresh => CallerCondition::Unknown,
        _ if has_no_licenses || status.without_service_for_s.is_some() => CallerCondition::Failing,
        _ if status.engines_silent_for_s.is_some() => CallerCondition::Failing,
        Some(worst) if health.is_current(worst) => CallerCondition::Failing,
        Some(_) => CallerCondition::Recovered,
        None => CallerCondition::Served,
    });
    v1::CallerStatus {
        age_s: Some(age_s),
        granted: health.granted(),
        abandoned: health.abandoned(),
        has_no_licenses: has_no_licenses && is_fresh,
        went_without: count(CallFailure::Denied),
        lost_license: count(CallFailure::LostLicense),
        harmed: harmed.iter().take(MAX_LISTED).map(wire_harmed).collect(),
        ..status
    }
}

/// Says of both lists whether the cluster's counts have been exact in the time that they cover.
pub(super) fn mark_uncertain_lists(
    response: &mut v1::ListDenialsResponse,
    health: Option<&CallerHealth>,
    now_s: u64,
) {
    let health = health.filter(|health| now_s.saturating_sub(health.as_of_s) <= MAX_AGE_S);
    let is_uncertain = |failure, rows: &[v1::DeniedCheckout]| {
        health.is_none_or(|health| match rows.first() {
            Some(oldest) => {
                oldest.unix_ms / 1_000 < health.uncertain_until_s(failure).cast_signed()
            }
            None => !health.is_exact(failure),
        })
    };
    response.are_denials_uncertain = is_uncertain(CallFailure::Denied, &response.denials);
    response.are_lost_calls_uncertain =
        is_uncertain(CallFailure::LostLicense, &response.lost_calls);
}

/// `None`: the node belongs to no cluster.
pub(crate) fn list_outages(ledger: &Ledger) -> Option<v1::ListOutagesResponse> {
    ledger.bootstrap_config()?;
    Some(v1::ListOutagesResponse {
        outages: ledger.outages().map(wire_outage).collect(),
        is_recorded: true,
    })
}

pub(super) async fn acknowledge_outages(
    context: &NodeContext,
    request: &Request<v1::AcknowledgeOutagesRequest>,
) -> Result<v1::AcknowledgeOutagesResponse, Status> {
    let v1::AcknowledgeOutagesRequest { up_to, ref reason } = *request.get_ref();
    let order = parse_order(request, reason)?;
    let is_acknowledged = |ledger: &Ledger| {
        ledger.outages().all(|outage| outage.is_acknowledged || outage.number > up_to)
    };
    let (exists, was_so) = context.consensus.read(|replica| {
        let ledger = &replica.ledger;
        (ledger.outages().any(|outage| outage.number == up_to), is_acknowledged(ledger))
    });
    if !exists {
        return Err(Status::not_found(format!(
            "there is no outage {up_to}: see `leasehold outage list`. Outages of single sites need no acknowledgment"
        )));
    }
    if !was_so {
        commit_order(context, order, Command::AcknowledgeOutages { up_to }).await?;
        wait_until_applied(&context.consensus, is_acknowledged).await;
    }
    Ok(v1::AcknowledgeOutagesResponse { was_so })
}

fn wire_outage(recorded: &RecordedOutage) -> v1::ServiceOutage {
    v1::ServiceOutage {
        number: recorded.number,
        from_unix_s: recorded.outage.from_s.cast_signed(),
        until_unix_s: recorded.outage.until_s.cast_signed(),
        is_acknowledged: recorded.is_acknowledged,
    }
}

fn wire_harmed(group: &HarmedCalls) -> v1::HarmedCalls {
    let reason = group.reason.map_or(v1::Reason::Unspecified, wire_reason);
    v1::HarmedCalls {
        has_lost_license: group.failure == CallFailure::LostLicense,
        reason: i32::from(reason).unsigned_abs(),
        feature: group.feature.as_ref().map(ToString::to_string).unwrap_or_default(),
        client: group.client.to_string(),
        count: group.count,
        last_unix_s: group.last_s.cast_signed(),
        rejection: String::new(),
        rule: i32::from(wire_rule(group.rule)).unsigned_abs(),
        cause: i32::from(wire_cause(group.reason, group.cause)).unsigned_abs(),
    }
}
