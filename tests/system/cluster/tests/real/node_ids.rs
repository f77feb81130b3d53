//! Helpers that pick nodes in a test cluster of three, whose ids are 1, 2 and 3. A test can't know
//! in advance which node leads, so it derives the followers from the leader's id.

/// The node after `id`, in the cycle 1, 2, 3, 1. It is never `id` itself.
pub(crate) fn next_node(id: u64) -> u64 {
    id % 3 + 1
}

/// The two nodes other than `id`, in the order of that cycle.
pub(crate) fn other_nodes(id: u64) -> [u64; 2] {
    let next = next_node(id);
    [next, next_node(next)]
}
