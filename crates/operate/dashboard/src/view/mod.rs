//! Turns values and errors of the admin API into parts of pages.

pub(crate) mod chart;
pub(crate) mod problem;

use leasehold_display::{format_rough_duration, format_seconds, to_sentence};
use leasehold_health::ClusterOverview;
use leasehold_pages::{Block, Cell, Section, Tone};
use leasehold_wire::v1::{self, CallCount};
use tonic::Status;

/// A section with the blocks, or with the error of the request that should have produced them.
pub(crate) fn result_section(
    heading: impl Into<String>,
    blocks: Result<Vec<Block>, Status>,
) -> Section {
    Section::new(heading, blocks.unwrap_or_else(|status| vec![failure_block(&status)]))
}

pub(crate) fn failure_block(status: &Status) -> Block {
    Block::notice(Tone::Bad, to_sentence(status.message()))
}

/// A time in the past, such as `3 min ago`.
pub(crate) fn time_ago_cell(ms: u64) -> Cell {
    Cell::with_sort_key(format!("{} ago", format_rough_duration(ms)), ms)
}

/// A duration, such as `1m 2s`.
pub(crate) fn seconds_cell(seconds: u64) -> Cell {
    Cell::with_sort_key(format_seconds(seconds), seconds)
}

/// A count of calls that were left without a license.
pub(crate) fn calls_cell(calls: CallCount) -> Cell {
    Cell::from(calls.count).warn_if_any().exact_if(calls.is_exact)
}

pub(crate) fn node_state(
    overview: &ClusterOverview,
    node: &v1::NodeStatus,
) -> (Tone, &'static str) {
    if overview.is_removed() && node.node_id != overview.status.answering_node {
        return (Tone::Plain, "not known");
    }
    leasehold_display::node_state(node, overview.leaderless.as_ref())
}
