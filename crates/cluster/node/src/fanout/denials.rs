//! A scatter-gather query for operators: the last denied callers, and calls that lost their license.
//!
//! Each node lists what it has seen itself, and the verdicts that it has got from the leader. The
//! node that the operator asked joins the lists by call, so a caller that several nodes denied has
//! one row.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use leasehold_messages::FeatureUnits;
use leasehold_messages::activity::{CallFailure, CallOutcome, CallRecord, MAX_UNDECIDED_MS};
use leasehold_wire::v1::{self, DeniedCaller};

use super::{NodeResponses, effective_limit, silent_node_ids, tenant_name};
use crate::actors::node_context::NodeContext;
use crate::services::licensing::{wire_cause, wire_reason, wire_rule};

/// A caller whom another node served within this time has noticed no denial.
const MAX_REFERRAL_MS: u64 = 1_000;

/// The last calls that this node knows of. `None`: the grantor is too busy.
pub(crate) async fn local_response(
    context: &NodeContext,
    request: &v1::ListDenialsRequest,
) -> Option<v1::ListDenialsResponse> {
    let has_feature = |line: &FeatureUnits| line.feature.as_str() == request.feature;
    let undecided_from_ms = context.clock.wall_ms().saturating_sub_unsigned(MAX_UNDECIDED_MS);
    let mut response = v1::ListDenialsResponse::default();
    let calls = context.grantor.recent_calls().await.ok()?;
    let tenants: Vec<String> = context.consensus.read(|replica| {
        calls.iter().map(|call| tenant_name(&replica.ledger, call.tenant).to_owned()).collect()
    });
    for (call, tenant) in calls.into_iter().zip(tenants) {
        let is_requested = (request.feature.is_empty() || call.lines.iter().any(has_feature))
            && (request.tenant.is_empty() || request.tenant == tenant);
        if is_requested {
            let rows = match call.failure {
                CallFailure::Denied => &mut response.denials,
                CallFailure::LostLicense => &mut response.lost_calls,
            };
            rows.push(wire_call(&call, tenant, undecided_from_ms));
        }
    }
    keep_newest(&mut response.denials, request);
    keep_newest(&mut response.lost_calls, request);
    Some(response)
}

/// Merges the responses of all nodes, and keeps the newest calls up to the request's limit.
pub fn merge_responses(
    responses: NodeResponses<v1::ListDenialsResponse>,
    request: &v1::ListDenialsRequest,
) -> v1::ListDenialsResponse {
    let silent_nodes = silent_node_ids(&responses);
    let (denials, lost_calls): (Vec<_>, Vec<_>) = responses
        .into_values()
        .flatten()
        .map(|response| (response.denials, response.lost_calls))
        .unzip();
    let [denials, lost_calls] = [denials, lost_calls].map(|lists| {
        let mut rows = join_by_call(lists.into_iter().flatten());
        keep_newest(&mut rows, request);
        rows
    });
    v1::ListDenialsResponse {
        denials,
        silent_nodes,
        lost_calls,
        knows_tenants: true,
        ..Default::default()
    }
}

/// Keeps one row for each call: that with the firmest verdict.
fn join_by_call(rows: impl Iterator<Item = v1::DeniedCheckout>) -> Vec<v1::DeniedCheckout> {
    let firmness = |row: &v1::DeniedCheckout| match row.caller() {
        DeniedCaller::Unspecified | DeniedCaller::Undecided => 0,
        DeniedCaller::Unknown | DeniedCaller::AskedElsewhere => 1,
        DeniedCaller::GotItLater => 2,
        DeniedCaller::WentWithout | DeniedCaller::LostLicense => 3,
    };
    let mut by_call = BTreeMap::new();
    for row in rows {
        match by_call.entry(row.call_key) {
            Entry::Vacant(entry) => drop(entry.insert(row)),
            Entry::Occupied(mut entry) => {
                let known: &mut v1::DeniedCheckout = entry.get_mut();
                if firmness(&row) > firmness(known) {
                    *known = row;
                } else if firmness(known) == 0 {
                    known.times = known.times.saturating_add(row.times);
                }
            }
        }
    }
    by_call.into_values().collect()
}

fn keep_newest(rows: &mut Vec<v1::DeniedCheckout>, request: &v1::ListDenialsRequest) {
    rows.retain(|row| !was_referred(row));
    rows.sort_by_key(|row| row.unix_ms);
    rows.drain(..rows.len().saturating_sub(effective_limit(request.limit)));
}

/// A standby site sends every caller to the production site. Such rows would push all others off the list.
fn was_referred(row: &v1::DeniedCheckout) -> bool {
    row.reason() == v1::Reason::NotReady
        && row.caller() == DeniedCaller::GotItLater
        && row.got_it_after_ms <= MAX_REFERRAL_MS
}

fn wire_call(call: &CallRecord, tenant: String, undecided_from_ms: i64) -> v1::DeniedCheckout {
    let wire_line = |line: &FeatureUnits| v1::WantedUnits {
        feature: line.feature.to_string(),
        units: line.units,
    };
    let (caller, got_it_after_ms) = match call.outcome {
        CallOutcome::Undecided if call.unix_ms >= undecided_from_ms => (DeniedCaller::Undecided, 0),
        CallOutcome::Undecided | CallOutcome::Unknown => (DeniedCaller::Unknown, 0),
        CallOutcome::WentWithout => (DeniedCaller::WentWithout, 0),
        CallOutcome::GrantedAfterMs(ms) => (DeniedCaller::GotItLater, ms),
        CallOutcome::LostLicense => (DeniedCaller::LostLicense, 0),
    };
    v1::DeniedCheckout {
        unix_ms: call.unix_ms,
        site: call.site.to_string(),
        node_id: call.node.0,
        client: call.client.to_string(),
        wanted: call.lines.iter().map(wire_line).collect(),
        reason: call.reason.map_or(v1::Reason::Unspecified, wire_reason).into(),
        feature: call.feature.as_ref().map(ToString::to_string).unwrap_or_default(),
        units_in_use: call.units_in_use,
        units_frozen: call.units_frozen,
        units_entitled: call.units_entitled,
        times: call.denial_count,
        caller: caller.into(),
        got_it_after_ms,
        call_key: Some(call.key.0),
        tenant,
        rule: wire_rule(call.rule).into(),
        address: call.address.map(|address| address.to_string()).unwrap_or_default(),
        rejection: String::new(),
        is_below_limit: call.is_below_limit,
        is_abandoned: call.is_abandoned,
        is_optional: call.is_optional,
        cause: wire_cause(call.reason, call.cause).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn referrals_push_no_denial_off_the_list() {
        let row = |unix_ms, reason: v1::Reason| v1::DeniedCheckout {
            unix_ms,
            reason: reason.into(),
            caller: DeniedCaller::GotItLater.into(),
            ..Default::default()
        };
        let mut rows = vec![row(1, v1::Reason::Exhausted), row(2, v1::Reason::NotReady)];
        keep_newest(&mut rows, &v1::ListDenialsRequest { limit: 1, ..Default::default() });
        assert_eq!(rows, [row(1, v1::Reason::Exhausted)]);
    }

    #[test]
    fn a_caller_that_several_nodes_denied_has_one_row() {
        let row = |key, caller: DeniedCaller| v1::DeniedCheckout {
            call_key: key,
            caller: caller.into(),
            times: 1,
            ..Default::default()
        };
        let rows = [
            row(Some(1), DeniedCaller::Undecided),
            row(Some(1), DeniedCaller::Undecided),
            row(Some(2), DeniedCaller::Undecided),
            row(Some(2), DeniedCaller::GotItLater),
            row(Some(2), DeniedCaller::GotItLater),
            row(Some(3), DeniedCaller::WentWithout),
        ];
        let joined: Vec<_> =
            join_by_call(rows.into_iter()).iter().map(|row| (row.caller(), row.times)).collect();
        let expected = [
            (DeniedCaller::Undecided, 2),
            (DeniedCaller::GotItLater, 1),
            (DeniedCaller::WentWithout, 1),
        ];
        assert_eq!(joined, expected);
    }
}
