//! Partial protobuf decoding of stored diagnostic runs, for the run store.
//!
//! A run has a network path for each pair of nodes, and seven steps for each path. With a hundred
//! nodes that makes 70,000 steps, but a dashboard page shows a few hundred. So this module finds
//! the paths in the wire format itself, and decodes only the steps that are needed.

use leasehold_proto::v1::{DiagnosticPath, DiagnosticResult, DiagnosticRun};
use prost::{Message, decode_length_delimiter as decode_varint};

/// The number of the field `DiagnosticRun.paths`.
const PATHS_FIELD: usize = 8;

/// A protobuf key is `field_number << 3 | wire_type`.
const WIRE_TYPE_BITS: usize = 3;
const WIRE_TYPE_MASK: usize = 0b111;
const WIRE_TYPE_VARINT: usize = 0;

/// A [`DiagnosticPath`] without the field `steps`, which prost therefore skips.
#[derive(Message)]
struct PathOutline {
    #[prost(uint64, tag = "1")]
    from_node: u64,
    #[prost(uint64, tag = "2")]
    to_node: u64,
    #[prost(string, tag = "3")]
    address: String,
    #[prost(int32, tag = "4")]
    result: i32,
    #[prost(uint64, tag = "6")]
    round_trip_us: u64,
}

/// Decodes a run without its paths. `None`: it is malformed.
pub(super) fn decode_summary(bytes: &[u8]) -> Option<DiagnosticRun> {
    decode_without_paths(bytes, |_| Some(()))
}

/// Decodes a run with all its paths, but omits the steps of paths that have passed. Those steps are
/// kept only if `needs_steps` is true for the path's source node. `None`: the run is malformed.
pub(super) fn decode_outline(
    bytes: &[u8],
    needs_steps: impl Fn(u64) -> bool,
) -> Option<DiagnosticRun> {
    let mut paths = Vec::new();
    let run = decode_without_paths(bytes, |path| {
        paths.push(decode_path(path, &needs_steps)?);
        Some(())
    })?;
    Some(DiagnosticRun { paths, ..run })
}

fn decode_path(bytes: &[u8], needs_steps: impl Fn(u64) -> bool) -> Option<DiagnosticPath> {
    let PathOutline { from_node, to_node, address, result, round_trip_us } =
        PathOutline::decode(bytes).ok()?;
    if result != i32::from(DiagnosticResult::Passed) || needs_steps(from_node) {
        return DiagnosticPath::decode(bytes).ok();
    }
    Some(DiagnosticPath { from_node, to_node, address, result, steps: Vec::new(), round_trip_us })
}

/// The bytes of each path go to `on_path`, which returns `None` if they are malformed.
fn decode_without_paths(
    mut rest: &[u8],
    mut on_path: impl FnMut(&[u8]) -> Option<()>,
) -> Option<DiagnosticRun> {
    let mut run = DiagnosticRun::default();
    while !rest.is_empty() {
        let entry_start = rest;
        let key = decode_varint(&mut rest).ok()?;
        // A run uses only two wire types, and in both a number follows the key. In a varint
        // field, it is the value. In a length-delimited field, it is the length of the content.
        let value_or_length = decode_varint(&mut rest).ok()?;
        let is_varint = key & WIRE_TYPE_MASK == WIRE_TYPE_VARINT;
        let content_length = if is_varint { 0 } else { value_or_length };
        let content = rest.split_off(..content_length)?;
        if key >> WIRE_TYPE_BITS == PATHS_FIELD {
            on_path(content)?;
        } else {
            let entry_length = entry_start.len() - rest.len();
            run.merge(&entry_start[..entry_length]).ok()?;
        }
    }
    Some(run)
}

#[cfg(test)]
mod tests {
    use leasehold_proto::v1::DiagnosticStep;

    use super::*;

    #[test]
    fn only_the_steps_of_passed_paths_of_other_nodes_are_left_out() {
        let path = |from_node, result: DiagnosticResult| DiagnosticPath {
            from_node,
            to_node: 3,
            address: "b:1".to_owned(),
            result: result.into(),
            steps: vec![DiagnosticStep { took_us: 7, ..DiagnosticStep::default() }; 2],
            round_trip_us: u64::MAX,
        };
        let passed = DiagnosticResult::Passed;
        let warned = DiagnosticResult::Warned;
        let paths = vec![path(1, passed), path(2, passed), path(2, warned)];
        let mut run = DiagnosticRun { unix_ms: -1, paths, node_id: 1, ..DiagnosticRun::default() };
        let bytes = run.encode_to_vec();
        assert_eq!(decode_outline(&bytes, |_| true).as_ref(), Some(&run));
        run.paths[1].steps.clear();
        assert_eq!(decode_outline(&bytes, |node| node == 1).as_ref(), Some(&run));
        run.paths.clear();
        assert_eq!(decode_summary(&bytes), Some(run));
        assert_eq!(decode_summary(&bytes[..bytes.len() - 3]), None);
    }
}
