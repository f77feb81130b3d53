//! What commands say that ask all nodes, if some of them did not answer.

use super::print::print_notice;

/// Names the silent nodes on standard error, apart from the result. `missing` is what their answers
/// would have added.
pub(super) fn warn_of_silent_nodes(silent_nodes: &[u64], missing: &str) {
    if silent_nodes.is_empty() {
        return;
    }
    let nodes: Vec<String> = silent_nodes.iter().map(u64::to_string).collect();
    print_notice(&format!("nodes that did not answer: {}. So {missing} missing", nodes.join(", ")));
}
