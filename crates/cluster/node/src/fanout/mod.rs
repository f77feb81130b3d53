//! Scatter-gather queries for operators: which clients hold licenses, which checkouts were denied,
//! and what response a checkout would get now.
//!
//! ```text
//!  operator ─▶ admin API ─▶ NodeContext::survey ──┬─▶ this node's response ───┬─▶ merged response
//!                                                 └═▶ other nodes' responses ─┘
//! ```
//!
//! Each public module computes one node's response (`local_response`), and merges the responses of all
//! nodes (`merge_responses`). Both use the messages of the operators' API, which `leasehold-admin`
//! serves.

pub mod denials;
pub mod dry_run;
pub mod holders;
pub mod running_calls;
mod tenant_limits;
mod unresponsive;

use std::collections::BTreeMap;

use leasehold_ledger::Ledger;
use leasehold_ledger::id::{NodeId, SiteName, TenantId};
use tonic::Status;

use crate::actors::node_context::NodeContext;

/// The responses of all members. `None`: the node did not answer.
pub type NodeResponses<T> = BTreeMap<NodeId, Option<T>>;

/// The members that did not answer.
pub(crate) fn silent_node_ids<T>(responses: &NodeResponses<T>) -> Vec<u64> {
    responses.iter().filter(|(_, response)| response.is_none()).map(|(node, _)| node.0).collect()
}

/// How many entries are returned: `limit`, but at most [`MAX_LIMIT`]. 0 selects the default.
pub(crate) fn effective_limit(limit: u32) -> usize {
    if limit == 0 { DEFAULT_LIMIT } else { (limit as usize).min(MAX_LIMIT) }
}

const DEFAULT_LIMIT: usize = 100;
/// With this many entries, a response has about a megabyte.
const MAX_LIMIT: usize = 10_000;

fn site_of(context: &NodeContext, node: NodeId) -> Option<SiteName> {
    context.consensus.read(|replica| replica.ledger.site_of(node).cloned())
}

/// The number of a tenant that an operator names, also of one that was removed lately.
///
/// # Errors
/// `NOT_FOUND`, because the empty result for a typo would suggest that the tenant is idle.
pub fn require_tenant(ledger: &Ledger, name: &str) -> Result<TenantId, Status> {
    ledger.tenant_id(name).ok_or_else(|| unknown_tenant_status(ledger, name))
}

fn unknown_tenant_status(ledger: &Ledger, name: &str) -> Status {
    if ledger.policy().is_empty() {
        return Status::not_found(
            "the cluster has no policy, and so no tenants: see `leasehold policy apply`",
        );
    }
    Status::not_found(format!("the policy has no tenant `{name:.64}`: see `leasehold policy show`"))
}

/// Empty for a call without a tenant.
pub(crate) fn tenant_name(ledger: &Ledger, tenant: TenantId) -> &str {
    ledger.tenant_name(tenant).map_or("", |name| name.as_str())
}
