//! What operators ask all nodes: who holds licenses, who was denied, and what a checkout would be
//! told now.
//!
//! ```text
//!  operator ─▶ services/admin/engines ─▶ Reach ─┬─▶ this node's own answer ─▶ joined answer
//!                                               └═▶ the other nodes' answers ─┘
//! ```
//!
//! Each module has the answer of one node (`of_node`), and joins the answers of all nodes
//! (`joined`). Both use the messages of the operators' API.

pub mod denials;
pub mod dry_run;
pub mod holders;

use std::collections::BTreeMap;

use leasehold_core::id::{NodeId, SiteName};
use leasehold_core::time::Moment;

use crate::actors::node_context::NodeContext;

/// The answers of all members. `None`: the node did not answer.
pub type NodeResponses<T> = BTreeMap<NodeId, Option<T>>;

/// The members that did not answer.
pub(crate) fn silent_node_ids<T>(answers: &NodeResponses<T>) -> Vec<u64> {
    answers.iter().filter(|(_, answer)| answer.is_none()).map(|(node, _)| node.0).collect()
}

/// How many entries are returned: `limit`, or the usual number if it is 0.
pub(crate) fn effective_limit(limit: u32) -> usize {
    if limit == 0 { DEFAULT_LIMIT } else { (limit as usize).min(MAX_LIMIT) }
}

const DEFAULT_LIMIT: usize = 100;
/// With this many entries, an answer has about a megabyte.
const MAX_LIMIT: usize = 10_000;

fn site_of(reach: &NodeContext, node: NodeId) -> Option<SiteName> {
    reach.consensus.read(|replica| replica.ledger.site_of(node).cloned())
}

/// The Unix time of a moment on this node's steady clock.
fn to_unix_ms(reach: &NodeContext, at: Moment) -> i64 {
    let (steady_ms, wall_ms) = reach.clock.reading();
    wall_ms.saturating_sub_unsigned(Moment(steady_ms).since(at))
}
