//! A scatter-gather query for operators: the most recent license checkouts that were denied.
//!
//! Each node reads them from its grantor (the actor that grants licenses) in `local_response`.
//! The node that the operator asked sorts them by time in [`merge_responses`], and keeps the
//! newest.

use leasehold_core::grantor::message::FeatureUnits;
use leasehold_core::grantor::{CallerOutcome, DeniedCheckout};
use leasehold_proto::v1;

use super::{NodeResponses, effective_limit, silent_node_ids, site_of, to_unix_ms};
use crate::actors::node_context::NodeContext;
use crate::services::licensing::wire_reason;

/// The last checkouts that this node has denied. `None`: the grantor is too busy.
pub(crate) async fn local_response(
    context: &NodeContext,
    request: &v1::ListDenialsRequest,
) -> Option<v1::ListDenialsResponse> {
    let mut denied = context.grantor.denied_checkouts().await.ok()?;
    // A checkout may ask for several features. Each of its `lines` is one feature with its units.
    let has_feature = |line: &FeatureUnits| line.feature.as_str() == request.feature;
    denied.retain(|checkout| request.feature.is_empty() || checkout.lines.iter().any(has_feature));
    let surplus = denied.len().saturating_sub(effective_limit(request.limit));
    denied.drain(..surplus);
    let names = context
        .grantor
        .client_names(denied.iter().map(|checkout| checkout.client).collect())
        .await
        .ok()?;
    let site = site_of(context, context.node).map(String::from).unwrap_or_default();
    let denials = denied.into_iter().zip(names).map(|(denied, name)| v1::DeniedCheckout {
        client: name.unwrap_or_default(),
        site: site.clone(),
        node_id: context.node.0,
        ..wire_denied_checkout(context, denied)
    });
    Some(v1::ListDenialsResponse { denials: denials.collect(), silent_nodes: Vec::new() })
}

/// Merges the responses of all nodes, and keeps the newest denials up to the request's limit.
pub fn merge_responses(
    responses: NodeResponses<v1::ListDenialsResponse>,
    request: &v1::ListDenialsRequest,
) -> v1::ListDenialsResponse {
    let silent_nodes = silent_node_ids(&responses);
    let denials = responses.into_values().flatten().flat_map(|response| response.denials);
    let mut denials: Vec<v1::DeniedCheckout> = denials.collect();
    denials.sort_by_key(|denied| denied.unix_ms);
    let surplus = denials.len().saturating_sub(effective_limit(request.limit));
    denials.drain(..surplus);
    v1::ListDenialsResponse { denials, silent_nodes }
}

fn wire_denied_checkout(context: &NodeContext, denied: DeniedCheckout) -> v1::DeniedCheckout {
    let DeniedCheckout { lines, denial, first_at, denial_count: times, outcome, .. } = denied;
    let wire_line =
        |line: FeatureUnits| v1::WantedUnits { feature: line.feature.into(), units: line.units };
    // What became of the phone call that needed the license, after the denial.
    let (caller, got_it_after_ms) = match outcome {
        CallerOutcome::Undecided => (v1::DeniedCaller::Undecided, 0),
        CallerOutcome::Unserved => (v1::DeniedCaller::WentWithout, 0),
        CallerOutcome::GrantedAfterMs(ms) => (v1::DeniedCaller::GotItLater, ms),
        CallerOutcome::RetriedElsewhere => (v1::DeniedCaller::AskedElsewhere, 0),
    };
    v1::DeniedCheckout {
        unix_ms: to_unix_ms(context, first_at),
        wanted: lines.into_iter().map(wire_line).collect(),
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
