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

pub(crate) mod denials;
pub(crate) mod holders;
pub(crate) mod outlook;

use std::collections::BTreeMap;

use leasehold_core::id::{NodeId, SiteName};
use leasehold_core::time::Moment;

use crate::actors::reach::Reach;

/// The answers of all members. `None`: the node did not answer.
pub(crate) type Answers<T> = BTreeMap<NodeId, Option<T>>;

/// The members that did not answer.
pub(crate) fn silent<T>(answers: &Answers<T>) -> Vec<u64> {
    answers.iter().filter(|(_, answer)| answer.is_none()).map(|(node, _)| node.0).collect()
}

/// How many entries are returned: `limit`, or the usual number if it is 0.
pub(crate) fn limit_of(limit: u32) -> usize {
    if limit == 0 { USUAL_LIMIT } else { (limit as usize).min(LIMIT_MAX) }
}

const USUAL_LIMIT: usize = 100;
/// With this many entries, an answer has about a megabyte.
const LIMIT_MAX: usize = 10_000;

fn site_of(reach: &Reach, node: NodeId) -> Option<SiteName> {
    reach.consensus.read(|replica| replica.ledger.site_of(node).cloned())
}

/// The Unix time of a moment on this node's steady clock.
fn unix_ms(reach: &Reach, at: Moment) -> i64 {
    let (steady_ms, wall_ms) = reach.clock.reading();
    wall_ms.saturating_sub_unsigned(Moment(steady_ms).since(at))
}
