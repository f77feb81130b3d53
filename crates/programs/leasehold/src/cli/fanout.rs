//! The warning for a partial result. For commands such as `who` and `audit`, one node fans the
//! request out to all nodes, and reports those that did not answer as *silent*.

use super::print::{Code, print_notice};

/// Names the silent nodes on standard error. `missing` completes the sentence "So ... missing", for
/// example with `their newest entries may be`.
pub(super) fn warn_of_silent_nodes(silent_nodes: &[u64], missing: &str) {
    if silent_nodes.is_empty() {
        return;
    }
    let nodes = super::members::node_names(silent_nodes);
    print_notice(
        Code::Incomplete,
        &format!("nodes that did not answer: {nodes}. So {missing} missing"),
    );
}
