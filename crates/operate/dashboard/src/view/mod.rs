//! Turns values and errors of the admin API into parts of pages.

pub(crate) mod chart;

use leasehold_display::{format_call_count, format_rough_duration, format_seconds, to_sentence};
use leasehold_pages::{Block, Cell, Section, Tone};
use leasehold_wire::v1::CallCount;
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

/// A count of calls that were left without a license. It has a `?` if it is not exact.
pub(crate) fn calls_cell(calls: CallCount) -> Cell {
    Cell::with_sort_key(format_call_count(calls), calls.count).warn_if_any()
}
