//! The last denied checkouts.

use leasehold_core::grantor::message::FeatureUnits;
use leasehold_core::grantor::{CallerOutcome, DeniedCheckout};
use leasehold_proto::v1;

use super::{NodeResponses, effective_limit, silent_node_ids, site_of, to_unix_ms};
use crate::actors::node_context::NodeContext;
use crate::services::licensing::wire_reason;

/// The last checkouts that this node has denied. `None`: the grantor is too busy.
pub(crate) async fn local_response(
    reach: &NodeContext,
    request: &v1::ListDenialsRequest,
) -> Option<v1::ListDenialsResponse> {
    let mut denied = reach.grantor.denied_checkouts().await.ok()?;
    let is_wanted = |line: &FeatureUnits| line.feature.as_str() == request.feature;
    denied.retain(|it| request.feature.is_empty() || it.lines.iter().any(is_wanted));
    let surplus = denied.len().saturating_sub(effective_limit(request.limit));
    denied.drain(..surplus);
    let names =
        reach.grantor.client_names(denied.iter().map(|it| it.client).collect()).await.ok()?;
    let site = site_of(reach, reach.node).map(String::from).unwrap_or_default();
    let denials = denied.into_iter().zip(names).map(|(denied, name)| v1::DeniedCheckout {
        client: name.unwrap_or_default(),
        site: site.clone(),
        node_id: reach.node.0,
        ..wire_denied_checkout(reach, denied)
    });
    Some(v1::ListDenialsResponse { denials: denials.collect(), silent_nodes: Vec::new() })
}

/// Puts the answers of all nodes together.
pub fn merge_responses(
    answers: NodeResponses<v1::ListDenialsResponse>,
    request: &v1::ListDenialsRequest,
) -> v1::ListDenialsResponse {
    let silent_nodes = silent_node_ids(&answers);
    let denials = answers.into_values().flatten().flat_map(|answer| answer.denials);
    let mut denials: Vec<v1::DeniedCheckout> = denials.collect();
    denials.sort_by_key(|denied| denied.unix_ms);
    let surplus = denials.len().saturating_sub(effective_limit(request.limit));
    denials.drain(..surplus);
    v1::ListDenialsResponse { denials, silent_nodes }
}

fn wire_denied_checkout(reach: &NodeContext, denied: DeniedCheckout) -> v1::DeniedCheckout {
    let DeniedCheckout { lines, denial, first_at, denial_count: times, outcome: caller, .. } =
        denied;
    let wanted =
        |line: FeatureUnits| v1::WantedUnits { feature: line.feature.into(), units: line.units };
    let (caller, got_it_after_ms) = match caller {
        CallerOutcome::Undecided => (v1::DeniedCaller::Undecided, 0),
        CallerOutcome::Unserved => (v1::DeniedCaller::WentWithout, 0),
        CallerOutcome::GrantedAfterMs(ms) => (v1::DeniedCaller::GotItLater, ms),
        CallerOutcome::RetriedElsewhere => (v1::DeniedCaller::AskedElsewhere, 0),
    };
    v1::DeniedCheckout {
        unix_ms: to_unix_ms(reach, first_at),
        wanted: lines.into_iter().map(wanted).collect(),
        reason: wire_reason(denial.reason).into(),
        feature: denial.feature.map(String::from).unwrap_or_default(),
        units_in_use: denial.units_in_use,
        units_frozen: denial.units_frozen,
        units_entitled: denial.units_entitled,
        times,
        caller: caller.into(),
        got_it_after_ms,
        ..v1::DeniedCheckout::default()
    }
}
